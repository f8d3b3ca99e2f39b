//! `/api/v1/tokens`, `/api/v1/tenants` and `/api/v1/whoami`: who may do what, and how much.
//!
//! A token is shown once, in the answer to the request that makes it. The cluster keeps its hash.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use axum::extract::{Path, Request, State};
use axum::http::StatusCode;
use axum::response::Response;
use axum::routing::{get, post};
use axum::{Extension, Router};
use millpond::access::{AccessError, Grant, Identity, Operation, Role, TenantLimits, Token};
use millpond::cluster::Command;
use millpond::limits;
use millpond::matcher::Matcher;
use millpond::query::parser::parse_selector;
use millpond::query::pattern::StreamPattern;
use millpond::query::tenant_label::TENANT_LABEL;
use serde::{Deserialize, Serialize};
use tokio::time::timeout;

use super::admin::{bad, body, carry, respond};
use super::intake::Refused;
use super::json::json;
use crate::moment;
use crate::secrets;
use crate::site::Site;

/// The identity that the entrance gave a request.
type Asker = Extension<Arc<Identity>>;

/// What a token is to allow.
#[derive(Clone, Debug, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub struct TokenRequest {
    /// Its name.
    pub name: String,
    /// What its holder may do.
    pub roles: BTreeSet<Role>,
    /// With whose records; none: with everybody's.
    #[serde(default)]
    pub tenants: BTreeSet<String>,
    /// Which streams it sees, as in LogQL; none: all.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub select: Option<String>,
    /// For how many seconds it is good; none: until it is revoked.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expires_in: Option<u64>,
}

/// A token that was given out.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub struct TokenReport {
    /// Its name.
    pub name: String,
    /// What its holder may do.
    pub roles: BTreeSet<Role>,
    /// With whose records; none: with everybody's.
    pub tenants: BTreeSet<String>,
    /// Which streams it sees, as in LogQL; none: all.
    pub select: Option<String>,
    /// When it was made, RFC 3339.
    pub created: Option<String>,
    /// When it ends; none: when it is revoked.
    pub expires: Option<String>,
    /// The token itself; only in the answer to the request that makes it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub token: Option<String>,
}

/// Limits for one tenant, or none any more.
#[derive(Clone, Debug, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub struct TenantRequest {
    /// It.
    pub tenant: String,
    /// What it may use; none: what everybody may.
    pub limits: Option<TenantLimits>,
}

/// The routes.
pub fn router(site: Site) -> Router {
    Router::new()
        .route("/api/v1/tokens", get(tokens).post(create))
        .route("/api/v1/tokens/{name}/revoke", post(revoke))
        .route("/api/v1/tenants", get(tenants).post(limit))
        .route("/api/v1/whoami", get(whoami))
        .with_state(site)
}

fn selector(matchers: &[Matcher]) -> Option<String> {
    let written: Vec<String> = matchers.iter().map(Matcher::to_string).collect();
    (!written.is_empty()).then(|| format!("{{{}}}", written.join(", ")))
}

impl TokenReport {
    fn of(name: &str, grant: &Grant) -> Self {
        let Grant { roles, tenants, matchers } = grant.clone();
        let (select, name) = (selector(&matchers), name.to_owned());
        Self { name, roles, tenants, select, created: None, expires: None, token: None }
    }

    fn of_token(Token { name, grant, created, expires }: &Token) -> Self {
        let (created, expires) = (Some(moment::format(*created)), expires.map(moment::format));
        Self { created, expires, ..Self::of(name, grant) }
    }
}

impl TokenRequest {
    fn token(self, now: i64) -> Result<Token, Refused> {
        let matchers = self.select.as_deref().map_or_else(|| Ok(Vec::new()), parse_selector)?;
        StreamPattern::new(&matchers)?;
        let sees = self.roles.contains(&Role::Read);
        if self.select.is_some() && (matchers.is_empty() || !sees || self.roles.contains(&Role::Admin)) {
            return Err(bad("`select` narrows what a token with the role read sees, and an admin sees everything"));
        }
        if matchers.iter().any(|matcher| matcher.name == TENANT_LABEL) {
            return Err(bad("`select` sees only stored labels, not `__tenant_id__`: name the token's tenants instead"));
        }
        let life =
            self.expires_in.map(|seconds| i64::try_from(u128::from(seconds) * 1_000_000_000).unwrap_or(i64::MAX));
        let grant = Grant { roles: self.roles, tenants: self.tenants, matchers };
        Ok(Token { name: self.name, grant, created: now, expires: life.map(|life| now.saturating_add(life)) })
    }
}

/// Has a command carried out, if the identity may propose it.
async fn carry_as(site: &Site, identity: &Identity, command: Command) -> Result<Response, Refused> {
    // What a restricted admin may do depends on the tokens and limits that exist, so it is not judged by an old state.
    if identity.grant.is_restricted() {
        timeout(limits::CATCH_UP_WAIT, site.board.catch_up()).await.map_err(|_| AccessError::Stale)?;
    }
    let cluster = site.board.cluster().borrow().clone();
    identity.authorize(cluster.operation(&command))?;
    carry(site, command, &[]).await
}

async fn tokens(State(site): State<Site>, Extension(identity): Asker) -> Response {
    let cluster = site.board.cluster().borrow().clone();
    let is_shown = |token: &&Token| identity.authorize(Operation::ManageToken(Some(token))).is_ok();
    let mut tokens: Vec<TokenReport> = cluster.access().tokens().filter(is_shown).map(TokenReport::of_token).collect();
    tokens.sort_by(|one, other| one.name.cmp(&other.name));
    json(StatusCode::OK, &tokens)
}

async fn create(State(site): State<Site>, Extension(identity): Asker, request: Request) -> Response {
    respond(async {
        let token = body::<TokenRequest>(request).await?.token(site.env.clock.now())?;
        let secret = secrets::token().map_err(|error| Refused::new(StatusCode::INTERNAL_SERVER_ERROR, error))?;
        let mut report = TokenReport::of_token(&token);
        let done = carry_as(&site, &identity, Command::CreateToken { hash: secrets::hash(&secret), token }).await?;
        report.token = Some(secret);
        let mut response = json(StatusCode::OK, &report);
        response.extensions_mut().extend(done.extensions().clone());
        Ok(response)
    })
    .await
}

async fn revoke(State(site): State<Site>, Extension(identity): Asker, Path(name): Path<String>) -> Response {
    respond(carry_as(&site, &identity, Command::RevokeToken { name })).await
}

async fn tenants(State(site): State<Site>, Extension(identity): Asker) -> Response {
    let cluster = site.board.cluster().borrow().clone();
    let is_shown = |(tenant, _): &(&String, &TenantLimits)| identity.authorize(Operation::SeeLimits(tenant)).is_ok();
    json(StatusCode::OK, &cluster.access().tenants().iter().filter(is_shown).collect::<BTreeMap<_, _>>())
}

async fn limit(State(site): State<Site>, Extension(identity): Asker, request: Request) -> Response {
    respond(async {
        let TenantRequest { tenant, limits } = body(request).await?;
        carry_as(&site, &identity, Command::SetTenant { tenant, limits }).await
    })
    .await
}

async fn whoami(Extension(identity): Asker) -> Response {
    let expires = identity.expires.map(moment::format);
    json(StatusCode::OK, &TokenReport { expires, ..TokenReport::of(&identity.name, &identity.grant) })
}
