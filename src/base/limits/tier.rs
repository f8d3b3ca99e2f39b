//! Limits of the tier, the object store that holds old segments.

use std::time::Duration;

use super::{KIB, MIB};

/// The default age at which segments move to the tier.
pub const TIER_AFTER: Duration = Duration::from_secs(7 * 86_400);
/// The lowest and highest value of `tier.after`.
pub const TIER_AFTER_BOUNDS: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(3_650 * 86_400));
/// The longest time for which the newest segments wait for further ones, although they are old enough. An import of old records then
/// fills whole bundles.
pub const TIER_SETTLE_MAX: Duration = Duration::from_secs(600);
/// The default size of a node's cache of tiered data.
pub const TIER_CACHE_BYTES: u64 = 4 << 30;
/// The maximum number of files in that cache, which bounds the memory for its table.
pub const TIER_CACHE_FILES_MAX: usize = 32_768;
/// The bytes that may wait to be written to the cache. Further downloads are not cached.
pub const TIER_CACHE_WRITE_BYTES_MAX: usize = 8 * MIB;
/// The bytes of blocks that one scan adds to the cache. A larger scan would only evict what other queries use.
pub const TIER_CACHE_BYTES_PER_SCAN: u64 = 4 * MIB as u64;
/// The size of the objects into which a tiered bundle's index is split, so that an upload holds little of it in memory.
pub const TIER_INDEX_PART_BYTES: u64 = 16 * MIB as u64;
/// The units in which a small and a large index are downloaded and cached. Most of one is the ID index, of which a query needs a few buckets at most.
pub const TIER_INDEX_PAGE_BYTES: (u64, u64) = (4 * KIB as u64, 16 * KIB as u64);
/// The part of an index that is downloaded whole once `TIER_INDEX_REGION_PAGES` of its pages are cached. A page saves bytes in the first
/// lookups, and a region saves a round trip in all later ones.
pub const TIER_INDEX_REGION_BYTES: u64 = 512 * KIB as u64;
pub const TIER_INDEX_REGION_PAGES: usize = 6;
/// The maximum bytes that a scan downloads before it needs them.
pub const TIER_READ_AHEAD_BYTES: u64 = 4 * MIB as u64;
/// The maximum number of bundles and segments whose indexes a scan downloads at once.
pub const TIER_READ_AHEAD_INDEXES: usize = 16;
/// Two ranges of an object are read with one request if at most this many bytes lie between them.
pub const TIER_GAP_BYTES_MAX: u64 = 256 * KIB as u64;
/// The maximum number of concurrent reads from the tier on one node.
pub const TIER_READS_MAX: usize = 32;
/// A read that takes this long is sent a second time, because single requests to an object store are sometimes very slow.
pub const TIER_HEDGE_AFTER: Duration = Duration::from_millis(1_500);
/// A read fails once it has waited this long while no other read of the node succeeded.
pub const TIER_SILENCE_MAX: Duration = Duration::from_secs(4);
/// The timeout of any request to the tier, except a bucket's listing. A segment of 64 MiB needs 5 Mbit/s.
pub const TIER_REQUEST_DEADLINE: Duration = Duration::from_secs(120);
/// After a read has failed, further reads fail at once for this long, so that a query does not wait once for each of its reads.
pub const TIER_FAIL_FAST_FOR: Duration = Duration::from_secs(1);
/// The pause after the store has refused the node's credentials or key, which only an operator can correct. They are read again at
/// its start, so a correction may take two pauses.
pub const TIER_DENIED_RETRY: Duration = Duration::from_secs(60);
/// The interval at which a shard's leader lists its objects, to find missing ones and remove orphans.
pub const TIER_SWEEP_INTERVAL: Duration = Duration::from_secs(86_400);
/// The interval of those listings while objects are missing, so that a repair is noticed soon.
pub const TIER_SWEEP_INTERVAL_DAMAGED: Duration = Duration::from_secs(60);
/// How many of a shard's unaccounted bundles wait for their removal at once. The others follow, so that all shards fit the catalogue.
pub const TIER_UNACCOUNTED_MAX: usize = 96;
/// The longest interval at which a leader checks that its cluster still owns the tier. It costs a listing and a read.
pub const TIER_OWNER_INTERVAL: Duration = Duration::from_secs(300);
/// The longest time that an original gets to notice that its copy has marked the tier.
pub const TIER_OWNER_NOTICE: Duration = TIER_OWNER_INTERVAL.saturating_mul(2);
/// The shortest interval of the check, which also applies while it fails.
pub const TIER_OWNER_RETRY: Duration = Duration::from_secs(10);
/// The duration from which a check is logged as slow. Each bundle waits for several.
pub const TIER_OWNER_SLOW: Duration = Duration::from_secs(5);
/// The objects of a former tier that are removed at once.
pub const TIER_REMOVALS_AT_ONCE: usize = 16;
/// The interval at which a node asks its peers whether their disks are filling.
pub const TIER_DISK_POLL_INTERVAL: Duration = Duration::from_secs(5);

const _: () = assert!(TIER_INDEX_PART_BYTES.is_multiple_of(TIER_INDEX_REGION_BYTES));
const _: () = assert!(TIER_INDEX_REGION_BYTES.is_multiple_of(TIER_INDEX_PAGE_BYTES.1));
