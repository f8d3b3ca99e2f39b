//! The durable list of replicas that have started on this node, with their initial members, and tombstones for removed ones.
//!
//! The list outlives the replicas' own files. It prevents a replica from restarting on an empty Raft log, having forgotten its votes.
//!
//! The registry stores it as MessagePack: a map from the group's id to `[replica, members, gone]`, with the members encoded by
//! `GroupMembership::encode`. Once shards were added to the cluster, their total number follows as a second value.

use std::collections::BTreeMap;

use millpond_core::entry::GroupMembership;
use millpond_core::id::{ReplicaId, ShardId};
use millpond_core::storage::registry::NodeMetadataFile;
use millpond_core::storage::snapshot::SnapshotError;
use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;

use crate::runtime::supervision::ActorError;

/// The latest replica of one group on this node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct PersistedReplica {
    replica: ReplicaId,
    members: ByteBuf,
    gone: bool,
}

/// The latest replica of each group on this node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct PersistedReplicaList {
    entries: BTreeMap<ShardId, PersistedReplica>,
    /// The number of shards in the cluster, or 0 if none were added. A restarted node needs it before its cluster state has caught up.
    #[serde(skip)]
    shard_count: u32,
}

/// The state of a replica id on this node, which determines whether it may run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LocalReplicaState {
    /// The replica has started before, with these initial members. Its state is in its files and its Raft log.
    Started(GroupMembership),
    /// The replica has never run here, and may start on an empty Raft log.
    New,
    /// The replica was removed or superseded, and must never run here again.
    Removed,
}

impl PersistedReplicaList {
    /// Reads the list of local replicas from the node's key-value file. Blocking.
    pub fn read(registry: &mut NodeMetadataFile) -> Result<Self, ActorError> {
        let Some(stored) = registry.local_replicas()? else { return Ok(Self::default()) };
        let mut rest = &stored[..];
        let list = rmp_serde::from_read(&mut rest)?;
        let shard_count = if rest.is_empty() { 0 } else { rmp_serde::from_slice(rest)? };
        Ok(Self { shard_count, ..list })
    }

    /// Writes the list of local replicas durably. Blocking.
    pub fn write(&self, registry: &mut NodeMetadataFile) -> Result<(), SnapshotError> {
        let mut bytes = rmp_serde::to_vec(self).expect("serializing plain data cannot fail");
        if self.shard_count > 0 {
            rmp_serde::encode::write(&mut bytes, &self.shard_count).expect("serializing plain data cannot fail");
        }
        registry.set_local_replicas(&bytes)
    }

    /// Returns the number of shards in the cluster, or 0 if none were added.
    pub fn shard_count(&self) -> u32 {
        self.shard_count
    }

    /// Records added shards. A lower count is ignored, because a restarted node replays older cluster states.
    pub fn raise_shard_count(&mut self, count: u32) {
        self.shard_count = self.shard_count.max(count);
    }

    /// Returns the state of a replica. Ids increase, so an id below the group's latest counts as removed.
    ///
    /// # Errors
    /// Fails if the stored members cannot be decoded.
    pub fn state(&self, shard: ShardId, replica: ReplicaId) -> Result<LocalReplicaState, ActorError> {
        let Some(entry) = self.entries.get(&shard).filter(|entry| entry.replica >= replica) else {
            return Ok(LocalReplicaState::New);
        };
        if entry.gone || entry.replica > replica {
            return Ok(LocalReplicaState::Removed);
        }
        Ok(LocalReplicaState::Started(GroupMembership::decode(&entry.members)?))
    }

    /// Records a new replica with its initial members.
    ///
    /// # Panics
    /// Panics if the group's previous replica is not removed or does not have a lower id.
    pub fn add(&mut self, shard: ShardId, replica: ReplicaId, members: &GroupMembership) {
        assert!(
            self.entries.get(&shard).is_none_or(|entry| entry.gone && entry.replica < replica),
            "{shard} already has a live or newer replica on this node"
        );
        let members = ByteBuf::from(members.encode());
        self.entries.insert(shard, PersistedReplica { replica, members, gone: false });
    }

    /// Marks a replica as permanently removed. Returns true if this changed the list.
    pub fn mark_removed(&mut self, shard: ShardId, replica: ReplicaId) -> bool {
        let entry = self.entries.get_mut(&shard).filter(|entry| entry.replica == replica);
        entry.is_some_and(|entry| !std::mem::replace(&mut entry.gone, true))
    }

    /// Returns the replicas that have started and are not removed.
    pub fn live(&self) -> impl Iterator<Item = (ShardId, ReplicaId)> {
        self.entries.iter().filter(|(_, entry)| !entry.gone).map(|(shard, entry)| (*shard, entry.replica))
    }

    /// Returns the removed replicas that have no successor on this node.
    pub fn removed(&self) -> impl Iterator<Item = (ShardId, ReplicaId)> {
        self.entries.iter().filter(|(_, entry)| entry.gone).map(|(shard, entry)| (*shard, entry.replica))
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use millpond_core::storage::disk::Disk;
    use millpond_core::storage::lossy::LossyDisk;

    use super::*;

    const SHARD: ShardId = ShardId(3);

    #[test]
    fn a_removed_or_superseded_replica_never_runs_again() {
        let mut replicas = PersistedReplicaList::default();
        let members = GroupMembership::new([ReplicaId(5), ReplicaId(6)], []);
        assert_eq!(replicas.state(SHARD, ReplicaId(5)).unwrap(), LocalReplicaState::New);
        replicas.add(SHARD, ReplicaId(5), &members);
        assert_eq!(replicas.state(SHARD, ReplicaId(5)).unwrap(), LocalReplicaState::Started(members));
        assert!(replicas.mark_removed(SHARD, ReplicaId(5)) && !replicas.mark_removed(SHARD, ReplicaId(5)));
        replicas.add(SHARD, ReplicaId(9), &GroupMembership::default());
        for (replica, state) in [
            (5, LocalReplicaState::Removed),
            (7, LocalReplicaState::Removed),
            (9, LocalReplicaState::Started(GroupMembership::default())),
            (10, LocalReplicaState::New),
        ] {
            assert_eq!(replicas.state(SHARD, ReplicaId(replica)).unwrap(), state, "replica {replica}");
        }
    }

    #[test]
    fn the_list_round_trips_through_the_registry() {
        let mut registry = NodeMetadataFile::open(&(Arc::new(LossyDisk::new(1)) as Arc<dyn Disk>)).unwrap();
        assert_eq!(PersistedReplicaList::read(&mut registry).unwrap(), PersistedReplicaList::default());
        let mut replicas = PersistedReplicaList::default();
        replicas.add(SHARD, ReplicaId(5), &GroupMembership::new([ReplicaId(5)], [ReplicaId(6)]));
        replicas.add(ShardId(4), ReplicaId(7), &GroupMembership::default());
        replicas.mark_removed(ShardId(4), ReplicaId(7));
        replicas.write(&mut registry).unwrap();
        let read = PersistedReplicaList::read(&mut registry).unwrap();
        assert_eq!(read, replicas);
        assert_eq!(read.live().collect::<Vec<_>>(), [(SHARD, ReplicaId(5))]);
        assert_eq!(read.removed().collect::<Vec<_>>(), [(ShardId(4), ReplicaId(7))]);
        [8, 6].into_iter().for_each(|count| replicas.raise_shard_count(count));
        replicas.write(&mut registry).unwrap();
        assert_eq!((PersistedReplicaList::read(&mut registry).unwrap(), replicas.shard_count()), (replicas, 8));
    }
}
