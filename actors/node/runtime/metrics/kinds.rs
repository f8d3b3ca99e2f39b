//! Metric types that `prometheus_client` does not provide.

use std::borrow::Cow;
use std::fmt;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use prometheus_client::encoding::{EncodeCounterValue, EncodeGaugeValue, EncodeMetric, MetricEncoder};
use prometheus_client::metrics::counter::{ConstCounter, Counter};
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::{ConstGauge, Gauge};
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};
use prometheus_client::metrics::{MetricType, TypedMetric};

/// Counters with `N` labels.
pub type CounterFamily<const N: usize> = Family<[(&'static str, Cow<'static, str>); N], Counter>;

/// The labels and value of one series.
pub type MetricSample<const N: usize> = ([(&'static str, String); N], u64);

/// A histogram in seconds with buckets from 0.1 ms to 13 s, which covers disk syncs, commits and queries.
#[derive(Clone, Debug)]
pub struct DurationHistogram(Histogram);

impl DurationHistogram {
    pub fn observe(&self, duration: Duration) {
        self.0.observe(duration.as_secs_f64());
    }
}

impl Default for DurationHistogram {
    fn default() -> Self {
        Self(Histogram::new(exponential_buckets(0.000_1, 2.0, 18)))
    }
}

impl TypedMetric for DurationHistogram {
    const TYPE: MetricType = MetricType::Histogram;
}

impl EncodeMetric for DurationHistogram {
    fn encode(&self, encoder: MetricEncoder<'_>) -> fmt::Result {
        self.0.encode(encoder)
    }

    fn metric_type(&self) -> MetricType {
        Self::TYPE
    }
}

/// A gauge that has no sample until it is first set.
#[derive(Clone, Debug, Default)]
pub struct OptionalGauge(Arc<OnceLock<Gauge>>);

impl OptionalGauge {
    pub fn set(&self, value: i64) {
        // A new gauge gets its value before it is published, so that a concurrent scrape cannot see 0.
        let first = || {
            let gauge = Gauge::default();
            gauge.set(value);
            gauge
        };
        self.0.get_or_init(first).set(value);
    }
}

impl EncodeMetric for OptionalGauge {
    fn encode(&self, encoder: MetricEncoder<'_>) -> fmt::Result {
        self.0.get().map_or(Ok(()), |gauge| gauge.encode(encoder))
    }

    fn metric_type(&self) -> MetricType {
        MetricType::Gauge
    }
}

/// Adds one to a gauge until it is dropped.
#[derive(Debug)]
pub struct GaugeGuard(Gauge);

impl GaugeGuard {
    pub fn new(gauge: &Gauge) -> Self {
        gauge.inc();
        Self(gauge.clone())
    }
}

impl Drop for GaugeGuard {
    fn drop(&mut self) {
        self.0.dec();
    }
}

/// A gauge or counter that is read at each scrape.
pub(super) struct ScrapeTimeMetric {
    kind: MetricType,
    encode: Box<dyn Fn(MetricEncoder<'_>) -> fmt::Result + Send + Sync>,
}

impl ScrapeTimeMetric {
    pub(super) fn plain<T>(kind: MetricType, read: impl Fn() -> Option<T> + Send + Sync + 'static) -> Self
    where
        T: EncodeGaugeValue + EncodeCounterValue,
    {
        Self { kind, encode: Box::new(move |to| read().map_or(Ok(()), |value| encode_sample(to, kind, value))) }
    }

    pub(super) fn labelled<const N: usize>(
        kind: MetricType,
        read: impl Fn() -> Vec<MetricSample<N>> + Send + Sync + 'static,
    ) -> Self {
        let encode = move |mut to: MetricEncoder<'_>| {
            read().iter().try_for_each(|(labels, value)| encode_sample(to.encode_family(labels)?, kind, *value))
        };
        Self { kind, encode: Box::new(encode) }
    }
}

impl fmt::Debug for ScrapeTimeMetric {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ScrapeTimeMetric")
    }
}

impl EncodeMetric for ScrapeTimeMetric {
    fn encode(&self, encoder: MetricEncoder<'_>) -> fmt::Result {
        (self.encode)(encoder)
    }

    fn metric_type(&self) -> MetricType {
        self.kind
    }
}

fn encode_sample<T>(encoder: MetricEncoder<'_>, kind: MetricType, value: T) -> fmt::Result
where
    T: EncodeGaugeValue + EncodeCounterValue,
{
    if matches!(kind, MetricType::Counter) {
        ConstCounter::new(value).encode(encoder)
    } else {
        ConstGauge::new(value).encode(encoder)
    }
}
