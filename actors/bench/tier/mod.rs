//! Measures reads from the tier, and the effect of tiering and erasing on writes, against an S3 server with added latency.
//!
//! The `cluster` reaches the `bucket` through a `proxy`. `month` has the records and their queries, and `reads` and `writes` measure.

mod bucket;
mod cluster;
mod month;
mod proxy;
mod reads;
mod writes;

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use clap::Args as ClapArgs;
use millpond_actors::runtime::timestamp;
use millpond_core::text::{human_bytes, pluralize};
use millpond_core::units::bytes_argument;
use millpond_store::KeyFile;
use tokio::time::timeout_at;

use self::bucket::{BenchBucket, endpoint_argument};
use self::cluster::TierCluster;
use self::month::{DAYS, Month};
use self::proxy::Link;
use self::reads::{LocalReads, TRACE_IDS, TieredReads};
use self::writes::{PUSHES_PER_SECOND, RECORDS_PER_PUSH, WritePhase, write_to_all_shards};
use super::clock::BenchClock;
use super::{BenchReport, CommonBenchArgs, ScratchDir};

#[derive(ClapArgs, Debug)]
#[command(
    after_help = r#"The benchmark needs AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, and uses only the server that --endpoint names. It writes under a
new prefix, millpond-bench-TIME, and deletes its objects at the end. With --encrypt, one small key object remains. A wrong answer
makes the command fail.

Examples:
  millpond bench tier --endpoint http://127.0.0.1:8333 --bucket logs
  millpond bench tier --endpoint http://127.0.0.1:8333 --bucket logs --encrypt --bandwidth 125MB"#
)]
pub(super) struct Args {
    /// The S3 server, as http://HOST:PORT
    #[arg(long, value_name = "URL", value_parser = endpoint_argument)]
    endpoint: String,
    /// An existing bucket on that server
    #[arg(long, value_name = "NAME")]
    bucket: String,
    /// Time added to each request to the server
    #[arg(long, value_name = "DURATION", default_value = "20ms", value_parser = timestamp::parse_duration)]
    delay: Duration,
    /// Limit downloads from the server to this many bytes per second
    #[arg(long, value_name = "BYTES", value_parser = bytes_argument)]
    bandwidth: Option<u64>,
    /// Encrypt the tier
    #[arg(long)]
    encrypt: bool,
    /// Records in the month
    #[arg(long, default_value_t = 2_000_000, value_parser = clap::value_parser!(u32).range(10_000..))]
    rows: u32,
    /// Number of shards. With more, the same records make smaller segments
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=16))]
    shards: u32,
    /// Duration of the writes to idle nodes
    #[arg(long, default_value_t = 15, value_parser = clap::value_parser!(u64).range(1..=3_600))]
    seconds: u64,
    /// Timeout for the whole benchmark
    #[arg(long, default_value_t = 20, value_parser = clap::value_parser!(u64).range(1..=1_440))]
    minutes: u64,
    #[command(flatten)]
    pub(super) common: CommonBenchArgs,
}

pub(super) async fn run(args: &Args) -> Result<BenchReport> {
    ensure!(args.common.input.is_none(), "this benchmark generates its own records: remove --input");
    ensure!(args.bandwidth != Some(0), "--bandwidth must be above 0");
    let (scratch, clock) = (ScratchDir::make(&args.common)?, BenchClock::new(args.minutes));
    let key_file = args.encrypt.then(|| std::path::absolute(scratch.0.join("master.key"))).transpose()?;
    key_file.as_deref().map(KeyFile::generate).transpose()?;
    let link = Link { delay: args.delay, bytes_per_second: args.bandwidth };
    let bucket = BenchBucket::open(&args.endpoint, &args.bucket, link, key_file).await?;
    let measured = timeout_at(clock.until, measure(args, &scratch, &bucket, clock)).await;
    if let Err(error) = bucket.clear().await {
        eprintln!("delete {} yourself, because the benchmark could not: {error:#}", bucket.url);
    }
    measured.context("the benchmark timed out: raise --minutes, or lower --rows")?
}

async fn measure(args: &Args, scratch: &ScratchDir, bucket: &BenchBucket, clock: BenchClock) -> Result<BenchReport> {
    let mut cluster = TierCluster::start(scratch, args.shards, bucket).await?;
    clock.phase(&format!("loading {} records", args.rows))?;
    let mut month = Month::load(&cluster, args.rows as usize, TRACE_IDS).await?;
    clock.phase("sealing")?;
    seal(&mut cluster).await?;
    clock.phase("reading local data")?;
    let local = LocalReads::measure(&mut cluster, &month).await?;
    clock.phase("writing while tiering")?;
    let tiering = WritePhase::tiering(&mut cluster, bucket).await?;
    let tiering_memory = cluster.peak_memory()?;
    clock.phase("writing to idle nodes")?;
    let idle = WritePhase::idle(&cluster, Duration::from_secs(args.seconds)).await?;

    let (segments, indexes): (Vec<_>, Vec<_>) =
        bucket.objects().await?.into_iter().partition(|object| object.name.ends_with(".blocks"));
    let [segment_bytes, index_bytes] =
        [&segments, &indexes].map(|objects| objects.iter().map(|object| object.stored_bytes).sum::<u64>());
    let data = format!(
        "{} wide records over {DAYS} days, tiered as {} of {} in all and {} of indexes; {PUSHES_PER_SECOND} writes of \
         {RECORDS_PER_PUSH} records per second",
        args.rows,
        pluralize(segments.len() as u64, "segments"),
        human_bytes(segment_bytes),
        human_bytes(index_bytes),
    );
    let mut report = BenchReport::new(title(args), data);
    let mut reads = TieredReads { cluster: &mut cluster, month: &month, bucket, local };
    clock.phase("searching the tier")?;
    reads.measure_searches(&mut report).await?;
    clock.phase("scanning the tier")?;
    reads.measure_scans(&mut report, &segments).await?;
    clock.phase("writing while erasing")?;
    let erasing = WritePhase::erasing(&cluster, &mut month).await?;
    idle.report_as_baseline(&mut report);
    tiering.report(&mut report, "tiering", &idle);
    erasing.report(&mut report, "erasing", &idle);
    report.figure("peak memory of any node while tiering", tiering_memory as f64 / 1e6, "MB");
    report.figure("peak memory of any node while scanning and erasing", cluster.peak_memory()? as f64 / 1e6, "MB");
    clock.phase("deleting the objects")?;
    Ok(report)
}

/// Seals the month, and then a current segment in each shard. Without one, a shard's last segments would wait for more old records.
async fn seal(cluster: &mut TierCluster) -> Result<()> {
    cluster.seal_soon(true)?;
    cluster.restart().await?;
    cluster.wait_until_sealed().await?;
    write_to_all_shards(cluster).await?;
    cluster.wait_until_sealed().await?;
    cluster.seal_soon(false)
}

fn title(args: &Args) -> String {
    let bandwidth = args.bandwidth.map(|bytes| format!(", {} MB/s", bytes as f64 / 1e6)).unwrap_or_default();
    let (shards, encrypted) = (pluralize(args.shards.into(), "shards"), if args.encrypt { ", encrypted" } else { "" });
    format!("Tier: 3 nodes, {shards}, {} ms per request{bandwidth}{encrypted}", args.delay.as_millis())
}
