//! Estimates the current time from the clocks of all nodes, so that one wrong clock cannot expire idempotency keys or records.

use std::collections::BTreeMap;

use millpond_core::id::NodeId;
use millpond_core::limits;
use millpond_core::retention::AcceptedRetention;
use millpond_core::time::nanos;
use tokio::sync::watch;
use tokio::time::Instant;

use super::cluster::ClusterView;

const AHEAD_MAX: i64 = nanos(limits::SHARD_TIME_AHEAD_MAX);

/// Bounds on the current time, in nanoseconds since the Unix epoch, from the median clock of the connected nodes.
///
/// With an even number of nodes the bounds are the two middle clocks, since either may be right.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TimeBounds {
    pub earliest: i64,
    pub latest: i64,
    /// Whether a majority of the cluster is connected. Otherwise the true time may lie beyond `latest`.
    pub is_majority: bool,
}

impl TimeBounds {
    fn median(mut clocks: Vec<i64>, is_majority: bool) -> Self {
        clocks.sort_unstable();
        Self { earliest: clocks[(clocks.len() - 1) / 2], latest: clocks[clocks.len() / 2], is_majority }
    }

    /// Returns the time beyond which a clock is certainly wrong. It may be `i64::MAX`, so only compare with it.
    pub fn ceiling(self) -> i64 {
        if self.is_majority { self.latest } else { i64::MAX }
    }
}

/// A peer's clock value and the monotonic time at which it arrived. An offset from the local wall clock would be wrong after that
/// clock jumps.
#[derive(Clone, Copy, Debug)]
struct PeerClockReading {
    value: i64,
    received: Instant,
    is_connected: bool,
}

impl PeerClockReading {
    /// Extrapolates the peer's clock to the present.
    fn now(&self) -> i64 {
        self.value.saturating_add(nanos(self.received.elapsed()))
    }
}

/// The clocks of this node's peers. In every method, `now` is this node's own clock.
#[derive(Debug)]
pub struct ClusterTime {
    node: NodeId,
    cluster: ClusterView,
    /// The last reading of each peer, including disconnected ones.
    readings: watch::Sender<BTreeMap<NodeId, PeerClockReading>>,
    /// The latest time that a shard has committed, running on like a clock. It is at most `AHEAD_MAX` ahead of what the cluster agreed on.
    committed: watch::Sender<Option<PeerClockReading>>,
}

impl ClusterTime {
    pub(super) fn new(node: NodeId, cluster: ClusterView) -> Self {
        Self { node, cluster, readings: watch::Sender::default(), committed: watch::Sender::default() }
    }

    pub(super) fn record(&self, peer: NodeId, value: i64) {
        self.readings.send_modify(|readings| {
            readings.insert(peer, PeerClockReading { value, received: Instant::now(), is_connected: true });
        });
    }

    /// Records the shard time of a local replica, in nanoseconds.
    pub fn record_committed(&self, value: i64) {
        if self.committed() < Some(value) {
            let reading = PeerClockReading { value, received: Instant::now(), is_connected: false };
            self.committed.send_replace(Some(reading));
        }
    }

    pub(super) fn disconnect(&self, peer: NodeId) {
        self.readings.send_modify(|readings| {
            if let Some(reading) = readings.get_mut(&peer) {
                reading.is_connected = false;
            }
        });
    }

    /// Returns the time by which a shard's leader dates entries and expires keys and records. With one replica, a node can lead before it
    /// has heard another clock. It then continues from the committed time.
    pub fn leader_time(&self, now: i64) -> i64 {
        if self.readings.borrow().is_empty() && !self.bounds(now).is_majority {
            return now.min(self.committed().unwrap_or(0));
        }
        self.agreed(now)
    }

    fn committed(&self) -> Option<i64> {
        self.committed.borrow().map(|committed| committed.now())
    }

    /// Returns the retention limits that the cluster has accepted, and the time that it has recorded.
    pub fn accepted_retention(&self) -> Option<AcceptedRetention> {
        Some(self.cluster.current().catalogue().get(AcceptedRetention::NAME).ok()??.value)
    }

    /// Returns a time without the jumps that the cluster has not accepted yet. Whatever cannot be undone must go by this.
    pub fn without_jumps(&self, time: i64) -> i64 {
        self.accepted_retention().map_or(time, |accepted| accepted.removal_time(time))
    }

    /// Returns true if a stored time must come from clocks that were far ahead, and have been corrected since.
    pub fn is_from_wrong_clock(&self, stored: i64, now: i64) -> bool {
        stored.saturating_sub(nanos(limits::STORED_TIME_AHEAD_MAX)) > self.bounds(now).ceiling()
    }

    /// Returns the earliest and latest possible current time.
    pub fn bounds(&self, now: i64) -> TimeBounds {
        let connected = self.clocks(now, |reading| reading.is_connected);
        let is_majority = self.cluster.has_majority(|node| connected.contains_key(&node));
        let time = TimeBounds::median(connected.into_values().collect(), is_majority);
        if is_majority {
            return time;
        }
        // A leader keeps proposing briefly after it loses its peers, and those entries may be committed later. So the clocks of
        // disconnected peers still limit the time.
        let remembered = self.remembered(now);
        TimeBounds {
            earliest: time.earliest.min(remembered.earliest),
            latest: time.latest.max(remembered.latest),
            is_majority,
        }
    }

    /// Returns the most likely time. If the connected nodes disagree, the last readings of the others break the tie. A restart
    /// forgets those, but a clock that alone is behind the committed time is wrong too.
    pub fn estimate(&self, now: i64) -> i64 {
        let time = self.bounds(now);
        let TimeBounds { earliest, latest, .. } = self.remembered(now);
        // Shards commit no time while they are idle.
        let recorded = || Some(self.accepted_retention()?.clock?.seen);
        // A stored time may be `AHEAD_MAX` past a clock that has itself drifted.
        let is_between =
            |at: Option<i64>| at.is_some_and(|at| (earliest..latest).contains(&at.saturating_sub(2 * AHEAD_MAX)));
        let is_tie = latest.saturating_sub(earliest) > AHEAD_MAX;
        let likely = if is_tie && (is_between(self.committed()) || is_between(recorded())) { latest } else { earliest };
        likely.clamp(time.earliest, time.latest)
    }

    /// Returns the most likely time, or `now` if that is only slightly past it.
    pub fn agreed(&self, now: i64) -> i64 {
        let estimate = self.estimate(now);
        if (estimate..=estimate.saturating_add(AHEAD_MAX)).contains(&now) { now } else { estimate }
    }

    /// Returns `now` unless the other clocks show that it is wrong.
    pub fn corrected(&self, now: i64) -> i64 {
        let estimate = self.estimate(now);
        if now > self.bounds(now).latest.saturating_add(AHEAD_MAX) { estimate } else { now.max(estimate) }
    }

    fn remembered(&self, now: i64) -> TimeBounds {
        TimeBounds::median(self.clocks(now, |_| true).into_values().collect(), false)
    }

    /// Returns how far the clock of each connected node is ahead of the cluster's time, in nanoseconds.
    pub fn clock_offsets(&self, now: i64) -> BTreeMap<NodeId, i64> {
        let mut clocks = self.clocks(now, |reading| reading.is_connected);
        let time = self.bounds(now);
        clocks
            .values_mut()
            .for_each(|clock| *clock = clock.saturating_sub((*clock).clamp(time.earliest, time.ceiling())));
        clocks
    }

    /// Returns the clocks of this node and of the peers that `include` selects.
    fn clocks(&self, now: i64, include: impl Fn(&PeerClockReading) -> bool) -> BTreeMap<NodeId, i64> {
        let readings = self.readings.borrow();
        let peers = readings.iter().filter(|(_, reading)| include(reading));
        peers.map(|(node, reading)| (*node, reading.now())).chain([(self.node, now)]).collect()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::time::Duration;

    use millpond_core::cluster::{ClusterCommand, ClusterState};
    use millpond_core::id::{ClusterVersion, RaftIndex};
    use millpond_core::retention::{RetentionLimits, WatchedClock};

    use super::*;
    use crate::context::state::NodeAnnouncement;
    use crate::context::state::tests::{node_state, one_of_three};

    const MINUTE: i64 = 60_000_000_000;
    const DAY: i64 = 24 * 60 * MINUTE;

    #[test]
    fn time_has_no_upper_bound_without_a_connected_majority() {
        let node_state = node_state();
        assert_eq!(node_state.time().bounds(DAY), TimeBounds { earliest: DAY, latest: DAY, is_majority: true });
        let node_state = one_of_three();
        assert_eq!(node_state.time().bounds(DAY), TimeBounds { earliest: DAY, latest: DAY, is_majority: false });
        assert_eq!(node_state.time().bounds(DAY).ceiling(), i64::MAX);
        node_state.record_announcement(NodeId(2), &NodeAnnouncement::new(true, DAY, []));
        assert!(node_state.time().bounds(DAY).ceiling() < 2 * DAY);
    }

    #[tokio::test(start_paused = true)]
    async fn a_clock_counts_only_up_to_a_minute_past_the_median() {
        let node_state = node_state();
        assert_eq!(node_state.time().agreed(5 * DAY), 5 * DAY, "a single node follows its own clock");
        for peer in [2, 3] {
            node_state.record_announcement(NodeId(peer), &NodeAnnouncement::new(true, DAY, []));
        }
        assert_eq!(node_state.time().agreed(DAY + MINUTE / 2), DAY + MINUTE / 2);
        assert_eq!(node_state.time().agreed(3 * DAY), DAY, "its own clock jumped by two days");
        tokio::time::advance(Duration::from_secs(60)).await;
        assert_eq!(node_state.time().agreed(3 * DAY), DAY + MINUTE, "the peers' clocks advance");
        node_state.record_announcement(NodeId(2), &NodeAnnouncement::new(true, 9 * DAY, []));
        node_state.record_announcement(NodeId(3), &NodeAnnouncement::new(true, DAY, []));
        assert_eq!(node_state.time().agreed(DAY), DAY, "a peer's clock jumped");
    }

    #[tokio::test(start_paused = true)]
    async fn a_node_that_starts_before_its_peers_does_not_lead_by_its_own_clock() {
        assert_eq!(node_state().time().leader_time(60 * DAY), 60 * DAY, "a single node follows its own clock");
        let node_state = one_of_three();
        node_state.time().record_committed(DAY);
        tokio::time::advance(Duration::from_secs(60)).await;
        assert_eq!(node_state.time().leader_time(60 * DAY), DAY + MINUTE);
        node_state.record_announcement(NodeId(2), &NodeAnnouncement::new(true, 2 * DAY, []));
        assert_eq!(node_state.time().leader_time(60 * DAY), 2 * DAY);
    }

    #[tokio::test(start_paused = true)]
    async fn a_leader_does_not_follow_one_clock_that_is_behind() {
        let node_state = one_of_three();
        for peer in [2, 3] {
            node_state.record_announcement(NodeId(peer), &NodeAnnouncement::new(true, 3 * DAY, []));
        }
        assert_eq!(node_state.time().leader_time(DAY), 3 * DAY);
        node_state.peer_disconnected(NodeId(3));
        assert_eq!(node_state.time().leader_time(DAY), 3 * DAY, "the lost node breaks the tie");
        node_state.record_announcement(NodeId(2), &NodeAnnouncement::new(true, DAY, []));
        assert_eq!(node_state.time().leader_time(3 * DAY), 3 * DAY, "the peer's clock is behind");
    }

    #[tokio::test(start_paused = true)]
    async fn a_committed_time_that_is_slightly_ahead_does_not_vouch_for_a_clock_that_is_far_ahead() {
        let node_state = one_of_three();
        node_state.record_announcement(NodeId(2), &NodeAnnouncement::new(true, DAY, []));
        node_state.time().record_committed(DAY + MINUTE + MINUTE / 6);
        assert_eq!(node_state.time().leader_time(10 * DAY), DAY);
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_majority_of_clocks_shows_that_a_stored_time_is_wrong() {
        let node_state = one_of_three();
        let is_wrong = |stored| node_state.time().is_from_wrong_clock(stored, DAY);
        assert!(!is_wrong(60 * DAY), "its own clock may be behind");
        node_state.record_announcement(NodeId(2), &NodeAnnouncement::new(true, 60 * DAY, []));
        assert!(!is_wrong(60 * DAY));
        node_state.record_announcement(NodeId(3), &NodeAnnouncement::new(true, DAY, []));
        assert!(is_wrong(60 * DAY) && !is_wrong(DAY + 30 * MINUTE));
    }

    #[tokio::test(start_paused = true)]
    async fn a_request_gets_the_local_time_unless_the_other_clocks_outvote_it() {
        let node_state = node_state();
        let ends = || [0, DAY + 1, 3 * DAY].map(|now| node_state.time().corrected(now));
        node_state.record_announcement(NodeId(2), &NodeAnnouncement::new(true, DAY, []));
        assert_eq!(ends(), [0, DAY + 1, 3 * DAY]);
        node_state.record_announcement(NodeId(3), &NodeAnnouncement::new(true, DAY, []));
        assert_eq!(ends(), [DAY, DAY + 1, DAY]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_majority_of_clocks_decides_the_time_and_a_tie_gives_a_range() {
        let node_state = node_state();
        let time = |now| {
            let TimeBounds { earliest, latest, .. } = node_state.time().bounds(now);
            [earliest, latest]
        };
        assert_eq!(time(DAY), [DAY, DAY], "a single node follows its own clock");
        node_state.record_announcement(NodeId(2), &NodeAnnouncement::new(true, 2 * DAY, []));
        assert_eq!(time(DAY), [DAY, 2 * DAY]);
        assert_eq!(
            node_state.time().clock_offsets(DAY),
            [(NodeId(1), 0), (NodeId(2), 0)].into(),
            "either may be right"
        );
        node_state.record_announcement(NodeId(3), &NodeAnnouncement::new(true, 2 * DAY, []));
        assert_eq!(time(DAY), [2 * DAY, 2 * DAY]);
        assert_eq!(node_state.time().clock_offsets(DAY)[&NodeId(1)] / MINUTE, -DAY / MINUTE);
        node_state.peer_disconnected(NodeId(3));
        assert_eq!(time(DAY), [DAY, 2 * DAY]);
        assert_eq!(node_state.time().estimate(DAY), 2 * DAY, "the lost node breaks the tie");
    }

    #[tokio::test(start_paused = true)]
    async fn with_a_node_down_one_wrong_clock_does_not_move_the_agreed_time() {
        let node_state = node_state();
        node_state.record_announcement(NodeId(3), &NodeAnnouncement::new(true, 2 * DAY, []));
        node_state.peer_disconnected(NodeId(3));
        let agreed = [(2, 0), (0, 2), (2, 4), (4, 2)].map(|(own, peer)| {
            node_state.record_announcement(NodeId(2), &NodeAnnouncement::new(true, peer * DAY, []));
            node_state.time().agreed(own * DAY)
        });
        assert_eq!(agreed, [2 * DAY; 4]);
    }

    #[tokio::test(start_paused = true)]
    async fn of_two_clocks_the_one_behind_the_committed_time_is_wrong() {
        let node_state = node_state();
        node_state.record_announcement(NodeId(2), &NodeAnnouncement::new(true, 2 * DAY, []));
        node_state.time().record_committed(2 * DAY);
        assert_eq!([DAY, 3 * DAY].map(|now| node_state.time().estimate(now)), [2 * DAY; 2]);
        tokio::time::advance(Duration::from_secs(2 * 86_400)).await;
        assert_eq!(node_state.time().estimate(3 * DAY), 4 * DAY, "it stays wrong after it has passed that time");
    }

    #[tokio::test(start_paused = true)]
    async fn of_two_clocks_only_one_that_is_far_behind_the_recorded_time_is_wrong() {
        let node_state = one_of_three();
        let clock = Some(WatchedClock { seen: 2 * DAY, skipped: 0, since: 0 });
        let accepted = AcceptedRetention { clock, ..AcceptedRetention::at_once(RetentionLimits::default()) };
        let mut cluster = ClusterState::clone(&node_state.cluster().current());
        let upgrade = ClusterCommand::RaiseLevel { level: ClusterVersion::RECOVERY };
        for command in [upgrade, ClusterCommand::create_object(AcceptedRetention::NAME, &accepted)] {
            cluster.apply(RaftIndex(cluster.applied().0 + 1), &command.encode()).unwrap();
        }
        node_state.cluster().replace(Arc::new(cluster));
        let estimate = |own, peer| {
            node_state.record_announcement(NodeId(2), &NodeAnnouncement::new(true, peer, []));
            node_state.time().estimate(own)
        };
        assert_eq!(estimate(DAY, 3 * DAY), 3 * DAY);
        assert_eq!(estimate(2 * DAY - MINUTE / 6, 60 * DAY), 2 * DAY - MINUTE / 6);
    }

    #[tokio::test(start_paused = true)]
    async fn the_clocks_of_disconnected_peers_still_clamp_the_time() {
        let node_state = one_of_three();
        for peer in [2, 3] {
            node_state.record_announcement(NodeId(peer), &NodeAnnouncement::new(true, DAY, []));
            node_state.peer_disconnected(NodeId(peer));
        }
        tokio::time::advance(Duration::from_secs(60)).await;
        assert_eq!(node_state.time().agreed(3 * DAY), DAY + MINUTE);
        assert_eq!(
            node_state.time().bounds(3 * DAY),
            TimeBounds { earliest: DAY + MINUTE, latest: 3 * DAY, is_majority: false }
        );
        node_state.record_announcement(NodeId(2), &NodeAnnouncement::new(true, 3 * DAY, []));
        assert_eq!(node_state.time().agreed(3 * DAY), 3 * DAY, "a connected majority overrides old readings");
    }
}
