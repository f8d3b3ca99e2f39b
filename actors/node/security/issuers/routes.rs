//! `/api/v1/login`: sign-in for the web page. It needs no authentication.
//!
//! GET reports whether sign-in is required, and lists the OIDC issuers. POST redeems the grant that an issuer gave to the browser, so that
//! the page connects only to its node and the client secret stays on the node. The node keeps no session.

use axum::extract::Request;
use axum::http::{HeaderValue, StatusCode, header};
use axum::response::Response;
use millpond_core::class::ErrorClass;
use millpond_core::limits;

use super::TrustedJwtIssuers;
use crate::http::auth::TokenRequirement;
use crate::http::common::body::read_json_limited;
use crate::http::common::response::json;
use crate::http::error::RequestError;
use crate::http::route_table::{RequiredAccess, RouteTrafficKind, Routes};

pub fn routes(issuers: TrustedJwtIssuers) -> Routes {
    Routes::builder(RouteTrafficKind::Admin, issuers)
        .get("/api/v1/login", RequiredAccess::Public, login_options)
        .post("/api/v1/login", RequiredAccess::Public, redeem)
        .build()
}

async fn login_options(issuers: TrustedJwtIssuers, request: Request) -> Response {
    let needs_token = request.extensions().get::<TokenRequirement>().is_none_or(|needs| needs.0);
    json(StatusCode::OK, &serde_json::json!({ "needs_token": needs_token, "providers": issuers.providers() }))
}

async fn redeem(issuers: TrustedJwtIssuers, request: Request) -> Result<Response, RequestError> {
    let grant = read_json_limited(request, limits::SIGN_IN_BYTES_MAX).await?;
    let tokens = issuers.redeem(grant).await.map_err(|error| {
        let is_passing = error.class() == ErrorClass::Retry;
        RequestError::new(if is_passing { StatusCode::SERVICE_UNAVAILABLE } else { StatusCode::BAD_REQUEST }, error)
    })?;
    let mut response = json(StatusCode::OK, &tokens);
    response.headers_mut().insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
    Ok(response)
}
