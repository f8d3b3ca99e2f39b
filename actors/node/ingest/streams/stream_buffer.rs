//! Buffers the bytes received on a connection that are not stored yet, and splits them into batches of complete messages.
//!
//! The boundary of a full batch depends only on the bytes. Resent data therefore yields the same full batches, however it is fragmented.

use bytes::{Bytes, BytesMut};
use millpond_core::limits;
use millpond_core::protocol::forward::{self, FluentMessageHandling};
use millpond_core::protocol::{MessageFramer, MessageFraming, ProtocolError, UnfinishedDockerLines};
use tokio::time::{Instant, sleep};

use crate::context::memory::MemoryReservation;

/// Complete messages from one connection that are submitted as one ingest request.
#[derive(Debug)]
pub(crate) struct MessageBatch {
    pub(crate) body: Bytes,
    pub(crate) messages: usize,
    /// How the messages are stored and acknowledged. Always `Batched`, except for some Fluent messages.
    pub(super) handling: FluentMessageHandling,
}

/// Selects which buffered messages are released for storing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FlushMode {
    /// Release only batches that have reached the size limit.
    Full,
    /// Release all complete messages, unless a line that Docker has split is incomplete.
    Complete,
    /// The sender has paused. Release all complete messages, and a syslog message that was waiting for a continuation line.
    Paused,
    /// The connection has ended. Release all complete messages.
    Ended,
}

#[derive(Debug)]
pub(crate) struct StreamBuffer {
    framing: MessageFraming,
    framer: MessageFramer,
    buffer: BytesMut,
    /// The number of complete messages at the start of the buffer. `complete_bytes` is their size.
    messages: usize,
    complete_bytes: usize,
    open_lines: UnfinishedDockerLines,
    /// The memory reserved for the buffer and for the last batch taken.
    charge: MemoryReservation,
}

impl StreamBuffer {
    pub(crate) fn new(framing: MessageFraming, charge: MemoryReservation) -> Self {
        let (framer, open_lines) = (MessageFramer::new(framing), UnfinishedDockerLines::default());
        Self { framing, framer, buffer: BytesMut::new(), messages: 0, complete_bytes: 0, open_lines, charge }
    }

    pub(crate) fn len(&self) -> usize {
        self.buffer.len()
    }

    pub(crate) fn bytes(&self) -> &[u8] {
        &self.buffer
    }

    /// Returns true if the buffer holds a syslog message that may get a continuation line, or the first parts of a line that Docker has
    /// split.
    pub(super) fn awaits_continuation(&self) -> bool {
        self.framer.if_not_continued().is_some() || !self.open_lines.is_empty()
    }

    /// A batch may grow to twice its limit, so that it does not end within a line that Docker has split.
    fn is_full(&self) -> bool {
        let factor = if self.open_lines.is_empty() { 1 } else { 2 };
        self.complete_bytes >= factor * limits::STREAM_BATCH_BYTES
            || self.messages >= factor * limits::STREAM_BATCH_MESSAGES
    }

    /// Returns true if the buffer holds only the start of a Fluent message that is too large to keep in memory.
    pub(super) fn needs_spool(&self) -> bool {
        self.complete_bytes == 0 && self.is_overflowing()
    }

    fn is_overflowing(&self) -> bool {
        // A message that is buffered on disk is stored in pieces. Do that only for messages that are always stored in pieces, or a retry
        // could be split differently under the same idempotency key.
        let most = if self.has_free_memory() { limits::SPOOL_FROM_BYTES } else { limits::STREAM_BATCH_BYTES };
        self.framing == MessageFraming::Forward && self.buffer.len() - self.complete_bytes > most
    }

    /// Releases the memory reserved for bytes that were removed from the buffer.
    pub(super) fn release(&mut self) {
        self.charge.shrink_to(self.buffer.len() as u64);
    }

    /// Returns true if at least half of the request memory pool is free. Connection buffers must leave that much, because storing their
    /// data needs memory too.
    fn has_free_memory(&self) -> bool {
        self.charge.pool().available() >= self.charge.pool().planned() / 2
    }

    /// Appends bytes, waiting for free memory. If this buffer already holds a lot of memory, it fails after a timeout, because other
    /// connections may be waiting for that memory.
    pub(crate) async fn feed(&mut self, piece: &[u8]) -> Result<(), ProtocolError> {
        let since = Instant::now();
        while !(self.has_free_memory() && self.charge.grow(piece.len() as u64)) {
            if since.elapsed() > limits::RELAY_TIMEOUT && self.charge.bytes() >= limits::BODY_STALLED_BYTES_MAX {
                return Err(ProtocolError::OutOfMemory);
            }
            sleep(limits::RELAY_RETRY).await;
        }
        self.buffer.extend_from_slice(piece);
        Ok(())
    }

    /// Returns the next batch that is ready. If memory is short, a partial batch is ready too. Messages that precede corrupt data are
    /// returned before its error.
    pub(crate) fn next_batch(&mut self, flush: FlushMode) -> Result<Option<MessageBatch>, ProtocolError> {
        self.release();
        let is_due =
            matches!(flush, FlushMode::Paused | FlushMode::Ended) || !self.has_free_memory() || self.is_overflowing();
        while !self.is_full() {
            let is_due = is_due || flush == FlushMode::Complete && self.open_lines.is_empty();
            let length = match self.framer.next(&self.buffer[self.complete_bytes..]) {
                Ok(Some(length)) => length,
                Ok(None) if flush == FlushMode::Paused && self.framer.if_not_continued().is_some() => {
                    self.complete_bytes += self.framer.if_not_continued().unwrap_or_default();
                    self.messages += 1;
                    break;
                }
                Ok(None) if !is_due || self.complete_bytes == 0 => return Ok(None),
                Err(error) if self.complete_bytes == 0 => return Err(error),
                Ok(None) | Err(_) => break,
            };
            if self.framing == MessageFraming::Forward
                && let handling = forward::handling(&self.buffer[self.complete_bytes..][..length])
                && handling != FluentMessageHandling::Batched
            {
                if self.complete_bytes > 0 {
                    break;
                }
                return Ok(Some(MessageBatch { messages: 1, body: self.take(length), handling }));
            }
            self.open_lines.observe(self.framing, &self.buffer[self.complete_bytes..][..length]);
            self.complete_bytes += length;
            self.messages += 1;
        }
        Ok(Some(MessageBatch {
            messages: self.messages,
            body: self.take(self.complete_bytes),
            handling: FluentMessageHandling::Batched,
        }))
    }

    /// Takes the bytes that remain when the stream has ended.
    pub(crate) fn rest(&mut self) -> Option<Bytes> {
        (!self.buffer.is_empty()).then(|| self.take(self.buffer.len()))
    }

    /// Takes bytes from the start of the buffer. Their memory stays reserved until the next [`StreamBuffer::release`] or batch.
    pub(crate) fn take(&mut self, bytes: usize) -> Bytes {
        let taken = self.buffer.split_to(bytes).freeze();
        (self.complete_bytes, self.messages, self.framer) = (0, 0, MessageFramer::new(self.framing));
        self.open_lines = UnfinishedDockerLines::default();
        // Do not let a small remainder keep a large allocation alive.
        if self.buffer.len() <= taken.len() {
            self.buffer = BytesMut::from(&self.buffer[..]);
        }
        taken
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::context::memory::MemoryPool;

    async fn batches(framing: MessageFraming, stream: &[u8], piece: usize) -> Vec<Result<usize, ProtocolError>> {
        let (mut inbox, mut all) =
            (StreamBuffer::new(framing, MemoryPool::new(1 << 30).reserve(0).unwrap()), Vec::new());
        for piece in stream.chunks(piece) {
            inbox.feed(piece).await.unwrap();
            while let Some(batch) =
                inbox.next_batch(FlushMode::Full).transpose().filter(|_| all.iter().all(Result::is_ok))
            {
                all.push(batch.map(|batch| batch.body.len()));
            }
        }
        all
    }

    #[tokio::test]
    async fn full_batches_do_not_depend_on_fragmentation() {
        let stream = format!("MESSAGE={}\n\n", "x".repeat(300)).repeat(10_000).into_bytes();
        let whole = batches(MessageFraming::Journal, &stream, usize::MAX).await;
        assert_eq!(whole.len(), 2);
        assert_eq!(batches(MessageFraming::Journal, &stream, 777).await, whole);
    }

    #[tokio::test]
    async fn messages_before_corrupt_data_are_returned() {
        let all = batches(MessageFraming::Journal, b"A=good\n\nno field\n", 100).await;
        assert!(matches!(all[..], [Ok(8), Err(ProtocolError::Corrupt { .. })]), "{all:?}");
    }

    #[tokio::test]
    async fn a_split_docker_line_waits_for_its_last_part_until_a_pause() {
        let mut inbox = StreamBuffer::new(MessageFraming::Journal, MemoryPool::new(1 << 30).reserve(0).unwrap());
        let mut next = async |is_last: Option<bool>, flush| {
            let text = "x".repeat(16 << 10);
            let part = |last| format!("CONTAINER_PARTIAL_ID=a\nCONTAINER_PARTIAL_LAST={last}\nMESSAGE={text}\n\n");
            inbox.feed(is_last.map(part).unwrap_or_default().as_bytes()).await.unwrap();
            inbox.next_batch(flush).unwrap().map(|batch| batch.messages)
        };
        assert_eq!(next(Some(false), FlushMode::Complete).await, None);
        assert_eq!(next(Some(true), FlushMode::Complete).await, Some(2));
        assert_eq!(next(Some(false), FlushMode::Complete).await, None);
        assert_eq!(next(None, FlushMode::Paused).await, Some(1));
    }

    #[tokio::test]
    async fn a_syslog_message_waits_for_continuation_lines_until_a_pause() {
        let mut inbox = StreamBuffer::new(MessageFraming::Syslog, MemoryPool::new(1 << 30).reserve(0).unwrap());
        let mut next = async |bytes: &[u8], flush| {
            inbox.feed(bytes).await.unwrap();
            inbox.next_batch(flush).unwrap().map(|batch| batch.body)
        };
        assert_eq!(next(b"<13>one\n<13>two\n", FlushMode::Complete).await.unwrap(), "<13>one\n");
        assert_eq!(next(b"  more\n<1", FlushMode::Complete).await, None);
        assert_eq!(next(b"", FlushMode::Paused).await.unwrap(), "<13>two\n  more\n");
        assert_eq!(next(b"3>three\0", FlushMode::Complete).await.unwrap(), "<13>three\0");
    }
}
