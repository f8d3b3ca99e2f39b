//! Unregisters the segments that retention dropped, and counts them.

use millpond::id::Offset;

use super::{Machine, ShardMachine};

/// Totals of the segments that retention removed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Dropped {
    pub segments: u64,
    /// Total file size.
    pub bytes: u64,
}

impl Machine {
    /// Returns the lowest offset that retention has not dropped.
    pub fn first_offset(&self) -> Offset {
        match self {
            Self::Shard(machine) => machine.shard.first_offset(),
            Self::Metadata(_) => Offset(0),
        }
    }

    /// Returns the totals since the state machine was restored.
    pub fn dropped(&self) -> Dropped {
        match self {
            Self::Shard(machine) => machine.dropped,
            Self::Metadata(_) => Dropped::default(),
        }
    }
}

impl ShardMachine {
    pub(super) fn forget_before(&mut self, first: Offset) -> Dropped {
        let gone = self.segments.partition_point(|segment| segment.meta().to < first);
        let bytes = self.segments.drain(..gone).map(|segment| segment.meta().bytes).sum();
        self.dropped.segments += gone as u64;
        self.dropped.bytes += bytes;
        Dropped { segments: gone as u64, bytes }
    }
}
