//! Corrupts sealed blocks in transit from a leader to a follower, by flipping a bit or by substituting a valid block with wrong records.

use bytes::Bytes;
use millpond::block::l1::{Encoder, L1};
use millpond::block::rows::Projection;
use millpond::limits::FRAME_BYTES_MAX;
use millpond::link::{Header, Kind};
use millpond::storage::lossy::Draws;
use millpond::transfer::wire::Block;
use millpond_actors::env::Frame;

/// Corrupts `share` per thousand of the frames that carry a whole block. Returns `None` if the frame is unchanged.
pub fn spoiled(frame: &Frame, share: u64, draws: &mut Draws) -> Option<Frame> {
    let block = Block::decode(&frame.payload).ok()?;
    let header = Header::decode(&frame.header).ok().filter(|header| header.kind == Kind::Answer)?;
    if draws.below(1_000) >= share {
        return None;
    }
    let payload = if draws.below(3) == 0 {
        let mut rotten = frame.payload.to_vec();
        rotten[draws.below(frame.payload.len() as u64) as usize] ^= 1 << draws.below(8);
        rotten.into()
    } else {
        Block { bytes: forged(block.bytes, draws)?, ..block }.encode()
    };
    let length = u32::try_from(payload.len()).ok().filter(|_| payload.len() <= FRAME_BYTES_MAX)?;
    Some(Frame { header: Header { length, ..header }.encode(), payload })
}

/// Returns a valid block in which one record is missing or has a different line.
fn forged(block: Bytes, draws: &mut Draws) -> Option<Bytes> {
    let rows = L1::open(block).ok()?.rows(Projection::ALL).ok()?;
    let (wrong, is_missing) = (draws.below(rows.len() as u64) as usize, rows.len() > 1 && draws.below(2) == 0);
    let mut encoder = Encoder::new();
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
