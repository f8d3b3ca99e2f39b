//! What the actors of one node know of its replicas and of the other nodes.
//!
//! It shows who runs a shard here, in which role and how far it is, how full the disk is, and what the cluster looks like.
//! Replicas and supervisors publish. Ingesters, queriers, listeners and the tree read.
//!
//! The board holds only the latest values and decides nothing. Each is a `watch` channel: a reader sees a whole value and can wait
//! for a change. Nobody waits for a reader.

mod announcement;
mod clocks;
mod fill;
mod freshness;
pub mod heads;
mod standing;
mod tenants;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use millpond::cluster::Cluster;
use millpond::consensus::Role;
use millpond::id::{Level, NodeId, ShardId, StoreId};
use millpond::limits;
use millpond_api::status::{Fill, Mark};
use tokio::sync::watch;

pub use self::announcement::Announcement;
use self::clocks::Reading;
pub use self::clocks::SharedTime;
pub use self::fill::Room;
pub use self::freshness::Confirmation;
use self::freshness::Freshness;
pub use self::standing::{Follower, Phase, Standing};
use self::tenants::Tenants;
pub use self::tenants::{Usage, Used};
use crate::board::heads::{Budget, Heads, Pressure};
use crate::messages::ReplicaMessage;
use crate::supervision::{Address, TreeHandle};

/// One shard on this node: where to send, and how it stands.
#[derive(Clone, Debug)]
pub struct Seat {
    /// Where the replica is reached, whichever life of it runs.
    pub replica: Address<ReplicaMessage>,
    /// How it stands.
    pub standing: Standing,
    /// The node that leads, as far as the replica here knows.
    known: Option<NodeId>,
    /// The other node that leads by its own word, or by the word of one that was asked as its leader and is not.
    told: Option<NodeId>,
}

impl Seat {
    /// Where no replica here knows who leads, what other nodes tell counts.
    fn settle_leader(&mut self) {
        self.standing.leader = self.known.or(self.told);
    }
}

/// The board of one node. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Board {
    /// This node.
    pub node: NodeId,
    seen: Arc<Seen>,
}

/// What a board shows.
#[derive(Debug)]
struct Seen {
    seats: Box<[watch::Sender<Seat>]>,
    metadata: watch::Sender<Seat>,
    cluster: watch::Sender<Arc<Cluster>>,
    /// When `cluster` was last known to be current.
    freshness: Freshness,
    room: watch::Sender<Room>,
    fill: watch::Sender<Fill>,
    leading: watch::Sender<bool>,
    /// Counts how often a replica here began or ceased to lead.
    news: watch::Sender<u64>,
    unfit: watch::Sender<BTreeSet<NodeId>>,
    /// How short of memory each connected peer is.
    pressure: watch::Sender<BTreeMap<NodeId, Pressure>>,
    /// What the clock of each peer showed last; also of peers that are gone.
    clocks: watch::Sender<BTreeMap<NodeId, Reading>>,
    /// The newest level that this node and each connected peer knows.
    levels: watch::Sender<BTreeMap<NodeId, Level>>,
    /// What tenants may still send.
    tenants: Tenants,
    /// Where clients reach each peer, as it last said; also of peers that are gone.
    addresses: watch::Sender<BTreeMap<NodeId, String>>,
    /// The data folder of each peer whose last hello said that it belongs to no cluster.
    blank: watch::Sender<BTreeMap<NodeId, StoreId>>,
}

impl Board {
    /// A board with a seat for each shard of the cluster.
    pub fn new(node: NodeId, shards: u32, tree: &TreeHandle) -> Self {
        let seat = |shard: ShardId| {
            let replica = tree.seat(&format!("{shard}/replica"), Some(&shard.to_string()));
            watch::Sender::new(Seat { replica, standing: Standing::unknown(shard), known: None, told: None })
        };
        let seen = Seen {
            seats: (0..shards).map(|shard| seat(ShardId(shard))).collect(),
            metadata: seat(ShardId::METADATA),
            cluster: watch::Sender::new(Arc::new(Cluster::default())),
            freshness: Freshness::default(),
            room: watch::Sender::new(Room::Ample),
            fill: watch::Sender::default(),
            leading: watch::Sender::new(true),
            news: watch::Sender::default(),
            unfit: watch::Sender::default(),
            pressure: watch::Sender::default(),
            clocks: watch::Sender::default(),
            levels: watch::Sender::default(),
            tenants: Tenants::default(),
            addresses: watch::Sender::default(),
            blank: watch::Sender::default(),
        };
        Self { node, seen: Arc::new(seen) }
    }

    /// How many shards the cluster has.
    pub fn shards(&self) -> u32 {
        u32::try_from(self.seen.seats.len()).expect("made from a u32")
    }

    /// All shards, then the metadata group.
    pub fn groups(&self) -> impl Iterator<Item = ShardId> + use<> {
        (0..self.shards()).map(ShardId).chain([ShardId::METADATA])
    }

    /// The seat of a shard; `None` where the cluster has no such shard.
    pub fn seat(&self, shard: ShardId) -> Option<&watch::Sender<Seat>> {
        if shard == ShardId::METADATA { Some(&self.seen.metadata) } else { self.seen.seats.get(shard.0 as usize) }
    }

    /// Where a shard's replica on this node is reached; `None` where the cluster has no such shard.
    pub fn replica(&self, shard: ShardId) -> Option<Address<ReplicaMessage>> {
        Some(self.seat(shard)?.borrow().replica.clone())
    }

    /// How a shard stands here.
    pub fn standing(&self, shard: ShardId) -> Option<Standing> {
        Some(self.seat(shard)?.borrow().standing.clone())
    }

    /// The node that leads a shard, as far as this node knows.
    pub fn leader(&self, shard: ShardId) -> Option<NodeId> {
        self.seat(shard)?.borrow().standing.leader
    }

    /// Publishes how the replica of a shard stands here, or that there is none.
    pub fn stands(&self, standing: Standing) {
        let Some(seat) = self.seat(standing.shard) else { return };
        let (led, leads) = (seat.borrow().standing.role == Role::Leader, standing.role == Role::Leader);
        seat.send_modify(|seat| {
            seat.known = standing.leader;
            seat.standing = standing;
            seat.settle_leader();
        });
        if led != leads {
            self.seen.news.send_modify(|news| *news += 1);
        }
    }

    /// Publishes what an entry changed of how the replica of a shard stands here.
    pub fn went_on(&self, shard: ShardId, change: impl FnOnce(&mut Standing)) {
        if let Some(seat) = self.seat(shard) {
            seat.send_modify(|seat| change(&mut seat.standing));
        }
    }

    /// Changes whenever a replica here begins or ceases to lead: nodes without a replica of the shard learn it no other way.
    pub fn news(&self) -> &watch::Sender<u64> {
        &self.seen.news
    }

    /// Who leads a shard, by the word of a node that was asked as its leader and is not. A node that says itself that it
    /// leads knows better, and so does a replica here.
    pub fn points_to(&self, shard: ShardId, asked: NodeId, leader: NodeId) {
        let Some(seat) = self.seat(shard).filter(|_| leader != asked && leader != self.node) else { return };
        seat.send_if_modified(|seat| {
            let knows_better = seat.told.is_some_and(|known| known != asked);
            if !knows_better {
                seat.told = Some(leader);
                seat.settle_leader();
            }
            !knows_better
        });
    }

    /// The heads of all shards here together, weighed by what they may take.
    pub fn heads(&self, budget: &Budget) -> Heads {
        self.seen.seats.iter().fold(Heads::default(), |heads, seat| {
            let Seat { standing, .. } = &*seat.borrow();
            let replicas = heads.replicas + u64::from(standing.replica.is_some());
            let (all, unsealed) = (budget.weigh(standing.head()), budget.weigh(standing.unsealed()));
            Heads { replicas, bytes: heads.bytes + all, unsealed: heads.unsealed + unsealed, ..heads }
        })
    }

    /// Whether any connected peer asks for heads to be cut.
    pub fn is_asked(&self) -> bool {
        self.seen.pressure.borrow().values().any(|pressure| pressure.asks)
    }

    /// How short of memory the worst of these nodes is, as far as they said.
    pub fn pressure_of(&self, nodes: impl Iterator<Item = NodeId>) -> Pressure {
        let pressure = self.seen.pressure.borrow();
        let said = nodes.filter_map(|node| pressure.get(&node));
        said.fold(Pressure::default(), |all, one| Pressure {
            excess: all.excess.max(one.excess),
            asks: all.asks || one.asks,
        })
    }

    /// How all shards stand here, the metadata group left out, by number.
    pub fn standings(&self) -> Vec<Standing> {
        self.seen.seats.iter().map(|seat| seat.borrow().standing.clone()).collect()
    }

    /// The replicated state of the metadata group, as last applied here.
    pub fn cluster(&self) -> &watch::Sender<Arc<Cluster>> {
        &self.seen.cluster
    }

    /// Publishes the state of the metadata group. A replica that starts again comes from an older one.
    pub fn cluster_is(&self, cluster: Arc<Cluster>) {
        self.seen.cluster.send_if_modified(|known| {
            let newer = cluster.applied() > known.applied();
            if newer {
                *known = cluster;
            }
            newer
        });
    }

    /// Room on the disk.
    pub fn room(&self) -> &watch::Sender<Room> {
        &self.seen.room
    }

    /// How full the disk is. It is a copy: who reads twice under one borrow deadlocks with a writer in between.
    pub fn fill(&self) -> Fill {
        *self.seen.fill.borrow()
    }

    /// Publishes how full the disk is.
    pub fn fill_is(&self, fill: Fill) {
        self.seen.fill.send_replace(fill);
    }

    /// Whether there is room for what clients send; otherwise why not, in words for them.
    pub fn takes_ingest(&self) -> Result<(), &'static str> {
        if *self.seen.room.borrow() == Room::ReserveOnly {
            return Err("the disk of this node is full; free space, or send to another node");
        }
        if self.fill().mark == Mark::Refusing {
            return Err("the disk of this node is nearly full; free space, or send to another node");
        }
        Ok(())
    }

    /// Whether this node may lead: it has room on its disk and is not about to stop.
    pub fn is_fit(&self) -> bool {
        *self.seen.leading.borrow() && self.takes_ingest().is_ok()
    }

    /// This node is about to stop and leads nothing any more.
    pub fn leave(&self) {
        self.seen.leading.send_replace(false);
    }

    /// What this node announces but for its address and its memory; `now` is its clock.
    pub fn announcement(&self, now: i64) -> Announcement {
        let led = self.seen.seats.iter().filter(|seat| seat.borrow().standing.role == Role::Leader);
        Announcement::new(self.is_fit(), now, led.map(|seat| seat.borrow().standing.shard).collect::<Vec<_>>())
    }

    /// Takes note of what a peer announces. Of shards without a replica here nothing else tells who leads.
    pub fn heard(&self, peer: NodeId, said: &Announcement) {
        self.seen.unfit.send_if_modified(|unfit| if said.may_lead { unfit.remove(&peer) } else { unfit.insert(peer) });
        self.seen.pressure.send_modify(|pressure| {
            pressure.insert(peer, said.pressure);
        });
        self.seen.clocks.send_modify(|clocks| {
            clocks.insert(peer, Reading::new(said.clock));
        });
        if (1..=limits::ADDRESS_BYTES_MAX).contains(&said.http.len()) {
            self.seen
                .addresses
                .send_if_modified(|addresses| addresses.insert(peer, said.http.clone()).as_ref() != Some(&said.http));
        }
        self.led_by(peer, |shard| said.has(shard));
    }

    /// The newest level that a node's build knows.
    pub fn knows_level(&self, node: NodeId, level: Level) {
        self.seen.levels.send_if_modified(|levels| levels.insert(node, level) != Some(level));
    }

    /// The level of the cluster, as far as this node has heard: nothing of a later one may be written or sent.
    pub fn level(&self) -> Level {
        self.seen.cluster.borrow().level()
    }

    /// The newest level that this node and each connected peer knows.
    pub fn levels(&self) -> BTreeMap<NodeId, Level> {
        self.seen.levels.borrow().clone()
    }

    /// Where clients reach a peer, `host:port`, as it last said in this life of this node.
    pub fn address(&self, peer: NodeId) -> Option<String> {
        self.seen.addresses.borrow().get(&peer).cloned()
    }

    /// Takes note of the empty data folder that a peer has come with; `None` where its folder belongs to a cluster.
    pub fn hears_blank(&self, peer: NodeId, store: Option<StoreId>) {
        self.seen.blank.send_if_modified(|blank| match store {
            Some(store) => blank.insert(peer, store) != Some(store),
            None => blank.remove(&peer).is_some(),
        });
    }

    /// The empty data folder with which a peer last said hello.
    pub fn blank(&self, peer: NodeId) -> Option<StoreId> {
        self.seen.blank.borrow().get(&peer).copied()
    }

    /// A peer is not connected any more: what it said no longer counts, but for its clock.
    pub fn lost(&self, peer: NodeId) {
        self.seen.unfit.send_if_modified(|unfit| unfit.remove(&peer));
        self.seen.pressure.send_modify(|pressure| {
            pressure.remove(&peer);
        });
        self.seen.clocks.send_modify(|clocks| clocks.get_mut(&peer).into_iter().for_each(Reading::disconnect));
        self.seen.levels.send_modify(|levels| {
            levels.remove(&peer);
        });
        self.led_by(peer, |_| false);
    }

    fn led_by(&self, peer: NodeId, leads: impl Fn(ShardId) -> bool) {
        for seat in self.seen.seats.iter() {
            seat.send_if_modified(|seat| {
                let leads = leads(seat.standing.shard);
                let news = leads != (seat.told == Some(peer));
                if news {
                    seat.told = leads.then_some(peer);
                    seat.settle_leader();
                }
                news
            });
        }
    }

    /// Whether a peer may lead, as it last said.
    pub fn is_peer_fit(&self, peer: NodeId) -> bool {
        !self.seen.unfit.borrow().contains(&peer)
    }

    /// Whether this node stores and finds records: every shard has a leader that it knows, the replicas here have caught up
    /// with their own start, it can check tokens, and its disk has room. Otherwise what is missing, in words.
    pub fn ready(&self) -> Result<(), String> {
        if self.seen.cluster.borrow().identity().is_none() {
            return Err("the cluster has not formed yet".to_owned());
        }
        let leaderless: Vec<String> = self
            .seen
            .seats
            .iter()
            .map(|seat| seat.borrow().standing.clone())
            .filter(|standing| standing.leader.is_none() || standing.phase == Phase::Recovering)
            .map(|standing| standing.shard.to_string())
            .collect();
        if !leaderless.is_empty() {
            return Err(format!("no leader is known yet for {}", leaderless.join(", ")));
        }
        if self.lacks_required_state() {
            return Err("this node cannot check tokens because it is not up to date with the metadata group".to_owned());
        }
        Ok(self.takes_ingest()?)
    }
}

/// How long a caller waits between two looks at a seat whose leader is unknown.
pub const LEADER_POLL: Duration = Duration::from_millis(25);

#[cfg(test)]
mod tests {
    use super::*;
    use crate::host::system::MachineClock;
    use crate::links::tests::formed;
    use crate::supervision::TreeIdentity;

    pub(super) fn board() -> Board {
        let identity = TreeIdentity { node: NodeId(1), name: "one".to_owned(), boot: millpond::id::Boot(1) };
        let board = Board::new(NodeId(1), 4, &TreeHandle::new(identity, Arc::new(MachineClock), false));
        board.cluster_is(Arc::new(formed(NodeId(1))));
        board
    }

    #[test]
    fn what_a_peer_says_of_its_heads_counts_while_it_is_connected() {
        let board = board();
        for (peer, excess, asks) in [(2, 7, true), (3, 9, false)] {
            let pressure = Pressure { excess, asks };
            board.heard(NodeId(peer), &Announcement { pressure, ..Announcement::new(true, 0, []) });
        }
        let of = |nodes: &[u64]| board.pressure_of(nodes.iter().copied().map(NodeId));
        assert_eq!(of(&[1, 2, 3]), Pressure { excess: 9, asks: true });
        assert!(board.is_asked());
        assert_eq!((of(&[1, 2]).excess, of(&[1, 3]).asks, of(&[1])), (7, false, Pressure::default()));
        board.lost(NodeId(2));
        assert_eq!(of(&[1, 2, 3]), Pressure { excess: 9, asks: false });
        assert!(!board.is_asked());
    }

    #[test]
    fn the_leader_of_a_shard_without_a_replica_here_is_who_says_so_until_it_is_lost() {
        let board = board();
        board.heard(NodeId(2), &Announcement::new(true, 0, [ShardId(3)]));
        assert_eq!((board.leader(ShardId(3)), board.leader(ShardId(2))), (Some(NodeId(2)), None));
        board.heard(NodeId(3), &Announcement::new(false, 0, [ShardId(3)]));
        assert_eq!(board.leader(ShardId(3)), Some(NodeId(3)));
        assert!(!board.is_peer_fit(NodeId(3)) && board.is_peer_fit(NodeId(2)));
        board.lost(NodeId(3));
        assert_eq!(board.leader(ShardId(3)), None);
    }

    #[test]
    fn where_no_replica_here_knows_who_leads_what_others_said_counts() {
        let board = board();
        let shard = ShardId(3);
        let stands = |phase, leader| board.stands(Standing { phase, leader, ..Standing::unknown(shard) });
        stands(Phase::Serving, Some(NodeId(1)));
        board.heard(NodeId(2), &Announcement::new(true, 0, [shard]));
        assert_eq!(board.leader(shard), Some(NodeId(1)), "the replica here knows");
        for phase in [Phase::Down, Phase::Absent, Phase::Recovering, Phase::Serving] {
            stands(phase, None);
            assert_eq!(board.leader(shard), Some(NodeId(2)), "{phase:?}");
        }
        board.lost(NodeId(2));
        assert_eq!(board.leader(shard), None);
        stands(Phase::Absent, None);
        assert_eq!(board.leader(shard), None);
    }

    #[test]
    fn who_does_not_lead_points_to_who_does_unless_that_one_has_spoken_or_a_replica_is_here() {
        let board = board();
        let (shard, deposed) = (ShardId(3), NodeId(2));
        board.heard(deposed, &Announcement::new(true, 0, [shard]));
        board.points_to(shard, deposed, NodeId(1));
        assert_eq!(board.leader(shard), Some(deposed), "this node holds no replica");
        board.points_to(shard, deposed, NodeId(3));
        assert_eq!(board.leader(shard), Some(NodeId(3)));
        board.points_to(shard, deposed, NodeId(4));
        assert_eq!(board.leader(shard), Some(NodeId(3)), "an old word");
        board.heard(NodeId(4), &Announcement::new(true, 0, [shard]));
        board.heard(NodeId(3), &Announcement::new(true, 0, []));
        assert_eq!(board.leader(shard), Some(NodeId(4)));
        board.stands(Standing { phase: Phase::Serving, leader: Some(deposed), ..Standing::unknown(shard) });
        board.points_to(shard, deposed, NodeId(3));
        assert_eq!(board.leader(shard), Some(deposed), "the replica here knows");
    }

    #[test]
    fn a_replica_that_begins_or_ceases_to_lead_is_news_and_nothing_else_is() {
        let board = board();
        let stands = |role| board.stands(Standing { role, ..Standing::unknown(ShardId(2)) });
        let news = || *board.news().borrow();
        stands(Role::Follower);
        stands(Role::Candidate);
        assert_eq!(news(), 0);
        stands(Role::Leader);
        stands(Role::Leader);
        assert_eq!((news(), board.announcement(0).has(ShardId(2))), (1, true));
        stands(Role::Follower);
        assert_eq!((news(), board.announcement(0).has(ShardId(2))), (2, false));
    }
}
