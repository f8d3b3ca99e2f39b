//! `GET /api/v1/shards/{id}/records?from=OFFSET&limit=N&source=leader|local`: reads the records of a shard in offset order.
//!
//! The response has one JSON object per line, or a single object if the request has `Accept: application/json`. `from` defaults to the
//! first retained offset. An offset that retention has removed gets a 410.
//!
//! The header `x-millpond-next-offset` is the offset for the next request, and `x-millpond-end-offset` is the end of the shard.

use axum::extract::Request;
use axum::http::{HeaderMap, HeaderValue, StatusCode, header};
use axum::response::{IntoResponse as _, Response};
use millpond_core::label::Spelling;
use millpond_core::limits;
use millpond_core::query::QueryError;
use millpond_core::query::merge::{ResultRecord, records as answer_records};
use millpond_core::query::partial::{PartialData, PartialRecords, PartialResult};
use millpond_core::query::plan::OffsetQuery;
use millpond_core::query::responses::{offsets_json, offsets_ndjson};

use super::request::respond;
use super::{stale, streaming};
use crate::http::common::params::{RequestParams, parse_shard};
use crate::http::error::RequestError;
use crate::http::route_table::{RequiredAccess, RouteTrafficKind, Routes, path_param};
use crate::query::{QueryAdmission, ReadSource, RecordPage};

const LIMIT_DEFAULT: u64 = 1_000;

pub(super) fn routes(admission: QueryAdmission) -> Routes {
    Routes::builder(RouteTrafficKind::Query, admission)
        .get("/api/v1/shards/{shard}/records", RequiredAccess::READ, records)
        .build()
}

async fn records(admission: QueryAdmission, request: Request) -> Response {
    let (shard, whole) = (path_param(&request, "shard"), wants_one_object(request.headers()));
    let admission = &admission;
    respond(admission, stale::BY_OFFSET, request, |context| async move {
        let shards = admission.context().state.shards().count();
        let shard = parse_shard(&shard, shards).map_err(|why| RequestError::new(StatusCode::NOT_FOUND, why))?;
        let (query, source) = plan(&context.params)?;
        Ok(page_response(admission.records(shard, query, source, context.scope, context.progress).await?, whole))
    })
    .await
}

fn wants_one_object(headers: &HeaderMap) -> bool {
    let accept = headers.get(header::ACCEPT).and_then(|accept| accept.to_str().ok()).unwrap_or("");
    accept.split(',').any(|kind| kind.split(';').next().unwrap_or("").trim() == "application/json")
}

fn plan(params: &RequestParams) -> Result<(OffsetQuery, ReadSource), QueryError> {
    let limit = params.number("limit")?.unwrap_or(LIMIT_DEFAULT);
    let most = limits::RECORDS_BY_OFFSET_MAX;
    if limit == 0 || limit > most as u64 {
        return Err(QueryError::TooManyRecords { limit, max: most });
    }
    let limit = u32::try_from(limit).expect("at most RECORDS_BY_OFFSET_MAX");
    let source = match params.get("source") {
        None | Some("leader") => ReadSource::Leader,
        Some("local") => ReadSource::Local,
        Some(value) => return Err(QueryError::parameter("source", value, "leader or local")),
    };
    Ok((OffsetQuery { logs: None, from: params.number("from")?, limit, since: None }, source))
}

fn page_response(page: RecordPage, whole: bool) -> Response {
    let (shard, end) = (page.partial().shard, page.partial().end);
    let PartialData::Records(PartialRecords { next, .. }) = page.partial().found else {
        let why = "the shard returned the wrong kind of result".to_owned();
        return RequestError::from(QueryError::Unavailable { shard, why }).into_response();
    };
    let reply = page.into_reply(|partial| {
        let records = records_of(partial);
        if whole { offsets_json(shard, records, next, end) } else { offsets_ndjson(records) }
    });
    let mut response = Response::new(streaming::body(reply));
    let headers = response.headers_mut();
    let kind = if whole { "application/json" } else { "application/x-ndjson" };
    headers.insert(header::CONTENT_TYPE, HeaderValue::from_static(kind));
    headers.insert("x-millpond-next-offset", next.into());
    headers.insert("x-millpond-end-offset", end.into());
    response
}

fn records_of(partial: PartialResult) -> Vec<ResultRecord> {
    let PartialResult { shard, found, .. } = partial;
    if let PartialData::Records(found) = found { answer_records(shard, found, Spelling::Unicode) } else { Vec::new() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parameters_have_defaults_and_bounds() {
        let plan = |query: &str| plan(&RequestParams::from_query(Some(query)).unwrap());
        let (query, source) = plan("").unwrap();
        assert_eq!((query.from, query.limit, source), (None, 1_000, ReadSource::Leader));
        let (query, source) = plan("from=7&limit=5000&source=local").unwrap();
        assert_eq!((query.from, query.limit, source), (Some(7), 5_000, ReadSource::Local));
        for wrong in ["limit=0", "limit=99999999", "from=-1", "source=elsewhere"] {
            assert!(plan(wrong).is_err(), "{wrong}");
        }
    }
}
