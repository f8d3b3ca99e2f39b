//! The part of `bench failover` in which node 1 half works for good, while node 2 receives writes at a fixed rate.

use std::time::Duration;

use anyhow::{Context as _, Result};
use millpond_agent::input::InputLogLine;
use millpond_client::http::Client;
use tokio::time::{Instant, sleep};

use super::traffic::{LoadProfile, WriteLoadGenerator};
use super::{ATTEMPT_TIMEOUT, BenchReport, CommonBenchArgs, ScratchDir, milliseconds, quantile, start_with};

/// The length of each phase: healthy, reacting to the fault, and settled.
const PHASE: Duration = Duration::from_secs(10);
pub(super) const LOAD: LoadProfile = LoadProfile {
    writers_per_shard: 1,
    request_bytes: 4 << 10,
    retry_timeout: Duration::from_secs(60),
    bytes_per_second: Some(1 << 20),
};

#[derive(Clone, Copy)]
enum Fault {
    HungDisk,
    SlowDisk,
    BrokenLink,
}

pub(super) async fn measure(common: &CommonBenchArgs, lines: &[InputLogLine], report: &mut BenchReport) -> Result<()> {
    for (fault, name) in
        [(Fault::HungDisk, "hung disk"), (Fault::SlowDisk, "syncs of 2 s"), (Fault::BrokenLink, "broken link")]
    {
        eprintln!("{name} on node 1, for {:?}", 2 * PHASE);
        let scratch = ScratchDir::make(common)?;
        let client = Client::new(ATTEMPT_TIMEOUT);
        let mut cluster = start_with(&scratch, 3, 16, "fault_injection = true\n", &client).await?;
        let traffic = WriteLoadGenerator::discover(lines.to_vec(), client, vec![cluster.node(2).url.clone()]).await?;
        let writers = traffic.start(LOAD);
        // The first half lets the leaders spread.
        sleep(PHASE / 2 + PHASE).await;
        match fault {
            Fault::HungDisk => cluster.node(1).delay_syncs(Duration::from_secs(3_600)),
            Fault::SlowDisk => cluster.node(1).delay_syncs(Duration::from_secs(2)),
            Fault::BrokenLink => cluster.node(1).cut_link_to(2).and(cluster.node(2).cut_link_to(1)),
        }?;
        let began = Instant::now();
        sleep(2 * PHASE).await;
        traffic.finish(writers).await.context(name)?;
        let pause = |span| traffic.longest_pauses(&span).into_iter().max().unwrap_or_default();
        let p99 = |span| quantile(&traffic.latencies(&span), 0.99);
        let longest =
            report.milliseconds(&format!("{name}: longest pause of a shard's writes"), pause(began..Instant::now()));
        longest.relative_to(milliseconds(pause(began - PHASE..began))).at_most(if matches!(fault, Fault::BrokenLink) {
            5e3
        } else {
            3e3
        });
        let healthy = p99(began - PHASE..began);
        report.milliseconds(&format!("{name}: write p99 before the fault"), healthy);
        let settled =
            report.milliseconds(&format!("{name}: write p99 from 10 s on"), p99(began + PHASE..Instant::now()));
        settled.relative_to(milliseconds(healthy));
        if matches!(fault, Fault::SlowDisk) {
            settled.at_most(2.0 * milliseconds(healthy));
        }
        report.figure(&format!("{name}: write retries"), traffic.totals().retries as f64, "");
    }
    Ok(())
}
