//! Dispatches messages from peers: Raft messages to replicas, calls to the service that registered the method, and handshakes to the
//! node state and the metadata actor. Nothing here blocks.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::sync::Arc;

use bytes::Bytes;
use millpond_core::health::NodeHealth;
use millpond_core::id::{BootId, ClusterVersion, NodeId, ShardId};
use millpond_core::link::{RpcFault, RpcFaultCode, RpcMethod};
use tokio::sync::watch;

use crate::context::NodeContext;
use crate::context::messages::ReplicaMessage;
use crate::metadata::{self, DecodedHello, HandshakeState, MetadataMessage};
use crate::peers::call::PeerCall;
use crate::peers::links::{PeerState, PeerTrafficHandler, RpcResponder};
use crate::runtime::supervision::ActorAddress;
use crate::shards;

/// Serves one RPC method for other nodes. It runs on the actor of the connection to the caller, so it must not block.
pub type PeerMethodHandler = Arc<dyn Fn(PeerCall) + Send + Sync>;

/// Two services registered a handler for the same node-to-node RPC method.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("the peer method {method:?} is registered by both the `{first}` and the `{second}` service")]
pub struct DuplicatePeerMethod {
    method: RpcMethod,
    first: &'static str,
    second: &'static str,
}

/// The handler of each node-to-node RPC method, with the name of the service that registered it.
#[derive(Clone, Default)]
pub struct PeerMethods(BTreeMap<RpcMethod, (&'static str, PeerMethodHandler)>);

impl PeerMethods {
    pub fn register(
        &mut self,
        method: RpcMethod,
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
    pub fn dispatch(&self, method: RpcMethod, call: PeerCall) {
        match self.0.get(&method) {
            Some((_, handler)) => handler(call),
            None => call.answer.send(Err(RpcFault::of(RpcFaultCode::UnknownMethod))),
        }
    }
}

/// Handles all messages that this node receives from other nodes.
pub(super) struct PeerHandler {
    pub(super) context: NodeContext,
    pub(super) metadata: ActorAddress<MetadataMessage>,
    pub(super) greeting: watch::Receiver<Arc<HandshakeState>>,
    pub(super) methods: PeerMethods,
}

impl PeerTrafficHandler for PeerHandler {
    fn raft(&self, from: NodeId, batch: Vec<(ShardId, Bytes)>) {
        for (shard, message) in batch {
            if let Some(replica) = self.context.state.shards().replica(shard) {
                // If the replica is not running, the message is lost, which Raft tolerates.
                let _ = replica.cast(ReplicaMessage::Receive { from, message });
            }
        }
    }

    fn call(&self, from: NodeId, method: RpcMethod, body: Bytes, answer: RpcResponder) {
        self.methods.dispatch(method, PeerCall { from, body, answer });
    }

    fn validate_hello(&self, from_claimed: NodeId, hello: Bytes) -> Result<(), String> {
        let (state, greeting) = (&self.context.state, self.greeting.borrow().clone());
        let DecodedHello { hello, announced, build, usage } =
            greeting.decode_hello(from_claimed, &hello, state.cluster().version())?;
        // The leaders, clock and load of another cluster, such as the one that this was recovered from, must not steer this node.
        let theirs = hello.claim.as_ref().map(|claim| claim.formed.cluster);
        if greeting.cluster().zip(theirs).is_some_and(|(ours, theirs)| ours != theirs) {
            return greeting.validate(&hello);
        }
        state.record_announcement(from_claimed, &announced);
        if self.context.nodes_with_other_retention().is_some() {
            state.peers().record_disagreement();
        }
        state.peers().set_supported_version(from_claimed, ClusterVersion(build.protocol.newest));
        state.tenants().merge_usage((from_claimed, hello.boot), &usage);
        state.peers().set_empty_data_dir(from_claimed, hello.claim.is_none().then_some(hello.store));
        let accepted = greeting.validate(&hello);
        let health = announced.health.unwrap_or_else(|| NodeHealth::of_older_build(announced.may_lead));
        state.health().set_peer(from_claimed, accepted.is_ok().then_some(health));
        // If the metadata actor is restarting, it receives the next handshake a second later.
        let _ = self.metadata.cast(MetadataMessage::PeerHello(hello));
        accepted
    }

    fn local_hello(&self) -> Bytes {
        let state = &self.context.state;
        let mut announcement = state.announcement(self.context.env.clock.now());
        announcement.http = metadata::http_address(&self.context);
        announcement.kafka = metadata::kafka_addresses(&self.context);
        announcement.retention = Some(self.context.retention_fingerprint());
        if state.paces_writes() {
            let limits = shards::head_limits(&self.context);
            announcement.pressure = limits.pressure(state.shards().heads(&limits));
        }
        let usage = state.tenants().usage(self.context.env.boot);
        self.greeting.borrow().encode_hello(&announcement, &usage, state.cluster().version())
    }

    fn subscribe_hello_changes(&self) -> watch::Receiver<u64> {
        self.context.state.shards().announcements()
    }

    fn peer_state_changed(&self, peer: NodeId, state: PeerState) {
        if state == PeerState::Connected {
            // The peer may have discarded the last announcement.
            self.context.state.shards().announce();
        } else {
            self.context.state.peer_disconnected(peer);
            let _ = self.metadata.cast(MetadataMessage::PeerDisconnected(peer));
        }
    }

    fn peer_unresponsive(&self, peer: NodeId) {
        let shards = self.context.state.shards();
        for replica in shards.groups().filter_map(|shard| shards.replica(shard)) {
            // Ignore the error: a replica that is not running does not need to learn that its leader may be down.
            let _ = replica.cast(ReplicaMessage::PeerSuspected(peer));
        }
    }

    // Nothing needs resetting when a peer restarts, because its next handshake carries its complete state.
    fn peer_restarted(&self, _: NodeId, _: BootId) {}
}
