//! Looks in the stores for signs that the cluster was rolled back or copied, so that it may have missed the cancellation of a delete
//! request. With `needs_proof`, a store that cannot be checked counts as such a sign.

use std::collections::BTreeMap;
use std::future::ready;
use std::time::Duration;

use futures_util::future::{BoxFuture, TryFutureExt as _, try_join_all};
use futures_util::stream::{self, StreamExt as _, TryStreamExt as _};
use millpond_core::backup::wire::ExtendedRequest;
use millpond_core::cluster::{Decoy, ErasureWaits, NotOwned, SweepFacts, UnaccountedObjects};
use millpond_core::config::BackupStoreUrl;
use millpond_core::entry::TierEntry;
use millpond_core::id::{NodeId, ShardId, Term};
use millpond_core::limits;
use millpond_core::storage::tier::{TierAudit, audit};

use super::locations::{self, BackupLocation};
use super::store::{BackupStore, BackupStoreError};
use super::{claims, peer};
use crate::context::NodeContext;
use crate::metadata::catalogue::CatalogueError;
use crate::store_ownership::check::{Ownership, OwnershipError, UpgradeStage, check_adopted, sweep_facts};

#[derive(Debug, thiserror::Error)]
pub enum RollbackSign {
    #[error(transparent)]
    Ownership(#[from] OwnershipError),
    #[error(transparent)]
    Store(#[from] BackupStoreError),
    #[error(transparent)]
    Catalogue(#[from] CatalogueError),
    #[error("{0}")]
    Shard(String),
    #[error(
        "after an upgrade from 0.2.0, erasure and the start of encryption wait for up to a day, in case this cluster is a copy. If it is not, `millpond store adopt {url}` ends that wait, once the upgrade is finished"
    )]
    Undecided { url: String },
    #[error("{url} did not respond")]
    Silent { url: String },
    #[error("node {node} does not confirm the backup store {url}: {why}")]
    Unconfirmed { node: NodeId, url: String, why: String },
}

type Outcome = Result<(), RollbackSign>;

/// Whether a check fails until an original that writes no markers has had the time to remove a [`Decoy`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum DecoyWait {
    Require,
    Skip,
}

/// Fails if any store has a sign.
pub(crate) async fn check(context: &NodeContext, needs_proof: bool, wait: DecoyWait) -> Outcome {
    // Before the upgrade, no store can prove anything, and other nodes may not know the request.
    let is_upgraded = Ownership::of_tier(context).is_supported();
    let needs_proof = needs_proof && is_upgraded;
    check_adopted(context)?;
    claims::check_name(context, |_| true).await?;
    let mut checks: Vec<BoxFuture<'_, Outcome>> = Vec::new();
    if let Some(url) = context.tier.recorded_url() {
        let check = async {
            let store = context.tier.store().await.map_err(OwnershipError::from)?;
            Ok(Ownership::of_tier(context).check(&*store).await?)
        };
        let check = context.tier.unless_silent(patience(needs_proof), check);
        checks.push(Box::pin(async move { judge(url, needs_proof, check.await.ok()) }));
    }
    let mut seen_here = BTreeMap::new();
    for location in locations::all(context)? {
        let writer = location.other_writer(context).filter(|_| is_upgraded);
        if let Some(node) = writer {
            checks.push(Box::pin(ask_writer(context, node, location.url.to_string(), needs_proof)));
        }
        // A shared directory shows its signs also while its writer is down.
        let (_, must_answer) = seen_here.entry(location.url.to_string()).or_insert((location.url.clone(), false));
        *must_answer |= needs_proof && writer.is_none() && location.is_recorded(context);
    }
    for (url, needs_proof) in seen_here.into_values() {
        checks.push(Box::pin(check_backups(context, url, needs_proof)));
    }
    try_join_all(checks).await?;
    check_original(context, wait).await
}

async fn check_original(context: &NodeContext, wait: DecoyWait) -> Outcome {
    if has_original(context, false, wait).await? {
        return Err(Ownership::of_tier(context).foreign_bundles().into());
    }
    Ok(())
}

/// Returns true if any shard's directory shows an upload or a sweep of an original that writes no markers.
pub(crate) async fn has_original(
    context: &NodeContext,
    is_adopting: bool,
    wait: DecoyWait,
) -> Result<bool, RollbackSign> {
    let is_used = context.tier.recorded_url().is_some() && context.tier.ignored_url().is_none();
    let Some(directory) = context.tier.directory().filter(|_| is_used) else { return Ok(false) };
    let facts = &sweep_facts(context, directory.id).map_err(CatalogueError::from)?;
    if facts.has_original || !facts.may_have_original {
        return Ok(facts.has_original);
    }
    let shards = || (0..context.state.shards().count()).map(ShardId);
    let listed = |shard| peer::shard_tier(context, shard).map_err(RollbackSign::Shard);
    let has_shared: Vec<bool> = stream::iter(shards())
        .map(listed)
        .buffered(limits::SHARDS as usize)
        .map_ok(|own| own.bundles.iter().any(|entry| facts.may_be_shared(&entry.dir())))
        .try_collect()
        .await?;
    let (cluster, now) = (context.state.cluster().current(), context.now());
    let mut decoys = BTreeMap::new();
    for (shard, has_shared) in shards().zip(has_shared) {
        // The record stays for as long as the objects do, also those of bundles that retention has dropped.
        let record = Decoy::of(cluster.catalogue(), directory.id, shard).map_err(CatalogueError::from)?;
        let decoy = record.map(|it| it.value).or(has_shared.then(|| Decoy::unstored(now)));
        decoys.extend(decoy.map(|decoy| (shard, decoy.after_start(now, context.state.uptime()))));
    }
    // No original needs the bundles that this cluster has uploaded.
    if !is_adopting && decoys.is_empty() {
        return Ok(false);
    }
    let (decoys, may_wait) = (&decoys, wait == DecoyWait::Require && UpgradeStage::of(context) != UpgradeStage::Mixed);
    let undecided = || RollbackSign::Undecided { url: context.tier.url().unwrap_or_default() };
    if may_wait && decoys.values().any(|decoy| decoy.time_left(context.env.knobs.decoy_wait, now).is_some()) {
        return Err(undecided());
    }
    let shows_original = |shard| async move {
        let names = context.tier.list(shard).await.map_err(OwnershipError::from)?;
        let term = context.state.shards().status(shard).map_or(Term(u64::MAX), |status| status.term);
        match decoys.get(&shard) {
            Some(decoy) if decoy.shows_other(&names, term) => return Ok(true),
            Some(decoy) if may_wait && decoy.is_doubtful(&names, term) => return Err(undecided()),
            Some(_) | None => {}
        }
        let own = listed(shard).await?;
        let known = UnaccountedObjects::of(context.state.cluster().current().catalogue(), directory.id, shard);
        let TierAudit { orphans, incomplete } = audit(&own.bundles, Term(u64::MAX), names);
        let incomplete = incomplete.iter().map(|(entry, _)| entry.bundle.span.to).collect();
        let facts = &SweepFacts { first: own.first, incomplete, ..facts.clone() };
        Ok(known
            .map_err(CatalogueError::from)?
            .observe(&orphans, &own.bundles.iter().map(TierEntry::dir).collect(), facts)
            .has_original)
    };
    stream::iter(shards()).map(shows_original).buffered(limits::SHARDS as usize).try_any(ready).await
}

/// Fails if the next write to the tier, or to `backups`, would begin a key ring, which locks out an original that writes no markers,
/// and there may be one.
pub(crate) async fn check_new_key_ring(context: &NodeContext, backups: Option<&BackupStore>) -> Outcome {
    let (tier, config) = (&context.tier, context.config());
    let Some(directory) = tier.directory().filter(|_| config.node.encryption.key_file.is_some()) else { return Ok(()) };
    let keys = async {
        match backups {
            Some(store) => store.markers().check_keys().await,
            None => tier.listed_in_time(async { tier.store().await?.check_keys().await }).await,
        }
    };
    if !sweep_facts(context, directory.id).map_err(CatalogueError::from)?.may_have_original
        || !keys.await.map_err(OwnershipError::from)?.is_empty()
    {
        return Ok(());
    }
    let is_urgent =
        ErasureWaits::is_any_urgent(context.state.cluster().current().catalogue()).map_err(CatalogueError::from)?;
    check_original(context, if is_urgent { DecoyWait::Skip } else { DecoyWait::Require }).await
}

async fn ask_writer(context: &NodeContext, node: NodeId, url: String, needs_proof: bool) -> Outcome {
    let request = ExtendedRequest::CheckRollback { url: url.clone(), needs_proof };
    let response = peer::call(context, node, &request, limits::BACKUP_HOLDERS_DEADLINE + patience(needs_proof)).await;
    match response.unwrap_or_else(|why| needs_proof.then_some(why)) {
        Some(why) => Err(RollbackSign::Unconfirmed { node, url, why }),
        None => Ok(()),
    }
}

/// Checks a backup store as this node sees it.
pub(super) async fn check_backups(context: &NodeContext, url: BackupStoreUrl, needs_proof: bool) -> Outcome {
    let ownership = BackupLocation::new(&url, context.env.node).ownership(context);
    let check = async {
        let store = locations::open_store(context, url.clone(), false).await?;
        Ok(ownership.check_all_claims(store.markers()).await?)
    };
    let checked = locations::unless_silent(&context.config(), &url, patience(needs_proof), check).await;
    judge(url.to_string(), needs_proof, checked)
}

fn patience(needs_proof: bool) -> Duration {
    if needs_proof { limits::STORE_CHECK_MAX } else { limits::BACKUP_HOLDERS_DEADLINE }
}

fn judge(url: String, needs_proof: bool, checked: Option<Outcome>) -> Outcome {
    match checked.unwrap_or(Err(RollbackSign::Silent { url })) {
        Err(RollbackSign::Ownership(OwnershipError::NotOwned { why: NotOwned::OtherName(_), .. })) => Ok(()),
        sign @ Err(RollbackSign::Ownership(OwnershipError::NotOwned {
            why: NotOwned::UsedByCopy | NotOwned::UsedAfterUpgrade,
            ..
        })) => sign,
        doubt if needs_proof => doubt,
        Ok(()) | Err(_) => Ok(()),
    }
}
