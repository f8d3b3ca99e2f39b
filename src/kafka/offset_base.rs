//! The difference between a message's offset and that of its record.
//!
//! After a restore or an attachment, a consumer may still hold an offset of an earlier cluster, at which the new one has another record. So
//! the new cluster's messages get offsets above all of those. A lower one stands for the start of the partition, which repeats messages and skips none.

use millpond_base::id::ShardId;
use millpond_base::limits::{
    OFFSETS_COUNTED_FROM, OFFSETS_PER_SECOND_MAX, RECOVERY_OFFSET_STEP, RECOVERY_REFERENCE_MAX,
};
use millpond_cluster::{Catalogue, CatalogueValue, ClusterCommand, UndecodableObject};
use serde::{Deserialize, Serialize};

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct OffsetBase(pub u64);

impl CatalogueValue for OffsetBase {
    const KIND: &'static str = "kafka-offset-base";
}

impl OffsetBase {
    const NAME: &str = "base";

    /// Returns a base above the offsets of a cluster that had reached `last` at the time `at`. Times are in nanoseconds since the Unix epoch.
    ///
    /// Bases follow the clock, which no shard outruns, so a later one is also above clusters that nobody has named. Only a recovery
    /// puts offsets ahead of the clock. That lead is kept in whole steps, so that [`Self::is_foreign`] can tell an offset that has more.
    pub fn above(last: u64, at: i64, now: i64) -> Self {
        let clock = |time: i64| {
            let nanos = i128::from(time) - i128::from(OFFSETS_COUNTED_FROM) * 1_000_000_000;
            u64::try_from(nanos * i128::from(OFFSETS_PER_SECOND_MAX) / 1_000_000_000).unwrap_or(0)
        };
        let lead = last.saturating_add(1).saturating_sub(clock(at.min(now)));
        Self(clock(now).saturating_add(lead.div_ceil(RECOVERY_OFFSET_STEP).saturating_mul(RECOVERY_OFFSET_STEP)))
    }

    /// Returns true if a consumer's position is so far beyond the `end` of a shard that it must be that of an earlier cluster.
    pub fn is_foreign(self, position: u64, end: u64) -> bool {
        self.0 > 0 && (end.saturating_add(OFFSETS_PER_SECOND_MAX)..RECOVERY_REFERENCE_MAX).contains(&position)
    }

    pub fn of(catalogue: &Catalogue) -> Result<Self, UndecodableObject> {
        Ok(catalogue.get(Self::NAME)?.map_or_else(Self::default, |base| base.value))
    }

    /// Returns the command that makes this the base, unless the catalogue's is at least as high.
    pub fn raise(self, catalogue: &Catalogue) -> Result<Option<ClusterCommand>, UndecodableObject> {
        Ok((Self::of(catalogue)? < self).then(|| catalogue.put(Self::NAME, &self)))
    }

    pub fn of_message(self, record: u64) -> u64 {
        self.0.saturating_add(record)
    }

    pub fn of_record(self, message: u64) -> u64 {
        message.saturating_sub(self.0)
    }
}

/// Each shard's end after a restore or an attachment, or `None` during a restore. Consumers go through the records below it again, and
/// begin with those that expire next. If retention overtakes one there, it continues at the start, because a reset would skip its backlog.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RepeatedOffsets(pub Option<Vec<u64>>);

impl CatalogueValue for RepeatedOffsets {
    const KIND: &'static str = "kafka-repeated-offsets";
}

impl Default for RepeatedOffsets {
    fn default() -> Self {
        Self(Some(Vec::new()))
    }
}

impl RepeatedOffsets {
    const NAME: &str = "ends";

    pub fn of(catalogue: &Catalogue) -> Result<Self, UndecodableObject> {
        Ok(catalogue.get(Self::NAME)?.map_or_else(Self::default, |ends| ends.value))
    }

    pub fn store(self, catalogue: &Catalogue) -> ClusterCommand {
        catalogue.put(Self::NAME, &self)
    }

    pub fn contains(&self, shard: ShardId, record: u64) -> bool {
        self.0.as_ref().is_none_or(|ends| ends.get(shard.0 as usize).is_some_and(|end| record < *end))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(seconds: i64) -> i64 {
        (OFFSETS_COUNTED_FROM + 30_000_000 + seconds) * 1_000_000_000
    }

    #[test]
    fn each_later_restore_of_a_backup_begins_above_the_offsets_of_the_earlier_ones() {
        for last in [0, 500, 1 << 50] {
            let [first, second] = [10, 11].map(|seconds| OffsetBase::above(last, at(0), at(seconds)));
            assert!(first.0 > last + 10 * OFFSETS_PER_SECOND_MAX && second.0 > first.of_message(1_000_000));
            assert_eq!([first.of_record(last), first.of_record(first.of_message(7))], [0, 7]);
        }
    }

    #[test]
    fn a_restore_of_a_restored_cluster_does_not_get_ahead_of_later_restores() {
        let parent = OffsetBase::above(500, at(0), at(10));
        let child = OffsetBase::above(parent.of_message(500), at(20), at(100));
        for (last, made) in [(500, 0), (parent.of_message(500), 105)] {
            assert!(OffsetBase::above(last, at(made), at(110)).0 > child.of_message(1_000_000));
        }
    }

    #[test]
    fn an_offset_from_a_recovery_that_the_backup_does_not_know_is_foreign() {
        let [recovered, base] = [10, 86_400].map(|seconds| OffsetBase::above(500, at(0), at(seconds)));
        assert!(base.is_foreign(base.of_record(recovered.of_message(RECOVERY_OFFSET_STEP)), 500));
        assert!(!base.is_foreign(501, 500) && !OffsetBase(0).is_foreign(RECOVERY_OFFSET_STEP, 500));
    }
}
