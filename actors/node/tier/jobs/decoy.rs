//! Keeps a [`Decoy`] beside the bundles that 0.2.0 has uploaded, and removes those of other clusters.

use bytes::Bytes;
use millpond_core::cluster::{ClusterCommand, Decoy, SweepFacts, UnaccountedObjects, Versioned};
use millpond_core::id::{ClusterId, ShardId, Term};
use millpond_core::limits::TIER_OWNER_INTERVAL;
use millpond_core::storage::tier::shard_prefix;
use tokio::time::Instant;

use crate::backup::claims::check_name;
use crate::maintenance::job::{JobError, Worker};
use crate::metadata::catalogue::change_catalogue;
use crate::store_ownership::check::{TierUse, UpgradeStage};

const TEXT: &[u8] = b"Millpond uses this directory to notice another cluster in its tier. Keep it with the data.\n";

/// What a shard's decoy means for a sweep.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Verdict {
    pub(super) has_original: bool,
    /// Whether it could not be stored, so that the sweep is due again soon.
    pub(super) is_missing: bool,
    /// Until when retention must leave the inherited bundles.
    pub(super) held_until: Option<Instant>,
}

/// A shard's decoy at the start of a sweep.
pub(super) struct ShardDecoy<'a> {
    worker: &'a Worker,
    directory: ClusterId,
    shard: ShardId,
    record: Option<Versioned<Decoy>>,
    pub(super) stage: UpgradeStage,
}

impl<'a> ShardDecoy<'a> {
    pub(super) async fn read(
        worker: &'a Worker,
        directory: ClusterId,
        shard: ShardId,
        facts: &SweepFacts,
    ) -> Result<Self, JobError> {
        let context = worker.context();
        // With an outdated record, the cluster's own decoy would pass for another's.
        if facts.may_have_original {
            context.current_cluster().await.map_err(JobError::waiting)?;
        }
        let record =
            Decoy::of(context.state.cluster().current().catalogue(), directory, shard).map_err(JobError::failed)?;
        Ok(Self { worker, directory, shard, record, stage: UpgradeStage::of(context) })
    }

    /// Judges the decoys' `names`, which were listed in `term`. Then renews this cluster's if that is due, and removes the others.
    pub(super) async fn watch(&self, term: Term, names: &[String], facts: &SweepFacts) -> Result<Verdict, JobError> {
        let (context, recorded) = (self.worker.context(), self.record.as_ref().map(|it| it.value));
        if self.worker.leader_view(self.shard).await?.0.term != term {
            return Err(JobError::waiting("its leader is changing"));
        }
        self.worker.own_tier(TierUse::Decoy).await?;
        let may_write = check_name(context, |_| false).await.is_ok();
        let mut decoy = recorded.unwrap_or_else(|| Decoy::unstored(context.now()));
        let has_original = facts.has_original || decoy.shows_other(names, term);
        let mut verdict = Verdict { has_original, ..Verdict::default() };
        let mut unwanted: Vec<_> = names.iter().filter(|name| Decoy::is_foreign(recorded, name)).cloned().collect();
        if !has_original && self.stage != UpgradeStage::Mixed {
            // Until the upgrade is finished, any later term may have a leader that was rolled back to 0.2.0.
            let through = if self.stage == UpgradeStage::Finished { Term(u64::MAX) } else { term };
            let upgrade = context.upgrade_status();
            let old = decoy
                .count_sweep(names, upgrade.blocking_nodes.is_empty())
                .after_start(facts.now, context.state.uptime());
            match old.successor(names, through, context.env.random.next_u64(), context.now()) {
                Some(next) if may_write && self.store(&next).await => {
                    unwanted.extend(decoy.objects().into_iter().rev().filter(|name| names.contains(name)));
                    decoy = next;
                }
                unstored => verdict.is_missing = unstored.is_some(),
            }
            if Some(decoy) != recorded {
                let create =
                    || ClusterCommand::create_object(&UnaccountedObjects::name(self.directory, self.shard), &decoy);
                let command = self.record.as_ref().map_or_else(create, |old| old.replace(&decoy));
                change_catalogue(context, command).await.map_err(JobError::waiting)?;
            }
            let left = decoy.time_left(context.env.knobs.decoy_wait, context.now());
            // Without a decoy, the time that has passed proves nothing.
            let retry = verdict.is_missing.then_some(TIER_OWNER_INTERVAL);
            verdict.held_until = left.or(retry).map(|left| Instant::now() + left);
        }
        if may_write {
            self.delete(&unwanted).await?;
        }
        Ok(verdict)
    }

    /// Returns false after a failure, because a full store must not fail the sweep that would make room.
    async fn store(&self, decoy: &Decoy) -> bool {
        let tier = &self.worker.context().tier;
        let write = async {
            for name in decoy.objects() {
                let object = format!("{}/{}/{name}", self.directory, shard_prefix(self.shard));
                // A new key ring would lock an original out.
                tier.store().await?.put_without_enabling_encryption(object, Bytes::from_static(TEXT)).await?;
            }
            Ok(())
        };
        tier.in_time(write)
            .await
            .inspect_err(|error| tracing::warn!(%error, "cannot store a decoy in the tier"))
            .is_ok()
    }

    async fn delete(&self, names: &[String]) -> Result<(), JobError> {
        for name in names {
            self.worker.context().tier.delete(self.shard, name).await?;
        }
        Ok(())
    }

    /// Removes the record and all decoys, once nothing that an original could need is left.
    pub(super) async fn retire(&self, names: &[String]) -> Result<(), JobError> {
        if let Some(record) = &self.record {
            change_catalogue(self.worker.context(), record.remove()).await.map_err(JobError::waiting)?;
        }
        self.delete(names).await
    }
}
