//! Topics and feeds. Every valid name is a topic, which has the records labelled with it, unless the tenant has a feed of that name.
//! The list of all topics has only the known ones.

use millpond_base::id::RaftIndex;
use millpond_base::label::SERVICE_LABEL;
use millpond_base::limits::KAFKA_TOPIC_BYTES_MAX;
use millpond_base::matcher::{LabelMatchOp, Matcher};
use millpond_cluster::{Catalogue, CatalogueValue, QuotaKind};
use millpond_decode::protocol::kafka::{Payload, TOPIC_LABEL, TopicFormat};
use millpond_query::ast::{LabelFilter, LogExpr, LogQlExpr, PipelineStage};
use millpond_query::budget::discarding;
use millpond_query::filters::CompiledLabelMatcher;
use millpond_query::plan::parse;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_128;

use crate::error::{ErrorCode, Refusal};

/// Checks Kafka's rules for the name of a topic.
pub fn check_name(name: &str) -> Result<(), Refusal> {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"._-".contains(&byte);
    if (1..=KAFKA_TOPIC_BYTES_MAX).contains(&name.len()) && name.bytes().all(is_allowed) && ![".", ".."].contains(&name)
    {
        return Ok(());
    }
    Err(ErrorCode::InvalidTopic.because(format!(
        "the name of a topic or feed must have 1 to {KAFKA_TOPIC_BYTES_MAX} letters, digits, `.`, `_` or `-`"
    )))
}

/// Returns the start of the names of a tenant's objects in the catalogue. A tenant's name has no slash.
pub fn tenant_prefix(tenant: &str) -> String {
    format!("{tenant}/")
}

/// Returns the name in the catalogue of a tenant's object. It is hashed, because Kafka's names may be longer than the catalogue's.
pub(crate) fn object_name(tenant: &str, name: &str) -> String {
    format!("{}{:032x}", tenant_prefix(tenant), xxh3_128(name.as_bytes()))
}

/// A topic that was created or written to.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KnownTopic {
    pub tenant: String,
    pub name: String,
    pub format: TopicFormat,
    /// Set while it is unknown whether the Collector's topic has raw messages of an earlier release.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_provisional: bool,
}

impl CatalogueValue for KnownTopic {
    const KIND: &'static str = QuotaKind::Topic.as_str();
}

impl KnownTopic {
    /// The default topic of the OpenTelemetry Collector's exporter.
    pub const OF_COLLECTOR: &str = "otlp_logs";

    pub fn new(tenant: &str, name: &str, format: TopicFormat) -> Self {
        Self { tenant: tenant.to_owned(), name: name.to_owned(), format, is_provisional: false }
    }

    pub fn object_name(tenant: &str, name: &str) -> String {
        object_name(tenant, name)
    }

    /// Keeps the topics of which a token with this selector may read a message. Only a decoded one has other labels than its name.
    pub fn retain_selected(topics: &mut Vec<Self>, selector: &[Matcher]) {
        for matcher in selector {
            let compiled = discarding(|| CompiledLabelMatcher::new(matcher));
            let matches = |value: &str| compiled.as_ref().is_ok_and(|compiled| compiled.matches(value));
            topics.retain(|Self { name, format, .. }| match &*matcher.name {
                TOPIC_LABEL => matches(name),
                _ if *format != TopicFormat::Raw => true,
                SERVICE_LABEL => matches(name),
                _ => matches(""),
            });
        }
    }
}

/// A read-only topic with the records that match a log query.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Feed {
    pub tenant: String,
    pub name: String,
    pub query: String,
    pub author: String,
    /// Nanoseconds since the Unix epoch.
    pub changed_at: i64,
}

impl CatalogueValue for Feed {
    const KIND: &'static str = QuotaKind::Feed.as_str();
}

impl Feed {
    pub fn object_name(tenant: &str, name: &str) -> String {
        object_name(tenant, name)
    }

    /// Returns the version of a feed, or 0 if there is none.
    pub fn version(catalogue: &Catalogue, tenant: &str, name: &str) -> RaftIndex {
        catalogue.version_of::<Self>(&object_name(tenant, name))
    }

    /// Parses the query of a feed.
    pub fn parse(query: &str) -> Result<LogExpr, String> {
        match discarding(|| parse(query)).map_err(|error| error.to_string())? {
            LogQlExpr::Logs(logs) => Ok(logs),
            LogQlExpr::Metric(_) => Err(r#"a feed needs a log query, such as {env="prod"} |= "error""#.to_owned()),
        }
    }
}

/// The records that a name stands for.
#[derive(Clone, Debug, PartialEq)]
pub struct Topic {
    pub logs: LogExpr,
    pub is_feed: bool,
}

impl Topic {
    /// Returns the topic of a name that no feed has.
    pub fn labelled(name: &str) -> Self {
        let matcher = Matcher { name: TOPIC_LABEL.to_owned(), op: LabelMatchOp::Equal, value: name.to_owned() };
        Self { logs: LogExpr { matchers: vec![matcher], stages: Vec::new() }, is_feed: false }
    }

    /// Returns the query for those of its records that were not decoded.
    pub fn of_raw_messages(name: &str) -> LogExpr {
        let mut logs = Self::labelled(name).logs;
        logs.matchers.push(Matcher { name: SERVICE_LABEL.to_owned(), op: LabelMatchOp::Equal, value: name.to_owned() });
        // Text that could not be decoded has the same labels.
        logs.stages.push(PipelineStage::Labels(LabelFilter::Text(Payload::absent())));
        logs
    }
}
