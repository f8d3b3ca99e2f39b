//! What operators ask of any node through this one: its updates, its tree, its copies, a panic. Both ends of each call are here.
//!
//! A node of an older build answers that it does not know the method, and nothing else happens to it.

use std::time::Duration;

use bytes::Bytes;
use millpond::class::Class;
use millpond::id::NodeId;
use millpond::limits;
use millpond::link::{Fault, FaultCode, Method};
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::{Ask, Cursor, Live, Update};
use crate::links::{Answer, CallError};
use crate::site::Site;
use crate::site::copies::CopyReport;
use crate::supervision::CrashRefused;
use crate::tree::TreeReport;

/// Why another node gave no answer.
#[derive(Debug, thiserror::Error)]
pub enum AskError {
    /// Its build does not know the question.
    #[error("it runs an older build; ask the node itself")]
    Older,
    /// The call failed.
    #[error(transparent)]
    Call(CallError),
    /// Its answer makes no sense to this build.
    #[error("its answer cannot be read: {0}")]
    Unreadable(#[from] rmp_serde::decode::Error),
}

impl AskError {
    /// What the caller can do.
    pub fn class(&self) -> Class {
        match self {
            Self::Older | Self::Unreadable(_) => Class::Refuse,
            Self::Call(error) => error.class(),
        }
    }
}

/// Fields travel with their names, so that later builds can add some.
fn encode(value: &impl Serialize) -> Bytes {
    rmp_serde::to_vec_named(value).expect("plain data always encodes").into()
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
    /// The next update of a node, and what the watcher has with it.
    ///
    /// # Errors
    /// Why the node gave none.
    pub async fn next(&self, node: NodeId, ask: Ask) -> Result<(Cursor, Update), AskError> {
        if node == self.site.env.node {
            return Ok(self.next_here(ask).await);
        }
        call(&self.site, node, (Method::Live, encode(&ask)), limits::LIVE_DEADLINE).await
    }

    /// Answers [`Live::next`] of another node.
    pub fn serve(&self, body: &[u8], answer: Answer) {
        let Ok(ask) = rmp_serde::from_slice(body) else {
            return answer.send(Err(Fault::application(Bytes::from_static(b"the question cannot be read"))));
        };
        let live = self.clone();
        tokio::spawn(async move { answer.send(Ok(encode(&live.next_here(ask).await))) });
    }
}

/// The tree of actors of another node.
///
/// # Errors
/// Why it was not shown.
pub async fn tree(site: &Site, node: NodeId) -> Result<TreeReport, AskError> {
    call(site, node, (Method::Tree, Bytes::new()), limits::TREE_DEADLINE).await
}

/// Answers [`tree`].
pub fn serve_tree(site: &Site, answer: Answer) {
    answer.send(Ok(encode(&site.tree.report())));
}

/// The copies that come to a node; none where it does not say.
pub async fn copies(site: &Site, node: NodeId) -> Vec<CopyReport> {
    if node == site.env.node {
        return site.transfers.copies().reports();
    }
    call(site, node, (Method::Copies, Bytes::new()), limits::COPIES_DEADLINE).await.unwrap_or_default()
}

/// Answers [`copies`].
pub fn serve_copies(site: &Site, answer: Answer) {
    answer.send(Ok(encode(&site.transfers.copies().reports())));
}

/// Makes an actor of a node panic. That node decides whether it allows it.
///
/// # Errors
/// Why the node gave no answer.
pub async fn crash(site: &Site, node: NodeId, actor: &str) -> Result<Result<(), CrashRefused>, AskError> {
    if node == site.env.node {
        return Ok(site.tree.crash(actor));
    }
    call(site, node, (Method::Crash, Bytes::copy_from_slice(actor.as_bytes())), limits::TREE_DEADLINE).await
}

/// Answers [`crash`].
pub fn serve_crash(site: &Site, actor: &[u8], answer: Answer) {
    answer.send(Ok(encode(&site.tree.crash(&String::from_utf8_lossy(actor)))));
}
