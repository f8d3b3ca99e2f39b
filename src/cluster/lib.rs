//! The state of the metadata group: the cluster id, its members, the placement of every replica, and the moves in progress.
//!
//! [`ClusterState`] is a replicated state machine: applying the same committed commands gives the same state on every node. [`ClusterFormation`] runs
//! before the group exists, and decides whether this node may join one and which peers it accepts. Neither depends on consensus, networking
//! or files.
//!
//! Every node runs a replica of the metadata group. A few are voters and have a placement like a shard; the others are observers (Raft
//! learners). An observer keeps its replica id when it is promoted, and a demoted voter becomes its node's observer. A node whose data
//! directory was lost gets a new observer replica, which coexists with the lost voter until that is removed.
//!
//! A command is encoded as MessagePack `[version, command]`, and a snapshot as `[version, state]`. Every release reads version 3; higher
//! versions require a higher cluster version. Once shards were added, `[initial, writable]` with the shard counts follows the
//! snapshot. Once the catalogue is used, it follows those counts, or nil in their place. The enclosing format checksums all of them.

mod apply;
mod catalogue;
mod command;
mod decoy;
mod describe;
mod desired;
mod erasure;
mod formation;
mod growth;
mod ownership;
mod quota;
mod reconcile;
mod recovery;
mod saved_search;
mod tokens;
mod unaccounted;
mod version;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use millpond_base::access::TokensAndTenantLimits;
use millpond_base::class::ErrorClass;
use millpond_base::id::{ClusterId, ClusterVersion, DataDirId, NodeId, RaftIndex, ReplicaId, ShardId};
use millpond_placement::{MemberState, MoveId, ReplicaIdAllocator, ReplicaMove, ShardMap, ShardPlacement};
use serde::{Deserialize, Serialize};

pub use catalogue::{Catalogue, CatalogueValue, ObjectChange, UndecodableObject, Versioned};
pub use command::{ClusterCommand, ClusterCommandError, ClusterCommandOutcome};
pub use decoy::{Decoy, ErasureWaits};
pub use desired::{DesiredMembers, ReplicaAssignment};
pub use erasure::{ErasureProgress, ReplicaErasure, StorageReport, StorageReports};
pub use formation::{
    AnnouncedGeneration, BuildVersions, ClaimedCluster, ClusterFormation, DuplicateProcessDecision, FormationDecision,
    FormationError, FormationRecord, FormationSettings, HelloMessage, IncompatibleBuild, JoinRecord, Membership,
    MembershipEntry, MetadataGroupConfig, NodeIdentity, PeerHandshakeError, SettingsFingerprint, StaleDataDirDetector,
    UnregisteredNode, VersionRange, cluster_id,
};
pub use growth::StoredShardCount;
pub use ownership::{Marker, NotOwned, StoreClaim};
pub use quota::{CAPACITY, KindUsage, Owner, QuotaKind};
pub use reconcile::{MembershipStep, RaftGroupView, VoterChangeGuard};
pub use recovery::Recovery;
pub use saved_search::SavedSearch;
pub use unaccounted::{SweepFacts, UnaccountedObjects};
pub use version::UpgradeStatus;

/// The oldest and newest encoding versions of commands and snapshots that this build reads.
const OLDEST: u8 = ClusterVersion::FIRST.encoding();
const NEWEST: u8 = ClusterVersion::NEWEST.encoding();

/// A current or removed member of the cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterMember {
    /// The id of the node's data directory.
    pub store: DataDirId,
    /// The address that peers connect to.
    pub address: String,
    pub state: MemberState,
    /// The node's failure domain. Nodes without a zone share the empty zone.
    pub zone: String,
}

impl ClusterMember {
    /// Creates an active member.
    pub fn new(data_dir: DataDirId, address: String, zone: String) -> Self {
        Self { store: data_dir, address, state: MemberState::Active, zone }
    }
}

/// The replicated state of the metadata group.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterState {
    applied: RaftIndex,
    identity: Option<ClusterId>,
    members: BTreeMap<NodeId, ClusterMember>,
    shards: ShardMap,
    replica_ids: ReplicaIdAllocator,
    /// The initial voters of each shard.
    founders: BTreeMap<ShardId, BTreeSet<ReplicaId>>,
    /// The replication factor, or 0 before the shards are placed.
    copies: u32,
    /// The voters of the metadata group.
    metadata: ShardPlacement,
    /// The non-voting replicas of the metadata group.
    observers: BTreeMap<NodeId, ReplicaId>,
    /// The replica moves in progress, at most one per Raft group.
    moves: BTreeMap<ShardId, ReplicaMove>,
    highest_move: MoveId,
    /// The replicas whose node has lost its data directory, and that are still voters or are being added by a move.
    lost: BTreeSet<ReplicaId>,
    /// The cluster version. Not serialized while it is the first version, whose nodes cannot decode this field.
    #[serde(default = "first_cluster_version", skip_serializing_if = "is_first_cluster_version")]
    level: ClusterVersion,
    /// The access tokens and tenant limits. Not serialized if empty, which it always is below [`ClusterVersion::ACCESS`].
    #[serde(default, skip_serializing_if = "TokensAndTenantLimits::is_empty")]
    access: Arc<TokensAndTenantLimits>,
    /// Set once shards were added. It is encoded after the state, because fields are positional and `access` may be omitted.
    #[serde(skip)]
    growth: Option<growth::ShardGrowth>,
    /// Encoded after `growth`.
    #[serde(skip)]
    catalogue: Catalogue,
}

fn first_cluster_version() -> ClusterVersion {
    ClusterVersion::FIRST
}

fn is_first_cluster_version(cluster_version: &ClusterVersion) -> bool {
    *cluster_version == ClusterVersion::FIRST
}

/// An error that prevents this node from following the metadata group.
#[derive(Debug, thiserror::Error)]
pub enum ClusterDecodeError {
    /// A committed command or a snapshot has an unsupported encoding version.
    #[error(
        "{what} has version {version}, but this build reads versions {OLDEST} to {NEWEST}; {}",
        if *version > NEWEST { "upgrade this node" } else { "that version was never released, so start with an empty data directory" }
    )]
    Version { what: &'static str, version: u8 },
    /// A committed command or a snapshot is malformed.
    #[error("cannot decode {what} ({bytes} bytes)")]
    Undecodable {
        what: &'static str,
        bytes: usize,
        /// The decoder's error, or `None` if the version prefix is invalid.
        source: Option<rmp_serde::decode::Error>,
    },
}

impl ClusterDecodeError {
    pub fn class(&self) -> ErrorClass {
        match self {
            Self::Version { .. } | Self::Undecodable { .. } => ErrorClass::Fatal,
        }
    }
}

impl Default for ClusterState {
    fn default() -> Self {
        Self {
            applied: RaftIndex(0),
            identity: None,
            members: BTreeMap::new(),
            shards: ShardMap::default(),
            replica_ids: ReplicaIdAllocator::after(ReplicaId(0)),
            founders: BTreeMap::new(),
            copies: 0,
            metadata: ShardPlacement { shard: ShardId::METADATA, replicas: BTreeMap::new() },
            observers: BTreeMap::new(),
            moves: BTreeMap::new(),
            highest_move: MoveId(0),
            lost: BTreeSet::new(),
            level: ClusterVersion::FIRST,
            access: Arc::default(),
            growth: None,
            catalogue: Catalogue::default(),
        }
    }
}

impl ClusterState {
    /// Returns the cluster id, or `None` before the cluster is formed.
    pub fn id(&self) -> Option<ClusterId> {
        self.identity
    }

    /// Returns all members, including removed ones.
    pub fn members(&self) -> &BTreeMap<NodeId, ClusterMember> {
        &self.members
    }

    /// Returns the shard map, which is empty with epoch 0 before the first placement. The epoch increases with every placement change,
    /// including changes to the metadata group and lost replicas.
    pub fn shards(&self) -> &ShardMap {
        &self.shards
    }

    /// Returns true once the initial shards have been assigned to nodes.
    pub fn is_placed(&self) -> bool {
        !self.shards.shards.is_empty()
    }

    /// Returns the replication factor, or 0 before the first placement.
    pub fn replication_factor(&self) -> u32 {
        self.copies
    }

    /// Returns the placement of the metadata group's voters, which is empty before the cluster is formed.
    pub fn metadata(&self) -> &ShardPlacement {
        &self.metadata
    }

    /// Returns the replica moves in progress.
    pub fn moves(&self) -> &BTreeMap<ShardId, ReplicaMove> {
        &self.moves
    }

    /// Returns the replicas whose node has lost its data directory, and that are still voters or are being added by a move. They must never
    /// be started again.
    pub fn lost(&self) -> &BTreeSet<ReplicaId> {
        &self.lost
    }

    /// Returns the access tokens and tenant limits.
    pub fn access(&self) -> &TokensAndTenantLimits {
        &self.access
    }

    /// Returns the allocator of replica ids, for planning the initial shard map.
    pub fn replica_ids(&self) -> ReplicaIdAllocator {
        self.replica_ids
    }

    /// Returns the initial voters of a shard, regardless of its current membership. Replicas that are added later learn the membership from
    /// the Raft log.
    pub fn initial_voters(&self, shard: ShardId) -> Option<&BTreeSet<ReplicaId>> {
        self.founders.get(&shard)
    }

    /// Returns the index of the last applied entry.
    pub fn applied(&self) -> RaftIndex {
        self.applied
    }

    /// Applies a committed entry. An entry that was already applied is a no-op.
    ///
    /// # Errors
    /// Fails if the payload cannot be decoded. The node must then stop following the group; other nodes may run a newer build.
    pub fn apply(&mut self, index: RaftIndex, payload: &[u8]) -> Result<ClusterCommandOutcome, ClusterDecodeError> {
        if index <= self.applied {
            return Ok(ClusterCommandOutcome::Nothing);
        }
        let command = if payload.is_empty() { None } else { Some(ClusterCommand::decode(payload)?) };
        self.applied = index;
        let outcome = command.map_or(Ok(ClusterCommandOutcome::Nothing), |command| self.execute(command));
        Ok(outcome.unwrap_or_else(|why| ClusterCommandOutcome::Refused { why }))
    }

    /// Encodes the whole state as a snapshot.
    pub fn encode(&self) -> Vec<u8> {
        let mut bytes = encode(self.level, self);
        if self.growth.is_some() || !self.catalogue.is_empty() {
            rmp_serde::encode::write(&mut bytes, &self.growth).expect("serializing plain data cannot fail");
        }
        if !self.catalogue.is_empty() {
            // A buffer that grows by doubling takes several times the catalogue's size, because freed pages stay resident for a while.
            bytes.reserve_exact(self.catalogue.encoded_bytes_max());
            rmp_serde::encode::write(&mut bytes, &self.catalogue).expect("serializing plain data cannot fail");
        }
        bytes
    }

    /// Decodes a snapshot.
    pub fn decode(bytes: &[u8]) -> Result<Self, ClusterDecodeError> {
        decode("a snapshot of the metadata group", bytes, |mut value| {
            let state = rmp_serde::from_read(&mut value)?;
            let growth = if value.is_empty() { None } else { rmp_serde::from_read(&mut value)? };
            let catalogue = if value.is_empty() { Catalogue::default() } else { rmp_serde::from_slice(value)? };
            Ok(Self { growth, catalogue, ..state })
        })
    }
}

fn encode(cluster_version: ClusterVersion, value: &impl Serialize) -> Vec<u8> {
    rmp_serde::to_vec(&(cluster_version.encoding(), value)).expect("serializing plain data cannot fail")
}

fn decode<T>(
    what: &'static str,
    bytes: &[u8],
    read: impl FnOnce(&[u8]) -> Result<T, rmp_serde::decode::Error>,
) -> Result<T, ClusterDecodeError> {
    // `[version, value]`: 0x92 starts a two-element array, and a small integer takes one byte.
    match bytes {
        [0x92, OLDEST..=NEWEST, value @ ..] => read(value).map_err(|source| ClusterDecodeError::Undecodable {
            what,
            bytes: bytes.len(),
            source: Some(source),
        }),
        [0x92, version @ 0..=0x7f, ..] => Err(ClusterDecodeError::Version { what, version: *version }),
        [..] => Err(ClusterDecodeError::Undecodable { what, bytes: bytes.len(), source: None }),
    }
}

#[cfg(test)]
mod tests;
