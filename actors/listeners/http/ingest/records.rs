//! `POST /api/v1/records`: the native ingest API, for JSON or text. A request is stored completely or not at all, unless it has
//! `?partial=true`.
//!
//! ```text
//! {"accepted": 2, "refused_count": 1, "refused": [{"line": 3, "column": 9, "reason": "malformed", "why": "..."}], "error": "..."}
//! ```
//!
//! The status is 200 if any records were stored. Otherwise it is an error status, and `error` is set. `times_not_understood` counts the
//! records whose timestamp could not be parsed. They are stored with their arrival time, and keep the original timestamp as a field.

use axum::http::{StatusCode, request};
use axum::response::Response;
use millpond::protocol::{BodyPosition, Refusal};
use serde::Serialize;

use crate::listeners::http::common::response::json;
use crate::listeners::ingest_handler::{IngestResultRef, TOO_MANY_STREAMS, failure};

/// Returns true if the URL allows partial success.
pub(super) fn stores_a_part(head: &request::Parts) -> bool {
    head.uri.query().is_some_and(|query| query.split('&').any(|pair| pair == "partial=true" || pair == "partial"))
}

#[derive(Debug, Default, Serialize)]
struct Report<'a> {
    accepted: usize,
    refused_count: usize,
    refused: Vec<Line>,
    #[serde(skip_serializing_if = "is_none")]
    times_not_understood: usize,
    #[serde(skip_serializing_if = "Option::is_none")]
    error: Option<&'a str>,
}

#[allow(clippy::trivially_copy_pass_by_ref, reason = "serde passes a reference")]
fn is_none(count: &usize) -> bool {
    *count == 0
}

#[derive(Debug, Serialize)]
struct Line {
    line: Option<usize>,
    #[serde(skip_serializing_if = "Option::is_none")]
    column: Option<usize>,
    reason: &'static str,
    why: String,
}

impl From<&Refusal> for Line {
    fn from(refusal: &Refusal) -> Self {
        let line = match refusal.at {
            BodyPosition::Line(line) => Some(line),
            BodyPosition::Stream(_) | BodyPosition::Entry { .. } | BodyPosition::Record(_) => None,
        };
        Self { line, column: refusal.column, reason: refusal.reason.metric(), why: refusal.reason.to_string() }
    }
}

pub(super) fn answer(landed: IngestResultRef<'_>) -> Response {
    let landing = match landed {
        Ok(landing) => landing,
        Err(refused) => return json(refused.status, &Report { error: Some(&refused.why), ..Report::default() }),
    };
    let (status, error) = match failure(&landing.verdict) {
        Some((status, why)) => (status, Some(why)),
        None if landing.accepted == 0 && landing.refused().is_some() => {
            (StatusCode::BAD_REQUEST, Some("nothing was stored because some lines were rejected".to_owned()))
        }
        None => (StatusCode::OK, None),
    };
    let mut refused: Vec<Line> = landing.refusals.named.iter().map(Line::from).collect();
    if !landing.beyond.is_empty() {
        let why = landing.beyond.to_string().trim_end().to_owned();
        refused.push(Line { line: None, column: None, reason: TOO_MANY_STREAMS, why });
    }
    let report = Report {
        accepted: if error.is_none() { landing.accepted } else { 0 },
        refused_count: landing.refusals.total() + landing.beyond.records,
        refused,
        times_not_understood: landing.refusals.strange_times,
        error: error.as_deref(),
    };
    json(status, &report)
}

#[cfg(test)]
mod tests {
    use axum::extract::Request;
    use http_body_util::BodyExt;
    use millpond::protocol::{Acceptance, BodyKind, decode};

    use super::*;
    use crate::ingest::{Landing, Verdict};

    async fn said(verdict: Verdict, accepted: usize, body: &'static str) -> (u16, serde_json::Value) {
        let intake =
            decode(BodyKind::Json, &body.into(), &Acceptance { now: 0, latest: 0, oldest: None }, &Default::default())
                .unwrap();
        let landing = Landing { accepted, refusals: intake.refusals, ..Landing::of(verdict) };
        let response = answer(Ok(&landing));
        let status = response.status().as_u16();
        let body = response.into_body().collect().await.unwrap().to_bytes();
        (status, serde_json::from_slice(&body).unwrap())
    }

    #[tokio::test]
    async fn a_rejection_reports_its_line_and_column() {
        let (status, report) = said(Verdict::Stored, 0, "{\"msg\":\"x\"}\n{\"msg\":x}").await;
        assert_eq!((status, &report["accepted"], &report["refused_count"]), (400, &0.into(), &1.into()));
        assert_eq!((&report["refused"][0]["line"], &report["refused"][0]["column"]), (&2.into(), &8.into()));
        assert_eq!(report["refused"][0]["reason"], "malformed");
        assert!(report["error"].is_string());
    }

    #[tokio::test]
    async fn the_response_counts_the_stored_records() {
        let (status, report) = said(Verdict::Stored, 1, "{\"msg\":\"x\"}\nbad").await;
        assert_eq!((status, &report["accepted"], &report["refused_count"]), (200, &1.into(), &1.into()));
        assert_eq!(report.get("error"), None);
        let (status, report) = said(Verdict::TimedOut, 1, "{\"msg\":\"x\"}").await;
        assert_eq!((status, &report["accepted"]), (504, &0.into()));
    }

    #[test]
    fn partial_success_needs_the_query_parameter() {
        let asks = |uri: &str| stores_a_part(&Request::builder().uri(uri).body(()).unwrap().into_parts().0);
        assert!(asks("/api/v1/records?x=1&partial=true"));
        assert!(!asks("/api/v1/records?partial=false"));
        assert!(!asks("/api/v1/records"));
    }
}
