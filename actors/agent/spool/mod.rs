//! The spool: a queue of batches on disk, and the only record of how far the sources were read.
//!
//! A batch is one frame with its idempotency key, its finished body and the source positions that it changes. So a batch and its positions
//! survive a crash together or not at all. Batches are handed out in order and only once they are durable. A confirmation is durable before
//! the next batch is handed out, so at most one batch is ever sent again.
//!
//! Each file starts with all positions, which makes earlier files unnecessary once their batches are confirmed. `frame` has the format.
//!
//! The spool blocks, and has no clock: the caller passes the time, in nanoseconds since the Unix epoch. A failed call loses nothing, and
//! may be repeated.

mod frame;
mod recovery;

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use millpond_base::mutant;
use millpond_storage::disk::{self, Disk, DiskFile, OpenMode};
use thiserror::Error;

use self::frame::{BatchInfo, Frame, FrameAddress, FrameKind};
pub use self::recovery::SpoolRecovery;

/// The directory of the spool's files on its disk.
pub const DIR: &str = "spool";
/// A new file has this name until its snapshot is durable.
const NEW_FILE: &str = "spool/new";
/// A file's batches take at least this many times the space of its snapshot, so that many sources do not make a batch more expensive.
const BATCH_BYTES_PER_SNAPSHOT_BYTE: u64 = 8;

/// The position of each source by name. The spool does not interpret them.
pub type Positions = BTreeMap<String, Vec<u8>>;
/// A source's name and its new position, or `None` if the source is gone.
pub type PositionChange = (String, Option<Vec<u8>>);

#[derive(Clone, Copy, Debug)]
pub struct SpoolOptions {
    /// No batch is accepted once the files have this size.
    pub bytes_max: u64,
    /// The size of batches after which a new file is started.
    pub file_bytes: u64,
    /// The free space to leave on the disk, besides what the next file's snapshot needs.
    pub free_bytes_min: u64,
    /// A new file is started this long after a confirmation, so that the file with the confirmed lines can be removed.
    pub keep_confirmed: Duration,
}

impl SpoolOptions {
    /// Returns the production settings for a size limit.
    pub fn with_limit(bytes_max: u64) -> Self {
        Self {
            bytes_max,
            // Space is freed by whole files, so a small spool needs small ones.
            file_bytes: (bytes_max / 4).min(8 << 20),
            free_bytes_min: 1 << 20,
            // Each new file writes all positions, which for thousands of sources is too much to do every few seconds.
            keep_confirmed: Duration::from_secs(30),
        }
    }
}

#[derive(Debug, Error)]
pub enum SpoolError {
    #[error("the spool has reached its size limit")]
    Full,
    #[error("the spool's disk is full")]
    DiskFull,
    #[error("{path} has format version {version}, which this build cannot read: run the newer build that wrote it")]
    NewerFormat { path: String, version: u8 },
    #[error(transparent)]
    Io(io::Error),
}

impl From<io::Error> for SpoolError {
    fn from(error: io::Error) -> Self {
        if disk::is_full(&error) { Self::DiskFull } else { Self::Io(error) }
    }
}

/// A batch to append.
#[derive(Clone, Copy, Debug)]
pub struct NewBatch<'a> {
    /// The request body. If it is empty, only the positions are saved.
    pub body: &'a [u8],
    pub records: u64,
    pub line_bytes: u64,
    /// The changes of position that hold once the batch is durable.
    pub positions: &'a [PositionChange],
}

/// A durable batch that the cluster has not confirmed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SpooledBatch {
    pub key: String,
    pub body: Bytes,
    pub records: u64,
    pub line_bytes: u64,
    /// When the batch was appended.
    pub created: i64,
    address: FrameAddress,
    end: u64,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SpoolUsage {
    /// The size of all files.
    pub bytes: u64,
    /// The records that are not confirmed.
    pub records: u64,
    /// The frames that were skipped since the spool was opened. Adjacent frames without a valid header count as one.
    pub damaged_frames: u64,
}

#[derive(Clone, Copy, Debug)]
struct SpoolFile {
    number: u64,
    /// The end of the snapshot.
    batches_at: u64,
    /// The offset before which nothing is left to send.
    next: u64,
    /// The end of the last durable frame.
    end: u64,
    /// The records that are not confirmed.
    records: u64,
}

impl SpoolFile {
    fn batch_bytes(&self) -> u64 {
        self.end - self.batches_at
    }
}

fn path_of(number: u64) -> String {
    format!("{DIR}/{number:016x}.spool")
}

#[derive(Debug)]
pub struct Spool {
    disk: Arc<dyn Disk>,
    options: SpoolOptions,
    /// The random part of this run's keys. A cloned machine therefore shares no new key with its original.
    run: u128,
    appended: u64,
    /// Oldest first. Batches are appended to the last.
    files: VecDeque<SpoolFile>,
    positions: Positions,
    /// The encoded size of `positions`.
    position_bytes: u64,
    /// Whether there is a last file and it has a valid snapshot.
    has_snapshot: bool,
    /// Whether the last file may have bytes after its `end`, or a name that is not durable.
    needs_repair: bool,
    /// Whether the last append lacked space.
    needs_space: bool,
    /// When the first batch of the last file was confirmed.
    first_confirmed: Option<i64>,
    damaged_frames: u64,
}

impl Spool {
    /// Returns the positions after the last batch.
    pub fn positions(&self) -> &Positions {
        &self.positions
    }

    pub fn usage(&self) -> SpoolUsage {
        SpoolUsage {
            bytes: self.files.iter().map(|file| file.end).sum(),
            records: self.files.iter().fold(0, |sum, file| file.records.saturating_add(sum)),
            damaged_frames: self.damaged_frames,
        }
    }

    /// Durably appends a batch. After an error, append the same batch again or read the sources again from [`Self::positions`].
    pub fn append(&mut self, batch: NewBatch<'_>, now: i64) -> Result<(), SpoolError> {
        let appended = self.try_append(batch, now);
        self.needs_space = matches!(appended, Err(SpoolError::Full | SpoolError::DiskFull));
        appended
    }

    fn try_append(&mut self, batch: NewBatch<'_>, now: i64) -> Result<(), SpoolError> {
        self.repair()?;
        if self.usage().bytes >= self.options.bytes_max && self.files.iter().any(|file| file.batch_bytes() > 0) {
            return Err(SpoolError::Full);
        }
        let has_room = |file: &SpoolFile| {
            file.batch_bytes() < self.options.file_bytes.max(file.batches_at * BATCH_BYTES_PER_SNAPSHOT_BYTE)
        };
        if !(self.has_snapshot && self.files.back().is_some_and(has_room)) {
            self.start_file()?;
        }
        let key = format!("agent-{:032x}-{}", self.run, self.appended);
        let info = BatchInfo { key, created: now, records: batch.records, line_bytes: batch.line_bytes };
        let metadata = frame::encode_metadata(&info, batch.positions.iter().map(|(name, to)| (name, to.as_ref())));
        // Without room for the next snapshot, the last file could never be removed, and a disk that the spool filled would stay full.
        let overhead = frame::HEADER_BYTES + metadata.len() as u64;
        let needed = overhead + batch.body.len() as u64 + 2 * (overhead + self.position_bytes);
        if self.disk.free_bytes()? < needed + self.options.free_bytes_min {
            return Err(SpoolError::DiskFull);
        }
        let last = self.files.back_mut().expect("a file was started");
        let file = open(&*self.disk, last.number)?;
        (self.needs_repair, self.appended) = (true, self.appended + 1);
        let address = FrameAddress { file: last.number, offset: last.end };
        let end = frame::write(&*file, address, FrameKind::Batch, &metadata, batch.body)?;
        if !mutant!(SpoolSentBeforeSync) {
            file.sync()?;
        }
        (last.end, last.records, self.needs_repair) = (end, last.records.saturating_add(batch.records), false);
        self.apply(batch.positions.iter().cloned());
        Ok(())
    }

    fn apply(&mut self, changes: impl IntoIterator<Item = PositionChange>) {
        for (name, position) in changes {
            if let Some(old) = self.positions.remove(&name) {
                self.position_bytes -= frame::position_bytes(&name, &old);
            }
            if let Some(position) = position {
                self.position_bytes += frame::position_bytes(&name, &position);
                self.positions.insert(name, position);
            }
        }
    }

    /// Durably cuts what a failed or interrupted write left in the last file. A restart must not find a batch that was reported as failed
    /// once the sources have been read again.
    fn repair(&mut self) -> io::Result<()> {
        if let Some(last) = self.files.back().filter(|_| self.needs_repair) {
            let file = open(&*self.disk, last.number)?;
            file.set_len(last.end)?;
            file.sync()?;
            self.disk.sync_dir(DIR)?;
        }
        self.needs_repair = false;
        Ok(())
    }

    /// Starts a new last file with a snapshot of the positions.
    fn start_file(&mut self) -> io::Result<()> {
        let number = self.files.back().map_or(0, |last| last.number + 1);
        let written = self.write_snapshot(number);
        if written.is_err() {
            // This only frees space. The next attempt removes the file too.
            let _ = self.disk.remove(NEW_FILE);
        }
        let end = written?;
        self.files.push_back(SpoolFile { number, batches_at: end, next: end, end, records: 0 });
        (self.has_snapshot, self.first_confirmed, self.needs_repair) = (true, None, true);
        self.disk.sync_dir(DIR)?;
        self.needs_repair = false;
        Ok(())
    }

    fn write_snapshot(&self, number: u64) -> io::Result<u64> {
        disk::remove_if_exists(&*self.disk, NEW_FILE)?;
        let file = self.disk.open(NEW_FILE, OpenMode::CreateNew)?;
        let positions = self.positions.iter().map(|(name, position)| (name, Some(position)));
        let (metadata, mut offset) = (frame::encode_metadata(&BatchInfo::default(), positions), 0);
        for _copy in 0..2 {
            offset = frame::write(&*file, FrameAddress { file: number, offset }, FrameKind::Snapshot, &metadata, &[])?;
        }
        file.sync()?;
        self.disk.rename(NEW_FILE, &path_of(number))?;
        Ok(offset)
    }

    /// Returns the oldest batch that is not confirmed. Skips and counts damaged frames.
    pub fn oldest(&mut self) -> Result<Option<SpooledBatch>, SpoolError> {
        for spooled in self.files.iter_mut().filter(|spooled| spooled.next < spooled.end) {
            let file = open(&*self.disk, spooled.number)?;
            // A file that was truncated from outside has lost its later frames.
            let readable = spooled.end.min(file.len()?);
            while spooled.next < spooled.end {
                let from = FrameAddress { file: spooled.number, offset: spooled.next };
                let found = Frame::find(&*file, from, readable)?;
                spooled.next = found.map_or(spooled.end, |frame| frame.address.offset);
                self.damaged_frames += u64::from(spooled.next > from.offset);
                let Some(frame) = found else { break };
                if frame.is_pending() {
                    if let (Some((info, _)), Some(body)) = (frame.metadata(&*file)?, frame.body(&*file)?) {
                        let BatchInfo { key, created, records, line_bytes } = info;
                        let (address, end, body) = (frame.address, frame.end(), body.into());
                        return Ok(Some(SpooledBatch { key, body, records, line_bytes, created, address, end }));
                    }
                    self.damaged_frames += 1;
                }
                spooled.next = frame.end();
            }
            spooled.records = 0;
        }
        Ok(None)
    }

    /// Durably records that the cluster has answered for the batch from [`Self::oldest`].
    ///
    /// After an error, the batch is still not returned again until a restart. Delivery must go on, because only it frees space.
    pub fn confirm(&mut self, batch: &SpooledBatch, now: i64) -> Result<(), SpoolError> {
        if self.files.back().is_some_and(|last| last.number == batch.address.file) {
            self.first_confirmed.get_or_insert(now);
        }
        let spooled = self.files.iter_mut().find(|file| file.number == batch.address.file);
        let spooled = spooled.filter(|file| file.next == batch.address.offset).expect("batches are confirmed in order");
        spooled.next = batch.end;
        spooled.records = if batch.end == spooled.end { 0 } else { spooled.records.saturating_sub(batch.records) };
        Ok(batch.address.confirm(&*open(&*self.disk, batch.address.file)?)?)
    }

    /// Removes the files that are no longer needed. Call it after each confirmation, and regularly while there is nothing to send.
    pub fn clean_up(&mut self, now: i64) -> Result<(), SpoolError> {
        let keep = self.options.keep_confirmed;
        let is_old = self.first_confirmed.is_some_and(|at| Duration::from_nanos(at.abs_diff(now)) >= keep);
        self.remove_confirmed(is_old || self.needs_space && self.is_last_file_spent())
    }

    /// Like [`Self::clean_up`], but does not keep the last file if all its batches are confirmed. For a shutdown.
    pub fn purge(&mut self) -> Result<(), SpoolError> {
        self.remove_confirmed(self.is_last_file_spent())
    }

    fn is_last_file_spent(&self) -> bool {
        self.files.back().is_some_and(|last| last.next == last.end && last.batch_bytes() > 0)
    }

    fn remove_confirmed(&mut self, should_start_file: bool) -> Result<(), SpoolError> {
        self.repair()?;
        // Removing comes first, because the new file may need the space.
        self.remove_spent_files()?;
        if should_start_file || !self.has_snapshot && !self.files.is_empty() {
            self.start_file()?;
            self.remove_spent_files()?;
        }
        Ok(())
    }

    fn remove_spent_files(&mut self) -> io::Result<()> {
        while self.has_snapshot && self.files.len() > 1 && self.files[0].next == self.files[0].end {
            disk::remove_if_exists(&*self.disk, &path_of(self.files[0].number))?;
            self.disk.sync_dir(DIR)?;
            self.files.pop_front();
        }
        Ok(())
    }
}

fn open(disk: &dyn Disk, number: u64) -> io::Result<Arc<dyn DiskFile>> {
    let path = path_of(number);
    disk.open(&path, OpenMode::ReadWrite).map_err(|error| io::Error::new(error.kind(), format!("{path}: {error}")))
}
