//! Decides which retention rules erase records instead of only hiding them, and records the retention limits in force.
//!
//! The metadata leader records when it first saw each rule. A node erases by a rule only if that is long enough ago and its own settings
//! still have the rule, so a mistake that is corrected in time on either destroys nothing.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use millpond_core::cluster::{CatalogueValue, ClusterCommand, ClusterState};
use millpond_core::config::{Config, RetentionSettings};
use millpond_core::id::{ClusterVersion, RaftIndex};
use millpond_core::query::deletion::Deletion;
use millpond_core::retention::{AcceptedRetention, RetentionRule};
use serde::{Deserialize, Serialize};

use crate::maintenance::{StorageHandle, nanoseconds};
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
    let mut commands: Vec<_> =
        recorded.iter().filter(|record| new.remove(&record.name).is_none()).map(|record| record.remove()).collect();
    commands.extend(new.keys().map(|name| ClusterCommand::create_object(name, &RuleRecord { since: now })));
    Ok(commands)
}

impl StorageHandle {
    /// Moves the cluster's retention limits towards this node's settings. Stricter ones come into force after `delay`.
    pub async fn accept_retention(&self, cluster: &ClusterState, delay: Duration) -> Result<(), CatalogueError> {
        if cluster.version() < ClusterVersion::RECOVERY {
            return Ok(());
        }
        let wanted = self.context.config().cluster.retention.limits();
        let recorded = cluster.catalogue().get::<AcceptedRetention>(AcceptedRetention::NAME);
        let command = match recorded? {
            // The cluster is new, or these limits were in force before its upgrade.
            None => ClusterCommand::create_object(AcceptedRetention::NAME, &AcceptedRetention::at_once(wanted)),
            Some(recorded) => match recorded.value.advance(wanted, self.now(), delay) {
                next if next == recorded.value => return Ok(()),
                next => recorded.replace(&next),
            },
        };
        change_catalogue(&self.context, command).await
    }
}

/// A rule that erases records from some time on.
#[derive(Debug)]
pub(super) struct FreeingRule {
    pub(super) rule: RetentionRule,
    pub(super) fingerprint: u64,
    pub(crate) from: i64,
    pub(crate) deletion: Arc<Deletion>,
}

/// Returns the rules that are both wanted and recorded.
pub(super) fn freeing(config: &Config, cluster: &ClusterState) -> Vec<FreeingRule> {
    let delay = nanoseconds(config.cluster.retention.removal_delay());
    let compile = |(name, rule): (String, RetentionRule)| {
        let from = cluster.catalogue().get::<RuleRecord>(&name).ok()??.value.since.saturating_add(delay);
        Some(FreeingRule {
            deletion: Arc::new(Deletion::of_rule(&rule).ok()?),
            fingerprint: rule.fingerprint(),
            from,
            rule,
        })
    };
    wanted(config, cluster).into_iter().filter_map(compile).collect()
}
