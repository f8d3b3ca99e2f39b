//! The response to `POST /loki/api/v1/push`: 204 if all records were stored, and otherwise a plain text error. If only some records were
//! rejected, the status is 400, which clients do not retry.

use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};

use crate::ingest::handler::{IngestResultRef, failure_status};

pub(super) fn respond(result: IngestResultRef<'_>) -> Response {
    let ingest_result = match result {
        Ok(ingest_result) => ingest_result,
        Err(refused) => return text(refused.status, &refused.message),
    };
    match failure_status(&ingest_result.status) {
        Some((status, why)) if ingest_result.refusals.is_empty() => text(status, &why),
        Some((status, why)) => text(status, &format!("{why}\n{}", ingest_result.refusals)),
        None => ingest_result
            .rejection_message()
            .map_or_else(|| StatusCode::NO_CONTENT.into_response(), |why| text(StatusCode::BAD_REQUEST, &why)),
    }
}

fn text(status: StatusCode, why: &str) -> Response {
    (status, [(header::X_CONTENT_TYPE_OPTIONS, "nosniff")], format!("{}\n", why.trim_end())).into_response()
}

#[cfg(test)]
mod tests {
    use http_body_util::BodyExt;
    use millpond_core::protocol::{RequestBodyFormat, TimestampBounds, decode};

    use super::*;
    use crate::http::error::RequestError;
    use crate::ingest::{IngestResult, IngestStatus, StreamLimitRejections};

    fn ingest_result(verdict: IngestStatus, body: &'static str) -> IngestResult {
        let handler = decode(
            RequestBodyFormat::Json,
            &body.into(),
            &TimestampBounds { now: 0, latest: 0, oldest: None },
            &Default::default(),
        )
        .unwrap();
        let (accepted, refusals) = (handler.accepted, handler.refusals);
        IngestResult { accepted, refusals, ..IngestResult::empty(verdict) }
    }

    async fn status_and_text(response: Response) -> (u16, String) {
        let status = response.status().as_u16();
        let body = response.into_body().collect().await.unwrap().to_bytes();
        (status, String::from_utf8(body.to_vec()).unwrap())
    }

    #[tokio::test]
    async fn push_responses_match_those_of_loki() {
        let stored = respond(Ok(&ingest_result(IngestStatus::Stored, "{\"msg\":\"x\"}")));
        assert_eq!(status_and_text(stored).await, (204, String::new()));
        let (status, text) =
            status_and_text(respond(Ok(&ingest_result(IngestStatus::Stored, "{\"msg\":\"x\"}\nbad")))).await;
        assert_eq!(status, 400);
        assert!(text.starts_with("1 records stored, 1 records refused:\nline 2, column 1: "), "{text}");
        let (status, text) = status_and_text(respond(Ok(&ingest_result(IngestStatus::TimedOut, "bad")))).await;
        assert_eq!(status, 504);
        assert!(text.contains("send the request again") && text.contains("line 1"), "{text}");
        let examples = vec!["{app=\"new\"}".to_owned()];
        let over_stream_limit = StreamLimitRejections { records: 2, streams: 1, examples, on_earlier_attempt: false };
        let (status, text) = status_and_text(respond(Ok(&IngestResult {
            over_stream_limit,
            ..ingest_result(IngestStatus::Stored, "{\"msg\":\"x\"}")
        })))
        .await;
        assert!(status == 400 && text.starts_with("1 records stored, 2 records of 1 new streams refused: "), "{text}");
        assert!(text.ends_with("\n{app=\"new\"}\n"), "{text}");
        let refused = RequestError::new(StatusCode::PAYLOAD_TOO_LARGE, "too much");
        assert_eq!(status_and_text(respond(Err(&refused))).await, (413, "too much\n".to_owned()));
    }
}
