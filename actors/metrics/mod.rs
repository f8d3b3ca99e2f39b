//! The node's numbers, in the text format of Prometheus.
//!
//! Actors write counters and histograms as things happen. What only stands somewhere is read at a scrape: `standing.rs`. Every
//! name begins with `millpond_`, but for what `process.rs` says of the process.

mod ingest;
mod process;
mod standing;

use std::borrow::Cow;
use std::fmt;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use prometheus_client::encoding::text::{encode, encode_registry};
use prometheus_client::encoding::{EncodeMetric, MetricEncoder};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};
use prometheus_client::metrics::info::Info;
use prometheus_client::registry::Registry;

pub use self::ingest::IngestMetrics;
use self::process::Process;
use self::standing::{Actors, Standings};
pub use self::standing::{MemoryGauges, PeerGauges, ShardGauges, Standing, Survey};
use crate::supervision::TreeHandle;

type Labels<const N: usize> = [(&'static str, String); N];
type Counters<const N: usize> = Family<[(&'static str, Cow<'static, str>); N], Counter>;
/// The status of what is answered most.
const STORED: u16 = 204;
type Timed = Family<Labels<1>, Histogram, fn() -> Histogram>;

/// The content type of [`Metrics::encode`].
pub const CONTENT_TYPE: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";

/// A gauge that is left out until it has a value.
#[derive(Clone, Debug, Default)]
struct Late(Arc<OnceLock<Gauge>>);

impl Late {
    fn set(&self, value: i64) {
        let first = || {
            let gauge = Gauge::default();
            gauge.set(value);
            gauge
        };
        self.0.get_or_init(first).set(value);
    }
}

impl EncodeMetric for Late {
    fn encode(&self, encoder: MetricEncoder<'_>) -> fmt::Result {
        self.0.get().map_or(Ok(()), |gauge| gauge.encode(encoder))
    }

    fn metric_type(&self) -> MetricType {
        MetricType::Gauge
    }
}

/// The node's numbers. Shared by all actors of the node.
pub struct Metrics {
    /// What became of records that broke a limit.
    pub ingest: IngestMetrics,
    registry: Registry,
    process: Registry,
    ingest_requests: Counters<2>,
    ingest_bytes: Counters<1>,
    ingest_records: Counters<1>,
    duplicates: Counter,
    wal_fsync: Histogram,
    wal_group_bytes: Histogram,
    wal_bytes: Late,
    commit: Histogram,
    sealed_bytes: Counter,
    seal: Histogram,
    segment_bytes: Counters<1>,
    adopted_bytes: Counter,
    merge: Histogram,
    dropped_segments: Counter,
    dropped_bytes: Counter,
    query: Timed,
    queries: Counters<2>,
    queries_running: Gauge,
    scans_running: Gauge,
    tails: Gauge,
    transfer_bytes: Counters<1>,
    transfers: Counters<1>,
    scrub_bytes: Counter,
    scrub_damaged: Counter,
    repairs: Counters<1>,
    divergence: Counter,
    backup_bytes: Counters<1>,
    backups: Counters<1>,
    backup_last_success: Late,
    insecure: Gauge,
    certificate_expires: Late,
    logins_failed: Counter,
    logins_deferred: Counter,
    unknown_paths: Counter,
}

/// Counts in a gauge what runs.
#[derive(Debug)]
pub struct Running(Gauge);

impl Running {
    fn new(gauge: &Gauge) -> Self {
        gauge.inc();
        Self(gauge.clone())
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        self.0.dec();
    }
}

impl fmt::Debug for Metrics {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Metrics")
    }
}

/// From a tenth of a millisecond to 13 s: what a disk, a majority or a query takes.
fn durations() -> Histogram {
    Histogram::new(exponential_buckets(0.000_1, 2.0, 18))
}

/// From 1 KiB to 16 MiB: what one group commit writes.
fn group_sizes() -> Histogram {
    Histogram::new(exponential_buckets(1_024.0, 2.0, 15))
}

impl Metrics {
    /// Numbers that start at zero. Actors are read from `tree`, the rest of what stands from `survey`.
    pub fn new(version: &str, tree: TreeHandle, survey: impl Survey) -> Self {
        let mut metrics = Self {
            registry: Registry::with_prefix("millpond"),
            process: Registry::default(),
            ingest_requests: Family::default(),
            ingest_bytes: Family::default(),
            ingest_records: Family::default(),
            ingest: IngestMetrics::default(),
            duplicates: Counter::default(),
            wal_fsync: durations(),
            wal_group_bytes: group_sizes(),
            wal_bytes: Late::default(),
            commit: durations(),
            sealed_bytes: Counter::default(),
            seal: durations(),
            segment_bytes: Family::default(),
            adopted_bytes: Counter::default(),
            merge: durations(),
            dropped_segments: Counter::default(),
            dropped_bytes: Counter::default(),
            query: Family::new_with_constructor(durations),
            queries: Family::default(),
            queries_running: Gauge::default(),
            scans_running: Gauge::default(),
            tails: Gauge::default(),
            transfer_bytes: Family::default(),
            transfers: Family::default(),
            scrub_bytes: Counter::default(),
            scrub_damaged: Counter::default(),
            repairs: Family::default(),
            divergence: Counter::default(),
            backup_bytes: Family::default(),
            backups: Family::default(),
            backup_last_success: Late::default(),
            insecure: Gauge::default(),
            certificate_expires: Late::default(),
            logins_failed: Counter::default(),
            logins_deferred: Counter::default(),
            unknown_paths: Counter::default(),
        };
        metrics.register();
        metrics.register_access();
        metrics.registry.register("build", "The version of this node", Info::new([("version", version.to_owned())]));
        let unknown = metrics.unknown_paths.clone();
        metrics.registry.register("unknown_paths", "Requests for paths that are not served", unknown);
        metrics.process.register_collector(Box::new(Process));
        metrics.registry.register_collector(Box::new(Actors(tree)));
        metrics.registry.register_collector(Box::new(Standings(Box::new(survey))));
        metrics
    }

    fn register(&mut self) {
        let registry = &mut self.registry;
        registry.register(
            "ingest_requests",
            "Requests to store records, by protocol and status",
            self.ingest_requests.clone(),
        );
        registry.register(
            "ingest_bytes",
            "Raw line bytes of records acknowledged, by protocol",
            self.ingest_bytes.clone(),
        );
        registry.register("ingest_records", "Records acknowledged, by protocol", self.ingest_records.clone());
        self.ingest.register(registry);
        registry.register(
            "duplicate_parts",
            "Parts of repeated requests that were stored already",
            self.duplicates.clone(),
        );
        registry.register("wal_fsync_seconds", "Time of one write and fdatasync of the WAL", self.wal_fsync.clone());
        registry.register("wal_group_bytes", "Bytes of one group commit", self.wal_group_bytes.clone());
        registry.register("wal_bytes", "Bytes of the WAL's segments", self.wal_bytes.clone());
        registry.register(
            "commit_seconds",
            "Time from a proposal to its application on the leader",
            self.commit.clone(),
        );
        registry.register("sealed_bytes", "Raw line bytes sealed into segments", self.sealed_bytes.clone());
        registry.register("seal_seconds", "Time of one sealing", self.seal.clone());
        registry.register(
            "segment_written_bytes",
            "Bytes of segments written, by seals and by merges: both over those of seals is the write amplification",
            self.segment_bytes.clone(),
        );
        registry.register("merge_seconds", "Time of one merge of segments", self.merge.clone());
        registry.register(
            "retention_dropped_segments",
            "Segments that retention removed",
            self.dropped_segments.clone(),
        );
        registry.register("adopted_bytes", "Bytes of segments that a leader encoded", self.adopted_bytes.clone());
        registry.register("retention_dropped_bytes", "Bytes of their files", self.dropped_bytes.clone());
        registry.register("query_seconds", "Time of one query, by kind", self.query.clone());
        registry.register("queries", "Queries answered, by kind and status", self.queries.clone());
        registry.register("queries_running", "Queries that run, of clients of this node", self.queries_running.clone());
        registry.register(
            "scans_running",
            "Scans of shards that run here, of any node's queries",
            self.scans_running.clone(),
        );
        registry.register("tails", "Tails that are open", self.tails.clone());
        registry.register(
            "transfer_bytes",
            "Bytes of snapshots and segments copied, by direction",
            self.transfer_bytes.clone(),
        );
        registry.register("transfers", "Copies of snapshots that ended, by outcome", self.transfers.clone());
        registry.register("scrub_bytes", "Bytes of files read through to find damage", self.scrub_bytes.clone());
        registry.register("scrub_damaged", "Files found damaged or missing", self.scrub_damaged.clone());
        registry.register("repairs", "Repairs of files that ended, by outcome", self.repairs.clone());
        registry.register(
            "divergence",
            "Segments of the same offsets that hold other records on another replica",
            self.divergence.clone(),
        );
        registry.register(
            "backup_bytes",
            "Bytes of segments in backups that this node made, uploaded or reused",
            self.backup_bytes.clone(),
        );
        registry.register("backups", "Backups that this node made, by outcome", self.backups.clone());
        registry.register(
            "backup_last_success_seconds",
            "When the newest backup began that this node knows of, since the Unix epoch",
            self.backup_last_success.clone(),
        );
    }

    fn register_access(&mut self) {
        let registry = &mut self.registry;
        registry.register("insecure", "1 where a listener is open to others without TLS", self.insecure.clone());
        registry.register(
            "certificate_expires_seconds",
            "When the first certificate of this node expires, since the Unix epoch",
            self.certificate_expires.clone(),
        );
        registry.register("logins_failed", "Requests of nobody who is known", self.logins_failed.clone());
        registry.register(
            "logins_deferred",
            "Requests answered 503 because this node could not check their token",
            self.logins_deferred.clone(),
        );
    }

    /// A request to store records was answered.
    pub fn ingested(&self, protocol: &'static str, status: u16, records: u64, raw_bytes: u64) {
        let protocol = ("protocol", Cow::Borrowed(protocol));
        let status = if status == STORED { Cow::Borrowed("204") } else { status.to_string().into() };
        self.ingest_requests.get_or_create(&[protocol.clone(), ("status", status)]).inc();
        if records > 0 {
            self.ingest_records.get_or_create(std::array::from_ref(&protocol)).inc_by(records);
            self.ingest_bytes.get_or_create(&[protocol]).inc_by(raw_bytes);
        }
    }

    /// A part came again and was skipped.
    pub fn duplicate(&self) {
        self.duplicates.inc();
    }

    /// One group is durable.
    #[expect(clippy::cast_precision_loss, reason = "the sizes of histograms need no last digit")]
    pub fn wal_committed(&self, group_bytes: u64, took: Duration, wal_bytes: u64) {
        self.wal_fsync.observe(took.as_secs_f64());
        self.wal_group_bytes.observe(group_bytes as f64);
        self.wal_bytes.set(i64::try_from(wal_bytes).unwrap_or(i64::MAX));
    }

    /// An entry proposed here was committed by a majority and applied.
    pub fn committed(&self, took: Duration) {
        self.commit.observe(took.as_secs_f64());
    }

    /// A segment was sealed: raw bytes, and those of its file.
    pub fn sealed(&self, raw_bytes: u64, bytes: u64, took: Duration) {
        self.sealed_bytes.inc_by(raw_bytes);
        self.segment_bytes.get_or_create(&[("by", "seal".into())]).inc_by(bytes);
        self.seal.observe(took.as_secs_f64());
    }

    /// A seal or a merge took so many bytes from its leader, and did not encode them.
    pub fn adopted(&self, bytes: u64) {
        self.adopted_bytes.inc_by(bytes);
    }

    /// Segments were merged to a file of so many bytes.
    pub fn merged(&self, bytes: u64, took: Duration) {
        self.segment_bytes.get_or_create(&[("by", "merge".into())]).inc_by(bytes);
        self.merge.observe(took.as_secs_f64());
    }

    /// Retention removed segments of so many bytes.
    pub fn dropped(&self, segments: u64, bytes: u64) {
        self.dropped_segments.inc_by(segments);
        self.dropped_bytes.inc_by(bytes);
    }

    /// A query was answered.
    pub fn queried(&self, kind: &'static str, status: u16, took: Duration) {
        let kind = ("kind", kind.to_owned());
        self.query.get_or_create(std::array::from_ref(&kind)).observe(took.as_secs_f64());
        self.queries.get_or_create(&[(kind.0, kind.1.into()), ("status", status.to_string().into())]).inc();
    }

    /// A query runs as long as what this gives is held.
    pub fn query_runs(&self) -> Running {
        Running::new(&self.queries_running)
    }

    /// A scan runs as long as what this gives is held.
    pub fn scan_runs(&self) -> Running {
        Running::new(&self.scans_running)
    }

    /// A tail was opened.
    pub fn tail_opened(&self) {
        self.tails.inc();
    }

    /// A tail was closed.
    pub fn tail_closed(&self) {
        self.tails.dec();
    }

    /// A piece of a snapshot or segment was `fetched` from another node, or `served` to one.
    pub fn transferred(&self, direction: &'static str, bytes: u64) {
        self.transfer_bytes.get_or_create(&[("direction", direction.into())]).inc_by(bytes);
    }

    /// A copy of a snapshot `arrived`, or `failed`.
    pub fn transfer_ended(&self, outcome: &'static str) {
        self.transfers.get_or_create(&[("outcome", outcome.into())]).inc();
    }

    /// A file was read through, or a part of it.
    pub fn scrubbed(&self, bytes: u64) {
        self.scrub_bytes.inc_by(bytes);
    }

    /// A file was found damaged.
    pub fn damaged(&self) {
        self.scrub_damaged.inc();
    }

    /// A damaged file was `repaired`, or its repair `failed`.
    pub fn repair_ended(&self, outcome: &'static str) {
        self.repairs.get_or_create(&[("outcome", outcome.into())]).inc();
    }

    /// Another replica holds other records at the same offsets.
    pub fn diverged(&self) {
        self.divergence.inc();
    }

    /// A segment of a backup was `uploaded`, or `reused`.
    pub fn backed_up(&self, how: &'static str, bytes: u64) {
        self.backup_bytes.get_or_create(&[("how", how.into())]).inc_by(bytes);
    }

    /// A backup that began at a time is `done`, or it `failed`. In seconds since the Unix epoch.
    pub fn backup_ended(&self, outcome: &'static str, began: Option<i64>) {
        self.backups.get_or_create(&[("outcome", outcome.into())]).inc();
        if let Some(began) = began {
            self.backup_last_success.set(began);
        }
    }

    /// A backup was found that began at a time, in seconds since the Unix epoch.
    pub fn backup_found(&self, began: i64) {
        self.backup_last_success.set(began);
    }

    /// A listener is open to others without TLS.
    pub fn insecure(&self) {
        self.insecure.set(1);
    }

    /// When the first certificate of this node expires, in seconds since the Unix epoch.
    pub fn certificate_expires(&self, at: i64) {
        self.certificate_expires.set(at);
    }

    /// Somebody asked who is not known.
    pub fn login_failed(&self) {
        self.logins_failed.inc();
    }

    /// A request was told to retry, because this node could not check its token.
    pub fn login_deferred(&self) {
        self.logins_deferred.inc();
    }

    /// Somebody asked for a path that is not served.
    pub fn unknown_path(&self) {
        self.unknown_paths.inc();
    }

    /// Everything, as text.
    ///
    /// # Errors
    /// Where a metric has no form as text, which would be a mistake of this room.
    pub fn encode(&self) -> Result<String, fmt::Error> {
        let mut text = String::new();
        encode_registry(&mut text, &self.process)?;
        encode(&mut text, &self.registry)?;
        Ok(text)
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use std::sync::Arc;

    use millpond::id::{Boot, NodeId};

    use super::*;
    use crate::clock::Clock;
    use crate::supervision::{Address, TreeIdentity};

    #[derive(Debug)]
    struct Still;

    impl Clock for Still {
        fn now(&self) -> i64 {
            0
        }
    }

    pub(crate) fn tree(crash_allowed: bool) -> TreeHandle {
        let identity = TreeIdentity { node: NodeId(1), name: "node-1".to_owned(), boot: Boot(1) };
        TreeHandle::new(identity, Arc::new(Still), crash_allowed)
    }

    fn standing() -> Standing {
        let shard = ShardGauges {
            shard: "3".to_owned(),
            role: "leader".to_owned(),
            term: 7,
            head_bytes: 1_000,
            unapplied: 0,
            replicas: Some((2, 3)),
            behind: Some(40),
        };
        let peer = PeerGauges { peer: "2".to_owned(), up: false, credit_bytes: 1, queued_bytes: 2, dropped: 3 };
        Standing {
            shards: vec![shard],
            peers: vec![peer],
            memory: vec![MemoryGauges { by: "queries", planned: 9, used: 4 }],
            disk_free_bytes: Some(5),
            disk_total_bytes: Some(40),
            disk_warning: true,
            disk_full: false,
            leaderless: 1,
            clock_offset: 8,
            ready: true,
        }
    }

    #[test]
    fn everything_is_shown_as_text() {
        let tree = tree(false);
        let _: Address<()> = tree.seat("ingest", None);
        let metrics = Metrics::new("0.1.0", tree, standing);
        let empty = metrics.encode().unwrap();
        assert!(!empty.lines().any(|shown| shown.starts_with("millpond_wal_bytes")), "no value yet:\n{empty}");
        metrics.unknown_path();
        metrics.ingested("loki", 204, 10, 1_000);
        metrics.ingested("loki", 400, 0, 0);
        metrics.ingest.refused("loki", "line_too_long", 2);
        metrics.duplicate();
        metrics.wal_committed(4_096, Duration::from_millis(2), 64 << 20);
        metrics.committed(Duration::from_millis(5));
        metrics.sealed(1 << 20, 90_000, Duration::from_millis(8));
        metrics.merged(170_000, Duration::from_millis(9));
        metrics.dropped(2, 9_000);
        metrics.queried("range", 200, Duration::from_millis(3));
        metrics.transferred("fetched", 7);
        metrics.transfer_ended("arrived");
        let text = metrics.encode().unwrap();
        for line in [
            "millpond_ingest_requests_total{protocol=\"loki\",status=\"204\"} 1",
            "millpond_ingest_requests_total{protocol=\"loki\",status=\"400\"} 1",
            "millpond_ingest_records_total{protocol=\"loki\"} 10",
            "millpond_ingest_bytes_total{protocol=\"loki\"} 1000",
            "millpond_discarded_records_total{reason=\"line_too_long\"} 2",
            "millpond_duplicate_parts_total 1",
            "millpond_wal_fsync_seconds_count 1",
            "millpond_wal_bytes 67108864",
            "millpond_commit_seconds_count 1",
            "millpond_sealed_bytes_total 1048576",
            "millpond_segment_written_bytes_total{by=\"seal\"} 90000",
            "millpond_segment_written_bytes_total{by=\"merge\"} 170000",
            "millpond_merge_seconds_count 1",
            "millpond_retention_dropped_segments_total 2",
            "millpond_retention_dropped_bytes_total 9000",
            "millpond_queries_total{kind=\"range\",status=\"200\"} 1",
            "millpond_transfer_bytes_total{direction=\"fetched\"} 7",
            "millpond_transfers_total{outcome=\"arrived\"} 1",
            "millpond_actor_mailbox{actor=\"ingest\"} 0",
            "millpond_actor_restarts_total{actor=\"ingest\"} 0",
            "millpond_shard_role{shard=\"3\",role=\"leader\"} 1",
            "millpond_under_replicated_shards 1",
            "millpond_leaderless_shards 1",
            "millpond_follower_lag_entries{shard=\"3\"} 40",
            "millpond_clock_offset_seconds 8",
            "millpond_link_up{peer=\"2\"} 0",
            "millpond_memory_planned_bytes{by=\"queries\"} 9",
            "millpond_memory_used_bytes{by=\"queries\"} 4",
            "millpond_disk_free_bytes 5",
            "millpond_disk_total_bytes 40",
            "millpond_disk_warning 1",
            "millpond_disk_full 0",
            "millpond_ready 1",
            "millpond_build_info{version=\"0.1.0\"} 1",
            "millpond_unknown_paths_total 1",
            "process_threads ",
            "process_resident_memory_bytes ",
            "process_cpu_seconds_total ",
        ] {
            let fits = |shown: &str| if line.ends_with(' ') { shown.starts_with(line) } else { shown == line };
            assert!(text.lines().any(fits), "{line} is missing in\n{text}");
        }
        assert!(text.ends_with("# EOF\n"));
    }
}
