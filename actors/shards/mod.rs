//! The `shards` actor: supervises one `shard-N` subtree for each replica that the cluster assigns to this node.
//!
//! Parent: `node`. When the cluster state changes, it reconciles the local replicas with the assignments:
//! - A new replica is recorded durably in the [`Roster`] before it starts.
//! - A removed replica gets a tombstone there and is stopped. Then its Raft log and files are deleted.
//!
//! It also sends ticks to every replica, and requests seals of the largest heads if the node exceeds its head memory limit. After a restart
//! it starts its shards again and resumes pending deletions. No data is lost.

pub mod copies;
pub mod replica;
pub mod roster;
pub mod scrubber;
pub mod sealer;
pub mod snapshotter;
use std::cell::LazyCell;
use std::collections::BTreeMap;
use std::sync::Arc;

use millpond::class::Class;
use millpond::cluster::Cluster;
use millpond::entry::Members;
use millpond::id::{NodeId, ReplicaId, ShardId};
use millpond::limits;
use millpond::merging;
use millpond::storage::copy;

use crate::board::Standing as SeatStanding;
use crate::board::heads::{Budget, Head};
use crate::env::End;
use crate::log_writer::LogWriterMessage;
use crate::messages::ReplicaMessage;
use crate::shards::copies::fetcher::fetcher_spec;
use crate::shards::replica::{ReplicaActor, ReplicaArguments};
use crate::shards::roster::{Roster, Standing};
use crate::shards::scrubber::{scrubber_seat, scrubber_spec};
use crate::shards::sealer::{Sealer, SealerArguments};
use crate::shards::snapshotter::{Snapshotter, SnapshotterArguments};
use crate::site::Site;
use crate::site::folder::Folder;
use crate::site::registry::SharedRegistry;
use crate::supervision::{Actor, ActorError, ChildSpec, Children, Own, SupervisorActor, SupervisorMessage};
use tokio::time::Instant;

#[derive(Debug)]
pub enum ShardsMessage {
    /// The metadata group applied an entry, so the assignments may have changed.
    ClusterChanged,
    Tick,
    /// A write of the local replica list ended.
    Saved(Result<Roster, (Class, String)>),
    /// Retries writing the local replica list.
    SaveAgain,
    /// The deletion of a removed replica's files ended. `Ok(false)` means that some are still leased to a transfer.
    Cleared(ShardId, Result<bool, String>),
}

/// Supervises the shards of a node.
#[derive(Debug)]
pub struct Shards;

#[derive(Clone, Debug)]
pub struct ShardsArguments {
    pub site: Site,
    /// Stores the local replica list.
    pub registry: SharedRegistry,
    /// Serializes writes of the local replica list, also across restarts of this actor.
    pub writing: Folder,
}

#[derive(Debug)]
pub struct ShardsState {
    myself: Own<ShardsMessage>,
    site: Site,
    registry: SharedRegistry,
    writing: Folder,
    children: Children,
    /// The durable replica list. A replica is started or deleted only after this list records it.
    roster: Roster,
    /// True while a newer list is being written.
    saving: bool,
    seats: BTreeMap<ShardId, Seat>,
    ticks: u64,
}

/// A replica on this node that is running or being removed.
#[derive(Debug)]
struct Seat {
    replica: ReplicaId,
    phase: Phase,
    /// True once the deletion of its Raft log was requested.
    forgotten: bool,
    /// The earliest time for the next attempt to delete its files.
    not_before: Instant,
}

impl Seat {
    fn new(replica: ReplicaId, phase: Phase) -> Self {
        Self { replica, phase, forgotten: false, not_before: Instant::now() }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    Running,
    /// The replica was removed and its actors are stopping.
    Stopping,
    /// The replica's files are being deleted.
    Clearing,
}

/// The number of tick messages between checks of head memory and pending deletions.
const LOOK_EVERY_TICKS: u64 = 2;

impl Actor for Shards {
    type Message = ShardsMessage;
    type Arguments = ShardsArguments;
    type State = ShardsState;

    async fn pre_start(
        &self,
        myself: &Own<ShardsMessage>,
        arguments: ShardsArguments,
    ) -> Result<ShardsState, ActorError> {
        let ShardsArguments { site, registry, writing } = arguments;
        let roster = Roster::read(&mut registry.lock())?;
        drop(myself.cast_every(limits::TICK * limits::TICKS_AT_ONCE, || ShardsMessage::Tick));
        let (watcher, mut cluster) = (myself.clone(), site.board.cluster().subscribe());
        tokio::spawn(async move {
            // Ends when this incarnation stops or the shared node state is dropped.
            while watcher.cast(ShardsMessage::ClusterChanged).is_ok() && cluster.changed().await.is_ok() {}
        });
        // Resume the deletions that an earlier incarnation did not finish.
        let seats = roster.gone().map(|(shard, replica)| (shard, Seat::new(replica, Phase::Stopping))).collect();
        let (children, myself) = (Children::new(myself), myself.clone());
        Ok(ShardsState { myself, site, registry, writing, children, roster, saving: false, seats, ticks: 0 })
    }

    async fn handle(
        &self,
        _: &Own<ShardsMessage>,
        message: ShardsMessage,
        state: &mut ShardsState,
    ) -> Result<(), ActorError> {
        match message {
            ShardsMessage::ClusterChanged => {
                state.tell_replicas();
                state.look()
            }
            ShardsMessage::Tick => state.tick(),
            ShardsMessage::Saved(outcome) => {
                state.saved(outcome);
                state.look()
            }
            ShardsMessage::SaveAgain => {
                state.saving = false;
                state.look()
            }
            ShardsMessage::Cleared(shard, outcome) => {
                state.cleared(shard, outcome);
                state.look()
            }
        }
    }

    fn children<'s>(&self, state: &'s mut ShardsState) -> Option<&'s mut Children> {
        Some(&mut state.children)
    }
}

impl ShardsState {
    /// Notifies the replicas that their peers may have moved.
    fn tell_replicas(&self) {
        for shard in self.seats.keys().copied().chain([ShardId::METADATA]) {
            if let Some(replica) = self.site.board.replica(shard) {
                // A replica that is not running reads the cluster state when it starts.
                let _ = replica.cast(ReplicaMessage::ClusterChanged);
            }
        }
    }

    /// Takes the next step towards running exactly the assigned replicas.
    fn look(&mut self) -> Result<(), ActorError> {
        let cluster = self.site.board.cluster().borrow().clone();
        let duties = duties(&cluster, &self.site);
        if !self.saving {
            let next = self.next_roster(&cluster, &duties)?;
            if next != self.roster {
                self.save(next);
            }
        }
        // Computed only if a replica starts, which is much rarer than a cluster change.
        let preferred = LazyCell::new(|| cluster.shards().preferred_leaders(&cluster.draining()));
        for (shard, replica) in self.roster.living().collect::<Vec<_>>() {
            if self.seats.contains_key(&shard) || duties.get(&shard) != Some(&replica) {
                continue;
            }
            let Standing::Begun(began) = self.roster.standing(shard, replica)? else { continue };
            let leads_first = preferred.get(&shard) == Some(&self.site.env.node) && !began.is_empty();
            let group = Group { shard, id: replica, began, homes: BTreeMap::new(), leads_first };
            self.children.add(shard_spec(&self.site, group));
            self.seats.insert(shard, Seat::new(replica, Phase::Running));
        }
        self.clear()
    }

    /// Returns the replica list with new replicas added and removed ones marked. A replica counts as removed only if the cluster has
    /// allocated its id and no longer assigns it here. A higher id means that this node's cluster state is behind.
    fn next_roster(&self, cluster: &Cluster, duties: &BTreeMap<ShardId, ReplicaId>) -> Result<Roster, ActorError> {
        let mut next = self.roster.clone();
        let highest = cluster.replica_ids().highest();
        for (shard, replica) in self.roster.living() {
            if replica <= highest && duties.get(&shard) != Some(&replica) {
                next.bury(shard, replica);
            }
        }
        for (&shard, &replica) in duties {
            // The shard's previous replica must be deleted before a new one starts.
            let free = self.roster.living().all(|(held, _)| held != shard) && !self.seats.contains_key(&shard);
            if free && next.standing(shard, replica)? == Standing::New {
                // A replica that joins later learns the membership from the Raft log.
                let founders = cluster.founders(shard).filter(|founders| founders.contains(&replica));
                let began =
                    founders.map_or_else(Members::default, |founders| Members::of(founders.iter().copied(), []));
                next.begin(shard, replica, &began);
            }
        }
        Ok(next)
    }

    fn save(&mut self, next: Roster) {
        self.saving = true;
        let registry = self.registry.clone();
        let panicked = ShardsMessage::Saved(Err((Class::Fatal, "the write panicked".to_owned())));
        // No write runs after this incarnation stops, because the next one has already read the registry.
        self.writing.run_for(&self.site.env, &self.myself, panicked, move || {
            let written = next.write(&mut registry.lock()).map(|()| next);
            ShardsMessage::Saved(written.map_err(|error| (error.class(), error.to_string())))
        });
    }

    /// Handles the result of writing the replica list. A full disk is retried, which is safe because nothing acts on an unwritten list. Any
    /// other failure halts the node, because the stored list is then unknown.
    fn saved(&mut self, outcome: Result<Roster, (Class, String)>) {
        let next = match outcome {
            Ok(next) => next,
            Err((Class::Fatal | Class::Refuse, error)) => {
                self.site.env.halt.halt(End::Log, &format!("cannot write the list of local replicas: {error}"));
                return;
            }
            Err((Class::Retry, error)) => {
                tracing::warn!(%error, "cannot write the list of local replicas; will retry");
                drop(self.myself.cast_after(limits::ROSTER_RETRY, ShardsMessage::SaveAgain));
                return;
            }
        };
        for (shard, replica) in next.gone() {
            // A removed replica may have files even if it never ran in this incarnation.
            self.seats.entry(shard).or_insert_with(|| Seat::new(replica, Phase::Stopping));
        }
        (self.roster, self.saving) = (next, false);
    }

    /// Stops removed replicas, and deletes their data once they have stopped.
    fn clear(&mut self) -> Result<(), ActorError> {
        for (&shard, seat) in &mut self.seats {
            let name = shard.to_string();
            if seat.phase == Phase::Running && self.roster.standing(shard, seat.replica)? == Standing::Gone {
                seat.phase = Phase::Stopping;
                tracing::info!(name: "replica_removed", %shard, replica = seat.replica.0, "replica removed from this node");
                self.children.remove(&name, "its replica was removed from this node");
            }
            let due = Instant::now() >= seat.not_before;
            if seat.phase == Phase::Stopping && due && self.children.names().all(|child| **child != *name) {
                seat.phase = Phase::Clearing;
                let replica = seat.replica;
                // From here on, this node learns the shard's leader from its peers.
                self.site.board.stands(SeatStanding::unknown(shard));
                self.site.transfers.left(shard);
                if !std::mem::replace(&mut seat.forgotten, true) {
                    // The WAL writer runs as long as the node does.
                    let _ = self.site.log.cast(LogWriterMessage::Forget { shard, replica });
                }
                let disk = Arc::clone(&self.site.env.disk);
                let panicked = ShardsMessage::Cleared(shard, Err("deleting the files panicked".to_owned()));
                self.site.folders.of(shard).run_for(&self.site.env, &self.myself, panicked, move || {
                    ShardsMessage::Cleared(shard, copy::clear(&*disk, shard).map_err(|error| error.to_string()))
                });
            }
        }
        Ok(())
    }

    /// Schedules a retry if files could not be deleted or are still leased.
    fn cleared(&mut self, shard: ShardId, outcome: Result<bool, String>) {
        let Some(seat) = self.seats.get_mut(&shard).filter(|seat| seat.phase == Phase::Clearing) else { return };
        if outcome == Ok(true) {
            self.seats.remove(&shard);
            return;
        }
        if let Err(error) = outcome {
            tracing::warn!(%shard, %error, "cannot delete the files of a removed replica; will retry");
        }
        (seat.phase, seat.not_before) = (Phase::Stopping, Instant::now() + limits::CLEAR_RETRY);
    }

    fn tick(&mut self) -> Result<(), ActorError> {
        self.ticks += 1;
        let board = &self.site.board;
        for shard in (0..board.shards()).map(ShardId).chain([ShardId::METADATA]) {
            if let Some(replica) = board.replica(shard) {
                let _ = replica.cast(ReplicaMessage::Tick);
            }
        }
        if self.ticks.is_multiple_of(LOOK_EVERY_TICKS) {
            self.relieve_memory();
            self.clear()?;
        }
        Ok(())
    }

    /// Requests seals of the largest heads that this node leads, if it or a peer exceeds its head memory limit.
    fn relieve_memory(&self) {
        let (board, budget) = (&self.site.board, budget(&self.site));
        if !budget.pressure(board.heads(&budget)).asks && !board.is_asked() {
            return;
        }
        let cluster = board.cluster().borrow().clone();
        let held = board.standings().into_iter().filter(|standing| standing.replica.is_some());
        let head = |standing: SeatStanding| Head {
            shard: standing.shard,
            led: standing.leader == Some(self.site.env.node),
            unsealed: budget.weigh(standing.unsealed()),
            sealing: budget.weigh(standing.head()) - budget.weigh(standing.unsealed()),
            asked: board.pressure_of(cluster.homes(standing.shard).into_values()).asks,
        };
        let heads: Vec<Head> = held.map(head).collect();
        for shard in budget.cut(&heads) {
            if let Some(replica) = board.replica(shard) {
                let _ = replica.cast(ReplicaMessage::Seal { let_go: false });
            }
        }
    }
}

/// Returns this node's head memory limits.
pub fn budget(site: &Site) -> Budget {
    let limits = &site.config.node.limits;
    Budget::new(limits.head_bytes_max.0, limits.sealing_bytes_max.0, &site.memory.plan)
}

/// Returns the shard replicas that the cluster assigns to this node.
fn duties(cluster: &Cluster, site: &Site) -> BTreeMap<ShardId, ReplicaId> {
    let duties = cluster.holds(site.env.node, site.store).into_iter();
    duties.filter(|(shard, _)| *shard != ShardId::METADATA).map(|(shard, duty)| (shard, duty.replica())).collect()
}

/// Returns the spec of `shard-N`, which supervises one shard's actors. They restart one-for-one, so a replica crash does not restart its
/// sealer.
fn shard_spec(site: &Site, group: Group) -> ChildSpec {
    let shard = group.shard;
    let address = site.tree.seat::<SupervisorMessage>(&shard.to_string(), Some("shards"));
    let (site, folder) = (site.clone(), site.folders.of(shard));
    ChildSpec::new(&address, site.env.knobs.isolated, move || {
        let folder = &folder;
        let specs = vec![
            replica_spec(&site, group.clone(), folder),
            sealer_spec(&site, shard, folder),
            snapshotter_spec(&site, shard, folder),
            fetcher_spec(&site, shard, folder),
            scrubber_spec(&site, shard, folder),
        ];
        (SupervisorActor, specs)
    })
}

fn sealer_spec(site: &Site, shard: ShardId, folder: &Folder) -> ChildSpec {
    let address = site.tree.seat(&format!("{shard}/sealer"), Some(&shard.to_string()));
    let (site, folder) = (site.clone(), folder.clone());
    ChildSpec::new(&address, site.env.knobs.isolated, move || {
        let replica = site.board.replica(shard).expect("every assigned shard has a replica address");
        (
            Sealer,
            SealerArguments {
                shard,
                replica,
                scrubber: scrubber_seat(&site, shard),
                folder: folder.clone(),
                site: site.clone(),
            },
        )
    })
}

/// Returns the child spec of a group's snapshotter.
pub fn snapshotter_spec(site: &Site, shard: ShardId, folder: &Folder) -> ChildSpec {
    let address = site.tree.seat(&format!("{shard}/snapshotter"), Some(&shard.to_string()));
    let (site, folder) = (site.clone(), folder.clone());
    ChildSpec::new(&address, site.env.knobs.isolated, move || {
        let replica = site.board.replica(shard).expect("every assigned shard has a replica address");
        (Snapshotter, SnapshotterArguments { replica, folder: folder.clone(), env: site.env.clone() })
    })
}

/// The configuration that a replica on this node starts with.
#[derive(Clone, Debug)]
pub struct Group {
    pub shard: ShardId,
    /// The id of the local replica.
    pub id: ReplicaId,
    /// The initial members. Empty if the replica joined later and learns them from the Raft log.
    pub began: Members,
    /// The node of each replica, used until the cluster state has that information.
    pub homes: BTreeMap<ReplicaId, NodeId>,
    /// True if the local replica is the group's preferred first leader.
    pub leads_first: bool,
}

/// Returns the child spec of a group's replica.
pub fn replica_spec(site: &Site, group: Group, folder: &Folder) -> ChildSpec {
    let shard = group.shard;
    let address = site.board.replica(shard).expect("every assigned shard has a replica address");
    let (site, folder) = (site.clone(), folder.clone());
    ChildSpec::new(&address, site.env.knobs.isolated, move || {
        let parent = shard.to_string();
        let sealer = (shard != ShardId::METADATA).then(|| site.tree.seat(&format!("{shard}/sealer"), Some(&parent)));
        let retention = site.config.cluster.retention.policy(site.board.shards());
        let arguments = ReplicaArguments {
            group: group.clone(),
            budget: budget(&site),
            folder: folder.clone(),
            head_age_max: site.config.node.limits.head_age_max.0,
            merging: merging::Policy::new(site.env.knobs.merging, retention.age, retention.shard_bytes),
            retention: Arc::new(retention),
            merges: Arc::clone(&site.merging),
            sealer,
            snapshotter: site.tree.seat(&format!("{shard}/snapshotter"), Some(&parent)),
            fetcher: site.tree.seat(&format!("{shard}/fetcher"), Some(&parent)),
            log: site.log.clone(),
            links: site.links.clone(),
            board: site.board.clone(),
            env: site.env.clone(),
            metrics: site.metrics.clone(),
            transfers: site.transfers.clone(),
        };
        (ReplicaActor, arguments)
    })
}
