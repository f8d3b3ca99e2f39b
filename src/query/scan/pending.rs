//! The queue of what a scan has yet to visit, and how it finds the blocks in a shard's history.
//!
//! The queue starts with the head's batches and the entries of the segment list that overlap the query's range. A bundle is expanded into
//! segments, and a segment into blocks, only when it reaches the front. So a query opens nothing outside its range or beyond its limit, and
//! holds few indexes at a time.

use std::cmp::Ordering;
use std::collections::BinaryHeap;
use std::sync::Arc;

use millpond_base::limits::BUNDLE_LOOKUPS_PER_TEXT;
use millpond_block::bloom::TenantSalt;
use millpond_block::long_ids::LongIdKeys;
use millpond_block::rows::{RecordsSummary, Stream};
use millpond_storage::bundle::SegmentSet;
use millpond_storage::segment::SegmentError;
use millpond_storage::segment_list::{BundleHandle, BundleIndex, ListEntry, SegmentHandle};
use millpond_storage::tier::{TierRead, split_filters};

use super::chunk::UnreadChunk;
use super::collect::SortKey;
use super::source::{ChunkSource, SegmentBlockRef, unreadable};
use super::{ScanOperator, ShardScan, ShardView};
use crate::error::QueryError;
use crate::partial::SkipCounts;
use crate::split::OffsetRange;

pub(super) enum PendingSource {
    Entry(ListEntry),
    Chunk(ChunkSource),
}

/// A bundle, segment, batch or block that may contain matching records.
pub(super) struct Pending {
    pub(super) span: RecordsSummary,
    /// The offsets to read from it.
    pub(super) offsets: OffsetRange,
    /// The smallest sort key that its records can have in the requested order.
    pub(super) first: SortKey,
    pub(super) source: PendingSource,
}

/// Orders by descending sort key, so that a max-heap yields the smallest. Keys are distinct, because they include an offset.
impl Ord for Pending {
    fn cmp(&self, other: &Self) -> Ordering {
        other.first.cmp(&self.first)
    }
}

impl PartialOrd for Pending {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for Pending {
    fn eq(&self, other: &Self) -> bool {
        self.first == other.first
    }
}

impl Eq for Pending {}

pub(super) type PendingQueue = BinaryHeap<Pending>;

/// The reason for skipping a segment, batch or block, in the order in which the checks run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum SkipReason {
    Range,
    Streams,
    Hidden,
    Ids,
}

impl SkipCounts {
    fn count(&mut self, number: usize, skip: Option<SkipReason>) {
        let number = number as u64;
        self.all += number;
        match skip {
            None => {}
            Some(SkipReason::Range) => self.out_of_range += number,
            Some(SkipReason::Streams) => self.of_other_streams += number,
            Some(SkipReason::Hidden) => self.hidden += number,
            Some(SkipReason::Ids) => self.without_ids += number,
        }
    }
}

impl ShardScan {
    /// Fills the queue from a view, without reading any file.
    pub(super) fn enqueue_view(&mut self, view: &ShardView) {
        let offsets = self.offsets;
        for (entry, first) in view.segments.with_first_offsets() {
            self.enqueue_entry(entry, OffsetRange { start: offsets.start.max(first.0), ..offsets });
        }
        for batch in view.unsealed_batches().filter(|batch| offsets.overlaps(&batch.summary())) {
            let skip = self.enqueue_chunk(ChunkSource::Head(batch.clone()), offsets);
            self.pruning.batches.count(1, skip);
            self.stats.batches_matched += u64::from(skip.is_none());
        }
    }

    /// Queues `source` under the smallest sort key of its records within `offsets`, so that the scan finishes a segment before one that
    /// overlaps it.
    fn push_pending(&mut self, source: PendingSource, span: RecordsSummary, offsets: OffsetRange) {
        let first = self.operator.first(&RecordsSummary { first_offset: span.first_offset.max(offsets.start), ..span });
        self.pending.push(Pending { span, offsets, first, source });
    }

    fn enqueue_entry(&mut self, entry: &ListEntry, offsets: OffsetRange) {
        let span = entry.meta().summary();
        if entry.meta().to < self.first || !offsets.overlaps(&span) {
            return;
        }
        if self.operator.may_hold(&span) {
            self.push_pending(PendingSource::Entry(entry.clone()), span, offsets);
        } else {
            self.pruning.segments.count(entry.segment_count(), Some(SkipReason::Range));
        }
    }

    /// Queues a batch or block, or returns the reason to skip it. A block of a lost segment cannot be skipped by stream, because its
    /// streams are unknown.
    fn enqueue_chunk(&mut self, source: ChunkSource, offsets: OffsetRange) -> Option<SkipReason> {
        let span = source.summary();
        if !offsets.overlaps(&span) || !self.operator.may_hold(&span) {
            return Some(SkipReason::Range);
        }
        let skip = if source.is_lost() { None } else { self.skip_by_streams(&span, source.streams()) };
        // A local block's filters are checked when its turn comes. Those of a tiered one decide whether it is downloaded.
        let has_filters = matches!(&source, ChunkSource::Sealed(block) if block.fetched.is_some());
        let mut filters = UnreadChunk { source: &source, streams: &mut self.stream_filter };
        if skip.is_none() && has_filters && !self.required.may_be_in(&mut filters) {
            return Some(SkipReason::Ids);
        }
        if skip.is_none() {
            self.push_pending(PendingSource::Chunk(source), span, offsets);
        }
        skip
    }

    fn skip_by_streams<'s>(
        &mut self,
        span: &RecordsSummary,
        streams: impl Iterator<Item = &'s Stream>,
    ) -> Option<SkipReason> {
        let mut skip = SkipReason::Streams;
        for from in streams.filter_map(|stream| self.stream_filter.visible_from(stream)) {
            if span.max_timestamp >= from {
                return None;
            }
            skip = SkipReason::Hidden;
        }
        Some(skip)
    }

    /// Replaces a bundle with its segments, or a segment with its blocks. Returns the reads from the tier that must be done first, if any.
    /// Blocking.
    pub(super) fn expand(&mut self, entry: &ListEntry, offsets: OffsetRange) -> Result<Vec<TierRead>, QueryError> {
        let reads = match entry {
            ListEntry::Segment(segment) => self.expand_segment(segment, offsets)?,
            ListEntry::Bundle(bundle) => self.expand_bundle(bundle, offsets)?,
        };
        if reads.is_empty() {
            self.tier.release(entry);
        }
        Ok(reads)
    }

    fn expand_segment(
        &mut self,
        handle: &Arc<SegmentHandle>,
        offsets: OffsetRange,
    ) -> Result<Vec<TierRead>, QueryError> {
        // A step that waited for the tier has looked in the cache already.
        let is_first_visit = self.entered.replace(handle.meta().to) != Some(handle.meta().to);
        if is_first_visit && self.take_from_cache(handle.meta(), offsets)? {
            self.pruning.segments.count(1, None);
            return Ok(Vec::new());
        }
        let missing = self.tier.missing(&PendingSource::Entry(ListEntry::Segment(Arc::clone(handle))));
        if !missing.is_empty() {
            return Ok(missing);
        }
        let opened = handle.open_fetched(&mut self.tier.fetched);
        let Some(segment) = opened.map_err(|error| unreadable(self.shard, &handle.meta().summary(), &error))? else {
            // The index was evicted just now.
            return Ok(handle.tiered().map(|tiered| tiered.index_read()).into_iter().collect());
        };
        let filters = self.tier.filters_read(handle).and_then(|read| self.tier.fetched.take(&read));
        let mut filters = split_filters(filters.unwrap_or_default());
        let mut nearest = Some(SkipReason::Range);
        for block in 0..segment.blocks().len() {
            let (segment, frames, fetched) = (Arc::clone(&segment), self.frames.clone(), filters.next());
            let skip =
                self.enqueue_chunk(ChunkSource::Sealed(SegmentBlockRef { segment, block, frames, fetched }), offsets);
            self.pruning.blocks.count(1, skip);
            self.stats.blocks_matched += u64::from(matches!(skip, None | Some(SkipReason::Ids)));
            nearest = nearest.zip(skip).map(|(nearest, skip)| nearest.max(skip));
        }
        self.pruning.segments.count(1, nearest);
        Ok(Vec::new())
    }

    fn expand_bundle(&mut self, bundle: &BundleHandle, offsets: OffsetRange) -> Result<Vec<TierRead>, QueryError> {
        let span = bundle.meta().span.summary();
        let found = self.segments_with_ids(bundle).and_then(|with_ids| {
            Ok((with_ids, if with_ids == 0 { None } else { Some(bundle.index(&self.tier.fetched)?) }))
        });
        let (with_ids, index) = match found {
            Ok((with_ids, Some(index))) => (with_ids, index),
            Ok((_, None)) => {
                self.pruning.segments.count(bundle.meta().segments as usize, Some(SkipReason::Ids));
                return Ok(Vec::new());
            }
            Err(error) => return self.pages_for(bundle, &error).ok_or_else(|| unreadable(self.shard, &span, &error)),
        };
        if self.list_streams_of(&span, &index)? {
            self.pruning.segments.count(index.segments.len(), None);
            return Ok(Vec::new());
        }
        let is_read = |(stream, _): &&(Stream, SegmentSet)| self.stream_filter.visible_from(stream).is_some();
        let with_streams = index.streams.as_ref().map_or(SegmentSet::MAX, |streams| {
            streams.iter().filter(is_read).fold(0, |all, (_, segments)| all | segments)
        });
        let segments = index.segments.iter().enumerate();
        for (at, segment) in segments.filter(|(_, segment)| offsets.overlaps(&segment.meta().summary())) {
            match [with_streams, with_ids].map(|set: SegmentSet| set >> at & 1 == 1) {
                [true, true] => self.enqueue_entry(&ListEntry::Segment(Arc::clone(segment)), offsets),
                [false, _] => self.pruning.segments.count(1, Some(SkipReason::Streams)),
                [true, false] => self.pruning.segments.count(1, Some(SkipReason::Ids)),
            }
        }
        Ok(Vec::new())
    }

    /// If `error` only means that pages of a tiered bundle's index were not downloaded, returns their reads.
    fn pages_for(&self, bundle: &BundleHandle, error: &SegmentError) -> Option<Vec<TierRead>> {
        bundle.tiered()?.missing(error, &self.tier.fetched).filter(|reads| !reads.is_empty())
    }

    /// Returns the segments of a bundle that may have the long IDs that the query requires. If the index is damaged, that is all of them,
    /// and the scrubber finds the damage. Fails only if a page must be downloaded.
    fn segments_with_ids(&self, bundle: &BundleHandle) -> Result<SegmentSet, SegmentError> {
        let open = || {
            let file = bundle.open(&self.tier.fetched)?;
            let salts: Vec<TenantSalt> = match self.stream_filter.tenants() {
                Some(tenants) => tenants.map(TenantSalt::of).collect(),
                None => file.tenants()?.iter().map(|tenant| TenantSalt::of(tenant)).collect(),
            };
            Ok((file, salts))
        };
        let (mut opened, mut failed) = (None, None);
        let mut look_up = |ids: &LongIdKeys| {
            let (file, salts) = match &opened {
                Some(opened) => opened,
                None => &*opened.insert(open()?),
            };
            let narrow = |set, key| Ok(if set == 0 { 0 } else { set & file.segments_with(key)? });
            let of_tenant = |salt: &TenantSalt| {
                ids.for_tenant(*salt).take(BUNDLE_LOOKUPS_PER_TEXT).try_fold(SegmentSet::MAX, narrow)
            };
            salts.iter().try_fold(0, |all, salt| of_tenant(salt).map(|set| all | set))
        };
        let segments = self.required.segments(&mut |ids| {
            look_up(ids).unwrap_or_else(|error: SegmentError| {
                failed.get_or_insert(error);
                SegmentSet::MAX
            })
        });
        failed.filter(|error| self.pages_for(bundle, error).is_some()).map_or(Ok(segments), Err)
    }

    /// Answers a query for labels from a bundle's own list of streams, and returns true on success. The bundle must lie within the query's
    /// range, and no stream may be partly hidden or deleted.
    fn list_streams_of(&mut self, span: &RecordsSummary, index: &BundleIndex) -> Result<bool, QueryError> {
        let Self { operator: ScanOperator::List(lister), stream_filter, first, .. } = self else { return Ok(false) };
        let Some(streams) = &index.streams else { return Ok(false) };
        let mut streams = streams.iter().map(|(stream, _)| stream);
        if stream_filter.may_have_deleted(span, streams.clone()) {
            return Ok(false);
        }
        let is_whole = |stream| stream_filter.visible_from(stream).is_none_or(|from| from <= span.min_timestamp);
        if !lister.covers(span) || span.first_offset < first.0 || !streams.clone().all(is_whole) {
            return Ok(false);
        }
        streams.try_for_each(|stream| match stream_filter.visible_from(stream) {
            Some(_) => lister.add(&stream_filter.as_queried(stream).labels),
            None => Ok(()),
        })?;
        Ok(true)
    }

    /// Ends the scan, because neither `next` nor anything after it can have a record within the query's limit.
    pub(super) fn skip_rest(&mut self, next: Pending) {
        for beyond in self.pending.drain().chain([next]) {
            match beyond.source {
                PendingSource::Chunk(ChunkSource::Head(_)) => self.pruning.batches.beyond_limit += 1,
                PendingSource::Chunk(ChunkSource::Sealed(_)) => self.pruning.blocks.beyond_limit += 1,
                PendingSource::Entry(entry) => {
                    self.pruning.segments.count(entry.segment_count(), None);
                    self.pruning.segments.beyond_limit += entry.segment_count() as u64;
                }
            }
        }
    }
}
