//! The checks that need only one node's reports.

use std::time::Duration;

use millpond_actors::boot::preflight;
use millpond_api::config::{ConfigProblem, ProblemEffect, ProblemSubject};
use millpond_api::health::ProblemCause;
use millpond_api::status::{DiskWatermark, StorageSummary, TierReport};
use millpond_api::tree::{ActorReport, ActorState, STALLED};
use millpond_core::limits;

use super::finding::{Check, Finding, Problem};
use super::observe::{NodeObservations, Observations};
use super::{health, majority};
use crate::commands::{human_bytes, pluralize};

const DAY_SECONDS: i64 = 86_400;
/// Restarts and rejected records are reported for this long, so that a problem that was fixed goes away.
const RECENT: Duration = Duration::from_secs(3_600);
/// The lowest open file limit that leaves room for the default number of connections.
const OPEN_FILES_MIN: usize = 2 * limits::CONNECTIONS_MAX;

pub(super) fn check(node: &NodeObservations, seen: &Observations) -> Vec<Finding> {
    let single = [
        readiness(node, seen),
        disk(node, seen),
        loaded_certificates(node, seen.now),
        security(node),
        restarts(node),
        stalls(node),
        open_files(node),
    ];
    let storage = node.status.storage.iter().flat_map(|storage| [tier(node, storage), deletes(storage)]).flatten();
    let lists = files(node).into_iter().chain(integrity(node)).chain(storage).chain(alerts(node)).chain(ingest(node));
    single.into_iter().flatten().chain(lists).collect()
}

fn readiness(node: &NodeObservations, seen: &Observations) -> Option<Finding> {
    let reason = node.status.reason.as_ref()?;
    if let Some(shards) = node.count("millpond_leaderless_shards").filter(|_| node.view.cluster.is_some()) {
        let problem = Check::Leaders.error(format!("no leader is known for {}", pluralize(shards, "shards")));
        let has_lost_data = node.view.nodes.iter().any(|member| member.lost > 0 || member.new_store.is_some());
        let action = if node.view.copies == 1 && has_lost_data {
            "A shard has no leader without its only copy: see the `membership` error."
        } else if majority::missing(seen).is_empty() {
            "Fix any disk or connection that is reported here. If there is none, run `millpond shard split-brain-check`."
        } else {
            "Bring back the nodes that are down or have lost their data."
        };
        return Some(problem.fix(action, "OPERATIONS.md#shard-without-a-leader").needs_majority());
    }
    // The `disk` check names these causes, and waiting does not help.
    if node.status.space.disk.mark == DiskWatermark::Refusing
        || health::has(seen, node.status.node, ProblemCause::DiskStalled)
    {
        return None;
    }
    Some(
        Check::Readiness
            .error(format!("not ready: {reason}"))
            .fix(
                "Wait if the node has just started. Otherwise look up the reason in the table of symptoms.",
                "OPERATIONS.md#operations",
            )
            .needs_majority(),
    )
}

fn disk(node: &NodeObservations, seen: &Observations) -> Option<Finding> {
    let disk = node.status.space.disk;
    let usage = format!("the disk is {} % full, with {} free", disk.used_percent(), human_bytes(disk.free_bytes));
    let problem = match disk.mark {
        DiskWatermark::None => return None,
        DiskWatermark::Warning => Check::Disk.warning(usage),
        DiskWatermark::Refusing => Check::Disk.error(format!("{usage}, and the node stores no new records")),
    };
    Some(free_space(problem, seen))
}

pub(super) fn free_space(problem: Problem, seen: &Observations) -> Finding {
    let has_tier = seen.responding().any(|(_, node)| node.settings.contains_key("tier"));
    let tier = if has_tier { "lower `tier.after`" } else { "enable the tier" };
    // These need commits, for which a full replica may lag too far.
    let action = format!("Enlarge the disk. Or, with all nodes running, shorten the retention, {tier} or add a node.");
    problem
        .fix(action, "OPERATIONS.md#full-disk")
        .without_majority("Enlarge the disk, or remove other programs' files. Retention and the tier need a majority.")
}

fn files(node: &NodeObservations) -> Vec<Finding> {
    match &node.problems {
        Ok(problems) => problems.iter().map(to_finding).collect(),
        Err(why) => vec![
            Check::Settings
                .warning(format!("its files were not checked: {why}"))
                .fix("Run `millpond config check` on its host.", "CONFIG.md#reload"),
        ],
    }
}

fn to_finding(found: &ConfigProblem) -> Finding {
    let (check, section) = match found.subject {
        ProblemSubject::Certificates => (Check::Certificates, "OPERATIONS.md#node-certificate-errors"),
        ProblemSubject::Settings => (Check::Settings, "CONFIG.md#reload"),
    };
    let rate = if found.effect == ProblemEffect::Warning { Check::warning } else { Check::error };
    rate(check, found.summary()).fix(&found.action, section)
}

/// Covers what the files do not show: older builds do not check them, and a node may have kept their previous contents.
fn loaded_certificates(node: &NodeObservations, now: i64) -> Option<Finding> {
    let subject = ProblemSubject::Certificates;
    let expiry = preflight::expiry(node.metric("millpond_certificate_expires_seconds")? as i64, now);
    let (effect, problem, action) = if node.count("millpond_certificate_refused").is_some() {
        let (effect, when) = expiry.unwrap_or((ProblemEffect::Warning, "has not expired".to_owned()));
        let problem = format!("it has refused a changed TLS file, and keeps a certificate that {when}");
        (effect, problem, "Correct the file before the node restarts, because it then has no other.")
    } else {
        let (effect, when) = expiry.filter(|_| node.problems.iter().flatten().all(|found| found.subject != subject))?;
        (effect, format!("a certificate {when}"), "Replace the file that `millpond tree` names under `certificates`.")
    };
    Some(to_finding(&ConfigProblem { effect, subject, problem, action: action.to_owned() }))
}

fn security(node: &NodeObservations) -> Option<Finding> {
    node.count("millpond_insecure").map(|_| {
        Check::Security
            .warning("`insecure = true` allows connections from other hosts without TLS or credentials")
            .fix("Turn on TLS and authentication, and remove the setting.", "SECURITY.md#secure-a-running-cluster")
    })
}

fn integrity(node: &NodeObservations) -> Vec<Finding> {
    const SECTION: &str = "OPERATIONS.md#corrupt-file";
    let diverged = node.count("millpond_divergence_total").map(|segments| {
        Check::Integrity
            .error(format!("another replica has different records in {}", pluralize(segments, "segments")))
            .fix(
                "Keep the data directories, and look for `replicas have different records` in the server log.",
                SECTION,
            )
    });
    let damaged = node.count("millpond_scrub_damaged_total").map(|files| {
        let failed = node.count(r#"millpond_repairs_total{outcome="failed"}"#).unwrap_or(0);
        let (files, repairs) = (pluralize(files, "damaged files"), pluralize(failed, "repairs"));
        let problem = format!("{files} found since the node started, and {repairs} failed");
        let problem = if failed > 0 { Check::Integrity.error(problem) } else { Check::Integrity.warning(problem) };
        problem.fix(
            "Check the disk, and look for `data_loss` in the server log. Replace the node if damage recurs.",
            SECTION,
        )
    });
    [diverged, damaged].into_iter().flatten().collect()
}

fn tier(node: &NodeObservations, storage: &StorageSummary) -> Vec<Finding> {
    const OUTAGE: &str = "OPERATIONS.md#tier-outage";
    let Some(TierReport { url, ignored_url, error, missing_objects, oldest_due }) = &storage.tier else {
        return Vec::new();
    };
    let failing = error.as_ref().map(|error| {
        Check::Tier
            .error(format!("{url} is failing: {error}"))
            .fix("Unless the cause names a step, repair the store or the node's access to it.", OUTAGE)
    });
    let missing = (*missing_objects > 0).then(|| {
        Check::Tier
            .error(format!("{url} lacks {}", pluralize(*missing_objects, "objects")))
            .fix("Stop whatever deletes them, then run `millpond tier repair`.", "OPERATIONS.md#a-lost-object")
            .needs_majority()
    });
    let ignored = ignored_url.as_ref().map(|ignored| {
        Check::Tier
            .warning(format!("the cluster file names {ignored}, so the node only reads the tier"))
            .fix(format!("Set `tier.url` to {url}, or move or detach the tier."), "OPERATIONS.md#store-ownership")
    });
    // A segment may wait for the rest of its day, for at most another `after`.
    let allowed = node.duration_setting("tier", "after").map(|after| 2.0 * after.as_secs_f64() + DAY_SECONDS as f64);
    let is_late =
        node.metric("millpond_tier_oldest_due_seconds").zip(allowed).is_some_and(|(age, allowed)| age > allowed);
    let late = oldest_due.as_ref().filter(|_| is_late).map(|oldest| {
        Check::Tier.warning(format!("segments from {oldest} are still waiting for upload")).fix(
            "Wait if the tier is new or old records are being imported. Otherwise check the store's speed.",
            OUTAGE,
        )
    });
    [failing, missing, ignored, late].into_iter().flatten().collect()
}

fn deletes(StorageSummary { deletes, .. }: &StorageSummary) -> Vec<Finding> {
    let overdue =
        (deletes.overdue > 0).then(|| format!("{} overdue", pluralize(deletes.overdue as u64, "delete requests")));
    let action = "Run `millpond delete list`, and `millpond delete status ID` to see what a request waits for.";
    let problems = [overdue, deletes.error.clone()].into_iter().flatten();
    problems
        .map(|problem| Check::Deletes.error(problem).fix(action, "OPERATIONS.md#erase-records").needs_majority())
        .collect()
}

/// Only the evaluator's node has these gauges.
fn alerts(node: &NodeObservations) -> impl Iterator<Item = Finding> {
    let failing = node
        .count("millpond_rules_failing")
        .map(|rules| Check::Alerts.warning(format!("the last evaluation of {} failed", pluralize(rules, "rules"))));
    // A notification also waits for a moment while it is sent to a healthy receiver.
    let has_failed = node.metrics.lines().any(|line| {
        line.starts_with("millpond_notifications_total{")
            && line.contains(r#"outcome="failed""#)
            && !line.ends_with(" 0")
    });
    let waiting = node.count("millpond_notifications_waiting").filter(|_| has_failed).map(|waiting| {
        Check::Alerts.warning(format!("a receiver has failed, with {} waiting", pluralize(waiting, "notifications")))
    });
    let action = "`millpond rules list` shows the errors of rules and receivers.";
    [failing, waiting]
        .into_iter()
        .flatten()
        .map(move |problem| problem.fix(action, "OPERATIONS.md#rules-fail").needs_majority())
}

fn ingest(node: &NodeObservations) -> impl Iterator<Item = Finding> {
    node.status.refused.iter().filter(|refused| refused.seconds_ago < RECENT.as_secs()).map(|refused| {
        let (protocol, reason) = (&refused.protocol, &refused.reason);
        Check::Ingest.warning(format!("records sent via {protocol} were rejected in the last hour: {reason}")).fix(
            "Fix the sender, or raise the limit. `millpond status` counts the records.",
            "OPERATIONS.md#rejected-records",
        )
    })
}

/// The reasons with which actors exit when replicas move or catch up, for the releases that do not mark an exit as planned.
const PLANNED_EXITS: [&str; 2] = ["its replica was removed from this node", "restarting from a fetched snapshot"];

fn restarts(node: &NodeObservations) -> Option<Finding> {
    let is_down = |actor: &&ActorReport| actor.state == ActorState::Down;
    let is_recent = |actor: &&ActorReport| {
        // An actor without a reason stopped with its supervisor, which has the reason.
        let has_failed = actor
            .last_reason
            .as_deref()
            .is_some_and(|reason| !actor.last_exit_planned.unwrap_or(PLANNED_EXITS.contains(&reason)));
        has_failed && actor.restarts > 0 && actor.state != ActorState::Stopped && actor.seconds < RECENT.as_secs_f64()
    };
    let describe = |what: &str, mut actors: Vec<&ActorReport>| {
        actors.sort_by_key(|actor| actor.restarts);
        let worst = actors.last()?;
        let (count, restarts) = (pluralize(actors.len() as u64, "actors"), pluralize(worst.restarts, "restarts"));
        let reason = worst.last_reason.as_deref().unwrap_or("no reason is known");
        Some(format!("{count} {what}; {} has had {restarts}: {reason}", worst.name))
    };
    let problem = match describe("down", node.actors.iter().filter(is_down).collect()) {
        Some(down) => Check::Restarts.error(down),
        None => Check::Restarts
            .warning(describe("restarted in the last hour", node.actors.iter().filter(is_recent).collect())?),
    };
    Some(problem.fix("Find the cause in `millpond tree` and in the server log.", "OPERATIONS.md#restarting-actors"))
}

fn stalls(node: &NodeObservations) -> Option<Finding> {
    let mut stalled = node.actors.iter().filter(|actor| actor.details.contains_key(STALLED));
    let (first, count) = (&stalled.next()?.name, pluralize(stalled.count() as u64 + 1, "actors"));
    Some(Check::Restarts.error(format!("no progress in {count}, such as {first}")).fix(
        "Check the node's disk first. Otherwise save the output of `millpond tree`, and restart the node.",
        "OPERATIONS.md#restarting-actors",
    ))
}

fn open_files(node: &NodeObservations) -> Option<Finding> {
    let (open, limit) = (node.count("process_open_fds")?, node.count("process_max_fds")?);
    let problem = if open > limit / 10 * 8 {
        format!("{open} files are open, of at most {limit}")
    } else if limit < OPEN_FILES_MIN as u64 {
        format!("the open file limit of {limit} leaves room for few connections")
    } else {
        return None;
    };
    let action = "Raise the hard limit (`LimitNOFILE` or `ulimit -Hn`), and restart the node.";
    Some(Check::OpenFiles.warning(problem).fix(action, "OPERATIONS.md#open-file-limit"))
}
