//! Tests of the frame cache's bounds, admission and eviction.

use std::ops::Range;

use millpond_base::entry::SegmentMeta;
use millpond_base::id::{Offset, ShardId};
use millpond_base::record::RecordsSummary;
use millpond_storage::lossy::LossyDisk;
use millpond_storage::segment::SegmentWriter;
use proptest::prelude::*;

use super::*;

const CAPACITY: usize = 1 << 20;

fn key(number: u64) -> FrameKey {
    FrameKey { file: number / 100, block: (number / 10) << 32, at: number % 10 }
}

/// Returns a frame whose content identifies it.
fn frame(number: u64, len: usize) -> Bytes {
    number.to_le_bytes().into_iter().cycle().take(len).collect()
}

/// A cache that is read by one query after another, with frames of one size.
struct Scans {
    cache: FrameCache,
    frame_len: usize,
    queries: u64,
    /// The number of frames that the cache can hold.
    fits: u64,
}

impl Scans {
    fn new(frame_len: usize) -> Self {
        let cache = FrameCache::new(CAPACITY);
        let fits = (cache.frame_bytes_max / cost(&frame(0, frame_len))).min(cache.buckets.len() - 1) as u64;
        Self { cache, frame_len, queries: 0, fits }
    }

    /// Runs a query that reads these frames, and returns its hits.
    fn run(&mut self, numbers: impl IntoIterator<Item = u64>) -> u64 {
        self.queries += 1;
        let mut hits = 0;
        for number in numbers {
            match self.cache.get(&key(number)) {
                Some(_) => hits += 1,
                None => self.cache.offer(&key(number), &frame(number, self.frame_len), QueryId(self.queries)),
            }
        }
        hits
    }

    fn cached(&self, numbers: Range<u64>) -> usize {
        numbers.filter(|number| self.cache.find(&key(*number)).is_some()).count()
    }
}

/// Frames that exhaust the slots first, and frames that exhaust the bytes first.
const FRAME_LENS: [usize; 2] = [100, 10_000];

#[test]
fn a_scan_that_fits_hits_every_frame_on_its_second_run() {
    for mut scans in FRAME_LENS.map(Scans::new) {
        let fits = scans.fits;
        assert_eq!([scans.run(0..fits), scans.run(0..fits)], [0, fits]);
    }
}

#[test]
fn a_repeated_scan_above_the_capacity_keeps_hitting_the_part_that_fits() {
    for mut scans in FRAME_LENS.map(Scans::new) {
        let (fits, frames) = (scans.fits, scans.fits * 3 / 2);
        assert_eq!([(); 4].map(|()| scans.run(0..frames)), [0, fits, fits, fits]);
    }
}

#[test]
fn a_repeated_scan_above_the_capacity_gets_many_hits_in_a_changing_order() {
    let mut scans = Scans::new(10_000);
    let (fits, per_shard) = (scans.fits, scans.fits * 3 / 2 / 4);
    let orders = [[0, 1, 2, 3], [1, 0, 3, 2], [3, 2, 1, 0], [2, 0, 3, 1], [0, 3, 1, 2]];
    let hits = orders.map(|shards| scans.run(shards.into_iter().flat_map(|at| at * per_shard..(at + 1) * per_shard)));
    assert!(hits[1..].iter().all(|hits| *hits >= fits / 3), "{hits:?} of {fits}");
}

#[test]
fn a_large_scan_that_runs_once_evicts_nothing_even_if_it_reads_each_frame_twice() {
    for mut scans in FRAME_LENS.map(Scans::new) {
        let dashboard = scans.fits / 2;
        scans.run(0..dashboard);
        scans.run((10_000..10_000 + 20 * scans.fits).flat_map(|number| [number, number]));
        assert_eq!(scans.run(0..dashboard), dashboard);
    }
}

#[test]
fn a_repeated_large_scan_does_not_evict_frames_that_are_used_between_its_runs() {
    let mut scans = Scans::new(10_000);
    let dashboard = scans.fits / 2;
    scans.run(0..dashboard);
    for _ in 0..4 {
        scans.run(10_000..10_000 + 2 * scans.fits);
        assert_eq!(scans.run(0..dashboard), dashboard);
    }
}

#[test]
fn frames_that_are_no_longer_read_give_way_to_a_new_working_set() {
    for mut scans in FRAME_LENS.map(Scans::new) {
        let fits = scans.fits;
        for _ in 0..10 {
            scans.run(0..fits);
        }
        let hits = [(); 6].map(|()| scans.run(10_000..10_000 + fits * 3 / 2));
        assert!(hits[2] >= fits / 3 && hits[5] >= fits * 4 / 5, "{hits:?} of {fits}");
        assert!(scans.cached(0..fits) as u64 <= fits / 5);
    }
}

#[test]
fn an_evicted_frame_is_released() {
    let mut scans = Scans::new(10_000);
    let first = frame(0, 10_000);
    scans.cache.offer(&key(0), &first, QueryId(0));
    assert!(!first.is_unique());
    for _ in 0..2 {
        scans.run(1..=scans.fits);
    }
    assert!(first.is_unique());
}

#[test]
fn a_frame_above_the_capacity_is_not_admitted_and_evicts_nothing() {
    let mut scans = Scans::new(100);
    scans.run(0..10);
    for query in 0..3 {
        scans.cache.offer(&key(99), &frame(99, CAPACITY), QueryId(query));
    }
    assert_eq!((scans.cached(0..10), scans.cached(99..100)), (10, 0));
}

#[test]
fn the_cost_of_a_frame_includes_the_rounding_of_its_allocation() {
    let allocated = [1, 100, 4_096, 4_097, 1 << 20].map(|len| cost(&frame(0, len)) - SHARED_BUFFER_BYTES);
    assert_eq!(allocated, [16, 112, 4_096, 5_120, 1 << 20]);
}

#[test]
fn another_encoding_of_a_segment_has_other_keys_even_if_the_snapshot_is_outdated() {
    let open = |block: &[u8], hash: Option<u128>| {
        let (disk, shard) = (LossyDisk::new(1), ShardId(0));
        let mut writer = SegmentWriter::create(&disk, shard, Offset(0)).unwrap();
        let summary = RecordsSummary {
            first_offset: 0,
            last_offset: 0,
            rows: 1,
            min_timestamp: 0,
            max_timestamp: 0,
            raw_bytes: 1,
        };
        writer.push(block, summary, &[]).unwrap();
        let meta = writer.finish(7).unwrap();
        Segment::open(&disk, shard, &SegmentMeta { hash: hash.unwrap_or(meta.hash), ..meta }).unwrap()
    };
    let ours = open(b"ours", None);
    let key = FrameKey::new(&ours, 0, 0);
    assert_eq!(FrameKey::new(&open(b"ours", None), 0, 0), key);
    assert_ne!(FrameKey::new(&ours, 0, 1), key);
    for hash in [None, Some(ours.meta().hash)] {
        assert_ne!(FrameKey::new(&open(b"peer", hash), 0, 0), key);
    }
}

/// Returns the cached slots from oldest to newest, and checks the links between them.
fn by_recency(cache: &FrameCache) -> Vec<&Slot> {
    let (mut slots, mut at) = (Vec::new(), SENTINEL);
    loop {
        let newer = cache.slot(at).newer;
        assert_eq!(cache.slot(newer).older, at);
        if newer == SENTINEL {
            return slots;
        }
        assert_eq!(cache.find(&cache.slot(newer).key), Some(newer));
        slots.push(cache.slot(newer));
        at = newer;
    }
}

proptest! {
    #[test]
    fn any_accesses_stay_within_the_capacity_and_return_the_offered_bytes(
        capacity in prop_oneof![0_usize..10_000, 0_usize..100_000],
        longest in prop_oneof![Just(200_u64), Just(20_000)],
        accesses in prop::collection::vec((0_u64..80, 0_u64..4, any::<bool>()), 0..400),
    ) {
        let mut cache = FrameCache::new(capacity);
        let frames: Vec<Bytes> = (0..80).map(|number| frame(number, (number * 7_919 % longest) as usize)).collect();
        for (number, query, offers) in accesses {
            let frame = &frames[number as usize];
            if offers {
                cache.offer(&key(number), frame, QueryId(query));
            } else if let Some(found) = cache.get(&key(number)) {
                prop_assert_eq!(&found, frame);
            }
            let slots = by_recency(&cache);
            prop_assert!(cache.bytes() <= capacity && slots.is_sorted_by(|a, b| a.used < b.used));
            prop_assert_eq!(slots.iter().map(|slot| cost(&slot.frame)).sum::<usize>(), cache.frame_bytes);
            prop_assert_eq!((0..80).filter(|number| cache.find(&key(*number)).is_some()).count(), slots.len());
            prop_assert!(cache.slots.len() <= cache.buckets.len().max(1));
        }
    }
}
