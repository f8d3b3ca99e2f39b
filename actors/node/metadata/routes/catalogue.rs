//! What the routes of a tenant's objects in the catalogue share: reading the current state, and confirming a change on every node.

use std::sync::Arc;

use axum::extract::Request;
use axum::http::StatusCode;
use axum::response::Response;
use millpond_core::access::{AccessOperation, Role};
use millpond_core::cluster::ClusterState;
use millpond_core::id::ClusterVersion;
use serde::Serialize;

use crate::context::{MetadataUnreachable, NodeContext};
use crate::http::auth::caller_identity;
use crate::http::common::params::RequestParams;
use crate::http::common::response::json;
use crate::http::error::RequestError;
use crate::metadata::catalogue::CatalogueError;
use crate::security::audit::AuditDetail;
use crate::status::remote::lagging_nodes;

pub(crate) fn unavailable(why: impl std::fmt::Display) -> RequestError {
    RequestError::new(StatusCode::SERVICE_UNAVAILABLE, why)
}

impl From<MetadataUnreachable> for RequestError {
    fn from(error: MetadataUnreachable) -> Self {
        unavailable(error)
    }
}

impl From<CatalogueError> for RequestError {
    fn from(error: CatalogueError) -> Self {
        if let CatalogueError::Refused(why) = error { Self::bad_request(why) } else { unavailable(error) }
    }
}

/// Returns this node's view of the cluster. One that has lost its data must not pass for a member of an empty cluster.
pub(crate) fn formed_cluster(context: &NodeContext) -> Result<Arc<ClusterState>, RequestError> {
    let cluster = context.state.cluster().current();
    cluster.id().map(|_| cluster).ok_or_else(|| unavailable("this node has not formed or joined a cluster yet"))
}

/// Returns the current cluster state. Fails below the version that `objects`, a plural noun, need.
pub(crate) async fn upgraded_cluster(
    context: &NodeContext,
    version: ClusterVersion,
    objects: &str,
) -> Result<Arc<ClusterState>, RequestError> {
    let cluster = context.current_cluster().await?;
    if cluster.version() < version {
        let why =
            format!("{objects} need a newer cluster version: upgrade every node, then run `millpond upgrade finish`");
        return Err(RequestError::new(StatusCode::CONFLICT, why));
    }
    Ok(cluster)
}

/// Returns true if an admin of the cluster restores an object from a backup, which no quota may keep from being restored whole.
pub(crate) fn is_restore(request: &Request) -> Result<bool, RequestError> {
    let is_restore = RequestParams::from_query(request.uri().query())?.flag("restore")?;
    if is_restore {
        caller_identity(request)?.authorize(AccessOperation::ClusterWide(Role::Admin))?;
    }
    Ok(is_restore)
}

/// Waits until every node has applied all changes so far. Returns the nodes that have not in time.
pub(crate) async fn unconfirmed_nodes(context: &NodeContext) -> Result<Vec<u64>, RequestError> {
    let cluster = context.current_cluster().await?;
    Ok(lagging_nodes(context, &cluster).await.into_iter().map(|node| node.0).collect())
}

/// Returns the response to a change, with the text for the audit log.
pub(crate) fn audited(body: &impl Serialize, detail: String) -> Response {
    let mut response = json(StatusCode::OK, body);
    response.extensions_mut().insert(AuditDetail(detail.into()));
    response
}
