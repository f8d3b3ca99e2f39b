//! Validates commands and applies them to the cluster state. Every check happens before the first mutation, so a rejected command leaves
//! the state unchanged.

use std::collections::{BTreeMap, BTreeSet};

use millpond_base::id::{ClusterId, ClusterVersion, DataDirId, NodeId, ReplicaId, ShardId, ShardMapEpoch};
use millpond_base::limits;
use millpond_base::mutant;
use millpond_placement::{
    MemberState, MoveId, MoveReason, ReplicaIdAllocator, ReplicaLocation, ReplicaMove, ShardMap, ShardPlacement,
};

use super::{
    ClusterCommand, ClusterCommandError, ClusterCommandOutcome, ClusterMember, ClusterState, FormationRecord,
    ObjectChange, cluster_id,
};

pub(super) type CommandResult = Result<ClusterCommandOutcome, ClusterCommandError>;

/// Returns `number + 1`, or an error on overflow.
pub(super) fn checked_increment(number: u64) -> Result<u64, ClusterCommandError> {
    number.checked_add(1).ok_or(ClusterCommandError::IdsExhausted)
}

impl ClusterState {
    /// Applies a command and asserts that it decreased no id counter, epoch or version and deleted no member or shard.
    ///
    /// Snapshots are not validated, so these assertions must hold whatever the state was before the command.
    pub(super) fn execute(&mut self, command: ClusterCommand) -> CommandResult {
        let (cluster_id, member_count, version) = (self.identity, self.members.len(), self.level);
        let (epoch, highest_replica, highest_move) = (self.shards.epoch, self.replica_ids.highest(), self.highest_move);
        let shard_count = self.shards.shards.len();
        let outcome = self.dispatch(command);
        // Skip these checks for the command that forms the cluster, because it overwrites the members and the replica ids.
        if cluster_id.is_some() {
            assert!(self.identity == cluster_id, "a command changed the cluster id");
            assert!(self.members.len() >= member_count, "a command deleted a member, so its id could be reused");
            assert!(self.replica_ids.highest() >= highest_replica, "a command lowered the highest replica id");
        }
        assert!(self.shards.shards.len() >= shard_count, "a command deleted a shard from the shard map");
        assert!(self.shards.epoch >= epoch, "a command lowered the shard map epoch");
        assert!(self.highest_move >= highest_move, "a command lowered the highest move id");
        assert!(self.level >= version, "a command lowered the cluster version");
        outcome
    }

    fn dispatch(&mut self, command: ClusterCommand) -> CommandResult {
        match command {
            ClusterCommand::Form { cluster, members, highest_replica } => self.form(cluster, members, highest_replica),
            ClusterCommand::PlaceShards { map } => self.place_shards(map),
            ClusterCommand::BeginMove { shard, add, remove, why, expects } => {
                self.begin_move(shard, add, remove, why, expects)
            }
            ClusterCommand::EndMove { id } => self.end_move(id),
            ClusterCommand::CancelMove { id } => self.cancel_move(id),
            ClusterCommand::AddNode { node, store: data_dir, address, zone } => {
                self.add_node(node, ClusterMember { store: data_dir, address, state: MemberState::Active, zone })
            }
            ClusterCommand::DrainNode { node } => self.set_state(node, MemberState::Draining),
            ClusterCommand::UndrainNode { node } => self.set_state(node, MemberState::Active),
            ClusterCommand::RemoveNode { node } => self.remove_node(node),
            ClusterCommand::ReplaceStore { node, store: data_dir } => self.replace_data_dir(node, data_dir),
            ClusterCommand::SetReplication { copies: replication_factor } => self.set_replication(replication_factor),
            ClusterCommand::ConfirmMove { id } => self.confirm_move(id),
            ClusterCommand::WidenMove { id, remove } => self.extend_removal(id, remove),
            ClusterCommand::RaiseLevel { level: cluster_version } => self.raise_version(cluster_version),
            ClusterCommand::CreateToken { hash, token } => self.create_token(hash, token),
            ClusterCommand::RevokeToken { name } => self.revoke_token(&name),
            ClusterCommand::SetTenant { tenant, limits } => self.set_tenant_limits(tenant, limits),
            ClusterCommand::AddShards { total, nodes } => self.add_shards(total, nodes),
            ClusterCommand::OpenShards { total } => self.open_shards(total),
            ClusterCommand::PutObject { kind, name, expects, value } => {
                self.put_objects(kind, vec![ObjectChange { name, expects, value }])
            }
            ClusterCommand::PutObjects { kind, changes } => self.put_objects(kind, changes),
            ClusterCommand::WithinQuota { tenants, command } => self.apply_within_quota(&tenants, *command),
        }
    }

    fn form(
        &mut self,
        cluster: ClusterId,
        members: BTreeMap<NodeId, ClusterMember>,
        highest_replica: ReplicaId,
    ) -> CommandResult {
        if let Some(ours) = self.identity {
            let same = ours == cluster;
            return if same {
                Ok(ClusterCommandOutcome::Nothing)
            } else {
                Err(ClusterCommandError::OtherCluster { ours, theirs: cluster })
            };
        }
        let data_dirs = members.iter().map(|(node, member)| (*node, member.store)).collect();
        let usable = (1..=limits::NODES_MAX).contains(&members.len())
            && !members.contains_key(&NodeId(0))
            && members.values().all(|member| {
                member.address.len() <= limits::ADDRESS_BYTES_MAX
                    && member.zone.len() <= limits::ZONE_BYTES_MAX
                    && member.state == MemberState::Active
            })
            && cluster_id(&data_dirs) == cluster;
        if !usable {
            return Err(ClusterCommandError::InvalidMembers { members: members.len() });
        }
        let group = FormationRecord { cluster, stores: data_dirs }.metadata_group();
        let in_use = group.replicas.values().copied().max().unwrap_or_default();
        let (voters, observers) = group.replicas.into_iter().partition(|(_, replica)| group.voters.contains(replica));
        self.identity = Some(cluster);
        self.members = members;
        self.metadata = ShardPlacement { shard: ShardId::METADATA, replicas: voters };
        self.observers = observers;
        self.replica_ids = ReplicaIdAllocator::after(highest_replica.max(in_use));
        Ok(ClusterCommandOutcome::Formed { cluster })
    }

    fn place_shards(&mut self, map: ShardMap) -> CommandResult {
        self.require_formed()?;
        let (ours, theirs) = (self.shards.epoch, map.epoch);
        if self.is_placed() {
            return Err(ClusterCommandError::AlreadyPlaced { epoch: ours });
        }
        if ours.0.checked_add(1) != Some(theirs.0) {
            return Err(ClusterCommandError::UnexpectedEpoch { ours, theirs });
        }
        map.check()?;
        for placement in &map.shards {
            for (&node, &replica) in &placement.replicas {
                self.require_active(node)?;
                if replica <= self.replica_ids.highest() {
                    return Err(ClusterCommandError::ReplicaReused { replica });
                }
            }
            let (shard, replicas) = (placement.shard, placement.replicas.len());
            if replicas > limits::REPLICATION_MAX as usize {
                return Err(ClusterCommandError::TooManyReplicas { shard, replicas });
            }
        }
        let most = map.shards.iter().map(|placement| placement.replicas.len()).max().unwrap_or_default();
        self.copies = u32::try_from(most).expect("the replica count was checked above");
        self.replica_ids = ReplicaIdAllocator::after(self.replica_ids.highest().max(map.highest_replica()));
        let founders = |placement: &ShardPlacement| (placement.shard, placement.replicas.values().copied().collect());
        self.founders = map.shards.iter().map(founders).collect();
        self.shards = map;
        Ok(ClusterCommandOutcome::Placed { epoch: theirs })
    }

    fn begin_move(
        &mut self,
        shard: ShardId,
        add: Option<NodeId>,
        remove: Option<NodeId>,
        why: MoveReason,
        expects: ShardMapEpoch,
    ) -> CommandResult {
        self.require_placed()?;
        if expects != self.shards.epoch {
            return Err(ClusterCommandError::Outdated { ours: self.shards.epoch, expected: expects });
        }
        let placement = self.placement(shard).ok_or(ClusterCommandError::NoShard { shard })?;
        if let Some(before) = self.moves.get(&shard) {
            return Err(ClusterCommandError::MoveInProgress { shard, id: before.id });
        }
        if self.moves.len() >= limits::MOVES_MAX {
            return Err(ClusterCommandError::TooManyMoves { moves: self.moves.len() });
        }
        let leaving = remove.map(|node| replica_on(placement, node)).transpose()?;
        match (add, leaving) {
            (None, None) => return Err(ClusterCommandError::EmptyMove { shard }),
            (None, Some(ReplicaLocation { node, .. })) if placement.replicas.len() == 1 => {
                return Err(ClusterCommandError::LastReplica { shard, node });
            }
            (Some(_), None) if placement.replicas.len() >= replicas_max(shard) => {
                return Err(ClusterCommandError::TooManyReplicas { shard, replicas: placement.replicas.len() });
            }
            (Some(_), _) | (None, Some(_)) => {}
        }
        if let Some(node) = add {
            self.check_target(placement, node, remove)?;
        }
        let id = MoveId(checked_increment(self.highest_move.0)?);
        let joining = add.map(|node| self.new_replica_location(shard, node)).transpose()?;
        let begun = ReplicaMove { id, shard, add: joining, remove: leaving, why, confirmed: false, also: None };
        self.replica_ids =
            ReplicaIdAllocator::after(self.replica_ids.highest().max(joining.map_or(ReplicaId(0), |s| s.replica)));
        self.highest_move = id;
        let replaced = self.moves.insert(shard, begun);
        assert!(replaced.is_none(), "move {id} overwrote another move of {shard}");
        Ok(ClusterCommandOutcome::MoveStarted { begun })
    }

    /// Checks that `node` can take a new replica of the shard, given that the replica on `remove` is leaving.
    fn check_target(
        &self,
        placement: &ShardPlacement,
        node: NodeId,
        remove: Option<NodeId>,
    ) -> Result<(), ClusterCommandError> {
        self.require_active(node)?;
        if let Some(replica) = placement.replicas.get(&node) {
            // A node never holds two replicas of a shard, so its existing replica must be one that was lost with its data directory and
            // that this move removes.
            if remove != Some(node) || !self.lost.contains(replica) {
                return Err(ClusterCommandError::ReplicaExists { shard: placement.shard, node });
            }
        }
        let onto =
            self.moves.values().filter(|active_move| active_move.add.is_some_and(|location| location.node == node));
        let moves = onto.count();
        if moves >= limits::MOVES_PER_NODE_MAX {
            return Err(ClusterCommandError::NodeBusy { node, moves });
        }
        Ok(())
    }

    /// Returns the replica that a move will make a voter on `node`. For the metadata group, this is the node's existing non-voting replica.
    fn new_replica_location(&self, shard: ShardId, node: NodeId) -> Result<ReplicaLocation, ClusterCommandError> {
        let observer = self.observers.get(&node).copied().filter(|_| shard == ShardId::METADATA);
        let replica = match observer {
            Some(replica) => replica,
            None => ReplicaId(checked_increment(self.replica_ids.highest().0)?),
        };
        Ok(ReplicaLocation { node, replica })
    }

    fn end_move(&mut self, id: MoveId) -> CommandResult {
        let ended = self.active_move(id)?;
        let epoch = ShardMapEpoch(checked_increment(self.shards.epoch.0)?);
        if ended.shard == ShardId::METADATA {
            (self.metadata, self.observers) = self.metadata_after(&ended);
        } else {
            let placement = self.shards.shards.iter_mut().find(|placement| placement.shard == ended.shard);
            let placement = placement.ok_or(ClusterCommandError::NoShard { shard: ended.shard })?;
            ended.apply_to(&mut placement.replicas);
        }
        self.shards.epoch = epoch;
        self.remove_move(&ended);
        Ok(ClusterCommandOutcome::MoveEnded { ended, epoch })
    }

    fn confirm_move(&mut self, id: MoveId) -> CommandResult {
        let shard = self.active_move(id)?.shard;
        let confirmed = self.moves.get_mut(&shard).ok_or(ClusterCommandError::NoMove { id })?;
        if std::mem::replace(&mut confirmed.confirmed, true) {
            return Ok(ClusterCommandOutcome::Nothing);
        }
        Ok(ClusterCommandOutcome::Confirmed { confirmed: *confirmed })
    }

    fn extend_removal(&mut self, id: MoveId, node: NodeId) -> CommandResult {
        let active @ ReplicaMove { shard, add, remove, also, confirmed, .. } = self.active_move(id)?;
        let placement = self.placement(shard).ok_or(ClusterCommandError::NoShard { shard })?;
        let leaving = replica_on(placement, node)?;
        if self.can_redirect(&active) {
            let widened = ReplicaMove { remove: Some(leaving), why: MoveReason::Rehome, ..active };
            self.moves.insert(shard, widened);
            return Ok(ClusterCommandOutcome::RemovalExtended { widened });
        }
        if also == Some(leaving) {
            return Ok(ClusterCommandOutcome::Nothing);
        }
        let is_removal = add.is_none() && remove.is_some_and(|location| location != leaving);
        if !confirmed || !is_removal || also.is_some() {
            return Err(ClusterCommandError::CannotExtendRemoval { id });
        }
        if placement.replicas.len() <= 2 {
            return Err(ClusterCommandError::LastReplica { shard, node });
        }
        let widened = self.moves.get_mut(&shard).ok_or(ClusterCommandError::NoMove { id })?;
        widened.also = Some(leaving);
        Ok(ClusterCommandOutcome::RemovalExtended { widened: *widened })
    }

    fn cancel_move(&mut self, id: MoveId) -> CommandResult {
        let cancelled = self.active_move(id)?;
        if cancelled.confirmed {
            return Err(ClusterCommandError::AlreadyConfirmed { id });
        }
        self.remove_move(&cancelled);
        Ok(ClusterCommandOutcome::Cancelled { cancelled })
    }

    fn active_move(&self, id: MoveId) -> Result<ReplicaMove, ClusterCommandError> {
        self.moves.values().find(|active_move| active_move.id == id).copied().ok_or(ClusterCommandError::NoMove { id })
    }

    /// Removes a finished or cancelled replica move, and forgets lost replicas that are no longer voting in or joining any Raft group.
    fn remove_move(&mut self, over: &ReplicaMove) {
        self.moves.remove(&over.shard);
        let placed_replicas = self.placed_replicas();
        self.lost.retain(|replica| placed_replicas.contains(replica));
    }

    /// Returns the replicas that vote in any group or are joining one.
    fn placed_replicas(&self) -> BTreeSet<ReplicaId> {
        let voters = self.groups().flat_map(|placement| placement.replicas.values().copied());
        let joining = self.moves.values().filter_map(|active_move| active_move.add.map(|location| location.replica));
        voters.chain(joining).collect()
    }

    fn add_node(&mut self, node: NodeId, member: ClusterMember) -> CommandResult {
        self.require_formed()?;
        if !(1..=u64::from(u32::MAX)).contains(&node.0) {
            return Err(ClusterCommandError::InvalidNodeId { node });
        }
        if let Some(before) = self.members.get(&node) {
            let state = before.state;
            let same = *before == ClusterMember { state, ..member } && state != MemberState::Removed;
            return if same {
                Ok(ClusterCommandOutcome::Nothing)
            } else {
                Err(ClusterCommandError::NodeIdTaken { node, state })
            };
        }
        if !(1..=limits::ADDRESS_BYTES_MAX).contains(&member.address.len()) {
            return Err(ClusterCommandError::InvalidAddress { bytes: member.address.len() });
        }
        if member.zone.len() > limits::ZONE_BYTES_MAX {
            return Err(ClusterCommandError::InvalidZone { bytes: member.zone.len() });
        }
        self.require_unused_data_dir(member.store)?;
        if let Some((node, _)) = self.current_members().find(|(_, other)| other.address == member.address) {
            return Err(ClusterCommandError::AddressTaken { node: *node });
        }
        let (nodes, ever) = (self.current_members().count(), self.members.len());
        if nodes >= limits::NODES_MAX || ever >= limits::NODES_EVER_MAX {
            return Err(ClusterCommandError::TooManyNodes { nodes, ever });
        }
        let observer = ReplicaId(checked_increment(self.replica_ids.highest().0)?);
        self.replica_ids = ReplicaIdAllocator::after(observer);
        self.observers.insert(node, observer);
        let state = member.state;
        let replaced = self.members.insert(node, member);
        assert!(replaced.is_none(), "adding node {node} overwrote an existing member");
        Ok(ClusterCommandOutcome::NodeChanged { node, state })
    }

    /// Switches a node between active and draining.
    fn set_state(&mut self, node: NodeId, state: MemberState) -> CommandResult {
        let before = self.require_member(node)?.state;
        if before == state {
            return Ok(ClusterCommandOutcome::Nothing);
        }
        self.members.entry(node).and_modify(|member| member.state = state);
        Ok(ClusterCommandOutcome::NodeChanged { node, state })
    }

    fn remove_node(&mut self, node: NodeId) -> CommandResult {
        self.require_formed()?;
        let member = self.members.get(&node).ok_or(ClusterCommandError::NotMember { node })?;
        if member.state == MemberState::Removed {
            return Ok(ClusterCommandOutcome::Nothing);
        }
        if let Some(active_move) = self.moves.values().find(|active_move| active_move.involves(node)) {
            return Err(ClusterCommandError::InMove { node, shard: active_move.shard, id: active_move.id });
        }
        let holding =
            self.groups().filter(|placement| placement.replicas.contains_key(&node)).map(|placement| placement.shard);
        let holding: Vec<ShardId> = holding.collect();
        if let Some(&first) = holding.first() {
            return Err(ClusterCommandError::NotEmpty { node, groups: holding.len(), first });
        }
        let state = MemberState::Removed;
        self.observers.remove(&node);
        self.members.entry(node).and_modify(|member| member.state = state);
        Ok(ClusterCommandOutcome::NodeChanged { node, state })
    }

    fn replace_data_dir(&mut self, node: NodeId, data_dir: DataDirId) -> CommandResult {
        if self.require_member(node)?.store == data_dir {
            return Ok(ClusterCommandOutcome::Nothing);
        }
        self.require_unused_data_dir(data_dir)?;
        let voters = self.groups().filter_map(|placement| placement.replicas.get(&node).copied());
        let joining =
            self.moves.values().filter_map(|active_move| active_move.add).filter(|location| location.node == node);
        let leaving: BTreeSet<ReplicaId> = voters.chain(joining.map(|location| location.replica)).collect();
        let lost = leaving.difference(&self.lost).count();
        let observer = ReplicaId(checked_increment(self.replica_ids.highest().0)?);
        // Increment the shard map epoch to invalidate any planned move that relied on the lost replicas.
        let epoch = if lost > 0 { ShardMapEpoch(checked_increment(self.shards.epoch.0)?) } else { self.shards.epoch };
        self.replica_ids = ReplicaIdAllocator::after(observer);
        self.observers.insert(node, observer);
        self.shards.epoch = epoch;
        if !mutant!(ReplicaIdReused) {
            self.lost.extend(leaving);
        }
        self.members.entry(node).and_modify(|member| member.store = data_dir);
        Ok(ClusterCommandOutcome::DataDirReplaced { node, lost })
    }

    fn set_replication(&mut self, replication_factor: u32) -> CommandResult {
        self.require_placed()?;
        if !limits::REPLICATION_ALLOWED.contains(&replication_factor) {
            return Err(ClusterCommandError::InvalidReplicationFactor { replication_factor });
        }
        let nodes = self.members.values().filter(|member| member.state == MemberState::Active).count();
        if (replication_factor as usize) > nodes {
            return Err(ClusterCommandError::TooFewNodes { replication_factor, nodes });
        }
        if replication_factor == self.copies {
            return Ok(ClusterCommandOutcome::Nothing);
        }
        self.copies = replication_factor;
        Ok(ClusterCommandOutcome::ReplicationSet { replication_factor })
    }

    fn raise_version(&mut self, cluster_version: ClusterVersion) -> CommandResult {
        self.require_formed()?;
        if cluster_version <= self.level {
            return Ok(ClusterCommandOutcome::Nothing);
        }
        self.level = cluster_version;
        Ok(ClusterCommandOutcome::VersionRaised { cluster_version })
    }

    fn require_formed(&self) -> Result<(), ClusterCommandError> {
        self.identity.map(|_| ()).ok_or(ClusterCommandError::NotFormed)
    }

    pub(super) fn require_placed(&self) -> Result<(), ClusterCommandError> {
        self.require_formed()?;
        if self.is_placed() { Ok(()) } else { Err(ClusterCommandError::NotPlaced) }
    }

    /// Returns a member, or an error if it is unknown or removed.
    fn require_member(&self, node: NodeId) -> Result<&ClusterMember, ClusterCommandError> {
        self.require_formed()?;
        let member = self.members.get(&node).ok_or(ClusterCommandError::NotMember { node })?;
        match member.state {
            MemberState::Removed => Err(ClusterCommandError::NotActive { node, state: member.state }),
            MemberState::Active | MemberState::Draining => Ok(member),
        }
    }

    /// Checks that a node can be given replicas.
    pub(super) fn require_active(&self, node: NodeId) -> Result<(), ClusterCommandError> {
        let state = self.members.get(&node).ok_or(ClusterCommandError::NotMember { node })?.state;
        if state == MemberState::Active { Ok(()) } else { Err(ClusterCommandError::NotActive { node, state }) }
    }

    /// Checks that no current or removed member uses this data directory.
    fn require_unused_data_dir(&self, data_dir: DataDirId) -> Result<(), ClusterCommandError> {
        match self.members.iter().find(|(_, member)| member.store == data_dir) {
            Some((node, _)) => Err(ClusterCommandError::DataDirTaken { data_dir, node: *node }),
            None => Ok(()),
        }
    }
}

/// Returns the shard's replica on `node`.
fn replica_on(placement: &ShardPlacement, node: NodeId) -> Result<ReplicaLocation, ClusterCommandError> {
    let replica = placement.replicas.get(&node).copied();
    let replica = replica.ok_or(ClusterCommandError::NoReplica { shard: placement.shard, node })?;
    Ok(ReplicaLocation { node, replica })
}

/// Returns the maximum number of voters in a group.
fn replicas_max(shard: ShardId) -> usize {
    if shard == ShardId::METADATA { limits::METADATA_VOTERS_MAX } else { limits::REPLICATION_MAX as usize }
}
