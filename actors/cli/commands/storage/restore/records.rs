//! Sends a backup's records to the target.
//!
//! A shard's segments are replayed in order, and each request is sent only after the previous one is committed, which preserves the order
//! within a stream. The shards advance together in time, because retention drops records in the order in which they were stored.
//! Requests that were sent but not recorded as done are resent with the same idempotency keys, so an interrupted restore can be resumed.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Instant;

use anyhow::{Context as _, Result, ensure};
use futures_util::future::try_join_all;
use hyper::Method;
use millpond_actors::backup::store::{BackupStore, BackupStoreError};
use millpond_api::restore::{RESTORE_PARTITION_HEADER, RestoreStep};
use millpond_core::backup::replay::{RestoreRequest, RestoreRequestGenerator};
use millpond_core::backup::{
    BackupError, BackupManifest, BackupSegmentEntry, BackupShardEntry, DownloadedSegment, RestoreProgress, SegmentPage,
};
use millpond_core::block::l0::BatchEncoder;
use millpond_core::id::ShardId;
use millpond_core::limits;
use millpond_core::query::deletion::Deletion;
use millpond_core::time::nanos;

use super::{RestoreTarget, refusal};
use crate::commands::storage::backup::ProgressReporter;
use crate::commands::{format_error_chain, human_bytes, now, pluralize};

/// The number of restore requests to encode from a segment while the previous request is in flight.
const REQUESTS_AHEAD_MAX: usize = 2;

/// Sends the records that `progress` does not list as stored. Returns the progress, marked as finished.
pub(super) async fn restore(
    store: &BackupStore,
    target: &RestoreTarget,
    manifest: &BackupManifest,
    progress: RestoreProgress,
    deletions: Arc<[Arc<Deletion>]>,
    accepts_loss: bool,
) -> Result<RestoreProgress> {
    // A cluster that knows its origin records it in each store that it uses.
    if progress.origin.is_none() {
        store.record_restore(manifest.cluster(), target.cluster).await?;
    }
    let (all, began) = (manifest.bytes(), Instant::now());
    let bar = ProgressReporter::new(&format!("restore {}", manifest.id));
    let state = Mutex::new(RestoreJobState { progress, last_saved: began, bar, bytes: 0, records: 0 });
    let restore = RestoreJob { store, target, deletions, accepts_loss, state, all };
    let outcome = restore.restore_all_shards(manifest).await;
    let state = restore.state.into_inner().unwrap_or_else(PoisonError::into_inner);
    state.bar.end();
    outcome?;
    let (records, took) = (pluralize(state.records, "records"), began.elapsed().as_secs_f64());
    say!("restored backup {}: {records} ({}) sent in {took:.1} s", manifest.id, human_bytes(all))?;
    if state.progress.left_out > 0 {
        say!("left out {} that were deleted", pluralize(state.progress.left_out, "records"))?;
    }
    if state.progress.lost > 0 {
        say!("gave up {} that the store has lost", pluralize(state.progress.lost, "records"))?;
    }
    eprintln!(
        "note: where `millpond group list` shows no commit, a Kafka consumer group needs `auto.offset.reset=earliest`, or it skips what it had not read"
    );
    Ok(state.progress)
}

fn is_damage(error: &anyhow::Error) -> bool {
    let cause = match error.downcast_ref() {
        Some(BackupStoreError::Content { source, .. }) => Some(&**source),
        Some(_) | None => error.downcast_ref(),
    };
    matches!(cause, Some(BackupError::Damaged { .. }))
}

impl RestoreTarget {
    /// Stores a request's records on a majority of replicas.
    async fn store(&self, request: RestoreRequest, partition: Option<&str>) -> Result<()> {
        let (key, path) = (request.key.to_string(), "/api/v1/restore");
        let mut headers = vec![("content-type", "application/octet-stream"), ("idempotency-key", key.as_str())];
        headers.extend(partition.map(|shard| (RESTORE_PARTITION_HEADER, shard)));
        let answer = self.client.request(Method::POST, path, &headers, request.body).await?;
        if answer.status.is_success() { Ok(()) } else { Err(refusal(path, answer.status, &answer.text())) }
    }
}

struct RestoreJob<'a> {
    store: &'a BackupStore,
    target: &'a RestoreTarget,
    deletions: Arc<[Arc<Deletion>]>,
    accepts_loss: bool,
    state: Mutex<RestoreJobState>,
    /// The total size of the backup's segments.
    all: u64,
}

struct RestoreJobState {
    progress: RestoreProgress,
    last_saved: Instant,
    bar: ProgressReporter,
    bytes: u64,
    records: u64,
}

/// The segments of one shard that remain, of which one page is loaded.
struct ShardCursor<'a> {
    shard: u32,
    passed: usize,
    segments: VecDeque<BackupSegmentEntry>,
    pages: std::vec::IntoIter<SegmentPage<'a>>,
}

impl<'a> ShardCursor<'a> {
    fn new(shard: &'a BackupShardEntry) -> Self {
        Self { shard: shard.shard, passed: 0, segments: VecDeque::new(), pages: shard.pages().into_iter() }
    }
}

impl RestoreJob<'_> {
    async fn restore_all_shards(&self, manifest: &BackupManifest) -> Result<()> {
        let mut cursors: Vec<ShardCursor<'_>> = manifest.shards.iter().map(ShardCursor::new).collect();
        // The last day of the segments since the last seal, and the latest day on which one of them begins.
        let (mut last_day, mut first_day, mut sealed) = (i64::MIN, i64::MIN, 0);
        loop {
            for cursor in &mut cursors {
                self.refill(cursor).await?;
            }
            cursors.retain(|cursor| !cursor.segments.is_empty());
            // A segment's newest record tells when it was written. Its oldest may have come late.
            cursors.sort_by_key(|cursor| cursor.segments[0].latest);
            let Some(oldest) = cursors.first().map(|cursor| cursor.segments[0]) else { break };
            // Retention drops whole segments, so one that mixed days would take newer records along with the oldest.
            let day_of = |time: i64| time.div_euclid(nanos(limits::COMPACTION_WINDOW));
            let (sent, can_seal) = self.change(|state| (state.records, state.progress.origin.is_some()));
            if day_of(oldest.latest) != last_day || day_of(oldest.earliest) > first_day {
                (last_day, first_day) = (day_of(oldest.latest), day_of(oldest.earliest));
                if sent > sealed && can_seal {
                    self.target.step(RestoreStep::Seal).await?;
                    sealed = sent;
                }
            }
            let overlaps = |other: &BackupSegmentEntry| {
                other.earliest <= oldest.latest.max(oldest.earliest)
                    && day_of(other.latest) == last_day
                    && day_of(other.earliest) <= first_day
            };
            let overlapping = cursors.iter_mut().take_while(|cursor| overlaps(&cursor.segments[0]));
            try_join_all(overlapping.take(limits::RESTORE_SHARDS_AT_ONCE).map(|cursor| self.advance(cursor))).await?;
        }
        let records =
            manifest.records().saturating_sub(self.change(|state| state.progress.left_out + state.progress.lost));
        for warning in self.target.step(RestoreStep::End { records }).await?.unwrap_or_default().warnings {
            self.change(|state| state.bar.end());
            eprintln!("warning: {warning}");
        }
        let progress = self.change(|state| {
            (state.progress.finished, state.progress.stored, state.progress.updated) = (true, records, now());
            state.progress.clone()
        });
        self.target.save_progress(self.store, &progress).await
    }

    fn change<T>(&self, change: impl FnOnce(&mut RestoreJobState) -> T) -> T {
        change(&mut self.state.lock().unwrap_or_else(PoisonError::into_inner))
    }

    fn done(&self, shard: u32) -> usize {
        self.change(|state| state.progress.done.get(&shard).copied().unwrap_or(0))
    }

    async fn refill(&self, cursor: &mut ShardCursor<'_>) -> Result<()> {
        while cursor.segments.is_empty()
            && let Some(page) = cursor.pages.next()
        {
            match (self.store.page(page).await, page) {
                (Err(error), SegmentPage::List(list)) => {
                    let segments = usize::try_from(list.segments)?;
                    let is_done = cursor.passed + segments <= self.done(cursor.shard);
                    if !is_done {
                        let place = format!("shard {}, offsets {} to {}", cursor.shard, list.from, list.to);
                        self.give_up(anyhow::Error::from(error).context(place), list.records).await?;
                    }
                    cursor.passed += segments;
                    self.pass(cursor, list.segment_bytes, 0, if is_done { 0 } else { list.records }).await?;
                }
                (segments, _) => cursor.segments = segments?.into(),
            }
        }
        Ok(())
    }

    /// Fails unless the error shows that an object is lost, and the operator accepts that.
    async fn give_up(&self, error: anyhow::Error, records: u64) -> Result<()> {
        if !is_damage(&error) && !matches!(error.downcast_ref(), Some(BackupStoreError::Missing { .. })) {
            return Err(error);
        }
        // Every object is missing from a share that was unmounted meanwhile.
        self.store.manifest(&self.target.backup).await?;
        let records = pluralize(records, "records");
        ensure!(
            self.accepts_loss,
            "{}. Replace that object from a copy of the store, or pass --accept-data-loss to go on without its {records}. \
             `millpond backup verify --backup {}` lists all that are lost",
            format_error_chain(&error),
            self.target.backup
        );
        self.change(|state| {
            state.bar.println(&format!("warning: giving up {records}: {}", format_error_chain(&error)))
        });
        Ok(())
    }

    /// Restores the next segment of a shard, unless an earlier attempt has.
    async fn advance(&self, cursor: &mut ShardCursor<'_>) -> Result<()> {
        let Some(entry) = cursor.segments.pop_front() else { return Ok(()) };
        let (mut left_out, mut lost) = (0, 0);
        if cursor.passed >= self.done(cursor.shard) {
            let place = || format!("shard {}, offsets {} to {}", cursor.shard, entry.from, entry.to);
            match self.segment(ShardId(cursor.shard), entry).await.with_context(place) {
                Ok(sent) => left_out = entry.records().saturating_sub(sent),
                Err(error) => {
                    // This keeps the next backup from reusing it. The store may be read-only.
                    if is_damage(&error) {
                        drop(self.store.mark_damaged(&entry).await);
                    }
                    lost = entry.records();
                    self.give_up(error, lost).await?;
                }
            }
        }
        self.change(|state| state.progress.newest = state.progress.newest.max(Some(entry.latest)));
        cursor.passed += 1;
        self.pass(cursor, entry.bytes, left_out, lost).await
    }

    /// Records that the segments before the cursor are done.
    async fn pass(&self, cursor: &ShardCursor<'_>, bytes: u64, left_out: u64, lost: u64) -> Result<()> {
        let note = self.change(|state| {
            state.bytes += bytes;
            state.progress.left_out += left_out;
            state.progress.lost += lost;
            let held = state.progress.done.entry(cursor.shard).or_default();
            *held = (*held).max(cursor.passed);
            state.bar.show(state.bytes, self.all, &format!("{} records", state.records));
            let due = state.last_saved.elapsed() >= limits::RESTORE_PROGRESS_INTERVAL;
            due.then(|| {
                (state.last_saved, state.progress.updated) = (Instant::now(), now());
                state.progress.clone()
            })
        });
        if let Some(progress) = note {
            self.target.save_progress(self.store, &progress).await?;
        }
        Ok(())
    }

    /// Restores a segment, and returns the number of records that it sent.
    async fn segment(&self, shard: ShardId, entry: BackupSegmentEntry) -> Result<u64> {
        let bytes = self.store.segment(&entry).await?;
        let (sender, mut requests) = tokio::sync::mpsc::channel(REQUESTS_AHEAD_MAX);
        let (backup, deletions) = (self.target.backup.clone(), Arc::clone(&self.deletions));
        let encoding = tokio::task::spawn_blocking(move || {
            let segment = DownloadedSegment::open(shard, &entry, bytes)?;
            let (rows, deleted) = (segment.rows()?, segment.deleted_offsets(shard, &deletions)?);
            drop(segment);
            let mut replay = RestoreRequestGenerator::new(&backup, shard, &entry, rows).without(deleted);
            let mut encoder = BatchEncoder::new();
            while let Some(request) = replay.next(&mut encoder) {
                if sender.blocking_send(request).is_err() {
                    break;
                }
            }
            Ok::<_, BackupError>(())
        });
        let (mut sent, partition) =
            (0, self.change(|state| state.progress.keeps_partitions).then(|| shard.0.to_string()));
        while let Some(request) = requests.recv().await {
            let records = request.records as u64;
            self.target.store(request, partition.as_deref()).await?;
            self.change(|state| state.records += records);
            sent += records;
        }
        encoding.await??;
        Ok(sent)
    }
}
