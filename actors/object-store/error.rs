//! The error type of a store.

/// What a caller may conclude from a [`StoreError`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StoreErrorKind {
    /// The store answered, and does not have the object.
    Missing,
    /// The object is too short or fails authentication.
    Corrupt,
    /// A key is wrong, missing or unknown. This says nothing about the state of the data.
    Key,
    /// The store refused the credentials or the operation.
    Denied,
    /// The store cannot be reached or used. This says nothing about the state of the data.
    Unavailable,
}

/// An error from a store or a key file. The message includes all causes, and no secrets.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{message}")]
pub struct StoreError {
    kind: StoreErrorKind,
    message: String,
}

impl StoreError {
    pub fn new(kind: StoreErrorKind, message: impl Into<String>) -> Self {
        Self { kind, message: message.into() }
    }

    pub fn kind(&self) -> StoreErrorKind {
        self.kind
    }

    pub(crate) fn key(message: String) -> Self {
        Self::new(StoreErrorKind::Key, message)
    }
}
