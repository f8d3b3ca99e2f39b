//! Connects sources, a spool and a client. [`Shipper::read`] fills the spool on a thread, and [`Shipper::send`] empties it in a task.
//!
//! Either can be restarted after a panic, because all that matters is in the spool.

mod reader;
mod sender;

use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use millpond_client::Client;
use tokio::sync::{Notify, watch};
use tokio::time::timeout;

use crate::sources::{SettingsError, SourceCounters, SourceSettings, SourceWarning, Sources};
use crate::spool::{Spool, SpoolError, SpoolUsage};

/// At a shutdown, how long further batches are sent.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a shutdown then waits for the response to the batch in flight.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(3);

/// A checkpoint file that `send --follow` wrote before it had a spool.
#[derive(Clone, Debug)]
pub struct LegacyCheckpoint {
    pub followed: PathBuf,
    pub file: PathBuf,
}

#[derive(Clone, Debug, Default)]
pub struct ShipperSettings {
    pub sources: SourceSettings,
    /// Checkpoints to take over if the spool has no positions. They are deleted once it has.
    pub checkpoints: Vec<LegacyCheckpoint>,
    /// Whether a batch that exceeds the tenant's stream limit is retried. That holds back all later batches.
    pub waits_at_stream_limit: bool,
}

/// Something that the user should be told.
#[derive(Debug)]
pub enum ShipperEvent {
    Source(SourceWarning),
    /// The spool does not accept batches, so nothing is read.
    ReadingPaused(SpoolError),
    ReadingResumed,
    /// Reading, confirming or removing a batch failed.
    SpoolFailed(SpoolError),
    /// Damaged frames were skipped. Their records are lost.
    Damaged {
        frames: u64,
    },
    /// The first batch after a start is so old that the cluster may have forgotten its key. If the previous run sent it without getting a
    /// response, it is stored twice.
    KeyExpired {
        records: u64,
    },
    /// A batch has not been stored yet.
    Stalled {
        after: Duration,
    },
    /// A batch was stored after [`Self::Stalled`].
    Recovered,
    /// A batch waits until the tenant's stream limit allows it.
    StreamLimit {
        message: String,
    },
    /// A node refuses the request whatever its records, as with a wrong URL. The batch is kept and retried.
    Refused {
        message: String,
    },
    /// A node rejected records for good. The others in the batch are stored.
    Rejected {
        batch_records: u64,
        rejected: u64,
        message: String,
    },
}

/// The state of a shipper, and its totals since it was created.
#[derive(Clone, Copy, Debug, Default)]
pub struct ShipperStatus {
    /// These start at zero again when the reader is restarted.
    pub sources: SourceCounters,
    pub spool: SpoolUsage,
    pub sent_records: u64,
    pub sent_line_bytes: u64,
    pub refused_records: u64,
    pub retries: u64,
    pub is_reading: bool,
    /// Whether the spool does not accept batches.
    pub is_paused: bool,
    /// When the batch in flight was spooled, in nanoseconds since the Unix epoch.
    pub in_flight_since: Option<i64>,
    is_stalled: bool,
    phase: Phase,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Phase {
    #[default]
    Running,
    /// Nothing more is read.
    Draining,
    /// No further batch is sent.
    Closed,
}

pub struct Shipper {
    settings: ShipperSettings,
    client: Client,
    spool: Mutex<Spool>,
    /// The sources for the first run of the reader.
    first_sources: Mutex<Option<Sources>>,
    /// Wakes the sender after each attempt to append.
    appended: Notify,
    status: watch::Sender<ShipperStatus>,
    report: Box<dyn Fn(ShipperEvent) + Send + Sync>,
}

impl Shipper {
    /// Creates a shipper. `client` must retry without a deadline. `report` is called from the reader and the sender.
    pub fn new(
        settings: ShipperSettings,
        spool: Spool,
        client: Client,
        report: impl Fn(ShipperEvent) + Send + Sync + 'static,
    ) -> Result<Arc<Self>, SettingsError> {
        Ok(Arc::new(Self {
            first_sources: Mutex::new(Some(Sources::new(settings.sources.clone(), spool.positions())?)),
            status: watch::Sender::new(ShipperStatus { spool: spool.usage(), ..ShipperStatus::default() }),
            settings,
            client,
            spool: Mutex::new(spool),
            appended: Notify::new(),
            report: Box::new(report),
        }))
    }

    pub fn status(&self) -> ShipperStatus {
        *self.status.borrow()
    }

    /// Stops reading, sends what it can in a few seconds, and removes the confirmed batches.
    ///
    /// It waits for the response to the batch in flight. Otherwise that batch is sent again at the next start, which may be too late for
    /// the cluster to recognize its key.
    pub async fn shut_down(self: &Arc<Self>) {
        self.status.send_modify(|status| status.phase = Phase::Draining);
        let is_drained = |status: &ShipperStatus| !status.is_reading && status.spool.records == 0;
        self.wait_until(DRAIN_TIMEOUT, |status| is_drained(status) || status.is_stalled).await;
        self.status.send_modify(|status| status.phase = Phase::Closed);
        self.wait_until(RESPONSE_TIMEOUT, |status| status.in_flight_since.is_none() || status.is_stalled).await;
        let purged = self.with_spool_async(Spool::purge).await;
        self.report_failure(purged);
    }

    async fn wait_until(&self, limit: Duration, condition: impl FnMut(&ShipperStatus) -> bool) {
        // The caller goes on either way.
        let _ = timeout(limit, self.status.subscribe().wait_for(condition)).await;
    }

    /// Reports an error of the sender's work on the spool. The reader reports a full disk.
    fn report_failure(&self, outcome: Result<(), SpoolError>) {
        if let Some(error) = outcome.err().filter(|error| !matches!(error, SpoolError::DiskFull)) {
            (self.report)(ShipperEvent::SpoolFailed(error));
        }
    }

    /// Runs a blocking operation on the spool, and publishes its usage.
    fn with_spool<T>(&self, operation: impl FnOnce(&mut Spool) -> T) -> T {
        // After a panic in the spool, only opening it again is safe. So every restart fails here, until the process exits.
        let mut spool = self.spool.lock().expect("an earlier operation on the spool panicked");
        let (before, outcome, usage) = (spool.usage(), operation(&mut spool), spool.usage());
        self.status.send_modify(|status| status.spool = usage);
        drop(spool);
        if usage.damaged_frames > before.damaged_frames {
            (self.report)(ShipperEvent::Damaged { frames: usage.damaged_frames - before.damaged_frames });
        }
        outcome
    }

    async fn with_spool_async<T: Send + 'static>(
        self: &Arc<Self>,
        operation: impl FnOnce(&mut Spool) -> T + Send + 'static,
    ) -> T {
        let shipper = Arc::clone(self);
        match tokio::task::spawn_blocking(move || shipper.with_spool(operation)).await {
            Ok(outcome) => outcome,
            Err(error) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
            // The runtime is shutting down.
            Err(_) => std::future::pending().await,
        }
    }
}
