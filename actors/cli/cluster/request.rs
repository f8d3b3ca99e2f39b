//! A request that any node can serve, and whether it may be sent twice.

use bytes::Bytes;
use hyper::Method;
use serde_json::Value;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Policy {
    /// Goes to the next node after a transient failure, or as soon as its node falls silent.
    Read,
    /// A change whose repetition has no effect or is rejected. Goes to the next node like a read.
    Repeatable,
    /// A change that is never sent again once it may have had its effect.
    Unrepeatable,
}

pub(crate) struct Request<'a> {
    pub(crate) policy: Policy,
    pub(crate) method: Method,
    /// Includes the query string.
    pub(crate) path: &'a str,
    pub(crate) headers: &'a [(&'a str, &'a str)],
    pub(crate) body: Bytes,
    /// The text in which to mark a syntax error.
    pub(crate) query: Option<&'a str>,
    /// An operator's command. A node's refusal is shown without its status, and its 503 means that nothing has changed.
    pub(crate) is_command: bool,
}

impl<'a> Request<'a> {
    /// Returns a read for GET, and otherwise a repeatable change.
    pub(crate) fn new(method: Method, path: &'a str, body: Bytes) -> Self {
        let policy = if method == Method::GET { Policy::Read } else { Policy::Repeatable };
        Self { policy, method, path, headers: &[], body, query: None, is_command: false }
    }

    pub(crate) fn get(path: &'a str) -> Self {
        Self::new(Method::GET, path, Bytes::new())
    }

    pub(crate) fn delete(path: &'a str) -> Self {
        Self::new(Method::DELETE, path, Bytes::new())
    }

    pub(crate) fn json(method: Method, path: &'a str, body: &Value) -> Self {
        Self { headers: &[("content-type", "application/json")], ..Self::new(method, path, body.to_string().into()) }
    }

    pub(crate) fn command(policy: Policy, path: &'a str, body: &Value) -> Self {
        Self { policy, is_command: true, ..Self::json(Method::POST, path, body) }
    }
}
