//! The difference between a message's offset and that of its record.
//!
//! After a restore or an attachment, a consumer may still hold an offset of an earlier cluster, at which the new one has another record. So
//! the new cluster's messages get offsets above all of those. A lower one stands for the start of the partition, which repeats messages and skips none.

use millpond_base::limits::{OFFSETS_COUNTED_FROM, OFFSETS_PER_SECOND_MAX, RECOVERY_OFFSET_STEP};
use millpond_cluster::{Catalogue, CatalogueValue, ClusterCommand, UndecodableObject, Versioned};
use serde::{Deserialize, Serialize};

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct OffsetBase(pub u64);

impl CatalogueValue for OffsetBase {
    const KIND: &'static str = "kafka-offset-base";
}

impl OffsetBase {
    const NAME: &str = "base";

    /// Returns a base above the offsets of a cluster that had reached `last` at the time `at`, even if it was recovered since, and above
    /// those of every cluster that got its base before `now`. Times are in nanoseconds since the Unix epoch.
    pub fn above(last: u64, at: i64, now: i64) -> Self {
        let since = |seconds: i64| {
            u64::try_from((now / 1_000_000_000).saturating_sub(seconds))
                .unwrap_or(0)
                .saturating_mul(OFFSETS_PER_SECOND_MAX)
        };
        let grown = since((at / 1_000_000_000).max(OFFSETS_COUNTED_FROM));
        Self(last.saturating_add(2 * RECOVERY_OFFSET_STEP).saturating_add(grown).max(since(OFFSETS_COUNTED_FROM)))
    }

    pub fn of(catalogue: &Catalogue) -> Result<Self, UndecodableObject> {
        Ok(catalogue.get(Self::NAME)?.map_or_else(Self::default, |base| base.value))
    }

    /// Returns the command that makes this the base, unless the catalogue's is at least as high.
    pub fn raise(self, catalogue: &Catalogue) -> Result<Option<ClusterCommand>, UndecodableObject> {
        let (version, value) = (catalogue.version_of::<Self>(Self::NAME), Self::of(catalogue)?);
        Ok((value < self).then(|| Versioned { name: Self::NAME.to_owned(), version, value }.replace(&self)))
    }

    pub fn of_message(self, record: u64) -> u64 {
        self.0.saturating_add(record)
    }

    pub fn of_record(self, message: u64) -> u64 {
        message.saturating_sub(self.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_later_restore_of_a_backup_begins_above_the_offsets_of_the_earlier_ones() {
        let at = |seconds: i64| (OFFSETS_COUNTED_FROM + 30_000_000 + seconds) * 1_000_000_000;
        for last in [0, 500, 1 << 50] {
            let [first, second] = [10, 11].map(|seconds| OffsetBase::above(last, at(0), at(seconds)));
            assert!(first.0 > last + RECOVERY_OFFSET_STEP && second.0 > first.of_message(1_000_000));
            assert_eq!([first.of_record(last), first.of_record(first.of_message(7))], [0, 7]);
        }
    }
}
