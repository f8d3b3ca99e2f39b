//! What has come of a stream and is not stored yet, cut into batches of whole messages.
//!
//! A full batch ends where the bytes alone say. So a stream that is sent again gives the same full batches, however it arrives.

use bytes::{Bytes, BytesMut};
use millpond::limits;
use millpond::protocol::forward::{self, Handling};
use millpond::protocol::{Framer, Framing, ProtocolError};
use tokio::time::{Instant, sleep};

use crate::site::memory::Charge;

/// Messages that are stored together.
#[derive(Debug)]
pub(super) struct Batch {
    pub(super) body: Bytes,
    /// What their sender waits for.
    pub(super) ack: Option<Vec<u8>>,
}

#[derive(Debug)]
pub(super) struct Inbox {
    framing: Framing,
    framer: Framer,
    buffer: BytesMut,
    /// Whole messages at its start, and their bytes.
    messages: usize,
    whole: usize,
    /// The buffer, and the batch that was taken last.
    charge: Charge,
}

impl Inbox {
    pub(super) fn new(framing: Framing, charge: Charge) -> Self {
        Self { framing, framer: Framer::new(framing), buffer: BytesMut::new(), messages: 0, whole: 0, charge }
    }

    /// Bytes that wait.
    pub(super) fn len(&self) -> usize {
        self.buffer.len()
    }

    /// Streams leave half of the memory of requests free: storing what they hold takes room as well.
    fn has_room(&self) -> bool {
        self.charge.account().left() >= self.charge.account().planned() / 2
    }

    /// Takes more bytes once there is room. One that holds much gives up after a while, since it may be what the others wait for.
    pub(super) async fn feed(&mut self, piece: &[u8]) -> Result<(), ProtocolError> {
        let since = Instant::now();
        while !(self.has_room() && self.charge.grow(piece.len() as u64)) {
            if since.elapsed() > limits::RELAY_PATIENCE && self.charge.bytes() >= limits::BODY_STALLED_BYTES_MAX {
                return Err(ProtocolError::NoRoom);
            }
            sleep(limits::RELAY_RETRY).await;
        }
        self.buffer.extend_from_slice(piece);
        Ok(())
    }

    /// The next full batch; with `flush`, or where memory is short, also one that is not full.
    /// What stands before a damaged place comes before its error.
    pub(super) fn batch(&mut self, flush: bool) -> Result<Option<Batch>, ProtocolError> {
        self.charge.shrink_to(self.buffer.len() as u64);
        let flush = flush || !self.has_room();
        while self.whole < limits::STREAM_BATCH_BYTES && self.messages < limits::STREAM_BATCH_MESSAGES {
            let length = match self.framer.next(&self.buffer[self.whole..]) {
                Ok(Some(length)) => length,
                Ok(None) if !flush || self.whole == 0 => return Ok(None),
                Err(error) if self.whole == 0 => return Err(error),
                Ok(None) | Err(_) => break,
            };
            if self.framing == Framing::Forward
                && let Handling::Alone { ack } = forward::handling(&self.buffer[self.whole..][..length])
            {
                if self.whole > 0 {
                    break;
                }
                return Ok(Some(Batch { body: self.take(length), ack }));
            }
            self.whole += length;
            self.messages += 1;
        }
        Ok(Some(Batch { body: self.take(self.whole), ack: None }))
    }

    /// What is left when the stream has ended.
    pub(super) fn rest(&mut self) -> Option<Bytes> {
        (!self.buffer.is_empty()).then(|| self.take(self.buffer.len()))
    }

    fn take(&mut self, bytes: usize) -> Bytes {
        let taken = self.buffer.split_to(bytes).freeze();
        (self.whole, self.messages, self.framer) = (0, 0, Framer::new(self.framing));
        // A small rest must not hold on to a large buffer.
        if self.buffer.len() <= taken.len() {
            self.buffer = BytesMut::from(&self.buffer[..]);
        }
        taken
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::site::memory::Account;

    async fn batches(framing: Framing, stream: &[u8], piece: usize) -> Vec<Result<usize, ProtocolError>> {
        let (mut inbox, mut all) = (Inbox::new(framing, Account::new(1 << 30).charge(0).unwrap()), Vec::new());
        for piece in stream.chunks(piece) {
            inbox.feed(piece).await.unwrap();
            while let Some(batch) = inbox.batch(false).transpose().filter(|_| all.iter().all(Result::is_ok)) {
                all.push(batch.map(|batch| batch.body.len()));
            }
        }
        all
    }

    #[tokio::test]
    async fn full_batches_are_the_same_however_a_stream_arrives() {
        let stream = format!("MESSAGE={}\n\n", "x".repeat(300)).repeat(10_000).into_bytes();
        let whole = batches(Framing::Journal, &stream, usize::MAX).await;
        assert_eq!(whole.len(), 2);
        assert_eq!(batches(Framing::Journal, &stream, 777).await, whole);
    }

    #[tokio::test]
    async fn messages_before_a_damaged_place_are_not_lost_with_it() {
        let all = batches(Framing::Syslog, b"<13>good\n99999999999 <13>bad", 100).await;
        assert!(matches!(all[..], [Ok(9), Err(ProtocolError::TooLarge { .. })]), "{all:?}");
    }
}
