//! The cache of what this node has compiled from the catalogue: rule groups, pipelines, delete requests and feeds.
//!
//! Each kind may take a part of the memory for compiled objects, and a tenant half of that. A new object is checked against this before it is
//! stored. A stored one may still not fit, because another node or an older build has accepted it. Only its own tenant then gets an error.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use millpond_core::access::tenant_share;
use millpond_core::id::RaftIndex;
use millpond_core::kafka::topic::Topic;
use millpond_core::pipelines::Pipeline;
use millpond_core::query::budget::{self, Searched};
use millpond_core::query::deletion::Deletion;
use millpond_core::rules::rule::Rule;

use super::memory::{MemoryPool, MemoryReservation};
pub use super::state::ObjectKey;
use crate::runtime::env::Env;
pub use crate::runtime::env::WorkerThread;
use crate::runtime::supervision::lock_unpoisoned;
use crate::runtime::tenant_slots::TenantSlots;

#[derive(Debug)]
pub struct CompiledObjects {
    pub rules: CompiledCache<Vec<Arc<Rule>>>,
    pub pipelines: Arc<CompiledCache<Pipeline>>,
    pub deletes: Arc<CompiledCache<Deletion>>,
    pub feeds: Arc<CompiledCache<Topic>>,
    /// Held from the check of a tenant's new object until it is stored, so that parallel requests do not count on the same room.
    pub admission: TenantSlots,
}

impl CompiledObjects {
    /// New objects are accepted as if the pool had only `admitted` bytes.
    pub fn new(pool: &MemoryPool, admitted: u64) -> Self {
        let kind = |what, sixteenths: u64, retention, searched| {
            let [capacity, admitted] = [pool.planned(), admitted].map(|bytes| bytes / 16 * sixteenths);
            Kind { what, capacity, admitted, retention, searched }
        };
        let deletes = kind("unfinished delete requests", 8, Retention::Evicted, Searched::StoredLines);
        Self {
            rules: CompiledCache::new(pool, kind("rules", 8, Retention::Pinned, Searched::Labels)),
            pipelines: CompiledCache::new(pool, kind("pipeline", 3, Retention::Evicted, Searched::NewLines)).into(),
            deletes: CompiledCache::new(pool, deletes).into(),
            feeds: CompiledCache::new(pool, kind("feeds", 1, Retention::Evicted, Searched::Labels)).into(),
            admission: TenantSlots::new(1),
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CompileError {
    /// The reason may quote the object, so it is only for the object's tenant.
    #[error("{0}")]
    Invalid(String),
    #[error(
        "it needs more than the {} KiB of memory that are left for the tenant's {what}; remove some, raise `memory_bytes`, \
         or simplify any regular expressions with `(?i)` or long repetitions such as `.{{200}}`",
        room >> 10
    )]
    TooLarge { what: &'static str, room: u64 },
    #[error("compiling it panicked; see the server log")]
    Panicked,
}

/// How much room an object gets.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Room {
    /// It is not kept, and gets as much as a tenant without other objects.
    Alone,
    /// It is not stored yet.
    New,
    /// It is stored, and gets more, because several nodes may have accepted objects at the same time.
    Stored,
    /// It can no longer be removed.
    Unlimited,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Retention {
    /// All objects are in use at all times, so tenants compete for the capacity.
    Pinned,
    /// The least recently used objects make room, and are compiled again when they are needed.
    Evicted,
}

#[derive(Debug)]
struct Entry<T> {
    key: ObjectKey,
    bytes: u64,
    used_at: u64,
    outcome: Result<Arc<T>, CompileError>,
}

#[derive(Debug)]
struct Entries<T> {
    by_name: BTreeMap<String, Entry<T>>,
    bytes_by_tenant: BTreeMap<String, u64>,
    memory: MemoryReservation,
    uses: u64,
    /// The version of the kind at the last sweep.
    swept: RaftIndex,
}

impl<T> Entries<T> {
    fn remove(&mut self, name: &str) {
        let Some(Entry { key, bytes, .. }) = self.by_name.remove(name) else { return };
        self.memory.shrink_to(self.memory.bytes() - bytes);
        let rest = self.bytes_by_tenant.remove(&key.tenant).unwrap_or(0) - bytes;
        self.bytes_by_tenant.extend((rest > 0).then_some((key.tenant, rest)));
    }

    /// Evicts the least recently used objects of other tenants, except those in use, whose memory would stay.
    ///
    /// A tenant that exceeds the capacity alone yields only to another such tenant. Otherwise it and a small one would take turns to compile.
    fn make_room(&mut self, tenant: &str, bytes: u64, capacity: u64) {
        let is_small = self.bytes_by_tenant.get(tenant).copied().unwrap_or(0) + bytes <= capacity;
        let mut spared = self.bytes_by_tenant.clone();
        spared.retain(|_, bytes| is_small && *bytes > capacity);
        let may_go = |entry: &&Entry<T>| {
            let is_used = entry.outcome.as_ref().is_ok_and(|object| Arc::strong_count(object) > 1);
            entry.key.tenant != tenant && !spared.contains_key(&entry.key.tenant) && !is_used
        };
        while (self.memory.bytes() + bytes > capacity + spared.values().sum::<u64>()
            || spared.is_empty() && bytes > self.memory.pool().available())
            && let Some(oldest) = self.by_name.values().filter(may_go).min_by_key(|it| it.used_at)
        {
            self.remove(&oldest.key.name.clone());
        }
    }

    fn insert(&mut self, entry: Entry<T>) {
        self.remove(&entry.key.name);
        self.memory.force_resize(self.memory.bytes() + entry.bytes);
        *self.bytes_by_tenant.entry(entry.key.tenant.clone()).or_default() += entry.bytes;
        self.by_name.insert(entry.key.name.clone(), entry);
    }
}

#[derive(Clone, Copy, Debug)]
struct Kind {
    what: &'static str,
    capacity: u64,
    /// Replaces the capacity for objects that are not stored yet.
    admitted: u64,
    retention: Retention,
    searched: Searched,
}

/// The compiled objects of one kind. The lock is never held while one is compiled.
#[derive(Debug)]
pub struct CompiledCache<T> {
    kind: Kind,
    entries: Mutex<Entries<T>>,
}

impl<T> CompiledCache<T> {
    fn new(pool: &MemoryPool, kind: Kind) -> Self {
        let (by_name, bytes_by_tenant, uses, swept) = Default::default();
        let entries = Entries { by_name, bytes_by_tenant, memory: pool.empty_reservation(), uses, swept };
        Self { kind, entries: Mutex::new(entries) }
    }

    /// Returns the memory for an object that replaces any of the same name.
    fn room(&self, entries: &Entries<T>, key: &ObjectKey, room: Room) -> u64 {
        let Kind { capacity, admitted, retention, .. } = self.kind;
        let of_tenant = entries.bytes_by_tenant.get(&key.tenant).copied().unwrap_or(0);
        let others = if retention == Retention::Pinned { entries.memory.bytes() - of_tenant } else { 0 };
        let old = entries.by_name.get(&key.name).map_or(0, |old| old.bytes);
        let stored = tenant_share(capacity / 8 * 9, others).min(capacity / 4 * 3);
        let share = match room {
            // Stored objects may have taken the reserve for new ones.
            Room::New => tenant_share(admitted, others).max(stored.min(admitted / 128)).min(admitted / 2),
            // An older build had no limit, and a tenant whose pipeline or delete request does not fit can neither write nor read.
            Room::Stored if retention == Retention::Evicted => 2 * capacity,
            Room::Stored => stored,
            Room::Alone => return admitted / 2,
            Room::Unlimited => return u64::MAX,
        };
        // A replacement that is no larger always fits.
        share.saturating_sub(of_tenant - old).max(old)
    }

    /// Returns `None` if the object must be compiled.
    pub fn get(&self, key: &ObjectKey, room: Room) -> Option<Result<Arc<T>, CompileError>> {
        let entries = &mut *lock_unpoisoned(&self.entries);
        entries.uses += 1;
        let entry = entries.by_name.get_mut(&key.name).filter(|entry| entry.key.version == key.version)?;
        entry.used_at = entries.uses;
        match entry.outcome.clone() {
            Err(CompileError::TooLarge { room: tried, .. }) if self.room(entries, key, room) > tried => None,
            outcome => Some(outcome),
        }
    }

    /// Compiles an object without keeping it, and returns its size too. Blocks.
    pub fn measure<R, E: ToString>(
        &self,
        key: &ObjectKey,
        room: Room,
        compile: impl FnOnce() -> Result<R, E>,
    ) -> Result<(R, u64), CompileError> {
        let room = self.room(&lock_unpoisoned(&self.entries), key, room);
        match budget::within(usize::try_from(room).unwrap_or(usize::MAX), self.kind.searched, compile) {
            Ok((Ok(compiled), bytes)) => Ok((compiled, bytes as u64)),
            Ok((Err(error), _)) => Err(CompileError::Invalid(error.to_string())),
            Err(budget::OverBudget) => Err(CompileError::TooLarge { what: self.kind.what, room }),
        }
    }

    /// Returns a stored object, which it compiles if necessary. Blocks.
    pub fn get_or_compile<E: ToString>(
        &self,
        key: ObjectKey,
        room: Room,
        compile: impl FnOnce() -> Result<T, E>,
    ) -> Result<Arc<T>, CompileError> {
        if let Some(known) = self.get(&key, room) {
            return known;
        }
        let measured = self.measure(&key, room, compile);
        let bytes = measured.as_ref().map_or(0, |(_, bytes)| *bytes);
        let outcome = measured.map(|(compiled, _)| Arc::new(compiled));
        if outcome.is_err() {
            let (tenant, what) = (&key.tenant, self.kind.what);
            tracing::error!(name: "object_unusable", tenant, what, "cannot compile a stored object; its tenant's requests say why");
        }
        let entries = &mut *lock_unpoisoned(&self.entries);
        if self.kind.retention == Retention::Evicted {
            entries.make_room(&key.tenant, bytes, self.kind.capacity);
        }
        entries.insert(Entry { key, bytes, used_at: entries.uses, outcome: outcome.clone() });
        outcome
    }

    /// Like [`Self::get_or_compile`], but compiles on a worker thread.
    pub async fn load<E: ToString>(
        self: &Arc<Self>,
        env: &Env,
        (key, room): (&ObjectKey, Room),
        compile: impl FnOnce(&dyn WorkerThread) -> Result<T, E> + Send + 'static,
    ) -> Result<Arc<T>, CompileError>
    where
        T: Send + Sync + 'static,
    {
        if let Some(known) = self.get(key, room) {
            return known;
        }
        let (cache, own) = (Arc::clone(self), key.clone());
        let loaded =
            env.compute_on(&key.tenant, move |thread| cache.get_or_compile(own, room, || compile(thread))).await;
        loaded.unwrap_or(Err(CompileError::Panicked))
    }

    /// Drops the objects that no longer exist, once for each `version` of their kind.
    pub fn sweep(&self, version: RaftIndex, exists: impl Fn(&str) -> bool) {
        let entries = &mut *lock_unpoisoned(&self.entries);
        if entries.swept < version {
            entries.swept = version;
            let gone: Vec<_> = entries.by_name.keys().filter(|name| !exists(name)).cloned().collect();
            gone.iter().for_each(|name| entries.remove(name));
        }
    }

    /// Returns the number of objects that could not be compiled.
    pub fn unusable(&self) -> usize {
        lock_unpoisoned(&self.entries).by_name.values().filter(|entry| entry.outcome.is_err()).count()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(tenant: &str, name: &str, version: u64) -> ObjectKey {
        ObjectKey { tenant: tenant.to_owned(), name: name.to_owned(), version }
    }

    fn cache(pool: &MemoryPool, capacity: u64, retention: Retention) -> CompiledCache<()> {
        CompiledCache::new(
            pool,
            Kind { what: "rules", capacity, admitted: capacity, retention, searched: Searched::Labels },
        )
    }

    fn store(cache: &CompiledCache<()>, key: ObjectKey, bytes: usize) -> bool {
        cache.get_or_compile(key, Room::Stored, || budget::spend(bytes)).is_ok()
    }

    #[test]
    fn an_object_that_does_not_fit_fails_only_for_its_tenant_and_only_until_there_is_room() {
        let pool = MemoryPool::new(6_400);
        let cache = cache(&pool, 6_400, Retention::Pinned);
        assert!(store(&cache, key("noisy", "a", 1), 3_000) && !store(&cache, key("noisy", "b", 1), 3_000));
        assert!(store(&cache, key("quiet", "c", 1), 2_000) && cache.unusable() == 1 && pool.used() == 5_000);
        let fits = |name, bytes| cache.measure(&key("noisy", name, 2), Room::New, || budget::spend(bytes)).is_ok();
        assert!(fits("a", 3_200) && !fits("a", 3_201) && fits("d", 200) && !fits("d", 201));
        cache.sweep(RaftIndex(1), |name| name != "a");
        assert!(store(&cache, key("noisy", "b", 1), 3_000) && cache.unusable() == 0 && pool.used() == 5_000);
    }

    #[test]
    fn stored_objects_leave_a_reserve_for_small_tenants_and_can_be_replaced() {
        let cache = cache(&MemoryPool::new(0), 128_000, Retention::Pinned);
        let stored = |tenant| (0..).take_while(|n| store(&cache, key(tenant, &format!("{tenant}{n}"), 1), 500)).count();
        assert_eq!(["a", "b", "c", "d"].map(stored), [192, 60, 2, 2]);
        let fits =
            |tenant, name, bytes| cache.measure(&key(tenant, name, 2), Room::New, || budget::spend(bytes)).is_ok();
        assert!(fits("a", "a0", 500) && !fits("a", "a0", 501) && fits("new", "new0", 1_000));
    }

    #[test]
    fn the_least_recently_used_objects_of_other_tenants_make_room() {
        let pool = MemoryPool::new(100);
        let cache = cache(&pool, 100, Retention::Evicted);
        for tenant in ["a", "b", "a", "c"] {
            assert!(store(&cache, key(tenant, tenant, 1), 40));
        }
        let is_cached = |tenant, version| cache.get(&key(tenant, tenant, version), Room::Stored).is_some();
        assert_eq!(
            [is_cached("a", 1), is_cached("b", 1), is_cached("c", 1), is_cached("c", 2)],
            [true, false, true, false]
        );
        assert_eq!(pool.used(), 80);
    }

    #[test]
    fn neither_an_object_in_use_nor_a_tenant_above_the_capacity_is_evicted_by_a_small_one() {
        let cache = cache(&MemoryPool::new(100), 100, Retention::Evicted);
        let is_kept = |tenant| cache.get(&key(tenant, tenant, 1), Room::Stored).is_some();
        let used = cache.get_or_compile(key("used", "used", 1), Room::Stored, || budget::spend(10)).unwrap();
        assert!([("large", 150), ("a", 10), ("b", 10)].iter().all(|(name, bytes)| store(
            &cache,
            key(name, name, 1),
            *bytes
        )));
        assert_eq!(["used", "large", "a", "b"].map(is_kept), [true; 4]);
        drop(used);
        assert!(store(&cache, key("other", "other", 1), 150));
        assert_eq!(["used", "large", "other"].map(is_kept), [false, false, true]);
    }
}
