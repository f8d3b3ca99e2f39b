//! Adopts, detaches and moves stores, at an admin's request. Each of these can be repeated after a failure, and none gives up records
//! unless the request accepts that.

mod adoption;
pub mod check;
mod relocation;
pub mod routes;
pub(crate) mod spare_keys;

use futures_util::TryFutureExt as _;
use futures_util::stream::{self, StreamExt as _, TryStreamExt as _};
use millpond_core::cluster::{ClusterCommand, ClusterState, UndecodableObject, Versioned};
use millpond_core::config::BackupStoreUrl;
use millpond_core::deletion::{DeleteRequest, DeleteStage};
use millpond_core::id::{ShardId, Term};
use millpond_core::limits;
use millpond_core::storage::tier::{audit, shard_prefix};
use tokio::time::{Instant, sleep};

use crate::backup::peer;
use crate::backup::store::BackupStoreError;
use crate::context::retention_policy::settled::Recorder;
use crate::context::state::LEADER_POLL;
use crate::deletes::requests::DeleteError;
use crate::maintenance::StorageHandle;
use crate::metadata::catalogue::{CatalogueError, change_catalogue, record_settings, settle_rules};
use crate::runtime::env::store::{ObjectStore, StoreError};
use crate::store_ownership::check::{Ownership, OwnershipError, TierUse};
use crate::tier::TierDirectory;

#[derive(Debug, thiserror::Error)]
pub enum StoreChangeError {
    /// The admin must do something else first.
    #[error("{0}")]
    Refused(String),
    #[error("{0}")]
    Unavailable(String),
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error(transparent)]
    Backups(#[from] BackupStoreError),
    #[error(transparent)]
    Ownership(#[from] OwnershipError),
    #[error(transparent)]
    Delete(#[from] DeleteError),
    #[error(transparent)]
    Undecodable(#[from] UndecodableObject),
    #[error(transparent)]
    Catalogue(#[from] CatalogueError),
}

use StoreChangeError::{Refused, Unavailable};

type Outcome<T = ()> = Result<T, StoreChangeError>;

fn hidden_deletes(cluster: &ClusterState) -> Outcome<Vec<Versioned<DeleteRequest>>> {
    let all = cluster.catalogue().all::<DeleteRequest>()?;
    Ok(all.into_iter().filter(|own| matches!(own.value.stage, DeleteStage::Hidden(_))).collect())
}

impl StorageHandle {
    /// Puts this node's retention settings, and a jump of the clocks, in force without waiting. The jump ends no grace period.
    pub async fn end_waits(&self) -> Outcome {
        // Just after a reload, the peers have yet to announce their settings.
        let deadline = Instant::now() + limits::UNAVAILABLE_AFTER;
        while let Some(nodes) = self.context.nodes_with_other_retention() {
            if Instant::now() >= deadline {
                return Err(Refused(format!(
                    "[retention] is different on {nodes}, so one of the files may have a mistake. Give every node the same settings, \
                     run `millpond config reload --all`, and try again"
                )));
            }
            sleep(LEADER_POLL).await;
        }
        let (cluster, now) = (self.current_cluster().await?, self.now());
        if self.context.state.time().without_jumps(now) < now {
            self.renew_grace(&hidden_deletes(&cluster)?).await?;
        }
        record_settings(&self.context, |settings| settings.limits_change(Recorder::Operator)).await?;
        Ok(settle_rules(&self.context).await?)
    }

    async fn renew_grace(&self, requests: &[Versioned<DeleteRequest>]) -> Outcome {
        for own in requests {
            let grace = self.context.config().cluster.deletes.grace.0;
            self.change(own.replace(&own.value.clone().renew(self.now(), grace))).await?;
        }
        Ok(())
    }

    fn is_tier(&self, url: &BackupStoreUrl) -> bool {
        self.context.tier.url().is_some_and(|used| url.is(&used))
    }

    fn directory(&self) -> Outcome<TierDirectory> {
        self.context.tier.directory().ok_or_else(|| Unavailable("the cluster has not formed yet".to_owned()))
    }

    /// Changes the catalogue, and waits until this node has applied that.
    async fn change(&self, command: impl Into<Option<ClusterCommand>>) -> Outcome {
        if let Some(command) = command.into() {
            change_catalogue(&self.context, command).await?;
            self.current_cluster().await?;
        }
        Ok(())
    }

    async fn set_directory(&self, directory: TierDirectory) -> Outcome {
        let cluster = self.current_cluster().await?;
        self.change((self.directory()? != directory).then(|| directory.store(cluster.catalogue()))).await
    }

    /// Prepares for a repair of the tier, which another process makes. Returns the marker by which that one recognizes the store.
    /// For a change it is a new one, which no copy has.
    async fn prepare_repair(&self, usage: TierUse) -> Result<Option<String>, String> {
        self.writable_directory().map_err(|why| why.to_string())?;
        // The leader of the metadata group may be doing the same.
        let again = |_| async {
            drop(self.context.current_cluster().await);
            self.inherit_unread_deletes().await
        };
        if let Err(why) = self.inherit_unread_deletes().or_else(again).await {
            return Err(format!("the node cannot apply the old cluster's delete requests yet: {why}"));
        }
        self.own_tier(usage).await.map_err(|why| why.to_string())?;
        let store = self.context.tier.store().await.map_err(|why| why.to_string())?;
        Ownership::of_tier(&self.context).newest_marker(&*store).await.map_err(|why| why.to_string())
    }

    /// Fails unless a store has every object that the shards list.
    async fn check_complete(&self, store: &dyn ObjectStore, what: &str, advice: &str) -> Outcome {
        let directory = self.directory()?.id;
        let lacking = |shard| async move {
            let listed = peer::shard_tier(&self.context, shard).await.map_err(Unavailable)?.bundles;
            let names = store.list(format!("{directory}/{}", shard_prefix(shard))).await?;
            Outcome::Ok(audit(&listed, Term(0), names).incomplete.iter().map(|(_, objects)| objects).sum::<u64>())
        };
        let shards = stream::iter(0..self.context.state.shards().count()).map(ShardId);
        let counts: Vec<u64> = shards.map(lacking).buffered(limits::SHARDS as usize).try_collect().await?;
        match counts.iter().sum::<u64>() {
            0 => Ok(()),
            objects => Err(Refused(format!("{what} lacks {objects} of the tier's objects; {advice}"))),
        }
    }
}
