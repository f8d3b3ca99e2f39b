//! Proposes commands to the metadata group and returns their results.
//!
//! Every node runs a replica of the group and therefore knows its leader. If this node is the leader, it proposes to the local replica.
//! Otherwise it forwards the command: the request body is the encoded command, and the response is an encoded `AppendOutcome`.
//!
//! A proposal is retried only if it is certain not to be in any Raft log. Commands are either idempotent or validated against the state, so
//! a caller that gets an unknown outcome can inspect the state and retry. This module does not interpret commands.

use bytes::Bytes;
use millpond::class::Class;
use millpond::cluster::Command;
use millpond::id::{NodeId, ShardId};
use millpond::limits;
use millpond::link::{Fault, FaultCode, Method};
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, timeout_at};

use crate::board::LEADER_POLL;
use crate::links::{Answer, CallError};
use crate::messages::ReplicaMessage;
use crate::messages::append::{AppendOutcome, AppendReply, Governed};
use crate::site::Site;

/// The error of a proposal that had no effect or whose outcome is unknown.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum GovernError {
    /// No leader is known. Nothing was proposed.
    #[error("the metadata group has no known leader; nothing was changed, try again")]
    NoLeader,
    /// The leader is unreachable. Nothing was proposed.
    #[error("cannot reach node {node}, the leader of the metadata group: {why}; nothing was changed, try again")]
    Unreached { node: NodeId, why: CallError },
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
    NotTaken { node: NodeId, why: String },
}

impl GovernError {
    pub fn class(&self) -> Class {
        match self {
            Self::NoLeader | Self::Unreached { .. } | Self::Busy | Self::Unknown => Class::Retry,
            Self::NotTaken { .. } => Class::Refuse,
        }
    }
}

/// Proposes a command to the metadata group and returns its result. This node may apply the command slightly later.
///
/// # Errors
/// After `Unknown`, the command may have been applied. Any other error means that it was not.
pub async fn govern(site: &Site, command: Command) -> Result<Governed, GovernError> {
    let payload: Bytes = command.encode().into();
    let deadline = Instant::now() + limits::GOVERN_DEADLINE;
    loop {
        let delay = match attempt(site, &payload, deadline).await {
            Attempt::Over(outcome) => return outcome,
            Attempt::Again(delay) => delay,
        };
        if Instant::now() + LEADER_POLL >= deadline {
            return Err(delay);
        }
        sleep(LEADER_POLL).await;
    }
}

/// The result of one attempt to propose a command.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Attempt {
    Over(Result<Governed, GovernError>),
    /// The command is not in any Raft log, so a retry is safe.
    Again(GovernError),
}

async fn attempt(site: &Site, payload: &Bytes, deadline: Instant) -> Attempt {
    let Some(leader) = site.board.leader(ShardId::METADATA) else { return Attempt::Again(GovernError::NoLeader) };
    if leader == site.env.node {
        return told(propose(site, payload.clone(), deadline).await);
    }
    let patience = deadline.saturating_duration_since(Instant::now());
    match site.links.call(leader, Method::Govern, payload.clone(), patience).await {
        Ok(answer) => told(AppendOutcome::decode(&answer)),
        Err(why) => failed(leader, why),
    }
}

/// Proposes to the local replica.
async fn propose(site: &Site, payload: Bytes, deadline: Instant) -> AppendOutcome {
    let (reply, answer) = oneshot::channel();
    let reply = AppendReply::caller(reply);
    if let Some(replica) = site.board.replica(ShardId::METADATA) {
        // If the message is dropped, the reply's destructor sends the outcome.
        let _ = replica.cast(ReplicaMessage::Append { payload, reply });
    }
    match timeout_at(deadline, answer).await {
        Ok(Ok(outcome)) => outcome,
        Ok(Err(_)) | Err(_) => AppendOutcome::Unknown,
    }
}

fn told(outcome: AppendOutcome) -> Attempt {
    match outcome {
        AppendOutcome::Governed(carried) => Attempt::Over(Ok(carried)),
        AppendOutcome::NotLeader(_) => Attempt::Again(GovernError::NoLeader),
        AppendOutcome::Busy => Attempt::Again(GovernError::Busy),
        AppendOutcome::Unknown | AppendOutcome::Applied(_) => Attempt::Over(Err(GovernError::Unknown)),
    }
}

fn failed(node: NodeId, error: CallError) -> Attempt {
    match error {
        CallError::Fault { fault: Fault { code: FaultCode::Application, detail }, .. } => {
            let why = String::from_utf8_lossy(&detail).into_owned();
            Attempt::Over(Err(GovernError::NotTaken { node, why }))
        }
        CallError::Fault { fault: Fault { code: FaultCode::UnknownMethod, .. }, .. } => {
            let why = "it runs an older build that does not accept forwarded commands; send the command to it directly"
                .to_owned();
            Attempt::Over(Err(GovernError::NotTaken { node, why }))
        }
        error if error.is_certainly_unsent() => Attempt::Again(GovernError::Unreached { node, why: error }),
        CallError::Unreachable(_)
        | CallError::Overloaded(_)
        | CallError::TooLarge(_)
        | CallError::Timeout(_)
        | CallError::Fault { .. } => Attempt::Over(Err(GovernError::Unknown)),
    }
}

/// Handles a command forwarded by another node.
pub fn serve(site: &Site, body: Bytes, answer: Answer) {
    // Reject it before proposing: a committed command that cannot be decoded would stop every node.
    if let Err(error) = Command::decode(&body) {
        answer.send(Err(Fault::application(error.to_string().into())));
        return;
    }
    // If no replica runs here, dropping the reply reports an unknown outcome.
    let reply = AppendReply::peer(answer);
    if let Some(replica) = site.board.replica(ShardId::METADATA) {
        let _ = replica.cast(ReplicaMessage::Append { payload: body, reply });
    }
}

#[cfg(test)]
mod tests {
    use millpond::cluster::{Applied, CommandRefusal};

    use super::*;

    const NODE: NodeId = NodeId(2);

    #[test]
    fn a_command_result_round_trips() {
        let why = CommandRefusal::NoMember { node: NODE };
        for applied in [Applied::Nothing, Applied::ReplicationSet { copies: 3 }, Applied::Refused { why }] {
            let outcome = AppendOutcome::Governed(applied.into());
            assert_eq!(AppendOutcome::decode(&outcome.encode()), outcome);
        }
    }

    #[test]
    fn a_rejection_keeps_its_error_class_and_message() {
        let carried = |why| Governed::from(Applied::Refused { why });
        let never = Governed::Refused { class: Class::Refuse, why: "node 2 is not a member of the cluster".to_owned() };
        assert_eq!(carried(CommandRefusal::NoMember { node: NODE }), never);
        assert!(matches!(carried(CommandRefusal::NotFormed), Governed::Refused { class: Class::Retry, .. }));
    }

    #[test]
    fn a_proposal_is_retried_only_if_it_is_in_no_raft_log() {
        let fault = |code| CallError::Fault { node: NODE, fault: Fault::of(code) };
        let again = |attempt: &Attempt| matches!(attempt, Attempt::Again(_));
        let unknown = Attempt::Over(Err(GovernError::Unknown));
        assert!(again(&told(AppendOutcome::NotLeader(None))) && again(&told(AppendOutcome::Busy)));
        assert!(again(&failed(NODE, CallError::Unreachable(NODE))));
        assert!(again(&failed(NODE, fault(FaultCode::Overloaded))));
        assert_eq!(told(AppendOutcome::Unknown), unknown);
        assert_eq!(failed(NODE, CallError::Timeout(NODE)), unknown);
        assert_eq!(failed(NODE, fault(FaultCode::Unanswered)), unknown);
    }

    #[test]
    fn the_error_includes_the_leaders_rejection_message() {
        let fault = Fault::application(Bytes::from_static(b"a command of version 3"));
        let attempt = failed(NODE, CallError::Fault { node: NODE, fault });
        let Attempt::Over(Err(error)) = attempt else { panic!("{attempt:?}") };
        assert_eq!(error.class(), Class::Refuse);
        assert!(error.to_string().ends_with("a command of version 3"), "{error}");
    }
}
