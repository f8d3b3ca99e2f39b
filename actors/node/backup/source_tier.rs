//! Searches the tier store of a restore's target for what the backup's cluster and its successors have published there.

use futures_util::stream::{FuturesUnordered, StreamExt as _};
use millpond_core::backup::SourceTier;
use millpond_core::id::{ClusterId, ShardId};
use millpond_core::limits;
use millpond_core::recovery::description::ClusterDescription;
use tokio::time::timeout;

use crate::context::NodeContext;
use crate::runtime::env::store::StoreError;
use crate::stores::ownership::marked_tiers;
use crate::tier::descriptions::described;

/// Does not fail, because a restore is needed most when the tier is lost.
pub(super) async fn find(context: &NodeContext, source: Option<ClusterId>) -> SourceTier {
    let mut found = SourceTier::default();
    if let Some(source) = source.filter(|_| context.tier.url().is_some()) {
        let search = context.tier.unless_silent(2 * limits::TIER_SILENCE_MAX, search_tier(context, source, &mut found));
        let searched = timeout(limits::TIER_REQUEST_DEADLINE, search).await;
        found.is_partial = !matches!(searched, Ok(Ok(Ok(()))));
    }
    found
}

/// Adds to `found` as it reads, so that one slow or unreadable directory does not hide the others.
async fn search_tier(context: &NodeContext, source: ClusterId, found: &mut SourceTier) -> Result<(), StoreError> {
    let (store, own) = (context.tier.store().await?, context.tier.directory().map(|own| own.id));
    let (mut directories, mut outcome) = (marked_tiers(&*store).await?, Ok(()));
    directories.retain(|directory| Some(*directory) != own);
    // A cluster of 0.2.0 has no markers.
    if directories.is_empty() && !store.has_any(source.to_string()).await? {
        found.unused_url = context.tier.url();
    }
    let read = |directory| described::<ClusterDescription>(&*store, directory, ShardId::METADATA);
    let mut descriptions: FuturesUnordered<_> = directories.into_iter().map(read).collect();
    while let Some(other) = descriptions.next().await {
        match other {
            Ok(Some(other)) if other.cluster == source || other.ancestors.contains(&source) => {
                found.deletes.get_or_insert_default().extend(other.deletes)
            }
            Ok(_) => {}
            Err(error) => outcome = Err(error),
        }
    }
    outcome
}
