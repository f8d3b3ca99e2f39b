//! Admits, submits and counts ingest requests for all listeners.

use std::sync::Arc;
use std::time::Duration;

use axum::http::StatusCode;
use millpond::protocol::ProtocolError;

use super::error::{RequestError, status_of};
use super::spool::Spool;
use crate::env::Random;
use crate::ingest::{Content, Gate, Landing, Verdict};
use crate::metrics::Metrics;
use crate::site::Site;
use crate::site::memory::Charge;

/// The reason, in metrics and responses, for records that exceed the tenant's stream limit.
pub(super) const TOO_MANY_STREAMS: &str = "too_many_streams";

/// The result of an ingest request, or the error that stopped it before it reached an ingester.
pub(super) type IngestResultRef<'l> = Result<&'l Landing, &'l RequestError>;

/// The ingest entry point that all listeners share. Cheap to clone.
#[derive(Clone, Debug)]
pub struct IngestHandler {
    pub gate: Gate,
    pub metrics: Arc<Metrics>,
    /// Generates idempotency keys for batches that have none.
    pub random: Arc<dyn Random>,
    pub spool: Spool,
    /// Provides the node list for clients that discover nodes.
    pub site: Arc<Site>,
}

impl IngestHandler {
    pub fn new(gate: Gate, site: &Site) -> Self {
        let (metrics, random) = (Arc::clone(&site.metrics), Arc::clone(&site.env.random));
        Self { gate, metrics, random, spool: Spool::new(site.env.clone()), site: Arc::new(site.clone()) }
    }

    /// Rejects a request before its body is read if the tenant is over its rate limit.
    pub(crate) fn paced(&self, content: Content) -> Result<Content, RequestError> {
        let waits = match &content {
            Content::Sent { tenant, .. } => self.gate.waits(tenant),
            Content::Restored { .. } => None,
        };
        let refuse = |wait: Duration| Err(ProtocolError::TooFast { seconds: wait.as_secs() + 1 }.into());
        waits.map_or(Ok(content), refuse)
    }

    pub(crate) fn admit(&self, announced: usize) -> Result<Charge, RequestError> {
        self.gate.admit(announced).map_err(|why| RequestError::new(StatusCode::SERVICE_UNAVAILABLE, why))
    }

    /// Records the metrics of a request.
    pub(crate) fn count(&self, protocol: &'static str, status: StatusCode, landing: Option<&Landing>) {
        let Some(landing) = landing else { return self.metrics.ingested(protocol, status.as_u16(), 0, 0) };
        let stored = if matches!(landing.verdict, Verdict::Stored) { landing.accepted as u64 } else { 0 };
        self.metrics.ingested(protocol, status.as_u16(), stored, landing.raw_bytes as u64);
        let metrics = &self.metrics.ingest;
        metrics.refused(protocol, TOO_MANY_STREAMS, landing.beyond.records as u64);
        for (reason, records) in &landing.refusals.counts {
            metrics.refused(protocol, reason.metric(), *records as u64);
        }
        if landing.is_equal_body {
            metrics.equal_body(protocol);
        }
        for (repair, records) in landing.refusals.repairs.iter().filter(|_| stored > 0) {
            metrics.repaired(protocol, repair.metric(), *records as u64);
        }
    }
}

/// Returns the result if its accepted records are stored, and otherwise the error for the client.
pub(crate) fn outcome<'l>(landed: Result<&'l Landing, &RequestError>) -> Result<&'l Landing, RequestError> {
    let landing = landed.map_err(RequestError::clone)?;
    if let Verdict::Malformed(error) = &landing.verdict {
        return Err(error.clone().into());
    }
    failure(&landing.verdict).map_or(Ok(landing), |(status, why)| Err(RequestError::new(status, why)))
}

/// Like [`outcome`], for protocols without partial success. Any rejected record causes a 400, although the others are stored.
pub(super) fn all_stored(landed: IngestResultRef<'_>) -> Result<(), RequestError> {
    outcome(landed)?.refused().map_or(Ok(()), |why| Err(RequestError::new(StatusCode::BAD_REQUEST, why)))
}

/// Returns the HTTP status and message of a failure, or `None` if all accepted records were stored.
pub(super) fn failure(verdict: &Verdict) -> Option<(StatusCode, String)> {
    Some(match verdict {
        Verdict::Stored => return None,
        Verdict::Malformed(error) => (status_of(error), error.to_string()),
        Verdict::Conflict => {
            (StatusCode::UNPROCESSABLE_ENTITY, "this idempotency key was already used with a different body".to_owned())
        }
        Verdict::TooManyStreams => (StatusCode::BAD_REQUEST, crate::ingest::TOO_MANY_STREAMS.to_owned()),
        Verdict::Unavailable(why) => (StatusCode::SERVICE_UNAVAILABLE, (*why).to_owned()),
        Verdict::TimedOut => {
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
        let status = |verdict| failure(&verdict).map_or(0, |(status, _)| status.as_u16());
        assert_eq!(status(Verdict::Stored), 0);
        assert_eq!(status(Verdict::Malformed(ProtocolError::NoContentType)), 400);
        assert_eq!(status(Verdict::Malformed(ProtocolError::TooLarge { what: "records", bound: 1 })), 413);
        assert_eq!(status(Verdict::TooManyStreams), 400);
        assert_eq!(status(Verdict::Conflict), 422);
        assert_eq!(status(Verdict::Unavailable("why")), 503);
        assert_eq!(status(Verdict::TimedOut), 504);
    }
}
