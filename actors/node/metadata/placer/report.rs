//! A node's report to the move planner: disk space, stored bytes, failed replicas and the groups that it leads.
//!
//! The request is `RpcMethod::Report` with an empty body, and the response is MessagePack. `plan.rs` interprets the reports. A second
//! MessagePack value, the [`ClusterStateFreshness`], may follow the report, and once shards were added, a third with the
//! [`StoredShardCount`] and the [`RetainedData`] of the shards that it leads. Older builds ignore them.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use millpond_api::replicas::{FollowerStatus, ReplicaPhase, ReplicaStatus};
use millpond_api::tree::ActorState;
use millpond_core::cluster::StoredShardCount;
use millpond_core::consensus::RaftRole;
use millpond_core::entry::GroupMembership;
use millpond_core::id::{NodeId, RaftIndex, ReplicaId, ShardId};
use millpond_core::retention::RetainedData;
use serde::{Deserialize, Serialize};

use crate::context::NodeContext;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeReport {
    /// Whether the disk has enough free space to accept writes.
    pub has_room: bool,
    /// The total size of the node's segment files.
    pub bytes: u64,
    /// The replicas that have crashed too often and are no longer restarted.
    pub given_up: BTreeMap<ShardId, ReplicaId>,
    /// The groups that this node leads.
    pub led: Vec<LeaderReport>,
    /// How current the node's copy of the cluster state is, if that has ever been confirmed.
    #[serde(skip)]
    pub state: Option<ClusterStateFreshness>,
    /// The number of shards in the node's registry, if shards were added.
    #[serde(skip)]
    pub stored_shards: Option<StoredShardCount>,
    /// What the shards that the node leads retain. Sent only with `stored_shards`.
    #[serde(skip)]
    pub retained: BTreeMap<ShardId, RetainedData>,
}

/// How current a node's copy of the cluster state is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterStateFreshness {
    /// The last entry of the metadata group that the node has applied.
    pub applied: RaftIndex,
    /// The node's cluster state includes every command that was committed at least this long ago.
    pub age: Duration,
}

/// The state of a Raft group as reported by its leader.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeaderReport {
    pub shard: ShardId,
    pub leader: ReplicaId,
    /// The total size of one replica's sealed segments.
    pub bytes: u64,
    /// The membership as of the leader's applied index.
    pub members: GroupMembership,
    /// The commit index.
    pub committed: RaftIndex,
    pub peers: Vec<FollowerReport>,
}

/// The state of a follower as reported by its leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FollowerReport {
    pub replica: ReplicaId,
    pub node: NodeId,
    /// Whether the follower has responded recently.
    pub active: bool,
    /// The highest index that the follower is known to have persisted.
    pub matched: RaftIndex,
    pub needs_snapshot: bool,
    /// Whether the follower has all of the leader's entries except those in flight.
    pub caught_up: bool,
}

impl NodeReport {
    /// Builds the current report of this node.
    pub fn of(context: &NodeContext) -> Self {
        let statuses: Vec<ReplicaStatus> = context
            .state
            .shards()
            .statuses()
            .into_iter()
            .chain(context.state.shards().status(ShardId::METADATA))
            .collect();
        let given_up = |status: &ReplicaStatus| {
            let down = context.state.shards().replica(status.shard)?.record().state() == ActorState::Down;
            Some((status.shard, status.replica.filter(|_| down && status.phase == ReplicaPhase::Down)?))
        };
        let state = context.state.freshness().last_confirmation().map(|last| ClusterStateFreshness {
            applied: context.state.cluster().current().applied(),
            age: last.as_of.elapsed(),
        });
        let leading = statuses.iter().filter(|status| status.role == RaftRole::Leader);
        let stored = |shards| StoredShardCount { data_dir: context.data_dir_id, shards };
        Self {
            state,
            stored_shards: context.state.shards().stored_count().map(stored),
            retained: leading.map(|status| (status.shard, status.retained)).collect(),
            has_room: context.state.disk().check_space().is_ok(),
            bytes: statuses.iter().map(|status| status.segment_bytes).sum(),
            given_up: statuses.iter().filter_map(given_up).collect(),
            led: statuses.iter().filter_map(LeaderReport::of).collect(),
        }
    }

    /// Returns the freshness of the node's cluster state, or `None` unless it leads the metadata group.
    pub fn leader_state(&self) -> Option<ClusterStateFreshness> {
        let led = self.led.iter().find(|led| led.shard == ShardId::METADATA)?;
        // Older builds do not report how current their cluster state is. Treat it as current if they claim to lead, because a leader that
        // loses its majority steps down within two election timeouts.
        Some(self.state.unwrap_or(ClusterStateFreshness { applied: led.committed, age: Duration::ZERO }))
    }

    pub fn encode(&self) -> Bytes {
        let parts = [rmp_serde::to_vec(self), rmp_serde::to_vec(&self.state)];
        let parts =
            parts.into_iter().chain(self.stored_shards.map(|stored| rmp_serde::to_vec(&(stored, &self.retained))));
        parts.flat_map(|part| part.expect("serializing plain data cannot fail")).collect()
    }

    /// Decodes the output of [`Self::encode`]. Returns `None` for invalid input.
    pub fn decode(mut bytes: &[u8]) -> Option<Self> {
        let report = rmp_serde::from_read(&mut bytes).ok()?;
        let state = if bytes.is_empty() { None } else { rmp_serde::from_read(&mut bytes).ok()? };
        let (stored_shards, retained) =
            if bytes.is_empty() { Default::default() } else { rmp_serde::from_slice(bytes).ok()? };
        Some(Self { state, stored_shards, retained, ..report })
    }
}

impl LeaderReport {
    /// Builds the report for a Raft group, or returns `None` unless the local replica is its leader.
    fn of(status: &ReplicaStatus) -> Option<Self> {
        let leader = status.replica.filter(|_| status.role == RaftRole::Leader)?;
        let peer = |follower: &FollowerStatus| FollowerReport {
            replica: follower.replica,
            node: follower.node,
            active: follower.active,
            matched: follower.matched,
            needs_snapshot: follower.needs_snapshot,
            caught_up: follower.caught_up,
        };
        Some(Self {
            shard: status.shard,
            leader,
            bytes: status.segment_bytes,
            members: status.members.clone(),
            committed: status.committed,
            peers: status.followers.iter().map(peer).collect(),
        })
    }

    /// Returns the leader and its active followers.
    pub fn live(&self) -> BTreeSet<ReplicaId> {
        let active = self.peers.iter().filter(|peer| peer.active).map(|peer| peer.replica);
        active.chain([self.leader]).collect()
    }

    pub fn caught_up(&self) -> BTreeSet<ReplicaId> {
        self.peers.iter().filter(|peer| peer.caught_up).map(|peer| peer.replica).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_report_round_trips_and_invalid_bytes_are_rejected() {
        let peer = FollowerReport {
            replica: ReplicaId(7),
            node: NodeId(2),
            active: true,
            matched: RaftIndex(40),
            needs_snapshot: false,
            caught_up: true,
        };
        let led = LeaderReport {
            shard: ShardId(3),
            leader: ReplicaId(5),
            bytes: 99,
            members: GroupMembership::new([ReplicaId(5), ReplicaId(6)], [ReplicaId(7)]),
            committed: RaftIndex(41),
            peers: vec![peer, FollowerReport { replica: ReplicaId(6), active: false, caught_up: false, ..peer }],
        };
        let given_up = BTreeMap::from([(ShardId(1), ReplicaId(9))]);
        let state = Some(ClusterStateFreshness { applied: RaftIndex(9), age: Duration::from_millis(1_200) });
        let stored_shards = Some(StoredShardCount { data_dir: millpond_core::id::DataDirId(5), shards: 8 });
        let retained = BTreeMap::from([(ShardId(1), RetainedData { bytes: 3, oldest: Some(-4) })]);
        let report =
            NodeReport { has_room: true, bytes: 12, given_up, led: vec![led.clone()], state, stored_shards, retained };
        assert_eq!(NodeReport::decode(&report.encode()).as_ref(), Some(&report));
        // Older builds write the report without the trailing freshness value, and decode with `from_slice`.
        let older = NodeReport { state: None, stored_shards: None, retained: BTreeMap::new(), ..report.clone() };
        assert_eq!(NodeReport::decode(&rmp_serde::to_vec(&older).unwrap()).as_ref(), Some(&older));
        assert_eq!(rmp_serde::from_slice::<NodeReport>(&report.encode()).unwrap(), older);
        assert_eq!((led.live().len(), led.caught_up()), (2, BTreeSet::from([ReplicaId(7)])));
        assert_eq!(NodeReport::decode(b"no"), None);
    }
}
