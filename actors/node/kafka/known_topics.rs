//! Makes topics known to the catalogue, and lists them.
//!
//! Topics can also have records without being known: those of older releases, of an attached tier or of other protocols, and those beyond
//! the quota. A node looks for them now and then while clients list topics, and remembers them if it cannot store them.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use millpond_core::backup::RestoreProgress;
use millpond_core::cluster::{Catalogue, ClusterCommand, ClusterState, UndecodableObject, Versioned};
use millpond_core::id::{ClusterVersion, RaftIndex};
use millpond_core::kafka::error::{ErrorCode, Refusal};
use millpond_core::kafka::topic::{Feed, KnownTopic, Topic, check_name, tenant_prefix};
use millpond_core::limits;
use millpond_core::matcher::Matcher;
use millpond_core::protocol::kafka::{TOPIC_LABEL, TopicFormat};
use millpond_core::query::QueryError;
use millpond_core::query::ast::LogExpr;
use millpond_core::query::merge::ResultData;
use millpond_core::query::plan::{LogQuery, Query, SortDirection, StreamsResultKind};
use millpond_core::time::nanos;
use tokio::time::{Instant, timeout};

use super::{KafkaHandle, own_scope};
use crate::metadata::catalogue::{CatalogueError, change_catalogue, update_catalogue};
use crate::query::{QueryRequest, QueryScope};
use crate::runtime::supervision::{lock_unpoisoned, spawn_for_request};
use crate::runtime::tenant_slots::TenantSlots;

/// What a node remembers of its tenants' topics.
#[derive(Debug)]
pub(super) struct TopicMemory {
    tenants: Mutex<BTreeMap<String, UnknownTopics>>,
    finding: TenantSlots,
    storing: TenantSlots,
}

/// The topics of one tenant that the catalogue lacks.
#[derive(Debug, Default)]
struct UnknownTopics {
    searched_at: Option<Instant>,
    /// When a new topic could last not be stored.
    failed_at: Option<Instant>,
    /// The earliest time for the next search for a provisional format.
    settles_at: Option<Instant>,
    /// Each has the time at which a producer last asked for it, unless a search has found its records. kafka-go sends nothing until its
    /// topic is listed.
    names: BTreeMap<String, Option<Instant>>,
}

fn is_within(time: Option<Instant>, age: Duration) -> bool {
    time.is_some_and(|time| time.elapsed() < age)
}

impl UnknownTopics {
    fn note_request(&mut self, name: &str) {
        if let Some(asked_at) = self.names.get_mut(name) {
            *asked_at = asked_at.map(|_| Instant::now());
            return;
        }
        let asked = self.names.iter().filter_map(|(name, at)| Some(((*at)?, name)));
        if let Some((_, oldest)) = asked.clone().min().filter(|_| asked.count() >= limits::KAFKA_TOPICS_UNSTORED_MAX) {
            self.names.remove(&oldest.clone());
        }
        self.names.insert(name.to_owned(), Some(Instant::now()));
    }

    /// Takes the result of a search, or `None` if it has failed.
    fn note_search(&mut self, found: Option<Vec<String>>) {
        let is_kept =
            |asked_at: Option<Instant>| is_within(asked_at, limits::KAFKA_TOPICS_FOUND_EVERY) || found.is_none();
        self.names.retain(|_, asked_at| is_kept(*asked_at));
        self.names.extend(found.into_iter().flatten().map(|name| (name, None)));
        self.searched_at = Some(Instant::now());
    }

    fn is_worth_keeping(&self) -> bool {
        let is_recent = |time| is_within(time, limits::KAFKA_TOPICS_FOUND_EVERY);
        is_recent(self.searched_at.max(self.failed_at).max(self.settles_at))
            || self.names.values().any(|at| at.is_none() || is_recent(*at))
    }
}

impl Default for TopicMemory {
    fn default() -> Self {
        Self { tenants: Mutex::default(), finding: TenantSlots::new(1), storing: TenantSlots::new(1) }
    }
}

impl TopicMemory {
    fn with<T>(&self, tenant: &str, access: impl FnOnce(&mut UnknownTopics) -> T) -> T {
        let mut tenants = lock_unpoisoned(&self.tenants);
        if !tenants.contains_key(tenant) {
            tenants.retain(|_, topics| topics.is_worth_keeping());
        }
        access(tenants.entry(tenant.to_owned()).or_default())
    }
}

#[derive(Debug, thiserror::Error)]
pub(super) enum NewTopicError {
    #[error("topics are stored only after `millpond upgrade finish`")]
    OldCluster,
    #[error(transparent)]
    Catalogue(#[from] CatalogueError),
    #[error("cannot tell whether it has records: {0}")]
    Query(#[from] QueryError),
    #[error("the metadata group or a shard does not respond in time")]
    TimedOut,
}

impl From<NewTopicError> for Refusal {
    fn from(error: NewTopicError) -> Self {
        let code = match &error {
            NewTopicError::OldCluster => {
                return ErrorCode::TopicAlreadyExists.because("every topic exists: just produce to it");
            }
            NewTopicError::Catalogue(CatalogueError::Refused(_)) => ErrorCode::PolicyViolation,
            NewTopicError::Catalogue(_) | NewTopicError::Query(_) | NewTopicError::TimedOut => {
                ErrorCode::RequestTimedOut
            }
        };
        code.because(format!("cannot store the new topic: {error}"))
    }
}

/// Returns true if a topic or a feed has this name.
pub(super) fn is_known(catalogue: &Catalogue, tenant: &str, name: &str) -> bool {
    let object = KnownTopic::object_name(tenant, name);
    catalogue.version_of::<KnownTopic>(&object).max(catalogue.version_of::<Feed>(&object)) > RaftIndex(0)
}

impl KafkaHandle {
    fn stored_topic(&self, tenant: &str, name: &str) -> Result<Option<Versioned<KnownTopic>>, Refusal> {
        let stored = self.context.state.cluster().current().catalogue().get(&KnownTopic::object_name(tenant, name));
        stored.map_err(|error| ErrorCode::KafkaStorageError.because(error))
    }

    fn stored_format(&self, tenant: &str, name: &str) -> Result<TopicFormat, Refusal> {
        Ok(self.stored_topic(tenant, name)?.map(|stored| stored.value.format).unwrap_or_default())
    }

    /// Returns the format of a producer's messages, and makes a new topic known. If that fails, they are stored raw, unless the topic might
    /// be one to decode.
    pub(super) async fn format_for_write(&self, tenant: &str, name: &str) -> Result<TopicFormat, Refusal> {
        let freshness = self.context.state.freshness();
        // A node that has just started may have an old catalogue.
        if freshness.last_confirmation().is_none() {
            drop(timeout(limits::CATCH_UP_WAIT, freshness.catch_up()).await);
        }
        if is_known(self.context.state.cluster().current().catalogue(), tenant, name) {
            match self.stored_topic(tenant, name)? {
                Some(stored) if stored.value.is_provisional => self.settle_format(stored).await,
                stored => return Ok(stored.map(|stored| stored.value.format).unwrap_or_default()),
            }
            return self.stored_format(tenant, name);
        }
        let is_needed = name == KnownTopic::OF_COLLECTOR;
        let has_failed = self.topics.with(tenant, |topics| is_within(topics.failed_at, limits::KAFKA_TOPICS_RETRY));
        if is_needed || !has_failed {
            match self.create_topic(tenant, name).await {
                Ok(_) => return self.stored_format(tenant, name),
                Err(NewTopicError::OldCluster) => {}
                Err(error) if is_needed => return Err(error.into()),
                Err(error) => {
                    tracing::warn!(name: "topic_not_stored", tenant, topic = name, %error, "a new topic works, but may not be listed");
                    self.topics.with(tenant, |topics| topics.failed_at = Some(Instant::now()));
                }
            }
        }
        self.topics.with(tenant, |topics| topics.note_request(name));
        self.stored_format(tenant, name)
    }

    /// Returns false if the name is known already.
    pub(super) async fn create_topic(&self, tenant: &str, name: &str) -> Result<bool, NewTopicError> {
        let current = || self.context.state.cluster().current();
        if current().version() < ClusterVersion::RECOVERY {
            return Err(NewTopicError::OldCluster);
        }
        let decide = async |cluster: Arc<ClusterState>| {
            if is_known(cluster.catalogue(), tenant, name) {
                return Ok(None);
            }
            let is_collectors = name == KnownTopic::OF_COLLECTOR;
            let topic = if is_collectors {
                self.new_collectors_topic(tenant).await?
            } else {
                KnownTopic::new(tenant, name, TopicFormat::Raw)
            };
            let command = ClusterCommand::create_object(&KnownTopic::object_name(tenant, name), &topic);
            // The Collector would drop its batches, so its one topic is beyond the quota.
            Ok::<_, NewTopicError>(Some(cluster.within_quota((!is_collectors).then_some(topic.tenant), command)))
        };
        let create = async {
            let _turn = self.topics.storing.acquire(tenant).await;
            let is_new = update_catalogue(&self.context, current(), decide).await?;
            let mut changes = self.context.state.cluster().subscribe();
            drop(changes.wait_for(|cluster| is_known(cluster.catalogue(), tenant, name)).await);
            Ok(is_new)
        };
        timeout(limits::KAFKA_TOPICS_DEADLINE, create).await.unwrap_or(Err(NewTopicError::TimedOut))
    }

    fn found_since(&self) -> i64 {
        self.context.now().saturating_sub(nanos(limits::KAFKA_TOPICS_FOUND_FOR))
    }

    /// Returns true if the query matches a record with a timestamp in this range.
    pub(super) async fn has_records(
        &self,
        logs: LogExpr,
        times: Range<i64>,
        scope: QueryScope,
    ) -> Result<bool, QueryError> {
        let Range { start, end } = times;
        let newest = LogQuery { logs, start, end, limit: 1, direction: SortDirection::Backward, after: None };
        let has_records = |data| matches!(data, ResultData::Records(records) if !records.is_empty());
        self.queries.evaluate(QueryRequest::complete(Query::Logs(newest), scope), has_records).await
    }

    /// Returns the Collector's topic. The consumers of one with raw messages expect them unchanged. The recent records are searched first,
    /// because they need no tier.
    async fn collectors_topic(&self, tenant: &str, deadline: Duration) -> Result<KnownTopic, QueryError> {
        let name = KnownTopic::OF_COLLECTOR;
        let search = |times| self.has_records(Topic::of_raw_messages(name), times, own_scope(Some(tenant)));
        let local_for = self.context.config().cluster.tier.as_ref().map(|tier| tier.after.0);
        let recent = local_for.map_or(0, |age| self.context.now().saturating_sub(nanos(age))).max(self.found_since());
        let is_raw = async { Ok(search(recent..i64::MAX).await? || search(0..recent).await?) };
        let is_raw = timeout(deadline, is_raw).await.unwrap_or(Err(QueryError::Deadline))?;
        Ok(KnownTopic::new(tenant, name, if is_raw { TopicFormat::Raw } else { TopicFormat::Otlp }))
    }

    /// A tier that is slow or down must not stop the producers, and raw messages would escape redaction. So the topic is decoded until
    /// [`Self::settle_format`] knows better. A producer waits out any shorter trouble.
    async fn new_collectors_topic(&self, tenant: &str) -> Result<KnownTopic, QueryError> {
        match self.collectors_topic(tenant, limits::KAFKA_TOPICS_DEADLINE / 2).await {
            Err(error @ (QueryError::Busy { .. } | QueryError::TooManyQueries { .. } | QueryError::Cancelled)) => {
                Err(error)
            }
            Err(error) => {
                self.queries.shard_ends().await?.into_iter().try_for_each(|end| end.map(drop))?;
                tracing::warn!(name: "topic_format_provisional", tenant, %error, "the Collector's topic is decoded until its older days can be searched");
                Ok(KnownTopic {
                    is_provisional: true,
                    ..KnownTopic::new(tenant, KnownTopic::OF_COLLECTOR, TopicFormat::Otlp)
                })
            }
            found => found,
        }
    }

    /// Searches again for the format of a provisional topic, if that is due. The search goes on when the producer stops waiting.
    async fn settle_format(&self, stored: Versioned<KnownTopic>) {
        let (kafka, deadline) = (self.clone(), limits::KAFKA_TOPICS_FOUND_EVERY);
        let is_due = self.topics.with(&stored.value.tenant, |topics| {
            let is_due = topics.settles_at.is_none_or(|at| at <= Instant::now());
            if is_due {
                topics.settles_at = Some(Instant::now() + deadline);
            }
            is_due
        });
        if !is_due {
            return;
        }
        let settle = spawn_for_request(async move {
            let (context, tenant) = (&kafka.context, &stored.value.tenant);
            if let Ok(found) = kafka.collectors_topic(tenant, deadline).await {
                // The raw messages may be those of a merge, which keeps the format.
                let is_merged =
                    context.state.cluster().current().catalogue().version::<RestoreProgress>() > stored.version;
                let topic =
                    if is_merged { KnownTopic { is_provisional: false, ..stored.value.clone() } } else { found };
                if change_catalogue(context, stored.replace(&topic)).await.is_ok() {
                    tracing::warn!(name: "topic_format_settled", tenant, format = %topic.format, "the Collector's topic has its final format");
                    drop(context.current_cluster().await);
                }
            }
            kafka.topics.with(tenant, |topics| topics.settles_at = Some(Instant::now() + limits::KAFKA_TOPICS_RETRY));
        });
        drop(timeout(limits::KAFKA_TOPICS_DEADLINE / 2, settle).await);
    }

    async fn find_topics(&self, tenant: &str) -> Result<Vec<String>, QueryError> {
        let query =
            Query::streams(StreamsResultKind::Values(TOPIC_LABEL.to_owned()), &[], self.found_since(), i64::MAX)?;
        let texts = |data| if let ResultData::Texts(texts) = data { texts } else { Vec::new() };
        let found = self.queries.evaluate(QueryRequest::complete(query, own_scope(Some(tenant))), texts);
        timeout(limits::KAFKA_TOPICS_DEADLINE, found).await.unwrap_or(Err(QueryError::Deadline))
    }

    /// Returns the topics that have recent records or producers, but that the catalogue lacks. After a failure it repeats the last answer,
    /// because a subscription by pattern would otherwise lose its topics.
    pub(super) async fn unknown_topics(&self, tenant: &str) -> Vec<String> {
        let _turn = self.topics.finding.acquire(tenant).await;
        let cluster = self.context.state.cluster().current();
        let is_unknown = |name: &String| !is_known(cluster.catalogue(), tenant, name);
        let is_recent = self.topics.with(tenant, |it| is_within(it.searched_at, limits::KAFKA_TOPICS_FOUND_EVERY));
        if !is_recent || cluster.version() < ClusterVersion::RECOVERY {
            let warn = |error: &QueryError| {
                tracing::warn!(name: "topics_not_found", tenant, %error, "only the known topics are listed");
            };
            let mut found = self.find_topics(tenant).await.inspect_err(warn).ok();
            found.iter_mut().for_each(|names| names.retain(|name| check_name(name).is_ok() && is_unknown(name)));
            self.topics.with(tenant, |topics| topics.note_search(found.clone()));
            let (kafka, tenant) = (self.clone(), tenant.to_owned());
            spawn_for_request(async move {
                for name in found? {
                    kafka.create_topic(&tenant, &name).await.ok()?;
                }
                Some(())
            });
        }
        self.topics.with(tenant, |topics| topics.names.keys().cloned().collect())
    }

    /// Returns the topics that a token with this selector may see, by name, without the feeds.
    pub(super) async fn list_topics(&self, tenant: &str, selector: &[Matcher]) -> Result<Vec<KnownTopic>, String> {
        let unknown = self.unknown_topics(tenant).await;
        let (cluster, own, selector) = (self.context.state.cluster().current(), tenant.to_owned(), selector.to_vec());
        let list = move || {
            let (catalogue, prefix) = (cluster.catalogue(), tenant_prefix(&own));
            let stored = catalogue.list::<KnownTopic>(&prefix).filter_map(|(name, ..)| catalogue.get(name).transpose());
            let mut topics: Vec<KnownTopic> =
                stored.map(|stored| Ok(stored?.value)).collect::<Result<_, UndecodableObject>>()?;
            let unknown = unknown.into_iter().filter(|name| !is_known(catalogue, &own, name));
            topics.extend(unknown.map(|name| KnownTopic::new(&own, &name, TopicFormat::Raw)));
            topics.retain(|topic| Feed::version(catalogue, &own, &topic.name) == RaftIndex(0));
            KnownTopic::retain_selected(&mut topics, &selector);
            topics.sort_by(|one, other| one.name.cmp(&other.name));
            Ok::<_, UndecodableObject>(topics)
        };
        let listed = self.context.env.compute_for(tenant, list).await.ok_or("listing the topics was interrupted")?;
        listed.map_err(|error| error.to_string())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_topic_without_records_is_forgotten_once_its_producers_stop_asking() {
        let mut topics = UnknownTopics::default();
        for name in ["abandoned", "wanted", "written"] {
            topics.note_request(name);
        }
        tokio::time::advance(limits::KAFKA_TOPICS_FOUND_EVERY).await;
        topics.note_request("wanted");
        topics.note_search(Some(vec!["written".to_owned()]));
        topics.note_search(None);
        assert_eq!(Vec::from_iter(topics.names.keys()), ["wanted", "written"]);
        (0..2 * limits::KAFKA_TOPICS_UNSTORED_MAX).for_each(|number| topics.note_request(&number.to_string()));
        assert!(topics.names.len() == limits::KAFKA_TOPICS_UNSTORED_MAX + 1 && topics.names.contains_key("written"));
    }
}
