//! Ingest metrics.
//!
//! Refused records are also reported by `millpond status`, because senders whose protocol has no responses cannot learn of them in
//! any other way.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError};

use millpond_api::status::RejectedRecordsReport;
use millpond_core::pipelines::PipelineCounts;
use prometheus_client::metrics::counter::Counter;
use tokio::time::Instant;

use crate::runtime::metrics::{CounterFamily, MetricSet, Metrics};

/// The ingest protocol of refused records and the reason for refusing them.
type RefusalCause = (&'static str, &'static str);

/// Counters of ingest requests and their records.
#[derive(Debug)]
pub struct IngestMetrics {
    requests: CounterFamily<2>,
    bytes: CounterFamily<1>,
    records: CounterFamily<1>,
    discarded: CounterFamily<1>,
    refused: CounterFamily<2>,
    repaired: CounterFamily<2>,
    equal_bodies: CounterFamily<1>,
    piped: CounterFamily<1>,
    pub spooled_bytes: Counter,
    pub duplicates: Counter,
    /// The number of refused records and the time of the last refusal, per protocol and reason.
    refusals: Mutex<BTreeMap<RefusalCause, (u64, Instant)>>,
}

impl MetricSet for IngestMetrics {
    fn register(metrics: &Metrics) -> Self {
        Self {
            requests: metrics.add("ingest_requests", "Ingest requests, by protocol and response status"),
            bytes: metrics.add("ingest_bytes", "Raw line bytes of acknowledged records, by protocol"),
            records: metrics.add("ingest_records", "Acknowledged records, by protocol"),
            discarded: metrics.add("discarded_records", "Refused records, by reason"),
            refused: metrics.add("ingest_refused_records", "Refused records, by protocol and reason"),
            repaired: metrics.add(
                "ingest_repaired_records",
                "Records modified so that they could be stored, by protocol and reason",
            ),
            equal_bodies: metrics.add(
                "ingest_equal_bodies",
                "Requests without an idempotency key that were treated as retries of an identical body, by protocol",
            ),
            piped: metrics.add("pipeline_records", "Records that ingest pipelines have processed, by outcome"),
            spooled_bytes: metrics.add("ingest_spooled_bytes", "Bytes of Fluent chunks spooled to disk"),
            duplicates: metrics.add("duplicate_parts", "Parts of retried requests that were already stored"),
            refusals: Mutex::default(),
        }
    }
}

impl IngestMetrics {
    /// Records the response to an ingest request, and the records that it acknowledged.
    pub fn ingested(&self, protocol: &'static str, status: u16, records: u64, raw_bytes: u64) {
        let protocol = ("protocol", Cow::Borrowed(protocol));
        // Avoids an allocation for the most common status.
        let status = if status == 204 { Cow::Borrowed("204") } else { status.to_string().into() };
        self.requests.get_or_create(&[protocol.clone(), ("status", status)]).inc();
        if records > 0 {
            self.records.get_or_create(std::array::from_ref(&protocol)).inc_by(records);
            self.bytes.get_or_create(&[protocol]).inc_by(raw_bytes);
        }
    }

    /// Counts records that were not stored.
    pub fn refused(&self, protocol: &'static str, reason: &'static str, records: u64) {
        if records == 0 {
            return;
        }
        self.discarded.get_or_create(&[("reason", reason.into())]).inc_by(records);
        self.refused.get_or_create(&[("protocol", protocol.into()), ("reason", reason.into())]).inc_by(records);
        let mut refusals = self.refusals.lock().unwrap_or_else(PoisonError::into_inner);
        let (total, last) = refusals.entry((protocol, reason)).or_insert((0, Instant::now()));
        (*total, *last) = (*total + records, Instant::now());
    }

    /// Counts records that were modified so that they could be stored.
    pub fn repaired(&self, protocol: &'static str, reason: &'static str, records: u64) {
        self.repaired.get_or_create(&[("protocol", protocol.into()), ("reason", reason.into())]).inc_by(records);
    }

    /// Counts a request without an idempotency key that was treated as a retry because an identical body was already stored.
    pub fn equal_body(&self, protocol: &'static str) {
        self.equal_bodies.get_or_create(&[("protocol", protocol.into())]).inc();
    }

    /// Counts what a pipeline did with one attempt of a request.
    pub fn piped(&self, PipelineCounts { processed, dropped, redacted, failed, truncated, shed, .. }: PipelineCounts) {
        let kept = processed - dropped;
        let counts = [
            ("kept", kept),
            ("dropped", dropped),
            ("redacted", redacted),
            ("failed", failed),
            ("truncated", truncated),
            ("shed", shed),
        ];
        for (outcome, records) in counts {
            self.piped.get_or_create(&[("outcome", outcome.into())]).inc_by(records);
        }
    }

    /// Returns the counts of records refused since the node started, per protocol and reason.
    pub fn refusals(&self) -> Vec<RejectedRecordsReport> {
        let refusals = self.refusals.lock().unwrap_or_else(PoisonError::into_inner);
        let report =
            |(&(protocol, reason), &(records, last)): (&RefusalCause, &(u64, Instant))| RejectedRecordsReport {
                protocol: protocol.to_owned(),
                reason: reason.to_owned(),
                records,
                seconds_ago: last.elapsed().as_secs(),
            };
        refusals.iter().map(report).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::runtime::metrics::tests::assert_scraped;

    #[test]
    fn requests_and_records_are_exported() {
        let registry = Metrics::default();
        let metrics = registry.of::<IngestMetrics>();
        metrics.ingested("loki", 204, 10, 1_000);
        metrics.ingested("loki", 400, 0, 0);
        metrics.refused("loki", "line_too_long", 2);
        metrics.duplicates.inc();
        assert_scraped(
            &registry,
            &[
                "millpond_ingest_requests_total{protocol=\"loki\",status=\"204\"} 1",
                "millpond_ingest_requests_total{protocol=\"loki\",status=\"400\"} 1",
                "millpond_ingest_records_total{protocol=\"loki\"} 10",
                "millpond_ingest_bytes_total{protocol=\"loki\"} 1000",
                "millpond_discarded_records_total{reason=\"line_too_long\"} 2",
                "millpond_duplicate_parts_total 1",
            ],
        );
    }
}
