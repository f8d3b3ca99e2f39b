//! Proposes commands to the metadata group and returns their results.
//!
//! Every node runs a replica of the group and therefore knows its leader. If this node is the leader, it proposes to the local replica.
//! Otherwise it forwards the command: the request body is the encoded command, and the response is an encoded `AppendOutcome`.
//!
//! A proposal is retried only if it is certain not to be in any Raft log. Commands are either idempotent or validated against the state, so
//! a caller that gets an unknown outcome can inspect the state and retry. This module does not interpret commands.

use bytes::Bytes;
use millpond_core::class::ErrorClass;
use millpond_core::cluster::ClusterCommand;
use millpond_core::id::{NodeId, ShardId};
use millpond_core::limits;
use millpond_core::link::{RpcFault, RpcFaultCode, RpcMethod};
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, timeout_at};

use crate::context::NodeContext;
use crate::context::messages::ReplicaMessage;
use crate::context::messages::append::{AppendOutcome, AppendReply, MetadataOutcome};
use crate::context::state::LEADER_POLL;
use crate::peers::links::{PeerRpcError, RpcResponder};

/// The error of a command proposed to the metadata group: either it had no effect, or its outcome is unknown.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ProposeError {
    /// No leader is known. Nothing was proposed.
    #[error("the metadata group has no known leader; nothing was changed, try again")]
    NoLeader,
    /// The leader is unreachable. Nothing was proposed.
    #[error("cannot reach node {node}, the leader of the metadata group: {why}; nothing was changed, try again")]
    LeaderUnreachable { node: NodeId, why: PeerRpcError },
    /// The leader has too many pending entries or a full disk. Nothing was proposed.
    #[error("the leader of the metadata group is overloaded or its disk is full; nothing was changed, try again")]
    Busy,
    /// The command may or may not have been applied.
    #[error(
        "lost contact with the leader of the metadata group, so the command may or may not be applied; check the cluster state \
         before retrying"
    )]
    Unknown,
    /// The leader does not support the command.
    #[error("node {node}, the leader of the metadata group, rejected the command: {why}")]
    Rejected { node: NodeId, why: String },
}

impl ProposeError {
    /// Returns true if another attempt may succeed, and is safe because the command is not in any Raft log.
    fn allows_retry(&self) -> bool {
        matches!(self, Self::NoLeader | Self::LeaderUnreachable { .. } | Self::Busy)
    }

    pub fn class(&self) -> ErrorClass {
        match self {
            Self::NoLeader | Self::LeaderUnreachable { .. } | Self::Busy | Self::Unknown => ErrorClass::Retry,
            Self::Rejected { .. } => ErrorClass::Refuse,
        }
    }
}

/// Proposes a command to the metadata group and returns its result. This node may apply the command slightly later.
///
/// # Errors
/// After `Unknown`, the command may have been applied. Any other error means that it was not.
pub async fn propose_command(context: &NodeContext, command: ClusterCommand) -> Result<MetadataOutcome, ProposeError> {
    let payload: Bytes = command.encode().into();
    let deadline = Instant::now() + limits::METADATA_COMMAND_DEADLINE;
    loop {
        let outcome = attempt(context, &payload, deadline).await;
        if !outcome.as_ref().is_err_and(ProposeError::allows_retry) || Instant::now() + LEADER_POLL >= deadline {
            return outcome;
        }
        sleep(LEADER_POLL).await;
    }
}

/// The result of one attempt to propose a command.
type ProposeAttempt = Result<MetadataOutcome, ProposeError>;

async fn attempt(context: &NodeContext, payload: &Bytes, deadline: Instant) -> ProposeAttempt {
    let leader = context.state.shards().leader(ShardId::METADATA).ok_or(ProposeError::NoLeader)?;
    if leader == context.env.node {
        return classify_outcome(propose_locally(context, ShardId::METADATA, payload.clone(), deadline).await);
    }
    let remaining = deadline.saturating_duration_since(Instant::now());
    match context.links.call(leader, RpcMethod::Govern, payload.clone(), remaining).await {
        Ok(answer) => classify_outcome(AppendOutcome::decode(&answer)),
        Err(why) => classify_call_error(leader, why),
    }
}

/// Proposes a command to this node's replica of a group, which refuses it unless it is the leader.
pub async fn propose_locally(
    context: &NodeContext,
    shard: ShardId,
    payload: Bytes,
    deadline: Instant,
) -> AppendOutcome {
    let (reply, answer) = oneshot::channel();
    let reply = AppendReply::caller(reply);
    if let Some(replica) = context.state.shards().replica(shard) {
        // If the message is dropped, the reply's destructor sends the outcome.
        let _ = replica.cast(ReplicaMessage::Append { payload, reply });
    }
    match timeout_at(deadline, answer).await {
        Ok(Ok(outcome)) => outcome,
        Ok(Err(_)) | Err(_) => AppendOutcome::Unknown,
    }
}

/// Proposes to this node's replica without waiting for the results. If a proposal is dropped, the caller's next tick retries. Duplicates
/// are safe, because each command is validated when it is applied.
pub(super) fn propose_and_forget(context: &NodeContext, commands: impl IntoIterator<Item = ClusterCommand>) {
    let Some(replica) = context.state.shards().replica(ShardId::METADATA) else { return };
    for command in commands {
        let _ =
            replica.cast(ReplicaMessage::Append { payload: command.encode().into(), reply: AppendReply::discard() });
    }
}

fn classify_outcome(outcome: AppendOutcome) -> ProposeAttempt {
    match outcome {
        AppendOutcome::Metadata(result) => Ok(result),
        AppendOutcome::NotLeader(_) => Err(ProposeError::NoLeader),
        AppendOutcome::Busy => Err(ProposeError::Busy),
        AppendOutcome::Unknown | AppendOutcome::Applied(_) | AppendOutcome::Controlled(_) => Err(ProposeError::Unknown),
    }
}

fn classify_call_error(node: NodeId, error: PeerRpcError) -> ProposeAttempt {
    match error {
        PeerRpcError::Fault { fault: RpcFault { code: RpcFaultCode::Application, detail }, .. } => {
            let why = String::from_utf8_lossy(&detail).into_owned();
            Err(ProposeError::Rejected { node, why })
        }
        PeerRpcError::Fault { fault: RpcFault { code: RpcFaultCode::UnknownMethod, .. }, .. } => {
            let why = "it runs an older build that does not accept forwarded commands; send the command to it directly"
                .to_owned();
            Err(ProposeError::Rejected { node, why })
        }
        error if error.is_certainly_unsent() => Err(ProposeError::LeaderUnreachable { node, why: error }),
        PeerRpcError::Unreachable(_)
        | PeerRpcError::Overloaded(_)
        | PeerRpcError::TooLarge(_)
        | PeerRpcError::Timeout(_)
        | PeerRpcError::Fault { .. } => Err(ProposeError::Unknown),
    }
}

/// Handles a command forwarded by another node.
pub fn serve(context: &NodeContext, body: Bytes, answer: RpcResponder) {
    // Reject a malformed command before proposing it: a committed command that cannot be decoded would stop every node.
    if let Err(error) = ClusterCommand::decode(&body) {
        answer.send(Err(RpcFault::application(error.to_string().into())));
        return;
    }
    // If no replica runs here, dropping the reply reports an unknown outcome.
    let reply = AppendReply::peer(answer);
    if let Some(replica) = context.state.shards().replica(ShardId::METADATA) {
        let _ = replica.cast(ReplicaMessage::Append { payload: body, reply });
    }
}

#[cfg(test)]
mod tests {
    use millpond_core::cluster::{ClusterCommandError, ClusterCommandOutcome};

    use super::*;

    const NODE: NodeId = NodeId(2);

    #[test]
    fn a_command_result_round_trips() {
        let why = ClusterCommandError::NotMember { node: NODE };
        for applied in [
            ClusterCommandOutcome::Nothing,
            ClusterCommandOutcome::ReplicationSet { replication_factor: 3 },
            ClusterCommandOutcome::Refused { why },
        ] {
            let outcome = AppendOutcome::Metadata(applied.into());
            assert_eq!(AppendOutcome::decode(&outcome.encode()), outcome);
        }
    }

    #[test]
    fn a_rejection_keeps_its_error_class_and_message() {
        let result = |why| MetadataOutcome::from(ClusterCommandOutcome::Refused { why });
        let never = MetadataOutcome::Refused {
            class: ErrorClass::Refuse,
            why: "node 2 is not a member of the cluster".to_owned(),
        };
        assert_eq!(result(ClusterCommandError::NotMember { node: NODE }), never);
        assert!(matches!(
            result(ClusterCommandError::NotFormed),
            MetadataOutcome::Refused { class: ErrorClass::Retry, .. }
        ));
    }

    #[test]
    fn a_proposal_is_retried_only_if_it_is_in_no_raft_log() {
        let fault = |code| PeerRpcError::Fault { node: NODE, fault: RpcFault::of(code) };
        let again = |attempt: &ProposeAttempt| attempt.as_ref().is_err_and(ProposeError::allows_retry);
        let unknown: ProposeAttempt = Err(ProposeError::Unknown);
        assert!(!again(&unknown));
        assert!(
            again(&classify_outcome(AppendOutcome::NotLeader(None))) && again(&classify_outcome(AppendOutcome::Busy))
        );
        assert!(again(&classify_call_error(NODE, PeerRpcError::Unreachable(NODE))));
        assert!(again(&classify_call_error(NODE, fault(RpcFaultCode::Overloaded))));
        assert_eq!(classify_outcome(AppendOutcome::Unknown), unknown);
        assert_eq!(classify_call_error(NODE, PeerRpcError::Timeout(NODE)), unknown);
        assert_eq!(classify_call_error(NODE, fault(RpcFaultCode::Unanswered)), unknown);
    }

    #[test]
    fn the_error_includes_the_leaders_rejection_message() {
        let fault = RpcFault::application(Bytes::from_static(b"a command of version 3"));
        let attempt = classify_call_error(NODE, PeerRpcError::Fault { node: NODE, fault });
        let error = attempt.unwrap_err();
        assert!(!error.allows_retry());
        assert_eq!(error.class(), ErrorClass::Refuse);
        assert!(error.to_string().ends_with("a command of version 3"), "{error}");
    }
}
