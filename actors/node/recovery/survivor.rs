//! A surviving data directory, locked and opened as its node would open it.

use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use millpond_core::config::Config;
use millpond_core::entry::{RecoveredRaftLog, ShardSnapshot};
use millpond_core::id::{ClusterId, DataDirId, NodeId, ShardId};
use millpond_core::recovery::SurvivingReplica;
use millpond_core::storage::disk::Disk;
use millpond_core::storage::registry::{self, NodeMetadataFile};
use millpond_core::storage::snapshot::StoredMetadataSnapshot;
use millpond_core::storage::wal::Wal;

use super::error::{RecoveryError, unless_missing};
use crate::boot::wal_options;
use crate::metadata::{StoredDataDirGenerations, StoredIdentity};
use crate::runtime::env::RandomSource as _;
use crate::runtime::host::disk::{DataDirDisk, DataDirError};
use crate::runtime::host::system::SystemRandom;
use crate::shards::local_replicas::PersistedReplicaList;

pub(super) struct Survivor {
    pub(super) dir: PathBuf,
    pub(super) registry: NodeMetadataFile,
    pub(super) wal: Wal,
    pub(super) disk: Arc<dyn Disk>,
}

#[derive(Clone, Copy, Debug)]
pub struct SurvivorIdentity {
    pub cluster: ClusterId,
    pub node: NodeId,
    pub data_dir: DataDirId,
}

impl Survivor {
    pub(super) fn open(dir: &Path, config: &Config) -> Result<Self, RecoveryError> {
        let file = unless_missing(dir.join(registry::FILE).metadata()).map_err(RecoveryError::in_dir(dir))?;
        Self::lock(dir, file.ok_or_else(|| RecoveryError::NoData(dir.to_owned()))?.uid(), config)
    }

    /// Like [`Self::open`], but the directory may be empty or missing.
    pub(super) fn create(dir: &Path, config: &Config) -> Result<Self, RecoveryError> {
        std::fs::create_dir_all(dir).map_err(RecoveryError::in_dir(dir))?;
        Self::lock(dir, dir.metadata().map_err(RecoveryError::in_dir(dir))?.uid(), config)
    }

    fn lock(dir: &Path, owner: u32, config: &Config) -> Result<Self, RecoveryError> {
        if rustix::process::geteuid().is_root() && owner != 0 {
            return Err(RecoveryError::OtherOwner { dir: dir.to_owned(), owner });
        }
        let disk: Arc<dyn Disk> = match DataDirDisk::open(dir) {
            Err(DataDirError::InUse { dir, holder }) => return Err(RecoveryError::InUse { dir, holder }),
            opened => Arc::new(opened.map_err(RecoveryError::in_dir(dir))?),
        };
        let mut registry = NodeMetadataFile::open(&disk).map_err(RecoveryError::in_dir(dir))?;
        let expected = StoredDataDirGenerations::read(&mut registry).map_err(RecoveryError::in_dir(dir))?.log;
        let is_new = registry.identity().map_err(RecoveryError::in_dir(dir))?.is_none();
        if !is_new && Wal::newest_generation_on(&*disk).map_err(RecoveryError::in_dir(dir))? < Some(expected) {
            return Err(RecoveryError::WalMissing(dir.to_owned()));
        }
        let opened = Wal::open(Arc::clone(&disk), wal_options(config), SystemRandom.next_u64());
        Ok(Self { dir: dir.to_owned(), registry, wal: opened.map_err(RecoveryError::in_dir(dir))?.0, disk })
    }

    pub(super) fn identity(&mut self) -> Result<SurvivorIdentity, RecoveryError> {
        let stored = StoredIdentity::read(&mut self.registry).map_err(RecoveryError::in_dir(&self.dir))?;
        let identity = stored.and_then(|StoredIdentity { identity, .. }| {
            Some(SurvivorIdentity {
                cluster: identity.belongs?.formed.cluster,
                node: identity.node,
                data_dir: identity.store,
            })
        });
        identity.ok_or_else(|| RecoveryError::NoData(self.dir.clone()))
    }

    /// Returns `None` if the replica is damaged.
    pub(super) fn metadata(&mut self) -> Result<Option<SurvivingReplica<StoredMetadataSnapshot>>, RecoveryError> {
        let log = match self.wal.stored_replicas().into_iter().filter(|(shard, _)| *shard == ShardId::METADATA).max() {
            Some((shard, replica)) => self.wal.load(shard, replica).map_err(RecoveryError::in_dir(&self.dir))?,
            None => RecoveredRaftLog::default(),
        };
        SurvivingReplica::of_metadata(&*self.disk, log).map_err(RecoveryError::in_dir(&self.dir))
    }

    /// Returns `None` if the replica is damaged, and an empty one if the node had none.
    pub(super) fn shard(&mut self, shard: ShardId) -> Result<Option<SurvivingReplica<ShardSnapshot>>, RecoveryError> {
        let replicas = PersistedReplicaList::read(&mut self.registry).map_err(RecoveryError::in_dir(&self.dir))?;
        let Some((_, replica)) = replicas.live().find(|(held, _)| *held == shard) else {
            return Ok(Some(SurvivingReplica::empty()));
        };
        let log = self.wal.load(shard, replica).map_err(RecoveryError::in_dir(&self.dir))?;
        SurvivingReplica::of_shard(&*self.disk, shard, log).map_err(RecoveryError::in_dir(&self.dir))
    }
}
