//! The wall clock of actors. Production uses the system clock. The simulation gives each node its own clock and makes it jump.

use std::fmt;

use jiff::tz::TimeZone;
use millpond_core::time::DefaultTimeZone;

/// Wall-clock time.
pub trait Clock: Send + Sync + fmt::Debug {
    /// Returns nanoseconds since the Unix epoch. The value may jump, including backwards.
    fn now(&self) -> i64;
}

/// Returns the host's time zone, or UTC if it has none.
pub fn local_zone() -> DefaultTimeZone {
    TimeZone::try_system().map_or(DefaultTimeZone::UTC, DefaultTimeZone::from)
}
