//! Restores Kafka's topics.

use anyhow::{Context as _, Result};
use hyper::Method;
use millpond_api::kafka::{TOPICS_PATH, TopicChange, TopicRequest};
use millpond_core::kafka::topic::KnownTopic;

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
        if let Some(kept) = change.format.filter(|kept| kept != format) {
            let (topic, [name, tenant]) = (names([&format!("{tenant}/{name}")]), [name, tenant].map(|it| escaped(it)));
            eprintln!(
                "warning: the topic {topic} was {format} in the backup, but this cluster already decodes it as {kept}; to change that, run \
                 `millpond topic set {name} --format {format} --tenant {tenant}`"
            );
        }
    }
    Ok(say!("topics: restored {restored} of {}", saved.len())?)
}
