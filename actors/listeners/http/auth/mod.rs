//! Authentication and authorization. Turns the credentials of a request into an [`Identity`] before it is dispatched.
//!
//! A client sends a token as `Authorization: Bearer TOKEN` or as the Basic authentication password, or presents a TLS client certificate.
//! The response to a failed login is delayed. If authentication is off, every client is an admin.

pub mod credentials;

use std::net::IpAddr;
use std::sync::Arc;

use axum::extract::Request;
use axum::http::{HeaderMap, HeaderValue, Method, header, request};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use millpond::access::{AccessError, Identity, Role, TokenHash, contains_token};
use millpond::class::Class;
use millpond::config::CertificateGrant;
use millpond::limits;
use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep_until, timeout, timeout_at};

use self::credentials::Credentials;
use crate::board::Board;
use crate::clock::Clock;
use crate::issuers::Issuers;
use crate::listeners::http::common::headers::named_tenant;
use crate::listeners::http::common::params::decode_segment;
use crate::listeners::http::routes::RequiredAccess;
use crate::metrics::Metrics;
use crate::secrets;
use crate::site::Site;
use crate::tls::role_name;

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
    asks: bool,
    open_metrics: bool,
    cluster: String,
    certificates: Vec<CertificateGrant>,
    issuers: Issuers,
    metrics: Arc<Metrics>,
    board: Board,
    clock: Arc<dyn Clock>,
    admin_key: Option<TokenHash>,
    anybody: Arc<Identity>,
    /// Limits the number of failed logins that are being delayed.
    waiting: Semaphore,
}

impl Authenticator {
    /// `admin_key` is the hash of the admin key in the node's data directory.
    pub fn new(site: &Site, admin_key: Option<TokenHash>, issuers: Issuers) -> Self {
        let (node, cluster) = (&site.config.node, &site.config.cluster);
        Self {
            asks: node.authentication,
            open_metrics: node.open_metrics,
            cluster: cluster.name.to_string(),
            certificates: cluster.certificates.clone(),
            issuers,
            metrics: Arc::clone(&site.metrics),
            board: site.board.clone(),
            clock: Arc::clone(&site.env.clock),
            admin_key,
            anybody: Arc::new(Identity::anybody()),
            waiting: Semaphore::new(limits::LOGINS_WAITING_MAX),
        }
    }

    /// Returns true if authentication is on.
    pub(super) fn authenticates(&self) -> bool {
        self.asks
    }

    /// Returns whether requests on this connection need a token, because it has no accepted certificate.
    pub(super) fn needs_token(&self, whence: &ConnectionInfo) -> NeedsToken {
        NeedsToken(self.asks && self.certified(whence).is_none())
    }

    /// Authenticates a request and authorizes it for its route and for the tenants that it names.
    pub(super) async fn admit(
        self: &Arc<Self>,
        head: &request::Parts,
        need: RequiredAccess,
        whence: &ConnectionInfo,
    ) -> Result<(Arc<Identity>, Credentials), AccessError> {
        // OPTIONS is open because a CORS preflight carries no credentials.
        let is_open = head.method == Method::OPTIONS
            || need == RequiredAccess::Public
            || need == RequiredAccess::Metrics && self.open_metrics;
        if !self.asks || is_open {
            return Ok((Arc::clone(&self.anybody), Credentials::default()));
        }
        let token = shown(&head.headers).map(|text| Token { hash: secrets::hash(&text), text, from: whence.address });
        let identify = || match &token {
            Some(token) => self.holder(token),
            None => self.certified(whence).ok_or(AccessError::Nobody),
        };
        let identity = match identify() {
            Ok(identity) => identity,
            // Boxed to keep the future of every other request small.
            Err(error) => {
                Box::pin(self.identify_later(error, identify)).await.inspect_err(|error| self.count(error))?
            }
        };
        authorize(&identity, head, need)?;
        let guard = Arc::clone(self);
        let pass =
            token.map_or_else(Credentials::default, |token| Credentials::new(move || guard.holder(&token).map(drop)));
        Ok((Arc::new(identity), pass))
    }

    fn count(&self, error: &AccessError) {
        if error.class() == Class::Retry { self.metrics.login_deferred() } else { self.metrics.login_failed() }
    }

    /// Returns the identity of a connection that may send records without a token.
    pub(super) fn sender(&self, whence: &ConnectionInfo) -> Option<Identity> {
        if self.asks {
            self.certified(whence).filter(|identity| identity.has(Role::Write))
        } else {
            Some(Identity::anybody())
        }
    }

    /// Delays the response to a failed login. Checks again during the delay, because a new token or key may not have reached this node yet.
    async fn identify_later(
        &self,
        error: AccessError,
        identify: impl Fn() -> Result<Identity, AccessError>,
    ) -> Result<Identity, AccessError> {
        let Ok(_waits) = self.waiting.try_acquire() else { return Err(error) };
        let until = Instant::now() + limits::LOGIN_FAILED_WAIT;
        let mut outcome = Err(error);
        // Senders drop their records on 401, so report a token as unknown only after this node has caught up with the metadata group.
        if matches!(outcome, Err(AccessError::Unknown | AccessError::Stale)) {
            let mut cluster = self.board.cluster().subscribe();
            let known = async { while identify().is_err() && cluster.changed().await.is_ok() {} };
            let decided = async {
                tokio::select! {
                    biased;
                    () = known => {}
                    () = self.board.catch_up() => {}
                }
            };
            outcome = timeout(limits::CATCH_UP_WAIT, decided).await.map_or(Err(AccessError::Stale), |()| identify());
        }
        while matches!(outcome, Err(AccessError::NoKey { .. } | AccessError::KeysUnread { .. }))
            && timeout_at(until, self.issuers.changed()).await.is_ok()
        {
            outcome = identify();
        }
        if outcome.is_err() {
            sleep_until(until).await;
        }
        outcome
    }

    fn holder(&self, Token { text, hash, from }: &Token) -> Result<Identity, AccessError> {
        if self.issuers.are_asked(text) {
            return self.issuers.identify(text, *hash, self.clock.now());
        }
        if self.admin_key == Some(*hash) && from.is_some_and(|address| address.to_canonical().is_loopback()) {
            return Ok(Identity::of_role("the admin key", Role::Admin));
        }
        self.board.identify(hash, self.clock.now())
    }

    /// Returns the identity of a client certificate that the cluster file lists, or that the cluster's CA issued for a role.
    fn certified(&self, whence: &ConnectionInfo) -> Option<Identity> {
        if let Some(known) = self.certificates.iter().find(|known| whence.names.contains(&known.name)) {
            return Some(known.identity());
        }
        let of = |role: Role| (role, role_name(&self.cluster, role.as_str()));
        let (role, name) = Role::ALL.into_iter().map(of).find(|(_, name)| whence.names.contains(name))?;
        Some(Identity::of_role(&name, role))
    }
}

/// The token of a request. It has no `Debug`, so that it cannot be logged.
struct Token {
    text: String,
    hash: TokenHash,
    from: Option<IpAddr>,
}

/// A request extension that is true if the connection needs a token.
#[derive(Clone, Copy, Debug)]
pub(super) struct NeedsToken(pub(super) bool);

/// Authorizes a request from its method, path and headers. Handlers resolve the tenant again, but only a rejection here reaches the audit
/// log.
fn authorize(identity: &Identity, head: &request::Parts, need: RequiredAccess) -> Result<(), AccessError> {
    need.operation(&head.method).map_or(Ok(()), |operation| identity.authorize(operation))?;
    // A name in such a path would be written to the server log and to the metadata group's Raft log.
    if need.changes(&head.method) && decode_segment(head.uri.path()).is_ok_and(|path| contains_token(&path)) {
        return Err(AccessError::TokenInPath);
    }
    // The handler reports a malformed or missing header if it needs one.
    let Ok(named) = named_tenant(&head.headers) else { return Ok(()) };
    let tenants = match need {
        RequiredAccess::Role(Role::Write) => identity.sends_for(named).map(drop),
        RequiredAccess::Role(Role::Read) => identity.asks_of(named).map(drop),
        RequiredAccess::Role(Role::Operate | Role::Admin)
        | RequiredAccess::AnyAdmin
        | RequiredAccess::Public
        | RequiredAccess::Metrics
        | RequiredAccess::Authenticated => Ok(()),
    };
    tenants.or_else(|error| if error.is_of_request() { Ok(()) } else { Err(error) })
}

/// Changes a Basic challenge to a Bearer challenge if the request used a Bearer token. Otherwise a browser would show its own password
/// dialog over the web page.
pub(super) fn challenge(asked: &HeaderMap, answer: &mut HeaderMap) {
    let is_bearer = asked.get(header::AUTHORIZATION).is_some_and(|value| value.as_bytes().starts_with(b"Bearer "));
    if let Some(challenge) = answer.get_mut(header::WWW_AUTHENTICATE).filter(|_| is_bearer) {
        *challenge = HeaderValue::from_static("Bearer realm=\"millpond\"");
    }
}

/// Returns the authenticated identity of a request, or `Nobody` if the route table did not dispatch it.
pub(super) fn caller_identity(request: &Request) -> Result<Arc<Identity>, AccessError> {
    request.extensions().get::<Arc<Identity>>().cloned().ok_or(AccessError::Nobody)
}

/// Extracts the token from the request headers.
fn shown(headers: &HeaderMap) -> Option<String> {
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
        shown(&HeaderMap::from_iter([(header::AUTHORIZATION, value.parse().unwrap())]))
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
        assert_eq!(shown(&HeaderMap::new()), None);
        for nothing in ["Basic ???", "Digest x", "Bearer"] {
            assert_eq!(of(nothing).as_deref(), Some(""), "{nothing} must yield an empty token");
        }
    }
}
