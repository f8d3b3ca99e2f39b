//! The audit record of a recovery. No node runs to ingest it, so it is the first entry in the Raft log of shard 0.

use millpond_core::access::AUDIT_TENANT;
use millpond_core::block::l0::BatchEncoder;
use millpond_core::cluster::Recovery;
use millpond_core::entry::{RaftEntry, RaftEntryKind, RaftPosition};
use millpond_core::id::{IdempotencyKey, RaftIndex};
use millpond_core::label::Labels;
use millpond_core::record::{Record, StreamRecords};
use millpond_core::shard::{Command, SubBatch};

pub(super) fn entry(Recovery { predecessor, successor, at, .. }: &Recovery, after: RaftPosition) -> RaftEntry {
    let line =
        format!("cluster {successor} was recovered from {predecessor}; its latest changes and revocations may be lost");
    let stream = StreamRecords {
        labels: Labels::new([("service_name", "millpond-audit")]),
        records: vec![Record { timestamp: *at, line: line.into(), metadata: Vec::new() }],
    };
    let (key, batch) = (IdempotencyKey(successor.0), BatchEncoder::new().encode(AUDIT_TENANT, &[stream]));
    let sub = SubBatch { key, body: 0, part: 0, restored: true, streams_max: None, batch, sequence: None };
    // Shard time drives retention, so only a running leader advances it.
    let payload = Command::stamp(Command::encode_batch(&[sub]), 0);
    RaftEntry { index: RaftIndex(after.index.0 + 1), term: after.term, kind: RaftEntryKind::Normal, payload }
}
