//! The client side of manifests: requests all pages of the list of files in a node's newest snapshot.

use millpond_core::id::NodeId;
use millpond_core::limits;
use millpond_core::transfer::TransferError;
use millpond_core::transfer::wire::{ManifestRequest, SnapshotManifest, TransferRefusal};

use super::source;
use crate::context::NodeContext;
use crate::peers::links::{PeerRpcError, RpcMethod};

#[derive(Debug, thiserror::Error)]
pub enum ManifestError {
    #[error(transparent)]
    Call(#[from] PeerRpcError),
    /// This node refused its own request.
    #[error("this node cannot list its snapshot: {0:?}")]
    Refused(TransferRefusal),
    #[error(transparent)]
    Invalid(#[from] TransferError),
}

/// Returns the whole manifest of a node's newest snapshot. The node may be this one.
pub async fn fetch(
    context: &NodeContext,
    node: NodeId,
    request: ManifestRequest,
) -> Result<SnapshotManifest, ManifestError> {
    let first = page(context, node, &request).await?;
    fetch_rest(context, node, request, first).await
}

/// Completes a manifest, given its first page. Each page has a segment, so this ends.
pub async fn fetch_rest(
    context: &NodeContext,
    node: NodeId,
    mut request: ManifestRequest,
    mut manifest: SnapshotManifest,
) -> Result<SnapshotManifest, ManifestError> {
    while let Some(next) = manifest.next {
        request.scope.from = next;
        manifest.append(page(context, node, &request).await?)?;
    }
    Ok(manifest)
}

/// Returns one page of the manifest.
pub(super) async fn page(
    context: &NodeContext,
    node: NodeId,
    request: &ManifestRequest,
) -> Result<SnapshotManifest, ManifestError> {
    if node != context.env.node {
        let call = context.links.call(node, RpcMethod::Manifest, request.encode(), limits::TRANSFER_MANIFEST_DEADLINE);
        return Ok(SnapshotManifest::decode(&call.await?)?);
    }
    source::load_manifest_page(context, node, request.clone()).await.map_err(ManifestError::Refused)
}
