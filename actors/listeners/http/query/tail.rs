//! `GET /loki/api/v1/tail`: follows a log query over a WebSocket, with one JSON frame per batch. No records are dropped.

use std::time::Duration;

use axum::extract::Request;
use axum::extract::ws::Message;
use axum::http::StatusCode;
use axum::response::Response;
use futures_util::{StreamExt as _, stream};
use millpond::query::QueryError;
use millpond::query::ast::LogQlExpr;
use millpond::query::plan;
use millpond::query::responses::tail_frame;
use millpond::query::tenant_label::TENANT_LABEL;
use millpond::query::time::parse_time;

use super::request::{encoding, query_text, require_tenant_label, scope};
use crate::listeners::error::RequestError;
use crate::listeners::http::common::params::RequestParams;
use crate::listeners::http::routes::{RequiredAccess, RouteTrafficKind, Routes};
use crate::listeners::http::websocket::PendingWebSocket;
use crate::query::metrics::QueryMetrics;
use crate::query::{QueryAdmission, TailRequest};

/// The default start of a tail, as a duration before now.
const START_DEFAULT: Duration = Duration::from_secs(3_600);
/// Loki's maximum for `delay_for`. Millpond validates the parameter but needs no delay.
const DELAY_MAX: Duration = Duration::from_secs(5);

pub(super) fn routes(admission: QueryAdmission) -> Routes {
    Routes::builder(RouteTrafficKind::Query, admission).get("/loki/api/v1/tail", RequiredAccess::READ, tail).build()
}

async fn tail(admission: QueryAdmission, mut request: Request) -> Result<Response, RequestError> {
    let tail_request = tail_request(&admission, &request)?;
    let encoding = encoding(request.headers());
    let websocket = PendingWebSocket::from_request(&mut request, "a tail").await?;
    let frames = stream::unfold(admission.tail(tail_request).await?, move |mut tail| async move {
        let frame = tail.next().await.map(|records| Message::Text(tail_frame(&records, encoding).into()));
        Some((frame.map_err(|error| error.to_string()), tail))
    });
    Ok(websocket.send(frames.boxed(), admission.context().metrics.of::<QueryMetrics>().track_tail()))
}

fn tail_request(admission: &QueryAdmission, request: &Request) -> Result<TailRequest, RequestError> {
    let params = RequestParams::from_query(request.uri().query())?;
    let LogQlExpr::Logs(logs) = plan::parse(query_text(&params))? else {
        return Err(RequestError::new(StatusCode::BAD_REQUEST, "a tail needs a log query, not a metric query"));
    };
    let now = admission.context().env.clock.now();
    let back = i64::try_from(START_DEFAULT.as_nanos()).unwrap_or(i64::MAX);
    let start = params.get("start").map_or(Ok(now.saturating_sub(back)), |start| parse_time("start", start))?;
    let limit = plan::limit(params.number("limit")?)?;
    if let Some(delay) = params.number("delay_for")?
        && delay > DELAY_MAX.as_secs()
    {
        let expected = format!("at most {} seconds", DELAY_MAX.as_secs());
        let error = QueryError::Parameter { name: "delay_for".to_owned(), value: delay.to_string(), expected };
        return Err(error.into());
    }
    let scope = scope(admission, request)?;
    if params.any_value_contains(TENANT_LABEL) {
        require_tenant_label(&scope)?;
    }
    Ok(TailRequest { scope, logs, start, limit })
}
