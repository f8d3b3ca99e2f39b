//! Restores ingest pipelines.

use std::collections::BTreeMap;

use anyhow::{Context as _, Result};
use bytes::Bytes;
use hyper::Method;
use millpond_api::pipelines::{PIPELINE_PATH, PIPELINES_PATH, PipelineChange, PipelineList};

use super::RestoreTarget;
use super::access::names;
use crate::commands::pluralize;
use crate::output::confirmation::StoredChange as _;

/// Stores each tenant's pipeline. One that the cluster already has is newer than the backup, and is kept.
pub(super) async fn restore(target: &RestoreTarget, saved: &BTreeMap<String, String>) -> Result<()> {
    let present = target.request_json::<PipelineList>(Method::GET, PIPELINES_PATH, &[], Bytes::new()).await;
    let present = present.context("the backup has pipelines, so the cluster must be fully upgraded")?.pipelines;
    let (path, mut restored, mut kept) = (format!("{PIPELINE_PATH}?restore=true"), Vec::new(), Vec::new());
    for (tenant, source) in saved {
        if present.iter().any(|own| own.tenant == *tenant && own.source != *source) {
            kept.push(tenant);
            continue;
        }
        let headers = [("x-scope-orgid", tenant.as_str())];
        let change = target.request_json::<PipelineChange>(Method::PUT, &path, &headers, source.clone().into());
        let change =
            change.await.with_context(|| format!("cannot restore the pipeline of tenant {}", names([tenant])))?;
        if let Some(unconfirmed) = change.describe_unconfirmed() {
            eprintln!("warning: {unconfirmed}; check `millpond node list` before clients write");
        }
        restored.push(tenant);
    }
    if !restored.is_empty() {
        say!("restored the pipelines of {}: {}", pluralize(restored.len() as u64, "tenants"), names(restored))?;
    }
    if !kept.is_empty() {
        say!("kept this cluster's own pipelines for these tenants: {}", names(kept))?;
    }
    Ok(())
}
