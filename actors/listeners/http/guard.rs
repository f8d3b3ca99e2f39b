//! Who asks, and whether he may: what a request shows becomes an [`Identity`], once, before any route sees it.
//!
//! A token comes as `Authorization: Bearer TOKEN` or as the password of Basic authentication, a certificate with the connection. Who
//! fails waits for his answer, which costs him time and the node nothing. Where a node asks nobody who he is, everybody is an admin.

use std::net::IpAddr;
use std::sync::Arc;

use axum::extract::Request;
use axum::http::{HeaderMap, HeaderValue, Method, StatusCode, header, request};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use millpond::access::{AccessError, Identity, Role, TokenHash};
use millpond::config::CertificateGrant;
use millpond::limits;
use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep, sleep_until, timeout_at};

use super::intake::Refused;
use super::routes::{Need, need};
use crate::board::Board;
use crate::clock::Clock;
use crate::issuers::Issuers;
use crate::metrics::Metrics;
use crate::secrets;
use crate::site::Site;
use crate::tls::role_name;

/// Where a request comes from, as far as the connection tells.
#[derive(Clone, Debug, Default)]
pub struct Whence {
    /// The address of whoever connected.
    pub address: Option<IpAddr>,
    /// The names in the certificate that was shown.
    pub names: Vec<String>,
}

/// Judges who asks.
#[derive(Debug)]
pub struct Guard {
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
    /// Failed logins that wait for their answer.
    waiting: Semaphore,
}

impl Guard {
    /// That of a node, whose data folder has this admin key.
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

    /// Whether a request is one that operators want to know of later: it changes more than what is stored.
    pub(super) fn changes(&self, head: &request::Parts) -> bool {
        let of_operators = [Need::Role(Role::Operate), Need::Role(Role::Admin)];
        self.asks && !head.method.is_safe() && of_operators.contains(&need(&head.method, head.uri.path()))
    }

    /// Who asks. Refuses whom nobody knows, and who has not the role for it.
    pub(super) async fn admit(&self, head: &request::Parts, whence: &Whence) -> Result<Arc<Identity>, AccessError> {
        if !self.asks {
            return Ok(Arc::clone(&self.anybody));
        }
        let need = need(&head.method, head.uri.path());
        // A browser asks whether a page may send, and shows nothing yet.
        if head.method == Method::OPTIONS || need == Need::Nothing || need == Need::Metrics && self.open_metrics {
            return Ok(Arc::clone(&self.anybody));
        }
        let identity = match self.identify(&head.headers, whence) {
            Ok(identity) => identity,
            Err(error) => {
                self.identify_later(error, &head.headers, whence).await.inspect_err(|_| self.metrics.login_failed())?
            }
        };
        match need {
            Need::Role(role) if !identity.has(role) => Err(AccessError::Role { name: identity.name.to_string(), role }),
            Need::Role(_) | Need::Nothing | Need::Metrics | Need::Name => Ok(Arc::new(identity)),
        }
    }

    /// Who may send by the certificate of a connection alone.
    pub(super) fn sender(&self, whence: &Whence) -> Option<Identity> {
        if self.asks {
            self.certified(whence).filter(|identity| identity.has(Role::Write))
        } else {
            Some(Identity::anybody())
        }
    }

    /// Has who failed wait. A token that was just made may be heard of here meanwhile.
    async fn identify_later(
        &self,
        error: AccessError,
        headers: &HeaderMap,
        whence: &Whence,
    ) -> Result<Identity, AccessError> {
        let Ok(_waits) = self.waiting.try_acquire() else { return Err(error) };
        let until = Instant::now() + limits::LOGIN_FAILED_WAIT;
        let mut cluster = self.board.cluster().subscribe();
        loop {
            let news = if error == AccessError::Unknown {
                timeout_at(until, cluster.changed()).await.is_ok_and(|seen| seen.is_ok())
            } else {
                matches!(error, AccessError::NoKey { .. }) && timeout_at(until, self.issuers.changed()).await.is_ok()
            };
            if !news {
                break;
            }
            if let Ok(identity) = self.identify(headers, whence) {
                return Ok(identity);
            }
        }
        sleep_until(until).await;
        Err(error)
    }

    fn identify(&self, headers: &HeaderMap, whence: &Whence) -> Result<Identity, AccessError> {
        self.holder(shown(headers).as_deref(), whence)
    }

    fn holder(&self, token: Option<&str>, whence: &Whence) -> Result<Identity, AccessError> {
        let Some(token) = token else { return self.certified(whence).ok_or(AccessError::Nobody) };
        let hash = secrets::hash(token);
        if self.issuers.are_asked(token) {
            return self.issuers.identify(token, hash, self.clock.now());
        }
        if self.admin_key == Some(hash) && whence.address.is_some_and(|address| address.to_canonical().is_loopback()) {
            return Ok(Identity::of_role("the admin key", Role::Admin));
        }
        self.board.cluster().borrow().access().identify(&hash, self.clock.now())
    }

    /// Who shows a certificate that the cluster file knows, or that the cluster's own authority made for a role.
    fn certified(&self, whence: &Whence) -> Option<Identity> {
        if let Some(known) = self.certificates.iter().find(|known| whence.names.contains(&known.name)) {
            return Some(known.identity());
        }
        let of = |role: Role| (role, role_name(&self.cluster, role.as_str()));
        let (role, name) = Role::ALL.into_iter().map(of).find(|(_, name)| whence.names.contains(name))?;
        Some(Identity::of_role(&name, role))
    }
}

/// What a request showed, for routes that outlast the moment at which it was judged.
#[derive(Clone)]
pub(super) struct Pass {
    guard: Arc<Guard>,
    token: Option<String>,
    whence: Whence,
}

impl Pass {
    pub(super) fn of(guard: &Arc<Guard>, headers: &HeaderMap, whence: &Whence) -> Self {
        Self { guard: Arc::clone(guard), token: shown(headers), whence: whence.clone() }
    }

    /// Whether this connection is let in only with a token. It tells nothing of any token.
    pub(super) fn needs_token(&self) -> bool {
        self.guard.asks && self.guard.certified(&self.whence).is_none()
    }

    /// Waits until the token has expired or was revoked.
    pub(super) async fn ends(self) -> AccessError {
        if !self.guard.asks {
            return std::future::pending().await;
        }
        loop {
            sleep(limits::PASS_CHECK_EVERY).await;
            if let Err(error) = self.guard.holder(self.token.as_deref(), &self.whence) {
                return error;
            }
        }
    }
}

/// Asks who failed with a Bearer token for another one. Asked for a password, a browser would cover the page with a dialog of its own.
pub(super) fn challenge(asked: &HeaderMap, answer: &mut HeaderMap) {
    let is_bearer = asked.get(header::AUTHORIZATION).is_some_and(|value| value.as_bytes().starts_with(b"Bearer "));
    if let Some(challenge) = answer.get_mut(header::WWW_AUTHENTICATE).filter(|_| is_bearer) {
        *challenge = HeaderValue::from_static("Bearer realm=\"millpond\"");
    }
}

/// Who asks, as the entrance has found out.
///
/// # Errors
/// `Nobody` where the request did not come through it.
pub(super) fn asker(request: &Request) -> Result<Arc<Identity>, AccessError> {
    request.extensions().get::<Arc<Identity>>().cloned().ok_or(AccessError::Nobody)
}

/// The token that a request shows.
fn shown(headers: &HeaderMap) -> Option<String> {
    let Some(value) = headers.get(header::AUTHORIZATION) else {
        return Some(headers.get("dd-api-key")?.to_str().unwrap_or_default().trim().to_owned());
    };
    let value = value.to_str().unwrap_or_default().trim();
    let (scheme, rest) = value.split_once(' ').unwrap_or((value, ""));
    let is = |name: &str| scheme.eq_ignore_ascii_case(name);
    let decoded = (is("basic") || is("apikey")).then(|| STANDARD.decode(rest.trim()).ok()).flatten();
    // Elasticsearch's clients send `id:key` in Base64, or what they are given as it is.
    if is("bearer") || is("splunk") || is("apikey") && decoded.is_none() {
        return Some(rest.trim().to_owned());
    }
    let pair = String::from_utf8(decoded.unwrap_or_default()).unwrap_or_default();
    let (user, password) = pair.split_once(':').unwrap_or((&pair, ""));
    // Some clients have a place for a user alone.
    Some(if password.is_empty() { user } else { password }.to_owned())
}

impl From<AccessError> for Refused {
    fn from(error: AccessError) -> Self {
        let status = if error.is_of_login() {
            StatusCode::UNAUTHORIZED
        } else if error.is_of_request() {
            StatusCode::BAD_REQUEST
        } else {
            StatusCode::FORBIDDEN
        };
        Self::new(status, error)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn of(value: &str) -> Option<String> {
        shown(&HeaderMap::from_iter([(header::AUTHORIZATION, value.parse().unwrap())]))
    }

    #[test]
    fn a_token_is_shown_as_bearer_or_as_a_password() {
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
            assert_eq!(of(nothing).as_deref(), Some(""), "{nothing} is shown, and good for nothing");
        }
    }
}
