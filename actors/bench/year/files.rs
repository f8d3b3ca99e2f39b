//! Writes the segments and bundles of a history into a directory, on all cores.
//!
//! The storage writers sync every file, which would take hours. So they write each shard's day to an in-memory disk, and its files are
//! then copied out unsynced.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::thread;

use anyhow::{Context as _, Result, anyhow};
use millpond_core::block::BlockFormat;
use millpond_core::block::l1::{BlockEncoder, SealedBlockReader};
use millpond_core::block::long_ids::append_block_keys;
use millpond_core::entry::{BundleMeta, SegmentMeta};
use millpond_core::id::{Offset, ShardId};
use millpond_core::record::Stream;
use millpond_core::storage::bundle::BundleWriter;
use millpond_core::storage::disk::{Disk, OpenMode};
use millpond_core::storage::lossy::LossyDisk;
use millpond_core::storage::segment::{SegmentWriter, shard_dir};

use super::history::{History, HistoryRecord, NOMINAL_SEGMENT_BYTES, SEGMENT_RECORDS, SHARDS, pod_stream};

/// The files of a history, laid out like a data directory.
pub(super) struct HistoryFiles {
    dir: PathBuf,
    /// The files of each shard and day.
    days: BTreeMap<(u32, u32), DayFiles>,
}

/// The files of one shard and day.
pub(super) struct DayFiles {
    pub(super) segments: Vec<SegmentMeta>,
    /// The bundle of all the segments, unless the history is unbundled.
    pub(super) bundle: Option<BundleMeta>,
}

impl HistoryFiles {
    pub(super) fn write(history: &History, dir: PathBuf, bundled: bool) -> Result<Self> {
        let cores = thread::available_parallelism().map_or(1, std::num::NonZero::get).min(SHARDS as usize);
        let write_shards = |first: usize| {
            let mut writer = DayWriter { history, dir: &dir, bundled, encoder: BlockEncoder::new(BlockFormat::V4) };
            let shards = (0..SHARDS).skip(first).step_by(cores);
            let days = shards.flat_map(|shard| history.days().map(move |day| (shard, day)));
            days.map(|(shard, day)| Ok(((shard, day), writer.write(shard, day)?))).collect::<Result<Vec<_>>>()
        };
        let days = thread::scope(|scope| {
            let threads: Vec<_> = (0..cores).map(|first| scope.spawn(move || write_shards(first))).collect();
            let mut days = BTreeMap::new();
            for thread in threads {
                days.extend(thread.join().map_err(|_| anyhow!("a thread that writes the history panicked"))??);
            }
            Ok::<_, anyhow::Error>(days)
        })?;
        Ok(Self { dir, days })
    }

    pub(super) fn dir(&self) -> &Path {
        &self.dir
    }

    /// Returns a shard's files for the days of `history`.
    pub(super) fn of(&self, shard: u32, history: &History) -> impl Iterator<Item = &DayFiles> {
        self.days.range((shard, history.days().start)..(shard, history.days().end)).map(|(_, files)| files)
    }

    /// Waits until everything on the file system is written out, so that writeback does not slow the nodes' syncs.
    pub(super) fn flush(&self) -> Result<()> {
        rustix::fs::syncfs(File::open(&self.dir)?).context("syncing the history")
    }
}

struct DayWriter<'a> {
    history: &'a History,
    dir: &'a Path,
    bundled: bool,
    encoder: BlockEncoder,
}

/// What a bundle indexes of one segment.
#[derive(Default)]
struct SegmentContents {
    streams: Vec<Stream>,
    keys: Vec<u64>,
}

impl DayWriter<'_> {
    fn write(&mut self, shard: u32, day: u32) -> Result<DayFiles> {
        let (disk, id) = (LossyDisk::new(0), ShardId(shard));
        let mut pods = BTreeMap::new();
        let with_stream = |record: HistoryRecord| {
            (pods.entry(record.pod).or_insert_with(|| pod_stream(day, record.pod)).clone(), record)
        };
        let mut records: Vec<(Stream, HistoryRecord)> = self.history.records(shard, day).map(with_stream).collect();
        let segments = records.chunks_mut(SEGMENT_RECORDS as usize).map(|records| self.segment(&disk, id, records));
        let (segments, contents): (Vec<SegmentMeta>, Vec<SegmentContents>) = segments.collect::<Result<_>>()?;
        let mut bundle = None;
        if self.bundled {
            let mut writer = BundleWriter::new(id, segments.clone());
            for (number, SegmentContents { streams, keys }) in contents.iter().enumerate() {
                writer.add(&disk, number, streams, keys)?;
            }
            bundle = Some(writer.finish(&disk)?);
        }
        copy_out(&disk, &shard_dir(id), self.dir).with_context(|| format!("writing to {}", self.dir.display()))?;
        Ok(DayFiles { segments, bundle })
    }

    /// Writes a segment with one block for each record. `records` must be in offset order.
    fn segment(
        &mut self,
        disk: &dyn Disk,
        shard: ShardId,
        records: &mut [(Stream, HistoryRecord)],
    ) -> Result<(SegmentMeta, SegmentContents)> {
        let mut writer = SegmentWriter::create(disk, shard, Offset(records[0].1.offset))?;
        let (mut digest, mut contents) = (0_u128, SegmentContents::default());
        records.sort_by(|a, b| a.0.cmp(&b.0));
        for (stream, record) in &*records {
            let trace_id = record.trace_id();
            let fields = [(&b"trace_id"[..], trace_id.as_bytes())];
            self.encoder.push(stream, record.offset, record.timestamp, record.line().as_bytes(), fields.into_iter());
            let bytes = self.encoder.finish();
            let block = SealedBlockReader::open(bytes.clone())?;
            digest = digest.wrapping_add(block.digest()?);
            writer.push(&bytes, block.summary(), block.streams())?;
            if self.bundled {
                append_block_keys(&block, &mut contents.keys)?;
                contents.streams.push(stream.clone());
            }
        }
        Ok((SegmentMeta { raw_bytes: NOMINAL_SEGMENT_BYTES, ..writer.finish(digest)? }, contents))
    }
}

/// Copies the files of a directory of `disk` to the same path below `root`.
fn copy_out(disk: &dyn Disk, dir: &str, root: &Path) -> std::io::Result<()> {
    fs::create_dir_all(root.join(dir))?;
    for name in disk.list(dir)? {
        let path = format!("{dir}/{name}");
        let file = disk.open(&path, OpenMode::Read)?;
        let mut bytes = vec![0; file.len()? as usize];
        file.read_at(0, &mut bytes)?;
        fs::write(root.join(path), bytes)?;
    }
    Ok(())
}
