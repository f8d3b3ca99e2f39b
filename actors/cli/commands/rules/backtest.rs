//! `millpond rules test`: shows what the rules of files would have done over stored records.

use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use clap::Args;
use hyper::StatusCode;
use indicatif::{ProgressBar, ProgressFinish, ProgressStyle};
use millpond_actors::runtime::timestamp;
use millpond_api::rules::{BACKTEST_PATH, BacktestAlert, BacktestReport, RuleBacktest, RuleType};
use millpond_core::rules::spec::{GroupSpec, RuleSpec};
use serde::Serialize;

use super::client::RulesClient;
use super::files::{LoadedGroup, RuleFilesArgs, is_match_rule};
use super::{name_argument, text};
use crate::cluster::{Policy, Refusal};
use crate::commands::read::range::RangeArgs;
use crate::commands::{TenantScopedNodesArgs, TextStyle, now, pluralize, url_query};

/// The timeout for one rule's backtest, which may be hundreds of queries.
const BACKTEST_TIMEOUT: Duration = Duration::from_secs(3_600);
const PROGRESS_INTERVAL: Duration = Duration::from_millis(200);

/// Show what the rules of files would have done over stored records, without storing or sending anything
#[derive(Args, Debug)]
#[command(after_help = r#"Examples:
  millpond rules test api.yml --since 7d
  millpond rules test rules/ --rule ManyErrors --from yesterday
  millpond rules test api.yml --since 7d --json | jq '.rules[] | {name, fired}'

A backtest sees late records that the rule would have missed. It counts the records of a match rule per interval, by their timestamps.

Exit codes: 0 success, whether or not anything would have fired, 1 an invalid file, or some rule's backtest failed, 2 usage error."#)]
pub(crate) struct TestArgs {
    #[command(flatten)]
    files: RuleFilesArgs,
    #[command(flatten)]
    range: RangeArgs,
    /// Test only the rules of this name
    #[arg(long, value_name = "NAME", value_parser = name_argument)]
    rule: Option<String>,
    /// Print the results as JSON
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    nodes: TenantScopedNodesArgs,
}

/// The output of `--json`.
#[derive(Debug, Serialize)]
struct TestReport<'a> {
    start: String,
    end: String,
    rules: Vec<TestedRule<'a>>,
}

#[derive(Debug, Serialize)]
struct TestedRule<'a> {
    namespace: Option<&'a str>,
    group: &'a str,
    #[serde(flatten)]
    result: RuleBacktest,
}

pub(super) async fn run(args: &TestArgs) -> Result<()> {
    let (start, end) = args.range.bounds().unwrap_or_else(|error| error.exit());
    let (start, end) = (start.max(0), end.min(now()));
    ensure!(start < end, "the range is empty or starts in the future");
    let groups = args.files.load()?;
    let rules = groups.iter().flat_map(|group| group.spec.rules.iter().map(move |rule| (group, rule)));
    let rules: Vec<_> = rules.filter(|(_, rule)| args.rule.as_ref().is_none_or(|name| *name == rule.name)).collect();
    if rules.is_empty() {
        let named = args.rule.as_ref().map(|name| format!(" named `{}`", text::escaped(name)));
        bail!("the files have no rule{}", named.unwrap_or_default());
    }
    let client = RulesClient::with_timeout(&args.nodes, BACKTEST_TIMEOUT)?;
    let mut report = TestReport { start: timestamp::format(start), end: timestamp::format(end), rules: Vec::new() };
    let style = ProgressStyle::with_template("tested {pos} of {len} rules in {elapsed}; now {wide_msg}")?;
    let progress = ProgressBar::new(rules.len() as u64).with_style(style).with_finish(ProgressFinish::AndClear);
    progress.enable_steady_tick(PROGRESS_INTERVAL);
    for (group, rule) in rules {
        let namespace = group.namespace.as_deref();
        let name = text::full_name(&namespace.into_iter().chain([&*group.spec.name, &*rule.name]).collect::<Vec<_>>());
        progress.set_message(name.clone());
        let result = backtest(&client, group, rule, &report).await.with_context(|| format!("cannot test {name}"))?;
        if !args.json {
            // A closed pipe must not hide a later rule's error from the exit code.
            let _ = progress.suspend(|| print(&name, &result, &report.end));
        }
        report.rules.push(TestedRule { namespace, group: &group.spec.name, result });
        progress.inc(1);
    }
    drop(progress);
    let printed = if args.json { text::print_json(&report) } else { print_totals(&report) };
    let failed = report.rules.iter().filter(|rule| rule.result.error.is_some()).count();
    ensure!(failed == 0, "the backtest of {} failed", pluralize(failed as u64, "rules"));
    printed
}

/// Tests one rule. The names of its group and namespace give it the schedule that it has once it is stored.
async fn backtest(
    client: &RulesClient,
    group: &LoadedGroup,
    rule: &RuleSpec,
    TestReport { start, end, .. }: &TestReport<'_>,
) -> Result<RuleBacktest> {
    let mut pairs = vec![("start", start.as_str()), ("end", end.as_str())];
    pairs.extend(group.namespace.as_deref().map(|name| ("namespace", name)));
    let alone = GroupSpec { rules: vec![rule.clone()], ..group.spec.clone() };
    match client.post::<BacktestReport>(Policy::Read, &format!("{BACKTEST_PATH}{}", url_query(&pairs)), &alone).await {
        Ok(mut report) => report.rules.pop().context("the response has no rule"),
        // For example, the range has too many of this group's intervals. Other rules may still be tested.
        Err(error) if Refusal::of(&error).is_some_and(|refusal| refusal.response.status == StatusCode::BAD_REQUEST) => {
            Ok(RuleBacktest {
                name: rule.name.clone(),
                kind: if rule.is_recording { RuleType::Recording } else { RuleType::Alerting },
                is_match_rule: is_match_rule(rule),
                evaluations: 0,
                samples: 0,
                fired: 0,
                alerts: Vec::new(),
                notifications: 0,
                error: Some(error.to_string()),
            })
        }
        Err(error) => Err(error),
    }
}

fn summary(result: &RuleBacktest) -> String {
    let (evaluations, alerts) = (pluralize(result.evaluations, "evaluations"), pluralize(result.fired, "alerts"));
    let notifications = pluralize(result.notifications, "notifications");
    match (result.kind, result.is_match_rule) {
        _ if result.evaluations == 0 && result.error.is_some() => "not tested".to_owned(),
        _ if result.evaluations == 0 => "not tested, because the range is shorter than the group's interval".to_owned(),
        (RuleType::Recording, _) => format!("{} in {evaluations}", pluralize(result.samples, "samples")),
        (RuleType::Alerting, true) => {
            format!("{}, {alerts}, {notifications}", pluralize(result.samples, "matching records"))
        }
        (RuleType::Alerting, false) => format!("{alerts} and {notifications} in {evaluations}"),
    }
}

fn print(name: &str, result: &RuleBacktest, end: &str) -> Result<()> {
    let kind = text::kind(result.kind, result.is_match_rule);
    say!("{} ({kind} rule): {}", TextStyle::stdout().bold(name), summary(result))?;
    let unlisted = result.fired.saturating_sub(result.alerts.len() as u64);
    if unlisted > 0 {
        say!("not listed: the oldest {}; test a shorter range to see them", pluralize(unlisted, "alerts"))?;
    }
    let row = |alert: &BacktestAlert| {
        let lasted = match &alert.resolved_at {
            _ if result.is_match_rule => None,
            Some(resolved_at) => Some(text::time_between(&alert.fired_at, resolved_at)),
            None if result.error.is_some() => Some("unknown".to_owned()),
            None => Some(format!("{}, still firing", text::time_between(&alert.fired_at, end))),
        };
        let rest = [text::value(&alert.value), text::labels(&alert.labels)];
        [text::time(&alert.fired_at)].into_iter().chain(lasted).chain(rest).collect()
    };
    let titles = if result.is_match_rule {
        &["FIRED", "RECORDS", "LABELS"][..]
    } else {
        &["FIRED", "LASTED", "VALUE", "LABELS"]
    };
    text::print_table(titles, result.alerts.iter().map(row))?;
    if let Some(error) = &result.error {
        say!("error: {}", text::escaped(error))?;
    }
    Ok(say!()?)
}

fn print_totals(TestReport { start, end, rules }: &TestReport<'_>) -> Result<()> {
    let sum = |count: fn(&RuleBacktest) -> u64| rules.iter().map(|rule| count(&rule.result)).sum::<u64>();
    Ok(say!(
        "{} of {} would have fired from {} to {}: {}, {}",
        sum(|result| u64::from(result.fired > 0)),
        pluralize(sum(|result| u64::from(result.evaluations > 0)), "tested rules"),
        text::time(start),
        text::time(end),
        pluralize(sum(|result| result.fired), "alerts"),
        pluralize(sum(|result| result.notifications), "notifications"),
    )?)
}
