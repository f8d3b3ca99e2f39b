//! The part of `bench failover` in which actors crash, the nodes restart in turn, and then two of them fall silent for a while.

use std::time::Duration;

use anyhow::{Result, ensure};
use bytes::Bytes;
use hyper::{Method, StatusCode};
use millpond_agent::input::InputLogLine;
use millpond_client::http::Client;
use millpond_testbed::local::wait_ready;
use tokio::time::{Instant, sleep};

use super::sick_node::LOAD;
use super::traffic::WriteLoadGenerator;
use super::{ATTEMPT_TIMEOUT, BenchReport, CommonBenchArgs, READY_TIMEOUT, ScratchDir, start_with};

/// How long the writes run undisturbed, for the baseline.
const BASELINE: Duration = Duration::from_secs(5);

pub(super) async fn measure(common: &CommonBenchArgs, lines: &[InputLogLine], report: &mut BenchReport) -> Result<()> {
    eprintln!("crashed actors, a rolling restart, then a minority");
    let scratch = ScratchDir::make(common)?;
    let client = Client::new(ATTEMPT_TIMEOUT);
    let mut cluster = start_with(&scratch, 3, 16, "fault_injection = true\n", &client).await?;
    let traffic = WriteLoadGenerator::discover(lines.to_vec(), client.clone(), cluster.urls()).await?;
    let writers = traffic.start(LOAD);
    sleep(BASELINE).await;
    let crashed = Instant::now();
    for actor in ["shard-0/replica", "shard-0/sealer", "ingester-0", "peer-link-2"] {
        let url = format!("{}/api/v1/tree/{actor}/crash", cluster.nodes[0].url);
        let response = client.post_json(&url, &serde_json::json!({})).await?;
        ensure!(response.status.is_success(), "{url}: {}: {}", response.status, response.text());
        sleep(BASELINE / 2).await;
    }
    let restarted = Instant::now();
    let mut slowest_start = Duration::ZERO;
    for node in &mut cluster.nodes {
        node.terminate(READY_TIMEOUT).await?;
        node.start()?;
        let started = Instant::now();
        wait_ready(node, &client, READY_TIMEOUT).await?;
        slowest_start = slowest_start.max(started.elapsed());
    }
    traffic.finish(writers).await?;
    let slowest = |span| traffic.latencies(&span).last().copied().unwrap_or_default();
    let baseline = slowest(crashed - BASELINE..crashed).as_secs_f64() * 1e3;
    report
        .milliseconds("crashed actors: slowest write", slowest(crashed..restarted))
        .relative_to(baseline)
        .at_most(2e3);
    report
        .milliseconds("rolling restart: slowest write", slowest(restarted..Instant::now()))
        .relative_to(baseline)
        .at_most(5e3);
    report.milliseconds("rolling restart: longest time from a start until ready", slowest_start).at_most(2e3);

    cluster.nodes[1..].iter().try_for_each(|node| node.freeze())?;
    for (what, method, path, body) in
        [("write", Method::POST, "/api/v1/records", "a line"), ("query", Method::GET, "/loki/api/v1/labels", "")]
    {
        let url = format!("{}{path}", cluster.nodes[0].url);
        let sent = Instant::now();
        let response = Client::new(READY_TIMEOUT).request(method, &url, &[], Bytes::from(body)).await?;
        ensure!(
            response.status == StatusCode::SERVICE_UNAVAILABLE,
            "a minority answered a {what} with {}",
            response.status
        );
        report.milliseconds(&format!("minority: time to refuse a {what}"), sent.elapsed()).at_most(2e3);
    }
    cluster.nodes[1..].iter().try_for_each(|node| node.thaw())?;
    let thawed = Instant::now();
    wait_ready(&mut cluster.nodes[0], &client, READY_TIMEOUT).await?;
    report.milliseconds("minority: time until ready after the others resume", thawed.elapsed()).at_most(3e3);
    Ok(())
}
