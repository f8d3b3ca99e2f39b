//! The client's bounds, and those of the node that it must respect. This crate does not depend on the core, so it repeats them.

use std::time::Duration;

const KIB: usize = 1024;
const MIB: usize = 1024 * KIB;

/// The TCP connect timeout. Short, because nodes are expected to be on a nearby network.
pub(crate) const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// The default timeout of an attempt to push. A node gives up after 10 s, and its explanation should arrive first.
pub(crate) const REQUEST_TIMEOUT: Duration = Duration::from_secs(15);
/// The default timeout of an attempt to query. A node gives up after 60 s.
pub(crate) const QUERY_TIMEOUT: Duration = Duration::from_secs(65);
/// A silent connection is probed after this time. A host that has rebooted during a long request then resets it.
pub(crate) const KEEPALIVE_AFTER: Duration = Duration::from_secs(30);
/// How long a request is retried by default. It covers an election and one attempt on a frozen node.
pub(crate) const RETRY_FOR: Duration = Duration::from_secs(30);
/// The timeout of a request for `/ready`, which does no work.
pub(crate) const PROBE_TIMEOUT: Duration = Duration::from_secs(2);
/// How often a token file is read while requests are made, so that a new token is in use before the old one expires.
pub(crate) const TOKEN_REREAD_INTERVAL: Duration = Duration::from_secs(10);

/// A node refuses a larger push body, measured before compression.
pub(crate) const PUSH_BYTES_MAX: usize = 64 * MIB;
/// Records per request of a log query. A node allows 5,000, but a page is held in memory several times.
pub(crate) const PAGE_RECORDS: usize = 1_000;
/// The maximum size of a received WebSocket message. A tail frame can be as large as a query result of 64 MiB, plus JSON escapes.
pub(crate) const SOCKET_MESSAGE_BYTES_MAX: usize = 4 * 64 * MIB;
/// A tail's node is taken to be frozen after this long without a frame, which is three heartbeats.
pub(crate) const TAIL_SILENCE_MAX: Duration = Duration::from_secs(15);

#[cfg(feature = "tracing")]
pub(crate) mod layer {
    use super::{Duration, KIB, MIB};

    /// A node rejects a record with a longer line.
    pub(crate) const LINE_BYTES_MAX: usize = 256 * KIB;
    /// A node rejects a record with more than 128 fields. The rest is room for those that the layer and the node add.
    pub(crate) const FIELDS_MAX: usize = 124;
    /// A node rejects a record whose field names and values exceed 64 KiB. The rest is room as for `FIELDS_MAX`.
    pub(crate) const FIELD_BYTES_MAX: usize = 63 * KIB;
    /// Short enough that the names alone always fit into `FIELD_BYTES_MAX`.
    pub(crate) const FIELD_NAME_BYTES_MAX: usize = 256;
    /// A node rejects a stream with more labels.
    pub(crate) const LABELS_MAX: usize = 15;
    /// A node rejects a stream with a longer label name.
    pub(crate) const LABEL_NAME_BYTES_MAX: usize = KIB;
    /// A node rejects a stream with a longer label value.
    pub(crate) const LABEL_VALUE_BYTES_MAX: usize = 2 * KIB;

    /// The default size of the queue, which holds about 60,000 short events.
    pub(crate) const QUEUE_BYTES: usize = 32 * MIB;
    /// A batch ends once it has this size before compression. Larger ones are not stored faster.
    pub(crate) const BATCH_BYTES: usize = MIB;
    /// How long an event waits for others to share its request.
    pub(crate) const LINGER: Duration = Duration::from_millis(200);
    /// The delay before a batch is sent again that no node has decided on.
    pub(crate) const REFUSAL_DELAY: Duration = Duration::from_millis(500);
    /// How long a dropped guard waits by default. It covers an election.
    pub(crate) const FLUSH_TIMEOUT: Duration = Duration::from_secs(5);
    /// How long a batch fails before that is reported. It is retried afterwards too.
    pub(crate) const REPORT_AFTER: Duration = Duration::from_secs(10);
    /// The least time between two error reports of the sending thread.
    pub(crate) const REPORT_INTERVAL: Duration = Duration::from_secs(60);

    const _: () = assert!(FIELDS_MAX * FIELD_NAME_BYTES_MAX < FIELD_BYTES_MAX);
}
