//! Looks in the stores for signs that the cluster was rolled back or copied, so that it may have missed the cancellation of a delete
//! request. With `needs_proof`, a store that cannot be checked counts as such a sign.

use futures_util::FutureExt as _;
use futures_util::future::{BoxFuture, try_join_all};
use millpond_core::backup::wire::ExtendedRequest;
use millpond_core::cluster::NotOwned;
use millpond_core::config::BackupStoreUrl;
use millpond_core::id::NodeId;
use millpond_core::limits;
use tokio::time::timeout;

use super::locations::{self, BackupLocation};
use super::peer;
use super::store::BackupStoreError;
use crate::context::NodeContext;
use crate::stores::ownership::{Ownership, OwnershipError, check_adopted};

/// The error describes a sign, for the operator.
type Outcome = Result<(), String>;

/// Fails if any store has a sign.
pub(crate) async fn check(context: &NodeContext, needs_proof: bool) -> Outcome {
    if !Ownership::of_tier(context).is_supported() {
        return Ok(());
    }
    check_adopted(context).map_err(|error| error.to_string())?;
    let mut checks: Vec<BoxFuture<'_, Outcome>> = Vec::new();
    if let Some(url) = context.tier.recorded_url() {
        let check = async { Ownership::of_tier(context).check(&*context.tier.store().await?).await };
        checks.push(Box::pin(judge(url, needs_proof, check.map(Ok))));
    }
    for location in locations::all(context).map_err(|error| error.to_string())? {
        let writer = location.other_writer(context);
        if let Some(node) = writer {
            checks.push(Box::pin(ask_writer(context, node, location.url.to_string(), needs_proof)));
        }
        // A shared directory shows its signs also while its writer is down.
        let needs_proof = needs_proof && writer.is_none() && location.is_recorded(context);
        checks.push(Box::pin(check_backups(context, location.url, needs_proof)));
    }
    try_join_all(checks).await.map(drop)
}

async fn ask_writer(context: &NodeContext, node: NodeId, url: String, needs_proof: bool) -> Outcome {
    let request = ExtendedRequest::CheckRollback { url: url.clone(), needs_proof };
    let response = peer::call(context, node, &request, 2 * limits::BACKUP_HOLDERS_DEADLINE).await;
    match response.unwrap_or_else(|why| needs_proof.then_some(why)) {
        Some(why) => Err(format!("node {node} does not confirm the backup store {url}: {why}")),
        None => Ok(()),
    }
}

/// Checks a backup store as this node sees it.
pub(super) async fn check_backups(context: &NodeContext, url: BackupStoreUrl, needs_proof: bool) -> Outcome {
    let ownership = BackupLocation::new(&url, context.env.node).ownership(context);
    let check = async {
        let store = locations::open_store(context, url.clone(), false).await?;
        Ok(ownership.check_all_claims(store.markers()).await)
    };
    judge(url.to_string(), needs_proof, check).await
}

async fn judge(
    url: String,
    needs_proof: bool,
    check: impl Future<Output = Result<Result<(), OwnershipError>, BackupStoreError>>,
) -> Outcome {
    let doubt = match timeout(limits::BACKUP_HOLDERS_DEADLINE, check).await {
        Ok(Ok(Ok(()) | Err(OwnershipError::NotOwned { why: NotOwned::OtherName(_), .. }))) => return Ok(()),
        Ok(Ok(Err(error @ OwnershipError::NotOwned { why: NotOwned::UsedByCopy, .. }))) => {
            return Err(error.to_string());
        }
        Ok(Ok(Err(error))) => error.to_string(),
        Ok(Err(error)) => error.to_string(),
        Err(_) => format!("{url} did not respond"),
    };
    if needs_proof { Err(doubt) } else { Ok(()) }
}
