//! Checkpoints for `send --follow`: the read position in each followed file, saved so that a restart can resume.
//!
//! A file is identified by its device and inode and by the bytes before the position, because files can be rotated or rewritten.

use std::fs::{self, File, Metadata};
use std::io;
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

/// The number of bytes before the read position that are saved, to recognize the file after a restart.
const MARK_BYTES: u64 = 64;

/// A read position in a specific file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct FilePosition {
    device: u64,
    inode: u64,
    pub(super) offset: u64,
    mark: String,
}

impl FilePosition {
    /// Captures the position `offset` in an open file.
    pub(super) fn of(file: &File, offset: u64) -> io::Result<Self> {
        let metadata = file.metadata()?;
        Ok(Self { device: metadata.dev(), inode: metadata.ino(), offset, mark: mark(file, offset)? })
    }

    /// Returns true if `metadata` has the device and inode of this position's file. Does not need to open the file.
    pub(super) fn may_be_in(&self, metadata: &Metadata) -> bool {
        metadata.is_file() && (metadata.dev(), metadata.ino()) == (self.device, self.inode)
    }

    /// Returns true if this position belongs to `file`: the inode matches and the bytes before the position are unchanged.
    pub(super) fn is_in(&self, file: &File) -> io::Result<bool> {
        let metadata = file.metadata()?;
        Ok(self.may_be_in(&metadata) && metadata.len() >= self.offset && mark(file, self.offset)? == self.mark)
    }
}

fn mark(file: &File, offset: u64) -> io::Result<String> {
    let from = offset.saturating_sub(MARK_BYTES);
    let mut bytes = vec![0; usize::try_from(offset - from).unwrap_or(0)];
    match file.read_exact_at(&mut bytes, from) {
        Ok(()) => Ok(bytes.iter().map(|byte| format!("{byte:02x}")).collect()),
        // The file was truncated.
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Ok(String::new()),
        Err(error) => Err(error),
    }
}

/// The checkpoint file of one followed path.
#[derive(Clone, Debug)]
pub(super) struct CheckpointFile(PathBuf);

impl CheckpointFile {
    /// Returns the checkpoint file for a followed path. `destination` identifies the labels and nodes, so each combination has its own checkpoint.
    pub(super) fn new(dir: &Path, file: &Path, destination: &str) -> Self {
        let name = std::path::absolute(file).unwrap_or_else(|_| file.to_owned());
        let hash = xxhash_rust::xxh3::xxh3_64(format!("{}\0{destination}", name.display()).as_bytes());
        let stem = name.file_name().and_then(|name| name.to_str()).unwrap_or("file");
        Self(dir.join(format!("{stem}-{hash:016x}.json")))
    }

    /// Returns the saved positions, or none if the checkpoint is missing or unreadable.
    pub(super) fn load(&self) -> Vec<FilePosition> {
        fs::read(&self.0).ok().and_then(|bytes| serde_json::from_slice(&bytes).ok()).unwrap_or_default()
    }

    /// Atomically saves the read positions, as serialized by [`encode`].
    pub(super) fn save(&self, state: &[u8]) -> io::Result<()> {
        let new = self.0.with_extension("new");
        if let Some(dir) = self.0.parent() {
            fs::create_dir_all(dir)?;
        }
        fs::write(&new, state)?;
        fs::rename(new, &self.0)
    }
}

pub(super) fn encode(positions: &[FilePosition]) -> Vec<u8> {
    serde_json::to_vec(positions).expect("plain data always encodes")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_is_recognized_by_the_bytes_before_the_position() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("app.log");
        fs::write(&path, "one\ntwo\n").unwrap();
        let position = FilePosition::of(&File::open(&path).unwrap(), 4).unwrap();
        let checkpoint = CheckpointFile::new(&dir.path().join("state"), &path, "{}");
        assert!(checkpoint.load().is_empty());
        checkpoint.save(&encode(std::slice::from_ref(&position))).unwrap();
        assert_eq!(checkpoint.load(), std::slice::from_ref(&position));
        let is_in = || position.is_in(&File::open(&path).unwrap()).unwrap();
        assert!(is_in());
        fs::write(&path, "ONE\ntwo\nthree\n").unwrap();
        assert!(!is_in(), "the file was rewritten");
        fs::write(&path, "one\n").unwrap();
        assert!(is_in());
        fs::write(&path, "on").unwrap();
        assert!(!is_in(), "the file was truncated");
    }
}
