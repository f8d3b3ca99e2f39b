//! What a node does with what its peers send: each message goes to the actor it is for, at once; nothing here waits.

use std::sync::Arc;

use bytes::{Buf, Bytes};
use millpond::id::{Boot, Level, NodeId, ShardId};
use millpond::link::{Fault, Method};
use tokio::sync::watch;

use crate::backup::seal;
use crate::links::{Answer, Inbound, PeerState};
use crate::live::{Live, peers};
use crate::messages::ReplicaMessage;
use crate::messages::append::AppendReply;
use crate::metadata::govern;
use crate::metadata::leadership;
use crate::metadata::placer::report::NodeReport;
use crate::metadata::placer::{PlacerMessage, PlanReply};
use crate::metadata::{self, Greeted, Greeting, MetadataMessage};
use crate::query::QueryGate;
use crate::shards;
use crate::shards::copies::{blocks, source};
use crate::site::Site;
use crate::supervision::{Address, ROOT};

/// The node's own half of every link.
#[derive(Debug)]
pub struct Reception {
    site: Site,
    metadata: Address<MetadataMessage>,
    greeting: watch::Receiver<Arc<Greeting>>,
    query: QueryGate,
    live: Live,
    placer: Address<PlacerMessage>,
}

impl Reception {
    /// A reception that passes on to these actors.
    pub fn new(
        site: Site,
        metadata: Address<MetadataMessage>,
        greeting: watch::Receiver<Arc<Greeting>>,
        query: QueryGate,
        live: Live,
    ) -> Self {
        let placer = site.tree.seat("placer", Some(ROOT));
        Self { site, metadata, greeting, query, live, placer }
    }

    /// An entry that another node forwards: the shard's number, then the command.
    fn append(&self, mut body: Bytes, answer: Answer) {
        if body.len() < 4 {
            answer.send(Err(Fault::application(Bytes::from_static(b"an entry without a shard"))));
            return;
        }
        let shard = ShardId(body.get_u32_le());
        if shard == ShardId::METADATA {
            answer.send(Err(Fault::application(Bytes::from_static(b"the metadata group takes no records"))));
            return;
        }
        // Dropped where no such replica runs here, the reply says that the outcome is unknown.
        let reply = AppendReply::peer(answer);
        if let Some(replica) = self.site.board.replica(shard) {
            let _ = replica.cast(ReplicaMessage::Append { payload: body, reply });
        }
    }
}

impl Inbound for Reception {
    fn raft(&self, from: NodeId, batch: Vec<(ShardId, Bytes)>) {
        for (shard, message) in batch {
            if let Some(replica) = self.site.board.replica(shard) {
                // A replica that is not running is a replica that lost a message, which raft repairs.
                let _ = replica.cast(ReplicaMessage::Receive { from, message });
            }
        }
    }

    fn call(&self, from: NodeId, method: Method, body: Bytes, answer: Answer) {
        match method {
            Method::Append => self.append(body, answer),
            Method::Govern => govern::serve(&self.site, body, answer),
            Method::Transfer => leadership::serve(&self.site, &body, answer),
            Method::Scan | Method::Records => self.query.serve_peer(from, &body, answer),
            Method::Leave => self.query.leave_peer(from, &body, answer),
            Method::Manifest => source::manifest(&self.site, from, body, answer),
            Method::Chunk => source::chunk(&self.site, from, body, answer),
            Method::Block => blocks::serve(&self.site, &body, answer),
            Method::Report => answer.send(Ok(NodeReport::of(&self.site).encode())),
            // Dropped where the placer is not there, the answer says so.
            Method::Plan => drop(self.placer.cast(PlacerMessage::Asked(PlanReply::Peer(answer)))),
            Method::Tree => peers::serve_tree(&self.site, answer),
            Method::Live => self.live.serve(&body, answer),
            Method::Crash => peers::serve_crash(&self.site, &body, answer),
            Method::Copies => peers::serve_copies(&self.site, answer),
            Method::Seal => seal::serve(&self.site, from, &body, answer),
        }
    }

    fn hello(&self, from_claimed: NodeId, hello: Bytes) -> Result<(), String> {
        let greeting = self.greeting.borrow().clone();
        let Greeted { hello, announced, build, usage } =
            greeting.read(from_claimed, &hello, self.site.board.level())?;
        self.site.board.heard(from_claimed, &announced);
        self.site.board.knows_level(from_claimed, Level(build.protocol.newest));
        self.site.board.hears_usage((from_claimed, hello.boot), &usage);
        self.site.board.hears_blank(from_claimed, hello.claim.is_none().then_some(hello.store));
        let verdict = greeting.judge(&hello);
        // The metadata actor restarts with what the next hello, a second later, tells it.
        let _ = self.metadata.cast(MetadataMessage::Greeted(hello));
        verdict
    }

    fn our_hello(&self) -> Bytes {
        let mut announced = self.site.board.announcement(self.site.env.clock.now());
        announced.http = metadata::http(&self.site);
        // Where the disk is full nothing is sealed, and the others go on without this node.
        if self.site.board.takes_ingest().is_ok() {
            let budget = shards::budget(&self.site);
            announced.pressure = budget.pressure(self.site.board.heads(&budget));
        }
        self.greeting.borrow().ours(&announced, &self.site.board.usage(self.site.env.boot), self.site.board.level())
    }

    fn news(&self) -> watch::Receiver<u64> {
        self.site.board.news().subscribe()
    }

    fn changed(&self, peer: NodeId, state: PeerState) {
        if state != PeerState::Connected {
            self.site.board.lost(peer);
            let _ = self.metadata.cast(MetadataMessage::Parted(peer));
        }
    }

    fn doubted(&self, peer: NodeId) {
        for replica in self.site.board.groups().filter_map(|shard| self.site.board.replica(shard)) {
            // A replica that is not running follows nobody.
            let _ = replica.cast(ReplicaMessage::Doubted(peer));
        }
    }

    // What a peer says in its next hello tells everything there is to know.
    fn restarted(&self, _: NodeId, _: Boot) {}
}
