//! What tells an actor the time of day. The machine has one; the simulation has one for each node and lets it jump.

use std::fmt;

use jiff::tz::TimeZone;
use millpond::time::Zone;

/// Wall-clock time.
pub trait Clock: Send + Sync + fmt::Debug {
    /// Nanoseconds since the Unix epoch. It may jump, also backwards.
    fn now(&self) -> i64;
}

/// The time zone of this machine; UTC if it has none.
pub fn local_zone() -> Zone {
    TimeZone::try_system().map_or(Zone::UTC, Zone::from)
}
