//! Metrics of replicas, segments, transfers and scrubbing.

use std::time::Duration;

use millpond_api::replicas::{FollowerStatus, ReplicaStatus};
use millpond_core::consensus::RaftRole;
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::counter::Counter;

use crate::context::state::NodeState;
use crate::runtime::metrics::{CounterFamily, DurationHistogram, MetricSet, Metrics};

/// Metrics of commits, seals, compaction and retention.
#[derive(Debug)]
pub struct ShardMetrics {
    pub commit: DurationHistogram,
    sealed_bytes: Counter,
    seal: DurationHistogram,
    written_bytes: CounterFamily<1>,
    compaction: DurationHistogram,
    pub adopted_bytes: Counter,
    bundled_segments: Counter,
    pub bundle_failures: Counter,
    dropped_segments: Counter,
    dropped_bytes: Counter,
}

impl MetricSet for ShardMetrics {
    fn register(metrics: &Metrics) -> Self {
        Self {
            commit: metrics.add("commit_seconds", "Time from proposing an entry to applying it on the leader"),
            sealed_bytes: metrics.add("sealed_bytes", "Raw line bytes sealed into segments"),
            seal: metrics.add("seal_seconds", "Duration of one seal"),
            written_bytes: metrics.add("segment_written_bytes", "Segment bytes written, by seal or merge (compaction); the total divided by the seal bytes is the write amplification"),
            compaction: metrics.add("merge_seconds", "Duration of one compaction of segments"),
            adopted_bytes: metrics.add("adopted_bytes", "Segment bytes fetched from the leader instead of being encoded on this node"),
            bundled_segments: metrics.add("bundled_segments", "Segments that were indexed and combined into bundles"),
            bundle_failures: metrics.add("bundle_failures", "Bundles that could not be written or saved"),
            dropped_segments: metrics.add("retention_dropped_segments", "Segments deleted by retention"),
            dropped_bytes: metrics.add("retention_dropped_bytes", "Bytes of the segment files deleted by retention"),
        }
    }
}

impl ShardMetrics {
    /// Records that `raw_bytes` of in-memory records were written to a segment file of `file_bytes`.
    pub fn sealed(&self, raw_bytes: u64, file_bytes: u64, took: Duration) {
        self.sealed_bytes.inc_by(raw_bytes);
        self.written_bytes.get_or_create(&[("by", "seal".into())]).inc_by(file_bytes);
        self.seal.observe(took);
    }

    /// Records a compaction into a segment file of `file_bytes`.
    pub fn compacted(&self, file_bytes: u64, took: Duration) {
        self.written_bytes.get_or_create(&[("by", "merge".into())]).inc_by(file_bytes);
        self.compaction.observe(took);
    }

    /// Counts the segments of a new bundle.
    pub fn bundled(&self, segments: u32) {
        self.bundled_segments.inc_by(segments.into());
    }

    /// Counts segments that retention deleted.
    pub fn dropped(&self, segments: u64, bytes: u64) {
        self.dropped_segments.inc_by(segments);
        self.dropped_bytes.inc_by(bytes);
    }
}

/// Metrics of snapshot and segment transfers between nodes.
#[derive(Debug)]
pub struct TransferMetrics {
    bytes: CounterFamily<1>,
    transfers: CounterFamily<1>,
}

impl MetricSet for TransferMetrics {
    fn register(metrics: &Metrics) -> Self {
        Self {
            bytes: metrics.add("transfer_bytes", "Snapshot and segment bytes transferred between nodes, by direction"),
            transfers: metrics.add("transfers", "Completed snapshot transfers, by outcome"),
        }
    }
}

impl TransferMetrics {
    /// Counts bytes that were `fetched` from a peer or `served` to one.
    pub fn transferred(&self, direction: &'static str, bytes: u64) {
        self.bytes.get_or_create(&[("direction", direction.into())]).inc_by(bytes);
    }

    /// Counts a snapshot transfer that `arrived` or `failed`.
    pub fn transfer_ended(&self, outcome: &'static str) {
        self.transfers.get_or_create(&[("outcome", outcome.into())]).inc();
    }
}

/// Metrics of scrubbing and repair.
#[derive(Debug)]
pub struct ScrubMetrics {
    pub bytes: Counter,
    pub damaged: Counter,
    repairs: CounterFamily<1>,
    pub divergence: Counter,
}

impl MetricSet for ScrubMetrics {
    fn register(metrics: &Metrics) -> Self {
        Self {
            bytes: metrics.add("scrub_bytes", "Bytes that the scrubber has read to check for corruption"),
            damaged: metrics.add("scrub_damaged", "Files found to be damaged or missing"),
            repairs: metrics.add("repairs", "Completed file repairs, by outcome"),
            divergence: metrics
                .add("divergence", "Segments whose records differ from those of another replica at the same offsets"),
        }
    }
}

impl ScrubMetrics {
    /// Counts a file repair. The outcome is `repaired`, `failed`, or `renewed` if a new snapshot was requested instead.
    pub fn repair_ended(&self, outcome: &'static str) {
        self.repairs.get_or_create(&[("outcome", outcome.into())]).inc();
    }
}

/// Registers all metrics of this module, including the gauges that are read from the status of the shards.
pub fn register(metrics: &Metrics, state: &NodeState) {
    metrics.register::<ShardMetrics>();
    metrics.register::<TransferMetrics>();
    metrics.register::<ScrubMetrics>();

    let for_roles = state.clone();
    metrics.sampled("shard_role", "The Raft role of this node's replica of a shard", MetricType::Gauge, move || {
        let role = |status: &ReplicaStatus| ("role", format!("{:?}", status.role).to_lowercase());
        for_roles.shards().statuses().iter().map(|status| ([shard_label(status), role(status)], 1)).collect()
    });

    let per_shard = |name, help, read: fn(&ReplicaStatus) -> Option<u64>| {
        let state = state.clone();
        metrics.sampled(name, help, MetricType::Gauge, move || {
            state.shards().statuses().iter().filter_map(|status| Some(([shard_label(status)], read(status)?))).collect()
        });
    };
    per_shard("shard_term", "The Raft term of a shard", |status| Some(status.term.0));
    per_shard("head_bytes", "Raw bytes of a shard that are not in a segment yet", |status| Some(status.head_bytes));
    per_shard("shard_unapplied_entries", "Entries that are committed but not yet applied", |status| {
        Some(status.committed.0.saturating_sub(status.applied.0))
    });
    per_shard(
        "follower_lag_entries",
        "Committed entries that the slowest follower of a shard led by this node lacks",
        follower_lag,
    );

    let (for_total, for_writable) = (state.clone(), state.clone());
    metrics.gauge("shards", "Shards in the cluster", move || Some(for_total.shards().count().into()));
    metrics.gauge("writable_shards", "Shards that take records", move || Some(for_writable.writable_shards().into()));

    let count_shards = |name, help, matches: fn(&ReplicaStatus, u32) -> bool| {
        let state = state.clone();
        metrics.gauge(name, help, move || {
            let copies = state.cluster().current().replication_factor();
            Some(state.shards().statuses().iter().filter(|status| matches(status, copies)).count() as u64)
        });
    };
    count_shards(
        "under_replicated_shards",
        "Shards led by this node that have a missing, unreachable or lagging replica",
        is_under_replicated,
    );
    count_shards("leaderless_shards", "Shards for which this node knows no leader", |status, _| {
        status.leader.is_none()
    });
}

fn shard_label(status: &ReplicaStatus) -> (&'static str, String) {
    ("shard", status.shard.0.to_string())
}

fn follower_lag(status: &ReplicaStatus) -> Option<u64> {
    let slowest = status.followers.iter().map(|follower| follower.matched).min()?;
    (status.role == RaftRole::Leader).then(|| status.committed.0.saturating_sub(slowest.0))
}

fn is_under_replicated(status: &ReplicaStatus, copies: u32) -> bool {
    let is_in_sync = |follower: &FollowerStatus| follower.active && follower.caught_up && !follower.needs_snapshot;
    status.role == RaftRole::Leader
        && (status.followers.len() + 1 < copies as usize || !status.followers.iter().all(is_in_sync))
}

#[cfg(test)]
mod tests {
    use millpond_core::id::{NodeId, RaftIndex, ReplicaId, ShardId};

    use super::*;
    use crate::runtime::metrics::tests::assert_scraped;
    use crate::runtime::supervision::tests::test_tree;

    #[test]
    fn events_are_exported() {
        let registry = Metrics::default();
        let (shard, transfer) = (registry.of::<ShardMetrics>(), registry.of::<TransferMetrics>());
        shard.commit.observe(Duration::from_millis(5));
        shard.sealed(1 << 20, 90_000, Duration::from_millis(8));
        shard.compacted(170_000, Duration::from_millis(9));
        shard.dropped(2, 9_000);
        transfer.transferred("fetched", 7);
        transfer.transfer_ended("arrived");
        assert_scraped(
            &registry,
            &[
                "millpond_commit_seconds_count 1",
                "millpond_sealed_bytes_total 1048576",
                "millpond_segment_written_bytes_total{by=\"seal\"} 90000",
                "millpond_segment_written_bytes_total{by=\"merge\"} 170000",
                "millpond_merge_seconds_count 1",
                "millpond_retention_dropped_segments_total 2",
                "millpond_retention_dropped_bytes_total 9000",
                "millpond_transfer_bytes_total{direction=\"fetched\"} 7",
                "millpond_transfers_total{outcome=\"arrived\"} 1",
            ],
        );
    }

    #[test]
    fn gauges_follow_the_status_of_the_shards() {
        let registry = Metrics::default();
        let state = NodeState::new(NodeId(1), 2, &test_tree(false));
        register(&registry, &state);
        let follower = FollowerStatus {
            replica: ReplicaId(2),
            learner: false,
            caught_up: false,
            node: NodeId(2),
            matched: RaftIndex(2),
            active: true,
            needs_snapshot: false,
        };
        state.shards().set_status(ReplicaStatus {
            role: RaftRole::Leader,
            leader: Some(NodeId(1)),
            committed: RaftIndex(42),
            followers: vec![follower],
            ..ReplicaStatus::absent(ShardId(1))
        });
        assert_scraped(
            &registry,
            &[
                "millpond_shard_role{shard=\"1\",role=\"leader\"} 1",
                "millpond_under_replicated_shards 1",
                "millpond_leaderless_shards 1",
                "millpond_follower_lag_entries{shard=\"1\"} 40",
            ],
        );
    }
}
