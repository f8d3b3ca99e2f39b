//! What time it is by the clocks of the nodes. One wrong clock must expire no key and no record.

use std::collections::BTreeMap;

use millpond::cluster::Member;
use millpond::id::NodeId;
use millpond::limits;
use millpond::placement::MemberState;
use tokio::time::Instant;

use super::Board;

/// The time as the majority of the connected nodes has it: the median of their clocks. Two nodes that disagree have no
/// majority; the true time may be either's. A node that is not connected to a majority of its cluster does not know how late it is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SharedTime {
    /// It is not earlier, in nanoseconds since the Unix epoch.
    pub earliest: i64,
    /// It is not later.
    pub latest: i64,
}

impl SharedTime {
    fn of(mut clocks: Vec<i64>) -> Self {
        clocks.sort_unstable();
        Self { earliest: clocks[(clocks.len() - 1) / 2], latest: clocks[clocks.len() / 2] }
    }
}

/// What the clock of a peer showed, and when that was heard. Its distance to this node's clock would jump with that one.
#[derive(Clone, Copy, Debug)]
pub(super) struct Reading {
    shown: i64,
    heard: Instant,
    is_connected: bool,
}

impl Reading {
    /// One that was heard just now.
    pub(super) fn new(shown: i64) -> Self {
        Self { shown, heard: Instant::now(), is_connected: true }
    }

    pub(super) fn disconnect(&mut self) {
        self.is_connected = false;
    }

    /// What the clock shows now, unless it has jumped.
    fn now(&self) -> i64 {
        self.shown.saturating_add(i64::try_from(self.heard.elapsed().as_nanos()).unwrap_or(i64::MAX))
    }
}

impl Board {
    /// The clock that shard time may follow: this node's, but not more than a little past the shared time. So one clock that jumps
    /// expires nothing.
    pub fn sober(&self, now: i64) -> i64 {
        let ahead = i64::try_from(limits::SHARD_TIME_AHEAD_MAX.as_nanos()).expect("a minute");
        now.min(self.shared_time(now).earliest.saturating_add(ahead))
    }

    /// The time by the clocks of the nodes; `now` is that of this one.
    pub fn shared_time(&self, now: i64) -> SharedTime {
        let connected: Vec<i64> = self.clocks(now, |reading| reading.is_connected).into_values().collect();
        let belongs = |member: &&Member| member.state != MemberState::Removed;
        let members = self.seen.cluster.borrow().members().values().filter(belongs).count();
        // A node that has just started does not know yet how many there are.
        let is_majority = members > 0 && connected.len() * 2 > members;
        let time = SharedTime::of(connected);
        if is_majority {
            return time;
        }
        // A leader goes on for a moment after its peers are gone, and what it proposes then may be committed later.
        let remembered = SharedTime::of(self.clocks(now, |_| true).into_values().collect());
        SharedTime { earliest: time.earliest.min(remembered.earliest), latest: i64::MAX }
    }

    /// How far the clock of each connected node is ahead of those of the others, in nanoseconds; `now` is that of this one.
    pub fn clocks_ahead(&self, now: i64) -> BTreeMap<NodeId, i64> {
        let mut clocks = self.clocks(now, |reading| reading.is_connected);
        let SharedTime { earliest, latest } = self.shared_time(now);
        clocks.values_mut().for_each(|clock| *clock = clock.saturating_sub((*clock).clamp(earliest, latest)));
        clocks
    }

    /// What the clocks of this node and of some peers show.
    fn clocks(&self, now: i64, counts: impl Fn(&Reading) -> bool) -> BTreeMap<NodeId, i64> {
        let readings = self.seen.clocks.borrow();
        let peers = readings.iter().filter(|(_, reading)| counts(reading));
        peers.map(|(node, reading)| (*node, reading.now())).chain([(self.node, now)]).collect()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::time::Duration;

    use tokio::sync::watch;

    use super::*;
    use crate::board::Announcement;
    use crate::board::tests::board;
    use crate::links::tests::{admit, agree};

    const MINUTE: i64 = 60_000_000_000;
    const DAY: i64 = 24 * 60 * MINUTE;

    #[test]
    fn a_node_without_a_majority_of_its_cluster_does_not_know_how_late_it_is() {
        let board = board();
        assert_eq!(board.shared_time(DAY), SharedTime { earliest: DAY, latest: DAY });
        let two = watch::Sender::new(Arc::clone(&board.cluster().borrow()));
        agree(&two, &admit(NodeId(2), "two"));
        board.cluster_is(Arc::clone(&two.borrow()));
        assert_eq!(board.shared_time(DAY), SharedTime { earliest: DAY, latest: i64::MAX });
        board.heard(NodeId(2), &Announcement::new(true, DAY, []));
        assert!(board.shared_time(DAY).latest < 2 * DAY);
    }

    #[tokio::test(start_paused = true)]
    async fn one_clock_that_jumps_is_held_a_minute_past_the_median() {
        let board = board();
        assert_eq!(board.sober(5 * DAY), 5 * DAY, "a node alone follows its own clock");
        for peer in [2, 3] {
            board.heard(NodeId(peer), &Announcement::new(true, DAY, []));
        }
        assert_eq!(board.sober(DAY + MINUTE / 2), DAY + MINUTE / 2);
        assert_eq!(board.sober(3 * DAY), DAY + MINUTE, "its own clock jumped by two days");
        tokio::time::advance(Duration::from_secs(60)).await;
        assert_eq!(board.sober(3 * DAY), DAY + 2 * MINUTE, "the others' clocks go on");
        board.heard(NodeId(2), &Announcement::new(true, 9 * DAY, []));
        board.heard(NodeId(3), &Announcement::new(true, DAY, []));
        assert_eq!(board.sober(DAY), DAY, "a peer's clock jumped");
    }

    #[tokio::test(start_paused = true)]
    async fn the_majority_of_the_clocks_has_the_time_and_two_that_disagree_have_none() {
        let board = board();
        let time = |now| {
            let SharedTime { earliest, latest } = board.shared_time(now);
            [earliest, latest]
        };
        assert_eq!(time(DAY), [DAY, DAY], "a node alone has its own clock");
        board.heard(NodeId(2), &Announcement::new(true, 2 * DAY, []));
        assert_eq!(time(DAY), [DAY, 2 * DAY]);
        assert_eq!(board.clocks_ahead(DAY), [(NodeId(1), 0), (NodeId(2), 0)].into(), "either may be right");
        board.heard(NodeId(3), &Announcement::new(true, 2 * DAY, []));
        assert_eq!(time(DAY), [2 * DAY, 2 * DAY]);
        assert_eq!(board.clocks_ahead(DAY)[&NodeId(1)] / MINUTE, -DAY / MINUTE);
    }

    #[tokio::test(start_paused = true)]
    async fn a_node_that_has_lost_its_peers_is_still_held_by_their_clocks() {
        let board = board();
        let cluster = watch::Sender::new(Arc::clone(&board.cluster().borrow()));
        for (peer, name) in [(2, "two"), (3, "three")] {
            agree(&cluster, &admit(NodeId(peer), name));
            board.heard(NodeId(peer), &Announcement::new(true, DAY, []));
            board.lost(NodeId(peer));
        }
        board.cluster_is(Arc::clone(&cluster.borrow()));
        tokio::time::advance(Duration::from_secs(60)).await;
        assert_eq!(board.sober(3 * DAY), DAY + 2 * MINUTE);
        assert_eq!(board.shared_time(3 * DAY), SharedTime { earliest: DAY + MINUTE, latest: i64::MAX });
        board.heard(NodeId(2), &Announcement::new(true, 3 * DAY, []));
        assert_eq!(board.sober(3 * DAY), 3 * DAY, "a majority that is connected decides alone");
    }
}
