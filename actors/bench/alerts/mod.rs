//! Measures the CPU usage of rules over a day of logs that keeps growing, and the time from a record to its notification.

mod rules;
mod webhook;

use std::time::Duration;

use anyhow::{Result, bail, ensure};
use bytes::Bytes;
use clap::Args as ClapArgs;
use hyper::Method;
use millpond_actors::runtime::host::system::now;
use millpond_api::rules::{RULER_PATH, RULES_PATH, RuleHealth, RulesReport, Success};
use millpond_client::http::{self, Client, PushStreamEncoder, RetryingPushClient};
use millpond_core::limits::{RULE_INTERVAL, RULES_PER_TENANT_MAX};
use millpond_core::rules::spec::GroupSpec;
use millpond_core::text::pluralize;
use millpond_testbed::local::{LocalCluster, LocalClusterSpec};
use millpond_testbed::observe::{self, Metrics};
use tokio::time::{Instant, interval, sleep};

use self::rules::{PROBE_FIELD, PROBE_INTERVAL, PROBE_STREAM};
use self::webhook::Webhook;
use super::clock::BenchClock;
use super::data_set::{DataSetRow, QueryBenchDataSet, SPAN};
use super::lines_set::{TEMPLATES_MAX, pushes};
use super::settle::{wait_until_idle, wait_until_settled};
use super::{ATTEMPT_TIMEOUT, BenchReport, CommonBenchArgs, READY_TIMEOUT, ScratchDir, ingest, lines, quantile};

/// The target for the CPU usage of metric rules: their number, and the cores that they may use.
const CORES_MAX: (u32, f64) = (1_000, 0.1);
/// The shortest measurement to which that target applies. It must also be whole minutes, so that every rule counts equally.
const TARGET_SECONDS_MIN: u64 = 120;
/// The share of the due evaluations that must be done, so that a node cannot meet the target by falling behind.
const DONE_SHARE_MIN: f64 = 0.97;
/// The target for the time from a record's acknowledgement to its notification.
const LATENCY_MAX_MS: f64 = 2_000.0;
const QUANTILES: [(&str, f64); 3] = [("p50", 0.5), ("p99", 0.99), ("max", 1.0)];
const MATCH_RULES: usize = 100;
/// How long new match rules run before they are measured.
const MATCH_WARM_UP: Duration = Duration::from_secs(5);
/// The time between two pushes of new records.
const PUSH_INTERVAL: Duration = Duration::from_secs(1);
const WRITERS: usize = 8;
/// About the size of a notification with one alert.
const PLAIN_REQUEST_BYTES: usize = 1_500;

#[derive(ClapArgs, Debug)]
#[command(
    after_help = r#"One node loads the `lines` set of `bench query`, and then keeps receiving records at that day's rate. Its rules notify a webhook
on 127.0.0.1.

The benchmark measures, in order:
  the node's CPU usage without rules
  its CPU usage with 100 match rules, and the time from a record's acknowledgement to its notification
  its CPU usage with the metric rules, which are evaluated every minute, and that time again

It takes about 20 minutes. For a quick run, use --rows 200000 --rules 100 --seconds 10 --matches 5."#
)]
pub(super) struct Args {
    /// Number of metric rules
    #[arg(long, default_value_t = CORES_MAX.0, value_parser = clap::value_parser!(u32).range(1..=RULES_PER_TENANT_MAX as i64))]
    rules: u32,
    /// Number of records in the day
    #[arg(long, default_value_t = 7_000_000, value_parser = clap::value_parser!(u32).range(10_000..=100_000_000))]
    rows: u32,
    /// Duration of each measurement of CPU usage; whole minutes count every rule equally
    #[arg(long, default_value_t = TARGET_SECONDS_MIN, value_parser = clap::value_parser!(u64).range(1..=3_600))]
    seconds: u64,
    /// Number of notifications in each measurement of latency
    #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..=1_000))]
    matches: u32,
    /// Time limit for the whole benchmark
    #[arg(long, default_value_t = 60, value_parser = clap::value_parser!(u64).range(1..=1_440))]
    minutes: u64,
    #[command(flatten)]
    pub(super) common: CommonBenchArgs,
}

pub(super) async fn run(args: &Args) -> Result<BenchReport> {
    let (clock, scratch) = (BenchClock::new(args.minutes), ScratchDir::make(&args.common)?);
    let (mut input, what) = lines(&args.common)?;
    input.truncate(TEMPLATES_MAX);
    clock.phase("calibrating the compression ratio of the data set")?;
    let set = QueryBenchDataSet::new(&input, args.rows as usize, now())?;
    let rate = f64::from(args.rows) * 1e9 / SPAN as f64;
    let data = format!("{} records in the last day, derived from {what}; then {rate:.1} records/s", args.rows);
    let mut report =
        BenchReport::new(format!("Alerts: 1 node, {}", pluralize(args.rules.into(), "metric rules")), data);

    let (webhook, client) = (Webhook::start().await?, Client::new(ATTEMPT_TIMEOUT));
    let cluster_settings = format!(
        "[[alerts.receivers]]\nname = \"bench\"\nkind = \"webhook\"\nurl = \"{}\"\ndefault = true\n",
        webhook.url
    );
    let spec = LocalClusterSpec { nodes: 1, cluster_settings, ..scratch.cluster_spec()? };
    let cluster = LocalCluster::start(&spec, &client, READY_TIMEOUT).await?;
    clock.phase("loading")?;
    ingest::load(&cluster, &client, indicatif::ProgressBar::hidden(), pushes(&set, set.iter()), WRITERS).await?;
    clock.phase("waiting for the node to seal its heads and become idle")?;
    if !wait_until_settled(&cluster, &client).await? {
        report.note("The node was still busy after loading, so the baseline may be too high.".to_owned());
    }

    let bench = AlertsBench { args, clock, cluster, client, webhook };
    let services: Vec<_> = set.service_names().collect();
    tokio::select! {
        error = bench.keep_sending(&set) => error?,
        measured = bench.measure(&mut report, &services) => measured?,
    }
    clock.phase("done")?;
    Ok(report)
}

/// What the node did during one measurement.
struct Usage {
    cores: f64,
    before: Metrics,
    after: Metrics,
}

impl Usage {
    fn increase(&self, start: &str) -> f64 {
        self.after.sum(start) - self.before.sum(start)
    }
}

struct AlertsBench<'a> {
    args: &'a Args,
    clock: BenchClock,
    cluster: LocalCluster,
    client: Client,
    webhook: Webhook,
}

impl AlertsBench<'_> {
    fn url(&self, path: &str) -> String {
        format!("{}{path}", self.cluster.nodes[0].url)
    }

    fn pusher(&self) -> RetryingPushClient {
        RetryingPushClient::new(self.client.clone(), self.cluster.urls(), 0, READY_TIMEOUT)
    }

    /// Repeats the day in real time, starting with the records that became due during loading. Returns only with an error.
    async fn keep_sending(&self, set: &QueryBenchDataSet) -> Result<()> {
        let mut rows = set.iter().map(|row| DataSetRow { timestamp: row.timestamp + SPAN, ..row }).peekable();
        let (mut pusher, mut ticks) = (self.pusher(), interval(PUSH_INTERVAL));
        while rows.peek().is_some() {
            ticks.tick().await;
            let until = now();
            for push in pushes(set, std::iter::from_fn(|| rows.next_if(|row| row.timestamp <= until))) {
                pusher.push(&push.body).await?;
            }
        }
        bail!("the benchmark has run for a day")
    }

    async fn measure(&self, report: &mut BenchReport, services: &[&str]) -> Result<()> {
        wait_until_idle(&self.cluster).await?;
        let baseline = self.usage("without rules").await?.cores;
        report.figure("baseline: CPU usage without rules", baseline * 100.0, "% of a core");
        self.measure_plain_requests(report).await?;
        self.measure_match_rules(report, services, baseline).await?;
        self.measure_metric_rules(report, services, baseline).await?;
        report.figure("peak memory of the node", self.cluster.nodes[0].resident_bytes()?.1 as f64 / 1e6, "MB");
        Ok(())
    }

    async fn measure_match_rules(&self, report: &mut BenchReport, services: &[&str], baseline: f64) -> Result<()> {
        let rules = format!("{MATCH_RULES} match rules");
        self.store("match", &rules::match_groups(services, MATCH_RULES)).await?;
        sleep(MATCH_WARM_UP).await;
        let usage = self.usage(&format!("with {rules}")).await?;
        report.figure(
            &format!("CPU usage of {rules}, above the baseline"),
            (usage.cores - baseline) * 100.0,
            "% of a core",
        );
        report.figure("records that they matched", usage.increase("rule_matched_records_total"), "");
        self.check_health(report).await?;
        self.measure_latency(report, &rules).await?;
        self.change(Method::DELETE, "match", Bytes::new()).await
    }

    async fn measure_metric_rules(&self, report: &mut BenchReport, services: &[&str], baseline: f64) -> Result<()> {
        let Args { rules: count, seconds, .. } = *self.args;
        let rules = pluralize(count.into(), "metric rules");
        self.clock.phase(&format!("storing {rules}, and waiting for their first evaluation"))?;
        self.store("metric", &rules::metric_groups(services, count as usize)).await?;
        sleep(RULE_INTERVAL).await;
        let usage = self.usage(&format!("with {rules}")).await?;
        let (cores, is_whole) = (usage.cores - baseline, seconds >= TARGET_SECONDS_MIN && seconds.is_multiple_of(60));
        let figure = report.figure(&format!("CPU usage of {rules}, above the baseline"), cores * 100.0, "% of a core");
        if is_whole && count == CORES_MAX.0 {
            figure.at_most(CORES_MAX.1 * 100.0);
        }
        let evaluations = |outcome| usage.increase(&format!("rule_evaluations_total{{outcome=\"{outcome}\""));
        let (done, due) = (evaluations("done"), f64::from(count) * seconds as f64 / RULE_INTERVAL.as_secs_f64());
        let figure = report.figure(&format!("evaluations done in {seconds} s"), done, "");
        if is_whole {
            figure.at_least(due * DONE_SHARE_MIN);
        }
        report.figure("evaluations failed", evaluations("failed"), "");
        report.figure("evaluations skipped", evaluations("skipped"), "");
        if done > 0.0 {
            report.figure("CPU time per evaluation", cores * seconds as f64 * 1e3 / done, "ms");
        }
        report.figure(
            "age of the oldest due evaluation at the end",
            usage.after.sum("rule_evaluation_lag_seconds"),
            "s",
        );
        report.figure("alerts firing at the end", usage.after.sum("alerts_firing"), "");
        report.figure("notifications during the measurement", usage.increase("notifications_total"), "");
        self.check_health(report).await?;
        if (count as usize) < RULES_PER_TENANT_MAX {
            return self.measure_latency(report, &rules).await;
        }
        report.note(format!("Latency was not measured beside {rules}, because a tenant cannot have one more."));
        Ok(())
    }

    async fn scrape(&self) -> Result<Metrics> {
        Ok(Metrics::fetch(&self.client, &self.cluster.nodes[0].url).await?)
    }

    async fn usage(&self, what: &str) -> Result<Usage> {
        self.clock.phase(&format!("measuring the CPU usage {what}"))?;
        let (before, cpu, began) = (self.scrape().await?, self.cluster.cpu()?, Instant::now());
        sleep(Duration::from_secs(self.args.seconds)).await;
        let cores = self.cluster.cpu()?.saturating_sub(cpu).as_secs_f64() / began.elapsed().as_secs_f64();
        Ok(Usage { cores, before, after: self.scrape().await? })
    }

    async fn change(&self, method: Method, namespace: &str, body: Bytes) -> Result<()> {
        let url = self.url(&format!("{RULER_PATH}/{namespace}"));
        let response = self.client.request(method, &url, &[], body).await?;
        ensure!(response.status.is_success(), "{url}: {}: {}", response.status, response.text());
        Ok(())
    }

    async fn store(&self, namespace: &str, groups: &[GroupSpec]) -> Result<()> {
        for group in groups {
            self.change(Method::POST, namespace, group.to_yaml().into()).await?;
        }
        Ok(())
    }

    /// Fails the benchmark if a rule fails, because its cost would be missing.
    async fn check_health(&self, report: &mut BenchReport) -> Result<()> {
        let listed: Success<RulesReport> =
            observe::get_json(&self.client, &self.url(&format!("{RULES_PATH}?exclude_alerts=true"))).await?;
        let failing: Vec<_> = listed
            .data
            .groups
            .iter()
            .flat_map(|group| &group.rules)
            .filter(|rule| rule.health == RuleHealth::Err)
            .collect();
        if let Some(first) = failing.first() {
            let rules = pluralize(failing.len() as u64, "rules");
            report.wrong(format!("{rules} failed, such as {}: {}", first.query, first.last_error));
        }
        Ok(())
    }

    async fn measure_plain_requests(&self, report: &mut BenchReport) -> Result<()> {
        let (mut latencies, body) = (Vec::new(), Bytes::from("x".repeat(PLAIN_REQUEST_BYTES)));
        for _ in 0..self.args.matches {
            let (receipt, began) = (self.webhook.receipt("x".to_owned()), Instant::now());
            self.client.request(Method::POST, &self.webhook.url, &[], body.clone()).await?;
            latencies.push(receipt.await? - began);
        }
        latencies.sort_unstable();
        for (name, of) in QUANTILES {
            report.milliseconds(&format!("baseline: plain request to the webhook, {name}"), quantile(&latencies, of));
        }
        Ok(())
    }

    async fn measure_latency(&self, report: &mut BenchReport, beside: &str) -> Result<()> {
        self.clock.phase(&format!("timing notifications beside {beside}"))?;
        self.store("probe", &[rules::probe_group()]).await?;
        let (mut pusher, mut latencies) = (self.pusher(), Vec::new());
        for at in 0..self.args.matches {
            // The pause outlasts the rule's rate limit. The golden ratio spreads the records evenly over the node's polling interval.
            sleep(PROBE_INTERVAL.mul_f64(1.1 + (f64::from(at) * 0.618_034).fract())).await;
            let (mut stream, timestamp) = (PushStreamEncoder::new(PROBE_STREAM), now());
            stream.push(timestamp, "panic: index out of range", [(PROBE_FIELD, timestamp.to_string().as_str())]);
            let receipt = self.webhook.receipt(format!(r#""{PROBE_FIELD}":"{timestamp}""#));
            pusher.push(&http::encode([&stream])).await?;
            let acknowledged = Instant::now();
            latencies.push(receipt.await?.saturating_duration_since(acknowledged));
        }
        latencies.sort_unstable();
        for (name, of) in QUANTILES {
            let name = format!("acknowledgement to notification beside {beside}, {name}");
            report.milliseconds(&name, quantile(&latencies, of)).at_most(LATENCY_MAX_MS);
        }
        self.change(Method::DELETE, "probe", Bytes::new()).await
    }
}
