//! Validates incoming messages before they reach raft-rs, which trusts its peers and panics on values that no correct replica sends. The
//! checks follow from how raft-rs 0.7 uses each field:
//!
//! - Term zero marks a local message and bypasses all term checks. Responding to a vote request with it is fatal.
//! - Terms and indexes are incremented, so they overflow near the top of their range.
//! - A probe beyond the end of the log with term zero *matches*, and then commits beyond the log, which is fatal.
//! - A heartbeat that commits beyond the last index is fatal.
//! - An append response beyond the leader's log marks nonexistent entries as replicated.
//! - A vote that arrives before the request was sent elects a leader whose log is not persisted, which fails an assertion.
//! - Entries must have consecutive indexes and nondecreasing terms. A membership change must contain a valid membership.
//! - Replica id zero means "none" in raft-rs, so a vote for it is not recorded and could be granted twice.
//! - A snapshot offer must have a position that its leader can have reached, and must contain a membership.
//!
//! The sender's membership is deliberately not checked. A replica knows the membership only as of its applied index. A new or lagging
//! replica receives messages from leaders and candidates that it does not know, and the group may need its responses to make progress. This
//! is safe: a response counts only if the leader's or candidate's own membership includes the responder, the majorities of consecutive
//! configurations overlap, and log matching does not depend on the sender. raft-rs itself drops responses from non-members before it looks
//! at their terms.
//!
//! A replica that is unaware of its removal cannot disrupt the group. It requests pre-votes before it campaigns, and replicas with an
//! active leader ignore those without adopting the term. It can be elected only if there is no leader, by a majority of the voters it
//! knows, and with a log at least as current as theirs. It then finds its own removal in the log and steps down.
//!
//! The one check on the sender is that a term has only one leader. Once that leader is known, leader messages from other replicas in the
//! same term are rejected.

use super::changes;
use super::message::{RaftMessage, RaftMessageKind};
use crate::entry::GroupMembership;
use crate::id::{RaftIndex, ReplicaId, Term};
use crate::limits;

/// The replica state needed to validate a message.
pub(super) struct RaftMessageValidator {
    pub(super) id: ReplicaId,
    pub(super) term: Term,
    /// The leader of the current term, if known. May be this replica.
    pub(super) leader: Option<ReplicaId>,
    pub(super) last_index: RaftIndex,
    /// Whether this replica is the leader. A former leader that restarted in the same term may receive valid responses beyond the end of
    /// its log.
    pub(super) is_leader: bool,
    /// Whether this replica is a candidate whose own vote is not durable yet, so its vote requests have not been sent.
    pub(super) vote_requests_unsent: bool,
}

impl RaftMessageValidator {
    pub(super) fn check(&self, message: &RaftMessage) -> Result<(), &'static str> {
        if message.to != self.id {
            return Err("it is addressed to another replica");
        }
        if message.from == self.id || message.from == ReplicaId(0) {
            return Err("the sender id is zero or this replica's own");
        }
        check_numbers(message)?;
        if message.kind != RaftMessageKind::Append && !message.entries.is_empty() {
            return Err("only an append may contain entries");
        }
        match message.kind {
            RaftMessageKind::Append
            | RaftMessageKind::Heartbeat
            | RaftMessageKind::Snapshot
            | RaftMessageKind::TimeoutNow
                if message.term == self.term && self.leader.is_some_and(|leader| leader != message.from) =>
            {
                Err("another replica is the leader of this term")
            }
            RaftMessageKind::Append => check_append(message),
            RaftMessageKind::Snapshot => check_offer(message),
            RaftMessageKind::Heartbeat if message.term >= self.term && message.commit > self.last_index => {
                Err("the heartbeat commits beyond the end of the log")
            }
            RaftMessageKind::AppendResponse
                if self.is_leader
                    && message.term == self.term
                    && !message.reject
                    && message.index > self.last_index =>
            {
                Err("the response acknowledges entries that were never sent")
            }
            RaftMessageKind::RequestVoteResponse if message.term == self.term && self.vote_requests_unsent => {
                Err("the vote arrived before it was requested")
            }
            RaftMessageKind::AppendResponse
            | RaftMessageKind::RequestVote
            | RaftMessageKind::RequestVoteResponse
            | RaftMessageKind::Heartbeat
            | RaftMessageKind::HeartbeatResponse
            | RaftMessageKind::TimeoutNow
            | RaftMessageKind::RequestPreVote
            | RaftMessageKind::RequestPreVoteResponse => Ok(()),
        }
    }
}

fn check_numbers(message: &RaftMessage) -> Result<(), &'static str> {
    if message.term == Term(0) {
        return Err("its term is zero");
    }
    let terms = [message.term, message.log_term, message.commit_term].map(|term| term.0);
    let indexes = [message.index, message.commit, message.reject_hint].map(|index| index.0);
    if terms.into_iter().chain(indexes).any(|number| number > limits::RAFT_NUMBER_MAX) {
        return Err("a term or index is out of range");
    }
    Ok(())
}

fn check_append(message: &RaftMessage) -> Result<(), &'static str> {
    if (message.index == RaftIndex(0)) != (message.log_term == Term(0)) {
        return Err("the index and term of the preceding entry are inconsistent");
    }
    let mut at = (message.index, message.log_term);
    for entry in &message.entries {
        changes::check(entry)?;
        if entry.index.0 != at.0.0 + 1 || entry.term < at.1 || entry.term == Term(0) {
            return Err("the entries have a gap or an invalid term");
        }
        at = (entry.index, entry.term);
    }
    if at.1 > message.term {
        return Err("an entry has a higher term than its leader");
    }
    Ok(())
}

fn check_offer(message: &RaftMessage) -> Result<(), &'static str> {
    if message.index == RaftIndex(0) || message.log_term == Term(0) {
        return Err("the snapshot offer has a zero index or term");
    }
    if message.log_term > message.term {
        return Err("the snapshot offer has a higher term than its leader");
    }
    // An empty membership is valid: a replica that replays the log from the start can take a snapshot before it learns the membership.
    GroupMembership::decode(&message.context).map(drop).map_err(|_| "the snapshot offer contains no valid membership")
}
