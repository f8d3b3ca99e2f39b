//! Restores tenant limits and tokens, and reports what was skipped.

use std::collections::BTreeMap;

use anyhow::{Context as _, Result, ensure};
use millpond_api::restore::{RestoreStep, RestoredToken};
use millpond_core::access::TenantLimits;
use millpond_core::backup::{BackupAccess, BackupManifest, BackupToken, TenantLimitsRestorePlan};
use millpond_core::consumer::SavedGroup;
use millpond_core::limits;

use super::RestoreTarget;
use crate::cluster::Refusal;
use crate::commands::{NodesArgs, fetch_json, pluralize};

const UNSUPPORTED_VERSION: &str =
    "the cluster runs an older version that cannot restore tokens and limits: upgrade it first";

/// Returns the warning for a backup from a version that saved neither tokens nor limits.
pub(super) fn not_saved_warning(manifest: &BackupManifest) -> String {
    format!(
        "backup {} was created by millpond {}, which did not save tokens or tenant limits. If the cluster had any, recreate them \
         with `millpond token create` and `millpond tenant set`. Until then, records that a tenant's retention used to hide are \
         visible",
        manifest.id, manifest.version
    )
}

/// Returns the notice for a restore without `--tokens`.
pub(super) fn skipped_tokens_notice(tokens: &[BackupToken]) -> String {
    format!(
        "skipped {} ({}), because they may have been revoked after the backup. Create new tokens, or run this command again with \
         --tokens",
        pluralize(tokens.len() as u64, "tokens"),
        names(tokens.iter().map(|entry| &entry.token.name))
    )
}

/// Joins names and escapes their control characters, because they come from the backup and are untrusted.
pub(super) fn names<'a>(names: impl IntoIterator<Item = &'a String>) -> String {
    names.into_iter().map(|name| name.escape_debug().to_string()).collect::<Vec<_>>().join(", ")
}

/// Compares the tenant limits in the backup with the cluster's, and returns which to restore. Changes nothing.
pub(super) async fn plan(
    nodes: &NodesArgs,
    saved: &BackupAccess,
    other_retention: bool,
) -> Result<TenantLimitsRestorePlan> {
    let present: BTreeMap<String, TenantLimits> = match fetch_json(nodes, "/api/v1/tenants").await {
        // The oldest clusters have no limits.
        Err(error) if Refusal::of(&error).is_some_and(|it| it.response.status == 404) => BTreeMap::new(),
        present => present?,
    };
    for (tenant, _) in
        present.iter().filter(|(tenant, it)| it.retention_seconds.is_some() && !saved.tenants.contains_key(*tenant))
    {
        let tenant = names([tenant]);
        eprintln!(
            "warning: tenant {tenant} has a retention only in this cluster, which may hide restored records; see `millpond tenant list`"
        );
    }
    let plan = saved.plan_limits(&present);
    ensure!(
        other_retention || plan.other_retention.is_empty(),
        "these tenants have a different retention in this cluster than in the backup: {}. Run `millpond tenant clear` for each to \
         use the backup's limits, or keep this cluster's with --other-retention",
        names(&plan.other_retention)
    );
    Ok(plan)
}

pub(super) async fn restore_limits(target: &RestoreTarget, plan: TenantLimitsRestorePlan) -> Result<()> {
    let set: Vec<_> = plan.set.clone().into_iter().collect();
    for batch in set.chunks(limits::RESTORE_ACCESS_BATCH) {
        let done = target.step(RestoreStep::Limits(batch.iter().cloned().collect())).await;
        done.context("restoring tenant limits")?.context(UNSUPPORTED_VERSION)?;
    }
    if !set.is_empty() {
        say!("restored the limits of {}: {}", pluralize(set.len() as u64, "tenants"), names(plan.set.keys()))?;
    }
    if !plan.kept.is_empty() {
        say!("kept this cluster's existing limits for these tenants: {}", names(&plan.kept))?;
    }
    Ok(())
}

/// Makes consumers skip at once what the backup's cluster had long hidden, and nothing that may have been a mistake there. A `merge` ends
/// no wait, because the rules are new to the cluster's own records.
pub(super) async fn restore_waits(target: &RestoreTarget, saved: Option<&BackupAccess>, merge: bool) -> Result<()> {
    if merge && saved.is_some_and(|saved| saved.tenants.values().any(|it| it.retention_seconds.is_some())) {
        eprintln!(
            "warning: the retention of the backup's tenants also hides this cluster's own records; see `millpond tenant list`. If it is \
             new here, Kafka's consumers get what it hides for `retention.free_after`"
        );
    }
    let mut waits = match saved.and_then(|saved| saved.waits.clone()) {
        Some(waits) => waits,
        None if merge => return Ok(()),
        None => return target.step(RestoreStep::Waits(None)).await.map(drop),
    };
    waits.retain(|wait| !merge || wait.inherited.is_some());
    for batch in waits.chunks(limits::RESTORE_ACCESS_BATCH) {
        target
            .step(RestoreStep::Waits(Some(batch.to_vec())))
            .await
            .context("restoring the waits of retention rules")?;
    }
    if waits.iter().any(|wait| wait.inherited.is_some()) {
        eprintln!(
            "warning: some of the backup's retention rules or tenant limits were new, and wait again here. If they were a mistake, undo \
             them within `retention.free_after`"
        );
    }
    Ok(())
}

pub(super) async fn restore_groups(target: &RestoreTarget, groups: &[SavedGroup]) -> Result<()> {
    if !groups.is_empty() {
        eprintln!("restoring {}", pluralize(groups.len() as u64, "consumer groups"));
    }
    for batch in groups.chunks(limits::RESTORE_ACCESS_BATCH) {
        let report = target.step(RestoreStep::Groups(batch.to_vec())).await.context("restoring consumer groups")?;
        for (name, why) in report.context(UNSUPPORTED_VERSION)?.refused {
            eprintln!("warning: skipped the consumer group {}: {}", names([&name]), why.escape_debug());
        }
    }
    Ok(())
}

pub(super) async fn restore_tokens(target: &RestoreTarget, tokens: &[BackupToken]) -> Result<()> {
    let mut restored = Vec::new();
    for batch in tokens.chunks(limits::RESTORE_ACCESS_BATCH) {
        let restored_token = |entry: &BackupToken| RestoredToken { sha256: entry.sha256, token: entry.token.clone() };
        let step = RestoreStep::Tokens(batch.iter().map(restored_token).collect());
        let report = target.step(step).await.context("restoring tokens")?.context(UNSUPPORTED_VERSION)?;
        for name in batch.iter().map(|entry| &entry.token.name) {
            match report.refused.get(name) {
                Some(why) => say!("skipped token {}: {}", names([name]), why.escape_debug())?,
                None => restored.push(name),
            }
        }
    }
    if !restored.is_empty() {
        let count = pluralize(restored.len() as u64, "tokens");
        say!("restored {count}: {}. If any of them were revoked after the backup, revoke them again", names(restored))?;
    }
    Ok(())
}
