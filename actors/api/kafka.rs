//! Kafka's topics, feeds and consumer groups.

use std::collections::BTreeMap;

use millpond_base::consumer::TopicFormat;
use serde::{Deserialize, Serialize};

/// `GET` lists the known topics of the request's tenants. `PUT` and `DELETE` on `/NAME` below it change one.
pub const TOPICS_PATH: &str = "/api/v1/topics";
/// `GET` lists the feeds of the request's tenants. `PUT` and `DELETE` on `/NAME` below it change one.
pub const FEEDS_PATH: &str = "/api/v1/feeds";
/// `GET` lists the consumer groups of the request's tenants, without their members and partitions.
pub const GROUPS_PATH: &str = "/api/v1/consumer-groups";
/// `GET` and `DELETE` for the group in the parameter `name`. A group's name may be any text, even `..`, so it is not in the path.
pub const GROUP_PATH: &str = "/api/v1/consumer-group";
/// `POST` moves the offsets of the group in the parameter `name`.
pub const GROUP_RESET_PATH: &str = "/api/v1/consumer-group/reset";

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TopicList {
    /// Sorted by tenant and name.
    pub topics: Vec<ListedTopic>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListedTopic {
    pub tenant: String,
    pub name: String,
    pub format: TopicFormat,
}

/// The body of `PUT`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TopicRequest {
    pub format: TopicFormat,
}

/// The response to `PUT` and `DELETE`. Its members mean the same as those of [`FeedChange`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TopicChange {
    pub tenant: String,
    pub name: String,
    pub changed: bool,
    pub unconfirmed_nodes: Vec<u64>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FeedReport {
    pub tenant: String,
    pub name: String,
    pub query: String,
    pub author: String,
    /// In RFC 3339 format.
    pub changed_at: String,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FeedList {
    /// Sorted by tenant and name.
    pub feeds: Vec<FeedReport>,
}

/// The body of `PUT`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct FeedRequest {
    pub query: String,
    /// Whether a feed of this name may get another query.
    #[serde(default)]
    pub replace: bool,
}

/// The response to `PUT` and `DELETE`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FeedChange {
    pub tenant: String,
    pub name: String,
    /// False if the feed already had this query, or for `DELETE`, did not exist.
    pub changed: bool,
    /// The nodes that have not confirmed the change in time. It is stored, and they apply it when they reach the metadata group.
    pub unconfirmed_nodes: Vec<u64>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct GroupList {
    /// Sorted by tenant, name and selector.
    pub groups: Vec<GroupReport>,
    /// Why the coordinator could not be asked. Groups that have never committed are then missing.
    pub members_unknown: Option<String>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GroupReport {
    pub tenant: String,
    pub name: String,
    /// The stream selector of the members' tokens, or empty.
    pub selector: String,
    pub state: GroupState,
    /// `None` if the state is unknown.
    pub member_count: Option<usize>,
    /// Only in the report of one group.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub members: Vec<MemberReport>,
    /// The topics with a committed offset or an assigned partition, sorted by name.
    pub topics: Vec<TopicReport>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum GroupState {
    /// Each member has its partitions.
    Stable,
    Rebalancing,
    /// The group has committed offsets, but no members.
    Empty,
    Unknown,
}

impl std::fmt::Display for GroupState {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.serialize(f)
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberReport {
    pub id: String,
    pub client: String,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TopicReport {
    pub name: String,
    pub is_feed: bool,
    /// The sum over the partitions that have a committed offset.
    pub lag: Lag,
    /// The number of partitions that have none, whether they are assigned or not.
    pub uncommitted_partitions: u32,
    /// The partitions that are assigned or have a committed offset. Only in the report of one group.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub partitions: Vec<PartitionReport>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PartitionReport {
    pub partition: u32,
    pub committed: Option<u64>,
    /// The offset after the shard's last record, of whichever topic. `None` if its leader has not responded.
    pub end: Option<u64>,
    pub lag: Lag,
    /// The id of the member that it is assigned to.
    pub member: Option<String>,
}

/// The messages that a group has yet to consume.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "state", rename_all = "lowercase")]
pub enum Lag {
    Counted {
        messages: u64,
        /// Whether retention has removed records after the committed offset. They are not counted, and may have been of other topics.
        expired: bool,
    },
    /// No offset is committed, so the consumer's settings decide where it starts.
    Uncommitted,
    Unknown {
        reason: String,
    },
}

/// The response to `DELETE` on [`GROUP_PATH`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeletedGroup {
    pub tenant: String,
    pub name: String,
    pub selector: String,
}

/// The body of `POST` on [`GROUP_RESET_PATH`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ResetRequest {
    /// `earliest`, `latest`, or a time in RFC 3339 format.
    pub to: String,
    /// If empty, all topics for which the group has offsets.
    #[serde(default)]
    pub topics: Vec<String>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ResetGroup {
    pub tenant: String,
    pub name: String,
    pub selector: String,
    /// The new offset of each partition, by topic.
    pub offsets: BTreeMap<String, Vec<i64>>,
}
