//! Dispatches messages from peers: Raft messages to replicas, calls to the service that registered the method, and handshakes to the
//! node state and the metadata actor. Nothing here blocks.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::sync::Arc;

use bytes::Bytes;
use millpond::id::{Boot, Level, NodeId, ShardId};
use millpond::link::{Fault, FaultCode, Method};
use tokio::sync::watch;

use crate::links::{Answer, Inbound, PeerState};
use crate::messages::ReplicaMessage;
use crate::metadata::{self, Greeted, Greeting, MetadataMessage};
use crate::shards;
use crate::site::Site;
use crate::supervision::Address;

/// A request from a peer.
#[derive(Debug)]
pub struct PeerCall {
    pub from: NodeId,
    pub body: Bytes,
    /// Sends the response. Dropping it tells the peer that there is none.
    pub answer: Answer,
}

/// Serves one peer method. It runs on the link's actor, so it must not block.
pub type PeerMethodHandler = Arc<dyn Fn(PeerCall) + Send + Sync>;

/// Two handlers were registered for one peer method.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("the peer method {method:?} is registered by both the `{first}` and the `{second}` service")]
pub struct DuplicatePeerMethod {
    method: Method,
    first: &'static str,
    second: &'static str,
}

/// The handler of each peer method, with the name of the service that registered it.
#[derive(Clone, Default)]
pub struct PeerMethods(BTreeMap<Method, (&'static str, PeerMethodHandler)>);

impl PeerMethods {
    pub fn register(
        &mut self,
        method: Method,
        service: &'static str,
        handler: PeerMethodHandler,
    ) -> Result<(), DuplicatePeerMethod> {
        match self.0.entry(method) {
            Entry::Occupied(taken) => Err(DuplicatePeerMethod { method, first: taken.get().0, second: service }),
            Entry::Vacant(free) => {
                free.insert((service, handler));
                Ok(())
            }
        }
    }

    /// Runs the method's handler. If there is none, responds like a node whose build does not know the method.
    pub fn dispatch(&self, method: Method, call: PeerCall) {
        match self.0.get(&method) {
            Some((_, handler)) => handler(call),
            None => call.answer.send(Err(Fault::of(FaultCode::UnknownMethod))),
        }
    }
}

/// Handles everything that arrives on this node's links.
pub struct Reception {
    site: Site,
    metadata: Address<MetadataMessage>,
    greeting: watch::Receiver<Arc<Greeting>>,
    methods: PeerMethods,
}

impl Reception {
    pub fn new(
        site: Site,
        metadata: Address<MetadataMessage>,
        greeting: watch::Receiver<Arc<Greeting>>,
        methods: PeerMethods,
    ) -> Self {
        Self { site, metadata, greeting, methods }
    }
}

impl Inbound for Reception {
    fn raft(&self, from: NodeId, batch: Vec<(ShardId, Bytes)>) {
        for (shard, message) in batch {
            if let Some(replica) = self.site.board.shards().replica(shard) {
                // If the replica is not running, the message is lost, which Raft tolerates.
                let _ = replica.cast(ReplicaMessage::Receive { from, message });
            }
        }
    }

    fn call(&self, from: NodeId, method: Method, body: Bytes, answer: Answer) {
        self.methods.dispatch(method, PeerCall { from, body, answer });
    }

    fn hello(&self, from_claimed: NodeId, hello: Bytes) -> Result<(), String> {
        let (state, greeting) = (&self.site.board, self.greeting.borrow().clone());
        let Greeted { hello, announced, build, usage } =
            greeting.read(from_claimed, &hello, state.cluster().version())?;
        state.record_announcement(from_claimed, &announced);
        state.peers().set_supported_version(from_claimed, Level(build.protocol.newest));
        state.tenants().merge_usage((from_claimed, hello.boot), &usage);
        state.peers().set_empty_data_dir(from_claimed, hello.claim.is_none().then_some(hello.store));
        let accepted = greeting.judge(&hello);
        // If the metadata actor is restarting, it receives the next handshake a second later.
        let _ = self.metadata.cast(MetadataMessage::Greeted(hello));
        accepted
    }

    fn our_hello(&self) -> Bytes {
        let state = &self.site.board;
        let mut announcement = state.announcement(self.site.env.clock.now());
        announcement.http = metadata::http(&self.site);
        // A node with a full disk cannot seal. It announces no pressure, so that its peers continue without it.
        if state.disk().check_space().is_ok() {
            let limits = shards::budget(&self.site);
            announcement.pressure = limits.pressure(state.shards().heads(&limits));
        }
        let usage = state.tenants().usage(self.site.env.boot);
        self.greeting.borrow().ours(&announcement, &usage, state.cluster().version())
    }

    fn news(&self) -> watch::Receiver<u64> {
        self.site.board.shards().leadership_changes()
    }

    fn changed(&self, peer: NodeId, state: PeerState) {
        if state != PeerState::Connected {
            self.site.board.peer_disconnected(peer);
            let _ = self.metadata.cast(MetadataMessage::Parted(peer));
        }
    }

    fn doubted(&self, peer: NodeId) {
        let shards = self.site.board.shards();
        for replica in shards.groups().filter_map(|shard| shards.replica(shard)) {
            // A replica that is not running has no leader to suspect.
            let _ = replica.cast(ReplicaMessage::Doubted(peer));
        }
    }

    // The peer's next handshake carries its complete state, so there is nothing to reset.
    fn restarted(&self, _: NodeId, _: Boot) {}
}
