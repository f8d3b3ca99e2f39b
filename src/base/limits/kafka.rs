//! Limits of Kafka's protocol: requests, fetches, consumer groups and feeds.

use std::ops::RangeInclusive;
use std::time::Duration;

use super::{CATALOGUE_BYTES_PER_KIND_MAX, CATALOGUE_OBJECT_BYTES_RAISED_MAX, ENTRY_BYTES_MAX, KIB, MIB};

/// The size of a request before the client has logged in. It leaves room for a JWT with many claims.
pub const KAFKA_LOGIN_BYTES_MAX: usize = 64 * KIB;
/// The size of a request other than Produce, which may have `KAFKA_PRODUCE_BYTES_MAX`.
pub const KAFKA_CONTROL_BYTES_MAX: usize = MIB;
/// Requests up to this size reserve no memory, so that heartbeats pass while writes have used it up.
pub const KAFKA_UNRESERVED_BYTES_MAX: usize = 2 * KIB;
/// The elements of all arrays in one request, which are mostly partitions. That is 64 topics of the largest cluster.
pub const KAFKA_ELEMENTS_MAX: usize = 65_536;
/// The memory counted for each decoded element, and for its part of the response.
pub const KAFKA_ELEMENT_BYTES: usize = 256;
/// The size of a Metadata response. With 16 shards, that is over 10,000 topics.
pub const KAFKA_METADATA_BYTES_MAX: usize = 8 * MIB;
/// The length of a topic's name, as in Kafka.
pub const KAFKA_TOPIC_BYTES_MAX: usize = 249;
/// The line of a message from the cluster version `RECOVERY` on. Kafka's default is 1 MiB, and a binary value can take twice its size.
pub const KAFKA_LINE_BYTES_MAX: usize = 2 * MIB;
/// The known topics of one tenant. With 16 shards, their Metadata response takes half of its limit.
pub const TOPICS_PER_TENANT_MAX: usize = 4_096;
/// A topic that no producer has made known is found if it has a record in this period. Older days may be in the tier.
pub const KAFKA_TOPICS_FOUND_FOR: Duration = Duration::from_secs(7 * 24 * 3600);
/// How often a node looks for a tenant's such topics, as long as its clients list topics.
pub const KAFKA_TOPICS_FOUND_EVERY: Duration = Duration::from_secs(60);
/// How long a request waits for that, or for a new topic to be stored. Clients also need Metadata to find a new leader.
pub const KAFKA_TOPICS_DEADLINE: Duration = Duration::from_secs(2);
/// After a tenant's new topic could not be stored, its writes do not wait for another attempt for this long.
pub const KAFKA_TOPICS_RETRY: Duration = Duration::from_secs(10);

/// The size of a Produce request, if the node has the memory. It is Kafka's default, up to which the Go clients send a backlog.
pub const KAFKA_PRODUCE_BYTES_MAX: usize = 100 * MIB;
/// The unanswered Produce requests of one connection. Idempotent producers have five per partition.
pub const KAFKA_PRODUCES_IN_FLIGHT_MAX: usize = 32;
/// Their total size, unless there is only one.
pub const KAFKA_PRODUCE_BYTES_IN_FLIGHT_MAX: usize = 4 * MIB;
/// How long a batch is retried before the producer gets an error. Clients give up on a request after 30 seconds by default.
pub const KAFKA_PRODUCE_PATIENCE: Duration = Duration::from_secs(15);
/// The timeout that sarama sends by default, and how long such a batch may wait. That client listens for 30 seconds, and drops its messages
/// after three errors.
pub const KAFKA_SARAMA_TIMEOUT: (Duration, Duration) = (Duration::from_secs(10), Duration::from_secs(29));
/// How long an idempotent batch with that timeout may wait. It is probably from franz-go, which listens for 20 seconds.
pub const KAFKA_FRANZ_GO_PATIENCE: Duration = Duration::from_secs(18);
/// The timeouts that kafka-go sends by default, and how long such a batch may wait. That client sends half of what is left of ten seconds,
/// and gives up after ten errors.
pub const KAFKA_GO_TIMEOUT: (RangeInclusive<Duration>, Duration) =
    (Duration::from_millis(4_900)..=Duration::from_millis(4_999), Duration::from_secs(9));
/// The number of a tenant's topics that a node lists although it could not store them, and has not found their records.
pub const KAFKA_TOPICS_UNSTORED_MAX: usize = 256;
/// The least time that a Produce request gets, whatever its own timeout says.
pub const KAFKA_PRODUCE_TIME_MIN: Duration = Duration::from_millis(500);
/// How long a batch with `acks=0` is retried. That producer never retries, so only this node can.
pub const KAFKA_UNACKNOWLEDGED_PATIENCE: Duration = Duration::from_secs(300);
/// The pause between attempts to store a batch or to reserve memory.
pub const KAFKA_RETRY: Duration = Duration::from_millis(50);
/// How long a closing connection discards input, so that a TCP reset does not overtake the last response.
pub const KAFKA_LINGER: Duration = Duration::from_secs(1);

/// The messages in one Fetch response. A stalled consumer holds this much query memory until `BODY_IDLE_TIMEOUT`.
pub const KAFKA_FETCH_BYTES_MAX: usize = 4 * MIB;
/// The longest time that a Fetch waits for messages.
pub const KAFKA_FETCH_WAIT_MAX: Duration = Duration::from_secs(30);
/// A Fetch starts no further read after scanning for this long, so that a rare feed answers before the client gives up.
pub const KAFKA_FETCH_SCAN_TIME: Duration = Duration::from_secs(1);
/// The offsets that one read of a Fetch examines, for the same reason.
pub const KAFKA_FETCH_OFFSETS_MAX: u64 = MIB as u64;
/// The memory for one read that runs ahead of a consumer. Opening the blocks of a compacted segment is then a quarter of its cost.
pub const KAFKA_READ_AHEAD_BYTES_MAX: usize = 24 * MIB;
/// The same, as a multiple of the size that the consumer fetches at a time.
pub const KAFKA_READ_AHEAD_PAGES_MAX: usize = 32;
/// A connection reads ahead in a partition if its last read opened this many more bytes of sealed blocks than it returned.
pub const KAFKA_READ_AHEAD_EXCESS_BYTES: u64 = 3 * super::BLOCK_RAW_BYTES as u64;
/// The number of such partitions that a connection remembers.
pub const KAFKA_READ_AHEAD_PARTITIONS_MAX: usize = 256;
/// How long messages that were read ahead are kept. Other partitions may wait for them, and retention rules are applied this much later.
pub const KAFKA_READ_AHEAD_LIFETIME: Duration = Duration::from_secs(5);
/// How long a connection does not read ahead after it has left such messages unused.
pub const KAFKA_READ_AHEAD_PAUSE: Duration = Duration::from_secs(30);
/// The pause of a waiting Fetch after it has found only other topics' records. It bounds the CPU time of idle consumers.
pub const KAFKA_FETCH_PAUSE: Duration = Duration::from_millis(20);
/// How often a waiting Fetch asks for the end of a shard that has no replica on this node.
pub const KAFKA_FETCH_POLL: Duration = Duration::from_millis(100);

/// The length of a group's name, a member's instance id, a client id and a protocol name.
pub const GROUP_NAME_BYTES_MAX: usize = 1_024;
/// The session timeouts that a member may ask for. Kafka allows the same maximum.
pub const GROUP_SESSION_TIMEOUTS: RangeInclusive<Duration> = Duration::from_secs(1)..=Duration::from_secs(1_800);
/// How long an empty group waits for more members, as in Kafka. After a failover, the former members return within one heartbeat.
pub const GROUP_INITIAL_DELAY: Duration = Duration::from_secs(3);
/// The members of one group. More would have no partition, unless they read several topics.
pub const GROUP_MEMBERS_MAX: usize = 2_048;
/// The assignment strategies of one member. Clients offer up to three.
pub const GROUP_PROTOCOLS_MAX: usize = 16;
/// The memory for the members of all groups, and for those of one tenant. A member needs about 500 bytes.
pub const GROUP_MEMORY_BYTES_MAX: (usize, usize) = (16 * MIB, 8 * MIB);
/// How often the coordinator looks for expired sessions.
pub const GROUP_TICK: Duration = Duration::from_millis(200);
/// The least time between two entries of committed offsets. Commits that arrive in between share the next one.
pub const GROUP_COMMIT_INTERVAL: Duration = Duration::from_millis(20);
/// The text that a consumer may store with an offset, as in Kafka.
pub const GROUP_COMMIT_METADATA_BYTES_MAX: usize = 4 * KIB;
/// The stored offsets of one group: about 15,000 partitions.
pub const GROUP_OFFSETS_BYTES_MAX: usize = 224 * KIB;
/// The groups of one tenant that have committed offsets, and their total size. Each is a quarter of what the catalogue holds.
pub const GROUPS_PER_TENANT_MAX: (usize, usize) = (4_096, CATALOGUE_BYTES_PER_KIND_MAX / 4);
/// Committed offsets expire when their group has had no member and no commit for this long.
pub const GROUP_OFFSETS_TTL: Duration = Duration::from_secs(30 * 24 * 3600);
/// How often the coordinator expires offsets. The first time is this long after it took over, when the members have returned.
pub const GROUP_EXPIRY_EVERY: Duration = Duration::from_secs(3600);
/// The requests that wait for the coordinator. Each connection has at most one.
pub const GROUP_REQUESTS_WAITING_MAX: usize = 1_024;
/// How long a report of groups waits for the coordinator's list of members. Without it, the report still has the offsets.
pub const GROUP_REPORT_DEADLINE: Duration = Duration::from_secs(2);
/// How long a report of groups counts lag. The web page asks again while it is open.
pub const GROUP_LAG_DEADLINE: Duration = Duration::from_secs(5);
/// The same for a report of one group, whose backlog may be large.
pub const GROUP_LAG_SINGLE_DEADLINE: Duration = Duration::from_secs(20);
/// The shard reads that count lag for one report: 256 groups that are behind on each of 16 partitions.
pub const GROUP_LAG_READS_MAX: usize = 4_096;
/// How many of them run at a time.
pub const GROUP_LAG_READS_IN_FLIGHT_MAX: usize = 8;
/// The least time between two counts of all groups' lag for the metrics.
pub const GROUP_LAG_EVERY: Duration = Duration::from_secs(15);
/// The pause after such a count is at least this many times as long as the count.
pub const GROUP_LAG_PAUSE_FACTOR: u32 = 10;
/// The pause between two searches for the groups' quiet ranges. It is the shorter, the sooner retention may remove records.
pub const GROUP_QUIET_EVERY: RangeInclusive<Duration> = Duration::from_secs(1)..=Duration::from_secs(15);
/// The number of such searches within the time for which retention keeps a record.
pub const GROUP_SEARCHES_PER_RETENTION: u32 = 8;
/// How much longer than two such pauses retention waits before it overtakes a group. It allows for an election, and for the search.
pub const GROUP_RETENTION_MARGIN: Duration = Duration::from_secs(10);
/// How long such a search takes for one tenant at most, and for a client that reads a group's offsets.
pub const GROUP_QUIET_DEADLINE: (Duration, Duration) = (Duration::from_secs(2), Duration::from_millis(250));

/// The feeds of one tenant.
pub const FEEDS_PER_TENANT_MAX: usize = 256;

// An entry takes groups until it has `GROUP_OFFSETS_BYTES_MAX`, so it may have almost twice that.
const _: () = assert!(2 * GROUP_OFFSETS_BYTES_MAX + 32 * KIB <= ENTRY_BYTES_MAX);
const _: () = assert!(GROUP_OFFSETS_BYTES_MAX <= CATALOGUE_OBJECT_BYTES_RAISED_MAX);
