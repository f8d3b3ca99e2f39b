//! A read-only file of which some parts are in memory. It lets the readers of segments and bundles work on downloaded bytes.

use std::io;
use std::ops::Range;

use bytes::Bytes;

use super::disk::DiskFile;

/// The error of a read whose bytes are not all in memory.
#[derive(Debug, thiserror::Error)]
#[error("bytes {} to {} were not downloaded", .0.start, .0.end)]
pub(crate) struct NotFetched(pub(crate) Range<u64>);

#[derive(Debug)]
pub(crate) struct SparseFile {
    len: u64,
    /// The parts with their positions, in ascending order.
    pieces: Vec<(u64, Bytes)>,
}

impl SparseFile {
    pub(crate) fn new(len: u64, pieces: Vec<(u64, Bytes)>) -> Self {
        Self { len, pieces }
    }
}

fn read_only<T>() -> io::Result<T> {
    Err(io::ErrorKind::PermissionDenied.into())
}

impl DiskFile for SparseFile {
    fn len(&self) -> io::Result<u64> {
        Ok(self.len)
    }

    fn read_at(&self, offset: u64, into: &mut [u8]) -> io::Result<()> {
        let end = offset.checked_add(into.len() as u64).filter(|end| *end <= self.len);
        let (end, mut done) = (end.ok_or(io::ErrorKind::UnexpectedEof)?, 0);
        for (start, piece) in &self.pieces {
            let rest = (offset + done as u64).checked_sub(*start).and_then(|skipped| piece.get(skipped as usize..));
            let rest = rest.unwrap_or_default();
            let len = rest.len().min(into.len() - done);
            into[done..done + len].copy_from_slice(&rest[..len]);
            done += len;
        }
        if done == into.len() {
            Ok(())
        } else {
            Err(io::Error::new(io::ErrorKind::WouldBlock, NotFetched(offset..end)))
        }
    }

    fn write_at(&self, _: u64, _: &[&[u8]]) -> io::Result<()> {
        read_only()
    }

    fn sync(&self) -> io::Result<()> {
        read_only()
    }

    fn set_len(&self, _: u64) -> io::Result<()> {
        read_only()
    }

    fn allocate(&self, _: u64) -> io::Result<()> {
        read_only()
    }

    fn reserve(&self, _: u64) -> io::Result<()> {
        read_only()
    }
}
