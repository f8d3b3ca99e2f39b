//! Sends and serves the backup requests of cluster version 7, which `millpond_core::backup::wire` defines.

use std::time::Duration;

use bytes::Bytes;
use millpond_core::backup::wire::{ExtendedRequest, ShardTier};
use millpond_core::config::BackupStoreUrl;
use millpond_core::id::{NodeId, ShardId};
use millpond_core::limits;
use millpond_core::storage::segment_list::ListEntry;
use millpond_core::transfer::wire::TransferRefusal;
use serde::de::DeserializeOwned;

use super::locations::BackupLocation;
use super::{deletes, rollback, seal};
use crate::context::NodeContext;
use crate::peers::links::{PeerRpcError, RpcFaultCode, RpcMethod};

/// Sends a request to a node, which may be this one.
pub(super) async fn call<T: DeserializeOwned>(
    context: &NodeContext,
    node: NodeId,
    request: &ExtendedRequest,
    deadline: Duration,
) -> Result<T, String> {
    let response = if node == context.env.node {
        respond(context, node, request.clone()).await
    } else {
        match context.links.call(node, RpcMethod::Seal, request.encode(), deadline).await {
            Ok(response) => Ok(response),
            Err(PeerRpcError::Fault { fault, .. }) if fault.code == RpcFaultCode::Application => {
                Err(TransferRefusal::decode(&fault.detail))
            }
            Err(error) => Err(TransferRefusal::Failed(error.to_string())),
        }
    };
    match response {
        Ok(response) => ExtendedRequest::decode_response(&response).map_err(|error| error.to_string()),
        Err(TransferRefusal::Failed(why)) => Err(format!("node {node}: {why}")),
        Err(TransferRefusal::Busy | TransferRefusal::Gone | TransferRefusal::NoSnapshot) => {
            Err(format!("node {node} is busy"))
        }
    }
}

pub(super) async fn respond(
    context: &NodeContext,
    from: NodeId,
    request: ExtendedRequest,
) -> Result<Bytes, TransferRefusal> {
    let parse = |url: String| BackupStoreUrl::try_from(url).map_err(TransferRefusal::Failed);
    match request {
        ExtendedRequest::Release(shard) => {
            context.transfers.leases().release_backup(from, shard);
            Ok(ExtendedRequest::encode_response(&()))
        }
        ExtendedRequest::Tier(shard) => {
            let view = seal::view(context, shard, true).await?;
            let bundles = view.segments.iter().map_while(ListEntry::tiered).map(|tiered| tiered.entry).collect();
            Ok(ExtendedRequest::encode_response(&ShardTier { first: view.first, bundles }))
        }
        ExtendedRequest::Size(shard) => {
            let view = seal::view(context, shard, true).await?;
            let sealed = view.segments.iter().map(ListEntry::meta).filter(|meta| meta.to >= view.first);
            let unsealed = view.head.iter().map(|batch| batch.memory());
            let bytes: u64 = sealed.map(|meta| meta.bytes).chain(unsealed).sum();
            Ok(ExtendedRequest::encode_response(&(bytes, view.first.0, view.end.0)))
        }
        ExtendedRequest::KeysCompleteSince(shard) => {
            seal::view(context, shard, true).await?;
            let since = context.state.shards().status(shard).and_then(|status| status.keys_complete_since);
            Ok(ExtendedRequest::encode_response(&since))
        }
        ExtendedRequest::Seal(shard) => {
            seal::seal_head(context, shard).await.map(|_| ExtendedRequest::encode_response(&()))
        }
        ExtendedRequest::SaveDeletes { url } => {
            deletes::save_here(context, &BackupLocation::new(&parse(url)?, context.env.node))
                .await
                .map_err(TransferRefusal::Failed)?;
            Ok(ExtendedRequest::encode_response(&()))
        }
        ExtendedRequest::CheckRollback { url, needs_proof } => {
            let sign = rollback::check_backups(context, parse(url)?, needs_proof).await.err();
            Ok(ExtendedRequest::encode_response(&sign.map(|sign| sign.to_string())))
        }
        ExtendedRequest::Holders { url, requests } => {
            let holders = deletes::holders_here(context, &parse(url)?, &requests).await;
            Ok(ExtendedRequest::encode_response(&holders.map_err(TransferRefusal::Failed)?))
        }
    }
}

/// Returns the bundles that a shard has in the tier, according to its leader.
pub async fn shard_tier(context: &NodeContext, shard: ShardId) -> Result<ShardTier, String> {
    ask_leader(context, shard, ExtendedRequest::Tier).await
}

pub(super) async fn ask_leader<T: DeserializeOwned>(
    context: &NodeContext,
    shard: ShardId,
    request: fn(ShardId) -> ExtendedRequest,
) -> Result<T, String> {
    let leader = context.state.shards().leader(shard).ok_or_else(|| format!("{shard} has no known leader"))?;
    call(context, leader, &request(shard), limits::SHARD_COMMAND_DEADLINE).await
}
