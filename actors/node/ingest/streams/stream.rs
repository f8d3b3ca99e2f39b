//! Serves one connection of syslog, GELF, JSON lines or Fluent forward. The caller sets up the socket and authenticates the client.

use futures_util::FutureExt as _;
use millpond_core::limits;
use millpond_core::protocol::ProtocolError;
use millpond_core::protocol::forward::FluentMessageHandling;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::time::{sleep, timeout};
use xxhash_rust::xxh3::xxh3_128;

use super::chunks::{self, FluentChunkOutcome, SpooledChunk};
use super::relay::{IngestRelay, ResendPolicy};
use super::stream_buffer::{FlushMode, MessageBatch, StreamBuffer};
use crate::http::error::RequestError;

/// Stores messages until the sender disconnects or `closing` completes, including all that were read by then. Returns an error if the
/// connection must be closed early.
pub async fn serve(
    relay: &IngestRelay,
    stream: impl AsyncRead + AsyncWrite + Unpin,
    closing: impl Future<Output = ()>,
) -> Result<(), RequestError> {
    let mut connection =
        IngestConnection { relay, stream, inbox: relay.new_buffer(), spooling: None, acknowledges: true };
    let (mut piece, mut closing) = (vec![0; limits::STREAM_READ_BYTES], std::pin::pin!(closing));
    loop {
        // Bytes that are already available join the batch. The batch is stored before waiting for more.
        let mut read = connection.stream.read(&mut piece).now_or_never();
        connection.store_ready(if read.is_none() { FlushMode::Complete } else { FlushMode::Full }).await?;
        if read.is_none() {
            if connection.spooling.is_none() {
                piece.truncate(limits::STREAM_READ_BYTES);
                piece.shrink_to_fit();
            }
            let holds_much =
                connection.spooling.is_some() || connection.inbox.len() as u64 >= limits::BODY_STALLED_BYTES_MAX;
            read = tokio::select! {
                biased;
                read = connection.stream.read(&mut piece) => Some(read),
                () = &mut closing => None,
                () = sleep(limits::CONTINUATION_WAIT), if connection.inbox.awaits_continuation() => {
                    connection.store_ready(FlushMode::Paused).await?;
                    continue;
                }
                () = sleep(limits::BODY_IDLE_TIMEOUT), if holds_much => None,
            };
        }
        // Many senders disconnect without a TLS close_notify, so treat an error as the end of the stream.
        let Some(Ok(bytes @ 1..)) = read else { break };
        connection.inbox.feed(&piece[..bytes]).await.map_err(|error| relay.record_failure(error.into()))?;
        if bytes == piece.len() {
            piece.resize(limits::STREAM_BUSY_READ_BYTES, 0);
        }
    }
    connection.store_ready(FlushMode::Ended).await?;
    if connection.spooling.is_some() {
        return Err(relay.record_failure(protocol_error("the stream ends within a message")));
    }
    match connection.inbox.rest() {
        Some(rest) => relay.store(rest, 1, ResendPolicy::Never).await.map(drop),
        None => Ok(()),
    }
}

fn protocol_error(what: &str) -> RequestError {
    ProtocolError::Corrupt { encoding: "Fluent forward", what: what.to_owned() }.into()
}

struct IngestConnection<'r, S> {
    relay: &'r IngestRelay,
    stream: S,
    inbox: StreamBuffer,
    /// The Fluent chunk that the next bytes belong to, if it is too large for the in-memory buffer.
    spooling: Option<SpooledChunk>,
    /// Whether Fluent chunks are still acknowledged. False once the acknowledgement of an incompletely stored chunk was withheld.
    acknowledges: bool,
}

impl<S: AsyncWrite + Unpin> IngestConnection<'_, S> {
    /// Stores all batches that are ready.
    async fn store_ready(&mut self, flush: FlushMode) -> Result<(), RequestError> {
        let relay = self.relay;
        loop {
            if let Some(mut spooling) = self.spooling.take() {
                if !spooling.take_from(relay, &mut self.inbox).await.map_err(|why| relay.record_failure(why))? {
                    self.inbox.release();
                    self.spooling = Some(spooling);
                    return Ok(());
                }
                let stored = spooling.store(relay).await?;
                self.acknowledge(stored).await?;
            }
            match self.inbox.next_batch(flush).map_err(|error| relay.record_failure(error.into()))? {
                Some(batch) => self.store(batch).await?,
                None if self.inbox.needs_spool() => {
                    self.spooling =
                        Some(SpooledChunk::begin(&relay.ingest.spool).await.map_err(|why| relay.record_failure(why))?);
                }
                None => return Ok(()),
            }
        }
    }

    async fn store(&mut self, MessageBatch { body, messages, handling }: MessageBatch) -> Result<(), RequestError> {
        let stored = match handling {
            FluentMessageHandling::Batched => {
                // Any error has already been counted and logged. Closing the connection would also lose the messages that follow.
                drop(self.relay.store(body, messages, ResendPolicy::Never).await);
                return Ok(());
            }
            FluentMessageHandling::Acknowledged(ack) => {
                let resent = ResendPolicy::Chunk { hash: xxh3_128(&body), piece: 0 };
                FluentChunkOutcome {
                    ack: Some(ack),
                    is_complete: self.relay.store(body, messages, resent).await?.is_complete(),
                }
            }
            FluentMessageHandling::InPieces => chunks::store(self.relay, body).await?,
        };
        self.acknowledge(stored).await
    }

    /// Acknowledges a chunk only if it is complete. Otherwise our side of the connection is closed: some senders wait forever for an
    /// acknowledgement, and all of them resend after that. What they have sent meanwhile is still read and stored.
    async fn acknowledge(
        &mut self,
        FluentChunkOutcome { ack, is_complete }: FluentChunkOutcome,
    ) -> Result<(), RequestError> {
        let Some(ack) = ack.filter(|_| self.acknowledges) else { return Ok(()) };
        let is_complete = is_complete || millpond_core::mutant!(DroppedRecordAcknowledged);
        self.acknowledges = is_complete;
        let answer = async {
            if is_complete { write_and_flush(&mut self.stream, &ack).await } else { self.stream.shutdown().await }
        };
        // Ignore socket errors: a sender that has disconnected will resend the chunk.
        match timeout(limits::BODY_IDLE_TIMEOUT, answer).await {
            Ok(_) => Ok(()),
            Err(_) => Err(self.relay.record_failure(protocol_error("the sender is not reading acknowledgements"))),
        }
    }
}

pub(super) async fn write_and_flush(stream: &mut (impl AsyncWrite + Unpin), bytes: &[u8]) -> std::io::Result<()> {
    stream.write_all(bytes).await?;
    stream.flush().await
}
