//! Corrupts sealed blocks in transit from a leader to a follower, by flipping a bit or by substituting a valid block with wrong records.

use bytes::Bytes;
use millpond_actors::runtime::env::PeerFrame;
use millpond_core::block::l1::{BlockEncoder, SealedBlockReader};
use millpond_core::block::rows::ColumnProjection;
use millpond_core::limits::FRAME_BYTES_MAX;
use millpond_core::link::{FrameHeader, FrameKind};
use millpond_core::random::SeededRng;
use millpond_core::transfer::wire::SegmentBlockResponse;

/// Corrupts a network frame that carries a segment block, with a probability of `share` in 1,000. Returns `None` if the frame is unchanged.
pub fn maybe_corrupt(frame: &PeerFrame, share: u64, rng: &mut SeededRng) -> Option<PeerFrame> {
    let block = SegmentBlockResponse::decode(&frame.payload).ok()?;
    let header = FrameHeader::decode(&frame.header).ok().filter(|header| header.kind == FrameKind::Answer)?;
    if rng.below(1_000) >= share {
        return None;
    }
    let payload = if rng.below(3) == 0 {
        let mut corrupted = frame.payload.to_vec();
        corrupted[rng.below(frame.payload.len() as u64) as usize] ^= 1 << rng.below(8);
        corrupted.into()
    } else {
        SegmentBlockResponse { bytes: forge_block(block.bytes, rng)?, ..block }.encode()
    };
    let length = u32::try_from(payload.len()).ok().filter(|_| payload.len() <= FRAME_BYTES_MAX)?;
    Some(PeerFrame { header: FrameHeader { length, ..header }.encode(), payload })
}

/// Returns a valid block in which one record is missing or has a different line.
fn forge_block(block: Bytes, rng: &mut SeededRng) -> Option<Bytes> {
    let rows = SealedBlockReader::open(block).ok()?.rows(ColumnProjection::ALL).ok()?;
    let (wrong, is_missing) = (rng.below(rows.len() as u64) as usize, rows.len() > 1 && rng.below(2) == 0);
    let mut encoder = BlockEncoder::new(millpond_core::block::BlockFormat::NEWEST);
    for row in (0..rows.len()).filter(|row| !is_missing || *row != wrong) {
        let (stream, line) = (
            &rows.streams()[rows.stream_indexes()[row] as usize],
            if row == wrong { "forged" } else { rows.line(row) },
        );
        let metadata = rows.metadata_bytes(row);
        encoder.push(stream, rows.offset(row), rows.timestamp(row), line.as_bytes(), metadata);
    }
    Some(encoder.finish())
}
