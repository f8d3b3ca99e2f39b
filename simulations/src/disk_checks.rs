//! Disk inspection: verifies the files of a transferred snapshot, and detects when a copy of a data directory has become stale.
//!
//! It works on clones of the disks, so inspection does not affect the run.

use std::sync::Arc;

use millpond_actors::metadata::StoredDataDirGenerations;
use millpond_core::cluster::StaleDataDirDetector;
use millpond_core::id::{Offset, ShardId};
use millpond_core::storage::disk::Disk as _;
use millpond_core::storage::lossy::LossyDisk;
use millpond_core::storage::registry::NodeMetadataFile;
use millpond_core::storage::repair::{self, SegmentHealth};
use millpond_core::storage::{bundle, scrub, segment};

use crate::membership;
use crate::node::SimNode;

/// Verifies the files listed in a group's newest snapshot, and returns the first problem.
pub fn verify_snapshot_files(disk: &LossyDisk, shard: &str) -> Option<String> {
    let shard = shard.strip_prefix("shard-").and_then(|number| number.parse().ok()).map_or(ShardId::METADATA, ShardId);
    let disk = disk.copy_dir(&segment::shard_dir(shard));
    let mut files = match scrub::scrub_targets(&disk, shard) {
        Ok(files) => files,
        Err(error) => return Some(format!("cannot read snapshots: {error}")),
    };
    for listed in &files.bundles {
        match bundle::segments_of(&disk, shard, listed) {
            Ok(segments) => files.segments.extend(segments),
            Err(error) => return Some(error.to_string()),
        }
    }
    files.segments.iter().find_map(|meta| match repair::check_segment(&disk, shard, meta.from) {
        Ok(SegmentHealth::Intact(_)) => None,
        Ok(SegmentHealth::Reencoded(_)) if was_reencoded(&disk, shard, meta.from) => None,
        Ok(SegmentHealth::Unreferenced | SegmentHealth::Reencoded(_)) => {
            Some(format!("{} does not match the snapshot", meta.name()))
        }
        Ok(SegmentHealth::Damaged(_, damage) | SegmentHealth::BundleDamaged(_, damage)) => {
            Some(format!("{}: {}", damage.file, damage.why))
        }
        Err(error) => Some(format!("cannot read {}: {error}", meta.name())),
    })
}

/// Returns true if the previous snapshot had an outdated entry too. A rewrite that stops between its two renames leaves one, which is
/// for the scrubber to correct: a transfer does not read the bundles that it keeps.
fn was_reencoded(disk: &LossyDisk, shard: ShardId, offset: Offset) -> bool {
    let dir = segment::shard_dir(shard);
    let earlier = disk.copy_dir(&dir);
    let newest = earlier.list(&dir).into_iter().flatten().filter(|name| name.ends_with(".redb")).max();
    newest.is_some_and(|name| earlier.remove(&format!("{dir}/{name}")).is_ok())
        && matches!(repair::check_segment(&earlier, shard, offset), Ok(SegmentHealth::Reencoded(_)))
}

/// Returns true if every other member can recognize `copy` as a stale copy of `node`'s data directory, because it has durably recorded a
/// later value of the directory's generation counter.
pub fn is_outdated(copy: &LossyDisk, node: &SimNode, nodes: &[Arc<SimNode>]) -> bool {
    let (Some(data_dir), Some(copied)) = (node.data_dir_id(), durable_generations(copy)) else { return false };
    let cluster = membership::latest(nodes);
    let others = nodes.iter().filter(|other| other.id != node.id && membership::state(&cluster, other).is_some());
    others.into_iter().all(|other| {
        let recorded = durable_generations(&other.disk()).and_then(|generations| generations.last_seen(data_dir));
        recorded.is_some_and(|recorded| recorded.age > copied.current())
    })
}

/// Returns the data directory generation counters, which detect stale copies, that a node would recover if it crashed now.
fn durable_generations(disk: &LossyDisk) -> Option<StaleDataDirDetector> {
    let mut registry = NodeMetadataFile::open(&(Arc::new(disk.crash_image(0, "meta.redb")) as _)).ok()?;
    StoredDataDirGenerations::read(&mut registry).ok().map(|stored| stored.ages)
}
