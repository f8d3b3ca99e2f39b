//! `GET /api/v1/backup` returns this node's backup status, including the result of the last backup.
//!
//! `POST /api/v1/backup` starts a backup. It responds with 202 and the backup's id, or with 409 if one is already running on this node.
//!
//! `POST /api/v1/backup/forget` stops saving delete requests in a store.

pub mod restore;

use axum::body::Bytes;
use axum::extract::{DefaultBodyLimit, FromRequest as _, Request};
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use millpond_api::backup::{BackupRequest, BackupStarted};
use millpond_core::config::BackupStoreUrl;
use millpond_core::limits;

use super::{BackupHandle, BeginBackupError};
use crate::backup::claims;
use crate::http::common::body::read_json_limited;
use crate::http::common::response::json;
use crate::http::error::RequestError;
use crate::http::route_table::{RequiredAccess, RouteTrafficKind, Routes};
use crate::metadata::routes::catalogue::{audited, unavailable};

pub fn routes(backups: BackupHandle) -> Routes {
    Routes::builder(RouteTrafficKind::Admin, backups)
        .get("/api/v1/backup", RequiredAccess::OPERATE, report)
        .post("/api/v1/backup", RequiredAccess::OPERATE, begin)
        .post("/api/v1/backup/forget", RequiredAccess::ADMIN, forget)
        .build()
}

async fn report(backups: BackupHandle, _: Request) -> Response {
    json(StatusCode::OK, &backups.report())
}

async fn begin(backups: BackupHandle, mut request: Request) -> Response {
    DefaultBodyLimit::max(2 * limits::BACKUP_URL_BYTES_MAX).apply(&mut request);
    let body = match Bytes::from_request(request, &()).await {
        Ok(body) => body,
        Err(rejection) => return rejection.into_response(),
    };
    let refused = |status: StatusCode, why: String| (status, format!("{why}\n")).into_response();
    let request: BackupRequest = match serde_json::from_slice(&body) {
        Ok(request) => request,
        Err(error) => return refused(StatusCode::BAD_REQUEST, format!("expected {{\"url\": \"...\"}}: {error}")),
    };
    let url = match BackupStoreUrl::try_from(request.url) {
        Ok(url) => url,
        Err(why) => return refused(StatusCode::BAD_REQUEST, why),
    };
    match backups.begin(url, request.full).await {
        Ok(id) => json(StatusCode::ACCEPTED, &BackupStarted { id }),
        Err(refusal @ BeginBackupError::AlreadyRunning(_)) => refused(StatusCode::CONFLICT, refusal.to_string()),
        Err(refusal @ BeginBackupError::NotFormed) => unavailable(refusal).into_response(),
        Err(refusal @ BeginBackupError::Restarted) => refused(StatusCode::SERVICE_UNAVAILABLE, refusal.to_string()),
    }
}

/// A restore from a forgotten store may bring deleted records back, so this needs more than the role for backups.
async fn forget(backups: BackupHandle, request: Request) -> Result<Response, RequestError> {
    let BackupRequest { url, .. } = read_json_limited(request, 2 * limits::BACKUP_URL_BYTES_MAX).await?;
    let url = BackupStoreUrl::try_from(url).map_err(RequestError::bad_request)?;
    if !claims::forget(backups.context(), &url).await.map_err(unavailable)? {
        let why =
            format!("no backup to {url} is recorded; check its spelling, or remove [backup] from the cluster file");
        return Err(RequestError::new(StatusCode::NOT_FOUND, why));
    }
    Ok(audited(&serde_json::json!({ "done": true }), format!("forgot the backup store {url}")))
}
