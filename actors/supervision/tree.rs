//! The live tree of one node: every actor's place and record, found by name.
//!
//! The shell around each actor writes the records; whoever answers an operator reads them. The locks guard bookkeeping
//! only. They are taken when a life begins or ends, when a detail changes and when the tree is reported, never to hand a
//! message over. No actor decides by what it reads here.

use std::any::Any;
use std::collections::BTreeMap;
use std::fmt;
use std::sync::{Arc, Mutex};

use millpond::id::{Boot, NodeId};
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::history::History;
use super::record::{ActorRecord, ActorRow, held, seconds_between};
use super::seat::{Address, Seat};
use crate::clock::Clock;
use crate::moment;
use crate::tree::{ActorReport, ActorState, TreeReport};

/// The name of the root, `node`, under which all other actors are.
pub const ROOT: &str = "node";

/// Names offered when an unknown actor is asked for.
const NEAR_NAMES_MAX: usize = 5;

type CrashSwitch = Box<dyn Fn() -> bool + Send + Sync>;

/// The node a tree belongs to.
#[derive(Clone, Debug)]
pub struct TreeIdentity {
    /// Its number.
    pub node: NodeId,
    /// Its name, for people.
    pub name: String,
    /// This life of its process.
    pub boot: Boot,
}

/// The registry of a node's actors. Cheap to clone; every clone is the same tree.
#[derive(Clone)]
pub struct TreeHandle(Arc<Tree>);

struct Tree {
    identity: TreeIdentity,
    clock: Arc<dyn Clock>,
    crash_allowed: bool,
    started: i64,
    history: History,
    entries: Mutex<Entries>,
}

#[derive(Default)]
struct Entries {
    by_name: BTreeMap<Arc<str>, Entry>,
    registered: u64,
}

/// One actor: its record, and what an address or a crash needs.
struct Entry {
    record: Arc<ActorRecord>,
    seat: Option<Arc<dyn Any + Send + Sync>>,
    crash: Option<CrashSwitch>,
    order: u64,
}

impl fmt::Debug for TreeHandle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "TreeHandle(node {})", self.0.identity.node)
    }
}

/// Why an actor was not made to panic.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum CrashRefused {
    /// The node was started without fault injection.
    #[error("fault injection is off: start the node with `--fault-injection` or set `fault_injection = true`")]
    NotAllowed,
    /// No actor of that name.
    #[error("no actor is called `{name}`{}", near_names(near))]
    Unknown {
        /// The name asked for.
        name: String,
        /// Names that look like it.
        near: Vec<String>,
    },
    /// It is there and takes no message.
    #[error("{name} is {state}, only a running actor can be made to panic")]
    NotRunning {
        /// The actor.
        name: String,
        /// What it is doing.
        state: ActorState,
    },
}

fn near_names(near: &[String]) -> String {
    if near.is_empty() { String::new() } else { format!("; did you mean {}?", near.join(", ")) }
}

impl TreeHandle {
    /// An empty tree. `crash_allowed` is whether actors may be made to panic on purpose.
    pub fn new(identity: TreeIdentity, clock: Arc<dyn Clock>, crash_allowed: bool) -> Self {
        let started = clock.now();
        Self(Arc::new(Tree {
            identity,
            clock,
            crash_allowed,
            started,
            history: History::default(),
            entries: Mutex::default(),
        }))
    }

    /// The place of an actor, made when first asked for: later calls with the same name give the same place, so that
    /// a supervisor that starts again finds its children's. Names are unique in the node, `parent` names the
    /// supervisor and is `None` for the root.
    ///
    /// # Panics
    /// If the place exists for another type of message.
    pub fn seat<M: Send + 'static>(&self, name: &str, parent: Option<&str>) -> Address<M> {
        let mut entries = held(&self.0.entries);
        if let Some(entry) = entries.by_name.get(name) {
            let seat = entry.seat.clone().and_then(|seat| seat.downcast().ok());
            return Address::new(seat.unwrap_or_else(|| panic!("{name} has another type of message")));
        }
        let record = Arc::new(self.record(name, parent));
        let address = Address::new(Arc::new(Seat::<M>::new(Arc::clone(&record))));
        let (seat, crash) = address.erased();
        entries.insert(record, Some(seat), Some(Box::new(crash)));
        address
    }

    /// The record of an actor that has no [`Address`]: a plain ractor actor.
    pub fn plain(&self, name: &str, parent: Option<&str>) -> Arc<ActorRecord> {
        let mut entries = held(&self.0.entries);
        if let Some(entry) = entries.by_name.get(name) {
            return Arc::clone(&entry.record);
        }
        let record = Arc::new(self.record(name, parent));
        entries.insert(Arc::clone(&record), None, None);
        record
    }

    fn record(&self, name: &str, parent: Option<&str>) -> ActorRecord {
        ActorRecord::new(name.into(), parent.map(Into::into), Arc::clone(&self.0.clock), self.0.history.clone())
    }

    /// Forgets an actor and everything below it, once it has ended for good.
    pub fn forget(&self, name: &str) {
        let mut entries = held(&self.0.entries);
        let mut gone = vec![Arc::<str>::from(name)];
        while let Some(name) = gone.pop() {
            entries.by_name.remove(&name);
            let below = entries.by_name.values().filter(|entry| entry.record.parent.as_ref() == Some(&name));
            gone.extend(below.map(|entry| Arc::clone(&entry.record.name)));
        }
    }

    /// Makes one actor panic on purpose.
    ///
    /// # Errors
    /// Why nothing was done.
    pub fn crash(&self, name: &str) -> Result<(), CrashRefused> {
        if !self.0.crash_allowed {
            return Err(CrashRefused::NotAllowed);
        }
        let entries = held(&self.0.entries);
        let Some(entry) = entries.by_name.get(name) else {
            let near = near(name, entries.by_name.keys().map(|name| &**name));
            return Err(CrashRefused::Unknown { name: name.to_owned(), near });
        };
        if entry.crash.as_ref().is_some_and(|crash| crash()) {
            tracing::warn!(actor = name, "told to panic on purpose");
            return Ok(());
        }
        Err(CrashRefused::NotRunning { name: name.to_owned(), state: entry.record.state() })
    }

    /// The node this is the tree of.
    pub fn identity(&self) -> &TreeIdentity {
        &self.0.identity
    }

    /// The records, in the order in which they were registered.
    pub fn records(&self) -> Vec<Arc<ActorRecord>> {
        let entries = held(&self.0.entries);
        let mut ordered: Vec<&Entry> = entries.by_name.values().collect();
        ordered.sort_by_key(|entry| entry.order);
        ordered.into_iter().map(|entry| Arc::clone(&entry.record)).collect()
    }

    /// What happened to the actors lately.
    pub fn history(&self) -> &History {
        &self.0.history
    }

    /// Shows name and row of each actor that has lived. `show` must not use the tree.
    pub fn rows(&self, now: Instant, mut show: impl FnMut(&str, &ActorRow<'_>)) {
        for (name, entry) in &held(&self.0.entries).by_name {
            entry.record.row(now, |row| show(name, row));
        }
    }

    /// The tree as it is now.
    pub fn report(&self) -> TreeReport {
        let now = self.0.clock.now();
        let mut below: BTreeMap<Option<String>, Vec<ActorReport>> = BTreeMap::new();
        for record in self.records() {
            let report = record.report(now);
            below.entry(report.parent.clone()).or_default().push(report);
        }
        let mut actors = below.remove(&None).unwrap_or_default();
        actors.iter_mut().for_each(|actor| adopt(actor, &mut below));
        // A record whose parent is not registered is shown at the top rather than hidden, once it has lived.
        actors.extend(below.into_values().flatten().filter(|actor| actor.restart.is_some()));
        TreeReport {
            node: self.0.identity.node,
            name: self.0.identity.name.clone(),
            boot: self.0.identity.boot,
            started: moment::format(self.0.started),
            seconds: seconds_between(self.0.started, now),
            actors,
        }
    }
}

impl Entries {
    fn insert(
        &mut self,
        record: Arc<ActorRecord>,
        seat: Option<Arc<dyn Any + Send + Sync>>,
        crash: Option<CrashSwitch>,
    ) {
        let name = Arc::clone(&record.name);
        self.by_name.insert(name, Entry { record, seat, crash, order: self.registered });
        self.registered += 1;
    }
}

fn adopt(actor: &mut ActorReport, below: &mut BTreeMap<Option<String>, Vec<ActorReport>>) {
    actor.children = below.remove(&Some(actor.name.clone())).unwrap_or_default();
    actor.children.iter_mut().for_each(|child| adopt(child, below));
}

/// The names nearest to one that was mistyped: those that contain it, else those that share its longest beginning.
fn near<'n>(name: &str, names: impl Iterator<Item = &'n str> + Clone) -> Vec<String> {
    let common = |other: &str| other.bytes().zip(name.bytes()).take_while(|(a, b)| a == b).count();
    let mut found: Vec<&str> = names.clone().filter(|other| !name.is_empty() && other.contains(name)).collect();
    if found.is_empty() {
        let longest = names.clone().map(common).max().unwrap_or(0);
        found = names.filter(|other| longest > 1 && common(other) == longest).collect();
    }
    found.into_iter().take(NEAR_NAMES_MAX).map(str::to_owned).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Debug)]
    struct Still(i64);

    impl Clock for Still {
        fn now(&self) -> i64 {
            self.0
        }
    }

    fn tree(crash_allowed: bool) -> TreeHandle {
        let identity = TreeIdentity { node: NodeId(1), name: "node-1".to_owned(), boot: Boot(7) };
        TreeHandle::new(identity, Arc::new(Still(1_700_000_000_123_456_789)), crash_allowed)
    }

    #[test]
    fn children_are_nested_in_the_order_of_registration() {
        let tree = tree(false);
        let _: Address<()> = tree.seat("node", None);
        let _: Address<()> = tree.seat("shards", Some("node"));
        for shard in [10, 2] {
            let _: Address<()> = tree.seat(&format!("shard-{shard}"), Some("shards"));
        }
        tree.plain("gateway", Some("node"));
        let report = tree.report();
        assert_eq!(report.actors.len(), 1);
        let names: Vec<&str> = report.actors[0].children[0].children.iter().map(|actor| actor.name.as_str()).collect();
        assert_eq!(names, ["shard-10", "shard-2"]);
        assert_eq!(report.actors[0].children[0].children[0].kind, "shard");
        let back: TreeReport = serde_json::from_str(&serde_json::to_string(&report).unwrap()).unwrap();
        assert_eq!(back, report);
    }

    #[test]
    fn a_place_asked_for_again_is_the_same() {
        let tree = tree(false);
        let first: Address<u8> = tree.seat("ingest", None);
        let again: Address<u8> = tree.seat("ingest", None);
        assert!(Arc::ptr_eq(first.record(), again.record()));
    }

    #[test]
    fn forgetting_takes_everything_below_along() {
        let tree = tree(false);
        let _: Address<()> = tree.seat("shards", None);
        let _: Address<()> = tree.seat("shard-1", Some("shards"));
        let _: Address<()> = tree.seat("shard-1/replica", Some("shard-1"));
        tree.forget("shard-1");
        let names: Vec<String> = tree.records().iter().map(|record| record.name().to_string()).collect();
        assert_eq!(names, ["shards"]);
    }

    #[test]
    fn a_crash_is_refused_where_it_is_not_allowed_unknown_or_not_running() {
        assert_eq!(tree(false).crash("node"), Err(CrashRefused::NotAllowed));
        let tree = tree(true);
        let _: Address<()> = tree.seat("shard-1/replica", None);
        let _: Address<()> = tree.seat("shard-2/replica", None);
        let unknown = tree.crash("shard-1/replca").unwrap_err();
        assert_eq!(
            unknown.to_string(),
            "no actor is called `shard-1/replca`; did you mean shard-1/replica?",
            "the longest common beginning wins"
        );
        assert!(matches!(tree.crash("replica"), Err(CrashRefused::Unknown { near, .. }) if near.len() == 2));
        assert!(matches!(tree.crash("shard-1/replica"), Err(CrashRefused::NotRunning { .. })));
    }
}
