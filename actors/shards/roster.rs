//! The durable list of replicas that have started on this node, with their initial members, and tombstones for removed ones.
//!
//! The list outlives the replicas' own files. It prevents a replica from restarting on an empty Raft log, having forgotten its votes.
//!
//! The registry stores it as MessagePack: a map from the group's id to `[replica, members, gone]`, with the members encoded by
//! `Members::encode`.

use std::collections::BTreeMap;

use millpond::entry::Members;
use millpond::id::{ReplicaId, ShardId};
use millpond::storage::registry::Registry;
use millpond::storage::snapshot::SnapshotError;
use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;

use crate::supervision::ActorError;

/// The latest replica of one group on this node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Entry {
    replica: ReplicaId,
    members: ByteBuf,
    gone: bool,
}

/// The latest replica of each group on this node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Roster {
    entries: BTreeMap<ShardId, Entry>,
}

/// The state of a replica id on this node, which determines whether it may run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Standing {
    /// The replica has started before, with these initial members. Its state is in its files and its Raft log.
    Begun(Members),
    /// The replica has never run here, and may start on an empty Raft log.
    New,
    /// The replica was removed or superseded, and must never run here again.
    Gone,
}

impl Roster {
    /// Reads the list from the registry. Blocking.
    pub fn read(registry: &mut Registry) -> Result<Self, ActorError> {
        let Some(stored) = registry.roster()? else { return Ok(Self::default()) };
        Ok(rmp_serde::from_slice(&stored)?)
    }

    /// Writes the list durably. Blocking.
    pub fn write(&self, registry: &mut Registry) -> Result<(), SnapshotError> {
        registry.set_roster(&rmp_serde::to_vec(self).expect("serializing plain data cannot fail"))
    }

    /// Returns the state of a replica. Ids increase, so an id below the group's latest counts as removed.
    ///
    /// # Errors
    /// Fails if the stored members cannot be decoded.
    pub fn standing(&self, shard: ShardId, replica: ReplicaId) -> Result<Standing, ActorError> {
        let Some(entry) = self.entries.get(&shard).filter(|entry| entry.replica >= replica) else {
            return Ok(Standing::New);
        };
        if entry.gone || entry.replica > replica {
            return Ok(Standing::Gone);
        }
        Ok(Standing::Begun(Members::decode(&entry.members)?))
    }

    /// Records a new replica with its initial members.
    ///
    /// # Panics
    /// Panics if the group's previous replica is not removed or does not have a lower id.
    pub fn begin(&mut self, shard: ShardId, replica: ReplicaId, members: &Members) {
        assert!(
            self.entries.get(&shard).is_none_or(|entry| entry.gone && entry.replica < replica),
            "{shard} already has a live or newer replica on this node"
        );
        let members = ByteBuf::from(members.encode());
        self.entries.insert(shard, Entry { replica, members, gone: false });
    }

    /// Marks a replica as permanently removed. Returns true if this changed the list.
    pub fn bury(&mut self, shard: ShardId, replica: ReplicaId) -> bool {
        let entry = self.entries.get_mut(&shard).filter(|entry| entry.replica == replica);
        entry.is_some_and(|entry| !std::mem::replace(&mut entry.gone, true))
    }

    /// Returns the replicas that have started and are not removed.
    pub fn living(&self) -> impl Iterator<Item = (ShardId, ReplicaId)> {
        self.entries.iter().filter(|(_, entry)| !entry.gone).map(|(shard, entry)| (*shard, entry.replica))
    }

    /// Returns the removed replicas that have no successor on this node.
    pub fn gone(&self) -> impl Iterator<Item = (ShardId, ReplicaId)> {
        self.entries.iter().filter(|(_, entry)| entry.gone).map(|(shard, entry)| (*shard, entry.replica))
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use millpond::storage::disk::Disk;
    use millpond::storage::lossy::LossyDisk;

    use super::*;

    const SHARD: ShardId = ShardId(3);

    #[test]
    fn a_removed_or_superseded_replica_never_runs_again() {
        let mut roster = Roster::default();
        let members = Members::of([ReplicaId(5), ReplicaId(6)], []);
        assert_eq!(roster.standing(SHARD, ReplicaId(5)).unwrap(), Standing::New);
        roster.begin(SHARD, ReplicaId(5), &members);
        assert_eq!(roster.standing(SHARD, ReplicaId(5)).unwrap(), Standing::Begun(members));
        assert!(roster.bury(SHARD, ReplicaId(5)) && !roster.bury(SHARD, ReplicaId(5)));
        roster.begin(SHARD, ReplicaId(9), &Members::default());
        for (replica, standing) in
            [(5, Standing::Gone), (7, Standing::Gone), (9, Standing::Begun(Members::default())), (10, Standing::New)]
        {
            assert_eq!(roster.standing(SHARD, ReplicaId(replica)).unwrap(), standing, "replica {replica}");
        }
    }

    #[test]
    fn the_list_round_trips_through_the_registry() {
        let mut registry = Registry::open(&(Arc::new(LossyDisk::new(1)) as Arc<dyn Disk>)).unwrap();
        assert_eq!(Roster::read(&mut registry).unwrap(), Roster::default());
        let mut roster = Roster::default();
        roster.begin(SHARD, ReplicaId(5), &Members::of([ReplicaId(5)], [ReplicaId(6)]));
        roster.begin(ShardId(4), ReplicaId(7), &Members::default());
        roster.bury(ShardId(4), ReplicaId(7));
        roster.write(&mut registry).unwrap();
        let read = Roster::read(&mut registry).unwrap();
        assert_eq!(read, roster);
        assert_eq!(read.living().collect::<Vec<_>>(), [(SHARD, ReplicaId(5))]);
        assert_eq!(read.gone().collect::<Vec<_>>(), [(ShardId(4), ReplicaId(7))]);
    }
}
