//! `issuers`: caches the keys of trusted JWT issuers and validates signed tokens.
//!
//! Parent: `node`. It loads keys from files and from the issuers' URLs every few minutes, and whenever a token has an unknown key. Request
//! authentication reads the cached keys. While an issuer is unreachable, its last keys stay valid. A restart reloads them, and so
//! does a change of the configured issuers.

pub mod routes;
pub mod service;
mod sign_in;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;
use std::{fs, slice};

use futures_util::FutureExt as _;
use jsonwebtoken::dangerous::insecure_decode_claims;
use jsonwebtoken::jwk::{Jwk, JwkSet};
use jsonwebtoken::{Algorithm, DecodingKey, Validation, decode, decode_header};
use millpond_core::access::{AccessError, Principal, TokenHash};
use millpond_core::config::{JwtAlgorithm, JwtIssuer};
use millpond_core::limits;
use serde::Deserialize as _;
use serde_json::{Map, Value};
use tokio::sync::{Semaphore, watch};
use tokio::time::Instant;

use self::sign_in::OidcEndpoints;
pub use self::sign_in::{SignInError, SignInGrant, SignInProvider, SignInTokens};
use crate::runtime::supervision::{Actor, ActorError, SelfRef};

type Claims = Map<String, Value>;
/// A verified JWT's claims, and the indexes of the `[[issuers]]` entries that accept its signature and audience, in order.
type VerifiedToken = Arc<(Claims, Vec<usize>)>;

/// One `[[issuers]]` entry of the cluster file, with its loaded keys. Several entries may name the same JWT issuer.
#[derive(Debug)]
struct IssuerEntry {
    issuer: JwtIssuer,
    /// The issuer's public signing keys, or `None` until they are first loaded.
    keys: watch::Sender<Option<JwkSet>>,
    /// The issuer's sign-in endpoints, and the HTTP client that fetched them.
    endpoints: watch::Sender<Option<(OidcEndpoints, reqwest::Client)>>,
}

/// One version of the `[[issuers]]` entries.
#[derive(Debug, Default)]
struct IssuerSet {
    known: Vec<IssuerEntry>,
    /// A cache of verified JWTs. Verifying a signature takes as long as handling ten requests.
    verified_token: Mutex<BTreeMap<TokenHash, VerifiedToken>>,
}

/// The trusted JWT issuers and their signing keys. Cheap to clone.
#[derive(Clone, Debug)]
pub struct TrustedJwtIssuers {
    current: watch::Sender<Arc<IssuerSet>>,
    /// Incremented to request a reload when a token's signing key or an issuer's discovery document is missing.
    missing: Arc<watch::Sender<u64>>,
    /// Limits the number of sign-ins that wait for an issuer.
    sign_ins: Arc<Semaphore>,
}

fn algorithm(signature: JwtAlgorithm) -> Algorithm {
    match signature {
        JwtAlgorithm::RS256 => Algorithm::RS256,
        JwtAlgorithm::RS384 => Algorithm::RS384,
        JwtAlgorithm::RS512 => Algorithm::RS512,
        JwtAlgorithm::PS256 => Algorithm::PS256,
        JwtAlgorithm::PS384 => Algorithm::PS384,
        JwtAlgorithm::PS512 => Algorithm::PS512,
        JwtAlgorithm::ES256 => Algorithm::ES256,
        JwtAlgorithm::ES384 => Algorithm::ES384,
        JwtAlgorithm::EdDSA => Algorithm::EdDSA,
    }
}

fn refused(why: impl ToString) -> AccessError {
    AccessError::InvalidJwt { why: why.to_string() }
}

impl IssuerEntry {
    /// Checks the signature, issuer and audience of a token.
    fn verify(&self, token: &str) -> Result<(), AccessError> {
        let header = decode_header(token).map_err(refused)?;
        let keys = self.keys.borrow();
        let named = |key: &&Jwk| header.kid.is_none() || key.common.key_id == header.kid;
        if !self.issuer.algorithms.iter().any(|signature| algorithm(*signature) == header.alg) {
            return Err(refused(format!("it is signed with {:?}, which the cluster file does not allow", header.alg)));
        }
        let mut validation = Validation::new(header.alg);
        validation.set_issuer(&[&self.issuer.issuer]);
        validation.set_audience(&[&self.issuer.audience]);
        validation.set_required_spec_claims(&["exp", "iss", "aud"]);
        // Token expiry is checked later against the node's clock, which may differ from the system clock.
        validation.validate_exp = false;
        let keys = keys.as_ref().ok_or_else(|| AccessError::KeysNotFetched { issuer: self.issuer.issuer.clone() })?;
        let mut error = AccessError::UnknownSigningKey { issuer: self.issuer.issuer.clone() };
        for key in keys.keys.iter().filter(named) {
            let decoded = DecodingKey::from_jwk(key).and_then(|key| decode::<Claims>(token, &key, &validation));
            match decoded {
                Ok(_) => return Ok(()),
                Err(why) => error = refused(why),
            }
        }
        Err(error)
    }
}

impl TrustedJwtIssuers {
    /// Creates the set of trusted JWT issuers from the cluster file, with no keys loaded yet.
    pub fn new(issuers: &[JwtIssuer]) -> Self {
        let sign_ins = Arc::new(Semaphore::new(limits::SIGN_INS_MAX));
        let trusted = Self { current: watch::Sender::default(), missing: Arc::default(), sign_ins };
        trusted.replace(issuers);
        trusted
    }

    /// Replaces the trusted issuers. An issuer that stays keeps its keys, because it may be unreachable now.
    pub fn replace(&self, issuers: &[JwtIssuer]) {
        let old = self.current();
        let entry = |issuer: &JwtIssuer| {
            let is_same = |old: &&IssuerEntry| old.issuer.issuer == issuer.issuer && old.issuer.keys == issuer.keys;
            let old = old.known.iter().find(is_same);
            IssuerEntry {
                issuer: issuer.clone(),
                keys: watch::Sender::new(old.and_then(|old| old.keys.borrow().clone())),
                endpoints: watch::Sender::new(old.and_then(|old| old.endpoints.borrow().clone())),
            }
        };
        let known = issuers.iter().map(entry).collect();
        self.current.send_replace(Arc::new(IssuerSet { known, verified_token: Mutex::default() }));
    }

    fn current(&self) -> Arc<IssuerSet> {
        Arc::clone(&self.current.borrow())
    }

    pub fn is_empty(&self) -> bool {
        self.current.borrow().known.is_empty()
    }

    /// Returns whether issuers are configured and `token` looks like a JWT rather than a token that this cluster issued.
    pub fn handles(&self, token: &str) -> bool {
        !self.is_empty() && token.split('.').count() == 3
    }

    /// Authenticates a JWT. `hash` is the token's hash and `now` is in nanoseconds since the Unix epoch.
    ///
    /// # Errors
    /// Returns `KeysNotFetched` or `UnknownSigningKey` if the signing key may become available shortly, and `InvalidJwt` if the token is
    /// invalid.
    pub fn identify(&self, token: &str, hash: TokenHash, now: i64) -> Result<Principal, AccessError> {
        let set = self.current();
        let verified_token = set.verified_token.lock().unwrap_or_else(PoisonError::into_inner).get(&hash).cloned();
        let verified_token = match verified_token {
            Some(verified_token) => verified_token,
            None => {
                let verified_token = self.verify(&set, token)?;
                let mut all = set.verified_token.lock().unwrap_or_else(PoisonError::into_inner);
                if all.len() >= limits::SIGNED_TOKENS_CACHED {
                    all.pop_first();
                }
                all.insert(hash, verified_token.clone());
                verified_token
            }
        };
        let (claims, entries) = &*verified_token;
        let identities = entries.iter().map(|at| set.known[*at].issuer.principal(claims, now / 1_000_000_000));
        identities.reduce(Result::or).unwrap_or_else(|| Err(refused("its issuer is not known")))
    }

    fn verify(&self, set: &IssuerSet, token: &str) -> Result<VerifiedToken, AccessError> {
        // The claims are not verified yet, so they are used only to choose which issuer entries to verify the token with.
        let claims: Claims = insecure_decode_claims(token).map_err(refused)?;
        let issuer = claims.get("iss").and_then(Value::as_str).unwrap_or_default();
        let audiences =
            claims.get("aud").map_or(&[][..], |aud| aud.as_array().map_or(slice::from_ref(aud), Vec::as_slice));
        let mut error = refused(format!("its issuer `{}` is not in the cluster file", issuer.escape_debug()));
        let of_issuer = || set.known.iter().enumerate().filter(|(_, known)| known.issuer.issuer == issuer);
        if of_issuer().next().is_some() {
            error = refused("its audience is not in the cluster file");
        }
        let mut entries = Vec::new();
        for (at, known) in of_issuer().filter(|(_, known)| audiences.iter().any(|aud| *aud == *known.issuer.audience)) {
            let verified = known.verify(token);
            if matches!(verified, Err(AccessError::UnknownSigningKey { .. } | AccessError::KeysNotFetched { .. })) {
                self.missing.send_modify(|missing| *missing += 1);
            }
            match verified {
                Ok(()) => entries.push(at),
                // The first `[[issuers]]` entry that accepts the token decides its roles. This entry's keys are not loaded yet, so fail
                // instead of letting a later entry decide.
                Err(unread @ AccessError::KeysNotFetched { .. }) if entries.is_empty() => return Err(unread),
                Err(why) => error = why,
            }
        }
        if entries.is_empty() { Err(error) } else { Ok(Arc::new((claims, entries))) }
    }

    /// Waits until the issuers or the keys of any of them change.
    pub async fn changed(&self) {
        let mut current = self.current.subscribe();
        let set = Arc::clone(&current.borrow_and_update());
        let keys = set.known.iter().map(|known| {
            let mut keys = known.keys.subscribe();
            async move { drop(keys.changed().await) }.boxed()
        });
        let replaced = async move { drop(current.changed().await) }.boxed();
        drop(futures_util::future::select_all(keys.chain([replaced])).await);
    }
}

impl IssuerSet {
    /// Stores an issuer's current keys. If they changed, clears the cache so that tokens are verified again.
    fn set_keys(&self, at: usize, keys: JwkSet) {
        let changed = self.known[at].keys.send_if_modified(|before| {
            let changed = before.as_ref() != Some(&keys);
            *before = Some(keys);
            changed
        });
        if changed {
            self.verified_token.lock().unwrap_or_else(PoisonError::into_inner).clear();
        }
    }
}

#[derive(Debug)]
pub enum IssuersMessage {
    /// Reloads the signing keys of all issuers.
    Reload,
    /// A JWT's signing key or an issuer's discovery document is not loaded.
    KeyMissing,
}

/// The actor that loads the issuers' keys.
#[derive(Debug)]
pub struct IssuersActor {
    issuers: TrustedJwtIssuers,
    /// Created on first use, because that reads the host's CA certificates.
    client: Option<reqwest::Client>,
    last_load: Option<Instant>,
}

impl Actor for IssuersActor {
    type Message = IssuersMessage;
    type Arguments = TrustedJwtIssuers;

    async fn pre_start(myself: &SelfRef<IssuersMessage>, issuers: TrustedJwtIssuers) -> Result<Self, ActorError> {
        myself.cast_on_change(issuers.current.subscribe(), || IssuersMessage::Reload);
        myself.cast_on_change(issuers.missing.subscribe(), || IssuersMessage::KeyMissing);
        drop(myself.cast_every(limits::ISSUER_RELOAD_EVERY, || IssuersMessage::Reload));
        drop(myself.cast_after(Duration::ZERO, IssuersMessage::Reload));
        Ok(Self { issuers, client: None, last_load: None })
    }

    async fn handle(&mut self, myself: &SelfRef<IssuersMessage>, message: IssuersMessage) -> Result<(), ActorError> {
        let recent = self.last_load.is_some_and(|read| read.elapsed() < limits::ISSUER_RELOAD_INTERVAL_MIN);
        if matches!(message, IssuersMessage::KeyMissing) && recent {
            return Ok(());
        }
        self.last_load = Some(Instant::now());
        let set = self.issuers.current();
        for at in 0..set.known.len() {
            let (issuers, client) = (Arc::clone(&set), self.client()?);
            myself.spawn(async move { read(&issuers, at, &client).await });
        }
        Ok(())
    }
}

impl IssuersActor {
    fn client(&mut self) -> reqwest::Result<reqwest::Client> {
        if let Some(client) = &self.client {
            return Ok(client.clone());
        }
        // `reqwest` is built without a crypto provider. If one is already installed, it is this same one.
        drop(rustls::crypto::aws_lc_rs::default_provider().install_default());
        Ok(self.client.insert(reqwest::Client::builder().timeout(limits::ISSUER_DEADLINE).build()?).clone())
    }
}

/// Fails if the key file of an issuer is unreadable or invalid. Blocks.
pub fn check_key_files(issuers: &[JwtIssuer]) -> Result<(), String> {
    issuers.iter().filter_map(|issuer| issuer.keys.as_ref()).try_for_each(|file| {
        let keys = fs::read(file).map_err(|error| format!("cannot read {file}: {error}"))?;
        serde_json::from_slice::<JwkSet>(&keys).map(drop).map_err(|error| format!("{file} is not a JWKS file: {error}"))
    })
}

async fn read(issuers: &IssuerSet, at: usize, client: &reqwest::Client) {
    let issuer = &issuers.known[at].issuer;
    let keys = match &issuer.keys {
        Some(file) => fs::read(file).map_err(|error| format!("{file}: {error}")),
        None => fetch(&issuers.known[at], client).await,
    };
    match keys.and_then(|keys| serde_json::from_slice::<JwkSet>(&keys).map_err(|error| error.to_string())) {
        Ok(keys) => issuers.set_keys(at, keys),
        Err(error) => tracing::warn!(issuer = issuer.issuer, error, "cannot load the keys of an issuer"),
    }
}

/// Fetches an issuer's keys through OpenID Connect discovery.
async fn fetch(
    IssuerEntry { issuer, endpoints, .. }: &IssuerEntry,
    client: &reqwest::Client,
) -> Result<Vec<u8>, String> {
    let discovery = format!("{}/.well-known/openid-configuration", issuer.issuer.trim_end_matches('/'));
    let discovery: Value =
        serde_json::from_slice(&get(client, &discovery).await?).map_err(|error| format!("{discovery}: {error}"))?;
    endpoints.send_replace(OidcEndpoints::deserialize(&discovery).ok().map(|found| (found, client.clone())));
    let keys = discovery.get("jwks_uri").and_then(Value::as_str).ok_or("its configuration has no `jwks_uri`")?;
    get(client, keys).await
}

async fn get(client: &reqwest::Client, url: &str) -> Result<Vec<u8>, String> {
    let failed = |error: reqwest::Error| format!("{url}: {error}");
    let response = client.get(url).send().await.and_then(reqwest::Response::error_for_status).map_err(failed)?;
    read_body(response).await.map_err(|error| format!("{url}: {error}"))
}

async fn read_body(mut response: reqwest::Response) -> Result<Vec<u8>, String> {
    let mut body = Vec::new();
    while let Some(piece) = response.chunk().await.map_err(|error| error.to_string())? {
        body.extend_from_slice(&piece);
        if body.len() > limits::ISSUER_RESPONSE_BYTES_MAX {
            return Err(format!("the response is larger than {} bytes", limits::ISSUER_RESPONSE_BYTES_MAX));
        }
    }
    Ok(body)
}

#[cfg(test)]
pub(crate) mod tests {
    use aws_lc_rs::rand::SystemRandom;
    use aws_lc_rs::signature::{ECDSA_P256_SHA256_FIXED_SIGNING, EcdsaKeyPair, KeyPair as _};
    use base64::Engine as _;
    use base64::engine::general_purpose::URL_SAFE_NO_PAD;
    use jsonwebtoken::{EncodingKey, Header, encode};
    use millpond_core::access::Role;
    use serde_json::json;

    use super::*;

    const NOW: i64 = 1_800_000_000;

    /// Generates a signing key and its public JWK.
    pub(crate) fn key(id: &str) -> (EncodingKey, Jwk) {
        let document = EcdsaKeyPair::generate_pkcs8(&ECDSA_P256_SHA256_FIXED_SIGNING, &SystemRandom::new()).unwrap();
        let pair = EcdsaKeyPair::from_pkcs8(&ECDSA_P256_SHA256_FIXED_SIGNING, document.as_ref()).unwrap();
        let key = EncodingKey::from_ec_der(document.as_ref());
        // An uncompressed point is a tag byte followed by the two coordinates.
        let number = |bytes: &[u8]| URL_SAFE_NO_PAD.encode(bytes);
        let (x, y) = pair.public_key().as_ref()[1..].split_at(32);
        let jwk = json!({"kty": "EC", "crv": "P-256", "kid": id, "x": number(x), "y": number(y)});
        (key, serde_json::from_value(jwk).unwrap())
    }

    pub(crate) fn signed(key: &EncodingKey, id: &str, claims: &Value) -> String {
        encode(&Header { kid: Some(id.to_owned()), ..Header::new(Algorithm::ES256) }, claims, key).unwrap()
    }

    fn identify(issuers: &TrustedJwtIssuers, token: &str) -> Result<Principal, AccessError> {
        assert!(issuers.handles(token) && !issuers.handles("mpt_1234"));
        issuers.identify(token, crate::security::secrets::hash(token), NOW * 1_000_000_000)
    }

    #[test]
    fn a_token_is_verified_with_the_keys_of_its_issuer() {
        let settings = r#"
            issuer = "https://login.example"
            audience = "millpond"
            grants = [{ roles = ["read"] }]
        "#;
        let issuers = TrustedJwtIssuers::new(&[toml::from_str(settings).unwrap()]);
        let ((ours, jwk), (other, _)) = (key("one"), key("one"));
        let claims = json!({"iss": "https://login.example", "aud": "millpond", "exp": NOW + 60, "sub": "ann"});
        let token = signed(&ours, "one", &claims);
        assert!(
            matches!(identify(&issuers, &token), Err(AccessError::KeysNotFetched { .. })),
            "the keys are not loaded yet"
        );
        issuers.current().set_keys(0, JwkSet { keys: vec![jwk] });
        for _ in 0..2 {
            let ann = identify(&issuers, &token).unwrap();
            assert!(&*ann.name == "ann" && ann.has_role(Role::Read) && !ann.has_role(Role::Write));
        }
        let refused = |key: &EncodingKey, id: &str, change: (&str, Value)| {
            let mut claims = claims.clone();
            claims[change.0] = change.1;
            identify(&issuers, &signed(key, id, &claims)).unwrap_err().to_string()
        };
        assert!(refused(&other, "one", ("sub", json!("ann"))).contains("InvalidSignature"));
        assert!(refused(&ours, "two", ("sub", json!("ann"))).contains("its signing key is not a known key"));
        assert!(refused(&ours, "one", ("aud", json!("other"))).contains("its audience"));
        assert!(refused(&ours, "one", ("iss", json!("https://evil.example"))).contains("not in the cluster file"));
        assert!(refused(&ours, "one", ("exp", json!(NOW - 3_600))).contains("expired"));
        let unsigned = token.rsplit_once('.').unwrap().0.to_owned() + ".";
        assert!(matches!(identify(&issuers, &unsigned), Err(AccessError::InvalidJwt { .. })));
        issuers.current().set_keys(0, JwkSet { keys: Vec::new() });
        assert!(
            matches!(identify(&issuers, &token), Err(AccessError::UnknownSigningKey { .. })),
            "the key was revoked"
        );
    }

    #[test]
    fn replaced_issuers_keep_their_keys_and_apply_to_cached_tokens() {
        let entry = |audience: &str, role: &str| {
            let grants = format!("[{{ roles = ['{role}'] }}]");
            toml::from_str(&format!("issuer = 'https://a'\naudience = '{audience}'\ngrants = {grants}")).unwrap()
        };
        let (issuers, (ours, jwk)) = (TrustedJwtIssuers::new(&[entry("page", "read")]), key("one"));
        issuers.current().set_keys(0, JwkSet { keys: vec![jwk] });
        let token = signed(&ours, "one", &json!({"iss": "https://a", "aud": "page", "exp": NOW + 60}));
        assert!(identify(&issuers, &token).unwrap().has_role(Role::Read));
        issuers.replace(&[entry("ci", "read"), entry("page", "write")]);
        assert_eq!(Vec::from_iter(identify(&issuers, &token).unwrap().grant.roles), [Role::Write]);
        issuers.replace(&[entry("ci", "read")]);
        assert!(identify(&issuers, &token).unwrap_err().to_string().contains("its audience"));
    }

    #[test]
    fn every_entry_of_an_issuer_is_tried_in_order() {
        let entry = |audience: &str, grant: &str| {
            toml::from_str(&format!("issuer = 'https://login.example'\naudience = '{audience}'\ngrants = [{grant}]"))
                .unwrap()
        };
        let issuers = TrustedJwtIssuers::new(&[
            entry("page", "{ claim = 'groups', value = 'ops', roles = ['operate'] }"),
            entry("ci", "{ roles = ['write'] }"),
            entry("page", "{ roles = ['read'] }"),
        ]);
        let (ours, jwk) = key("one");
        let roles = |audience: Value, groups: &str| {
            let claims = json!({"iss": "https://login.example", "aud": audience, "exp": NOW + 60, "groups": groups});
            identify(&issuers, &signed(&ours, "one", &claims)).map(|principal| Vec::from_iter(principal.grant.roles))
        };
        let learn = |at| issuers.current().set_keys(at, JwkSet { keys: vec![jwk.clone()] });
        learn(2);
        assert!(
            matches!(roles(json!("page"), "ops"), Err(AccessError::KeysNotFetched { .. })),
            "the first entry decides"
        );
        (0..2).for_each(learn);
        assert_eq!(roles(json!("page"), "ops"), Ok(vec![Role::Operate]));
        assert_eq!(roles(json!("page"), "dev"), Ok(vec![Role::Read]));
        assert_eq!(roles(json!(["other", "ci"]), "ops"), Ok(vec![Role::Write]));
    }
}
