//! Makes a replica that has erased a segment repair it from one that has not. Faults at random times almost never do that.

use std::sync::Arc;
use std::time::Duration;

use millpond_core::id::{RaftIndex, ShardId};
use millpond_core::storage::segment::shard_dir;
use tokio::time::{Instant, sleep};

use super::{Erasure, remains};
use crate::client::get;
use crate::membership;
use crate::node::{RunningNode, SimNode};

/// Shorter than the delay before a restarted eraser begins to work.
const HOLD_INTERVAL: Duration = Duration::from_millis(400);
/// The longest time for which the other nodes are kept from erasing.
const HOLD_MAX: Duration = Duration::from_secs(15);

impl Erasure {
    pub(super) async fn force_repair(self: Arc<Self>, node: Arc<SimNode>) {
        while self.listed_requests().is_empty() {
            if self.workload.is_ending() {
                return;
            }
            sleep(HOLD_INTERVAL / 8).await;
        }
        let deadline = Instant::now() + Duration::from_millis(self.knobs.grace_ms) + HOLD_MAX;
        let hold_others = async {
            while Instant::now() < deadline {
                for up in self.nodes.iter().filter(|other| other.id != node.id).filter_map(|other| other.up()) {
                    // An eraser that has crashed too often is down, which holds it as well.
                    drop(up.context.tree.crash("storage/eraser"));
                }
                sleep(HOLD_INTERVAL).await;
            }
        };
        tokio::select! {
            biased;
            () = hold_others => {}
            () = self.damage_and_await_repair(&node) => {}
        }
    }

    async fn damage_and_await_repair(&self, node: &SimNode) {
        let (up, shard, path) = loop {
            sleep(HOLD_INTERVAL).await;
            if let Some(up) = node.up()
                && let Some((shard, path)) = erased_segment(node, &up).await
                && membership::can_tolerate_loss(&self.nodes, node)
            {
                break (up, shard, path);
            }
        };
        let imports = || up.context.transfers.finished_imports(shard);
        let before = imports();
        self.observed.allow_damage();
        node.expect_damage();
        // This is within the first block.
        let flipped = node.disk().flip_bit(&path, 20, 0);
        self.observed.trace.line(format_args!("n{} flipped a bit in the erased segment {path}: {flipped}", node.id));
        drop(up.context.tree.crash(&format!("{shard}/scrubber")));
        drop(get(node, &format!("/api/v1/shards/{}/records?source=local", shard.0)).await);
        while imports() <= before {
            sleep(HOLD_INTERVAL).await;
        }
        self.observed.saw("repair during an erasure");
    }
}

/// Returns a segment with tombstones, from a replica that the node reports as erased.
async fn erased_segment(node: &SimNode, up: &RunningNode) -> Option<(ShardId, String)> {
    let report = up.storage.reports().await.remove(&node.id)?;
    report.replicas.into_iter().filter(|(_, replica)| replica.erased > RaftIndex(0)).find_map(|(shard, _)| {
        let mut files = remains::files(&node.disk(), &format!("{}/", shard_dir(shard))).into_iter();
        let (path, _) = files.find(|(path, bytes)| path.ends_with(".blocks") && remains::has_tombstones(bytes))?;
        Some((shard, path))
    })
}
