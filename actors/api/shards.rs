//! `/api/v1/shards`: the fields that clients read.

use serde::Deserialize;

/// A replica in the response to `GET /api/v1/shards`.
#[derive(Clone, Debug, Deserialize)]
pub struct ApiReplicaStatus {
    pub node: u64,
    /// The replica's role, as far as the responding node knows: `leader`, or `follower` for every other replica.
    #[serde(default)]
    pub role: String,
}

/// A shard in the response to `GET /api/v1/shards`.
#[derive(Clone, Debug, Deserialize)]
pub struct ShardView {
    pub shard: u32,
    #[serde(default)]
    pub replicas: Vec<ApiReplicaStatus>,
    /// The leader's node, if known.
    pub leader: Option<u64>,
    #[serde(default)]
    pub leader_url: Option<String>,
    /// The offset that the shard's next record will get, according to the responding node.
    #[serde(default)]
    pub next_offset: u64,
}
