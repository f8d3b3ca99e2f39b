//! Restores a shard's state machine from the newest readable snapshot and its segments.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use millpond::entry::{GroupMembership, RaftPosition};
use millpond::id::{RaftIndex, ShardId};
use millpond::shard::{Shard, ShardOptions};
use millpond::storage::disk::Disk;
use millpond::storage::repair::{self, SegmentOpenOutcome};
use millpond::storage::{segment, snapshot};

use super::{DroppedSegments, ShardStateMachine, StateMachineError};

/// The snapshot that a state machine was restored from.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RestoredSnapshot {
    /// The last entry that the snapshot covers.
    pub position: RaftPosition,
    /// The Raft group's members at the snapshot's last entry.
    pub members: GroupMembership,
}

impl RestoredSnapshot {
    pub(super) fn new(position: RaftPosition, conf: &Bytes) -> Result<Self, StateMachineError> {
        Ok(Self { position, members: GroupMembership::decode(conf)? })
    }
}

impl ShardStateMachine {
    pub(super) fn restore(
        disk: &Arc<dyn Disk>,
        shard: ShardId,
    ) -> Result<(Self, Option<RestoredSnapshot>), StateMachineError> {
        let latest = snapshot::latest(&**disk, shard)?;
        // A corrupt snapshot may be the only one that lists some segments, so no file is deleted until it is repaired.
        let whole = latest.damaged.is_empty();
        for (index, error) in latest.damaged {
            tracing::warn!(name: "snapshot_corrupt", %shard, index = index.0, %error, "skipping a corrupt snapshot");
        }
        let Some(stored) = latest.newest else {
            if whole {
                segment::remove_unregistered(&**disk, shard, &[])?;
            }
            let shard = Shard::new(shard, ShardOptions::default());
            let (segments, dropped) = (Vec::new(), DroppedSegments::default());
            let (replaced, unreadable) = (BTreeSet::new(), BTreeSet::new());
            return Ok((
                Self {
                    shard,
                    segments,
                    sealed: RaftIndex(0),
                    dropped,
                    replaced,
                    unreadable,
                    newer_snapshot_corrupt: !whole,
                },
                None,
            ));
        };
        let origin = RestoredSnapshot::new(stored.snapshot.position, &stored.conf)?;
        let snapshot = stored.snapshot;
        if whole {
            segment::remove_unregistered(&**disk, shard, &snapshot.segments)?;
        }
        let (sealed, segments) = (snapshot.position.index, Vec::with_capacity(snapshot.segments.len()));
        let (dropped, replaced, unreadable) = (DroppedSegments::default(), BTreeSet::new(), BTreeSet::new());
        let restored = Shard::restore(&snapshot, ShardOptions::default())?;
        let mut state_machine =
            Self { shard: restored, segments, sealed, dropped, replaced, unreadable, newer_snapshot_corrupt: !whole };
        for meta in &snapshot.segments {
            // A damaged segment fails only the reads that need it, until it is repaired.
            let segment = match repair::open(&**disk, shard, meta)? {
                SegmentOpenOutcome::Readable(segment) => segment,
                SegmentOpenOutcome::Lost(segment, damage) => {
                    tracing::warn!(%shard, file = %damage.file, error = %damage, "cannot open a segment; reads of it fail until it is repaired");
                    segment
                }
            };
            let segment = state_machine.share_labels(&segment);
            state_machine.segments.push(segment);
        }
        Ok((state_machine, Some(origin)))
    }
}
