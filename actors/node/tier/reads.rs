//! Performs a scan's reads from the tier: from the cache if possible, and otherwise with as few concurrent requests as cover them.

use std::collections::BTreeMap;
use std::ops::Range;
use std::pin::pin;

use bytes::Bytes;
use futures_util::future::{join, try_join_all};
use millpond_core::id::ShardId;
use millpond_core::limits;
use millpond_core::query::QueryError;
use millpond_core::query::partial::TierReadCounts;
use millpond_core::query::scan::ShardScan;
use millpond_core::storage::tier::TierRead;
use millpond_core::time::to_rfc3339;
use tokio::time::{Instant, sleep, sleep_until};

use super::cache::{Key, key};
use super::{Tier, locked};
use crate::runtime::env::store::{StoreError, StoreErrorKind};

/// The recent results of the node's reads.
#[derive(Debug, Default)]
pub(super) struct ReadHealth {
    succeeded: Option<Instant>,
    /// The last failure that was not specific to an object.
    failed: Option<(Instant, StoreError)>,
}

/// Downloads for one scan, and counts what it downloads.
#[derive(Debug)]
pub struct TierReader {
    tier: Tier,
    shard: ShardId,
    pub counts: TierReadCounts,
    /// The bytes of blocks that the scan may still add to the cache.
    cacheable: u64,
}

/// One request, and the reads that it covers.
struct Download {
    range: Range<u64>,
    reads: Vec<TierRead>,
}

/// Joins the blocks that are close to each other in one object, and the parts of an index that are adjacent.
fn downloads(mut reads: Vec<TierRead>) -> Vec<Download> {
    reads.sort_by(|a, b| (&a.object, a.range.start).cmp(&(&b.object, b.range.start)));
    let gap = |read: &TierRead| if read.is_index { 0 } else { limits::TIER_GAP_BYTES_MAX };
    let are_close = |a: &TierRead, b: &TierRead| a.object == b.object && b.range.start <= a.range.end + gap(a);
    let join = |reads: &[TierRead]| {
        let end = reads.iter().map(|read| read.range.end).max().unwrap_or(0);
        Download { range: reads[0].range.start..end, reads: reads.to_vec() }
    };
    reads.chunk_by(are_close).map(join).collect()
}

/// Returns the result of a read from `bytes`, which begin at `start` in its object.
fn part(bytes: &Bytes, start: u64, read: &TierRead) -> Bytes {
    bytes.slice((read.range.start - start) as usize..(read.range.end - start) as usize)
}

impl TierReader {
    pub fn new(tier: &Tier, shard: ShardId) -> Self {
        Self {
            tier: tier.clone(),
            shard,
            counts: TierReadCounts::default(),
            cacheable: limits::TIER_CACHE_BYTES_PER_SCAN,
        }
    }

    /// Performs the reads that a scan waits for, if any.
    ///
    /// # Errors
    /// `QueryError::Damaged` if an object is missing or corrupt. `QueryError::Unavailable` for all other failures, including a wrong key.
    pub async fn supply(&mut self, scan: &mut ShardScan) -> Result<(), QueryError> {
        if !scan.needs_reads() {
            return Ok(());
        }
        let reads = scan.take_reads();
        let mut served: BTreeMap<Key, Vec<&TierRead>> = BTreeMap::new();
        let mut sources = Vec::new();
        for (read, source) in reads.iter().zip(self.tier.0.cache.sources(&reads)) {
            let others = served.entry(key(&source)).or_default();
            sources.extend(others.is_empty().then_some(source));
            others.push(read);
        }
        for (source, bytes) in self.read(sources).await.map_err(|error| self.query_error(scan, &error))? {
            for read in &served[&key(&source)] {
                let piece = part(&bytes, source.range.start, read);
                // A slice would keep the whole region in memory.
                scan.supply(read, if piece.len() < bytes.len() { Bytes::copy_from_slice(&piece) } else { piece });
            }
        }
        Ok(())
    }

    fn query_error(&self, scan: &ShardScan, error: &StoreError) -> QueryError {
        let (shard, range) = (self.shard, scan.pending_tier_range());
        if is_of_object(error) {
            locked(&self.tier.0.suspects).insert(shard);
            return QueryError::Damaged {
                shard,
                range,
                what: format!(
                    "{error}; check that the right store is mounted, or restore it with `millpond tier repair`"
                ),
            };
        }
        let times = range.map(|range| format!(" from {} to {}", to_rfc3339(range.earliest), to_rfc3339(range.latest)));
        QueryError::Unavailable {
            shard,
            why: format!("its records{} are in the tier, which cannot be read: {error}", times.unwrap_or_default()),
        }
    }

    async fn read(&mut self, reads: Vec<TierRead>) -> Result<Vec<(TierRead, Bytes)>, StoreError> {
        let shared = &self.tier.0;
        let epoch = shared.cache.epoch();
        let (mut results, missing) = shared.cache.get(reads).await;
        let cached: usize = results.iter().map(|(_, bytes)| bytes.len()).sum();
        shared.metrics.transferred("cached", cached);
        self.counts.cached_bytes += cached as u64;
        let downloads = downloads(missing);
        let fetched =
            downloads.iter().map(|download| self.tier.download(&download.reads[0].object, download.range.clone()));
        for (download, (bytes, requests)) in downloads.iter().zip(try_join_all(fetched).await?) {
            self.counts.add(&TierReadCounts { requests, bytes: bytes.len() as u64, cached_bytes: 0 });
            for read in &download.reads {
                let piece = part(&bytes, download.range.start, read);
                if read.is_index || self.cacheable > 0 {
                    self.cacheable = self.cacheable.saturating_sub(if read.is_index { 0 } else { read.bytes() });
                    shared.cache.insert(epoch, read, piece.clone());
                }
                results.push((read.clone(), piece));
            }
        }
        Ok(results)
    }

    /// Drops the shard's cached data after a scan found damage, so that the store is read again once it is repaired.
    pub fn forget_cached(&self) {
        if self.counts != TierReadCounts::default() {
            self.tier.0.cache.forget(self.shard);
        }
    }
}

/// Returns true if the store works, but the object is lost.
fn is_of_object(error: &StoreError) -> bool {
    matches!(error.kind(), StoreErrorKind::Missing | StoreErrorKind::Corrupt)
}

impl Tier {
    /// Downloads a range for a query. Also returns the number of requests that it took.
    async fn download(&self, object: &str, range: Range<u64>) -> Result<(Bytes, u64), StoreError> {
        let _permit = self.0.reads.acquire().await.expect("the semaphore is never closed");
        if let Some((_, error)) =
            locked(&self.0.health).failed.as_ref().filter(|(at, _)| at.elapsed() < limits::TIER_FAIL_FAST_FOR)
        {
            return Err(error.clone());
        }
        let mut requests = 1;
        let second = async {
            sleep(limits::TIER_HEDGE_AFTER).await;
            // If all permits are taken, the link is probably busy, and another request would make that worse.
            let Ok(_permit) = self.0.reads.try_acquire() else { return std::future::pending().await };
            requests += 1;
            self.get_range(object, range.clone()).await
        };
        let outcome = {
            let (first, second, silence) =
                (pin!(self.get_range(object, range.clone())), pin!(second), pin!(self.silence()));
            tokio::select! {
                biased;
                outcome = first => outcome,
                outcome = second => outcome,
                error = silence => Err(error),
            }
        };
        match &outcome {
            Err(error) if !is_of_object(error) => locked(&self.0.health).failed = Some((Instant::now(), error.clone())),
            Ok(_) | Err(_) => locked(&self.0.health).succeeded = Some(Instant::now()),
        }
        outcome.map(|bytes| (bytes, requests))
    }

    /// Completes once the store has stopped responding. The first read may wait longer than that for a listing of the key ring, and
    /// would begin it again if it were cancelled.
    async fn silence(&self) -> StoreError {
        let probes = Box::pin(self.unless_silent(limits::TIER_SILENCE_MAX, std::future::pending::<()>()));
        join(self.reads_stalled(), probes).await.0
    }

    /// Completes once no read has succeeded for a while. A fixed timeout would also fail the large reads of a slow link.
    async fn reads_stalled(&self) -> StoreError {
        let mut since = Instant::now();
        loop {
            sleep_until(since + limits::TIER_SILENCE_MAX).await;
            match locked(&self.0.health).succeeded {
                Some(succeeded) if succeeded > since => since = succeeded,
                Some(_) | None => return self.no_response(limits::TIER_SILENCE_MAX),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nearby_reads_of_one_object_share_a_request() {
        let read = |object: &str, range| TierRead { object: object.into(), range, is_index: false, region: None };
        let far = 30 + limits::TIER_GAP_BYTES_MAX + 1;
        let reads = vec![read("a", 20..30), read("b", 30..40), read("a", 0..10), read("a", far..far + 5)];
        let found: Vec<_> =
            downloads(reads).into_iter().map(|download| (download.range, download.reads.len())).collect();
        assert_eq!(found, [(0..30, 2), (far..far + 5, 1), (30..40, 1)]);
    }
}
