//! Compiles the retention rules that erase records instead of only hiding them.

use std::sync::Arc;

use millpond_core::cluster::ClusterState;
use millpond_core::config::{Config, RetentionSettings};
use millpond_core::id::{ClusterVersion, Offset, RaftIndex};
use millpond_core::limits;
use millpond_core::query::ShardView;
use millpond_core::query::deletion::Deletion;
use millpond_core::retention::RetentionRule;
use millpond_core::storage::segment_list::ListEntry;
use millpond_core::time::nanos;

use crate::maintenance::StorageHandle;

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

impl StorageHandle {
    /// Returns the rules that are both wanted and recorded, and the age that is in force.
    pub(super) fn freeing_rules(&self) -> Vec<FreeingRule> {
        let is_upgraded = self.context.state.cluster().version() >= ClusterVersion::RECOVERY;
        let age = self.context.retention_in_force().age.filter(|_| is_upgraded);
        let by_age = age.map(|age| (RetentionRule { tenant: None, matchers: Vec::new(), age }, None));
        let settings = self.context.settings();
        let rules = settings.freeing().map(|(rule, from)| (rule, Some(from))).chain(by_age);
        rules.filter_map(|(rule, from)| FreeingRule::new(rule, from)).collect()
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
