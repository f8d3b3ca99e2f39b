//! `/api/v1/tokens`, `/api/v1/tenants` and `/api/v1/whoami`: manages tokens and tenant limits.
//!
//! A token's secret appears only in the response that creates it. The cluster stores its hash.

mod quota;

use std::collections::BTreeMap;

use axum::extract::Request;
use axum::http::StatusCode;
use axum::http::header::DATE;
use axum::response::Response;
use jiff::Timestamp;
use jiff::fmt::rfc2822::DateTimePrinter;
use millpond_api::access::{CreateTokenRequest, QUOTA_PATH, SetTenantLimitsRequest, TokenReport};
use millpond_core::access::{AccessError, AccessGrant, AccessOperation, Principal, Role, TenantLimits, Token};
use millpond_core::cluster::ClusterCommand;
use millpond_core::limits;
use millpond_core::matcher::Matcher;
use millpond_core::query::filters::CompiledStreamSelector;
use millpond_core::query::parser::parse_selector;
use millpond_core::query::tenant_label::TENANT_LABEL;
use tokio::time::timeout;

use super::secrets;
use crate::context::NodeContext;
use crate::http::auth::caller_identity;
use crate::http::common::body::read_json;
use crate::http::common::response::json;
use crate::http::error::RequestError;
use crate::http::route_table::{RequiredAccess, RouteTrafficKind, Routes, path_param};
use crate::metadata::routes::catalogue::formed_cluster;
use crate::metadata::routes::cluster::forward_command;
use crate::metadata::routes::listing::{ListingOwner, json_listing};
use crate::runtime::timestamp;

pub fn routes(context: NodeContext) -> Routes {
    quota::register_metrics(&context);
    // The web page signs in with this route.
    let identity = Routes::builder(RouteTrafficKind::Admin, context.clone())
        .get("/api/v1/whoami", RequiredAccess::Authenticated, whoami)
        .build();
    Routes::builder(RouteTrafficKind::Admin, context)
        .get("/api/v1/tokens", RequiredAccess::AnyAdmin, tokens)
        .post("/api/v1/tokens", RequiredAccess::AnyAdmin, create)
        .post("/api/v1/tokens/{name}/revoke", RequiredAccess::AnyAdmin, revoke)
        .get("/api/v1/tenants", RequiredAccess::OPERATE, tenants)
        .get(QUOTA_PATH, RequiredAccess::OPERATE, quota::show)
        .post("/api/v1/tenants", RequiredAccess::AnyAdmin, set_tenant_limits)
        .build()
        .merge(identity.allowing_stale())
}

fn selector(matchers: &[Matcher]) -> Option<String> {
    let written: Vec<String> = matchers.iter().map(Matcher::to_string).collect();
    (!written.is_empty()).then(|| format!("{{{}}}", written.join(", ")))
}

fn grant_report(name: &str, grant: &AccessGrant) -> TokenReport {
    let AccessGrant { roles, tenants, matchers } = grant.clone();
    let (select, name) = (selector(&matchers), name.to_owned());
    TokenReport { name, roles, tenants, select, created: None, expires: None, token: None }
}

fn token_report(Token { name, grant, created, expires }: &Token) -> TokenReport {
    let (created, expires) = (Some(timestamp::format(*created)), expires.map(timestamp::format));
    TokenReport { created, expires, ..grant_report(name, grant) }
}

/// Parses the selector of a token or a rule group.
pub(crate) fn parse_select(text: &str) -> Result<Vec<Matcher>, RequestError> {
    let matchers = parse_selector(text)?;
    CompiledStreamSelector::new(&matchers)?;
    if matchers.iter().any(|matcher| matcher.name == TENANT_LABEL) {
        return Err(RequestError::bad_request(
            "`select` matches only stored labels, not `__tenant_id__`: set the token's tenants instead",
        ));
    }
    Ok(matchers)
}

fn new_token(request: CreateTokenRequest, now: i64) -> Result<Token, RequestError> {
    let matchers = request.select.as_deref().map_or_else(|| Ok(Vec::new()), parse_select)?;
    let is_selective = [Role::Read, Role::Delete, Role::Rules].iter().any(|role| request.roles.contains(role));
    if request.select.is_some() && (matchers.is_empty() || !is_selective || request.roles.contains(&Role::Admin)) {
        return Err(RequestError::bad_request(
            "`select` needs a non-empty selector and the read, rules or delete role, and cannot be combined with the admin role",
        ));
    }
    let lifetime =
        request.expires_in.map(|seconds| i64::try_from(u128::from(seconds) * 1_000_000_000).unwrap_or(i64::MAX));
    let grant = AccessGrant { roles: request.roles, tenants: request.tenants, matchers };
    Ok(Token {
        name: request.name,
        grant,
        created: now,
        expires: lifetime.map(|lifetime| now.saturating_add(lifetime)),
    })
}

/// Proposes a command to the metadata group if the caller is authorized for it.
async fn propose_as(
    context: &NodeContext,
    principal: &Principal,
    command: ClusterCommand,
) -> Result<Response, RequestError> {
    // A restricted admin's permissions depend on the existing tokens and limits, so do not authorize against stale state.
    if principal.grant.is_restricted() {
        timeout(limits::CATCH_UP_WAIT, context.state.freshness().catch_up())
            .await
            .map_err(|_| AccessError::StaleClusterState)?;
    }
    let cluster = context.state.cluster().current();
    principal.authorize(cluster.operation(&command))?;
    let tenants =
        if let ClusterCommand::CreateToken { token, .. } = &command { token.grant.tenants.clone() } else { [].into() };
    forward_command(context, if tenants.is_empty() { command } else { cluster.within_quota(tenants, command) }, &[])
        .await
}

async fn tokens(context: NodeContext, request: Request) -> Result<Response, RequestError> {
    let (principal, owner) = (caller_identity(&request)?, ListingOwner::of(&request)?);
    let cluster = formed_cluster(&context)?;
    let build = move || {
        let is_shown = |token: &&Token| principal.authorize(AccessOperation::ManageToken(Some(token))).is_ok();
        let mut tokens: Vec<TokenReport> = cluster.access().tokens().filter(is_shown).map(token_report).collect();
        tokens.sort_by(|one, other| one.name.cmp(&other.name));
        Ok(tokens)
    };
    json_listing(&context, owner, build).await
}

async fn create(context: NodeContext, request: Request) -> Result<Response, RequestError> {
    let principal = caller_identity(&request)?;
    let token = new_token(read_json(request).await?, context.request_time())?;
    let secret = secrets::token().map_err(|error| RequestError::new(StatusCode::INTERNAL_SERVER_ERROR, error))?;
    let mut report = token_report(&token);
    let done =
        propose_as(&context, &principal, ClusterCommand::CreateToken { hash: secrets::hash(&secret), token }).await?;
    report.token = Some(secret);
    let mut response = json(StatusCode::OK, &report);
    response.extensions_mut().extend(done.extensions().clone());
    Ok(response)
}

async fn revoke(context: NodeContext, request: Request) -> Result<Response, RequestError> {
    let principal = caller_identity(&request)?;
    let name = path_param(&request, "name");
    propose_as(&context, &principal, ClusterCommand::RevokeToken { name }).await
}

async fn tenants(context: NodeContext, request: Request) -> Result<Response, RequestError> {
    let principal = caller_identity(&request)?;
    let cluster = formed_cluster(&context)?;
    let is_shown =
        |(tenant, _): &(&String, &TenantLimits)| principal.authorize(AccessOperation::ViewLimits(tenant)).is_ok();
    Ok(json(StatusCode::OK, &cluster.access().tenants().iter().filter(is_shown).collect::<BTreeMap<_, _>>()))
}

async fn set_tenant_limits(context: NodeContext, request: Request) -> Result<Response, RequestError> {
    let principal = caller_identity(&request)?;
    let SetTenantLimitsRequest { tenant, limits } = read_json(request).await?;
    propose_as(&context, &principal, ClusterCommand::SetTenant { tenant, limits }).await
}

/// The response is dated by the cluster's time, against which `millpond delete` checks its own clock.
async fn whoami(context: NodeContext, request: Request) -> Result<Response, RequestError> {
    let principal = caller_identity(&request)?;
    let expires = principal.expires.map(timestamp::format);
    let mut response =
        json(StatusCode::OK, &TokenReport { expires, ..grant_report(&principal.name, &principal.grant) });
    let now = Timestamp::from_nanosecond(context.request_time().into()).ok();
    let date = now.and_then(|now| DateTimePrinter::new().timestamp_to_rfc9110_string(&now).ok()?.parse().ok());
    response.headers_mut().extend(date.map(|date| (DATE, date)));
    Ok(response)
}
