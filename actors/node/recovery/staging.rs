//! Builds the new cluster's files beside the old ones, and then replaces those.
//!
//! 1. The files are written to `aside-recovery`. The data directory is still that of the old cluster.
//! 2. One write to the registry removes the old identity. From then on no build starts on the directory.
//! 3. [`install`] swaps the files, resets the WAL, and stores the new identity last. It needs nothing but the directory, and each of
//!    its steps can be repeated.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use millpond_core::cluster::{ClusterState, FormationRecord, JoinRecord, NodeIdentity};
use millpond_core::entry::{GroupMembership, HardState, RaftPosition, ShardSnapshot};
use millpond_core::id::{BootId, DataDirId, ShardId, Term};
use millpond_core::storage::disk::Disk;
use millpond_core::storage::snapshot::{self, StoredMetadataSnapshot};
use millpond_core::storage::wal::RaftLogOp;

use super::audit;
use super::error::{RecoveryError, unless_missing};
use super::survivor::Survivor;
use crate::disk_health::ballast;
use crate::metadata::{StoredDataDirGenerations, StoredIdentity};
use crate::runtime::env::RandomSource as _;
use crate::runtime::host::disk::DataDirDisk;
use crate::runtime::host::system::SystemRandom;
use crate::runtime::supervision::ActorError;
use crate::shards::local_replicas::PersistedReplicaList;

/// No delete request finishes while a directory with this prefix exists, so an abandoned attempt cannot keep erased records unnoticed.
const DIR: &str = "aside-recovery";
const REPLACED: [&str; 2] = ["shards", "metadata"];
/// Holds the new id of the data directory, so that another attempt continues the same copy of the tier.
const ID_FILE: &str = "id";
/// If this file exists, it names the directory in which the old files are kept.
const KEEP_FILE: &str = "keep";

pub(super) struct Staging {
    dir: PathBuf,
    pub(super) disk: Arc<dyn Disk>,
}

impl Staging {
    /// Fails unless [`install`] will be able to rename the subdirectories.
    pub(super) fn check(data: &Path) -> Result<(), RecoveryError> {
        let device = data.metadata().map_err(RecoveryError::in_dir(data))?.dev();
        let is_foreign = |found: fs::Metadata| found.is_symlink() || found.dev() != device;
        let mut paths = REPLACED.iter().map(|name| data.join(name));
        paths
            .find(|path| path.symlink_metadata().is_ok_and(is_foreign))
            .map_or(Ok(()), |path| Err(RecoveryError::NotReplaceable(path)))
    }

    /// Returns the new id of the data directory.
    pub(super) fn choose_id(data: &Path) -> DataDirId {
        let random = || DataDirId(u128::from(SystemRandom.next_u64()) << 64 | u128::from(SystemRandom.next_u64()));
        Self::chosen_id(data).unwrap_or_else(random)
    }

    /// Returns the id that an interrupted attempt chose.
    fn chosen_id(data: &Path) -> Option<DataDirId> {
        Some(DataDirId(u128::from_le_bytes(fs::read(data.join(DIR).join(ID_FILE)).ok()?.try_into().ok()?)))
    }

    /// Discards the files of an earlier attempt, because the node may have run since.
    pub(super) fn create(target: &Survivor, id: DataDirId, keep_in: Option<String>) -> Result<Self, ActorError> {
        let dir = target.dir.join(DIR);
        // The disk may be full, and the node writes a new one.
        unless_missing(target.disk.remove(ballast::FILE))?;
        target.disk.create_dir(DIR)?;
        let staging = Self { disk: Arc::new(DataDirDisk::open(&dir)?), dir };
        if Self::chosen_id(&target.dir) != Some(id) {
            staging.write(ID_FILE, &id.0.to_le_bytes())?;
        }
        unless_missing(staging.disk.remove(KEEP_FILE))?;
        if let Some(name) = keep_in {
            staging.write(KEEP_FILE, name.as_bytes())?;
        }
        for name in REPLACED {
            unless_missing(fs::remove_dir_all(staging.dir.join(name)))?;
        }
        staging.disk.sync_dir("")?;
        Ok(staging)
    }

    fn write(&self, name: &str, bytes: &[u8]) -> io::Result<()> {
        fs::write(self.dir.join(name), bytes)?;
        File::open(self.dir.join(name))?.sync_all()
    }

    /// Writes the first snapshot of a shard of `cluster`.
    pub(super) fn write_shard(&self, cluster: &ClusterState, state: ShardSnapshot) -> Result<(), ActorError> {
        let state = ShardSnapshot { fence: cluster.applied(), ..state };
        snapshot::write(&*self.disk, &state, &members(cluster, state.shard).encode())?;
        Ok(())
    }

    pub(super) fn write_metadata(&self, cluster: &ClusterState, term: Term) -> Result<(), ActorError> {
        let stored = StoredMetadataSnapshot {
            position: RaftPosition { index: cluster.applied(), term },
            conf: members(cluster, ShardId::METADATA).encode(),
            state: cluster.encode().into(),
        };
        Ok(snapshot::write_metadata(&*self.disk, &stored)?)
    }

    /// Adds a segment or bundle of a survivor. Such files are never changed in place, so a hard link will do.
    pub(super) fn take_over(&self, survivor: &Path, file: &str) -> io::Result<()> {
        let (from, to) = (survivor.join(file), self.dir.join(file));
        if fs::hard_link(&from, &to).is_err() {
            io::copy(&mut File::open(&from)?, &mut File::create_new(&to)?)?;
        }
        // Even a linked file may have been copied to this host a moment ago.
        File::open(to)?.sync_all()
    }
}

/// Returns the members of a group of the recovered cluster.
fn members(cluster: &ClusterState, shard: ShardId) -> GroupMembership {
    GroupMembership::new(cluster.replica_locations(shard).into_keys(), [])
}

/// Makes the staged files those of the node, and returns the new cluster's state.
pub(super) fn install(target: &mut Survivor) -> Result<ClusterState, ActorError> {
    swap(target)?;
    let damaged = "a snapshot of the new cluster is damaged or missing";
    let stored = snapshot::latest_metadata(&*target.disk)?.newest.ok_or(damaged)?;
    let cluster = ClusterState::decode(&stored.state)?;
    let (node, store) = cluster.members().iter().map(|(node, member)| (*node, member.store)).next().ok_or(damaged)?;
    for (shard, replica) in target.wal.stored_replicas() {
        target.wal.forget(shard, replica)?;
    }
    let mut replicas = PersistedReplicaList::default();
    for (shard, assignment) in cluster.assignments(node, store) {
        let at = snapshot::latest(&*target.disk, shard)?.newest.ok_or(damaged)?.snapshot.position;
        let hard_state = HardState { term: at.term, vote: None, commit: at.index };
        target.wal.append(shard, assignment.replica(), RaftLogOp::Install { at, hard_state })?;
        if shard == ShardId(0) {
            let entries = vec![audit::entry(cluster.catalogue().recoveries()?.last().ok_or(damaged)?, at)];
            target.wal.append(
                shard,
                assignment.replica(),
                RaftLogOp::Append { truncate_from: None, entries, hard_state: None },
            )?;
        }
        if shard != ShardId::METADATA {
            replicas.add(shard, assignment.replica(), &GroupMembership::default());
        }
    }
    target.wal.flush()?;
    if cluster.total_shards() > cluster.initial_shards() {
        replicas.raise_shard_count(cluster.total_shards());
    }
    replicas.write(&mut target.registry)?;
    let log = target.wal.newest_file_generation();
    StoredDataDirGenerations { log, ..StoredDataDirGenerations::default() }.write(&mut target.registry)?;
    target.registry.clear_quarantine()?;
    let formed = FormationRecord::of(BTreeMap::from([(node, store)]));
    let identity = NodeIdentity { store, node, belongs: Some(JoinRecord { formed, joined: cluster.membership() }) };
    StoredIdentity { identity, boot: BootId(0) }.write(&mut target.registry)?;
    Ok(cluster)
}

fn swap(Survivor { dir, disk, .. }: &Survivor) -> io::Result<()> {
    let staged = dir.join(DIR);
    let old = unless_missing(fs::read_to_string(staged.join(KEEP_FILE)))?.unwrap_or_else(|| format!("{DIR}/old"));
    for name in REPLACED {
        if staged.join(name).try_exists()? {
            disk.create_dir(&old)?;
            disk.rename_dir(name, &format!("{old}/{name}"))?;
            disk.rename_dir(&format!("{DIR}/{name}"), name)?;
        }
    }
    disk.sync_dir("")?;
    unless_missing(fs::remove_dir_all(staged))?;
    disk.sync_dir("")
}
