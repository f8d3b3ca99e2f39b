//! The `metadata` actor: forms the cluster and supervises this node's replica of the metadata group.
//!
//! Parent: `node`. It passes peer hellos and cluster state changes to `cluster::ClusterFormation` and acts on the decision:
//! - Cluster formation is persisted in the registry before the node may vote.
//! - If the cluster's membership does not list this data directory, the node waits to be added.
//! - If this data directory was removed from the membership, the process exits.
//! - If the data directory is a stale copy, the actor records that in the registry. The process then restarts and quarantines the
//!   directory.
//!
//! The actor increments the generation of the data directory every few seconds and announces it once it is durable. A new incarnation of a
//! peer is persisted promptly.
//!
//! If tokens are in use, it confirms every second that the local cluster state is current (`confirm.rs`).
//!
//! If this node leads the group and the cluster has no id yet, the actor proposes the first entry. After a restart it rebuilds its state
//! from the registry and from subsequent hellos.

pub mod catalogue;
mod confirm;
mod handshake;
mod identity;
pub mod leadership;
pub mod placer;
pub mod propose;
pub mod routes;
pub mod service;
mod settings;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;

use millpond_core::cluster::{
    ClusterCommand, ClusterFormation, ClusterMember, ClusterState, FormationDecision, FormationRecord, HelloMessage,
    JoinRecord, MembershipEntry, PeerHandshakeError, StaleDataDirDetector, UnregisteredNode,
};
use millpond_core::config::{ListenerProtocol, TlsMode};
use millpond_core::consensus::RaftRole;
use millpond_core::entry::GroupMembership;
use millpond_core::id::{ClusterVersion, DataDirId, NodeId, ShardId};
use millpond_core::limits;
use millpond_core::storage::registry::NodeMetadataFile;
use tokio::sync::watch;
use tokio::time::Instant;

use self::confirm::ClusterStateFreshnessCheck;
pub use self::handshake::{DecodedHello, FormationWaitReason, HandshakeState};
pub use self::identity::{StoredDataDirGenerations, StoredIdentity};
use self::identity::{record_formation, record_generations};
use self::propose::propose_and_forget;
pub use self::settings::settings;
use crate::context::NodeContext;
use crate::context::registry::SharedRegistry;
use crate::runtime::env::{ExitReason, ThreadPoolKind};
use crate::runtime::supervision::{Actor, ActorError, SelfRef, SupervisedChildren};
use crate::shards::scrubber::scrubber_spec;
use crate::shards::transfer::fetcher::fetcher_spec;
use crate::shards::{ReplicaStartConfig, replica_spec, snapshotter_spec};

#[derive(Debug)]
pub enum MetadataMessage {
    /// A peer sent its handshake message.
    PeerHello(HelloMessage),
    /// A peer disconnected.
    PeerDisconnected(NodeId),
    /// The metadata group applied an entry, so the membership may have changed.
    ClusterChanged,
    /// The result of writing to disk which cluster this node has joined.
    FormationPersisted(Result<JoinRecord, ActorError>),
    /// The result of persisting the generation counters, which detect a data directory restored from an older copy.
    GenerationsPersisted(Result<StaleDataDirDetector, ActorError>),
    /// The result of marking the data directory as a stale copy, to be moved aside at the next start. `Ok` holds the reason.
    QuarantinePersisted(Result<String, ActorError>),
    /// Another process with this node's id may have been reported.
    DuplicateProcess,
    /// Triggers periodic work, such as proposing the command that forms the cluster.
    Tick,
}

#[derive(Clone, Debug)]
pub struct MetadataArguments {
    pub context: NodeContext,
    /// The node's local key-value file, in which the node identity is persisted.
    pub registry: SharedRegistry,
    /// Publishes this node's handshake state.
    pub greeting: watch::Sender<Arc<HandshakeState>>,
}

/// Forms the cluster and supervises the metadata group's replica.
#[derive(Debug)]
pub struct MetadataSupervisor {
    /// The cluster version that the new cluster should start at, if this node proposed the command that forms it.
    initial_version: ClusterVersion,
    /// The number of ticks spent waiting for the founding nodes to report the newest cluster version they support.
    version_wait_ticks: u32,
    myself: SelfRef<MetadataMessage>,
    arguments: MetadataArguments,
    formation: ClusterFormation,
    phase: FormationPhase,
    /// The cluster membership that this node last published for its handshakes with peers.
    published: BTreeMap<NodeId, MembershipEntry>,
    /// The data directory generation counters as last persisted, and the time of that write.
    stored: (StaleDataDirDetector, Instant),
    /// Whether the generation counters are being written to disk.
    storing: bool,
    confirmer: ClusterStateFreshnessCheck,
    children: SupervisedChildren,
}

#[derive(Debug)]
enum FormationPhase {
    /// The node has not joined a cluster yet. Holds the last logged reason for waiting, initially `None`.
    Waiting(Option<FormationWaitReason>),
    Persisting,
    Formed(JoinRecord),
}

impl Actor for MetadataSupervisor {
    type Message = MetadataMessage;
    type Arguments = MetadataArguments;

    async fn pre_start(myself: &SelfRef<MetadataMessage>, arguments: MetadataArguments) -> Result<Self, ActorError> {
        let (identity, generations) = {
            let mut registry = arguments.registry.lock();
            let stored = StoredIdentity::read(&mut registry)?.ok_or("the registry contains no node identity")?;
            let generations = StoredDataDirGenerations::read(&mut registry)?;
            arguments.context.state.recency().restore(generations.replicas_as_of);
            (stored.identity, generations.ages)
        };
        let formation =
            ClusterFormation::new(settings(&arguments.context), identity).with_generations(generations.clone());
        drop(myself.cast_every(limits::FORMATION_TICK, || MetadataMessage::Tick));
        myself.cast_on_change(arguments.context.state.cluster().subscribe(), || MetadataMessage::ClusterChanged);
        myself.cast(MetadataMessage::ClusterChanged)?;
        let mut duplicate = arguments.context.links.subscribe_duplicate_process();
        duplicate.mark_changed();
        myself.cast_on_change(duplicate, || MetadataMessage::DuplicateProcess);
        let mut state = Self {
            initial_version: ClusterVersion::FIRST,
            version_wait_ticks: 0,
            myself: myself.clone(),
            arguments,
            formation,
            phase: FormationPhase::Waiting(None),
            published: BTreeMap::new(),
            stored: (generations, Instant::now()),
            storing: false,
            confirmer: ClusterStateFreshnessCheck::default(),
            children: SupervisedChildren::new(myself),
        };
        state.decide();
        Ok(state)
    }

    async fn handle(&mut self, _: &SelfRef<MetadataMessage>, message: MetadataMessage) -> Result<(), ActorError> {
        match message {
            MetadataMessage::PeerHello(hello) => {
                // Use the handshake even if the peer is rejected: it may show that this node has the wrong data directory.
                let _ = self.formation.on_hello(hello);
                self.decide();
                self.maintain_generations();
            }
            MetadataMessage::PeerDisconnected(peer) => self.formation.on_disconnect(peer),
            MetadataMessage::ClusterChanged => {
                let membership = self.arguments.context.state.cluster().current().membership();
                if let Some(membership) = membership {
                    self.formation.update_membership(membership);
                    self.decide();
                }
            }
            MetadataMessage::FormationPersisted(outcome) => {
                let belonging = outcome.map_err(|error| format!("cannot persist the cluster formation: {error}"))?;
                self.formation.on_persisted(belonging);
                self.phase = FormationPhase::Waiting(None);
                self.decide();
            }
            MetadataMessage::GenerationsPersisted(outcome) => self.on_generations_persisted(outcome),
            MetadataMessage::QuarantinePersisted(outcome) => {
                let (end, why) = match outcome {
                    Ok(why) => (ExitReason::StaleDataDir, why),
                    Err(error) => (ExitReason::Wal, error.to_string()),
                };
                self.arguments.context.env.halt.halt(end, &why);
            }
            MetadataMessage::DuplicateProcess => {
                let duplicate = self.arguments.context.links.subscribe_duplicate_process().borrow().clone();
                if let Some((address, data_dir)) = duplicate {
                    self.formation.on_duplicate_process(address, data_dir);
                    self.decide();
                }
            }
            MetadataMessage::Tick => {
                self.tick();
                self.confirmer.tick(&self.myself, &self.arguments.context);
                self.maintain_generations();
            }
        }
        Ok(())
    }

    fn children(&mut self) -> Option<&mut SupervisedChildren> {
        Some(&mut self.children)
    }
}

impl MetadataSupervisor {
    fn decide(&mut self) {
        let unchanged = self.formation.membership().is_some_and(|membership| membership.nodes == self.published);
        match &self.phase {
            FormationPhase::Persisting => return,
            // Nothing to do if the cluster is formed and its membership is unchanged. This is common, because peers repeat their handshake
            // every few seconds.
            FormationPhase::Formed(_) if unchanged && !self.formation.must_stop() => return,
            FormationPhase::Waiting(_) | FormationPhase::Formed(_) => {}
        }
        match self.formation.decide() {
            FormationDecision::Waiting { missing, refused } => self.wait(self.missing_peers_reason(&missing, &refused)),
            FormationDecision::UnregisteredNode(outside) => {
                let why = not_member_message(&outside, &own_url(&self.arguments.context));
                self.wait(FormationWaitReason { not_member: true, why });
            }
            FormationDecision::Form(belonging) => {
                self.phase = FormationPhase::Persisting;
                self.write(MetadataMessage::FormationPersisted, move |registry| {
                    record_formation(registry, &belonging).map(|()| belonging)
                });
            }
            FormationDecision::Resume(belonging) => {
                if !matches!(self.phase, FormationPhase::Formed(_)) {
                    self.start(&belonging);
                    self.phase = FormationPhase::Formed(belonging);
                }
            }
            FormationDecision::Quarantine(why) => {
                self.phase = FormationPhase::Persisting;
                let why = why.to_string();
                self.write(MetadataMessage::QuarantinePersisted, move |registry| {
                    let marked = registry.mark_for_quarantine(&why);
                    marked.map_err(|error| format!("{why}. Cannot record this in the registry: {error}"))?;
                    Ok(why)
                });
            }
            FormationDecision::Refuse(why) => {
                self.arguments.context.env.halt.halt(ExitReason::BadDataDir, &why.to_string())
            }
        }
        self.published =
            self.formation.members_to_dial().map(|membership| membership.nodes.clone()).unwrap_or_default();
        let addresses = self.published.iter().map(|(node, enrolled)| (*node, enrolled.address.clone()));
        let addresses = addresses.filter(|(_, address)| !address.is_empty()).collect();
        self.arguments.context.links.set_discovered_peers(addresses, self.formation.cluster().is_none());
        self.publish();
    }

    /// Publishes the state that is used to build this node's handshake message and to validate those of its peers.
    fn publish(&self) {
        let waits = if let FormationPhase::Waiting(waits) = &self.phase { waits.clone() } else { None };
        let (formation, context) = (self.formation.clone(), &self.arguments.context);
        let greeting =
            HandshakeState::new(formation, context.env.boot, Arc::clone(&context.build)).with_wait_reason(waits);
        self.arguments.greeting.send_replace(Arc::new(greeting));
    }

    fn missing_peers_reason(
        &self,
        missing: &[NodeId],
        refused: &[(NodeId, PeerHandshakeError)],
    ) -> FormationWaitReason {
        let context = &self.arguments.context;
        let others = context.config().cluster.nodes.iter().filter(|member| member.id != context.env.node).count();
        let alone = missing.len() == others;
        // Why a node is not connected, for example a DNS failure, a refused connection or a cookie mismatch.
        let unconnected = |node: NodeId| context.links.watch(node)?.borrow().connection.clone();
        let missing = missing.iter().map(|node| match unconnected(*node) {
            Some(why) => format!("node {node} ({why})"),
            None => format!("node {node}"),
        });
        let missing: Vec<String> = missing.collect();
        let refused: Vec<String> = refused.iter().map(|(node, why)| format!("node {node}: {why}")).collect();
        let mut why = format!("waiting for {}", [missing, refused].concat().join(", "));
        if alone {
            // The silent peers may already be a cluster, which does not respond to non-members, so also suggest adding this node.
            why.push_str(&format!(
                "; if these nodes have already formed a cluster, run {}, or `node replace` if this one was a member",
                node_command("add", &own_url(context))
            ));
        }
        FormationWaitReason { not_member: false, why }
    }

    fn wait(&mut self, waits: FormationWaitReason) {
        self.myself.detail("formation", &waits.why);
        if matches!(&self.phase, FormationPhase::Waiting(before) if before.as_ref() != Some(&waits)) {
            if waits.not_member {
                tracing::warn!(reason = %waits.why, "this node is not a member of the cluster");
            } else {
                tracing::info!(reason = %waits.why, "the cluster will form once all its nodes are connected and uninitialized");
            }
            self.phase = FormationPhase::Waiting(Some(waits));
        }
    }

    /// Writes to the node's local key-value file on a worker thread, and sends the result back to this actor.
    fn write<T: Send + 'static>(
        &self,
        message: fn(Result<T, ActorError>) -> MetadataMessage,
        write: impl FnOnce(&mut NodeMetadataFile) -> Result<T, ActorError> + Send + 'static,
    ) {
        let registry = self.arguments.registry.clone();
        let job = self.myself.job(move || message(write(&mut registry.lock())));
        self.arguments.context.env.blocking.run(ThreadPoolKind::Control, job);
    }

    /// Periodically increments and persists the data directory's generation counter, which lets peers detect a restore from an older copy.
    /// Writes sooner if a peer's restart is not yet on disk. Does nothing on a node without peers.
    fn maintain_generations(&mut self) {
        let (stored, since) = &self.stored;
        let generations = self.formation.generations();
        let due = since.elapsed()
            >= if generations.restarted_peers(stored).next().is_some() {
                limits::GENERATION_INTERVAL_URGENT
            } else {
                limits::GENERATION_INTERVAL
            };
        if self.storing || !due || !matches!(self.phase, FormationPhase::Formed(_)) || self.published.len() < 2 {
            return;
        }
        self.storing = true;
        let (generations, replicas_as_of) = (generations.incremented(), self.arguments.context.replicas_as_of());
        self.write(MetadataMessage::GenerationsPersisted, move |registry| {
            record_generations(registry, generations, replicas_as_of)
        });
    }

    fn on_generations_persisted(&mut self, outcome: Result<StaleDataDirDetector, ActorError>) {
        self.storing = false;
        match outcome {
            Ok(generations) => {
                for store in generations.restarted_peers(&self.stored.0) {
                    tracing::info!(%store, "recorded a peer restart");
                }
                self.formation.on_generations_persisted(&generations);
                self.stored = (generations, Instant::now());
                self.publish();
            }
            Err(error) => {
                // The write may have failed because the disk is full. Keep telling peers the last data directory generation that was
                // persisted.
                tracing::debug!(%error, "cannot persist the generation of the data directory");
                self.stored.1 = Instant::now();
            }
        }
    }

    fn start(&mut self, belonging: &JoinRecord) {
        self.myself.detail("formation", format_args!("cluster {}", belonging.formed.cluster));
        let members = belonging.metadata_group();
        let group = ReplicaStartConfig {
            shard: ShardId::METADATA,
            id: members.replicas[&self.arguments.context.env.node],
            initial_members: GroupMembership::new(members.voters, members.learners),
            locations: members.replicas.iter().map(|(node, replica)| (*replica, *node)).collect(),
            leads_first: false,
        };
        let context = &self.arguments.context;
        let dir = context.group_dirs.of(ShardId::METADATA);
        self.children.add(replica_spec(context, group, &dir));
        self.children.add(snapshotter_spec(context, ShardId::METADATA, &dir));
        self.children.add(fetcher_spec(context, ShardId::METADATA, &dir));
        self.children.add(scrubber_spec(context, ShardId::METADATA, &dir));
    }

    /// On the leader of the metadata group, proposes the commands that form the cluster and set its initial version, until they are
    /// applied.
    fn tick(&mut self) {
        if matches!(self.phase, FormationPhase::Waiting(_)) {
            // Refresh the reported reason for not having joined a cluster, because the peers' connection errors may have changed.
            self.decide();
        }
        let FormationPhase::Formed(JoinRecord { formed, .. }) = &self.phase else { return };
        let node_state = &self.arguments.context.state;
        if node_state.shards().status(ShardId::METADATA).is_none_or(|status| status.role != RaftRole::Leader) {
            return;
        }
        let cluster = node_state.cluster().current();
        let mut commands = Vec::new();
        if cluster.id().is_none() {
            // Wait only briefly for the founding nodes to report their versions: one that has died since the formation must not block the
            // others.
            let first = ClusterState::initial_version(formed, &node_state.peers().supported_versions());
            if first.is_none() && self.version_wait_ticks < limits::FOUNDERS_WAIT_TICKS {
                self.version_wait_ticks += 1;
                return;
            }
            self.initial_version = first.unwrap_or(ClusterVersion::FIRST);
            commands.push(self.form_command(formed));
        }
        if cluster.version() < self.initial_version {
            commands.push(ClusterCommand::RaiseLevel { level: self.initial_version });
        }
        propose_and_forget(&self.arguments.context, commands);
    }

    fn form_command(&self, formed: &FormationRecord) -> ClusterCommand {
        let context = &self.arguments.context;
        let address = |node: NodeId| {
            context.config().cluster.node(node).map_or_else(String::new, |member| member.peer.as_str().to_owned())
        };
        let zone = |node: NodeId| {
            let zone = context.config().cluster.node(node).and_then(|member| member.zone.clone());
            zone.map_or_else(String::new, |zone| zone.as_str().to_owned())
        };
        let member = |(node, data_dir): (&NodeId, &DataDirId)| {
            (*node, ClusterMember::new(*data_dir, address(*node), zone(*node)))
        };
        let highest_replica = formed.metadata_group().replicas.values().copied().max().unwrap_or_default();
        let members = formed.stores.iter().map(member).collect();
        ClusterCommand::Form { cluster: formed.cluster, members, highest_replica }
    }
}

/// Returns this node's HTTP address as `host:port`.
pub fn http_address(context: &NodeContext) -> String {
    let config = context.config();
    let (listed, bound) = (config.cluster.node(context.env.node).map_or("", |it| it.http.as_str()), config.node.http);
    let host = listed.rsplit_once(':').map_or(listed, |(host, _)| host);
    let is_loopback = host == "localhost" || listed.parse::<SocketAddr>().is_ok_and(|it| it.ip().is_loopback());
    if !is_loopback || config.cluster.nodes.len() > 1 {
        return listed.to_owned();
    }
    // A single node may listen elsewhere than its entry says, as after `serve --http`, and another process may have that port. The name
    // stays if it can, because a certificate may need it.
    let keeps_host = bound.ip().is_unspecified() || host == "localhost" && bound.ip().is_loopback();
    if keeps_host { format!("{host}:{}", bound.port()) } else { bound.to_string() }
}

/// Returns the `host:port` at which clients reach each of this node's Kafka listeners, or none until the cluster version allows them.
pub fn kafka_addresses(context: &NodeContext) -> Vec<String> {
    let (config, http) = (context.config(), http_address(context));
    let host = http.rsplit_once(':').map_or("localhost", |(host, _)| host);
    let is_allowed = context.state.cluster().version() >= ClusterVersion::KAFKA;
    let listeners =
        config.node.listeners.iter().filter(|listener| is_allowed && listener.protocol == ListenerProtocol::Kafka);
    listeners.map(|listener| listener.advertised(host)).collect()
}

/// Returns the scheme of the nodes' URLs. It is plain HTTP until TLS is mandatory, because other nodes may not support TLS yet.
pub fn url_scheme(context: &NodeContext) -> &'static str {
    let requires_tls = context.config().node.tls.as_ref().is_some_and(|tls| tls.clients == TlsMode::Only);
    if requires_tls { "https" } else { "http" }
}

/// Returns an error message that tells the operator how to add this node to the cluster.
fn not_member_message(outside: &UnregisteredNode, url: &str) -> String {
    let UnregisteredNode { node, data_dir, cluster, recorded } = outside;
    match recorded {
        None => format!(
            "node {node} (data directory {data_dir}) is not a member of cluster {cluster}: run {}",
            node_command("add", url)
        ),
        Some(recorded) => format!(
            "node {node} has data directory {data_dir}, but cluster {cluster} expects {recorded}: if that directory still exists, \
             start the node with it; if it is lost, run {}. Never restore an older copy of it",
            node_command("replace", url)
        ),
    }
}

pub(crate) fn own_url(context: &NodeContext) -> String {
    format!("{}://{}", url_scheme(context), http_address(context))
}

/// Returns the `millpond node` command that applies `action` to the node at `url`.
fn node_command(action: &str, url: &str) -> String {
    let scheme = url.split(':').next().unwrap_or_default();
    format!("`millpond node {action} {url} --node {scheme}://ANY-NODE-OF-THE-CLUSTER`")
}

#[cfg(test)]
mod tests {
    use millpond_core::id::ClusterId;

    use super::*;

    #[test]
    fn the_message_for_a_non_member_includes_the_command_to_join() {
        let new = UnregisteredNode { node: NodeId(4), data_dir: DataDirId(7), cluster: ClusterId(9), recorded: None };
        let message = not_member_message(&new, "http://10.0.0.4:3100");
        assert!(message.contains("`millpond node add http://10.0.0.4:3100 --node "), "{message}");
        let wiped =
            not_member_message(&UnregisteredNode { recorded: Some(DataDirId(6)), ..new }, "https://10.0.0.4:3100");
        assert!(wiped.contains("`millpond node replace https://10.0.0.4:3100 --node https://"), "{wiped}");
        assert!(wiped.contains(&DataDirId(6).to_string()), "{wiped}");
    }
}
