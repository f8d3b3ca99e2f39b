//! `POST /api/v1/restore/steps`: the steps of a restore other than storing records.

use std::collections::BTreeMap;

use millpond_base::access::{TenantLimits, Token, TokenHash};
use millpond_base::consumer::SavedGroup;
use millpond_base::retention::RuleWait;
use serde::{Deserialize, Serialize};

pub const RESTORE_STEPS_PATH: &str = "/api/v1/restore/steps";
pub const RESTORE_PROGRESS_PATH: &str = "/api/v1/restore/progress";
/// The header of `POST /api/v1/restore` that names the shard for Kafka messages.
pub const RESTORE_PARTITION_HEADER: &str = "x-millpond-partition";

/// The body of `POST /api/v1/restore/steps`.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RestoreStepRequest {
    /// The id of the backup.
    pub backup: String,
    pub step: RestoreStep,
}

/// One step of a restore.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
pub enum RestoreStep {
    /// The restore begins or resumes.
    Begin,
    /// Fails unless the cluster still recognizes the requests that it has stored since this time, in nanoseconds since the Unix epoch. It
    /// needs cluster version 11.
    Resume { since: i64 },
    /// Sets tenant limits. If they include a retention, the response waits until every node has applied it.
    Limits(BTreeMap<String, TenantLimits>),
    /// Puts consumer groups at the start of the partitions for which they have no offset. It needs cluster version 11.
    Groups(Vec<SavedGroup>),
    /// Takes over the waits of the backup's retention rules and tenant limits, or with `None` ends every such wait. It needs cluster
    /// version 11.
    Waits(Option<Vec<RuleWait>>),
    /// Seals every shard, so that later records begin a new segment. It needs cluster version 11.
    Seal,
    /// Reports that all of the backup's records have been restored.
    End { records: u64 },
    /// Restores access tokens from the backup.
    Tokens(Vec<RestoredToken>),
}

/// The response to `POST /api/v1/restore/steps`.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct RestoreStepReport {
    /// Maps the name of each token or group that the cluster did not restore to the reason.
    pub refused: BTreeMap<String, String>,
    /// At the end of a restore, what the size limit has dropped or will drop.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
}

/// A token from a backup.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestoredToken {
    /// The hash of the token's secret, as 64 hexadecimal digits.
    #[serde(with = "millpond_base::access::token_hash_hex")]
    pub sha256: TokenHash,
    #[serde(flatten)]
    pub token: Token,
}
