//! Request and response types of `/api/v1/backup`.

use millpond_base::entry::TierEntry;
use serde::{Deserialize, Serialize};

/// The body of `POST /api/v1/backup`, which starts a backup of the cluster, and of `POST /api/v1/backup/forget`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct BackupRequest {
    /// The destination: `file:///DIRECTORY` on the node, `s3://BUCKET/PREFIX`, `gs://BUCKET/PREFIX` or `az://CONTAINER/PREFIX`.
    pub url: String,
    /// Whether the backup uploads every segment again. Older nodes reject the field.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub full: bool,
}

/// What to do with the delete requests that another cluster has made. Only the operator knows whether that was a copy for a test.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum LaterDeletes {
    Apply,
    Ignore,
}

/// The body of `POST /api/v1/stores/adopt`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct AdoptRequest {
    pub url: String,
    /// Required if the store has requests that the cluster does not know.
    #[serde(default)]
    pub later_deletes: Option<LaterDeletes>,
    /// Required if the store is empty, or has records that the cluster lacks.
    #[serde(default)]
    pub accept_data_loss: bool,
}

/// The body of `POST /api/v1/stores/detach`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct DetachRequest {
    pub url: String,
    /// Required if no other cluster could attach the tier afterwards.
    #[serde(default)]
    pub accept_data_loss: bool,
}

/// The body of `POST /api/v1/stores/move`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct MoveStoreRequest {
    pub from: String,
    pub to: String,
    /// Required if the tier is lost and the copy is incomplete.
    #[serde(default)]
    pub accept_data_loss: bool,
}

/// The body of `POST /api/v1/stores/accept-loss`, which gives up the records that a tiered bundle has lost.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct AcceptLossRequest {
    pub shard: u32,
    /// The bundle's directory within that of the shard.
    pub bundle: String,
    /// The URLs of the backup stores in which the sender has looked for the records.
    pub searched_backups: Vec<String>,
}

/// The response to a [`BackupRequest`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupStarted {
    pub id: String,
}

/// A node's backup status: the response to `GET /api/v1/backup`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupReport {
    /// The cluster id in hexadecimal, or `None` until the cluster has formed.
    pub cluster: Option<String>,
    /// The destination URL of scheduled backups, if a schedule is configured.
    pub schedule: Option<String>,
    /// The backup that is running on this node.
    pub running: Option<RunningBackupReport>,
    /// The last backup that ended on this node.
    pub last: Option<EndedBackupReport>,
    /// The start time of the newest successful backup known to this node, in seconds since the Unix epoch.
    pub last_success: Option<i64>,
    /// This node's retention settings. Older versions omit the field.
    #[serde(default)]
    pub retention: Option<RetentionReport>,
}

/// The status of a running backup.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RunningBackupReport {
    pub id: String,
    pub url: String,
    #[serde(flatten)]
    pub counts: BackupCounts,
}

/// The result of a finished or failed backup.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct EndedBackupReport {
    pub id: String,
    pub url: String,
    #[serde(flatten)]
    pub counts: BackupCounts,
    /// The error message, if the backup failed.
    pub error: Option<String>,
    /// The reason why old backups could not be removed afterwards.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cleanup_error: Option<String>,
}

/// The progress counters of a backup.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupCounts {
    /// The number of shards in the cluster.
    pub shards: u64,
    pub shards_done: u64,
    /// The number of segments to back up that have been listed so far.
    pub segments: u64,
    pub segments_uploaded: u64,
    /// Segments that were not uploaded because the backup store already had them.
    pub segments_reused: u64,
    /// The number of segments that were read from another replica because the leader's copy was damaged or missing.
    #[serde(default)]
    pub segments_elsewhere: u64,
    /// The total size of the segments to back up that have been listed so far.
    pub bytes: u64,
    pub bytes_uploaded: u64,
    /// Bytes that were not uploaded because the backup store already had them.
    pub bytes_reused: u64,
}

/// The retention settings of a cluster, with each value written as in the cluster file. The default keeps records forever.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RetentionReport {
    /// The maximum age of a record.
    pub age: Option<String>,
    /// The maximum total size of the segments.
    pub bytes: Option<String>,
    #[serde(default)]
    pub rules: Vec<RetentionRuleReport>,
}

/// A shorter retention age for some streams.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RetentionRuleReport {
    /// A LogQL stream selector.
    pub selector: String,
    pub age: String,
    /// The tenant that this retention rule applies to, or `None` for all tenants.
    pub tenant: Option<String>,
}

/// The response to `GET /api/v1/shards/{shard}/tier`: what `millpond tier repair` compares the tier with.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShardTierReport {
    /// The name of the cluster's directory in the tier, which is normally its id.
    pub cluster: String,
    /// The ids of the other clusters whose directories and backups may have its objects, newest first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub predecessors: Vec<String>,
    /// The tier's URL, if the cluster has one.
    pub url: Option<String>,
    /// The number of shards in the cluster.
    pub shards: u32,
    /// The shard's bundles in the tier, in offset order.
    pub bundles: Vec<TierEntry>,
    /// The URLs of the backup stores that the cluster knows.
    #[serde(default)]
    pub backup_stores: Vec<String>,
    /// The ids of the delete requests whose records are erased.
    #[serde(default)]
    pub erased: Vec<String>,
    /// The reason why the tier must not be changed. It is checked only with `?repair`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub refusal: Option<String>,
    /// The name of an object that tells the tier from its copies, if it has one. It is set only with `?repair`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub marker: Option<String>,
}
