//! Holds every node to its memory plan: what is charged for requests and queries stays within its part at all times, and nothing is
//! charged any more once nobody asks for anything.

use std::sync::Arc;
use std::time::Duration;

use millpond_actors::site::memory::Account;
use tokio::time::sleep;

use crate::node::Node;
use crate::observe::Observed;

/// Virtual time between two looks.
const LOOK: Duration = Duration::from_millis(50);
/// A query that fails is answered before other nodes hear that nobody waits for their parts. That news takes no longer.
const NEWS: Duration = Duration::from_millis(500);

/// The accounts of a node that runs.
fn accounts(node: &Node) -> Vec<(&'static str, Account)> {
    let of = |up: crate::node::Up| vec![("requests", up.site.memory.requests), ("queries", up.site.memory.queries)];
    node.up().map(of).unwrap_or_default()
}

/// Looks for as long as it is waited for.
pub(crate) async fn watch(nodes: Vec<Arc<Node>>, observed: Arc<Observed>) {
    loop {
        for node in &nodes {
            for (what, account) in accounts(node) {
                let (used, planned) = (account.used(), account.planned());
                if used > planned {
                    let node = node.id;
                    observed.violation(format_args!("memory: {what} of node {node} take {used} bytes of {planned}"));
                    return;
                }
            }
        }
        sleep(LOOK).await;
    }
}

/// What is still charged once the nodes have heard that the last query is over.
pub(crate) async fn left(nodes: &[Arc<Node>]) -> Option<String> {
    sleep(NEWS).await;
    nodes.iter().find_map(|node| {
        let charged = accounts(node).into_iter().find(|(_, account)| account.used() > 0)?;
        let (what, account) = charged;
        Some(format!("node {} holds {} bytes for {what} that nobody makes", node.id, account.used()))
    })
}
