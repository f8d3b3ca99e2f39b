//! Bounds of the protocols beside Loki's: their documents, their streams and their datagrams.

use std::time::Duration;

use super::{KIB, MIB, REQUEST_INFLATED_BYTES_MAX};

/// Bytes of all records of a request, each with what it shares with others; 413 above. A resource is sent once and stored with each record.
pub const REQUEST_SPREAD_BYTES_MAX: usize = 2 * REQUEST_INFLATED_BYTES_MAX;
/// Members of one document, and items of one list of OTLP in JSON other than records.
pub const DOCUMENT_MEMBERS_MAX: usize = 8 * KIB;
/// Further members that a decoder keeps. It may take so many for the text, the time and labels, and the record still shows that it had
/// too many.
pub const DOCUMENT_MEMBERS_SPARE: usize = 64;
/// A Fluent chunk, as it was sent and once it is inflated. Fluentd's file buffer makes chunks of 256 MB by default.
pub const CHUNK_BYTES_MAX: usize = 1024 * MIB;
/// The tag of such a chunk, and its options. Both have some tens of bytes.
pub const CHUNK_TAG_BYTES_MAX: usize = 16 * KIB;
/// A Fluent message that grows beyond this is spooled to disk. Fluent Bit's chunks of 2 MB stay in memory.
pub const SPOOL_FROM_BYTES: usize = 4 * MIB;
/// All spooled chunks of a node. A sender that finds no room is disconnected, and sends its chunk again.
pub const SPOOL_BYTES_MAX: u64 = 4 * CHUNK_BYTES_MAX as u64;
/// How long a syslog message without a length waits for a line that continues it.
pub const CONTINUATION_WAIT: Duration = Duration::from_millis(100);
/// Items of one bulk request; 413 above. Clients send some thousands, and the answer names each.
pub const BULK_ITEMS_MAX: usize = 64 * KIB;
/// The name of an index and the id of a document, as Elasticsearch bounds the latter.
pub const BULK_NAME_BYTES_MAX: usize = 512;
/// The body of a request that stores nothing, such as a template or a list of acknowledgements.
pub const PROBE_BYTES_MAX: usize = 256 * KIB;
/// Listeners of one node beside its own port.
pub const LISTENERS_MAX: usize = 32;
/// Messages of a stream are stored together up to so many bytes. Nothing more is read until they are.
pub const STREAM_BATCH_BYTES: usize = MIB;
/// Messages of one batch. Each may be of a stream of its own, and all must fit one request.
pub const STREAM_BATCH_MESSAGES: usize = 8 * KIB;
/// What is read of a quiet connection at a time. Thousands of them wait with so much each.
pub const STREAM_READ_BYTES: usize = 4 * KIB;
/// The same while more is there.
pub const STREAM_BUSY_READ_BYTES: usize = 64 * KIB;
/// An upload that pauses for so long has what came stored, although its batch is not full.
pub const UPLOAD_LINGER: Duration = Duration::from_secs(1);
/// The wait before a batch that was not stored is tried again.
pub const RELAY_RETRY: Duration = Duration::from_millis(250);
/// How long a batch is tried whose sender would send it again. Others are tried until they are stored.
pub const RELAY_PATIENCE: Duration = Duration::from_secs(60);
/// How often a listener says in the log what it refused. The metrics count all of it.
pub const REFUSED_LOG_EVERY: Duration = Duration::from_secs(10);
/// How long a client may take to begin with TLS, where a plain one would wait to be spoken to.
pub const TLS_BEGINS_WITHIN: Duration = Duration::from_secs(1);
/// The answer of a Fluent client to the greeting.
pub const HANDSHAKE_BYTES_MAX: usize = 4 * KIB;
/// The largest datagram that UDP has.
pub const DATAGRAM_BYTES_MAX: usize = 64 * KIB;
/// Datagrams that wait while others are stored, of one listener. More are dropped and counted.
pub const DATAGRAMS_WAITING_BYTES: usize = 8 * MIB;
/// Chunks of one GELF message, as GELF says.
pub const GELF_CHUNKS_MAX: u8 = 128;
/// Time for all chunks of a message to come, as GELF says.
pub const GELF_CHUNKS_WITHIN: Duration = Duration::from_secs(5);
/// Chunks of messages that are not whole yet, of one listener. The oldest message gives way.
pub const GELF_CHUNKS_BYTES: usize = 8 * MIB;
/// The period in which Fluentd's UDP heartbeats are counted.
pub const FORWARD_HEARTBEAT_WINDOW: Duration = Duration::from_secs(1);
/// Heartbeats of one sender that are answered in that period. Fluentd sends one a second by default.
pub const FORWARD_HEARTBEATS_PER_SENDER_MAX: u8 = 4;
/// Senders whose heartbeats one listener answers in that period.
pub const FORWARD_HEARTBEAT_SENDERS_MAX: usize = 16 * KIB;
