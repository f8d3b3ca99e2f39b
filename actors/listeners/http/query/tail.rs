//! `GET /loki/api/v1/tail`: follows a log query over a WebSocket, with one JSON frame per batch. No records are dropped.

use std::sync::Arc;
use std::time::Duration;

use axum::extract::Request;
use axum::extract::ws::Message;
use axum::http::StatusCode;
use axum::response::Response;
use futures_util::{StreamExt as _, stream};
use millpond::query::QueryError;
use millpond::query::answer::tail_frame;
use millpond::query::ast::Expr;
use millpond::query::plan;
use millpond::query::tenant_label::TENANT_LABEL;
use millpond::query::time::parse_time;

use super::request::{encoding, require_tenant_label, scope, text};
use crate::listeners::error::RequestError;
use crate::listeners::http::common::params::Params;
use crate::listeners::http::routes::{RequiredAccess, RouteClass, Routes};
use crate::listeners::http::websocket::PendingWebSocket;
use crate::metrics::Metrics;
use crate::query::{QueryGate, TailQuestion};

/// The default start of a tail, as a duration before now.
const START_DEFAULT: Duration = Duration::from_secs(3_600);
/// Loki's maximum for `delay_for`. Millpond validates the parameter but needs no delay.
const DELAY_MAX: Duration = Duration::from_secs(5);

pub(super) fn routes(gate: QueryGate) -> Routes {
    Routes::builder(RouteClass::Query, gate).get("/loki/api/v1/tail", RequiredAccess::READ, tail).build()
}

async fn tail(gate: QueryGate, mut request: Request) -> Result<Response, RequestError> {
    let question = question(&gate, &request)?;
    let encoding = encoding(request.headers());
    let opening = PendingWebSocket::of(&mut request, "a tail").await?;
    let frames = stream::unfold(gate.tail(question).await?, move |mut tail| async move {
        let frame = tail.next().await.map(|records| Message::Text(tail_frame(&records, encoding).into()));
        Some((frame.map_err(|error| error.to_string()), tail))
    });
    gate.site().metrics.tail_opened();
    Ok(opening.send(frames.boxed(), Counted(Arc::clone(&gate.site().metrics))))
}

/// Counts a tail as open in the metrics until dropped.
struct Counted(Arc<Metrics>);

impl Drop for Counted {
    fn drop(&mut self) {
        self.0.tail_closed();
    }
}

fn question(gate: &QueryGate, request: &Request) -> Result<TailQuestion, RequestError> {
    let params = Params::of_url(request.uri().query())?;
    let Expr::Logs(logs) = plan::parse(text(&params))? else {
        return Err(RequestError::new(StatusCode::BAD_REQUEST, "a tail needs a log query, not a metric query"));
    };
    let now = gate.site().env.clock.now();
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
    let scope = scope(gate, request)?;
    if params.mention(TENANT_LABEL) {
        require_tenant_label(&scope)?;
    }
    Ok(TailQuestion { scope, logs, start, limit })
}
