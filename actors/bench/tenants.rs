//! Measures the push latency of well-behaved tenants with and without a noisy tenant that sends ten times its rate limit.

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use clap::Args as ClapArgs;
use millpond_api::access::SetTenantLimitsRequest;
use millpond_client::http::Client;
use millpond_core::access::TenantLimits;
use tokio::task::JoinSet;
use tokio::time::{Instant, MissedTickBehavior, interval};

use super::requests::body;
use super::wire::RawHttpClient;
use super::{ATTEMPT_TIMEOUT, BenchReport, CommonBenchArgs, ScratchDir, quantile, start};

/// Interval between a well-behaved tenant's requests.
const REQUEST_INTERVAL: Duration = Duration::from_millis(50);
/// Records per request, for well-behaved tenants and for the noisy tenant.
const RECORDS: (usize, usize) = (20, 500);
/// The multiple of its rate limit that the noisy tenant sends.
const OVERLOAD_FACTOR: u64 = 10;
/// Approximate bytes that one record counts against the rate limit.
const RECORD_BYTES: u64 = 45;
/// Target for the other tenants' latency, as a multiple of that without the noisy tenant.
const SLOWDOWN_MAX: f64 = 2.0;
const GREEDY: &str = "greedy";

#[derive(ClapArgs, Debug)]
pub(super) struct Args {
    /// Number of nodes
    #[arg(long, default_value_t = 3)]
    nodes: u64,
    /// Number of well-behaved tenants, each sending twenty requests per second
    #[arg(long, default_value_t = 16)]
    tenants: usize,
    /// Rate limit of the noisy tenant, in bytes per second; it sends ten times this
    #[arg(long, value_name = "BYTES", default_value = "500kB", value_parser = millpond_core::units::bytes_argument)]
    rate: u64,
    /// Duration of each phase: without and with the noisy tenant
    #[arg(long, default_value_t = 10)]
    seconds: u64,
    /// Number of times to alternate the two phases
    #[arg(long, default_value_t = 3)]
    rounds: u32,
    #[command(flatten)]
    pub(super) common: CommonBenchArgs,
}

pub(super) async fn run(args: &Args) -> Result<BenchReport> {
    let Args { nodes, tenants, rate, seconds, rounds, .. } = args;
    let data = format!(
        "{tenants} tenants each push {} short lines as JSON every {} ms; a noisy tenant sends {OVERLOAD_FACTOR} times its limit of {rate} bytes/s",
        RECORDS.0,
        REQUEST_INTERVAL.as_millis()
    );
    let mut report =
        BenchReport::new(format!("Tenant isolation: {nodes} nodes, {rounds} rounds, {seconds} s per phase"), data);
    let scratch = ScratchDir::make(&args.common)?;
    let client = Client::new(ATTEMPT_TIMEOUT);
    let cluster = start(&scratch, *nodes, 16, &client).await?;
    let urls = cluster.urls();
    limit(&client, &urls[0], *rate).await?;
    let address =
        |url: &String| url.trim_start_matches("http://").parse::<SocketAddr>().context("parsing a node address");
    let nodes: Vec<SocketAddr> = urls.iter().map(address).collect::<Result<_>>()?;

    let length = Duration::from_secs(*seconds);
    let (mut alone, mut beside, mut greedy) =
        (CombinedPushResults::default(), CombinedPushResults::default(), CombinedPushResults::default());
    for _ in 0..*rounds {
        alone.add(run_quiet_tenants(&nodes, *tenants, length).await?);
        let sending = tokio::spawn(run_noisy_tenant(nodes.clone(), *rate, length));
        beside.add(run_quiet_tenants(&nodes, *tenants, length).await?);
        greedy.add(sending.await.context("the noisy tenant's task failed")??);
    }
    alone.took.sort_unstable();
    beside.took.sort_unstable();
    for (name, of) in [("p50", 0.5), ("p99", 0.99)] {
        let without = quantile(&alone.took, of);
        report.milliseconds(&format!("baseline: push latency without the noisy tenant, {name}"), without);
        let figure = report.milliseconds(
            &format!("push latency of the other tenants while the noisy tenant sends, {name}"),
            quantile(&beside.took, of),
        );
        figure.relative_to(without.as_secs_f64() * 1e3);
        if of > 0.9 {
            figure.at_most(SLOWDOWN_MAX * without.as_secs_f64() * 1e3);
        }
    }
    report.figure("rejected requests of the other tenants", (alone.refused + beside.refused) as f64, "").at_most(0.0);
    let sent = greedy.took.len() as f64 + greedy.refused as f64;
    report.figure("rejected requests of the noisy tenant", greedy.refused as f64 / sent * 100.0, "%");
    Ok(report)
}

async fn limit(client: &Client, url: &str, rate: u64) -> Result<()> {
    let limits = TenantLimits { rate_bytes: Some(rate), ..TenantLimits::default() };
    let request = SetTenantLimitsRequest { tenant: GREEDY.to_owned(), limits: Some(limits) };
    let url = format!("{url}/api/v1/tenants");
    let answer = client.post_json(&url, &serde_json::to_value(request)?).await?;
    ensure!(answer.status.is_success(), "{url}: {}: {}", answer.status, answer.text());
    Ok(())
}

/// The combined results of a group of senders.
#[derive(Default)]
struct CombinedPushResults {
    /// Latencies of the stored requests.
    took: Vec<Duration>,
    refused: u64,
}

impl CombinedPushResults {
    fn add(&mut self, other: Self) {
        self.took.extend(other.took);
        self.refused += other.refused;
    }
}

/// Runs the well-behaved tenants, spread round-robin across the nodes.
async fn run_quiet_tenants(nodes: &[SocketAddr], tenants: usize, length: Duration) -> Result<CombinedPushResults> {
    let mut senders = JoinSet::new();
    for tenant in 0..tenants {
        let node = nodes[tenant % nodes.len()];
        senders.spawn(send_at_interval(node, format!("tenant-{tenant}"), tenant, REQUEST_INTERVAL, RECORDS.0, length));
    }
    gathered(senders).await
}

/// Runs the noisy tenant, with one connection to each node.
async fn run_noisy_tenant(nodes: Vec<SocketAddr>, rate: u64, length: Duration) -> Result<CombinedPushResults> {
    let request = RECORDS.1 as u64 * RECORD_BYTES;
    let a_second = (rate * OVERLOAD_FACTOR) as f64 / request as f64 / nodes.len() as f64;
    let every = Duration::from_secs_f64(1.0 / a_second);
    let mut senders = JoinSet::new();
    for (at, node) in nodes.into_iter().enumerate() {
        senders.spawn(send_at_interval(node, GREEDY.to_owned(), at, every, RECORDS.1, length));
    }
    gathered(senders).await
}

async fn gathered(mut senders: JoinSet<Result<CombinedPushResults>>) -> Result<CombinedPushResults> {
    let mut all = CombinedPushResults::default();
    while let Some(sent) = senders.join_next().await {
        all.add(sent.context("sender task failed")??);
    }
    Ok(all)
}

/// Sends a request on every tick, whatever the previous response was. Latency is measured from the tick, so it includes the wait behind a
/// slow response.
async fn send_at_interval(
    to: SocketAddr,
    tenant: String,
    sender: usize,
    every: Duration,
    records: usize,
    length: Duration,
) -> Result<CombinedPushResults> {
    let mut wire = RawHttpClient::connect(to).await.context("connecting")?.with_tenant(&tenant);
    let (began, mut number, mut sent) = (Instant::now(), 0, CombinedPushResults::default());
    let mut beats = interval(every);
    beats.set_missed_tick_behavior(MissedTickBehavior::Burst);
    while began.elapsed() < length {
        let due = beats.tick().await;
        number += 1;
        let reply = wire.push(&body(sender, number, records)).await.context("sending a push")?;
        match reply.status {
            204 => sent.took.push(due.elapsed()),
            429 => sent.refused += 1,
            status => anyhow::bail!("a push for {tenant} failed with status {status}"),
        }
    }
    Ok(sent)
}
