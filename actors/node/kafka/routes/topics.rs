//! Lists topics, sets their format, and takes them off the list. A change waits for every node, because each decodes the messages that it receives.

use std::sync::Arc;

use axum::extract::Request;
use axum::http::StatusCode;
use axum::response::Response;
use millpond_api::kafka::{ListedTopic, TopicChange, TopicList, TopicRequest};
use millpond_core::cluster::{ClusterState, Versioned};
use millpond_core::id::{ClusterVersion, RaftIndex};
use millpond_core::kafka::login;
use millpond_core::kafka::topic::{Feed, KnownTopic};
use millpond_core::protocol::kafka::TopicFormat;

use super::feeds::target;
use super::read_tenants;
use crate::http::auth::caller_identity;
use crate::http::common::body::read_json_limited;
use crate::http::error::RequestError;
use crate::kafka::KafkaHandle;
use crate::kafka::known_topics::is_known;
use crate::metadata::catalogue::update_catalogue;
use crate::metadata::routes::catalogue::{audited, is_restore, unavailable, unconfirmed_nodes, upgraded_cluster};
use crate::metadata::routes::listing::{ListingOwner, json_listing};

const BODY_BYTES_MAX: usize = 1 << 10;

pub(super) async fn list(kafka: KafkaHandle, request: Request) -> Result<Response, RequestError> {
    let (tenants, principal) = (read_tenants(&request)?, caller_identity(&request)?);
    let (owner, mut unknown) = (ListingOwner::of(&request)?, Vec::new());
    drop(request);
    for tenant in
        tenants.0.clone().or_else(|| Some([login::tenant(&principal, None, "").ok()?].into())).into_iter().flatten()
    {
        let names = kafka.unknown_topics(&tenant).await.into_iter();
        unknown.extend(names.map(|name| KnownTopic::new(&tenant, &name, TopicFormat::Raw)));
    }
    let cluster = kafka.context.current_cluster().await?;
    let build = move || {
        unknown.retain(|topic| !is_known(cluster.catalogue(), &topic.tenant, &topic.name));
        let all = cluster
            .catalogue()
            .all::<KnownTopic>()
            .map_err(unavailable)?
            .into_iter()
            .map(|stored| stored.value)
            .chain(unknown);
        let is_feed =
            |topic: &KnownTopic| Feed::version(cluster.catalogue(), &topic.tenant, &topic.name) > RaftIndex(0);
        let mut topics = Vec::from_iter(all.filter(|topic| tenants.contains(&topic.tenant) && !is_feed(topic)));
        KnownTopic::retain_selected(&mut topics, &principal.grant.matchers);
        topics.sort_by(|one, other| (&one.tenant, &one.name).cmp(&(&other.tenant, &other.name)));
        let listed = |KnownTopic { tenant, name, format, .. }| ListedTopic { tenant, name, format };
        Ok(TopicList { topics: topics.into_iter().map(listed).collect() })
    };
    json_listing(&kafka.context, owner, build).await
}

pub(super) async fn put(kafka: KafkaHandle, request: Request) -> Result<Response, RequestError> {
    let ((tenant, name), is_restore) = (target(&request)?, is_restore(&request)?);
    let TopicRequest { format } = read_json_limited(request, BODY_BYTES_MAX).await?;
    let before = upgraded_cluster(&kafka.context, ClusterVersion::RECOVERY, "topics with a format").await?;
    let (object, topic) = (KnownTopic::object_name(&tenant, &name), KnownTopic::new(&tenant, &name, format));
    let decide = async |cluster: Arc<ClusterState>| {
        if !is_restore && Feed::version(cluster.catalogue(), &topic.tenant, &topic.name) > RaftIndex(0) {
            let why = format!("{} is a feed, which takes no messages; choose another name", topic.name);
            return Err(RequestError::new(StatusCode::CONFLICT, why));
        }
        // A producer may have created a raw topic before the restore came to it.
        let stays = |old: Versioned<KnownTopic>| {
            old.value == topic || is_restore && old.value.format != TopicFormat::Raw && !old.value.is_provisional
        };
        let is_changed = !cluster.catalogue().get(&object).map_err(unavailable)?.is_some_and(stays);
        let limited = (!is_restore).then(|| topic.tenant.clone());
        Ok(is_changed.then(|| cluster.within_quota(limited, cluster.catalogue().put(&object, &topic))))
    };
    let changed = update_catalogue(&kafka.context, before, decide).await?;
    let detail = format!("set the topic {name} of tenant {tenant} to {format}");
    // A restore would wait for an absent node with each of its topics.
    let unconfirmed_nodes = if is_restore { Vec::new() } else { unconfirmed_nodes(&kafka.context).await? };
    Ok(audited(&TopicChange { tenant, name, changed, unconfirmed_nodes }, detail))
}

pub(super) async fn delete(kafka: KafkaHandle, request: Request) -> Result<Response, RequestError> {
    let (tenant, name) = target(&request)?;
    let before = upgraded_cluster(&kafka.context, ClusterVersion::RECOVERY, "topics with a format").await?;
    let decide = async |cluster: Arc<ClusterState>| {
        let old = cluster.catalogue().get::<KnownTopic>(&KnownTopic::object_name(&tenant, &name));
        let old = old.map_err(unavailable)?;
        if old.as_ref().is_some_and(|old| old.value.format != TopicFormat::Raw) {
            let why = format!(
                "the next messages of {name} would be stored raw, where fewer secrets are redacted; if that is intended, first run \
                 `millpond topic set {name} --format raw`"
            );
            return Err(RequestError::new(StatusCode::CONFLICT, why));
        }
        Ok(old.as_ref().map(Versioned::remove))
    };
    let changed = update_catalogue(&kafka.context, before, decide).await?;
    let unconfirmed_nodes = unconfirmed_nodes(&kafka.context).await?;
    let detail = format!("delete the topic {name} of tenant {tenant}");
    Ok(audited(&TopicChange { tenant, name, changed, unconfirmed_nodes }, detail))
}
