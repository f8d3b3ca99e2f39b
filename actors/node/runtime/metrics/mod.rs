//! The node's metrics registry, and the scrape in OpenMetrics text format.
//!
//! Each subsystem defines its own metrics in its own module, in one of two ways:
//! - Values that are recorded as events happen are the fields of a [`MetricSet`].
//! - Values that already exist in some state are read during a scrape: see [`Metrics::gauge`] and [`Metrics::sampled`].
//!
//! Every name gets the prefix `millpond_`, except for the standard process metrics.

mod kinds;
mod process;

use std::any::{Any, TypeId};
use std::collections::BTreeMap;
use std::fmt;
use std::sync::{Arc, PoisonError, RwLock};

use prometheus_client::encoding::text::{encode, encode_registry};
use prometheus_client::metrics::MetricType;
use prometheus_client::registry::{Metric, Registry};

use self::kinds::ScrapeTimeMetric;
pub use self::kinds::{CounterFamily, DurationHistogram, GaugeGuard, MetricSample, OptionalGauge};

/// The content type of [`Metrics::encode`].
pub const CONTENT_TYPE: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";

const PREFIX: &str = "millpond";

/// The metrics that one subsystem records. A node has one instance of each set: see [`Metrics::of`].
pub trait MetricSet: Any + Send + Sync {
    /// Creates this group of metrics, calling [`Metrics::add`] for each.
    fn register(metrics: &Metrics) -> Self;
}

/// The description of a metric family.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MetricFamily {
    /// The name as in the `# TYPE` line of a scrape: with the prefix, and without a suffix such as `_total`.
    pub name: String,
    /// `counter`, `gauge`, `histogram` or `info`.
    pub kind: String,
    pub help: &'static str,
}

/// The registry of all metrics of one node.
pub struct Metrics {
    sets: RwLock<BTreeMap<TypeId, Arc<dyn Any + Send + Sync>>>,
    registered: RwLock<RegisteredMetrics>,
}

struct RegisteredMetrics {
    process: Registry,
    node: Registry,
    families: BTreeMap<String, MetricFamily>,
}

impl RegisteredMetrics {
    fn describe(&mut self, name: String, help: &'static str, kind: MetricType) {
        assert!(!self.families.contains_key(&name), "the metric {name} is registered twice");
        self.families.insert(name.clone(), MetricFamily { name, kind: kind.as_str().to_owned(), help });
    }
}

impl fmt::Debug for Metrics {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Metrics")
    }
}

impl Default for Metrics {
    /// Returns a registry that has only the process metrics.
    fn default() -> Self {
        let mut registered = RegisteredMetrics {
            process: Registry::default(),
            node: Registry::with_prefix(PREFIX),
            families: BTreeMap::new(),
        };
        for (name, help, kind, read) in process::METRICS {
            registered.describe(name.to_owned(), help, kind);
            registered.process.register(name, help, ScrapeTimeMetric::plain(kind, read));
        }
        Self { sets: RwLock::default(), registered: RwLock::new(registered) }
    }
}

impl Metrics {
    /// Registers a subsystem's metrics, so that they are exported from the start of the node. Does nothing if they are already registered.
    pub fn register<S: MetricSet>(&self) {
        drop(self.of::<S>());
    }

    /// Returns the node's instance of a subsystem's metrics, registering it on first use. This takes a read lock, so keep the result on hot
    /// paths.
    pub fn of<S: MetricSet>(&self) -> Arc<S> {
        let id = TypeId::of::<S>();
        let existing = self.sets.read().unwrap_or_else(PoisonError::into_inner).get(&id).cloned();
        let set = existing.unwrap_or_else(|| {
            let mut sets = self.sets.write().unwrap_or_else(PoisonError::into_inner);
            Arc::clone(sets.entry(id).or_insert_with(|| Arc::new(S::register(self))))
        });
        set.downcast().expect("a set is stored under its own type id")
    }

    /// Registers a new metric and returns the handle that records it. Panics if the name is taken.
    pub fn add<M: Metric + Clone + Default>(&self, name: &str, help: &'static str) -> M {
        let metric = M::default();
        self.insert(name, help, metric.clone());
        metric
    }

    /// Registers a metric that the caller has created. Panics if the name is taken.
    pub fn insert(&self, name: &str, help: &'static str, metric: impl Metric) {
        let mut registered = self.registered.write().unwrap_or_else(PoisonError::into_inner);
        registered.describe(format!("{PREFIX}_{name}"), help, metric.metric_type());
        registered.node.register(name, help, metric);
    }

    /// Registers a gauge without labels whose value is read at each scrape. It has no sample while `read` returns `None`.
    ///
    /// `read` must not block. It must not own this registry, even through the node's context, or neither would ever be freed.
    pub fn gauge(&self, name: &str, help: &'static str, read: impl Fn() -> Option<u64> + Send + Sync + 'static) {
        self.insert(name, help, ScrapeTimeMetric::plain(MetricType::Gauge, read));
    }

    /// Like [`Self::gauge`], but for a counter.
    pub fn counter(&self, name: &str, help: &'static str, read: impl Fn() -> u64 + Send + Sync + 'static) {
        self.insert(name, help, ScrapeTimeMetric::plain(MetricType::Counter, move || Some(read())));
    }

    /// Like [`Self::gauge`], but for a gauge or counter with labels.
    pub fn sampled<const N: usize>(
        &self,
        name: &str,
        help: &'static str,
        kind: MetricType,
        read: impl Fn() -> Vec<MetricSample<N>> + Send + Sync + 'static,
    ) {
        self.insert(name, help, ScrapeTimeMetric::labelled(kind, read));
    }

    /// Lists all metric families by name. Unlike a scrape, this includes labelled families that have no sample yet.
    pub fn families(&self) -> Vec<MetricFamily> {
        self.registered.read().unwrap_or_else(PoisonError::into_inner).families.values().cloned().collect()
    }

    /// Returns the response to a scrape.
    pub fn encode(&self) -> Result<String, fmt::Error> {
        let registered = self.registered.read().unwrap_or_else(PoisonError::into_inner);
        let mut text = String::new();
        encode_registry(&mut text, &registered.process)?;
        encode(&mut text, &registered.node)?;
        Ok(text)
    }
}

#[cfg(test)]
pub(crate) mod tests;
