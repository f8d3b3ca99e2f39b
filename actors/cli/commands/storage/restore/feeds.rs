//! Restores feeds.

use std::collections::BTreeMap;

use anyhow::{Context as _, Result};
use bytes::Bytes;
use hyper::Method;
use millpond_api::kafka::{FEEDS_PATH, FeedChange, FeedList, FeedRequest};

use super::RestoreTarget;
use super::access::names;
use crate::commands::{percent_encode, pluralize};
use crate::output::confirmation::StoredChange as _;

/// Stores each tenant's feeds. One that the cluster already has is newer than the backup, and is kept.
pub(super) async fn restore(target: &RestoreTarget, saved: &BTreeMap<String, BTreeMap<String, String>>) -> Result<()> {
    let (mut restored, mut kept) = (0, Vec::new());
    for (tenant, feeds) in saved {
        let headers = [("x-scope-orgid", tenant.as_str()), ("content-type", "application/json")];
        let present = target.request_json::<FeedList>(Method::GET, FEEDS_PATH, &headers, Bytes::new()).await;
        let present = present.context("the backup has feeds, so the cluster must be fully upgraded")?.feeds;
        for (name, query) in feeds {
            let full_name = format!("{tenant}/{name}");
            if present.iter().any(|own| own.name == *name && own.query != *query) {
                kept.push(full_name);
                continue;
            }
            let path = format!("{FEEDS_PATH}/{}?restore=true", percent_encode(name));
            let body = serde_json::to_vec(&FeedRequest { query: query.clone(), replace: false })?;
            let change = target.request_json::<FeedChange>(Method::PUT, &path, &headers, body.into()).await;
            let change = change.with_context(|| format!("cannot restore the feed {}", names([&full_name])))?;
            if let Some(unconfirmed) = change.describe_unconfirmed() {
                eprintln!("warning: {unconfirmed}; check `millpond node list` before consumers start");
            }
            restored += 1;
        }
    }
    if restored > 0 {
        say!("restored {}; messages get new offsets", pluralize(restored, "feeds"))?;
    }
    if !kept.is_empty() {
        say!("kept this cluster's own feeds of these names: {}", names(&kept))?;
    }
    Ok(())
}
