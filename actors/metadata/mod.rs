//! The `metadata` actor: forms the cluster and supervises this node's replica of the metadata group.
//!
//! Parent: `node`. It passes peer hellos and cluster state changes to `cluster::Formation` and acts on the decision:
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

mod confirm;
pub mod govern;
mod greeting;
mod identity;
pub mod leadership;
pub mod placer;
mod settings;

use std::collections::BTreeMap;
use std::sync::Arc;

use millpond::cluster::{
    Ages, Belonging, Cluster, Command, Decision, Enrolled, Formation, Formed, Hello, HelloRefusal, Member, Outside,
};
use millpond::consensus::Role;
use millpond::entry::Members;
use millpond::id::{Level, NodeId, ShardId, StoreId};
use millpond::limits;
use tokio::sync::watch;
use tokio::time::Instant;

use self::confirm::Confirmer;
pub use self::greeting::{Greeted, Greeting, Waits};
pub use self::identity::{StoredAges, StoredIdentity};
use self::identity::{record_ages, record_formation};
pub use self::settings::settings;
use crate::env::{End, Lane, on_panic};
use crate::messages::ReplicaMessage;
use crate::messages::append::AppendReply;
use crate::shards::copies::fetcher::fetcher_spec;
use crate::shards::scrubber::scrubber_spec;
use crate::shards::{Group, replica_spec, snapshotter_spec};
use crate::site::Site;
use crate::site::registry::SharedRegistry;
use crate::supervision::{Actor, ActorError, Children, Own};

#[derive(Debug)]
pub enum MetadataMessage {
    /// A peer sent a hello.
    Greeted(Hello),
    /// A peer disconnected.
    Parted(NodeId),
    /// The metadata group applied an entry, so the membership may have changed.
    ClusterChanged,
    /// The result of persisting the cluster formation.
    Recorded(Result<Belonging, String>),
    /// The result of persisting the generations.
    Aged(Result<Ages, String>),
    /// The result of marking the data directory for quarantine. `Ok` holds the reason for the quarantine.
    Aside(Result<String, String>),
    /// Another process with this node's id is running at this address.
    Twin(String),
    /// Triggers periodic work, such as proposing the first entry.
    Tick,
}

/// Forms the cluster and supervises the metadata group's replica.
#[derive(Debug)]
pub struct Metadata;

#[derive(Clone, Debug)]
pub struct MetadataArguments {
    pub site: Site,
    /// Persists the node identity.
    pub registry: SharedRegistry,
    /// Publishes this node's handshake state.
    pub greeting: watch::Sender<Arc<Greeting>>,
}

#[derive(Debug)]
pub struct MetadataState {
    /// The initial cluster version, if this node proposed the first entry.
    begins_at: Level,
    /// The number of ticks spent waiting for the founding nodes to report the newest cluster version they support.
    unheard: u32,
    myself: Own<MetadataMessage>,
    arguments: MetadataArguments,
    formation: Formation,
    phase: Phase,
    /// The membership in the last published handshake state.
    published: BTreeMap<NodeId, Enrolled>,
    /// The generations in the registry, and the time of the last write.
    stored: (Ages, Instant),
    /// Whether a write of the generations is in progress.
    storing: bool,
    confirmer: Confirmer,
    children: Children,
}

#[derive(Debug)]
enum Phase {
    /// Holds the last logged reason for waiting, initially `None`.
    Waiting(Option<Waits>),
    Recording,
    Formed(Belonging),
}

impl Actor for Metadata {
    type Message = MetadataMessage;
    type Arguments = MetadataArguments;
    type State = MetadataState;

    async fn pre_start(
        &self,
        myself: &Own<MetadataMessage>,
        arguments: MetadataArguments,
    ) -> Result<MetadataState, ActorError> {
        let (identity, ages) = {
            let mut registry = arguments.registry.lock();
            let stored = StoredIdentity::read(&mut registry)?.ok_or("the registry contains no node identity")?;
            (stored.identity, StoredAges::read(&mut registry)?.ages)
        };
        let formation = Formation::new(settings(&arguments.site), identity).aged(ages.clone());
        drop(myself.cast_every(limits::FORMATION_TICK, || MetadataMessage::Tick));
        let (watcher, mut cluster) = (myself.clone(), arguments.site.board.cluster().subscribe());
        tokio::spawn(async move {
            // Exits when this incarnation of the actor stops or the shared node state is dropped.
            while watcher.cast(MetadataMessage::ClusterChanged).is_ok() && cluster.changed().await.is_ok() {}
        });
        let (watcher, mut twin) = (myself.clone(), arguments.site.links.twin());
        twin.mark_changed();
        tokio::spawn(async move {
            while twin.changed().await.is_ok() {
                let address = twin.borrow_and_update().clone();
                if address.is_some_and(|address| watcher.cast(MetadataMessage::Twin(address)).is_err()) {
                    return;
                }
            }
        });
        let mut state = MetadataState {
            begins_at: Level::FIRST,
            unheard: 0,
            myself: myself.clone(),
            arguments,
            formation,
            phase: Phase::Waiting(None),
            published: BTreeMap::new(),
            stored: (ages, Instant::now()),
            storing: false,
            confirmer: Confirmer::default(),
            children: Children::new(myself),
        };
        state.decide();
        Ok(state)
    }

    async fn handle(
        &self,
        _: &Own<MetadataMessage>,
        message: MetadataMessage,
        state: &mut MetadataState,
    ) -> Result<(), ActorError> {
        match message {
            MetadataMessage::Greeted(hello) => {
                // A rejected peer still counts: its hello may show that this node has the wrong data directory.
                let _ = state.formation.met(hello);
                state.decide();
                state.keep_ages();
            }
            MetadataMessage::Parted(peer) => state.formation.parted(peer),
            MetadataMessage::ClusterChanged => {
                let roll = state.arguments.site.board.cluster().borrow().roll();
                if let Some(roll) = roll {
                    state.formation.learned(roll);
                    state.decide();
                }
            }
            MetadataMessage::Recorded(outcome) => {
                let belonging = outcome.map_err(|error| format!("cannot persist the cluster formation: {error}"))?;
                state.formation.recorded(belonging);
                state.phase = Phase::Waiting(None);
                state.decide();
            }
            MetadataMessage::Aged(outcome) => state.aged(outcome),
            MetadataMessage::Aside(outcome) => {
                let (end, why) = match outcome {
                    Ok(why) => (End::Aside, why),
                    Err(error) => (End::Store, error),
                };
                state.arguments.site.env.halt.halt(end, &why);
            }
            MetadataMessage::Twin(address) => {
                state.formation.has_twin(address);
                state.decide();
            }
            MetadataMessage::Tick => {
                state.tick();
                state.confirmer.tick(&state.arguments.site);
                state.keep_ages();
            }
        }
        Ok(())
    }

    fn children<'s>(&self, state: &'s mut MetadataState) -> Option<&'s mut Children> {
        Some(&mut state.children)
    }
}

impl MetadataState {
    fn decide(&mut self) {
        let unchanged = self.formation.roll().is_some_and(|roll| roll.nodes == self.published);
        match &self.phase {
            Phase::Recording => return,
            // Peers repeat the same hello every few seconds.
            Phase::Formed(_) if unchanged && !self.formation.is_over() => return,
            Phase::Waiting(_) | Phase::Formed(_) => {}
        }
        match self.formation.decide() {
            Decision::Waiting { missing, refused } => self.wait(self.missing(&missing, &refused)),
            Decision::Outside(outside) => {
                let why = outside_words(&outside, &http(&self.arguments.site));
                self.wait(Waits { outside: true, why });
            }
            Decision::Form(belonging) => {
                self.phase = Phase::Recording;
                self.record(belonging);
            }
            Decision::Resume(belonging) => {
                if !matches!(self.phase, Phase::Formed(_)) {
                    self.start(&belonging);
                    self.phase = Phase::Formed(belonging);
                }
            }
            Decision::SetAside(why) => {
                self.phase = Phase::Recording;
                let (why, registry) = (why.to_string(), self.arguments.registry.clone());
                self.write(MetadataMessage::Aside, move || {
                    let marked = registry.lock().set_aside(&why);
                    marked.map_err(|error| format!("{why}. Cannot record this in the registry: {error}"))?;
                    Ok(why)
                });
            }
            Decision::Refuse(why) => self.arguments.site.env.halt.halt(End::Store, &why.to_string()),
        }
        self.published = self.formation.roll().map(|roll| roll.nodes.clone()).unwrap_or_default();
        let told = self.published.iter().map(|(node, enrolled)| (*node, enrolled.address.clone()));
        self.arguments.site.links.hear_of(told.filter(|(_, address)| !address.is_empty()).collect());
        self.publish();
    }

    /// Publishes the state that is used to build this node's hello and to validate those of its peers.
    fn publish(&self) {
        let waits = if let Phase::Waiting(waits) = &self.phase { waits.clone() } else { None };
        let (formation, site) = (self.formation.clone(), &self.arguments.site);
        let greeting = Greeting::new(formation, site.env.boot, Arc::clone(&site.build)).waiting(waits);
        self.arguments.greeting.send_replace(Arc::new(greeting));
    }

    fn missing(&self, missing: &[NodeId], refused: &[(NodeId, HelloRefusal)]) -> Waits {
        let site = &self.arguments.site;
        let others = site.config.cluster.nodes.iter().filter(|member| member.id != site.env.node).count();
        let alone = missing.len() == others;
        // For example a DNS failure, a refused connection or a cookie mismatch.
        let unconnected = |node: NodeId| site.links.watch(node)?.borrow().connection.clone();
        let missing = missing.iter().map(|node| match unconnected(*node) {
            Some(why) => format!("node {node} ({why})"),
            None => format!("node {node}"),
        });
        let missing: Vec<String> = missing.collect();
        let refused: Vec<String> = refused.iter().map(|(node, why)| format!("node {node}: {why}")).collect();
        let mut why = format!("waiting for {}", [missing, refused].concat().join(", "));
        if alone {
            // An existing cluster does not respond to a node that is not a member.
            why.push_str(&format!("; if these nodes have already formed a cluster, run {}", add_words(&http(site))));
        }
        Waits { outside: false, why }
    }

    fn wait(&mut self, waits: Waits) {
        self.myself.detail("formation", &waits.why);
        if matches!(&self.phase, Phase::Waiting(before) if before.as_ref() != Some(&waits)) {
            if waits.outside {
                tracing::warn!(reason = %waits.why, "this node is not a member of the cluster");
            } else {
                tracing::info!(reason = %waits.why, "the cluster will form once all its nodes are connected and uninitialized");
            }
            self.phase = Phase::Waiting(Some(waits));
        }
    }

    fn record(&self, belonging: Belonging) {
        let registry = self.arguments.registry.clone();
        self.write(MetadataMessage::Recorded, move || {
            record_formation(&mut registry.lock(), &belonging).map(|()| belonging)
        });
    }

    /// Runs a registry write on a worker thread and sends the result back to this actor.
    fn write<T: Send + 'static>(
        &self,
        told: fn(Result<T, String>) -> MetadataMessage,
        write: impl FnOnce() -> Result<T, String> + Send + 'static,
    ) {
        let myself = self.myself.clone();
        let work = move || {
            let _guard = on_panic({
                let myself = myself.clone();
                move || drop(myself.cast(told(Err("the registry write panicked".to_owned()))))
            });
            // If the actor has stopped, its next incarnation rereads the registry.
            let _ = myself.cast(told(write()));
        };
        self.arguments.site.env.blocking.run(Lane::Work, Box::new(work));
    }

    /// Increments and persists the generation of the data directory periodically, and sooner if a peer restart is not yet on disk. Does
    /// nothing on a node without peers.
    fn keep_ages(&mut self) {
        let (stored, since) = &self.stored;
        let ages = self.formation.ages();
        let due = since.elapsed()
            >= if ages.news_for(stored).next().is_some() { limits::AGE_SOON } else { limits::AGE_EVERY };
        if self.storing || !due || !matches!(self.phase, Phase::Formed(_)) || self.published.len() < 2 {
            return;
        }
        self.storing = true;
        let (ages, registry) = (ages.raised(), self.arguments.registry.clone());
        self.write(MetadataMessage::Aged, move || record_ages(&mut registry.lock(), ages));
    }

    fn aged(&mut self, outcome: Result<Ages, String>) {
        self.storing = false;
        match outcome {
            Ok(ages) => {
                for store in ages.news_for(&self.stored.0) {
                    tracing::info!(%store, "recorded a peer restart");
                }
                self.formation.raised(&ages);
                self.stored = (ages, Instant::now());
                self.publish();
            }
            Err(error) => {
                // The disk may be full. Keep announcing the last durable generation.
                tracing::debug!(%error, "cannot persist the generation of the data directory");
                self.stored.1 = Instant::now();
            }
        }
    }

    fn start(&mut self, belonging: &Belonging) {
        self.myself.detail("formation", format_args!("cluster {}", belonging.formed.cluster));
        let members = belonging.metadata_group();
        let group = Group {
            shard: ShardId::METADATA,
            id: members.replicas[&self.arguments.site.env.node],
            began: Members::of(members.voters, members.learners),
            homes: members.replicas.iter().map(|(node, replica)| (*replica, *node)).collect(),
            leads_first: false,
        };
        let site = &self.arguments.site;
        let folder = site.folders.of(ShardId::METADATA);
        self.children.add(replica_spec(site, group, &folder));
        self.children.add(snapshotter_spec(site, ShardId::METADATA, &folder));
        self.children.add(fetcher_spec(site, ShardId::METADATA, &folder));
        self.children.add(scrubber_spec(site, ShardId::METADATA, &folder));
    }

    /// Proposes the first entry and the initial cluster version until they are applied.
    fn tick(&mut self) {
        if matches!(self.phase, Phase::Waiting(_)) {
            // The reason why a node is not connected may have changed.
            self.decide();
        }
        let Phase::Formed(Belonging { formed, .. }) = &self.phase else { return };
        let board = &self.arguments.site.board;
        let leads = board.shards().status(ShardId::METADATA).is_some_and(|standing| standing.role == Role::Leader);
        let Some(replica) = board.shards().replica(ShardId::METADATA).filter(|_| leads) else { return };
        let cluster = board.cluster().borrow().clone();
        let mut commands = Vec::new();
        if cluster.identity().is_none() {
            // All founding nodes were connected a moment ago. One that has died since must not block the others.
            let first = Cluster::first_level(formed, &board.peers().supported_versions());
            if first.is_none() && self.unheard < limits::FOUNDERS_HEARD_TICKS {
                self.unheard += 1;
                return;
            }
            self.begins_at = first.unwrap_or(Level::FIRST);
            commands.push(self.form(formed));
        }
        if cluster.level() < self.begins_at {
            commands.push(Command::RaiseLevel { level: self.begins_at });
        }
        for command in commands {
            // If the proposal is dropped, the next tick retries.
            let (payload, reply) = (command.encode().into(), AppendReply::nobody());
            let _ = replica.cast(ReplicaMessage::Append { payload, reply });
        }
    }

    fn form(&self, formed: &Formed) -> Command {
        let site = &self.arguments.site;
        let address = |node: NodeId| {
            site.config.cluster.node(node).map_or_else(String::new, |member| member.peer.as_str().to_owned())
        };
        let zone = |node: NodeId| {
            let zone = site.config.cluster.node(node).and_then(|member| member.zone.as_ref());
            zone.map_or_else(String::new, |zone| zone.as_str().to_owned())
        };
        let member = |(node, store): (&NodeId, &StoreId)| (*node, Member::new(*store, address(*node), zone(*node)));
        let highest_replica = formed.metadata_group().replicas.values().copied().max().unwrap_or_default();
        let members = formed.stores.iter().map(member).collect();
        Command::Form { cluster: formed.cluster, members, highest_replica }
    }
}

/// Returns this node's HTTP address as `host:port`.
pub fn http(site: &Site) -> String {
    site.config.cluster.node(site.env.node).map_or_else(String::new, |member| member.http.as_str().to_owned())
}

/// Returns an error message that tells the operator how to add this node to the cluster.
fn outside_words(outside: &Outside, http: &str) -> String {
    let Outside { node, store, cluster, recorded } = outside;
    match recorded {
        None => format!(
            "node {node} (data directory {store}) is not a member of cluster {cluster}: run {}",
            add_words(http)
        ),
        Some(recorded) => format!(
            "node {node} has data directory {store}, but cluster {cluster} expects {recorded}: if that directory still exists, \
             start the node with it; if it is lost, run `millpond node replace http://{http} --to http://ANY-NODE-OF-THE-CLUSTER`. \
             Never restore an older copy of it"
        ),
    }
}

fn add_words(http: &str) -> String {
    format!("`millpond node add http://{http} --to http://ANY-NODE-OF-THE-CLUSTER`")
}

#[cfg(test)]
mod tests {
    use millpond::id::ClusterId;

    use super::*;

    #[test]
    fn the_message_for_a_non_member_includes_the_command_to_join() {
        let new = Outside { node: NodeId(4), store: StoreId(7), cluster: ClusterId(9), recorded: None };
        let words = outside_words(&new, "10.0.0.4:3100");
        assert!(words.contains("`millpond node add http://10.0.0.4:3100 --to "), "{words}");
        let wiped = outside_words(&Outside { recorded: Some(StoreId(6)), ..new }, "10.0.0.4:3100");
        assert!(wiped.contains("`millpond node replace http://10.0.0.4:3100 --to "), "{wiped}");
        assert!(wiped.contains(&StoreId(6).to_string()), "{wiped}");
    }
}
