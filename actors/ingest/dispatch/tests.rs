//! Tests the dispatcher against a fake cluster view.

use std::time::Duration;

use millpond::id::Key;
use millpond::shard::{Command, SubBatch};

use super::*;
use crate::board::LEADER_POLL;
use crate::site::memory::Account;

const SHARD: ShardId = ShardId(3);
const OTHER: ShardId = ShardId(4);
const ONE: NodeId = NodeId(1);
const TWO: NodeId = NodeId(2);

struct Cluster {
    leaders: BTreeMap<ShardId, NodeId>,
    in_part: bool,
    has_majority: bool,
}

impl Surroundings for Cluster {
    fn leader(&self, shard: ShardId) -> Option<NodeId> {
        self.leaders.get(&shard).copied()
    }

    fn all_store_in_part(&self) -> bool {
        self.in_part
    }

    fn is_formed(&self) -> bool {
        true
    }

    fn hears_majority(&self) -> bool {
        self.has_majority
    }
}

/// A summary of a sent entry.
#[derive(Debug, PartialEq, Eq)]
struct Sent {
    flight: u64,
    shard: ShardId,
    to: NodeId,
    keys: Vec<u128>,
    in_part: bool,
}

/// Drives a dispatcher without an actor. The test supplies the outcome of each entry.
struct Ingester {
    dispatch: Dispatch,
    cluster: Cluster,
    now: Instant,
    sent: Vec<Sent>,
    answers: Vec<(u64, Landing)>,
    duplicates: usize,
}

impl Ingester {
    /// Starts with node 1 leading both shards and a limit of one in-flight entry per shard.
    fn new() -> Self {
        let cluster = Cluster { leaders: [(SHARD, ONE), (OTHER, ONE)].into(), in_part: true, has_majority: false };
        let (dispatch, now) = (Dispatch::new(1 << 20, 1), Instant::now());
        Self { dispatch, cluster, now, sent: Vec::new(), answers: Vec::new(), duplicates: 0 }
    }

    fn handle(&mut self, event: Event) {
        for effect in self.dispatch.handle(self.now, &self.cluster, event) {
            match effect {
                Effect::Send { flight, shard, to, payload } => {
                    let Ok(Command::Batch { subs, in_part, .. }) = Command::decode(&payload) else {
                        panic!("expected a batch command")
                    };
                    let keys = subs.iter().map(|sub| sub.key.0).collect();
                    self.sent.push(Sent { flight, shard, to, keys, in_part });
                }
                Effect::Answer { request, landing } => self.answers.push((request, landing)),
                Effect::Duplicate => self.duplicates += 1,
            }
        }
    }

    /// Submits a request with one part of `bytes` bytes per shard. The request id is also its key.
    fn request(&mut self, shards: &[ShardId], bytes: usize, in_part: bool) -> u64 {
        let request = self.dispatch.open(self.now, in_part);
        let part = |part| SubBatch {
            key: Key(request.into()),
            body: 0,
            part,
            restored: false,
            streams_max: None,
            batch: vec![0; bytes].into(),
        };
        let prepared = Prepared {
            parts: (0..).zip(shards).map(|(number, shard)| (*shard, part(number))).collect(),
            accepted: shards.len(),
            raw_bytes: bytes,
            items: Items::default(),
            is_keyed_by_body: false,
            refusals: Refusals::default(),
            charge: Account::new(1).charge(1).unwrap(),
        };
        self.handle(Event::Prepared { request, outcome: Ok(prepared) });
        request
    }

    /// Returns the entries sent since the last call.
    fn sent(&mut self) -> Vec<Sent> {
        std::mem::take(&mut self.sent)
    }

    /// Like `sent`, but expects exactly one entry.
    fn entry(&mut self) -> Sent {
        let mut sent = self.sent();
        assert_eq!(sent.len(), 1, "{sent:?}");
        sent.remove(0)
    }

    fn lands(&mut self, flight: u64, outcome: AppendOutcome) {
        self.handle(Event::Landed { flight, outcome });
    }

    /// Reports that the entry was applied, with `outcome` for each part.
    fn applied(&mut self, entry: &Sent, outcome: Outcome) {
        let verdicts = entry.keys.iter().map(|key| shard::Verdict { key: Key(*key), part: 0, outcome });
        self.lands(entry.flight, AppendOutcome::Applied(verdicts.collect()));
    }

    fn passes(&mut self, time: Duration) {
        self.now += time;
        self.handle(Event::Tick);
    }
}

const STORED: Outcome = Outcome::Stored { first: Offset(0), rows: 1 };

#[test]
fn small_requests_are_batched_while_an_entry_is_in_flight() {
    let mut ingester = Ingester::new();
    let first = ingester.request(&[SHARD], 10, false);
    let entry = ingester.entry();
    assert_eq!((entry.to, entry.keys.clone()), (ONE, vec![first.into()]));
    let later = [ingester.request(&[SHARD], 10, false), ingester.request(&[SHARD], 10, false)];
    assert_eq!(ingester.sent(), []);
    ingester.applied(&entry, STORED);
    assert_eq!(ingester.entry().keys, later.map(u128::from));
    let (answered, landing) = &ingester.answers[0];
    assert!(*answered == first && matches!(landing.verdict, Verdict::Stored), "{landing:?}");
}

#[test]
fn a_request_completes_with_its_last_part_and_reports_the_first_failure() {
    let mut ingester = Ingester::new();
    ingester.request(&[SHARD, OTHER], 10, false);
    let sent = ingester.sent();
    ingester.applied(&sent[0], Outcome::Conflict);
    assert!(ingester.answers.is_empty() && !ingester.dispatch.is_idle());
    ingester.applied(&sent[1], Outcome::Known { first: Offset(0) });
    let (_, landing) = &ingester.answers[0];
    assert!(matches!(landing.verdict, Verdict::Conflict) && landing.shards == [SHARD, OTHER], "{landing:?}");
    assert!(ingester.dispatch.is_idle() && ingester.duplicates == 1);
}

#[test]
fn failed_parts_are_retried_after_a_delay_and_before_newer_parts() {
    for (outcome, wait) in [(AppendOutcome::Unknown, LEADER_POLL), (AppendOutcome::Busy, limits::BUSY_RETRY)] {
        let mut ingester = Ingester::new();
        let first = ingester.request(&[SHARD], 10, false);
        let entry = ingester.entry();
        let second = ingester.request(&[SHARD], 10, false);
        ingester.lands(entry.flight, outcome);
        ingester.passes(wait / 2);
        assert_eq!(ingester.sent(), []);
        ingester.passes(wait / 2);
        assert_eq!(ingester.entry().keys, [first.into(), second.into()]);
    }
}

#[test]
fn the_first_leader_redirect_is_immediate_and_the_second_is_delayed() {
    let mut ingester = Ingester::new();
    ingester.request(&[SHARD], 10, false);
    let entry = ingester.entry();
    ingester.cluster.leaders.insert(SHARD, TWO);
    ingester.lands(entry.flight, AppendOutcome::NotLeader(Some(TWO)));
    let again = ingester.entry();
    assert_eq!((again.to, &again.keys), (TWO, &entry.keys));
    ingester.cluster.leaders.insert(SHARD, ONE);
    ingester.lands(again.flight, AppendOutcome::NotLeader(Some(ONE)));
    assert_eq!(ingester.sent(), [], "two nodes that redirect to each other must not cause a busy loop");
    ingester.passes(LEADER_POLL);
    assert_eq!(ingester.entry().to, ONE);
}

#[test]
fn an_entry_sent_to_a_deposed_leader_is_resent_and_the_late_response_is_ignored() {
    let mut ingester = Ingester::new();
    ingester.request(&[SHARD], 10, false);
    let entry = ingester.entry();
    assert_eq!(ingester.dispatch.whereabouts(entry.flight), Some((SHARD, ONE)));
    ingester.cluster.leaders.insert(SHARD, TWO);
    ingester.passes(LEADER_POLL);
    assert_eq!(ingester.dispatch.whereabouts(entry.flight), None);
    ingester.passes(LEADER_POLL);
    let again = ingester.entry();
    assert_eq!((again.to, &again.keys), (TWO, &entry.keys));
    ingester.applied(&entry, Outcome::Conflict);
    assert!(ingester.answers.is_empty());
    ingester.applied(&again, STORED);
    assert_eq!(ingester.answers.len(), 1);
}

#[test]
fn a_request_fails_fast_without_a_leader_or_a_majority() {
    let mut ingester = Ingester::new();
    ingester.cluster.leaders.remove(&SHARD);
    let lost = ingester.request(&[SHARD], 10, false);
    ingester.passes(limits::UNAVAILABLE_AFTER / 2);
    assert!(ingester.sent().is_empty() && ingester.answers.is_empty());
    ingester.passes(limits::UNAVAILABLE_AFTER / 2);
    let (request, landing) = &ingester.answers[0];
    assert!(*request == lost && matches!(landing.verdict, Verdict::Unavailable(_)), "{landing:?}");
    ingester.cluster.leaders.insert(SHARD, ONE);
    ingester.passes(LEADER_POLL);
    assert_eq!(ingester.sent(), [], "a failed request must not be sent later");
}

#[test]
fn a_request_waits_for_an_election_until_the_deadline_if_a_majority_is_connected() {
    let mut ingester = Ingester::new();
    ingester.cluster.leaders.remove(&SHARD);
    ingester.cluster.has_majority = true;
    ingester.request(&[SHARD], 10, false);
    ingester.passes(limits::INGEST_DEADLINE / 2);
    assert!(ingester.sent().is_empty() && ingester.answers.is_empty());
    ingester.cluster.leaders.insert(SHARD, ONE);
    ingester.passes(LEADER_POLL);
    let entry = ingester.entry();
    ingester.applied(&entry, STORED);
    assert!(matches!(ingester.answers[0].1.verdict, Verdict::Stored));
    ingester.cluster.leaders.remove(&SHARD);
    ingester.request(&[SHARD], 10, false);
    ingester.passes(limits::INGEST_DEADLINE / 2);
    ingester.passes(limits::INGEST_DEADLINE / 2);
    assert!(matches!(ingester.answers[1].1.verdict, Verdict::Unavailable(_)));
}

#[test]
fn a_request_to_an_unresponsive_leader_times_out_at_the_deadline() {
    let mut ingester = Ingester::new();
    ingester.request(&[SHARD], 10, false);
    ingester.passes(limits::INGEST_DEADLINE - Duration::from_millis(1));
    assert!(ingester.answers.is_empty());
    ingester.passes(Duration::from_millis(1));
    assert!(matches!(ingester.answers[0].1.verdict, Verdict::TimedOut));
}

#[test]
fn excess_streams_are_dropped_only_if_the_client_allows_it_and_all_nodes_support_it() {
    for (wanted, can) in [(true, true), (true, false), (false, true)] {
        let mut ingester = Ingester::new();
        ingester.cluster.in_part = can;
        ingester.request(&[SHARD], 10, wanted);
        let entry = ingester.entry();
        assert!(!entry.in_part);
        ingester.applied(&entry, Outcome::TooManyStreams);
        if !(wanted && can) {
            assert!(matches!(ingester.answers[0].1.verdict, Verdict::TooManyStreams));
            continue;
        }
        ingester.passes(LEADER_POLL);
        let entry = ingester.entry();
        assert!(entry.in_part);
        ingester.applied(&entry, Outcome::KnownInPart { first: Offset(0) });
        let (_, landing) = &ingester.answers[0];
        assert!(matches!(landing.verdict, Verdict::Stored) && landing.beyond.before, "{landing:?}");
    }
}

#[test]
fn a_malformed_or_empty_request_is_answered_immediately() {
    let mut ingester = Ingester::new();
    ingester.request(&[], 0, false);
    assert!(matches!(ingester.answers[0].1.verdict, Verdict::Stored));
    let request = ingester.dispatch.open(ingester.now, false);
    let error = millpond::protocol::BodyKind::of_push(Some("no type")).unwrap_err();
    ingester.handle(Event::Prepared { request, outcome: Err(error) });
    assert!(matches!(ingester.answers[1].1.verdict, Verdict::Malformed(_)) && ingester.dispatch.is_idle());
}
