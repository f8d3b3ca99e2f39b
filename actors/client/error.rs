//! The errors of a [`Client`](crate::Client).

use std::fmt;
use std::time::Duration;

use crate::error_code::{ErrorCode, ErrorDetails};

/// Why a client could not be built, or why a request failed after any retries.
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// A setting or an argument is invalid, or a file cannot be read. Nothing was sent.
    #[error("{0}")]
    Invalid(String),
    /// A node rejected some or all records of a push.
    #[error("{0}")]
    Rejected(Rejection),
    /// A node refused the request, and would do so again: for example, the query or the token is invalid.
    #[error("refused with status {status}: {message}")]
    Refused {
        /// The HTTP status code.
        status: u16,
        /// The node's explanation.
        message: String,
    },
    /// Takes the place of [`Self::Refused`] with [`error_codes`](crate::ClientBuilder::error_codes).
    #[error("refused with status {status}: {message}")]
    #[non_exhaustive]
    RefusedWithCode {
        /// The HTTP status code.
        status: u16,
        /// The cause.
        code: ErrorCode,
        /// The node's explanation.
        message: String,
    },
    /// No node served the request in time. A push may have been stored anyway, in whole or in part.
    #[error("no node served the request within {:.1} s; last error: {last}", after.as_secs_f64())]
    Unavailable {
        /// How long the request was tried.
        after: Duration,
        /// The last attempt.
        last: FailedAttempt,
    },
    /// The response is not what the request asks for, such as records for a metric query, or it is incomplete.
    #[error("unexpected response: {0}")]
    Response(String),
}

impl Error {
    /// Returns the code of the last error response, if there was one. For [`Error::Refused`], it is the general code of the status; see
    /// [`error_codes`](crate::ClientBuilder::error_codes).
    pub fn code(&self) -> Option<ErrorCode> {
        match self {
            Self::Rejected(rejection) => Some(rejection.code),
            Self::RefusedWithCode { code, .. } => Some(*code),
            Self::Refused { status, .. } => Some(ErrorCode::of_status(*status)),
            Self::Unavailable { last, .. } => last.status.map(ErrorCode::of_status),
            Self::Invalid(_) | Self::Response(_) => None,
        }
    }
}

/// A node's response to a push of which it did not store every record. Sending the whole push under a new key would double the others.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Rejection {
    /// The number of stored records, or 0 if the node did not report it.
    pub stored: usize,
    /// The node's explanation, which identifies the first few rejected records.
    pub message: String,
    /// Whether records were rejected because the tenant has too many streams. Once there is room, the same push with the same key stores
    /// only those.
    pub is_stream_limit: bool,
    code: ErrorCode,
}

impl Rejection {
    pub(crate) fn new(ErrorDetails { code, stored, .. }: ErrorDetails, message: String) -> Self {
        Self { stored: stored.unwrap_or(0), message, is_stream_limit: code == ErrorCode::StreamLimit, code }
    }
}

impl fmt::Display for Rejection {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "records were rejected: {}", self.message)
    }
}

/// One attempt at a request that may succeed if it is repeated.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct FailedAttempt {
    /// The node's URL.
    pub node: String,
    /// The HTTP status code, if there was a response.
    pub status: Option<u16>,
    /// The node's explanation, or why there was no response.
    pub reason: String,
}

impl fmt::Display for FailedAttempt {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}: {}", self.node, self.reason)
    }
}
