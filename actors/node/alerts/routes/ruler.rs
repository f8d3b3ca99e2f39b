//! Loki's ruler routes, which read and write rule groups as YAML, and the route that restores a group from a backup.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::Arc;

use axum::extract::Request;
use axum::http::{Method, StatusCode, header};
use axum::response::Response;
use millpond_api::rules::{RestoredGroup, RestoredGroupReport, Success};
use millpond_client::ErrorCode;
use millpond_core::access::Principal;
use millpond_core::limits;
use millpond_core::query::filters::CompiledStreamSelector;
use millpond_core::rules::file::{check_name, parse_group};
use millpond_core::rules::spec::groups_to_yaml;
use millpond_core::rules::stored::{OwnedGroup, StoredGroup};

use super::{own_tenant, read_group};
use crate::alerts::AlertsHandle;
use crate::alerts::groups::{GroupError, GroupVisibility, PutMode};
use crate::alerts::report::too_long;
use crate::alerts::table::CompiledGroup;
use crate::http::auth::caller_identity;
use crate::http::common::body::read_json_limited;
use crate::http::common::params::RequestParams;
use crate::http::common::response::json;
use crate::http::error::RequestError;
use crate::http::route_table::path_param;
use crate::metadata::routes::catalogue::unavailable;
use crate::metadata::routes::listing::{ListingOwner, listing};
use crate::security::audit::AuditDetail;
use crate::security::routes::parse_select;

/// What a path names.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Level {
    Tenant,
    Namespace,
    Group,
}

/// The groups that a request names.
struct Target {
    visibility: GroupVisibility,
    namespace: Option<String>,
    group: Option<String>,
}

impl Target {
    fn of(request: &Request, level: Level) -> Result<Self, RequestError> {
        let (tenants, selector) =
            (Some([own_tenant(request)?].into()), caller_identity(request)?.grant.matchers.clone());
        let param = |name, from| (level >= from).then(|| path_param(request, name));
        let (namespace, group) = (param("namespace", Level::Namespace), param("group", Level::Group));
        Ok(Self { visibility: GroupVisibility { tenants, selector }, namespace, group })
    }

    /// Returns at least one group. Grafana tells a ruler from a wrong URL by the words of these errors.
    async fn groups(&self, alerts: &AlertsHandle) -> Result<Vec<Arc<CompiledGroup>>, RequestError> {
        let mut groups = alerts.groups(&self.visibility).await?;
        let is = |wanted: &Option<String>, name: &String| wanted.as_ref().is_none_or(|wanted| wanted == name);
        groups.retain(|group| is(&self.namespace, &group.owned.namespace) && is(&self.group, &group.owned.spec.name));
        let missing = if self.group.is_some() { "group does not exist" } else { "no rule groups found" };
        if groups.is_empty() {
            Err(RequestError::new(StatusCode::NOT_FOUND, missing).with_code(ErrorCode::NoRuleGroup))
        } else {
            Ok(groups)
        }
    }
}

pub(super) async fn get(alerts: AlertsHandle, request: Request, level: Level) -> Result<Response, RequestError> {
    let target = Target::of(&request, level)?;
    let (owner, groups) = (ListingOwner::of(&request)?, target.groups(&alerts).await?);
    let (cluster, mut room) = (alerts.context.state.cluster().current(), alerts.context.memory.plan.listing());
    let format = move || {
        let mut specs = Vec::new();
        for CompiledGroup { owned, error, .. } in groups.iter().map(Arc::as_ref) {
            // The rules of a group that cannot be compiled are only in the catalogue, and its author needs them to repair it.
            let stored = error.as_ref().map(|_| cluster.catalogue().get::<StoredGroup>(&owned.key()));
            let stored = stored.transpose().map_err(unavailable)?.flatten().map(|stored| stored.value.group.spec);
            room =
                room.checked_sub(stored.as_ref().map_or(0, |spec| spec.to_yaml().len() as u64)).ok_or_else(too_long)?;
            specs.push((owned.namespace.as_str(), stored.map_or(Cow::Borrowed(&owned.spec), Cow::Owned)));
        }
        let mut namespaces = BTreeMap::<_, Vec<_>>::new();
        specs.iter().for_each(|(namespace, spec)| namespaces.entry(*namespace).or_default().push(&**spec));
        Ok(if level == Level::Group { specs[0].1.to_yaml() } else { groups_to_yaml(namespaces) }.into_bytes())
    };
    listing(&alerts.context, owner, "application/yaml", format).await
}

fn describe(OwnedGroup { tenant, namespace, spec, .. }: &OwnedGroup) -> String {
    format!("rule group {namespace}/{} of tenant {tenant}", spec.name)
}

fn audited(mut response: Response, detail: String) -> Response {
    tracing::info!(name: "rules_changed", change = detail, "rules changed");
    response.extensions_mut().insert(AuditDetail(detail.into()));
    response
}

pub(super) async fn put(alerts: AlertsHandle, request: Request) -> Result<Response, RequestError> {
    let is_new = request.headers().get(header::IF_NONE_MATCH).is_some_and(|value| value == "*");
    let namespace = path_param(&request, "namespace");
    let select = RequestParams::from_query(request.uri().query())?.get("select").map(str::to_owned);
    // An older node refuses this method, but would ignore the parameter and let the group read everything.
    let sets_selector = request.method() == Method::PUT;
    if select.is_some() && !sets_selector {
        return Err(RequestError::bad_request("`select` needs the method PUT"));
    }
    let mut group = read_group(&alerts, request, namespace).await?;
    let caller = group.selector.clone();
    let added = select.as_deref().filter(|text| !matches!(text.trim(), "" | "{}")).map(parse_select).transpose()?;
    group.selector.extend(added.into_iter().flatten().filter(|matcher| !caller.contains(matcher)));
    let detail = format!("store {} with {} rules", describe(&group), group.spec.rules.len());
    let replace = if sets_selector { PutMode::ReplaceSelector } else { PutMode::Replace };
    let warnings = alerts.put_group(group, &caller, if is_new { PutMode::Create } else { replace }).await?;
    Ok(audited(json(StatusCode::ACCEPTED, &Success::new((), warnings)), detail))
}

pub(super) async fn delete(alerts: AlertsHandle, request: Request, level: Level) -> Result<Response, RequestError> {
    let target = Target::of(&request, level)?;
    let groups = target.groups(&alerts).await?;
    for group in &groups {
        alerts.delete_group(&group.owned, &target.visibility.selector).await?;
    }
    let others =
        if groups.len() > 1 { format!(" and the {} others of its namespace", groups.len() - 1) } else { String::new() };
    Ok(audited(
        json(StatusCode::ACCEPTED, &Success::new((), Vec::new())),
        format!("delete {}{others}", describe(&groups[0].owned)),
    ))
}

pub(super) async fn restore(alerts: AlertsHandle, request: Request) -> Result<Response, RequestError> {
    // JSON at most doubles the YAML, which has no control characters but line breaks.
    let RestoredGroup { tenant, namespace, author, selector, yaml } =
        read_json_limited(request, 3 * limits::RULE_GROUP_BYTES_MAX).await?;
    Principal::anonymous_admin().write_tenant(Some(&tenant))?;
    check_name(&namespace).map_err(RequestError::bad_request)?;
    CompiledStreamSelector::new(&selector)?;
    let spec = alerts.compute(&tenant, move || parse_group(&yaml)).await?.map_err(RequestError::bad_request)?;
    let group = OwnedGroup { tenant, namespace, author, selector: selector.clone(), spec };
    let detail = format!("restore {}", describe(&group));
    match alerts.put_group(group, &selector, PutMode::Restore).await {
        Ok(warnings) => Ok(audited(json(StatusCode::OK, &RestoredGroupReport { restored: true, warnings }), detail)),
        Err(GroupError::Exists | GroupError::OtherAuthor) => Ok(json(StatusCode::OK, &RestoredGroupReport::default())),
        Err(error) => Err(error.into()),
    }
}
