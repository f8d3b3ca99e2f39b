//! Measures how fast one compacted segment is consumed by offset: as a topic with a quarter of its records, and as a feed of all its
//! streams. Each record has its own millisecond as timestamp, which tells the consumer what line it must have.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use hyper::Method;
use millpond_actors::runtime::host::system::now;
use millpond_api::kafka::{FEEDS_PATH, FeedRequest};
use millpond_client::http::{self, PushStreamEncoder};
use millpond_core::entry::segment_offsets;
use millpond_core::id::ShardId;
use millpond_core::limits;
use millpond_core::storage::segment::shard_dir;
use millpond_testbed::encoders::IngestWireFormat;
use millpond_testbed::kafka::batch;
use tokio::time::{Instant, sleep};

use super::{Args, BenchReport, KafkaCluster, NANOS_PER_MILLI, accepted, message, take_bytes};
use crate::READY_TIMEOUT;
use crate::protocols::wait_until_sealed;

/// Target in MB of lines per CPU second of the node.
const RATE_MIN: f64 = 100.0;
const TOPIC: &str = "orders";
const FEED: &str = "everything";
/// One in this many records is a message of the topic. The others are spread over `STREAMS`.
const TOPIC_EVERY: usize = 4;
const STREAMS: usize = 39;
/// The lines of one push and one batch together. Every page of the feed therefore has records of every stream.
const ROUND_BYTES: usize = 256 << 10;
/// Small heads, so that the large segment results from compaction.
const SETTINGS: &str = "limits.head_bytes_max = \"24 MiB\"\nlimits.head_age_max = \"2s\"";
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The least number of lines that a measurement reads, in bytes. CPU time is counted in steps of 10 ms.
const MEASURED_BYTES: usize = 200_000_000;

/// The stored lines. Line N has the timestamp `first_time` + N, in milliseconds.
struct Records<'a> {
    lines: Vec<&'a str>,
    first_time: i64,
    /// The number of records up to the end of each round, which is also its end offset.
    round_ends: Vec<usize>,
}

/// Returns the stream of a record. The topic has number `STREAMS`.
fn stream_of(number: usize) -> usize {
    if number.is_multiple_of(TOPIC_EVERY) { STREAMS } else { number % STREAMS }
}

impl<'a> Records<'a> {
    fn new(lines: &[&'a str]) -> Self {
        let (mut source, mut lines, mut round_ends) = (lines.iter().copied().cycle(), Vec::new(), Vec::new());
        for _ in 0..limits::COMPACTED_BYTES.1 as usize / ROUND_BYTES {
            lines.extend(take_bytes(&mut source, ROUND_BYTES));
            round_ends.push(lines.len());
        }
        // Records of different days are not compacted together.
        let (now, span, day) =
            (now() / NANOS_PER_MILLI, lines.len() as i64, limits::COMPACTION_WINDOW.as_millis() as i64);
        Self { lines, first_time: if now % day < span { now - 2 * span } else { now - span }, round_ends }
    }

    async fn store(&self, node: &KafkaCluster) -> Result<()> {
        let (mut producer, mut start) = (node.connect(1).await?, 0);
        for end in self.round_ends.iter().copied() {
            let labels = |host| format!(r#"{{env="prod", host="web-{host}", service_name="shop"}}"#);
            let mut streams: Vec<_> = (0..STREAMS).map(|host| PushStreamEncoder::new(labels(host))).collect();
            let mut messages = Vec::new();
            for number in std::mem::replace(&mut start, end)..end {
                let (time, line) = (self.first_time + number as i64, self.lines[number]);
                match streams.get_mut(stream_of(number)) {
                    Some(stream) => stream.push(time * NANOS_PER_MILLI, line, []),
                    None => messages.push(message(time, line)),
                }
            }
            node.ports.send(&node.client, IngestWireFormat::Loki, 1, http::encode(&streams)).await?;
            if !messages.is_empty() {
                accepted(producer.produce(TOPIC, 0, &batch(None, &messages)).await)?;
            }
        }
        Ok(())
    }
}

pub(super) async fn run(args: &Args, lines: &[&str], report: &mut BenchReport) -> Result<()> {
    let (records, node) = (Records::new(lines), KafkaCluster::start(args, 1, 1, SETTINGS).await?);
    records.store(&node).await?;
    wait_until_sealed(&node.cluster, &node.client).await?;
    let compacted = wait_for_compaction(&node, records.lines.len()).await?;
    let count = records.round_ends.iter().copied().rfind(|end| *end <= compacted).unwrap_or(0);
    let baseline = zstd_rate(&records.lines[..count])?;
    for (name, what) in [(TOPIC, "a topic among other streams"), (FEED, "a feed of 40 streams")] {
        if name == FEED {
            create_feed(&node).await?;
        }
        let (before, mut totals) = (node.cluster.cpu()?, (0, 0));
        while totals.0 < MEASURED_BYTES {
            let pass = consume(&node, name, &records, count).await.with_context(|| format!("consuming {what}"))?;
            totals = (totals.0 + pass.0.max(1), totals.1 + pass.1);
        }
        let seconds = node.cluster.cpu()?.saturating_sub(before).as_secs_f64();
        let (rate, unit) = (|bytes| bytes as f64 / 1e6 / seconds, "MB per CPU second");
        report.figure_over(&format!("consuming {what}, lines"), rate(totals.0), unit, baseline).at_least(RATE_MIN);
        if name == FEED {
            report.figure(&format!("consuming {what}, with keys and headers"), rate(totals.1), unit);
        }
    }
    report.figure("baseline: decompressing the same lines with zstd", baseline, "MB/s");
    let bytes: usize = records.lines[..count].iter().map(|line| line.len()).sum();
    report.figure("lines consumed from the compacted segment", bytes as f64 / 1e6, "MB");
    report.figure(
        "peak memory of the node that was consumed",
        node.cluster.nodes[0].resident_bytes()?.1 as f64 / 1e6,
        "MB",
    );
    Ok(())
}

/// Waits until the first segment has most of the records, and returns how many it has.
async fn wait_for_compaction(node: &KafkaCluster, records: usize) -> Result<usize> {
    let (dir, began) = (node.cluster.nodes[0].data.join(shard_dir(ShardId(0))), Instant::now());
    loop {
        let segments = dir.read_dir()?.filter_map(|entry| segment_offsets(entry.ok()?.file_name().to_str()?));
        let ends: Vec<_> = segments.filter(|(from, _)| from.0 == 0).map(|(_, to)| to.0 as usize + 1).collect();
        // The inputs are deleted once the node serves the result.
        if let [end] = ends[..]
            && end > records / 2
        {
            return Ok(end);
        }
        ensure!(began.elapsed() < READY_TIMEOUT, "timed out waiting for the node to compact its segments");
        sleep(POLL_INTERVAL).await;
    }
}

async fn create_feed(node: &KafkaCluster) -> Result<()> {
    let body = serde_json::to_vec(&FeedRequest { query: r#"{service_name=~".+"}"#.to_owned(), replace: false })?;
    let url = format!("{}{FEEDS_PATH}/{FEED}", node.cluster.nodes[0].url);
    let response = node.client.request(Method::PUT, &url, &[("content-type", "application/json")], body.into()).await?;
    ensure!(response.status.is_success(), "creating a feed: {}", response.text());
    Ok(())
}

/// Consumes the first `count` offsets, and checks that each record arrives once and in order. Returns the size of the lines, and that with
/// keys and headers.
async fn consume(node: &KafkaCluster, name: &str, records: &Records<'_>, count: usize) -> Result<(usize, usize)> {
    let (mut consumer, mut next, mut last_offset) = (node.connect(1).await?, 0, -1);
    let (mut last_of_stream, mut received, mut bytes) = ([None; STREAMS + 1], 0, (0, 0));
    let is_wanted = |number: usize| number < count && (name == FEED || stream_of(number) == STREAMS);
    while next < count as i64 {
        let page = accepted(consumer.fetch(name, 0, next, Duration::ZERO).await)?;
        ensure!(page.next > next, "a Fetch at offset {next} made no progress");
        for message in page.messages.iter().take_while(|message| message.offset < count as i64) {
            let (offset, number) = (message.offset, usize::try_from(message.timestamp - records.first_time)?);
            let is_right = is_wanted(number) && message.value.as_deref() == Some(records.lines[number].as_bytes());
            ensure!(is_right, "the message at offset {offset} is wrong");
            let is_in_order = last_of_stream[stream_of(number)].replace(number) < Some(number) && last_offset < offset;
            ensure!(is_in_order, "the message at offset {offset} is repeated or out of order");
            let parts = message.headers.iter().flat_map(|(name, value)| [Some(name), value.as_ref()]);
            let parts = parts.chain([message.key.as_ref(), message.value.as_ref()]).flatten();
            bytes = (bytes.0 + records.lines[number].len(), bytes.1 + parts.map(|part| part.len()).sum::<usize>());
            (last_offset, received) = (offset, received + 1);
        }
        next = page.next;
    }
    let expected = (0..count).filter(|number| is_wanted(*number)).count();
    ensure!(received == expected, "{received} of {expected} messages arrived");
    Ok(bytes)
}

/// Returns the MB per second at which one core decompresses the lines after `zstd -3`.
fn zstd_rate(lines: &[&str]) -> Result<f64> {
    let text = lines.join("\n");
    let (compressed, began) = (zstd::bulk::compress(text.as_bytes(), 3)?, Instant::now());
    zstd::stream::copy_decode(&*compressed, std::io::sink())?;
    Ok(text.len() as f64 / 1e6 / began.elapsed().as_secs_f64())
}
