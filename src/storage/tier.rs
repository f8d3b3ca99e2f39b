//! The objects of a bundle in the tier, and the ranges of them that a reader needs. This module does no I/O.
//!
//! The objects of one upload share the directory `<cluster>/<shard>/<from>-<to>-<term>-<nonce>/`, and are never changed. All numbers are
//! little-endian.
//!
//! ```text
//! <from>-<to>.blocks   the segment's file, byte for byte; then for each block a u32 length and a copy of its Bloom filters
//! index-<n>            the bundle's file; then for each segment the u32 length of its index and footer, and the u32 length of its
//!                      filters; then the xxh3-64 of these lengths. Split into objects of 16 MiB, numbered from 0
//! ```
//!
//! One request thus gets a segment's index and all its filters, and another gets the blocks that they do not rule out.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use millpond_base::entry::{BundleMeta, SegmentMeta, TierEntry, segment_offsets};
use millpond_base::id::{ShardId, Term};
use millpond_base::limits::{TIER_INDEX_PAGE_BYTES, TIER_INDEX_PART_BYTES, TIER_INDEX_REGION_BYTES};
use millpond_base::mutant;
use xxhash_rust::xxh3::{xxh3_64, xxh3_128};

use super::bundle::Bundle;
use super::disk::DiskFile;
use super::segment::{Segment, SegmentError, failed, field};
use super::sparse::{NotFetched, SparseFile};

/// A range of an object that a reader needs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TierRead {
    /// The object's name within the cluster's directory.
    pub object: Arc<str>,
    pub range: Range<u64>,
    /// False for a block. Indexes are needed by more queries, so they stay longer in the cache.
    pub is_index: bool,
    /// For a page of an index, the range around it that is worth one download once lookups keep returning to it.
    pub region: Option<Range<u64>>,
}

impl TierRead {
    pub fn bytes(&self) -> u64 {
        self.range.end - self.range.start
    }

    fn key(&self) -> (Arc<str>, u64) {
        (Arc::clone(&self.object), self.range.start)
    }
}

/// The results of reads that a scan has not used yet.
#[derive(Debug, Default)]
pub struct Fetched {
    pieces: BTreeMap<(Arc<str>, u64), Bytes>,
    /// The total size of the blocks, and of the indexes.
    bytes: [u64; 2],
}

impl Fetched {
    /// Adds the result of a read.
    ///
    /// # Panics
    /// Panics if it has another length.
    pub fn insert(&mut self, read: &TierRead, bytes: Bytes) {
        assert_eq!(bytes.len() as u64, read.bytes(), "a read of {} returned another length", read.object);
        self.take(read);
        self.bytes[usize::from(read.is_index)] += read.bytes();
        self.pieces.insert(read.key(), bytes);
    }

    pub fn get(&self, read: &TierRead) -> Option<&Bytes> {
        self.pieces.get(&read.key())
    }

    /// Returns the pieces of an object with their positions, in ascending order.
    fn pieces_of(&self, object: &Arc<str>) -> impl Iterator<Item = (u64, &Bytes)> {
        self.pieces.range((Arc::clone(object), 0)..=(Arc::clone(object), u64::MAX)).map(|((_, at), piece)| (*at, piece))
    }

    pub fn take(&mut self, read: &TierRead) -> Option<Bytes> {
        self.pieces.remove(&read.key()).inspect(|piece| self.bytes[usize::from(read.is_index)] -= piece.len() as u64)
    }

    /// Returns the total size of the blocks, and of the indexes.
    pub fn bytes(&self) -> [u64; 2] {
        self.bytes
    }
}

/// The lengths of what follows the blocks in a segment's object.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TailLengths {
    index: u32,
    filters: u32,
}

/// Turns a segment's file into its object. `filters` has the Bloom filters of each block.
pub fn append_filters(file: &mut Vec<u8>, segment: &Segment, filters: &[Bytes]) -> TailLengths {
    let length = |bytes: usize| u32::try_from(bytes).expect("a segment is much smaller than 4 GiB");
    let (end, blocks_end) = (file.len(), segment.blocks().last().map_or(0, |block| block.range().end));
    for filter in filters {
        file.extend_from_slice(&length(filter.len()).to_le_bytes());
        file.extend_from_slice(filter);
    }
    TailLengths { index: length(end - blocks_end as usize), filters: length(file.len() - end) }
}

/// Splits what [`append_filters`] appended. Stops at a malformed length, because a block without its filters is simply read.
pub fn split_filters(mut stored: Bytes) -> impl Iterator<Item = Bytes> {
    std::iter::from_fn(move || {
        let end = 4 + u32::from_le_bytes(*stored.first_chunk()?) as usize;
        (end <= stored.len()).then(|| stored.split_to(end).slice(4..))
    })
}

/// Encodes what follows the bundle's file in its index.
pub fn encode_lengths(lengths: &[TailLengths]) -> Vec<u8> {
    let mut table: Vec<u8> =
        lengths.iter().flat_map(|tail| [tail.index, tail.filters]).flat_map(u32::to_le_bytes).collect();
    table.extend_from_slice(&xxh3_64(&table).to_le_bytes());
    table
}

/// Returns the directory of a shard's objects, within that of the cluster.
pub fn shard_prefix(shard: ShardId) -> String {
    shard.0.to_string()
}

/// The objects of one upload.
#[derive(Clone, Debug)]
pub struct TieredBundle {
    pub shard: ShardId,
    pub entry: TierEntry,
}

/// A segment in the tier.
#[derive(Clone, Debug)]
pub struct TieredSegment {
    pub meta: SegmentMeta,
    pub object: Arc<str>,
    lengths: TailLengths,
}

impl TieredSegment {
    /// Returns the read of the segment's index and footer.
    pub fn index_read(&self) -> TierRead {
        self.read(self.meta.bytes - u64::from(self.lengths.index)..self.meta.bytes, true)
    }

    /// Returns the read of the filters of all blocks.
    pub fn filters_read(&self) -> TierRead {
        self.read(self.meta.bytes..self.meta.bytes + u64::from(self.lengths.filters), true)
    }

    /// Returns the read of the segment's file.
    pub fn file_read(&self) -> TierRead {
        self.read(0..self.meta.bytes, false)
    }

    fn read(&self, range: Range<u64>, is_index: bool) -> TierRead {
        TierRead { object: Arc::clone(&self.object), range, is_index, region: None }
    }
}

impl TieredBundle {
    pub fn meta(&self) -> &BundleMeta {
        &self.entry.bundle
    }

    fn object(&self, name: &str) -> Arc<str> {
        format!("{}/{}/{name}", shard_prefix(self.shard), self.entry.dir()).into()
    }

    pub fn segment_object(&self, meta: &SegmentMeta) -> Arc<str> {
        self.object(&meta.name())
    }

    /// Returns the length of the index: the bundle's file and the lengths that follow it.
    fn index_bytes(&self) -> u64 {
        self.meta().file_bytes.saturating_add(8 * u64::from(self.meta().segments) + 8)
    }

    /// Returns the objects of the index, each with the range of it that it holds.
    pub fn index_parts(&self) -> impl Iterator<Item = (Arc<str>, Range<u64>)> {
        (0..self.index_bytes().div_ceil(TIER_INDEX_PART_BYTES)).map(|part| {
            let start = part * TIER_INDEX_PART_BYTES;
            (self.object(&format!("index-{part}")), start..self.index_bytes().min(start + TIER_INDEX_PART_BYTES))
        })
    }

    /// A lookup reads about three pages, which should be a small part of the index.
    fn page_bytes(&self) -> u64 {
        let (small, large) = TIER_INDEX_PAGE_BYTES;
        if self.index_bytes() < 32 * large { small } else { large }
    }

    /// Returns the reads of the pages that hold a range of the index.
    fn pages(&self, range: Range<u64>) -> impl Iterator<Item = TierRead> {
        let page_bytes = self.page_bytes();
        (range.start / page_bytes..range.end.div_ceil(page_bytes)).map(move |page| {
            let start = page * page_bytes;
            let (object, at) =
                (self.object(&format!("index-{}", start / TIER_INDEX_PART_BYTES)), start % TIER_INDEX_PART_BYTES);
            let len = page_bytes.min(self.index_bytes().saturating_sub(start));
            let before = at % TIER_INDEX_REGION_BYTES;
            let rest = (TIER_INDEX_REGION_BYTES - before).min(self.index_bytes().saturating_sub(start));
            TierRead { object, range: at..at + len, is_index: true, region: Some(at - before..at + rest) }
        })
    }

    /// Returns the reads that every reader needs: the first page of the index, which lists the segments, and its last one.
    pub fn first_reads(&self) -> Vec<TierRead> {
        let end = self.index_bytes();
        let pages = self.pages(0..1).chain(self.pages((end - 1).max(self.page_bytes())..end));
        // A scan reads these of many bundles at once, whose regions would exceed its memory.
        pages.map(|page| TierRead { region: None, ..page }).collect()
    }

    /// If `error` means that parts of the index were not downloaded, returns the reads that get them.
    pub fn missing(&self, error: &SegmentError, fetched: &Fetched) -> Option<Vec<TierRead>> {
        let SegmentError::Io { source, .. } = error else { return None };
        let NotFetched(range) = source.get_ref()?.downcast_ref()?;
        let first = self.first_reads();
        let others = self.pages(range.clone()).filter(|read| first.iter().all(|page| page.key() != read.key()));
        Some(first.iter().cloned().chain(others).filter(|read| fetched.get(read).is_none()).collect())
    }

    /// Drops the downloaded pages of the index.
    pub fn release(&self, fetched: &mut Fetched) {
        for (object, _) in self.index_parts() {
            let pages: Vec<_> = fetched.pieces_of(&object).map(|(at, page)| at..at + page.len() as u64).collect();
            for range in pages {
                fetched.take(&TierRead { object: Arc::clone(&object), range, is_index: true, region: None });
            }
        }
    }

    fn index_file(&self, fetched: &Fetched) -> SparseFile {
        let mut pages = Vec::new();
        for (object, part) in self.index_parts() {
            pages.extend(fetched.pieces_of(&object).map(|(at, page)| (part.start + at, page.clone())));
        }
        SparseFile::new(self.index_bytes(), pages)
    }

    fn index_path(&self) -> String {
        format!("the tier's object {}", self.object("index-*"))
    }

    /// Opens the bundle's file. This and all reads of it fail for pages that are not in `fetched`; see [`TieredBundle::missing`].
    pub fn open(&self, fetched: &Fetched) -> Result<Bundle, SegmentError> {
        Bundle::open_file(Arc::new(self.index_file(fetched)), self.index_path(), self.shard, self.meta())
    }

    /// Describes an upload from its `segments` and whole `index`. Returns `None` if it is incomplete.
    pub fn describe(segments: &[SegmentMeta], index: &[u8]) -> Option<BundleMeta> {
        let (file, table) = index.split_at(index.len().checked_sub(8 * segments.len() + 8)?);
        let (lengths, sum) = table.split_at(8 * segments.len());
        let bytes = segments.iter().map(|segment| segment.bytes).sum();
        let span = SegmentMeta { bytes, hash: xxh3_128(file), ..SegmentMeta::joined(segments)? };
        let meta = BundleMeta { span, segments: segments.len().try_into().ok()?, file_bytes: file.len() as u64 };
        (sum == xxh3_64(lengths).to_le_bytes()).then_some(meta)
    }

    /// Returns the bundle's segments, in offset order. Fails like [`TieredBundle::open`].
    pub fn segments(&self, fetched: &Fetched) -> Result<Vec<TieredSegment>, SegmentError> {
        let (metas, file) = (self.open(fetched)?.segments()?, self.index_path());
        let mut table = vec![0; 8 * metas.len() + 8];
        self.index_file(fetched).read_at(self.meta().file_bytes, &mut table).map_err(failed("read", &file))?;
        let (lengths, sum) = table.split_at(8 * metas.len());
        let segments = metas.into_iter().zip(lengths.chunks(8)).map(|(meta, stored)| {
            let [index, filters] = [0, 4].map(|at| u32::from_le_bytes(field(stored, at)));
            let (object, lengths) = (self.segment_object(&meta), TailLengths { index, filters });
            (u64::from(index) <= meta.bytes).then_some(TieredSegment { meta, object, lengths })
        });
        let segments = segments.collect::<Option<_>>().filter(|_| sum == xxh3_64(lengths).to_le_bytes());
        segments.ok_or(SegmentError::Damaged { file, part: "segment lengths" })
    }
}

/// The result of comparing a shard's objects with its state.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct TierAudit {
    /// The objects that the shard does not list and never will, by their names within its directory.
    pub orphans: Vec<String>,
    /// The bundles that lack objects, with the number that each lacks.
    pub incomplete: Vec<(TierEntry, u64)>,
}

/// Compares the names in a shard's directory with its `tier`.
///
/// The state must include an entry of `term` that followed all of this leader's uploads. An unlisted upload of that or an earlier term can
/// then never be added, so no clock is needed. The names must have been listed after the state was read.
pub fn audit(tier: &[TierEntry], term: Term, names: impl IntoIterator<Item = String>) -> TierAudit {
    let objects = |entry: &TierEntry| {
        let parts = TieredBundle { shard: ShardId(0), entry: *entry }.index_parts().count();
        u64::from(entry.bundle.segments) + parts as u64
    };
    let mut lacking: BTreeMap<String, (TierEntry, u64)> =
        tier.iter().map(|entry| (entry.dir(), (*entry, objects(entry)))).collect();
    let mut orphans = Vec::new();
    for name in names {
        let Some((dir, file)) = name.split_once('/') else { continue };
        // A directory store keeps an unfinished write as `NAME#1`.
        let (file, is_finished) = file.split_once('#').map_or((file, true), |(file, _)| (file, false));
        let is_ours = segment_offsets(file).is_some() || file.starts_with("index-");
        let Some(uploaded_in) = TierEntry::term_of(dir).filter(|_| is_ours) else { continue };
        match lacking.get_mut(dir).filter(|_| is_finished && (uploaded_in == term || !mutant!(LiveObjectSwept))) {
            Some((_, count)) => *count = count.saturating_sub(1),
            None if uploaded_in <= term => orphans.push(name),
            None => {}
        }
    }
    TierAudit { orphans, incomplete: lacking.into_values().filter(|(_, count)| *count > 0).collect() }
}
