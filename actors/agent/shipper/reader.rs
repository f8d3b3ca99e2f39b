//! Moves batches from the sources into the spool.

use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::{Arc, PoisonError};
use std::time::Duration;
use std::{fs, mem, thread};

use tokio::sync::oneshot;

use super::{Phase, Shipper, ShipperEvent};
use crate::sources::{Batch, Clock, POLL_INTERVAL, Sources};
use crate::spool::{NewBatch, SpoolError};

/// A pause is reported once it has lasted this long. While a backlog drains, the spool is full for short times again and again.
const PAUSE_NOTICE: Duration = Duration::from_secs(2);

impl Shipper {
    /// Reads the sources on a new thread until [`Self::shut_down`]. Panics if that thread does.
    pub async fn read(self: Arc<Self>) {
        let (end, ended) = oneshot::channel();
        let work = move || {
            self.status.send_modify(|status| status.is_reading = true);
            let outcome = catch_unwind(AssertUnwindSafe(|| self.read_blocking()));
            self.status.send_modify(|status| (status.is_reading, status.is_paused) = (false, false));
            drop(end.send(outcome));
        };
        thread::Builder::new().name("reader".to_owned()).spawn(work).expect("cannot start a thread");
        if let Ok(Err(panic)) = ended.await {
            resume_unwind(panic);
        }
    }

    fn read_blocking(&self) {
        let positions = self.with_spool(|spool| spool.positions().clone());
        let first = self.first_sources.lock().unwrap_or_else(PoisonError::into_inner).take();
        let mut sources = first.unwrap_or_else(|| {
            Sources::new(self.settings.sources.clone(), &positions).expect("the settings were valid at the start")
        });
        let mut checkpoints = &self.settings.checkpoints[..];
        for checkpoint in checkpoints.iter().filter(|_| positions.is_empty()) {
            if let Ok(saved) = fs::read(&checkpoint.file) {
                sources.import_checkpoint(&checkpoint.followed, &saved);
            }
        }
        drop(positions);
        while self.discover(&mut sources) {
            let batch = sources.read(Clock::now());
            self.publish(&mut sources);
            let Some(batch) = batch else {
                thread::sleep(POLL_INTERVAL);
                continue;
            };
            if !self.append(&batch, &mut sources) {
                return;
            }
            for checkpoint in mem::take(&mut checkpoints) {
                // Usually there is none. One that stays is ignored, because the spool now has positions.
                let _ = fs::remove_file(&checkpoint.file);
            }
        }
    }

    /// Looks for new and rotated files. Returns false if reading should stop.
    fn discover(&self, sources: &mut Sources) -> bool {
        sources.discover(Clock::now());
        self.status().phase == Phase::Running
    }

    fn publish(&self, sources: &mut Sources) {
        for warning in sources.take_warnings() {
            (self.report)(ShipperEvent::Source(warning));
        }
        let counters = sources.counters();
        self.status.send_modify(|status| status.sources = counters);
    }

    /// Retries until the batch is durable. Meanwhile it keeps discovering files, so that those that are rotated away stay open. Returns
    /// false if reading should stop.
    fn append(&self, batch: &Batch, sources: &mut Sources) -> bool {
        let (records, line_bytes) = (batch.records as u64, batch.line_bytes as u64);
        let new = NewBatch { body: &batch.body, records, line_bytes, positions: &batch.positions };
        let (began, mut is_reported) = (Clock::now().instant, false);
        loop {
            let appended = self.with_spool(|spool| spool.append(new, Clock::now().unix_nanos));
            self.status.send_modify(|status| status.is_paused = appended.is_err());
            self.appended.notify_one();
            let Err(error) = appended else { break };
            if !is_reported && (began.elapsed() >= PAUSE_NOTICE || matches!(error, SpoolError::Io(_))) {
                is_reported = true;
                (self.report)(ShipperEvent::ReadingPaused(error));
            }
            thread::sleep(POLL_INTERVAL);
            if !self.discover(sources) {
                return false;
            }
            self.publish(sources);
        }
        if is_reported {
            (self.report)(ShipperEvent::ReadingResumed);
        }
        true
    }
}
