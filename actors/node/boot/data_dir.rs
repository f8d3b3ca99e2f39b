//! Opens and recovers a node's data directory.

use std::path::Path;
use std::sync::Arc;
use std::{fs, io};

use millpond_core::cluster::{ClusterCommand, ClusterState, NodeIdentity, StaleDataDirDetector};
use millpond_core::id::{BootId, DataDirId, NodeId, ShardId};
use millpond_core::limits;
use millpond_core::storage::disk::Disk;
use millpond_core::storage::quarantine::quarantine;
use millpond_core::storage::registry::NodeMetadataFile;
use millpond_core::storage::snapshot;
use millpond_core::storage::wal::{Wal, WalOptions, WalRecoveryReport};

use super::BootError;
use crate::disk_health::ballast::BallastedDisk;
use crate::metadata::{StoredDataDirGenerations, StoredIdentity};
use crate::runtime::host::disk::DataDirDisk;
use crate::shards::local_replicas::{LocalReplicaState, PersistedReplicaList};

/// A boot id identifies one run of the process. It is the current time in nanoseconds, but at least the previous id plus a random step.
/// This right shift limits the step to about a millisecond.
const BOOT_SPREAD_SHIFT: u32 = 44;
/// The subdirectory that holds a removed node's data while it is being deleted.
const DISCARDED: &str = "discarded";

/// The recovered contents of a data directory.
#[derive(Debug)]
pub struct DataDir {
    /// The recovered WAL. All of its entries have been synced to disk.
    pub wal: Wal,
    pub registry: NodeMetadataFile,
    /// The disk through which all other files are written.
    pub disk: BallastedDisk,
    /// The node's identity, and the boot id of this run.
    pub identity: StoredIdentity,
    /// The counters that detect a data directory restored from an older copy: this directory's, and the last known ones of the peers.
    pub generations: StaleDataDirDetector,
    /// The number of shards that the cluster was formed with, if this node knows it.
    pub shards: Option<u32>,
    /// The number of shards in the registry, or 0 if this node knows of no added shards.
    pub stored_shard_count: u32,
    pub report: WalRecoveryReport,
}

impl DataDir {
    /// Recovers the data directory and records a new boot id in it. Blocks. `now` is the node's clock.
    pub fn open(
        disk: &Arc<dyn Disk>,
        node: NodeId,
        options: WalOptions,
        now: i64,
        random: [u64; 3],
    ) -> Result<Self, BootError> {
        let ballasted = BallastedDisk::new(Arc::clone(disk), limits::BALLAST_RESERVES * options.reserve_bytes);
        let mut registry = open_registry(&(Arc::new(ballasted.clone()) as _))?;

        let aged = StoredDataDirGenerations::read(&mut registry).map_err(BootError::of_registry)?;
        let mut identity = match StoredIdentity::read(&mut registry).map_err(BootError::of_registry)? {
            Some(stored) => stored,
            None => {
                let data_dir = DataDirId(u128::from(random[0]) << 64 | u128::from(random[1]));
                StoredIdentity { identity: NodeIdentity { store: data_dir, node, belongs: None }, boot: BootId(0) }
            }
        };
        if let Some(belongs) = &identity.identity.belongs
            && !millpond_core::mutant!(LostLogAccepted)
        {
            match Wal::newest_generation_on(&**disk)? {
                None => return Err(BootError::WalMissing { cluster: belongs.formed.cluster, node }),
                Some(newest) if newest < aged.log => return Err(BootError::WalOutdated { node }),
                Some(_) => {}
            }
        }
        // The random part keeps the boot ids of this directory and of a copy of it distinct, even if the clock went back.
        let next = identity.boot.0 + 1 + (random[2] >> BOOT_SPREAD_SHIFT);
        identity.boot = BootId(u64::try_from(now).unwrap_or(0).max(next));
        identity.write(&mut registry).map_err(BootError::of_registry)?;
        let (mut wal, report) = Wal::open(Arc::clone(disk), options, random[2])?;
        // Drops the entries of permanently removed replicas. This becomes durable with the first write.
        let local_replicas = PersistedReplicaList::read(&mut registry).map_err(BootError::of_registry)?;
        for (shard, replica) in wal.stored_replicas() {
            if shard != ShardId::METADATA
                && local_replicas.state(shard, replica).map_err(BootError::of_registry)? == LocalReplicaState::Removed
            {
                wal.forget(shard, replica)?;
            }
        }
        let (shards, stored_shard_count) = (initial_shard_count(&**disk, &mut wal), local_replicas.shard_count());
        let aged = StoredDataDirGenerations {
            ages: aged.ages.start_incarnation(identity.boot),
            log: wal.newest_file_generation(),
            replicas_as_of: aged.replicas_as_of,
        };
        aged.write(&mut registry).map_err(BootError::of_registry)?;
        Ok(Self {
            wal,
            registry,
            disk: ballasted,
            identity,
            generations: aged.ages,
            shards,
            stored_shard_count,
            report,
        })
    }

    /// Fails if the cluster was formed with a different number of shards. Routing depends on that number, even after shards were added.
    pub fn check_shards(&self, configured: u32) -> Result<(), BootError> {
        match self.shards.filter(|formed| *formed != configured && !millpond_core::mutant!(OtherShardsAccepted)) {
            Some(formed) => Err(BootError::ShardCount { formed, configured }),
            None => Ok(()),
        }
    }
}

/// Returns the identity in the data directory at `dir`, or `None` if it is new. Blocks.
pub fn stored_identity(dir: &Path) -> Result<Option<NodeIdentity>, BootError> {
    let disk: Arc<dyn Disk> = Arc::new(DataDirDisk::open(dir)?);
    // The last run may have stopped in `discard`.
    remove_discarded(dir)?;
    let stored = StoredIdentity::read(&mut NodeMetadataFile::open(&disk)?);
    Ok(stored.map_err(BootError::of_registry)?.map(|stored| stored.identity))
}

/// Deletes the data of a node that its cluster has removed, so that a new node can use the directory. Blocks.
pub fn discard(dir: &Path) -> Result<(), BootError> {
    quarantine(&DataDirDisk::open(dir)?, DISCARDED).map_err(BootError::Quarantine)?;
    remove_discarded(dir)
}

fn remove_discarded(dir: &Path) -> Result<(), BootError> {
    match fs::remove_dir_all(dir.join(DISCARDED)) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(BootError::Quarantine(error)),
        Ok(()) | Err(_) => Ok(()),
    }
}

/// Opens the registry (the node's local key-value file). If it marks the data directory as a stale copy, moves all contents aside and opens
/// a new registry.
fn open_registry(disk: &Arc<dyn Disk>) -> Result<NodeMetadataFile, BootError> {
    let mut registry = NodeMetadataFile::open(disk)?;
    let Some(reason) = registry.quarantine_reason()? else { return Ok(registry) };
    let stored = StoredIdentity::read(&mut registry).map_err(BootError::of_registry)?;
    let dir = format!("aside-{}", stored.map_or(DataDirId(0), |stored| stored.identity.store));
    drop(registry);
    quarantine(&**disk, &dir).map_err(BootError::Quarantine)?;
    let reason = String::from_utf8_lossy(&reason);
    tracing::warn!(folder = dir, %reason, "the contents of the data directory were quarantined; delete them after this node has been replaced");
    Ok(NodeMetadataFile::open(disk)?)
}

/// Returns the initial number of shards according to the metadata group's snapshot or Raft log. Uncommitted entries count too, because a
/// restarted node does not know yet which are committed. Returns `None` if either is unreadable: the replica reports and repairs that.
fn initial_shard_count(disk: &dyn Disk, wal: &mut Wal) -> Option<u32> {
    let stored = snapshot::latest_metadata(disk).ok()?.newest;
    let known = stored.and_then(|stored| ClusterState::decode(&stored.state).ok());
    let mut shards = known.map_or(0, |cluster| cluster.initial_shards() as usize);
    if shards > 0 {
        return u32::try_from(shards).ok();
    }
    let replicas = wal.stored_replicas().into_iter().filter(|(shard, _)| *shard == ShardId::METADATA);
    for (shard, replica) in replicas.collect::<Vec<_>>() {
        for entry in wal.load(shard, replica).ok()?.entries {
            if let Ok(ClusterCommand::PlaceShards { map }) = ClusterCommand::decode(&entry.payload) {
                shards = map.shards.len();
            }
        }
    }
    u32::try_from(shards).ok().filter(|shards| *shards > 0)
}
