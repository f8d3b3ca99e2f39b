//! Follows a path across log rotation, like `tail -F`.
//!
//! A service keeps writing to the rotated file until it is told to reopen its log. So the old and new files are both read until the old one
//! has been idle for a while.

use std::fs::File;
use std::io::{self, Seek as _, SeekFrom};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use bytes::Bytes;
use millpond::reader::LogReader;

use super::batch::{LINGER, PendingCheckpoint, SendBatchBuilder, UploaderMessage};
use super::checkpoint::{CheckpointFile, FilePosition, encode};
use super::reading::InputParseArgs;

const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// A rotated file is closed after being idle for this long.
const ROTATED_IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// Read buffer size.
const CHUNK_BYTES: usize = 1 << 20;
/// The number of bytes at the start of a file to search for a header row, as in CSV, when resuming in the middle.
const HEADER_BYTES: u64 = 64 << 10;

/// An open log file that `--follow` is reading. It may have been renamed by log rotation.
struct FollowedFile {
    file: File,
    reader: LogReader,
    /// The read offset.
    read: u64,
    /// The position after the last complete line that was read. Used to detect that the file was replaced or truncated.
    seen: FilePosition,
    /// The position at which a restart resumes: the start of any multi-line record that may still be incomplete.
    resume_at: FilePosition,
    /// When the file last grew.
    grew: Instant,
    /// Whether the file's last line has been sent even though it has no newline.
    is_flushed: bool,
}

impl FollowedFile {
    fn new(file: File, reading: &InputParseArgs, name: &Path, from: Option<FilePosition>) -> io::Result<Self> {
        let resume_at = from.map_or_else(|| FilePosition::of(&file, 0), Ok)?;
        let (mut reader, read) = (reading.reader(name), resume_at.offset);
        if read > 0 {
            let (mut earlier, mut header) = (reading.reader(name), vec![0; read.min(HEADER_BYTES) as usize]);
            file.read_exact_at(&mut header, 0)?;
            earlier.feed(header.into());
            reader.resume_after(earlier, false);
        }
        Ok(Self { file, reader, read, seen: resume_at.clone(), resume_at, grew: Instant::now(), is_flushed: false })
    }

    /// Reads the next chunk and returns false if there was none. Ends the chunk at a newline if possible, so that it can be a checkpoint.
    fn read_chunk(&mut self) -> io::Result<bool> {
        let mut piece = vec![0; CHUNK_BYTES];
        let length = self.file.read_at(&mut piece, self.read)?;
        let lines = memchr::memrchr(b'\n', &piece[..length]).map_or(length, |end| end + 1);
        piece.truncate(lines);
        if lines > 0 {
            self.read += lines as u64;
            (self.grew, self.is_flushed) = (Instant::now(), false);
            self.reader.feed(Bytes::from(piece));
        }
        Ok(lines > 0)
    }

    /// Returns the file offset of the multi-line record that the reader is still assembling. The reader must be at the end of a line.
    fn start_of_held(&self) -> io::Result<u64> {
        // Scan backwards to the newline before the record's first line.
        let (mut breaks, mut end, mut block) = (self.reader.lines_held() + 1, self.read, [0; 8 << 10]);
        while breaks > 1 || end < self.read {
            let start = end.saturating_sub(block.len() as u64).max(self.resume_at.offset);
            let block = &mut block[..(end - start) as usize];
            if block.is_empty() {
                break;
            }
            self.file.read_exact_at(block, start)?;
            for at in memchr::memrchr_iter(b'\n', block) {
                breaks -= 1;
                if breaks == 0 {
                    return Ok(start + at as u64 + 1);
                }
            }
            end = start;
        }
        Ok(end)
    }
}

/// Reads new lines from a log file as it grows, across log rotation.
pub(super) struct FileFollower {
    path: PathBuf,
    reading: InputParseArgs,
    checkpoint_file: Arc<CheckpointFile>,
    /// The open files, newest last.
    open: Vec<FollowedFile>,
    batcher: SendBatchBuilder,
    consumed: u64,
    /// The file read positions after the last queued batch, serialized for the checkpoint file. The `generation` field counts how often the
    /// file was replaced or truncated.
    state: Vec<u8>,
    generation: u64,
    /// The last error reported, to avoid repeating it.
    last_error: Option<String>,
}

impl FileFollower {
    pub(super) fn new(
        path: &Path,
        reading: InputParseArgs,
        position: CheckpointFile,
        batcher: SendBatchBuilder,
    ) -> Self {
        let position = Arc::new(position);
        let (open, state) = Default::default();
        Self {
            path: path.to_owned(),
            reading,
            checkpoint_file: position,
            open,
            batcher,
            consumed: 0,
            state,
            generation: 0,
            last_error: None,
        }
    }

    /// Follows the file until the upload task stops.
    pub(super) fn run(mut self) {
        self.resume();
        if !self.open.is_empty() {
            self.continue_at(self.positions());
        }
        loop {
            let polled = self.poll();
            let is_running = match polled {
                Ok(is_running) => is_running,
                Err(error) => self.report_error(format!("cannot read {}: {error}; retrying", self.path.display())),
            };
            if !is_running {
                return self.batcher.end();
            }
            thread::sleep(POLL_INTERVAL);
        }
    }

    /// Reports an error unless it repeats the previous one.
    fn report_error(&mut self, trouble: String) -> bool {
        if self.last_error.as_ref() == Some(&trouble) {
            return true;
        }
        self.last_error = Some(trouble.clone());
        self.batcher.notify(UploaderMessage::Warning(trouble))
    }

    /// Resumes from the saved checkpoint, including files that have been rotated since.
    fn resume(&mut self) {
        let dir = self.path.parent().filter(|dir| !dir.as_os_str().is_empty()).unwrap_or(Path::new("."));
        for position in self.checkpoint_file.load() {
            let beside = dir.read_dir().into_iter().flatten().flatten();
            let named = beside.filter(|entry| entry.metadata().is_ok_and(|metadata| position.may_be_in(&metadata)));
            let files = named.filter_map(|entry| File::open(entry.path()).ok());
            let file = files.into_iter().find(|file| position.is_in(file).unwrap_or(false));
            if let Some(Ok(open)) =
                file.map(|file| FollowedFile::new(file, &self.reading, &self.path, Some(position.clone())))
            {
                self.open.push(open);
            }
        }
    }

    /// Checks for log rotation and reads new data from every open file. Returns false if the upload task has stopped.
    fn poll(&mut self) -> io::Result<bool> {
        let looked = self.reopen_if_changed();
        let last = self.open.len().saturating_sub(1);
        for at in 0..self.open.len() {
            while self.open[at].read_chunk()? {
                if !self.take(at) {
                    return Ok(false);
                }
            }
            let (is_old, open) = (at < last, &mut self.open[at]);
            open.reader.caught_up();
            if open.reader.lines_held() > 0 && open.grew.elapsed() >= LINGER {
                open.reader.pause();
                if !self.take(at) {
                    return Ok(false);
                }
            }
            let open = &self.open[at];
            if is_old && !open.is_flushed && open.grew.elapsed() >= LINGER && !self.take_rest(at)? {
                return Ok(false);
            }
        }
        let newest = self.open.len();
        let mut at = 0;
        self.open.retain(|open| {
            at += 1;
            at == newest || open.grew.elapsed() < ROTATED_IDLE_TIMEOUT
        });
        let is_running = self.flush();
        looked.map(|()| is_running)
    }

    /// Opens the file at the path if it is a different file or has been truncated.
    fn reopen_if_changed(&mut self) -> io::Result<()> {
        let file = match File::open(&self.path) {
            Ok(file) => file,
            // The file was rotated away and its successor does not exist yet.
            Err(error) if error.kind() == io::ErrorKind::NotFound && !self.open.is_empty() => return Ok(()),
            Err(error) => return Err(error),
        };
        self.last_error = None;
        if let Some(at) = self.open.iter().position(|open| open.seen.is_in(&file).unwrap_or(false)) {
            let open = self.open.remove(at);
            self.open.push(open);
            return Ok(());
        }
        self.generation += u64::from(!self.open.is_empty());
        // Close the files that were truncated or rewritten, after sending any record that their parsers still hold.
        let mut open = FollowedFile::new(file, &self.reading, &self.path, None)?;
        for mut cut in self.open.extract_if(.., |open| !open.seen.is_in(&open.file).unwrap_or(false)) {
            cut.reader.end();
            if !self.batcher.take_all(&mut cut.reader) {
                break;
            }
            // Keep the header row from before the truncation, because a program that writes CSV or a similar format does not repeat it.
            if open.file.metadata().is_ok_and(|metadata| cut.seen.may_be_in(&metadata)) {
                open.reader.resume_after(cut.reader, true);
            }
        }
        self.open.push(open);
        Ok(())
    }

    /// Moves the parsed records of the open file at index `at` into the batch. Returns false if the upload task has stopped.
    fn take(&mut self, at: usize) -> bool {
        let open = &mut self.open[at];
        if !self.batcher.take_all(&mut open.reader) {
            return false;
        }
        if !open.reader.has_partial_input()
            && let Ok(seen) = FilePosition::of(&open.file, open.read)
            && let Ok(whole) = open.start_of_held().and_then(|offset| FilePosition::of(&open.file, offset))
        {
            self.consumed += open.read - open.seen.offset;
            (open.seen, open.resume_at) = (seen, whole);
        }
        !self.batcher.is_full() || self.flush()
    }

    /// Sends the last line of a rotated file, even if it has no newline.
    fn take_rest(&mut self, at: usize) -> io::Result<bool> {
        let open = &mut self.open[at];
        let length = open.file.seek(SeekFrom::End(0))?;
        // The file was rotated, so its incomplete last record will never be completed.
        open.reader.end();
        if !self.batcher.take_all(&mut open.reader) {
            return Ok(false);
        }
        let end = FilePosition::of(&open.file, open.read.max(length))?;
        *open = FollowedFile {
            grew: open.grew,
            is_flushed: true,
            ..FollowedFile::new(open.file.try_clone()?, &self.reading, &self.path, Some(end))?
        };
        Ok(true)
    }

    fn positions(&self) -> Vec<u8> {
        encode(&self.open.iter().map(|open| open.resume_at.clone()).collect::<Vec<_>>())
    }

    /// Derives the next idempotency key from the checkpointed read positions, so that a batch stored just before a crash is deduplicated
    /// after the restart. Includes the count of file replacements, because a truncated and rewritten file can reach the same positions
    /// again.
    fn continue_at(&mut self, state: Vec<u8>) {
        if state != self.state {
            self.batcher.keys.continue_at(&[&state[..], &self.generation.to_le_bytes()].concat());
            self.state = state;
        }
    }

    fn flush(&mut self) -> bool {
        let state = self.batcher.linger_remaining().map(|_| self.positions());
        let reached = state.clone().map(|state| PendingCheckpoint { file: Arc::clone(&self.checkpoint_file), state });
        let is_running = self.batcher.flush(self.consumed, reached);
        if let Some(state) = state {
            self.continue_at(state);
        }
        is_running
    }
}
