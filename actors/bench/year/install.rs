//! Puts a history under a stopped cluster, by replacing each replica's snapshot with one at the same Raft position.
//!
//! Raft does not interpret a snapshot, so this is sound if all replicas of a shard get the same one and no later entry has records. Sealing
//! everything before the nodes stop ensures both.

use std::fs;
use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use millpond_actors::runtime::host::disk::DataDirDisk;
use millpond_core::entry::{BundleMeta, RaftPosition, SegmentMeta, ShardSnapshot};
use millpond_core::id::{Offset, ShardId};
use millpond_core::storage::segment::shard_dir;
use millpond_core::storage::snapshot::{self, StoredShardSnapshot};

use super::cluster::YearCluster;
use super::files::{DayFiles, HistoryFiles};
use super::history::{History, SHARDS};

pub(super) fn install(cluster: &mut YearCluster, files: &HistoryFiles, history: &History) -> Result<()> {
    let disks = cluster.nodes().iter().map(|node| DataDirDisk::open(&node.data)).collect::<Result<Vec<_>, _>>()?;
    for shard in 0..SHARDS {
        let days: Vec<&DayFiles> = files.of(shard, history).collect();
        let mut positions = Vec::new();
        for disk in &disks {
            positions.push(replace_snapshot(disk, ShardId(shard), &days, history)?);
            let dir = shard_dir(ShardId(shard));
            link(&files.dir().join(&dir), &disk.root().join(&dir), &days).context("linking the history")?;
        }
        ensure!(
            positions.windows(2).all(|pair| pair[0] == pair[1]),
            "the replicas of shard {shard} stopped at different seals"
        );
    }
    cluster.expect_offsets((0..SHARDS).map(|shard| history.offsets(shard).end).sum());
    files.flush()
}

/// Replaces all files of a replica with a snapshot of the history, and returns its position.
fn replace_snapshot(disk: &DataDirDisk, shard: ShardId, days: &[&DayFiles], history: &History) -> Result<RaftPosition> {
    let stored = snapshot::latest(disk, shard)?.newest.with_context(|| format!("{shard} has no snapshot"))?;
    let StoredShardSnapshot { snapshot: sealed, conf } = stored;
    let unbundled = days.iter().filter(|day| day.bundle.is_none());
    let offsets = history.offsets(shard.0);
    let replacement = ShardSnapshot {
        first_offset: Offset(offsets.start),
        next_offset: Offset(offsets.end),
        segments: unbundled.flat_map(|day| day.segments.iter().copied()).collect(),
        bundles: days.iter().filter_map(|day| day.bundle).collect(),
        ..sealed
    };
    fs::remove_dir_all(disk.root().join(shard_dir(shard)))?;
    snapshot::write(disk, &replacement, &conf)?;
    Ok(replacement.position)
}

/// Links the files of these days. Nodes never modify such files, so they can share them.
fn link(from: &Path, to: &Path, days: &[&DayFiles]) -> std::io::Result<()> {
    for day in days {
        for name in day.segments.iter().map(SegmentMeta::name).chain(day.bundle.iter().map(BundleMeta::name)) {
            fs::hard_link(from.join(&name), to.join(&name))?;
        }
    }
    Ok(())
}
