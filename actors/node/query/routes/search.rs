//! The routes under `/api/v1/search` that return a page of records, patterns or field counts. They accept GET and form POST, and take a plain
//! search or a LogQL log query.

use axum::extract::Request;
use axum::http::{HeaderValue, StatusCode, header};
use axum::response::Response;
use millpond_core::id::ClusterVersion;
use millpond_core::label::label_name;
use millpond_core::query::ast::{LogExpr, LogQlExpr};
use millpond_core::query::overview::field_counts::{FieldCountsQuery, parse_names, split_names};
use millpond_core::query::overview::trends::TrendParameters;
use millpond_core::query::plan::{self, LogQuery, Query};
use millpond_core::query::search::page::{PageRequest, RecordFormat};
use millpond_core::query::{QueryError, search};
use serde_json::json;

use super::request::{QueryRequestContext, RANGE_DEFAULT, direction, respond, run_query, step};
use super::streaming;
use crate::http::common::params::RequestParams;
use crate::http::common::response::json;
use crate::http::error::RequestError;
use crate::http::route_table::{RequiredAccess, RouteTrafficKind, Routes};
use crate::query::{QueryAdmission, QueryRequest};
use crate::runtime::timestamp;

pub(super) fn routes(admission: QueryAdmission) -> Routes {
    Routes::builder(RouteTrafficKind::Query, admission)
        .get_or_post("/api/v1/search", RequiredAccess::READ, records)
        .get_or_post("/api/v1/search/patterns", RequiredAccess::READ, patterns)
        .get_or_post("/api/v1/search/fields", RequiredAccess::READ, fields)
        .get_or_post("/api/v1/search/stats", RequiredAccess::READ, super::stats::stats)
        .get_or_post("/api/v1/search/parse", RequiredAccess::READ, parse)
        .build()
}

/// Says how a plain search is read, and what it would mean in another product's syntax.
async fn parse(_: QueryAdmission, request: Request) -> Result<Response, RequestError> {
    let params = RequestParams::from_request(request).await?;
    let text = params.get("q").unwrap_or("");
    let names = Vec::from_iter(params.get("names").unwrap_or("").split(','));
    let rewrite = search::rewrite::rewrite_with_names(text, &names)
        .map(|it| json!({"search": it.search, "notes": it.notes, "doubtful": it.is_doubtful}));
    let terms = search::required_terms(text);
    let terms = if rewrite.is_some() { terms.unwrap_or_default() } else { terms? };
    Ok(json(StatusCode::OK, &json!({"terms": terms, "rewrite": rewrite})))
}

/// Parses the plain search `q`, or the LogQL log query `query`. With neither, all records match.
pub(super) fn logs(params: &RequestParams) -> Result<LogExpr, QueryError> {
    match (params.get("q"), params.get("query")) {
        (Some(text), Some(_)) => {
            Err(QueryError::parameter("q", text, "either q for a plain search or query for LogQL, not both"))
        }
        (text, None) => search::log_query(text.unwrap_or("")),
        (None, Some(text)) => match plan::parse_request(text)? {
            LogQlExpr::Logs(logs) => Ok(logs),
            LogQlExpr::Metric(_) => Err(QueryError::parameter("query", text, "a log query, not a metric query")),
        },
    }
}

fn parse_time(name: &str, text: &str) -> Result<i64, QueryError> {
    timestamp::parse(text).ok_or_else(|| QueryError::parameter(name, text, "RFC 3339, or Unix time in s, ms, us or ns"))
}

pub(super) fn range(context: &QueryRequestContext) -> Result<(i64, i64), QueryError> {
    let (start, end) = context.range_with(RANGE_DEFAULT, parse_time)?;
    if end < start { Err(QueryError::parameter("end", end, "a time at or after start")) } else { Ok((start, end)) }
}

fn format(params: &RequestParams, default: RecordFormat) -> Result<RecordFormat, QueryError> {
    match params.get("format") {
        None => Ok(default),
        Some("json") => Ok(RecordFormat::Json),
        Some("ndjson") => Ok(RecordFormat::Ndjson),
        Some("csv") => Ok(RecordFormat::Csv(split_names("columns", params.get("columns").unwrap_or(""))?)),
        Some("text") => Ok(RecordFormat::Text),
        Some(other) => Err(QueryError::parameter("format", other, "json, ndjson, csv or text")),
    }
}

/// Returns the request for a page of at most `limit` records, and its content type.
pub(super) fn page_request(
    context: &QueryRequestContext,
    limit: u32,
    default_format: RecordFormat,
) -> Result<(QueryRequest, HeaderValue), RequestError> {
    let (params, (start, end)) = (&context.params, range(context)?);
    let mut query = LogQuery { logs: logs(params)?, start, end, limit, direction: direction(params)?, after: None };
    let page = PageRequest {
        after: params.get("cursor").map(str::parse).transpose()?,
        format: format(params, default_format)?,
    };
    if matches!(&page.format, RecordFormat::Csv(columns) if columns.iter().any(|name| !name.is_ascii())) {
        query.logs.use_unicode();
    }
    let request = context.request(Query::Logs(query), true)?;
    if page.format != RecordFormat::Json && (request.partial || request.explain) {
        return Err(RequestError::bad_request(
            "partial and explain need format=json, because other formats hold only records",
        ));
    }
    let content_type = HeaderValue::from_static(page.format.content_type());
    Ok((QueryRequest { page: Some(page), ..request }, content_type))
}

/// Creates a response that a browser does not take for a page, whatever the records contain.
pub(super) fn records_response(body: axum::body::Body, content_type: HeaderValue) -> Response {
    let mut response = Response::new(body);
    response.headers_mut().insert(header::CONTENT_TYPE, content_type);
    response.headers_mut().insert(header::X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    response
}

async fn records(admission: QueryAdmission, request: Request) -> Response {
    let admission = &admission;
    respond(admission, "search", request, |context| async move {
        let limit = plan::limit(context.params.number("limit")?)?;
        let (request, content_type) = page_request(&context, limit, RecordFormat::Json)?;
        let reply = admission.query(request).await?;
        let page = reply.page.expect("a page was requested");
        let mut response = records_response(streaming::body(reply), content_type);
        response.headers_mut().insert("x-millpond-records", page.records.into());
        if let Some(next) = page.next {
            let next = HeaderValue::try_from(next.to_string()).expect("an ID has only digits and hyphens");
            response.headers_mut().insert("x-millpond-next", next);
        }
        Ok(response)
    })
    .await
}

async fn patterns(admission: QueryAdmission, request: Request) -> Response {
    run_query(&admission, "search_patterns", request, |context| {
        let (params, (start, end)) = (&context.params, range(context)?);
        let step = step(params)?;
        let (compare, by_service) = (params.flag("compare")?, params.flag("by_service")?);
        Query::trends(logs(params)?, TrendParameters { start, end, step, compare, by_service })
    })
    .await
}

async fn fields(admission: QueryAdmission, request: Request) -> Response {
    let is_upgraded = admission.context().state.cluster().version() >= ClusterVersion::RECOVERY;
    run_query(&admission, "search_fields", request, |context| {
        let (params, (start, end)) = (&context.params, range(context)?);
        let time = |name| params.get(name).map(|text| parse_time(name, text)).transpose();
        let selection = match (time("selection_start")?, time("selection_end")?) {
            (None, None) => None,
            (from, to) => Some((from.unwrap_or(start), to.unwrap_or(end))),
        };
        let only_keys = params.get("names").is_some();
        let list = if only_keys { "names" } else { "keys" };
        let mut keys = parse_names(list, params.get(list).unwrap_or(""))?;
        keys.iter_mut().filter(|_| !is_upgraded).for_each(|key| *key = label_name(key).into_owned());
        Query::field_counts(
            FieldCountsQuery { logs: logs(params)?, start, end, keys, only_keys, selection },
            params.number("limit")?,
        )
    })
    .await
}
