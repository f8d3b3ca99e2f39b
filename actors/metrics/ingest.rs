//! What became of records that broke a limit, by protocol and reason. `millpond status` shows the refusals too, because senders on
//! ports without a response have no other way to learn of them.

use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError};

use millpond_api::status::RefusedReport;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::registry::Registry;
use tokio::time::Instant;

type Counters<const N: usize> = Family<[(&'static str, &'static str); N], Counter>;
/// A protocol and a reason.
type Cause = (&'static str, &'static str);

/// The counters.
#[derive(Debug, Default)]
pub struct IngestMetrics {
    discarded: Counters<1>,
    refused: Counters<2>,
    repaired: Counters<2>,
    equal_bodies: Counters<1>,
    spooled_bytes: Counter,
    /// How many records were refused, and when the last one was.
    latest: Mutex<BTreeMap<Cause, (u64, Instant)>>,
}

impl IngestMetrics {
    pub(super) fn register(&self, registry: &mut Registry) {
        registry.register("discarded_records", "Records refused, by reason", self.discarded.clone());
        registry.register("ingest_refused_records", "Records refused, by protocol and reason", self.refused.clone());
        registry.register(
            "ingest_repaired_records",
            "Records changed so that they could be stored, by protocol and reason",
            self.repaired.clone(),
        );
        registry.register(
            "ingest_equal_bodies",
            "Requests without an idempotency key that were taken for retries because an equal body was stored, by protocol",
            self.equal_bodies.clone(),
        );
        registry.register("ingest_spooled_bytes", "Bytes of Fluent chunks spooled to disk", self.spooled_bytes.clone());
    }

    /// Records were not stored.
    pub fn refused(&self, protocol: &'static str, reason: &'static str, records: u64) {
        if records == 0 {
            return;
        }
        self.discarded.get_or_create(&[("reason", reason)]).inc_by(records);
        let labels = [("protocol", protocol), ("reason", reason)];
        self.refused.get_or_create(&labels).inc_by(records);
        let mut latest = self.latest.lock().unwrap_or_else(PoisonError::into_inner);
        let (total, at) = latest.entry((protocol, reason)).or_insert((0, Instant::now()));
        (*total, *at) = (*total + records, Instant::now());
    }

    /// Records were changed so that they could be stored.
    pub fn repaired(&self, protocol: &'static str, reason: &'static str, records: u64) {
        self.repaired.get_or_create(&[("protocol", protocol), ("reason", reason)]).inc_by(records);
    }

    /// A request was taken for a retry because of its body alone.
    pub fn equal_body(&self, protocol: &'static str) {
        self.equal_bodies.get_or_create(&[("protocol", protocol)]).inc();
    }

    /// Bytes were written to a spool file.
    pub fn spooled(&self, bytes: u64) {
        self.spooled_bytes.inc_by(bytes);
    }

    /// All refusals since the node started.
    pub fn refusals(&self) -> Vec<RefusedReport> {
        let latest = self.latest.lock().unwrap_or_else(PoisonError::into_inner);
        let report = |(&(protocol, reason), &(records, at)): (&Cause, &(u64, Instant))| RefusedReport {
            protocol: protocol.to_owned(),
            reason: reason.to_owned(),
            records,
            seconds_ago: at.elapsed().as_secs(),
        };
        latest.iter().map(report).collect()
    }
}
