//! The settings of a replica, which follow the node's configuration.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use millpond_core::compaction::CompactionPolicy;
use millpond_core::config::Config;
use millpond_core::id::{Offset, ShardId};
use millpond_core::kafka::groups::GroupOffsets;
use millpond_core::limits;
use millpond_core::retention::{RetentionLimits, RetentionPolicy};

use super::{compaction_policy, head_limits};
use crate::context::NodeContext;
use crate::context::state::heads::HeadLimits;

pub struct ReplicaSettings {
    /// The node's head memory limits.
    pub head_limits: HeadLimits,
    /// A head older than this is sealed regardless of its size.
    pub head_age_max: Duration,
    /// The retention policy. Its size limit applies to the shard's whole family.
    pub retention: Arc<RetentionPolicy>,
    /// The node's settings, which may be stricter than the limits in force.
    pub wanted_retention: RetentionPolicy,
    /// The limits that are wanted, and those in force.
    limits: (RetentionLimits, RetentionLimits),
    pub compaction: CompactionPolicy,
    /// The configuration that the settings were derived from.
    config: Arc<Config>,
    context: NodeContext,
}

impl ReplicaSettings {
    pub fn new(context: &NodeContext) -> Self {
        let (config, shards) = (context.config(), context.state.shards().initial_count());
        let (wanted, in_force) = context.retention_limits();
        Self {
            head_limits: head_limits(context),
            head_age_max: config.node.limits.head_age_max.0,
            retention: Arc::new(in_force.policy(shards)),
            wanted_retention: wanted.policy(shards),
            limits: (wanted, in_force),
            compaction: compaction_policy(context),
            config,
            context: context.clone(),
        }
    }

    pub fn removal_time(&self) -> i64 {
        self.context.removal_time()
    }

    /// Returns how long a consumer group may need to move past these records, if one may be among them.
    pub fn wait_for_groups(&self, shard: ShardId, records: Range<Offset>) -> Option<Duration> {
        let state = &self.context.state;
        let has_groups = || state.cluster().current().catalogue().list::<GroupOffsets>("").next().is_some();
        let wait = 2 * self.config.cluster.retention.limits().group_search_pause() + limits::GROUP_RETENTION_MARGIN;
        state.shards().has_group_among(shard, records).unwrap_or_else(has_groups).then_some(wait)
    }

    /// Adopts a reloaded configuration or other retention limits. Returns false if nothing has changed.
    pub fn refresh(&mut self) -> bool {
        let is_outdated =
            !Arc::ptr_eq(&self.config, &self.context.config()) || self.limits != self.context.retention_limits();
        if is_outdated {
            *self = Self::new(&self.context);
        }
        is_outdated
    }
}
