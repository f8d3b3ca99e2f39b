//! The settings of a [`Client`].

use std::fmt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use hyper::Uri;

use crate::access::{Access, read_token};
use crate::balancer::TieBreak;
use crate::client::Client;
use crate::credentials::Credentials;
use crate::dispatch::{Dispatcher, RetryPolicy};
use crate::error::{Error, FailedAttempt};
use crate::{http, limits, random, tls};

enum Token {
    Value(String),
    File(PathBuf),
}

/// The settings of a [`Client`], from [`Client::builder`].
#[must_use]
pub struct ClientBuilder {
    nodes: Vec<String>,
    credentials: Option<Credentials>,
    token: Option<Token>,
    tenant: Option<String>,
    ca_file: Option<PathBuf>,
    identity: Option<(PathBuf, PathBuf)>,
    request_timeout: Duration,
    query_timeout: Duration,
    retry: RetryPolicy,
}

impl ClientBuilder {
    pub(crate) fn new(nodes: Vec<String>) -> Self {
        Self {
            nodes,
            credentials: None,
            token: None,
            tenant: None,
            ca_file: None,
            identity: None,
            request_timeout: limits::REQUEST_TIMEOUT,
            query_timeout: limits::QUERY_TIMEOUT,
            retry: RetryPolicy::new(limits::RETRY_FOR),
        }
    }

    /// Authenticates with this token.
    pub fn token(mut self, token: impl Into<String>) -> Self {
        self.token = Some(Token::Value(token.into()));
        self
    }

    /// Authenticates with the token in this file. It is read again every 10 seconds and whenever a node refuses the token, so it can be
    /// replaced while the program runs.
    pub fn token_file(mut self, path: impl Into<PathBuf>) -> Self {
        self.token = Some(Token::File(path.into()));
        self
    }

    /// Writes to and reads from this tenant, instead of the token's. A client that only reads may name several, as in `a|b`.
    pub fn tenant(mut self, tenant: impl Into<String>) -> Self {
        self.tenant = Some(tenant.into());
        self
    }

    /// Trusts the CA certificates in this PEM file instead of the system's.
    pub fn ca_file(mut self, path: impl Into<PathBuf>) -> Self {
        self.ca_file = Some(path.into());
        self
    }

    /// Authenticates with the client certificate and private key in these PEM files.
    pub fn client_certificate(mut self, certificate: impl Into<PathBuf>, key: impl Into<PathBuf>) -> Self {
        self.identity = Some((certificate.into(), key.into()));
        self
    }

    /// Starts from the CLI's credentials, whose TLS configuration replaces the CA file and the client certificate.
    #[doc(hidden)]
    pub fn credentials(mut self, credentials: Credentials) -> Self {
        self.credentials = Some(credentials);
        self
    }

    /// Sets the timeout of one attempt to push or to open a tail. The default is 15 seconds.
    pub fn request_timeout(mut self, timeout: Duration) -> Self {
        self.request_timeout = timeout;
        self
    }

    /// Sets the timeout of one attempt to query. The default is 65 seconds, just above the nodes' own.
    pub fn query_timeout(mut self, timeout: Duration) -> Self {
        self.query_timeout = timeout;
        self
    }

    /// Sets how long a request is retried. The attempt in progress is not cut short. The default is 30 seconds; [`Duration::ZERO`] makes one
    /// attempt, and [`Duration::MAX`] never gives up.
    pub fn retry_for(mut self, duration: Duration) -> Self {
        self.retry.duration = duration;
        self
    }

    /// Also retries after the statuses 401 and 403, to wait for a new token. By default they are retried only if the token file has changed.
    pub fn retry_unauthorized(mut self, retry: bool) -> Self {
        self.retry.includes_unauthorized = retry;
        self
    }

    /// Returns [`Error::RefusedWithCode`] instead of [`Error::Refused`], so that [`Error::code`] tells apart the causes of one status, such
    /// as a syntax error and the series limit. It is off by default, because programs for 0.2.0 match the other variant.
    pub fn error_codes(mut self, enable: bool) -> Self {
        self.retry.keeps_codes = enable;
        self
    }

    /// Calls `observer` for each failed attempt that is going to be retried.
    pub fn on_retry(mut self, observer: impl Fn(&FailedAttempt) + Send + Sync + 'static) -> Self {
        self.retry.observer = Some(Arc::new(observer));
        self
    }

    /// Reads the files and creates the client. It does not connect yet, and needs no runtime.
    ///
    /// # Errors
    /// [`Error::Invalid`] if there is no node, or a URL, token, tenant or file is unusable.
    pub fn build(self) -> Result<Client, Error> {
        let nodes: Vec<String> = self.nodes.iter().map(|url| node_url(url)).collect::<Result<_, _>>()?;
        if nodes.is_empty() {
            return Err(Error::Invalid("a client needs the URL of at least one node".to_owned()));
        }
        let uses_tls = nodes.iter().any(|url| url.starts_with("https"));
        let mut credentials = match self.credentials {
            Some(credentials) => credentials,
            None if uses_tls => Credentials::new(tls::config(self.ca_file.as_deref(), self.identity.as_ref())?),
            None if self.ca_file.is_some() || self.identity.is_some() => {
                return Err(Error::Invalid("certificates have no effect on http:// URLs: use https://".to_owned()));
            }
            None => Credentials::default(),
        };
        let (token, token_file) = match self.token {
            Some(Token::Value(token)) => (Some(token), None),
            Some(Token::File(path)) => (Some(read_token(&path)?), Some(path)),
            None => (None, None),
        };
        if let Some(token) = token {
            let invalid = |_| Error::Invalid("the token contains invalid characters".to_owned());
            credentials = credentials.token(token.trim()).map_err(invalid)?;
        }
        if let Some(tenant) = self.tenant {
            let invalid = |_| Error::Invalid(format!("{tenant:?} is not a valid tenant name"));
            credentials = credentials.tenant(&tenant).map_err(invalid)?;
        }
        let access = Access::new(http::Client::with_credentials(self.request_timeout, credentials), token_file);
        // Short-lived programs would otherwise all use the first node.
        let dispatcher = Dispatcher::new(nodes, access, random::number() as usize, TieBreak::Rotate);
        Ok(Client { dispatcher, retry: self.retry, query_timeout: self.query_timeout })
    }
}

/// Leaves out the token.
impl fmt::Debug for ClientBuilder {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("ClientBuilder").field("nodes", &self.nodes).finish_non_exhaustive()
    }
}

/// Checks a node's URL, and returns it without a trailing slash.
fn node_url(url: &str) -> Result<String, Error> {
    // The message must not repeat a password.
    if url.contains('@') {
        return Err(Error::Invalid("a node's URL must not contain credentials: set a token instead".to_owned()));
    }
    let has_host = url.parse::<Uri>().is_ok_and(|uri| uri.host().is_some_and(|host| !host.is_empty()));
    if has_host && (url.starts_with("http://") || url.starts_with("https://")) && !url.contains(['?', '#']) {
        Ok(url.trim_end_matches('/').to_owned())
    } else {
        Err(Error::Invalid(format!("{url:?} is not a node's URL, such as https://logs.example.com:3100")))
    }
}
