//! `GET /api/v1/backup` returns this node's backup status, including the result of the last backup.
//!
//! `POST /api/v1/backup` starts a backup. It responds with 202 and the backup's id, or with 409 if one is already running on this node.

use axum::body::Bytes;
use axum::extract::{DefaultBodyLimit, FromRequest as _, Request};
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use millpond::config::BackupStoreUrl;
use millpond::limits;
use millpond_api::backup::{BackupRequest, BackupStarted};

use crate::backup::{BackupHandle, BeginBackupError};
use crate::listeners::http::common::response::json;
use crate::listeners::http::routes::{RequiredAccess, RouteTrafficKind, Routes};

pub fn routes(backups: BackupHandle) -> Routes {
    Routes::builder(RouteTrafficKind::Admin, backups)
        .get("/api/v1/backup", RequiredAccess::OPERATE, report)
        .post("/api/v1/backup", RequiredAccess::OPERATE, begin)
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
    match backups.begin(url).await {
        Ok(id) => json(StatusCode::ACCEPTED, &BackupStarted { id }),
        Err(refusal @ BeginBackupError::AlreadyRunning(_)) => refused(StatusCode::CONFLICT, refusal.to_string()),
        Err(refusal @ (BeginBackupError::NotFormed | BeginBackupError::Restarted)) => {
            refused(StatusCode::SERVICE_UNAVAILABLE, refusal.to_string())
        }
    }
}
