//! Measures the latency of quiet tenants' writes, queries and alerts, with and without each of several noisy neighbours.

mod neighbours;

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use clap::{Args as ClapArgs, ValueEnum as _};
use hyper::http::request::Parts;
use hyper::{Method, Response, StatusCode};
use millpond_api::access::SetTenantLimitsRequest;
use millpond_client::http::Client;
use millpond_core::access::TenantLimits;
use millpond_testbed::local::{LocalCluster, LocalClusterSpec};
use millpond_testbed::mock;
use serde_json::json;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, MissedTickBehavior, interval, sleep, timeout};

use self::neighbours::{Caller, Neighbour, accepted};
use super::requests::body;
use super::wire::RawHttpClient;
use super::{ATTEMPT_TIMEOUT, BenchReport, CommonBenchArgs, READY_TIMEOUT, ScratchDir, quantile};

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
/// The tenant that queries and alerts.
const WATCHER: &str = "watcher";
/// Longer than the interval of its rule, so that each record is notified at once.
const ALERT_PAUSE: Duration = Duration::from_millis(1_130);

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
    /// The noisy tenants to measure, one after another; the default is all
    #[arg(long, value_name = "KIND", value_delimiter = ',')]
    neighbours: Vec<Neighbour>,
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
    let (notified, notifications) = watch::channel(());
    let receive = move |request: Parts, _| {
        let (mut response, is_up) = (Response::new(Bytes::new()), request.uri.path().ends_with(WATCHER));
        *response.status_mut() = if is_up { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
        notified.send_if_modified(|()| is_up);
        std::future::ready(response)
    };
    let (webhook, _server) = mock::serve(receive).await?;
    let receiver = |tenant: &str| {
        format!(
            "[[alerts.receivers]]\nname = '{tenant}'\nkind = 'webhook'\nurl = '{webhook}/{tenant}'\ntenants = ['{tenant}']\n"
        )
    };
    let cluster_settings = receiver(WATCHER) + &receiver(Neighbour::Webhook.tenant());
    let spec = LocalClusterSpec { nodes: *nodes, cluster_settings, ..scratch.cluster_spec()? };
    let cluster = LocalCluster::start(&spec, &client, READY_TIMEOUT).await?;
    let urls = cluster.urls();
    limit(&client, &urls[0], *rate).await?;
    let address =
        |url: &String| url.trim_start_matches("http://").parse::<SocketAddr>().context("parsing a node address");
    let nodes: Vec<SocketAddr> = urls.iter().map(address).collect::<Result<_>>()?;
    let watcher = Caller { client: &client, url: &urls[0], tenant: WATCHER };
    accepted(&watcher.put_group("page", "1s", vec![json!({"alert": "Panic", "search": "panic"})]).await?)?;
    let quiet =
        Quiet { nodes: &nodes, tenants: *tenants, watcher, notifications, length: Duration::from_secs(*seconds) };

    for &neighbour in if args.neighbours.is_empty() { Neighbour::value_variants() } else { &args.neighbours } {
        let caller = Caller { tenant: neighbour.tenant(), ..watcher };
        let (mut alone, mut beside, mut greedy) = Default::default();
        for _ in 0..*rounds {
            quiet.run(&mut alone).await?;
            neighbour.prepare(caller).await.with_context(|| format!("preparing the tenant {}", caller.tenant))?;
            let disturb = async {
                if neighbour != Neighbour::Rate {
                    return neighbour.disturb(caller, quiet.length).await;
                }
                CombinedPushResults::add(&mut greedy, run_noisy_tenant(nodes.clone(), *rate, quiet.length).await?);
                Ok(())
            };
            tokio::try_join!(quiet.run(&mut beside), disturb)?;
            neighbour.leave(caller).await?;
            sleep(ALERT_PAUSE).await;
        }
        add_figures(&mut report, neighbour, alone, beside);
        if neighbour == Neighbour::Rate {
            let sent = greedy.took.len() as f64 + greedy.refused as f64;
            report.figure("rejected requests of the noisy tenant", greedy.refused as f64 / sent * 100.0, "%");
        }
    }
    Ok(report)
}

fn add_figures(report: &mut BenchReport, neighbour: Neighbour, alone: Latencies, beside: Latencies) {
    let refused = (alone.pushes.refused + beside.pushes.refused) as f64;
    let (who, verb) = match neighbour {
        Neighbour::Rate => ("the noisy tenant".to_owned(), "sends"),
        Neighbour::Rules | Neighbour::Deletes | Neighbour::Pipeline | Neighbour::Webhook => {
            (format!("the tenant `{}`", neighbour.tenant()), "works")
        }
    };
    let kinds = [
        ("push latency", alone.pushes.took, beside.pushes.took),
        ("query latency", alone.queries, beside.queries),
        ("alert delay", alone.alerts, beside.alerts),
    ];
    for (what, mut alone, mut beside) in kinds {
        alone.sort_unstable();
        beside.sort_unstable();
        for (name, of) in [("p50", 0.5), ("p99", 0.99)] {
            let without = quantile(&alone, of);
            report.milliseconds(&format!("baseline: {what} without {who}, {name}"), without);
            let figure = report.milliseconds(
                &format!("{what} of the other tenants while {who} {verb}, {name}"),
                quantile(&beside, of),
            );
            figure.relative_to(without.as_secs_f64() * 1e3);
            if of > 0.9 {
                figure.at_most(SLOWDOWN_MAX * without.as_secs_f64() * 1e3);
            }
        }
    }
    let beside = if neighbour == Neighbour::Rate { String::new() } else { format!(" beside {who}") };
    report.figure(&format!("rejected requests of the other tenants{beside}"), refused, "").at_most(0.0);
}

#[derive(Default)]
struct Latencies {
    pushes: CombinedPushResults,
    queries: Vec<Duration>,
    /// From the start of a write to its notification.
    alerts: Vec<Duration>,
}

/// The well-behaved tenants.
struct Quiet<'a> {
    nodes: &'a [SocketAddr],
    tenants: usize,
    watcher: Caller<'a>,
    notifications: watch::Receiver<()>,
    length: Duration,
}

impl Quiet<'_> {
    async fn run(&self, Latencies { pushes, queries, alerts }: &mut Latencies) -> Result<()> {
        let began = Instant::now();
        let query = async {
            while began.elapsed() < self.length {
                let asked = Instant::now();
                accepted(&self.watcher.send(Method::GET, "/api/v1/search?q=panic&limit=10", String::new()).await?)?;
                queries.push(asked.elapsed());
                sleep(REQUEST_INTERVAL).await;
            }
            Ok(())
        };
        let alert = async {
            let mut notifications = self.notifications.clone();
            while began.elapsed() + ALERT_PAUSE < self.length {
                sleep(ALERT_PAUSE).await;
                notifications.mark_unchanged();
                let written = Instant::now();
                accepted(&self.watcher.push(std::iter::once("panic".to_owned())).await?)?;
                timeout(ATTEMPT_TIMEOUT, notifications.changed()).await.context("an alert was not sent")??;
                alerts.push(written.elapsed());
            }
            Ok::<_, anyhow::Error>(())
        };
        pushes.add(tokio::try_join!(run_quiet_tenants(self.nodes, self.tenants, self.length), query, alert)?.0);
        Ok(())
    }
}

async fn limit(client: &Client, url: &str, rate: u64) -> Result<()> {
    let limits = TenantLimits { rate_bytes: Some(rate), ..TenantLimits::default() };
    let request = SetTenantLimitsRequest { tenant: Neighbour::Rate.tenant().to_owned(), limits: Some(limits) };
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
        senders.spawn(send_at_interval(node, Neighbour::Rate.tenant().to_owned(), at, every, RECORDS.1, length));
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
