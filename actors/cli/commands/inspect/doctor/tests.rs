use millpond_api::backup::{BackupReport, EndedBackupReport};
use millpond_api::health::{NodeProblem, ProblemCause};
use millpond_api::nodes::{MemberReport, MemberState};
use millpond_api::status::{
    DiskSpaceReport, DiskWatermark, RejectedRecordsReport, StatusReport, StorageSummary, TierReport,
};
use millpond_api::tree::{ActorReport, ActorState};
use millpond_core::id::{BootId, ClusterVersion};

use super::observe::NodeObservations;
use super::*;
use crate::cluster::admin::tests::{test_cluster, test_member};

const NOW: i64 = 1_800_000_000;
const HOUR: i64 = 3_600;

fn healthy() -> Observations {
    let cluster = test_cluster((1..=3).map(|id| MemberReport { votes: true, ..test_member(id, 16) }).collect());
    let node = |id| NodeObservations {
        status: StatusReport {
            node: id,
            name: String::new(),
            version: "1.0.0".to_owned(),
            boot: BootId(1),
            started: String::new(),
            seconds: 1e6,
            cluster: String::new(),
            fingerprint: String::new(),
            ready: true,
            reason: None,
            problems: Vec::new(),
            actors: Vec::new(),
            restarts: 0,
            space: DiskSpaceReport::default(),
            storage: Some(StorageSummary::default()),
            backup: BackupReport {
                schedule: Some("s3://backups".to_owned()),
                last_success: Some(NOW - 3 * HOUR),
                ..BackupReport::default()
            },
            refused: Vec::new(),
            parts: Vec::new(),
        },
        view: cluster.clone(),
        actors: Vec::new(),
        settings: toml::from_str("backup.every = '2h'\ntier.after = '1d'").unwrap(),
        metrics: "process_open_fds 100\nprocess_max_fds 65536\nmillpond_insecure 0\n".to_owned(),
        problems: Ok(Vec::new()),
    };
    let nodes = (1..=3).map(NodeId).map(|id| (id, Ok(node(id)))).collect();
    Observations { cluster, nodes, now: NOW }
}

fn node(seen: &mut Observations) -> &mut NodeObservations {
    seen.nodes.get_mut(&NodeId(2)).unwrap().as_mut().unwrap()
}

fn stop(seen: &mut Observations, id: usize) {
    seen.nodes.insert(NodeId(id as u64), Err("refused".to_owned()));
    for view in seen.nodes.values_mut().flatten().map(|node| &mut node.view).chain([&mut seen.cluster]) {
        view.nodes[id - 1].link = "suspected".to_owned();
    }
}

/// Has every node report a problem of node 3.
fn report(seen: &mut Observations, cause: ProblemCause) {
    for node in seen.nodes.values_mut().flatten() {
        node.status.problems.push(NodeProblem {
            node: NodeId(3),
            cause,
            detail: format!("seen by {}", node.status.node),
        });
    }
}

fn set_metrics(seen: &mut Observations, lines: &str) {
    node(seen).metrics.insert_str(0, &format!("{lines}\n"));
}

fn last_backup(seen: &mut Observations) -> &mut EndedBackupReport {
    node(seen).status.backup.last.get_or_insert_default()
}

fn tier(seen: &mut Observations) -> &mut TierReport {
    let tier = TierReport { url: String::new(), ignored_url: None, error: None, missing_objects: 0, oldest_due: None };
    node(seen).status.storage.as_mut().unwrap().tier.insert(tier)
}

fn restarted_as_planned(seen: &mut Observations) {
    restarted(seen, ActorState::Running, 10.0, Some("any wording"));
    node(seen).actors.last_mut().unwrap().last_exit_planned = Some(true);
}

fn restarted(seen: &mut Observations, state: ActorState, seconds: f64, reason: Option<&str>) {
    let actor = serde_json::json!({
        "name": "placer", "kind": "placer", "state": state, "since": "", "seconds": seconds, "restarts": 1, "mailbox": 0,
        "handled": 0, "details": {}, "children": [], "last_reason": reason,
    });
    node(seen).actors.push(serde_json::from_value::<ActorReport>(actor).unwrap());
}

fn refused(seen: &mut Observations, seconds_ago: u64) {
    let (protocol, reason) = ("loki".to_owned(), "malformed".to_owned());
    node(seen).status.refused.push(RejectedRecordsReport { protocol, reason, records: 1, seconds_ago });
}

fn has_section(docs: &str) -> bool {
    let (file, anchor) = docs.split_once('#').unwrap();
    let text = std::fs::read_to_string(format!("{}/../../{file}", env!("CARGO_MANIFEST_DIR"))).unwrap();
    let headings = text.lines().filter(|line| line.starts_with('#'));
    headings.map(|line| line.trim_start_matches(['#', ' ']).to_lowercase().replace(' ', "-")).any(|name| name == anchor)
}

#[test]
fn each_fault_gives_one_finding_that_links_to_a_section_of_the_manual() {
    type Fault = fn(&mut Observations);
    let cases: &[(&str, Fault)] = &[
        ("", |_| {}),
        ("warning reachability", |seen| drop(seen.nodes.insert(NodeId(3), Err("refused".to_owned())))),
        ("error reachability", |seen| stop(seen, 3)),
        ("error reachability", |seen| node(seen).view.nodes[2].link = "refused".to_owned()),
        ("error membership", |seen| seen.cluster.nodes[2].new_store = Some(String::new())),
        ("warning membership", |seen| seen.cluster.nodes[2].state = MemberState::Draining),
        ("error readiness", |seen| node(seen).status.reason = Some("recovering".to_owned())),
        ("error leaders", |seen| {
            node(seen).status.reason = Some("no leader".to_owned());
            set_metrics(seen, "millpond_leaderless_shards 2");
        }),
        ("warning disk", |seen| node(seen).status.space.disk.mark = DiskWatermark::Warning),
        ("error disk", |seen| node(seen).status.space.disk.mark = DiskWatermark::Refusing),
        ("error disk", |seen| report(seen, ProblemCause::DiskStalled)),
        ("warning disk", |seen| report(seen, ProblemCause::DiskSlow)),
        ("", |seen| report(seen, ProblemCause::Recovering)),
        ("warning replication", |seen| set_metrics(seen, "millpond_under_replicated_shards 1")),
        ("warning redundancy", |seen| seen.cluster.copies = 1),
        ("error integrity", |seen| set_metrics(seen, "millpond_divergence_total 1")),
        ("warning integrity", |seen| set_metrics(seen, "millpond_scrub_damaged_total 1")),
        ("warning upgrade", |seen| node(seen).status.version = "1.1.0".to_owned()),
        ("warning upgrade", |seen| seen.cluster.upgrade.newest = ClusterVersion::NEWEST),
        ("warning settings", |seen| drop(node(seen).settings.insert("rebalance".to_owned(), false.into()))),
        ("", |seen| drop(node(seen).settings.insert("replication".to_owned(), 5.into()))),
        ("warning settings", |seen| node(seen).problems = Err("timed out".to_owned())),
        ("warning clock", |seen| seen.cluster.nodes[0].clock_ahead_ms = -11_000),
        ("", |seen| set_metrics(seen, "millpond_certificate_expires_seconds 1802678400.0")),
        ("warning certificates", |seen| set_metrics(seen, "millpond_certificate_expires_seconds 1801000000.0")),
        ("error certificates", |seen| set_metrics(seen, "millpond_certificate_expires_seconds 1700000000")),
        ("warning security", |seen| set_metrics(seen, "millpond_insecure 1")),
        ("error backups", |seen| seen.now += 2 * HOUR),
        ("warning backups", |seen| last_backup(seen).error = Some("denied".to_owned())),
        ("warning backups", |seen| last_backup(seen).cleanup_error = Some("damaged".to_owned())),
        ("warning backups", |seen| {
            seen.nodes.values_mut().flatten().for_each(|node| node.status.backup = BackupReport::default());
        }),
        ("error tier", |seen| tier(seen).error = Some("denied".to_owned())),
        ("error tier", |seen| tier(seen).missing_objects = 1),
        ("warning tier", |seen| tier(seen).ignored_url = Some(String::new())),
        ("warning tier", |seen| {
            tier(seen).oldest_due = Some(String::new());
            set_metrics(seen, "millpond_tier_oldest_due_seconds 260000");
        }),
        ("error deletes", |seen| node(seen).status.storage.as_mut().unwrap().deletes.overdue = 1),
        ("warning alerts", |seen| set_metrics(seen, "millpond_rules_failing 1")),
        ("", |seen| set_metrics(seen, "millpond_notifications_waiting 1")),
        ("warning alerts", |seen| {
            set_metrics(seen, "millpond_notifications_waiting 1\nmillpond_notifications_total{outcome=\"failed\"} 2");
        }),
        ("warning ingest", |seen| refused(seen, 10)),
        ("", |seen| refused(seen, 4_000)),
        ("warning restarts", |seen| restarted(seen, ActorState::Running, 10.0, Some("boom"))),
        ("", |seen| restarted(seen, ActorState::Running, 10.0, None)),
        ("", restarted_as_planned),
        ("", |seen| restarted(seen, ActorState::Running, 10.0, Some("its replica was removed from this node"))),
        ("", |seen| restarted(seen, ActorState::Running, 10.0, Some("restarting from a fetched snapshot"))),
        ("", |seen| restarted(seen, ActorState::Running, 4_000.0, Some("boom"))),
        ("error restarts", |seen| restarted(seen, ActorState::Down, 4_000.0, Some("boom"))),
        ("warning open-files", |seen| set_metrics(seen, "process_max_fds 1024")),
        ("warning open-files", |seen| set_metrics(seen, "process_open_fds 60000")),
    ];
    for (number, (expected, fault)) in cases.iter().enumerate() {
        let mut seen = healthy();
        fault(&mut seen);
        let findings = diagnose(&seen, &[]).findings;
        let found: Vec<_> =
            findings.iter().map(|found| format!("{} {}", found.severity.as_str(), found.check)).collect();
        assert_eq!(found.join(", "), *expected, "case {number}: {findings:#?}");
        assert!(findings.iter().all(|finding| has_section(&finding.docs)), "{findings:#?}");
    }
}

#[test]
fn the_loss_of_an_only_copy_is_not_answered_with_a_replacement() {
    let mut seen = healthy();
    seen.cluster.copies = 1;
    for (new_store, lost) in [(Some(String::new()), 0), (None, 2)] {
        (seen.cluster.nodes[2].new_store, seen.cluster.nodes[2].lost) = (new_store, lost);
        let findings = diagnose(&seen, &[Check::Redundancy]).findings;
        let [finding] = findings.as_slice() else { panic!("{findings:#?}") };
        assert!(finding.docs.ends_with("#loss-of-the-only-copy") && has_section(&finding.docs), "{finding:#?}");
    }
}

#[test]
fn a_problem_of_several_nodes_is_reported_once_and_can_be_skipped() {
    let mut seen = healthy();
    seen.nodes.values_mut().flatten().for_each(|node| node.metrics = "millpond_insecure 1".to_owned());
    let findings = diagnose(&seen, &[]).findings;
    assert_eq!((findings.len(), findings[0].nodes.len()), (1, 3));
    assert!(diagnose(&seen, &[Check::Security]).findings.is_empty());
}

fn actions(seen: &Observations) -> String {
    let findings = diagnose(seen, &[]).findings;
    assert!(findings[0].check == Check::Majority && has_section(&findings[0].docs), "{findings:#?}");
    findings.into_iter().map(|finding| finding.action).collect()
}

#[test]
fn no_change_of_the_cluster_is_proposed_without_a_majority() {
    let mut seen = healthy();
    stop(&mut seen, 1);
    seen.cluster.nodes[2].new_store = Some(String::new());
    seen.cluster.nodes[1].state = MemberState::Draining;
    node(&mut seen).status.space.disk.mark = DiskWatermark::Refusing;
    seen.now += 2 * HOUR;
    let actions = actions(&seen);
    assert!(actions.contains("millpond recover"), "{actions}");
    assert!(["replace", "undrain", "add a node", "backup run"].iter().all(|word| !actions.contains(word)), "{actions}");
}

#[test]
fn a_replacement_that_was_not_rebuilt_does_not_count_towards_a_majority() {
    let mut seen = healthy();
    stop(&mut seen, 2);
    seen.cluster.nodes[2].lost = 16;
    seen.nodes.values_mut().flatten().for_each(|node| node.metrics = "millpond_leaderless_shards 16".to_owned());
    let actions = actions(&seen);
    assert!(actions.contains("millpond recover") && !actions.contains("replace"), "{actions}");
}

#[test]
fn a_node_that_cannot_join_does_not_cost_a_single_node_its_majority() {
    let mut seen = healthy();
    seen.cluster.nodes[2].votes = false;
    stop(&mut seen, 2);
    let joining =
        serde_json::json!({"id": 1, "shard": "metadata", "to": 2, "why": "", "stage": "", "step": "starting"});
    seen.cluster.moves.push(serde_json::from_value(joining).unwrap());
    assert!(diagnose(&seen, &[]).findings.iter().all(|finding| finding.check != Check::Majority));
}

#[test]
fn no_recovery_is_proposed_while_the_nodes_are_only_disconnected() {
    let mut seen = healthy();
    for node in seen.nodes.values_mut().flatten() {
        node.metrics = "millpond_leaderless_shards 16".to_owned();
        let others = node.view.nodes.iter_mut().filter(|link| link.node != node.status.node);
        others.for_each(|link| link.link = "suspected".to_owned());
    }
    assert!(!actions(&seen).contains("millpond recover"));
}

#[test]
fn the_fault_of_a_node_that_does_not_respond_is_taken_from_its_peers() {
    for cause in [ProblemCause::DiskStalled, ProblemCause::DiskFull, ProblemCause::LinkBroken] {
        let mut seen = healthy();
        seen.nodes.insert(NodeId(3), Err("timed out".to_owned()));
        report(&mut seen, cause);
        let first = diagnose(&seen, &[]).findings.remove(0);
        assert_eq!((first.nodes, first.problem.as_str()), (vec![NodeId(3)], "seen by 1"));
    }
}
