//! `GET /loki/api/v1/tail`: follows a log query over a WebSocket, with one JSON frame per batch. No records are dropped.
//!
//! With `positions` or `after`, each frame says how far the tail has come, so that a client can continue on another node.

use std::time::Duration;

use axum::extract::Request;
use axum::extract::ws::{CloseFrame, Message};
use axum::http::StatusCode;
use axum::response::Response;
use futures_util::StreamExt as _;
use futures_util::stream::{self, BoxStream};
use millpond_api::queries::QueryState;
use millpond_client::http::TAIL_CANCELLED;
use millpond_core::limits;
use millpond_core::query::QueryError;
use millpond_core::query::ast::LogQlExpr;
use millpond_core::query::plan;
use millpond_core::query::responses::{LabelEncoding, resumable_tail_frame, tail_frame};
use millpond_core::query::tenant_label::TENANT_LABEL;
use millpond_core::time::nanos;
use tokio::time::timeout;

use super::request::{encoding, query_text, register, require_tenant_label, scope, time};
use super::{search, stale};
use crate::http::auth::caller_identity;
use crate::http::common::params::RequestParams;
use crate::http::error::RequestError;
use crate::http::route_table::{RequiredAccess, RouteTrafficKind, Routes};
use crate::http::websocket::PendingWebSocket;
use crate::query::metrics::QueryMetrics;
use crate::query::running::{QueryRegistration, TAIL_KIND};
use crate::query::{LiveTail, QueryAdmission, TailRequest, choose_spelling};

/// The default start of a tail, as a duration before now.
const START_DEFAULT: Duration = Duration::from_secs(3_600);
/// Loki's maximum for `delay_for`. Millpond validates the parameter but needs no delay.
const DELAY_MAX: Duration = Duration::from_secs(5);

pub(super) fn routes(admission: QueryAdmission) -> Routes {
    Routes::builder(RouteTrafficKind::Query, admission).get("/loki/api/v1/tail", RequiredAccess::READ, tail).build()
}

async fn tail(admission: QueryAdmission, mut request: Request) -> Result<Response, RequestError> {
    let params = RequestParams::from_query(request.uri().query())?;
    stale::refuse(&params)?;
    let mut tail_request = tail_request(&admission, &request, &params)?;
    let (encoding, is_resumable) =
        (encoding(request.headers()), params.flag("positions")? || tail_request.after.is_some());
    // Loki's clients send neither.
    choose_spelling(admission.context(), [&mut tail_request.logs], is_resumable || params.has("q"))?;
    // A browser hides why a handshake failed, so the web UI repeats the request without a WebSocket to learn the cause.
    admission.check_tail(&tail_request).await?;
    let websocket = PendingWebSocket::from_request(&mut request, "a tail").await?;
    let registration = register(&admission, TAIL_KIND, caller_identity(&request)?, &tail_request.scope, &params);
    registration.progress().set_state(QueryState::Running);
    let tail = registration.progress().unless_cancelled(admission.tail(tail_request)).await??;
    let frames = if is_resumable { resumable_frames(&admission, tail, encoding) } else { frames(tail, encoding) };
    Ok(websocket
        .send(until_cancelled(frames, registration), admission.context().metrics.of::<QueryMetrics>().track_tail()))
}

type Frames = BoxStream<'static, Result<Message, String>>;

/// Keeps a tail registered, and closes it with an error if an operator cancels it.
fn until_cancelled(frames: Frames, registration: QueryRegistration) -> Frames {
    let next = |(mut frames, registration): (Frames, QueryRegistration)| async move {
        let frame = registration.progress().unless_cancelled(frames.next()).await;
        let close = |reason: String| Message::Close(Some(CloseFrame { code: TAIL_CANCELLED, reason: reason.into() }));
        Some((frame.unwrap_or_else(|cancelled| Some(Ok(close(cancelled.to_string()))))?, (frames, registration)))
    };
    stream::unfold((frames, registration), next).boxed()
}

fn frames(tail: LiveTail, encoding: LabelEncoding) -> Frames {
    let next = move |mut tail: LiveTail| async move {
        let frame = tail.next().await.map(|records| Message::Text(tail_frame(&records, encoding).into()));
        Some((frame.map_err(|error| error.to_string()), tail))
    };
    stream::unfold(tail, next).boxed()
}

/// Like [`frames`], with positions. The first frame is sent at once, and an idle tail sends empty ones.
fn resumable_frames(admission: &QueryAdmission, tail: LiveTail, encoding: LabelEncoding) -> Frames {
    let next = move |(mut tail, admission, is_first): (LiveTail, QueryAdmission, bool)| async move {
        let records = if is_first && !tail.has_history() {
            Ok(Vec::new())
        } else if let Ok(records) = timeout(limits::TAIL_HEARTBEAT, tail.next()).await {
            records.map_err(|error| error.to_string())
        } else {
            // A node that is cut off from the others would otherwise look idle.
            admission
                .context()
                .state
                .ready_to_read()
                .map(|()| Vec::new())
                .map_err(|why| format!("the node is not ready: {why}"))
        };
        let truncated = is_first && tail.is_history_truncated();
        let frame = records.map(|records| resumable_tail_frame(&records, encoding, tail.position(), truncated));
        Some((frame.map(|frame| Message::Text(frame.into())), (tail, admission, false)))
    };
    stream::unfold((tail, admission.clone(), true), next).boxed()
}

fn tail_request(
    admission: &QueryAdmission,
    request: &Request,
    params: &RequestParams,
) -> Result<TailRequest, RequestError> {
    let logs = if params.has("q") {
        search::logs(params)?
    } else if let LogQlExpr::Logs(logs) = plan::parse_request(query_text(params))? {
        logs
    } else {
        return Err(RequestError::new(StatusCode::BAD_REQUEST, "a tail needs a log query, not a metric query"));
    };
    let position = |text: &str| {
        let offsets = text.split(',').map(str::parse).collect::<Result<Vec<u64>, _>>();
        offsets.map_err(|_| QueryError::parameter("after", text, "the position of a frame"))
    };
    let after = params.get("after").map(position).transpose()?;
    let now = admission.context().request_time();
    let start = time(params, "start", now.saturating_sub(nanos(START_DEFAULT)))?;
    let limit = plan::limit(params.number("limit")?)?;
    if let Some(delay) = params.number("delay_for")?
        && delay > DELAY_MAX.as_secs()
    {
        let expected = format!("at most {} seconds", DELAY_MAX.as_secs());
        return Err(QueryError::parameter("delay_for", delay, &expected).into());
    }
    let scope = scope(admission, request)?;
    if params.any_value_contains(TENANT_LABEL) {
        require_tenant_label(&scope)?;
    }
    Ok(TailRequest { scope, logs, start, limit, after })
}
