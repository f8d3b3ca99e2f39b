//! A node's recent events: actor failures and restarts, and peer connections and disconnections.
//!
//! An actor restarts within 50 ms, so its current state rarely shows that it failed. The history is kept only in memory.

use std::collections::VecDeque;

use millpond_core::limits;
use serde::Serialize;
use tokio::sync::watch;

/// The kind of event that happened to an actor or to a link's peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum NodeEventKind {
    /// The actor failed and will be restarted.
    Failed,
    /// The actor failed and exhausted its restart budget.
    Down,
    /// The actor requested its own restart. This is not a failure.
    Renewed,
    /// The actor is running again after a failure.
    Back,
    PeerLost,
    PeerConnected,
    /// The peer's process restarted.
    PeerRestarted,
}

/// An actor failure or restart, or a peer connection change, in the node's list of recent events.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct NodeHistoryEvent {
    /// The sequence number within this process, starting at 1.
    pub number: u64,
    /// Milliseconds since the Unix epoch.
    pub at_ms: i64,
    pub actor: String,
    pub kind: NodeEventKind,
    /// The reason or other details.
    pub text: String,
}

/// The recent actor and peer events of a node. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct NodeEventHistory(watch::Sender<VecDeque<NodeHistoryEvent>>);

fn newest(events: &VecDeque<NodeHistoryEvent>) -> u64 {
    events.back().map_or(0, |event| event.number)
}

impl NodeEventHistory {
    /// Adds an event; `now` is in nanoseconds since the Unix epoch.
    pub(super) fn record(&self, now: i64, actor: &str, kind: NodeEventKind, text: &str) {
        let (actor, text) = (actor.to_owned(), text.chars().take(limits::HISTORY_REASON_MAX).collect());
        self.0.send_modify(|events| {
            events.push_back(NodeHistoryEvent {
                number: newest(events) + 1,
                at_ms: now / 1_000_000,
                actor,
                kind,
                text,
            });
            if events.len() > limits::HISTORY_EVENTS_MAX {
                events.pop_front();
            }
        });
    }

    /// Returns the number of the latest event, or 0 if there is none.
    pub fn newest(&self) -> u64 {
        newest(&self.0.borrow())
    }

    /// Returns the events after event `number`, oldest first.
    pub fn after(&self, number: u64) -> Vec<NodeHistoryEvent> {
        self.0.borrow().iter().filter(|event| event.number > number).cloned().collect()
    }

    /// Waits until there is an event after event `number`.
    pub async fn wait_for_event_after(&self, number: u64) {
        // `wait_for` cannot fail, because `self` owns the channel's sender.
        drop(self.0.subscribe().wait_for(|events| newest(events) > number).await);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_oldest_events_are_dropped_and_numbering_continues() {
        let (history, max_events) = (NodeEventHistory::default(), limits::HISTORY_EVENTS_MAX as u64);
        for _ in 0..max_events + 2 {
            history.record(0, "placer", NodeEventKind::Failed, &"ü".repeat(2 * limits::HISTORY_REASON_MAX));
        }
        let events = history.after(0);
        assert_eq!((events.len() as u64, events[0].number, history.newest()), (max_events, 3, max_events + 2));
        assert_eq!(events[0].text.chars().count(), limits::HISTORY_REASON_MAX);
        assert_eq!(history.after(max_events + 1).len(), 1);
    }
}
