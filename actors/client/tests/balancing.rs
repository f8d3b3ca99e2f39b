//! The balancer's decisions, without a clock or a network.

use std::time::Duration;

use crate::balancer::NodeOutcome::{Cancelled, Failed, Responded, TimedOut};
use crate::balancer::{Balancer, BreakerState, NodeOutcome, RetryHint, TieBreak, retry_delay};

const ZERO: Duration = Duration::ZERO;
/// The random numbers that give the shortest and the longest jitter.
const SHORTEST: u64 = 0;
const LONGEST: u64 = 1_000;

fn seconds(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}

/// Makes a first attempt at time zero, and returns its node.
fn attempt(balancer: &mut Balancer, outcome: impl Fn(usize) -> NodeOutcome) -> usize {
    let node = balancer.start(None);
    balancer.finish(node, outcome(node), ZERO, SHORTEST);
    node
}

#[test]
fn a_request_goes_to_the_least_busy_node_and_ties_rotate_or_stay() {
    let mut balancer = Balancer::new(3, 4, TieBreak::Rotate);
    assert_eq!([(); 4].map(|()| attempt(&mut balancer, |_| Responded)), [1, 2, 0, 1]);
    assert_eq!([(); 3].map(|()| balancer.start(None)), [2, 0, 1]);
    balancer.finish(0, Cancelled, ZERO, 0);
    assert_eq!(balancer.start(None), 0);

    let mut balancer = Balancer::new(3, 1, TieBreak::Stay);
    assert_eq!([Responded, Responded, Failed].map(|outcome| attempt(&mut balancer, |_| outcome)), [1, 1, 1]);
    assert_eq!(balancer.start(Some(1)), 2);
    balancer.finish(2, Responded, ZERO, 0);
    assert_eq!(balancer.start(None), 2);
}

#[test]
fn a_retry_reaches_a_busy_node_although_two_failing_ones_are_idle() {
    let mut balancer = Balancer::new(3, 2, TieBreak::Rotate);
    assert_eq!(balancer.start(None), 2);
    assert_eq!(attempt(&mut balancer, |_| Failed), 0);
    assert_eq!(balancer.start(Some(0)), 1);
    balancer.finish(1, Failed, ZERO, 0);
    assert_eq!(balancer.start(Some(1)), 2);
}

#[test]
fn three_failures_in_a_row_or_one_timeout_open_a_breaker() {
    let after = |outcomes: &[NodeOutcome]| {
        let mut balancer = Balancer::new(1, 0, TieBreak::Rotate);
        for outcome in outcomes {
            attempt(&mut balancer, |_| *outcome);
        }
        (balancer.nodes()[0].breaker, balancer.nodes()[0].failures)
    };
    assert_eq!(after(&[Failed, Failed, Responded, Failed, Cancelled, Failed]), (BreakerState::Closed, 4));
    assert_eq!(after(&[Failed, Failed, Failed]), (BreakerState::Open, 3));
    assert_eq!(after(&[TimedOut]), (BreakerState::Open, 1));
    assert_eq!(after(&[TimedOut, Responded]), (BreakerState::Closed, 1));
}

#[test]
fn an_open_breaker_is_probed_after_1_to_30_seconds_and_only_a_ready_node_gets_requests_again() {
    for (random, waits) in [(SHORTEST, [1, 2, 4, 8, 15, 15]), (LONGEST, [2, 4, 8, 16, 30, 30])] {
        let (mut balancer, mut now) = (Balancer::new(2, 0, TieBreak::Rotate), ZERO);
        let node = balancer.start(None);
        balancer.finish(node, TimedOut, now, random);
        for (probe, wait) in waits.into_iter().enumerate() {
            now += seconds(wait);
            assert_eq!(balancer.start_probe(now - Duration::from_millis(1)), None);
            assert_eq!([balancer.start_probe(now), balancer.start_probe(now)], [Some(0), None]);
            assert_eq!([(); 2].map(|()| attempt(&mut balancer, |_| Responded)), [1, 1]);
            balancer.finish_probe(0, probe == waits.len() - 1, now, random);
        }
        assert_eq!(attempt(&mut balancer, |_| Responded), 0);
    }
}

#[test]
fn if_all_breakers_are_open_the_nodes_that_are_not_silent_are_tried_in_turn() {
    let mut balancer = Balancer::new(3, 0, TieBreak::Rotate);
    let outcome = |node| if node == 0 { TimedOut } else { Failed };
    assert_eq!([(); 11].map(|()| attempt(&mut balancer, outcome)), [0, 1, 2, 1, 2, 1, 2, 1, 2, 1, 2]);
    assert!(balancer.nodes().iter().all(|node| node.breaker == BreakerState::Open));

    assert_eq!([(); 2].map(|()| balancer.start_probe(seconds(1))), [Some(0), Some(1)]);
    assert_eq!(attempt(&mut balancer, |_| Responded), 1);
    balancer.finish_probe(1, false, seconds(1), 0);
    assert_eq!(balancer.nodes()[1].breaker, BreakerState::Closed, "an older probe does not overrule a request");
}

#[test]
fn throttling_lasts_until_the_latest_deadline() {
    let mut balancer = Balancer::new(1, 0, TieBreak::Rotate);
    balancer.throttle(ZERO, seconds(5));
    balancer.throttle(seconds(1), seconds(1));
    assert_eq!([2, 6].map(|now| balancer.throttled_for(seconds(now))), [seconds(3), ZERO]);
}

#[test]
fn retry_delays_grow_with_the_outage_and_obey_retry_after_within_bounds() {
    let delay = |attempts, elapsed, hint| retry_delay(attempts, seconds(elapsed), hint, LONGEST).as_millis();
    assert_eq!([1, 2, 3, 9].map(|attempts| delay(attempts, 1, RetryHint::None)), [20, 40, 80, 500]);
    assert_eq!([20, 3_600].map(|elapsed| delay(u32::MAX, elapsed, RetryHint::None)), [2_000, 5_000]);
    assert_eq!(delay(1, 0, RetryHint::Node(seconds(9))), 500);
    assert_eq!([0, 9, u64::MAX].map(|after| delay(1, 0, RetryHint::Throttled(seconds(after)))), [20, 9_000, 30_000]);
}
