//! Decides which retention rules erase records instead of only hiding them, and records the retention limits in force.
//!
//! The metadata leader records when it first saw each rule. A node erases by a rule only if that is long enough ago and its own settings
//! still have the rule, so a mistake that is corrected in time on either destroys nothing.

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

use crate::maintenance::StorageHandle;
use crate::metadata::catalogue::{CatalogueError, change_catalogue};

/// The record of a rule, whose name is the rule's fingerprint.
#[derive(Debug, Serialize, Deserialize)]
struct RuleRecord {
    /// When the rule was first seen, in nanoseconds since the Unix epoch.
    since: i64,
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

/// Returns the rules and tenant limits whose records this node's settings want freed, by the names of their records.
fn wanted(config: &Config, cluster: &ClusterState) -> BTreeMap<String, RetentionRule> {
    let settings = &config.cluster.retention;
    if !settings.free {
        return BTreeMap::new();
    }
    let of_tenants = cluster.access().tenants().iter().filter_map(|(tenant, limits)| {
        let age = Duration::from_secs(limits.retention_seconds?);
        Some(RetentionRule { tenant: Some(tenant.clone()), matchers: Vec::new(), age })
    });
    let rules = settings.policy(config.cluster.shards).rules.into_iter().chain(of_tenants);
    rules.map(|rule| (format!("{:016x}", rule.fingerprint()), rule)).collect()
}

/// Returns the commands that record the new rules and forget those that are gone.
pub(crate) fn changes(
    config: &Config,
    cluster: &ClusterState,
    now: i64,
) -> Result<Vec<ClusterCommand>, CatalogueError> {
    let mut new = wanted(config, cluster);
    let recorded = cluster.catalogue().all::<RuleRecord>()?;
    // A rule that a wrong clock has dated is recorded again.
    let latest = now.saturating_add(nanos(limits::STORED_TIME_AHEAD_MAX));
    let outdated = recorded.iter().filter(|record| record.value.since > latest || new.remove(&record.name).is_none());
    let mut commands: Vec<_> = outdated.map(|record| record.remove()).collect();
    commands.extend(new.keys().map(|name| ClusterCommand::create_object(name, &RuleRecord { since: now })));
    Ok(commands)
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
