//! Tests the dispatcher against a fake cluster view.

use std::time::Duration;

use millpond_core::id::IdempotencyKey;
use millpond_core::shard::{Command, SubBatch};

use super::*;
use crate::context::memory::MemoryPool;
use crate::context::state::LEADER_POLL;

const SHARD: ShardId = ShardId(3);
const OTHER: ShardId = ShardId(4);
const ONE: NodeId = NodeId(1);
const TWO: NodeId = NodeId(2);

struct FakeClusterView {
    leaders: BTreeMap<ShardId, NodeId>,
    in_part: bool,
    has_majority: bool,
}

impl DispatchClusterView for FakeClusterView {
    fn leader(&self, shard: ShardId) -> Option<NodeId> {
        self.leaders.get(&shard).copied()
    }

    fn supports_partial_batches(&self) -> bool {
        self.in_part
    }

    fn is_formed(&self) -> bool {
        true
    }

    fn has_connected_majority(&self) -> bool {
        self.has_majority
    }
}

/// A summary of a Raft entry that the dispatcher sent to a shard's leader.
#[derive(Debug, PartialEq, Eq)]
struct SentEntry {
    entry_id: u64,
    shard: ShardId,
    to: NodeId,
    keys: Vec<u128>,
    in_part: bool,
}

/// Drives an ingest dispatcher without an actor. The test supplies the outcome of each Raft entry that it sends.
struct TestIngester {
    dispatch: IngestDispatcher,
    cluster: FakeClusterView,
    now: Instant,
    sent: Vec<SentEntry>,
    answers: Vec<(u64, IngestResult)>,
    duplicates: usize,
    encoded: Vec<(u64, FamilySizes)>,
}

impl TestIngester {
    /// Starts with node 1 leading both shards and a limit of one in-flight entry per shard.
    fn new() -> Self {
        let cluster =
            FakeClusterView { leaders: [(SHARD, ONE), (OTHER, ONE)].into(), in_part: true, has_majority: false };
        let (dispatch, now) = (IngestDispatcher::new(1 << 20, 1), Instant::now());
        Self { dispatch, cluster, now, sent: Vec::new(), answers: Vec::new(), duplicates: 0, encoded: Vec::new() }
    }

    fn handle(&mut self, event: Event) {
        for effect in self.dispatch.handle(self.now, &self.cluster, event) {
            match effect {
                Effect::Send { entry_id, shard, to, payload } => {
                    let (subs, allow_partial) = match Command::decode(&payload) {
                        Ok(Command::Batch { subs, allow_partial, .. }) => (subs, allow_partial),
                        Ok(Command::Claim { claims, .. }) => (claims, false),
                        other => panic!("expected batches or claims: {other:?}"),
                    };
                    let keys = subs.iter().map(|sub| sub.key.0).collect();
                    self.sent.push(SentEntry { entry_id, shard, to, keys, in_part: allow_partial });
                }
                Effect::Respond { request, result } => self.answers.push((request, result)),
                Effect::Encode { request, sizes } => self.encoded.push((request, sizes)),
                Effect::Duplicate => self.duplicates += 1,
            }
        }
    }

    /// Submits an ingest request with one batch of `bytes` bytes per shard. The request id is also its idempotency key.
    fn request(&mut self, shards: &[ShardId], bytes: usize, in_part: bool) -> u64 {
        let request = self.dispatch.open(self.now, in_part);
        let part = |part| SubBatch {
            key: IdempotencyKey(request.into()),
            body: 0,
            part,
            restored: false,
            streams_max: None,
            batch: vec![0; bytes].into(),
            sequence: None,
        };
        let prepared = EncodedIngestRequest {
            parts: (0..).zip(shards).map(|(number, shard)| (*shard, part(number))).collect(),
            accepted: shards.len(),
            raw_bytes: bytes,
            items: BulkItemOutcomes::default(),
            piped: None,
            is_keyed_by_body: false,
            is_whole: false,
            refusals: RecordRejections::default(),
            reservation: MemoryPool::new(1).reserve(1).unwrap(),
        };
        self.handle(Event::Prepared { request, outcome: Ok(prepared) });
        request
    }

    /// Returns the Raft entries that the dispatcher has sent since the last call.
    fn sent(&mut self) -> Vec<SentEntry> {
        std::mem::take(&mut self.sent)
    }

    /// Like `sent`, but expects exactly one entry.
    fn entry(&mut self) -> SentEntry {
        let mut sent = self.sent();
        assert_eq!(sent.len(), 1, "{sent:?}");
        sent.remove(0)
    }

    fn complete(&mut self, entry_id: u64, outcome: AppendOutcome) {
        self.handle(Event::AppendCompleted { entry_id, outcome });
    }

    /// Tells the dispatcher that the Raft entry was applied, with `outcome` for each record batch in it.
    fn applied(&mut self, entry: &SentEntry, outcome: SubBatchOutcome) {
        let verdicts =
            entry.keys.iter().map(|key| shard::SubBatchResult { key: IdempotencyKey(*key), part: 0, outcome });
        self.complete(entry.entry_id, AppendOutcome::Applied(verdicts.collect()));
    }

    fn advance_time(&mut self, time: Duration) {
        self.now += time;
        self.handle(Event::Tick);
    }
}

const STORED: SubBatchOutcome = SubBatchOutcome::Stored { first: Offset(0), rows: 1 };

#[test]
fn a_request_is_encoded_once_all_its_claims_are_answered_even_across_a_failover() {
    let (mut ingester, key) = (TestIngester::new(), IdempotencyKey(9));
    let request = ingester.dispatch.open(ingester.now, false);
    let claims = [SHARD, OTHER].map(|shard| (shard, SubBatch::claim(key, 3))).into();
    ingester.handle(Event::ClaimsNeeded { request, claims });
    let sent = ingester.sent();
    ingester.applied(&sent[0], SubBatchOutcome::Known { first: Offset(0) });
    ingester.complete(sent[1].entry_id, AppendOutcome::Unknown);
    ingester.cluster.leaders.insert(OTHER, TWO);
    ingester.advance_time(LEADER_POLL);
    let again = ingester.entry();
    assert!(again.to == TWO && ingester.encoded.is_empty());
    ingester.applied(&again, SubBatchOutcome::Claimed { size: 2 });
    assert_eq!(ingester.encoded, [(request, [((SHARD, key), 1), ((OTHER, key), 2)].into())]);
    assert!(ingester.answers.is_empty() && ingester.duplicates == 0);
}

#[test]
fn a_part_whose_key_was_claimed_is_not_acknowledged() {
    let mut ingester = TestIngester::new();
    ingester.request(&[SHARD], 10, false);
    let entry = ingester.entry();
    ingester.applied(&entry, SubBatchOutcome::Claimed { size: 2 });
    assert!(matches!(ingester.answers[0].1.status, IngestStatus::Unavailable(SHARDS_ADDED)));
}

#[test]
fn small_requests_are_batched_while_an_entry_is_in_flight() {
    let mut ingester = TestIngester::new();
    let first = ingester.request(&[SHARD], 10, false);
    let entry = ingester.entry();
    assert_eq!((entry.to, entry.keys.clone()), (ONE, vec![first.into()]));
    let later = [ingester.request(&[SHARD], 10, false), ingester.request(&[SHARD], 10, false)];
    assert_eq!(ingester.sent(), []);
    ingester.applied(&entry, STORED);
    assert_eq!(ingester.entry().keys, later.map(u128::from));
    let (answered, result) = &ingester.answers[0];
    assert!(*answered == first && matches!(result.status, IngestStatus::Stored), "{result:?}");
}

#[test]
fn a_request_completes_with_its_last_part_and_reports_the_first_failure() {
    let mut ingester = TestIngester::new();
    ingester.request(&[SHARD, OTHER], 10, false);
    let sent = ingester.sent();
    ingester.applied(&sent[0], SubBatchOutcome::Conflict);
    assert!(ingester.answers.is_empty() && !ingester.dispatch.is_idle());
    ingester.applied(&sent[1], SubBatchOutcome::Known { first: Offset(0) });
    let (_, result) = &ingester.answers[0];
    assert!(matches!(result.status, IngestStatus::Conflict) && result.shards == [SHARD, OTHER], "{result:?}");
    assert!(ingester.dispatch.is_idle() && ingester.duplicates == 1);
}

#[test]
fn failed_parts_are_retried_after_a_delay_and_before_newer_parts() {
    for (outcome, wait) in [(AppendOutcome::Unknown, LEADER_POLL), (AppendOutcome::Busy, limits::BUSY_RETRY)] {
        let mut ingester = TestIngester::new();
        let first = ingester.request(&[SHARD], 10, false);
        let entry = ingester.entry();
        let second = ingester.request(&[SHARD], 10, false);
        ingester.complete(entry.entry_id, outcome);
        ingester.advance_time(wait / 2);
        assert_eq!(ingester.sent(), []);
        ingester.advance_time(wait / 2);
        assert_eq!(ingester.entry().keys, [first.into(), second.into()]);
    }
}

#[test]
fn the_first_leader_redirect_is_immediate_and_the_second_is_delayed() {
    let mut ingester = TestIngester::new();
    ingester.request(&[SHARD], 10, false);
    let entry = ingester.entry();
    ingester.cluster.leaders.insert(SHARD, TWO);
    ingester.complete(entry.entry_id, AppendOutcome::NotLeader(Some(TWO)));
    let again = ingester.entry();
    assert_eq!((again.to, &again.keys), (TWO, &entry.keys));
    ingester.cluster.leaders.insert(SHARD, ONE);
    ingester.complete(again.entry_id, AppendOutcome::NotLeader(Some(ONE)));
    assert_eq!(ingester.sent(), [], "two nodes that redirect to each other must not cause a busy loop");
    ingester.advance_time(LEADER_POLL);
    assert_eq!(ingester.entry().to, ONE);
}

#[test]
fn an_entry_sent_to_a_deposed_leader_is_resent_and_the_late_response_is_ignored() {
    let mut ingester = TestIngester::new();
    ingester.request(&[SHARD], 10, false);
    let entry = ingester.entry();
    assert_eq!(ingester.dispatch.destination(entry.entry_id), Some((SHARD, ONE)));
    ingester.cluster.leaders.insert(SHARD, TWO);
    ingester.advance_time(LEADER_POLL);
    assert_eq!(ingester.dispatch.destination(entry.entry_id), None);
    ingester.advance_time(LEADER_POLL);
    let again = ingester.entry();
    assert_eq!((again.to, &again.keys), (TWO, &entry.keys));
    ingester.applied(&entry, SubBatchOutcome::Conflict);
    assert!(ingester.answers.is_empty());
    ingester.applied(&again, STORED);
    assert_eq!(ingester.answers.len(), 1);
}

#[test]
fn a_request_fails_fast_without_a_leader_or_a_majority() {
    let mut ingester = TestIngester::new();
    ingester.cluster.leaders.remove(&SHARD);
    let lost = ingester.request(&[SHARD], 10, false);
    ingester.advance_time(limits::UNAVAILABLE_AFTER / 2);
    assert!(ingester.sent().is_empty() && ingester.answers.is_empty());
    ingester.advance_time(limits::UNAVAILABLE_AFTER / 2);
    let (request, result) = &ingester.answers[0];
    assert!(*request == lost && matches!(result.status, IngestStatus::Unavailable(_)), "{result:?}");
    ingester.cluster.leaders.insert(SHARD, ONE);
    ingester.advance_time(LEADER_POLL);
    assert_eq!(ingester.sent(), [], "a failed request must not be sent later");
}

#[test]
fn a_write_to_a_silent_majority_fails_as_soon_as_any_other() {
    let mut ingester = TestIngester::new();
    ingester.request(&[SHARD], 10, false);
    let entry = ingester.entry();
    ingester.advance_time(limits::LINK_SUSPECT_AFTER);
    ingester.cluster.leaders.remove(&SHARD);
    ingester.complete(entry.entry_id, AppendOutcome::Unknown);
    ingester.advance_time(limits::UNAVAILABLE_AFTER - limits::LINK_SUSPECT_AFTER);
    assert!(matches!(ingester.answers[0].1.status, IngestStatus::Unavailable(_)));
}

#[test]
fn a_request_waits_for_an_election_until_the_deadline_if_a_majority_is_connected() {
    let mut ingester = TestIngester::new();
    ingester.cluster.leaders.remove(&SHARD);
    ingester.cluster.has_majority = true;
    ingester.request(&[SHARD], 10, false);
    ingester.advance_time(limits::INGEST_DEADLINE / 2);
    assert!(ingester.sent().is_empty() && ingester.answers.is_empty());
    ingester.cluster.leaders.insert(SHARD, ONE);
    ingester.advance_time(LEADER_POLL);
    let entry = ingester.entry();
    ingester.applied(&entry, STORED);
    assert!(matches!(ingester.answers[0].1.status, IngestStatus::Stored));
    ingester.cluster.leaders.remove(&SHARD);
    ingester.request(&[SHARD], 10, false);
    ingester.advance_time(limits::INGEST_DEADLINE / 2);
    ingester.advance_time(limits::INGEST_DEADLINE / 2);
    assert!(matches!(ingester.answers[1].1.status, IngestStatus::Unavailable(_)));
}

#[test]
fn a_request_to_an_unresponsive_leader_times_out_at_the_deadline() {
    let mut ingester = TestIngester::new();
    ingester.request(&[SHARD], 10, false);
    ingester.advance_time(limits::INGEST_DEADLINE - Duration::from_millis(1));
    assert!(ingester.answers.is_empty());
    ingester.advance_time(Duration::from_millis(1));
    assert!(matches!(ingester.answers[0].1.status, IngestStatus::TimedOut));
}

#[test]
fn excess_streams_are_dropped_only_if_the_client_allows_it_and_all_nodes_support_it() {
    for (wanted, can) in [(true, true), (true, false), (false, true)] {
        let mut ingester = TestIngester::new();
        ingester.cluster.in_part = can;
        ingester.request(&[SHARD], 10, wanted);
        let entry = ingester.entry();
        assert!(!entry.in_part);
        ingester.applied(&entry, SubBatchOutcome::TooManyStreams);
        if !(wanted && can) {
            assert!(matches!(ingester.answers[0].1.status, IngestStatus::TooManyStreams));
            continue;
        }
        ingester.advance_time(LEADER_POLL);
        let entry = ingester.entry();
        assert!(entry.in_part);
        ingester.applied(&entry, SubBatchOutcome::KnownInPart { first: Offset(0) });
        let (_, result) = &ingester.answers[0];
        assert!(
            matches!(result.status, IngestStatus::Stored) && result.over_stream_limit.on_earlier_attempt,
            "{result:?}"
        );
    }
}

#[test]
fn a_malformed_or_empty_request_is_answered_immediately() {
    let mut ingester = TestIngester::new();
    ingester.request(&[], 0, false);
    assert!(matches!(ingester.answers[0].1.status, IngestStatus::Stored));
    let request = ingester.dispatch.open(ingester.now, false);
    let error = millpond_core::protocol::RequestBodyFormat::of_push(Some("no type")).unwrap_err();
    ingester.handle(Event::Prepared { request, outcome: Err(IngestStatus::Malformed(error)) });
    assert!(matches!(ingester.answers[1].1.status, IngestStatus::Malformed(_)) && ingester.dispatch.is_idle());
}
