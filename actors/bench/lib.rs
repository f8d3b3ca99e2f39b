//! `millpond bench`: the built-in benchmarks. Each prints the hardware, the data set, its results, and baselines measured in the same run.

mod agent;
mod alerts;
mod amplification;
mod blocks;
mod client;
mod clients;
mod clock;
mod cost;
mod data_set;
pub mod demo;
mod drain;
mod failover;
mod fill;
mod filled;
mod generated_set;
mod idle;
mod ingest;
mod json_styles;
mod kafka;
mod lines_set;
mod overload;
mod pipeline;
mod protocols;
mod queries;
mod query;
mod query_node;
mod query_runner;
mod random;
mod read;
mod reference;
mod rehome;
pub(crate) mod replication_status;
mod report;
mod requests;
mod search;
mod search_terms;
mod settle;
mod sick_node;
mod stopped_nodes;
mod streams;
mod systems_set;
mod tenants;
mod tier;
mod token;
pub(crate) mod traffic;
mod wal;
mod wide_records;
mod wide_set;
mod wire;
mod year;

use std::fs;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use clap::{Args as ClapArgs, Subcommand};
use millpond_agent::input::{self, InputLogLine, LineGenerator};
use millpond_api::access::{CreateTokenRequest, TokenReport};
use millpond_client::http::Client;
use millpond_core::access::Role;
use millpond_testbed::local::{LocalCluster, LocalClusterSpec};
use report::BenchReport;

/// Timeout for nodes to become ready.
const READY_TIMEOUT: Duration = Duration::from_secs(60);
/// Timeout for one HTTP request. Longer than a node's own timeout, so that the node's 504 arrives first.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(15);
/// Number of lines to generate. Benchmarks repeat them as needed.
const GENERATED_LINES: usize = 400_000;
/// Target for a node's peak memory under load, in MB.
const MEMORY_MAX_MB: f64 = (400 << 20) as f64 / 1e6;

/// Run benchmarks on this host
#[derive(ClapArgs, Debug)]
#[command(after_help = r#"Examples:
  millpond bench ingest                             one node, 1 GB of generated lines in 1 MiB pushes
  millpond bench ingest --bytes 200MB --protocol    compare every protocol with Loki's push API
  millpond bench ingest --nodes 3 --bytes 2GB --input app.log.zst
  millpond bench requests --seconds 3600            one hour of single-record requests
  millpond bench failover --json                    kill a leader ten times, then make a node half work
  millpond bench rehome --fill 2GiB                 lose one of four nodes
  millpond bench fill --sealed 10GiB --wal 256MiB   restart a node that holds 10 GiB
  millpond bench query --rows 200000 --input logs.ndjson.zst   check and time ten queries
  millpond bench query --set wide                   search and aggregate records with 22 fields
  millpond bench streams                            50,000 streams in 2,000 segments on one node
  millpond bench year                               three nodes with the segment counts of a year
  millpond bench tier --endpoint http://127.0.0.1:8333 --bucket logs   tier a month to an S3 server
  millpond bench alerts                             1,000 rules over a day of logs
  millpond bench pipeline                           ingest with and without a JSON stage and two redactions
  millpond bench kafka                              produce, and consume a topic and a feed
  millpond bench idle

The nodes run as child processes on free ports of 127.0.0.1. Use a release build. The load generator shares the host with the
nodes, but only the nodes' CPU time is reported."#)]
pub struct Args {
    #[command(subcommand)]
    bench: BenchSubcommand,
}

#[derive(Subcommand, Debug)]
enum BenchSubcommand {
    /// Measure ingest throughput, CPU time, latency and disk usage
    Ingest(ingest::Args),
    /// Measure single-record requests from many connections: rate, CPU time and memory
    Requests(requests::Args),
    /// Overload a node and measure what it stores, how fast it rejects the rest, and query latency
    Overload(overload::Args),
    /// Measure queries over a day of logs (warm, cold, and concurrent with ingest) and block sizes
    Query(query::Args),
    /// Measure queries, ingest and memory with many streams in many small segments
    Streams(streams::Args),
    /// Measure how memory, start, seals, queries and catching up depend on the length of the history
    Year(year::Args),
    /// Measure reads from an S3 tier, and the latency of writes while tiering and erasing
    Tier(tier::Args),
    /// Measure the CPU usage of rules, and the time from a record to its notification
    Alerts(alerts::Args),
    /// Measure the CPU time that an ingest pipeline adds
    Pipeline(pipeline::Args),
    /// Measure Kafka producers and consumers: CPU time, delay, and reading old records
    Kafka(kafka::Args),
    /// Compare the write-ahead log with plain file appends
    Wal(wal::Args),
    /// Measure the time until writes resume after a leader is killed, a disk hangs or slows down, or a link breaks
    Failover(failover::Args),
    /// Measure the CPU and memory usage of idle nodes
    Idle(idle::Args),
    /// Measure how fast replicas are rebuilt after a node is permanently lost
    Rehome(rehome::Args),
    /// Measure the restart time of a node that holds a lot of data
    Fill(fill::Args),
    /// Measure how long writes pause while a node is drained
    Drain(drain::Args),
    /// Measure how fast one core parses a file into records
    Read(read::Args),
    /// Measure the latency of other tenants while one sends ten times its rate limit
    Tenants(tenants::Args),
    /// Measure the cost of verifying a token
    Tokens(token::Args),
    /// Measure what an event costs a program in the `tracing` layer of the Rust client
    Client(client::Args),
    /// Measure the CPU time and memory of the agent, shipping a file and with 1,000 idle files
    Agent(agent::Args),
}

/// Arguments shared by the benchmarks.
#[derive(ClapArgs, Clone, Debug)]
struct CommonBenchArgs {
    /// Print the results as JSON
    #[arg(long)]
    json: bool,
    /// Empty directory for temporary data, on the disk that you want to measure
    #[arg(long = "folder", value_name = "DIR")]
    dir: Option<PathBuf>,
    /// File of lines to send instead of generated ones: plain text or NDJSON, optionally compressed (.gz, .zst)
    #[arg(long, value_name = "FILE")]
    input: Option<PathBuf>,
}

pub async fn run(args: Args) -> Result<ExitCode> {
    let is_strict = matches!(&args.bench, BenchSubcommand::Query(args) if args.strict);
    let (report, json) = match args.bench {
        BenchSubcommand::Ingest(args) => (ingest::run(&args).await?, args.common.json),
        BenchSubcommand::Requests(args) => (requests::run(&args).await?, args.common.json),
        BenchSubcommand::Overload(args) => (overload::run(&args).await?, args.common.json),
        BenchSubcommand::Query(args) => (query::run(&args).await?, args.common.json),
        BenchSubcommand::Streams(args) => (streams::run(&args).await?, args.common.json),
        BenchSubcommand::Year(args) => (year::run(&args).await?, args.common.json),
        BenchSubcommand::Tier(args) => (tier::run(&args).await?, args.common.json),
        BenchSubcommand::Alerts(args) => (alerts::run(&args).await?, args.common.json),
        BenchSubcommand::Pipeline(args) => (pipeline::run(&args).await?, args.common.json),
        BenchSubcommand::Kafka(args) => (kafka::run(&args).await?, args.common.json),
        BenchSubcommand::Wal(args) => (wal::run(&args)?, args.common.json),
        BenchSubcommand::Failover(args) => (failover::run(&args).await?, args.common.json),
        BenchSubcommand::Idle(args) => (idle::run(&args).await?, args.common.json),
        BenchSubcommand::Rehome(args) => (rehome::run(&args).await?, args.common.json),
        BenchSubcommand::Fill(args) => (fill::run(&args).await?, args.common.json),
        BenchSubcommand::Drain(args) => (drain::run(&args).await?, args.common.json),
        BenchSubcommand::Read(args) => (read::run(&args)?, args.json),
        BenchSubcommand::Tenants(args) => (tenants::run(&args).await?, args.common.json),
        BenchSubcommand::Client(args) => (client::run(&args).await?, args.common.json),
        BenchSubcommand::Agent(args) => (agent::run(&args).await?, args.common.json),
        BenchSubcommand::Tokens(args) => (token::run(&args)?, args.json),
    };
    if json {
        println!("{}", report.json());
    } else {
        print!("{}", report.text());
    }
    let failed = !report.is_correct() || is_strict && report.misses() > 0;
    Ok(if failed { ExitCode::FAILURE } else { ExitCode::SUCCESS })
}

/// The benchmark's working directory. Removed on drop.
struct ScratchDir(PathBuf);

impl ScratchDir {
    fn make(common: &CommonBenchArgs) -> Result<Self> {
        let name = format!("millpond-bench-{}", std::process::id());
        let path = common.dir.clone().unwrap_or_else(|| std::env::temp_dir().join(name));
        fs::create_dir_all(&path).with_context(|| format!("creating {}", path.display()))?;
        ensure!(path.read_dir()?.next().is_none(), "{} is not empty: choose another --folder", path.display());
        Ok(Self(path))
    }

    /// Describes three nodes of this executable with 16 shards, in this directory.
    fn cluster_spec(&self) -> Result<LocalClusterSpec> {
        let executable = std::env::current_exe().context("locating the millpond executable")?;
        Ok(LocalClusterSpec::three(executable, self.0.join("cluster")))
    }
}

impl Drop for ScratchDir {
    fn drop(&mut self) {
        if let Err(error) = fs::remove_dir_all(&self.0) {
            eprintln!("removing {}: {error}", self.0.display());
        }
    }
}

async fn start(scratch: &ScratchDir, nodes: u64, shards: u32, client: &Client) -> Result<LocalCluster> {
    start_with(scratch, nodes, shards, "", client).await
}

/// Creates a token through `admin` and returns a client of the local cluster that uses it.
async fn token_client(cluster: &LocalCluster, admin: &Client, deadline: Duration) -> Result<Client> {
    let roles = [Role::Write, Role::Read, Role::Operate].into();
    // Give the token its own tenant, so that its queries do not see records from other writers, such as the audit log.
    let (name, tenants) = ("this-machine".to_owned(), ["this-machine".to_owned()].into());
    let request = CreateTokenRequest { name, roles, tenants, select: None, expires_in: None };
    let url = format!("{}/api/v1/tokens", cluster.nodes.first().context("the cluster has no nodes")?.url);
    let answer = admin.post_json(&url, &serde_json::to_value(request)?).await?;
    ensure!(answer.status.is_success(), "{url}: {}: {}", answer.status, answer.text());
    let report: TokenReport = serde_json::from_slice(&answer.body).context("unexpected response")?;
    let token = report.token.context("the response contains no token")?;
    Ok(Client::with_credentials(deadline, cluster.token_credentials(&token)?))
}

/// Starts a cluster and returns it with a client. If `secure` is set, it uses TLS and tokens.
async fn start_secured(
    scratch: &ScratchDir,
    nodes: u64,
    secure: bool,
    attempt: Duration,
) -> Result<(LocalCluster, Client)> {
    let plan = LocalClusterSpec { nodes, secure, ..scratch.cluster_spec()? };
    let mut cluster = LocalCluster::prepare(&plan)?;
    let client = Client::with_credentials(attempt, cluster.credentials()?);
    cluster.start_all(&client, READY_TIMEOUT).await?;
    if !secure {
        return Ok((cluster, client));
    }
    let client = token_client(&cluster, &client, attempt).await?;
    Ok((cluster, client))
}

/// Like [`start`], but appends `settings` to each node's configuration file.
async fn start_with(
    scratch: &ScratchDir,
    nodes: u64,
    shards: u32,
    settings: &str,
    client: &Client,
) -> Result<LocalCluster> {
    let plan = LocalClusterSpec { nodes, shards, settings: settings.to_owned(), ..scratch.cluster_spec()? };
    Ok(LocalCluster::start(&plan, client, READY_TIMEOUT).await?)
}

/// Returns the lines to send and a description of them.
fn lines(common: &CommonBenchArgs) -> Result<(Vec<InputLogLine>, String)> {
    let Some(path) = &common.input else {
        let lines = LineGenerator::new(1).lines(GENERATED_LINES);
        return Ok((lines, format!("{GENERATED_LINES} generated lines, seed 1")));
    };
    let mut lines = input::read_all(path, 1 << 30).with_context(|| format!("reading {}", path.display()))?;
    ensure!(!lines.is_empty(), "{} has no lines", path.display());
    let service = path.file_name().and_then(|name| name.to_str()?.split('.').next()).unwrap_or("input");
    for line in &mut lines {
        if !line.labels.iter().any(|(name, _)| name == "service_name") {
            line.labels.push(("service_name".to_owned(), service.to_owned()));
        }
    }
    let count = lines.len();
    Ok((lines, format!("{count} lines from {}", path.file_name().unwrap_or_default().display())))
}

fn milliseconds(took: Duration) -> f64 {
    took.as_secs_f64() * 1e3
}

fn median(mut times: Vec<Duration>) -> Duration {
    times.sort_unstable();
    quantile(&times, 0.5)
}

/// Returns the median of each column. Panics if `samples` is empty.
fn column_medians<const N: usize>(mut samples: Vec<[f64; N]>) -> [f64; N] {
    std::array::from_fn(|at| {
        samples.sort_by(|a, b| a[at].total_cmp(&b[at]));
        samples[samples.len() / 2][at]
    })
}

/// Returns the quantile `of` (0 to 1) of sorted values.
fn quantile(sorted: &[Duration], of: f64) -> Duration {
    let at = ((sorted.len() as f64 * of) as usize).min(sorted.len().saturating_sub(1));
    sorted.get(at).copied().unwrap_or_default()
}
