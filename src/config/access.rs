//! The `[[issuers]]` and `[[certificates]]` tables of a cluster file, which grant access to JWTs and client certificates.
//!
//! Nodes may temporarily disagree on these settings, because each node authenticates its own requests.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use super::{ConfigError, ConfigStreamSelector, check_range};
use crate::access::{AccessError, AccessGrant, Principal, Role, check_tenant};
use crate::limits;

/// The clock skew tolerated when checking a JWT's validity period, in seconds.
const CLOCK_SKEW_SECONDS: i64 = 60;
/// The JWT claims that can supply the user's name, in order of preference.
const NAME_CLAIMS: [&str; 4] = ["email", "preferred_username", "name", "sub"];
/// The claims whose value is a space-separated list (RFC 8693, section 4.2; `scp` is Microsoft's name for `scope`).
const SPACE_SEPARATED: [&str; 2] = ["scope", "scp"];

/// A JWT signature algorithm.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[allow(missing_docs, reason = "defined in RFC 7518 and RFC 8037")]
pub enum JwtAlgorithm {
    RS256,
    RS384,
    RS512,
    PS256,
    PS384,
    PS512,
    ES256,
    ES384,
    EdDSA,
}

fn usual_signatures() -> BTreeSet<JwtAlgorithm> {
    [JwtAlgorithm::RS256, JwtAlgorithm::ES256].into()
}

fn usual_scopes() -> Vec<String> {
    vec!["profile".to_owned(), "email".to_owned()]
}

/// A trusted issuer of JWTs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct JwtIssuer {
    /// The issuer URL, as it appears in `iss`.
    pub issuer: String,
    /// The required `aud` claim.
    pub audience: String,
    /// The accepted signature algorithms.
    #[serde(default = "usual_signatures")]
    pub algorithms: BTreeSet<JwtAlgorithm>,
    /// The path of a JWKS file. If unset, the keys are discovered from the issuer URL.
    pub keys: Option<String>,
    /// Whether users sign in to the web UI through this issuer. If so, `audience` is the client id.
    #[serde(default)]
    pub sign_in: bool,
    /// The scopes requested at sign-in, in addition to `openid`.
    #[serde(default = "usual_scopes")]
    pub scopes: Vec<String>,
    /// The path of a file with the client secret, if the issuer requires one.
    pub client_secret_file: Option<String>,
    /// The rules that map this issuer's tokens to permissions. The first match applies.
    pub grants: Vec<ClaimGrant>,
}

/// The permissions given to JWTs with matching claims.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ClaimGrant {
    /// The claim to match. If unset, every token matches.
    pub claim: Option<String>,
    /// The value that the claim must equal, or contain if it is a list.
    pub value: Option<String>,
    /// Additional claims that the token must have, with their values.
    #[serde(default)]
    pub require: BTreeMap<String, ClaimValue>,
    pub roles: BTreeSet<Role>,
    /// The accessible tenants. Empty means all.
    #[serde(default)]
    pub tenants: BTreeSet<String>,
    /// A claim that lists the tenants, overriding `tenants`.
    pub tenants_claim: Option<String>,
    /// A selector that limits which streams the token may read. If unset, all are visible.
    pub select: Option<ConfigStreamSelector>,
}

/// The value that a JWT claim must have for a permission rule to match.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(untagged, expecting = "expected a string, true or false; put the name of a nested claim in quotes")]
pub enum ClaimValue {
    /// The claim must equal this string, or contain it if it is a list.
    Text(String),
    /// The claim must be this boolean. Some providers send it as a string.
    Flag(bool),
}

/// The permissions given to clients that present a certificate with a given name.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct CertificateGrant {
    /// The name that the client certificate must contain.
    pub name: String,
    pub roles: BTreeSet<Role>,
    /// The accessible tenants. Empty means all.
    #[serde(default)]
    pub tenants: BTreeSet<String>,
    /// A selector that limits which streams the client may read. If unset, all are visible.
    pub select: Option<ConfigStreamSelector>,
}

fn grant(roles: &BTreeSet<Role>, tenants: BTreeSet<String>, select: Option<&ConfigStreamSelector>) -> AccessGrant {
    let matchers = select.map_or_else(Vec::new, |select| select.matchers().to_vec());
    AccessGrant { roles: roles.clone(), tenants, matchers }
}

impl CertificateGrant {
    /// Returns the principal for a client that presents the certificate.
    pub fn principal(&self) -> Principal {
        let grant = grant(&self.roles, self.tenants.clone(), self.select.as_ref());
        Principal { name: self.name.as_str().into(), grant, expires: None }
    }
}

/// Returns the claim at a path such as `realm_access.roles`. A claim name may itself contain dots, for example if it is a URL.
fn claim<'c>(claims: &'c Map<String, Value>, path: &str) -> Option<&'c Value> {
    let nested = |(dot, _)| claim(claims.get(&path[..dot])?.as_object()?, &path[dot + 1..]);
    claims.get(path).or_else(|| path.match_indices('.').find_map(nested)).filter(|value| !value.is_null())
}

/// Returns a claim's value, or the items of its list, as strings.
fn claim_values(claims: &Map<String, Value>, path: &str) -> Vec<String> {
    match claim(claims, path) {
        Some(Value::String(text)) if SPACE_SEPARATED.contains(&path) => {
            [text.as_str()].into_iter().chain(text.split(' ')).map(str::to_owned).collect()
        }
        Some(Value::String(text)) => vec![text.clone()],
        Some(Value::Array(items)) => items.iter().filter_map(|item| item.as_str().map(str::to_owned)).collect(),
        Some(Value::Bool(value)) => vec![value.to_string()],
        Some(Value::Number(number)) => vec![number.to_string()],
        Some(Value::Null | Value::Object(_)) | None => Vec::new(),
    }
}

fn has_value(claims: &Map<String, Value>, path: &str, value: &str) -> bool {
    claim_values(claims, path).iter().any(|text| text == value)
}

impl ClaimGrant {
    fn matches(&self, claims: &Map<String, Value>) -> bool {
        let has_required = self.require.iter().all(|(path, value)| match value {
            ClaimValue::Text(text) => has_value(claims, path, text),
            ClaimValue::Flag(flag) => has_value(claims, path, &flag.to_string()),
        });
        has_required
            && match (&self.claim, &self.value) {
                (None, _) => true,
                (Some(path), None) => claim(claims, path).is_some(),
                (Some(path), Some(value)) => has_value(claims, path, value),
            }
    }
}

impl JwtIssuer {
    /// Returns the principal for a JWT whose signature, `iss` and `aud` have been verified. `now` is in seconds since the Unix epoch.
    ///
    /// # Errors
    /// Fails if the token is not valid at `now` or matches no grant.
    pub fn principal(&self, claims: &Map<String, Value>, now: i64) -> Result<Principal, AccessError> {
        let refused = |why: &str| AccessError::InvalidJwt { why: why.to_owned() };
        let time = |name: &str| claims.get(name).and_then(Value::as_f64).map(|seconds| seconds as i64);
        let expires = time("exp").ok_or_else(|| refused("it has no `exp` claim, so it would never expire"))?;
        if expires.saturating_add(CLOCK_SKEW_SECONDS) <= now {
            return Err(refused("it has expired"));
        }
        if time("nbf").is_some_and(|begins| begins.saturating_sub(CLOCK_SKEW_SECONDS) > now) {
            return Err(refused("it is not valid yet"));
        }
        let rule = self.grants.iter().find(|grant| grant.matches(claims));
        let rule = rule.ok_or_else(|| refused("no grant in the cluster file matches its claims"))?;
        let mut tenants = rule.tenants.clone();
        if let Some(claim) = &rule.tenants_claim {
            tenants = claim_values(claims, claim).into_iter().filter(|name| check_tenant(name).is_ok()).collect();
            if tenants.is_empty() {
                return Err(refused("its claims name no tenant"));
            }
        }
        // Ignore an unverified email address. A user could enter someone else's and appear under it in the audit log.
        let is_unverified = has_value(claims, "email_verified", "false");
        let mut names = NAME_CLAIMS.iter().filter(|name| **name != "email" || !is_unverified);
        let name = names.find_map(|name| claims.get(*name)?.as_str()).unwrap_or("somebody");
        let name = name.chars().take(limits::TOKEN_NAME_BYTES_MAX).collect::<String>();
        Ok(Principal { name: name.into(), grant: grant(&rule.roles, tenants, rule.select.as_ref()), expires: None })
    }
}

/// Validates the JWT issuers and the permissions given to tokens and client certificates.
pub(super) fn check(file: &str, issuers: &[JwtIssuer], certificates: &[CertificateGrant]) -> Result<(), ConfigError> {
    let wrong = |why: String| ConfigError::Access { file: file.to_owned(), why };
    check_range(file, "issuers", issuers.len() as u64, 0, limits::ISSUERS_MAX as u64)?;
    for JwtIssuer { issuer, keys, algorithms, sign_in, .. } in issuers {
        if *sign_in && keys.is_some() {
            return Err(wrong(format!("`sign_in` needs the discovery document at `{issuer}`: remove `keys`")));
        }
        let local = ["http://127.0.0.1:", "http://[::1]:", "http://localhost:"];
        if keys.is_none() && !issuer.starts_with("https://") && !local.iter().any(|local| issuer.starts_with(local)) {
            return Err(wrong(format!(
                "the keys of `{issuer}` can only be fetched over HTTPS: use an https:// URL, or set `keys` to a file"
            )));
        }
        if algorithms.is_empty() {
            return Err(wrong(format!("`algorithms` of `{issuer}` is empty: list at least one signature algorithm")));
        }
    }
    let mut grants = issuers.iter().flat_map(|issuer| &issuer.grants);
    if grants.any(|grant| grant.claim.is_none() && grant.value.is_some()) {
        return Err(wrong("a grant with `value` but no `claim` would match every token: set `claim`".to_owned()));
    }
    let claimed = issuers.iter().flat_map(|issuer| &issuer.grants).map(|grant| (&grant.roles, &grant.tenants));
    let certified = certificates.iter().map(|grant| (&grant.roles, &grant.tenants));
    for (roles, tenants) in claimed.chain(certified) {
        if roles.is_empty() {
            return Err(wrong("a grant without `roles` allows nothing".to_owned()));
        }
        if let Some(tenant) = tenants.iter().find(|tenant| check_tenant(tenant).is_err()) {
            return Err(wrong(format!("`{tenant}` is not a valid tenant name")));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn issuer() -> JwtIssuer {
        toml::from_str(
            r#"
            issuer = "https://login.example"
            audience = "millpond"
            grants = [
                { claim = "groups", value = "ops", roles = ["operate", "read"] },
                { claim = "scope", value = "logs", roles = ["read"], tenants_claim = "org", select = '{team="a"}' },
                { claim = "realm_access.roles", value = "shipper", roles = ["write"] },
                { claim = "resource_access.logs.example.roles", roles = ["read"], tenants_claim = "https://example.com/org" },
                { claim = "email", value = "root@b.example", require = { email_verified = true }, roles = ["admin"] },
            ]
            "#,
        )
        .unwrap()
    }

    fn authenticate(claims: Value) -> Result<Principal, String> {
        let Value::Object(claims) = claims else { panic!("the claims must be a JSON object") };
        issuer().principal(&claims, 1_000).map_err(|error| error.to_string())
    }

    #[test]
    fn claims_become_roles_tenants_and_a_selector() {
        let ops =
            authenticate(serde_json::json!({"exp": 2_000, "groups": ["x", "ops"], "email": "a@b.example"})).unwrap();
        assert_eq!((&*ops.name, ops.grant.roles.len(), ops.grant.tenants.len()), ("a@b.example", 2, 0));
        let reader = serde_json::json!({"exp": 2_000, "scope": "openid logs", "org": ["acme", "a|b"], "sub": "7"});
        let reader = authenticate(reader).unwrap();
        assert!(reader.grant.tenants == ["acme".to_owned()].into() && reader.has_stream_selector(), "{reader:?}");
    }

    #[test]
    fn a_claim_is_found_by_its_path_and_names_may_contain_dots() {
        let shipper =
            authenticate(serde_json::json!({"exp": 2_000, "realm_access": {"roles": ["x", "shipper"]}})).unwrap();
        assert_eq!(shipper.grant.roles, [Role::Write].into());
        let access = serde_json::json!({"logs.example": {"roles": []}});
        let reader = serde_json::json!({"exp": 2_000, "resource_access": access, "https://example.com/org": "acme"});
        assert_eq!(authenticate(reader).unwrap().grant.tenants, ["acme".to_owned()].into());
    }

    #[test]
    fn a_grant_matches_only_if_every_required_claim_matches() {
        let of = |verified: Value| {
            authenticate(serde_json::json!({"exp": 2_000, "email": "root@b.example", "email_verified": verified}))
        };
        assert!(of(true.into()).unwrap().has_role(Role::Admin) && of("true".into()).is_ok());
        assert!(of(false.into()).is_err() && of(Value::Null).is_err());
    }

    #[test]
    fn an_unverified_email_is_not_used_as_the_principal_name() {
        let claims =
            serde_json::json!({"exp": 2_000, "groups": "ops", "email": "a@b", "email_verified": false, "sub": "7"});
        assert_eq!(&*authenticate(claims).unwrap().name, "7");
    }

    #[test]
    fn a_value_without_a_claim_is_refused() {
        let mut issuer = issuer();
        issuer.grants[0].claim = None;
        assert!(check("cluster.toml", &[issuer], &[]).unwrap_err().to_string().contains("would match every token"));
    }

    #[test]
    fn a_token_that_is_not_currently_valid_or_matches_no_grant_is_rejected() {
        for (claims, why) in [
            (serde_json::json!({"groups": "ops"}), "no `exp`"),
            (serde_json::json!({"exp": 900, "groups": "ops"}), "expired"),
            (serde_json::json!({"exp": 2_000, "nbf": 1_500, "groups": "ops"}), "not valid yet"),
            (serde_json::json!({"exp": 2_000, "groups": "opsx"}), "no grant"),
            (serde_json::json!({"exp": 2_000, "groups": "former ops"}), "no grant"),
            (serde_json::json!({"exp": 2_000, "scope": "logs", "org": "not acme"}), "no tenant"),
            (serde_json::json!({"exp": 2_000, "scope": "logs", "org": "a/b"}), "no tenant"),
        ] {
            let refused = authenticate(claims).unwrap_err();
            assert!(refused.contains(why), "{refused}");
        }
    }
}
