//! The routes that show and change ingest pipelines. A pipeline sees every stream of its tenant, so they need an admin without a selector.

use std::future::ready;
use std::sync::Arc;

use axum::extract::Request;
use axum::http::{Method, StatusCode};
use axum::response::Response;
use millpond_api::pipelines::{PIPELINE_PATH, PIPELINES_PATH, PipelineChange, PipelineList, PipelineReport};
use millpond_core::access::AccessOperation;
use millpond_core::cluster::{ClusterCommand, ClusterState, UndecodableObject, Versioned};
use millpond_core::id::ClusterVersion;
use millpond_core::limits;
use millpond_core::pipelines::StoredPipeline;
use millpond_core::time::to_rfc3339;

use crate::context::NodeContext;
use crate::context::compiled::Room;
use crate::http::auth::caller_identity;
use crate::http::common::body::read_limited;
use crate::http::common::headers::tenant_header;
use crate::http::common::response::json;
use crate::http::error::RequestError;
use crate::http::route_table::{RequiredAccess, RouteTrafficKind, Routes};
use crate::ingest::pipelines::check;
use crate::metadata::catalogue::update_catalogue;
use crate::metadata::routes::catalogue::{audited, is_restore, unavailable, unconfirmed_nodes, upgraded_cluster};
use crate::metadata::routes::listing::{ListingOwner, json_listing};

pub fn routes(context: NodeContext) -> Routes {
    Routes::builder(RouteTrafficKind::Admin, context)
        .get(PIPELINES_PATH, RequiredAccess::AnyAdmin, list)
        .get(PIPELINE_PATH, RequiredAccess::AnyAdmin, get)
        .route(&[Method::PUT], PIPELINE_PATH, RequiredAccess::AnyAdmin, put)
        .route(&[Method::DELETE], PIPELINE_PATH, RequiredAccess::AnyAdmin, delete)
        .build()
}

fn own_tenant(request: &Request) -> Result<String, RequestError> {
    let principal = caller_identity(request)?;
    let tenant = principal.write_tenant(tenant_header(request.headers())?)?;
    principal.authorize(AccessOperation::ConfigureTenant(tenant))?;
    Ok(tenant.to_owned())
}

fn stored(cluster: &ClusterState, tenant: &str) -> Result<Option<Versioned<StoredPipeline>>, RequestError> {
    cluster.catalogue().get(tenant).map_err(|error: UndecodableObject| unavailable(error))
}

fn report(Versioned { name, value, .. }: Versioned<StoredPipeline>) -> PipelineReport {
    let StoredPipeline { source, author, changed_at } = value;
    PipelineReport { tenant: name, source, author, changed_at: to_rfc3339(changed_at).to_string() }
}

async fn list(context: NodeContext, request: Request) -> Result<Response, RequestError> {
    let principal = caller_identity(&request)?;
    let (owner, cluster) = (ListingOwner::of(&request)?, context.current_cluster().await?);
    let build = move || {
        let mut all = cluster.catalogue().all::<StoredPipeline>().map_err(unavailable)?;
        all.retain(|stored| principal.authorize(AccessOperation::ConfigureTenant(&stored.name)).is_ok());
        Ok(PipelineList { pipelines: all.into_iter().map(report).collect() })
    };
    json_listing(&context, owner, build).await
}

async fn get(context: NodeContext, request: Request) -> Result<Response, RequestError> {
    let tenant = own_tenant(&request)?;
    let missing = || RequestError::new(StatusCode::NOT_FOUND, format!("the tenant {tenant} has no pipeline"));
    Ok(json(StatusCode::OK, &report(stored(&*context.current_cluster().await?, &tenant)?.ok_or_else(missing)?)))
}

async fn put(context: NodeContext, request: Request) -> Result<Response, RequestError> {
    let (tenant, author) = (own_tenant(&request)?, caller_identity(&request)?.name.to_string());
    let room = if is_restore(&request)? { Room::Stored } else { Room::New };
    let body = read_limited(request.into_body(), limits::PIPELINE_BYTES_MAX).await?;
    let source = String::from_utf8(body.into()).map_err(|_| RequestError::bad_request("the body is not UTF-8"))?;
    let compiled = check(&context, &tenant, source.clone(), room).await?;
    if let Some(key) = compiled.new_key() {
        upgraded_cluster(&context, ClusterVersion::RECOVERY, &format!("stages with `{key}`")).await?;
    }
    let kinds: Vec<_> = compiled.kinds().collect();
    let detail = format!("apply the pipeline of tenant {tenant}: {}", kinds.join(", "));
    change(&context, tenant, Some(StoredPipeline { source, author, changed_at: context.now() }), room, detail).await
}

async fn delete(context: NodeContext, request: Request) -> Result<Response, RequestError> {
    let tenant = own_tenant(&request)?;
    let detail = format!("delete the pipeline of tenant {tenant}");
    change(&context, tenant, None, Room::Stored, detail).await
}

/// Stores or removes a pipeline, and waits until every node uses the result. Repeating a change only waits again.
async fn change(
    context: &NodeContext,
    tenant: String,
    new: Option<StoredPipeline>,
    room: Room,
    detail: String,
) -> Result<Response, RequestError> {
    let cluster = upgraded_cluster(context, ClusterVersion::PIPELINES, "pipelines").await?;
    let command = |old: Option<Versioned<StoredPipeline>>| match (old, &new) {
        (Some(old), Some(new)) => (old.value.source != new.source).then(|| old.replace(new)),
        (Some(old), None) => Some(old.remove()),
        (None, new) => new.as_ref().map(|new| ClusterCommand::create_object(&tenant, new)),
    };
    let decide = |cluster: Arc<ClusterState>| {
        let within_quota = |command| cluster.within_quota((room == Room::New).then(|| tenant.clone()), command);
        ready(stored(&cluster, &tenant).map(|old| command(old).map(within_quota)))
    };
    let changed = update_catalogue(context, cluster, decide).await?;
    let unconfirmed_nodes = unconfirmed_nodes(context).await?;
    Ok(audited(&PipelineChange { tenant, changed, unconfirmed_nodes }, detail))
}
