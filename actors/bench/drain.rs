//! Drains a node under load. Measures how long writes pause during leadership transfers, and how many attempts a request needs.

use std::time::Duration;

use anyhow::{Result, bail, ensure};
use clap::Args as ClapArgs;
use millpond_api::nodes::{ClusterReport, MemberReport};
use millpond_client::http::Client;
use millpond_core::id::NodeId;
use millpond_testbed::local::LocalCluster;
use millpond_testbed::observe;
use serde_json::json;
use tokio::time::{Instant, sleep};

use super::replication_status::ReplicationHealth;
use super::traffic::{LoadProfile, WriteLoadGenerator, check_writers};
use super::{ATTEMPT_TIMEOUT, BenchReport, CommonBenchArgs, ScratchDir, lines, milliseconds, quantile, start};

/// How long a request is retried.
const RETRY_TIMEOUT: Duration = Duration::from_secs(60);
/// How long write pauses are measured before each drain, as a baseline.
const BASELINE_DURATION: Duration = Duration::from_secs(5);
/// Timeout for a node to be drained, or to lead a shard again afterwards.
const DONE_WITHIN: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Uncompressed bytes per request.
const REQUEST_BYTES: usize = 4 << 10;

#[derive(ClapArgs, Debug)]
pub(super) struct Args {
    /// Number of drains; each drains the next node
    #[arg(long, default_value_t = 4, value_parser = clap::value_parser!(u64).range(1..))]
    rounds: u64,
    #[command(flatten)]
    pub(super) common: CommonBenchArgs,
}

pub(super) async fn run(args: &Args) -> Result<BenchReport> {
    let (lines, what) = lines(&args.common)?;
    let scratch = ScratchDir::make(&args.common)?;
    let client = Client::new(ATTEMPT_TIMEOUT);
    let cluster = start(&scratch, 4, 16, &client).await?;
    let traffic = WriteLoadGenerator::discover(lines, client.clone(), cluster.urls()).await?;
    let pressure = LoadProfile {
        writers_per_shard: 1,
        request_bytes: REQUEST_BYTES,
        retry_timeout: RETRY_TIMEOUT,
        bytes_per_second: None,
    };
    let mut writers = traffic.start(pressure);
    let (mut baseline_pauses, mut drained, mut attempts) = (Vec::new(), Vec::new(), 0);
    for round in 0..args.rounds {
        let node = round % cluster.nodes.len() as u64 + 1;
        wait_until_leading(&cluster, &client, node).await?;
        let from = Instant::now();
        sleep(BASELINE_DURATION).await;
        let began = Instant::now();
        baseline_pauses.extend(traffic.longest_pauses(&(from..began)));
        change(&cluster, node, "drain").await?;
        wait_until_empty(&cluster, &client, node).await?;
        let span = began..Instant::now();
        let of_round = traffic.longest_pauses(&span);
        let longest = of_round.iter().max().copied().unwrap_or_default();
        eprintln!("round {}: node {node} empty after {:?}, longest pause {longest:?}", round + 1, began.elapsed());
        drained.extend(of_round);
        attempts = attempts.max(traffic.most_attempts(&span));
        change(&cluster, node, "undrain").await?;
        check_writers(&mut writers)?;
    }
    traffic.finish(writers).await?;
    drop(cluster);
    drained.sort_unstable();
    let mut report = BenchReport::new(
        format!("Draining a node: 4 nodes, 16 shards, {} drains", args.rounds),
        format!("{what}; each shard receives one {REQUEST_BYTES}-byte request at a time"),
    );
    let baseline = milliseconds(baseline_pauses.into_iter().max().unwrap_or_default());
    report
        .milliseconds("longest write pause of any shard during a drain", drained.last().copied().unwrap_or_default())
        .relative_to(baseline)
        .at_most(5e3);
    report.figure("baseline: longest write pause in the 5 s before a drain", baseline, "ms");
    report.milliseconds("longest write pause during a drain, median across shards", quantile(&drained, 0.5));
    report.figure("maximum attempts per request during a drain", f64::from(attempts), "");
    let totals = traffic.totals();
    report.figure("write requests", totals.requests as f64, "");
    report.figure("write retries", totals.retries as f64, "");
    Ok(report)
}

async fn change(cluster: &LocalCluster, node: u64, action: &str) -> Result<()> {
    let url = format!("{}/api/v1/nodes/{node}/{action}", cluster.nodes[0].url);
    let response = Client::new(DONE_WITHIN).post_json(&url, &json!({})).await?;
    ensure!(response.status.is_success(), "{url}: {}", response.text());
    Ok(())
}

/// Waits until the node leads a shard and no move is in progress.
async fn wait_until_leading(cluster: &LocalCluster, client: &Client, node: u64) -> Result<()> {
    wait_until(cluster, client, node, |_, snapshot| led(snapshot, node) > 0 && snapshot.is_fully_replicated()).await
}

/// Waits until the node is empty and no move is in progress.
async fn wait_until_empty(cluster: &LocalCluster, client: &Client, node: u64) -> Result<()> {
    wait_until(cluster, client, node, |member, snapshot| {
        led(snapshot, node) == 0 && member.is_empty() && snapshot.moves.is_empty()
    })
    .await
}

fn led(snapshot: &ReplicationHealth, node: u64) -> usize {
    snapshot.leads.get(&NodeId(node)).copied().unwrap_or(0)
}

async fn wait_until(
    cluster: &LocalCluster,
    client: &Client,
    node: u64,
    condition: impl Fn(&MemberReport, &ReplicationHealth) -> bool,
) -> Result<()> {
    let (deadline, url) = (Instant::now() + DONE_WITHIN, &cluster.nodes[0].url);
    loop {
        let report: ClusterReport = observe::get_json(client, &format!("{url}/api/v1/nodes")).await?;
        let snapshot = ReplicationHealth::fetch(client, &cluster.urls(), 16, 3).await?;
        if report.nodes.iter().any(|member| member.node == NodeId(node) && condition(member, &snapshot)) {
            return Ok(());
        }
        if Instant::now() >= deadline {
            bail!(
                "node {node} did not finish draining or taking back shards within {DONE_WITHIN:?}: {}",
                snapshot.summary()
            );
        }
        sleep(POLL_INTERVAL).await;
    }
}
