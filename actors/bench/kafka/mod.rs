//! `bench kafka`: the CPU time of producing, the delay until a consumer has a message, and the speed of consuming a compacted segment.

mod consume;
mod delay;
mod produce;

use std::path::PathBuf;

use anyhow::{Context as _, Result, anyhow};
use clap::{Args as ClapArgs, ValueEnum};
use millpond_client::http::Client;
use millpond_core::config::ListenerProtocol;
use millpond_core::protocol::kafka::Message;
use millpond_core::units::bytes_argument;
use millpond_testbed::kafka::{KafkaClient, Outcome};
use millpond_testbed::local::{LocalCluster, LocalClusterSpec};
use millpond_testbed::ports::IngestAddresses;
use tokio::net::TcpStream;

use super::{ATTEMPT_TIMEOUT, BenchReport, CommonBenchArgs, READY_TIMEOUT, ScratchDir, lines};

const NANOS_PER_MILLI: i64 = 1_000_000;

#[derive(ClapArgs, Debug)]
pub(super) struct Args {
    /// Bytes of lines to produce, for each request size
    #[arg(long, default_value = "150MB", value_parser = bytes_argument)]
    bytes: u64,
    /// Run only this part
    #[arg(long, value_name = "PART")]
    only: Option<Part>,
    /// Run the nodes from this executable, to compare builds
    #[arg(long, value_name = "PATH")]
    binary: Option<PathBuf>,
    #[command(flatten)]
    pub(super) common: CommonBenchArgs,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Part {
    Produce,
    Delay,
    Consume,
}

pub(super) async fn run(args: &Args) -> Result<BenchReport> {
    let (lines, what) = lines(&args.common)?;
    let lines: Vec<&str> = lines.iter().map(|line| &*line.text).collect();
    let mut report = BenchReport::new("Kafka: producing, delay and consuming", what);
    for part in Part::value_variants().iter().filter(|part| args.only.is_none_or(|only| only == **part)) {
        match part {
            Part::Produce => produce::run(args, &lines, &mut report).await?,
            Part::Delay => delay::run(args, &lines, &mut report).await?,
            Part::Consume => consume::run(args, &lines, &mut report).await?,
        }
    }
    Ok(report)
}

/// A fresh cluster with a Kafka listener on each node.
struct KafkaCluster {
    cluster: LocalCluster,
    ports: IngestAddresses,
    client: Client,
    /// Dropped last, after the nodes have stopped.
    _scratch: ScratchDir,
}

impl KafkaCluster {
    async fn start(args: &Args, nodes: u64, shards: u32, settings: &str) -> Result<Self> {
        let (scratch, client) = (ScratchDir::make(&args.common)?, Client::new(ATTEMPT_TIMEOUT));
        let executable = args.binary.as_ref().map_or_else(std::env::current_exe, |path| path.canonicalize());
        let executable = executable.context("locating the millpond executable")?;
        let spec = LocalClusterSpec { nodes, shards, ..LocalClusterSpec::three(executable, scratch.0.join("cluster")) };
        let mut cluster = LocalCluster::prepare(&spec)?;
        let ports = IngestAddresses::of(&cluster);
        cluster.set_settings(&format!("{settings}\n{}", ports.listener(ListenerProtocol::Kafka)))?;
        cluster.start_all(&client, READY_TIMEOUT).await?;
        Ok(Self { cluster, ports, client, _scratch: scratch })
    }

    async fn connect(&self, node: i32) -> Result<KafkaClient<TcpStream>> {
        let stream = TcpStream::connect(self.ports.address(ListenerProtocol::Kafka, node)).await?;
        stream.set_nodelay(true)?;
        Ok(KafkaClient::new(stream))
    }
}

/// Turns Kafka's error code into an error.
fn accepted<T>(outcome: Outcome<T>) -> Result<T> {
    outcome?.map_err(|code| anyhow!("the node answered with Kafka's error {code}"))
}

/// Returns a message without a key or headers. `time` is in milliseconds.
fn message(time: i64, line: &str) -> Message<'_> {
    Message { timestamp: time, value: Some(line.as_bytes()), ..Message::default() }
}

/// Takes lines until they have this many bytes.
fn take_bytes<'a>(lines: &mut impl Iterator<Item = &'a str>, bytes: usize) -> Vec<&'a str> {
    let (mut taken, mut filled) = (Vec::new(), 0);
    while filled < bytes
        && let Some(line) = lines.next()
    {
        taken.push(line);
        filled += line.len().max(1);
    }
    taken
}
