//! The bytes of a response, in the pieces in which they arrived, so that decryption needs no contiguous copy.

use std::collections::VecDeque;

use bytes::{Buf, Bytes};

#[derive(Clone, Debug, Default)]
pub(crate) struct Body {
    pieces: VecDeque<Bytes>,
    len: usize,
}

impl Body {
    pub(crate) fn push(&mut self, piece: Bytes) {
        self.len += piece.len();
        self.pieces.push_back(piece);
    }

    pub(crate) fn len(&self) -> usize {
        self.len
    }

    /// Returns a copy of at most `count` bytes from the start.
    pub(crate) fn peek(&self, count: usize) -> Vec<u8> {
        self.pieces.iter().flat_map(|piece| piece.iter().copied()).take(count).collect()
    }

    /// Drops at most `count` bytes from the start.
    pub(crate) fn skip(&mut self, count: usize) {
        self.consume(count, |_| {});
    }

    /// Removes and returns at most `count` bytes from the start. Copies them only if they span several pieces.
    pub(crate) fn take(&mut self, count: usize) -> Bytes {
        if let Some(first) = self.pieces.front_mut().filter(|first| first.len() >= count) {
            self.len -= count;
            return first.split_to(count);
        }
        let mut joined = Vec::with_capacity(count.min(self.len));
        self.consume(count, |bytes| joined.extend_from_slice(bytes));
        joined.into()
    }

    fn consume(&mut self, mut count: usize, mut visit: impl FnMut(&[u8])) {
        while let Some(first) = self.pieces.front_mut() {
            let step = count.min(first.len());
            visit(&first[..step]);
            first.advance(step);
            (self.len, count) = (self.len - step, count - step);
            if !first.is_empty() {
                break;
            }
            self.pieces.pop_front();
        }
    }
}

impl From<Bytes> for Body {
    fn from(bytes: Bytes) -> Self {
        Self { len: bytes.len(), pieces: VecDeque::from([bytes]) }
    }
}
