//! Limits of clusters to which shards were added.

use std::time::Duration;

/// The number of claims after which a shard is sealed. Claims add nothing to the head, so without this a shard whose traffic goes to the
/// rest of its family would never trim its Raft log. This many take a few megabytes there.
pub const CLAIMS_PER_SEAL_MAX: u64 = 65_536;
/// The interval at which a leader asks for the sizes of the other shards of its family, to divide `retention.bytes`. A family exceeds its
/// share by at most what it seals in this time.
pub const FAMILY_BYTES_POLL: Duration = Duration::from_secs(2);
