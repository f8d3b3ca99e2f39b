//! Authentication and authorization. Turns the credentials of a request into a [`Principal`] before it is dispatched.
//!
//! A client sends a token as `Authorization: Bearer TOKEN` or as the Basic authentication password, or presents a TLS client certificate.
//! The response to a failed login is delayed. If authentication is off, every client is an admin.

pub mod credentials;
pub(crate) mod stale;

use std::net::IpAddr;
use std::sync::Arc;

use axum::extract::Request;
use axum::http::{HeaderMap, HeaderValue, Method, header, request};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use millpond_core::access::{AccessError, Principal, Role, TokenHash, contains_token};
use millpond_core::class::ErrorClass;
use millpond_core::cluster::ClusterState;
use millpond_core::config::Config;
use millpond_core::limits;
use tokio::sync::{Semaphore, watch};
use tokio::time::{Instant, sleep_until, timeout, timeout_at};

use self::credentials::Credentials;
use crate::context::NodeContext;
use crate::context::preview::logged_cluster;
use crate::context::state::NodeState;
use crate::http::common::headers::tenant_header;
use crate::http::common::params::{RequestParams, decode_segment};
use crate::http::error::RequestError;
use crate::http::route_table::{RequiredAccess, RouteMatch};
use crate::listeners::metrics::ListenerMetrics;
use crate::runtime::clock::Clock;
use crate::security::issuers::TrustedJwtIssuers;
use crate::security::secrets;
use crate::security::tls::role_name;

/// The header in which Datadog's clients send their token.
pub(super) const DATADOG_KEY_HEADER: &str = "dd-api-key";

/// The properties of a connection that matter for authentication.
#[derive(Clone, Debug, Default)]
pub struct ConnectionInfo {
    /// The client's IP address.
    pub address: Option<IpAddr>,
    /// The names in the client's certificate.
    pub names: Vec<String>,
}

/// Authenticates and authorizes requests.
#[derive(Debug)]
pub struct Authenticator {
    is_enabled: bool,
    open_metrics: bool,
    cluster: String,
    /// The node's configuration, for the permissions of client certificates.
    config: watch::Receiver<Arc<Config>>,
    issuers: TrustedJwtIssuers,
    metrics: Arc<ListenerMetrics>,
    node_state: NodeState,
    clock: Arc<dyn Clock>,
    admin_key: Option<TokenHash>,
    anonymous: Arc<Principal>,
    /// Limits how many responses to failed logins are being delayed at once.
    delayed_logins: Semaphore,
}

impl Authenticator {
    /// `admin_key` is the hash of the admin key in the node's data directory.
    pub fn new(context: &NodeContext, admin_key: Option<TokenHash>, issuers: TrustedJwtIssuers) -> Self {
        let Config { node, cluster } = &*context.config();
        Self {
            is_enabled: node.authentication,
            open_metrics: node.open_metrics,
            cluster: cluster.name.to_string(),
            config: context.config.subscribe(),
            issuers,
            metrics: context.metrics.of(),
            node_state: context.state.clone(),
            clock: Arc::clone(&context.env.clock),
            admin_key,
            anonymous: Arc::new(Principal::anonymous_admin()),
            delayed_logins: Semaphore::new(limits::LOGINS_WAITING_MAX),
        }
    }

    /// Returns true if authentication is on.
    pub(super) fn authenticates(&self) -> bool {
        self.is_enabled
    }

    /// Returns whether requests on this connection need a token, because it has no accepted certificate.
    pub(crate) fn needs_token(&self, connection: &ConnectionInfo) -> TokenRequirement {
        TokenRequirement(self.is_enabled && self.identify_certificate(connection).is_none())
    }

    /// Authenticates a request and authorizes it for its route and for the tenants that it names.
    pub(crate) async fn admit(
        self: &Arc<Self>,
        parts: &request::Parts,
        route: Option<RouteMatch<'_>>,
        connection: &ConnectionInfo,
    ) -> Result<(Arc<Principal>, Credentials), AccessError> {
        let access = RequiredAccess::of(route);
        // OPTIONS is open because a CORS preflight carries no credentials.
        let is_open = parts.method == Method::OPTIONS
            || access == RequiredAccess::Public
            || access == RequiredAccess::Metrics && self.open_metrics;
        if !self.is_enabled || is_open {
            return Ok((Arc::clone(&self.anonymous), Credentials::default()));
        }
        let is_stale = route.is_some_and(RouteMatch::allows_stale) && self.accepts_stale(parts);
        let logged = if is_stale {
            Some(Box::pin(logged_cluster(&self.node_state)).await.map_err(|_| AccessError::StaleClusterState)?)
        } else {
            None
        };
        let (principal, credentials) = self.identify_with(presented_token(&parts.headers), connection, logged).await?;
        if is_stale {
            principal.authorize(stale::OPERATION)?;
        }
        authorize(&principal, parts, route)?;
        Ok((principal, credentials))
    }

    /// Returns true if the URL asks for a stale read and the node file allows it.
    fn accepts_stale(&self, parts: &request::Parts) -> bool {
        let asks = |params: RequestParams| params.flag(stale::PARAMETER).unwrap_or(false);
        self.config.borrow().node.stale_reads && RequestParams::from_query(parts.uri.query()).is_ok_and(asks)
    }

    /// Returns the error for a denied request, with the next step if a stale read could serve it.
    pub(crate) fn refusal(
        &self,
        route: Option<RouteMatch<'_>>,
        parts: &request::Parts,
        cause: &AccessError,
    ) -> RequestError {
        let could_help = matches!(cause, AccessError::StaleClusterState)
            && route.is_some_and(RouteMatch::allows_stale)
            && !self.accepts_stale(parts);
        let error = cause.clone().into();
        if could_help { stale::suggest(&self.config.borrow().node, error) } else { error }
    }

    /// Authenticates a client by its token, or by its certificate if it has no token.
    pub(crate) async fn identify(
        self: &Arc<Self>,
        token: Option<String>,
        connection: &ConnectionInfo,
    ) -> Result<(Arc<Principal>, Credentials), AccessError> {
        self.identify_with(token, connection, None).await
    }

    async fn identify_with(
        self: &Arc<Self>,
        token: Option<String>,
        connection: &ConnectionInfo,
        logged: Option<Arc<ClusterState>>,
    ) -> Result<(Arc<Principal>, Credentials), AccessError> {
        if !self.is_enabled {
            return Ok((Arc::clone(&self.anonymous), Credentials::default()));
        }
        let may_catch_up = logged.is_none();
        let token =
            token.map(|text| PresentedToken { hash: secrets::hash(&text), text, from: connection.address, logged });
        let identify = || match &token {
            Some(token) => self.identify_token(token),
            None => self.identify_certificate(connection).ok_or(AccessError::MissingCredentials),
        };
        let principal = match identify() {
            Ok(principal) => principal,
            // Box the future that handles a failed login, so that it does not enlarge the future of every request.
            Err(error) => Box::pin(self.identify_later(error, may_catch_up, identify))
                .await
                .inspect_err(|error| self.count_failure(error))?,
        };
        let (guard, principal) = (Arc::clone(self), Arc::new(principal));
        let credentials = token.map_or_else(Credentials::default, |token| {
            let admitted = Arc::clone(&principal);
            Credentials::new(move || guard.check_again(&token, &admitted))
        });
        Ok((principal, credentials))
    }

    /// Fails if an open request's token is no longer valid, or a reload has changed what it grants.
    fn check_again(&self, token: &PresentedToken, admitted: &Principal) -> Result<(), AccessError> {
        let is_unchanged = self.identify_token(token)?.grant == admitted.grant;
        is_unchanged
            .then_some(())
            .ok_or_else(|| AccessError::InvalidJwt { why: "its permissions have changed".to_owned() })
    }

    fn count_failure(&self, error: &AccessError) {
        if error.class() == ErrorClass::Retry {
            self.metrics.logins_deferred.inc();
        } else {
            self.metrics.logins_failed.inc();
        }
    }

    /// Authenticates a connection whose protocol cannot carry a token, by its client certificate if authentication is on. Returns `None` if
    /// it may not send records.
    pub(super) fn sender(&self, connection: &ConnectionInfo) -> Option<Principal> {
        if self.is_enabled {
            self.identify_certificate(connection).filter(|principal| principal.has_role(Role::Write))
        } else {
            Some(Principal::anonymous_admin())
        }
    }

    /// Delays the response to a failed login. Checks again during the delay, because a new token or key may not have reached this node yet.
    async fn identify_later(
        &self,
        error: AccessError,
        may_catch_up: bool,
        identify: impl Fn() -> Result<Principal, AccessError>,
    ) -> Result<Principal, AccessError> {
        let Ok(_waits) = self.delayed_logins.try_acquire() else { return Err(error) };
        let until = Instant::now() + limits::LOGIN_FAILED_WAIT;
        let mut outcome = Err(error);
        // Senders drop their records on 401, so report a token as unknown only after this node has caught up with the metadata group.
        if may_catch_up && matches!(outcome, Err(AccessError::UnknownToken | AccessError::StaleClusterState)) {
            let mut cluster = self.node_state.cluster().subscribe();
            let known = async { while identify().is_err() && cluster.changed().await.is_ok() {} };
            let decided = async {
                tokio::select! {
                    biased;
                    () = known => {}
                    () = self.node_state.freshness().catch_up() => {}
                }
            };
            outcome = timeout(limits::CATCH_UP_WAIT, decided)
                .await
                .map_or(Err(AccessError::StaleClusterState), |()| identify());
        }
        while matches!(outcome, Err(AccessError::UnknownSigningKey { .. } | AccessError::KeysNotFetched { .. }))
            && timeout_at(until, self.issuers.changed()).await.is_ok()
        {
            outcome = identify();
        }
        if outcome.is_err() {
            sleep_until(until).await;
        }
        outcome
    }

    fn identify_token(
        &self,
        PresentedToken { text, hash, from, logged }: &PresentedToken,
    ) -> Result<Principal, AccessError> {
        if self.issuers.handles(text) {
            return self.issuers.identify(text, *hash, self.now());
        }
        if self.admin_key == Some(*hash) && from.is_some_and(|address| address.to_canonical().is_loopback()) {
            return Ok(Principal::with_role("the admin key", Role::Admin));
        }
        if let Some(logged) = logged.as_ref().filter(|_| self.config.borrow().node.stale_reads) {
            // The last entries may or may not be committed, so they can revoke a token but cannot create one.
            logged.access().authenticate(hash, self.now())?;
            return self.node_state.cluster().current().access().authenticate(hash, self.now());
        }
        self.node_state.freshness().identify(hash, self.now())
    }

    /// One wrong clock must neither expire a token nor extend it.
    fn now(&self) -> i64 {
        self.node_state.time().corrected(self.clock.now())
    }

    /// Returns the caller that a client certificate identifies, if the cluster file lists it or the cluster's CA issued it for a role.
    fn identify_certificate(&self, connection: &ConnectionInfo) -> Option<Principal> {
        let config = self.config.borrow();
        if let Some(known) = config.cluster.certificates.iter().find(|known| connection.names.contains(&known.name)) {
            return Some(known.principal());
        }
        let of = |role: Role| (role, role_name(&self.cluster, role.as_str()));
        let (role, name) = Role::ALL.into_iter().map(of).find(|(_, name)| connection.names.contains(name))?;
        Some(Principal::with_role(&name, role))
    }
}

/// The token of a request. It has no `Debug`, so that it cannot be logged.
struct PresentedToken {
    text: String,
    hash: TokenHash,
    from: Option<IpAddr>,
    /// For a stale read, the cluster state at the end of this node's Raft log.
    logged: Option<Arc<ClusterState>>,
}

/// A request extension that is true if the connection needs a token.
#[derive(Clone, Copy, Debug)]
pub(crate) struct TokenRequirement(pub(crate) bool);

/// Authorizes a request from its method, path and headers. Handlers resolve the tenant again, but only a rejection here reaches the audit
/// log.
fn authorize(principal: &Principal, parts: &request::Parts, route: Option<RouteMatch<'_>>) -> Result<(), AccessError> {
    let access = RequiredAccess::of(route);
    access.operation(&parts.method).map_or(Ok(()), |operation| principal.authorize(operation))?;
    // A name in the path of a request that changes the cluster is written to the server log and the metadata group's Raft log, so the path
    // must not contain a token.
    if RequiredAccess::changes(route, &parts.method)
        && decode_segment(parts.uri.path()).is_ok_and(|path| contains_token(&path))
    {
        return Err(AccessError::TokenInPath);
    }
    // If the tenant header is malformed or missing, the route's handler reports that when it needs the tenant.
    let Ok(named) = tenant_header(&parts.headers) else { return Ok(()) };
    let tenants = match access {
        RequiredAccess::Role(Role::Write | Role::Delete | Role::Rules) => principal.write_tenant(named).map(drop),
        RequiredAccess::Role(Role::Read) => principal.query_tenants(named).map(drop),
        RequiredAccess::Role(Role::Operate | Role::Admin)
        | RequiredAccess::AnyAdmin
        | RequiredAccess::AnyOperator
        | RequiredAccess::Public
        | RequiredAccess::Metrics
        | RequiredAccess::Authenticated => Ok(()),
    };
    tenants.or_else(|error| if error.is_bad_request() { Ok(()) } else { Err(error) })
}

/// Changes a Basic challenge to a Bearer challenge if the request used a Bearer token. Otherwise a browser would show its own password
/// dialog over the web page.
pub(super) fn adjust_challenge(request_headers: &HeaderMap, response_headers: &mut HeaderMap) {
    let is_bearer =
        request_headers.get(header::AUTHORIZATION).is_some_and(|value| value.as_bytes().starts_with(b"Bearer "));
    if let Some(adjust_challenge) = response_headers.get_mut(header::WWW_AUTHENTICATE).filter(|_| is_bearer) {
        *adjust_challenge = HeaderValue::from_static("Bearer realm=\"millpond\"");
    }
}

/// Returns the authenticated caller of a request, or `MissingCredentials` if the route table did not dispatch it.
pub(crate) fn caller_identity(request: &Request) -> Result<Arc<Principal>, AccessError> {
    request.extensions().get::<Arc<Principal>>().cloned().ok_or(AccessError::MissingCredentials)
}

/// Extracts the token from the request headers.
fn presented_token(headers: &HeaderMap) -> Option<String> {
    let Some(value) = headers.get(header::AUTHORIZATION) else {
        return Some(headers.get(DATADOG_KEY_HEADER)?.to_str().unwrap_or_default().trim().to_owned());
    };
    let value = value.to_str().unwrap_or_default().trim();
    let (scheme, rest) = value.split_once(' ').unwrap_or((value, ""));
    let is = |name: &str| scheme.eq_ignore_ascii_case(name);
    let decoded = (is("basic") || is("apikey")).then(|| STANDARD.decode(rest.trim()).ok()).flatten();
    // Elasticsearch clients send either `id:key` in Base64, or the configured key unchanged.
    if is("bearer") || is("splunk") || is("apikey") && decoded.is_none() {
        return Some(rest.trim().to_owned());
    }
    let pair = String::from_utf8(decoded.unwrap_or_default()).unwrap_or_default();
    let (user, password) = pair.split_once(':').unwrap_or((&pair, ""));
    // Some clients can be configured with only a user name.
    Some(if password.is_empty() { user } else { password }.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn of(value: &str) -> Option<String> {
        presented_token(&HeaderMap::from_iter([(header::AUTHORIZATION, value.parse().unwrap())]))
    }

    #[test]
    fn a_token_is_read_from_each_authorization_scheme() {
        let basic = |text: &str| of(&format!("Basic {}", STANDARD.encode(text)));
        assert_eq!(of("Bearer mpt_1").as_deref(), Some("mpt_1"));
        assert_eq!(of("bearer  mpt_1 ").as_deref(), Some("mpt_1"));
        assert_eq!(basic("grafana:mpt_1:2").as_deref(), Some("mpt_1:2"));
        assert_eq!(basic("mpt_1:").as_deref(), Some("mpt_1"));
        for other in ["Splunk mpt_1", "ApiKey mpt_1", &format!("ApiKey {}", STANDARD.encode("id:mpt_1"))] {
            assert_eq!(of(other).as_deref(), Some("mpt_1"), "{other}");
        }
        assert_eq!(presented_token(&HeaderMap::new()), None);
        for nothing in ["Basic ???", "Digest x", "Bearer"] {
            assert_eq!(of(nothing).as_deref(), Some(""), "{nothing} must yield an empty token");
        }
    }
}
