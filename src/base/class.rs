//! Error classes, which tell a caller how to react to an error. An error type has one if its callers react in more than one way, and
//! `actors` maps classes to HTTP statuses and exit codes in one place. This module does not depend on any specific error.

use serde::{Deserialize, Serialize};

/// The way that a caller should react to an error.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum ErrorClass {
    /// The request may succeed if it is sent again in full.
    Retry,
    /// The request is invalid and would fail again.
    Refuse,
    /// The node cannot continue. An operator must intervene.
    Fatal,
}
