//! Decides when the objects of a shard's tier that the cluster cannot account for may be removed.
//!
//! The start of each wait is in the catalogue, so that neither a restart nor a new leader shortens or restarts it.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use millpond_base::entry::TierEntry;
use millpond_base::id::Offset;
use millpond_base::limits::TIER_UNACCOUNTED_MAX;
use millpond_base::time::nanos;
use serde::{Deserialize, Serialize};

use super::CatalogueValue;

/// The waits of one shard, under its number.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct UnaccountedObjects {
    /// See [`super::StoreClaim::epoch`]. An adoption can be undone too, so it restarts the waits.
    epoch: u64,
    /// When each bundle's directory, or each unfinished write, was first seen, in nanoseconds since the Unix epoch.
    since: BTreeMap<String, i64>,
    /// Whether an older build has uploaded a whole bundle that this cluster never listed. Even an erasure then spares that build's objects.
    pub has_original: bool,
}

/// What a sweep knows besides the names of the objects.
#[derive(Clone, Copy, Debug, Default)]
pub struct SweepFacts {
    pub epoch: u64,
    /// The shard's first offset, if an older build has run the cluster. That marks no store and notices no copy, so this cluster may be
    /// the copy of an original that still runs it.
    pub inherited_from: Option<Offset>,
    /// Whether an erasure is under way, for which an earlier leader may have replaced bundles.
    pub is_erasing: bool,
    pub now: i64,
}

impl SweepFacts {
    fn shared_from(&self) -> Option<Offset> {
        self.inherited_from.filter(|_| self.epoch == 0)
    }

    /// Returns true if an original on an older build may still need the object.
    pub fn may_be_shared(&self, object: &str) -> bool {
        self.shared_from().is_some_and(|first| TierEntry::last_offset_of(object) >= Some(first))
            && !TierEntry::is_owned(object)
    }
}

impl CatalogueValue for UnaccountedObjects {
    const KIND: &'static str = "tier-unaccounted";
}

/// An unfinished write may be in a listed bundle, whose other objects do not share its wait.
fn wait_name(object: &str) -> &str {
    object.split_once('/').filter(|(_, file)| !file.contains('#')).map_or(object, |(dir, _)| dir)
}

impl UnaccountedObjects {
    /// Returns the waits of exactly these objects, of which the new ones begin now. One that may be shared waits for an adoption first.
    #[must_use]
    pub fn observe(&self, objects: &[String], facts: SweepFacts) -> Self {
        let SweepFacts { epoch, now, .. } = facts;
        let (shared, others): (Vec<_>, Vec<_>) = objects.iter().partition(|object| facts.may_be_shared(object));
        // The index is uploaded last.
        let shows_original = !facts.is_erasing && shared.iter().any(|object| object.ends_with("/index-0"));
        let has_original = shows_original || self.has_original && facts.shared_from().is_some();
        let start = |name: &str| self.since.get(name).filter(|_| self.epoch == epoch).map_or(now, |it| now.min(*it));
        let names: BTreeSet<_> = others.into_iter().map(|object| wait_name(object)).collect();
        let since: BTreeMap<_, _> =
            names.into_iter().take(TIER_UNACCOUNTED_MAX).map(|name| (name.to_owned(), start(name))).collect();
        Self { epoch: if since.is_empty() { self.epoch } else { epoch }, since, has_original }
    }

    /// Returns for how long an object must still stay, or `None` if its wait has not begun.
    pub fn time_left(&self, object: &str, delay: Duration, removal_time: i64) -> Option<Duration> {
        let left = self.since.get(wait_name(object))?.saturating_add(nanos(delay)).saturating_sub(removal_time);
        Some(Duration::from_nanos(u64::try_from(left).unwrap_or(0)).min(delay))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn left(waits: &UnaccountedObjects, object: &str, now: i64) -> Option<u128> {
        waits.time_left(object, Duration::from_nanos(100), now).map(|left| left.as_nanos())
    }

    fn at(now: i64, epoch: u64) -> SweepFacts {
        SweepFacts { now, epoch, ..SweepFacts::default() }
    }

    #[test]
    fn a_wait_continues_from_its_record_until_an_adoption_restarts_it() {
        let objects = ["0-9-1-a/index-0#1", "0-9-1-a/index-0"].map(String::from);
        let first = UnaccountedObjects::default().observe(&objects[..1], at(10, 0));
        let later = UnaccountedObjects::decode(&first.encode()).unwrap().observe(&objects, at(70, 0));
        assert_eq!([0, 1].map(|at| left(&later, &objects[at], 110)), [Some(0), Some(60)]);
        assert_eq!(left(&later.observe(&objects, at(110, 7)), &objects[0], 110), Some(100));
        assert_eq!(later.observe(&[], at(110, 7)), UnaccountedObjects::default());
    }

    #[test]
    fn what_an_original_on_an_older_build_may_have_uploaded_stays_until_it_expires_or_is_adopted() {
        let own = format!("10-19-1-{:016x}/index-0", TierEntry::owned_nonce(u64::MAX));
        let objects = ["0-9-1-a/index-0", &own, "10-19-1-b/10-19.blocks", "10-19-1-b/index-0"].map(String::from);
        let facts = SweepFacts { inherited_from: Some(Offset(10)), ..SweepFacts::default() };
        let erasing = SweepFacts { is_erasing: true, ..facts };
        let none = UnaccountedObjects::default();
        assert!(!none.observe(&objects[..3], facts).has_original && !none.observe(&objects, erasing).has_original);
        let waits = none.observe(&objects, facts).observe(&objects, erasing);
        assert_eq!([0, 1, 2].map(|at| left(&waits, &objects[at], 1_000)), [Some(0), Some(0), None]);
        let adopted = waits.observe(&objects, SweepFacts { epoch: 7, ..facts });
        assert!(waits.has_original && !adopted.has_original);
        assert_eq!(left(&adopted, &objects[2], 1_000), Some(0));
    }
}
