//! Decides which retention limits may drop segments now, and describes what stricter settings will drop later.

use millpond_api::config::{ConfigProblem, ProblemEffect, ProblemSubject};
use millpond_core::config::{ByteSize, ConfigDuration, RetentionSettings};
use millpond_core::id::{ClusterVersion, ShardId};
use millpond_core::limits;
use millpond_core::retention::{AcceptedRetention, HiddenRecordsFilter, RetentionLimits};
use millpond_core::storage::segment_list::ListEntry;
use millpond_core::time::to_rfc3339;
use tokio::sync::oneshot;
use tokio::time::timeout;

use super::NodeContext;
use crate::context::messages::ReplicaMessage;
use crate::context::state::LocalReplicaPhase;

impl NodeContext {
    fn accepted_retention(&self) -> Option<AcceptedRetention> {
        Some(self.state.cluster().borrow().catalogue().get(AcceptedRetention::NAME).ok()??.value)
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
            metadata.is_some_and(|it| it.phase == LocalReplicaPhase::Serving && it.applied >= it.committed)
                && self.state.cluster().version() < ClusterVersion::RECOVERY
        };
        match self.accepted_retention() {
            Some(accepted) => accepted.in_force.loosest(wanted),
            None if keeps_no_record() => wanted,
            None => RetentionLimits::default(),
        }
    }

    /// Returns this node's settings without the limits that are still waiting, which may be a mistake.
    pub fn settled_retention(&self) -> RetentionSettings {
        let settings = self.config().cluster.retention.clone();
        let Some(accepted) = self.accepted_retention() else { return settings };
        let RetentionLimits { age, bytes } = accepted.in_force.loosest(settings.limits());
        RetentionSettings { age: age.map(ConfigDuration), bytes: bytes.map(ByteSize), ..settings }
    }

    /// Returns this node's settings with the stricter limits that are in force, because other nodes' settings have them.
    pub fn strictest_retention(&self) -> RetentionSettings {
        let settings = self.config().cluster.retention.clone();
        let in_force = self.accepted_retention().map(|accepted| accepted.in_force).unwrap_or_default();
        let age = settings.limits().age.into_iter().chain(in_force.age).min().map(ConfigDuration);
        let bytes = settings.limits().bytes.into_iter().chain(in_force.bytes).min().map(ByteSize);
        RetentionSettings { age, bytes, ..settings }
    }

    /// Hides the records that a shorter age will drop, so that a mistake shows while it can be undone.
    pub fn hidden_by_pending_retention(&self, now: i64) -> Option<HiddenRecordsFilter> {
        let settings = &self.config().cluster.retention;
        let (before, wanted) = (settings.oldest(now)?, settings.limits());
        let is_pending = self.accepted_retention()?.in_force.loosest(wanted).age != wanted.age;
        is_pending.then_some(HiddenRecordsFilter { tenant: None, matchers: Vec::new(), before })
    }

    /// Says how much of this node's shards its settings will drop once they are in force, if anything.
    pub async fn pending_retention_warning(&self) -> Option<ConfigProblem> {
        let (settings, accepted) = (self.config().cluster.retention.clone(), self.accepted_retention()?);
        let wanted = Some(settings.limits()).filter(|wanted| accepted.in_force.loosest(*wanted) != *wanted)?;
        let (policy, now) = (wanted.policy(self.state.shards().count()), self.now());
        let (mut expired, mut all) = (0, 0);
        for replica in (0..self.state.shards().count()).filter_map(|shard| self.state.shards().replica(ShardId(shard)))
        {
            let (reply, view) = oneshot::channel();
            drop(replica.cast(ReplicaMessage::Read { linearizable: false, reply: reply.into() }));
            let Ok(Ok(Ok(view))) = timeout(limits::UNAVAILABLE_AFTER, view).await else { continue };
            let segments = view.segments.iter().map(ListEntry::meta).filter(|meta| meta.to >= view.first);
            let first = policy.first_to_keep(segments.clone(), u64::try_from(now / 1_000_000).unwrap_or(0));
            for meta in segments {
                all += meta.summary().rows;
                expired += if Some(meta.to) < first { meta.summary().rows } else { 0 };
            }
        }
        let delay = i64::try_from(settings.removal_delay().as_nanos()).unwrap_or(i64::MAX);
        let at = to_rfc3339(accepted.pending_since(wanted).unwrap_or(now).saturating_add(delay));
        (expired > 0).then(|| ConfigProblem {
            effect: ProblemEffect::Warning,
            subject: ProblemSubject::Settings,
            problem: format!(
                "the stricter retention removes {expired} of the {all} sealed records in this node's shards at {at:.0}, or \
                 sooner if full disks stop writes"
            ),
            action: "To keep them, undo the change before then. To remove them now, run `millpond store expire`."
                .to_owned(),
        })
    }
}
