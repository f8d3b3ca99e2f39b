//! Restores a shard's state machine from the newest readable snapshot. Its segments are opened when they are first read.

use std::collections::BTreeSet;

use bytes::Bytes;
use millpond_core::entry::{GroupMembership, RaftPosition, spans};
use millpond_core::id::Offset;
use millpond_core::shard::{Shard, ShardOptions};
use millpond_core::storage::segment_list::{SegmentList, SegmentOpener};
use millpond_core::storage::{cleanup, snapshot};

use super::{DroppedSegments, ShardStateMachine, StateMachineError};

/// The snapshot that a state machine was restored from.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RestoredSnapshot {
    /// The last entry that the snapshot covers.
    pub position: RaftPosition,
    /// The Raft group's members at the snapshot's last entry.
    pub members: GroupMembership,
    /// If leases kept files of an older snapshot from being deleted, the offset below which this one lists none.
    pub leased_below: Option<Offset>,
}

impl RestoredSnapshot {
    pub(super) fn new(position: RaftPosition, conf: &Bytes) -> Result<Self, StateMachineError> {
        Ok(Self { position, members: GroupMembership::decode(conf)?, leased_below: None })
    }
}

impl ShardStateMachine {
    pub(super) fn restore(opener: SegmentOpener) -> Result<(Self, Option<RestoredSnapshot>), StateMachineError> {
        let (disk, id) = (&*opener.disk, opener.shard);
        let latest = snapshot::latest(disk, id)?;
        let newer_snapshot_corrupt = !latest.damaged.is_empty();
        for (index, error) in latest.damaged {
            tracing::warn!(name: "snapshot_corrupt", shard = %id, index = index.0, %error, "skipping a corrupt snapshot");
        }
        let (shard, mut origin, segments, bundles) = match latest.newest {
            None => (Shard::new(id, ShardOptions::default()), None, Vec::new(), Vec::new()),
            Some(stored) => {
                let origin = RestoredSnapshot::new(stored.snapshot.position, &stored.conf)?;
                let shard = Shard::restore(&stored.snapshot, ShardOptions::default())?;
                (shard, Some(origin), stored.snapshot.segments, stored.snapshot.bundles)
            }
        };
        // A corrupt snapshot may be the only one that lists some segments, so no file is deleted until it is repaired.
        if !newer_snapshot_corrupt
            && cleanup::remove_unregistered(disk, id, &segments, &bundles)? > 0
            && let Some(origin) = &mut origin
        {
            let listed = spans(&segments, &bundles);
            origin.leased_below = Some(listed.first().map_or(shard.first_local(), |span| span.from));
        }
        let mut state_machine = Self {
            sealed: shard.applied(),
            shard,
            segments: opener.list(&segments, &bundles),
            tier: SegmentList::default(),
            opener,
            dropped: DroppedSegments::default(),
            replaced: BTreeSet::new(),
            unreadable: BTreeSet::new(),
            newer_snapshot_corrupt,
        };
        state_machine.update_tier();
        Ok((state_machine, origin))
    }
}
