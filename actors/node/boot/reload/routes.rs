//! `POST /api/v1/config/reload` and `GET /api/v1/config/check`: make this node read its configuration again, to apply or to check it.

use axum::extract::Request;
use axum::http::StatusCode;
use axum::response::Response;
use millpond_api::config::ConfigCheckReport;
use millpond_core::id::NodeId;

use super::ConfigReloader;
use crate::http::common::response::json;
use crate::http::error::RequestError;
use crate::http::route_table::{RequiredAccess, RouteTrafficKind, Routes};

pub fn routes(node: NodeId, reloader: ConfigReloader) -> Routes {
    Routes::builder(RouteTrafficKind::Admin, (node, reloader))
        .post("/api/v1/config/reload", RequiredAccess::OPERATE, reload)
        .get("/api/v1/config/check", RequiredAccess::OPERATE, check)
        .build()
}

async fn reload((node, reloader): (NodeId, ConfigReloader), _: Request) -> Result<Response, RequestError> {
    let report = reloader.reload().await.map_err(|why| {
        RequestError::new(StatusCode::CONFLICT, format!("node {node} keeps its current settings: {why}"))
    })?;
    Ok(json(StatusCode::OK, &report))
}

async fn check((node, reloader): (NodeId, ConfigReloader), _: Request) -> Result<Response, RequestError> {
    let problems = reloader.check().await.map_err(|why| RequestError::new(StatusCode::INTERNAL_SERVER_ERROR, why))?;
    Ok(json(StatusCode::OK, &ConfigCheckReport { node, problems }))
}
