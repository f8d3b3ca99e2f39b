//! `millpond status`: prints a short summary of a node.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::process::ExitCode;

use anyhow::Result;
use clap::Args as ClapArgs;
use millpond_actors::runtime::timestamp;
use millpond_api::backup::BackupReport;
use millpond_api::health::{NodeProblem, ProblemCause};
use millpond_api::nodes::{ClusterReport, MemberReport};
use millpond_api::status::{
    DiskSpaceReport, DiskUsage, DiskWatermark, PendingDeletesReport, StatusReport, StorageSummary, TierReport,
};
use millpond_api::tree::{ActorReport, ActorTreeReport, STALLED};

use crate::cluster::admin::describe_move;
use crate::commands::{ReportArgs, TextStyle, fetch_json, human_bytes, pluralize};

/// Show a node's readiness, storage, replicas, moves in progress, and the problems of all nodes
#[derive(ClapArgs, Debug)]
#[command(after_help = r#"Examples:
  millpond status
  millpond status --node http://127.0.0.1:3102
  millpond status --json | jq .ready

Exit codes: 0 the node is ready, 1 it is not ready or did not respond."#)]
pub(crate) struct Args {
    #[command(flatten)]
    common: ReportArgs,
}

pub(crate) async fn run(args: Args) -> Result<ExitCode> {
    let status: StatusReport = fetch_json(&args.common.nodes, "/api/v1/status").await?;
    if args.common.json {
        say!("{}", serde_json::to_string_pretty(&status)?)?;
    } else {
        let cluster = fetch_json(&args.common.nodes, "/api/v1/nodes").await?;
        let tree: ActorTreeReport = fetch_json(&args.common.nodes, "/api/v1/tree").await?;
        say!("{}", lines(&status, &cluster, &tree.actors, TextStyle::stdout()).trim_end())?;
    }
    Ok(if status.ready { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

fn lines(status: &StatusReport, cluster: &ClusterReport, actors: &[ActorReport], paint: TextStyle) -> String {
    let mut text = String::new();
    let mut line = |name: &str, value: &str| {
        // Writing to a string cannot fail.
        let _ = writeln!(text, "{} {value}", paint.dim(&format!("{name:<9}")));
    };
    let title = format!("{} (node {}) of cluster {}", status.name, status.node, status.cluster);
    line("node", &paint.bold(&title));
    line("version", &format!("{}, settings {}", status.version, status.fingerprint));
    if let Some(message) = cluster.upgrade.unfinished() {
        line("upgrade", &paint.level("warn", &message));
    }
    line("started", &format!("{}, boot {}", status.started, status.boot));
    match &status.reason {
        None => line("ready", "yes"),
        Some(reason) => line("ready", &paint.level("error", &format!("no: {reason}"))),
    }
    for (name, level, message) in status.problems.iter().map(problem).chain(actors.iter().flat_map(stalled)) {
        line(name, &paint.level(level, &message));
    }
    let myself = cluster.nodes.iter().find(|member| member.node == cluster.seen_from);
    if let Some(message) = myself.and_then(MemberReport::clock_skew_warning) {
        line("clock", &paint.level("warn", &message));
    }
    if let Some(message) = disk(&status.space.disk) {
        let level = if status.space.disk.mark == DiskWatermark::Refusing { "error" } else { "warn" };
        line(
            "disk",
            &if status.space.disk.mark == DiskWatermark::None { message } else { paint.level(level, &message) },
        );
    }
    for (name, level, message) in status.storage.iter().flat_map(storage) {
        line(name, &paint.level(level, &message));
    }
    if status.space.dropped_segments > 0 {
        let DiskSpaceReport { dropped_segments, dropped_bytes, .. } = status.space;
        line("retention", &format!("removed {dropped_segments} segments of {dropped_bytes} bytes"));
    }
    for refused in &status.refused {
        let (records, ago) = (pluralize(refused.records, "records"), refused.seconds_ago);
        let message = format!(
            "{records} sent via {} not stored, most recently {ago} s ago: {}",
            refused.protocol, refused.reason
        );
        line("refused", &paint.level("warn", &message));
    }
    let mut roles: BTreeMap<String, usize> = BTreeMap::new();
    for replica in status.parts.iter().filter(|part| part.kind == "replica") {
        let role = replica.details.get("role").map_or_else(|| "unknown".to_owned(), |role| role.to_lowercase());
        *roles.entry(role).or_default() += 1;
    }
    line("replicas", &format_counts(roles.into_iter()));
    line("actors", &format_counts(status.actors.iter().map(|(state, count)| (state, *count))));
    line("restarts", &status.restarts.to_string());
    if let Some(message) = backup(&status.backup) {
        line("backup", &message);
    }
    for under_way in &cluster.moves {
        line("moves", &describe_move(under_way));
    }
    for part in status.parts.iter().filter(|part| part.last_reason.is_some()) {
        let reason = part.last_reason.as_deref().unwrap_or_default();
        let message = format!("{} is {} after {} restarts: {reason}", part.name, part.state, part.restarts);
        line("restarted", &paint.level("warn", &message));
    }
    text
}

fn problem(NodeProblem { node, cause, detail }: &NodeProblem) -> (&'static str, &'static str, String) {
    let (name, level) = if *cause == ProblemCause::Recovering { ("note", "info") } else { ("problem", "error") };
    (name, level, format!("node {node}: {detail}"))
}

/// Describes the actors of a subtree that make no progress.
fn stalled(actor: &ActorReport) -> Vec<(&'static str, &'static str, String)> {
    let own = actor.details.get(STALLED).map(|detail| ("stalled", "error", format!("{}: {detail}", actor.name)));
    own.into_iter().chain(actor.children.iter().flat_map(stalled)).collect()
}

/// Describes the disk usage. Returns `None` if it has not been measured yet.
fn disk(fill: &DiskUsage) -> Option<String> {
    let DiskUsage { free_bytes, total_bytes, mark } = fill;
    let used = fill.used_percent();
    let mark = match mark {
        DiskWatermark::None => "",
        DiskWatermark::Warning => ": above the warning watermark; free up space or add a node",
        DiskWatermark::Refusing => ": writes are rejected unless a majority has room; free up space or add a node",
    };
    (*total_bytes > 0).then(|| format!("{used} % used, {} MiB free{mark}", free_bytes >> 20))
}

/// Describes the segments, the tier and the delete requests. Returns the name, level and text of each line.
fn storage(summary: &StorageSummary) -> Vec<(&'static str, &'static str, String)> {
    let StorageSummary { local_bytes, tiered_bytes, tier, deletes, .. } = summary;
    let tiered = tier.as_ref().map(|_| format!(", {} tiered", human_bytes(*tiered_bytes))).unwrap_or_default();
    let mut lines = vec![("segments", "info", format!("{} local{tiered}", human_bytes(*local_bytes)))];
    if let Some(TierReport { url, ignored_url, error, missing_objects, oldest_due }) = tier {
        let ignored = |ignored| format!("the cluster file names {ignored}, so this node only reads the tier");
        let missing =
            || format!("{} missing; see `millpond tier repair --help`", pluralize(*missing_objects, "objects"));
        let due = |oldest| format!("segments are waiting for upload, the oldest from {oldest}");
        let messages = [
            ("info", Some(url.clone())),
            ("warn", ignored_url.as_ref().map(ignored)),
            ("error", error.clone()),
            ("error", (*missing_objects > 0).then(missing)),
            ("info", oldest_due.as_ref().map(due)),
        ];
        lines.extend(messages.into_iter().filter_map(|(level, message)| Some(("tier", level, message?))));
    }
    let PendingDeletesReport { pending, overdue, error } = deletes;
    if *overdue > 0 {
        lines.push(("deletes", "error", format!("{pending} pending, {overdue} overdue; run `millpond delete list`")));
    } else if *pending > 0 {
        lines.push(("deletes", "info", format!("{pending} pending")));
    }
    lines.extend(error.clone().map(|error| ("deletes", "error", error)));
    lines
}

/// Describes the backup status. Returns `None` if no backup was scheduled or run.
fn backup(report: &BackupReport) -> Option<String> {
    let newest =
        report.last_success.map(|seconds| format!("last succeeded at {}", timestamp::format(seconds * 1_000_000_000)));
    let running = report
        .running
        .as_ref()
        .map(|run| format!("{} in progress, {} of {} shards done", run.id, run.counts.shards_done, run.counts.shards));
    let failed = report.last.as_ref().and_then(|last| Some(format!("{} failed: {}", last.id, last.error.as_ref()?)));
    let schedule = report.schedule.as_ref().map(|url| format!("scheduled to {url}"));
    let message: Vec<String> = [newest, running, failed, schedule].into_iter().flatten().collect();
    (!message.is_empty()).then(|| message.join("; "))
}

fn format_counts<N: ToString>(counts: impl Iterator<Item = (N, usize)>) -> String {
    let message: Vec<String> = counts.map(|(name, count)| format!("{count} {}", name.to_string())).collect();
    if message.is_empty() { "none".to_owned() } else { message.join(", ") }
}
