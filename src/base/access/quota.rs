//! Divides a shared capacity among tenants, so that none can take the room of the others.

use std::iter::Sum;
use std::ops::Add;

use serde::{Deserialize, Serialize};

/// A number of stored objects, and their encoded size with their names.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Usage {
    pub objects: u64,
    pub bytes: u64,
}

impl Usage {
    /// Returns the usage of one object.
    pub fn of(bytes: usize) -> Self {
        Self { objects: 1, bytes: bytes as u64 }
    }
}

impl Add for Usage {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        Self { objects: self.objects + other.objects, bytes: self.bytes + other.bytes }
    }
}

impl Sum for Usage {
    fn sum<I: Iterator<Item = Self>>(all: I) -> Self {
        all.fold(Self::default(), Add::add)
    }
}

/// What a tenant may store of each kind of object. If a limit is unset, the default of the kind applies.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Quota {
    pub objects: Option<u64>,
    pub bytes: Option<u64>,
}

impl Quota {
    pub fn is_default(&self) -> bool {
        *self == Self::default()
    }

    pub fn or(self, default: Usage) -> Usage {
        Usage { objects: self.objects.unwrap_or(default.objects), bytes: self.bytes.unwrap_or(default.bytes) }
    }

    /// Returns whether this quota is at least as strict as `other`. The defaults differ by kind, so no number is within one.
    pub(super) fn is_within(self, other: Self) -> bool {
        let is_within = |own: Option<u64>, other: Option<u64>| own == other || own.is_some() && own <= other;
        is_within(self.objects, other.objects) && is_within(self.bytes, other.bytes)
    }
}

/// Returns the most that one tenant may have of a `capacity`, of which all others have `others`.
///
/// Tenants share seven eighths. The rest is a reserve for those that have next to nothing, and its last quarter for the cluster's admins.
pub fn tenant_share(capacity: u64, others: u64) -> u64 {
    let left_of = |thirty_seconds: u64| (capacity / 32 * thirty_seconds).saturating_sub(others);
    left_of(28).max(left_of(31).min(capacity / 128))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_capacity_has_a_reserve_for_small_tenants_and_another_for_admins() {
        let shares = [0, 10_000, 11_150, 12_350, 12_400, 20_000].map(|others| tenant_share(12_800, others));
        assert_eq!(shares, [11_200, 1_200, 100, 50, 0, 0]);
    }

    #[test]
    fn a_quota_is_within_another_only_if_it_lowers_a_limit_that_is_set() {
        let quota = |objects| Quota { objects, bytes: None };
        assert!(quota(Some(1)).is_within(quota(Some(2))) && quota(None).is_within(quota(None)));
        assert!(!quota(Some(1)).is_within(quota(None)) && !quota(None).is_within(quota(Some(1))));
        assert!(!quota(Some(3)).is_within(quota(Some(2))));
    }
}
