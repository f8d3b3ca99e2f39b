//! Loki's query routes: `query_range`, `query`, `labels`, `label/{name}/values` and `series`. They accept GET and form POST.

use axum::extract::Request;
use axum::response::Response;
use millpond::query::QueryError;
use millpond::query::plan::{Direction, Query, RangeParameters, StreamsWant};
use millpond::query::time::parse_duration;

use super::request::{Asked, INSTANT, LABELS_RANGE_DEFAULT, RANGE, RANGE_DEFAULT, answer, selectors, text, time};
use crate::listeners::http::common::params::Params;
use crate::listeners::http::routes::{RequiredAccess, RouteClass, Routes, path_param};
use crate::query::QueryGate;

pub(super) fn routes(gate: QueryGate) -> Routes {
    Routes::builder(RouteClass::Query, gate)
        .get_or_post("/loki/api/v1/query_range", RequiredAccess::READ, query_range)
        .get_or_post("/loki/api/v1/query", RequiredAccess::READ, query)
        .get_or_post("/loki/api/v1/labels", RequiredAccess::READ, labels)
        .get_or_post("/loki/api/v1/label", RequiredAccess::READ, labels)
        .get_or_post("/loki/api/v1/label/{name}/values", RequiredAccess::READ, values)
        .get_or_post("/loki/api/v1/series", RequiredAccess::READ, series)
        .build()
}

/// Parses `direction`, which defaults to backward.
fn direction(params: &Params) -> Result<Direction, QueryError> {
    match params.get("direction").map(str::to_ascii_lowercase).as_deref() {
        None | Some("backward") => Ok(Direction::Backward),
        Some("forward") => Ok(Direction::Forward),
        Some(value) => Err(QueryError::Parameter {
            name: "direction".to_owned(),
            value: value.to_owned(),
            expected: "forward or backward".to_owned(),
        }),
    }
}

async fn query_range(gate: QueryGate, request: Request) -> Response {
    answer(&gate, RANGE, request, |asked| {
        let (start, end) = asked.range(RANGE_DEFAULT)?;
        if let Some(value) = asked.params.get("interval") {
            let expected = "no interval, because all records up to the limit are returned".to_owned();
            return Err(QueryError::Parameter { name: "interval".to_owned(), value: value.to_owned(), expected });
        }
        let step = asked.params.get("step").map(|text| parse_duration("step", text)).transpose()?;
        let (limit, direction) = (asked.params.number("limit")?, direction(&asked.params)?);
        Query::range(text(&asked.params), RangeParameters { start, end, step, limit, direction })
    })
    .await
}

async fn query(gate: QueryGate, request: Request) -> Response {
    answer(&gate, INSTANT, request, |asked| {
        Query::instant(text(&asked.params), time(&asked.params, "time", asked.now)?)
    })
    .await
}

async fn labels(gate: QueryGate, request: Request) -> Response {
    answer(&gate, "labels", request, |asked| streams(asked, StreamsWant::Names, &["query"])).await
}

async fn values(gate: QueryGate, request: Request) -> Response {
    let name = path_param(&request, "name");
    answer(&gate, "values", request, |asked| streams(asked, StreamsWant::Values(name), &["query"])).await
}

async fn series(gate: QueryGate, request: Request) -> Response {
    answer(&gate, "series", request, |asked| streams(asked, StreamsWant::Series, &["match[]", "match"])).await
}

fn streams(asked: &Asked, want: StreamsWant, names: &[&str]) -> Result<Query, QueryError> {
    let (start, end) = asked.range(LABELS_RANGE_DEFAULT)?;
    Query::streams(want, &selectors(&asked.params, names), start, end)
}
