//! Every bound of Millpond, with its reason. Each queue, map, retry and loop has its bound here.
//!
//! Constant assertions relate the bounds to each other. A change of one that breaks another does not compile.

mod http;
mod live;
mod protocols;
mod queries;
mod search;

use std::time::Duration;

pub use http::*;
pub use live::*;
pub use protocols::*;
pub use queries::*;
pub use search::*;

const KIB: usize = 1 << 10;
const MIB: usize = 1 << 20;

// What clients may send.

/// A request body as it was sent; 413 above. Clients batch to 1-5 MiB.
pub const REQUEST_BYTES_MAX: usize = 16 * MIB;
/// A request body after decompression; 413 above, decided before the excess is allocated.
pub const REQUEST_INFLATED_BYTES_MAX: usize = 64 * MIB;
/// What a request takes beside its bytes: its connection's buffers, and what is kept of it until its outcome is known.
pub const REQUEST_OVERHEAD_BYTES: usize = 2 * KIB;
/// Time between two looks at a body that makes no progress.
pub const BODY_STALL_LOOK: Duration = Duration::from_secs(2);
/// Bytes of a body that makes no progress, from which on it is cut off with the next look where memory is short.
pub const BODY_STALLED_BYTES_MAX: u64 = 64 * KIB as u64;
/// What a record takes beside its text while a request is taken in.
pub const RECORD_OVERHEAD_BYTES: usize = 192;
/// The first piece in which a body is inflated; each further one is as large as all before.
pub const INFLATE_PIECE_BYTES: usize = 64 * KIB;
/// One log line.
pub const LINE_BYTES_MAX: usize = 256 * KIB;
/// What holds one record in a file: as JSON, a line may take six times its bytes, and has its fields beside it.
pub const READ_BYTES_MAX: usize = 2 * MIB;
/// Labels of one stream, those added at intake not counted.
pub const LABELS_MAX: usize = 15;
/// A label's or metadata field's name.
pub const LABEL_NAME_BYTES_MAX: usize = KIB;
/// A label's or metadata field's value.
pub const LABEL_VALUE_BYTES_MAX: usize = 2 * KIB;
/// Structured metadata fields of one record.
pub const METADATA_FIELDS_MAX: usize = 128;
/// Names and values of one record's metadata together, so that a record always fits a sub-batch.
pub const METADATA_BYTES_MAX: usize = 64 * KIB;
/// Records of one request, refused ones too; 413 above. A record of no bytes costs two on the wire and a hundred here.
pub const REQUEST_RECORDS_MAX: usize = MIB;
/// Streams of one request; 413 above. Labels cost far more in memory than on the wire.
pub const REQUEST_STREAMS_MAX: usize = 32 * KIB;
/// Metadata fields of all records of one request; 413 above, for the same reason.
pub const REQUEST_FIELDS_MAX: usize = 2 * MIB;
/// A zstd body's window, as a power of two: 8 MiB, which every level but the ultra ones stays within.
pub const REQUEST_ZSTD_WINDOW_LOG_MAX: u32 = 23;
/// First bytes of a line in which a level is looked for.
pub const LEVEL_SCAN_BYTES: usize = 512;
/// Nesting of a JSON body.
pub const JSON_DEPTH_MAX: usize = 32;
/// A tenant's name in bytes.
pub const TENANT_BYTES_MAX: usize = 64;
/// Streams one tenant may have in one shard.
pub const STREAMS_PER_TENANT_MAX: usize = 5_000;
/// Tenants whose records one query looks at.
pub const TENANTS_PER_QUERY_MAX: usize = 64;
/// Tokens that a cluster gives out: every node holds them all.
pub const TOKENS_MAX: usize = 1_000;
/// Tenants with limits of their own, likewise.
pub const TENANTS_LIMITED_MAX: usize = 1_000;
/// Two of these windows are longer than it takes until every node has heard what another one let in.
pub const ALLOWANCE_WINDOW: Duration = Duration::from_secs(5);
/// Who was not heard for so long is begun with anew.
pub const ALLOWANCE_FORGOTTEN: Duration = Duration::from_secs(30);
/// The least burst of a tenant, in seconds of its rate: one node alone may take all that comes.
pub const BURST_SECONDS: u64 = 10;
/// What a node tells the others of tenants at a time: of each what it let in itself, and what it heard of others. Those that sent last
/// come first.
pub const USAGE_TOLD_MAX: usize = 200;
/// The name of a token.
pub const TOKEN_NAME_BYTES_MAX: usize = 64;
/// Matchers and tenants of one token.
pub const TOKEN_PARTS_MAX: usize = 64;
/// What they take, all together.
pub const TOKEN_GRANT_BYTES_MAX: usize = 8_192;
/// How far a record's timestamp may lie ahead of the clocks of the nodes.
pub const TIMESTAMP_AHEAD_MAX: Duration = Duration::from_secs(600);
/// An `Idempotency-Key` header.
pub const IDEMPOTENCY_KEY_BYTES_MAX: usize = 256;
/// Bad lines that one answer names; the rest are counted.
pub const REFUSALS_NAMED_MAX: usize = 10;
// Batches and entries.

/// An encoded entry; a larger request becomes several parts. It bounds head-of-line blocking on a link.
pub const ENTRY_BYTES_MAX: usize = 512 * KIB;
/// Raw line bytes at which one sub-batch is closed; zstd level 1 makes less of them, never much more.
pub const BATCH_RAW_BYTES_MAX: usize = 480 * KIB;
/// Rows of one sub-batch, so that row numbers and scratch space stay small.
pub const BATCH_ROWS_MAX: usize = 32_768;
/// Time in which a node that was forwarded an entry answers; the entry is sent again after, which dedupes.
pub const FORWARD_DEADLINE: Duration = Duration::from_secs(3);
/// How far off those of the other nodes a clock is when operators are told.
pub const CLOCK_TROUBLE: Duration = Duration::from_secs(10);
/// How far a leader's clock may take shard time past the median of the nodes' clocks.
pub const SHARD_TIME_AHEAD_MAX: Duration = Duration::from_secs(60);
/// Idempotency keys a shard remembers, oldest out first.
pub const KEYS_PER_SHARD_MAX: usize = MIB;
/// How long a key is remembered, in shard time.
pub const KEY_LIFE: Duration = Duration::from_secs(24 * 3600);
/// Time in which a request must reach its outcome; 504 after.
pub const INGEST_DEADLINE: Duration = Duration::from_secs(10);
/// How long a request may wait until somebody begins with it; while others wait longer none is let in. It is refused at once then,
/// rather than after its client gave up. Clients wait for 10 s and more, and one that waits costs less than one that comes again.
pub const BACKLOG_MAX: Duration = Duration::from_secs(3);
/// How long none is let in after one that waited longer.
pub const BACKLOG_PAUSE: Duration = Duration::from_millis(50);
/// A body that is prepared where it arrives, since to hand it to a worker thread takes longer than the work.
pub const SMALL_REQUEST_BYTES: usize = 4 * KIB;
/// While an entry of a shard is on its way, fewer bytes than these wait for more: many small requests share the next one.
pub const ENTRY_BYTES_LEAST: usize = 16 * KIB;
/// Entries an ingester keeps unanswered per shard; more wait and are coalesced.
pub const ENTRIES_IN_FLIGHT_PER_SHARD_MAX: usize = 4;
/// How long a minority may leave a request without an answer before it is refused with 503.
pub const UNAVAILABLE_AFTER: Duration = Duration::from_millis(1_900);

// Consensus.

/// One tick of every replica's logical clock.
pub const TICK: Duration = Duration::from_millis(100);
/// Ticks that a replica is given with one message: half the messages of an idle node, at a coarser grain.
pub const TICKS_AT_ONCE: u32 = 2;
/// Messages with ticks between two publications of how a quiet replica stands.
pub const PUBLISH_TICKS: u64 = 5;
/// Ticks between a leader's heartbeats.
pub const HEARTBEAT_TICKS: usize = 4;
/// Least ticks without a leader before a replica campaigns; the draw is in `[ELECTION_TICKS, 2 * ELECTION_TICKS)`.
pub const ELECTION_TICKS: usize = 9;
/// Bytes a leader holds that are not committed; proposals above are refused.
pub const UNCOMMITTED_BYTES_MAX: u64 = 16 * MIB as u64;
/// Appends in flight to one follower.
pub const INFLIGHT_APPENDS_MAX: usize = 64;
/// Entry bytes in one append.
pub const APPEND_BYTES_MAX: u64 = 512 * KIB as u64;
/// Linearizable reads waiting in one replica.
pub const READS_WAITING_MAX: usize = 1_024;
/// Proposals waiting in one replica.
pub const PROPOSALS_WAITING_MAX: usize = 1_024;
/// Entries in one append, so that many tiny ones cannot swell when they are decoded.
pub const APPEND_ENTRIES_MAX: usize = 4_096;
/// Entry bytes handed over in one `Apply`, so that a long tail arrives in pieces.
pub const APPLY_BYTES_MAX: u64 = 2 * MIB as u64;
/// Ticks after which a read that no majority answered is lost; the reader is told within `UNAVAILABLE_AFTER`.
pub const READ_TICKS_MAX: u32 = 18;
/// Fetches of old entries under way in one replica; a follower that waits for more is served by a later heartbeat.
pub const FETCHES_WAITING_MAX: usize = 16;
/// Ticks after which a fetch that was never answered may be asked for again.
pub const FETCH_TICKS_MAX: u32 = 50;
/// The context of a message: the name of a read round, or the mark of a leadership transfer.
pub const MESSAGE_CONTEXT_BYTES_MAX: usize = 32;
/// Ticks after which a snapshot that was offered to a follower, and of which nothing was heard, is offered again.
pub const SNAPSHOT_OFFER_TICKS_MAX: u32 = 100;
/// Wait before a roster that the disk refused is written again.
pub const ROSTER_RETRY: Duration = Duration::from_secs(2);
/// Wait before the files of a replica that has left, which could not be removed, are tried again.
pub const CLEAR_RETRY: Duration = Duration::from_secs(2);
/// Wait before a snapshot that could not be copied is asked for again.
pub const COPY_RETRY: Duration = Duration::from_secs(2);
/// Entries by which a learner may be behind its leader and count as caught up: what is on its way under full load.
pub const CAUGHT_UP_ENTRIES: u64 = 256;
/// Replicas that take part in one group, in whatever way, while it changes.
pub const MEMBERS_MAX: usize = 128;
/// The encoded members of one group.
pub const MEMBERS_BYTES_MAX: usize = 4 * KIB;
/// The highest term and index taken from a peer: no honest group gets there, and what is added to it never overflows.
pub const LOG_NUMBER_MAX: u64 = 1 << 62;
/// Voters of the metadata group; the other nodes learn.
pub const METADATA_VOTERS_MAX: usize = 5;
/// Leaderships moved at once to spread them again, so that a restart is not followed by a storm.
pub const LEADER_TRANSFERS_MAX: usize = 4;
/// A node's address as it is configured.
pub const ADDRESS_BYTES_MAX: usize = 256;
/// How long a node that stops waits for others to lead what it led, and between two looks.
pub const HAND_OVER_WAIT: Duration = Duration::from_millis(1_500);
/// The wait between two looks at what is still led.
pub const HAND_OVER_POLL: Duration = Duration::from_millis(100);
/// Shards of one cluster.
pub const SHARDS_MAX: u32 = 1_024;
/// Shards of a cluster that does not say how many.
pub const SHARDS: u32 = 16;
/// Replicas of one shard: more than five outlive no likelier failure and each costs a write.
pub const REPLICATION_MAX: u32 = 5;
/// Replicas that a shard may have: with an even number more must live, and no more may fail.
pub const REPLICATION_ALLOWED: [u32; 3] = [1, 3, REPLICATION_MAX];
/// Nodes of one cluster.
pub const NODES_MAX: usize = 64;

/// Entries of the metadata group between two of its snapshots.
pub const METADATA_ENTRIES_PER_SNAPSHOT: u64 = 256;
/// Entries before a snapshot that the metadata group's log keeps for a node that is behind.
pub const METADATA_ENTRIES_KEPT: u64 = 1_024;
/// Node ids that a cluster ever gave out: those of removed nodes are remembered, so that none is used twice.
pub const NODES_EVER_MAX: usize = 1_024;
/// A node's zone.
pub const ZONE_BYTES_MAX: usize = 63;
/// Moves under way in the cluster: enough to keep the disks of a few nodes busy, few enough to end soon.
pub const MOVES_MAX: usize = 16;
/// Moves under way onto one node: while some copy, others agree on members, which takes as long as a small copy. More
/// would share its disk and end no sooner.
pub const MOVES_PER_NODE_MAX: usize = TRANSFERS_RUNNING_MAX;
/// How many replicas more than another a node holds before one is moved: with one less it would be moved back.
pub const REBALANCE_REPLICAS_APART: usize = 2;
/// By how many bytes a move must bring two nodes closer to each other; below that the copy costs more than it helps.
pub const REBALANCE_BYTES_APART: u64 = 1024 * MIB as u64;
/// How long a node may be gone before its replicas are given to others; a reboot takes less.
pub const REHOME_AFTER: Duration = Duration::from_secs(300);
/// Least time of that, above what an election and a redial take, and the most.
pub const REHOME_AFTER_BOUNDS: (Duration, Duration) = (Duration::from_secs(2), Duration::from_secs(30 * 24 * 3600));
/// Settings of which nodes compare hashes.
pub const FINGERPRINT_KEYS_MAX: usize = 32;
/// The name of such a setting.
pub const FINGERPRINT_KEY_BYTES_MAX: usize = 32;
/// The version number of a build that a peer says it runs.
pub const BUILD_VERSION_BYTES_MAX: usize = 64;

// Between nodes.

/// One frame between nodes.
pub const FRAME_BYTES_MAX: usize = 256 * KIB;
/// One message between nodes before it is cut into frames.
pub const MESSAGE_BYTES_MAX: usize = 8 * MIB;
/// Bulk bytes outstanding on one link.
pub const LINK_CREDIT_BYTES: usize = MIB;
/// Bulk bytes queued for one peer; more are dropped, which consensus repairs.
pub const LINK_QUEUE_BYTES_MAX: usize = 16 * MIB;
/// Control messages queued for one peer; more are dropped.
pub const LINK_CONTROL_QUEUE_MAX: usize = 4_096;
/// Time between heartbeats of a link.
pub const LINK_HEARTBEAT: Duration = Duration::from_millis(250);
/// Silence after which a peer's followers stand for election: the shortest election timeout.
pub const LINK_DOUBT_AFTER: Duration = TICK.saturating_mul(ELECTION_TICKS as u32);
/// Silence after which a peer is suspected.
pub const LINK_SUSPECT_AFTER: Duration = Duration::from_millis(1_500);
/// Calls to one peer that wait for an answer.
pub const CALLS_WAITING_MAX: usize = 1_024;
/// What a frame is charged besides its payload, so that empty ones are not free; a header is smaller.
pub const FRAME_OVERHEAD_BYTES: usize = 256;
/// The detail of a fault that answers a call; a longer one travels without it.
pub const FAULT_BYTES_MAX: usize = 16 * KIB;
/// Requests, answers and faults queued for one peer, at which faults are dropped and their callers time out.
pub const LINK_LETTERS_MAX: usize = 4_096;
/// A node's hello.
pub const HELLO_BYTES_MAX: usize = 32 * KIB;
/// Why a hello was refused, as told to the peer.
pub const REFUSAL_BYTES_MAX: usize = 512;
/// Heartbeats between hellos of a link that is up; a change is told at once.
pub const HELLO_EVERY: u32 = 8;
/// How long news that a node tells at once wait for more of them: leaders change in groups.
pub const LINK_NEWS_LINGER: Duration = Duration::from_millis(5);
/// How long a node that was removed from the cluster stays a peer: it is told so by hellos, of which one comes each second.
pub const LINK_FAREWELL: Duration = Duration::from_secs(3);
/// Least time between two flushes of a link, so that a burst of small messages shares frames.
pub const LINK_LINGER: Duration = Duration::from_millis(1);
/// Time for a dial to connect and be let in, and again to finish the handshake.
pub const DIAL_DEADLINE: Duration = Duration::from_secs(1);
/// Time in which a write to a peer must make progress.
pub const PEER_WRITE_DEADLINE: Duration = Duration::from_secs(2);
/// Silence after which a connection between nodes is closed; suspicion closes it sooner where the peer was heard before.
pub const PEER_READ_DEADLINE: Duration = Duration::from_secs(3);
/// Connections of one peer that have not finished the handshake.
pub const HANDSHAKES_PER_PEER_MAX: usize = 4;
/// Between two looks at whether the process that is connected as a node is gone, while another waits to take its place.
pub const ARRIVAL_POLL: Duration = Duration::from_millis(20);
/// Between two raises of the age of a data folder. An older copy is known if it was made before the last one.
pub const AGE_EVERY: Duration = Duration::from_secs(10);
/// The same where there is news of a peer's folder, which must outlive this process.
pub const AGE_SOON: Duration = Duration::from_millis(500);
/// Connections of peers that have not yet said who they are.
pub const PEER_ARRIVALS_MAX: usize = 64;
/// Time between two proposals of the first entry of a cluster.
pub const FORMATION_TICK: Duration = Duration::from_millis(250);
/// For so many of them a cluster is not formed while one of its nodes has not said which level it knows: longer than a node needs to
/// connect again. After that the cluster begins at the first level.
pub const FOUNDERS_HEARD_TICKS: u32 = 40;
/// Time in which a command must come to the leader of the metadata group and be applied there: a few elections.
pub const GOVERN_DEADLINE: Duration = Duration::from_secs(10);
/// How often a move that an operator asks for is begun, where the map that it was planned on is outdated.
pub const MOVE_ATTEMPTS: u32 = 3;
/// Time in which a node hears of a newer map that the metadata group has: a few heartbeats of that group.
pub const MAP_HEARD_WITHIN: Duration = Duration::from_millis(500);
/// Time between two looks of the placer at where leaders and replicas are: a move takes a handful of them.
pub const PLACER_TICK: Duration = Duration::from_secs(1);
/// The same while replicas move, of which several looks are waited for one after the other.
pub const PLACER_TICK_MOVING: Duration = Duration::from_millis(250);
/// For how long what a node reported of itself is planned by.
pub const NODE_REPORT_LIFE: Duration = Duration::from_millis(3_500);
/// First and longest wait between dials.
pub const REDIAL_BACKOFF: (Duration, Duration) = (Duration::from_millis(100), Duration::from_secs(3));

// Storage.

/// A WAL segment file.
pub const WAL_SEGMENT_BYTES: u64 = 64 * MIB as u64;
/// The WAL of one node; past it an absent replica no longer holds the log back.
pub const WAL_BYTES_MAX: u64 = 1024 * MIB as u64;
/// Preallocated, so that the WAL of Raft itself can go on while a full disk refuses ingest. It holds a largest group: a node
/// that restarts on a full disk carries its last one over into it.
pub const WAL_RESERVE_BYTES: u64 = 10 * MIB as u64;
/// The wait before what a full disk had no room for is tried again.
pub const DISK_FULL_RETRY: Duration = Duration::from_millis(500);
/// Bytes that one group commit writes at most; the rest waits for the next.
pub const WAL_GROUP_BYTES_MAX: usize = 8 * MIB;
/// Live bytes in the oldest WAL segment up to which they are written again further on, so that it can be recycled; a
/// sixty-fourth of a segment keeps write amplification below 1.02. Shards that hold more are sealed instead.
pub const WAL_PIN_BYTES_MAX: u64 = MIB as u64;
/// A change of one replica's log that may use the reserve: votes, empty entries, trims, configuration.
pub const WAL_RESERVE_OP_BYTES_MAX: u64 = 4 * KIB as u64;
/// Segment files kept for their next use; writing over old blocks spares the file system its own journal.
pub const WAL_SPARE_SEGMENTS_MAX: usize = 2;
/// Head bytes of all shards of a node, raw; past it the fullest is sealed.
pub const HEAD_BYTES_MAX: usize = 128 * MIB;
/// Raw bytes of heads that are cut and not yet in registered segments, of one node: several heads for each thread that seals,
/// and half of what waits to be cut. At it no further head is cut for want of memory; where all heads outgrow
/// `HEAD_BYTES_MAX` and this, what clients send is held back, and refused once they do by as much again.
pub const SEALING_BYTES_MAX: usize = 64 * MIB;
/// Raw bytes that a node takes in a second, all its replicas together, where the next would be refused for want of memory, and
/// the more the further it is from there: any machine seals as much, and heads settle where what is taken is what is sealed.
pub const HELD_BACK_BYTES_PER_SECOND: u64 = 4 * MIB as u64;
/// How long an entry is held back; one that would have to wait for longer is refused, and sent again.
pub const HELD_BACK_MAX: Duration = Duration::from_secs(1);
/// The wait before an entry that a leader had no room for is sent again.
pub const BUSY_RETRY: Duration = Duration::from_millis(200);
/// The wait before a seal that a full disk refused is tried again.
pub const SEAL_RETRY: Duration = Duration::from_secs(5);
/// Age, in shard time, at which a head is sealed although small.
pub const HEAD_AGE_MAX: Duration = Duration::from_secs(2 * 3600);
/// Raw bytes of one sealed block.
pub const BLOCK_RAW_BYTES: usize = 4 * MIB;
/// Raw bytes of one frame of a block.
pub const BLOCK_FRAME_RAW_BYTES_MAX: usize = MIB;
/// First bytes of a sealed block that are read at once: its directory, streams and all that is small come first, and of most
/// blocks little else is needed.
pub const BLOCK_FRONT_BYTES: usize = 16 * KIB;
/// Rows of one block, so that lines of no bytes do not make it endless.
pub const BLOCK_ROWS_MAX: usize = 131_072;
/// Lines of a block that share a template are stored by it from this many on.
pub const TEMPLATE_ROWS_LEAST: u32 = 4;
/// Templates of one block: no more have rows enough. Their numbers fit two bytes.
pub const TEMPLATES_MAX: usize = BLOCK_ROWS_MAX / TEMPLATE_ROWS_LEAST as usize;
/// Variables of one template.
pub const TEMPLATE_VARIABLES_MAX: usize = 255;
/// Variables of all rows of one block: each takes at least a byte of its line, and all but the last row keep within
/// `BLOCK_RAW_BYTES`.
pub const BLOCK_VALUES_MAX: usize = BLOCK_RAW_BYTES + TEMPLATE_VARIABLES_MAX;
/// Metadata fields of all rows of one block; intake adds one to those that a client sent.
pub const BLOCK_FIELDS_MAX: usize = BLOCK_ROWS_MAX * (METADATA_FIELDS_MAX + 1);
/// All columns of one block, inflated: lines and metadata of the last record may exceed `BLOCK_RAW_BYTES`, and times,
/// lengths and streams come on top.
pub const BLOCK_INFLATED_BYTES_MAX: usize = 64 * MIB;
/// Raw bytes that a sealer holds inflated at once; a larger head is read several times.
pub const SEAL_RAW_BYTES_MAX: usize = 64 * MIB;
/// Raw bytes that a segment has after its first merge, and those at which it is left as it is. Measured on a day of logs of
/// 20 services, against `zstd -3`: segments of 0.5 MiB took 1.10, of 3 MiB 0.86, of 17 MiB 0.77, of 67 MiB 0.73. A restore
/// holds whole segments in memory.
pub const MERGED_BYTES: (u64, u64) = (32 * MIB as u64, 128 * MIB as u64);
/// Only a segment that grows so many times by it is merged to the lesser size.
pub const MERGE_GROWTH_LEAST: u64 = 4;
/// Segments that one merge takes: of each a file is open and a block in memory.
pub const MERGE_SEGMENTS_MAX: usize = 128;
/// Segments that are merged where they are too many: as often as that one merge makes room for further seals.
pub const MERGE_SEGMENTS_LEAST: usize = 8;
/// Segments of one shard past which they are merged whatever else there is to do: sixteen shards of as many are 2,000 files
/// that a query looks at.
pub const SEGMENTS_PER_SHARD: usize = 125;
/// Time between the newest records of segments that are merged, at most: what retention ends goes by so much later.
pub const MERGE_WINDOW: Duration = Duration::from_secs(24 * 3600);
/// Segments that what retention keeps of a shard makes at least, by time and by bytes: so exactly is it kept.
pub const MERGES_KEPT: u32 = 8;
/// Messages with ticks between two looks of a leader at what of a shard at rest can be merged.
pub const MERGE_TICKS: u64 = 5;
/// The wait after a merge that the disk refused.
pub const MERGE_RETRY: Duration = Duration::from_secs(300);
/// How long no record may have come before a head is sealed although it is young and has room: queries read sealed blocks
/// faster, and a node that starts replays less.
pub const HEAD_REST: Duration = Duration::from_secs(20);
/// Raw bytes of a head that is sealed for that: each seal writes the idempotency keys as well, which is not done for a trickle.
pub const HEAD_REST_BYTES: u64 = 256 * KIB as u64;
/// Idempotency keys in one frozen piece of their log: what a snapshot shares instead of copying.
pub const KEYS_PER_CHUNK: usize = 4_096;
/// Batches in one piece of a head: what a reader shares instead of copying.
pub const BATCHES_PER_CHUNK: usize = 256;
/// Small batches of a head that become one. Of requests of one record each would otherwise take a thousand bytes and a step of
/// every query.
pub const JOINED_BATCHES: usize = 64;
/// What a batch takes up to which it is joined with its neighbours: the first time, and once more. What is larger is read as fast as
/// it would be in one piece.
pub const JOINED_BYTES_MAX: [u64; 2] = [3 * KIB as u64, 24 * KIB as u64];
/// Raw bytes of a batch up to which it is joined: together they make a mebibyte, which is read at once.
pub const JOINED_RAW_BYTES_MAX: u64 = 16 * KIB as u64;
/// Sub-batches of one entry: one per request that an ingester coalesced.
pub const SUB_BATCHES_MAX: usize = 1_024;
/// How long, in shard time, a stream without a record counts as active once its tenant is at its bound.
pub const STREAM_LIFE: Duration = Duration::from_secs(2 * 3600);
/// Tenants with active streams in one shard.
pub const TENANTS_PER_SHARD_MAX: usize = 1_024;
/// One value of a snapshot file: redb rounds values up to powers of two.
pub const SNAPSHOT_VALUE_BYTES_MAX: usize = 60 * KIB;
/// The index of one segment.
pub const SEGMENT_INDEX_BYTES_MAX: usize = 256 * MIB;
/// What redb may keep of one open file in memory.
pub const REDB_CACHE_BYTES: usize = MIB;

// A node.

/// The port of the HTTP listener where nothing is configured; the one that Loki's clients know.
pub const HTTP_PORT: u16 = 3_100;
/// Memory a node plans with where nothing is configured.
pub const MEMORY_BYTES: u64 = 512 * MIB as u64;
/// Least memory a node can plan with: a request, its inflated form and the queues of one peer.
pub const MEMORY_BYTES_MIN: u64 = 128 * MIB as u64;
/// Requests have one part of so many of a node's memory, until a majority has what they brought.
pub const MEMORY_OF_REQUESTS: u64 = 4;
/// Of what that leaves, queries have one part of so many.
pub const MEMORY_OF_QUERIES: u64 = 3;
/// Of the same, heads have one part of so many. Packed, the lines that they may hold take a fifth of it.
pub const MEMORY_OF_HEADS: u64 = 4;
/// Of the same, idempotency keys have one part of so many: at 512 MiB those of the last million requests.
pub const MEMORY_OF_KEYS: u64 = 6;
/// What requests have at least: a largest one, as it was sent and inflated.
pub const REQUEST_MEMORY_BYTES_LEAST: u64 = (REQUEST_BYTES_MAX + REQUEST_INFLATED_BYTES_MAX) as u64;

// Retention and room on the disk.

/// The least and the longest time that records can be kept for.
pub const RETENTION_AGE_BOUNDS: (Duration, Duration) =
    (Duration::from_secs(1), Duration::from_secs(36_500 * 24 * 3600));
/// The least number of sealed bytes that a cluster can be told to keep.
pub const RETENTION_BYTES_MIN: u64 = MIB as u64;
/// Rules of the retention: each is matched against every stream that a query meets.
pub const RETENTION_RULES_MAX: usize = 64;
/// Messages with ticks between two looks of a leader at what its shard may drop.
pub const RETENTION_TICKS: u64 = 5;
/// The wait before a file is removed again that a copy held when retention was through with it.
pub const LEASED_RETRY: Duration = Duration::from_secs(30);
/// Used part of the disk, in percent, at which a node warns, and at which it refuses ingest: a few minutes of sealing,
/// snapshots and the log's own growth still fit.
pub const DISK_PERCENT: (u64, u64) = (85, 95);
/// Free bytes above which it does neither, whatever the percent: a log of the usual size fits several times.
pub const DISK_FREE: (u64, u64) = (32 << 30, 4 << 30);
/// Time between two looks at how full the disk is.
pub const DISK_LOOK: Duration = Duration::from_secs(1);

// Copies of snapshots between nodes.

/// One piece of a file that is copied: one frame, so that appends go between any two of them.
pub const TRANSFER_CHUNK_BYTES: usize = FRAME_BYTES_MAX;
/// Bytes of a segment, or of the copy of a file, that are written before they are made durable: a sync of more would hold
/// up those of the WAL.
pub const FILE_SYNC_BYTES: u64 = MIB as u64;
/// Pieces of one copy that were asked for and are not on the disk yet.
pub const TRANSFER_CHUNKS_IN_FLIGHT: usize = 2;
/// What one node copies from others in a second, all shards together, and again what it serves, while it stores records:
/// a fifth of a gigabit link. While it stores none nothing waits for a copy, and there is no such bound.
pub const TRANSFER_BYTES_PER_SECOND: u64 = 24 * MIB as u64;
/// How long after its last record a node counts as storing none.
pub const TRANSFER_ALONE_AFTER: Duration = Duration::from_secs(1);
/// What may be copied at once after a pause, above that.
pub const TRANSFER_BURST_BYTES: u64 = MIB as u64;
/// Shards that one node copies at once; the others wait.
pub const TRANSFERS_RUNNING_MAX: usize = 4;
/// Requests of copying nodes that one node reads its disk for at once; more are asked to come again, which costs them
/// `TRANSFER_RETRY`: room for all that four nodes ask for at once.
pub const TRANSFER_READS_MAX: usize = 4 * TRANSFERS_RUNNING_MAX * TRANSFER_CHUNKS_IN_FLIGHT;
/// How long after its last use a lease holds the files of a snapshot.
pub const TRANSFER_LEASE: Duration = Duration::from_secs(120);
/// The same where the replica has left the node, which can hold another of the shard only when the files are gone. A copy
/// that goes on asks for a piece more often.
pub const TRANSFER_LEASE_LEFT: Duration = Duration::from_secs(20);
/// Leases of one node; a node that copies has one for each shard.
pub const TRANSFER_LEASES_MAX: usize = 64;
/// Segments of a snapshot that can be copied: its manifest is one message.
pub const TRANSFER_SEGMENTS_MAX: usize = 65_536;
/// Nodes that one copy may be made from.
pub const TRANSFER_SOURCES_MAX: usize = 8;
/// Time for a source to answer with a piece of a file.
pub const TRANSFER_CHUNK_DEADLINE: Duration = Duration::from_secs(12);
/// Time for a source to read and hash its newest snapshot.
pub const TRANSFER_MANIFEST_DEADLINE: Duration = Duration::from_secs(60);
/// The wait after every source failed once, and before a busy one is asked again.
pub const TRANSFER_RETRY: Duration = Duration::from_secs(1);
/// How often each source may fail before a file is copied; then the copy is given up, and what it has stays on the disk.
pub const TRANSFER_ROUNDS_MAX: u32 = 5;
/// Bytes of leaders' segments that wait in one node to be proven. A larger segment is not fetched.
pub const FETCHED_BYTES_MAX: usize = 32 * MIB;
/// How long a follower waits for its leader's segment before it encodes its own. A large merge takes seconds.
pub const FETCHED_WITHIN: Duration = Duration::from_secs(10);
/// Time between two questions to a leader that still writes the segment.
pub const FETCHED_POLL: Duration = Duration::from_millis(50);
/// Time between two looks of a copy that waits.
pub const TRANSFER_TICK: Duration = Duration::from_millis(250);

// Reading files through, to find damage before a reader does.

/// What one node reads through in a second, all shards together: little beside what a disk gives to those who wait for it.
pub const SCRUB_BYTES_PER_SECOND: u64 = 16 * MIB as u64;
/// One piece of a file that is read through: it bounds how long a folder is taken.
pub const SCRUB_PIECE_BYTES: usize = MIB;
/// The wait before the first round of a replica's life: a node that starts has more urgent things to read.
pub const SCRUB_FIRST_AFTER: Duration = Duration::from_secs(3);
/// The pause between two rounds of a replica.
pub const SCRUB_PAUSE: Duration = Duration::from_secs(600);
/// The wait before a repair that failed is tried again.
pub const REPAIR_RETRY: Duration = Duration::from_secs(15);
/// Least time between two looks at a file that reads find damaged.
pub const SUSPECT_AGAIN_AFTER: Duration = Duration::from_secs(5);
/// Files of one shard that wait to be looked at; a round finds what was left out.
pub const SUSPECTS_MAX: usize = 1_024;

// Backups.

/// Time between two looks of the schedule of backups.
pub const BACKUP_TICK: Duration = Duration::from_secs(2);
/// Time from one scheduled backup to the next where nothing is configured.
pub const BACKUP_EVERY: Duration = Duration::from_secs(6 * 3_600);
/// Least and most time between two scheduled backups.
pub const BACKUP_EVERY_BOUNDS: (Duration, Duration) = (Duration::from_secs(2), Duration::from_secs(30 * 86_400));
/// Least and most backups that a schedule keeps.
pub const BACKUP_KEEP_BOUNDS: (u64, u64) = (1, 10_000);
/// Backups that a schedule keeps where nothing is configured: a week of one every six hours.
pub const BACKUP_KEEP: u64 = 28;
/// The wait after a scheduled backup failed.
pub const BACKUP_RETRY: Duration = Duration::from_secs(60);
/// The URL of a store.
pub const BACKUP_URL_BYTES_MAX: usize = 4 * KIB;
/// How often a request to a bucket is tried again.
pub const BACKUP_STORE_RETRIES: usize = 8;
/// How long that is done.
pub const BACKUP_STORE_PATIENCE: Duration = Duration::from_secs(60);
/// Shards that one backup reads at once: each is a file under way, and a piece of it in memory.
pub const BACKUP_SHARDS_AT_ONCE: usize = 2;
/// A piece of a file that is uploaded; object stores take no less than 5 MiB.
pub const BACKUP_PART_BYTES: usize = 8 * MIB;
/// Pieces of one file that are on their way to the store.
pub const BACKUP_PARTS_IN_FLIGHT: usize = 2;
/// How long a leader may take to seal a shard and write its snapshot before it asks to be asked again.
pub const BACKUP_SEAL_WAIT: Duration = Duration::from_secs(45);
/// Time between two proposals of a seal that a backup waits for.
pub const BACKUP_SEAL_POLL: Duration = Duration::from_millis(500);
/// Seals for backups that one node waits for at once; more are asked to come again.
pub const BACKUP_SEALS_MAX: usize = 16;
/// Time for a leader to answer that a shard is sealed.
pub const BACKUP_SEAL_DEADLINE: Duration = Duration::from_secs(120);
/// How often a shard of a backup is begun anew, where its leader changed or did not answer.
pub const BACKUP_SHARD_ATTEMPTS: u32 = 30;
/// The wait before that.
pub const BACKUP_SHARD_RETRY: Duration = Duration::from_secs(1);
/// How often it is begun anew because of a segment that is not whole and has no other copy: a node that was restarted
/// meanwhile has forgotten what it leased.
pub const BACKUP_UNFIT_ATTEMPTS: u32 = 3;
/// A backup that takes longer is given up; what it uploaded is found by the next.
pub const BACKUP_RUN_MAX: Duration = Duration::from_secs(3 * 86_400);
/// Age up to which a file that no manifest names is taken for present.
pub const BACKUP_REUSE_AGE: Duration = Duration::from_secs(3 * 86_400);
/// Least age at which a file that no manifest names is removed, and a retired manifest with it.
pub const BACKUP_SAFETY: Duration = Duration::from_secs(7 * 86_400);
/// A manifest in bytes: a million segments.
pub const BACKUP_MANIFEST_BYTES_MAX: usize = 256 * MIB;
/// Raw bytes at which a request of a restore is closed.
pub const RESTORE_REQUEST_RAW_BYTES: usize = 2 * MIB;
/// Shards of a backup that a restore reads at once: a segment of each is in memory, inflated, of up to twice the greater of
/// `MERGED_BYTES`.
pub const RESTORE_SHARDS_AT_ONCE: usize = 2;
/// Tenants or tokens in one request of a restore. Each is a command of the metadata group, and the client must not time out.
pub const RESTORE_ACCESS_BATCH: usize = 32;
/// The body of such a request: JSON may write each byte of a grant as six.
pub const RESTORE_ACCESS_BYTES_MAX: usize = RESTORE_ACCESS_BATCH * 8 * TOKEN_GRANT_BYTES_MAX;
/// Time in which a node that follows the metadata group has applied what is committed: several heartbeats.
pub const ACCESS_APPLIED_WITHIN: Duration = Duration::from_secs(5);
/// Time between two checks whether it has.
pub const ACCESS_APPLIED_POLL: Duration = Duration::from_millis(50);
/// Time between two notes of how far a restore has come.
pub const RESTORE_NOTE_EVERY: Duration = Duration::from_secs(2);

const _: () = assert!(BACKUP_REUSE_AGE.as_secs() + BACKUP_RUN_MAX.as_secs() < BACKUP_SAFETY.as_secs());
const _: () =
    assert!(BACKUP_SEAL_WAIT.as_secs() + TRANSFER_MANIFEST_DEADLINE.as_secs() < BACKUP_SEAL_DEADLINE.as_secs());
const _: () = assert!(BACKUP_PART_BYTES >= 5 * MIB && BACKUP_KEEP >= BACKUP_KEEP_BOUNDS.0);
const _: () = assert!(RESTORE_REQUEST_RAW_BYTES + BATCH_RAW_BYTES_MAX < REQUEST_BYTES_MAX);
const _: () = assert!(BATCH_RAW_BYTES_MAX < ENTRY_BYTES_MAX);
const _: () = assert!(LINE_BYTES_MAX < BATCH_RAW_BYTES_MAX);
const _: () = assert!(
    LINE_BYTES_MAX
        + METADATA_BYTES_MAX
        + (LABELS_MAX + 1) * (LABEL_NAME_BYTES_MAX + LABEL_VALUE_BYTES_MAX + 2)
        + 4 * KIB
        < BATCH_RAW_BYTES_MAX
);
const _: () =
    assert!(REQUEST_ZSTD_WINDOW_LOG_MAX < 32 && 1 << REQUEST_ZSTD_WINDOW_LOG_MAX <= REQUEST_INFLATED_BYTES_MAX);
const _: () = assert!(FRAME_BYTES_MAX <= LINK_CREDIT_BYTES);
const _: () = assert!(2 * (FRAME_BYTES_MAX + FRAME_OVERHEAD_BYTES) <= LINK_CREDIT_BYTES);
const _: () = assert!(HELLO_BYTES_MAX + REFUSAL_BYTES_MAX < FRAME_BYTES_MAX);
const _: () = assert!(LINK_HEARTBEAT.as_millis() * 4 <= LINK_SUSPECT_AFTER.as_millis());
const _: () = assert!(LINK_QUEUE_BYTES_MAX > MESSAGE_BYTES_MAX + FRAME_OVERHEAD_BYTES);
const _: () = assert!(ENTRY_BYTES_MAX <= MESSAGE_BYTES_MAX);
const _: () = assert!(LINK_QUEUE_BYTES_MAX >= MESSAGE_BYTES_MAX);
const _: () = assert!(
    PARTIAL_BYTES
        + LINE_BYTES_MAX
        + METADATA_BYTES_MAX
        + (LABELS_MAX + 1) * 4 * KIB
        + FIELD_BYTES_PER_RECORD_MAX
        + FIELDS_PER_RECORD_MAX * 32
        < PARTIAL_BYTES_MAX
);
const _: () = assert!(LABELS_MAX + METADATA_FIELDS_MAX < FIELDS_PER_RECORD_MAX);
const _: () = assert!(QUERY_FANOUT_MAX * PARTIAL_BYTES_MAX <= QUERY_BYTES_MAX);
const _: () = assert!(QUERY_NUMBERS_MAX * 32 <= QUERY_BYTES_MAX);
const _: () = assert!(FIELD_VALUES_HELD_MAX * 9 + FIELDS_HELD_MAX * 256 < PARTIAL_BYTES_MAX);
const _: () = assert!(FIELDS_PER_ANSWER.1 <= FIELDS_HELD_MAX && PATTERNS_PER_ANSWER <= PATTERNS_HELD_MAX / 2);
const _: () = assert!(QUERY_TEXT_BYTES_MAX < FORM_BYTES_MAX);
const _: () = assert!(PARTIAL_BYTES_MAX < MESSAGE_BYTES_MAX);
const _: () = assert!(HEARTBEAT_TICKS * 2 < ELECTION_TICKS);
const _: () = assert!(SNAPSHOT_OFFER_TICKS_MAX as usize > 2 * ELECTION_TICKS);
const _: () = assert!(MEMBERS_MAX >= 2 * NODES_MAX);
const _: () = assert!(MEMBERS_BYTES_MAX >= 16 + 2 * MEMBERS_MAX * 9);
const _: () = assert!(UNCOMMITTED_BYTES_MAX >= APPEND_BYTES_MAX);
const _: () = assert!(APPEND_BYTES_MAX as usize + APPEND_ENTRIES_MAX * 32 < MESSAGE_BYTES_MAX);
const _: () = assert!(READ_TICKS_MAX as u128 * TICK.as_millis() <= UNAVAILABLE_AFTER.as_millis());
const _: () = assert!(MOVES_PER_NODE_MAX <= MOVES_MAX && NODES_MAX <= NODES_EVER_MAX);
const _: () = assert!(PLACER_TICK.as_millis().is_multiple_of(PLACER_TICK_MOVING.as_millis()));
const _: () = assert!(REBALANCE_REPLICAS_APART >= 2);
const _: () = assert!(METADATA_VOTERS_MAX >= 3 && METADATA_VOTERS_MAX <= NODES_MAX);
const _: () = assert!(
    NODES_MAX * (96 + ADDRESS_BYTES_MAX)
        + FINGERPRINT_KEYS_MAX * (FINGERPRINT_KEY_BYTES_MAX + 16)
        + 2 * BUILD_VERSION_BYTES_MAX
        + USAGE_TOLD_MAX * 33
        < HELLO_BYTES_MAX
);
const _: () = assert!(GOVERN_DEADLINE.as_millis() > 4 * ELECTION_TICKS as u128 * TICK.as_millis());
const _: () = assert!(REHOME_AFTER_BOUNDS.0.as_millis() > LINK_SUSPECT_AFTER.as_millis());
const _: () = assert!(WAL_BYTES_MAX >= 4 * WAL_SEGMENT_BYTES);
const _: () = assert!(WAL_SEGMENT_BYTES > 2 * WAL_GROUP_BYTES_MAX as u64);
const _: () = assert!(BATCH_ROWS_MAX <= BLOCK_ROWS_MAX);
const _: () = assert!(TEMPLATES_MAX < u16::MAX as usize);
const _: () = assert!(SEAL_RAW_BYTES_MAX >= 4 * BLOCK_RAW_BYTES);
const _: () = assert!(SEALING_BYTES_MAX <= HEAD_BYTES_MAX);
const _: () = assert!(JOINED_BATCHES < BATCHES_PER_CHUNK && JOINED_BYTES_MAX[0] < JOINED_BYTES_MAX[1]);
const _: () = assert!(MERGED_BYTES.0 < MERGED_BYTES.1 && MERGE_SEGMENTS_LEAST < SEGMENTS_PER_SHARD);
const _: () = assert!(MERGED_BYTES.0 <= HEAD_REST_BYTES * MERGE_SEGMENTS_MAX as u64);
const _: () = assert!(HEAD_REST.as_secs() < HEAD_AGE_MAX.as_secs());
const _: () = assert!(HELD_BACK_MAX.as_millis() * 2 < FORWARD_DEADLINE.as_millis());
const _: () = assert!(HELD_BACK_MAX.as_millis() + BUSY_RETRY.as_millis() < UNAVAILABLE_AFTER.as_millis());
const _: () = assert!(BLOCK_INFLATED_BYTES_MAX >= 4 * BLOCK_RAW_BYTES + BLOCK_ROWS_MAX * 40);
const _: () = assert!(WAL_RESERVE_BYTES >= 2 * WAL_PIN_BYTES_MAX);
const _: () = assert!(WAL_RESERVE_BYTES > WAL_GROUP_BYTES_MAX as u64 + MIB as u64);
const _: () = assert!(WAL_RESERVE_OP_BYTES_MAX < ENTRY_BYTES_MAX as u64);
const _: () = assert!(REQUEST_BYTES_MAX <= REQUEST_INFLATED_BYTES_MAX);
const _: () =
    assert!(MEMORY_BYTES_MIN >= (REQUEST_BYTES_MAX + REQUEST_INFLATED_BYTES_MAX + LINK_QUEUE_BYTES_MAX) as u64);
const _: () = assert!(DISK_PERCENT.0 <= DISK_PERCENT.1 && DISK_PERCENT.1 <= 100);
const _: () = assert!(LEASED_RETRY.as_millis() < TRANSFER_LEASE.as_millis());
const _: () = assert!(TRANSFER_LEASE_LEFT.as_millis() < TRANSFER_LEASE.as_millis());
const _: () = assert!(TRANSFER_LEASE_LEFT.as_millis() > TRANSFER_CHUNK_DEADLINE.as_millis());
const _: () = assert!(MEMORY_BYTES >= MEMORY_BYTES_MIN && SHARDS <= SHARDS_MAX);
const _: () = assert!(TRANSFER_CHUNK_BYTES <= FRAME_BYTES_MAX);
const _: () = assert!(FILE_SYNC_BYTES.is_multiple_of(TRANSFER_CHUNK_BYTES as u64));
const _: () = assert!(TRANSFER_CHUNKS_IN_FLIGHT * (TRANSFER_CHUNK_BYTES + FRAME_OVERHEAD_BYTES) < LINK_CREDIT_BYTES);
const _: () = assert!(
    TRANSFERS_RUNNING_MAX * TRANSFER_CHUNKS_IN_FLIGHT * (TRANSFER_CHUNK_BYTES + FRAME_OVERHEAD_BYTES)
        <= LINK_QUEUE_BYTES_MAX / 4
);
const _: () = assert!(
    (NODES_MAX * TRANSFERS_RUNNING_MAX * TRANSFER_CHUNKS_IN_FLIGHT * TRANSFER_CHUNK_BYTES) as u64
        <= TRANSFER_BYTES_PER_SECOND * TRANSFER_CHUNK_DEADLINE.as_secs() / 2
);
const _: () = assert!(TRANSFER_SEGMENTS_MAX * 100 < MESSAGE_BYTES_MAX);
const _: () = assert!(TRANSFER_LEASE.as_millis() > TRANSFER_MANIFEST_DEADLINE.as_millis());
const _: () = assert!(TRANSFER_SOURCES_MAX >= REPLICATION_MAX as usize);
