//! Notices the times in which writes were not accepted. Senders buffer then, so an evaluation right afterwards would miss their records.
//!
//! Every node watches, because any may become the evaluator while senders are still catching up. It sees an outage when a shard has no
//! leader or a new one, when a peer is gone, and when the node itself has not been running. A stored heartbeat tells a node what happened
//! before it started.

use std::collections::{BTreeSet, VecDeque};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use millpond_core::cluster::ClusterCommand;
use millpond_core::id::{ClusterVersion, NodeId};
use millpond_core::limits;
use millpond_core::rules::rule::{Rule, RuleQuery};
use millpond_core::rules::stored::{Checkpoint, Heartbeat};
use millpond_core::time::nanos;
use tokio::time::{Instant, sleep};

use super::AlertsHandle;
use super::term::Term;
use crate::runtime::supervision::lock_unpoisoned;

const WATCH_EVERY: Duration = Duration::from_millis(500);

#[derive(Clone, Copy, Debug)]
struct Outage {
    /// `None` if it began before this node watched.
    start: Option<Instant>,
    end: Instant,
}

#[derive(Debug, Default)]
struct History {
    /// When all shards were last seen with a leader, and those leaders.
    healthy: Option<(Instant, Vec<NodeId>)>,
    is_leaderless: bool,
    peers: BTreeSet<NodeId>,
    has_lost_peer: bool,
    outages: VecDeque<Outage>,
}

#[derive(Debug, Default)]
pub(super) struct Outages(Mutex<History>);

impl History {
    /// Senders wait for a node that hangs, even if it leads nothing.
    fn observe_peers(&mut self, peers: BTreeSet<NodeId>) {
        self.has_lost_peer |= !peers.is_superset(&self.peers);
        self.peers = peers;
    }

    fn observe(&mut self, now: Instant, leaders: Option<Vec<NodeId>>) {
        let was_leaderless = std::mem::replace(&mut self.is_leaderless, leaders.is_none());
        let Some(leaders) = leaders else { return };
        let was_disturbed = std::mem::take(&mut self.has_lost_peer) || was_leaderless;
        let is_interrupted = |(at, known): &(Instant, Vec<NodeId>)| {
            was_disturbed || now - *at > limits::OUTAGE_UNNOTICED || !leaders.starts_with(known)
        };
        if self.healthy.as_ref().is_none_or(is_interrupted) {
            let start = self.healthy.as_ref().and_then(|(at, _)| at.checked_sub(limits::OUTAGE_UNNOTICED));
            self.outages.push_back(Outage { start, end: now });
        }
        self.outages.retain(|outage| now - outage.end < limits::SENDER_WAIT.1);
        self.healthy = Some((now, leaders));
    }

    /// Returns true if there has been no outage since `at`.
    fn is_calm_since(&self, at: Instant) -> bool {
        !self.is_leaderless && self.outages.back().is_none_or(|outage| outage.end < at)
    }

    /// Returns how long ago each outage began and ended. `unknown` is the age of the last time at which writes are known to have worked.
    fn ages(&self, now: Instant, unknown: Duration) -> impl Iterator<Item = (Duration, Duration)> {
        self.outages.iter().map(move |Outage { start, end }| (start.map_or(unknown, |start| now - start), now - *end))
    }
}

/// Returns the age of the newest time that may be evaluated, and the time until that changes, if a rule of the age `existed` must wait.
fn wait((began, ended): (Duration, Duration), existed: Duration, max: Duration) -> Option<(Duration, Duration)> {
    let began = began.min(existed);
    let length = began.checked_sub(ended).filter(|length| *length >= limits::OUTAGE_UNNOTICED)?;
    // A sender that doubles its pauses retries within the length of the outage. Some add as much at random.
    let rest = (2 * length + limits::SENDER_FIRST_RETRY).min(max).checked_sub(ended)?;
    (!rest.is_zero()).then_some((began, rest))
}

fn age(now: i64, time: i64) -> Duration {
    Duration::from_nanos(now.saturating_sub(time).max(0).cast_unsigned())
}

impl AlertsHandle {
    fn observe_cluster(&self) {
        let (shards, peers) = (self.context.state.shards(), self.context.state.peers().supported_versions());
        let mut history = lock_unpoisoned(&self.outages.0);
        history.observe_peers(peers.keys().copied().collect());
        history.observe(Instant::now(), shards.groups().map(|it| shards.leader(it)).collect());
    }

    pub(super) async fn watch_outages(&self) {
        loop {
            self.observe_cluster();
            sleep(WATCH_EVERY).await;
        }
    }
}

/// Without the heartbeat, a node that keeps restarting would take all the time since the last evaluation for one outage, and never evaluate.
pub(super) async fn store_heartbeats(term: Arc<Term>) {
    loop {
        let (at, cluster) = (term.alerts.now(), term.alerts.context.state.cluster().current());
        let awaited = term.outages(at).into_iter().filter(|it| wait(*it, Duration::MAX, term.wait_max()).is_some());
        let outages = awaited.map(|(began, ended)| (at - nanos(began), at - nanos(ended))).collect();
        let is_needed = term.alerts.statuses.lock().iter().flatten().any(|(_, status)| status.progress.is_some());
        let is_healthy = !lock_unpoisoned(&term.alerts.outages.0).is_leaderless;
        let stored = cluster.catalogue().get::<Heartbeat>(Checkpoint::NAME).ok();
        let Some(stored) = stored.filter(|_| is_needed && is_healthy && cluster.version() >= ClusterVersion::RECOVERY)
        else {
            sleep(WATCH_EVERY).await;
            continue;
        };
        let (heartbeat, version) =
            (Heartbeat { at, outages }, cluster.catalogue().version_of::<Heartbeat>(Checkpoint::NAME));
        let command = match stored {
            Some(stored) => stored.replace(&heartbeat),
            None => ClusterCommand::create_object(Checkpoint::NAME, &heartbeat),
        };
        // After a failure, the next evaluator only waits longer.
        drop(term.commit::<Heartbeat>(Checkpoint::NAME, version, command).await);
        sleep(limits::RULE_HEARTBEAT_EVERY).await;
    }
}

impl Term {
    fn wait_max(&self) -> Duration {
        self.alerts.context.config().cluster.alerts.sender_wait.0
    }

    /// Returns how long ago the outages began and ended that this node or the last evaluator has seen.
    fn outages(&self, now: i64) -> Vec<(Duration, Duration)> {
        self.alerts.observe_cluster();
        let inherited = self.heartbeat.outages.iter().map(|(start, end)| (age(now, *start), age(now, *end)));
        let unknown = age(now, self.checkpoint.through.max(self.heartbeat.at));
        lock_unpoisoned(&self.alerts.outages.0).ages(Instant::now(), unknown).chain(inherited).collect()
    }

    /// Returns true if a rule keeps failing, and an outage is not the cause. One that has failed because of that catches up afterwards.
    pub(super) fn keeps_failing(&self, rule: &Rule) -> bool {
        let failed = self
            .alerts
            .statuses
            .with(&rule.identity.id, |status| status.last_began.filter(|_| status.is_failure_reported == Some(true)));
        failed.is_some_and(|at| {
            self.alerts.observe_cluster();
            lock_unpoisoned(&self.alerts.outages.0).is_calm_since(at)
        })
    }

    /// Returns the time until which a rule waits for senders before it is evaluated for `at`, if it must wait.
    pub(super) fn sender_wait(&self, rule: &Rule, at: i64) -> Option<i64> {
        if matches!(&rule.query, RuleQuery::Metric(expr) if expr.ranges().is_empty())
            || millpond_core::mutant!(SendersNotAwaited)
        {
            return None;
        }
        let (now, max) = (self.alerts.now(), self.wait_max());
        let existed = age(now, rule.origin.lineage().since);
        let waits = self.outages(now).into_iter().filter_map(|it| wait(it, existed, max));
        let (began, rest) = waits.max()?;
        (age(now, at - rule.query_offset) < began).then(|| now + nanos(rest))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failure_is_a_rules_own_only_if_its_attempt_began_after_the_last_outage() {
        let (zero, mut history) = (Instant::now(), History::default());
        let at = |second| zero + Duration::from_secs(second);
        history.observe(at(0), Some(vec![NodeId(1)]));
        assert!(history.is_calm_since(at(1)));
        history.observe(at(2), None);
        assert!(!history.is_calm_since(at(320)));
        history.observe(at(322), Some(vec![NodeId(1)]));
        assert_eq!([320, 323].map(|second| history.is_calm_since(at(second))), [false, true]);
    }

    #[test]
    fn the_loss_of_a_peer_that_leads_nothing_is_an_outage_and_its_return_is_none() {
        let (zero, mut history) = (Instant::now(), History::default());
        let outages = [(0, &[2, 3][..]), (1, &[2]), (2, &[2]), (3, &[2, 3])].map(|(second, peers)| {
            history.observe_peers(peers.iter().copied().map(NodeId).collect());
            history.observe(zero + Duration::from_secs(second), Some(vec![NodeId(1)]));
            history.outages.len()
        });
        assert_eq!(outages, [1, 2, 2, 2]);
    }

    #[test]
    fn rules_wait_in_proportion_to_an_outage_and_never_for_ever() {
        let (zero, mut history) = (Instant::now(), History::default());
        let (seconds, at) = (Duration::from_secs, |second| zero + Duration::from_secs(second));
        let mut wait = |second, leader: Option<u64>, existed| {
            history.observe(at(second), leader.map(|id| vec![NodeId(id)]));
            let ages = history.ages(at(second), seconds(second + 10));
            ages.filter_map(|it| wait(it, seconds(existed), seconds(60)))
                .max()
                .map(|(began, rest)| (began.as_secs(), rest.as_secs()))
        };
        // The node starts ten seconds after the last evaluation. A new rule does not wait.
        assert_eq!([wait(0, Some(1), 999), wait(1, Some(1), 1)], [Some((10, 40)), None]);
        assert_eq!((2..=45).map(|second| wait(second, Some(1), 999)).last(), Some(None));
        assert_eq!([wait(46, None, 999), wait(145, Some(1), 999)], [None, Some((102, 60))]);
        // Leaders that keep changing only delay the evaluations.
        let lag = (146..400).filter_map(|second| wait(second, Some(second), 999)).last();
        assert_eq!(lag, Some((28, 1)));
    }
}
