//! The routes that keep rules from notifying for a while: the silence of one rule, and the notice of an import.

use std::sync::Arc;
use std::time::Duration;

use axum::extract::Request;
use axum::http::StatusCode;
use axum::response::Response;
use millpond_api::rules::{ImportNotice, SilenceRequest, Success};
use millpond_client::ErrorCode;
use millpond_core::access::StreamScope;
use millpond_core::cluster::ClusterState;
use millpond_core::id::ClusterVersion;
use millpond_core::limits;
use millpond_core::query::time::parse_time;
use millpond_core::rules::imports::{ImportNotices, ImportedRecords};
use millpond_core::rules::message::ReceiverKind;
use millpond_core::rules::silence::Silence;
use millpond_core::rules::spec::duration_text;
use millpond_core::rules::stored::{OwnedGroup, StoredGroup, group_key};
use millpond_core::time::{nanos, to_rfc3339};

use super::own_tenant;
use crate::alerts::AlertsHandle;
use crate::http::auth::caller_identity;
use crate::http::common::body::read_json_limited;
use crate::http::error::RequestError;
use crate::metadata::catalogue::update_catalogue;
use crate::metadata::routes::catalogue::{audited, unavailable, upgraded_cluster};
use crate::security::routes::parse_select;

const BODY_BYTES_MAX: usize = 32 << 10;

pub(super) async fn silence(alerts: AlertsHandle, request: Request) -> Result<Response, RequestError> {
    let (principal, tenant) = (caller_identity(&request)?, own_tenant(&request)?);
    let SilenceRequest { namespace, group, rule, seconds } = read_json_limited(request, BODY_BYTES_MAX).await?;
    let (length, key) = (Duration::from_secs(seconds), group_key(&tenant, &namespace, &group));
    if length > limits::SILENCE_MAX {
        let max = duration_text(limits::SILENCE_MAX);
        return Err(RequestError::bad_request(format!("a silence lasts at most {max}; delete the rule instead")));
    }
    let find = |cluster: &ClusterState| {
        let stored = cluster.catalogue().get::<StoredGroup>(&key).map_err(unavailable)?;
        let is_visible = |it: &StoredGroup| StreamScope(&principal.grant.matchers).includes(&it.group.selector);
        let has_rule = |it: &StoredGroup| it.group.spec.rules.iter().any(|it| it.name == rule);
        stored.filter(|stored| is_visible(&stored.value) && has_rule(&stored.value)).ok_or_else(|| {
            let why = "the tenant has no such rule; see `millpond rules list`";
            RequestError::new(StatusCode::NOT_FOUND, why).with_code(ErrorCode::NoRuleGroup)
        })
    };
    let before = upgraded_cluster(&alerts.context, ClusterVersion::RECOVERY, "silences").await?;
    let StoredGroup { group: owned, origins } = &find(&before)?.value;
    let mut warnings = if seconds > 0 { unsilenced_receivers(&alerts, owned, &rule) } else { Vec::new() };
    let mut ends = Vec::new();
    if seconds > 0
        && owned.spec.rules.iter().zip(origins).any(|(it, origin)| it.name == rule && origin.offsets.is_some())
    {
        // A silence must also work during an outage.
        for end in alerts.queries.shard_ends().await.map_err(unavailable)? {
            let unknown =
                |why| format!("the silence also covers the earlier matches in a shard that cannot be read: {why}");
            warnings.extend(end.as_ref().err().map(unknown));
            ends.push(end.unwrap_or(0));
        }
    }
    let decide = async |cluster: Arc<ClusterState>| {
        let (old, now) = (find(&cluster)?, alerts.now());
        let mut new = old.value.clone();
        for (_, origin) in new.group.spec.rules.iter().zip(&mut new.origins).filter(|(it, _)| it.name == rule) {
            if seconds > 0 && origin.silence.is_none_or(|it| !it.covers(now)) {
                origin.silence_offsets.clone_from(&ends);
            }
            if seconds > 0 || origin.silence.is_some_and(|it| it.until > now) {
                origin.silence = Some(Silence::replacing(origin.silence, now, now + nanos(length)));
            }
        }
        Ok::<_, RequestError>((new != old.value).then(|| old.replace(&new)))
    };
    update_catalogue(&alerts.context, before, decide).await?;
    let detail =
        format!("silence the rule {namespace}/{group}/{rule} of tenant {tenant} for {}", duration_text(length));
    Ok(audited(&Success::new((), warnings), detail))
}

/// Returns a warning for each Alertmanager among a rule's receivers.
fn unsilenced_receivers(alerts: &AlertsHandle, group: &OwnedGroup, rule: &str) -> Vec<String> {
    let config = alerts.context.config();
    let own = group.spec.rules.iter().find(|it| it.name == rule).map(|it| &it.receivers).filter(|it| !it.is_empty());
    let selected = config.cluster.alerts.selected(&group.tenant, own.unwrap_or(&group.spec.receivers));
    let all = config.cluster.alerts.receivers_of(&group.tenant).filter(|it| it.kind == ReceiverKind::Alertmanager);
    let names = all.map(|receiver| receiver.name.as_str()).filter(|name| selected.contains(name));
    names.map(|name| format!("{name} still gets the rule's alerts; silence them in Alertmanager")).collect()
}

pub(super) async fn announce_import(alerts: AlertsHandle, request: Request) -> Result<Response, RequestError> {
    let (principal, tenant) = (caller_identity(&request)?, own_tenant(&request)?);
    let ImportNotice { selector, before } = read_json_limited(request, BODY_BYTES_MAX).await?;
    // New records always reach the rules.
    let before = parse_time("before", &before)?.min(alerts.now());
    let selector = [parse_select(&selector)?, principal.grant.matchers.clone()].concat();
    let records = ImportedRecords { selector, before };
    let cluster = upgraded_cluster(&alerts.context, ClusterVersion::RECOVERY, "notices of imports").await?;
    let ends = alerts.queries.shard_ends().await.and_then(|ends| ends.into_iter().collect());
    let ends: Vec<u64> = ends.map_err(unavailable)?;
    let decide = async |cluster: Arc<ClusterState>| {
        let stored = cluster.catalogue().get::<ImportNotices>(&tenant).map_err(unavailable)?;
        let mut notices = stored.map(|stored| stored.value).unwrap_or_default();
        if !notices.announce(records.clone(), ends.clone(), alerts.now()) {
            let wait = duration_text(limits::IMPORT_NOTICE_TTL);
            return Err(RequestError::bad_request(format!(
                "the tenant has begun too many imports within {wait}; wait"
            )));
        }
        Ok(Some(cluster.catalogue().put(&tenant, &notices)))
    };
    update_catalogue(&alerts.context, cluster, decide).await?;
    let detail = format!("keep imported records before {} from the match rules of tenant {tenant}", to_rfc3339(before));
    Ok(audited(&Success::new((), Vec::new()), detail))
}
