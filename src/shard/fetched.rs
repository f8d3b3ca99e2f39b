//! Verifies blocks that another replica sealed or compacted against this replica's own digest.

use bytes::Bytes;
use millpond_base::id::{Offset, ShardId};
use millpond_base::mutant;

use super::ShardError;
use super::seal::{RecordSetDigest, SealedBlock, check_span, join_summaries, verify_block};

/// Decodes the blocks of a segment and checks that they hold exactly the offsets `from` to `to`, with this digest. Blocking.
pub fn verify_fetched(
    shard: ShardId,
    (from, to): (Offset, Offset),
    digest: u128,
    blocks: Vec<Bytes>,
) -> Result<Vec<SealedBlock>, ShardError> {
    let (mut found, rows) = (RecordSetDigest::default(), to.0 - from.0 + 1);
    let blocks: Vec<_> =
        blocks.into_iter().map(|bytes| verify_block(shard, bytes, &mut found)).collect::<Result<_, _>>()?;
    if found.rows == rows && (found.sum == digest || mutant!(FetchedOnlyCounted)) {
        let span = blocks.iter().map(|block| block.summary).reduce(join_summaries);
        check_span(shard, span, (from, to))?;
        return Ok(blocks);
    }
    Err(ShardError::VerificationFailed { shard, rows, expected: digest, found_rows: found.rows, found: found.sum })
}
