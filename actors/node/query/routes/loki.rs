//! Loki's query routes: `query_range`, `query`, `labels`, `label/{name}/values` and `series`. They accept GET and form POST.

use axum::extract::Request;
use axum::response::Response;
use millpond_core::query::QueryError;
use millpond_core::query::plan::{Query, RangeParameters, StreamsResultKind};

use super::request::{
    INSTANT, LABELS_RANGE_DEFAULT, QueryRequestContext, RANGE, RANGE_DEFAULT, direction, query_text, run_query,
    selectors, step, time,
};
use crate::http::route_table::{RequiredAccess, RouteTrafficKind, Routes, path_param};
use crate::query::QueryAdmission;

pub(super) fn routes(admission: QueryAdmission) -> Routes {
    Routes::builder(RouteTrafficKind::Query, admission)
        .get_or_post("/loki/api/v1/query_range", RequiredAccess::READ, query_range)
        .get_or_post("/loki/api/v1/query", RequiredAccess::READ, query)
        .get_or_post("/loki/api/v1/labels", RequiredAccess::READ, labels)
        .get_or_post("/loki/api/v1/label", RequiredAccess::READ, labels)
        .get_or_post("/loki/api/v1/label/{name}/values", RequiredAccess::READ, values)
        .get_or_post("/loki/api/v1/series", RequiredAccess::READ, series)
        .build()
}

async fn query_range(admission: QueryAdmission, request: Request) -> Response {
    run_query(&admission, RANGE, request, |context| {
        let (start, end) = context.range(RANGE_DEFAULT)?;
        if let Some(value) = context.params.get("interval") {
            return Err(QueryError::parameter(
                "interval",
                value,
                "no interval, because all records up to the limit are returned",
            ));
        }
        let step = step(&context.params)?;
        let (limit, direction) = (context.params.number("limit")?, direction(&context.params)?);
        Query::range(query_text(&context.params), RangeParameters { start, end, step, limit, direction })
    })
    .await
}

async fn query(admission: QueryAdmission, request: Request) -> Response {
    run_query(&admission, INSTANT, request, |context| {
        Query::instant(query_text(&context.params), time(&context.params, "time", context.now)?)
    })
    .await
}

async fn labels(admission: QueryAdmission, request: Request) -> Response {
    run_query(&admission, "labels", request, |context| streams(context, StreamsResultKind::Names, &["query"])).await
}

async fn values(admission: QueryAdmission, request: Request) -> Response {
    let name = path_param(&request, "name");
    run_query(&admission, "values", request, |context| streams(context, StreamsResultKind::Values(name), &["query"]))
        .await
}

async fn series(admission: QueryAdmission, request: Request) -> Response {
    run_query(&admission, "series", request, |context| {
        streams(context, StreamsResultKind::Series, &["match[]", "match"])
    })
    .await
}

fn streams(context: &QueryRequestContext, want: StreamsResultKind, names: &[&str]) -> Result<Query, QueryError> {
    let (start, end) = context.range(LABELS_RANGE_DEFAULT)?;
    Query::streams(want, &selectors(&context.params, names), start, end)
}
