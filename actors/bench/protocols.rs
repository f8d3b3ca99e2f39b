//! `bench ingest --protocol`: sends the same records through each protocol into a fresh cluster, and compares the CPU time with Loki's
//! protobuf push.

use std::time::Duration;

use anyhow::{Result, ensure};
use bytes::Bytes;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use millpond_actors::runtime::host::system::now;
use millpond_agent::input::InputLogLine;
use millpond_client::http::Client;
use millpond_core::config::ListenerProtocol;
use millpond_testbed::encoders::{IngestWireFormat, SampleRecord};
use millpond_testbed::local::{LocalCluster, LocalClusterSpec};
use millpond_testbed::observe;
use millpond_testbed::ports::IngestAddresses;

use super::ingest::{Args, PUSH_BYTES, bar};
use super::settle::{NodeDataSize, wait_until_idle};
use super::{ATTEMPT_TIMEOUT, BenchReport, READY_TIMEOUT, ScratchDir, lines};

/// Target for a protocol's CPU time, as a multiple of Loki's push.
pub(super) const COST_RATIO_MAX: f64 = 1.3;
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Repeats the lines up to `bytes` and groups them into requests. Each record has a timestamp, a service and a text.
fn requests(lines: &[InputLogLine], bytes: u64) -> Vec<Vec<SampleRecord<'_>>> {
    let (mut rows, mut time) = (lines.iter().cycle(), now() / 1_000 * 1_000);
    let request = |_| {
        let (mut samples, mut filled) = (Vec::new(), 0);
        while filled < PUSH_BYTES
            && let Some(line) = rows.next()
        {
            let is_word = |value: &str| !value.contains([' ', '"', '\\']);
            let service = line.labels.iter().find(|(name, value)| name.starts_with("service") && is_word(value));
            samples.push(SampleRecord {
                time,
                service: service.map_or("bench", |(_, value)| value),
                text: &line.text,
                fields: Vec::new(),
            });
            (time, filled) = (time + 1_000, filled + line.text.len().max(1));
        }
        samples.sort_by_key(|sample| sample.service);
        samples
    };
    (0..bytes.div_ceil(PUSH_BYTES as u64)).map(request).collect()
}

/// Returns the CPU time that all nodes take to ingest and seal the records.
async fn cost(args: &Args, dialect: IngestWireFormat, requests: &[Vec<SampleRecord<'_>>]) -> Result<Duration> {
    let bodies: Vec<Bytes> = requests.iter().map(|samples| dialect.encode(samples)).collect();
    let (scratch, client) = (ScratchDir::make(&args.common)?, Client::new(ATTEMPT_TIMEOUT));
    let mut cluster = LocalCluster::prepare(&LocalClusterSpec { nodes: args.nodes, ..scratch.cluster_spec()? })?;
    let ports = IngestAddresses::of(&cluster);
    let listeners = ports.listener(ListenerProtocol::Syslog) + &ports.listener(ListenerProtocol::Forward);
    cluster.set_settings(&format!("limits.head_age_max = \"5s\"\n{listeners}"))?;
    cluster.start_all(&client, READY_TIMEOUT).await?;
    let (before, nodes, bar) = (cluster.cpu()?, cluster.nodes.len(), bar(args.bytes));
    let sent = stream::iter(bodies).enumerate().map(|(at, body)| ports.send(&client, dialect, at % nodes + 1, body));
    let () = sent.buffer_unordered(args.writers.max(1)).map_ok(|()| bar.inc(PUSH_BYTES as u64)).try_collect().await?;
    bar.finish_and_clear();
    let (stored, sent) = (wait_until_sealed(&cluster, &client).await?, requests.iter().map(Vec::len).sum::<usize>());
    ensure!(stored == sent as u64, "{dialect:?}: only {stored} of {sent} records were stored");
    Ok(cluster.cpu()?.saturating_sub(before))
}

/// Waits until the nodes have sealed all records and are idle. Returns the number of records.
pub(super) async fn wait_until_sealed(cluster: &LocalCluster, client: &Client) -> Result<u64> {
    let (mut ends, began) = (std::collections::BTreeMap::new(), tokio::time::Instant::now());
    for url in cluster.urls() {
        while NodeDataSize::fetch(client, &url).await?.head_bytes > 0 {
            ensure!(began.elapsed() < READY_TIMEOUT, "timed out waiting for {url} to seal its heads");
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        let reports = observe::replicas(client, &url).await?;
        ends.extend(reports.iter().map(|report| (report.shard, report.next_offset.0)).filter(|(_, end)| *end > 0));
    }
    ensure!(wait_until_idle(cluster).await?, "timed out waiting for the nodes to become idle");
    Ok(ends.values().sum())
}

pub(super) async fn run(args: &Args, chosen: &[IngestWireFormat]) -> Result<BenchReport> {
    let (lines, what) = lines(&args.common)?;
    let requests = requests(&lines, args.bytes);
    let (records, gb) = (requests.iter().map(Vec::len).sum::<usize>(), (requests.len() * PUSH_BYTES) as f64 / 1e9);
    let title = format!(
        "Ingest by protocol: {}, {} writers",
        millpond_core::text::pluralize(args.nodes, "nodes"),
        args.writers
    );
    let mut report =
        BenchReport::new(title, format!("{what}, repeated to {records} records in {} requests", requests.len()));
    let chosen = if chosen.is_empty() { &IngestWireFormat::all()[1..] } else { chosen };
    let mut costs = Vec::new();
    for dialect in [&[IngestWireFormat::Loki], chosen, &[IngestWireFormat::Loki]].concat() {
        costs.push(cost(args, dialect, &requests).await?.as_secs_f64() / gb);
    }
    let (first, last) = (costs[0], costs[costs.len() - 1]);
    let baseline = first.midpoint(last);
    for (dialect, cost) in chosen.iter().zip(&costs[1..]) {
        report
            .figure_over(&format!("ingest CPU time with the {dialect:?} protocol"), *cost, "s/GB", baseline)
            .at_most(COST_RATIO_MAX * baseline);
    }
    report.figure("baseline: ingest CPU time with Loki protobuf, before the other protocols", first, "s/GB");
    report.figure("baseline: ingest CPU time with Loki protobuf, after the other protocols", last, "s/GB");
    Ok(report)
}
