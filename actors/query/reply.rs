//! A streamed query response. The first chunk is encoded up front, and the rest as the client reads it.

use bytes::Bytes;
use millpond::limits::ANSWER_PIECE_BYTES;
use millpond::query::written::Written;

use super::turns::{Held, counted};

/// A query response. Its data counts as query memory until it is dropped, and each chunk until it is sent.
#[derive(Debug)]
pub struct Reply {
    /// The first chunk, or the whole response if `rest` is `None`.
    pub first: Bytes,
    pub rest: Option<Rest>,
}

/// The part of a response that has not been encoded yet.
#[derive(Debug)]
pub struct Rest {
    written: Written,
    held: Held,
}

impl Reply {
    /// Encodes the first chunk.
    pub(super) fn new(written: Written, held: Held) -> Self {
        let mut rest = Rest { written, held };
        let first = rest.piece();
        Self { first, rest: (!rest.written.is_done()).then_some(rest) }
    }

    /// Returns the whole response.
    #[cfg(test)]
    pub fn whole(self) -> Bytes {
        let Some(rest) = self.rest else { return self.first };
        [&self.first[..], &rest.written.rest()].concat().into()
    }
}

impl Rest {
    fn piece(&mut self) -> Bytes {
        let piece = self.written.piece(ANSWER_PIECE_BYTES);
        self.held.set(self.written.bytes());
        counted(piece, self.held.cost())
    }

    /// Returns the next chunk, or `None` at the end of the response.
    pub fn next_piece(&mut self) -> Option<Bytes> {
        (!self.written.is_done()).then(|| self.piece())
    }

    /// Returns true if any query is waiting for memory.
    pub fn is_in_demand(&self) -> bool {
        self.held.cost().are_others_short()
    }
}
