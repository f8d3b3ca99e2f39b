//! Restores rule groups.

use anyhow::{Context as _, Result};
use hyper::Method;
use millpond_api::rules::{RESTORE_RULES_PATH, RestoredGroup, RestoredGroupReport};
use millpond_core::backup::BackupRuleGroup;

use super::{RestoreTarget, refusal};
use crate::commands::pluralize;

/// Restores the groups unless `skip` is set. Returns true if none remains to be restored.
pub(super) async fn restore(target: &RestoreTarget, groups: &[BackupRuleGroup], skip: bool) -> Result<bool> {
    let count = |groups: usize| pluralize(groups as u64, "rule groups");
    if skip {
        say!("skipped {}; to restore them, run this command again without --no-rules", count(groups.len()))?;
        return Ok(false);
    }
    let (mut restored, mut warnings) = (0, std::collections::BTreeSet::new());
    for BackupRuleGroup { tenant, namespace, author, selector, yaml } in groups.iter().cloned() {
        let place = format!("namespace {} of tenant {}", namespace.escape_debug(), tenant.escape_debug());
        let body = serde_json::to_vec(&RestoredGroup { tenant, namespace, author, selector, yaml })?;
        let headers = [("content-type", "application/json")];
        let response = target.client.request(Method::POST, RESTORE_RULES_PATH, &headers, body.into()).await?;
        if !response.status.is_success() {
            let error = refusal(RESTORE_RULES_PATH, response.status, &response.text());
            return Err(error.context(format!("the records are restored, but not a rule group in {place}")));
        }
        let report: RestoredGroupReport = serde_json::from_slice(&response.body).context("unexpected response")?;
        restored += usize::from(report.restored);
        warnings.extend(report.warnings.iter().map(|warning| format!("warning: {place}: {warning}")));
    }
    warnings.iter().for_each(|warning| eprintln!("{warning}"));
    say!("restored {}", count(restored))?;
    if restored < groups.len() {
        say!("kept this cluster's own version of {}", count(groups.len() - restored))?;
    }
    Ok(true)
}
