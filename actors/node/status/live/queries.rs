//! Lists and cancels the running queries of any node. Contains both the client and the server side of the call.

use bytes::Bytes;
use millpond_api::queries::{QueriesReport, RunningQueryReport};
use millpond_core::id::NodeId;
use millpond_core::limits;
use millpond_core::link::{RpcFault, RpcMethod};
use serde::{Deserialize, Serialize};

use super::peers::{PeerRequestError, call, encode};
use crate::peers::links::RpcResponder;
use crate::query::running::{QueryVisibility, RunningQueries};

/// The body of `RpcMethod::Queries`.
#[derive(Debug, Serialize, Deserialize)]
enum QueriesRequest {
    List { visibility: QueryVisibility },
    Cancel { id: String, visibility: QueryVisibility },
}

/// Returns the visible queries of `node`.
pub async fn list(
    running: &RunningQueries,
    node: NodeId,
    visibility: QueryVisibility,
) -> Result<QueriesReport, PeerRequestError> {
    if node == running.context().env.node {
        return Ok(running.list(&visibility));
    }
    let request = encode(&QueriesRequest::List { visibility });
    call(running.context(), node, (RpcMethod::Queries, request), limits::TREE_DEADLINE).await
}

/// Cancels a query of `node`. Returns `None` if it has no visible query with this ID.
pub async fn cancel(
    running: &RunningQueries,
    node: NodeId,
    id: String,
    visibility: QueryVisibility,
) -> Result<Option<RunningQueryReport>, PeerRequestError> {
    if node == running.context().env.node {
        return Ok(running.cancel(&id, &visibility));
    }
    let request = encode(&QueriesRequest::Cancel { id, visibility });
    call(running.context(), node, (RpcMethod::Queries, request), limits::TREE_DEADLINE).await
}

/// Handles another node's request to list or cancel this node's queries.
pub fn serve(running: &RunningQueries, body: &[u8], answer: RpcResponder) {
    answer.send(match rmp_serde::from_slice(body) {
        Ok(QueriesRequest::List { visibility }) => Ok(encode(&running.list(&visibility))),
        Ok(QueriesRequest::Cancel { id, visibility }) => Ok(encode(&running.cancel(&id, &visibility))),
        Err(_) => Err(RpcFault::application(Bytes::from_static(b"cannot decode the request"))),
    });
}
