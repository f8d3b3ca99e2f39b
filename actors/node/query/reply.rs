//! A streamed query response. The first chunk is encoded up front, and the rest as the client reads it.

use bytes::Bytes;
use millpond_core::limits::RESPONSE_CHUNK_BYTES;
use millpond_core::query::search::page::PageSummary;
use millpond_core::query::writer::ResponseWriter;

use super::time_slices::{QueryMemory, track_buffer};

/// A query response. Its data counts as query memory until it is dropped, and each chunk until it is sent.
#[derive(Debug)]
pub struct QueryReply {
    /// The first chunk, or the whole response if `rest` is `None`.
    pub first: Bytes,
    pub rest: Option<UnencodedQueryReply>,
    /// Present if the response is a page of records.
    pub page: Option<PageSummary>,
}

/// The part of a response that has not been encoded yet.
#[derive(Debug)]
pub struct UnencodedQueryReply {
    written: ResponseWriter,
    held: QueryMemory,
}

impl QueryReply {
    /// Encodes the first chunk.
    pub(super) fn new(written: ResponseWriter, held: QueryMemory) -> Self {
        let mut rest = UnencodedQueryReply { written, held };
        let first = rest.encode_chunk();
        Self { first, rest: (!rest.written.is_done()).then_some(rest), page: None }
    }

    /// Returns the whole response.
    #[cfg(test)]
    pub fn whole(self) -> Bytes {
        let Some(rest) = self.rest else { return self.first };
        [&self.first[..], &rest.written.finish()].concat().into()
    }
}

impl UnencodedQueryReply {
    fn encode_chunk(&mut self) -> Bytes {
        let piece = self.written.next_chunk(RESPONSE_CHUNK_BYTES);
        self.held.resize(self.written.bytes());
        track_buffer(piece, self.held.handle())
    }

    /// Returns the next chunk, or `None` at the end of the response.
    pub fn next_chunk(&mut self) -> Option<Bytes> {
        (!self.written.is_done()).then(|| self.encode_chunk())
    }

    /// Returns true if any query is waiting for memory.
    pub fn has_memory_pressure(&self) -> bool {
        self.held.handle().has_memory_waiters()
    }
}
