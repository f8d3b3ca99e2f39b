//! Decides by which limits and which time data may be removed now, and describes what will be removed later.

pub(crate) mod settled;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use millpond_api::config::{ConfigProblem, ProblemEffect, ProblemSubject};
use millpond_api::replicas::ReplicaPhase;
use millpond_core::backup::RestoreProgress;
use millpond_core::config::{ByteSize, ConfigDuration, RetentionSettings};
use millpond_core::entry::SegmentMeta;
use millpond_core::id::{ClusterVersion, NodeId, Offset, ShardId};
use millpond_core::limits;
use millpond_core::query::ShardView;
use millpond_core::record::RecordsSummary;
use millpond_core::retention::{AcceptedDelay, RetentionLimits, RetentionPolicy, RetentionRule, settled_sizes};
use millpond_core::storage::segment_list::ListEntry;
use millpond_core::time::{nanos, to_rfc3339};
use tokio::sync::oneshot;
use tokio::time::timeout;
use xxhash_rust::xxh3::xxh3_64;

use super::NodeContext;
use crate::context::messages::ReplicaMessage;

fn segments(view: &ShardView) -> impl Iterator<Item = &SegmentMeta> {
    view.segments.iter().map(ListEntry::meta).filter(|meta| meta.to >= view.first)
}

/// Counts the records in the segments and batches that `include` accepts.
fn records(view: &ShardView, include: impl Fn(&RecordsSummary) -> bool) -> u64 {
    let all = segments(view).map(SegmentMeta::summary).chain(view.unsealed_batches().map(|batch| batch.summary()));
    all.filter(include).map(|summary| summary.rows).sum()
}

fn warning(problem: String, action: String) -> ConfigProblem {
    ConfigProblem { effect: ProblemEffect::Warning, subject: ProblemSubject::Settings, problem, action }
}

impl NodeContext {
    /// Returns the time by which data may be removed for good, in nanoseconds since the Unix epoch. It follows neither one wrong clock
    /// nor a recent jump of all of them.
    pub fn removal_time(&self) -> i64 {
        self.state.time().without_jumps(self.state.time().leader_time(self.env.clock.now()))
    }

    pub(crate) fn retention_fingerprint(&self) -> u64 {
        let settings = &self.config().cluster.retention;
        let rules: BTreeSet<u64> = settings.policy(1).rules.iter().map(RetentionRule::fingerprint).collect();
        let meaning = (settings.limits(), settings.free, settings.removal_delay(), rules);
        xxh3_64(&rmp_serde::to_vec(&meaning).expect("serializing plain data cannot fail"))
    }

    /// Returns the connected members whose retention settings are not this node's, as text, if there are any.
    pub(crate) fn nodes_with_other_retention(&self) -> Option<String> {
        let (own, cluster) = (self.retention_fingerprint(), self.state.cluster().current());
        let differs = |node: &NodeId| self.state.peers().retention(*node).is_some_and(|theirs| theirs != own);
        let nodes: Vec<_> = cluster.current_nodes().filter(differs).map(|node| format!("node {}", node.0)).collect();
        (!nodes.is_empty()).then(|| nodes.join(" and "))
    }

    /// Returns `free_after`, but at least the default if its unit is `M`, which means minutes and is easily mistaken for months.
    pub(super) fn own_delay(&self) -> Duration {
        let settings = &self.config().cluster;
        let is_ambiguous = settings.ambiguous_durations.iter().any(|(key, _)| key == "retention.free_after");
        settings.retention.removal_delay().max(if is_ambiguous { limits::RETENTION_FREE_AFTER } else { Duration::ZERO })
    }

    fn accepted_delay(&self) -> Option<AcceptedDelay> {
        Some(self.state.time().accepted_retention()?.delay)
    }

    /// Returns for how long a removal that may be a mistake is put off. A shorter wait than the default may be the mistake itself, so it
    /// applies only once the cluster has accepted it, and the nodes have agreed for that long.
    pub(crate) fn removal_delay(&self) -> Duration {
        let own = self.own_delay().max(self.accepted_delay().map_or(Duration::ZERO, |it| it.in_force));
        let is_recent = self.state.peers().last_disagreement().is_some_and(|last| last.elapsed() < own);
        let is_disputed = is_recent || self.nodes_with_other_retention().is_some();
        if is_disputed { own.max(limits::RETENTION_FREE_AFTER) } else { own }
    }

    pub(crate) fn has_older_peer(&self) -> bool {
        self.state.peers().supported_versions().values().any(|it| *it < ClusterVersion::RECOVERY)
    }

    /// Returns when an older build may last have run, if that was within the wait. It neither records its limits nor holds back others,
    /// and until the upgrade is finished, any start may follow a rollback.
    pub(super) fn older_build_seen(&self) -> Option<i64> {
        if self.state.cluster().version() >= ClusterVersion::RECOVERY {
            return None;
        }
        let ago = if self.has_older_peer() { Duration::ZERO } else { self.state.uptime() };
        (ago < self.removal_delay()).then(|| self.now().saturating_sub(nanos(ago)))
    }

    /// Returns the limits that both this node's settings and the cluster allow.
    pub fn retention_in_force(&self) -> RetentionLimits {
        let wanted = self.config().cluster.retention.limits();
        if wanted == RetentionLimits::default() {
            return wanted;
        }
        // A node that is still replaying the metadata group's log may see an older version than the cluster has.
        let keeps_no_record = || {
            let metadata = self.state.shards().status(ShardId::METADATA);
            metadata.is_some_and(|it| it.phase == ReplicaPhase::Serving && it.applied >= it.committed)
                && self.state.cluster().version() < ClusterVersion::TIERING
        };
        match self.state.time().accepted_retention() {
            Some(accepted) if self.older_build_seen().is_none() => accepted.in_force.loosest(wanted),
            None if keeps_no_record() => wanted,
            Some(_) | None => RetentionLimits::default(),
        }
    }

    /// Returns the limits by which a full disk may drop segments, and those in force. Writes stop instead while the nodes disagree, and
    /// so does a restore, which can be resumed.
    pub fn retention_limits(&self) -> (RetentionLimits, RetentionLimits) {
        let (wanted, in_force) = (self.config().cluster.retention.limits(), self.retention_in_force());
        if wanted != in_force && self.nodes_with_other_retention().is_some() {
            return (in_force, in_force);
        }
        let is_restoring = || self.unfinished_restores().any(|restore| restore.is_fresh(self.now()));
        let bytes = if wanted.bytes != in_force.bytes && is_restoring() { in_force.bytes } else { wanted.bytes };
        (RetentionLimits { bytes, ..wanted }, in_force)
    }

    /// A restore that was abandoned is forgotten when its backup may be.
    pub(crate) fn unfinished_restores(&self) -> impl Iterator<Item = RestoreProgress> + use<> {
        let since = self.now().saturating_sub(nanos(limits::BACKUP_SAFETY));
        let restores = self.state.cluster().current().catalogue().all::<RestoreProgress>().unwrap_or_default();
        restores
            .into_iter()
            .map(|restore| restore.value)
            .filter(move |restore| !restore.finished && restore.updated > since)
    }

    /// Returns this node's limits without those that are still waiting.
    pub(crate) fn settled_limits(&self) -> RetentionLimits {
        let wanted = self.config().cluster.retention.limits();
        let accepted = (wanted != RetentionLimits::default()).then(|| self.state.time().accepted_retention()).flatten();
        accepted.map_or(wanted, |accepted| accepted.in_force.loosest(wanted))
    }

    /// Returns this node's settings with [`Self::settled_limits`]. A cluster that attaches the tier applies these at once.
    pub fn settled_retention(&self) -> RetentionSettings {
        let settings = self.config().cluster.retention.clone();
        // Until the upgrade is finished, they wait after every start, and a backup must name them as it did in the older build.
        if self.state.cluster().version() < ClusterVersion::RECOVERY {
            return settings;
        }
        let RetentionLimits { age, bytes } = self.settled_limits();
        RetentionSettings { age: age.map(ConfigDuration), bytes: bytes.map(ByteSize), ..settings }
    }

    /// Returns this node's settings with the stricter limits that are in force or wait, because other nodes' settings have them.
    pub fn strictest_retention(&self) -> RetentionSettings {
        let settings = self.config().cluster.retention.clone();
        let accepted = self.state.time().accepted_retention();
        let others = accepted.map(|it| it.pending.map_or(it.in_force, |(limits, _)| limits)).unwrap_or_default();
        let age = settings.limits().age.into_iter().chain(others.age).min().map(ConfigDuration);
        let bytes = settings.limits().bytes.into_iter().chain(others.bytes).min().map(ByteSize);
        RetentionSettings { age, bytes, ..settings }
    }

    /// Describes the removals that wait, because they may be the result of a mistake.
    pub async fn pending_retention_warnings(&self) -> impl Iterator<Item = ConfigProblem> + use<> {
        [self.stricter_limits_warning().await, self.new_rules_warning().await, self.clock_jump_warning()]
            .into_iter()
            .flatten()
    }

    pub fn restore_warnings(&self) -> impl Iterator<Item = ConfigProblem> {
        let describe = |RestoreProgress { backup, .. }| {
            let problem = format!("the restore of backup {backup} is unfinished, so some of its records are missing");
            warning(problem, format!("Unless it is running, resume it with `millpond restore --backup {backup}`."))
        };
        self.unfinished_restores().map(describe)
    }

    /// Gives an upper bound, because the exact number would take a scan of the segments.
    async fn new_rules_warning(&self) -> Option<ConfigProblem> {
        let (age, since) = self.settings().waiting().reduce(|a, b| (a.0.min(b.0), a.1.min(b.1)))?;
        let views = self.local_views().await;
        let cutoff = self.now().saturating_sub(nanos(age));
        let old: u64 = views.iter().map(|view| records(view, |it| it.min_timestamp < cutoff)).sum();
        let all: u64 = views.iter().map(|view| records(view, |_| true)).sum();
        let at = self.end_of_wait(since);
        let problem =
            format!("new retention rules erase up to {old} of the {all} records in this node's shards from {at}");
        (old > 0).then(|| warning(problem, "To keep them, undo the change before then.".to_owned()))
    }

    /// Returns a view of each shard of which this node has a replica that responds.
    async fn local_views(&self) -> Vec<ShardView> {
        let mut shards = Vec::new();
        for replica in (0..self.state.shards().count()).filter_map(|shard| self.state.shards().replica(ShardId(shard)))
        {
            let (reply, view) = oneshot::channel();
            drop(replica.cast(ReplicaMessage::Read { linearizable: false, reply: reply.into() }));
            let Ok(Ok(Ok(view))) = timeout(limits::UNAVAILABLE_AFTER, view).await else { continue };
            shards.push(view);
        }
        shards
    }

    fn clock_jump_warning(&self) -> Option<ConfigProblem> {
        let (settings, jump) =
            (&self.config().cluster.retention, self.state.time().accepted_retention()?.pending_jump()?);
        let (from, at) = (to_rfc3339(jump.since.saturating_sub(jump.skipped)), self.end_of_wait(jump.since));
        let problem = format!(
            "the cluster's time jumped from {from:.0} to {:.0}, because it was down or its clocks are wrong. The records that \
             expired by that are hidden, and will be removed at {at}, or sooner if full disks stop writes",
            to_rfc3339(jump.since)
        );
        let action =
            "If the clocks are wrong, correct them before then. Otherwise wait, or run `millpond store expire`.";
        (settings.age.is_some() || settings.free).then(|| warning(problem, action.to_owned()))
    }

    /// Says how much of this node's shards its settings will drop once they are in force, if anything.
    async fn stricter_limits_warning(&self) -> Option<ConfigProblem> {
        let (settings, accepted) = (self.config().cluster.retention.clone(), self.state.time().accepted_retention()?);
        let wanted = Some(settings.limits()).filter(|wanted| accepted.in_force.loosest(*wanted) != *wanted)?;
        let (policy, now) = (wanted.policy(self.state.shards().initial_count()), self.now());
        let since = accepted.pending_since(wanted).unwrap_or(now);
        // Expired records are also erased behind a segment that stays.
        let oldest = policy.oldest(self.wait_ends(since).max(now));
        let (mut expired, mut all) = (0, 0);
        let mut families: BTreeMap<u32, Vec<ShardView>> = BTreeMap::new();
        for view in self.local_views().await {
            families.entry(view.shard.0 % self.state.shards().initial_count()).or_default().push(view);
        }
        for (initial, views) in families {
            let sealed: Vec<Vec<_>> = views.iter().map(|view| segments(view).copied().collect()).collect();
            // The members on other nodes are taken to need an equal share of the family's budget.
            let members = self.state.shards().family(ShardId(initial)).members().count() as u64;
            let budget = policy.shard_bytes.map_or(u64::MAX, |bytes| bytes / members * views.len() as u64);
            for ((view, sealed), size) in views.iter().zip(&sealed).zip(settled_sizes(budget, &sealed)) {
                let policy = RetentionPolicy { shard_bytes: Some(size), ..policy.clone() };
                let first = policy.first_to_keep(sealed.iter(), u64::try_from(now / 1_000_000).unwrap_or(0));
                all += records(view, |_| true);
                expired += records(view, |it| Some(Offset(it.last_offset)) < first || Some(it.min_timestamp) < oldest);
            }
        }
        let (when, action) = match self.nodes_with_other_retention() {
            Some(nodes) => (format!("after a wait that begins once {nodes} and this node agree"), "reload every node"),
            None => {
                let at = self.end_of_wait(since);
                (format!("at {at}, or sooner if full disks stop writes"), "run `millpond store expire`")
            }
        };
        let problem =
            format!("the stricter retention removes up to {expired} of the {all} records in this node's shards {when}");
        let action =
            format!("To keep them, raise the limit or undo the change before then. To remove them sooner, {action}.");
        (expired > 0).then(|| warning(problem, action))
    }

    pub(crate) fn end_of_wait(&self, since: i64) -> String {
        format!("{:.0}", to_rfc3339(self.wait_ends(since)))
    }

    fn wait_ends(&self, since: i64) -> i64 {
        let (own, after) = (self.own_delay(), |delay| since.saturating_add(nanos(delay)));
        let upheld = self
            .accepted_delay()
            .and_then(|it| Some(it.advance(own, self.now(), i64::MIN).pending?.1.min(after(it.in_force))));
        upheld.unwrap_or(0).max(after(own))
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use millpond_core::cluster::{ClusterCommand, ClusterState};
    use millpond_core::id::{ClusterId, RaftIndex};
    use millpond_core::retention::AcceptedRetention;

    use super::*;
    use crate::context::retention_policy::settled::Recorder;
    use crate::context::state::NodeAnnouncement;
    use crate::peers::links::tests::formed_cluster;
    use crate::shards::transfer::tests::pair_of;

    #[tokio::test(start_paused = true)]
    async fn a_full_disk_frees_nothing_by_a_waiting_size_limit_until_a_restore_has_finished() {
        let ((node, _peer), limit) = (pair_of(|_| Vec::new()).await, 1 << 20);
        let context = &node.context;
        context.config.send_modify(|config| Arc::make_mut(config).cluster.retention.bytes = Some(ByteSize(limit)));
        for (index, finished, wanted) in [(3, false, None), (4, true, Some(limit))] {
            let progress = RestoreProgress { finished, ..RestoreProgress::new("backup", ClusterId(1), context.now()) };
            let mut cluster = formed_cluster(&[NodeId(1)]);
            let raise = ClusterCommand::RaiseLevel { level: ClusterVersion::RECOVERY };
            cluster.apply(RaftIndex(2), &raise.encode()).unwrap();
            cluster.apply(RaftIndex(index), &ClusterCommand::create_object("backup", &progress).encode()).unwrap();
            context.state.cluster().publish(Arc::new(cluster));
            assert_eq!(context.retention_limits().0.bytes, wanted);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_full_disk_frees_nothing_by_a_limit_that_another_node_lacks() {
        let ((node, _peer), age) = (pair_of(|_| Vec::new()).await, Duration::from_secs(360));
        let context = &node.context;
        let mut cluster = formed_cluster(&[NodeId(1), NodeId(2)]);
        cluster.apply(RaftIndex(2), &ClusterCommand::RaiseLevel { level: ClusterVersion::RECOVERY }.encode()).unwrap();
        context.state.cluster().publish(Arc::new(cluster));
        let before = context.retention_fingerprint();
        context.config.send_modify(|config| Arc::make_mut(config).cluster.retention.age = Some(ConfigDuration(age)));
        for (theirs, wanted) in [(before, None), (context.retention_fingerprint(), Some(age))] {
            let announcement = NodeAnnouncement { retention: Some(theirs), ..NodeAnnouncement::new(true, 0, []) };
            context.state.record_announcement(NodeId(2), &announcement);
            assert_eq!(context.retention_limits().0.age, wanted);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn during_an_upgrade_the_limits_and_the_schedule_wait_after_every_start_and_beside_an_older_build() {
        let ((node, _peer), short) = (pair_of(|_| Vec::new()).await, Duration::from_secs(30));
        let (context, limits) = (&node.context, RetentionLimits { age: Some(short), bytes: None });
        context.config.send_modify(|config| {
            let retention = &mut Arc::make_mut(config).cluster.retention;
            (retention.age, retention.free_after) = (Some(ConfigDuration(short)), Some(ConfigDuration(short)));
        });
        let mut cluster = formed_cluster(&[NodeId(1), NodeId(2)]);
        let accepted = AcceptedRetention { delay: AcceptedDelay::at_once(short), ..AcceptedRetention::at_once(limits) };
        let record = ClusterCommand::create_object(AcceptedRetention::NAME, &accepted);
        cluster.apply(RaftIndex(2), &ClusterCommand::RaiseLevel { level: ClusterVersion::TIERING }.encode()).unwrap();
        cluster.apply(RaftIndex(3), &record.encode()).unwrap();
        context.state.cluster().publish(Arc::new(cluster));
        let waits = || {
            assert_eq!(context.settings().is_schedule_settled(), context.retention_in_force() == limits);
            let restarts = context.settings().limits_change(Recorder::Follower).unwrap().is_some();
            (context.retention_in_force() != limits, restarts)
        };
        assert_eq!(waits(), (true, true));
        tokio::time::advance(short).await;
        assert_eq!(waits(), (false, false));
        context.state.peers().set_supported_version(NodeId(2), ClusterVersion::TIERING);
        assert_eq!(waits(), (true, true));

        let mut cluster = ClusterState::clone(&context.state.cluster().current());
        cluster.apply(RaftIndex(4), &ClusterCommand::RaiseLevel { level: ClusterVersion::RECOVERY }.encode()).unwrap();
        context.state.cluster().publish(Arc::new(cluster.clone()));
        let record = context.settings().changes(Recorder::Leader).unwrap().remove(0);
        cluster.apply(RaftIndex(5), &record.encode()).unwrap();
        context.state.cluster().publish(Arc::new(cluster));
        assert!(!context.settings().is_schedule_settled());
    }

    #[tokio::test(start_paused = true)]
    async fn a_short_wait_applies_only_once_the_nodes_have_agreed_for_that_long() {
        let ((node, _peer), short) = (pair_of(|_| Vec::new()).await, Duration::from_secs(30));
        node.context.config.send_modify(|config| {
            Arc::make_mut(config).cluster.retention.free_after = Some(ConfigDuration(short));
        });
        assert_eq!(node.context.removal_delay(), short);
        node.context.state.peers().record_disagreement();
        tokio::time::advance(short / 2).await;
        assert_eq!(node.context.removal_delay(), limits::RETENTION_FREE_AFTER);
        tokio::time::advance(short / 2).await;
        assert_eq!(node.context.removal_delay(), short);
        node.context.config.send_modify(|config| {
            Arc::make_mut(config).cluster.ambiguous_durations = vec![("retention.free_after".into(), "0.5M".into())];
        });
        assert_eq!(node.context.removal_delay(), limits::RETENTION_FREE_AFTER);
    }
}
