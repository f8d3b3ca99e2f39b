//! Measures queries that cover much of the history: a trace id, a heavy scan and a dashboard.

use std::collections::BTreeMap;

use anyhow::{Context as _, Result};
use millpond_actors::runtime::host::system::now;
use millpond_core::access::SINGLE_TENANT;
use serde_json::Value;

use super::cluster::YearCluster;
use super::history::{DAY, HOUR, History, HistoryRecord};
use super::query::{ALL_PODS, Answered, Expected, HistoryQuery};
use super::{Measurer, medians};
use crate::milliseconds;

const TRACE_MILLISECONDS_MAX: f64 = 1_000.0;
const REPLICA_PERCENT_MAX: f64 = 40.0;
/// How many times less work a dashboard's refresh must do than its first run.
const REFRESH_SAVING_MIN: f64 = 20.0;
const HEAVY_DAYS: i64 = 30;
const DASHBOARD_DAYS: i64 = 7;

pub(super) async fn measure(run: &mut Measurer<'_>, cluster: &mut YearCluster, history: &History) {
    for (place, query) in trace_queries(history) {
        let what = format!("search of the whole history for a trace id in a {place}");
        if let Some([first, warm]) = run.attempt(&what, first_and_warm(cluster, &query)).await {
            run.report.figure(&format!("{what}, first"), first, "ms");
            run.report.figure(&format!("{what}, warm"), warm, "ms").at_most(TRACE_MILLISECONDS_MAX);
        }
    }
    if let Some([took, percent]) = run.attempt("heavy query", heavy(cluster, history)).await {
        run.report.figure(&format!("heavy query of up to {HEAVY_DAYS} days, latency"), took, "ms");
        run.report
            .figure("heavy query, largest share of a shard's blocks on one replica", percent, "%")
            .at_most(REPLICA_PERCENT_MAX);
    }
    if let Some((first, refresh)) = run.attempt("dashboard query", dashboard(cluster, history)).await {
        for (at, (name, unit)) in [("blocks read", ""), ("latency", "ms")].into_iter().enumerate() {
            let name = format!("dashboard query of {DASHBOARD_DAYS} days, {name}");
            run.report.figure(&format!("{name}, first"), first[at], unit);
            run.report.figure(&format!("{name}, refresh"), refresh[at], unit);
            run.report
                .figure(&format!("{name}, first relative to refresh"), first[at] / refresh[at], "")
                .at_least(REFRESH_SAVING_MIN);
        }
    }
    let peaks = async { cluster.nodes().iter().map(|node| Ok(node.resident_bytes()?.1)).collect::<Result<Vec<u64>>>() };
    if let Some(peaks) = run.attempt("peak memory", peaks).await {
        let peak = peaks.into_iter().max().unwrap_or(0) as f64 / 1e6;
        run.report
            .figure("peak memory of any node, after these queries", peak, "MB")
            .at_most(millpond_core::limits::MEMORY_BYTES as f64 / 1e6);
    }
}

/// Returns the searches for two ids of one record of the oldest day, each with the place where the id is.
fn trace_queries(history: &History) -> Vec<(&'static str, HistoryQuery)> {
    let with_id = |record: HistoryRecord| Some((record, record.id_in_line()?));
    let (record, in_line) =
        history.records(0, history.days().start).find_map(with_id).expect("one line in eight has an id");
    let search = |filter: String| HistoryQuery {
        query: format!("{ALL_PODS} {filter}"),
        start: history.start(),
        end: now(),
        cached: false,
        tenant: Some(SINGLE_TENANT),
        expected: Expected::Records(vec![(record.timestamp, record.line())]),
    };
    let in_field = || search(format!(r#"| trace_id="{}""#, record.trace_id()));
    vec![
        ("field", in_field()),
        ("line", search(format!(r#"|= "{in_line}""#))),
        ("field of any tenant", HistoryQuery { tenant: None, ..in_field() }),
    ]
}

async fn first_and_warm(cluster: &YearCluster, query: &HistoryQuery) -> Result<[f64; 2]> {
    let first = milliseconds(query.run(cluster, false).await?.took);
    let [warm] = medians(5, async || Ok([milliseconds(query.run(cluster, false).await?.took)])).await?;
    Ok([first, warm])
}

/// Returns the latency of a query that reads every block in its range, and the largest share that one replica scanned.
async fn heavy(cluster: &YearCluster, history: &History) -> Result<[f64; 2]> {
    let after = history.end() - HEAVY_DAYS * DAY;
    let query = HistoryQuery {
        query: format!(r#"sum(count_over_time({ALL_PODS} |~ "[0-9]+ fail" [1h]))"#),
        start: after + HOUR,
        end: history.end(),
        cached: false,
        tenant: Some(SINGLE_TENANT),
        expected: Expected::Total(history.failures_after(after)),
    };
    let Answered { took, explain } = query.run(cluster, true).await?;
    Ok([milliseconds(took), largest_percent(&explain).context("unexpected explain output")?])
}

/// Returns the largest percentage of any shard's blocks that one replica scanned. Shares of the whole query would mostly show how the
/// leaders are spread. A shard without ranges was read by one replica.
fn largest_percent(explain: &Value) -> Option<f64> {
    let of_shard = |shard: &Value| {
        let mut nodes: BTreeMap<u64, f64> = BTreeMap::new();
        for range in shard["ranges"].as_array().into_iter().flatten() {
            *nodes.entry(range["node"].as_u64()?).or_default() += range["blocks"].as_f64()?;
        }
        let all: f64 = nodes.values().sum();
        Some(nodes.into_values().reduce(f64::max).map_or(100.0, |most| 100.0 * most / all))
    };
    explain["shards"].as_array()?.iter().try_fold(0.0, |most: f64, shard| Some(most.max(of_shard(shard)?)))
}

/// Returns the blocks read and the latency of a dashboard's first run and of its refreshes. Before each refresh, new records are sealed and
/// the range moves by one step.
async fn dashboard(cluster: &mut YearCluster, history: &History) -> Result<([f64; 2], [f64; 2])> {
    let (mut after, mut end) = (history.end() - DASHBOARD_DAYS * DAY, (now() / HOUR + 1) * HOUR);
    let mut next = async |cluster: &YearCluster| {
        let query = HistoryQuery {
            query: format!(r#"sum by (service_name) (count_over_time({ALL_PODS} |= "failed" [1h]))"#),
            start: after + HOUR,
            end,
            cached: true,
            tenant: Some(SINGLE_TENANT),
            expected: Expected::Total(history.failures_after(after)),
        };
        (after, end) = (after + HOUR, end + HOUR);
        let Answered { took, explain } = query.run(cluster, true).await?;
        let blocks = explain["total"]["read"]["blocks"].as_f64().context("unexpected explain output")?;
        Ok([blocks, milliseconds(took)])
    };
    let first = next(cluster).await?;
    let refresh = medians(3, async || {
        cluster.write_and_seal().await?;
        next(cluster).await
    });
    Ok((first, refresh.await?))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn the_largest_share_is_that_of_the_most_unevenly_read_shard() {
        let shard = |ranges: &[(u64, u64)]| json!({"ranges": ranges.iter().map(|(node, blocks)| json!({"node": node, "blocks": blocks})).collect::<Value>()});
        let (even, uneven) = (shard(&[(1, 10), (2, 10), (3, 10)]), shard(&[(1, 10), (2, 10), (3, 10), (1, 10)]));
        assert_eq!(largest_percent(&json!({"shards": [even, uneven]})), Some(50.0));
        assert_eq!(largest_percent(&json!({"shards": [even, {"parts": 1}]})), Some(100.0));
        assert_eq!(largest_percent(&Value::Null), None);
    }
}
