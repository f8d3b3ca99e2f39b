//! What tells an actor the time of day. The machine has one; the simulation has one for each node and lets it jump.

use std::fmt;

use chrono::offset::LocalResult;
use chrono::{DateTime, Local, TimeZone as _};

/// Wall-clock time.
pub trait Clock: Send + Sync + fmt::Debug {
    /// Nanoseconds since the Unix epoch. It may jump, also backwards.
    fn now(&self) -> i64;
}

/// Seconds east of Greenwich where a clock of this machine shows so many seconds since 1970.
pub fn local_zone(wall: i64) -> i64 {
    let Some(wall) = DateTime::from_timestamp(wall, 0) else { return 0 };
    match Local.from_local_datetime(&wall.naive_utc()) {
        LocalResult::Single(time) | LocalResult::Ambiguous(time, _) => time.offset().local_minus_utc().into(),
        LocalResult::None => 0,
    }
}
