//! Two replicas that ask for pre-votes at once. Followers learn of their leader's death together, so that is the usual case.
//!
//! Left alone, each would grant the other's and then vote for itself, and the group would wait an election timeout. So the one with the
//! longer log goes on, or else the one with the lower id. Pre-votes bind nobody: this changes who stands, never who may win.
//!
//! The rule holds for one election timeout. The replica that it prefers may reach no majority, and must not hold up the other for ever.

use std::cmp::Reverse;

use raft::{INVALID_ID, StateRole};

use super::Replica;
use crate::consensus::ConsensusError;
use crate::consensus::message::Message;

impl Replica {
    /// Asks for pre-votes now. Whoever still hears a leader ignores that.
    pub(super) fn stand(&mut self) {
        if self.other_leader().is_some() {
            self.rivalry_ticks = self.knobs.election_ticks;
        }
        if self.raw.raft.promotable() && self.may_stand() {
            // raft-rs answers a campaign of its own with an error only for foreign messages.
            self.raw.campaign().expect("a local message is always taken");
        }
    }

    pub(super) fn asked_for_pre_vote(&mut self, message: Message) -> Result<(), ConsensusError> {
        let raft = &self.raw.raft;
        let is_rival = raft.state == StateRole::PreCandidate && message.term.0 == raft.term + 1;
        let own = (raft.raft_log.last_term(), self.last_index(), Reverse(self.id()));
        let is_ahead = own > (message.log_term.0, message.index, Reverse(message.from));
        if !is_rival || self.rivalry_ticks == 0 {
            return self.step_raft(message);
        }
        if is_ahead {
            // The rival may have ignored the first request, while it still trusted the leader.
            self.stand();
            return Ok(());
        }
        let term = raft.term;
        self.raw.raft.become_follower(term, INVALID_ID);
        self.step_raft(message)
    }
}
