//! Tells whether a tier or a backup store is the one that this cluster has used, and whether a copy of the cluster has used it since.
//!
//! Before each change to a store, the cluster commits the next [`Marker`] to its catalogue, and then writes an object of that name. A copy
//! or a rolled-back cluster has the same id, but finds a marker that it never committed. If two copies advance at once, they write
//! different names, and at least one sees the other's. So the store needs no conditional writes.

use std::fmt;
use std::time::Duration;

use millpond_base::limits::{TIER_OWNER_INTERVAL, TIER_OWNER_RETRY};
use serde::{Deserialize, Serialize};

use super::CatalogueValue;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Marker {
    pub sequence: u64,
    pub nonce: u64,
    /// The seconds between its writer's checks of the store. It never falls, so a copy or an adopter waits long enough for every earlier owner.
    #[serde(default)]
    pub interval: u64,
}

impl Marker {
    /// The inverse of `to_string`.
    pub fn parse(name: &str) -> Option<Self> {
        let (sequence, rest) = name.split_once('-')?;
        let (nonce, interval) = rest.split_once('-').unwrap_or((rest, "0"));
        Some(Self {
            sequence: sequence.parse().ok()?,
            nonce: u64::from_str_radix(nonce, 16).ok()?,
            interval: interval.parse().ok()?,
        })
    }
}

impl fmt::Display for Marker {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:020}-{:016x}", self.sequence, self.nonce)?;
        if self.interval > 0 { write!(f, "-{}", self.interval) } else { Ok(()) }
    }
}

/// What a cluster knows about one store.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoreClaim {
    /// The name of the cluster that made the claim.
    pub owner: String,
    /// The newest marker. The store may lack it, and then it must be written before the next one is committed.
    pub marker: Marker,
    /// The sequence of the first marker, once the store must have it. That one is never written again, so a later marker that lands in
    /// an empty mount point does not make it pass for the store.
    pub anchor: Option<u64>,
    /// The sequence at which the store was last adopted, or 0. A rollback reuses Raft indexes, so this orders what is named by them.
    pub epoch: u64,
    /// The highest sequence that was seen in the store before a change. An older copy of the store lacks it.
    #[serde(default)]
    pub confirmed: u64,
}

impl CatalogueValue for StoreClaim {
    const KIND: &'static str = "store-claim";
}

/// The reason why a cluster must not change a store.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NotOwned {
    #[error(
        "it lacks what this cluster stored there, so it may be the wrong one. Mount the right one. If this is the right one"
    )]
    Unmarked,
    #[error(
        "it lacks what the backup's cluster stored there, so it may be an empty mount point. Mount the share. If the old tier is lost"
    )]
    LacksOrigin,
    #[error("it is an older copy of the store. Mount the current one. If that is lost")]
    Outdated,
    #[error("it belongs to the cluster `{0}`, whose data directories these are. If that cluster was only renamed")]
    OtherName(String),
    #[error(
        "a copy of this cluster has used it, or these data directories were rolled back. If all other copies are gone"
    )]
    UsedByCopy,
    #[error(
        "a copy of this cluster has used it after its upgrade, or these data directories were rolled back to before the upgrade. If all \
         other copies are gone and `millpond upgrade finish` has run here"
    )]
    UsedAfterUpgrade,
    #[error("it is attached read-only. If the cluster that wrote it is gone for good")]
    ReadOnly,
}

impl StoreClaim {
    /// Judges the markers in a store. `before` and `after` are the claim from before and after the listing, between which another node
    /// may have advanced it.
    pub fn check([before, after]: [Option<&Self>; 2], name: &str, markers: &[Marker]) -> Result<(), NotOwned> {
        let is_own =
            |found: &Marker| after.is_some_and(|own| *found == own.marker || found.sequence < own.marker.sequence);
        let is_anchor = |found: &Marker| [before, after].iter().flatten().any(|own| own.anchor == Some(found.sequence));
        // A marker that was being written may have landed in a copy that was mounted meanwhile. The one before it is in the current
        // store until the claim advances.
        let is_pending = |found: &Marker| {
            before == after && before.is_some_and(|own| *found == own.marker && found.sequence > own.confirmed)
        };
        let newest = markers.iter().filter(|found| !is_pending(found)).map(|found| found.sequence).max();
        let is_newer = |own: &Self| newest.is_some_and(|newest| newest < own.confirmed);
        match after {
            _ if millpond_base::mutant!(OwnershipUnchecked) => Ok(()),
            Some(claim) if claim.owner != name => Err(NotOwned::OtherName(claim.owner.clone())),
            _ if !markers.iter().all(is_own) => Err(NotOwned::UsedByCopy),
            _ if before.is_some_and(Self::is_marked) && !markers.iter().any(is_anchor) => Err(NotOwned::Unmarked),
            _ if before.is_some_and(is_newer) => Err(NotOwned::Outdated),
            Some(_) | None => Ok(()),
        }
    }

    pub fn is_marked(&self) -> bool {
        self.anchor.is_some()
    }

    /// Returns how often a cluster looks for a copy's marker.
    pub fn check_interval(&self) -> Duration {
        Duration::from_secs(self.marker.interval).clamp(TIER_OWNER_RETRY, TIER_OWNER_INTERVAL)
    }

    /// Sets the interval of a new marker: two checks in the `wait` before records are removed, unless an `earlier` marker has a longer one.
    #[must_use]
    pub fn with_interval(mut self, wait: Duration, earlier: &[Marker]) -> Self {
        let own = (wait / 2).min(TIER_OWNER_INTERVAL).as_secs().max(self.marker.interval);
        self.marker.interval = earlier.iter().map(|marker| marker.interval).fold(own, u64::max);
        self
    }

    /// Returns true if a marker is no longer needed once the next one is stored. Two stay, so that a concurrent listing finds one.
    pub fn outdates(&self, marker: Marker) -> bool {
        marker.sequence < self.marker.sequence && self.anchor != Some(marker.sequence)
    }

    pub fn first(owner: &str, nonce: u64) -> Self {
        Self {
            owner: owner.to_owned(),
            marker: Marker { sequence: 1, nonce, interval: 0 },
            anchor: None,
            epoch: 0,
            confirmed: 0,
        }
    }

    /// Returns the claim that follows this one, whose marker must be in the store.
    #[must_use]
    pub fn next(&self, nonce: u64) -> Self {
        let marker = Marker { sequence: self.marker.sequence.saturating_add(1), nonce, ..self.marker };
        Self { marker, anchor: self.anchor.or(Some(self.marker.sequence)), ..self.clone() }
    }

    /// Returns a claim that overrides all others. Its sequence is the time in nanoseconds, which grows faster than any cluster counts.
    pub fn adopted(old: Option<&Self>, owner: &str, now: i64, nonce: u64) -> Self {
        let sequence = old.map_or(1, |old| old.next(nonce).marker.sequence).max(u64::try_from(now).unwrap_or(0));
        Self { marker: Marker { sequence, nonce, interval: 0 }, epoch: sequence, ..Self::first(owner, nonce) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(claim: &StoreClaim, stored: &[&StoreClaim]) -> Result<(), NotOwned> {
        let listed = stored.iter().map(|claim| Marker::parse(&claim.marker.to_string()).unwrap());
        StoreClaim::check([Some(claim); 2], "logs", &listed.collect::<Vec<_>>())
    }

    #[test]
    fn a_marker_that_lands_in_an_older_copy_does_not_make_it_current() {
        let first = StoreClaim::first("logs", 1);
        let confirmed = StoreClaim { confirmed: 2, ..first.next(2) };
        let pending = confirmed.next(3);
        assert_eq!(check(&pending, &[&first, &confirmed, &pending]), Ok(()));
        assert_eq!(check(&pending, &[&first, &pending]), Err(NotOwned::Outdated));
    }

    #[test]
    fn at_most_one_copy_owns_a_store_after_either_has_written_and_adoption_decides_which() {
        let first = StoreClaim::first("logs", 1);
        let shared = first.next(2);
        let (original, copy) = (shared.next(3), shared.next(4));
        assert_eq!(check(&original, &[&first, &shared]), Ok(()), "its own write may have failed");
        assert_eq!(check(&original, &[&first, &shared, &original]), Ok(()));
        assert_eq!(check(&shared, &[&shared, &original]), Err(NotOwned::UsedByCopy));
        for either in [&original, &copy] {
            assert_eq!(check(either, &[&original, &copy]), Err(NotOwned::UsedByCopy));
        }
        let adopted = StoreClaim::adopted(Some(&shared), "logs", 1_000, 5);
        assert_eq!(check(&adopted, &[&copy.next(6)]), Ok(()));
        assert_eq!(check(&copy.next(6), &[&adopted]), Err(NotOwned::UsedByCopy));
        assert_eq!(StoreClaim::check([None; 2], "logs", &[shared.marker]), Err(NotOwned::UsedByCopy));
    }

    #[test]
    fn neither_a_shorter_wait_nor_an_adoption_shortens_the_check_interval() {
        let quick = StoreClaim::first("logs", 1).with_interval(Duration::ZERO, &[]);
        let medium = quick.next(2).with_interval(Duration::from_secs(60), &[]);
        let slow =
            medium.next(3).with_interval(Duration::from_hours(24), &[]).next(4).with_interval(Duration::ZERO, &[]);
        let stored = [Marker::parse(&slow.marker.to_string()).unwrap()];
        let adopted = StoreClaim::adopted(None, "logs", 1_000, 5).next(6).with_interval(Duration::ZERO, &stored);
        assert_eq!([quick, medium, slow, adopted].map(|claim| claim.check_interval().as_secs()), [10, 30, 300, 300]);
    }

    #[test]
    fn an_empty_store_and_another_cluster_name_are_refused() {
        let first = StoreClaim::first("logs", 1);
        assert_eq!(check(&first, &[]), Ok(()));
        assert_eq!(check(&first.next(2), &[]), Err(NotOwned::Unmarked));
        let later = first.next(2).next(3);
        assert_eq!(check(&later, &[&first.next(2), &later]), Err(NotOwned::Unmarked), "the mount vanished in a claim");
        assert!(later.outdates(first.next(2).marker) && !later.outdates(first.marker));
        assert_eq!(check(&StoreClaim::first("shop", 1), &[&first]), Err(NotOwned::OtherName("shop".to_owned())));
    }
}
