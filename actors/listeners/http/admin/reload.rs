//! `POST /api/v1/config/reload`: makes this node read its configuration again.

use axum::extract::Request;
use axum::http::StatusCode;
use axum::response::Response;
use millpond::config::ConfigChanges;
use millpond::id::NodeId;
use millpond_api::config::ReloadReport;

use crate::listeners::error::RequestError;
use crate::listeners::http::common::response::json;
use crate::listeners::http::routes::{RequiredAccess, RouteTrafficKind, Routes};
use crate::reload::ConfigReloader;

pub fn routes(node: NodeId, reloader: ConfigReloader) -> Routes {
    Routes::builder(RouteTrafficKind::Admin, (node, reloader))
        .post("/api/v1/config/reload", RequiredAccess::OPERATE, reload)
        .build()
}

async fn reload((node, reloader): (NodeId, ConfigReloader), _: Request) -> Result<Response, RequestError> {
    let ConfigChanges { applied, needs_restart } = reloader.reload().await.map_err(|why| {
        RequestError::new(StatusCode::CONFLICT, format!("node {node} keeps its current settings: {why}"))
    })?;
    Ok(json(StatusCode::OK, &ReloadReport { node, applied, needs_restart }))
}
