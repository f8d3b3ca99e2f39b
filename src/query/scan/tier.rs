//! Decides what a scan downloads from the tier.
//!
//! A scan never waits for the network. If its next step needs bytes that it lacks, it puts that step back and lists the reads in
//! [`ShardScan::take_reads`]. The caller performs them outside the scan's time slice. The list also has what the following steps will
//! need. A log query may reach its limit at any moment, so its read-ahead starts at nothing and doubles.

use bytes::Bytes;
use millpond_base::label::Labels;
use millpond_base::limits::{TIER_READ_AHEAD_BYTES, TIER_READ_AHEAD_INDEXES};
use millpond_block::ids::IdBloomKeys;
use millpond_block::value_keys::ValueKey;
use millpond_storage::segment::DamagedRecordRange;
use millpond_storage::segment_list::{ListEntry, SegmentHandle};
use millpond_storage::tier::{Fetched, TierRead};

use super::ShardScan;
use super::pending::{Pending, PendingSource};
use super::source::ChunkSource;
use crate::pipeline::{ChunkFilters, RequiredContent};

/// A scan's downloads.
pub(super) struct TierReads {
    pub(super) fetched: Fetched,
    wanted: Vec<TierRead>,
    /// The number of further pending steps whose reads the next download includes.
    ahead: usize,
    /// Whether Bloom filters can rule out blocks for this scan.
    uses_filters: bool,
    /// Whether a bundle's ID index can rule out segments for this scan.
    uses_ids: bool,
}

/// Records whether a condition consults a Bloom filter.
struct FilterProbe(bool);

impl ChunkFilters for FilterProbe {
    fn may_contain_ids(&mut self, _: &IdBloomKeys) -> bool {
        self.0 = true;
        false
    }

    fn may_contain_value(&mut self, _: ValueKey) -> bool {
        self.0 = true;
        false
    }

    fn any_stream(&mut self, _: &dyn Fn(&Labels) -> bool) -> bool {
        false
    }
}

impl TierReads {
    pub(super) fn new(required: &RequiredContent, has_limit: bool) -> Self {
        let mut probe = FilterProbe(false);
        let (uses_filters, uses_ids) = (!required.may_be_in(&mut probe) && probe.0, required.segments(&mut |_| 0) == 0);
        let ahead = if has_limit { 0 } else { usize::MAX };
        Self { fetched: Fetched::default(), wanted: Vec::new(), ahead, uses_filters, uses_ids }
    }

    /// Returns the read of a tiered segment's Bloom filters, if the scan uses them.
    pub(super) fn filters_read(&self, segment: &SegmentHandle) -> Option<TierRead> {
        Some(segment.tiered().filter(|_| self.uses_filters)?.filters_read())
    }

    /// Returns the reads that a step needs first and that were not done yet.
    pub(super) fn missing(&self, source: &PendingSource) -> Vec<TierRead> {
        let mut reads = match source {
            PendingSource::Chunk(ChunkSource::Head(_)) => Vec::new(),
            PendingSource::Chunk(ChunkSource::Sealed(block)) => Vec::from_iter(block.tier_read()),
            PendingSource::Entry(ListEntry::Segment(segment)) => {
                segment.index_read().into_iter().chain(self.filters_read(segment)).collect()
            }
            PendingSource::Entry(ListEntry::Bundle(bundle)) => {
                let tiered = bundle.tiered().filter(|_| self.uses_ids || !bundle.is_loaded());
                tiered.map_or_else(Vec::new, |tiered| tiered.first_reads())
            }
        };
        reads.retain(|read| self.fetched.get(read).is_none());
        reads
    }

    /// Drops what was downloaded for a step that is done or skipped.
    pub(super) fn release(&mut self, entry: &ListEntry) {
        match entry {
            ListEntry::Bundle(bundle) => {
                bundle.tiered().into_iter().for_each(|tiered| tiered.release(&mut self.fetched))
            }
            ListEntry::Segment(segment) => {
                let reads =
                    segment.tiered().into_iter().flat_map(|tiered| [tiered.index_read(), tiered.filters_read()]);
                reads.for_each(|read| drop(self.fetched.take(&read)));
            }
        }
    }
}

impl ShardScan {
    /// Returns true if the scan cannot continue until the results of [`ShardScan::take_reads`] are supplied.
    pub fn needs_reads(&self) -> bool {
        !self.tier.wanted.is_empty()
    }

    /// Returns the reads from the tier that the scan waits for.
    pub fn take_reads(&mut self) -> Vec<TierRead> {
        std::mem::take(&mut self.tier.wanted)
    }

    /// Supplies the result of a read.
    pub fn supply(&mut self, read: &TierRead, bytes: Bytes) {
        self.tier.fetched.insert(read, bytes);
    }

    /// Returns the offsets and times of the tiered records that the scan has yet to visit.
    pub fn pending_tier_range(&self) -> Option<DamagedRecordRange> {
        let tiered = self.pending.iter().filter(|pending| pending.source.is_tiered());
        tiered.map(|pending| DamagedRecordRange::from_summary(&pending.span)).reduce(|a, b| DamagedRecordRange {
            first: a.first.min(b.first),
            last: a.last.max(b.last),
            earliest: a.earliest.min(b.earliest),
            latest: a.latest.max(b.latest),
        })
    }

    /// Puts a step back until `reads` are done, and adds the reads of the steps that follow it.
    pub(super) fn wait_for(&mut self, step: Pending, mut reads: Vec<TierRead>) {
        assert!(!reads.is_empty(), "a scan that waits for no read would never continue");
        let needs_blocks = matches!(step.source, PendingSource::Chunk(_));
        // Blocks and indexes have a budget each, so that the indexes of later days do not starve the blocks of this one.
        let mut bytes = self.tier.fetched.bytes();
        let mut fits = |read: &TierRead| {
            bytes[usize::from(read.is_index)] += read.bytes();
            bytes[usize::from(read.is_index)] <= TIER_READ_AHEAD_BYTES
        };
        reads.iter().for_each(|read| _ = fits(read));
        let mut following: Vec<&Pending> = self.pending.iter().filter(|pending| pending.source.is_tiered()).collect();
        following.sort_unstable_by_key(|pending| pending.first);
        let mut indexes = 0;
        for next in following.into_iter().take(self.tier.ahead) {
            match next.source {
                // An operator that has not asked for a block may answer from summaries alone.
                PendingSource::Chunk(_) if !needs_blocks => continue,
                PendingSource::Chunk(_) => {}
                PendingSource::Entry(_) => indexes += 1,
            }
            let missing = self.tier.missing(&next.source);
            if !missing.iter().all(&mut fits) || indexes > TIER_READ_AHEAD_INDEXES {
                break;
            }
            reads.extend(missing);
        }
        self.tier.ahead = self.tier.ahead.saturating_mul(2).saturating_add(1);
        self.tier.wanted = reads;
        self.pending.push(step);
    }
}

impl PendingSource {
    fn is_tiered(&self) -> bool {
        match self {
            Self::Chunk(ChunkSource::Head(_)) => false,
            Self::Chunk(ChunkSource::Sealed(block)) => block.segment.object().is_some(),
            Self::Entry(ListEntry::Segment(segment)) => segment.tiered().is_some(),
            Self::Entry(bundle) => bundle.tiered().is_some(),
        }
    }
}
