//! What outlives a cluster of a Kafka consumer group.

use serde::{Deserialize, Serialize};

/// A group and the topics for which it has committed offsets. The offsets are left out, because a new cluster assigns other ones.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SavedGroup {
    pub tenant: String,
    pub name: String,
    /// The stream selector of the members' tokens in LogQL, or empty.
    pub selector: String,
    pub topics: Vec<String>,
}
