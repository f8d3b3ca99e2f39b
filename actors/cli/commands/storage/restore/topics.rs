//! Restores Kafka's topics.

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

/// The cluster keeps the format of a topic that it already decodes.
pub(super) async fn restore(target: &RestoreTarget, saved: &[KnownTopic]) -> Result<()> {
    let mut restored = 0;
    for KnownTopic { tenant, name, format } in saved {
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
/// records tell that it was raw in 0.2.0, so this comes after them.
pub(super) async fn warn_of_other_formats(target: &RestoreTarget, saved: &[KnownTopic]) {
    // A cluster that predates formats has no list.
    let present = target.request_json::<TopicList>(Method::GET, TOPICS_PATH, &[], Bytes::new()).await;
    for ListedTopic { tenant, name, format } in present.into_iter().flat_map(|list| list.topics) {
        let before = match saved.iter().find(|topic| topic.tenant == tenant && topic.name == name) {
            _ if format == TopicFormat::Raw => continue,
            Some(topic) => topic.format,
            None if name == KnownTopic::OF_COLLECTOR && has_raw_messages(target, &tenant, &name).await => {
                TopicFormat::Raw
            }
            None => continue,
        };
        if format != before {
            let (name, tenant) = (escaped(&name), escaped(&tenant));
            eprintln!(
                "warning: the topic {name} was {before}, but this cluster decodes its new messages as {format}; to change that, run \
                 `millpond topic set {name} --format {before} --tenant {tenant}`"
            );
        }
    }
}

async fn has_raw_messages(target: &RestoreTarget, tenant: &str, name: &str) -> bool {
    let query = percent_encode(&Topic::of_raw_messages(name).to_string());
    let (path, headers) =
        (format!("/loki/api/v1/query_range?limit=1&start=0&query={query}"), [("x-scope-orgid", tenant)]);
    let found = target.request_json::<Value>(Method::GET, &path, &headers, Bytes::new()).await;
    found.is_ok_and(|found| found.pointer("/data/result/0").is_some())
}
