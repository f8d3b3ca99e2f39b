//! Decides when the objects of a shard's tier that the cluster cannot account for may be removed.
//!
//! The start of each wait is in the catalogue, so that neither a restart nor a new leader shortens or restarts it.

use std::collections::BTreeMap;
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
}

impl CatalogueValue for UnaccountedObjects {
    const KIND: &'static str = "tier-unaccounted";
}

/// An unfinished write may be in a listed bundle, whose other objects do not share its wait.
fn wait_name(object: &str) -> &str {
    object.split_once('/').filter(|(_, file)| !file.contains('#')).map_or(object, |(dir, _)| dir)
}

impl UnaccountedObjects {
    /// Returns the waits of exactly these objects, of which the new ones begin `now`.
    ///
    /// An older build marks no store and notices no copy. In a tier that it has used, the objects with offsets from `shared_from` on may
    /// be uploads of an original that still runs that build. Their wait begins only with an adoption.
    #[must_use]
    pub fn observe(&self, objects: &[String], epoch: u64, shared_from: Option<Offset>, now: i64) -> Self {
        let shared_from = shared_from.filter(|_| epoch == 0);
        let is_shared = |name: &&str| shared_from.is_some() && TierEntry::last_offset_of(name) >= shared_from;
        let known = |name: &str| self.since.get(name).filter(|_| self.epoch == epoch);
        let names = objects.iter().map(|object| wait_name(object)).filter(|name| !is_shared(name));
        let since: BTreeMap<_, _> = names.map(|name| (name, known(name).map_or(now, |it| now.min(*it)))).collect();
        let since = since.into_iter().take(TIER_UNACCOUNTED_MAX).map(|(name, since)| (name.to_owned(), since));
        Some(Self { epoch, since: since.collect() }).filter(|it| !it.since.is_empty()).unwrap_or_default()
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

    #[test]
    fn a_wait_continues_from_its_record_until_an_adoption_restarts_it() {
        let objects = ["0-9-1-a/index-0#1", "0-9-1-a/index-0"].map(String::from);
        let first = UnaccountedObjects::default().observe(&objects[..1], 0, None, 10);
        let later = UnaccountedObjects::decode(&first.encode()).unwrap().observe(&objects, 0, None, 70);
        assert_eq!([0, 1].map(|at| left(&later, &objects[at], 110)), [Some(0), Some(60)]);
        assert_eq!(left(&later.observe(&objects, 7, None, 110), &objects[0], 110), Some(100));
        assert_eq!(later.observe(&[], 7, None, 110), UnaccountedObjects::default());
    }

    #[test]
    fn what_an_original_on_an_older_build_may_have_uploaded_stays_until_it_expires_or_is_adopted() {
        let objects = ["0-9-1-a/index-0", "10-19-1-b/index-0"].map(String::from);
        for (epoch, expected) in [(0, [Some(0), None]), (7, [Some(0); 2])] {
            let waits = UnaccountedObjects::default().observe(&objects, epoch, Some(Offset(10)), 0);
            assert_eq!([0, 1].map(|at| left(&waits, &objects[at], 1_000)), expected);
        }
    }
}
