//! The offsets of a bundle for which no segment has been found.

use millpond_core::entry::SegmentMeta;
use millpond_core::id::Offset;
use millpond_core::limits::BUNDLE_SEGMENTS_MAX;

pub(super) struct Gaps {
    /// Each gap with its reason. Its times are those of what it was cut from.
    gaps: Vec<(SegmentMeta, &'static str)>,
    /// The digest of the records in all gaps.
    digest: u128,
    /// The number of segments and gaps in the bundle.
    pieces: usize,
}

impl Gaps {
    pub(super) fn new(gaps: Vec<(SegmentMeta, &'static str)>, pieces: usize) -> Self {
        let digest = gaps.iter().fold(0, |sum: u128, (gap, _)| sum.wrapping_add(gap.digest));
        // A compaction of the backup's replica may have joined neighbours.
        let joined: Vec<_> = gaps
            .chunk_by(|(a, _), (b, _)| a.to.0 + 1 == b.from.0)
            .filter_map(|run| {
                Some((SegmentMeta::joined(&run.iter().map(|(gap, _)| *gap).collect::<Vec<_>>())?, run[0].1))
            })
            .collect();
        Self { pieces: pieces - (gaps.len() - joined.len()), gaps: joined, digest }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.gaps.is_empty()
    }

    /// Returns the position of the gap that contains a segment, and what the segment leaves of it.
    fn around(&self, meta: &SegmentMeta) -> Option<(usize, Vec<(SegmentMeta, &'static str)>)> {
        let at = self.gaps.iter().position(|(gap, _)| gap.from <= meta.from && meta.to <= gap.to)?;
        let (gap, why) = self.gaps[at];
        let before = (gap.from < meta.from).then(|| SegmentMeta { to: Offset(meta.from.0 - 1), ..gap });
        let after = (meta.to < gap.to).then(|| SegmentMeta { from: Offset(meta.to.0 + 1), ..gap });
        Some((at, before.into_iter().chain(after).map(|rest| (rest, why)).collect()))
    }

    /// Returns true if a segment can join the bundle. After a rollback, a backup may have other records at the same offsets.
    pub(super) fn fits(&self, meta: &SegmentMeta) -> bool {
        self.around(meta).is_some_and(|(at, rest)| {
            let (gap, is_last) = (self.gaps[at].0, rest.is_empty() && self.gaps.len() == 1);
            gap.min_timestamp <= meta.min_timestamp
                && meta.max_timestamp <= gap.max_timestamp
                && self.pieces + rest.len() <= BUNDLE_SEGMENTS_MAX
                && (!is_last || self.digest == meta.digest)
        })
    }

    pub(super) fn fill(&mut self, meta: &SegmentMeta) {
        if let Some((at, rest)) = self.around(meta) {
            (self.pieces, self.digest) = (self.pieces + rest.len(), self.digest.wrapping_sub(meta.digest));
            self.gaps.splice(at..=at, rest);
        }
    }

    /// Replaces the reason of the gaps that a segment overlaps.
    pub(super) fn explain(&mut self, meta: &SegmentMeta, why: &'static str) {
        let overlapping = self.gaps.iter_mut().filter(|(gap, _)| gap.from <= meta.to && meta.from <= gap.to);
        overlapping.for_each(|(_, reason)| *reason = why);
    }

    pub(super) fn into_vec(self) -> Vec<(SegmentMeta, &'static str)> {
        self.gaps
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each record has its offset as its timestamp and its digest.
    fn segment(from: u64, to: u64) -> SegmentMeta {
        let (digest, min_timestamp, max_timestamp) = ((from..=to).map(u128::from).sum(), from as i64, to as i64);
        let (from, to) = (Offset(from), Offset(to));
        SegmentMeta { from, to, digest, bytes: 0, hash: 0, min_timestamp, max_timestamp, raw_bytes: 0 }
    }

    #[test]
    fn only_segments_with_the_missing_records_fill_a_gap() {
        let mut gaps = Gaps::new(vec![(segment(10, 14), ""), (segment(15, 19), "")], 4);
        assert!(!gaps.fits(&segment(9, 12)) && !gaps.fits(&SegmentMeta { max_timestamp: 20, ..segment(10, 12) }));
        for filler in [segment(13, 16), segment(10, 12)] {
            assert!(gaps.fits(&filler));
            gaps.fill(&filler);
            assert!(!gaps.fits(&filler));
        }
        assert!(gaps.fits(&segment(17, 19)) && !gaps.fits(&SegmentMeta { digest: 0, ..segment(17, 19) }));
        assert_eq!(gaps.into_vec()[0].0.offsets(), segment(17, 19).offsets());
    }

    #[test]
    fn a_full_bundle_takes_no_segment_that_would_leave_a_gap() {
        let gaps = Gaps::new(vec![(segment(10, 19), "")], BUNDLE_SEGMENTS_MAX);
        assert!(gaps.fits(&segment(10, 19)) && !gaps.fits(&segment(10, 18)));
    }
}
