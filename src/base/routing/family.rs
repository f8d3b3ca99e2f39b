//! Routing in a cluster to which shards were added.
//!
//! Each added shard shares the load of one initial shard, and together they form a *family*: with 4 initial shards, shard 1 forms one
//! with shards 5, 9 and so on. A request is always [split](super::split) among the initial shards first, exactly as before any addition.
//! Each initial shard's records are then divided among its family.
//!
//! That second step depends on the family's size, which changes. So the initial shard decides once per idempotency key which size applies,
//! and remembers it with the key (`shard::Command::Claim`).

use xxhash_rust::xxh3::{xxh3_64, xxh3_128};

use super::{RequestPart, ShardRoutingStrategy, split, split_by_stream, stream_hash};
use crate::id::{IdempotencyKey, ShardId};

/// An initial shard and the added shards that share its load.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ShardFamily {
    /// The initial shard.
    pub first: ShardId,
    /// The number of initial shards in the cluster, which is the distance between the ids of two members.
    pub stride: u32,
    /// The number of members, at least 1.
    pub size: u32,
}

impl ShardFamily {
    /// Returns the family of `shard` in a cluster that has grown from `initial` to `total` shards. Panics if `initial` is zero.
    pub fn of(shard: ShardId, initial: u32, total: u32) -> Self {
        let first = shard.0 % initial;
        Self { first: ShardId(first), stride: initial, size: total.saturating_sub(first).div_ceil(initial).max(1) }
    }

    /// Returns the members in id order.
    pub fn members(self) -> impl Iterator<Item = ShardId> {
        (0..self.size).map(move |index| self.member(index))
    }

    fn member(self, index: u32) -> ShardId {
        ShardId(self.first.0 + index * self.stride)
    }

    /// Divides the parts that a request has for the initial shard among the family. Returns the new parts and their idempotency key.
    ///
    /// A family of one changes nothing. Otherwise the key covers the size, because a shard knows a part only by key and number: if two
    /// divisions shared a key, one's part would be acknowledged as a duplicate of the other's.
    pub fn divide(
        self,
        parts: Vec<RequestPart>,
        tenant: &str,
        key: IdempotencyKey,
        strategy: ShardRoutingStrategy,
        bytes_max: usize,
    ) -> (IdempotencyKey, Vec<RequestPart>) {
        if self.size == 1 {
            return (key, parts);
        }
        let key = IdempotencyKey(xxh3_128(&[&key.0.to_le_bytes()[..], b"family", &self.size.to_le_bytes()].concat()));
        let streams = parts.into_iter().flat_map(|part| part.streams).collect();
        let by_index = match strategy {
            ShardRoutingStrategy::Hash => {
                split_by_stream(streams, bytes_max, |labels| ShardId(jump_hash(stream_hash(tenant, labels), self.size)))
            }
            ShardRoutingStrategy::RoundRobin | ShardRoutingStrategy::Random => {
                split(streams, tenant, key, self.size, strategy, bytes_max)
            }
        };
        (key, by_index.into_iter().map(|part| RequestPart { shard: self.member(part.shard.0), ..part }).collect())
    }
}

/// Maps a hash to one of `buckets` by jump consistent hashing, in integer arithmetic. With more buckets, a hash keeps its bucket or moves
/// to a new one, so adding shards brings no new streams to a shard that is near its stream limit.
fn jump_hash(hash: u64, buckets: u32) -> u32 {
    // The high bits of the hash have already selected the family.
    let (mut state, mut bucket) = (xxh3_64(&hash.to_le_bytes()), 0);
    loop {
        state = state.wrapping_mul(2_862_933_555_777_941_757).wrapping_add(1);
        match u32::try_from(((u64::from(bucket) + 1) << 31) / ((state >> 33) + 1)) {
            Ok(next) if next < buckets => bucket = next,
            Ok(_) | Err(_) => return bucket,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::label::Labels;
    use crate::record::{Record, StreamRecords};

    const KEY: IdempotencyKey = IdempotencyKey(7);
    const PART_BYTES: usize = 2_000;

    /// Divides 900 streams of one record each among the family of shard 1 of 4. A record's timestamp is its stream's number.
    fn divided(size: u32, strategy: ShardRoutingStrategy) -> (IdempotencyKey, Vec<RequestPart>) {
        let stream = |at: i64| StreamRecords {
            labels: Labels::new([("app", at.to_string())]),
            records: vec![Record { timestamp: at, line: "x".into(), metadata: Vec::new() }],
        };
        let parts = vec![RequestPart { shard: ShardId(1), part: 0, streams: (0..900).map(stream).collect() }];
        ShardFamily { first: ShardId(1), stride: 4, size }.divide(parts, "fake", KEY, strategy, PART_BYTES)
    }

    /// Returns the shard of each record, in timestamp order.
    fn shards(parts: &[RequestPart]) -> Vec<u32> {
        let of_part = |part: &RequestPart| {
            part.streams.iter().map(|stream| (stream.records[0].timestamp, part.shard.0)).collect::<Vec<_>>()
        };
        let mut found: Vec<(i64, u32)> = parts.iter().flat_map(of_part).collect();
        found.sort_unstable();
        assert!(found.iter().map(|(timestamp, _)| *timestamp).eq(0..900), "every record is in one part");
        found.into_iter().map(|(_, shard)| shard).collect()
    }

    #[test]
    fn every_shard_is_in_exactly_one_family() {
        for (initial, total) in [(1, 1), (1, 5), (4, 4), (4, 6), (4, 8), (16, 1_024)] {
            let family = |shard| ShardFamily::of(ShardId(shard), initial, total);
            let mut all: Vec<u32> = (0..initial).flat_map(|first| family(first).members()).map(|id| id.0).collect();
            all.sort_unstable();
            assert!(all.into_iter().eq(0..total), "{initial} to {total}");
            assert!((0..total).all(|shard| family(shard).members().any(|member| member.0 == shard)));
        }
    }

    #[test]
    fn each_family_size_has_its_own_key_and_a_family_of_one_keeps_the_requests_key() {
        let keys: Vec<IdempotencyKey> = (1..=4).map(|size| divided(size, ShardRoutingStrategy::Hash).0).collect();
        assert_eq!((keys[0], keys.iter().collect::<BTreeSet<_>>().len()), (KEY, 4));
    }

    #[test]
    fn every_strategy_spreads_the_records_over_the_family() {
        for strategy in [ShardRoutingStrategy::Hash, ShardRoutingStrategy::RoundRobin, ShardRoutingStrategy::Random] {
            let shards = shards(&divided(3, strategy).1);
            assert_eq!(shards.into_iter().collect::<BTreeSet<_>>(), BTreeSet::from([1, 5, 9]), "{strategy:?}");
        }
    }

    #[test]
    fn a_stream_keeps_its_shard_or_moves_to_an_added_one() {
        let [two, three] = [2, 3].map(|size| shards(&divided(size, ShardRoutingStrategy::Hash).1));
        assert!(two.iter().zip(&three).all(|(before, after)| after == before || *after == 9));
        for member in [1, 5, 9] {
            assert!((240..360).contains(&three.iter().filter(|shard| **shard == member).count()));
        }
    }
}
