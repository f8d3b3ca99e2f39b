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
use millpond_storage::segment_list::{BundleHandle, BundleIndex, ListEntry, SegmentHandle};

use super::collect::SortKey;
use super::source::{ChunkSource, SegmentBlockRef, unreadable};
use super::{ScanOperator, ShardScan, ShardView};
use crate::error::QueryError;
use crate::partial::SkipCounts;

pub(super) enum PendingSource {
    Entry(ListEntry),
    Chunk(ChunkSource),
}

/// A bundle, segment, batch or block that may contain matching records.
pub(super) struct Pending {
    pub(super) span: RecordsSummary,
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
        view.segments.iter().for_each(|entry| self.enqueue_entry(entry));
        let offsets = self.offsets;
        for batch in view.unsealed_batches().filter(|batch| offsets.overlaps(&batch.summary())) {
            let skip = self.enqueue_chunk(ChunkSource::Head(batch.clone()));
            self.pruning.batches.count(1, skip);
            self.stats.batches_matched += u64::from(skip.is_none());
        }
    }

    fn enqueue_entry(&mut self, entry: &ListEntry) {
        let span = entry.meta().summary();
        if entry.meta().to < self.first || !self.offsets.overlaps(&span) {
            return;
        }
        if self.operator.may_hold(&span) {
            self.pending.push(Pending {
                span,
                first: self.operator.first(&span),
                source: PendingSource::Entry(entry.clone()),
            });
        } else {
            self.pruning.segments.count(entry.segment_count(), Some(SkipReason::Range));
        }
    }

    /// Queues a batch or block, or returns the reason to skip it. A block of a lost segment cannot be skipped by stream, because its
    /// streams are unknown.
    fn enqueue_chunk(&mut self, source: ChunkSource) -> Option<SkipReason> {
        let span = source.summary();
        if !self.offsets.overlaps(&span) || !self.operator.may_hold(&span) {
            return Some(SkipReason::Range);
        }
        let skip = if source.is_lost() { None } else { self.skip_by_streams(&span, source.streams()) };
        if skip.is_none() {
            self.pending.push(Pending {
                span,
                first: self.operator.first(&span),
                source: PendingSource::Chunk(source),
            });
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

    /// Replaces a bundle with its segments, or a segment with its blocks. Blocking.
    pub(super) fn expand(&mut self, entry: &ListEntry) -> Result<(), QueryError> {
        match entry {
            ListEntry::Segment(segment) => self.expand_segment(segment),
            ListEntry::Bundle(bundle) => self.expand_bundle(bundle),
        }
    }

    fn expand_segment(&mut self, handle: &SegmentHandle) -> Result<(), QueryError> {
        if self.take_from_cache(handle.meta())? {
            self.pruning.segments.count(1, None);
            return Ok(());
        }
        let segment = handle.open().map_err(|error| unreadable(self.shard, &handle.meta().summary(), &error))?;
        let mut nearest = Some(SkipReason::Range);
        for block in 0..segment.blocks().len() {
            let block = SegmentBlockRef { segment: Arc::clone(&segment), block, frames: self.frames.clone() };
            let skip = self.enqueue_chunk(ChunkSource::Sealed(block));
            self.pruning.blocks.count(1, skip);
            self.stats.blocks_matched += u64::from(skip.is_none());
            nearest = nearest.zip(skip).map(|(nearest, skip)| nearest.max(skip));
        }
        self.pruning.segments.count(1, nearest);
        Ok(())
    }

    fn expand_bundle(&mut self, bundle: &BundleHandle) -> Result<(), QueryError> {
        let (span, with_ids) = (bundle.meta().span.summary(), self.segments_with_ids(bundle));
        if with_ids == 0 {
            self.pruning.segments.count(bundle.meta().segments as usize, Some(SkipReason::Ids));
            return Ok(());
        }
        let index = bundle.index().map_err(|error| unreadable(self.shard, &span, &error))?;
        if self.list_streams_of(&span, &index)? {
            self.pruning.segments.count(index.segments.len(), None);
            return Ok(());
        }
        let is_read = |(stream, _): &&(Stream, SegmentSet)| self.stream_filter.visible_from(stream).is_some();
        let with_streams = index.streams.as_ref().map_or(SegmentSet::MAX, |streams| {
            streams.iter().filter(is_read).fold(0, |all, (_, segments)| all | segments)
        });
        let offsets = self.offsets;
        let segments = index.segments.iter().enumerate();
        for (at, segment) in segments.filter(|(_, segment)| offsets.overlaps(&segment.meta().summary())) {
            match [with_streams, with_ids].map(|set: SegmentSet| set >> at & 1 == 1) {
                [true, true] => self.enqueue_entry(&ListEntry::Segment(Arc::clone(segment))),
                [false, _] => self.pruning.segments.count(1, Some(SkipReason::Streams)),
                [true, false] => self.pruning.segments.count(1, Some(SkipReason::Ids)),
            }
        }
        Ok(())
    }

    /// Returns the segments of a bundle that may have the long IDs that the query requires. If the index cannot be read, that is all of
    /// them, and the scrubber finds the damage.
    fn segments_with_ids(&self, bundle: &BundleHandle) -> SegmentSet {
        let open = || {
            let file = bundle.open().ok()?;
            let salts: Vec<TenantSalt> = match self.stream_filter.tenants() {
                Some(tenants) => tenants.map(TenantSalt::of).collect(),
                None => file.tenants().ok()?.iter().map(|tenant| TenantSalt::of(tenant)).collect(),
            };
            Some((file, salts))
        };
        let mut opened = None;
        self.required.segments(&mut |ids: &LongIdKeys| {
            let Some((file, salts)) = opened.get_or_insert_with(open) else { return SegmentSet::MAX };
            let narrow = |set, key| if set == 0 { 0 } else { set & file.segments_with(key).unwrap_or(SegmentSet::MAX) };
            let of_tenant =
                |salt: &TenantSalt| ids.for_tenant(*salt).take(BUNDLE_LOOKUPS_PER_TEXT).fold(SegmentSet::MAX, narrow);
            salts.iter().map(of_tenant).fold(0, |all, set| all | set)
        })
    }

    /// Answers a query for labels from a bundle's own list of streams, and returns true on success. The bundle must lie within the query's
    /// range, and no stream may be partly hidden.
    fn list_streams_of(&mut self, span: &RecordsSummary, index: &BundleIndex) -> Result<bool, QueryError> {
        let Self { operator: ScanOperator::List(lister), stream_filter, first, .. } = self else { return Ok(false) };
        let Some(streams) = &index.streams else { return Ok(false) };
        let mut streams = streams.iter().map(|(stream, _)| stream);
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
