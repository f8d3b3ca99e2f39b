//! The response to `POST /loki/api/v1/push`: 204 if all records were stored, and otherwise a plain text error. If only some records were
//! rejected, the status is 400, which clients do not retry.

use axum::body::Body;
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};

use crate::listeners::ingest_handler::{IngestResultRef, failure};

pub(super) fn answer(landed: IngestResultRef<'_>) -> Response {
    let landing = match landed {
        Ok(landing) => landing,
        Err(refused) => return text(refused.status, &refused.why),
    };
    match failure(&landing.verdict) {
        Some((status, why)) if landing.refusals.is_empty() => text(status, &why),
        Some((status, why)) => text(status, &format!("{why}\n{}", landing.refusals)),
        None => landing
            .refused()
            .map_or_else(|| StatusCode::NO_CONTENT.into_response(), |why| text(StatusCode::BAD_REQUEST, &why)),
    }
}

fn text(status: StatusCode, why: &str) -> Response {
    let body = Body::from(format!("{}\n", why.trim_end()));
    (status, [(header::CONTENT_TYPE, "text/plain; charset=utf-8"), (header::X_CONTENT_TYPE_OPTIONS, "nosniff")], body)
        .into_response()
}

#[cfg(test)]
mod tests {
    use http_body_util::BodyExt;
    use millpond::protocol::{Acceptance, BodyKind, decode};

    use super::*;
    use crate::ingest::{Beyond, Landing, Verdict};
    use crate::listeners::error::RequestError;

    fn landing(verdict: Verdict, body: &'static str) -> Landing {
        let intake =
            decode(BodyKind::Json, &body.into(), &Acceptance { now: 0, latest: 0, oldest: None }, &Default::default())
                .unwrap();
        let (accepted, refusals) = (intake.accepted, intake.refusals);
        Landing { accepted, refusals, ..Landing::of(verdict) }
    }

    async fn said(response: Response) -> (u16, String) {
        let status = response.status().as_u16();
        let body = response.into_body().collect().await.unwrap().to_bytes();
        (status, String::from_utf8(body.to_vec()).unwrap())
    }

    #[tokio::test]
    async fn push_responses_match_those_of_loki() {
        let stored = answer(Ok(&landing(Verdict::Stored, "{\"msg\":\"x\"}")));
        assert_eq!(said(stored).await, (204, String::new()));
        let (status, text) = said(answer(Ok(&landing(Verdict::Stored, "{\"msg\":\"x\"}\nbad")))).await;
        assert_eq!(status, 400);
        assert!(text.starts_with("1 records stored, 1 records refused:\nline 2, column 1: "), "{text}");
        let (status, text) = said(answer(Ok(&landing(Verdict::TimedOut, "bad")))).await;
        assert_eq!(status, 504);
        assert!(text.contains("send the request again") && text.contains("line 1"), "{text}");
        let named = vec!["{app=\"new\"}".to_owned()];
        let beyond = Beyond { records: 2, streams: 1, named, before: false };
        let (status, text) = said(answer(Ok(&Landing { beyond, ..landing(Verdict::Stored, "{\"msg\":\"x\"}") }))).await;
        assert!(status == 400 && text.starts_with("1 records stored, 2 records of 1 new streams refused: "), "{text}");
        assert!(text.ends_with("\n{app=\"new\"}\n"), "{text}");
        let refused = RequestError::new(StatusCode::PAYLOAD_TOO_LARGE, "too much");
        assert_eq!(said(answer(Err(&refused))).await, (413, "too much\n".to_owned()));
    }
}
