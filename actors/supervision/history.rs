//! What happened on one node lately: failures, restarts, and peers that went and came.
//!
//! An actor is back within 50 ms, so its state alone rarely shows that it failed. The history lives in memory and ends with the process.

use std::collections::VecDeque;

use millpond::limits;
use serde::Serialize;
use tokio::sync::watch;

/// What happened to an actor, or to the peer of a link.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum EventKind {
    /// The actor failed and is started again.
    Failed,
    /// The actor failed and its budget is spent.
    Down,
    /// The actor ended a life for the next to begin. Nothing failed.
    Renewed,
    /// The actor runs again after a failure.
    Back,
    /// The peer is no longer connected.
    PeerLost,
    /// The peer is connected.
    PeerConnected,
    /// The process of the peer is another than before.
    PeerRestarted,
}

/// One event.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Event {
    /// Counts the events of this process, from 1.
    pub number: u64,
    /// When, in milliseconds since the Unix epoch.
    pub at_ms: i64,
    /// To whom.
    pub actor: String,
    /// What.
    pub kind: EventKind,
    /// The reason, or what else there is to say.
    pub text: String,
}

/// The latest events of a node. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct History(watch::Sender<VecDeque<Event>>);

fn newest(events: &VecDeque<Event>) -> u64 {
    events.back().map_or(0, |event| event.number)
}

impl History {
    /// Adds an event; `now` is in nanoseconds since the Unix epoch.
    pub(super) fn note(&self, now: i64, actor: &str, kind: EventKind, text: &str) {
        let (actor, text) = (actor.to_owned(), text.chars().take(limits::HISTORY_REASON_MAX).collect());
        self.0.send_modify(|events| {
            events.push_back(Event { number: newest(events) + 1, at_ms: now / 1_000_000, actor, kind, text });
            if events.len() > limits::HISTORY_EVENTS_MAX {
                events.pop_front();
            }
        });
    }

    /// The number of the latest event; 0 where there was none.
    pub fn newest(&self) -> u64 {
        newest(&self.0.borrow())
    }

    /// The events after that of this number, the oldest first.
    pub fn after(&self, number: u64) -> Vec<Event> {
        self.0.borrow().iter().filter(|event| event.number > number).cloned().collect()
    }

    /// Waits until there is an event after that of this number.
    pub async fn passes(&self, number: u64) {
        // The sender is `self`, so the channel stays open.
        drop(self.0.subscribe().wait_for(|events| newest(events) > number).await);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_oldest_events_go_and_numbers_go_on() {
        let (history, most) = (History::default(), limits::HISTORY_EVENTS_MAX as u64);
        for _ in 0..most + 2 {
            history.note(0, "placer", EventKind::Failed, &"ü".repeat(2 * limits::HISTORY_REASON_MAX));
        }
        let events = history.after(0);
        assert_eq!((events.len() as u64, events[0].number, history.newest()), (most, 3, most + 2));
        assert_eq!(events[0].text.chars().count(), limits::HISTORY_REASON_MAX);
        assert_eq!(history.after(most + 1).len(), 1);
    }
}
