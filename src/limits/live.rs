//! Bounds of what operators watch: how often a node looks at itself, and how much it remembers.

use std::time::Duration;

/// How often a watched node reports its numbers. It reports a failure or a restart at once.
pub const LIVE_EVERY: Duration = Duration::from_millis(500);
/// The least time between two looks of a node at itself, however much happens and however many watch.
pub const LIVE_GAP: Duration = Duration::from_millis(100);
/// Time for another node to report.
pub const LIVE_DEADLINE: Duration = Duration::from_secs(3);
/// Sockets that watch through one node. Each keeps one call open to every other node.
pub const WATCHERS_MAX: usize = 32;
/// Events that a node remembers; the oldest goes first.
pub const HISTORY_EVENTS_MAX: usize = 256;
/// Letters of the reason of an event. The log has all of it.
pub const HISTORY_REASON_MAX: usize = 1_024;
/// The rate of a copy is that of so long a time.
pub const COPY_RATE_OVER: Duration = Duration::from_secs(2);
/// Time for a node to say how far its copies are. Without an answer its moves are shown without bytes.
pub const COPIES_DEADLINE: Duration = Duration::from_millis(500);
/// An update is compressed from this size on, for watchers who ask for it.
pub const LIVE_COMPRESSED_FROM_BYTES: usize = 4 * super::KIB;
