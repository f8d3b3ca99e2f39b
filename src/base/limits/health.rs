//! Limits that decide when a node counts as sick.

use std::time::Duration;

use super::MIB;

/// The interval at which a node assesses its health. Peers must hear of a slow sync, and time one of their own, before it counts as a stall.
pub const HEALTH_TICK: Duration = Duration::from_millis(250);
/// A disk is sick only if it takes this many times as long as those of its peers, so equally slow disks move no leader.
pub const DISK_SLOW_FACTOR: u32 = 5;
/// Syncs below this latency are never slow. Healthy disks differ by that much.
pub const DISK_SLOW_LATENCY: Duration = Duration::from_millis(50);
/// How long a sync counts as the disk's latency although later ones were faster.
pub const DISK_LATENCY_WINDOW: Duration = Duration::from_millis(1_500);
/// How long a disk must be slow before its node acts. One slow sync is forgotten sooner.
pub const DISK_SLOW_FOR: Duration = Duration::from_secs(4);
/// A read that takes this long is slow even on a busy spinning disk. It then counts as this latency, and so does a read that fails.
pub const DISK_SLOW_READ: Duration = Duration::from_millis(500);
/// How long such a read counts. It is below `DISK_SLOW_FOR`, so one bad sector moves no leader.
pub const DISK_BAD_READ_WINDOW: Duration = Duration::from_secs(3);
/// The latency at which a node acts at once. With the transfer, writes then wait less than `UNAVAILABLE_AFTER`.
pub const DISK_STALL_LATENCY: Duration = Duration::from_secs(1);
/// The latency at which a disk is stalled whatever its peers report. No write succeeds at this latency.
pub const DISK_DEAD_LATENCY: Duration = super::INGEST_DEADLINE;
/// The time that a write's bytes take at this rate is not latency, so a node that catches up is not slow.
pub const DISK_BYTES_PER_SECOND_MIN: u64 = 20 * MIB as u64;
/// The time allowed for one operation on a segment or a snapshot. Queries may keep a healthy disk that busy.
pub const FILE_OPERATION_ALLOWANCE: Duration = Duration::from_secs(5);
/// The time allowed for reading the Raft logs of replicas that start.
pub const LOG_LOAD_ALLOWANCE: Duration = Duration::from_secs(5);
/// How long a disk must be healthy before its node leads again.
pub const DISK_RECOVERY: Duration = Duration::from_secs(30);
/// How long a node must miss a peer that others reach. Links to a node that starts or dies change within this time of each other.
pub const LINK_BROKEN_FOR: Duration = Duration::from_millis(1_500);
/// How long all links must work before their node leads again.
pub const LINK_RECOVERY: Duration = Duration::from_secs(10);
/// How long a leader on a stalled disk tries to transfer its leadership before it steps down without a successor.
pub const STEP_DOWN_AFTER: Duration = Duration::from_millis(500);
/// The steps of a replica that may wait for its WAL. Beyond this it ignores its peers, whose messages would otherwise fill the memory.
pub const RAFT_STEPS_PENDING_MAX: usize = 4_096;
/// How long one message or one job on a worker thread may take before its actor is shown as stalled.
pub const ACTOR_STALLED_AFTER: Duration = Duration::from_secs(20);
/// The size of the ballast, in reserve files of the WAL. It holds the index of a bundle and the snapshots that free a full disk.
pub const BALLAST_RESERVES: u64 = 3;
/// The ballast takes at most the disk's size divided by this.
pub const BALLAST_DISK_DIVISOR: u64 = 16;
/// What the ballast releases beyond the size of a write, for the file system's own blocks.
pub const BALLAST_STEP_BYTES: u64 = MIB as u64 / 4;

const _: () = assert!(DISK_SLOW_FOR.as_millis() > DISK_LATENCY_WINDOW.as_millis() + 2 * DISK_STALL_LATENCY.as_millis());
/// How long a thread waits for its line of the server log. It is well below the time after which peers suspect a node.
pub const SERVER_LOG_WAIT: Duration = Duration::from_millis(100);
/// How long a process that exits waits for its server log.
pub const SERVER_LOG_EXIT_WAIT: Duration = Duration::from_secs(2);
/// The lines that are kept while the server log is blocked.
pub const SERVER_LOG_LINES_MAX: usize = 1_024;
