//! The tokens, tenant limits, rule groups, pipelines, topics, feeds, consumer groups and saved searches in a backup, stored as the `access` member of its manifest.
//!
//! ```text
//! "access": {
//!   "tenants": { NAME: { "rate_bytes", "burst_bytes", "streams", "queries", "tails", "retention_seconds" (each may be null), "quota" (if set) }, ... }
//!   "tokens": [{
//!     "sha256":  the token's hash, 64 hexadecimal digits; a backup never contains the token itself
//!     "name"     "grant": { "roles", "tenants", "matchers": [{ "name", "op", "value" }, ...] }
//!     "created", "expires" (or null): nanoseconds since the Unix epoch
//!   }, ...]
//!   "rules": [{ "tenant", "namespace", "author", "selector": [matcher, ...], "yaml": the group }, ...], left out if empty
//!   "pipelines": { TENANT: the TOML text, ... }, left out if empty
//!   "feeds": { TENANT: { NAME: the query, ... }, ... }, left out if empty
//!   "topics": [{ "tenant", "name", "format" }, ...], left out if empty
//!   "groups": [{ "tenant", "name", "selector", "topics" }, ...], left out if empty
//!   "searches": [{ "tenant", "name", "view", "author", "selector" }, ...], left out if empty
//!   "waits": [{ "rule", "inherited" }, ...], from cluster version 11 on
//! }
//! ```

use std::collections::BTreeMap;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::BackupError;
use super::manifest::read_body;
use crate::access::{TenantLimits, Token, TokenHash, TokensAndTenantLimits};
use crate::cluster::{ClusterState, SavedSearch, UndecodableObject, Versioned};
use crate::consumer::SavedGroup;
use crate::kafka::groups::GroupOffsets;
use crate::kafka::topic::{Feed, KnownTopic};
use crate::matcher::Matcher;
use crate::pipelines::StoredPipeline;
use crate::retention::RuleWait;
use crate::rules::stored::{OwnedGroup, StoredGroup};

/// The tokens, tenant limits, rule groups, pipelines, topics, feeds, consumer groups and saved searches of the cluster that was backed up.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupAccess {
    /// The limits of each tenant that had any.
    pub tenants: BTreeMap<String, TenantLimits>,
    /// The access tokens, sorted by name.
    pub tokens: Vec<BackupToken>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub rules: Vec<BackupRuleGroup>,
    /// The text of each tenant's ingest pipeline.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub pipelines: BTreeMap<String, String>,
    /// The query of each feed, by tenant and name.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub feeds: BTreeMap<String, BTreeMap<String, String>>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub topics: Vec<KnownTopic>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub groups: Vec<SavedGroup>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub searches: Vec<SavedSearch>,
    /// `None` below cluster version 11, where no rule waits.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub waits: Option<Vec<RuleWait>>,
}

/// A rule group in a backup. Its alerts are not saved, because they follow from the records.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupRuleGroup {
    pub tenant: String,
    pub namespace: String,
    pub author: String,
    pub selector: Vec<Matcher>,
    pub yaml: String,
}

/// A token in a backup.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupToken {
    #[serde(with = "crate::access::token_hash_hex")]
    pub sha256: TokenHash,
    #[serde(flatten)]
    pub token: Token,
}

/// The changes that a restore makes to tenant limits. Limits already set in the new cluster are newer than the backup and are kept.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TenantLimitsRestorePlan {
    /// The tenant limits that the restore sets. Includes limits that the cluster already has, because an interrupted restore may not have
    /// confirmed them on every node.
    pub set: BTreeMap<String, TenantLimits>,
    /// The tenants whose current limits differ from the backup's and are left unchanged.
    pub kept: Vec<String>,
    /// The subset of `kept` whose retention differs from the backup, which changes the records that are visible.
    pub other_retention: Vec<String>,
}

impl From<&TokensAndTenantLimits> for BackupAccess {
    fn from(access: &TokensAndTenantLimits) -> Self {
        let entry =
            |(hash, token): (&TokenHash, &Arc<Token>)| BackupToken { sha256: *hash, token: Token::clone(token) };
        let mut tokens: Vec<BackupToken> = access.tokens.iter().map(entry).collect();
        tokens.sort_by(|one, other| one.token.name.cmp(&other.token.name));
        Self { tenants: access.tenants().clone(), tokens, ..Self::default() }
    }
}

impl BackupAccess {
    /// Returns what a backup saves of a cluster's state.
    pub fn of(cluster: &ClusterState) -> Result<Self, UndecodableObject> {
        let saved = |stored: Versioned<StoredGroup>| {
            let OwnedGroup { tenant, namespace, author, selector, spec } = stored.value.group;
            BackupRuleGroup { tenant, namespace, author, selector, yaml: spec.to_yaml() }
        };
        let rules = cluster.catalogue().all()?.into_iter().map(saved).collect();
        let pipelines = cluster.catalogue().all::<StoredPipeline>()?.into_iter();
        let pipelines = pipelines.map(|stored| (stored.name, stored.value.source)).collect();
        let mut feeds = BTreeMap::<_, BTreeMap<_, _>>::new();
        for Versioned { value: Feed { tenant, name, query, .. }, .. } in cluster.catalogue().all()? {
            feeds.entry(tenant).or_default().insert(name, query);
        }
        let groups = GroupOffsets::saved(cluster.catalogue())?;
        let searches = cluster.catalogue().all()?.into_iter().map(|stored| stored.value).collect();
        let topics = cluster.catalogue().all()?.into_iter().map(|stored| stored.value).collect();
        Ok(Self { rules, pipelines, feeds, topics, groups, searches, ..cluster.access().into() })
    }

    /// Decodes the `access` member of a manifest. Returns `None` if the version that wrote the manifest did not save it.
    ///
    /// # Errors
    /// Fails if the manifest is damaged or has an unsupported version.
    pub fn decode(id: &str, manifest: &[u8]) -> Result<Option<Self>, BackupError> {
        #[derive(Deserialize)]
        struct Body {
            access: Option<BackupAccess>,
        }
        Ok(read_body::<Body>(id, manifest)?.access)
    }

    /// Plans the restore of limits into a cluster whose current limits are `present`.
    #[must_use]
    pub fn plan_limits(&self, present: &BTreeMap<String, TenantLimits>) -> TenantLimitsRestorePlan {
        let mut plan = TenantLimitsRestorePlan::default();
        for (tenant, saved) in &self.tenants {
            let Some(other) = present.get(tenant).filter(|limits| *limits != saved) else {
                plan.set.insert(tenant.clone(), *saved);
                continue;
            };
            plan.kept.push(tenant.clone());
            if other.retention_seconds != saved.retention_seconds {
                plan.other_retention.push(tenant.clone());
            }
        }
        plan
    }
}
