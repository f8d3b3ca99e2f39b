//! Examines the text in a file, compressed or not, so that it can be compared with a position or with another file.
//!
//! An archive must be decompressed to its end to learn its length. That happens in steps, so that other files are read meanwhile.

use std::collections::HashMap;
use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Instant;

use super::identity::{Beginning, FileId, Mark, Stamp, read_at};
use super::inflater::{Inflater, decompress};
use super::limits::{CHUNK_BYTES_MAX, FINGERPRINT_BYTES, INFLATED_BYTES_PER_CALL, UNFINISHED_ARCHIVE_TIME_MAX};
use crate::input;

/// The most marks that are remembered for one archive. It is compared with the few files of its family that begin like it.
const MARKS_MAX: usize = 1_024;

/// A file as it was when it was examined.
#[derive(Clone, Debug)]
pub(super) struct Content {
    pub(super) path: PathBuf,
    pub(super) id: FileId,
    pub(super) stamp: Stamp,
    pub(super) is_archive: bool,
    /// The offset of the text, after any zero bytes.
    pub(super) start: u64,
    pub(super) beginning: Beginning,
}

/// The end of a file's text.
#[derive(Clone, Copy, Debug)]
pub(super) struct End {
    pub(super) mark: Mark,
    /// Whether an archive breaks off here.
    pub(super) is_damaged: bool,
}

/// Why a question about a file has no answer yet.
#[derive(Debug)]
pub(super) enum Undecided {
    /// An archive is being decompressed. Ask again at once.
    Scanning,
    /// The file is being written or replaced.
    Changing,
    Unreadable(io::Error),
}

impl From<io::Error> for Undecided {
    fn from(error: io::Error) -> Self {
        if error.kind() == io::ErrorKind::NotFound { Self::Changing } else { Self::Unreadable(error) }
    }
}

/// Returns the offset of the first text at or after `from`, skipping zero bytes, or `None` if there is none.
pub(super) fn find_text(file: &File, mut from: u64) -> io::Result<Option<u64>> {
    let mut length = FINGERPRINT_BYTES;
    loop {
        let block = read_at(file, from, length)?;
        let zeros = input::leading_zeros(&block);
        if zeros < block.len() {
            return Ok(Some(from + zeros as u64));
        }
        if block.len() < length {
            return Ok(None);
        }
        (from, length) = (from + length as u64, CHUNK_BYTES_MAX);
        // The zeros are usually a hole, which can have any size.
        match rustix::fs::seek(file, rustix::fs::SeekFrom::Data(from)) {
            Ok(data) => from = data,
            Err(rustix::io::Errno::NXIO) => return Ok(None),
            Err(_) => {}
        }
    }
}

/// Returns the offset of a file's text and up to `length` bytes of it.
pub(super) fn first_text(file: &Arc<File>, is_archive: bool, length: usize) -> io::Result<(u64, Vec<u8>)> {
    if !is_archive {
        return find_text(file, 0)?.map_or(Ok((0, Vec::new())), |start| Ok((start, read_at(file, start, length)?)));
    }
    let (mut decoder, mut text) = (decompress(file)?, Vec::new());
    let start = input::skip_zeros(&mut *decoder).unwrap_or(0);
    match io::Read::read_to_end(&mut io::Read::take(decoder, length as u64), &mut text) {
        Err(error) if error.raw_os_error().is_some() => Err(error),
        // A scan finds out whether the archive is broken.
        _ => Ok((start, text)),
    }
}

/// What is known about one version of an archive.
struct Summary {
    content: Content,
    first_seen: Instant,
    /// Whether an earlier version was unfinished, so that this one is scanned only if it stays unchanged.
    is_growing: bool,
    end: Option<End>,
    marks: Vec<(Mark, bool)>,
}

/// The decompression of one archive, up to a mark or else to its end.
struct Scan {
    id: FileId,
    stamp: Stamp,
    start: u64,
    file: Arc<File>,
    inflater: Inflater,
    wanted: Option<Mark>,
    /// The offset of the next window. Windows overlap by the length of a mark.
    offset: u64,
}

#[derive(Default)]
pub(super) struct Examiner {
    archives: HashMap<FileId, Summary>,
    scan: Option<Scan>,
    budget: u64,
}

impl Examiner {
    /// Allows the next step of decompression.
    pub(super) fn renew_budget(&mut self) {
        self.budget = INFLATED_BYTES_PER_CALL;
    }

    pub(super) fn forget_unless(&mut self, exists: impl Fn(&FileId) -> bool) {
        self.archives.retain(|id, _| exists(id));
        self.scan.take_if(|scan| !exists(&scan.id));
    }

    pub(super) fn content(&mut self, path: &Path, id: FileId, now: Instant) -> io::Result<Content> {
        let file = Arc::new(id.open(path)?);
        let stamp = Stamp::of(&file.metadata()?);
        let known = self.archives.get(&id);
        if let Some(known) = known.filter(|known| known.content.stamp == stamp) {
            return Ok(Content { path: path.to_owned(), ..known.content.clone() });
        }
        let is_growing = known.is_some_and(|known| known.content.stamp.size < stamp.size);
        let is_archive = input::is_compressed(&read_at(&file, 0, 8)?);
        let (start, text) = first_text(&file, is_archive, FINGERPRINT_BYTES)?;
        let content = Content { path: path.to_owned(), id, stamp, is_archive, start, beginning: Beginning::of(&text) };
        if is_archive {
            let summary =
                Summary { content: content.clone(), first_seen: now, is_growing, end: None, marks: Vec::new() };
            self.archives.insert(id, summary);
        }
        Ok(content)
    }

    pub(super) fn end(&mut self, content: &Content, now: Instant) -> Result<End, Undecided> {
        if !content.is_archive {
            let mark = Mark::of_file(&content.id.open(&content.path)?, content.start, content.stamp.size)?;
            return Ok(End { mark, is_damaged: false });
        }
        loop {
            let summary = self.summary(content)?;
            let age = now.saturating_duration_since(summary.first_seen);
            match summary.end {
                Some(end) if !end.is_damaged || age >= UNFINISHED_ARCHIVE_TIME_MAX => return Ok(end),
                Some(_) => return Err(Undecided::Changing),
                None if summary.is_growing && age.is_zero() => return Err(Undecided::Changing),
                None => self.scan(content, None)?,
            }
        }
    }

    /// Returns true if the file has the marked bytes at the mark's offset.
    pub(super) fn has(&mut self, content: &Content, mark: Mark, now: Instant) -> Result<bool, Undecided> {
        if !content.is_archive {
            return Ok(mark.is_in_file(&content.id.open(&content.path)?)?);
        }
        let end = self.end(content, now)?.mark;
        if mark.offset > end.offset || mark.range() == end.range() {
            return Ok(mark == end);
        }
        loop {
            match self.summary(content)?.marks.iter().find(|(known, _)| *known == mark) {
                Some((_, is_there)) => return Ok(*is_there),
                None => self.scan(content, Some(mark))?,
            }
        }
    }

    fn summary(&self, content: &Content) -> Result<&Summary, Undecided> {
        self.archives.get(&content.id).filter(|known| known.content.stamp == content.stamp).ok_or(Undecided::Changing)
    }

    /// Finishes the scan in progress, or else a new one for this question.
    fn scan(&mut self, content: &Content, wanted: Option<Mark>) -> Result<(), Undecided> {
        let mut scan = match self.scan.take() {
            Some(scan) => scan,
            None => {
                let file = Arc::new(content.id.open(&content.path)?);
                let (id, stamp, start, inflater) = (content.id, content.stamp, content.start, Inflater::new(&file)?);
                let offset = wanted.map_or(start, |mark| mark.range().start);
                Scan { id, stamp, start, file, inflater, wanted, offset }
            }
        };
        while self.budget > 0 {
            let Some(window) = scan.inflater.read_at(scan.offset, CHUNK_BYTES_MAX, &mut self.budget)? else { break };
            if scan.wanted.is_none() && window.len() == CHUNK_BYTES_MAX {
                scan.offset += (CHUNK_BYTES_MAX - FINGERPRINT_BYTES) as u64;
                continue;
            }
            let mark = Mark::after(window, scan.offset.max(scan.start) + window.len() as u64);
            let answer = scan.wanted.map(|wanted| (wanted, wanted.is_in(window, scan.offset)));
            let is_unchanged = Stamp::of(&scan.file.metadata()?) == scan.stamp;
            let summary =
                self.archives.get_mut(&scan.id).filter(|known| is_unchanged && known.content.stamp == scan.stamp);
            let summary = summary.ok_or(Undecided::Changing)?;
            if summary.marks.len() >= MARKS_MAX {
                summary.marks.remove(0);
            }
            match answer {
                Some(answer) => summary.marks.push(answer),
                None => summary.end = Some(End { mark, is_damaged: scan.inflater.is_broken }),
            }
            return Ok(());
        }
        self.scan = Some(scan);
        Err(Undecided::Scanning)
    }
}
