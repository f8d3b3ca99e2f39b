//! Decides when the objects of a shard's tier that the cluster cannot account for may be removed.
//!
//! The start of each wait is in the catalogue, so that neither a restart nor a new leader shortens or restarts it.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use millpond_base::entry::TierEntry;
use millpond_base::id::{ClusterId, Offset, ShardId};
use millpond_base::limits::TIER_UNACCOUNTED_MAX;
use millpond_base::time::nanos;
use serde::{Deserialize, Serialize};

use super::{Catalogue, CatalogueValue, UndecodableObject};

/// The waits of one shard in one directory.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct UnaccountedObjects {
    /// See [`super::StoreClaim::epoch`]. An adoption can be undone too, so it restarts the waits.
    epoch: u64,
    /// When each bundle's directory, or each unfinished write, was first seen, in nanoseconds since the Unix epoch.
    since: BTreeMap<String, i64>,
    /// Whether another cluster seems to upload or sweep here. Until an adoption, even an erasure then removes only this node's uploads.
    pub has_original: bool,
    /// The end of the records that an older build has tiered or dropped for this cluster. An original's new bundles reach beyond it.
    inherited_end: Option<Offset>,
}

/// What a sweep knows besides the names of the objects.
#[derive(Clone, Debug, Default)]
pub struct SweepFacts {
    pub cluster: String,
    pub epoch: u64,
    /// Whether the tier is older than markers and was never adopted. The cluster may then be the copy of an original that writes none.
    pub may_have_original: bool,
    /// Whether any shard has recorded that it has.
    pub has_original: bool,
    /// Whether the upgrade is unfinished, so that the cluster writes no markers either.
    pub is_upgrading: bool,
    /// The shard's first offset.
    pub first: Offset,
    /// The shard's end, if it is known.
    pub end: Option<Offset>,
    /// The last offset of each listed bundle that lacks objects, as it does once an original has rewritten it.
    pub incomplete: Vec<Offset>,
    pub now: i64,
}

impl SweepFacts {
    /// Returns true if an original that sees no markers may need an object or a bundle's directory. A copy that was made during the
    /// upgrade cannot tell its original's uploads from its own.
    pub fn may_be_shared(&self, name: &str) -> bool {
        self.may_have_original && self.is_upgrading || self.is_inherited(name)
    }

    /// Returns true if an original may have uploaded the object, and this cluster has not.
    fn is_inherited(&self, name: &str) -> bool {
        self.may_have_original && !TierEntry::is_tagged(&self.cluster, name)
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
    pub fn name(directory: ClusterId, shard: ShardId) -> String {
        format!("{directory}-{}", shard.0)
    }

    pub fn any_has_original(catalogue: &Catalogue, directory: ClusterId) -> Result<bool, UndecodableObject> {
        let prefix = directory.to_string();
        Ok(catalogue.all::<Self>()?.iter().any(|shard| shard.value.has_original && shard.name.starts_with(&prefix)))
    }

    pub fn of(catalogue: &Catalogue, directory: ClusterId, shard: ShardId) -> Result<Self, UndecodableObject> {
        Ok(catalogue.get(&Self::name(directory, shard))?.map(|it| it.value).unwrap_or_default())
    }

    /// Returns the record to store before `bundle` is replaced, if no sweep has seen it. Its objects would otherwise show an original.
    pub fn before_replacing(&self, bundle: &TierEntry, facts: &SweepFacts) -> Option<Self> {
        let inherited_end = Some(Offset(bundle.bundle.span.to.0.saturating_add(1)));
        (facts.is_inherited(&bundle.dir()) && inherited_end > self.inherited_end)
            .then(|| Self { inherited_end, ..self.clone() })
    }

    /// Returns the waits of exactly these objects, of which the new ones begin now. Beside an original, there are none.
    /// `own` has the directories of the bundles that are accounted for.
    #[must_use]
    pub fn observe(&self, objects: &[String], own: &BTreeSet<String>, facts: &SweepFacts) -> Self {
        let SweepFacts { epoch, now, .. } = *facts;
        let inherited = own.iter().filter(|dir| facts.is_inherited(dir));
        let ends = inherited.filter_map(|dir| Some(Offset(TierEntry::last_offset_of(dir)?.0.saturating_add(1))));
        // Only the first look counts what is dropped, because a copy's own retention may drop more.
        let inherited_end = ends.max().max(self.inherited_end.or(facts.may_have_original.then_some(facts.first)));
        let is_foreign = |object: &String| {
            let last = TierEntry::last_offset_of(object);
            let is_rewritten = last.is_some_and(|last| facts.incomplete.contains(&last));
            facts.end.is_some() && last >= facts.end
                || facts.is_inherited(object) && (last >= inherited_end || is_rewritten)
        };
        // The index is uploaded last.
        let mut whole = objects.iter().filter(|object| object.ends_with("/index-0"));
        let has_original = facts.may_have_original && (facts.has_original || whole.any(is_foreign));
        let start = |name: &str| self.since.get(name).filter(|_| self.epoch == epoch).map_or(now, |it| now.min(*it));
        let names: BTreeSet<_> = objects.iter().filter(|_| !has_original).map(|object| wait_name(object)).collect();
        let since: BTreeMap<_, _> =
            names.into_iter().take(TIER_UNACCOUNTED_MAX).map(|name| (name.to_owned(), start(name))).collect();
        Self { epoch: if since.is_empty() { self.epoch } else { epoch }, since, has_original, inherited_end }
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
        let first = UnaccountedObjects::default().observe(&objects[..1], &[].into(), &at(10, 0));
        let later = UnaccountedObjects::decode(&first.encode()).unwrap().observe(&objects, &[].into(), &at(70, 0));
        assert_eq!([0, 1].map(|at| left(&later, &objects[at], 110)), [Some(0), Some(60)]);
        assert_eq!(left(&later.observe(&objects, &[].into(), &at(110, 7)), &objects[0], 110), Some(100));
        assert_eq!(later.observe(&[], &[].into(), &at(110, 7)), UnaccountedObjects::default());
    }

    #[test]
    fn a_bundle_whose_removal_the_upgrade_interrupted_shows_no_original_unlike_one_that_a_copy_dropped() {
        let facts = |first| SweepFacts { may_have_original: true, first: Offset(first), ..at(0, 0) };
        let leftover = [format!("0-9-1-{:016x}/index-0", TierEntry::tagged_nonce("other", 7))];
        assert!(!UnaccountedObjects::default().observe(&leftover, &[].into(), &facts(10)).has_original);
        let copy = UnaccountedObjects::default().observe(&[], &[].into(), &facts(0));
        assert!(copy.observe(&leftover, &[].into(), &facts(10)).has_original);
    }

    #[test]
    fn only_a_whole_bundle_of_another_cluster_shows_an_original_whose_objects_stay_until_an_adoption() {
        let facts = SweepFacts {
            cluster: "logs".to_owned(),
            may_have_original: true,
            end: Some(Offset(30)),
            incomplete: vec![Offset(9)],
            ..at(0, 0)
        };
        let object = |last, cluster, file| format!("0-{last}-1-{:016x}{file}", TierEntry::tagged_nonce(cluster, 7));
        let known = UnaccountedObjects::default().observe(&[], &[object(19, "other", "")].into(), &facts);
        let wait =
            |object: &String, facts| left(&known.observe(std::slice::from_ref(object), &[].into(), facts), object, 0);
        let noticed = SweepFacts { has_original: true, ..facts.clone() };
        let adopted = SweepFacts { may_have_original: false, ..noticed.clone() };
        for (object, expected) in [
            (object(9, "other", "/index-0"), None),
            (object(19, "other", "/index-0"), Some(100)),
            (object(29, "other", "/index-0"), None),
            (object(29, "other", "/0-29.blocks"), Some(100)),
            (object(29, "logs", "/index-0"), Some(100)),
            (object(39, "logs", "/index-0"), None),
        ] {
            assert_eq!(
                [&facts, &noticed, &adopted].map(|facts| wait(&object, facts)),
                [expected, None, Some(100)],
                "{object}"
            );
        }
    }
}
