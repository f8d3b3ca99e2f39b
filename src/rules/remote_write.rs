//! The request bodies of Prometheus's Remote-Write 1.0 (<https://prometheus.io/docs/specs/remote_write_spec>).

use std::collections::BTreeSet;

use prost::Message as _;

use crate::LabelMap;
use crate::payload::with_external_labels;
use crate::records::RecordedMetric;
use crate::rule::{External, Sample};

/// The NaN which says that a series has ended.
const STALE: u64 = 0x7ff0_0000_0000_0002;

#[derive(prost::Message)]
struct WriteRequest {
    #[prost(message, repeated, tag = "1")]
    series: Vec<Series>,
}

#[derive(prost::Message)]
struct Series {
    /// Sorted by name.
    #[prost(message, repeated, tag = "1")]
    labels: Vec<Label>,
    #[prost(message, repeated, tag = "2")]
    points: Vec<Point>,
}

#[derive(prost::Message)]
struct Label {
    #[prost(string, tag = "1")]
    name: String,
    #[prost(string, tag = "2")]
    value: String,
}

#[derive(prost::Message)]
struct Point {
    #[prost(double, tag = "1")]
    value: f64,
    #[prost(int64, tag = "2")]
    milliseconds: i64,
}

/// Returns the body with the samples of one `time`, or `None` if there is nothing to say. It ends the series that only the
/// `previous` evaluation had.
pub fn body(
    metric: &RecordedMetric,
    external: &External,
    time: i64,
    samples: &[Sample],
    previous: &[Sample],
) -> Option<Vec<u8>> {
    let present: BTreeSet<&LabelMap> = samples.iter().map(|sample| &sample.labels).collect();
    let ended = previous.iter().filter(|old| !present.contains(&old.labels));
    let milliseconds = time.div_euclid(1_000_000);
    let series = |(labels, value): (&LabelMap, f64)| {
        let mut labels = with_external_labels(labels, &metric.tenant, external);
        labels.insert("__name__".to_owned(), metric.name.clone());
        let labels = labels.into_iter().filter(|(_, value)| !value.is_empty());
        let labels = labels.map(|(name, value)| Label { name, value }).collect();
        Series { labels, points: vec![Point { value, milliseconds }] }
    };
    let values = samples.iter().map(|sample| (&sample.labels, sample.value));
    let series = Vec::from_iter(values.chain(ended.map(|old| (&old.labels, f64::from_bits(STALE)))).map(series));
    let request = (!series.is_empty()).then(|| WriteRequest { series }.encode_to_vec())?;
    Some(snap::raw::Encoder::new().compress_vec(&request).expect("a query's result is far below 4 GiB"))
}
