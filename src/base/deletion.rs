//! A request to delete records, as the metadata group stores it.
//!
//! ```text
//! Hidden ──grace period──► Erasing ──no replica has the records──► Purging ──no log, cache or object has them──► Done
//! ```

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::id::RaftIndex;
use crate::limits::TIMESTAMP_AHEAD_MAX;
use crate::matcher::Matcher;
use crate::time::nanos;

/// Stands for a query that no store has any more. It matches nothing, so no build erases a record for it.
const LOST_QUERY: &str = r#"{query="lost", query!="lost"}"#;

/// Returns the newest timestamp that a stored record can have. A request without an end covers it, because senders' clocks may be ahead.
pub fn newest_timestamp(now: i64) -> i64 {
    now.saturating_add(nanos(TIMESTAMP_AHEAD_MAX))
}

/// The meaning of a query. What is stored and destroys records keeps its dialect when a parser is corrected.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Dialect {
    /// Up to 0.2.0: a JSON line that is malformed or has too many keys has none, and the requester's selector is added to the query's.
    V1,
    #[default]
    V2,
}

/// The records that a request deletes. It often quotes the secret to be deleted, so it is not kept longer than they are.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeleteSelection {
    /// A LogQL log query.
    pub query: String,
    /// The stream selector of the requester's grant, which also applies.
    pub restriction: Vec<Matcher>,
    /// Each shard's next offset at the time of the request. Records that arrive later are not deleted.
    pub ends: Vec<u64>,
    /// Set if a rolled-back cluster has lowered `ends` to its own offsets. It needs cluster version 11.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub original: Option<OriginalEnds>,
    /// `None` stands for [`Dialect::V1`]. Any other needs cluster version 11.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub dialect: Option<Dialect>,
    /// Set if the tenant had rules. It needs cluster version 11.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub derived: Option<DerivedRecords>,
}

impl DeleteSelection {
    /// Returns each shard's first offset that the request covers in no stream.
    pub fn last_ends(&self) -> &[u64] {
        self.derived.as_ref().and_then(|derived| derived.ends.as_ref()).unwrap_or(&self.ends)
    }
}

/// The history and the samples that a request covers although they arrive after it. A rule may have read records before the request, and
/// store what it has derived from them afterwards.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DerivedRecords {
    /// The newest timestamp that they can have.
    pub until: i64,
    /// The time by which the rules knew the request, at most `until`. An alert that began later has nothing that the request covers.
    pub known_at: i64,
    /// Each shard's next offset after them. It is `None` while a write may still be under way, so that the request cannot begin to erase.
    pub ends: Option<Vec<u64>>,
}

/// Each shard's end, for what is older than `until`: the backups of a request that was taken over, or the requests of other clusters.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OriginalEnds {
    pub until: i64,
    pub ends: Vec<u64>,
}

/// The progress of a delete request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum DeleteStage {
    /// The records are hidden. Cancelling the request restores them.
    Hidden(DeleteSelection),
    /// The records are hidden, and are being erased from segments and from the tier.
    Erasing {
        selection: DeleteSelection,
        /// For each shard, a Raft index that follows all of the records. Every replica must trim its Raft log through it.
        through: Vec<RaftIndex>,
    },
    /// No segment has the records. They and the query are being removed from the WAL, the caches and replaced objects.
    Purging { through: Vec<RaftIndex> },
    /// The records are gone since this time.
    Done { at: i64 },
}

impl DeleteStage {
    pub fn name(&self) -> &'static str {
        match self {
            Self::Hidden(_) => "hidden",
            Self::Erasing { .. } => "erasing",
            Self::Purging { .. } => "purging",
            Self::Done { .. } => "done",
        }
    }
}

/// A delete request. Times are in nanoseconds since the Unix epoch.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeleteRequest {
    pub tenant: String,
    /// The name of the principal that made the request.
    pub requested_by: String,
    /// The timestamps of the oldest and newest records to delete, both inclusive.
    pub start: i64,
    pub end: i64,
    pub created: i64,
    /// The end of the grace period.
    pub erase_at: i64,
    /// The time by which the records must be gone.
    pub deadline: i64,
    pub stage: DeleteStage,
    /// When the grace period began, if it was restarted. It needs cluster version 11.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub renewed: Option<i64>,
}

impl DeleteRequest {
    /// Returns the records that queries must hide, or `None` once no segment has them.
    pub fn selection(&self) -> Option<&DeleteSelection> {
        match &self.stage {
            DeleteStage::Hidden(selection) | DeleteStage::Erasing { selection, .. } => Some(selection),
            DeleteStage::Purging { .. } | DeleteStage::Done { .. } => None,
        }
    }

    /// Restarts the grace period, which never shortens it.
    #[must_use]
    pub fn renew(self, now: i64, grace: Duration) -> Self {
        let (erase_at, renewed) = (self.erase_at.max(now.saturating_add(nanos(grace))), self.grace_start().max(now));
        Self { erase_at, renewed: Some(renewed), ..self }
    }

    /// Makes the grace period last until an operator confirms or cancels the request. A finished one is opened again,
    /// without its query and its offsets.
    #[must_use]
    pub fn hold(self) -> Self {
        let lost = || DeleteSelection {
            query: LOST_QUERY.to_owned(),
            restriction: Vec::new(),
            ends: Vec::new(),
            original: None,
            dialect: None,
            derived: None,
        };
        Self { erase_at: i64::MAX, stage: DeleteStage::Hidden(self.selection().cloned().unwrap_or_else(lost)), ..self }
    }

    /// Like [`Self::selection`], unless its query is lost.
    pub fn known_selection(&self) -> Option<&DeleteSelection> {
        self.selection().filter(|_| !self.has_lost_query())
    }

    /// Returns true if the request's records are back and cannot be told from the others, so reads of its range must fail.
    pub fn has_lost_query(&self) -> bool {
        self.is_held() && self.selection().is_some_and(|selection| selection.query == LOST_QUERY)
    }

    pub fn is_held(&self) -> bool {
        self.erase_at == i64::MAX
    }

    pub fn grace_start(&self) -> i64 {
        self.renewed.unwrap_or(self.created)
    }

    pub fn is_done(&self) -> bool {
        matches!(self.stage, DeleteStage::Done { .. })
    }

    /// Returns true once it may wait no longer for the erasure of other requests.
    pub fn is_pressing(&self, now: i64) -> bool {
        now.saturating_sub(self.erase_at) >= self.deadline.saturating_sub(self.erase_at) / 4
    }

    pub fn is_overdue(&self, now: i64) -> bool {
        !self.is_done() && now > self.deadline
    }
}
