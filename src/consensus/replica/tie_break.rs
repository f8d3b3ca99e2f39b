//! A tie-break for two replicas that request pre-votes at the same time. This is the common case, because followers detect a leader's
//! failure together.
//!
//! Without it, each would grant the other's pre-vote and then vote for itself, costing an election timeout. Instead, only the replica with
//! the more up-to-date log continues, or the one with the lower id if the logs are equal. Pre-votes are not binding, so this affects who
//! campaigns but never who may win.
//!
//! The tie-break applies for one election timeout, because the preferred replica may be unable to reach a majority and must not block the
//! other forever.

use std::cmp::Reverse;

use raft::{INVALID_ID, StateRole};

use super::RaftReplica;
use crate::consensus::ConsensusError;
use crate::consensus::message::RaftMessage;

impl RaftReplica {
    /// Requests pre-votes immediately. Replicas with an active leader ignore the request.
    ///
    /// A candidate keeps its election, whose votes may take longer than the caller waits between two calls.
    pub(super) fn campaign(&mut self) {
        if self.other_leader().is_some() {
            self.tie_break_ticks = self.knobs.election_ticks;
        }
        if self.raw.raft.state != StateRole::Candidate && self.raw.raft.promotable() && self.may_campaign() {
            self.raw.campaign().expect("raft-rs never rejects a request to campaign");
        }
    }

    pub(super) fn on_pre_vote_request(&mut self, message: RaftMessage) -> Result<(), ConsensusError> {
        let raft = &self.raw.raft;
        let is_rival = raft.state == StateRole::PreCandidate && message.term.0 == raft.term + 1;
        let own = (raft.raft_log.last_term(), self.last_index(), Reverse(self.id()));
        let is_ahead = own > (message.log_term.0, message.index, Reverse(message.from));
        if !is_rival || self.tie_break_ticks == 0 {
            return self.step_raft(message);
        }
        if is_ahead {
            // This replica wins the tie-break, so request pre-votes again. The other replica may have ignored the first request while it
            // still trusted the leader.
            self.campaign();
            return Ok(());
        }
        let term = raft.term;
        self.raw.raft.become_follower(term, INVALID_ID);
        self.step_raft(message)
    }
}
