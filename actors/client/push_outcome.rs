//! The result of a single attempt to push, for callers that do not retry or that have their own policy.

use std::time::Duration;

use hyper::StatusCode;

use crate::http::{ClientError, HttpResponse};

/// The result of one attempt to store records.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PushOutcome {
    /// The records are stored on a majority of replicas.
    Stored {
        /// The shards that were written, if the node reported them.
        shards: Vec<u32>,
    },
    /// The records may or may not be stored. The same request must be sent again in full.
    Retry {
        /// The response, or why there was none.
        reason: String,
        /// The delay from the response's `Retry-After` header.
        after: Option<Duration>,
    },
    /// The node rejected some or all of the records. A retry would change nothing.
    Refused {
        /// The response's status, or 400 if the request could not be built.
        status: StatusCode,
        /// The node's explanation.
        text: String,
    },
}

impl PushOutcome {
    /// Classifies a response or a transport error.
    pub fn classify(answer: Result<HttpResponse, ClientError>) -> Self {
        let answer = match answer {
            Ok(answer) => answer,
            Err(ClientError::Request { url, source }) => {
                return Self::Refused { status: StatusCode::BAD_REQUEST, text: format!("{url}: {source}") };
            }
            Err(error) => return Self::Retry { reason: error.to_string(), after: None },
        };
        if answer.acknowledges_push() {
            Self::Stored { shards: answer.shards() }
        } else if answer.is_transient() {
            Self::Retry { reason: format!("{}: {}", answer.status, answer.text()), after: answer.retry_after() }
        } else {
            Self::Refused { status: answer.status, text: answer.text() }
        }
    }
}
