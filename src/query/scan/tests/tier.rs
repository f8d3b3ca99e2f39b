//! Tests scans of tiered data against scans of the same local segments.

use std::collections::BTreeMap;

use bytes::Bytes;
use millpond_base::entry::TierEntry;
use millpond_block::l1::SealedBlockReader;
use millpond_block::{bloom, long_ids};
use millpond_storage::bundle::{Bundle, BundleWriter};
use millpond_storage::disk::Disk;
use millpond_storage::index_cache::IndexCache;
use millpond_storage::segment_list::SegmentOpener;
use millpond_storage::tier::{self, TierRead, TieredBundle};

use super::restricted::{normalized, queries};
use super::*;

const SHARD: ShardId = ShardId(0);

/// An object store in memory.
#[derive(Default)]
struct Objects(BTreeMap<Arc<str>, Bytes>);

impl Objects {
    fn upload(&mut self, segments: &[ListEntry], cache_bytes: u64) -> ListEntry {
        let (disk, segments): (_, Vec<_>) = (LossyDisk::new(3), segments.iter().map(open).collect());
        disk.create_dir("shards/0").unwrap();
        let mut writer = BundleWriter::new(SHARD, segments.iter().map(|segment| *segment.meta()).collect());
        let blocks = |segment: &Segment| {
            (0..segment.blocks().len()).map(|block| segment.read(block).unwrap()).collect::<Vec<_>>()
        };
        for (number, segment) in segments.iter().enumerate() {
            let mut keys = Vec::new();
            for block in blocks(segment) {
                long_ids::append_block_keys(&SealedBlockReader::open(block).unwrap(), &mut keys).unwrap();
            }
            writer.add(&disk, number, segment.streams(), &keys).unwrap();
        }
        let entry = TierEntry { bundle: writer.finish(&disk).unwrap(), term: Term(1), nonce: 7 };
        let (tiered, mut lengths) = (TieredBundle { shard: SHARD, entry }, Vec::new());
        for segment in &segments {
            let mut object = segment.read_all(segment.meta().hash).unwrap();
            let filters: Vec<Bytes> = blocks(segment).iter().map(bloom::filters_of).collect();
            lengths.push(tier::append_filters(&mut object, segment, &filters));
            self.0.insert(tiered.segment_object(segment.meta()), object.into());
        }
        let file = Bundle::open(&disk, SHARD, &entry.bundle).unwrap().read(0, entry.bundle.file_bytes, "test").unwrap();
        let index = Bytes::from([file, tier::encode_lengths(&lengths)].concat());
        self.0.extend(
            tiered.index_parts().map(|(name, part)| (name, index.slice(part.start as usize..part.end as usize))),
        );
        ListEntry::Bundle(
            SegmentOpener { disk: Arc::new(disk), shard: SHARD, cache: IndexCache::new(cache_bytes) }.tiered(entry),
        )
    }

    /// Runs a scan, and returns its result and its reads.
    fn scan(&self, request: &ShardRequest, view: &ShardView) -> Result<(PartialResult, Vec<TierRead>), QueryError> {
        let (mut scan, mut all) = (ShardScan::new(request, view)?, Vec::new());
        while scan.step()? {
            for read in scan.take_reads() {
                scan.supply(&read, self.0[&read.object].slice(read.range.start as usize..read.range.end as usize));
                all.push(read);
            }
        }
        Ok((scan.finish(), all))
    }
}

fn with_tier(view: &ShardView, tier: impl IntoIterator<Item = ListEntry>) -> ShardView {
    ShardView { segments: view.segments.after_tier(&tier.into_iter().collect()), ..view.clone() }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    #[test]
    fn tiered_data_gives_the_same_results_even_if_the_replica_cut_its_segments_differently(
        batches in prop::collection::vec(prop::collection::vec(sent("[ab ]{0,6}"), 1..8), 1..12),
        other_seals in prop::collection::vec(any::<bool>(), 12),
        (tiered, limit) in (1_usize..6, 1_u64..30),
        cache_bytes in prop::sample::select(vec![0, 1 << 20]),
    ) {
        let recut = |(batch, seal): (&Vec<TestRecord>, &bool)| batch.iter().map(|sent| TestRecord { seal: *seal, ..sent.clone() }).collect();
        let (replica, leader) = (world(0, &batches), world(0, &batches.iter().zip(&other_seals).map(recut).collect::<Vec<_>>()));
        let mut objects = Objects::default();
        let old = &leader.view.segments[..tiered.min(leader.view.segments.len())];
        let view = with_tier(&replica.view, old.chunks(2).map(|segments| objects.upload(segments, cache_bytes)));
        for query in queries(limit) {
            let local = run_query_with(query.clone(), |request| run_scan(request, &replica.view));
            let found = run_query_with(query.clone(), |request| objects.scan(request, &view).unwrap().0);
            prop_assert_eq!(normalized(found), normalized(local), "{:?}", query);
        }
    }
}

fn trace_id(number: usize) -> String {
    format!("{:032x}", xxhash_rust::xxh3::xxh3_128(&number.to_le_bytes()))
}

/// Returns 30 tiered segments with one trace ID each, and a request for a search string.
fn traces(text: &str, limit: u64) -> (Objects, ShardView, ShardRequest) {
    let batch = |number: usize| {
        let line = format!("trace {} done", trace_id(number));
        vec![TestRecord { shard: 0, stream: 0, timestamp: number as i64, line, level: None, seal: true }]
    };
    let (local, mut objects) = (world(0, &(0..30).map(batch).collect::<Vec<_>>()), Objects::default());
    let view = with_tier(&local.view, local.view.segments.chunks(10).map(|segments| objects.upload(segments, 1 << 20)));
    let parameters = RangeParameters { start: 0, end: 100, limit: Some(limit), ..Default::default() };
    let query = Query::range(&format!("{{app=`a`}} |= `{text}`"), parameters).unwrap();
    (objects, view, query.requests(Some("t")).remove(0))
}

#[test]
fn a_search_for_a_trace_id_reads_one_segment() {
    let (objects, view, request) = traces(&trace_id(17), 100);
    let (found, reads) = objects.scan(&request, &view).unwrap();
    assert!(matches!(found.found, PartialData::Records(found) if found.records.len() == 1));
    let segments: Vec<_> = reads.iter().filter(|read| read.object.ends_with(".blocks")).collect();
    assert_eq!(segments.iter().map(|read| read.is_index).collect::<Vec<_>>(), [true, true, false]);
    assert!(segments.iter().all(|read| read.object.ends_with("17.blocks")), "{segments:?}");
}

#[test]
fn a_search_for_a_trace_id_reads_three_pages_of_a_large_index() {
    let record = |number: usize| {
        let line = (0..20).map(|at| trace_id(20 * number + at)).collect::<Vec<_>>().join(" ");
        TestRecord { shard: 0, stream: 0, timestamp: 1, line, level: None, seal: true }
    };
    let batches: Vec<Vec<_>> = (0..4).map(|batch| (500 * batch..500 * (batch + 1)).map(record).collect()).collect();
    let (local, mut objects) = (world(0, &batches), Objects::default());
    let view = with_tier(&local.view, [objects.upload(&local.view.segments, 1 << 20)]);
    let parameters = RangeParameters { start: 0, end: 100, ..Default::default() };
    let query = Query::range(&format!("{{app=`a`}} |= `{}`", trace_id(17)), parameters).unwrap();
    let (found, reads) = objects.scan(&query.requests(Some("t"))[0], &view).unwrap();
    assert!(matches!(found.found, PartialData::Records(found) if found.records.len() == 1));
    let pages: Vec<_> = reads.iter().filter(|read| read.object.ends_with("index-0")).collect();
    let read: u64 = pages.iter().map(|page| page.bytes()).sum();
    assert!(pages.len() <= 3 && read < objects.0[&pages[0].object].len() as u64 / 3, "{pages:?}");
}

#[test]
fn a_query_with_a_limit_does_not_download_older_days() {
    let (objects, view, request) = traces("done", 1);
    let blocks = objects.scan(&request, &view).unwrap().1.into_iter().filter(|read| !read.is_index).count();
    assert_eq!(blocks, 2);
}

#[test]
fn no_flipped_bit_in_an_object_changes_a_result() {
    let (mut objects, _, request) = traces("done", 100);
    let expected = objects.scan(&request, &traces("done", 100).1).unwrap().0.found;
    let names: Vec<Arc<str>> = objects.0.keys().take(11).step_by(10).cloned().collect();
    let mut failures = 0;
    for name in names {
        let intact = objects.0[&name].clone();
        for at in (0..intact.len()).step_by(41) {
            let mut damaged = intact.to_vec();
            damaged[at] ^= 4;
            objects.0.insert(Arc::clone(&name), damaged.into());
            match objects.scan(&request, &traces("done", 100).1) {
                Ok((found, _)) => assert_eq!(found.found, expected),
                Err(QueryError::Damaged { .. }) => failures += 1,
                Err(error) => panic!("{error}"),
            }
        }
        objects.0.insert(name, intact);
    }
    assert!(failures > 10, "only {failures} flips were detected");
}
