//! Limits of the ingest protocols other than Loki's: documents, stream connections and datagrams.

use std::time::Duration;

use super::{KIB, MIB, REQUEST_DECOMPRESSED_BYTES_MAX};

/// The maximum size of a request's records after shared data, such as OTLP resource attributes, is copied into each. Larger requests get
/// 413.
pub const REQUEST_EXPANDED_BYTES_MAX: usize = 2 * REQUEST_DECOMPRESSED_BYTES_MAX;
/// The maximum number of keys in a JSON log record, and of items in an OTLP JSON list other than the list of records.
pub const DOCUMENT_MEMBERS_MAX: usize = 8 * KIB;
/// The number of keys of a JSON log record that a decoder keeps beyond `DOCUMENT_MEMBERS_MAX`. Some keys become the line, timestamp and
/// labels, and enough must remain to detect that the record had too many.
pub const DOCUMENT_MEMBERS_SPARE: usize = 64;
/// The maximum size of a Fluent chunk, both as sent and decompressed. Fluentd's file buffer makes chunks of 256 MB by default.
pub const CHUNK_BYTES_MAX: usize = 1024 * MIB;
/// The maximum size of a Fluent chunk's tag, and of its options. Both are usually tens of bytes.
pub const CHUNK_TAG_BYTES_MAX: usize = 16 * KIB;
/// A Fluent message that grows beyond this is spooled to disk. Fluent Bit's chunks of 2 MB stay in memory.
pub const SPOOL_FROM_BYTES: usize = 4 * MIB;
/// The maximum total size of the Fluent chunks that a node buffers on disk. If it is reached, the sender is disconnected and resends its
/// chunk.
pub const SPOOL_BYTES_MAX: u64 = 4 * CHUNK_BYTES_MAX as u64;
/// How long a syslog message without a length prefix waits for a continuation line.
pub const CONTINUATION_WAIT: Duration = Duration::from_millis(100);
/// The maximum number of items per Elasticsearch bulk request. More get 413. Clients send a few thousand, and the response lists each one.
pub const BULK_ITEMS_MAX: usize = 64 * KIB;
/// The maximum size of an index name or document id. This is Elasticsearch's limit for ids.
pub const BULK_NAME_BYTES_MAX: usize = 512;
/// The maximum body size of a log shipper's request that stores no records, such as an Elasticsearch index template or a query for
/// acknowledgements.
pub const PROBE_BYTES_MAX: usize = 256 * KIB;
/// The maximum number of listeners per node, in addition to its main port.
pub const LISTENERS_MAX: usize = 32;
/// The maximum size of a batch of messages from a streaming connection, such as syslog over TCP. Reading pauses until the batch is stored.
pub const STREAM_BATCH_BYTES: usize = MIB;
/// The maximum number of messages per batch from a streaming connection. Each may belong to a different log stream, and all must fit in one
/// request.
pub const STREAM_BATCH_MESSAGES: usize = 8 * KIB;
/// The read buffer size of a streaming connection, such as syslog over TCP, that sends little. Small, because there may be thousands.
pub const STREAM_READ_BYTES: usize = 4 * KIB;
/// The read buffer size of a streaming connection while more data is available.
pub const STREAM_BUSY_READ_BYTES: usize = 64 * KIB;
/// If a systemd journal upload pauses for this long, the entries received so far are stored without waiting for a full batch.
pub const UPLOAD_LINGER: Duration = Duration::from_secs(1);
/// The delay before a listener retries storing a batch of received messages.
pub const RELAY_RETRY: Duration = Duration::from_millis(250);
/// How long a listener retries storing a batch whose sender would resend it, or for which there is not enough memory. Other batches are
/// retried until they are stored.
pub const RELAY_TIMEOUT: Duration = Duration::from_secs(60);
/// The interval at which a listener logs what it refused. The metrics count every refusal.
pub const REFUSED_LOG_EVERY: Duration = Duration::from_secs(10);
/// How long to wait for a client to start TLS, in a protocol whose plaintext clients wait for the server to send first.
pub const TLS_BEGINS_WITHIN: Duration = Duration::from_secs(1);
/// The maximum size of a Fluent client's response in the handshake.
pub const HANDSHAKE_BYTES_MAX: usize = 4 * KIB;
/// The maximum size of a UDP datagram.
pub const DATAGRAM_BYTES_MAX: usize = 64 * KIB;
/// The maximum bytes of datagrams queued per listener while others are stored. Further ones are dropped and counted.
pub const DATAGRAMS_WAITING_BYTES: usize = 8 * MIB;
/// The maximum number of chunks per GELF message, from the GELF specification.
pub const GELF_CHUNKS_MAX: u8 = 128;
/// The timeout for all chunks of a message to arrive, from the GELF specification.
pub const GELF_CHUNKS_WITHIN: Duration = Duration::from_secs(5);
/// The maximum bytes of incomplete GELF messages per listener. The oldest message is evicted first.
pub const GELF_CHUNKS_BYTES: usize = 8 * MIB;
/// The period in which Fluentd's UDP heartbeats are counted.
pub const FORWARD_HEARTBEAT_WINDOW: Duration = Duration::from_secs(1);
/// The maximum number of Fluentd UDP heartbeats per sender that are answered per `FORWARD_HEARTBEAT_WINDOW`. Fluentd sends one per second
/// by default.
pub const FORWARD_HEARTBEATS_PER_SENDER_MAX: u8 = 4;
/// The maximum number of senders whose Fluentd UDP heartbeats one listener answers per `FORWARD_HEARTBEAT_WINDOW`.
pub const FORWARD_HEARTBEAT_SENDERS_MAX: usize = 16 * KIB;
