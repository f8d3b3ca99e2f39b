//! Identifiers, limits, labels, records, time and access rules that all other crates share.

/// Returns whether the named bug is deliberately enabled, to check that tests detect it. [`mutant::Mutant`] lists these bugs.
#[cfg(debug_assertions)]
#[macro_export]
macro_rules! mutant {
    ($name:ident) => {
        $crate::mutant::is($crate::mutant::Mutant::$name)
    };
}

/// Always `false`: release builds contain no deliberately injected bugs.
#[cfg(not(debug_assertions))]
#[macro_export]
macro_rules! mutant {
    ($name:ident) => {
        false
    };
}

pub mod access;
pub mod class;
pub mod compaction;
pub mod consumer;
pub mod deletion;
pub mod entry;
pub mod id;
pub mod label;
pub mod level;
pub mod limits;
pub mod matcher;
pub mod memory;
#[cfg(debug_assertions)]
pub mod mutant;
pub mod random;
pub mod record;
pub mod retention;
pub mod routing;
pub mod text;
pub mod time;
pub mod units;
pub mod versioned;
pub mod words;
