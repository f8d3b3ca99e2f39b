//! What a node stores about itself in its local key-value file (the registry), as MessagePack: its identity, its cluster, its latest
//! process start, and the counters that detect a data directory restored from an older copy.

use millpond_core::cluster::{JoinRecord, NodeIdentity, StaleDataDirDetector};
use millpond_core::id::BootId;
use millpond_core::storage::registry::{NodeMetadataFile, UnfinishedRecovery};
use serde::{Deserialize, Serialize};

use crate::runtime::supervision::ActorError;

/// Replaces the identity while a recovery swaps the files. It is a MessagePack string, so older builds fail to decode it and quote it.
const WITHDRAWN: &[u8] = b"\xb3unfinished recovery";

/// The node identity as persisted in the registry.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct StoredIdentity {
    pub identity: NodeIdentity,
    /// Identifies the node's latest process start. The next value is always higher, even if the clock went backwards, because peers drop
    /// messages from earlier runs.
    pub boot: BootId,
}

impl StoredIdentity {
    /// Reads the identity, or returns `None` for a new data directory. Blocks on disk I/O.
    pub fn read(registry: &mut NodeMetadataFile) -> Result<Option<Self>, ActorError> {
        let Some(stored) = registry.identity()? else { return Ok(None) };
        if stored == WITHDRAWN {
            return Err(UnfinishedRecovery.into());
        }
        Ok(Some(rmp_serde::from_slice(&stored)?))
    }

    /// Durably removes the identity, so that no node starts until another one is written.
    pub fn withdraw(registry: &mut NodeMetadataFile) -> Result<(), ActorError> {
        Ok(registry.set_identity(WITHDRAWN)?)
    }

    pub fn is_withdrawn(registry: &mut NodeMetadataFile) -> Result<bool, ActorError> {
        Ok(registry.identity()?.is_some_and(|stored| stored == WITHDRAWN))
    }

    /// Writes the identity and blocks until it is durable.
    pub fn write(&self, registry: &mut NodeMetadataFile) -> Result<(), ActorError> {
        Ok(registry.set_identity(&rmp_serde::to_vec(self)?)?)
    }
}

/// The persisted counters with which a node detects that its data directory was restored from an older copy.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredDataDirGenerations {
    /// A counter that increases while this data directory is in use, and the last known counters of its peers. A lower value reveals an
    /// older copy.
    pub ages: StaleDataDirDetector,
    /// The newest WAL generation when this process started. The WAL never falls below it.
    pub log: u64,
    /// See `NodeContext::replicas_as_of`. It is stored after the other fields, where older builds ignore it.
    #[serde(skip)]
    pub replicas_as_of: Option<i64>,
}

impl StoredDataDirGenerations {
    /// Reads the data directory's generation counters, or returns the default if only older builds have used the directory. Blocks on disk
    /// I/O.
    pub fn read(registry: &mut NodeMetadataFile) -> Result<Self, ActorError> {
        let Some(stored) = registry.generations()? else { return Ok(Self::default()) };
        let mut rest = &stored[..];
        let mut counters: Self = rmp_serde::from_read(&mut rest)?;
        if !rest.is_empty() {
            counters.replicas_as_of = rmp_serde::from_read(&mut rest)?;
        }
        if !rest.is_empty() {
            counters.ages.earlier = rmp_serde::from_slice(rest)?;
        }
        Ok(counters)
    }

    /// Writes the data directory's generation counters and blocks until they are durable.
    pub fn write(&self, registry: &mut NodeMetadataFile) -> Result<(), ActorError> {
        let appended = [rmp_serde::to_vec(&self.replicas_as_of)?, rmp_serde::to_vec(&self.ages.earlier)?].concat();
        Ok(registry.set_generations(&[rmp_serde::to_vec(self)?, appended].concat())?)
    }
}

/// Updates the counters that detect an outdated copy of the data directory, and blocks until they are durable.
pub(super) fn record_generations(
    registry: &mut NodeMetadataFile,
    generations: StaleDataDirDetector,
    replicas_as_of: Option<i64>,
) -> Result<StaleDataDirDetector, ActorError> {
    let stored = StoredDataDirGenerations::read(registry)?;
    let stored = StoredDataDirGenerations { ages: generations, replicas_as_of, ..stored };
    stored.write(registry)?;
    Ok(stored.ages)
}

/// Records this node's cluster membership and blocks until it is durable.
pub(super) fn record_formation(registry: &mut NodeMetadataFile, belonging: &JoinRecord) -> Result<(), ActorError> {
    let stored = StoredIdentity::read(registry)?;
    let mut stored = stored.ok_or("the registry contains no node identity")?;
    stored.identity.belongs = Some(belonging.clone());
    stored.write(registry)
}
