//! A running `journalctl`, whose output can be taken without blocking.
//!
//! A thread drains the pipe, because a pipe holds too little for the time between two polls.

use std::io::{self, Read as _};
use std::process::{Child, ChildStdout, Command, Stdio};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};

use rustix::fs::OFlags;

use super::limits::{CHUNK_BYTES_MAX, JOURNAL_BUFFER_BYTES};

#[derive(Default)]
struct Buffer {
    bytes: Vec<u8>,
    /// Whether either side has stopped.
    is_closed: bool,
}

#[derive(Default)]
struct Shared {
    buffer: Mutex<Buffer>,
    has_room: Condvar,
}

impl Shared {
    fn lock(&self) -> MutexGuard<'_, Buffer> {
        self.buffer.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn fill_from(&self, mut output: ChildStdout) {
        let mut chunk = vec![0; CHUNK_BYTES_MAX];
        loop {
            let length = match output.read(&mut chunk) {
                Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
                read => read.unwrap_or(0),
            };
            let is_full = |buffer: &mut Buffer| buffer.bytes.len() >= JOURNAL_BUFFER_BYTES && !buffer.is_closed;
            let mut buffer = self.has_room.wait_while(self.lock(), is_full).unwrap_or_else(PoisonError::into_inner);
            buffer.bytes.extend_from_slice(&chunk[..length]);
            buffer.is_closed |= length == 0;
            if buffer.is_closed {
                return;
            }
        }
    }
}

pub(super) struct Journalctl {
    child: Child,
    shared: Arc<Shared>,
}

impl Journalctl {
    pub(super) fn start(mut command: Command) -> io::Result<Self> {
        let child = command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn()?;
        let mut process = Self { child, shared: Arc::default() };
        if let Some(errors) = &process.child.stderr {
            rustix::fs::fcntl_setfl(errors, OFlags::NONBLOCK)?;
        }
        if let Some(output) = process.child.stdout.take() {
            let shared = Arc::clone(&process.shared);
            std::thread::Builder::new().name("journalctl".to_owned()).spawn(move || shared.fill_from(output))?;
        }
        Ok(process)
    }

    /// Returns the output so far, or `None` if all has been taken and no more will come.
    pub(super) fn take_output(&self) -> Option<Vec<u8>> {
        let mut buffer = self.shared.lock();
        self.shared.has_room.notify_one();
        (!buffer.is_closed || !buffer.bytes.is_empty()).then(|| std::mem::take(&mut buffer.bytes))
    }

    /// Returns what the process has written to its standard error since the last call, on one line.
    pub(super) fn take_errors(&mut self) -> String {
        let mut chunk = [0; 4 << 10];
        let length = self.child.stderr.as_mut().and_then(|errors| errors.read(&mut chunk).ok()).unwrap_or(0);
        String::from_utf8_lossy(&chunk[..length]).split_whitespace().collect::<Vec<_>>().join(" ")
    }
}

impl Drop for Journalctl {
    fn drop(&mut self) {
        self.shared.lock().is_closed = true;
        self.shared.has_room.notify_one();
        // These fail only if the process has already ended.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
