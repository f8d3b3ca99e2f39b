//! Offline block benchmarks. Measures the column sizes and single-core open and decode speed of a stopped node's segments, and how well an
//! input compresses as blocks. Sizes are compared with `zstd -3` on the same lines.

use std::collections::BTreeMap;
use std::hint::black_box;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Result;
use millpond_actors::runtime::host::disk::DataDirDisk;
use millpond_agent::input::InputLogLine;
use millpond_core::block::l1::{BlockEncoder, SealedBlockReader};
use millpond_core::block::rows::ColumnProjection;
use millpond_core::block::{BlockError, BlockReadAt};
use millpond_core::id::ShardId;
use millpond_core::label::Labels;
use millpond_core::record::Stream;
use millpond_core::storage::segment::Segment;
use millpond_core::storage::snapshot;

use super::BenchReport;
use super::clock::BenchClock;
use super::data_set::{ByteCounter, LineCompressor};

/// Target time to open a block, in microseconds, including verifying its header checksum and getting its streams from the segment.
const OPEN_MICROS_MAX: f64 = 20.0;
/// Target decode speed on one core, in uncompressed MB/s.
const DECODE_RATE_MIN: f64 = 500.0;
/// Target block size relative to `zstd -3`, for real logs.
const SIZE_RATIO_MAX: f64 = 0.70;
/// The number of block columns whose sizes are reported individually. The rest are summed.
const COLUMNS_SHOWN: usize = 12;
/// Timestamp spacing for lines without a timestamp, in nanoseconds.
const TIMESTAMP_STEP: i64 = 1_000_000;

/// A record count and the size of their lines under `zstd -3`.
#[derive(Clone, Copy, Debug)]
pub(super) struct ZstdSize {
    pub(super) rows: u64,
    pub(super) zstd_bytes: u64,
}

/// A block in a segment file, read through the page cache.
#[derive(Debug)]
struct SegmentBlock {
    segment: Arc<Segment>,
    block: usize,
}

impl BlockReadAt for SegmentBlock {
    fn read_at(&self, at: usize, into: &mut [u8]) -> Result<(), BlockError> {
        let read = self.segment.read_part(self.block, at, into);
        read.map_err(|error| BlockError::Storage { what: error.to_string() })
    }
}

/// The sizes, counts and timings summed over all blocks that the benchmark has decoded.
#[derive(Debug, Default)]
struct BlockTotals {
    /// Stored and uncompressed bytes per column.
    columns: BTreeMap<&'static str, (u64, u64)>,
    segments: u32,
    blocks: u32,
    rows: u64,
    raw_bytes: u64,
    opening: Duration,
    decoding: Duration,
}

impl BlockTotals {
    fn segment(&mut self, segment: &Arc<Segment>) -> Result<()> {
        self.segments += 1;
        for block in 0..segment.blocks().len() {
            // Verifies the block and loads it into the page cache.
            let bytes = segment.read(block)?;
            let (len, position) = (bytes.len(), Arc::new(SegmentBlock { segment: Arc::clone(segment), block }));
            let began = Instant::now();
            black_box(SealedBlockReader::open_at(position, len, segment.shared_streams_of(block))?);
            self.opening += began.elapsed();
            self.block(&SealedBlockReader::open(bytes)?)?;
        }
        Ok(())
    }

    fn block(&mut self, block: &SealedBlockReader) -> Result<()> {
        let began = Instant::now();
        black_box(block.rows(ColumnProjection::ALL)?);
        self.decoding += began.elapsed();
        for (name, stored, raw) in block.sizes() {
            let column = self.columns.entry(name).or_default();
            *column = (column.0 + stored, column.1 + raw);
        }
        let summary = block.summary();
        (self.blocks, self.rows) = (self.blocks + 1, self.rows + summary.rows);
        self.raw_bytes += summary.raw_bytes;
        Ok(())
    }

    /// Reports the sizes of the largest block columns and the sum of the rest. `zstd` is the baseline: the size of the same lines under
    /// `zstd -3`.
    fn report_columns(&self, report: &mut BenchReport, zstd: f64) {
        let mut columns: Vec<(&str, u64)> = self.columns.iter().map(|(name, (stored, _))| (*name, *stored)).collect();
        columns.sort_by_key(|(_, stored)| std::cmp::Reverse(*stored));
        let all: u64 = columns.iter().map(|(_, stored)| stored).sum();
        report.figure_over(
            "size of all block columns, compared with zstd -3 of the lines",
            all as f64 / 1e6,
            "MB",
            zstd / 1e6,
        );
        let others = columns.split_off(columns.len().min(COLUMNS_SHOWN));
        for (name, stored) in columns {
            report.figure_over(&format!("size of the `{name}` column"), stored as f64 / 1e6, "MB", zstd / 1e6);
        }
        if !others.is_empty() {
            let stored: u64 = others.iter().map(|(_, stored)| stored).sum();
            report.figure_over(
                &format!("size of the {} other columns", others.len()),
                stored as f64 / 1e6,
                "MB",
                zstd / 1e6,
            );
        }
    }
}

/// Reports the column sizes and decoding speed of every segment in the data directory of a stopped node.
pub(super) fn report(
    report: &mut BenchReport,
    data: &Path,
    shards: u32,
    lines: ZstdSize,
    clock: BenchClock,
) -> Result<()> {
    let disk = DataDirDisk::open(data)?;
    let mut totals = BlockTotals::default();
    for shard in (0..shards).map(ShardId) {
        let Some(newest) = snapshot::latest(&disk, shard)?.newest else { continue };
        let mut segments = newest.snapshot.segments;
        for bundle in &newest.snapshot.bundles {
            segments.extend(millpond_core::storage::bundle::segments_of(&disk, shard, bundle)?);
        }
        for meta in &segments {
            clock.check()?;
            totals.segment(&Arc::new(Segment::open(&disk, shard, meta)?))?;
        }
    }
    if totals.blocks == 0 {
        report.note("Blocks were not inspected, because no segment was sealed.".to_owned());
        return Ok(());
    }
    totals.report_columns(report, lines.zstd_bytes as f64 * totals.rows as f64 / lines.rows as f64);
    report.figure("number of segments", f64::from(totals.segments), "");
    report.figure("number of blocks", f64::from(totals.blocks), "");
    let opening = totals.opening.as_secs_f64() * 1e6 / f64::from(totals.blocks);
    report.figure("time to open a block on one core", opening, "us").at_most(OPEN_MICROS_MAX);
    let decoding = totals.raw_bytes as f64 / 1e6 / totals.decoding.as_secs_f64();
    report
        .figure("block decoding throughput on one core, all columns", decoding, "MB/s uncompressed")
        .at_least(DECODE_RATE_MIN);
    Ok(())
}

/// The size of the same lines as sealed blocks and under `zstd -3`.
#[derive(Clone, Copy, Debug)]
pub(super) struct CompressedSizes {
    sealed: u64,
    zstd: u64,
}

impl CompressedSizes {
    /// Compresses the lines with `zstd -3` in input order, and as sealed blocks sorted by stream and time. The blocks also hold timestamps
    /// and metadata.
    pub(super) fn of(lines: &[InputLogLine]) -> Result<Self> {
        let mut packed = LineCompressor::new(ByteCounter(0))?;
        lines.iter().try_for_each(|line| packed.line(&line.text))?;
        let tenant: Arc<str> = "bench".into();
        let labels =
            |line: &InputLogLine| Labels::new(line.labels.iter().map(|(name, value)| (name.as_str(), value.as_str())));
        let position = |(at, line): (i64, &InputLogLine)| {
            let stream = Stream { tenant: Arc::clone(&tenant), labels: labels(line) };
            (stream, line.timestamp.unwrap_or(at * TIMESTAMP_STEP), at)
        };
        let mut rows: Vec<(Stream, i64, i64)> = (0..).zip(lines).map(position).collect();
        rows.sort_unstable();
        let (mut encoder, mut sealed) = (BlockEncoder::new(millpond_core::block::BlockFormat::NEWEST), 0);
        for (stream, timestamp, at) in &rows {
            let InputLogLine { text, metadata, .. } = &lines[usize::try_from(*at)?];
            let metadata = metadata.iter().map(|(name, value)| (name.as_bytes(), value.as_bytes()));
            encoder.push(stream, at.unsigned_abs(), *timestamp, text.as_bytes(), metadata);
            if encoder.is_full() {
                sealed += encoder.finish().len() as u64;
            }
        }
        if !encoder.is_empty() {
            sealed += encoder.finish().len() as u64;
        }
        Ok(Self { sealed, zstd: packed.finish()?.0 })
    }

    pub(super) fn report(self, report: &mut BenchReport) {
        let (sealed, zstd) = (self.sealed as f64 / 1e6, self.zstd as f64 / 1e6);
        report
            .figure_over("size of the input file's lines as sealed blocks", sealed, "MB", zstd)
            .at_most(SIZE_RATIO_MAX * zstd);
        report.figure("baseline: size of the input file's lines after zstd -3", zstd, "MB");
    }
}

#[cfg(test)]
mod tests {
    use millpond_agent::input::LineGenerator;

    use super::*;

    #[test]
    fn column_sizes_are_summed_over_blocks_and_reported() {
        let stream = Stream { tenant: "a".into(), labels: Labels::new([("b", "c")]) };
        let mut totals = BlockTotals::default();
        for block in 0..2 {
            let mut encoder = BlockEncoder::new(millpond_core::block::BlockFormat::NEWEST);
            for (at, line) in (0_u64..).zip(LineGenerator::new(block).lines(500)) {
                encoder.push(&stream, at, 1, line.text.as_bytes(), [].into_iter());
            }
            totals.block(&SealedBlockReader::open(encoder.finish()).unwrap()).unwrap();
        }
        assert_eq!((totals.blocks, totals.rows), (2, 1_000));
        let mut report = BenchReport::new("query", "nothing");
        totals.report_columns(&mut report, 1e6);
        let text = report.text();
        assert!(text.contains("size of all block columns") && text.contains(" other columns"), "{text}");
    }

    #[test]
    fn lines_are_compressed_with_or_without_timestamps() {
        let mut lines = LineGenerator::new(9).lines(3_000);
        let packing = CompressedSizes::of(&lines).unwrap();
        assert!(packing.sealed > 10_000 && packing.sealed < 2 * packing.zstd, "{packing:?}");
        lines.iter_mut().for_each(|line| line.timestamp = Some(7));
        assert!(CompressedSizes::of(&lines).unwrap().sealed < packing.sealed);
    }
}
