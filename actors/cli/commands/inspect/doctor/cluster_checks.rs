//! The checks that need the cluster's members, or the reports of several nodes.

use std::collections::{BTreeMap, BTreeSet};

use millpond_actors::runtime::timestamp;
use millpond_api::health::ProblemCause;
use millpond_api::nodes::{MemberReport, MemberState};
use millpond_core::id::NodeId;
use millpond_core::limits;

use super::finding::{Check, Finding, name_nodes};
use super::observe::{NodeObservations, Observations, is_linked};
use super::{health, majority};
use crate::commands::pluralize;

pub(super) fn check(seen: &Observations) -> Vec<Finding> {
    let of_members = seen.members().flat_map(|member| {
        let clock = member.clock_skew_warning().map(|problem| {
            Check::Clock.warning(problem).fix("The node needs no restart for that.", "OPERATIONS.md#clock-skew")
        });
        let findings = [reachability(seen, member), membership(seen, member), clock];
        findings.into_iter().flatten().chain(health::check(seen, member.node)).map(|finding| finding.on(member.node))
    });
    let of_cluster = [replication(seen), redundancy(seen), upgrade(seen), backups(seen)];
    let strangers = seen.nodes.keys().filter_map(|id| other_cluster(seen, *id));
    strangers
        .chain(of_members)
        .chain(of_cluster.into_iter().flatten().map(Finding::needs_majority))
        .chain(settings(seen))
        .collect()
}

fn reachability(seen: &Observations, member: &MemberReport) -> Option<Finding> {
    let links = seen
        .responding()
        .filter_map(|(id, node)| Some((id, node.view.nodes.iter().find(|link| link.node == member.node)?)));
    let (cut_off, broken): (Vec<NodeId>, Vec<&MemberReport>) = links.filter(|(_, link)| !is_linked(link)).unzip();
    let reason = broken.iter().find_map(|link| link.reason.as_ref()).map(|why| format!(": {why}")).unwrap_or_default();
    let is_one_link = health::has(seen, member.node, ProblemCause::LinkBroken);
    let section = if is_one_link { "OPERATIONS.md#sick-node" } else { "OPERATIONS.md#node-certificate-errors" };
    match seen.nodes.get(&member.node) {
        // `membership` or `other_cluster` names the cause.
        _ if member.new_store.is_some() || seen.other_cluster(member.node).is_some() => None,
        Some(Ok(_)) if cut_off.is_empty() => None,
        Some(Ok(_)) => Some(
            Check::Reachability
                .error(format!("it runs, but {} cannot connect to it{reason}", name_nodes(&cut_off)))
                .fix(
                    format!(
                        "Check the firewall and the routes to {}, and the node's certificate. \
                         If its address has changed, correct every cluster file and reload.",
                        member.address
                    ),
                    section,
                ),
        ),
        Some(Err(why)) if !seen.runs(member.node) => {
            const START: &str = "Start the node; its server log says why it stopped.";
            let (otherwise, section) = if seen.cluster.copies == 1 && member.replicas > 0 {
                (
                    "If its data is gone for good, run `millpond recover` for the other shards, or restore a backup into a new cluster.",
                    "OPERATIONS.md#loss-of-the-only-copy",
                )
            } else {
                ("If its host is gone for good, replace it.", "OPERATIONS.md#replace-a-node")
            };
            let problem = Check::Reachability.error(format!("it is down: {why}"));
            Some(problem.fix(format!("{START} {otherwise}"), section).without_majority(START))
        }
        unchecked => {
            let why = unchecked.and_then(|node| node.as_ref().err()).map_or("it has just joined", String::as_str);
            Some(Check::Reachability.warning(format!("it is in the cluster, but was not checked: {why}")).fix(
                "Run this command where the node's URL is reachable, or add a URL for the node with --node.",
                "OPERATIONS.md#monitoring",
            ))
        }
    }
}

/// Only the operator knows which cluster counts: after a recovery, it may be the smaller one.
fn other_cluster(seen: &Observations, node: NodeId) -> Option<Finding> {
    let (its, ours) = (seen.other_cluster(node)?, seen.cluster.cluster.as_ref()?);
    let problem = format!("it belongs to cluster {its}, and shares no writes with cluster {ours}");
    let action = "Decide which cluster to keep, and send only to that one. Back up the other. Its nodes can then join with empty data \
                  directories, and cluster files that list the members.";
    Some(Check::Membership.error(problem).fix(action, "OPERATIONS.md#lost-data-directory").on(node))
}

fn membership(seen: &Observations, member: &MemberReport) -> Option<Finding> {
    let node = member.node;
    let missing = member.lost + if member.new_store.is_some() { member.replicas } else { 0 };
    if seen.cluster.copies == 1 && missing > 0 {
        let problem =
            format!("it has lost its data directory, with the only copy of {}", pluralize(missing as u64, "shards"));
        let action = if member.lost > 0 {
            "The cluster cannot rebuild them. Run `millpond recover` for the other shards, or restore a backup into a new cluster."
        } else {
            "Start the node with that directory. If it is gone, run `millpond recover` for the other shards, or restore a backup into a new cluster."
        };
        return Some(Check::Membership.error(problem).fix(action, "OPERATIONS.md#loss-of-the-only-copy"));
    }
    if member.new_store.is_some() {
        let url = member.url.as_deref().unwrap_or("URL");
        return Some(
            Check::Membership
                .error("it has lost its data directory, and waits to be readmitted")
                .fix(format!("Run `millpond node replace {url}`."), "OPERATIONS.md#lost-data-directory")
                .without_majority(
                    "Start it with its old data directory, if that still exists. Only a majority can readmit it.",
                ),
        );
    }
    if member.state != MemberState::Draining {
        return None;
    }
    let (problem, action) = if member.is_empty() {
        ("it is drained".to_owned(), format!("Run `millpond node remove {node}`, or `millpond node undrain {node}`."))
    } else {
        let problem = format!("it is draining, with {} left", pluralize(member.replicas as u64, "replicas"));
        (
            problem,
            format!("Wait. If the replicas have nowhere to go, add a node or run `millpond node undrain {node}`."),
        )
    };
    Some(Check::Membership.warning(problem).fix(action, "OPERATIONS.md#replace-a-node").needs_majority())
}

fn replication(seen: &Observations) -> Option<Finding> {
    let shards: u64 = seen.responding().filter_map(|(_, node)| node.count("millpond_under_replicated_shards")).sum();
    let problem = format!("a replica is unreachable or behind in {}", pluralize(shards, "shards"));
    let nodes = seen.cluster.members().count() as u64;
    if shards > 0 && nodes < u64::from(seen.cluster.copies) {
        let problem = format!(
            "the replication factor is {}, but the cluster has {}",
            seen.cluster.copies,
            pluralize(nodes, "nodes")
        );
        let action = "Start nodes with empty data directories, and add them with `millpond node add`.";
        return Some(Check::Replication.warning(problem).fix(action, "OPERATIONS.md#add-a-node").needs_majority());
    }
    let action = if seen.cluster.moves.is_empty() && majority::missing(seen).is_empty() {
        "Fix any disk or connection that is reported here, and let the replicas catch up. Stop no healthy node until then."
    } else if seen.cluster.moves.is_empty() {
        "Start or replace any node that is down. Stop no other node until `millpond doctor` no longer reports this."
    } else {
        "Replicas are being rebuilt; `millpond status` shows the progress. Stop no node until they are done."
    };
    (shards > 0).then(|| Check::Replication.warning(problem).fix(action, "OPERATIONS.md#replace-a-node"))
}

fn redundancy(seen: &Observations) -> Option<Finding> {
    (seen.cluster.cluster.is_some() && seen.cluster.copies == 1).then(|| {
        Check::Redundancy.warning("each record is stored on only one node").fix(
            "To survive the loss of a node, run at least three nodes and then `millpond replication 3`.",
            "OPERATIONS.md#grow-from-one-node-to-three",
        )
    })
}

fn upgrade(seen: &Observations) -> Option<Finding> {
    let (problem, action) = match differences(seen, |node| node.status.version.clone()) {
        Some(versions) => {
            (format!("the nodes run different builds: {versions}"), "Upgrade the remaining nodes one at a time.")
        }
        None => {
            let unfinished = seen.cluster.upgrade.unfinished()?;
            let action = if seen.cluster.upgrade.waits.is_empty() {
                "Finish it once you no longer need a rollback."
            } else {
                "It can be finished once every node is connected and runs the new build."
            };
            (format!("the upgrade is not finished, at {unfinished}"), action)
        }
    };
    Some(Check::Upgrade.warning(problem).fix(action, "OPERATIONS.md#upgrade"))
}

/// Says which nodes have which value, or returns `None` if they agree.
fn differences(seen: &Observations, value_of: impl Fn(&NodeObservations) -> String) -> Option<String> {
    let mut values: BTreeMap<String, Vec<NodeId>> = BTreeMap::new();
    seen.responding().for_each(|(id, node)| values.entry(value_of(node)).or_default().push(id));
    let groups: Vec<String> = values.iter().map(|(value, nodes)| format!("{value} on {}", name_nodes(nodes))).collect();
    (groups.len() > 1).then(|| groups.join("; "))
}

fn settings(seen: &Observations) -> Vec<Finding> {
    // Different builds know different keys.
    if differences(seen, |node| node.status.version.clone()).is_some() {
        return Vec::new();
    }
    let keys: BTreeSet<&String> = seen.responding().flat_map(|(_, node)| node.settings.keys()).collect();
    // These keys only describe how the cluster formed, so they may differ once nodes have been added.
    let lasting = keys.into_iter().filter(|key| !matches!(key.as_str(), "nodes" | "replication"));
    let differing = lasting.filter_map(|key| {
        let value_of = |node: &NodeObservations| node.settings.get(key).map_or("unset".to_owned(), ToString::to_string);
        Some(Check::Settings.warning(format!("`{key}` differs: {}", differences(seen, value_of)?)).fix(
            "Give every node the same cluster file. Then run `millpond config reload`, which says what needs a restart.",
            "OPERATIONS.md#restart",
        ))
    });
    differing.collect()
}

fn backups(seen: &Observations) -> Option<Finding> {
    const SECTION: &str = "OPERATIONS.md#backup";
    // Any node may run a backup, so the newest one counts.
    let newest = seen.responding().filter_map(|(_, node)| node.status.backup.last_success).max();
    let age = newest.map(|started| seen.now.saturating_sub(started) as f64);
    let made = newest
        .map(|started| format!("the last backup is from {}", timestamp::format(started.saturating_mul(1_000_000_000))));
    let made = made.unwrap_or_else(|| "no backup is known".to_owned());
    let ended = seen.responding().filter_map(|(_, node)| node.status.backup.last.as_ref());
    // The ID of a backup starts with its start time.
    let last = ended.max_by_key(|backup| &backup.id);
    let failure = last.and_then(|backup| backup.error.as_ref());
    let scheduler = seen.responding().find(|(_, node)| node.status.backup.schedule.is_some());
    if scheduler.is_none() && failure.is_none() {
        return age.is_none_or(|age| age > UNSCHEDULED_BACKUP_AGE_MAX).then(|| {
            Check::Backups
                .warning(format!("{made}, and none is scheduled"))
                .fix("Add `[backup]` to the cluster file, or run `millpond backup run` regularly.", SECTION)
        });
    }
    let is_stale = scheduler.is_some_and(|(_, node)| {
        let every = node.duration_setting("backup", "every").unwrap_or(limits::BACKUP_EVERY);
        age.unwrap_or(node.status.seconds) > 2.0 * every.as_secs_f64()
    });
    if let Some(error) =
        last.and_then(|backup| backup.cleanup_error.as_ref()).filter(|_| failure.is_none() && !is_stale)
    {
        let problem = Check::Backups.warning(format!("old backups are not removed: {error}"));
        return Some(
            problem.fix(
                "Let the nodes remove objects, and remove a damaged backup with `millpond backup delete`.",
                SECTION,
            ),
        );
    }
    let problem = failure.map(|error| format!("{made}, and the latest attempt failed: {error}"));
    let problem =
        if is_stale { Check::Backups.error(problem.unwrap_or(made)) } else { Check::Backups.warning(problem?) };
    Some(problem.fix("Make sure that every node can write to the store, then try `millpond backup run`.", SECTION))
}

/// The seconds after which a backup that was started by hand or by a daily job is out of date.
const UNSCHEDULED_BACKUP_AGE_MAX: f64 = 2.0 * 86_400.0;
