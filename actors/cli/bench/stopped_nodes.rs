//! The part of `bench failover` in which the nodes restart in turn, and then two of them fall silent.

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
use super::{ATTEMPT_TIMEOUT, BenchReport, CommonBenchArgs, READY_TIMEOUT, ScratchDir, start};

/// How long the writes run undisturbed, for the baseline.
const BASELINE: Duration = Duration::from_secs(5);

pub(super) async fn measure(common: &CommonBenchArgs, lines: &[InputLogLine], report: &mut BenchReport) -> Result<()> {
    eprintln!("a rolling restart, then a minority");
    let scratch = ScratchDir::make(common)?;
    let client = Client::new(ATTEMPT_TIMEOUT);
    let mut cluster = start(&scratch, 3, 16, &client).await?;
    let traffic = WriteLoadGenerator::discover(lines.to_vec(), client.clone(), cluster.urls()).await?;
    let writers = traffic.start(LOAD);
    sleep(BASELINE).await;
    let began = Instant::now();
    for node in &mut cluster.nodes {
        node.terminate(READY_TIMEOUT).await?;
        node.start()?;
        wait_ready(node, &client, READY_TIMEOUT).await?;
    }
    traffic.finish(writers).await?;
    let slowest = |span| traffic.latencies(&span).last().copied().unwrap_or_default();
    let baseline = slowest(began - BASELINE..began).as_secs_f64() * 1e3;
    report
        .milliseconds("rolling restart: slowest write", slowest(began..Instant::now()))
        .relative_to(baseline)
        .at_most(5e3);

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
    Ok(())
}
