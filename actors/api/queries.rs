//! `/api/v1/queries`: the queries that are running in the cluster.

use millpond_base::id::NodeId;
use serde::{Deserialize, Serialize};

/// The error that the client of a cancelled query gets, as the body of a 422 or as the reason for closing a tail.
pub const QUERY_CANCELLED: &str = "the query was cancelled by an operator; ask why before you repeat it";

/// The response to `GET /api/v1/queries`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct QueriesReport {
    /// The queries that the caller may see, oldest first.
    pub queries: Vec<RunningQueryReport>,
    /// The nodes whose queries are missing from the list, wholly or in part.
    pub missing: Vec<MissingQueriesReport>,
}

/// A node whose queries could not all be listed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MissingQueriesReport {
    pub node: NodeId,
    pub error: String,
}

/// How far a running query has come.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum QueryState {
    /// It waits for other queries to finish.
    #[default]
    Queued,
    Running,
    /// It waits for its client to read the result.
    Sending,
}

impl std::fmt::Display for QueryState {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.serialize(f)
    }
}

/// A running query. Times are in RFC 3339 format.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct RunningQueryReport {
    pub id: String,
    /// The node that the client is connected to.
    pub node: NodeId,
    /// The `kind` label of the query metrics, or `tail`.
    pub kind: String,
    pub state: QueryState,
    /// The tenant, or several as `a|b`. `None` means all tenants.
    pub tenant: Option<String>,
    /// The name of the credential that sent the query.
    pub principal: String,
    /// The query's text. Its values are hidden from a caller without the role `read`.
    pub query: String,
    /// The time range of the query. A tail or a read by offset has none.
    pub start: Option<String>,
    pub end: Option<String>,
    /// The time since the query arrived.
    pub seconds: f64,
    /// The uncompressed bytes that its finished reads have scanned. `None` for a tail, and for a caller with a selector.
    pub bytes: Option<u64>,
}
