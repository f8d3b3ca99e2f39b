//! Permanently kills one of four nodes and measures how fast its replicas are rebuilt on the others, and how that affects concurrent
//! writes. The baseline copies the same files over TCP with an fsync.

use std::fs::File;
use std::io::{self, Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::thread;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow};
use clap::Args as ClapArgs;
use indicatif::{ProgressBar, ProgressStyle};
use millpond_core::units::bytes_argument;
use tokio::time::{Instant, sleep};

use super::filled::{ClusterFillSpec, FilledCluster, RETRY_TIMEOUT};
use super::replication_status::{ReplicationRecoveryTimes, wait_until_replicated};
use super::traffic::LoadProfile;
use super::{BenchReport, CommonBenchArgs, milliseconds, quantile};

/// The node to kill.
const LOST: u64 = 4;
/// How long a node may be down before its replicas are rebuilt elsewhere. This is the smallest allowed value of `rehome_after`.
const GRACE: Duration = Duration::from_secs(2);
/// Timeout for full replication to be restored.
const REPLICATION_TIMEOUT: Duration = Duration::from_secs(900);
/// The buffer size for the plain TCP file copy that serves as the baseline.
const PIECE_BYTES: usize = 1 << 20;
/// Uncompressed bytes per write request that is sent while replicas are rebuilt.
const REQUEST_BYTES: usize = 16 << 10;
/// Duration of the unmeasured warm-up load.
const WARM_UP: Duration = Duration::from_secs(3);

#[derive(ClapArgs, Debug)]
pub(super) struct Args {
    /// Bytes of sealed segments on the node that is killed
    #[arg(long, default_value = "256MiB", value_parser = bytes_argument)]
    fill: u64,
    /// Write rate during the second run, in bytes of lines per second
    #[arg(long, default_value = "5MB", value_parser = bytes_argument)]
    load: u64,
    /// How long to measure that load before the node is killed
    #[arg(long, default_value_t = 15, value_parser = clap::value_parser!(u64).range(1..))]
    seconds: u64,
    /// Skip the second run, which is under write load
    #[arg(long)]
    no_load: bool,
    #[command(flatten)]
    pub(super) common: CommonBenchArgs,
}

/// The timing of a node loss and its recovery.
struct NodeLossTimings {
    killed: Instant,
    restored: ReplicationRecoveryTimes,
}

impl NodeLossTimings {
    fn copying(&self) -> Range<Instant> {
        self.restored.began..self.restored.ended
    }
}

pub(super) async fn run(args: &Args) -> Result<BenchReport> {
    let mut filled = fill(args).await?;
    let mut report = BenchReport::new("Re-replication after losing a node: 4 nodes, 16 shards", filled.data());
    let baseline = baseline_copy(&filled.files, &filled.scratch.0.join("plain"))?;
    let loss = lose(&mut filled).await?;
    let rate = |took: Duration| filled.sealed as f64 / 1e6 / took.as_secs_f64();
    let took = loss.restored.ended - loss.restored.began;
    report.figure_over("re-replication throughput without writes", rate(took), "MB/s", rate(baseline));
    report.figure(
        "baseline: throughput of copying the same files over one TCP connection, with a final fsync",
        rate(baseline),
        "MB/s",
    );
    report.figure("re-replication time without writes", took.as_secs_f64(), "s");
    report.figure("replicas moved", loss.restored.moves as f64, "");
    let before = loss.restored.began - loss.killed;
    let noticed = before.saturating_sub(GRACE);
    report.figure("time to detect the lost node, excluding the 2 s grace period", noticed.as_secs_f64(), "s");
    drop(filled);
    if !args.no_load {
        under_load(args, &mut report).await?;
    }
    Ok(report)
}

async fn fill(args: &Args) -> Result<FilledCluster> {
    let cluster_settings = format!("rehome_after = \"{}s\"\n", GRACE.as_secs());
    let common = &args.common;
    let wanted =
        ClusterFillSpec { nodes: 4, sealed: args.fill, on: LOST, settings: String::new(), cluster_settings, common };
    FilledCluster::make(wanted).await
}

/// Kills the node and waits until every shard is fully replicated on the others.
async fn lose(filled: &mut FilledCluster) -> Result<NodeLossTimings> {
    filled.cluster.node(LOST).kill()?;
    let killed = Instant::now();
    let living = filled.cluster.nodes.iter().filter(|node| node.is_running());
    let urls: Vec<String> = living.map(|node| node.url.clone()).collect();
    let bar = ProgressBar::new_spinner();
    bar.set_style(ProgressStyle::with_template("rehoming {elapsed} {wide_msg}").expect("a valid template"));
    let restored = wait_until_replicated(&filled.client, &urls, 16, REPLICATION_TIMEOUT, |snapshot| {
        bar.set_message(snapshot.summary());
        bar.tick();
        Ok(())
    });
    let restored = restored.await?;
    bar.finish_and_clear();
    Ok(NodeLossTimings { killed, restored })
}

/// Measures the rebuilding of a lost node's replicas under a steady write load.
async fn under_load(args: &Args, report: &mut BenchReport) -> Result<()> {
    let mut filled = fill(args).await?;
    let pressure = LoadProfile {
        writers_per_shard: 1,
        request_bytes: REQUEST_BYTES,
        retry_timeout: RETRY_TIMEOUT,
        bytes_per_second: Some(args.load),
    };
    let traffic = filled.traffic.clone();
    let writers = traffic.start(pressure);
    sleep(WARM_UP).await;
    let from = Instant::now();
    sleep(Duration::from_secs(args.seconds)).await;
    let baseline_span = from..Instant::now();
    let loss = lose(&mut filled).await?;
    traffic.finish(writers).await?;
    let took = loss.restored.ended - loss.restored.began;
    let load = args.load as f64 / 1e6;
    report.figure(&format!("re-replication time with {load} MB/s of writes"), took.as_secs_f64(), "s");
    let copied = filled.sealed as f64 / 1e6 / took.as_secs_f64();
    report.figure(&format!("re-replication throughput with {load} MB/s of writes"), copied, "MB/s");
    let (before, during) = (traffic.latencies(&baseline_span), traffic.latencies(&loss.copying()));
    let baseline = milliseconds(quantile(&before, 0.99));
    report.milliseconds("write latency during re-replication, p99", quantile(&during, 0.99)).relative_to(baseline);
    report.figure("baseline: write latency before the node was lost, p99", baseline, "ms");
    report.milliseconds("write latency during re-replication, p50", quantile(&during, 0.5));
    report.milliseconds("baseline: write latency before the node was lost, p50", quantile(&before, 0.5));
    report.milliseconds("write latency during re-replication, maximum", during.last().copied().unwrap_or_default());
    report.figure("writes measured during re-replication", during.len() as f64, "");
    Ok(())
}

/// Returns the time to send the files over one loopback connection, write them and sync them. Removes the copies afterwards.
fn baseline_copy(files: &[PathBuf], into: &Path) -> Result<Duration> {
    std::fs::create_dir_all(into)?;
    let listener = TcpListener::bind(("127.0.0.1", 0)).context("listening for the baseline copy")?;
    let address = listener.local_addr()?;
    let dir = into.to_owned();
    let began = Instant::now();
    let receiver = thread::spawn(move || receive(&listener, &dir));
    let mut stream = TcpStream::connect(address).context("connecting for the baseline copy")?;
    for file in files {
        let mut file = File::open(file).with_context(|| format!("opening {}", file.display()))?;
        stream.write_all(&file.metadata()?.len().to_le_bytes())?;
        copy_up_to(&mut file, &mut stream, u64::MAX)?;
    }
    drop(stream);
    receiver
        .join()
        .map_err(|_| {
            anyhow!("cannot measure the baseline file copy time: the thread that receives the files panicked")
        })?
        .context("receiving")?;
    let took = began.elapsed();
    std::fs::remove_dir_all(into)?;
    Ok(took)
}

fn receive(listener: &TcpListener, into: &Path) -> io::Result<()> {
    let (mut stream, _) = listener.accept()?;
    let (mut files, mut length) = (Vec::new(), [0; 8]);
    while stream.read_exact(&mut length).is_ok() {
        let mut file = File::create(into.join(files.len().to_string()))?;
        copy_up_to(&mut stream, &mut file, u64::from_le_bytes(length))?;
        files.push(file);
    }
    files.iter().try_for_each(File::sync_all)
}

/// Copies up to `bytes` bytes, stopping early at the end of the input.
fn copy_up_to(from: &mut impl io::Read, into: &mut impl io::Write, bytes: u64) -> io::Result<()> {
    let mut piece = vec![0; PIECE_BYTES];
    let mut left = bytes;
    while left > 0 {
        let chunk_len = piece.len().min(usize::try_from(left).unwrap_or(PIECE_BYTES));
        let read = from.read(&mut piece[..chunk_len])?;
        if read == 0 {
            break;
        }
        into.write_all(&piece[..read])?;
        left -= read as u64;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_baseline_copy_receives_what_was_sent() {
        let dir = tempfile::tempdir().unwrap();
        let files: Vec<PathBuf> = (0..3).map(|at| dir.path().join(format!("file-{at}"))).collect();
        for (at, file) in files.iter().enumerate() {
            std::fs::write(file, vec![7; at * 1_500_000]).unwrap();
        }
        let listener = TcpListener::bind(("127.0.0.1", 0)).unwrap();
        let (address, into) = (listener.local_addr().unwrap(), dir.path().to_owned());
        let receiver = thread::spawn(move || receive(&listener, &into).unwrap());
        let mut stream = TcpStream::connect(address).unwrap();
        for file in &files {
            let bytes = std::fs::read(file).unwrap();
            stream.write_all(&(bytes.len() as u64).to_le_bytes()).unwrap();
            copy_up_to(&mut &bytes[..], &mut stream, u64::MAX).unwrap();
        }
        drop(stream);
        receiver.join().unwrap();
        for (at, file) in files.iter().enumerate() {
            assert!(std::fs::read(file).unwrap() == std::fs::read(dir.path().join(at.to_string())).unwrap());
        }
        assert!(baseline_copy(&files, &dir.path().join("plain")).unwrap() > Duration::ZERO);
        assert!(!dir.path().join("plain").exists());
    }
}
