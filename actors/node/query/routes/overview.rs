//! Loki's discovery routes (`index/stats`, `index/volume`, `index/volume_range`, `detected_labels`, `detected_fields`,
//! `detected_field/{name}/values`, `patterns`) and its utility routes (`format_query`, `drilldown-limits`). They accept GET and form POST.

use std::time::Duration;

use axum::extract::Request;
use axum::http::StatusCode;
use axum::response::Response;
use millpond_core::limits;
use millpond_core::normalize::SERVICE_LABELS;
use millpond_core::query::QueryError;
use millpond_core::query::overview::{FieldParameters, VolumeParameters};
use millpond_core::query::parser;
use millpond_core::query::plan::Query;
use serde_json::{Value, json};

use super::request::{
    LABELS_RANGE_DEFAULT, QueryRequestContext, RANGE_DEFAULT, query_text, run_query, selectors, step,
};
use crate::http::common::params::RequestParams;
use crate::http::common::response::json as answer_json;
use crate::http::error::RequestError;
use crate::http::route_table::{RequiredAccess, RouteTrafficKind, Routes, path_param};
use crate::query::QueryAdmission;

pub(super) fn routes(admission: QueryAdmission) -> Routes {
    Routes::builder(RouteTrafficKind::Query, admission)
        .get_or_post("/loki/api/v1/index/stats", RequiredAccess::READ, stats)
        .get_or_post("/loki/api/v1/index/volume", RequiredAccess::READ, volume)
        .get_or_post("/loki/api/v1/index/volume_range", RequiredAccess::READ, volume_range)
        .get_or_post("/loki/api/v1/detected_labels", RequiredAccess::READ, labels)
        .get_or_post("/loki/api/v1/detected_fields", RequiredAccess::READ, fields)
        .get_or_post("/loki/api/v1/detected_field/{name}/values", RequiredAccess::READ, values)
        .get_or_post("/loki/api/v1/patterns", RequiredAccess::READ, patterns)
        .get_or_post("/loki/api/v1/format_query", RequiredAccess::Authenticated, format_query)
        .get_or_post("/loki/api/v1/drilldown-limits", RequiredAccess::Authenticated, drilldown_limits)
        .build()
}

async fn stats(admission: QueryAdmission, request: Request) -> Response {
    run_query(&admission, "stats", request, |context| {
        let (start, end) = context.range(RANGE_DEFAULT)?;
        Query::stats(query_text(&context.params), start, end)
    })
    .await
}

async fn volume(admission: QueryAdmission, request: Request) -> Response {
    run_query(&admission, "volume", request, |context| volume_query(context, false)).await
}

async fn volume_range(admission: QueryAdmission, request: Request) -> Response {
    run_query(&admission, "volume_range", request, |context| volume_query(context, true)).await
}

fn volume_query(context: &QueryRequestContext, ranged: bool) -> Result<Query, QueryError> {
    let (start, end) = context.range(RANGE_DEFAULT)?;
    let params = &context.params;
    let by_labels = match params.get("aggregateBy") {
        None | Some("series") => false,
        Some("labels") => true,
        Some(value) => return Err(QueryError::parameter("aggregateBy", value, "series or labels")),
    };
    let (limit, target) = (params.number("limit")?, params.get("targetLabels"));
    let parameters = VolumeParameters { start, end, step: step(params)?, ranged, limit, target, by_labels };
    Query::volume(query_text(params), parameters)
}

async fn labels(admission: QueryAdmission, request: Request) -> Response {
    run_query(&admission, "detected_labels", request, |context| {
        let (start, end) = context.range(LABELS_RANGE_DEFAULT)?;
        Query::detected_labels(&selectors(&context.params, &["query"]), start, end)
    })
    .await
}

async fn fields(admission: QueryAdmission, request: Request) -> Response {
    run_query(&admission, "detected_fields", request, |context| fields_query(context, None)).await
}

async fn values(admission: QueryAdmission, request: Request) -> Response {
    let name = path_param(&request, "name");
    run_query(&admission, "detected_values", request, |context| fields_query(context, Some(name))).await
}

fn fields_query(context: &QueryRequestContext, field: Option<String>) -> Result<Query, QueryError> {
    let (start, end) = context.range(RANGE_DEFAULT)?;
    let limit = context
        .params
        .number("limit")?
        .map_or_else(|| context.params.number("field_limit"), |limit| Ok(Some(limit)))?;
    let parameters = FieldParameters { start, end, line_limit: context.params.number("line_limit")?, limit };
    Query::detected_fields(query_text(&context.params), field, parameters)
}

async fn patterns(admission: QueryAdmission, request: Request) -> Response {
    run_query(&admission, "patterns", request, |context| {
        let (start, end) = context.range(RANGE_DEFAULT)?;
        Query::patterns(query_text(&context.params), start, end, step(&context.params)?)
    })
    .await
}

async fn format_query(_: QueryAdmission, request: Request) -> Result<Response, RequestError> {
    let params = RequestParams::from_request(request).await?;
    let formatted = parser::parse_request(query_text(&params))?.to_string();
    Ok(answer_json(StatusCode::OK, &json!({ "status": "success", "data": formatted })))
}

/// Formats a duration for Loki clients.
fn duration(duration: Duration) -> String {
    format!("{}s", duration.as_secs())
}

/// Returns the limits that Grafana's Logs Drilldown reads at startup. As in Loki, `0s` means no limit.
async fn drilldown_limits(admission: QueryAdmission, _: Request) -> Response {
    let context = admission.context();
    let retention = context.config().cluster.retention.policy(context.state.shards().count());
    let limits: Value = json!({
        "discover_log_levels": true,
        "discover_service_name": SERVICE_LABELS,
        "log_level_fields": ["level", "severity", "lvl"],
        "max_entries_limit_per_query": limits::RECORDS_PER_RESULT.1,
        "max_line_size_truncate": false,
        "max_query_bytes_read": "0B",
        "max_query_length": "0s",
        "max_query_lookback": "0s",
        "max_query_range": "0s",
        "max_query_series": context.config().node.limits.query_series_max,
        "metric_aggregation_enabled": false,
        "pattern_persistence_enabled": true,
        "query_timeout": duration(context.config().node.limits.query_timeout.0),
        "retention_period": duration(retention.age.unwrap_or_default()),
        "volume_enabled": true,
        "volume_max_series": limits::VOLUME_SERIES.1,
    });
    let body = json!({ "limits": limits, "pattern_ingester_enabled": true, "version": context.build.version });
    answer_json(StatusCode::OK, &body)
}
