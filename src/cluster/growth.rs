//! Adds shards to a running cluster, in two steps.
//!
//! 1. `AddShards` places the new shards. Each node reads them in its queries from then on, and stores their number in its registry.
//! 2. `OpenShards` lets them take records. It is proposed only when every member has stored that number.
//!
//! A node with an outdated cluster state therefore still knows every shard that holds a record. So does a node that becomes a member
//! later, once its state lists it, because that entry follows `AddShards` in the Raft log.

use std::collections::{BTreeMap, BTreeSet};

use millpond_base::id::{ClusterVersion, DataDirId, NodeId, ShardId, ShardMapEpoch};
use millpond_base::limits;
use millpond_placement::{MemberState, ShardPlacement, plan_added};
use serde::{Deserialize, Serialize};

use super::apply::{CommandResult, checked_increment};
use super::{ClusterCommand, ClusterCommandError, ClusterCommandOutcome, ClusterMember, ClusterState};

/// The shard counts of a cluster to which shards were added.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct ShardGrowth {
    pub(super) initial: u32,
    pub(super) writable: u32,
}

/// A node's report that it will read this many shards in every query, even after a restart.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredShardCount {
    pub data_dir: DataDirId,
    pub shards: u32,
}

impl ClusterState {
    /// Returns the number of shards, or 0 before the first placement.
    pub fn total_shards(&self) -> u32 {
        u32::try_from(self.shards.shards.len()).unwrap_or(u32::MAX)
    }

    /// Returns the number of shards that the cluster was formed with.
    pub fn initial_shards(&self) -> u32 {
        self.growth.map_or_else(|| self.total_shards(), |growth| growth.initial)
    }

    /// Returns the number of shards that may take records. They are the ones with the lowest ids.
    pub fn writable_shards(&self) -> u32 {
        self.growth.map_or_else(|| self.total_shards(), |growth| growth.writable)
    }

    /// Returns whether the node is or was a member with this data directory.
    pub fn lists(&self, node: NodeId, data_dir: DataDirId) -> bool {
        self.members.get(&node).is_some_and(|member| member.store == data_dir)
    }

    pub(super) fn current_members(&self) -> impl Iterator<Item = (&NodeId, &ClusterMember)> {
        self.members.iter().filter(|(_, member)| member.state != MemberState::Removed)
    }

    /// Returns the command that grows the cluster to `total` shards.
    ///
    /// # Errors
    /// Fails unless all members are `connected`: queries read the new shards at once, so each needs its majority from the start.
    pub fn add_shards_command(
        &self,
        total: u32,
        connected: &BTreeSet<NodeId>,
    ) -> Result<ClusterCommand, ClusterCommandError> {
        let count = self.shards_to_add(total)?;
        if count == 0 {
            return Ok(ClusterCommand::AddShards { total, nodes: Vec::new() });
        }
        if let Some((&node, _)) = self.current_members().find(|(node, _)| !connected.contains(node)) {
            return Err(ClusterCommandError::NodeDisconnected { node });
        }
        let active = self.members.iter().filter(|(_, member)| member.state == MemberState::Active);
        let zones: BTreeMap<NodeId, &str> = active.map(|(node, member)| (*node, member.zone.as_str())).collect();
        if zones.len() < self.copies as usize {
            return Err(ClusterCommandError::TooFewNodes { replication_factor: self.copies, nodes: zones.len() });
        }
        Ok(ClusterCommand::AddShards { total, nodes: plan_added(&self.shards, &zones, count, self.copies as usize) })
    }

    /// Returns the command that makes the added shards writable, once every member has stored their number and each is `led`.
    pub fn open_shards_command(
        &self,
        stored: &BTreeMap<NodeId, StoredShardCount>,
        led: &BTreeSet<ShardId>,
    ) -> Option<ClusterCommand> {
        let (waiting, total) = (self.writable_shards()..self.total_shards(), self.total_shards());
        let has_stored = |(node, member): (&NodeId, &ClusterMember)| {
            stored.get(node).is_some_and(|stored| stored.data_dir == member.store && stored.shards >= total)
        };
        let is_due = !waiting.is_empty()
            && waiting.map(ShardId).all(|shard| led.contains(&shard))
            && self.current_members().all(has_stored);
        is_due.then_some(ClusterCommand::OpenShards { total })
    }

    /// Returns how many shards the cluster lacks to have `total`, or why it cannot grow to that.
    fn shards_to_add(&self, total: u32) -> Result<usize, ClusterCommandError> {
        self.require_placed()?;
        if self.level < ClusterVersion::SCALING {
            return Err(ClusterCommandError::ShardsFixed);
        }
        let shards = self.total_shards();
        if !(shards..=limits::SHARDS_MAX).contains(&total) {
            return Err(ClusterCommandError::InvalidShardCount { shards, total });
        }
        Ok((total - shards) as usize)
    }

    pub(super) fn add_shards(&mut self, total: u32, nodes: Vec<BTreeSet<NodeId>>) -> CommandResult {
        let (count, shards) = (self.shards_to_add(total)?, self.total_shards());
        if count == 0 {
            return Ok(ClusterCommandOutcome::Nothing);
        }
        if count != nodes.len() {
            return Err(ClusterCommandError::ShardCountChanged { shards });
        }
        let (mut map, mut ids) = (self.shards.clone(), self.replica_ids);
        map.epoch = ShardMapEpoch(checked_increment(map.epoch.0)?);
        for (shard, nodes) in (shards..).map(ShardId).zip(nodes) {
            if nodes.len() > limits::REPLICATION_MAX as usize {
                return Err(ClusterCommandError::TooManyReplicas { shard, replicas: nodes.len() });
            }
            let mut replicas = BTreeMap::new();
            for node in nodes {
                self.require_active(node)?;
                checked_increment(ids.highest().0)?;
                replicas.insert(node, ids.allocate());
            }
            map.shards.push(ShardPlacement { shard, replicas });
        }
        map.check()?;
        let added = map.shards.iter().skip(shards as usize);
        self.founders.extend(added.map(|placement| (placement.shard, placement.replicas.values().copied().collect())));
        self.growth = self.growth.or(Some(ShardGrowth { initial: shards, writable: shards }));
        (self.shards, self.replica_ids) = (map, ids);
        Ok(ClusterCommandOutcome::ShardsAdded { total })
    }

    pub(super) fn open_shards(&mut self, total: u32) -> CommandResult {
        if total > self.total_shards() {
            return Err(ClusterCommandError::NoShard { shard: ShardId(total - 1) });
        }
        let Some(growth) = self.growth.as_mut().filter(|growth| growth.writable < total) else {
            return Ok(ClusterCommandOutcome::Nothing);
        };
        growth.writable = total;
        Ok(ClusterCommandOutcome::ShardsOpened { total })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::{apply, expect_rejected, placed_cluster};

    fn nodes(ids: &[u64]) -> BTreeSet<NodeId> {
        ids.iter().copied().map(NodeId).collect()
    }

    /// Returns a cluster of three nodes that was formed with four shards and has `total`.
    fn grown(total: u32) -> ClusterState {
        let mut cluster = placed_cluster(3, 3);
        apply(&mut cluster, &ClusterCommand::RaiseLevel { level: ClusterVersion::SCALING });
        let add = cluster.add_shards_command(total, &nodes(&[1, 2, 3])).unwrap();
        apply(&mut cluster, &add);
        cluster
    }

    fn counts(cluster: &ClusterState) -> [u32; 3] {
        [cluster.initial_shards(), cluster.writable_shards(), cluster.total_shards()]
    }

    #[test]
    fn added_shards_get_new_replicas_and_are_not_writable_yet() {
        let (before, mut cluster) = (grown(4), grown(6));
        assert_eq!((counts(&before), counts(&cluster)), ([4, 4, 4], [4, 4, 6]));
        assert_eq!(cluster.shards().shards[..4], before.shards().shards);
        let voters = cluster.initial_voters(ShardId(5)).unwrap();
        assert!(voters.len() == 3 && voters.iter().all(|replica| *replica > before.replica_ids().highest()));
        let again = before.add_shards_command(6, &nodes(&[1, 2, 3])).unwrap();
        assert_eq!(apply(&mut cluster, &again), ClusterCommandOutcome::Nothing);
        let outdated = before.add_shards_command(8, &nodes(&[1, 2, 3])).unwrap();
        assert_eq!(expect_rejected(&mut cluster, &outdated), ClusterCommandError::ShardCountChanged { shards: 6 });
    }

    #[test]
    fn shards_are_added_only_to_an_upgraded_and_connected_cluster_and_never_removed() {
        let (all, mut old, mut cluster) = (nodes(&[1, 2, 3]), placed_cluster(3, 3), grown(4));
        assert_eq!(old.add_shards_command(5, &all), Err(ClusterCommandError::ShardsFixed));
        let add = |nodes| ClusterCommand::AddShards { total: 5, nodes: vec![nodes] };
        assert_eq!(expect_rejected(&mut old, &add(all.clone())), ClusterCommandError::ShardsFixed);
        for total in [3, limits::SHARDS_MAX + 1] {
            let refused = ClusterCommandError::InvalidShardCount { shards: 4, total };
            assert_eq!(cluster.add_shards_command(total, &all), Err(refused));
        }
        let refused = ClusterCommandError::NodeDisconnected { node: NodeId(2) };
        assert_eq!(cluster.add_shards_command(5, &nodes(&[1, 3])), Err(refused));
        expect_rejected(&mut cluster, &add(nodes(&[])));
        expect_rejected(&mut cluster, &add(nodes(&[1, 2, 9])));
        expect_rejected(&mut cluster, &ClusterCommand::OpenShards { total: 5 });
    }

    #[test]
    fn added_shards_open_only_when_they_are_led_and_every_members_data_directory_has_their_number() {
        let mut cluster = grown(6);
        let of =
            |(node, member): (&NodeId, &ClusterMember)| (*node, StoredShardCount { data_dir: member.store, shards: 6 });
        let stored: BTreeMap<_, _> = cluster.members().iter().map(of).collect();
        let (led, third) = (BTreeSet::from([ShardId(4), ShardId(5)]), stored[&NodeId(3)]);
        assert_eq!(cluster.open_shards_command(&stored, &[ShardId(4)].into()), None);
        let (behind, other) =
            (StoredShardCount { shards: 5, ..third }, StoredShardCount { data_dir: DataDirId(1), ..third });
        for report in [None, Some(behind), Some(other)] {
            let mut stored = stored.clone();
            stored.remove(&NodeId(3));
            stored.extend(report.map(|report| (NodeId(3), report)));
            assert_eq!(cluster.open_shards_command(&stored, &led), None, "{report:?}");
        }
        let open = cluster.open_shards_command(&stored, &led).unwrap();
        assert_eq!(apply(&mut cluster, &open), ClusterCommandOutcome::ShardsOpened { total: 6 });
        assert_eq!(apply(&mut cluster, &ClusterCommand::OpenShards { total: 5 }), ClusterCommandOutcome::Nothing);
        assert_eq!((counts(&cluster), cluster.open_shards_command(&stored, &led)), ([4, 6, 6], None));
    }

    #[test]
    fn a_stored_state_with_added_shards_can_be_decoded() {
        let mut cluster = grown(6);
        apply(&mut cluster, &ClusterCommand::OpenShards { total: 5 });
        let stored = include_bytes!("../../tests/golden/cluster-state-8.msgpack");
        assert_eq!(ClusterState::decode(&cluster.encode()).unwrap(), cluster);
        assert_eq!((ClusterState::decode(stored).unwrap(), &stored[..2]), (cluster, &[0x92, 8][..]));
    }
}
