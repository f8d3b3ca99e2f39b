//! Buffers a Fluent chunk until it is complete, then stores it in pieces. A large chunk is spooled to disk, so it does not count against
//! the node's memory limits.
//!
//! A spool file is unlinked as soon as it is open, so a crash or a broken connection leaves nothing behind. It is never synced, because the
//! sender keeps the chunk until it is acknowledged. It is encrypted, because no pipeline has redacted its records yet.

use std::io::{self, Read};
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use millpond_core::limits;
use millpond_core::protocol::{FluentChunkReader, FluentMessageScanner};
use millpond_core::storage::disk::OpenMode;
use xxhash_rust::xxh3::{Xxh3, xxh3_128};

use super::relay::{IngestRelay, ResendPolicy};
use super::spool::{ChunkSpool, SpoolFile, spool_error};
use super::stream_buffer::StreamBuffer;
use crate::context::memory::MemoryReservation;
use crate::http::error::RequestError;

const DIRECTORY: &str = "spool";

/// A large Fluent forward chunk that is buffered in a temporary file while it arrives.
pub(super) struct SpooledChunk {
    file: Arc<SpoolFile>,
    /// The disk space reserved for the bytes written so far.
    space: MemoryReservation,
    outline: FluentMessageScanner,
    hash: Box<Xxh3>,
}

impl SpooledChunk {
    pub(super) async fn begin(spool: &ChunkSpool) -> Result<Self, RequestError> {
        let (disk, path) = (Arc::clone(&spool.env.disk), format!("{DIRECTORY}/{:016x}", spool.env.random.next_u64()));
        let create = move || {
            disk.create_dir(DIRECTORY)?;
            let file = disk.open(&path, OpenMode::CreateNew)?;
            disk.remove(&path)?;
            SpoolFile::new(file).map(Arc::new)
        };
        let file = spool.run(move || create().map_err(spool_error)).await?;
        Ok(Self {
            file,
            space: spool.space.empty_reservation(),
            outline: FluentMessageScanner::default(),
            hash: Box::default(),
        })
    }

    /// Moves the received bytes of the Fluent chunk from the connection's buffer to disk. Returns true if the chunk is complete.
    pub(super) async fn take_from(
        &mut self,
        relay: &IngestRelay,
        inbox: &mut StreamBuffer,
    ) -> Result<bool, RequestError> {
        let (length, offset) = (self.outline.feed(inbox.bytes())?, self.space.bytes());
        relay.ingest.context.state.disk().check_space().map_err(spool_error)?;
        if !self.space.grow(length as u64) {
            return Err(spool_error(format_args!("the spool is full ({} MiB)", limits::SPOOL_BYTES_MAX >> 20)));
        }
        let (bytes, file) = (inbox.take(length), Arc::clone(&self.file));
        self.hash.update(&bytes);
        relay.ingest.spool.run(move || file.write_at(offset, &bytes).map_err(spool_error)).await?;
        relay.ingest.metrics.spooled_bytes.inc_by(length as u64);
        Ok(self.outline.is_complete())
    }

    /// Ingests the records of the complete Fluent chunk, then frees its temporary file.
    pub(super) async fn store(self, relay: &IngestRelay) -> Result<FluentChunkOutcome, RequestError> {
        let Self { file, outline, hash, space: _space } = self;
        let source = move |range| -> Box<dyn Read + Send> { Box::new(FileRange { file: Arc::clone(&file), range }) };
        store_pieces(relay, hash.digest128(), move || Ok(FluentChunkReader::open(&outline, &source)?)).await
    }
}

struct FileRange {
    file: Arc<SpoolFile>,
    range: Range<u64>,
}

impl Read for FileRange {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        let length = usize::try_from(self.range.end - self.range.start).unwrap_or(usize::MAX).min(into.len());
        self.file.read_at(self.range.start, &mut into[..length])?;
        self.range.start += length as u64;
        Ok(length)
    }
}

/// The result of storing a Fluent message.
#[derive(Debug)]
pub(super) struct FluentChunkOutcome {
    /// The acknowledgement that the sender expects, if any.
    pub(super) ack: Option<Vec<u8>>,
    /// False if the sender should resend the message because records were dropped.
    pub(super) is_complete: bool,
}

/// Ingests the records of a Fluent chunk that is in memory.
pub(super) async fn store(relay: &IngestRelay, message: Bytes) -> Result<FluentChunkOutcome, RequestError> {
    let hash = xxh3_128(&message);
    let open = move || {
        let mut outline = FluentMessageScanner::default();
        outline.feed(&message)?;
        let source = |range: Range<u64>| -> Box<dyn Read + Send> {
            Box::new(io::Cursor::new(message.slice(range.start as usize..range.end as usize)))
        };
        Ok(FluentChunkReader::open(&outline, &source)?)
    };
    store_pieces(relay, hash, open).await
}

/// Stores a Fluent chunk as several smaller ingest requests (pieces). Each has its own idempotency key, so a resent chunk adds only the
/// missing pieces.
async fn store_pieces(
    relay: &IngestRelay,
    hash: u128,
    open: impl FnOnce() -> Result<FluentChunkReader, RequestError> + Send + 'static,
) -> Result<FluentChunkOutcome, RequestError> {
    let (spool, mut charge) = (&relay.ingest.spool, relay.ingest.admission.empty_reservation());
    let (mut chunk, mut is_complete) = (spool.run(open).await.map_err(|why| relay.record_failure(why))?, true);
    for piece in 0.. {
        let read =
            spool.run(move || Ok((chunk.next_piece()?, chunk))).await.map_err(|why| relay.record_failure(why))?;
        chunk = read.1;
        let Some((body, entries)) = read.0 else { break };
        charge.force_resize(body.len() as u64);
        let resent = if chunk.ack.is_some() { ResendPolicy::Chunk { hash, piece } } else { ResendPolicy::Never };
        is_complete &= relay.store(body, entries, resent).await?.is_complete();
    }
    Ok(FluentChunkOutcome { ack: chunk.ack, is_complete })
}
