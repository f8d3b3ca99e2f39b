//! Measures the CPU and memory usage of three idle nodes with many shards.

use std::time::Duration;

use anyhow::Result;
use clap::Args as ClapArgs;
use millpond_client::http::Client;
use tokio::time::{Instant, sleep};

use super::settle::wait_until_idle;
use super::{ATTEMPT_TIMEOUT, BenchReport, CommonBenchArgs, ScratchDir, start};

#[derive(ClapArgs, Debug)]
pub(super) struct Args {
    /// Number of shards, each with three replicas
    #[arg(long, default_value_t = 64)]
    shards: u32,
    /// Duration of the measurement
    #[arg(long, default_value_t = 30, value_parser = clap::value_parser!(u64).range(1..))]
    seconds: u64,
    #[command(flatten)]
    pub(super) common: CommonBenchArgs,
}

pub(super) async fn run(args: &Args) -> Result<BenchReport> {
    let scratch = ScratchDir::make(&args.common)?;
    let client = Client::new(ATTEMPT_TIMEOUT);
    let cluster = start(&scratch, 3, args.shards, &client).await?;
    wait_until_idle(&cluster).await?;
    let before = cluster.nodes.iter().map(|node| node.cpu()).collect::<Result<Vec<Duration>, _>>()?;
    let began = Instant::now();
    sleep(Duration::from_secs(args.seconds)).await;
    let took = began.elapsed().as_secs_f64();
    let mut report = BenchReport::new(
        format!("Idle cluster: 3 nodes, {} shards", args.shards),
        format!("no ingest or queries for {took:.0} s"),
    );
    for (node, before) in cluster.nodes.iter().zip(before) {
        let used = node.cpu()?.saturating_sub(before).as_secs_f64() / took * 100.0;
        report.figure(&format!("CPU usage of node {}", node.id), used, "% of a core");
        report.figure(
            &format!("resident memory of node {}", node.id),
            node.resident_bytes()?.0 as f64 / f64::from(1 << 20),
            "MiB",
        );
    }
    Ok(report)
}
