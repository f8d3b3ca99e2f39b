//! What a node reports to the node that plans moves: its room, what it holds, the replicas it has given up on, and the groups that
//! it leads.
//!
//! It is asked for by `Method::Report`, with an empty body, and answered in MessagePack. What follows from it is decided
//! in `plan.rs`. A second MessagePack value may follow the report: its [`StateAge`]. Builds that do not know it do not read on.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use millpond::consensus::Role;
use millpond::entry::Members;
use millpond::id::{Index, NodeId, ReplicaId, ShardId};
use serde::{Deserialize, Serialize};

use crate::board::{Follower, Phase, Standing};
use crate::site::Site;
use crate::tree::ActorState;

/// One node, as it sees itself.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeReport {
    /// Whether its disk has room for more.
    pub has_room: bool,
    /// Bytes of sealed segments.
    pub bytes: u64,
    /// Replicas that have spent the restarts they are allowed.
    pub given_up: BTreeMap<ShardId, ReplicaId>,
    /// The groups that it leads.
    pub led: Vec<Led>,
    /// How current its cluster state is, if it has ever confirmed that.
    #[serde(skip)]
    pub state: Option<StateAge>,
}

/// How current the cluster state of a node is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StateAge {
    /// The last entry of the metadata group that the node has applied.
    pub applied: Index,
    /// The state includes every command that was committed this long ago.
    pub age: Duration,
}

/// One group, as its leader sees it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Led {
    /// Which.
    pub shard: ShardId,
    /// The leader.
    pub leader: ReplicaId,
    /// Bytes of sealed segments of one replica.
    pub bytes: u64,
    /// The members, as far as the leader has applied its log.
    pub members: Members,
    /// Everything through it is committed.
    pub committed: Index,
    /// The other replicas.
    pub peers: Vec<Peer>,
}

/// One replica, as its leader sees it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Peer {
    /// Which.
    pub replica: ReplicaId,
    /// The node that holds it.
    pub node: NodeId,
    /// Whether it has answered lately.
    pub active: bool,
    /// The highest index it is known to have persisted.
    pub matched: Index,
    /// Whether it needs a snapshot.
    pub needs_snapshot: bool,
    /// Whether it is as far as the leader, but for what is on its way.
    pub caught_up: bool,
}

impl NodeReport {
    /// Of this node, now.
    pub fn of(site: &Site) -> Self {
        let standings: Vec<Standing> =
            site.board.standings().into_iter().chain(site.board.standing(ShardId::METADATA)).collect();
        let given_up = |standing: &Standing| {
            let down = site.board.replica(standing.shard)?.record().state() == ActorState::Down;
            Some((standing.shard, standing.replica.filter(|_| down && standing.phase == Phase::Down)?))
        };
        let state = site
            .board
            .confirmation()
            .map(|last| StateAge { applied: site.board.cluster().borrow().applied(), age: last.as_of.elapsed() });
        Self {
            state,
            has_room: site.board.takes_ingest().is_ok(),
            bytes: standings.iter().map(|standing| standing.segment_bytes).sum(),
            given_up: standings.iter().filter_map(given_up).collect(),
            led: standings.iter().filter_map(Led::of).collect(),
        }
    }

    /// How current the cluster state of this node is; `None` unless it leads the metadata group.
    pub fn leader_state(&self) -> Option<StateAge> {
        let led = self.led.iter().find(|led| led.shard == ShardId::METADATA)?;
        // An older build reports no age. Its word is good enough: a leader that loses its majority steps down within two
        // election timeouts.
        Some(self.state.unwrap_or(StateAge { applied: led.committed, age: Duration::ZERO }))
    }

    /// The bytes that travel.
    pub fn encode(&self) -> Bytes {
        let parts = [rmp_serde::to_vec(self), rmp_serde::to_vec(&self.state)];
        parts.map(|part| part.expect("plain data always encodes")).concat().into()
    }

    /// Reads what [`Self::encode`] wrote; `None` for anything else.
    pub fn decode(mut bytes: &[u8]) -> Option<Self> {
        let report = rmp_serde::from_read(&mut bytes).ok()?;
        let state = if bytes.is_empty() { None } else { rmp_serde::from_slice(bytes).ok()? };
        Some(Self { state, ..report })
    }
}

impl Led {
    /// `None` where the replica here does not lead.
    fn of(standing: &Standing) -> Option<Self> {
        let leader = standing.replica.filter(|_| standing.role == Role::Leader)?;
        let peer = |follower: &Follower| Peer {
            replica: follower.replica,
            node: follower.node,
            active: follower.active,
            matched: follower.matched,
            needs_snapshot: follower.needs_snapshot,
            caught_up: follower.caught_up,
        };
        Some(Self {
            shard: standing.shard,
            leader,
            bytes: standing.segment_bytes,
            members: standing.members.clone(),
            committed: standing.committed,
            peers: standing.followers.iter().map(peer).collect(),
        })
    }

    /// The replicas that take part, the leader among them.
    pub fn live(&self) -> BTreeSet<ReplicaId> {
        let active = self.peers.iter().filter(|peer| peer.active).map(|peer| peer.replica);
        active.chain([self.leader]).collect()
    }

    /// The replicas that are as far as the leader.
    pub fn caught_up(&self) -> BTreeSet<ReplicaId> {
        self.peers.iter().filter(|peer| peer.caught_up).map(|peer| peer.replica).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_report_is_read_as_it_was_written_and_nothing_else_is_one() {
        let peer = Peer {
            replica: ReplicaId(7),
            node: NodeId(2),
            active: true,
            matched: Index(40),
            needs_snapshot: false,
            caught_up: true,
        };
        let led = Led {
            shard: ShardId(3),
            leader: ReplicaId(5),
            bytes: 99,
            members: Members::of([ReplicaId(5), ReplicaId(6)], [ReplicaId(7)]),
            committed: Index(41),
            peers: vec![peer, Peer { replica: ReplicaId(6), active: false, caught_up: false, ..peer }],
        };
        let given_up = BTreeMap::from([(ShardId(1), ReplicaId(9))]);
        let state = Some(StateAge { applied: Index(9), age: Duration::from_millis(1_200) });
        let report = NodeReport { has_room: true, bytes: 12, given_up, led: vec![led.clone()], state };
        assert_eq!(NodeReport::decode(&report.encode()).as_ref(), Some(&report));
        // Older builds write the first value alone, and read with `from_slice`.
        let older = NodeReport { state: None, ..report.clone() };
        assert_eq!(NodeReport::decode(&rmp_serde::to_vec(&older).unwrap()).as_ref(), Some(&older));
        assert_eq!(rmp_serde::from_slice::<NodeReport>(&report.encode()).unwrap(), older);
        assert_eq!((led.live().len(), led.caught_up()), (2, BTreeSet::from([ReplicaId(7)])));
        assert_eq!(NodeReport::decode(b"no"), None);
    }
}
