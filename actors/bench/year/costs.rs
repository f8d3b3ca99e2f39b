//! Measures the costs that must not grow with the history, and compares them between two sizes of it.

use std::collections::BTreeMap;

use anyhow::{Result, bail};
use futures_util::StreamExt as _;
use millpond_actors::runtime::host::system::now;
use millpond_api::url::url_query;
use millpond_client::credentials::Credentials;
use millpond_core::access::SINGLE_TENANT;
use tokio::time::{Instant, sleep};
use tokio_tungstenite::tungstenite::Message;

use super::cluster::{REHOME_AFTER, YearCluster};
use super::history::{HOUR, History};
use super::query::{ALL_PODS, Expected, HistoryQuery};
use super::{Measurer, days, medians};
use crate::{BenchReport, milliseconds};

/// The factor by which a cost may grow with ten times the history.
const GROWTH_MAX: f64 = 1.25;
/// The index of the node that is restarted.
const RESTARTED: usize = 2;
/// The number of writes and seals after which the other nodes must have trimmed what an absent node needs.
const ABSENCE_SEALS_MAX: usize = 10;

/// A cost, by its name and unit.
type Cost = (&'static str, &'static str);

const MEMORY: Cost = ("resident memory of the largest node after the workload", "MB");
const START: Cost = ("time to start a node", "ms");
const SEAL: Cost = ("bytes written per seal, with the WAL", "kB");
const HOUR_QUERY: Cost = ("latency of a query of the last hour", "ms");
const TAIL: Cost = ("time to a tail's first record", "ms");
const CATCH_UP: Cost = ("time to start and catch up after an absence", "ms");
const CATCH_UP_READ: Cost = ("bytes read to start and catch up, without the scrubber's", "MB");

/// The costs that could be measured on one size of the history.
#[derive(Default)]
pub(super) struct Costs(BTreeMap<Cost, f64>);

impl Costs {
    /// Runs a fixed workload of writes, queries and tails, and then measures the memory.
    pub(super) async fn measure_workload(
        &mut self,
        run: &mut Measurer<'_>,
        cluster: &mut YearCluster,
        history: &History,
    ) {
        self.keep([SEAL], run.attempt(SEAL.0, medians(3, async || seal(cluster).await)).await);
        self.keep([HOUR_QUERY], run.attempt(HOUR_QUERY.0, last_hour(cluster, history)).await);
        self.keep([TAIL], run.attempt(TAIL.0, medians(9, async || tail(cluster).await)).await);
        self.keep([MEMORY], run.attempt(MEMORY.0, memory(cluster)).await);
    }

    pub(super) async fn measure_restarts(&mut self, run: &mut Measurer<'_>, cluster: &mut YearCluster) {
        self.keep([START], run.attempt(START.0, medians(5, async || restart(cluster).await)).await);
        let caught_up = run.attempt(CATCH_UP.0, medians(3, async || catch_up(cluster).await)).await;
        self.keep([CATCH_UP, CATCH_UP_READ], caught_up);
    }

    fn keep<const N: usize>(&mut self, costs: [Cost; N], values: Option<[f64; N]>) {
        self.0.extend(costs.into_iter().zip(values.into_iter().flatten()));
    }
}

/// Reports each cost at both sizes, which are given with their days, and its growth.
pub(super) fn report(report: &mut BenchReport, tenth: &(usize, Costs), all: &(usize, Costs)) {
    for cost @ (name, unit) in [MEMORY, START, SEAL, HOUR_QUERY, TAIL, CATCH_UP, CATCH_UP_READ] {
        let [small, large] = [tenth, all].map(|(count, costs)| {
            let value = *costs.0.get(&cost)?;
            report.figure(&format!("{name}, {}", days(*count)), value, unit);
            Some(value)
        });
        if let Some((small, large)) = small.zip(large) {
            report.figure(&format!("{name}, growth"), large / small, "").at_most(GROWTH_MAX);
        }
    }
}

async fn seal(cluster: &mut YearCluster) -> Result<[f64; 1]> {
    let (bytes_before, seals_before) = written(cluster).await?;
    cluster.write_and_seal().await?;
    let (bytes, seals) = written(cluster).await?;
    Ok([(bytes - bytes_before) / (seals - seals_before) / 1e3])
}

/// Returns the bytes that all nodes have written, and their number of seals.
async fn written(cluster: &YearCluster) -> Result<(f64, f64)> {
    let (mut bytes, mut seals) = (0.0, 0.0);
    for (at, node) in cluster.nodes().iter().enumerate() {
        bytes += node.io_bytes()?.1 as f64;
        seals += cluster.metric(at, "millpond_seal_seconds_count").await?;
    }
    Ok((bytes, seals))
}

async fn last_hour(cluster: &YearCluster, history: &History) -> Result<[f64; 1]> {
    let query = HistoryQuery {
        query: format!(r#"sum(count_over_time({ALL_PODS} |= "failed" [1h]))"#),
        start: history.end(),
        end: history.end(),
        cached: false,
        tenant: Some(SINGLE_TENANT),
        expected: Expected::Total(history.failures_after(history.end() - HOUR)),
    };
    query.run(cluster, false).await?;
    medians(31, async || Ok([milliseconds(query.run(cluster, false).await?.took)])).await
}

/// Opens a tail, writes a record, and measures the time from the opening until the record arrives.
async fn tail(cluster: &mut YearCluster) -> Result<[f64; 1]> {
    const STREAM: &str = r#"{service_name="tailed"}"#;
    let start = now().to_string();
    let query = url_query(&[("query", STREAM), ("start", &start)]);
    let url = format!("{}/loki/api/v1/tail{query}", cluster.url().replacen("http", "ws", 1));
    let (credentials, line) = (Credentials::default(), format!("opened at {start}"));
    let began = Instant::now();
    let (mut socket, _) = credentials.open_websocket(&url).await?;
    cluster.write([STREAM.to_owned()].into_iter(), &line).await?;
    while let Some(message) = socket.next().await {
        if matches!(message?, Message::Text(text) if text.contains(&line)) {
            return Ok([milliseconds(began.elapsed())]);
        }
    }
    bail!("the node closed the tail")
}

async fn memory(cluster: &YearCluster) -> Result<[f64; 1]> {
    cluster.wait_until_sealed().await?;
    let resident = cluster.nodes().iter().map(|node| Ok(node.resident_bytes()?.0)).collect::<Result<Vec<u64>>>()?;
    Ok([resident.into_iter().max().unwrap_or(0) as f64 / 1e6])
}

async fn restart(cluster: &mut YearCluster) -> Result<[f64; 1]> {
    cluster.start_all().await?;
    cluster.stop(RESTARTED).await?;
    let began = Instant::now();
    cluster.start(RESTARTED).await?;
    Ok([milliseconds(began.elapsed())])
}

/// Keeps a node down until it can only catch up from snapshots, and measures its return.
async fn catch_up(cluster: &mut YearCluster) -> Result<[f64; 2]> {
    cluster.start_all().await?;
    cluster.stop(RESTARTED).await?;
    sleep(2 * REHOME_AFTER).await;
    trim_logs(cluster).await?;
    let began = Instant::now();
    cluster.start(RESTARTED).await?;
    let took = began.elapsed();
    let scrubbed = cluster.metric(RESTARTED, "millpond_scrub_bytes_total").await?;
    Ok([milliseconds(took), (cluster.nodes()[RESTARTED].io_bytes()?.0 as f64 - scrubbed) / 1e6])
}

/// Writes and seals until the running nodes have trimmed entries of every shard that the absent node lacks.
async fn trim_logs(cluster: &mut YearCluster) -> Result<()> {
    let before = cluster.replicas(0).await?;
    for _ in 0..ABSENCE_SEALS_MAX {
        cluster.write_and_seal().await?;
        let mut is_trimmed = true;
        for at in 0..RESTARTED {
            is_trimmed &=
                cluster.replicas(at).await?.iter().zip(&before).all(|(now, before)| now.trimmed > before.appended);
        }
        if is_trimmed {
            return Ok(());
        }
    }
    bail!("the other nodes still have their Raft logs after {ABSENCE_SEALS_MAX} seals")
}
