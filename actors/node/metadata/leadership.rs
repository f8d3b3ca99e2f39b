//! Transfers the leadership of a shard to a given node, forwarding the request if another node is the leader.
//!
//! The request body is the shard and the target node, and the response is the result, both in MessagePack. Success means only that the
//! leader received the request: the transfer happens later and may still fail. This module does not choose the target.

use bytes::Bytes;
use millpond_api::replicas::ReplicaStatus;
use millpond_core::class::ErrorClass;
use millpond_core::consensus::RaftRole;
use millpond_core::id::{NodeId, ShardId};
use millpond_core::limits;
use millpond_core::link::{RpcFault, RpcMethod};
use serde::{Deserialize, Serialize};

use crate::context::NodeContext;
use crate::context::messages::ReplicaMessage;
use crate::peers::links::RpcResponder;

/// The error of a leadership transfer request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum LeadershipTransferError {
    #[error("{shard} has no known leader; try again")]
    NoLeader { shard: ShardId },
    #[error("node {node} is no longer the leader of {shard}; try again")]
    NotLeader { node: NodeId, shard: ShardId },
    #[error("node {node} has no voting replica of {shard}")]
    NotHeld { node: NodeId, shard: ShardId },
    #[error(
        "node {node} cannot lead {shard} now: it is disconnected, far behind, shutting down or sick; see `millpond status`"
    )]
    Unfit { node: NodeId, shard: ShardId },
    /// The call to the leader failed or its response could not be decoded.
    #[error("cannot reach node {node}, the leader of {shard}: {why}; try again")]
    Unreached { node: NodeId, shard: ShardId, why: String },
}

impl LeadershipTransferError {
    pub fn class(&self) -> ErrorClass {
        match self {
            Self::NoLeader { .. } | Self::NotLeader { .. } | Self::Unfit { .. } | Self::Unreached { .. } => {
                ErrorClass::Retry
            }
            Self::NotHeld { .. } => ErrorClass::Refuse,
        }
    }
}

/// Asks the leader of `shard` to transfer leadership to `to`. Succeeds immediately if `to` is already the leader.
pub async fn transfer_leadership(
    context: &NodeContext,
    shard: ShardId,
    to: NodeId,
) -> Result<(), LeadershipTransferError> {
    let held = context.state.cluster().current().placement(shard).is_some_and(|group| group.replicas.contains_key(&to));
    if !held {
        return Err(LeadershipTransferError::NotHeld { node: to, shard });
    }
    let leader = context.state.shards().leader(shard).ok_or(LeadershipTransferError::NoLeader { shard })?;
    if leader == to {
        return Ok(());
    }
    if leader == context.env.node {
        return transfer_leadership_locally(context, shard, to);
    }
    let body = rmp_serde::to_vec(&(shard, to)).expect("serializing two integers cannot fail").into();
    let unreached = |why: String| LeadershipTransferError::Unreached { node: leader, shard, why };
    let answer = context.links.call(leader, RpcMethod::Transfer, body, limits::FORWARD_DEADLINE).await;
    let answer = answer.map_err(|error| unreached(error.to_string()))?;
    rmp_serde::from_slice(&answer).unwrap_or_else(|error| Err(unreached(error.to_string())))
}

/// Handles a leadership transfer request from another node.
pub fn serve(context: &NodeContext, body: &Bytes, answer: RpcResponder) {
    let outcome = match rmp_serde::from_slice(body) {
        Ok((shard, to)) => {
            let outcome = transfer_leadership_locally(context, shard, to);
            Ok(rmp_serde::to_vec(&outcome).expect("serializing plain data cannot fail").into())
        }
        Err(_) => Err(RpcFault::application(Bytes::from_static(
            b"cannot decode the request: expected a shard id and a node id",
        ))),
    };
    answer.send(outcome);
}

fn transfer_leadership_locally(
    context: &NodeContext,
    shard: ShardId,
    to: NodeId,
) -> Result<(), LeadershipTransferError> {
    let node = context.env.node;
    let status = context.state.shards().status(shard).ok_or(LeadershipTransferError::NotLeader { node, shard })?;
    check(&status, node, to, context.state.health().is_healthy(to))?;
    let replica = context.state.shards().replica(shard).ok_or(LeadershipTransferError::NotLeader { node, shard })?;
    replica.cast(ReplicaMessage::TransferLeadership(to)).map_err(|_| LeadershipTransferError::NotLeader { node, shard })
}

/// Checks that the local replica is the leader and that `to` is eligible to take over.
fn check(status: &ReplicaStatus, node: NodeId, to: NodeId, fit: bool) -> Result<(), LeadershipTransferError> {
    let shard = status.shard;
    if status.role != RaftRole::Leader {
        return Err(LeadershipTransferError::NotLeader { node, shard });
    }
    let follower = status.followers.iter().find(|follower| follower.node == to);
    let follower = follower.ok_or(LeadershipTransferError::NotHeld { node: to, shard })?;
    if fit && follower.active && !follower.learner && !follower.needs_snapshot {
        Ok(())
    } else {
        Err(LeadershipTransferError::Unfit { node: to, shard })
    }
}

#[cfg(test)]
mod tests {
    use millpond_api::replicas::FollowerStatus;
    use millpond_core::id::{RaftIndex, ReplicaId};

    use super::*;

    const SHARD: ShardId = ShardId(3);
    const HERE: NodeId = NodeId(1);

    fn leader() -> ReplicaStatus {
        let follower = |node: u64, active, needs_snapshot| FollowerStatus {
            replica: ReplicaId(node),
            node: NodeId(node),
            learner: false,
            caught_up: active,
            matched: RaftIndex(7),
            active,
            needs_snapshot,
        };
        let learner = FollowerStatus { learner: true, ..follower(5, true, false) };
        let followers = vec![follower(2, true, false), follower(3, false, false), follower(4, true, true), learner];
        ReplicaStatus { role: RaftRole::Leader, followers, ..ReplicaStatus::absent(SHARD) }
    }

    #[test]
    fn leadership_is_transferred_only_to_an_active_up_to_date_voter() {
        let to = |node, fit| check(&leader(), HERE, NodeId(node), fit);
        assert_eq!(to(2, true), Ok(()));
        assert_eq!(to(2, false), Err(LeadershipTransferError::Unfit { node: NodeId(2), shard: SHARD }));
        assert_eq!(to(3, true), Err(LeadershipTransferError::Unfit { node: NodeId(3), shard: SHARD }));
        assert_eq!(to(4, true), Err(LeadershipTransferError::Unfit { node: NodeId(4), shard: SHARD }));
        assert_eq!(to(5, true), Err(LeadershipTransferError::Unfit { node: NodeId(5), shard: SHARD }));
        assert_eq!(to(6, true), Err(LeadershipTransferError::NotHeld { node: NodeId(6), shard: SHARD }));
    }

    #[test]
    fn a_follower_cannot_transfer_leadership() {
        let follower = ReplicaStatus { role: RaftRole::Follower, ..leader() };
        let refused = check(&follower, HERE, NodeId(2), true).unwrap_err();
        assert_eq!(
            (refused.class(), refused.to_string().contains("is no longer the leader")),
            (ErrorClass::Retry, true)
        );
    }
}
