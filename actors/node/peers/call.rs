//! Typed requests to any node, this one included. Those that carry records or files have their own encodings, and use the links directly.

use std::time::Duration;

use bytes::Bytes;
use millpond_core::class::ErrorClass;
use millpond_core::id::NodeId;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::time::timeout;

use crate::context::NodeContext;
use crate::peers::links::{PeerRpcError, RpcFault, RpcFaultCode, RpcMethod, RpcResponder};
use crate::runtime::supervision::spawn_for_request;

/// A request from a peer.
#[derive(Debug)]
pub struct PeerCall {
    pub from: NodeId,
    pub body: Bytes,
    /// Sends the response to the peer. If it is dropped unused, the peer learns that no response will come.
    pub answer: RpcResponder,
}

/// The body of a call. Two requests that share a method are enums with one variant each, whose names tell them apart.
pub trait PeerRequest: Serialize + DeserializeOwned + Send + 'static {
    const METHOD: RpcMethod;
    const DEADLINE: Duration;
    /// The handle of the service that responds.
    type Server: Clone + Send + Sync + 'static;
    type Response: Serialize + DeserializeOwned + Send;

    fn respond(self, server: &Self::Server) -> impl Future<Output = Result<Self::Response, String>> + Send;

    fn encode(&self) -> Bytes {
        encode(self)
    }

    fn decode(body: &[u8]) -> Option<Self> {
        decode(body).ok()
    }
}

#[derive(Debug, thiserror::Error)]
pub enum PeerRequestError {
    /// The node's build does not support the method.
    #[error("the node runs an older build; send the request to it directly")]
    OlderBuild,
    /// The node received the request, and could not carry it out.
    #[error("{0}")]
    Failed(String),
    #[error(transparent)]
    Call(PeerRpcError),
    #[error("cannot decode the node's response: {0}")]
    Decode(#[from] rmp_serde::decode::Error),
}

impl PeerRequestError {
    pub fn class(&self) -> ErrorClass {
        match self {
            Self::OlderBuild | Self::Failed(_) | Self::Decode(_) => ErrorClass::Refuse,
            Self::Call(error) => error.class(),
        }
    }
}

/// Encodes with field names, so that later builds can add fields.
fn encode(value: &impl Serialize) -> Bytes {
    rmp_serde::to_vec_named(value).expect("serializing plain data cannot fail").into()
}

/// Builds up to 0.2.0 send no bytes for a unit value.
fn decode<T: DeserializeOwned>(body: &[u8]) -> Result<T, rmp_serde::decode::Error> {
    const NIL: &[u8] = &[0xc0];
    rmp_serde::from_slice(if body.is_empty() { NIL } else { body })
}

impl NodeContext {
    /// Sends a request to `node`. If that is this node, `server` responds.
    pub async fn ask<R: PeerRequest>(
        &self,
        node: NodeId,
        server: &R::Server,
        request: R,
    ) -> Result<R::Response, PeerRequestError> {
        if node == self.env.node {
            let response = timeout(R::DEADLINE, request.respond(server)).await;
            let response = response.map_err(|_| PeerRequestError::Call(PeerRpcError::Timeout(node)))?;
            return response.map_err(PeerRequestError::Failed);
        }
        match self.links.call(node, R::METHOD, request.encode(), R::DEADLINE).await {
            Ok(response) => Ok(decode(&response)?),
            Err(PeerRpcError::Fault { fault, .. }) if fault.code == RpcFaultCode::UnknownMethod => {
                Err(PeerRequestError::OlderBuild)
            }
            Err(PeerRpcError::Fault { fault, .. }) if fault.code == RpcFaultCode::Application => {
                Err(PeerRequestError::Failed(String::from_utf8_lossy(&fault.detail).into_owned()))
            }
            Err(error) => Err(PeerRequestError::Call(error)),
        }
    }
}

/// Responds to a peer, in a task of its own.
pub fn serve<R: PeerRequest>(server: &R::Server, PeerCall { body, answer, .. }: PeerCall) {
    let server = server.clone();
    spawn_for_request(async move {
        let response = match R::decode(&body) {
            Some(request) => request.respond(&server).await.map(|response| encode(&response)),
            None => Err("cannot decode the request".to_owned()),
        };
        answer.send(response.map_err(|why| RpcFault::application(why.into())));
    });
}

/// Like [`serve`], for two requests that share a method.
pub fn serve_either<A: PeerRequest, B: PeerRequest<Server = A::Server>>(server: &A::Server, call: PeerCall) {
    if A::decode(&call.body).is_some() { serve::<A>(server, call) } else { serve::<B>(server, call) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::status::remote::{CrashActor, GetTransfers, GetTree};

    #[test]
    fn the_empty_and_plain_bodies_of_released_builds_are_understood() {
        assert!(GetTree::decode(b"").is_some() && GetTransfers::decode(b"").is_some() && decode::<()>(b"").is_ok());
        assert_eq!(CrashActor::decode(b"shard-1/replica").unwrap().encode(), "shard-1/replica");
    }
}
