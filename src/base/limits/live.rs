//! Limits of live monitoring: how often a node reports its status, and how much history it keeps.

use std::time::Duration;

/// The interval between a node's status reports to live monitoring clients. Failures and restarts are reported immediately.
pub const LIVE_EVERY: Duration = Duration::from_millis(500);
/// The minimum interval between two samples of a node's status, however many events occur or monitoring clients are connected.
pub const LIVE_GAP: Duration = Duration::from_millis(100);
/// The timeout for another node's status report during live monitoring.
pub const LIVE_DEADLINE: Duration = Duration::from_secs(3);
/// The maximum number of live monitoring WebSockets per node. Each keeps one call open to every other node.
pub const WATCHERS_MAX: usize = 32;
/// The number of events that a node keeps in its monitoring history. The oldest is dropped first.
pub const HISTORY_EVENTS_MAX: usize = 256;
/// The maximum number of characters in the reason given for an event in the monitoring history. The server log has the full text.
pub const HISTORY_REASON_MAX: usize = 1_024;
/// The window over which the speed of copying a replica between nodes is measured.
pub const TRANSFER_RATE_WINDOW: Duration = Duration::from_secs(2);
/// The timeout for a node to report the progress of the replicas being copied to it. Without a response, those replica moves are shown
/// without byte counts.
pub const TRANSFER_PROGRESS_DEADLINE: Duration = Duration::from_millis(500);
/// The minimum size of a live status update that is compressed, for clients that request compression.
pub const LIVE_COMPRESSED_FROM_BYTES: usize = 4 * super::KIB;
