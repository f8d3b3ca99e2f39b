//! The routes that list a shard's tiered bundles, change which stores the cluster uses, or override a safeguard against losing data.

use axum::extract::Request;
use axum::http::StatusCode;
use axum::response::Response;
use millpond_api::backup::{AcceptLossRequest, AdoptRequest, DetachRequest, MoveStoreRequest, ShardTierReport};
use millpond_core::config::BackupStoreUrl;
use millpond_core::deletion::DeleteRequest;
use millpond_core::id::{ClusterVersion, ShardId};
use millpond_core::limits;
use millpond_core::storage::tier::TieredBundle;
use serde::de::DeserializeOwned;

use super::StoreChangeError;
use super::check::{Ownership, TierUse};
use crate::backup::{locations, peer};
use crate::context::NodeContext;
use crate::http::common::body::read_json_limited;
use crate::http::common::params::{RequestParams, parse_shard};
use crate::http::common::response::json;
use crate::http::error::RequestError;
use crate::http::route_table::{RequiredAccess, RouteTrafficKind, Routes, path_param};
use crate::maintenance::StorageHandle;
use crate::metadata::routes::catalogue::{audited, unavailable, upgraded_cluster};
use crate::tier::TierDirectory;

pub fn routes(storage: StorageHandle) -> Routes {
    Routes::builder(RouteTrafficKind::Admin, storage)
        .get("/api/v1/shards/{shard}/tier", RequiredAccess::OPERATE, tier)
        .post("/api/v1/stores/accept-loss", RequiredAccess::ADMIN, accept_loss)
        .post("/api/v1/stores/adopt", RequiredAccess::ADMIN, adopt)
        .post("/api/v1/stores/detach", RequiredAccess::ADMIN, detach)
        .post("/api/v1/stores/move", RequiredAccess::ADMIN, move_store)
        .post("/api/v1/stores/expire", RequiredAccess::ADMIN, expire)
        .build()
}

fn done(what: String) -> Response {
    audited(&serde_json::json!({ "done": true }), what)
}

async fn accept_loss(storage: StorageHandle, request: Request) -> Result<Response, RequestError> {
    let AcceptLossRequest { shard, bundle, searched_backups } = body_of(&storage.context, request).await?;
    let (context, shard) = (&storage.context, ShardId(shard));
    let stores = locations::known_urls(&context.state.cluster().current()).map_err(unavailable)?;
    let unsearched = stores.iter().filter(|url| !searched_backups.iter().any(|searched| url.is(searched)));
    let flags: Vec<_> = unsearched.map(|url| format!("--from {url}")).collect();
    if !flags.is_empty() {
        let why = format!(
            "a backup may have these records; add `{}` on a host that has that store, or `millpond store detach` it if it is gone",
            flags.join(" ")
        );
        return Err(RequestError::new(StatusCode::CONFLICT, why));
    }
    let listed = peer::shard_tier(context, shard).await.map_err(unavailable)?.bundles;
    let unknown =
        || RequestError::new(StatusCode::NOT_FOUND, format!("{shard} lists no such bundle; run the repair again"));
    let entry = listed.into_iter().find(|entry| entry.dir() == bundle).ok_or_else(unknown)?;
    let store = context.tier.store().await.map_err(unavailable)?;
    Ownership::of_tier(context).check(&*store).await.map_err(unavailable)?;
    storage.accept_loss(&TieredBundle { shard, entry }).await.map_err(unavailable)?;
    Ok(done(format!("gave up the lost records of {shard} in the bundle {bundle}")))
}

impl From<StoreChangeError> for RequestError {
    fn from(error: StoreChangeError) -> Self {
        if matches!(error, StoreChangeError::Refused(_)) {
            Self::new(StatusCode::CONFLICT, error)
        } else {
            unavailable(error)
        }
    }
}

/// Reads the body of a request that needs cluster version 11.
async fn body_of<T: DeserializeOwned>(context: &NodeContext, request: Request) -> Result<T, RequestError> {
    upgraded_cluster(context, ClusterVersion::RECOVERY, "changes to stores").await?;
    read_json_limited(request, 4 * limits::BACKUP_URL_BYTES_MAX).await
}

fn store_url(text: String) -> Result<BackupStoreUrl, RequestError> {
    BackupStoreUrl::try_from(text).map_err(RequestError::bad_request)
}

async fn adopt(storage: StorageHandle, request: Request) -> Result<Response, RequestError> {
    let request: AdoptRequest = body_of(&storage.context, request).await?;
    let url = store_url(request.url.clone())?;
    let mut adopted = serde_json::json!(storage.adopt_store(&url, &request).await?);
    adopted["done"] = true.into();
    Ok(audited(&adopted, format!("adopted the store {url}")))
}

async fn detach(storage: StorageHandle, request: Request) -> Result<Response, RequestError> {
    let DetachRequest { url, accept_data_loss } = body_of(&storage.context, request).await?;
    let url = store_url(url)?;
    storage.detach_store(&url, accept_data_loss).await?;
    Ok(done(format!("detached the store {url}")))
}

async fn move_store(storage: StorageHandle, request: Request) -> Result<Response, RequestError> {
    let MoveStoreRequest { from, to, accept_data_loss } = body_of(&storage.context, request).await?;
    let (from, to) = (store_url(from)?, store_url(to)?);
    let moved =
        serde_json::json!({ "done": true, "compared": storage.move_store(&from, &to, accept_data_loss).await? });
    Ok(audited(&moved, format!("moved the store {from} to {to}")))
}

async fn tier(storage: StorageHandle, request: Request) -> Result<Response, RequestError> {
    let (context, shard) = (&storage.context, path_param(&request, "shard"));
    let params = RequestParams::from_query(request.uri().query())?;
    let (state, shards) = (context.state.cluster().current(), context.state.shards().count());
    let directory = TierDirectory::of(&state).ok_or_else(|| unavailable("the cluster has not formed yet"))?.id;
    let shard = parse_shard(&shard, shards).map_err(|why| RequestError::new(StatusCode::NOT_FOUND, why))?;
    let bundles = peer::shard_tier(context, shard).await.map_err(unavailable)?.bundles;
    let recoveries = state.catalogue().recoveries().map_err(unavailable)?;
    let earlier = recoveries.iter().rev().flat_map(|recovery| [Some(recovery.predecessor), recovery.directory]);
    let mut others: Vec<_> = [state.id()].into_iter().chain(earlier).flatten().filter(|id| *id != directory).collect();
    others.dedup();
    let marker = match params.get("repair") {
        None => Ok(None),
        Some("check") => storage.prepare_repair(TierUse::Check).await,
        Some("change") => storage.prepare_repair(TierUse::Change).await,
        Some(_) => return Err(RequestError::bad_request("`repair` must be `check` or `change`")),
    };
    let requests = state.catalogue().all::<DeleteRequest>().map_err(unavailable)?;
    let report = ShardTierReport {
        erased: requests.into_iter().filter(|it| it.value.selection().is_none()).map(|it| it.name).collect(),
        cluster: directory.to_string(),
        predecessors: others.iter().map(ToString::to_string).collect(),
        url: context.tier.url(),
        shards,
        bundles,
        backup_stores: locations::known_urls(&state).map_err(unavailable)?.iter().map(ToString::to_string).collect(),
        refusal: marker.as_ref().err().cloned(),
        marker: marker.unwrap_or_default(),
    };
    Ok(json(StatusCode::OK, &report))
}

async fn expire(storage: StorageHandle, _: Request) -> Result<Response, RequestError> {
    // Until then, a node of an older build may have other settings without saying so.
    upgraded_cluster(&storage.context, ClusterVersion::RECOVERY, "changes to stores").await?;
    storage.end_waits().await?;
    Ok(done("put the retention limits in force without waiting".to_owned()))
}
