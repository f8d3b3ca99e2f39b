//! The registry of a node's actors: each actor's address and record, by name.
//!
//! The actor wrappers write the records and the operator API reads them. The locks guard only bookkeeping. They are taken when an
//! incarnation starts or ends, when a detail changes and when the tree is reported, never to deliver a message. No actor bases a decision
//! on this data.

use std::any::Any;
use std::collections::BTreeMap;
use std::fmt;
use std::sync::{Arc, Mutex};

use millpond_api::tree::{ActorReport, ActorState, ActorTreeReport};
use millpond_core::id::{BootId, NodeId};
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::address::{ActorAddress, AnyMailboxHolder, CurrentMailboxHolder};
use super::history::NodeEventHistory;
use super::record::{ActorRecord, ActorRow, lock_unpoisoned, seconds_between};
use crate::runtime::clock::Clock;
use crate::runtime::timestamp;

/// The name of the root actor.
pub const ROOT: &str = "node";

/// The maximum number of suggestions for an unknown actor name.
const SUGGESTIONS_MAX: usize = 5;

/// The node that a supervision tree belongs to.
#[derive(Clone, Debug)]
pub struct TreeIdentity {
    pub node: NodeId,
    /// The node's human-readable name.
    pub name: String,
    /// Identifies this run of the process.
    pub boot: BootId,
}

/// The registry of a node's actors. Cheap to clone; clones share the same tree.
#[derive(Clone)]
pub struct SupervisionTreeHandle(Arc<SupervisionTree>);

struct SupervisionTree {
    identity: TreeIdentity,
    clock: Arc<dyn Clock>,
    crash_allowed: bool,
    started: i64,
    history: NodeEventHistory,
    entries: Mutex<TreeEntries>,
}

#[derive(Default)]
struct TreeEntries {
    by_name: BTreeMap<Arc<str>, TreeEntry>,
    registered: u64,
}

/// An actor in the supervision tree: its status record and its type-erased mailbox holder.
struct TreeEntry {
    record: Arc<ActorRecord>,
    slot: Option<Arc<dyn AnyMailboxHolder>>,
    order: u64,
}

impl fmt::Debug for SupervisionTreeHandle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "TreeHandle(node {})", self.0.identity.node)
    }
}

/// The reason that a panic could not be injected into an actor.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum CrashRequestError {
    /// The node was started without fault injection.
    #[error("fault injection is off: start the node with `--fault-injection` or set `fault_injection = true`")]
    NotAllowed,
    #[error("no actor is named `{name}`{}", format_suggestions(near))]
    Unknown {
        name: String,
        /// The names of existing actors that are similar to the unknown one.
        near: Vec<String>,
    },
    #[error("{name} is {state}; only a running actor can be crashed")]
    NotRunning { name: String, state: ActorState },
}

fn format_suggestions(near: &[String]) -> String {
    if near.is_empty() { String::new() } else { format!("; did you mean {}?", near.join(", ")) }
}

impl SupervisionTreeHandle {
    /// Creates an empty tree. `crash_allowed` enables panic injection.
    pub fn new(identity: TreeIdentity, clock: Arc<dyn Clock>, crash_allowed: bool) -> Self {
        let started = clock.now();
        Self(Arc::new(SupervisionTree {
            identity,
            clock,
            crash_allowed,
            started,
            history: NodeEventHistory::default(),
            entries: Mutex::default(),
        }))
    }

    /// Returns an actor's address, registering it on first use. Later calls with the same name return the same address, so a restarted
    /// supervisor finds the addresses of its children. Names are unique within the node. `parent` is the supervisor's name, or `None` for
    /// the root.
    ///
    /// # Panics
    /// Panics if the name is registered with a different message type.
    pub fn register<M: Send + 'static>(&self, name: &str, parent: Option<&str>) -> ActorAddress<M> {
        let mut entries = lock_unpoisoned(&self.0.entries);
        if let Some(entry) = entries.by_name.get(name) {
            let slot = entry.slot.clone().and_then(|slot| (slot as Arc<dyn Any + Send + Sync>).downcast().ok());
            return ActorAddress::new(
                slot.unwrap_or_else(|| panic!("{name} is registered with a different message type")),
            );
        }
        let record = Arc::new(self.record(name, parent));
        let slot = Arc::new(CurrentMailboxHolder::<M>::new(Arc::clone(&record)));
        entries.insert(record, Some(Arc::clone(&slot) as Arc<dyn AnyMailboxHolder>));
        ActorAddress::new(slot)
    }

    /// Returns the record of a plain ractor actor, which has no [`ActorAddress`], registering it on first use.
    pub fn register_plain(&self, name: &str, parent: Option<&str>) -> Arc<ActorRecord> {
        let mut entries = lock_unpoisoned(&self.0.entries);
        if let Some(entry) = entries.by_name.get(name) {
            return Arc::clone(&entry.record);
        }
        let record = Arc::new(self.record(name, parent));
        entries.insert(Arc::clone(&record), None);
        record
    }

    fn record(&self, name: &str, parent: Option<&str>) -> ActorRecord {
        ActorRecord::new(name.into(), parent.map(Into::into), Arc::clone(&self.0.clock), self.0.history.clone())
    }

    /// Unregisters a permanently stopped actor and its descendants.
    pub fn unregister(&self, name: &str) {
        let mut entries = lock_unpoisoned(&self.0.entries);
        let mut gone = vec![Arc::<str>::from(name)];
        while let Some(name) = gone.pop() {
            entries.by_name.remove(&name);
            let below = entries.by_name.values().filter(|entry| entry.record.parent.as_ref() == Some(&name));
            gone.extend(below.map(|entry| Arc::clone(&entry.record.name)));
        }
    }

    /// Makes an actor panic, for fault injection.
    pub fn crash(&self, name: &str) -> Result<(), CrashRequestError> {
        if !self.0.crash_allowed {
            return Err(CrashRequestError::NotAllowed);
        }
        let entries = lock_unpoisoned(&self.0.entries);
        let Some(entry) = entries.by_name.get(name) else {
            let near = near(name, entries.by_name.keys().map(|name| &**name));
            return Err(CrashRequestError::Unknown { name: name.to_owned(), near });
        };
        if entry.slot.as_ref().is_some_and(|slot| slot.crash()) {
            tracing::warn!(actor = name, "injecting a panic");
            return Ok(());
        }
        Err(CrashRequestError::NotRunning { name: name.to_owned(), state: entry.record.state() })
    }

    pub fn identity(&self) -> &TreeIdentity {
        &self.0.identity
    }

    /// Returns the status records of all actors in registration order.
    pub fn records(&self) -> Vec<Arc<ActorRecord>> {
        let entries = lock_unpoisoned(&self.0.entries);
        let mut ordered: Vec<&TreeEntry> = entries.by_name.values().collect();
        ordered.sort_by_key(|entry| entry.order);
        ordered.into_iter().map(|entry| Arc::clone(&entry.record)).collect()
    }

    pub fn history(&self) -> &NodeEventHistory {
        &self.0.history
    }

    /// Calls `show` with the name and status of each actor that has ever started. `show` must not access the supervision tree.
    pub fn rows(&self, now: Instant, mut show: impl FnMut(&str, &ActorRow<'_>)) {
        for (name, entry) in &lock_unpoisoned(&self.0.entries).by_name {
            entry.record.row(now, |row| show(name, row));
        }
    }

    /// Returns the current status of all actors, nested by supervisor.
    pub fn report(&self) -> ActorTreeReport {
        let now = self.0.clock.now();
        let mut below: BTreeMap<Option<String>, Vec<ActorReport>> = BTreeMap::new();
        for record in self.records() {
            let report = record.report(now);
            below.entry(report.parent.clone()).or_default().push(report);
        }
        let mut actors = below.remove(&None).unwrap_or_default();
        actors.iter_mut().for_each(|actor| attach_children(actor, &mut below));
        // An actor whose parent is not registered is shown at the top level, provided that it has been started.
        actors.extend(below.into_values().flatten().filter(|actor| actor.restart.is_some()));
        ActorTreeReport {
            node: self.0.identity.node,
            name: self.0.identity.name.clone(),
            boot: self.0.identity.boot,
            started: timestamp::format(self.0.started),
            seconds: seconds_between(self.0.started, now),
            actors,
        }
    }
}

impl TreeEntries {
    fn insert(&mut self, record: Arc<ActorRecord>, slot: Option<Arc<dyn AnyMailboxHolder>>) {
        let name = Arc::clone(&record.name);
        self.by_name.insert(name, TreeEntry { record, slot, order: self.registered });
        self.registered += 1;
    }
}

fn attach_children(actor: &mut ActorReport, below: &mut BTreeMap<Option<String>, Vec<ActorReport>>) {
    actor.children = below.remove(&Some(actor.name.clone())).unwrap_or_default();
    actor.children.iter_mut().for_each(|child| attach_children(child, below));
}

/// Returns suggestions for a mistyped name: the names that contain it, or else those with the longest common prefix.
fn near<'n>(name: &str, names: impl Iterator<Item = &'n str> + Clone) -> Vec<String> {
    let common = |other: &str| other.bytes().zip(name.bytes()).take_while(|(a, b)| a == b).count();
    let mut found: Vec<&str> = names.clone().filter(|other| !name.is_empty() && other.contains(name)).collect();
    if found.is_empty() {
        let longest = names.clone().map(common).max().unwrap_or(0);
        found = names.filter(|other| longest > 1 && common(other) == longest).collect();
    }
    found.into_iter().take(SUGGESTIONS_MAX).map(str::to_owned).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Debug)]
    struct FixedClock(i64);

    impl Clock for FixedClock {
        fn now(&self) -> i64 {
            self.0
        }
    }

    fn tree(crash_allowed: bool) -> SupervisionTreeHandle {
        let identity = TreeIdentity { node: NodeId(1), name: "node-1".to_owned(), boot: BootId(7) };
        SupervisionTreeHandle::new(identity, Arc::new(FixedClock(1_700_000_000_123_456_789)), crash_allowed)
    }

    #[test]
    fn children_are_nested_in_the_order_of_registration() {
        let tree = tree(false);
        let _: ActorAddress<()> = tree.register("node", None);
        let _: ActorAddress<()> = tree.register("shards", Some("node"));
        for shard in [10, 2] {
            let _: ActorAddress<()> = tree.register(&format!("shard-{shard}"), Some("shards"));
        }
        tree.register_plain("gateway", Some("node"));
        let report = tree.report();
        assert_eq!(report.actors.len(), 1);
        let names: Vec<&str> = report.actors[0].children[0].children.iter().map(|actor| actor.name.as_str()).collect();
        assert_eq!(names, ["shard-10", "shard-2"]);
        assert_eq!(report.actors[0].children[0].children[0].kind, "shard");
        let back: ActorTreeReport = serde_json::from_str(&serde_json::to_string(&report).unwrap()).unwrap();
        assert_eq!(back, report);
    }

    #[test]
    fn registering_a_name_twice_returns_the_same_address() {
        let tree = tree(false);
        let first: ActorAddress<u8> = tree.register("ingest", None);
        let again: ActorAddress<u8> = tree.register("ingest", None);
        assert!(Arc::ptr_eq(first.record(), again.record()));
    }

    #[test]
    fn unregistering_an_actor_removes_its_descendants() {
        let tree = tree(false);
        let _: ActorAddress<()> = tree.register("shards", None);
        let _: ActorAddress<()> = tree.register("shard-1", Some("shards"));
        let _: ActorAddress<()> = tree.register("shard-1/replica", Some("shard-1"));
        tree.unregister("shard-1");
        let names: Vec<String> = tree.records().iter().map(|record| record.name().to_string()).collect();
        assert_eq!(names, ["shards"]);
    }

    #[test]
    fn a_crash_is_refused_if_disabled_or_if_the_actor_is_unknown_or_not_running() {
        assert_eq!(tree(false).crash("node"), Err(CrashRequestError::NotAllowed));
        let tree = tree(true);
        let _: ActorAddress<()> = tree.register("shard-1/replica", None);
        let _: ActorAddress<()> = tree.register("shard-2/replica", None);
        let unknown = tree.crash("shard-1/replca").unwrap_err();
        assert_eq!(
            unknown.to_string(),
            "no actor is named `shard-1/replca`; did you mean shard-1/replica?",
            "the longest common prefix wins"
        );
        assert!(matches!(tree.crash("replica"), Err(CrashRequestError::Unknown { near, .. }) if near.len() == 2));
        assert!(matches!(tree.crash("shard-1/replica"), Err(CrashRequestError::NotRunning { .. })));
    }
}
