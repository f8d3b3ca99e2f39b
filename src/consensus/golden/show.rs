//! Formats replica effects and state as single lines of script output.

use std::collections::BTreeSet;

use super::super::*;
use crate::entry::RecoveredRaftLog;
use crate::limits;

/// Looks up the name that a test script gave a proposal or read, by its id.
pub(super) type TicketNames<'a> = &'a dyn Fn(u64) -> String;

fn payload(bytes: &Bytes) -> String {
    match std::str::from_utf8(bytes) {
        Ok("") => "-".to_owned(),
        Ok(text) if text.len() <= 16 => text.to_owned(),
        Ok(_) | Err(_) => format!("<{} bytes>", bytes.len()),
    }
}

fn ids(ids: &BTreeSet<ReplicaId>) -> String {
    ids.iter().map(ToString::to_string).collect::<Vec<_>>().join(" ")
}

/// Formats a membership as `{voters, from outgoing, learners .., learners then learners_next}`, omitting empty sets.
pub(super) fn members(members: &GroupMembership) -> String {
    let GroupMembership { voters, outgoing, learners, learners_next, .. } = members;
    let named = |name: &str, set| format!("{name}{}", ids(set));
    let sets = [("", voters), ("from ", outgoing), ("learners ", learners), ("learners then ", learners_next)];
    let shown: Vec<_> = sets.iter().filter(|(_, set)| !set.is_empty()).map(|(name, set)| named(name, set)).collect();
    format!("{{{}}}", if shown.is_empty() { "nobody".to_owned() } else { shown.join(", ") })
}

fn entry_payload(kind: RaftEntryKind, bytes: &Bytes) -> String {
    match kind {
        RaftEntryKind::Normal => payload(bytes),
        RaftEntryKind::JointConfiguration if bytes.is_empty() => "{leave}".to_owned(),
        RaftEntryKind::Configuration | RaftEntryKind::JointConfiguration => {
            GroupMembership::decode(bytes).map_or_else(|_| payload(bytes), |decoded| members(&decoded))
        }
    }
}

fn entries(entries: &[RaftEntry]) -> String {
    let one =
        |entry: &RaftEntry| format!("{}@{} {}", entry.index, entry.term, entry_payload(entry.kind, &entry.payload));
    entries.iter().map(one).collect::<Vec<_>>().join(", ")
}

fn hard_state(state: &HardState) -> String {
    let vote = state.vote.map_or("-".to_owned(), |vote| vote.to_string());
    format!("term {}, vote {vote}, commit {}", state.term, state.commit)
}

pub(super) fn disk(at: ReplicaId, disk: &RecoveredRaftLog) -> String {
    let mut parts = vec![hard_state(&disk.hard_state)];
    if disk.trimmed != RaftPosition::default() {
        parts.push(format!("trimmed {}@{}", disk.trimmed.index, disk.trimmed.term));
    }
    parts.extend((!disk.entries.is_empty()).then(|| entries(&disk.entries)));
    format!("{at} holds {}", parts.join("; "))
}

pub(super) const KINDS: [RaftMessageKind; 10] = [
    RaftMessageKind::Append,
    RaftMessageKind::AppendResponse,
    RaftMessageKind::RequestVote,
    RaftMessageKind::RequestVoteResponse,
    RaftMessageKind::Heartbeat,
    RaftMessageKind::HeartbeatResponse,
    RaftMessageKind::TimeoutNow,
    RaftMessageKind::RequestPreVote,
    RaftMessageKind::RequestPreVoteResponse,
    RaftMessageKind::Snapshot,
];

pub(super) fn kind(kind: RaftMessageKind) -> &'static str {
    match kind {
        RaftMessageKind::Append => "append",
        RaftMessageKind::AppendResponse => "appended",
        RaftMessageKind::RequestVote => "vote?",
        RaftMessageKind::RequestVoteResponse => "vote!",
        RaftMessageKind::Heartbeat => "heartbeat",
        RaftMessageKind::HeartbeatResponse => "heard",
        RaftMessageKind::TimeoutNow => "stand-now",
        RaftMessageKind::RequestPreVote => "pre-vote?",
        RaftMessageKind::RequestPreVoteResponse => "pre-vote!",
        RaftMessageKind::Snapshot => "snapshot",
    }
}

/// Formats the `context` field of a Raft message. The id of a batch of linearizable reads is shown as its counter, the last of its four
/// numbers.
fn round(context: &[u8]) -> String {
    match context.len() {
        0 => String::new(),
        limits::MESSAGE_CONTEXT_BYTES_MAX => {
            format!(", round {}", u64::from_le_bytes(context[24..].try_into().unwrap()))
        }
        _ => format!(", {}", String::from_utf8_lossy(context)),
    }
}

pub(super) fn message(message: &RaftMessage) -> String {
    let RaftMessage { kind: which, from, to, term, log_term, index, commit, commit_term, reject, reject_hint, .. } =
        message;
    let context = if *which == RaftMessageKind::Snapshot { String::new() } else { round(&message.context) };
    let entry_payload = match which {
        RaftMessageKind::Append if message.entries.is_empty() => format!(" after {index}@{log_term}; commit {commit}"),
        RaftMessageKind::Append => {
            format!(" after {index}@{log_term}: {}; commit {commit}", entries(&message.entries))
        }
        RaftMessageKind::AppendResponse if *reject => {
            format!(" no to {index}, try {reject_hint}@{log_term}; commit {commit}")
        }
        RaftMessageKind::AppendResponse => format!(" through {index}; commit {commit}"),
        RaftMessageKind::RequestVote | RaftMessageKind::RequestPreVote => {
            format!(" log {index}@{log_term}; commit {commit}@{commit_term}")
        }
        RaftMessageKind::RequestVoteResponse | RaftMessageKind::RequestPreVoteResponse if *reject => {
            format!(" no; commit {commit}@{commit_term}")
        }
        RaftMessageKind::RequestVoteResponse | RaftMessageKind::RequestPreVoteResponse => " yes".to_owned(),
        RaftMessageKind::Heartbeat => format!("; commit {commit}"),
        RaftMessageKind::HeartbeatResponse => format!("; commit {commit}"),
        RaftMessageKind::TimeoutNow => String::new(),
        RaftMessageKind::Snapshot => {
            let decoded = GroupMembership::decode(&message.context);
            let shown = decoded.map_or_else(|_| payload(&message.context), |decoded| members(&decoded));
            format!(" through {index}@{log_term} {shown}")
        }
    };
    format!("{from}->{to} {} t{term}{entry_payload}{context}", kind(*which))
}

fn leader(leader: Option<ReplicaId>) -> String {
    leader.map_or("the leader is unknown".to_owned(), |leader| format!("the leader is {leader}"))
}

fn persist(truncate_from: Option<RaftIndex>, written: &[RaftEntry], state: Option<&HardState>) -> String {
    let mut parts: Vec<String> = state.map(hard_state).into_iter().collect();
    parts.extend(truncate_from.map(|from| format!("cut from {from}")));
    parts.extend((!written.is_empty()).then(|| entries(written)));
    parts.join("; ")
}

pub(super) fn role(role: RaftRole) -> &'static str {
    match role {
        RaftRole::Learner => "learner",
        RaftRole::Follower => "follower",
        RaftRole::PreCandidate => "pre-candidate",
        RaftRole::Candidate => "candidate",
        RaftRole::Leader => "leader",
    }
}

pub(super) fn effect(at: ReplicaId, effect: &Effect, names: TicketNames<'_>) -> String {
    match effect {
        Effect::Persist { truncate_from, entries, hard_state, .. } => {
            format!("{at} persists {}", persist(*truncate_from, entries, hard_state.as_ref()))
        }
        Effect::Send { message: sent, .. } => message(sent),
        Effect::Apply { entries } => {
            let one = |entry: &CommittedEntry| {
                let answers = entry.ticket.map_or(String::new(), |ticket| format!(" (answers {})", names(ticket)));
                format!("{}@{} {}{answers}", entry.index, entry.term, entry_payload(entry.kind, &entry.payload))
            };
            format!("{at} applies {}", entries.iter().map(one).collect::<Vec<_>>().join(", "))
        }
        Effect::Refused { ticket, why } => {
            let why = match why {
                ProposalError::NotLeader { leader: known } => format!("not the leader, {}", leader(*known)),
                ProposalError::Busy => "busy".to_owned(),
                ProposalError::NoChange => "already in effect".to_owned(),
                ProposalError::NoVoters => "no voter would remain".to_owned(),
                ProposalError::RemovesLeader => "cannot remove the leader".to_owned(),
                ProposalError::InvalidReplica { id } => format!("invalid change for replica {id}"),
                ProposalError::InvalidSize { bytes } => format!("{bytes} bytes"),
            };
            format!("{at} rejects {}: {why}", names(*ticket))
        }
        Effect::Abandoned { ticket } => format!("{at} abandons {}", names(*ticket)),
        Effect::ReadReady { ticket, index } => format!("{at} answers {} at {index}", names(*ticket)),
        Effect::ReadFailed { ticket, why } => {
            let why = match why {
                ReadIndexError::NotLeader { leader: known } => format!("not the leader, {}", leader(*known)),
                ReadIndexError::Busy => "too many pending reads".to_owned(),
                ReadIndexError::Timeout => "timed out".to_owned(),
            };
            format!("{at} fails {}: {why}", names(*ticket))
        }
        Effect::RoleChanged { role: now, term, leader: known } => {
            let known = known.filter(|known| *known != at).map_or(String::new(), |known| format!(", led by {known}"));
            format!("{at} is {} in term {term}{known}", role(*now))
        }
        Effect::Fetch { number, from, through, bytes_max } => {
            format!("{at} fetches #{number}: {from} to {through}, at most {bytes_max} bytes")
        }
        Effect::Members { members: now, index } => format!("{at} has the members {} from {index} on", members(now)),
        Effect::SnapshotOffered { from, position, members: then } => {
            let RaftPosition { index, term } = position;
            format!("{at} is offered a snapshot by {from} through {index}@{term} {}", members(then))
        }
        Effect::Trimmed { position } => format!("{at} trims through {}@{}", position.index, position.term),
    }
}

pub(super) fn status(status: &ReplicaStatus) -> String {
    let mut parts = vec![format!("{} is {} in term {}", status.id, role(status.role), status.term)];
    if let Some(leader) = status.leader.filter(|leader| *leader != status.id) {
        parts.push(format!("led by {leader}"));
    }
    for (name, mark) in [("trimmed", status.trimmed), ("evicted", status.evicted)] {
        parts.extend((mark > RaftIndex(0)).then(|| format!("{name} {mark}")));
    }
    let marks = [status.applied, status.committed, status.persisted, status.last];
    let names = ["applied", "committed", "persisted", "last"];
    parts.extend(names.iter().zip(marks).map(|(name, mark)| format!("{name} {mark}")));
    for (name, waiting) in [("proposals", status.proposals_waiting), ("reads", status.reads_waiting)] {
        parts.extend((waiting > 0).then(|| format!("{name} waiting {waiting}")));
    }
    for peer in &status.peers {
        let state = match peer.state {
            FollowerReplicationState::Probing => "probing",
            FollowerReplicationState::Replicating => "replicating",
            FollowerReplicationState::NeedsSnapshot => "needs a snapshot",
        };
        let silent = if peer.active { "" } else { ", silent" };
        parts.push(format!("[{} {state}, matched {}{silent}]", peer.id, peer.matched));
    }
    parts.join(", ")
}
