//! Checks memory accounting on every node. Request and query memory must stay within their limits at all times, and must be fully released
//! once all clients have finished. The frame and result caches must stay within their limits too, but keep their memory.

use std::sync::Arc;
use std::time::Duration;

use millpond_actors::context::memory::MemoryPool;
use tokio::time::{Instant, sleep};

use crate::node::SimNode;

/// Time for a query's cancellation to reach other nodes. A failed query returns before they learn of it.
const CANCELLATION_DELAY: Duration = Duration::from_millis(500);

/// Returns a node's memory pools for requests and queries, or none if it is down.
fn pools(node: &SimNode) -> Vec<(&'static str, MemoryPool)> {
    let of = |up: crate::node::RunningNode| {
        vec![("requests", up.context.memory.requests.clone()), ("queries", up.context.memory.queries.clone())]
    };
    node.up().map(of).unwrap_or_default()
}

/// Returns a violation if a pool is above its limit.
pub(crate) fn find_excess(nodes: &[Arc<SimNode>]) -> Option<String> {
    nodes.iter().find_map(|node| {
        let frames = node.up().map(|up| ("cached frames", up.context.memory.frames.clone()));
        let results = node.up().map(|up| ("cached results", up.context.memory.results.clone()));
        let (what, account) = pools(node)
            .into_iter()
            .chain(frames)
            .chain(results)
            .find(|(_, account)| account.used() > account.planned())?;
        Some(format!("{what} on node {} use {} bytes, but the limit is {}", node.id, account.used(), account.planned()))
    })
}

/// Waits for cancellations to propagate, then returns a violation if a pool does not become empty. Rules go on reading, so one may be in
/// use at any single moment.
pub(crate) async fn find_leak(nodes: &[Arc<SimNode>]) -> Option<String> {
    sleep(CANCELLATION_DELAY).await;
    let deadline = Instant::now() + CANCELLATION_DELAY;
    for (id, (what, pool)) in nodes.iter().flat_map(|node| pools(node).into_iter().map(|pool| (node.id, pool))) {
        while pool.used() > 0 {
            if Instant::now() >= deadline {
                return Some(format!(
                    "node {id} still reserves {} bytes for {what} after all have finished",
                    pool.used()
                ));
            }
            sleep(Duration::from_millis(1)).await;
        }
    }
    None
}
