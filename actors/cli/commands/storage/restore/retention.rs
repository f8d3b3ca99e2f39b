//! Compares the target's retention settings with those that a backup or a tier names.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use anyhow::{Result, bail};
use millpond_actors::backup::store::BackupStore;
use millpond_actors::runtime::timestamp::parse_duration;
use millpond_api::backup::{BackupReport, RetentionReport, RetentionRuleReport};
use millpond_core::backup::{BackupManifest, BackupRetention, BackupRetentionRule};
use millpond_core::time::{nanos, to_rfc3339};
use tokio::time::sleep;

use crate::commands::{NodesArgs, fetch_json, now};

/// How long the cluster's retention limits may lag behind a reload.
const RETENTION_SETTLES_WITHIN: Duration = Duration::from_secs(3);

/// Fails unless the target has the backup's retention. After a reload, the metadata leader takes a moment to loosen the cluster's limits.
pub(super) async fn await_same(nodes: &NodesArgs, manifest: &BackupManifest) -> Result<()> {
    let deadline = Instant::now() + RETENTION_SETTLES_WITHIN;
    loop {
        let report: BackupReport = fetch_json(nodes, "/api/v1/backup").await?;
        match check_same_retention(
            "backup",
            manifest.retention.as_ref(),
            manifest.history.as_ref().and_then(|history| history.waiting_retention.as_ref()),
            report.retention.map(retention_entry).as_ref(),
        ) {
            Err(_) if Instant::now() < deadline => sleep(RETENTION_SETTLES_WITHIN / 10).await,
            outcome => return outcome,
        }
    }
}

/// Warns if the target's `retention.age` discards records of the backup, as it does with all of one that is older than that.
pub(super) async fn warn_of_expired(store: &BackupStore, manifest: &BackupManifest, target: Option<&RetentionReport>) {
    let age = target.and_then(|target| target.age.as_deref());
    let Some((age, duration)) = age.and_then(|age| Some((age, parse_duration(age).ok()?))) else { return };
    let cutoff = now().saturating_sub(nanos(duration));
    for page in manifest.shards.iter().filter_map(|shard| shard.pages().into_iter().next()) {
        // The restore itself reports a list that cannot be read.
        if store.page(page).await.is_ok_and(|segments| segments.iter().any(|segment| segment.earliest < cutoff)) {
            return eprintln!(
                "warning: with a `retention.age` of {age}, this cluster hides and drops the backup's records from before {:.0}. To read \
                 them, restore into a new cluster with a longer age, and pass --other-retention",
                to_rfc3339(cutoff)
            );
        }
    }
}

fn retention_entry(RetentionReport { age, bytes, rules }: RetentionReport) -> BackupRetention {
    let rule = |RetentionRuleReport { selector, age, tenant }| BackupRetentionRule { selector, age, tenant };
    BackupRetention { age, bytes, rules: rules.into_iter().map(rule).collect() }
}

/// Fails if both clusters report their retention settings and they differ. `source` says where the first were saved, and
/// `waiting` has those that were not in force yet.
pub(crate) fn check_same_retention(
    source: &str,
    in_backup: Option<&BackupRetention>,
    waiting: Option<&BackupRetention>,
    in_cluster: Option<&BackupRetention>,
) -> Result<()> {
    let (Some(in_backup), Some(in_cluster)) = (in_backup, in_cluster) else { return Ok(()) };
    let note = waiting.map(|waiting| {
        format!(
            "the old cluster's file said \"{}\", which it was still waiting to put in force, as in the day after a change or an upgrade. \
             Unless that was a mistake, set it here and pass --other-retention, or expired records are shown",
            describe_retention(waiting)
        )
    });
    if in_backup == in_cluster {
        note.iter().for_each(|note| eprintln!("warning: {note}"));
        return Ok(());
    }
    let advice = note.map_or_else(|| "Set".to_owned(), |note| format!("But {note}. Otherwise set"));
    bail!(
        "the retention settings of this cluster differ from those in the {source}, which could expose hidden records, or hide \
         or delete visible ones:\n  {:<8} {}\n  cluster: {}\n{advice} the following in the cluster file of every node and run \
         `millpond config reload --all`, or continue with --other-retention:\n\n{}",
        format!("{source}:"),
        describe_retention(in_backup),
        describe_retention(in_cluster),
        table(in_backup)?
    )
}

/// Describes retention settings in one line.
fn describe_retention(BackupRetention { age, bytes, rules }: &BackupRetention) -> String {
    let rule = |BackupRetentionRule { selector, age, tenant }: &BackupRetentionRule| {
        let tenant = tenant.as_ref().map_or_else(String::new, |tenant| format!(" of {tenant}"));
        format!("{selector}{tenant} shown for {age}")
    };
    let age = age.iter().map(|age| format!("kept for {age}"));
    let bytes = bytes.iter().map(|bytes| format!("at most {bytes}"));
    let words: Vec<String> = age.chain(bytes).chain(rules.iter().map(rule)).collect();
    if words.is_empty() { "kept forever".to_owned() } else { words.join(", ") }
}

/// Formats retention settings as a cluster file's TOML table.
fn table(retention: &BackupRetention) -> Result<String> {
    let table = toml::to_string(&BTreeMap::from([("retention", retention)]))?;
    Ok(if retention == &BackupRetention::default() { "# without [retention]".to_owned() } else { table })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_retention_mismatch_shows_both_settings_and_what_to_configure() {
        let rule = |tenant: Option<&str>| BackupRetentionRule {
            selector: r#"{app="debug"}"#.to_owned(),
            age: "1d".to_owned(),
            tenant: tenant.map(str::to_owned),
        };
        let in_backup = BackupRetention {
            age: Some("30d".to_owned()),
            bytes: Some("500 GiB".to_owned()),
            rules: vec![rule(None), rule(Some("acme"))],
        };
        assert!(check_same_retention("backup", Some(&in_backup), None, Some(&in_backup.clone())).is_ok());
        assert!(
            check_same_retention("backup", Some(&in_backup), None, None).is_ok()
                && check_same_retention("backup", None, None, Some(&in_backup)).is_ok()
        );
        let message = check_same_retention("backup", Some(&in_backup), None, Some(&BackupRetention::default()))
            .unwrap_err()
            .to_string();
        assert!(message.contains("  cluster: kept forever\n"), "{message}");
        let shown = "kept for 30d, at most 500 GiB, {app=\"debug\"} shown for 1d, {app=\"debug\"} of acme shown for 1d";
        assert!(message.contains(shown), "{message}");
        let (_, table) = message.split_once("\n\n").unwrap();
        let read: toml::Table = table.parse().unwrap();
        assert_eq!(read["retention"]["rules"].as_array().unwrap().len(), 2, "{table}");
        let message = check_same_retention("backup", Some(&BackupRetention::default()), None, Some(&in_backup))
            .unwrap_err()
            .to_string();
        assert!(message.ends_with("# without [retention]"), "{message}");
    }
}
