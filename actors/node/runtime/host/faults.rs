//! Partial failures for benchmarks, tests and drills. They need `fault_injection`, and last while a file exists in the data directory.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use millpond_core::id::NodeId;

use crate::runtime::env::{PeerFrame, PeerLink};

/// How soon a delayed sync notices that the fault has ended.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The files that inject faults into one node.
#[derive(Clone, Debug)]
pub struct FaultFiles(Arc<Path>);

impl FaultFiles {
    pub fn of(data_dir: &Path) -> Self {
        Self(data_dir.into())
    }

    /// Returns the file that holds the milliseconds by which each sync of a file is delayed.
    pub fn sync_delay(&self) -> PathBuf {
        self.0.join("fault-sync-ms")
    }

    /// Returns the file that makes the node drop all that it sends to `peer`.
    pub fn cut(&self, peer: NodeId) -> PathBuf {
        self.0.join(format!("fault-cut-{peer}"))
    }

    pub(super) fn delay_sync(&self) {
        let began = Instant::now();
        let delay = || Some(Duration::from_millis(fs::read_to_string(self.sync_delay()).ok()?.trim().parse().ok()?));
        while delay().is_some_and(|delay| began.elapsed() < delay) {
            std::thread::sleep(POLL_INTERVAL);
        }
    }
}

/// A transport whose links can be cut.
#[derive(Debug)]
pub struct FaultyPeerLink {
    pub peers: Arc<dyn PeerLink>,
    pub faults: FaultFiles,
}

impl PeerLink for FaultyPeerLink {
    fn send(&self, to: NodeId, frame: PeerFrame) {
        if !self.faults.cut(to).exists() {
            self.peers.send(to, frame);
        }
    }

    fn reconnect(&self, peer: NodeId) {
        self.peers.reconnect(peer);
    }
}
