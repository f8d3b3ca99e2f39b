//! Identifiers, limits, labels, records, time and access rules that all other crates share.

/// Returns whether the named planted bug is active. [`mutant::Mutant`] lists them.
#[cfg(debug_assertions)]
#[macro_export]
macro_rules! mutant {
    ($name:ident) => {
        $crate::mutant::is($crate::mutant::Mutant::$name)
    };
}

/// Release builds have no planted bugs.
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
pub mod entry;
pub mod id;
pub mod label;
pub mod limits;
pub mod matcher;
pub mod memory;
#[cfg(debug_assertions)]
pub mod mutant;
pub mod record;
pub mod retention;
pub mod routing;
pub mod time;
pub mod units;
pub mod versioned;
