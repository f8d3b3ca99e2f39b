//! The compression codecs of a record batch.

use bytes::Bytes;
use flate2::bufread::MultiGzDecoder;
use millpond_base::limits::REQUEST_DECOMPRESSED_BYTES_MAX;

use crate::protocol::decompress::{TOO_LARGE, damaged, read_bounded, snappy, zstd};
use crate::protocol::{MemoryReservationCallback, ProtocolError};

/// Starts the framing of Java's snappy library. Two 32-bit version numbers follow, and then blocks that each start with their length.
const XERIAL_MAGIC: &[u8] = b"\x82SNAPPY\0";
const XERIAL_HEADER_BYTES: usize = 16;
/// The sixth byte of an LZ4 frame has its block size in these bits.
const LZ4_BLOCK_SIZE_BITS: u8 = 0x70;

/// A codec, numbered as in the attributes of a batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Compression {
    None = 0,
    Gzip = 1,
    Snappy = 2,
    Lz4 = 3,
    Zstd = 4,
}

impl Compression {
    pub const ALL: [Self; 5] = [Self::None, Self::Gzip, Self::Snappy, Self::Lz4, Self::Zstd];

    pub(super) fn decompress(
        self,
        body: Bytes,
        reserve: MemoryReservationCallback<'_>,
    ) -> Result<Bytes, ProtocolError> {
        match self {
            Self::None => Ok(body),
            Self::Gzip => read_bounded(MultiGzDecoder::new(&*body), "gzip", reserve),
            Self::Snappy if body.starts_with(XERIAL_MAGIC) => xerial(&body, reserve),
            Self::Snappy => snappy(&body, reserve),
            Self::Lz4 => lz4(&body, reserve),
            Self::Zstd => zstd(&body, reserve),
        }
    }
}

fn lz4(body: &[u8], reserve: MemoryReservationCallback<'_>) -> Result<Bytes, ProtocolError> {
    // The decoder allocates up to three buffers of the block size that the frame declares: 64 KiB to 4 MiB.
    let size = body.get(5).map_or(0, |byte| (byte & LZ4_BLOCK_SIZE_BITS) >> 4);
    if !body.starts_with(&[0x04, 0x22, 0x4d, 0x18]) {
        return Err(damaged("lz4", "expected an LZ4 frame"));
    }
    if !reserve(3 << (8 + 2 * size)) {
        return Err(ProtocolError::OutOfMemory);
    }
    read_bounded(lz4_flex::frame::FrameDecoder::new(body), "lz4", reserve)
}

fn xerial(body: &[u8], reserve: MemoryReservationCallback<'_>) -> Result<Bytes, ProtocolError> {
    let truncated = || damaged("snappy", "a block is truncated");
    let (mut rest, mut output) = (body.get(XERIAL_HEADER_BYTES..).ok_or_else(truncated)?, Vec::new());
    while !rest.is_empty() {
        let (length, after) = rest.split_first_chunk().ok_or_else(truncated)?;
        let block;
        (block, rest) = after.split_at_checked(u32::from_be_bytes(*length) as usize).ok_or_else(truncated)?;
        let block = snappy(block, reserve)?;
        if output.len() + block.len() > REQUEST_DECOMPRESSED_BYTES_MAX {
            return Err(TOO_LARGE);
        }
        output.extend_from_slice(&block);
    }
    Ok(output.into())
}
