//! `/api/v1/login`: how a person signs in to the web page. Everybody may ask.
//!
//! GET says whether that is needed, and at which issuers it can be done. POST redeems what an issuer gave to the browser: the page talks to
//! its node alone, and a client secret stays here. The node keeps no session.

use axum::Router;
use axum::extract::{Request, State};
use axum::http::{HeaderValue, StatusCode, header};
use axum::response::Response;
use axum::routing::get;
use millpond::class::Class;
use millpond::limits;

use super::admin::{body_within, respond};
use super::guard::NeedsToken;
use super::intake::Refused;
use super::json::json;
use crate::issuers::Issuers;

/// The routes.
pub fn router(issuers: Issuers) -> Router {
    Router::new().route("/api/v1/login", get(ways).post(redeem)).with_state(issuers)
}

async fn ways(State(issuers): State<Issuers>, request: Request) -> Response {
    let needs_token = request.extensions().get::<NeedsToken>().is_none_or(|needs| needs.0);
    json(StatusCode::OK, &serde_json::json!({ "needs_token": needs_token, "providers": issuers.providers() }))
}

async fn redeem(State(issuers): State<Issuers>, request: Request) -> Response {
    respond(async move {
        let grant = body_within(request, limits::SIGN_IN_BYTES_MAX).await?;
        let tokens = issuers.redeem(grant).await.map_err(|error| {
            let is_passing = error.class() == Class::Retry;
            Refused::new(if is_passing { StatusCode::SERVICE_UNAVAILABLE } else { StatusCode::BAD_REQUEST }, error)
        })?;
        let mut response = json(StatusCode::OK, &tokens);
        response.headers_mut().insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
        Ok(response)
    })
    .await
}
