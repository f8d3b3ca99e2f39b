//! Checks memory accounting on every node. Request and query memory must stay within their limits at all times, and must be fully released
//! once all clients have finished. The frame and result caches must stay within their limits too, but keep their memory.

use std::sync::Arc;
use std::time::Duration;

use millpond_actors::context::memory::MemoryPool;
use tokio::time::sleep;

use crate::node::SimNode;
use crate::observe::SimulationObserver;

/// Interval between checks of the nodes' memory use, in virtual time.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Time for a query's cancellation to reach other nodes. A failed query returns before they learn of it.
const CANCELLATION_DELAY: Duration = Duration::from_millis(500);

/// Returns a node's memory pools for requests and queries, or none if it is down.
fn pools(node: &SimNode) -> Vec<(&'static str, MemoryPool)> {
    let of = |up: crate::node::RunningNode| {
        vec![("requests", up.context.memory.requests.clone()), ("queries", up.context.memory.queries.clone())]
    };
    node.up().map(of).unwrap_or_default()
}

/// Checks the memory limits periodically until cancelled.
pub(crate) async fn watch(nodes: Vec<Arc<SimNode>>, observed: Arc<SimulationObserver>) {
    loop {
        for node in &nodes {
            let frames = node.up().map(|up| ("cached frames", up.context.memory.frames.clone()));
            let results = node.up().map(|up| ("cached results", up.context.memory.results.clone()));
            for (what, account) in pools(node).into_iter().chain(frames).chain(results) {
                let (used, planned) = (account.used(), account.planned());
                if used > planned {
                    let node = node.id;
                    observed.violation(format_args!(
                        "memory: {what} on node {node} use {used} bytes, but the limit is {planned}"
                    ));
                    return;
                }
            }
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Waits for cancellations to propagate, then returns a violation if any memory is still reserved.
pub(crate) async fn find_leak(nodes: &[Arc<SimNode>]) -> Option<String> {
    sleep(CANCELLATION_DELAY).await;
    nodes.iter().find_map(|node| {
        let charged = pools(node).into_iter().find(|(_, account)| account.used() > 0)?;
        let (what, account) = charged;
        Some(format!("node {} still reserves {} bytes for {what} after all have finished", node.id, account.used()))
    })
}
