//! Writes a trace to a file. The simulation owns the writer, so write errors are saved and returned at the end. This prevents an incomplete
//! trace from being mistaken for a complete one.

use std::fs::File;
use std::io::{self, BufWriter, Write};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard};

use anyhow::{Context as _, Result};

#[derive(Clone, Debug)]
pub(crate) struct TraceFile {
    path: PathBuf,
    state: Arc<Mutex<TraceFileState>>,
}

#[derive(Debug)]
struct TraceFileState {
    file: BufWriter<File>,
    failed: Option<io::Error>,
}

impl TraceFile {
    pub(crate) fn create(path: &Path) -> Result<Self> {
        let file = File::create(path).with_context(|| format!("creating {}", path.display()))?;
        let state = TraceFileState { file: BufWriter::new(file), failed: None };
        Ok(Self { path: path.to_owned(), state: Arc::new(Mutex::new(state)) })
    }

    /// Returns a writer that never fails. Errors are returned by [`TraceFile::finish`].
    pub(crate) fn writer(&self) -> TraceWriter {
        TraceWriter(self.clone())
    }

    /// Flushes the file and returns the first error, if any.
    pub(crate) fn finish(self) -> Result<()> {
        let mut state = self.state();
        let failed = state.failed.take().or_else(|| state.file.flush().err());
        failed.map_or(Ok(()), Err).with_context(|| format!("writing {}", self.path.display()))
    }

    fn state(&self) -> MutexGuard<'_, TraceFileState> {
        self.state.lock().unwrap_or_else(|poisoned| poisoned.into_inner())
    }
}

/// The write handle of a [`TraceFile`].
#[derive(Debug)]
pub(crate) struct TraceWriter(TraceFile);

impl Write for TraceWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let mut state = self.0.state();
        if state.failed.is_none() {
            state.failed = state.file.write_all(bytes).err();
        }
        Ok(bytes.len())
    }

    /// Does nothing, because a trace is only read after its run has finished.
    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finish_flushes_the_whole_trace() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("trace");
        let trace = TraceFile::create(&path).unwrap();
        let mut writer = trace.writer();
        writeln!(writer, "one").unwrap();
        writeln!(writer, "two").unwrap();
        trace.finish().unwrap();
        assert_eq!(std::fs::read_to_string(&path).unwrap(), "one\ntwo\n");
    }

    #[test]
    fn finish_reports_a_full_disk() {
        let trace = TraceFile::create(Path::new("/dev/full")).unwrap();
        writeln!(trace.writer(), "one").unwrap();
        let error = format!("{:#}", trace.finish().unwrap_err());
        assert!(error.starts_with("writing /dev/full: "), "{error}");
    }
}
