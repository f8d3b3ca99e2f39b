//! Searches the tier store of a restore's target for what the backup's cluster and its relatives have published there.

use futures_util::stream::{FuturesUnordered, StreamExt as _};
use millpond_core::backup::SourceTier;
use millpond_core::id::{ClusterId, ShardId};
use millpond_core::limits;
use millpond_core::recovery::description::ClusterDescription;
use tokio::time::timeout;

use crate::context::NodeContext;
use crate::runtime::env::store::StoreError;
use crate::store_ownership::check::marked_tiers;
use crate::tier::descriptions::described;

/// Does not fail, because a restore is needed most when the tier is lost. `family` is the backup's cluster, then its ancestors.
pub(crate) async fn find(context: &NodeContext, family: &[ClusterId]) -> SourceTier {
    let mut found = SourceTier::default();
    if let Some(family) = family.split_first().filter(|_| context.tier.url().is_some()) {
        let search = context.tier.unless_silent(2 * limits::TIER_SILENCE_MAX, search_tier(context, family, &mut found));
        let searched = timeout(limits::TIER_REQUEST_DEADLINE, search).await;
        found.is_partial = !matches!(searched, Ok(Ok(Ok(()))));
    }
    found
}

/// Adds to `found` as it reads, so that one slow or unreadable directory does not hide the others.
async fn search_tier(
    context: &NodeContext,
    (source, ancestors): (&ClusterId, &[ClusterId]),
    found: &mut SourceTier,
) -> Result<(), StoreError> {
    let (store, own) = (context.tier.store().await?, context.tier.directory().map(|own| own.id));
    // A cluster of 0.2.0 has no markers. They are listed last, or a tier that is mounted in between would pass for one of those.
    let has_source = store.has_any(source.to_string()).await?;
    let (mut directories, mut outcome) = (marked_tiers(&*store).await?, Ok(()));
    directories.retain(|directory| Some(*directory) != own);
    if directories.is_empty() && !has_source {
        found.unused_url = context.tier.url();
    }
    let read = |directory| described::<ClusterDescription>(&*store, directory, ShardId::METADATA);
    let mut descriptions: FuturesUnordered<_> = directories.into_iter().map(read).collect();
    let descends_from =
        |other: &ClusterDescription, id: &ClusterId| other.cluster == *id || other.ancestors.contains(id);
    while let Some(other) = descriptions.next().await {
        match other {
            // A cluster that was restored from it, as for a drill, does not have its later requests.
            Ok(Some(other))
                if other.cluster == *source || other.recoveries.iter().any(|it| it.predecessor == *source) =>
            {
                found.deletes.get_or_insert_default().extend(other.deletes)
            }
            Ok(Some(other)) if ancestors.iter().chain([source]).any(|it| descends_from(&other, it)) => {
                found.deletes_of_relatives.extend(other.deletes)
            }
            Ok(_) => {}
            Err(error) => outcome = Err(error),
        }
    }
    outcome
}
