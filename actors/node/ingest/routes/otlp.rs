//! OTLP over HTTP and gRPC. Rejected records are reported as a partial success, which exporters do not retry. A failure gets a retryable
//! status only if a retry may succeed.

use std::convert::Infallible;

use axum::body::Body;
use axum::http::request::Parts;
use axum::http::{HeaderMap, HeaderValue, StatusCode, header};
use axum::response::{IntoResponse as _, Response};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD_NO_PAD;
use bytes::Bytes;
use http_body_util::StreamBody;
use hyper::body::Frame;
use millpond_core::access::Principal;
use millpond_core::protocol::RequestBodyFormat;
use prost::Message;
use serde_json::json;

use super::request::{content, preset};
use crate::http::common::headers::header_text;
use crate::http::common::response::json as answer_json;
use crate::http::error::RequestError;
use crate::ingest::handler::{IngestResultRef, stored_result};
use crate::ingest::{IngestResult, SubmissionContent};

pub(super) const EXPORT: &str = "/opentelemetry.proto.collector.logs.v1.LogsService/Export";

#[derive(Message)]
struct ExportResponse {
    #[prost(message, optional, tag = "1")]
    partial_success: Option<PartialSuccess>,
}

#[derive(Message)]
struct PartialSuccess {
    #[prost(uint64, tag = "1")]
    rejected_log_records: u64,
    #[prost(string, tag = "2")]
    error_message: String,
}

/// The `google.rpc.Status` message, which describes a gRPC error.
#[derive(Message)]
struct RpcStatus {
    #[prost(int32, tag = "1")]
    code: i32,
    #[prost(string, tag = "2")]
    message: String,
    #[prost(message, optional, tag = "3")]
    details: Option<RetryInfoDetail>,
}

/// A `google.protobuf.Any` that holds a `google.rpc.RetryInfo`.
#[derive(Message)]
struct RetryInfoDetail {
    #[prost(string, tag = "1")]
    type_url: String,
    #[prost(message, required, tag = "2")]
    value: RetryInfo,
}

#[derive(Message)]
struct RetryInfo {
    /// The retry delay in seconds. A `google.protobuf.Duration` of whole seconds has the same encoding as a message that wraps one integer.
    #[prost(message, required, tag = "1")]
    retry_delay: u64,
}

impl ExportResponse {
    fn of(stored: &IngestResult) -> Self {
        // Exporters treat zero rejected records as only a warning. The number of records that an earlier attempt rejected is unknown, so it
        // counts as one.
        let rejected_log_records = (stored.refusals.total()
            + stored.over_stream_limit.records
            + usize::from(stored.over_stream_limit.on_earlier_attempt)) as u64;
        Self {
            partial_success: stored
                .rejection_message()
                .map(|error_message| PartialSuccess { rejected_log_records, error_message }),
        }
    }
}

impl RpcStatus {
    /// Maps an error to a gRPC status. RESOURCE_EXHAUSTED is not used, because some exporters always retry it and others never do.
    fn of(refused: &RequestError) -> Self {
        const INVALID_ARGUMENT: i32 = 3;
        const PERMISSION_DENIED: i32 = 7;
        const UNIMPLEMENTED: i32 = 12;
        const UNAVAILABLE: i32 = 14;
        const UNAUTHENTICATED: i32 = 16;
        let code = match refused.status {
            _ if refused.is_retryable() => UNAVAILABLE,
            StatusCode::UNAUTHORIZED => UNAUTHENTICATED,
            StatusCode::FORBIDDEN => PERMISSION_DENIED,
            StatusCode::UNSUPPORTED_MEDIA_TYPE => UNIMPLEMENTED,
            _ => INVALID_ARGUMENT,
        };
        let details = refused.retry_after_seconds().map(|retry_delay| RetryInfoDetail {
            type_url: "type.googleapis.com/google.rpc.RetryInfo".to_owned(),
            value: RetryInfo { retry_delay },
        });
        Self { code, message: refused.message.clone(), details }
    }
}

fn kind(parts: &Parts) -> Result<RequestBodyFormat, RequestError> {
    Ok(RequestBodyFormat::of_otlp(header_text(&parts.headers, header::CONTENT_TYPE.as_str())?)?)
}

pub(super) fn read(parts: &Parts, identity: &Principal) -> Result<SubmissionContent, RequestError> {
    content(parts, identity, kind(parts)?, preset(parts, &[])?)
}

pub(super) fn read_grpc(parts: &Parts, identity: &Principal) -> Result<SubmissionContent, RequestError> {
    content(parts, identity, RequestBodyFormat::OtlpGrpc, preset(parts, &[])?)
}

/// Responds in the encoding of the request.
pub(super) fn respond(parts: &Parts, result: IngestResultRef<'_>) -> Response {
    let outcome = stored_result(result).map(ExportResponse::of);
    let status = outcome.as_ref().map_or_else(|refused| refused.status, |_| StatusCode::OK);
    // Send 503 instead of 408, because OTLP exporters do not retry a 408.
    let status = if status == StatusCode::REQUEST_TIMEOUT { StatusCode::SERVICE_UNAVAILABLE } else { status };
    let outcome = outcome.map_err(|refused| RpcStatus::of(&refused));
    if kind(parts) == Ok(RequestBodyFormat::OtlpProtobuf) {
        let body = outcome.map_or_else(|status| status.encode_to_vec(), |exported| exported.encode_to_vec());
        return (status, [(header::CONTENT_TYPE, "application/x-protobuf")], body).into_response();
    }
    let body = match outcome.map(|exported| exported.partial_success) {
        Ok(None) => json!({}),
        Ok(Some(PartialSuccess { rejected_log_records: rejected, error_message })) => {
            json!({ "partialSuccess": { "rejectedLogRecords": rejected.to_string(), "errorMessage": error_message } })
        }
        Err(RpcStatus { code, message, .. }) => json!({ "code": code, "message": message }),
    };
    answer_json(status, &body)
}

/// Builds a gRPC response. A failure has only headers. A success has a message, followed by the status in the trailers.
pub(super) fn respond_grpc(_: &Parts, result: IngestResultRef<'_>) -> Response {
    let usual = [("content-type", "application/grpc"), ("grpc-accept-encoding", "gzip,deflate,zstd,snappy")];
    let refused = match stored_result(result) {
        Ok(stored) => {
            let message = ExportResponse::of(stored).encode_to_vec();
            let framed = [
                &[0][..],
                &u32::try_from(message.len()).expect("the message is only a few lines long").to_be_bytes(),
                &message,
            ]
            .concat();
            let mut trailers = HeaderMap::new();
            trailers.insert("grpc-status", HeaderValue::from(0));
            let frames = [Frame::data(Bytes::from(framed)), Frame::trailers(trailers)].map(Ok::<_, Infallible>);
            return (usual, Body::new(StreamBody::new(futures_util::stream::iter(frames)))).into_response();
        }
        Err(refused) => refused,
    };
    let status = RpcStatus::of(&refused);
    let escape = |byte: u8| {
        if (b' '..=b'~').contains(&byte) && byte != b'%' { char::from(byte).into() } else { format!("%{byte:02X}") }
    };
    let status_headers = [
        ("grpc-status", status.code.to_string()),
        ("grpc-message", status.message.bytes().map(escape).collect()),
        ("grpc-status-details-bin", STANDARD_NO_PAD.encode(status.encode_to_vec())),
    ];
    (usual, status_headers).into_response()
}
