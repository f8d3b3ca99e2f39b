//! The simulated object store of the tier. All nodes share it, and it survives their crashes.
//!
//! A request takes effect in its own task, so it does so even if its node has stopped waiting.

use std::collections::BTreeMap;
use std::fmt;
use std::future::pending;
use std::ops::Range;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use millpond_actors::runtime::env::store::{ObjectStore, ObjectStores, StoreError, StoreErrorKind, StoreFuture};
use millpond_core::id::NodeId;
use tokio::time::{Instant, sleep};

use crate::generator::SimRng;
use crate::node::SimNodeProcess;
use crate::observe::SimulationObserver;

/// The range of the time for which a request hangs, and after which one without a response takes effect.
const DELAY_MS: (u64, u64) = (100, 25_000);
/// One in this many requests that hang never ends, so that the node's own timeout must end it.
const ENDLESS_ONE_IN: u64 = 16;

/// The rates at which the store mistreats requests, each per thousand.
#[derive(Clone, Copy, Debug, Default)]
pub struct StoreFault {
    /// The only node that is affected, if not all are.
    pub node: Option<NodeId>,
    /// The request fails without any effect.
    pub fail: u64,
    /// The same, but only after a long time.
    pub hang: u64,
    /// The request fails, but takes effect, possibly much later.
    pub unanswered: u64,
}

impl StoreFault {
    /// Returns the fault that lets no request succeed.
    pub fn outage(node: Option<NodeId>, hangs: bool) -> Self {
        Self { node, fail: if hangs { 0 } else { 1_000 }, hang: 1_000, unanswered: 0 }
    }
}

#[derive(Clone, Debug)]
pub struct StoredObject {
    pub bytes: Bytes,
    /// When it was stored, if its node was no longer waiting for that.
    pub landed_late: Option<Instant>,
}

/// What happens to one request.
#[derive(Clone, Copy, Debug)]
enum Fate {
    Served,
    Fails { after: Duration },
    Endless,
    Unanswered { effect_after: Duration },
}

struct StoreState {
    objects: BTreeMap<String, StoredObject>,
    /// The faults, each with its end.
    faults: Vec<(StoreFault, Instant)>,
    /// The number of requests that have yet to take effect.
    in_flight: usize,
    rng: SimRng,
}

impl StoreState {
    fn fate(&mut self, node: NodeId) -> Fate {
        self.faults.retain(|(_, until)| *until > Instant::now());
        let rng = &mut self.rng;
        let delay = Duration::from_millis(rng.log_uniform(DELAY_MS.0, DELAY_MS.1));
        for (fault, _) in self.faults.iter().filter(|(fault, _)| fault.node.is_none_or(|only| only == node)) {
            let draw = rng.below(1_000);
            if draw < fault.fail {
                return Fate::Fails { after: Duration::ZERO };
            } else if draw < fault.fail + fault.hang {
                return if rng.one_in(ENDLESS_ONE_IN) { Fate::Endless } else { Fate::Fails { after: delay } };
            } else if draw < fault.fail + fault.hang + fault.unanswered {
                return Fate::Unanswered { effect_after: if rng.one_in(2) { delay } else { Duration::ZERO } };
            }
        }
        Fate::Served
    }
}

pub struct SimObjectStore {
    state: Mutex<StoreState>,
    latency_ms: u64,
    observed: Arc<SimulationObserver>,
}

impl SimObjectStore {
    pub fn new(seed: u64, latency_ms: u64, observed: Arc<SimulationObserver>) -> Arc<Self> {
        let rng = SimRng::new(seed, "object store");
        let state = StoreState { objects: BTreeMap::new(), faults: Vec::new(), in_flight: 0, rng };
        Arc::new(Self { state: Mutex::new(state), latency_ms, observed })
    }

    fn state(&self) -> MutexGuard<'_, StoreState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the store as one process of a node reaches it.
    pub fn port(self: &Arc<Self>, process: &Arc<SimNodeProcess>) -> Arc<dyn ObjectStores> {
        Arc::new(StorePort { store: Arc::clone(self), process: Arc::clone(process) })
    }

    pub fn inject(&self, fault: StoreFault, lasts: Duration) {
        self.state().faults.push((fault, Instant::now() + lasts));
    }

    /// Ends all faults. Requests that have already met one keep their fate.
    pub fn heal(&self) {
        self.state().faults.clear();
    }

    /// Returns true if no request can take effect later.
    pub fn is_idle(&self) -> bool {
        self.state().in_flight == 0
    }

    /// Puts other objects at the store's URL, and returns those that were there.
    pub fn mount(&self, objects: BTreeMap<String, StoredObject>) -> BTreeMap<String, StoredObject> {
        std::mem::replace(&mut self.state().objects, objects)
    }

    pub fn objects(&self) -> BTreeMap<String, StoredObject> {
        self.state().objects.clone()
    }
}

#[derive(Clone)]
struct StorePort {
    store: Arc<SimObjectStore>,
    process: Arc<SimNodeProcess>,
}

impl fmt::Debug for StorePort {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("StorePort")
    }
}

fn unavailable() -> StoreError {
    StoreError::new(StoreErrorKind::Unavailable, "the simulated store failed")
}

fn bytes_of(objects: &BTreeMap<String, StoredObject>, name: &str) -> Result<Bytes, StoreError> {
    let missing = || StoreError::new(StoreErrorKind::Missing, format!("{name} does not exist"));
    Ok(objects.get(name).ok_or_else(missing)?.bytes.clone())
}

/// Returns false for markers and descriptions.
fn is_of_bundle(name: &str) -> bool {
    name.split('/').nth(1).is_some_and(|shard| shard.parse::<u32>().is_ok())
}

impl StorePort {
    /// Sends a request. `effect` is also told whether the node has stopped waiting.
    fn request<T: Send + 'static>(
        &self,
        what: String,
        effect: impl FnOnce(&mut BTreeMap<String, StoredObject>, bool) -> Result<T, StoreError> + Send + 'static,
    ) -> StoreFuture<T> {
        let (store, node) = (Arc::clone(&self.store), self.process.node);
        if !self.process.is_alive() {
            return Box::pin(async { Err(unavailable()) });
        }
        let (fate, [there, back]) = {
            let mut state = store.state();
            (state.fate(node), [(); 2].map(|()| Duration::from_millis(state.rng.log_uniform(1, store.latency_ms))))
        };
        store.observed.trace.line(format_args!("n{node} > store {what}: {fate:?}"));
        let (delay, is_answered) = match fate {
            Fate::Served => (there, true),
            Fate::Unanswered { effect_after } => (there + effect_after, false),
            Fate::Endless => {
                store.observed.saw("store request never ended");
                return Box::pin(pending());
            }
            Fate::Fails { after } => {
                store.observed.saw(if after.is_zero() { "store request failed" } else { "store request hung" });
                return Box::pin(async move {
                    sleep(there + after).await;
                    Err(unavailable())
                });
            }
        };
        store.state().in_flight += 1;
        let (done, outcome) = tokio::sync::oneshot::channel();
        tokio::spawn(async move {
            sleep(delay).await;
            store.observed.trace.line(format_args!("store performs {what}"));
            let mut state = store.state();
            state.in_flight -= 1;
            let result = effect(&mut state.objects, done.is_closed());
            drop(done.send(result));
        });
        Box::pin(async move {
            sleep(there + back).await;
            if is_answered { outcome.await.unwrap_or_else(|_| Err(unavailable())) } else { Err(unavailable()) }
        })
    }
}

impl ObjectStores for StorePort {
    fn open(&self, _: String, _: bool) -> StoreFuture<Arc<dyn ObjectStore>> {
        let port: Arc<dyn ObjectStore> = Arc::new(self.clone());
        Box::pin(async { Ok(port) })
    }
}

impl ObjectStore for StorePort {
    fn put(&self, name: String, bytes: Bytes) -> StoreFuture<()> {
        let observed = Arc::clone(&self.store.observed);
        self.request(format!("put {name}"), move |objects, is_late| {
            if is_late {
                observed.saw("object stored late");
            }
            if objects.get(&name).is_some_and(|old| old.bytes != bytes) {
                observed.violation(format_args!("tier: {name} was overwritten with other bytes"));
            }
            objects.insert(name, StoredObject { bytes, landed_late: is_late.then(Instant::now) });
            Ok(())
        })
    }

    fn get(&self, name: String) -> StoreFuture<Bytes> {
        self.request(format!("get {name}"), move |objects, _| bytes_of(objects, &name))
    }

    fn get_range(&self, name: String, range: Range<u64>) -> StoreFuture<Bytes> {
        self.request(format!("get {name} {range:?}"), move |objects, _| {
            let bytes = bytes_of(objects, &name)?;
            if range.end > bytes.len() as u64 {
                return Err(StoreError::new(StoreErrorKind::Corrupt, format!("{name} is too short")));
            }
            Ok(bytes.slice(range.start as usize..range.end as usize))
        })
    }

    fn delete(&self, name: String) -> StoreFuture<()> {
        let observed = Arc::clone(&self.store.observed);
        self.request(format!("delete {name}"), move |objects, _| {
            // An upload stores its index last, so a directory without one is left from a failure.
            let is_complete =
                name.rsplit_once('/').is_some_and(|(dir, _)| objects.contains_key(&format!("{dir}/index-0")));
            if objects.remove(&name).is_some() && is_of_bundle(&name) {
                observed.saw(if is_complete { "replaced object removed" } else { "orphan removed" });
            }
            Ok(())
        })
    }

    fn list_sizes(&self, dir: String) -> StoreFuture<Vec<(String, u64)>> {
        self.request(format!("list {dir}"), move |objects, _| {
            let prefix = format!("{dir}/");
            let sizes = objects.iter().map(|(name, object)| (name, object.bytes.len() as u64));
            Ok(sizes.filter_map(|(name, bytes)| Some((name.strip_prefix(&prefix)?.to_owned(), bytes))).collect())
        })
    }

    fn has_any(&self, dir: String) -> StoreFuture<bool> {
        let names = self.list(dir);
        Box::pin(async { Ok(!names.await?.is_empty()) })
    }
}
