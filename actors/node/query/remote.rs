//! Lists and cancels the running queries of any node.

use std::time::Duration;

use millpond_api::queries::{QueriesReport, RunningQueryReport};
use millpond_core::limits;
use millpond_core::link::RpcMethod;
use serde::{Deserialize, Serialize};

use super::running::{QueryVisibility, RunningQueries};
use crate::peers::call::PeerRequest;

#[derive(Debug, Serialize, Deserialize)]
pub(super) enum ListQueries {
    List { visibility: QueryVisibility },
}

impl PeerRequest for ListQueries {
    const METHOD: RpcMethod = RpcMethod::Queries;
    const DEADLINE: Duration = limits::TREE_DEADLINE;
    type Server = RunningQueries;
    type Response = QueriesReport;

    async fn respond(self, running: &RunningQueries) -> Result<Self::Response, String> {
        let Self::List { visibility } = self;
        Ok(running.list(&visibility))
    }
}

/// The response is `None` if the node has no visible query with this ID.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum CancelQuery {
    Cancel { id: String, visibility: QueryVisibility },
}

impl PeerRequest for CancelQuery {
    const METHOD: RpcMethod = RpcMethod::Queries;
    const DEADLINE: Duration = limits::TREE_DEADLINE;
    type Server = RunningQueries;
    type Response = Option<RunningQueryReport>;

    async fn respond(self, running: &RunningQueries) -> Result<Self::Response, String> {
        let Self::Cancel { id, visibility } = self;
        Ok(running.cancel(&id, &visibility))
    }
}
