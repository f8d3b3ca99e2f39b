//! Claims, which keep retries safe while shards are added.
//!
//! An initial shard's records are divided among its family (`routing::ShardFamily`), and two attempts at one request must use the same
//! family size. The initial shard's Raft log decides it. Whichever it applies first for an idempotency key wins:
//!
//! - A batch with that key, from before the addition or from a node that has not learned of it. The records stay in this shard.
//! - A claim with a size. The records are divided among that many shards, under a derived key, and batches with the key itself are refused.
//!
//! A claim is remembered like a stored part, with [`CLAIM_FLAG`] and the size in place of the offset, so it expires and is snapshotted in
//! the same way.

use millpond_base::id::{IdempotencyKey, Offset};
use millpond_base::limits;

use super::keys::IdempotencyKeyEntry;
use super::{PARTIAL_FLAG, Shard, SubBatch, SubBatchOutcome, SubBatchResult};

/// A flag bit in the offset kept with an idempotency key. It marks a claim. Real offsets never reach this bit.
pub(super) const CLAIM_FLAG: u64 = 1 << 62;

impl Shard {
    pub(super) fn apply_claim(&mut self, claim: &SubBatch) -> SubBatchResult {
        self.unsealed_claims += 1;
        SubBatchResult { key: claim.key, part: claim.part, outcome: self.claim(claim) }
    }

    /// Ignores the body hash. A claim does not show that any record was stored, so only the shards that store them may report a conflict.
    fn claim(&mut self, claim: &SubBatch) -> SubBatchOutcome {
        let key = claim.key;
        if let Some(size) = self.claimed_size(key) {
            return SubBatchOutcome::Claimed { size };
        }
        if let Some(known) = self.keys.any_part(key) {
            return SubBatchOutcome::Known { first: Offset(known.first & !PARTIAL_FLAG) };
        }
        let Some(size) = claim.claimed_size() else { return SubBatchOutcome::Malformed };
        let first = CLAIM_FLAG | u64::from(size);
        self.keys.insert(&IdempotencyKeyEntry { key, body: 0, part: 0, first, time: self.time }, self.options.keys);
        SubBatchOutcome::Claimed { size }
    }

    /// Returns the family size that was claimed for a key, if any.
    pub(super) fn claimed_size(&self, key: IdempotencyKey) -> Option<u32> {
        let known = self.keys.get(key, 0).filter(|known| known.first & CLAIM_FLAG != 0)?;
        u32::try_from(known.first & !CLAIM_FLAG).ok()
    }

    /// Returns true if so many claims were applied since the last seal that another is due, to trim them from the Raft log.
    pub fn has_too_many_claims(&self) -> bool {
        self.unsealed_claims >= limits::CLAIMS_PER_SEAL_MAX
    }
}
