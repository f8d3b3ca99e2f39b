//! The bounds of this crate, each with its reason. They are not in `millpond-base`, because this crate does not depend on the core.

use std::time::Duration;

const MIB: usize = 1 << 20;

/// The maximum number of retries of a backup's request. It is low so that an unreachable store is reported quickly.
pub(crate) const BACKUP_RETRIES: usize = 8;
/// The time after which a backup's request is no longer retried.
pub(crate) const BACKUP_RETRY_TIMEOUT: Duration = Duration::from_secs(60);

/// The maximum number of retries of a request to the tier, for which a query may be waiting.
pub(crate) const TIER_RETRIES: usize = 3;
/// The time after which a request to the tier is no longer retried.
pub(crate) const TIER_RETRY_TIMEOUT: Duration = Duration::from_millis(1_500);
/// The shortest and longest pause between two attempts.
pub(crate) const TIER_BACKOFF: (Duration, Duration) = (Duration::from_millis(50), Duration::from_millis(250));
/// The time to connect to the tier. It allows for one lost SYN, which Linux resends after a second.
pub(crate) const TIER_CONNECT_TIMEOUT: Duration = Duration::from_millis(1_300);
/// The longest silence of the tier during a read.
pub(crate) const TIER_READ_TIMEOUT: Duration = Duration::from_secs(3);
/// The time after which a read checks whether a slow listing is in fact an outage.
pub(crate) const TIER_LIST_PROBE_AFTER: Duration = Duration::from_millis(500);
/// The time for a write to the tier, in addition to the time for its bytes.
pub(crate) const TIER_WRITE_TIMEOUT: Duration = Duration::from_secs(10);
/// The time for a write to the tier of any size, including the body of its response.
pub(crate) const TIER_WRITE_TIME_MAX: Duration = Duration::from_secs(15 * 60);
/// The lowest rate at which a transfer to or from the tier still succeeds.
pub(crate) const TIER_BYTES_PER_SECOND_MIN: u64 = MIB as u64;

/// The size of a multipart upload part. Object stores require at least 5 MiB.
pub(crate) const PART_BYTES: usize = 8 * MIB;
/// The maximum number of parts of one object that are in flight.
pub(crate) const PARTS_IN_FLIGHT: usize = 2;

/// The most bytes that are encrypted or decrypted on the calling task, which takes about half a millisecond.
pub(crate) const INLINE_CIPHER_BYTES_MAX: u64 = MIB as u64;
/// The number of cached object headers. Each takes about 300 bytes with its name.
pub(crate) const CACHED_HEADERS_MAX: usize = 32_768;
/// The attempts to read an object or the key ring while another process replaces it.
pub(crate) const CONSISTENT_READ_ATTEMPTS: usize = 3;

/// How long writes rely on a listing of the key ring. A burst of writes shares one listing, and a rotation or a newly encrypted store is
/// noticed within this time.
pub(crate) const KEY_RING_MAX_AGE: Duration = Duration::from_secs(1);
/// A slow listing is relied on for this many times as long as it took, so that not every request waits for another.
pub(crate) const KEY_RING_AGE_PER_LISTING: u32 = 4;
/// The maximum number of data keys in a store: a weekly rotation for 19 years.
pub(crate) const DATA_KEYS_MAX: usize = 1_000;
/// The maximum number of objects in a key ring. A data key has several only during a rotation.
pub(crate) const KEY_RING_OBJECTS_MAX: usize = 8 * DATA_KEYS_MAX;
/// How many master keys wrap each spare key. `key add` may have run several times since the previous key file.
pub(crate) const SPARE_MASTER_KEYS: usize = 4;
/// The maximum size of a key file, which is room for more master keys than a store has data keys.
pub(crate) const KEY_FILE_BYTES_MAX: u64 = MIB as u64;

const _: () = assert!(PART_BYTES >= 5 * MIB);
// A read that timed out is not retried.
const _: () = assert!(TIER_RETRY_TIMEOUT.as_millis() < TIER_READ_TIMEOUT.as_millis());
