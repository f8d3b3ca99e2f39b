//! Restores Kafka's topics.

use std::collections::BTreeSet;

use anyhow::{Context as _, Result};
use bytes::Bytes;
use hyper::Method;
use millpond_api::kafka::{ListedTopic, TOPICS_PATH, TopicChange, TopicList, TopicRequest};
use millpond_core::kafka::topic::{KnownTopic, Topic};
use millpond_core::protocol::kafka::TopicFormat;
use serde_json::Value;

use super::RestoreTarget;
use super::access::names;
use crate::commands::percent_encode;
use crate::output::escape::escaped;

/// A cluster that predates formats has none.
async fn list(target: &RestoreTarget) -> Result<Vec<ListedTopic>> {
    let list = target.request_if_supported::<TopicList>(Method::GET, TOPICS_PATH, &[], Bytes::new()).await;
    Ok(list.context("cannot list the cluster's topics")?.map(|list| list.topics).unwrap_or_default())
}

/// The cluster keeps the format of a topic that it already decodes, and in a merge that of every topic.
pub(super) async fn restore(target: &RestoreTarget, saved: &[KnownTopic], merge: bool) -> Result<()> {
    let (mut restored, own) = (0, if merge { list(target).await? } else { Vec::new() });
    let own = BTreeSet::from_iter(own.iter().map(|topic| (&topic.tenant, &topic.name)));
    // This cluster finds a provisional format from the restored records.
    let is_restored = |topic: &&KnownTopic| !topic.is_provisional && !own.contains(&(&topic.tenant, &topic.name));
    for KnownTopic { tenant, name, format, .. } in saved.iter().filter(is_restored) {
        let headers = [("x-scope-orgid", tenant.as_str()), ("content-type", "application/json")];
        let path = format!("{TOPICS_PATH}/{}?restore=true", percent_encode(name));
        let body = serde_json::to_vec(&TopicRequest { format: *format })?;
        let change = target.request_json::<TopicChange>(Method::PUT, &path, &headers, body.into()).await;
        let change =
            change.with_context(|| format!("cannot restore the topic {}", names([&format!("{tenant}/{name}")])))?;
        restored += usize::from(change.changed);
    }
    Ok(say!("topics: restored {restored} of {}", saved.len())?)
}

/// Names the topics that the cluster decodes otherwise than the backup's did. A running client may have created the Collector's. Only its
/// records tell that it was raw in 0.2.0, so this comes after them. In a merge they may be the cluster's own.
pub(super) async fn warn_of_other_formats(target: &RestoreTarget, saved: &[KnownTopic], merge: bool) -> Result<()> {
    for ListedTopic { tenant, name, format } in list(target).await? {
        let before =
            match saved.iter().find(|topic| !topic.is_provisional && topic.tenant == tenant && topic.name == name) {
                Some(topic) => topic.format,
                None if merge || format == TopicFormat::Raw => continue,
                None if name == KnownTopic::OF_COLLECTOR && has_raw_messages(target, &tenant, &name).await? => {
                    TopicFormat::Raw
                }
                None => continue,
            };
        if format != before {
            let (name, tenant) = (escaped(&name), escaped(&tenant));
            eprintln!(
                "warning: the topic {name} was {before}, but its new messages are {format} in this cluster; to change that, run \
                 `millpond topic set {name} --format {before} --tenant {tenant}`"
            );
        }
    }
    Ok(())
}

async fn has_raw_messages(target: &RestoreTarget, tenant: &str, name: &str) -> Result<bool> {
    let query = percent_encode(&Topic::of_raw_messages(name).to_string());
    let (path, headers) =
        (format!("/loki/api/v1/query_range?limit=1&start=0&query={query}"), [("x-scope-orgid", tenant)]);
    let found = target.request_json::<Value>(Method::GET, &path, &headers, Bytes::new()).await?;
    Ok(found.pointer("/data/result/0").is_some())
}
