//! Decides whether a cluster that writes no markers uses the tier, even though it uploads nothing.
//!
//! Each day, 0.2.0 removes the objects that its shards do not list. So an upgraded cluster, which may be a copy, leaves such an object
//! beside the bundles that it has inherited, with a note that 0.2.0 ignores. No accident removes just the former. Later builds remove
//! each other's decoys too, because they write no markers until the upgrade is finished.

use std::collections::BTreeMap;
use std::time::Duration;

use millpond_base::deletion::{DeleteRequest, DeleteStage};
use millpond_base::id::{ClusterId, ShardId, Term};
use millpond_base::time::nanos;
use serde::{Deserialize, Serialize};

use super::{Catalogue, CatalogueValue, UnaccountedObjects, UndecodableObject, Versioned};

/// 0.2.0 takes a directory with this prefix for an upload of term 0.
const PREFIX: &str = "upgrade-decoy-0-";
const OBJECT: &str = "index-decoy";
const NOTE: &str = "README";
/// How many sweeps are put down to rollbacks to 0.2.0.
const DOUBTFUL_SWEEPS_MAX: u8 = 2;
const WAIT_STEPS: i64 = 64;

/// The decoy of one shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Decoy {
    nonce: u64,
    /// When the wait for a sweep began, in nanoseconds since the Unix epoch.
    since: i64,
    /// The last term in which the cluster itself cannot have removed the decoy, or `None` if that could not be stored.
    trusted_through: Option<Term>,
    /// How many earlier decoys were swept, perhaps by the cluster itself.
    doubtful_sweeps: u8,
}

impl CatalogueValue for Decoy {
    const KIND: &'static str = "tier-decoy";
}

impl Decoy {
    /// Call this before the listing that it judges, which could otherwise be older than the decoy.
    pub fn of(
        catalogue: &Catalogue,
        directory: ClusterId,
        shard: ShardId,
    ) -> Result<Option<Versioned<Self>>, UndecodableObject> {
        catalogue.get(&UnaccountedObjects::name(directory, shard))
    }

    /// Splits a shard's objects into those of any cluster's decoy and the others.
    pub fn partition(objects: Vec<String>) -> (Vec<String>, Vec<String>) {
        objects.into_iter().partition(|name| name.starts_with(PREFIX))
    }

    /// Returns true for an object whose removal tells another cluster of this one.
    pub fn is_foreign(own: Option<Self>, name: &str) -> bool {
        name.starts_with(PREFIX) && name.ends_with(OBJECT) && own.is_none_or(|own| own.objects()[0] != name)
    }

    pub fn unstored(now: i64) -> Self {
        Self { nonce: 0, since: now, trusted_through: None, doubtful_sweeps: 0 }
    }

    /// Returns the decoy and its note, within the shard's directory. The note is stored last and removed first.
    pub fn objects(&self) -> [String; 2] {
        [OBJECT, NOTE].map(|name| format!("{PREFIX}{:016x}/{name}", self.nonce))
    }

    /// Returns true if a shard's objects, listed in `term`, show another cluster's sweep.
    pub fn shows_other(&self, names: &[String], term: Term) -> bool {
        self.is_swept(names) && (self.is_trusted(term) || self.doubtful_sweeps >= DOUBTFUL_SWEEPS_MAX)
    }

    fn is_swept(&self, names: &[String]) -> bool {
        self.objects().map(|name| names.contains(&name)) == [false, true]
    }

    /// Returns true if the decoy was never stored, or is of an earlier term and gone, so that the leader of `term` will restart the wait.
    pub fn is_doubtful(&self, names: &[String], term: Term) -> bool {
        !self.is_trusted(term) && !names.contains(&self.objects()[0])
    }

    /// Restarts the wait at the start of a node, which may be a copy's, unless the cluster wrote markers when it stored the decoy.
    #[must_use]
    pub fn after_start(self, now: i64, uptime: Duration) -> Self {
        let since = self.since.max(now.saturating_sub(nanos(uptime)));
        if self.is_trusted(Term(u64::MAX)) { self } else { Self { since, ..self } }
    }

    fn is_trusted(&self, term: Term) -> bool {
        Some(term) <= self.trusted_through
    }

    /// Counts a sweep that a shard's objects show, unless a node that is down may still run 0.2.0.
    #[must_use]
    pub fn count_sweep(self, names: &[String], is_every_node_upgraded: bool) -> Self {
        let is_counted = is_every_node_upgraded && self.is_swept(names);
        Self { doubtful_sweeps: self.doubtful_sweeps.saturating_add(is_counted.into()), ..self }
    }

    /// Returns the decoy to store in place of this one, unless this one is whole and trusted through `term`. It has a new name, because a
    /// copy has its original's record. If this one is gone, a sweep may have gone unnoticed, so the wait restarts.
    pub fn successor(&self, names: &[String], term: Term, nonce: u64, now: i64) -> Option<Self> {
        let is_whole = self.objects().iter().all(|name| names.contains(name));
        let since = if is_whole { self.since } else { now };
        (!is_whole || !self.is_trusted(term)).then_some(Self { nonce, since, trusted_through: Some(term), ..*self })
    }

    /// Returns for how long the shared bundles must still stay, if an original sweeps within `wait`.
    pub fn time_left(&self, wait: Duration, now: i64) -> Option<Duration> {
        let left = Duration::from_nanos(self.since.saturating_add(nanos(wait)).saturating_sub(now).try_into().ok()?);
        // A clock that was far ahead must not hold them for good.
        (!left.is_zero() && left <= 2 * wait).then_some(left)
    }
}

/// For how long each delete request has waited for the decoys, by its id. Restarts renew the decoys' wait, so this bounds it. Only
/// the time in which the cluster runs counts, because a copy may be started on any later day.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ErasureWaits(BTreeMap<String, ErasureWait>);

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct ErasureWait {
    waited: i64,
    counted_at: i64,
}

impl CatalogueValue for ErasureWaits {
    const KIND: &'static str = "erasure-waits";
}

/// The other half is left for the erasure.
fn longest_wait(request: &DeleteRequest) -> i64 {
    request.deadline.saturating_sub(request.erase_at) / 2
}

impl ErasureWaits {
    pub const NAME: &str = "decoys";

    pub fn of(catalogue: &Catalogue) -> Result<Self, UndecodableObject> {
        Ok(catalogue.get(Self::NAME)?.map(|it| it.value).unwrap_or_default())
    }

    /// Returns true if an erasure has begun and may wait no longer. Its stage alone proves no wait, because a copy inherits that.
    pub fn is_any_urgent(catalogue: &Catalogue) -> Result<bool, UndecodableObject> {
        let waits = Self::of(catalogue)?;
        let is_urgent = |it: Versioned<DeleteRequest>| {
            matches!(it.value.stage, DeleteStage::Erasing { .. } | DeleteStage::Purging { .. })
                && waits.is_over(&it.name, &it.value)
        };
        waits.0.keys().try_fold(false, |any, id| Ok(any || catalogue.get(id)?.is_some_and(is_urgent)))
    }

    /// Counts the time since the last call towards a request's wait. That happens in steps, to cause few writes.
    pub fn count(&mut self, id: &str, request: &DeleteRequest, now: i64, uptime: Duration) {
        let wait = self.0.entry(id.to_owned()).or_insert(ErasureWait { waited: 0, counted_at: now });
        let passed = now.saturating_sub(wait.counted_at);
        if passed.saturating_abs() >= longest_wait(request) / WAIT_STEPS {
            *wait = ErasureWait { waited: wait.waited.saturating_add(passed.clamp(0, nanos(uptime))), counted_at: now };
        }
    }

    pub fn retain(&mut self, is_open: impl Fn(&str) -> bool) {
        self.0.retain(|id, _| is_open(id));
    }

    pub fn is_over(&self, id: &str, request: &DeleteRequest) -> bool {
        self.0.get(id).is_some_and(|wait| wait.waited >= longest_wait(request))
    }
}

#[cfg(test)]
mod tests {
    use millpond_base::limits::TIER_SWEEP_INTERVAL;

    use super::*;

    fn stored(now: i64) -> Decoy {
        Decoy::unstored(0).successor(&[], Term(5), 1, now).unwrap()
    }

    #[test]
    fn only_a_note_without_its_decoy_shows_a_sweep_and_a_copy_cannot_hide_that() {
        let (original, names) = (stored(0), stored(0).objects());
        assert_eq!([&names[..], &names[1..], &[]].map(|names| original.is_swept(names)), [false, true, false]);
        assert_eq!(original.successor(&names, Term(5), 2, 9), None);
        let copy = original.successor(&names, Term(6), 2, 9).unwrap();
        assert_eq!(copy.objects().map(|name| Decoy::is_foreign(Some(original), &name)), [true, false]);
        assert!(!Decoy::is_foreign(Some(original), &names[0]));
        assert!(original.is_swept(&[&names[1..], &copy.objects()].concat()));
    }

    #[test]
    fn the_third_sweep_between_two_terms_is_not_put_down_to_a_rollback() {
        let mut decoy = stored(0);
        for term in [6, 7, 8].map(Term) {
            let names = &decoy.objects()[1..];
            assert_eq!(decoy.shows_other(names, term), term == Term(8));
            assert_eq!(decoy.count_sweep(names, false), decoy);
            decoy = decoy.count_sweep(names, true).successor(names, term, term.0, 0).unwrap();
        }
    }

    #[test]
    fn a_start_restarts_the_wait_until_the_upgrade_is_finished() {
        let finished = stored(0).successor(&[], Term(u64::MAX), 2, 0).unwrap();
        let (now, uptime) = (nanos(2 * TIER_SWEEP_INTERVAL), TIER_SWEEP_INTERVAL / 4);
        let left = |decoy: Decoy| decoy.after_start(now, uptime).time_left(TIER_SWEEP_INTERVAL, now);
        assert_eq!([left(stored(0)), left(finished)], [Some(3 * uptime), None]);
    }

    #[test]
    fn an_erasure_waits_for_half_of_the_time_until_its_deadline_and_downtime_does_not_count() {
        let (tenant, requested_by, stage) = (String::new(), String::new(), DeleteStage::Done { at: 0 });
        let request = DeleteRequest {
            tenant,
            requested_by,
            start: 0,
            end: 0,
            created: 0,
            erase_at: 10,
            deadline: 70,
            stage,
            renewed: None,
        };
        let mut waits = ErasureWaits::default();
        for (now, uptime, is_over) in
            [(10, 10, false), (30, 30, false), (500, 1, false), (508, 9, false), (509, 10, true)]
        {
            waits.count("id", &request, now, Duration::from_nanos(uptime));
            assert_eq!(waits.is_over("id", &request), is_over, "{now}");
        }
    }

    #[test]
    fn the_wait_lasts_a_day_and_a_successor_restarts_it_only_if_the_decoy_is_gone() {
        let (day, next) =
            (nanos(TIER_SWEEP_INTERVAL), |names: &[String]| stored(0).successor(names, Term(6), 2, 9).unwrap());
        assert_eq!(next(&stored(0).objects()).time_left(TIER_SWEEP_INTERVAL, day), None);
        assert_eq!(next(&[]).time_left(TIER_SWEEP_INTERVAL, day), Some(Duration::from_nanos(9)));
        assert_eq!(stored(365 * day).time_left(TIER_SWEEP_INTERVAL, day), None);
    }
}
