//! Paths and files on the host of the command.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Read, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Component, Path, PathBuf};

use anyhow::Context as _;

/// The mode of a file with secrets or records.
pub(crate) const OWNER_ONLY: u32 = 0o600;

/// A temporary file that replaces another one atomically and durably. It is removed unless it is committed.
pub(crate) struct PendingFile {
    file: File,
    path: PathBuf,
}

impl PendingFile {
    pub(crate) fn create(path: PathBuf, mode: u32) -> io::Result<Self> {
        // What an interrupted run has left may have other permissions.
        let _ = fs::remove_file(&path);
        Ok(Self { file: OpenOptions::new().write(true).create_new(true).mode(mode).open(&path)?, path })
    }

    pub(crate) fn commit(mut self, target: &Path, content: &[u8]) -> io::Result<()> {
        self.file.write_all(content)?;
        self.file.sync_all()?;
        fs::rename(&self.path, target)?;
        File::open(target.with_file_name("."))?.sync_all()
    }
}

impl Drop for PendingFile {
    fn drop(&mut self) {
        let _ = fs::remove_file(&self.path);
    }
}

pub(crate) fn write_atomically(path: &Path, content: &[u8], mode: u32) -> io::Result<()> {
    PendingFile::create(path.with_extension("new"), mode)?.commit(path, content)
}

/// Reads a text file. An error names the path.
pub(crate) fn read_text(path: &Path) -> anyhow::Result<String> {
    fs::read_to_string(path).with_context(|| format!("cannot read {}", path.display()))
}

pub(crate) fn is_stdin(path: &Path) -> bool {
    path.as_os_str() == "-"
}

/// Reads a file or standard input, but at most one byte more than it may have.
pub(crate) fn read_bounded(path: &Path, bytes_max: usize) -> io::Result<Vec<u8>> {
    let input: Box<dyn Read> = if is_stdin(path) { Box::new(io::stdin()) } else { Box::new(File::open(path)?) };
    let mut bytes = Vec::new();
    input.take(bytes_max as u64 + 1).read_to_end(&mut bytes)?;
    Ok(bytes)
}

pub(crate) fn absolute(file: &Path) -> PathBuf {
    std::path::absolute(file).unwrap_or_else(|_| file.to_owned())
}

/// Returns an absolute path without `..`, so that a file has one name from every working directory. Later symbolic links are kept,
/// because they may be changed to point elsewhere.
pub(crate) fn normalized(file: &Path) -> PathBuf {
    let path = absolute(file);
    let resolved = path
        .ancestors()
        .find(|start| start.ends_with(Component::ParentDir))
        .and_then(|start| Some(start.canonicalize().ok()?.join(path.strip_prefix(start).ok()?)));
    resolved.unwrap_or(path)
}
