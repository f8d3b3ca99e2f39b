//! The node's side of OpenID Connect sign-in: the authorization code flow with PKCE, and refresh tokens.
//!
//! The web UI holds the OAuth `state` and the PKCE code verifier. The resulting ID token is validated on each request, like any JWT.

use std::collections::BTreeSet;
use std::fs;

use millpond_core::class::ErrorClass;
use serde::{Deserialize, Serialize};

use super::{IssuerEntry, IssuerSet, TrustedJwtIssuers, read_body};

/// The sign-in endpoints from an issuer's discovery document.
#[derive(Clone, Debug, Deserialize)]
pub(super) struct OidcEndpoints {
    authorization_endpoint: String,
    token_endpoint: String,
}

/// An issuer that users can sign in with.
#[derive(Debug, Serialize)]
pub struct SignInProvider {
    issuer: String,
    client_id: String,
    scope: String,
    /// The URL of the issuer's sign-in page, or `None` until its discovery document has been fetched.
    authorization_endpoint: Option<String>,
}

/// An authorization code or refresh token that an issuer gave to a browser.
#[derive(Deserialize)]
pub struct SignInGrant {
    issuer: String,
    #[serde(flatten)]
    proof: OAuthGrantType,
}

#[derive(Deserialize)]
#[serde(tag = "grant_type", rename_all = "snake_case")]
enum OAuthGrantType {
    AuthorizationCode { code: String, code_verifier: String, redirect_uri: String },
    RefreshToken { refresh_token: String },
}

/// The tokens returned to the web UI in exchange for an authorization code or refresh token.
#[derive(Deserialize, Serialize)]
pub struct SignInTokens {
    id_token: String,
    refresh_token: Option<String>,
}

#[derive(Deserialize)]
struct OAuthError {
    error: String,
    error_description: Option<String>,
}

/// The reason that a sign-in failed.
#[derive(Debug, thiserror::Error)]
pub enum SignInError {
    /// The issuer is not configured for sign-in.
    #[error("the cluster file has no such issuer with `sign_in = true`")]
    Unknown,
    #[error("too many concurrent sign-ins: try again")]
    Busy,
    /// The issuer is unreachable or sent an invalid response.
    #[error("the request to the issuer failed: {0}")]
    Unavailable(String),
    #[error("cannot read this node's `client_secret_file`: {0}")]
    Secret(std::io::Error),
    #[error("the issuer refused the sign-in: {0}")]
    Refused(String),
}

impl SignInError {
    pub fn class(&self) -> ErrorClass {
        match self {
            Self::Busy | Self::Unavailable(_) | Self::Secret(_) => ErrorClass::Retry,
            Self::Unknown | Self::Refused(_) => ErrorClass::Refuse,
        }
    }
}

impl OAuthGrantType {
    fn form(&self, client_id: &str) -> String {
        let mut form = form_urlencoded::Serializer::new(String::new());
        match self {
            Self::AuthorizationCode { code, code_verifier, redirect_uri } => form
                .append_pair("grant_type", "authorization_code")
                .extend_pairs([("code", code), ("code_verifier", code_verifier), ("redirect_uri", redirect_uri)]),
            Self::RefreshToken { refresh_token } => {
                form.append_pair("grant_type", "refresh_token").append_pair("refresh_token", refresh_token)
            }
        };
        form.append_pair("client_id", client_id).finish()
    }
}

impl IssuerSet {
    /// Returns the `[[issuers]]` entries that allow sign-in, at most one per issuer, because the web UI identifies an entry only by its
    /// issuer.
    fn sign_in_entries(&self) -> impl Iterator<Item = &IssuerEntry> {
        let mut seen = BTreeSet::new();
        self.known.iter().filter(move |known| known.issuer.sign_in && seen.insert(&known.issuer.issuer))
    }
}

impl TrustedJwtIssuers {
    /// Returns the sign-in providers. Triggers a reload if an issuer's discovery document is missing.
    pub fn providers(&self) -> Vec<SignInProvider> {
        let provider = |IssuerEntry { issuer, endpoints, .. }: &IssuerEntry| {
            let endpoint = endpoints.borrow().as_ref().map(|(endpoints, _)| endpoints.authorization_endpoint.clone());
            if endpoint.is_none() {
                self.missing.send_modify(|missing| *missing += 1);
            }
            SignInProvider {
                issuer: issuer.issuer.clone(),
                client_id: issuer.audience.clone(),
                scope: issuer.scopes.iter().fold("openid".to_owned(), |all, scope| all + " " + scope),
                authorization_endpoint: endpoint,
            }
        };
        self.current().sign_in_entries().map(provider).collect()
    }

    /// Exchanges an authorization code or refresh token for an ID token at the issuer.
    pub async fn redeem(&self, SignInGrant { issuer, proof }: SignInGrant) -> Result<SignInTokens, SignInError> {
        let set = self.current();
        let known = set.sign_in_entries().find(|known| known.issuer.issuer == issuer).ok_or(SignInError::Unknown)?;
        let _permit = self.sign_ins.try_acquire().map_err(|_| SignInError::Busy)?;
        let found = known.endpoints.borrow().clone();
        let (endpoints, client) = found
            .ok_or_else(|| SignInError::Unavailable("its discovery document has not been fetched yet".to_owned()))?;
        let mut request = client
            .post(&endpoints.token_endpoint)
            .header("content-type", "application/x-www-form-urlencoded")
            .body(proof.form(&known.issuer.audience));
        if let Some(file) = &known.issuer.client_secret_file {
            let secret = fs::read_to_string(file).map_err(SignInError::Secret)?;
            // RFC 6749, 2.3.1: the client id and secret are form-encoded before they are used for Basic authentication.
            let encoded = |text: &str| form_urlencoded::byte_serialize(text.as_bytes()).collect::<String>();
            request = request.basic_auth(encoded(&known.issuer.audience), Some(encoded(secret.trim())));
        }
        let response = request.send().await.map_err(|error| SignInError::Unavailable(error.to_string()))?;
        let status = response.status();
        let body = read_body(response).await.map_err(SignInError::Unavailable)?;
        serde_json::from_slice(&body).map_err(|_| match serde_json::from_slice(&body) {
            Ok(OAuthError { error, error_description }) => SignInError::Refused(error_description.unwrap_or(error)),
            Err(_) => SignInError::Unavailable(format!("it responded with {status} and no ID token")),
        })
    }
}
