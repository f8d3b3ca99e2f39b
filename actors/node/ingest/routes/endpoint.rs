//! The request flow that all ingest protocols share.
//!
//! A request is admitted if memory is available for its announced size, is charged for its bytes as they arrive, and is passed to an
//! ingester. The response is sent once the outcome is known. Each protocol supplies the functions that read its headers and format its
//! response.

use std::sync::Arc;

use axum::body::Body;
use axum::extract::Request;
use axum::http::request::Parts;
use axum::http::{HeaderValue, StatusCode, header};
use axum::response::Response;
use futures_util::future::BoxFuture;
use millpond_client::ErrorCode;
use millpond_client::http::ErrorDetails;
use millpond_core::access::Principal;
use millpond_core::protocol::{ContentEncoding, MessageFraming, SHARDS_HEADER};

use super::body::{declared_length, read, read_probe_body};
use super::journald;
use crate::http::common::body::drain;
use crate::http::error::RequestError;
use crate::http::route_table::RouteHandler;
use crate::ingest::handler::{IngestHandler, IngestResultRef, stored_result};
use crate::ingest::streams::relay::IngestRelay;
use crate::ingest::{IngestResult, SubmissionContent};

/// A function that determines the tenant, format and encoding of a request's body from its URL and headers.
pub(super) type ParseIngestHeaders = fn(&Parts, &Principal) -> Result<SubmissionContent, RequestError>;
/// A function that builds a protocol's HTTP response from an ingest result.
pub(super) type FormatResponse = fn(&Parts, IngestResultRef<'_>) -> Response;

/// How an ingest endpoint handles the body of a request.
#[derive(Clone, Copy, Debug)]
pub(super) enum RequestBodyHandling {
    /// Reads the whole body and stores it as one request.
    Whole(ParseIngestHeaders),
    /// Stores the body in batches, because it may be unbounded.
    Upload(ParseIngestHeaders),
    /// Stores nothing: the client checks the server's version, health or settings.
    Probe(fn(&Parts, &[u8], &IngestHandler) -> Response),
}

/// The handler of one ingest endpoint.
pub(super) struct IngestEndpoint {
    pub(super) ingest: Arc<IngestHandler>,
    /// The protocol label in metrics.
    pub(super) protocol: &'static str,
    pub(super) mode: RequestBodyHandling,
    pub(super) format: FormatResponse,
}

impl RouteHandler for IngestEndpoint {
    fn call(&self, request: Request, principal: Arc<Principal>) -> BoxFuture<'_, Response> {
        Box::pin(self.serve(request, principal))
    }

    fn reject(&self, parts: &Parts, error: RequestError) -> Response {
        self.respond(parts, Err(&error))
    }
}

impl IngestEndpoint {
    async fn serve(&self, request: Request, principal: Arc<Principal>) -> Response {
        let (parts, body) = request.into_parts();
        let content = match self.mode {
            RequestBodyHandling::Probe(probe) => return probe(&parts, &read_probe_body(body).await, &self.ingest),
            RequestBodyHandling::Whole(read) => read(&parts, &principal),
            RequestBodyHandling::Upload(read) => match read(&parts, &principal) {
                Ok(SubmissionContent::Client {
                    tenant, preset, retries, encoding: ContentEncoding::Identity, ..
                }) => {
                    let (relay, mut body) = (
                        IngestRelay::new(IngestHandler::clone(&self.ingest), MessageFraming::Journal, &tenant, preset),
                        body,
                    );
                    // Boxed to keep the future of every other ingest request small. The upload records its own metrics.
                    let result = Box::pin(journald::upload(&relay, retries, &mut body)).await;
                    drain(body);
                    return self.respond(&parts, result.as_ref());
                }
                compressed => compressed,
            },
        };
        let result = self.store(content, body).await;
        let response = self.respond(&parts, result.as_ref());
        // gRPC reports a failure with HTTP status 200.
        let status = stored_result(result.as_ref()).map_or_else(|error| error.status, |_| response.status());
        self.ingest.record_metrics(self.protocol, status, result.as_ref().ok());
        response
    }

    /// Admits a request, reads its body, and waits for the result of storing it.
    async fn store(
        &self,
        content: Result<SubmissionContent, RequestError>,
        body: Body,
    ) -> Result<IngestResult, RequestError> {
        let admitted = content.and_then(|content| {
            let content = self.ingest.check_rate_limit(content)?;
            self.ingest.admit(&content, declared_length(&body)?).map(|charge| (content, charge))
        });
        let (content, mut charge) = match admitted {
            Ok(admitted) => admitted,
            Err(refused) => {
                drain(body);
                return Err(refused);
            }
        };
        let body = read(body, &mut charge).await?;
        Ok(self.ingest.admission.submit(content, body, charge).await)
    }

    /// Formats a result in the endpoint's protocol, and adds the headers that all protocols share.
    fn respond(&self, parts: &Parts, result: IngestResultRef<'_>) -> Response {
        let mut response = (self.format)(parts, result);
        let result = stored_result(result);
        if let Ok(stored) = result
            && response.status() == StatusCode::BAD_REQUEST
        {
            let code =
                if stored.over_stream_limit.records > 0 { ErrorCode::StreamLimit } else { ErrorCode::RecordsRejected };
            ErrorDetails { stored: Some(stored.accepted), ..code.into() }.write(response.headers_mut());
        }
        match result {
            Ok(stored) if stored.accepted > 0 && !stored.shards.is_empty() => {
                let shards: Vec<String> = stored.shards.iter().map(|shard| shard.0.to_string()).collect();
                response.headers_mut().insert(
                    SHARDS_HEADER,
                    shards.join(",").parse().expect("digits and commas are a valid header value"),
                );
            }
            Ok(_) => {}
            Err(refused) => {
                refused.add_headers(response.headers_mut());
                if refused.status == StatusCode::REQUEST_TIMEOUT {
                    response.headers_mut().insert(header::CONNECTION, HeaderValue::from_static("close"));
                }
            }
        }
        response
    }
}
