//! Decides which node gets a request, and when. It does no I/O: callers pass in random numbers, and the time since any fixed instant.
//!
//! Each node has a circuit breaker:
//!
//! ```text
//! Closed --- 3 failures in a row, or a timeout ---> Open --- 1 to 30 s ---> HalfOpen --- /ready succeeds ---> Closed
//!                                                    ^------- /ready fails ------'
//! ```
//!
//! If no breaker is closed, requests still go to the nodes in turn, paced by [`retry_delay`]. An election makes every node fail for a moment,
//! and waiting for a breaker would prolong that.

use std::time::Duration;

/// Consecutive failures that open a breaker.
const FAILURES_TO_OPEN: u32 = 3;
/// The least and the most time for which a breaker stays open.
const OPEN_FOR: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(30));
/// The delay before the first retry.
const DELAY_FIRST: Duration = Duration::from_millis(20);
/// The longest delay between retries during a short outage, such as an election, and during a long one.
const DELAY_MAX: (Duration, Duration) = (Duration::from_millis(500), Duration::from_secs(5));
/// The longest `Retry-After` that is obeyed. A proxy may ask for hours.
const THROTTLE_MAX: Duration = Duration::from_secs(30);

/// The state of a node's circuit breaker.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum BreakerState {
    /// The node gets requests.
    #[default]
    Closed,
    /// The node has failed. It gets no requests while another node's breaker is closed.
    Open,
    /// Like `Open`, while the client asks the node whether it is ready.
    HalfOpen,
}

/// Which of several equally busy nodes gets a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TieBreak {
    /// Each in turn.
    Rotate,
    /// The same one, until it fails.
    Stay,
}

/// What an attempt shows about its node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum NodeOutcome {
    /// The node works, even if it refused the request.
    Responded,
    /// The connection failed, or the node cannot serve requests now.
    Failed,
    /// The node is silent. This opens its breaker at once, because each further attempt would cost a whole timeout.
    TimedOut,
    /// The caller gave up, which shows nothing.
    Cancelled,
}

/// The load and the circuit breaker of one node.
#[derive(Clone, Debug, Default)]
pub(crate) struct NodeHealth {
    pub(crate) breaker: BreakerState,
    pub(crate) in_flight: usize,
    pub(crate) failures: u64,
    consecutive_failures: u32,
    /// How often the breaker has opened since the node last served a request.
    openings: u32,
    open_until: Duration,
    is_silent: bool,
}

impl NodeHealth {
    fn open(&mut self, now: Duration, random: u64) {
        let most = OPEN_FOR.0.saturating_mul(2_u32.saturating_pow(self.openings.saturating_add(1))).min(OPEN_FOR.1);
        self.breaker = BreakerState::Open;
        self.open_until = now + jitter(most, random);
        self.openings = self.openings.saturating_add(1);
    }

    fn close(&mut self) {
        (self.breaker, self.consecutive_failures, self.is_silent) = (BreakerState::Closed, 0, false);
    }
}

/// Chooses among nodes, which it knows by their index.
#[derive(Debug)]
pub(crate) struct Balancer {
    nodes: Vec<NodeHealth>,
    tie_break: TieBreak,
    /// The node that wins a tie.
    preferred: usize,
    throttled_until: Duration,
}

impl Balancer {
    /// Creates a balancer that starts with node `first`, modulo `nodes`. Panics if `nodes` is 0.
    pub(crate) fn new(nodes: usize, first: usize, tie_break: TieBreak) -> Self {
        assert!(nodes > 0, "a balancer needs a node");
        let (preferred, nodes) = (first % nodes, vec![NodeHealth::default(); nodes]);
        Self { nodes, tie_break, preferred, throttled_until: Duration::ZERO }
    }

    pub(crate) fn nodes(&self) -> &[NodeHealth] {
        &self.nodes
    }

    /// Chooses the node for an attempt, which must be passed to [`Self::finish`]. `previous` is the node of the request's last attempt.
    ///
    /// A first attempt goes to the node with the fewest requests in flight. A retry goes to the next node instead, because failing nodes
    /// look idle.
    pub(crate) fn start(&mut self, previous: Option<usize>) -> usize {
        let count = self.nodes.len();
        let from = previous.map_or(self.preferred, |previous| previous + 1);
        let rank = |at: &usize| {
            let node = &self.nodes[*at];
            (node.breaker != BreakerState::Closed, node.is_silent, if previous.is_none() { node.in_flight } else { 0 })
        };
        let chosen = (from..from + count).map(|at| at % count).min_by_key(rank).expect("there is a node");
        self.nodes[chosen].in_flight += 1;
        self.preferred = match self.tie_break {
            TieBreak::Rotate => (chosen + 1) % count,
            TieBreak::Stay => chosen,
        };
        chosen
    }

    pub(crate) fn finish(&mut self, node: usize, outcome: NodeOutcome, now: Duration, random: u64) {
        let node = &mut self.nodes[node];
        node.in_flight -= 1;
        match outcome {
            NodeOutcome::Responded => {
                node.close();
                node.openings = 0;
            }
            NodeOutcome::Failed | NodeOutcome::TimedOut => {
                node.failures += 1;
                node.consecutive_failures = node.consecutive_failures.saturating_add(1);
                node.is_silent = outcome == NodeOutcome::TimedOut;
                if node.breaker == BreakerState::Closed
                    && (node.is_silent || node.consecutive_failures >= FAILURES_TO_OPEN)
                {
                    node.open(now, random);
                }
            }
            NodeOutcome::Cancelled => {}
        }
    }

    /// Returns a node that is due to be asked whether it is ready. It must be passed to [`Self::finish_probe`].
    pub(crate) fn start_probe(&mut self, now: Duration) -> Option<usize> {
        let due = self.nodes.iter().position(|node| node.breaker == BreakerState::Open && node.open_until <= now)?;
        self.nodes[due].breaker = BreakerState::HalfOpen;
        Some(due)
    }

    pub(crate) fn finish_probe(&mut self, node: usize, is_ready: bool, now: Duration, random: u64) {
        let node = &mut self.nodes[node];
        // Otherwise a request has decided in the meantime.
        if node.breaker == BreakerState::HalfOpen {
            if is_ready { node.close() } else { node.open(now, random) }
        }
    }

    /// Holds back all pushes after a 429. The limit is the tenant's, so another node would not help.
    pub(crate) fn throttle(&mut self, now: Duration, delay: Duration) {
        self.throttled_until = self.throttled_until.max(now + delay);
    }

    /// Returns how long a push must wait before its next attempt.
    pub(crate) fn throttled_for(&self, now: Duration) -> Duration {
        self.throttled_until.saturating_sub(now)
    }
}

/// A node's `Retry-After` header.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RetryHint {
    None,
    /// This node is unavailable for so long, but another may not be.
    Node(Duration),
    /// The client is over a limit for so long.
    Throttled(Duration),
}

/// Returns the delay after a request's attempt number `attempts`, when it has been failing for `elapsed`.
pub(crate) fn retry_delay(attempts: u32, elapsed: Duration, hint: RetryHint, random: u64) -> Duration {
    // The end of an outage is noticed within a tenth of its length.
    let most = (elapsed / 10).clamp(DELAY_MAX.0, DELAY_MAX.1);
    let backoff = DELAY_FIRST.saturating_mul(2_u32.saturating_pow(attempts.saturating_sub(1))).min(most);
    match hint {
        RetryHint::None => jitter(backoff, random),
        RetryHint::Node(after) => jitter(backoff.max(after.min(DELAY_MAX.0)), random),
        RetryHint::Throttled(after) => jitter(backoff, random).max(after.min(THROTTLE_MAX)),
    }
}

/// Returns between half of `most` and `most`, so that clients that failed together do not return together.
fn jitter(most: Duration, random: u64) -> Duration {
    most / 2 + most / 2 * (random % 1_001) as u32 / 1_000
}
