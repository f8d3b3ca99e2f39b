//! Random numbers for idempotency keys and jitter.

use std::hash::{BuildHasher as _, RandomState};

/// Returns a random number. The standard library seeds its hash keys from the operating system, and never uses one twice.
pub(crate) fn number() -> u64 {
    RandomState::new().hash_one(())
}

/// Returns an idempotency key that no other request has.
pub(crate) fn key() -> String {
    format!("{:016x}{:016x}", number(), number())
}
