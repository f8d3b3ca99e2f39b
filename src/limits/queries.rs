//! Bounds of queries and their answers.

use std::time::Duration;

use super::{KIB, LINE_BYTES_MAX, MIB, STREAMS_PER_TENANT_MAX};

/// Queries that run on one node.
pub const QUERIES_RUNNING_MAX: usize = 16;
/// Queries that wait on one node; 503 above.
pub const QUERIES_QUEUED_MAX: usize = 64;
/// Time for one query.
pub const QUERY_DEADLINE: Duration = Duration::from_secs(60);
/// Memory of one query; less where all queries of the node have little more than that.
pub const QUERY_BYTES_MAX: usize = 64 * MIB;
/// How long a query waits for others to give back what they hold; 503 after. Those that read and are read end sooner.
pub const QUERY_ROOM_WAIT: Duration = Duration::from_secs(10);
/// An answer is written in pieces of about so many bytes. One that fits is sent whole, with its length.
pub const ANSWER_PIECE_BYTES: usize = 128 * KIB;
/// How long the reader of an answer may take nothing of it; then it is cut off. What the system holds for it on the way is a few
/// megabytes at most, so a reader of 100 KB/s is not too slow.
pub const ANSWER_SLOW_AFTER: Duration = Duration::from_secs(30);
/// The same while queries wait for memory.
pub const ANSWER_SLOW_AFTER_SHORT: Duration = Duration::from_secs(5);
/// Series of one answer.
pub const SERIES_MAX: usize = 500;
/// Steps of a range.
pub const STEPS_MAX: usize = 11_000;
/// Points of one series: those of the steps with both ends, and one more where they are moved to multiples of the step.
pub const POINTS_MAX: usize = STEPS_MAX + 2;
/// Records of one answer: by default, and at most.
pub const RECORDS_PER_ANSWER: (usize, usize) = (100, 5_000);
/// Tails of one tenant on one node.
pub const TAILS_PER_TENANT_MAX: usize = 10;
/// Tails of all tenants on one node.
pub const TAILS_MAX: usize = 32;
/// Records of one frame of a tail.
pub const TAIL_RECORDS_PER_FRAME: u32 = 500;
/// Frames of one tail that wait for its reader; after that its shards wait.
pub const TAIL_FRAMES_WAITING_MAX: usize = 4;
/// How long a tail waits for something new before it looks who leads.
pub const TAIL_WAIT: Duration = Duration::from_secs(10);
/// Before a tail asks again for a shard that nobody could read.
pub const TAIL_RETRY: Duration = Duration::from_millis(250);
/// How long a tail's reader may take for one frame; then it is cut off.
pub const TAIL_SLOW_AFTER: Duration = Duration::from_secs(10);
/// Between two pings of a tail, so that a reader that is gone is noticed.
pub const TAIL_PING: Duration = Duration::from_secs(15);
/// Queriers of one node.
pub const QUERIERS: usize = 2;
/// Shards that one query reads at once: it bounds the parts in memory.
pub const QUERY_FANOUT_MAX: usize = 8;
/// Time for which a scan reads blocks before it lets other queries on its worker thread: a few of the slowest, and all blocks of
/// most searches, which then cost a shard one turn.
pub const SCAN_TURN: Duration = Duration::from_millis(4);
/// How long a scan at least works on the records of one block before it pauses within it: to go on, it reads the block again.
pub const SCAN_PAUSE_AFTER: Duration = Duration::from_millis(4);
/// Shards that a node reads at once for other nodes; more are asked to come again.
pub const PEER_SCANS_MAX: usize = 1_024;
/// The body of a query that is sent as a form.
pub const FORM_BYTES_MAX: usize = 64 * KIB;
/// The body of a request that changes the cluster: a handful of names and numbers.
pub const ADMIN_BODY_BYTES_MAX: usize = 4 * KIB;
/// A LogQL query in bytes.
pub const QUERY_TEXT_BYTES_MAX: usize = 16 * KIB;
/// Operators, calls and parentheses of one query; it bounds the depth of its tree.
pub const QUERY_DEPTH_MAX: usize = 128;
/// Streams of which a scan remembers what it found out: more than one tenant may have in a shard.
pub const SCAN_STREAMS_KNOWN: usize = 2 * STREAMS_PER_TENANT_MAX;
/// Regular expressions of one query, each of which may compile to `REGEX_BYTES_MAX`.
pub const QUERY_REGEXES_MAX: usize = 16;
/// Unwrapped numbers that one query keeps one by one, for quantiles and counters: at 32 bytes each, ranks included, they
/// fit `QUERY_BYTES_MAX`.
pub const QUERY_NUMBERS_MAX: usize = 2 * MIB;
/// Range expressions of one query, each of which scans every shard.
pub const QUERY_RANGES_MAX: usize = 4;
/// Records by offset of one answer; `PARTIAL_BYTES` ends it earlier where they are long.
pub const RECORDS_BY_OFFSET_MAX: usize = 32_768;
/// Labels of one record within a query, those of its stream and its metadata included; stages find no more.
pub const FIELDS_PER_RECORD_MAX: usize = 1_024;
/// Names and values of the labels that the stages of a query give one record.
pub const FIELD_BYTES_PER_RECORD_MAX: usize = MIB;
/// What a stage of a query says of what it could not do; the rest is cut off.
pub const ERROR_DETAILS_BYTES_MAX: usize = KIB;
/// What a template writes for one record, and each text on its way there: at most a line.
pub const TEMPLATE_BYTES_MAX: usize = LINE_BYTES_MAX;
/// Bytes that a template may go over for one record, some for each step without text. Measured: 2 to 20 ms.
pub const TEMPLATE_WORK_MAX: usize = 8 * MIB;
/// Blocks, parentheses and pipes of a template within each other; it bounds the stack.
pub const TEMPLATE_DEPTH_MAX: usize = 32;
/// Compiled size of one regular expression.
pub const REGEX_BYTES_MAX: usize = MIB;
/// Nesting of one regular expression.
pub const REGEX_NEST_MAX: u32 = 64;
/// What one shard's part of a log answer holds before it is cut and continued: it travels as one message.
pub const PARTIAL_BYTES: usize = 4 * MIB;
/// An encoded part of an answer; above, the query is refused.
pub const PARTIAL_BYTES_MAX: usize = 7 * MIB;
/// Series of an answer about volume: default and most. They are sums, cheaper than those of `SERIES_MAX`.
pub const VOLUME_SERIES: (usize, usize) = (100, 5_000);
/// Records that a shard looks at for fields: default and most.
pub const FIELD_LINES: (usize, usize) = (100, 5_000);
/// Fields, or values of one, of an answer: default and most.
pub const FIELDS_PER_ANSWER: (usize, usize) = (1_000, 5_000);
/// Fields that are held while they are looked for.
pub const FIELDS_HELD_MAX: usize = 5_000;
/// Different values that are counted, of all fields together; their hashes travel as one message.
pub const FIELD_VALUES_HELD_MAX: usize = 262_144;
/// Patterns that are held while lines are counted; past them those that are alike are merged and the rarest left out.
pub const PATTERNS_HELD_MAX: usize = 1_024;
/// Patterns of an answer: more than a person looks at.
pub const PATTERNS_PER_ANSWER: usize = 300;
/// Words of a pattern; the rest of a line is one variable.
pub const PATTERN_WORDS_MAX: usize = 256;
/// The part of a line that is cut into words; the rest is one variable.
pub const PATTERN_LINE_BYTES_MAX: usize = 2 * KIB;
