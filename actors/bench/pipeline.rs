//! `bench pipeline`: sends the same JSON lines to fresh nodes with and without an ingest pipeline, and compares their CPU time.

use std::io::BufRead as _;
use std::num::NonZeroUsize;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use clap::Args as ClapArgs;
use hyper::Method;
use millpond_agent::input::{self, InputLogLine, LineGenerator};
use millpond_api::pipelines::PIPELINE_PATH;
use millpond_api::url::url_query;
use millpond_client::http::Client;
use millpond_core::id::ShardId;
use millpond_core::units::bytes_argument;
use millpond_testbed::observe;
use serde_json::Value;
use tokio::time::{Instant, sleep};

use super::ingest::{EncodedPush, bar, load, prepare};
use super::settle::{NodeDataSize, wait_until_idle};
use super::{ATTEMPT_TIMEOUT, BenchReport, CommonBenchArgs, GENERATED_LINES, READY_TIMEOUT, ScratchDir, start_with};

/// Target for the ingest CPU time with a pipeline, as a multiple of that without one.
const COST_RATIO_MAX: f64 = 1.4;
const SHARDS: u32 = 16;
const WRITERS: usize = 8;
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The domain of the generated e-mail addresses.
const DOMAIN: &str = "@example.com";

#[derive(ClapArgs, Debug)]
pub(super) struct Args {
    /// Bytes of lines to send in each run
    #[arg(long, default_value = "500MB", value_parser = bytes_argument)]
    bytes: u64,
    /// The keys that the first pipeline extracts
    #[arg(long, value_name = "NAMES", default_value = "status,route,duration_ms")]
    fields: String,
    /// How often to repeat each run. The median counts
    #[arg(long, default_value = "1")]
    rounds: NonZeroUsize,
    #[command(flatten)]
    pub(super) common: CommonBenchArgs,
}

/// What one run cost the node.
#[derive(Clone, Copy)]
struct RunCost {
    /// CPU microseconds per record, until the last acknowledgement.
    acknowledged: f64,
    /// CPU microseconds per record, including sealing and compaction.
    total: f64,
    segment_megabytes: f64,
}

impl RunCost {
    fn median(mut runs: Vec<Self>) -> Self {
        runs.sort_by(|left, right| left.total.total_cmp(&right.total));
        let (lower, upper) = (runs[(runs.len() - 1) / 2], runs[runs.len() / 2]);
        Self {
            acknowledged: lower.acknowledged.midpoint(upper.acknowledged),
            total: lower.total.midpoint(upper.total),
            segment_megabytes: lower.segment_megabytes.midpoint(upper.segment_megabytes),
        }
    }
}

pub(super) async fn run(args: &Args) -> Result<BenchReport> {
    let (lines, what) = lines(args)?;
    let pushes = prepare(&lines, args.bytes);
    let line_bytes: usize = pushes.iter().map(|push| push.line_bytes).sum();
    let ends = lines.iter().cycle().scan(0, |end, line| Some(std::mem::replace(end, *end + line.text.len())));
    let records = ends.take_while(|start| *start < line_bytes).count() as u64;
    let mut report = BenchReport::new(
        "Ingest pipeline: 1 node, one JSON stage, and redaction of card numbers and e-mail addresses",
        format!("{what}, repeated to {records} records of {line_bytes} bytes"),
    );
    let stages = [format!("| json {}", args.fields), "| json".to_owned()];
    // The speed of a shared host drifts by more than a pipeline costs, so the runs alternate.
    let first = measure(args, None, &pushes, records).await?;
    let mut costs = [Vec::new(), Vec::new(), vec![first]];
    for _ in 0..args.rounds.get() {
        for (stage, costs) in [Some(&stages[0]), Some(&stages[1]), None].into_iter().zip(&mut costs) {
            costs.push(measure(args, stage.map(String::as_str), &pushes, records).await?);
        }
    }
    let last = costs[2][args.rounds.get()];
    let [costs @ .., baseline] = costs.map(RunCost::median);
    let RunCost { total, acknowledged, segment_megabytes } = baseline;
    for (stage, cost) in stages.iter().zip(costs) {
        let name = |what: &str| format!("`{stage}`: {what}");
        report
            .figure_over(&name("ingest CPU time, including sealing and compaction"), cost.total, "µs/record", total)
            .at_most(COST_RATIO_MAX * total);
        let until = name("ingest CPU time until the last acknowledgement");
        report.figure_over(&until, cost.acknowledged, "µs/record", acknowledged);
        report.figure_over(&name("size of the segments"), cost.segment_megabytes, "MB", segment_megabytes);
    }
    report.figure("baseline: ingest CPU time without a pipeline, before the other runs", first.total, "µs/record");
    report.figure("baseline: ingest CPU time without a pipeline, after the other runs", last.total, "µs/record");
    let both = first.acknowledged.midpoint(last.acknowledged);
    report.figure("baseline: ingest CPU time until the last acknowledgement, mean of both", both, "µs/record");
    report.figure("baseline: ingest CPU time without a pipeline, median of all runs", total, "µs/record");
    report.figure("baseline: size of the segments", segment_megabytes, "MB");
    Ok(report)
}

/// Returns the lines and a description of them. They are sent unparsed, as a Loki client would.
fn lines(args: &Args) -> Result<(Vec<InputLogLine>, String)> {
    let line = |service: u64, text: String| InputLogLine {
        labels: vec![("service_name".to_owned(), format!("service-{service}"))],
        text,
        ..InputLogLine::default()
    };
    let Some(path) = &args.common.input else {
        let mut rng = LineGenerator::new(1);
        let lines = (0..GENERATED_LINES).map(|_| line(rng.next_u64() % 20, generate_line(&mut rng))).collect();
        let what = "generated JSON lines with 11 keys, 10 % with an e-mail address and 1 % with a card number";
        return Ok((lines, format!("{GENERATED_LINES} {what}")));
    };
    let texts = input::open(path).and_then(|file| file.lines().take(GENERATED_LINES).collect());
    let texts: Vec<String> = texts.with_context(|| format!("reading {}", path.display()))?;
    let lines: Vec<_> = texts.into_iter().filter(|text| !text.is_empty()).map(|text| line(0, text)).collect();
    ensure!(!lines.is_empty(), "{} has no lines", path.display());
    let what = format!("{} lines from {}", lines.len(), path.file_name().unwrap_or_default().display());
    Ok((lines, what))
}

fn generate_line(rng: &mut LineGenerator) -> String {
    let trace = format!("{:016x}{:016x}", rng.next_u64(), rng.next_u64());
    let mut below = |bound: u64| rng.next_u64() % bound;
    let message = match below(100) {
        0 => "payment declined for card 4111 1111 1111 1111".to_owned(),
        1..=10 => format!("receipt sent to customer{}{DOMAIN}", below(100_000)),
        _ => "request completed".to_owned(),
    };
    let (level, status) = if below(50) == 0 { ("error", 500) } else { ("info", 200) };
    let method = if below(4) == 0 { "POST" } else { "GET" };
    let (second, millisecond, route, duration) = (below(60), below(1_000), below(40), below(900));
    let (bytes, user, subnet, host) = (below(20_000), below(100_000), below(8), below(250));
    format!(
        "{{\"time\":\"2026-01-15T10:30:{second:02}.{millisecond:03}Z\",\"level\":\"{level}\",\"msg\":\"{message}\",\
         \"method\":\"{method}\",\"route\":\"/api/v1/resource-{route}\",\"status\":{status},\"duration_ms\":{duration},\
         \"bytes\":{bytes},\"user_id\":\"u{user}\",\"client\":\"10.0.{subnet}.{host}\",\"trace_id\":\"{trace}\"}}"
    )
}

/// Sends the pushes to a fresh node. With `stage`, the node has a pipeline of that LogQL stage and the redactions.
async fn measure(args: &Args, stage: Option<&str>, pushes: &[EncodedPush], records: u64) -> Result<RunCost> {
    let (scratch, client) = (ScratchDir::make(&args.common)?, Client::new(ATTEMPT_TIMEOUT));
    let cluster = start_with(&scratch, 1, SHARDS, "limits.head_age_max = \"5s\"\n", &client).await?;
    let url = &cluster.nodes[0].url;
    if let Some(stage) = stage {
        let query = toml::Value::from(stage);
        let source = format!(
            "[[stages]]\nkind = 'logql'\nquery = {query}\n[[stages]]\nkind = 'redact'\nbuiltin = ['card', 'email']\n"
        );
        let response = client.request(Method::PUT, &format!("{url}{PIPELINE_PATH}"), &[], source.into()).await?;
        ensure!(response.status.is_success(), "storing the pipeline: {}: {}", response.status, response.text());
    }
    let (before, bar) = (cluster.cpu()?, bar(pushes.iter().map(|push| push.line_bytes as u64).sum()));
    load(&cluster, &client, bar, pushes.iter().cloned(), WRITERS).await?;
    let (acknowledged, began) = (cluster.cpu()?.saturating_sub(before), Instant::now());
    while NodeDataSize::fetch(&client, url).await?.head_bytes > 0 {
        ensure!(began.elapsed() < READY_TIMEOUT, "timed out waiting for the node to seal its heads");
        sleep(POLL_INTERVAL).await;
    }
    ensure!(wait_until_idle(&cluster).await?, "timed out waiting for the node to become idle");
    let total = cluster.cpu()?.saturating_sub(before);

    let replicas = observe::replicas(&client, url).await?;
    let shards = || replicas.iter().filter(|replica| replica.shard != ShardId::METADATA);
    let stored: u64 = shards().map(|replica| replica.next_offset.0).sum();
    ensure!(stored == records, "{stored} of {records} records were stored");
    if args.common.input.is_none() {
        check_contents(&client, url, stage.is_some()).await?;
    }
    let per_record = |cpu: Duration| cpu.as_secs_f64() * 1e6 / records as f64;
    let segment_megabytes = shards().map(|replica| replica.segment_bytes).sum::<u64>() as f64 / 1e6;
    Ok(RunCost { acknowledged: per_record(acknowledged), total: per_record(total), segment_megabytes })
}

/// Checks that the generated e-mail addresses are stored if and only if there is no pipeline.
async fn check_contents(client: &Client, url: &str, has_pipeline: bool) -> Result<()> {
    let query = format!("{{service_name=\"service-0\"}} |= \"{DOMAIN}\"");
    let parameters = url_query(&[("query", &query), ("limit", "1")]);
    let page: Value = observe::get_json(client, &format!("{url}/api/v1/search{parameters}")).await?;
    let has_address = page["records"].as_array().is_some_and(|records| !records.is_empty());
    ensure!(has_address != has_pipeline, "unexpected result of {query}: {page}");
    Ok(())
}
