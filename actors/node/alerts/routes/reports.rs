//! The routes that report on rules and alerts, and backtests.

use std::time::Duration;

use axum::extract::Request;
use axum::http::StatusCode;
use axum::response::Response;
use millpond_api::rules::{AlertsReport, ReceiverReport, ReceiversReport, RuleType, RulesReport, Success};
use millpond_core::access::StreamScope;
use millpond_core::query::plan;
use millpond_core::query::time::{parse_duration, parse_time};
use millpond_core::rules::records::history_query;
use millpond_core::time::nanos;

use super::{own_tenant, read_group};
use crate::alerts::AlertsHandle;
use crate::alerts::groups::GroupVisibility;
use crate::alerts::report::RuleFilter;
use crate::http::auth::caller_identity;
use crate::http::common::headers::tenant_header;
use crate::http::common::params::RequestParams;
use crate::http::common::response::json;
use crate::http::error::RequestError;
use crate::metadata::routes::listing::{ListingOwner, json_listing};
use crate::query::QueryScope;

/// The default time range of the history and of a backtest.
const RANGE_DEFAULT: Duration = Duration::from_secs(24 * 3_600);

/// Returns the records and the groups that a caller may read.
fn access(request: &Request) -> Result<(QueryScope, GroupVisibility), RequestError> {
    let principal = caller_identity(request)?;
    let (tenant, selector) =
        (principal.query_tenants(tenant_header(request.headers())?)?, principal.grant.matchers.clone());
    let tenants = tenant.as_ref().map(|names| names.split('|').map(str::to_owned).collect());
    let (principal, restrictions) = (principal.name.clone(), StreamScope(&selector).hidden());
    Ok((
        QueryScope { principal, tenant: tenant.map(Into::into), restrictions, tenant_label: false },
        GroupVisibility { tenants, selector },
    ))
}

fn time_range(params: &RequestParams, now: i64) -> Result<(i64, i64), RequestError> {
    let time = |name, default| params.get(name).map_or(Ok(default), |text| parse_time(name, text));
    let since = params.get("since").map_or(Ok(nanos(RANGE_DEFAULT)), |text| parse_duration("since", text))?;
    let end = time("end", now)?.clamp(0, now);
    let start = time("start", end.saturating_sub(since))?.max(0);
    if start < end {
        Ok((start, end))
    } else {
        Err(RequestError::bad_request("`start` must be before `end`, and in the past"))
    }
}

pub(super) async fn rules(alerts: AlertsHandle, request: Request) -> Result<Response, RequestError> {
    let ((_, visibility), params) = (access(&request)?, RequestParams::from_query(request.uri().query())?);
    let all = |name: &str| params.all(&[name, &format!("{name}[]")]).map(str::to_owned).collect();
    let kind = match params.get("type").map(str::to_ascii_lowercase).as_deref() {
        None => None,
        Some("alert") => Some(RuleType::Alerting),
        Some("record") => Some(RuleType::Recording),
        Some(_) => return Err(RequestError::bad_request("`type` must be `alert` or `record`")),
    };
    let (namespaces, groups, names) = (all("file"), all("rule_group"), all("rule_name"));
    let filter = RuleFilter { kind, namespaces, groups, names, excludes_alerts: params.flag("exclude_alerts")? };
    let (owner, reporter) = (ListingOwner::of(&request)?, alerts.reporter(&visibility, filter).await?);
    let build = || Ok(reporter.build().map(|(groups, warnings)| Success::new(RulesReport { groups }, warnings))?);
    json_listing(&alerts.context, owner, build).await
}

pub(super) async fn alerts(alerts: AlertsHandle, request: Request) -> Result<Response, RequestError> {
    let (_, visibility) = access(&request)?;
    let (owner, reporter) = (ListingOwner::of(&request)?, alerts.reporter(&visibility, RuleFilter::default()).await?);
    let build = || {
        let (groups, warnings) = reporter.build()?;
        let rules = groups.into_iter().flat_map(|group| group.rules).filter_map(|rule| rule.alerting);
        Ok(Success::new(AlertsReport { alerts: rules.flat_map(|rule| rule.alerts).collect() }, warnings))
    };
    json_listing(&alerts.context, owner, build).await
}

pub(super) async fn history(alerts: AlertsHandle, request: Request) -> Result<Response, RequestError> {
    let (access, params) = (access(&request)?, RequestParams::from_query(request.uri().query())?);
    let logs = history_query(params.get("namespace"), params.get("group"), params.get("rule"));
    let (range, limit) = (time_range(&params, alerts.now())?, plan::limit(params.number("limit")?)?);
    Ok(json(StatusCode::OK, &alerts.history(access, logs, range, limit).await?))
}

pub(super) async fn receivers(alerts: AlertsHandle, request: Request) -> Result<Response, RequestError> {
    let (tenant, config) = (own_tenant(&request)?, alerts.context.config());
    let receivers = config.cluster.alerts.receivers_of(&tenant).map(|receiver| ReceiverReport {
        name: receiver.name.to_string(),
        kind: receiver.kind.as_str().to_owned(),
        default: receiver.default,
    });
    Ok(json(StatusCode::OK, &ReceiversReport { receivers: receivers.collect() }))
}

pub(super) async fn backtest(alerts: AlertsHandle, request: Request) -> Result<Response, RequestError> {
    let params = RequestParams::from_query(request.uri().query())?;
    let (start, end) = time_range(&params, alerts.now())?;
    let group = read_group(&alerts, request, params.get("namespace").unwrap_or("backtest").to_owned()).await?;
    Ok(json(StatusCode::OK, &alerts.backtest(group, start, end).await?))
}
