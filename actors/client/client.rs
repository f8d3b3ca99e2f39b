//! The client. Its requests are in `push`, `query` and `tail`.

use std::time::Duration;

use crate::balancer::BreakerState;
use crate::builder::ClientBuilder;
use crate::dispatch::{Dispatcher, RetryPolicy};

/// A client for one cluster. Clones are cheap, and share the connections and circuit breakers.
///
/// A request goes to the node with the fewest requests in flight. After a connection error, a timeout, or the status 408, 429, 500, 502, 503
/// or 504, it is retried on the next node.
///
/// Three failures in a row, or one timeout, open a node's circuit breaker for 1 to 30 seconds. The client then asks the node's `/ready` in
/// the background, and uses it again once that succeeds. If all breakers are open, it keeps trying the nodes in turn. The status 429 opens no
/// breaker, and holds back all pushes for as long as the node asks.
#[derive(Clone, Debug)]
pub struct Client {
    pub(crate) dispatcher: Dispatcher,
    pub(crate) retry: RetryPolicy,
    pub(crate) query_timeout: Duration,
}

/// What a client knows about a node.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct NodeStatus {
    /// The node's URL.
    pub url: String,
    /// The state of its circuit breaker. It changes only while the client makes requests.
    pub breaker: BreakerState,
    /// The number of requests that await its response.
    pub in_flight: usize,
    /// The number of attempts that have failed on it, without those that it refused or throttled.
    pub failures: u64,
}

impl Client {
    /// Starts to configure a client for the nodes with these URLs, such as `https://logs.example.com:3100`. Any node serves any request.
    pub fn builder(nodes: impl IntoIterator<Item: Into<String>>) -> ClientBuilder {
        ClientBuilder::new(nodes.into_iter().map(Into::into).collect())
    }

    /// Returns the status of each node, in the order in which they were given.
    pub fn nodes(&self) -> Vec<NodeStatus> {
        let nodes = self.dispatcher.urls().iter().zip(self.dispatcher.health());
        nodes
            .map(|(url, node)| NodeStatus {
                url: url.clone(),
                breaker: node.breaker,
                in_flight: node.in_flight,
                failures: node.failures,
            })
            .collect()
    }
}
