//! The core of Millpond: what is true.
//!
//! Everything here is pure and deterministic: events in, effects out. The core has no clock, no randomness, no
//! threads, no sockets and no log calls; it is told the time, handed its draws, and answers with effects that
//! `millpond-actors` carries out. Read the rooms in this order:
//!
//! [`id`], [`time`], [`limits`] and [`memory`] name things and bound them; [`versioned`] is how values travel; [`label`], [`matcher`]
//! and [`record`] are what users send and ask for; [`access`] says who may do what; [`reader`] tells files
//! apart, [`protocol`] decodes bodies, and [`normalize`] makes records of what both extract;
//! [`placement`], [`routing`] and [`cluster`] say where records live; [`link`] is how
//! nodes talk; [`entry`] and [`consensus`] agree on an order; [`storage`] and [`block`] keep it, [`transfer`] copies it;
//! [`shard`] applies it; [`merging`] says which of its segments become one; [`retention`] ends it; [`query`] finds what is left;
//! [`backup`] keeps it elsewhere; [`config`] is what an operator may choose.

/// Whether a planted bug is at work here; [`mutant::Mutant`] says which there are.
#[cfg(debug_assertions)]
#[macro_export]
macro_rules! mutant {
    ($name:ident) => {
        $crate::mutant::is($crate::mutant::Mutant::$name)
    };
}

/// Whether a planted bug is at work here: never in a release build.
#[cfg(not(debug_assertions))]
#[macro_export]
macro_rules! mutant {
    ($name:ident) => {
        false
    };
}

pub mod access;
pub mod backup;
pub mod block;
pub mod class;
pub mod cluster;
pub mod config;
pub mod consensus;
mod encoding;
pub mod entry;
pub mod id;
mod json;
pub mod label;
pub mod limits;
pub mod link;
pub mod matcher;
pub mod memory;
pub mod merging;
#[cfg(debug_assertions)]
pub mod mutant;
pub mod normalize;
pub mod placement;
pub mod protocol;
pub mod query;
pub mod reader;
pub mod record;
pub mod retention;
pub mod routing;
pub mod shard;
pub mod storage;
pub mod time;
pub mod transfer;
pub mod versioned;
