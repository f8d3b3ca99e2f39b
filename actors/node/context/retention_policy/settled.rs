//! Tells the limits, rules and backup schedule that have been in place for `retention.free_after` from those that may be a mistake.
//!
//! The metadata leader records when it first saw each setting. A node goes by one only if that is long enough ago and its own settings
//! still have it, so a mistake that is corrected in time on either loses nothing. A node that would keep more restarts the wait again
//! and again, so a limit or rule settles only once every running node has had it for that long.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use millpond_core::cluster::{ClusterCommand, ClusterState, UndecodableObject};
use millpond_core::config::Config;
use millpond_core::id::ClusterVersion;
use millpond_core::limits;
use millpond_core::retention::{AcceptedDelay, AcceptedRetention, RetentionLimits, RetentionRule, RuleWait};
use millpond_core::rule_record::{RuleRecord, continue_waits, freeing_name, hiding_name};
use millpond_core::time::nanos;
use xxhash_rust::xxh3::xxh3_64;

use crate::context::NodeContext;

/// Starts the name of the schedule's record. It is written last and even without a schedule, so it shows that all are there.
const SCHEDULE: &str = "schedule-";

/// The longest time between two restarts of a wait by a node that lacks the setting.
const RESTART_INTERVAL_MAX: Duration = Duration::from_secs(60);

/// On whose behalf the records of the settings are changed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Recorder {
    /// Records new settings, and forgets those that are gone.
    Leader,
    /// Only holds back what this node's settings would keep.
    Follower,
    /// Ends the waits.
    Operator,
}

/// This node's settings, and the cluster's records of them.
pub(crate) struct Settings<'a> {
    context: &'a NodeContext,
    config: Arc<Config>,
    cluster: Arc<ClusterState>,
    delay: Duration,
}

impl NodeContext {
    pub(crate) fn settings(&self) -> Settings<'_> {
        let cluster = self.state.cluster().current();
        Settings { context: self, config: self.config(), cluster, delay: self.removal_delay() }
    }
}

impl Settings<'_> {
    /// Returns the rules and tenant limits that concern the tenants that `include` accepts.
    pub(crate) fn rules(&self, include: impl Fn(&str) -> bool) -> Vec<RetentionRule> {
        let limited = self.cluster.access().tenants().iter().filter(|(tenant, _)| include(tenant));
        let of_tenants = limited.filter_map(|(tenant, limits)| {
            let age = Duration::from_secs(limits.retention_seconds?);
            Some(RetentionRule { tenant: Some(tenant.clone()), matchers: Vec::new(), age })
        });
        self.config.cluster.retention.policy(1).rules.into_iter().chain(of_tenants).collect()
    }

    fn rules_that_free(&self) -> impl Iterator<Item = RetentionRule> {
        self.rules(|_| true).into_iter().filter(|_| self.config.cluster.retention.free)
    }

    /// Returns the recorded rules that free records, each with the end of its wait.
    pub(crate) fn freeing(&self) -> impl Iterator<Item = (RetentionRule, i64)> {
        self.rules_that_free()
            .filter_map(|rule| self.since(&rule).map(|since| (rule, since.saturating_add(nanos(self.delay)))))
    }

    /// Returns the age of each rule that will free records but still waits, and the start of its wait.
    pub(super) fn waiting(&self) -> impl Iterator<Item = (Duration, i64)> {
        let rules = self.rules_that_free().map(|rule| (rule.age, self.since(&rule).unwrap_or(self.context.now())));
        rules.filter(|(_, since)| !self.has_waited(*since))
    }

    fn since(&self, rule: &RetentionRule) -> Option<i64> {
        Some(self.cluster.catalogue().get::<RuleRecord>(&freeing_name(rule)).ok()??.value.since)
    }

    fn has_waited(&self, since: i64) -> bool {
        let now = || self.context.state.time().without_jumps(self.context.now());
        since == 0 || since.saturating_add(nanos(self.delay)) <= now()
    }

    /// Returns the time at which a follower restarts a wait. It advances in steps, so that settings that stay different cause few writes.
    pub(crate) fn restart_time(&self) -> i64 {
        self.in_steps(self.context.now())
    }

    fn in_steps(&self, time: i64) -> i64 {
        let step = self.config.cluster.retention.removal_delay() / 4;
        time - time.rem_euclid(nanos(step.clamp(limits::MAINTENANCE_INTERVAL, RESTART_INTERVAL_MAX)))
    }

    /// A new cluster has no earlier settings to go by, and neither has one whose upgrade is unfinished.
    fn is_settled(&self, name: &str) -> bool {
        match self.cluster.catalogue().get::<RuleRecord>(name) {
            Ok(Some(record)) => self.has_waited(record.value.since),
            Ok(None) | Err(_) => !self.has_records(),
        }
    }

    fn has_records(&self) -> bool {
        self.cluster.catalogue().list::<RuleRecord>(SCHEDULE).next().is_some()
    }

    fn schedule_name(&self) -> String {
        let schedule = self.config.cluster.backup.as_ref();
        let text = schedule.map(|it| format!("{} {} {}", it.every.0.as_secs(), it.keep, it.url)).unwrap_or_default();
        format!("{SCHEDULE}{:016x}", xxh3_64(text.as_bytes()))
    }

    /// The schedule may have been edited for an upgrade, which shows in limits that were recorded without a clock.
    pub(crate) fn is_schedule_settled(&self) -> bool {
        let may_be_new = if self.cluster.version() < ClusterVersion::RECOVERY {
            self.context.older_build_seen().is_some()
        } else {
            self.context.state.time().accepted_retention().is_some_and(|it| it.clock.is_none())
        };
        self.is_settled(&self.schedule_name()) && (self.has_records() || !may_be_new)
    }

    /// Like [`Self::rules`], but only for the records that every setting during the last wait would hide.
    pub(crate) fn settled_rules(&self, include: impl Fn(&str) -> bool) -> Vec<RetentionRule> {
        let rules = self.rules(&include);
        let (mut settled, new): (Vec<_>, Vec<_>) =
            rules.iter().cloned().partition(|it| self.is_settled(&hiding_name(it)));
        if !new.is_empty() {
            let replaced = self.replaced(&rules, include);
            settled.extend(new.iter().flat_map(|rule| self.inherited(rule, &replaced)));
        }
        settled
    }

    /// Returns the age above which a tenant's limit refuses records. While it waits, that is the limit before it. A first one
    /// accepts at least the length of the wait, so that the backlog of a sender outlasts a mistake.
    pub(crate) fn accepted_age(&self, tenant: &str, age: Duration) -> Duration {
        let rule = RetentionRule { tenant: Some(tenant.to_owned()), matchers: Vec::new(), age };
        if self.is_settled(&hiding_name(&rule)) {
            return age;
        }
        let is_recorded = self.cluster.catalogue().version_of::<RuleRecord>(&hiding_name(&rule)).0 > 0;
        let replaced = if is_recorded { Vec::new() } else { self.replaced(&[], |other| other == tenant) };
        let earlier = self.inherited(&rule, &replaced).into_iter().filter(|it| it.matchers.is_empty());
        earlier.map(|it| it.age).min().unwrap_or(age.max(self.delay))
    }

    /// Returns what has settled of the recorded rules that `rules` lacks.
    fn replaced(&self, rules: &[RetentionRule], include: impl Fn(&str) -> bool) -> Vec<RetentionRule> {
        let records = self.cluster.catalogue().all::<RuleRecord>().into_iter().flatten().map(|record| record.value);
        let is_replaced = |rule: &RetentionRule| rule.tenant.as_deref().is_none_or(&include) && !rules.contains(rule);
        records.filter(|it| it.hides.as_ref().is_some_and(is_replaced)).flat_map(|it| self.settled_part(it)).collect()
    }

    fn settled_part(&self, record: RuleRecord) -> Vec<RetentionRule> {
        if self.has_waited(record.since) { record.hides.into_iter().collect() } else { record.inherited }
    }

    fn inherited(&self, rule: &RetentionRule, replaced: &[RetentionRule]) -> Vec<RetentionRule> {
        let record = self.cluster.catalogue().get::<RuleRecord>(&hiding_name(rule)).ok().flatten();
        let mut inherited = rule.overlap(record.iter().flat_map(|record| &record.value.inherited).chain(replaced));
        // This bounds the record and each read. Consumers then get more, which loses nothing.
        inherited.truncate(limits::RETENTION_INHERITED_MAX);
        inherited
    }

    /// Returns the command, if any, that moves the cluster's limits towards this node's, and records the cluster's time.
    pub(crate) fn limits_change(&self, recorder: Recorder) -> Result<Option<ClusterCommand>, UndecodableObject> {
        if self.cluster.version() < ClusterVersion::TIERING {
            return Ok(None);
        }
        // An older build ignores the record. It may lead, so any node makes the record, and none watches the clock until the
        // schedule is recorded after the upgrade.
        let is_upgraded = self.cluster.version() >= ClusterVersion::RECOVERY;
        let is_watched = is_upgraded
            && (self.has_records()
                || self.context.state.time().accepted_retention().is_none_or(|it| it.clock.is_some()));
        let (wanted, now, delay) = (self.config.cluster.retention.limits(), self.context.now(), self.delay);
        let own = self.context.own_delay();
        let watched = |next: AcceptedRetention| {
            let delay = match recorder {
                Recorder::Follower => next.delay,
                Recorder::Leader => next.delay.advance(own, now, next.removal_time(now)),
                Recorder::Operator => AcceptedDelay::at_once(own),
            };
            AcceptedRetention { clock: next.clock.filter(|_| is_watched), delay, ..next }
        };
        let Some(recorded) = self.cluster.catalogue().get::<AcceptedRetention>(AcceptedRetention::NAME)? else {
            // The limits of the older build are unknown, and the file may have been edited for the upgrade.
            let first = if is_upgraded {
                AcceptedRetention { delay: AcceptedDelay::at_once(own), ..AcceptedRetention::at_once(wanted) }
            } else {
                AcceptedRetention { is_inherited: true, ..AcceptedRetention::at_once(RetentionLimits::default()) }
            };
            let first = watched(first.advance(wanted, now, delay.max(first.delay.in_force)));
            let command = ClusterCommand::create_object(AcceptedRetention::NAME, &first);
            return Ok((recorder != Recorder::Follower || !is_upgraded).then_some(command));
        };
        let restart = |seen| recorded.value.hold_back(RetentionLimits::default(), self.in_steps(seen));
        let last = self.context.older_build_seen().map_or(recorded.value, restart);
        let next = watched(match recorder {
            Recorder::Leader => last.advance(wanted, now, delay),
            Recorder::Operator => last.advance(wanted, now, Duration::ZERO),
            Recorder::Follower => last.hold_back(wanted, self.restart_time()),
        });
        if let Some(jump) = next.pending_jump().filter(|_| last.pending_jump().is_none()) {
            let (seconds, wait_seconds) = (jump.skipped / 1_000_000_000, delay.as_secs());
            tracing::warn!(name: "clock_jumped", seconds, wait_seconds, "the cluster was down, or its clocks jumped; retention waits");
        }
        Ok((next != recorded.value).then(|| recorded.replace(&next)))
    }

    /// Returns the command, if any, that makes the size limit wait from now on, or that ends its wait.
    pub(crate) fn size_limit_change(&self, waits: bool) -> Result<Option<ClusterCommand>, UndecodableObject> {
        let Some(recorded) = self.cluster.catalogue().get::<AcceptedRetention>(AcceptedRetention::NAME)? else {
            return Ok(None);
        };
        let (last, wanted) = (recorded.value, self.config.cluster.retention.limits());
        let next = if waits {
            last.hold_back(RetentionLimits { bytes: None, ..wanted }, self.restart_time())
        } else {
            AcceptedRetention { in_force: RetentionLimits { bytes: wanted.bytes, ..last.in_force }, ..last }
        };
        Ok((next != last).then(|| recorded.replace(&next)))
    }

    /// Returns the commands that bring the records of the rules and the schedule up to date.
    pub(crate) fn changes(&self, recorder: Recorder) -> Result<Vec<ClusterCommand>, UndecodableObject> {
        match recorder {
            Recorder::Leader => self.records(false),
            _ if self.cluster.version() < ClusterVersion::RECOVERY => Ok(Vec::new()),
            Recorder::Follower => self.restarts(),
            Recorder::Operator if self.context.nodes_with_other_retention().is_some() => Ok(Vec::new()),
            Recorder::Operator => self.records(true),
        }
    }

    /// Returns the state of each rule's wait, for a cluster that is restored from this one or attaches its tier.
    pub(crate) fn waits(&self) -> Vec<RuleWait> {
        let rules = self.rules(|_| true);
        let replaced = self.replaced(&rules, |_| true);
        let inherited =
            |rule: &RetentionRule| (!self.is_settled(&hiding_name(rule))).then(|| self.inherited(rule, &replaced));
        rules.into_iter().map(|rule| RuleWait { inherited: inherited(&rule), rule }).collect()
    }

    pub(crate) fn continue_waits(&self, waits: &[RuleWait]) -> Vec<ClusterCommand> {
        continue_waits(self.cluster.catalogue(), waits, self.restart_time())
    }

    /// Restarts the wait of each recorded rule that this node lacks. It then inherits only what this node hides too.
    fn restarts(&self) -> Result<Vec<ClusterCommand>, UndecodableObject> {
        let rules = self.rules(|_| true);
        let own: BTreeSet<_> =
            rules.iter().map(hiding_name).chain(self.rules_that_free().map(|rule| freeing_name(&rule))).collect();
        let mut room = limits::CATALOGUE_BYTES_PER_KIND_MAX / 4;
        // Only the leader takes backups, so the schedules of the others do not matter.
        let records = self.cluster.catalogue().all::<RuleRecord>()?.into_iter();
        let restarted =
            records.filter(|old| !own.contains(&old.name) && !old.name.starts_with(SCHEDULE)).filter_map(|old| {
                let settled = self.settled_part(old.value.clone());
                let inherited = settled.iter().flat_map(|rule| rule.overlap(rules.iter()));
                let inherited = inherited.take(limits::RETENTION_INHERITED_MAX).collect();
                let new =
                    RuleRecord { since: old.value.since.max(self.restart_time()), inherited, ..old.value.clone() };
                Some(new.within(&mut room)).filter(|new| *new != old.value).map(|new| old.replace(&new))
            });
        Ok(restarted.collect())
    }

    /// Records the new settings and forgets those that are gone. `ends_wait` settles the rules that hide, and forgets no other record,
    /// because the leader may have other settings.
    fn records(&self, ends_wait: bool) -> Result<Vec<ClusterCommand>, UndecodableObject> {
        let now = self.context.now();
        let new = RuleRecord { since: now, ..RuleRecord::default() };
        let mut wanted: BTreeMap<_, _> =
            self.rules_that_free().map(|rule| (freeing_name(&rule), new.clone())).collect();
        if self.cluster.version() >= ClusterVersion::RECOVERY {
            let rules = self.rules(|_| true);
            let replaced = self.replaced(&rules, |_| true);
            let mut room = limits::CATALOGUE_BYTES_PER_KIND_MAX / 4;
            for rule in rules {
                let name = hiding_name(&rule);
                let waits = !ends_wait && !self.is_settled(&name);
                let (since, inherited) = if waits { (now, self.inherited(&rule, &replaced)) } else { (0, Vec::new()) };
                wanted.insert(name, RuleRecord { since, hides: Some(rule), inherited }.within(&mut room));
            }
            wanted.insert(self.schedule_name(), if self.is_schedule_settled() { RuleRecord::default() } else { new });
        }
        // A setting that a wrong clock has dated is recorded again.
        let latest = now.saturating_add(nanos(limits::STORED_TIME_AHEAD_MAX));
        let (mut changed, mut gone) = (Vec::new(), Vec::new());
        for old in self.cluster.catalogue().all::<RuleRecord>()? {
            let Some(mut new) = wanted.remove(&old.name) else {
                gone.extend((!ends_wait || old.value.hides.is_some()).then(|| old.remove()));
                continue;
            };
            if new.since != 0 && old.value.since <= latest {
                new.since = old.value.since;
            }
            changed.extend((new != old.value).then(|| old.replace(&new)));
        }
        // A rule is forgotten only after others have inherited from it.
        let created = wanted.iter().map(|(name, new)| ClusterCommand::create_object(name, new));
        Ok(created.chain(changed).chain(gone).collect())
    }
}

#[cfg(test)]
mod tests {
    use millpond_core::id::{NodeId, RaftIndex};

    use super::*;
    use crate::peers::links::tests::formed_cluster;

    #[test]
    fn a_rule_that_waited_in_a_backup_waits_again_before_it_erases() {
        let rule = RetentionRule { tenant: None, matchers: Vec::new(), age: Duration::ZERO };
        let (name, mut cluster) = (freeing_name(&rule), formed_cluster(&[NodeId(1)]));
        let mut index = (2..).map(RaftIndex);
        let upgrade = ClusterCommand::RaiseLevel { level: ClusterVersion::RECOVERY };
        for command in [upgrade, ClusterCommand::create_object(&name, &RuleRecord::default())] {
            cluster.apply(index.next().unwrap(), &command.encode()).unwrap();
        }
        for command in continue_waits(cluster.catalogue(), &[RuleWait { rule, inherited: Some(Vec::new()) }], 7) {
            cluster.apply(index.next().unwrap(), &command.encode()).unwrap();
        }
        assert_eq!(cluster.catalogue().get::<RuleRecord>(&name).unwrap().unwrap().value.since, 7);
    }
}
