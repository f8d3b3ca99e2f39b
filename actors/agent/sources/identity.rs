//! What identifies a file, and what identifies its content.

use std::fs::{File, Metadata};
use std::io;
use std::ops::Range;
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::Path;
use std::time::UNIX_EPOCH;

use rustix::fs::{Mode, OFlags};
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

use super::limits::FINGERPRINT_BYTES;

pub(super) const SECOND: i64 = 1_000_000_000;

/// A device and an inode number. A file system reuses them.
pub(super) type Inode = (u64, u64);

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(super) struct FileId {
    pub(super) inode: Inode,
    /// When the file was created, in nanoseconds, if the file system records it.
    pub(super) birth: Option<i64>,
}

impl FileId {
    pub(super) fn of(metadata: &Metadata) -> Self {
        let age = metadata.created().ok().and_then(|birth| birth.duration_since(UNIX_EPOCH).ok());
        Self { inode: (metadata.dev(), metadata.ino()), birth: age.and_then(|age| age.as_nanos().try_into().ok()) }
    }

    /// Returns false if these are certainly different files. Otherwise only the content can tell.
    pub(super) fn may_be(self, other: Self) -> bool {
        self.inode == other.inode && self.birth.zip(other.birth).is_none_or(|(one, other)| one == other)
    }

    /// Opens the file at `path`. Fails with `NotFound` if another file has taken that name.
    pub(super) fn open(self, path: &Path) -> io::Result<File> {
        // Opening a FIFO would block.
        let file =
            File::from(rustix::fs::open(path, OFlags::RDONLY | OFlags::NONBLOCK | OFlags::CLOEXEC, Mode::empty())?);
        let metadata = file.metadata()?;
        if metadata.is_file() && self.may_be(Self::of(&metadata)) {
            Ok(file)
        } else {
            Err(io::ErrorKind::NotFound.into())
        }
    }
}

/// Changes when a file is written.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Stamp {
    pub(super) size: u64,
    /// In nanoseconds.
    pub(super) modified: i64,
}

impl Stamp {
    pub(super) fn of(metadata: &Metadata) -> Self {
        Self {
            size: metadata.len(),
            modified: metadata.mtime().saturating_mul(SECOND).saturating_add(metadata.mtime_nsec()),
        }
    }
}

/// The hashes of the first 1, 2, 4, ... 1,024 bytes of a text, as far as it goes. So texts of different lengths can be compared.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Beginning(Vec<u32>);

impl Beginning {
    pub(super) fn of(text: &[u8]) -> Self {
        // A program may have reserved space for its next lines.
        let text = without_trailing_zeros(&text[..text.len().min(FINGERPRINT_BYTES)]);
        let lengths = (0..=FINGERPRINT_BYTES.ilog2()).map(|power| 1_usize << power);
        Self(lengths.map_while(|length| text.get(..length)).map(|start| xxh3_64(start) as u32).collect())
    }

    /// Returns the number of hashes.
    pub(super) fn depth(&self) -> usize {
        self.0.len()
    }

    pub(super) fn hashes(&self) -> &[u32] {
        &self.0
    }

    /// Returns the number of bytes that the last hash covers.
    pub(super) fn length(&self) -> u64 {
        (1 << self.depth().min(FINGERPRINT_BYTES.ilog2() as usize + 1)) / 2
    }

    /// Returns true if the texts are equal as far as both are known.
    pub(super) fn agrees_with(&self, other: &Self) -> bool {
        self.0.iter().zip(&other.0).all(|(one, other)| one == other)
    }

    pub(super) fn extends(&self, earlier: &Self) -> bool {
        self.0.starts_with(&earlier.0)
    }
}

/// An offset in a text, with the hash of the bytes before it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Mark {
    pub(super) offset: u64,
    /// The number of hashed bytes.
    length: u16,
    hash: u64,
}

impl Default for Mark {
    fn default() -> Self {
        Self::after(&[], 0)
    }
}

impl Mark {
    /// Returns the mark at the end of `bytes`, which is at `offset`.
    pub(super) fn after(bytes: &[u8], offset: u64) -> Self {
        let length = bytes.len().min(FINGERPRINT_BYTES).min(usize::try_from(offset).unwrap_or(usize::MAX));
        Self { offset, length: length as u16, hash: xxh3_64(&bytes[bytes.len() - length..]) }
    }

    /// Returns the mark at `offset` in a file whose text begins at `start`. Fails with `NotFound` if the file has shrunk.
    pub(super) fn of_file(file: &File, start: u64, offset: u64) -> io::Result<Self> {
        let from = offset.saturating_sub(FINGERPRINT_BYTES as u64).max(start).min(offset);
        let bytes = read_at(file, from, (offset - from) as usize)?;
        if from + bytes.len() as u64 == offset {
            Ok(Self::after(&bytes, offset))
        } else {
            Err(io::ErrorKind::NotFound.into())
        }
    }

    pub(super) fn is_valid(self) -> bool {
        u64::from(self.length) <= self.offset.min(FINGERPRINT_BYTES as u64) && i64::try_from(self.offset).is_ok()
    }

    pub(super) fn range(self) -> Range<u64> {
        self.offset - u64::from(self.length)..self.offset
    }

    /// Returns true if `window`, which starts at the offset `from`, contains the marked bytes.
    pub(super) fn is_in(self, window: &[u8], from: u64) -> bool {
        let index = |offset: u64| usize::try_from(offset.checked_sub(from)?).ok();
        let marked = index(self.range().start).zip(index(self.offset)).and_then(|(start, end)| window.get(start..end));
        marked.is_some_and(|marked| xxh3_64(marked) == self.hash)
    }

    pub(super) fn is_in_file(self, file: &File) -> io::Result<bool> {
        let from = self.range().start;
        Ok(self.is_in(&read_at(file, from, usize::from(self.length))?, from))
    }
}

pub(super) fn without_trailing_zeros(bytes: &[u8]) -> &[u8] {
    &bytes[..bytes.iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 1)]
}

/// Reads `length` bytes, or fewer at the end of the file.
pub(super) fn read_at(file: &File, offset: u64, length: usize) -> io::Result<Vec<u8>> {
    let (mut bytes, mut filled) = (vec![0; length], 0);
    while filled < length {
        match file.read_at(&mut bytes[filled..], offset + filled as u64) {
            Ok(0) => break,
            Ok(read) => filled += read,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
    bytes.truncate(filled);
    Ok(bytes)
}
