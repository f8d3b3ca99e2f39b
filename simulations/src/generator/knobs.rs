//! Generates the tuning parameters (knobs) of a simulation run. Values are biased towards the ends of their range and the production
//! defaults.
//!
//! The ranges respect the constraints in `millpond_core::limits`: a WAL file holds two group commits, a link's flow control window covers two
//! frames, and an election timeout spans two heartbeats. The load is bounded to keep runs short: fast clients send little, and large
//! requests are rare.

use millpond_core::limits;

use millpond_testbed::encoders::IngestWireFormat;

use super::SimRng;
use crate::case::{BundleKnobs, CompactionKnobs, DashboardKnobs, QueryKnobs, SimulationKnobs, SlowClientKnobs};

const KIB: u64 = 1 << 10;
const MIB: u64 = 1 << 20;
/// Minimum flow control window (credit) of a link between nodes: enough for two frames of the maximum size.
const CREDIT_BYTES_MIN: u64 = 2 * (limits::FRAME_BYTES_MAX + limits::FRAME_OVERHEAD_BYTES) as u64;
/// Maximum total request rate of all clients, assuming instant responses.
const REQUESTS_PER_SECOND_MAX: u64 = 200;
/// Maximum total uncompressed bytes per second, assuming instant responses.
const BYTES_PER_SECOND_MAX: u64 = MIB;

pub(super) fn generate(rng: &mut SimRng) -> SimulationKnobs {
    let election_ticks = rng.edge_biased(5, 12, limits::ELECTION_TICKS as u64);
    let wal_segment_bytes = rng.edge_biased(256 * KIB, 4 * MIB, limits::WAL_FILE_BYTES);
    let load = WriteLoad::generate(rng);
    SimulationKnobs {
        shards: narrow(rng.between(1, 4)),
        election_ticks: narrow(election_ticks),
        heartbeat_ticks: narrow(rng.edge_biased(1, (election_ticks - 1) / 2, limits::HEARTBEAT_TICKS as u64)),
        append_bytes_max: rng.edge_biased(KIB, 512 * KIB, limits::APPEND_BYTES_MAX),
        inflight_appends_max: narrow(rng.edge_biased(1, 64, limits::INFLIGHT_APPENDS_MAX as u64)),
        apply_bytes_max: rng.edge_biased(KIB, 2 * MIB, limits::APPLY_BYTES_MAX),
        part_bytes: narrow(rng.edge_biased(200, 8 * KIB, limits::BATCH_RAW_BYTES_MAX as u64)),
        entry_bytes: narrow(rng.edge_biased(512, wal_segment_bytes / 2, limits::ENTRY_BYTES_MAX as u64).min(512 * KIB)),
        entries_in_flight: narrow(rng.between(1, 4)),
        group_bytes: narrow(rng.edge_biased(KIB, wal_segment_bytes / 2 - 1, limits::WAL_GROUP_BYTES_MAX as u64)),
        wal_segment_bytes,
        head_bytes_max: rng.edge_biased(4 * KIB, MIB, limits::HEAD_BYTES_MAX as u64),
        head_age_ms: rng.edge_biased(2_000, 60_000, limits::HEAD_AGE_MAX.as_millis() as u64),
        link_credit_bytes: narrow(rng.edge_biased(CREDIT_BYTES_MIN, MIB, limits::LINK_CREDIT_BYTES as u64)),
        restart_intensity: narrow(rng.between(1, 5)),
        down_ms: rng.edge_biased(2_000, 15_000, 15_000),
        workers: narrow(rng.between(1, 3)),
        latency_us: range(rng, (50, 2_000), 20_000),
        disk_us: range(rng, (50, 1_000), 10_000),
        skew_ms: if rng.one_in(3) { 0 } else { rng.log_uniform(1, 5_000) },
        clients: load.clients,
        streams: load.streams,
        request_bytes: load.request_bytes,
        pause_ms: load.pause_ms,
        asking: None,
        merging: None,
        burden: None,
        dialects: Vec::new(),
        senders: None,
        spoiled_blocks: 0,
        resend_after_ms: None,
        frame_cache_bytes: 0,
        bundling: None,
        dashboard: None,
        storage: None,
        alerts: None,
        pipelines: None,
        kafka: None,
    }
}

/// Generates the settings of the LogQL query client.
pub(super) fn query_knobs(rng: &mut SimRng) -> QueryKnobs {
    QueryKnobs {
        pause_ms: rng.edge_biased(300, 4_000, 1_000),
        at_rest: narrow(rng.between(10, 14)),
        searches: rng.one_in(2),
    }
}

/// Generates the capacity of the frame cache: none, so little that it evicts all the time, or enough for all frames of a run.
pub(super) fn frame_cache_bytes(rng: &mut SimRng) -> u64 {
    let small = rng.log_uniform(4 * KIB, 256 * KIB);
    *rng.pick(&[0, 4 * KIB, small, small, 16 * MIB])
}

/// Generates settings under which a run of a minute forms bundles, pages manifests and evicts indexes.
pub(super) fn bundle_knobs(rng: &mut SimRng) -> BundleKnobs {
    BundleKnobs {
        segments: *rng.pick(&[1, 2, 2, 3, 5, limits::BUNDLE_SEGMENTS_MAX]),
        page_segments: *rng.pick(&[3, limits::TRANSFER_SEGMENTS_MAX]),
        index_cache_bytes: *rng.pick(&[0, 16 * KIB, 16 * MIB]),
    }
}

/// Generates settings with which most runs split their reads. The result cache is absent, often full, or ample.
pub(super) fn dashboard_knobs(rng: &mut SimRng) -> DashboardKnobs {
    let (small_split, small_cache) = (rng.log_uniform(KIB, 64 * KIB), rng.log_uniform(2 * KIB, 64 * KIB));
    DashboardKnobs {
        split_bytes: *rng.pick(&[1, 1, small_split, small_split, limits::SPLIT_BYTES_MIN]),
        slow_ms: rng.edge_biased(10, 1_000, limits::SPLIT_SLOW_AFTER.as_millis() as u64),
        result_cache_bytes: *rng.pick(&[0, small_cache, 8 * MIB, 8 * MIB, 8 * MIB]),
        pause_ms: rng.edge_biased(200, 1_000, 500),
    }
}

/// Generates compaction settings with small segments, so that compaction runs often.
pub(super) fn compaction_knobs(rng: &mut SimRng) -> CompactionKnobs {
    let first_bytes = rng.edge_biased(2 * KIB, MIB, 16 * KIB);
    CompactionKnobs {
        rest_ms: rng.edge_biased(300, 20_000, limits::HEAD_IDLE.as_millis() as u64),
        rest_bytes: rng.edge_biased(1, limits::HEAD_IDLE_BYTES_MIN, KIB),
        first_bytes,
        full_bytes: first_bytes * rng.between(2, 8),
        segments: narrow(rng.edge_biased(
            limits::COMPACTION_SEGMENTS_MIN as u64,
            125,
            limits::SEGMENTS_PER_SHARD as u64,
        )),
    }
}

/// Chooses other ingest protocols, such as OTLP or syslog, for up to half of the writing clients.
pub(super) fn protocols(rng: &mut SimRng, clients: u32) -> Vec<IngestWireFormat> {
    (0..rng.between(0, u64::from(clients).div_ceil(2))).map(|_| *rng.pick(&IngestWireFormat::all()[1..])).collect()
}

/// Generates the slow client settings, with memory limits low enough to be reached.
pub(super) fn slow_client_knobs(rng: &mut SimRng) -> SlowClientKnobs {
    SlowClientKnobs {
        pause_ms: rng.edge_biased(100, 4_000, 500),
        requests_bytes: rng.edge_biased(2 * MIB, 128 * MIB, 4 * MIB),
        queries_bytes: rng.edge_biased(16 * MIB, 128 * MIB, 128 * MIB),
    }
}

/// The number of writing clients, and the size and rate of their requests.
struct WriteLoad {
    clients: u32,
    streams: u32,
    request_bytes: usize,
    pause_ms: u64,
}

impl WriteLoad {
    fn generate(rng: &mut SimRng) -> Self {
        let clients = rng.between(1, 4);
        let request_bytes = if rng.one_in(12) { 64 * KIB } else { rng.edge_biased(100, 8 * KIB, KIB) };
        let by_count = (clients * 1_000).div_ceil(REQUESTS_PER_SECOND_MAX);
        let by_bytes = (clients * request_bytes * 1_000).div_ceil(BYTES_PER_SECOND_MAX);
        let least = by_count.max(by_bytes).max(5);
        Self {
            clients: narrow(clients),
            streams: narrow(rng.between(1, 4)),
            request_bytes: narrow(request_bytes),
            pause_ms: rng.edge_biased(least, least.max(200), 50),
        }
    }
}

/// Generates a minimum and maximum duration. They are often equal and often far apart.
fn range(rng: &mut SimRng, shortest: (u64, u64), longest: u64) -> (u64, u64) {
    let from = rng.log_uniform(shortest.0, shortest.1);
    (from, rng.edge_biased(from, longest, from))
}

fn narrow<T: TryFrom<u64, Error: std::fmt::Debug>>(number: u64) -> T {
    T::try_from(number).expect("every knob range fits its type")
}
