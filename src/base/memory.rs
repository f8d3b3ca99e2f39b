//! Divides a node's `memory_bytes` into a limit for each use.
//!
//! This module only plans the limits. It does not track usage.

use crate::limits::{
    MEMORY_OF_HEADS, MEMORY_OF_KEYS, MEMORY_OF_QUERIES, MEMORY_OF_REQUESTS, REQUEST_MEMORY_BYTES_LEAST,
};

/// A node's memory limits, in bytes. The remainder is for the process itself: code, links, segment indexes and blocks that are being
/// written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MemoryPlan {
    /// Ingest requests in their received, decompressed and encoded forms, until a majority has stored them.
    pub requests: u64,
    /// Queries and their outgoing responses.
    pub queries: u64,
    /// Unsealed records.
    pub heads: u64,
    /// Idempotency keys.
    pub keys: u64,
}

impl MemoryPlan {
    /// Returns the plan for a node with `memory_bytes` of memory. Requests always get enough for the largest request, even if memory is
    /// scarce.
    pub fn of(memory_bytes: u64) -> Self {
        let requests = (memory_bytes / MEMORY_OF_REQUESTS).max(REQUEST_MEMORY_BYTES_LEAST);
        let rest = memory_bytes.saturating_sub(requests);
        let (queries, heads, keys) = (rest / MEMORY_OF_QUERIES, rest / MEMORY_OF_HEADS, rest / MEMORY_OF_KEYS);
        Self { requests, queries, heads, keys }
    }

    pub fn total(&self) -> u64 {
        self.requests + self.queries + self.heads + self.keys
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::limits::{MEMORY_BYTES, MEMORY_BYTES_MIN};

    const MIB: u64 = 1 << 20;

    #[test]
    fn the_default_memory_is_divided_among_its_uses() {
        let plan = MemoryPlan::of(MEMORY_BYTES);
        assert_eq!(plan, MemoryPlan { requests: 128 * MIB, queries: 128 * MIB, heads: 96 * MIB, keys: 64 * MIB });
    }

    #[test]
    fn every_plan_leaves_memory_for_the_process() {
        for memory in [MEMORY_BYTES_MIN, 200 * MIB, 256 * MIB, MEMORY_BYTES, 64 << 30, u64::MAX] {
            let plan = MemoryPlan::of(memory);
            assert!(plan.total() <= memory - memory / 16, "{memory}: {plan:?}");
            assert!(plan.requests >= REQUEST_MEMORY_BYTES_LEAST && plan.keys > 0);
        }
    }
}
