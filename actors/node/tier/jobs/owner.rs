//! The checks that precede every change to the tier.

use futures_util::future::join;
use millpond_core::backup::RestoreProgress;
use millpond_core::cluster::NotOwned;
use millpond_core::id::{ClusterId, ShardId};
use millpond_core::limits;
use millpond_core::storage::tier;
use tokio::time::Instant;

use super::sweep::tier_of;
use crate::backup::rollback::check_new_key_ring;
use crate::maintenance::StorageHandle;
use crate::maintenance::job::{JobError, Worker};
use crate::store_ownership::check::{Ownership, OwnershipError, TierUse, check_adopted, marked_tiers};

/// How many of each shard's bundles are looked for in a store without markers.
const BUNDLES_EXPECTED: usize = 3;

impl StorageHandle {
    /// Returns the cluster's directory in the tier, unless the settings alone forbid changing it.
    pub(crate) fn writable_directory(&self) -> Result<ClusterId, JobError> {
        let tier = &self.context.tier;
        if let Some(other) = tier.ignored_url() {
            let url = tier.url().unwrap_or_default();
            return Err(JobError::failed(format!(
                "nothing is changed in the tier while the cluster file names {other}. If you copied the objects there, run `millpond \
                 store move {url} {other}`. In a copy of the cluster, run `millpond store detach {url}`. Otherwise set `tier.url` back"
            )));
        }
        let directory = tier.directory().ok_or_else(|| JobError::waiting("the cluster has not formed"))?;
        check_adopted(&self.context).map_err(JobError::failed)?;
        Ok(directory.id)
    }

    /// Fails unless this cluster owns the tier. It is claimed only once its URL is recorded, so that a wrong one can be corrected until then.
    pub(crate) async fn own_tier(&self, usage: TierUse) -> Result<(), JobError> {
        if usage != TierUse::Decoy
            && let Err(why) = check_new_key_ring(&self.context, None).await
        {
            // An outage, a lost ring or an empty mount point has a better error.
            return self.check_claim(TierUse::Decoy).await.and(Err(JobError::failed(why)));
        }
        self.check_claim(usage).await
    }

    async fn check_claim(&self, usage: TierUse) -> Result<(), JobError> {
        let (context, tier) = (&self.context, &self.context.tier);
        let directory = self.writable_directory()?;
        let ownership = Ownership::of_tier(context);
        let attempt = async {
            if ownership.is_unclaimed() && self.has_lost_every_object().await? {
                return Err(ownership.refusal(NotOwned::Unmarked));
            }
            if ownership.is_unclaimed() && self.lacks_restored_tier().await? {
                return Err(ownership.refusal(NotOwned::LacksOrigin));
            }
            let claims = tier.recorded_url().is_some() && (usage == TierUse::Change || ownership.lacks_marker());
            let store = tier.store().await?;
            let check_keys = Box::pin(async {
                ownership.check_encryption(&*store).await?;
                ownership.check_key_ring(&*store, self.shard_dirs(directory)).await
            });
            if !claims || usage == TierUse::Decoy {
                let (keys, markers) = join(check_keys, ownership.check(&*store)).await;
                return keys.and(markers);
            }
            ownership.claim_if(&*store, check_keys).await?;
            if ownership.is_supported() {
                let epoch = ownership.epoch();
                self.progress.lock().first_claims.entry(epoch).or_insert_with(Instant::now);
            }
            Ok(())
        };
        let (began, outcome) = (Instant::now(), tier.unless_silent(limits::TIER_REQUEST_DEADLINE, attempt).await?);
        if outcome.is_ok() && began.elapsed() >= limits::TIER_OWNER_SLOW {
            let seconds = began.elapsed().as_secs();
            tracing::warn!(
                seconds,
                "checking the tier's owner was slow, which delays uploads; check the speed of the store's listings"
            );
        }
        outcome.map_err(|error| match error {
            OwnershipError::Store(error) => {
                tier.note_failure(&error);
                JobError::Store(error)
            }
            OwnershipError::Catalogue(_) | OwnershipError::Unreachable(_) => JobError::waiting(error),
            OwnershipError::NotOwned { .. }
            | OwnershipError::Plaintext { .. }
            | OwnershipError::ForeignBundles { .. }
            | OwnershipError::OtherTier { .. }
            | OwnershipError::Renamed { .. }
            | OwnershipError::Unconfirmed { .. }
            | OwnershipError::Undecodable(_) => JobError::failed(error),
        })
    }

    /// Recognizes an empty mount point in place of the tier that a restored backup's cluster has used.
    async fn lacks_restored_tier(&self) -> Result<bool, OwnershipError> {
        let (tier, cluster) = (&self.context.tier, self.context.state.cluster().current());
        let url = tier.url().unwrap_or_default();
        for restore in cluster.catalogue().all::<RestoreProgress>()? {
            let history = restore.value.origin.and_then(|origin| origin.history).unwrap_or_default();
            if history.used_share(&url) {
                let marked = marked_tiers(&*tier.store().await?).await?;
                return Ok(!marked.iter().any(|id| history.tiers.iter().any(|old| old.ends_with(&id.to_string()))));
            }
        }
        Ok(false)
    }

    pub(crate) fn shard_dirs(&self, directory: ClusterId) -> Vec<String> {
        let shards = (0..self.context.state.shards().count()).map(ShardId);
        shards.map(|shard| format!("{directory}/{}", tier::shard_prefix(shard))).collect()
    }

    /// Recognizes an empty mount point in place of a tier from before cluster version 11, which has no marker. A recovered
    /// cluster has no objects until a repair has copied them, but its predecessor has.
    pub(crate) async fn has_lost_every_object(&self) -> Result<bool, OwnershipError> {
        let mut tiered = self.context.state.shards().statuses();
        tiered.retain(|status| status.tiered_segments > 0);
        for status in &tiered {
            if !self.context.tier.list(status.shard).await?.is_empty() {
                return Ok(false);
            }
        }
        let predecessors = self.predecessor_directories()?;
        for directory in predecessors.iter().filter(|_| !tiered.is_empty()) {
            if self.context.tier.store().await?.has_any(directory.to_string()).await? {
                return Ok(false);
            }
        }
        Ok(!tiered.is_empty())
    }
}

impl Worker {
    /// Like [`StorageHandle::own_tier`]. Before cluster version 11 there is no marker, so the store must have some of the oldest bundles.
    pub(super) async fn own_tier(&self, usage: TierUse) -> Result<(), JobError> {
        self.storage.own_tier(usage).await?;
        if Ownership::of_tier(self.context()).is_supported() {
            return Ok(());
        }
        let mut is_expected = false;
        for shard in self.serving_shards() {
            let Ok(view) = self.view(shard).await else { continue };
            for entry in tier_of(&view).iter().take(BUNDLES_EXPECTED) {
                if self.context().tier.has_any(shard, &entry.dir()).await? {
                    return Ok(());
                }
                is_expected = true;
            }
        }
        let why = "nothing is changed in the tier: it lacks what this cluster stored there, so it may be the wrong one. Mount the right \
                   one. If this is the right one, run `millpond tier repair`";
        if is_expected { Err(JobError::failed(why)) } else { Ok(()) }
    }
}
