//! Decides whether a scan is long enough to be split into ranges, and collects what the planner needs from the shard's view.
//!
//! The size of most scans follows from the data in their time range, so they are split before they read anything. But a log query may reach its
//! limit at once, and the index of long IDs may rule out nearly everything. Such a scan *probes*: it is split only after it has read much,
//! and then discards what it has found.

use millpond_base::id::NodeId;
use millpond_base::limits::{SPLIT_BUNDLES_OPENED_MAX, SPLIT_PROBE_FACTOR};
use millpond_block::rows::RecordsSummary;
use millpond_storage::tier::Fetched;

use super::{ScanOperator, ShardView};
use crate::pipeline::RequiredContent;
use crate::split::{OffsetRange, PlannedRange, SplitPolicy, plan_ranges};

pub(super) struct Splitter {
    policy: SplitPolicy,
    view: ShardView,
    /// The node that runs the scan.
    node: Option<NodeId>,
    /// The uncompressed bytes in the query's time range, counting bundles in full.
    bytes: u64,
    /// The uncompressed bytes to read before splitting.
    probe_bytes: u64,
}

impl Splitter {
    /// Returns `None` if the scan is certain to stay whole. Reads no file.
    pub(super) fn new(
        policy: SplitPolicy,
        view: &ShardView,
        node: Option<NodeId>,
        operator: &ScanOperator,
        required: &RequiredContent,
    ) -> Option<Self> {
        let probes = match operator {
            ScanOperator::Collect(_) => true,
            ScanOperator::Count(_) | ScanOperator::Aggregate(_) => required.segments(&mut |_| 0) == 0,
            // An overview cannot discard what it has found. If the index narrows it, it stays whole.
            ScanOperator::Overview(_) if required.segments(&mut |_| 0) == 0 => return None,
            ScanOperator::Overview(_) => false,
            // These read only indexes, or a small sample.
            ScanOperator::List(_) | ScanOperator::DetectFields(..) => return None,
        };
        let probe_bytes = if probes { policy.bytes_min } else { 0 };
        let bytes_min = policy.bytes_min.max(probe_bytes.saturating_mul(SPLIT_PROBE_FACTOR));
        let pieces = view.segments.iter().map(|entry| entry.meta().summary()).chain(batches(view));
        let bytes = pieces.filter(|piece| operator.may_hold(piece)).map(|piece| piece.raw_bytes).sum();
        (bytes >= bytes_min).then(|| Self { policy, view: view.clone(), node, bytes, probe_bytes })
    }

    /// Returns true if the scan should be split now, having read `read` uncompressed bytes.
    pub(super) fn is_due(&self, operator: &ScanOperator, read: u64) -> bool {
        read >= self.probe_bytes && !matches!(operator, ScanOperator::Collect(collector) if collector.is_full())
    }

    /// Returns the ranges to read instead, or none if the scan should continue. Blocking.
    pub(super) fn plan(self, operator: &ScanOperator, read: u64) -> Vec<PlannedRange> {
        let Self { policy, view, node, bytes, .. } = self;
        let mut pieces = Vec::new();
        for (entry, first) in
            view.segments.with_first_offsets().filter(|(entry, _)| operator.may_hold(&entry.meta().summary()))
        {
            let large = entry.as_bundle().filter(|_| entry.meta().raw_bytes > bytes / SPLIT_BUNDLES_OPENED_MAX);
            // A bundle stays whole if it is unreadable or would have to be downloaded. The replica that scans it reports any error.
            let spans = match large.and_then(|bundle| bundle.index(&Fetched::default()).ok()) {
                Some(index) => index.segments.iter().map(|segment| segment.meta().summary()).collect(),
                None => vec![entry.meta().summary()],
            };
            let spans = spans.into_iter().filter(|span| span.last_offset >= first.0);
            pieces.extend(spans.map(|span| RecordsSummary { first_offset: span.first_offset.max(first.0), ..span }));
        }
        pieces.extend(batches(&view));
        let whole = OffsetRange { start: view.first.0, end: view.end.0 };
        pieces.retain(|piece| whole.overlaps(piece) && operator.may_hold(piece));
        let sizes = || pieces.iter().map(|piece| piece.raw_bytes);
        if sizes().sum::<u64>() - sizes().max().unwrap_or(0) < policy.bytes_min {
            return Vec::new();
        }
        plan_ranges(view.shard, whole, &pieces, &policy, node.map(|node| (node, read)))
    }
}

fn batches(view: &ShardView) -> impl Iterator<Item = RecordsSummary> {
    view.unsealed_batches().map(|batch| batch.summary())
}
