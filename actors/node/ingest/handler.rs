//! Admits, submits and counts ingest requests for all listeners.

use std::sync::Arc;
use std::time::Duration;

use axum::http::StatusCode;
use millpond_client::ErrorCode;
use millpond_core::protocol::ProtocolError;

use super::streams::spool::ChunkSpool;
use crate::context::NodeContext;
use crate::context::memory::MemoryReservation;
use crate::http::error::{RequestError, status_of};
use crate::ingest::metrics::IngestMetrics;
use crate::ingest::{IngestAdmission, IngestResult, IngestStatus, SubmissionContent};
use crate::runtime::env::RandomSource;

/// The reason, in metrics and responses, for records that exceed the tenant's stream limit.
pub(crate) const TOO_MANY_STREAMS: &str = "too_many_streams";

/// The result of an ingest request, or the error that stopped it before it reached an ingester.
pub(super) type IngestResultRef<'l> = Result<&'l IngestResult, &'l RequestError>;

/// The ingest entry point that all listeners share. Cheap to clone.
#[derive(Clone, Debug)]
pub struct IngestHandler {
    pub admission: IngestAdmission,
    pub metrics: Arc<IngestMetrics>,
    /// Generates idempotency keys for batches that have none.
    pub random: Arc<dyn RandomSource>,
    pub spool: ChunkSpool,
    /// Provides the node's readiness and disk space, and the node list for clients that discover nodes.
    pub context: NodeContext,
}

impl IngestHandler {
    pub fn new(admission: IngestAdmission, context: &NodeContext) -> Self {
        let (metrics, random) = (context.metrics.of(), Arc::clone(&context.env.random));
        Self { admission, metrics, random, spool: ChunkSpool::new(context.env.clone()), context: context.clone() }
    }

    /// Rejects a request before its body is read if the tenant is over its rate limit.
    pub(crate) fn check_rate_limit(&self, content: SubmissionContent) -> Result<SubmissionContent, RequestError> {
        let waits = content.tenant().and_then(|tenant| self.admission.rate_limit_delay(tenant));
        let refuse = |wait: Duration| Err(ProtocolError::RateLimited { seconds: wait.as_secs() + 1 }.into());
        waits.map_or(Ok(content), refuse)
    }

    pub(crate) fn admit(
        &self,
        content: &SubmissionContent,
        announced: usize,
    ) -> Result<MemoryReservation, RequestError> {
        self.admission
            .admit(content.tenant().map(AsRef::as_ref), announced)
            .map_err(|why| RequestError::new(StatusCode::SERVICE_UNAVAILABLE, why))
    }

    /// Records the metrics of a request.
    pub(crate) fn record_metrics(&self, protocol: &'static str, status: StatusCode, result: Option<&IngestResult>) {
        let Some(result) = result else { return self.metrics.ingested(protocol, status.as_u16(), 0, 0) };
        let stored = if matches!(result.status, IngestStatus::Stored) { result.accepted as u64 } else { 0 };
        self.metrics.ingested(protocol, status.as_u16(), stored, result.raw_bytes as u64);
        let metrics = &self.metrics;
        metrics.refused(protocol, TOO_MANY_STREAMS, result.over_stream_limit.records as u64);
        for (reason, records) in &result.refusals.counts {
            metrics.refused(protocol, reason.metric(), *records as u64);
        }
        if result.is_duplicate_body {
            metrics.equal_body(protocol);
        }
        for (repair, records) in result.refusals.repairs.iter().filter(|_| stored > 0) {
            metrics.repaired(protocol, repair.metric(), *records as u64);
        }
    }
}

/// Returns the result if its accepted records are stored, and otherwise the error for the client.
pub(crate) fn stored_result<'l>(
    attempt: Result<&'l IngestResult, &RequestError>,
) -> Result<&'l IngestResult, RequestError> {
    let result = attempt.map_err(RequestError::clone)?;
    let Some((status, why)) = failure_status(&result.status) else { return Ok(result) };
    let error = RequestError::new(status, why);
    Err(match &result.status {
        IngestStatus::Malformed(cause) => cause.clone().into(),
        IngestStatus::Conflict => error.with_code(ErrorCode::KeyReused),
        IngestStatus::TooManyStreams => error.with_code(ErrorCode::StreamLimit),
        IngestStatus::Stored | IngestStatus::OutOfOrder | IngestStatus::Unavailable(_) | IngestStatus::TimedOut => {
            error
        }
    })
}

/// Like [`stored_result`], for protocols without partial success. Any rejected record causes a 400, although the others are stored.
pub(super) fn require_all_stored(attempt: IngestResultRef<'_>) -> Result<(), RequestError> {
    stored_result(attempt)?
        .rejection_message()
        .map_or(Ok(()), |why| Err(RequestError::new(StatusCode::BAD_REQUEST, why)))
}

/// Returns the HTTP status and message of a failure, or `None` if all accepted records were stored.
pub(crate) fn failure_status(verdict: &IngestStatus) -> Option<(StatusCode, String)> {
    Some(match verdict {
        IngestStatus::Stored => return None,
        IngestStatus::Malformed(error) => (status_of(error), error.to_string()),
        IngestStatus::Conflict => {
            (StatusCode::UNPROCESSABLE_ENTITY, "this idempotency key was already used with a different body".to_owned())
        }
        IngestStatus::OutOfOrder => (StatusCode::CONFLICT, "the producer's preceding batch is not stored".to_owned()),
        IngestStatus::TooManyStreams => (StatusCode::BAD_REQUEST, crate::ingest::TOO_MANY_STREAMS.to_owned()),
        IngestStatus::Unavailable(why) => (StatusCode::SERVICE_UNAVAILABLE, (*why).to_owned()),
        IngestStatus::TimedOut => {
            let why = "timed out, so the records may or may not be stored: send the request again in full";
            (StatusCode::GATEWAY_TIMEOUT, why.to_owned())
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_ingest_outcome_maps_to_its_http_status() {
        let status = |verdict| failure_status(&verdict).map_or(0, |(status, _)| status.as_u16());
        assert_eq!(status(IngestStatus::Stored), 0);
        assert_eq!(status(IngestStatus::Malformed(ProtocolError::NoContentType)), 400);
        assert_eq!(status(IngestStatus::Malformed(ProtocolError::TooLarge { what: "records", bound: 1 })), 413);
        assert_eq!(status(IngestStatus::TooManyStreams), 400);
        assert_eq!(status(IngestStatus::Conflict), 422);
        assert_eq!(status(IngestStatus::Unavailable("why")), 503);
        assert_eq!(status(IngestStatus::TimedOut), 504);
    }
}
