//! Limits of bundles, the files that list and index a run of finished segments.

use std::time::Duration;

use super::{KIB, MIB};

/// The maximum number of segments in a bundle. A set of them fits in 128 bits.
pub const BUNDLE_SEGMENTS_MAX: usize = 128;
/// The number of blocks that one job reads to index a bundle. Compactions share the thread, and wait for at most one such job.
pub const BUNDLE_BLOCKS_PER_JOB: usize = 8;
/// The number of ID keys, of 8 bytes each, above which a bundle's writer moves them from memory to a temporary file.
pub const BUNDLE_KEYS_BUFFERED: usize = MIB / 2;
/// The size of one read from each sorted run of ID keys in that file. A day of 40 million IDs has 80 runs.
pub const BUNDLE_MERGE_READ_BYTES: usize = 32 * KIB;
/// The average number of keys above which a bundle's ID index gets more buckets. A lookup reads one bucket, of about 2 KiB.
pub const BUNDLE_KEYS_PER_BUCKET: u64 = 512;
/// The maximum number of keys of one searched text that are looked up in a bundle. One is almost always enough to rule it out.
pub const BUNDLE_LOOKUPS_PER_TEXT: usize = 4;
/// The delay before retrying a bundle that could not be written or saved.
pub const BUNDLE_RETRY: Duration = Duration::from_secs(30);
