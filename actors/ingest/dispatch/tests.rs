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

/// An entry that was sent, in short.
#[derive(Debug, PartialEq, Eq)]
struct Sent {
    flight: u64,
    shard: ShardId,
    to: NodeId,
    keys: Vec<u128>,
    in_part: bool,
}

/// An ingester without its actor: it sends to nobody, and the test says what becomes of each entry.
struct Ingester {
    dispatch: Dispatch,
    cluster: Cluster,
    now: Instant,
    sent: Vec<Sent>,
    answers: Vec<(u64, Landing)>,
    duplicates: usize,
}

impl Ingester {
    /// One that knows node 1 to lead both shards, and may have one entry of each on its way.
    fn new() -> Self {
        let cluster = Cluster { leaders: [(SHARD, ONE), (OTHER, ONE)].into(), in_part: true, has_majority: false };
        let (dispatch, now) = (Dispatch::new(1 << 20, 1), Instant::now());
        Self { dispatch, cluster, now, sent: Vec::new(), answers: Vec::new(), duplicates: 0 }
    }

    fn handle(&mut self, event: Event) {
        for effect in self.dispatch.handle(self.now, &self.cluster, event) {
            match effect {
                Effect::Send { flight, shard, to, payload } => {
                    let Ok(Command::Batch { subs, in_part, .. }) = Command::decode(&payload) else { panic!("a batch") };
                    let keys = subs.iter().map(|sub| sub.key.0).collect();
                    self.sent.push(Sent { flight, shard, to, keys, in_part });
                }
                Effect::Answer { request, landing } => self.answers.push((request, landing)),
                Effect::Duplicate => self.duplicates += 1,
            }
        }
    }

    /// A request with a part of so many bytes for each of these shards. Its key is its number.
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

    /// The entries that were sent since this was asked last.
    fn sent(&mut self) -> Vec<Sent> {
        std::mem::take(&mut self.sent)
    }

    /// The one entry that was sent since then.
    fn entry(&mut self) -> Sent {
        let mut sent = self.sent();
        assert_eq!(sent.len(), 1, "{sent:?}");
        sent.remove(0)
    }

    fn lands(&mut self, flight: u64, outcome: AppendOutcome) {
        self.handle(Event::Landed { flight, outcome });
    }

    /// The entry was applied, with this outcome for each of its parts.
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
fn small_requests_wait_while_an_entry_is_on_its_way_and_share_the_next() {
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
fn a_request_is_answered_with_the_last_of_its_parts_and_by_the_first_that_failed() {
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
fn what_may_have_failed_goes_again_a_little_later_before_what_came_after_it() {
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
fn another_leader_is_asked_at_once_and_the_next_a_little_later() {
    let mut ingester = Ingester::new();
    ingester.request(&[SHARD], 10, false);
    let entry = ingester.entry();
    ingester.cluster.leaders.insert(SHARD, TWO);
    ingester.lands(entry.flight, AppendOutcome::NotLeader(Some(TWO)));
    let again = ingester.entry();
    assert_eq!((again.to, &again.keys), (TWO, &entry.keys));
    ingester.cluster.leaders.insert(SHARD, ONE);
    ingester.lands(again.flight, AppendOutcome::NotLeader(Some(ONE)));
    assert_eq!(ingester.sent(), [], "two nodes that point to each other are not asked in circles");
    ingester.passes(LEADER_POLL);
    assert_eq!(ingester.entry().to, ONE);
}

#[test]
fn an_entry_is_taken_from_a_deposed_leader_and_its_late_answer_means_nothing() {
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
fn without_a_leader_nothing_is_sent_and_the_client_hears_it_soon() {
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
    assert_eq!(ingester.sent(), [], "nobody waits for it any more");
}

#[test]
fn a_majority_without_a_leader_is_waited_for_as_long_as_a_leader_that_says_nothing() {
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
fn a_leader_that_says_nothing_is_waited_for_until_the_deadline() {
    let mut ingester = Ingester::new();
    ingester.request(&[SHARD], 10, false);
    ingester.passes(limits::INGEST_DEADLINE - Duration::from_millis(1));
    assert!(ingester.answers.is_empty());
    ingester.passes(Duration::from_millis(1));
    assert!(matches!(ingester.answers[0].1.verdict, Verdict::TimedOut));
}

#[test]
fn streams_beyond_the_bound_are_left_out_only_where_the_client_allows_it_and_every_node_can() {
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
fn a_request_that_cannot_be_read_or_has_nothing_to_store_is_answered_at_once() {
    let mut ingester = Ingester::new();
    ingester.request(&[], 0, false);
    assert!(matches!(ingester.answers[0].1.verdict, Verdict::Stored));
    let request = ingester.dispatch.open(ingester.now, false);
    let error = millpond::protocol::BodyKind::of_push(Some("no type")).unwrap_err();
    ingester.handle(Event::Prepared { request, outcome: Err(error) });
    assert!(matches!(ingester.answers[1].1.verdict, Verdict::Malformed(_)) && ingester.dispatch.is_idle());
}
