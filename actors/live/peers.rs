//! Operator requests that this node forwards to any node: live updates, the actor tree, snapshot transfers and injected panics. Contains
//! both the client and the server side of each call.
//!
//! A node that runs an older build responds with an unknown-method error and is otherwise unaffected.

use std::time::Duration;

use bytes::Bytes;
use millpond::class::Class;
use millpond::id::NodeId;
use millpond::limits;
use millpond::link::{Fault, FaultCode, Method};
use millpond_api::moves::CopyReport;
use millpond_api::tree::TreeReport;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::{Ask, Cursor, Live, Update};
use crate::links::{Answer, CallError};
use crate::site::Site;
use crate::supervision::CrashRefused;

/// The error of a request to another node.
#[derive(Debug, thiserror::Error)]
pub enum AskError {
    /// The node's build does not support the method.
    #[error("the node runs an older build; send the request to it directly")]
    Older,
    #[error(transparent)]
    Call(CallError),
    #[error("cannot decode the node's response: {0}")]
    Unreadable(#[from] rmp_serde::decode::Error),
}

impl AskError {
    pub fn class(&self) -> Class {
        match self {
            Self::Older | Self::Unreadable(_) => Class::Refuse,
            Self::Call(error) => error.class(),
        }
    }
}

/// Encodes with field names, so that later builds can add fields.
fn encode(value: &impl Serialize) -> Bytes {
    rmp_serde::to_vec_named(value).expect("serializing plain data cannot fail").into()
}

async fn call<T: DeserializeOwned>(
    site: &Site,
    node: NodeId,
    (method, body): (Method, Bytes),
    deadline: Duration,
) -> Result<T, AskError> {
    let answer = site.links.call(node, method, body, deadline).await.map_err(|error| {
        let is_older = matches!(&error, CallError::Fault { fault, .. } if fault.code == FaultCode::UnknownMethod);
        if is_older { AskError::Older } else { AskError::Call(error) }
    })?;
    Ok(rmp_serde::from_slice(&answer)?)
}

impl Live {
    /// Returns the next update of `node` and the cursor for the following request.
    pub async fn next(&self, node: NodeId, ask: Ask) -> Result<(Cursor, Update), AskError> {
        if node == self.site.env.node {
            return Ok(self.next_here(ask).await);
        }
        call(&self.site, node, (Method::Live, encode(&ask)), limits::LIVE_DEADLINE).await
    }

    /// Handles a [`Live::next`] request from another node.
    pub fn serve(&self, body: &[u8], answer: Answer) {
        let Ok(ask) = rmp_serde::from_slice(body) else {
            return answer.send(Err(Fault::application(Bytes::from_static(b"cannot decode the request"))));
        };
        let live = self.clone();
        tokio::spawn(async move { answer.send(Ok(encode(&live.next_here(ask).await))) });
    }
}

/// Fetches the actor tree of another node.
pub async fn tree(site: &Site, node: NodeId) -> Result<TreeReport, AskError> {
    call(site, node, (Method::Tree, Bytes::new()), limits::TREE_DEADLINE).await
}

/// Handles a [`tree`] request.
pub fn serve_tree(site: &Site, answer: Answer) {
    answer.send(Ok(encode(&site.tree.report())));
}

/// Returns the incoming snapshot transfers of `node`, or an empty list if the request fails.
pub async fn copies(site: &Site, node: NodeId) -> Vec<CopyReport> {
    if node == site.env.node {
        return site.transfers.copies().reports();
    }
    call(site, node, (Method::Copies, Bytes::new()), limits::COPIES_DEADLINE).await.unwrap_or_default()
}

/// Handles a [`copies`] request.
pub fn serve_copies(site: &Site, answer: Answer) {
    answer.send(Ok(encode(&site.transfers.copies().reports())));
}

/// Makes an actor on `node` panic, if that node allows it. The outer error means that the request itself failed.
pub async fn crash(site: &Site, node: NodeId, actor: &str) -> Result<Result<(), CrashRefused>, AskError> {
    if node == site.env.node {
        return Ok(site.tree.crash(actor));
    }
    call(site, node, (Method::Crash, Bytes::copy_from_slice(actor.as_bytes())), limits::TREE_DEADLINE).await
}

/// Handles a [`crash`] request.
pub fn serve_crash(site: &Site, actor: &[u8], answer: Answer) {
    answer.send(Ok(encode(&site.tree.crash(&String::from_utf8_lossy(actor)))));
}
