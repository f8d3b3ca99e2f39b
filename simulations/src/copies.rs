//! Disk inspection: verifies the files of a transferred snapshot, and detects when a copy of a data directory has become stale.
//!
//! It works on clones of the disks, so inspection does not affect the run.

use std::sync::Arc;

use millpond::cluster::Ages;
use millpond::id::ShardId;
use millpond::storage::lossy::LossyDisk;
use millpond::storage::registry::Registry;
use millpond::storage::repair::{self, Assessment};
use millpond::storage::segment;
use millpond_actors::metadata::StoredAges;

use crate::membership;
use crate::node::Node;

/// Verifies the files listed in a group's newest snapshot, and returns the first problem.
pub fn unlike_its_snapshot(disk: &LossyDisk, shard: &str) -> Option<String> {
    let shard = shard.strip_prefix("shard-").and_then(|number| number.parse().ok()).map_or(ShardId::METADATA, ShardId);
    let disk = disk.copied(&segment::folder(shard));
    let files = match repair::files(&disk, shard) {
        Ok(files) => files,
        Err(error) => return Some(format!("cannot read snapshots: {error}")),
    };
    files.segments.iter().find_map(|meta| match repair::assess(&disk, shard, (meta.from, meta.to)) {
        Ok(Assessment::Whole(_)) => None,
        Ok(Assessment::Unnamed | Assessment::Other(_)) => Some(format!("{} does not match the snapshot", meta.name())),
        Ok(Assessment::Damaged(_, damage)) => Some(format!("{}: {}", damage.file, damage.why)),
        Err(error) => Some(format!("cannot read {}: {error}", meta.name())),
    })
}

/// Returns true if every other member has durably recorded a later generation of `node` than the one in `copy`.
pub fn is_outdated(copy: &LossyDisk, node: &Node, nodes: &[Arc<Node>]) -> bool {
    let (Some(store), Some(copied)) = (node.store(), ages_on(copy)) else { return false };
    let cluster = membership::latest(nodes);
    let others = nodes.iter().filter(|other| other.id != node.id && membership::state(&cluster, other).is_some());
    others.into_iter().all(|other| {
        let told = ages_on(&other.disk()).and_then(|ages| ages.of(store));
        told.is_some_and(|told| told.age > copied.age())
    })
}

/// Returns the generations that a node would recover if it crashed now.
fn ages_on(disk: &LossyDisk) -> Option<Ages> {
    let mut registry = Registry::open(&(Arc::new(disk.image(0, "meta.redb")) as _)).ok()?;
    StoredAges::read(&mut registry).ok().map(|stored| stored.ages)
}
