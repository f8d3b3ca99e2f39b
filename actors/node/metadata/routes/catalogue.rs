//! What the routes of a tenant's objects in the catalogue share: reading the current state, and confirming a change on every node.

use std::sync::Arc;

use axum::http::StatusCode;
use axum::response::Response;
use millpond_core::class::ErrorClass;
use millpond_core::cluster::{ClusterCommand, ClusterState};
use millpond_core::id::ClusterVersion;
use serde::Serialize;

use crate::context::NodeContext;
use crate::context::messages::append::MetadataOutcome;
use crate::http::common::response::json;
use crate::http::error::RequestError;
use crate::metadata::propose::propose_command;
use crate::security::audit::AuditDetail;
use crate::status::remote::lagging_nodes;

pub(crate) fn unavailable(why: impl std::fmt::Display) -> RequestError {
    RequestError::new(StatusCode::SERVICE_UNAVAILABLE, why)
}

pub(crate) async fn current_cluster(context: &NodeContext) -> Result<Arc<ClusterState>, RequestError> {
    context
        .current_cluster()
        .await
        .ok_or_else(|| unavailable("this node cannot reach the leader of the metadata group"))
}

/// Like [`current_cluster`], but fails below the version that `objects`, a plural noun, need.
pub(crate) async fn upgraded_cluster(
    context: &NodeContext,
    version: ClusterVersion,
    objects: &str,
) -> Result<Arc<ClusterState>, RequestError> {
    let cluster = current_cluster(context).await?;
    if cluster.version() < version {
        let why =
            format!("{objects} need a newer cluster version: upgrade every node, then run `millpond upgrade finish`");
        return Err(RequestError::new(StatusCode::CONFLICT, why));
    }
    Ok(cluster)
}

/// Stores a change to `cluster`, if there is one, and waits until every node uses the result. Returns the nodes that do not in time.
pub(crate) async fn store_and_confirm(
    context: &NodeContext,
    mut cluster: Arc<ClusterState>,
    command: Option<ClusterCommand>,
) -> Result<Vec<u64>, RequestError> {
    if let Some(command) = command {
        let outcome = propose_command(context, command).await.map_err(unavailable)?;
        if let MetadataOutcome::Refused { class, why } = outcome {
            // A proposal that was repeated after a failover conflicts with its own first attempt.
            let is_retryable = class == ErrorClass::Retry;
            return Err(if is_retryable {
                unavailable(format!("{why}; try again"))
            } else {
                RequestError::bad_request(why)
            });
        }
        cluster = current_cluster(context).await?;
    }
    Ok(lagging_nodes(context, &cluster).await.into_iter().map(|node| node.0).collect())
}

/// Returns the response to a change, with the text for the audit log.
pub(crate) fn audited(body: &impl Serialize, detail: String) -> Response {
    let mut response = json(StatusCode::OK, body);
    response.extensions_mut().insert(AuditDetail(detail.into()));
    response
}
