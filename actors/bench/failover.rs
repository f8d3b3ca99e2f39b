//! Repeatedly kills or freezes a leader under load and measures the time until writes to its shards are acknowledged again.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Result, bail};
use clap::Args as ClapArgs;
use millpond_client::http::Client;
use millpond_testbed::local::{LocalCluster, wait_ready};
use millpond_testbed::observe;
use tokio::time::{Instant, sleep};

use super::traffic::{LoadProfile, WriteLoadGenerator, check_writers};
use super::{ATTEMPT_TIMEOUT, BenchReport, CommonBenchArgs, READY_TIMEOUT, ScratchDir, lines, median, quantile, start};

/// How long a request is retried.
const RETRY_TIMEOUT: Duration = Duration::from_secs(60);
/// Duration of the load before each kill, so that every shard is being written to.
const WARM_UP: Duration = Duration::from_secs(2);
/// Timeout for writes to resume.
const RESUME_WITHIN: Duration = Duration::from_secs(30);
/// Timeout for finding a node that leads a shard.
const LEADER_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(ClapArgs, Debug)]
pub(super) struct Args {
    /// Number of leader failures
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u64).range(1..))]
    rounds: u64,
    /// Freeze the leader with SIGSTOP, to simulate an unresponsive host. Node 1 receives all writes and is never frozen
    #[arg(long)]
    silent: bool,
    #[command(flatten)]
    pub(super) common: CommonBenchArgs,
}

pub(super) async fn run(args: &Args) -> Result<BenchReport> {
    let (lines, what) = lines(&args.common)?;
    let scratch = ScratchDir::make(&args.common)?;
    let client = Client::new(ATTEMPT_TIMEOUT);
    let mut cluster = start(&scratch, 3, 16, &client).await?;
    let urls = if args.silent { vec![cluster.nodes[0].url.clone()] } else { cluster.urls() };
    let traffic = WriteLoadGenerator::discover(lines.clone(), client.clone(), urls).await?;
    let mut writers = traffic.start(LoadProfile {
        writers_per_shard: 1,
        request_bytes: 16 << 10,
        retry_timeout: RETRY_TIMEOUT,
        bytes_per_second: None,
    });
    let (mut worst, mut every) = (Vec::new(), Vec::new());
    for round in 0..args.rounds {
        sleep(WARM_UP).await;
        let (victim, led) = choose(&cluster, &client, &traffic, round, u64::from(args.silent)).await?;
        if args.silent { cluster.node(victim).freeze() } else { cluster.node(victim).kill() }?;
        let at = Instant::now();
        let pauses = resume(&traffic, &led, at).await?;
        eprintln!(
            "round {}: node {victim} led {} shards, writes resumed after {:?}",
            round + 1,
            led.len(),
            pauses.last()
        );
        worst.extend(pauses.last().copied());
        every.extend(pauses);
        if args.silent { cluster.node(victim).thaw() } else { cluster.node(victim).start() }?;
        wait_ready(cluster.node(victim), &client, READY_TIMEOUT).await?;
        check_writers(&mut writers)?;
    }
    traffic.finish(writers).await?;
    worst.sort_unstable();
    let fault = if args.silent { "SIGSTOP" } else { "SIGKILL" };
    let bench = format!("Failover after {fault}: 3 nodes, 16 shards, {} rounds", args.rounds);
    let mut report = BenchReport::new(bench, format!("{what}; each shard receives one 16 KiB request at a time"));
    report.milliseconds("time until all affected shards accept writes, median round", quantile(&worst, 0.5));
    report.milliseconds(
        "time until all affected shards accept writes, slowest round",
        worst.last().copied().unwrap_or_default(),
    );
    report.milliseconds("time until an affected shard accepts writes, median across shards", median(every));
    let totals = traffic.totals();
    report.figure("write retries", totals.retries as f64, "");
    report.figure("records acknowledged", totals.acknowledged as f64, "");
    drop((cluster, scratch));
    super::sick_node::measure(&args.common, &lines, &mut report).await?;
    super::stopped_nodes::measure(&args.common, &lines, &mut report).await?;
    Ok(report)
}

/// Picks the next node in rotation that leads a shard, and returns it with its shards. The first `spared` nodes are never picked.
async fn choose(
    cluster: &LocalCluster,
    client: &Client,
    traffic: &WriteLoadGenerator,
    round: u64,
    spared: u64,
) -> Result<(u64, BTreeSet<u32>)> {
    let of = traffic.shards();
    let deadline = Instant::now() + LEADER_TIMEOUT;
    let mut rotation = round;
    loop {
        let wanted = rotation % (cluster.nodes.len() as u64 - spared) + spared + 1;
        let views = observe::shards(client, &cluster.nodes[0].url).await?;
        let led: BTreeSet<u32> = views
            .iter()
            .filter(|view| view.leader == Some(wanted))
            .map(|view| view.shard)
            .filter(|shard| of.contains(shard))
            .collect();
        if !led.is_empty() {
            return Ok((wanted, led));
        }
        if Instant::now() >= deadline {
            bail!("no node leads a shard that receives writes");
        }
        rotation += 1;
        sleep(Duration::from_millis(100)).await;
    }
}

/// Returns the sorted times from the kill to each shard's first acknowledgement of a request sent after the kill.
async fn resume(traffic: &WriteLoadGenerator, led: &BTreeSet<u32>, killed: Instant) -> Result<Vec<Duration>> {
    while killed.elapsed() < RESUME_WITHIN {
        let resumed: Option<Vec<Duration>> =
            led.iter().map(|shard| Some(traffic.resumed_at(*shard, killed)? - killed)).collect();
        if let Some(mut pauses) = resumed {
            pauses.sort_unstable();
            return Ok(pauses);
        }
        sleep(Duration::from_millis(5)).await;
    }
    bail!("writes to shards {led:?} did not resume within {RESUME_WITHIN:?}")
}
