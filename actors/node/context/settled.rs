//! Tells the rules and the backup schedule that have been in place for `retention.free_after` from those that may be a mistake.
//!
//! The metadata leader records when it first saw each setting. A node goes by one only if that is long enough ago and its own settings
//! still have it, so a mistake that is corrected in time on either loses nothing.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use millpond_core::cluster::{CatalogueValue, ClusterCommand, ClusterState, UndecodableObject};
use millpond_core::config::Config;
use millpond_core::id::ClusterVersion;
use millpond_core::limits;
use millpond_core::retention::RetentionRule;
use millpond_core::time::nanos;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

use super::NodeContext;

/// Starts the name of the schedule's record. It is written last and even without a schedule, so it shows that all are there.
const SCHEDULE: &str = "schedule-";

/// The record of a rule that frees, of a rule that hides, or of the backup schedule. Its name changes with the setting.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
struct RuleRecord {
    /// When the setting was first seen, in nanoseconds since the Unix epoch, or 0 once it has settled for good.
    since: i64,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    hides: Option<RetentionRule>,
    /// When a settled rule was removed. That may be a mistake too, so it does not wait again if it returns in time.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    removed: Option<i64>,
}

impl CatalogueValue for RuleRecord {
    const KIND: &'static str = "retention rule";
}

fn freeing_name(rule: &RetentionRule) -> String {
    format!("{:016x}", rule.fingerprint())
}

fn hiding_name(rule: &RetentionRule) -> String {
    format!("hides-{}", freeing_name(rule))
}

/// This node's settings, and the cluster's records of them.
pub(crate) struct Settings<'a> {
    context: &'a NodeContext,
    config: Arc<Config>,
    cluster: Arc<ClusterState>,
}

impl NodeContext {
    pub(crate) fn settings(&self) -> Settings<'_> {
        Settings { context: self, config: self.config(), cluster: self.state.cluster().borrow().clone() }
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
        self.rules_that_free().filter_map(|rule| {
            let since = self.cluster.catalogue().get::<RuleRecord>(&freeing_name(&rule)).ok()??.value.since;
            Some((rule, since.saturating_add(self.delay())))
        })
    }

    fn delay(&self) -> i64 {
        nanos(self.config.cluster.retention.removal_delay())
    }

    fn has_waited(&self, since: i64) -> bool {
        let now = || self.context.state.time().without_jumps(self.context.now());
        since == 0 || since.saturating_add(self.delay()) <= now()
    }

    /// A new cluster has no earlier settings to go by, and neither has one whose upgrade is unfinished.
    fn is_settled(&self, name: &str) -> bool {
        let catalogue = self.cluster.catalogue();
        matches!(catalogue.get::<RuleRecord>(name), Ok(Some(record)) if self.has_waited(record.value.since))
            || catalogue.list::<RuleRecord>(SCHEDULE).next().is_none()
    }

    fn schedule_name(&self) -> String {
        let schedule = self.config.cluster.backup.as_ref();
        let text = schedule.map(|it| format!("{} {} {}", it.every.0.as_secs(), it.keep, it.url)).unwrap_or_default();
        format!("{SCHEDULE}{:016x}", xxh3_64(text.as_bytes()))
    }

    pub(crate) fn is_schedule_settled(&self) -> bool {
        self.is_settled(&self.schedule_name())
    }

    /// Like [`Self::rules`], but narrows each new rule to what it hides together with the settled ones that it may replace: those
    /// that were removed at most one wait before it came.
    pub(crate) fn settled_rules(&self, include: impl Fn(&str) -> bool) -> Vec<RetentionRule> {
        let (mut rules, new): (Vec<_>, Vec<_>) =
            self.rules(&include).into_iter().partition(|rule| self.is_settled(&hiding_name(rule)));
        if new.is_empty() {
            return rules;
        }
        let catalogue = self.cluster.catalogue();
        let records = catalogue.all::<RuleRecord>().into_iter().flatten().map(|record| record.value);
        let settled = records.filter(|it| self.has_waited(it.since)).filter_map(|it| Some((it.hides?, it.removed)));
        let removed: Vec<_> =
            settled.filter(|(old, _)| old.tenant.as_deref().is_none_or(&include) && !rules.contains(old)).collect();
        for rule in new {
            let record = catalogue.get::<RuleRecord>(&hiding_name(&rule)).ok().flatten();
            let earliest = record.map_or(self.context.now(), |it| it.value.since).saturating_sub(self.delay());
            let replaced = removed.iter().filter(|(_, at)| at.is_none_or(|at| at > earliest)).map(|(old, _)| old);
            // Usually only the age has changed. That rule covers those of a greater age, so 64 rules need not become 4,096.
            let is_same = |old: &&RetentionRule| (&old.tenant, &old.matchers) == (&rule.tenant, &rule.matchers);
            let same = replaced.clone().filter(is_same).min_by_key(|old| old.age);
            let stricter = replaced.filter(|old| same.is_none_or(|same| old.age.max(rule.age) < same.age));
            rules.extend(stricter.chain(same).filter_map(|old| rule.overlap(old)));
        }
        rules
    }

    /// Returns the commands that record the new settings and forget those that are gone. With `ends_wait`, they settle the rules
    /// that hide and their removal, but forget nothing, because the leader may have other settings.
    pub(crate) fn changes(&self, ends_wait: bool) -> Result<Vec<ClusterCommand>, UndecodableObject> {
        let now = self.context.now();
        let new = RuleRecord { since: now, ..RuleRecord::default() };
        let mut wanted: BTreeMap<_, _> =
            self.rules_that_free().map(|rule| (freeing_name(&rule), new.clone())).collect();
        if self.cluster.version() >= ClusterVersion::RECOVERY {
            let hiding = self.rules(|_| true).into_iter().map(|rule| (hiding_name(&rule), Some(rule)));
            for (name, hides) in hiding.chain([(self.schedule_name(), None)]) {
                let since = if ends_wait && hides.is_some() || self.is_settled(&name) { 0 } else { now };
                wanted.insert(name, RuleRecord { since, hides, removed: None });
            }
        }
        // A setting that a wrong clock has dated is recorded again.
        let latest = now.saturating_add(nanos(limits::STORED_TIME_AHEAD_MAX));
        let mut changes = Vec::new();
        for old in self.cluster.catalogue().all::<RuleRecord>()? {
            let RuleRecord { since, ref hides, removed } = old.value;
            let next = match wanted.remove(&old.name) {
                Some(new) if new.since == 0 || since > latest => Some(new),
                Some(_) => continue,
                None if hides.is_none() || !self.has_waited(since) => ends_wait.then(|| old.value.clone()),
                None if ends_wait => Some(RuleRecord { removed: Some(0), ..old.value.clone() }),
                // A rule that came at the end of this one's wait needs it for another.
                None if removed.is_some_and(|at| self.has_waited(at.saturating_add(self.delay()))) => None,
                None => {
                    Some(RuleRecord { removed: removed.filter(|at| *at <= latest).or(Some(now)), ..old.value.clone() })
                }
            };
            if next.as_ref() != Some(&old.value) {
                changes.push(next.map_or_else(|| old.remove(), |next| old.replace(&next)));
            }
        }
        Ok(wanted.iter().map(|(name, new)| ClusterCommand::create_object(name, new)).chain(changes).collect())
    }
}
