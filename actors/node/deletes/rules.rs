//! Decides which retention settings have been in place long enough to take their full effect, and records the limits in force.
//!
//! The metadata leader records when it first saw each setting. A node acts on one only if that is long enough ago and its own settings
//! still have it, so a mistake that is corrected in time on either destroys nothing.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use millpond_core::cluster::{CatalogueValue, ClusterCommand, ClusterState};
use millpond_core::config::{Config, RetentionSettings};
use millpond_core::id::{ClusterVersion, Offset, RaftIndex};
use millpond_core::limits;
use millpond_core::query::ShardView;
use millpond_core::query::deletion::Deletion;
use millpond_core::retention::{AcceptedRetention, RetentionRule};
use millpond_core::storage::segment_list::ListEntry;
use millpond_core::time::nanos;
use serde::{Deserialize, Serialize};

use crate::context::NodeContext;
use crate::maintenance::StorageHandle;
use crate::metadata::catalogue::{CatalogueError, change_catalogue};

/// Starts the name of the backup schedule's record. It is written last and even without a schedule, so it shows that all are there.
const SCHEDULE: &str = "schedule-";

/// The record of a rule that frees, of a rule that hides, or of the backup schedule. Its name changes with the setting.
#[derive(Debug, Serialize, Deserialize)]
struct RuleRecord {
    /// When the setting was first seen, in nanoseconds since the Unix epoch, or 0 once it has settled for good.
    since: i64,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    hides: Option<RetentionRule>,
}

impl CatalogueValue for RuleRecord {
    const KIND: &'static str = "retention rule";
}

/// Identifies everything that the rules are derived from, so that they are compiled again only if it changes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct RuleInputs {
    applied: RaftIndex,
    settings: RetentionSettings,
}

impl RuleInputs {
    pub(crate) fn of(config: &Config, cluster: &ClusterState) -> Self {
        Self { applied: cluster.applied(), settings: config.cluster.retention.clone() }
    }
}

/// Returns this node's rules, and the limits of the tenants that `include` accepts.
pub(crate) fn all(config: &Config, cluster: &ClusterState, include: impl Fn(&str) -> bool) -> Vec<RetentionRule> {
    let of_tenants = cluster.access().tenants().iter().filter_map(|(tenant, limits)| {
        let age = Duration::from_secs(limits.retention_seconds.filter(|_| include(tenant))?);
        Some(RetentionRule { tenant: Some(tenant.clone()), matchers: Vec::new(), age })
    });
    config.cluster.retention.policy(1).rules.into_iter().chain(of_tenants).collect()
}

/// Returns the rules and tenant limits whose records this node's settings want freed, by the names of their records.
fn wanted(config: &Config, cluster: &ClusterState) -> BTreeMap<String, RetentionRule> {
    let rules = all(config, cluster, |_| true).into_iter().filter(|_| config.cluster.retention.free);
    rules.map(|rule| (format!("{:016x}", rule.fingerprint()), rule)).collect()
}

fn hiding_name(rule: &RetentionRule) -> String {
    format!("hides-{:016x}", rule.fingerprint())
}

fn schedule_name(config: &Config) -> String {
    let (every, keep) = config.cluster.backup.as_ref().map_or((0, 0), |it| (it.every.0.as_secs(), it.keep));
    format!("{SCHEDULE}{every}-{keep}")
}

/// Tells the settings that have been in place for `retention.free_after` from those that may be a mistake.
pub(crate) struct Settled<'a> {
    context: &'a NodeContext,
    cluster: &'a ClusterState,
    /// False in a new cluster, and until the upgrade. Such a cluster has no earlier settings to go by.
    is_recorded: bool,
    before: i64,
}

impl<'a> Settled<'a> {
    pub(crate) fn new(context: &'a NodeContext, cluster: &'a ClusterState) -> Self {
        let (now, delay) = (context.now(), context.config().cluster.retention.removal_delay());
        let before = context.state.time().without_jumps(now).saturating_sub(nanos(delay));
        Self {
            context,
            cluster,
            is_recorded: cluster.catalogue().list::<RuleRecord>(SCHEDULE).next().is_some(),
            before,
        }
    }

    fn has(&self, name: &str) -> bool {
        let record = self.cluster.catalogue().get::<RuleRecord>(name);
        !self.is_recorded || matches!(record, Ok(Some(record)) if record.value.since <= self.before)
    }

    pub(crate) fn has_schedule(&self) -> bool {
        self.has(&schedule_name(&self.context.config()))
    }

    /// Narrows each new rule to what the settled ones hide, including those that it has replaced.
    pub(crate) fn narrow(&self, rules: Vec<RetentionRule>) -> Vec<RetentionRule> {
        let (mut rules, new): (Vec<_>, Vec<_>) = rules.into_iter().partition(|rule| self.has(&hiding_name(rule)));
        if !new.is_empty() {
            let records = self.cluster.catalogue().all::<RuleRecord>().into_iter().flatten().map(|it| it.value);
            let settled = records.filter(|record| record.since <= self.before).filter_map(|record| record.hides);
            for replaced in settled.filter(|rule| !rules.contains(rule)).collect::<Vec<_>>() {
                rules.extend(new.iter().filter_map(|rule| rule.overlap(&replaced)));
            }
        }
        rules
    }

    /// Records the new settings and forgets those that are gone. `ends_wait` settles all but the rules that free.
    pub(crate) async fn record(&self, ends_wait: bool) -> Result<(), CatalogueError> {
        let (config, now) = (self.context.config(), self.context.now());
        let freeing =
            wanted(&config, self.cluster).into_keys().map(|name| (name, RuleRecord { since: now, hides: None }));
        let mut wanted: BTreeMap<_, _> = freeing.collect();
        let mut has_new_rule = false;
        if self.cluster.version() >= ClusterVersion::RECOVERY {
            let hiding = all(&config, self.cluster, |_| true).into_iter().map(|rule| (hiding_name(&rule), Some(rule)));
            for (name, hides) in hiding.chain([(schedule_name(&config), None)]) {
                let waits = !ends_wait && !self.has(&name);
                has_new_rule |= waits && hides.is_some();
                wanted.insert(name, RuleRecord { since: if waits { now } else { 0 }, hides });
            }
        }
        // A setting that a wrong clock has dated is recorded again.
        let latest = now.saturating_add(nanos(limits::STORED_TIME_AHEAD_MAX));
        let mut changes = Vec::new();
        for old in self.cluster.catalogue().all::<RuleRecord>()? {
            match wanted.remove(&old.name) {
                Some(new) if old.value.since > latest || new.since == 0 && old.value.since != 0 => {
                    changes.push(old.replace(&new))
                }
                // Consumers still go by a replaced rule.
                None if has_new_rule && old.value.hides.is_some() && self.has(&old.name) => {}
                None => changes.push(old.remove()),
                Some(_) => {}
            }
        }
        for command in wanted.iter().map(|(name, new)| ClusterCommand::create_object(name, new)).chain(changes) {
            change_catalogue(self.context, command).await?;
        }
        Ok(())
    }
}

impl StorageHandle {
    /// Moves the cluster's retention limits towards this node's settings, and records its time. Stricter limits and jumps of the time
    /// come into force after `delay`.
    pub async fn accept_retention(&self, cluster: &ClusterState, delay: Duration) -> Result<(), CatalogueError> {
        if cluster.version() < ClusterVersion::RECOVERY {
            return Ok(());
        }
        let wanted = self.context.config().cluster.retention.limits();
        let recorded = cluster.catalogue().get::<AcceptedRetention>(AcceptedRetention::NAME)?;
        // Without a record, the cluster is new, or these limits were in force before its upgrade.
        let last = recorded.as_ref().map_or(AcceptedRetention::at_once(wanted), |recorded| recorded.value);
        let next = last.advance(wanted, self.now(), delay);
        let command = match recorded {
            None => ClusterCommand::create_object(AcceptedRetention::NAME, &next),
            Some(_) if next == last => return Ok(()),
            Some(recorded) => recorded.replace(&next),
        };
        if let Some(jump) = next.pending_jump().filter(|_| last.pending_jump().is_none()) {
            let (seconds, wait_seconds) = (jump.skipped / 1_000_000_000, delay.as_secs());
            tracing::warn!(name: "clock_jumped", seconds, wait_seconds, "the cluster was down, or its clocks jumped; retention waits");
        }
        change_catalogue(&self.context, command).await
    }
}

/// A rule that erases records.
#[derive(Debug)]
pub(super) struct FreeingRule {
    pub(super) rule: RetentionRule,
    pub(super) fingerprint: u64,
    /// When its wait ends, or `None` for `retention.age`.
    from: Option<i64>,
    pub(crate) deletion: Arc<Deletion>,
}

impl FreeingRule {
    fn new(rule: RetentionRule, from: Option<i64>) -> Option<Self> {
        Some(Self { deletion: Arc::new(Deletion::of_rule(&rule).ok()?), fingerprint: rule.fingerprint(), from, rule })
    }

    /// Returns the offset from which the rule erases a shard's expired entries, if it does.
    ///
    /// `retention.age` drops segments only from the start of a shard. So it erases those behind one that will stay for long, such as one
    /// that a wrong clock has dated.
    pub(super) fn start(&self, view: &ShardView, now: i64) -> Option<Offset> {
        if let Some(from) = self.from {
            return (from <= now).then_some(Offset(0));
        }
        let soon = self.rule.cutoff(now).saturating_add(nanos(self.rule.age / limits::RETAINED_SEGMENTS_MIN));
        let mut retained = view.segments.iter().map(ListEntry::meta).filter(|meta| meta.to >= view.first);
        retained.find(|meta| meta.max_timestamp > soon).map(|meta| meta.from)
    }
}

/// Returns the rules that are both wanted and recorded, and the age that is in force.
pub(super) fn freeing(config: &Config, cluster: &ClusterState) -> Vec<FreeingRule> {
    let (settings, catalogue) = (&config.cluster.retention, cluster.catalogue());
    let compile = |(name, rule): (String, RetentionRule)| {
        let since = catalogue.get::<RuleRecord>(&name).ok()??.value.since;
        FreeingRule::new(rule, Some(since.saturating_add(nanos(settings.removal_delay()))))
    };
    let accepted = catalogue.get::<AcceptedRetention>(AcceptedRetention::NAME).ok().flatten();
    let age = accepted.and_then(|accepted| accepted.value.in_force.loosest(settings.limits()).age);
    let by_age = age.and_then(|age| FreeingRule::new(RetentionRule { tenant: None, matchers: Vec::new(), age }, None));
    wanted(config, cluster).into_iter().filter_map(compile).chain(by_age).collect()
}
