//! Limits of recovering a cluster from its surviving data directories.

use std::time::Duration;

/// A recovered shard continues at a multiple of this, at least half of it beyond every known offset. A shard that stores 100,000 records
/// a second needs two months for that half, so the lost nodes cannot have got there.
pub const RECOVERY_OFFSET_STEP: u64 = 1 << 40;
/// No shard assigns offsets faster, also during a restore. Offsets that grow at this rate stay exact in JavaScript for a century.
pub const OFFSETS_PER_SECOND_MAX: u64 = 1 << 20;
/// The time from which they are counted: the start of 2026, in seconds since the Unix epoch.
pub const OFFSETS_COUNTED_FROM: i64 = 1_767_225_600;
/// A consumer can commit any number. A higher one refers to no record, and skipping it would make offsets inexact in JavaScript.
pub const RECOVERY_REFERENCE_MAX: u64 = 1 << 52;
/// The objects of the tier that are copied at once. Each is in memory.
pub const RECOVERY_COPIES_AT_ONCE: usize = 4;
/// How long a node that is presumed lost has to accept a connection.
pub const RECOVERY_PROBE_DEADLINE: Duration = Duration::from_secs(2);
