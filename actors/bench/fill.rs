//! Measures the restart time of a killed node that has sealed segments and a WAL to replay.

use std::fs;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use clap::Args as ClapArgs;
use millpond_core::limits;
use millpond_core::units::bytes_argument;
use millpond_testbed::local::wait_ready;
use tokio::time::{Instant, sleep};

use super::filled::{ClusterFillSpec, FilledCluster, RETRY_TIMEOUT};
use super::settle::NodeDataSize;
use super::traffic::LoadProfile;
use super::{BenchReport, CommonBenchArgs, READY_TIMEOUT, median, quantile};

const NODE: u64 = 1;
/// Bytes of lines per 100 bytes of WAL. Random base64 compresses to three quarters of its size.
const LINES_PER_WAL_PERCENT: u64 = 134;
/// Added to the limit on the node's in-memory records, so that data written between two size checks cannot reach the limit and be flushed
/// to a segment.
const HEAD_SLACK_BYTES: u64 = 64 << 20;
/// Node memory as a multiple of the size of the in-memory records. These may use less than a fifth of the memory before they are flushed to
/// segments early.
const MEMORY_PER_HEAD_BYTE: u64 = 8;
const POLL_INTERVAL: Duration = Duration::from_millis(25);
/// Timeout for writing the requested amount of records that are only in memory and in the WAL.
const HEADS_FULL_WITHIN: Duration = Duration::from_secs(300);

#[derive(ClapArgs, Debug)]
pub(super) struct Args {
    /// Bytes of sealed segments on the node
    #[arg(long, default_value = "1GiB", value_parser = bytes_argument)]
    sealed: u64,
    /// Bytes of unsealed records in the write-ahead log
    #[arg(long, default_value = "64MiB", value_parser = bytes_argument)]
    wal: u64,
    /// Number of kills and restarts
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u64).range(1..))]
    rounds: u64,
    #[command(flatten)]
    pub(super) common: CommonBenchArgs,
}

pub(super) async fn run(args: &Args) -> Result<BenchReport> {
    let heads = args.wal / 100 * LINES_PER_WAL_PERCENT;
    let (head_max, wal_max) = (heads + HEAD_SLACK_BYTES, (4 * args.wal).max(1 << 30));
    let memory = (MEMORY_PER_HEAD_BYTE * head_max).max(limits::MEMORY_BYTES);
    let settings =
        format!("\nmemory_bytes = {memory}\n[limits]\nhead_bytes_max = {head_max}\nwal_bytes_max = {wal_max}\n");
    let wanted = ClusterFillSpec {
        nodes: 1,
        sealed: args.sealed,
        on: NODE,
        settings,
        cluster_settings: String::new(),
        common: &args.common,
    };
    let mut filled = FilledCluster::make(wanted).await?;
    let (mut ready, mut read, mut log_bytes, mut held) = (Vec::new(), Vec::new(), 0, NodeDataSize::default());
    for round in 0..args.rounds {
        held = fill_heads(&mut filled, heads).await?;
        let node = filled.cluster.node(NODE);
        node.kill()?;
        let began = Instant::now();
        log_bytes = read_through(&node.data.join("wal"))?;
        read.push(began.elapsed());
        let began = Instant::now();
        node.start()?;
        wait_ready(node, &filled.client, READY_TIMEOUT).await?;
        ready.push(began.elapsed());
        eprintln!("round {}: ready after {:?}", round + 1, began.elapsed());
    }
    drop(filled);
    ready.sort_unstable();
    let NodeDataSize { head_bytes, segments, segment_bytes, .. } = held;
    let logged = head_bytes * 100 / LINES_PER_WAL_PERCENT;
    let data = format!(
        "{segment_bytes} bytes in {segments} segments of 16 shards; {head_bytes} bytes of unsealed lines, which take about \
         {logged} of the WAL's {log_bytes} bytes"
    );
    let mut report = BenchReport::new(format!("Restart after SIGKILL: 1 node, {} rounds", args.rounds), data);
    let baseline = median(read).as_secs_f64();
    report.figure_over("time from restart until ready, median", quantile(&ready, 0.5).as_secs_f64(), "s", baseline);
    report.figure(
        "time from restart until ready, maximum",
        ready.last().copied().unwrap_or_default().as_secs_f64(),
        "s",
    );
    report.figure("baseline: time to read the WAL files once", baseline, "s");
    Ok(report)
}

/// Writes until the node holds `heads` bytes of records that are not in segments yet. Must run right before each kill, because an idle node
/// flushes them to segments, which leaves no WAL to replay.
async fn fill_heads(filled: &mut FilledCluster, heads: u64) -> Result<NodeDataSize> {
    let (url, client) = (filled.cluster.node(NODE).url.clone(), &filled.client);
    let mut held = NodeDataSize::fetch(client, &url).await?;
    if held.head_bytes >= heads {
        return Ok(held);
    }
    let pressure = LoadProfile {
        writers_per_shard: 1,
        request_bytes: 64 << 10,
        retry_timeout: RETRY_TIMEOUT,
        bytes_per_second: None,
    };
    let (writers, deadline) = (filled.traffic.start(pressure), Instant::now() + HEADS_FULL_WITHIN);
    while held.head_bytes < heads {
        ensure!(
            Instant::now() < deadline,
            "timed out filling the heads: they hold {} of {heads} bytes",
            held.head_bytes
        );
        sleep(POLL_INTERVAL).await;
        held = NodeDataSize::fetch(client, &url).await?;
    }
    filled.traffic.finish(writers).await?;
    NodeDataSize::fetch(client, &url).await
}

/// Reads every file in a directory and returns the total size.
fn read_through(dir: &Path) -> Result<u64> {
    let mut bytes = 0;
    for file in fs::read_dir(dir).with_context(|| format!("reading {}", dir.display()))? {
        bytes += fs::read(file?.path())?.len() as u64;
    }
    ensure!(bytes > 0, "{} is empty", dir.display());
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_file_in_a_directory_is_read() {
        let dir = tempfile::tempdir().unwrap();
        assert!(read_through(dir.path()).is_err());
        fs::write(dir.path().join("a"), [1; 300]).unwrap();
        fs::write(dir.path().join("b"), [1; 44]).unwrap();
        assert_eq!(read_through(dir.path()).unwrap(), 344);
    }
}
