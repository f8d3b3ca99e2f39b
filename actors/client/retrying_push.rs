//! Pushes finished bodies with retries, for `millpond send`, the benchmarks and the tests.

use std::time::Duration;

use bytes::Bytes;
use hyper::StatusCode;
use thiserror::Error;
use tokio::time::Instant;

use crate::access::Access;
use crate::balancer::TieBreak;
use crate::dispatch::{Dispatcher, RetryPolicy, Served};
use crate::http::Client;
use crate::{Error as RequestError, Rejection, push};

/// A push that failed after any retries.
#[derive(Debug, Error)]
pub enum PushError {
    /// The node rejected some or all of the records. A retry would change nothing.
    #[error("rejected with {status}: {text}")]
    Refused {
        /// The response's status, or 400 if the request could not be built.
        status: StatusCode,
        /// The node's explanation.
        text: String,
    },
    /// No node acknowledged the push in time. It may still have been stored.
    #[error(
        "not acknowledged by {} within {:.1} s, so the records may or may not be stored; last error: {last}",
        nodes.join(", "), after.as_secs_f64()
    )]
    Unconfirmed {
        /// The URLs of all nodes.
        nodes: Vec<String>,
        /// How long the push was tried.
        after: Duration,
        /// The error of the last attempt.
        last: String,
    },
}

/// The acknowledgement of a push that is stored on a majority of replicas.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PushAck {
    /// The shards that were written, if the node reported them.
    pub shards: Vec<u32>,
    /// The number of attempts, including the successful one.
    pub attempts: u32,
    /// The start of the successful attempt.
    pub attempt_began: Instant,
}

/// Sends push bodies to one node until it fails, so that a benchmark or a test decides which node gets its load.
#[derive(Clone, Debug)]
pub struct RetryingPushClient {
    dispatcher: Dispatcher,
    /// How long a push is retried before it fails.
    pub retry_timeout: Duration,
    /// Whether nodes are asked to replace unusable timestamps instead of refusing their records.
    pub is_lenient: bool,
}

impl RetryingPushClient {
    /// Creates a pusher that starts with node `at`, modulo the number of nodes. Panics if `nodes` is empty.
    pub fn new(client: Client, nodes: Vec<String>, at: usize, retry_timeout: Duration) -> Self {
        let dispatcher = Dispatcher::new(nodes, Access::new(client, None), at, TieBreak::Stay);
        Self { dispatcher, retry_timeout, is_lenient: false }
    }

    /// Sends the same bytes until a node acknowledges or rejects them, or until `retry_timeout` has elapsed.
    pub async fn push(&mut self, body: &Bytes) -> Result<PushAck, PushError> {
        self.push_with_key(None, body).await
    }

    /// Like [`RetryingPushClient::push`], but with an idempotency key. Identical bytes are stored again if their key differs.
    pub async fn push_with_key(&mut self, key: Option<&str>, body: &Bytes) -> Result<PushAck, PushError> {
        let refused =
            |rejection: Rejection| PushError::Refused { status: StatusCode::BAD_REQUEST, text: rejection.message };
        self.try_push(key, body).await?.map_err(refused)
    }

    /// Like [`RetryingPushClient::push_with_key`], for a caller that goes on after records were rejected.
    pub async fn try_push(&self, key: Option<&str>, body: &Bytes) -> Result<Result<PushAck, Rejection>, PushError> {
        match push::send(&self.dispatcher, &RetryPolicy::new(self.retry_timeout), key, self.is_lenient, body).await {
            Ok(Served { value: shards, attempts, attempt_began }) => {
                Ok(Ok(PushAck { shards, attempts, attempt_began }))
            }
            Err(RequestError::Rejected(rejection)) => Ok(Err(rejection)),
            Err(RequestError::Unavailable { after, last }) => {
                Err(PushError::Unconfirmed { nodes: self.dispatcher.urls().to_vec(), after, last: last.to_string() })
            }
            Err(
                RequestError::Refused { status, message: text }
                | RequestError::RefusedWithCode { status, message: text, .. },
            ) => Err(PushError::Refused { status: StatusCode::from_u16(status).expect("it was a status"), text }),
            Err(error @ (RequestError::Invalid(_) | RequestError::Response(_))) => {
                Err(PushError::Refused { status: StatusCode::BAD_REQUEST, text: error.to_string() })
            }
        }
    }
}
