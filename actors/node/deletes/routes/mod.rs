//! `/loki/api/v1/delete` creates, lists and cancels delete requests as Loki does. `GET /api/v1/deletes` adds their progress.
//!
//! A request's query often quotes the secret to be deleted. It goes only into the request and into responses, never into the audit log or
//! the server log.

mod list;

use axum::body::HttpBody as _;
use axum::extract::Request;
use axum::http::{Method, StatusCode};
use axum::response::{IntoResponse as _, Response};
use millpond_api::deletes::{DELETE_ID_HEADER, DELETE_PENDING_HEADER};
use millpond_core::deletion::newest_timestamp;
use millpond_core::limits;
use millpond_core::time::{parse_rfc3339, to_rfc3339};

use self::list::Visibility;
use super::requests::{DeleteError, NewDelete, StoreDelivery};
use crate::http::auth::caller_identity;
use crate::http::common::headers::tenant_header;
use crate::http::common::params::RequestParams;
use crate::http::error::RequestError;
use crate::http::route_table::{RequiredAccess, RouteTrafficKind, Routes};
use crate::maintenance::StorageHandle;
use crate::security::audit::AuditDetail;

const LOKI_PATH: &str = "/loki/api/v1/delete";
const SECOND: i64 = 1_000_000_000;

pub fn routes(storage: StorageHandle) -> Routes {
    Routes::builder(RouteTrafficKind::Admin, storage)
        .get(LOKI_PATH, RequiredAccess::DELETE, list::loki)
        .route(&[Method::POST, Method::PUT], LOKI_PATH, RequiredAccess::DELETE, create)
        .route(&[Method::DELETE], LOKI_PATH, RequiredAccess::DELETE, cancel)
        .get("/api/v1/deletes", RequiredAccess::DELETE, list::native)
        .post("/api/v1/deletes/confirm", RequiredAccess::DELETE, confirm)
        .build()
}

impl From<DeleteError> for RequestError {
    fn from(error: DeleteError) -> Self {
        let status = match error {
            DeleteError::Query(error) => return error.into(),
            DeleteError::TooLong { .. }
            | DeleteError::TooLate { .. }
            | DeleteError::CoversLaterRecords { .. }
            | DeleteError::QueryLost { .. }
            | DeleteError::NotHeld { .. } => StatusCode::BAD_REQUEST,
            DeleteError::UpgradeUnfinished => StatusCode::CONFLICT,
            DeleteError::TooMany { .. } | DeleteError::NoRoom(_) => StatusCode::TOO_MANY_REQUESTS,
            DeleteError::NotFound { .. } => StatusCode::NOT_FOUND,
            DeleteError::Unavailable(_) => StatusCode::SERVICE_UNAVAILABLE,
            DeleteError::Unconfirmed { .. } => StatusCode::GATEWAY_TIMEOUT,
        };
        Self::new(status, error)
    }
}

/// Loki ignores the content type of a request without a body.
async fn params_of(request: Request) -> Result<RequestParams, RequestError> {
    Ok(if request.body().is_end_stream() {
        RequestParams::from_query(request.uri().query())?
    } else {
        RequestParams::from_request(request).await?
    })
}

async fn create(storage: StorageHandle, request: Request) -> Result<Response, RequestError> {
    let principal = caller_identity(&request)?;
    let tenant = principal.write_tenant(tenant_header(request.headers())?)?.to_owned();
    let params = params_of(request).await?;
    let query = params.get("query").ok_or_else(|| RequestError::bad_request("`query` is required"))?.to_owned();
    let (start, end) = time_range(&params, storage.now())?;
    let what = describe(&tenant, start, end);
    let (requested_by, restriction) = (principal.name.to_string(), principal.grant.matchers.clone());
    Ok(match storage.create_delete(NewDelete { tenant, requested_by, query, restriction, start, end }).await {
        Ok((id, delivery)) => {
            tracing::info!(name: "delete_requested", id, records = what, "delete request created");
            let detail = format!("create delete request {id} for {what}");
            audited(([(DELETE_ID_HEADER, id)], changed(delivery)).into_response(), detail)
        }
        Err(error @ DeleteError::Query(_)) => invalid_query(error, &what),
        Err(error) => {
            let detail = format!("delete {what}: {error}");
            audited(RequestError::from(error).into_response(), detail)
        }
    })
}

async fn cancel(storage: StorageHandle, request: Request) -> Result<Response, RequestError> {
    let (visibility, params) = (Visibility::of(&request)?, RequestParams::from_query(request.uri().query())?);
    let id = params.get("request_id").ok_or_else(|| RequestError::bad_request("`request_id` is required"))?;
    let cluster = storage.current_cluster().await?;
    let found = visibility.requests(&cluster, Some(id))?.pop().ok_or_else(unknown)?.value;
    let delivery = storage.cancel_delete(id, |request| visibility.includes(request)).await.map_err(|error| {
        if matches!(error, DeleteError::TooLate { .. }) && params.get("force") == Some("true") {
            return RequestError::bad_request(format!("{error}. `force` cannot stop an erasure that has begun"));
        }
        error.into()
    })?;
    let what = describe(&found.tenant, found.start, found.end);
    tracing::info!(name: "delete_cancelled", id, records = what, "delete request cancelled");
    Ok(audited(changed(delivery), format!("cancel delete request {id} for {what}")))
}

async fn confirm(storage: StorageHandle, request: Request) -> Result<Response, RequestError> {
    let (visibility, params) = (Visibility::of(&request)?, params_of(request).await?);
    let id = params.get("id").ok_or_else(|| RequestError::bad_request("`id` is required"))?;
    let found = visibility.requests(&*storage.current_cluster().await?, Some(id))?.pop().ok_or_else(unknown)?;
    let what = describe(&found.value.tenant, found.value.start, found.value.end);
    let (action, outcome) = match params.get("query") {
        Some(query) => ("set the query of", storage.set_delete_query(&found, query).await),
        None => ("confirm", storage.confirm_delete(&found, params.get("accept_data_loss") == Some("true")).await),
    };
    match outcome {
        Err(error @ DeleteError::Query(_)) => Ok(invalid_query(error, &what)),
        outcome => Ok(audited(changed(outcome?), format!("{action} delete request {id} for {what}"))),
    }
}

/// A parse error quotes the query, so it stays out of the audit log.
fn invalid_query(error: DeleteError, what: &str) -> Response {
    audited(RequestError::from(error).into_response(), format!("invalid query for {what}"))
}

/// An unknown ID is not repeated in the error, because it may be a misplaced query.
fn unknown() -> RequestError {
    RequestError::new(StatusCode::NOT_FOUND, "there is no delete request with this ID")
}

fn changed(delivery: StoreDelivery) -> Response {
    match delivery {
        StoreDelivery::Confirmed => StatusCode::NO_CONTENT.into_response(),
        StoreDelivery::Pending => (StatusCode::NO_CONTENT, [(DELETE_PENDING_HEADER, "true")]).into_response(),
    }
}

fn describe(tenant: &str, start: i64, end: i64) -> String {
    format!("tenant {tenant} from {} to {}", to_rfc3339(start), to_rfc3339(end))
}

fn audited(mut response: Response, detail: String) -> Response {
    response.extensions_mut().insert(AuditDetail(detail.into()));
    response
}

/// Returns `start` and `end`, both inclusive. As in Loki, a time in seconds is an instant and does not cover the rest of that second.
fn time_range(params: &RequestParams, now: i64) -> Result<(i64, i64), RequestError> {
    let time = |name: &str| {
        let invalid = || format!("`{name}` must be in RFC 3339 format, or Unix seconds with ten digits");
        params.get(name).map(|text| parse_time(text).ok_or_else(|| RequestError::bad_request(invalid()))).transpose()
    };
    let start = time("start")?.ok_or_else(|| RequestError::bad_request("`start` is required"))?;
    let newest = newest_timestamp(now);
    let end = time("end")?.unwrap_or(newest);
    // The client's clock may be slightly ahead.
    if i128::from(end) - i128::from(newest) > limits::CLOCK_SKEW_WARNING.as_nanos().cast_signed() {
        return Err(RequestError::bad_request("`end` is in the future, but only stored records can be deleted"));
    }
    if start > end {
        return Err(RequestError::bad_request("`start` is after `end`"));
    }
    Ok((start, end))
}

/// Stricter than for queries: a `start` in milliseconds, taken for nanoseconds, would delete everything since 1970.
fn parse_time(text: &str) -> Option<i64> {
    if text.len() == 10 && text.bytes().all(|byte| byte.is_ascii_digit()) {
        return text.parse::<i64>().ok()?.checked_mul(SECOND);
    }
    parse_rfc3339(text)
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: i64 = 1_800_000_000 * SECOND;

    fn range(query: &str) -> Result<(i64, i64), String> {
        time_range(&RequestParams::from_query(Some(query)).unwrap(), NOW).map_err(|error| error.message)
    }

    #[test]
    fn a_range_is_in_seconds_or_rfc_3339_and_ends_with_the_newest_possible_record_by_default() {
        assert_eq!(range("start=0000000000"), Ok((0, NOW + 600 * SECOND)));
        assert_eq!(range("start=1970-01-01T00:00:00.000000007Z&end=1700000000"), Ok((7, 1_700_000_000 * SECOND)));
    }

    #[test]
    fn a_missing_ambiguous_reversed_or_future_range_is_rejected() {
        for (query, why) in [
            ("end=1700000000", "`start` is required"),
            ("start=1700000000000", "ten digits"),
            ("start=170000000", "ten digits"),
            ("start=9999999999", "ten digits"),
            ("start=1700000001&end=1700000000", "after `end`"),
            ("start=1700000000&end=1800003600", "in the future"),
        ] {
            assert!(range(query).unwrap_err().contains(why), "{query}");
        }
    }
}
