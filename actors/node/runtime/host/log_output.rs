//! Writes the server log on a thread of its own, so that a hung volume or an unread pipe cannot stop the node.
//!
//! A caller waits until its line is written, so a crash loses none. If that takes too long, nobody waits until the queue is empty again.

use std::io::{self, Write};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc::{self, Receiver, Sender, SyncSender};

use millpond_core::limits;

/// A line, and a sender that is dropped once it is written.
type QueuedLine = (Vec<u8>, Sender<()>);

#[derive(Clone, Debug)]
pub(super) struct LogOutput {
    queue: SyncSender<QueuedLine>,
    backlog: Arc<Backlog>,
}

#[derive(Debug, Default)]
struct Backlog {
    is_blocked: AtomicBool,
    dropped: AtomicU64,
}

impl LogOutput {
    pub(super) fn start(target: impl Write + Send + 'static) -> io::Result<Self> {
        let (queue, lines) = mpsc::sync_channel(limits::SERVER_LOG_LINES_MAX);
        let backlog = Arc::<Backlog>::default();
        let shared = Arc::clone(&backlog);
        std::thread::Builder::new().name("server-log".to_owned()).spawn(move || drain(&lines, target, &shared))?;
        Ok(Self { queue, backlog })
    }

    pub(super) fn write_line(&self, line: Vec<u8>) {
        let (done, written) = mpsc::channel();
        if self.queue.try_send((line, done)).is_err() {
            self.backlog.dropped.fetch_add(1, Ordering::Relaxed);
        } else if !self.backlog.is_blocked.load(Ordering::Relaxed)
            && written.recv_timeout(limits::SERVER_LOG_WAIT) == Err(mpsc::RecvTimeoutError::Timeout)
        {
            self.backlog.is_blocked.store(true, Ordering::Relaxed);
        }
    }

    /// Writes the last line of the process, and waits for it even behind a backlog.
    pub(super) fn write_last(&self, line: Vec<u8>) {
        let (done, written) = mpsc::channel();
        drop(self.queue.try_send((line, done)));
        let _ = written.recv_timeout(limits::SERVER_LOG_EXIT_WAIT);
    }
}

impl Write for LogOutput {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        self.write_line(line.to_vec());
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

fn drain(lines: &Receiver<QueuedLine>, mut target: impl Write, backlog: &Backlog) {
    for first in lines {
        for (line, _done) in std::iter::once(first).chain(lines.try_iter()) {
            // There is no place to report that the log cannot be written.
            drop(target.write_all(&line));
        }
        let events = backlog.dropped.swap(0, Ordering::Relaxed);
        if events > 0 {
            tracing::warn!(events, "the server log was blocked, and events were dropped");
        }
        backlog.is_blocked.store(false, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pipe_that_nobody_reads_blocks_no_caller_and_every_line_is_written_or_counted() {
        let (mut reader, writer) = io::pipe().unwrap();
        let output = LogOutput::start(writer).unwrap();
        let lines = 3 * limits::SERVER_LOG_LINES_MAX as u64;
        (0..lines).for_each(|_| output.write_line(vec![b'x'; 4_096]));
        let dropped = output.backlog.dropped.load(Ordering::Relaxed);
        drop(output);
        assert!(dropped > 0);
        assert_eq!(io::copy(&mut reader, &mut io::sink()).unwrap() / 4_096 + dropped, lines);
    }
}
