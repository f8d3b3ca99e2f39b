//! `/api/v1/tokens`, `/api/v1/tenants` and `/api/v1/whoami`: manages tokens and tenant limits.
//!
//! A token's secret appears only in the response that creates it. The cluster stores its hash.

use std::collections::BTreeMap;

use axum::extract::Request;
use axum::http::StatusCode;
use axum::response::Response;
use millpond::access::{AccessError, Grant, Identity, Operation, Role, TenantLimits, Token};
use millpond::cluster::Command;
use millpond::limits;
use millpond::matcher::Matcher;
use millpond::query::parser::parse_selector;
use millpond::query::pattern::StreamPattern;
use millpond::query::tenant_label::TENANT_LABEL;
use millpond_api::access::{TenantRequest, TokenReport, TokenRequest};
use tokio::time::timeout;

use super::cluster::carry;
use crate::listeners::error::RequestError;
use crate::listeners::http::auth::caller_identity;
use crate::listeners::http::common::body::read_json;
use crate::listeners::http::common::response::json;
use crate::listeners::http::routes::{RequiredAccess, RouteClass, Routes, path_param};
use crate::moment;
use crate::secrets;
use crate::site::Site;

pub fn routes(site: Site) -> Routes {
    Routes::builder(RouteClass::Admin, site)
        .get("/api/v1/tokens", RequiredAccess::AnyAdmin, tokens)
        .post("/api/v1/tokens", RequiredAccess::AnyAdmin, create)
        .post("/api/v1/tokens/{name}/revoke", RequiredAccess::AnyAdmin, revoke)
        .get("/api/v1/tenants", RequiredAccess::OPERATE, tenants)
        .post("/api/v1/tenants", RequiredAccess::AnyAdmin, limit)
        .get("/api/v1/whoami", RequiredAccess::Authenticated, whoami)
        .build()
}

fn selector(matchers: &[Matcher]) -> Option<String> {
    let written: Vec<String> = matchers.iter().map(Matcher::to_string).collect();
    (!written.is_empty()).then(|| format!("{{{}}}", written.join(", ")))
}

fn grant_report(name: &str, grant: &Grant) -> TokenReport {
    let Grant { roles, tenants, matchers } = grant.clone();
    let (select, name) = (selector(&matchers), name.to_owned());
    TokenReport { name, roles, tenants, select, created: None, expires: None, token: None }
}

fn token_report(Token { name, grant, created, expires }: &Token) -> TokenReport {
    let (created, expires) = (Some(moment::format(*created)), expires.map(moment::format));
    TokenReport { created, expires, ..grant_report(name, grant) }
}

fn new_token(request: TokenRequest, now: i64) -> Result<Token, RequestError> {
    let matchers = request.select.as_deref().map_or_else(|| Ok(Vec::new()), parse_selector)?;
    StreamPattern::new(&matchers)?;
    let sees = request.roles.contains(&Role::Read);
    if request.select.is_some() && (matchers.is_empty() || !sees || request.roles.contains(&Role::Admin)) {
        return Err(RequestError::bad_request(
            "`select` needs a non-empty selector and the read role, and cannot be combined with the admin role",
        ));
    }
    if matchers.iter().any(|matcher| matcher.name == TENANT_LABEL) {
        return Err(RequestError::bad_request(
            "`select` matches only stored labels, not `__tenant_id__`: set the token's tenants instead",
        ));
    }
    let life = request.expires_in.map(|seconds| i64::try_from(u128::from(seconds) * 1_000_000_000).unwrap_or(i64::MAX));
    let grant = Grant { roles: request.roles, tenants: request.tenants, matchers };
    Ok(Token { name: request.name, grant, created: now, expires: life.map(|life| now.saturating_add(life)) })
}

/// Proposes a command if the identity is authorized for it.
async fn carry_as(site: &Site, identity: &Identity, command: Command) -> Result<Response, RequestError> {
    // A restricted admin's permissions depend on the existing tokens and limits, so do not authorize against stale state.
    if identity.grant.is_restricted() {
        timeout(limits::CATCH_UP_WAIT, site.board.catch_up()).await.map_err(|_| AccessError::Stale)?;
    }
    let cluster = site.board.cluster().borrow().clone();
    identity.authorize(cluster.operation(&command))?;
    carry(site, command, &[]).await
}

async fn tokens(site: Site, request: Request) -> Result<Response, RequestError> {
    let identity = caller_identity(&request)?;
    let cluster = site.board.cluster().borrow().clone();
    let is_shown = |token: &&Token| identity.authorize(Operation::ManageToken(Some(token))).is_ok();
    let mut tokens: Vec<TokenReport> = cluster.access().tokens().filter(is_shown).map(token_report).collect();
    tokens.sort_by(|one, other| one.name.cmp(&other.name));
    Ok(json(StatusCode::OK, &tokens))
}

async fn create(site: Site, request: Request) -> Result<Response, RequestError> {
    let identity = caller_identity(&request)?;
    let token = new_token(read_json(request).await?, site.env.clock.now())?;
    let secret = secrets::token().map_err(|error| RequestError::new(StatusCode::INTERNAL_SERVER_ERROR, error))?;
    let mut report = token_report(&token);
    let done = carry_as(&site, &identity, Command::CreateToken { hash: secrets::hash(&secret), token }).await?;
    report.token = Some(secret);
    let mut response = json(StatusCode::OK, &report);
    response.extensions_mut().extend(done.extensions().clone());
    Ok(response)
}

async fn revoke(site: Site, request: Request) -> Result<Response, RequestError> {
    let identity = caller_identity(&request)?;
    let name = path_param(&request, "name");
    carry_as(&site, &identity, Command::RevokeToken { name }).await
}

async fn tenants(site: Site, request: Request) -> Result<Response, RequestError> {
    let identity = caller_identity(&request)?;
    let cluster = site.board.cluster().borrow().clone();
    let is_shown = |(tenant, _): &(&String, &TenantLimits)| identity.authorize(Operation::SeeLimits(tenant)).is_ok();
    Ok(json(StatusCode::OK, &cluster.access().tenants().iter().filter(is_shown).collect::<BTreeMap<_, _>>()))
}

async fn limit(site: Site, request: Request) -> Result<Response, RequestError> {
    let identity = caller_identity(&request)?;
    let TenantRequest { tenant, limits } = read_json(request).await?;
    carry_as(&site, &identity, Command::SetTenant { tenant, limits }).await
}

async fn whoami(_: Site, request: Request) -> Result<Response, RequestError> {
    let identity = caller_identity(&request)?;
    let expires = identity.expires.map(moment::format);
    Ok(json(StatusCode::OK, &TokenReport { expires, ..grant_report(&identity.name, &identity.grant) }))
}
