//! Drives the WAL as the `log-writer` actor does, and compares it with plain appends that fdatasync every 4 MiB. The two alternate, because
//! disk speed drifts.

use std::fs::File;
use std::io::Write as _;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail};
use bytes::Bytes;
use clap::Args as ClapArgs;
use millpond_actors::runtime::host::disk::DataDirDisk;
use millpond_agent::input::LineGenerator;
use millpond_core::entry::{RaftEntry, RaftEntryKind, RaftPosition};
use millpond_core::id::{RaftIndex, ReplicaId, ShardId, Term};
use millpond_core::storage::wal::{RaftLogOp, Wal, WalOptions};
use millpond_core::units::bytes_argument;

use super::{BenchReport, CommonBenchArgs, ScratchDir, median};

/// Payload bytes per group commit.
const GROUP_BYTES: u64 = 4 << 20;
/// Number of shards that share the WAL.
const SHARDS: u32 = 16;
/// The number of group commits between WAL maintenance runs, which trim old entries as a node does after writing a segment.
const GROUPS_PER_MAINTENANCE: u64 = 8;
const ROUNDS: usize = 3;

#[derive(ClapArgs, Debug)]
pub(super) struct Args {
    /// Payload bytes per round
    #[arg(long, default_value = "1GB", value_parser = bytes_argument)]
    bytes: u64,
    /// Payload bytes per entry
    #[arg(long, default_value = "64KiB", value_parser = bytes_argument)]
    entry: u64,
    #[command(flatten)]
    pub(super) common: CommonBenchArgs,
}

struct WalBenchRound {
    took: Duration,
    payload: u64,
    written: u64,
    syncs: u64,
}

pub(super) fn run(args: &Args) -> Result<BenchReport> {
    if args.common.input.is_some() {
        bail!("this benchmark writes random bytes: omit --input");
    }
    if args.entry == 0 || args.entry > GROUP_BYTES {
        bail!("--entry must be between 1 and {GROUP_BYTES} bytes");
    }
    let scratch = ScratchDir::make(&args.common)?;
    let mut random = LineGenerator::new(1);
    let size = usize::try_from(args.entry).expect("an entry is no larger than a group");
    let payload: Bytes = (0..size.div_ceil(8)).flat_map(|_| random.next_u64().to_le_bytes()).take(size).collect();
    let (mut plain, mut logged) = (Vec::new(), Vec::new());
    for round in 0..ROUNDS {
        plain.push(append(&scratch.0.join(format!("plain-{round}")), args, &payload)?);
        logged.push(write_wal(&scratch.0.join(format!("log-{round}")), args, &payload, random.next_u64())?);
    }
    let rate = |rounds: &[WalBenchRound]| {
        let took = median(rounds.iter().map(|round| round.took).collect());
        rounds[0].payload as f64 / 1e6 / took.as_secs_f64()
    };
    let data = format!("{ROUNDS} rounds of {} bytes in entries of {} bytes, {SHARDS} shards", args.bytes, args.entry);
    let mut report = BenchReport::new("Write-ahead log (WAL)", data);
    let baseline = rate(&plain);
    report.figure_over("WAL commit throughput, median", rate(&logged), "MB/s", baseline);
    report.figure("baseline: throughput of appending to a file, with fdatasync every 4 MiB, median", baseline, "MB/s");
    let (payload, written): (u64, u64) =
        (logged.iter().map(|r| r.payload).sum(), logged.iter().map(|r| r.written).sum());
    report.figure("write amplification: bytes written relative to the payload", written as f64 / payload as f64, "");
    let syncs: u64 = logged.iter().map(|round| round.syncs).sum();
    report.figure("WAL entries per sync", (payload / args.entry) as f64 / syncs as f64, "");
    Ok(report)
}

/// Baseline: appends the same bytes to one growing file.
fn append(path: &Path, args: &Args, payload: &[u8]) -> Result<WalBenchRound> {
    let mut file = File::create(path).with_context(|| format!("creating {}", path.display()))?;
    let mut round = WalBenchRound { took: Duration::ZERO, payload: 0, written: 0, syncs: 0 };
    let mut group = Vec::new();
    while (group.len() as u64) < GROUP_BYTES {
        group.extend_from_slice(payload);
    }
    let began = Instant::now();
    while round.payload < args.bytes {
        file.write_all(&group)?;
        file.sync_data()?;
        round.payload += group.len() as u64;
        round.syncs += 1;
    }
    round.took = began.elapsed();
    round.written = round.payload;
    std::fs::remove_file(path)?;
    Ok(round)
}

/// Writes the benchmark's payload through the WAL. Periodically trims old entries, as a node does after writing a segment.
fn write_wal(dir: &Path, args: &Args, payload: &Bytes, seed: u64) -> Result<WalBenchRound> {
    let disk = Arc::new(DataDirDisk::open(dir)?);
    let (mut wal, _) = Wal::open(disk, WalOptions::default(), seed)?;
    wal.maintain()?;
    let entries_per_shard = (GROUP_BYTES / args.entry).div_ceil(u64::from(SHARDS));
    let mut round = WalBenchRound { took: Duration::ZERO, payload: 0, written: 0, syncs: 0 };
    let (mut next, mut sealed) = (1, 0);
    let began = Instant::now();
    for group in 1.. {
        if round.payload >= args.bytes {
            break;
        }
        for shard in 0..SHARDS {
            let entry = |index| RaftEntry {
                index: RaftIndex(index),
                term: Term(1),
                kind: RaftEntryKind::Normal,
                payload: payload.clone(),
            };
            let entries = (next..next + entries_per_shard).map(entry).collect();
            let op = RaftLogOp::Append { truncate_from: None, entries, hard_state: None };
            wal.append(ShardId(shard), ReplicaId(1), op)?;
        }
        next += entries_per_shard;
        round.payload += entries_per_shard * u64::from(SHARDS) * args.entry;
        let flushed = wal.flush()?;
        round.written += flushed.bytes;
        round.syncs += flushed.syncs;
        if group % GROUPS_PER_MAINTENANCE == 0 {
            for shard in (0..SHARDS).filter(|_| sealed > 0) {
                let through = RaftPosition { index: RaftIndex(sealed), term: Term(1) };
                wal.append(ShardId(shard), ReplicaId(1), RaftLogOp::Trim { through })?;
            }
            sealed = next - 1;
            wal.maintain()?;
        }
    }
    round.took = began.elapsed();
    drop(wal);
    std::fs::remove_dir_all(dir)?;
    Ok(round)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn write_amplification_is_close_to_one() {
        let dir = tempfile::tempdir().unwrap();
        let common = CommonBenchArgs { json: false, dir: None, input: None };
        let args = Args { bytes: 200 << 20, entry: 64 << 10, common };
        let payload = Bytes::from(vec![7; 64 << 10]);
        let round = write_wal(&dir.path().join("log"), &args, &payload, 1).unwrap();
        assert!(round.payload >= 200 << 20);
        assert!((1.0..1.05).contains(&(round.written as f64 / round.payload as f64)), "{}", round.written);
    }
}
