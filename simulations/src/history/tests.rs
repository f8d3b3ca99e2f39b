//! Tests the history checker with a valid history, and with histories that each violate one rule.

use super::violations::MESSAGES_PER_RULE_MAX;
use super::*;

const SHARD: ShardId = ShardId(0);
const OTHER: ShardId = ShardId(1);
const NODES: [NodeId; 3] = [NodeId(1), NodeId(2), NodeId(3)];

fn sent(id: u64) -> SentRecord {
    SentRecord { id, digest: id * 16, stream: 1, shard: Some(SHARD) }
}

fn held(ids: &[u64]) -> Vec<StoredRecord> {
    (0..).zip(ids).map(|(offset, id)| StoredRecord { offset: Offset(offset), id: *id, digest: id * 16 }).collect()
}

/// Records a completed append.
fn append(history: &mut ClientHistory, producer: u64, ids: &[u64], outcome: AppendResult) -> HistoryLogicalTime {
    let call = history.begin_append(producer, ids.iter().copied().map(sent).collect());
    history.end_append(call, outcome);
    call
}

/// Records a read from offset 0 on node 1.
fn read(history: &mut ClientHistory, ids: &[u64]) {
    let call = history.begin_read(NODES[0], SHARD, Offset(0));
    history.end_read(call, ids.to_vec(), Offset(ids.len() as u64));
}

fn search(history: &mut ClientHistory, id: u64, found: u64) {
    let call = history.begin_search(id);
    history.end_search(call, found);
}

fn count(history: &mut ClientHistory, producer: u64, count: u64) {
    let call = history.begin_count(producer);
    history.end_count(call, count);
}

/// Sets the final content of every replica of the first shard.
fn set_final_content(history: &mut ClientHistory, ids: &[u64]) {
    for node in NODES {
        history.final_content(node, SHARD, held(ids));
    }
}

#[track_caller]
fn assert_violation(history: &ClientHistory, sentence: &str) {
    assert_eq!(check(history), [sentence]);
}

#[test]
fn a_valid_history_has_no_violations() {
    let mut history = ClientHistory::default();
    let tail = history.open_tail(BTreeMap::from([(OTHER, Offset(1))]));
    let elsewhere = SentRecord { id: 9, digest: 144, stream: 2, shard: Some(OTHER) };
    let first = history.begin_append(1, vec![sent(1), elsewhere, sent(2)]);
    history.end_append(first, AppendResult::Stored);
    let spread = [sent(3), SentRecord { id: 4, digest: 64, stream: 2, shard: None }];
    let open = history.begin_append(2, spread.to_vec());
    read(&mut history, &[1, 2]);
    read(&mut history, &[1, 2, 3]);
    history.end_append(open, AppendResult::Maybe);
    search(&mut history, 3, 1);
    search(&mut history, 5, 0);
    append(&mut history, 2, &[5], AppendResult::Refused);
    append(&mut history, 2, &[6], AppendResult::Maybe);
    history.begin_append(3, vec![sent(7)]);
    count(&mut history, 2, 1);
    count(&mut history, 2, 2);
    count(&mut history, 1, 3);
    count(&mut history, 9, 0);
    history.local_read(NODES[2], SHARD, Offset(1), vec![2]);
    let limited = history.begin_read(NODES[1], SHARD, Offset(1));
    history.end_read(limited, vec![2], Offset(4));
    history.begin_read(NODES[1], SHARD, Offset(0));
    for (offset, id) in (0..).zip([1, 2, 3]) {
        history.record_tail_output(tail, SHARD, Offset(offset), id);
    }
    history.record_tail_output(tail, OTHER, Offset(1), 4);
    history.close_tail(tail, BTreeMap::from([(SHARD, Offset(3)), (OTHER, Offset(2))]));
    append(&mut history, 4, &[8], AppendResult::Stored);
    set_final_content(&mut history, &[1, 2, 3, 7, 8]);
    history.final_content(NODES[0], OTHER, held(&[9, 4]));
    history.final_content(NODES[1], OTHER, held(&[1, 1, 1]));
    history.exclude(NODES[1], OTHER);
    assert_eq!(check(&history), Vec::<String>::new());
}

// Tests that replicas have identical, contiguous content.

#[test]
fn a_replica_whose_offsets_have_a_gap_is_reported() {
    let mut history = ClientHistory::default();
    append(&mut history, 1, &[1, 2], AppendResult::Stored);
    history.final_content(NODES[0], SHARD, held(&[1, 2]));
    let mut gap = held(&[1, 2]);
    gap[1].offset = Offset(2);
    history.final_content(NODES[1], SHARD, gap.clone());
    let sentences = check(&history);
    assert_eq!(sentences.len(), 2, "expected a gap and a mismatch: {sentences:?}");
    assert_eq!(sentences[0], "replicas: node 2 has id 2 at offset 2 of shard-0, expected offset 1.");
    history.exclude(NODES[0], SHARD);
    assert_violation(&history, "replicas: node 2 has id 2 at offset 2 of shard-0, expected offset 1.");
}

#[test]
fn a_replica_with_a_different_record_or_digest_is_reported() {
    let mut history = ClientHistory::default();
    append(&mut history, 1, &[1, 2], AppendResult::Stored);
    history.final_content(NODES[0], SHARD, held(&[1, 2]));
    history.final_content(NODES[1], SHARD, held(&[1, 3]));
    let mut flipped = held(&[1, 2]);
    flipped[0].digest ^= 1;
    history.final_content(NODES[2], SHARD, flipped);
    assert_eq!(
        check(&history),
        [
            "replicas: in shard-0 node 1 has id 2 with digest 0x20 at offset 1, but node 2 has id 3 with digest 0x30 at offset 1.",
            "replicas: in shard-0 node 1 has id 1 with digest 0x10 at offset 0, but node 3 has id 1 with digest 0x11 at offset 0."
        ]
    );
    history.exclude(NODES[1], SHARD);
    history.exclude(NODES[2], SHARD);
    assert_eq!(check(&history), Vec::<String>::new());
}

#[test]
fn a_replica_that_lacks_the_last_record_is_reported() {
    let mut history = ClientHistory::default();
    append(&mut history, 1, &[1, 2], AppendResult::Stored);
    history.final_content(NODES[0], SHARD, held(&[1]));
    history.final_content(NODES[1], SHARD, held(&[1, 2]));
    assert_violation(&history, "replicas: in shard-0 node 2 has 2 records, but node 1 has 1.");
}

#[test]
fn a_shard_without_final_content_is_reported() {
    let mut history = ClientHistory::default();
    append(&mut history, 1, &[1], AppendResult::Maybe);
    assert_violation(&history, "replicas: no replica reported the final content of shard-0.");
    let named: [fn(&mut ClientHistory); 3] = [
        |history| history.local_read(NODES[0], SHARD, Offset(0), Vec::new()),
        |history| {
            history.begin_read(NODES[0], SHARD, Offset(0));
        },
        |history| {
            let tail = history.open_tail(BTreeMap::new());
            history.record_tail_output(tail, SHARD, Offset(0), 1);
        },
    ];
    for name in named {
        let mut history = ClientHistory::default();
        name(&mut history);
        assert_violation(&history, "replicas: no replica reported the final content of shard-0.");
    }
}

#[test]
fn a_shard_with_only_rejected_requests_needs_no_final_content() {
    let mut history = ClientHistory::default();
    append(&mut history, 1, &[1], AppendResult::Refused);
    assert_eq!(check(&history), Vec::<String>::new());
}

#[test]
fn a_replica_with_a_gap_is_not_used_as_the_reference() {
    let mut history = ClientHistory::default();
    append(&mut history, 1, &[1, 2], AppendResult::Stored);
    read(&mut history, &[1, 2]);
    let mut gap = held(&[1, 7, 2]);
    gap.remove(1);
    gap.push(StoredRecord { offset: Offset(3), id: 3, digest: 48 });
    history.final_content(NODES[0], SHARD, gap);
    history.final_content(NODES[1], SHARD, held(&[1, 2]));
    let sentences = check(&history);
    assert!(sentences.iter().all(|sentence| sentence.starts_with("replicas: ")), "{sentences:?}");
    assert_eq!(sentences.len(), 2, "{sentences:?}");
}

// Tests that an acknowledged record is stored exactly once, a rejected one never, and one with an unknown outcome at most once.

#[test]
fn a_lost_acknowledged_record_is_reported() {
    let mut history = ClientHistory::default();
    append(&mut history, 1, &[1, 2], AppendResult::Stored);
    set_final_content(&mut history, &[1]);
    assert_violation(
        &history,
        "stored: id 2 is lost, although the request that producer 1 sent at event 1 was acknowledged at event 2.",
    );
}

#[test]
fn a_duplicate_within_or_across_shards_is_reported_for_any_outcome() {
    for outcome in [AppendResult::Stored, AppendResult::Maybe] {
        let mut history = ClientHistory::default();
        append(&mut history, 1, &[1, 2], outcome);
        set_final_content(&mut history, &[1, 2, 1]);
        assert_violation(&history, "stored: id 1 is stored twice, in shard-0 at offset 0 and in shard-0 at offset 2.");
        let mut history = ClientHistory::default();
        append(&mut history, 1, &[1], outcome);
        set_final_content(&mut history, &[1]);
        history.final_content(NODES[0], OTHER, held(&[1]));
        assert_violation(&history, "stored: id 1 is stored twice, in shard-0 at offset 0 and in shard-1 at offset 0.");
    }
}

#[test]
fn a_stored_record_of_a_rejected_request_is_reported() {
    let mut history = ClientHistory::default();
    append(&mut history, 1, &[1], AppendResult::Refused);
    set_final_content(&mut history, &[1]);
    assert_violation(
        &history,
        "stored: shard-0 has id 1 at offset 0, although the request that producer 1 sent at event 1 was rejected at event 2.",
    );
}

#[test]
fn a_stored_record_that_was_never_sent_is_reported() {
    let mut history = ClientHistory::default();
    append(&mut history, 1, &[1], AppendResult::Stored);
    set_final_content(&mut history, &[1, 7]);
    assert_violation(&history, "stored: shard-0 has id 7 at offset 1, which was never sent.");
}

#[test]
fn a_wrong_digest_is_reported_even_if_all_replicas_agree() {
    let mut history = ClientHistory::default();
    let call = history.begin_append(1, vec![SentRecord { digest: 1, ..sent(1) }]);
    history.end_append(call, AppendResult::Maybe);
    set_final_content(&mut history, &[1]);
    assert_violation(
        &history,
        "stored: id 1 at offset 0 of shard-0 has digest 0x10, but producer 1 sent 0x1 at event 1.",
    );
}

#[test]
fn a_record_in_the_wrong_shard_is_reported() {
    let mut history = ClientHistory::default();
    append(&mut history, 1, &[1], AppendResult::Stored);
    set_final_content(&mut history, &[]);
    history.final_content(NODES[0], OTHER, held(&[1]));
    assert_violation(&history, "stored: id 1, sent at event 1 for shard-0, is stored in shard-1 at offset 0.");
}

// Tests the record order within a request.

#[test]
fn reordered_records_of_one_request_and_stream_are_reported() {
    let mut history = ClientHistory::default();
    append(&mut history, 1, &[1, 2, 3], AppendResult::Maybe);
    set_final_content(&mut history, &[3, 1]);
    assert_violation(
        &history,
        "order: producer 1 sent id 1 before id 3 in stream 1 of its request at event 1, but shard-0 stores them at offsets 1 and 0.",
    );
}

#[test]
fn records_of_one_request_in_different_streams_may_be_reordered() {
    let mut history = ClientHistory::default();
    let call = history.begin_append(1, vec![sent(1), SentRecord { stream: 2, ..sent(2) }]);
    history.end_append(call, AppendResult::Stored);
    set_final_content(&mut history, &[2, 1]);
    assert_eq!(check(&history), Vec::<String>::new());
}

// Tests linearizability across requests and reads.

#[test]
fn reordered_requests_of_one_producer_are_reported() {
    let mut history = ClientHistory::default();
    append(&mut history, 1, &[1], AppendResult::Stored);
    append(&mut history, 1, &[2], AppendResult::Maybe);
    set_final_content(&mut history, &[2, 1]);
    assert_violation(
        &history,
        "linearizable: in shard-0 id 2 at offset 0 was appended after event 3 (producer 1 sent it then), but the later id 1 at \
         offset 1 was already present by event 2 (the request that producer 1 sent at event 1 was acknowledged).",
    );
}

#[test]
fn concurrent_and_unacknowledged_requests_may_be_reordered() {
    let mut history = ClientHistory::default();
    append(&mut history, 1, &[1], AppendResult::Maybe);
    let first = history.begin_append(1, vec![sent(2)]);
    let second = history.begin_append(2, vec![sent(3)]);
    history.end_append(first, AppendResult::Stored);
    history.end_append(second, AppendResult::Stored);
    set_final_content(&mut history, &[3, 2, 1]);
    assert_eq!(check(&history), Vec::<String>::new());
}

#[test]
fn a_read_that_misses_an_acknowledged_record_is_reported() {
    let mut history = ClientHistory::default();
    append(&mut history, 1, &[1], AppendResult::Stored);
    read(&mut history, &[]);
    set_final_content(&mut history, &[1]);
    assert_violation(
        &history,
        "linearizable: in shard-0 id 1 at offset 0 was appended after event 3 (a read on node 1 that began then reported end offset \
         0), but it was already present by event 2 (the request that producer 1 sent at event 1 was acknowledged).",
    );
}

#[test]
fn a_read_of_a_record_sent_after_it_returned_is_reported() {
    let mut history = ClientHistory::default();
    read(&mut history, &[1]);
    append(&mut history, 1, &[1], AppendResult::Stored);
    set_final_content(&mut history, &[1]);
    assert_violation(
        &history,
        "linearizable: in shard-0 id 1 at offset 0 was appended after event 3 (producer 1 sent it then), but it was already present \
         by event 2 (a read on node 1 that began at event 1 included it).",
    );
}

#[test]
fn a_read_that_returns_less_than_an_earlier_read_is_reported() {
    let mut history = ClientHistory::default();
    append(&mut history, 1, &[1, 2], AppendResult::Maybe);
    read(&mut history, &[1, 2]);
    read(&mut history, &[1]);
    set_final_content(&mut history, &[1, 2]);
    assert_violation(
        &history,
        "linearizable: in shard-0 id 2 at offset 1 was appended after event 5 (a read on node 1 that began then reported end offset \
         1), but it was already present by event 4 (a read on node 1 that began at event 3 included it).",
    );
}

#[test]
fn a_read_that_misses_a_record_from_an_earlier_local_read_tail_or_search_is_reported() {
    let showed: [fn(&mut ClientHistory); 3] = [
        |history| history.local_read(NODES[1], SHARD, Offset(0), vec![1]),
        |history| {
            let tail = history.open_tail(BTreeMap::new());
            history.record_tail_output(tail, SHARD, Offset(0), 1);
        },
        |history| search(history, 1, 1),
    ];
    let message = [
        ("event 4", "event 3 (node 2 returned it from its local replica)"),
        ("event 5", "event 4 (the tail opened at event 3 returned it)"),
        ("event 5", "event 4 (a search that began at event 3 found it)"),
    ];
    for (show, (after, by)) in showed.into_iter().zip(message) {
        let mut history = ClientHistory::default();
        append(&mut history, 1, &[1], AppendResult::Maybe);
        show(&mut history);
        read(&mut history, &[]);
        set_final_content(&mut history, &[1]);
        let unread = "a read on node 1 that began then reported end offset 0";
        let sentence = format!(
            "linearizable: in shard-0 id 1 at offset 0 was appended after {after} ({unread}), but it was already present by {by}."
        );
        assert_violation(&history, &sentence);
    }
}

#[test]
fn a_bound_with_many_contradictions_is_reported_once() {
    let mut history = ClientHistory::default();
    append(&mut history, 1, &[1], AppendResult::Stored);
    append(&mut history, 1, &[2], AppendResult::Stored);
    read(&mut history, &[]);
    set_final_content(&mut history, &[1, 2]);
    assert_eq!(check(&history).len(), 1);
}

// Tests reads by offset.

#[test]
fn a_read_that_returns_the_wrong_record_is_reported() {
    let mut history = ClientHistory::default();
    let call = history.begin_append(1, vec![sent(1), sent(2), sent(3)]);
    let request = history.begin_read(NODES[0], SHARD, Offset(1));
    history.end_read(request, vec![3], Offset(2));
    history.end_append(call, AppendResult::Stored);
    set_final_content(&mut history, &[1, 2, 3]);
    assert_violation(
        &history,
        "read: the read of shard-0 on node 1 from offset 1, from event 2 to event 3, returned id 3 at offset 1, but the shard has \
         id 2.",
    );
}

#[test]
fn a_read_beyond_the_final_end_offset_is_reported() {
    let mut history = ClientHistory::default();
    append(&mut history, 1, &[1], AppendResult::Stored);
    let request = history.begin_read(NODES[0], SHARD, Offset(0));
    history.end_read(request, vec![1], Offset(2));
    set_final_content(&mut history, &[1]);
    assert_violation(
        &history,
        "read: the read of shard-0 on node 1 from offset 0, from event 3 to event 4, reported end offset 2, but the final end \
         offset is 1.",
    );
}

#[test]
fn a_read_beyond_its_own_end_offset_is_reported() {
    let mut history = ClientHistory::default();
    let call = history.begin_append(1, vec![sent(1), sent(2)]);
    let request = history.begin_read(NODES[0], SHARD, Offset(0));
    history.end_read(request, vec![1, 2], Offset(1));
    history.end_append(call, AppendResult::Stored);
    set_final_content(&mut history, &[1, 2]);
    assert_violation(
        &history,
        "read: the read of shard-0 on node 1 from offset 0, from event 2 to event 3, returned 2 records, which exceeds its reported \
         end offset 1.",
    );
}

#[test]
fn a_wrong_local_read_is_reported_but_a_stale_one_is_not() {
    let mut history = ClientHistory::default();
    append(&mut history, 1, &[1, 2], AppendResult::Stored);
    history.local_read(NODES[2], SHARD, Offset(0), vec![1]);
    history.local_read(NODES[2], SHARD, Offset(1), vec![1]);
    history.local_read(NODES[2], SHARD, Offset(1), vec![2, 3]);
    set_final_content(&mut history, &[1, 2]);
    assert_eq!(
        check(&history),
        [
            "read: the local read of shard-0 on node 3 from offset 1, at event 4, returned id 1 at offset 1, but the shard has id \
             2.",
            "read: the local read of shard-0 on node 3 from offset 1, at event 5, returned id 3 at offset 2, which is beyond the \
             final end of the shard."
        ]
    );
}

// Tests searches for a single record.

#[test]
fn a_search_that_misses_an_acknowledged_record_is_reported() {
    let mut history = ClientHistory::default();
    append(&mut history, 1, &[1], AppendResult::Stored);
    search(&mut history, 1, 0);
    set_final_content(&mut history, &[1]);
    assert_violation(
        &history,
        "linearizable: in shard-0 id 1 at offset 0 was appended after event 3 (a search that began then did not find it), but it \
         was already present by event 2 (the request that producer 1 sent at event 1 was acknowledged).",
    );
}

#[test]
fn a_search_that_misses_a_lost_record_reports_when_it_was_missing() {
    let mut history = ClientHistory::default();
    search(&mut history, 1, 0);
    append(&mut history, 1, &[1], AppendResult::Stored);
    search(&mut history, 1, 0);
    set_final_content(&mut history, &[]);
    assert_eq!(
        check(&history),
        [
            "stored: id 1 is lost, although the request that producer 1 sent at event 3 was acknowledged at event 4.",
            "search: the search for id 1, from event 5 to event 6, did not find it, although it was acknowledged at event 4."
        ]
    );
}

#[test]
fn a_search_that_finds_a_record_twice_is_reported() {
    let mut history = ClientHistory::default();
    append(&mut history, 1, &[1], AppendResult::Stored);
    search(&mut history, 1, 2);
    set_final_content(&mut history, &[1]);
    assert_violation(&history, "search: the search for id 1, from event 3 to event 4, found it 2 times.");
}

#[test]
fn a_search_that_finds_a_record_missing_from_the_final_content_is_reported() {
    let mut history = ClientHistory::default();
    append(&mut history, 1, &[1], AppendResult::Maybe);
    search(&mut history, 1, 1);
    set_final_content(&mut history, &[]);
    assert_violation(
        &history,
        "search: the search for id 1, from event 3 to event 4, found it, but it is not in the final content of any shard.",
    );
}

// Tests log queries.

#[test]
fn a_query_may_omit_records_sent_after_it_started() {
    let mut history = ClientHistory::default();
    append(&mut history, 1, &[1], AppendResult::Stored);
    let query = history.begin_query();
    append(&mut history, 1, &[2, 3], AppendResult::Stored);
    history.end_query(query, vec![1, 2], vec![3]);
    set_final_content(&mut history, &[1, 2, 3]);
    assert_eq!(check(&history), [""; 0]);
}

#[test]
fn a_query_that_omits_a_record_returned_by_an_earlier_query_is_reported() {
    let mut history = ClientHistory::default();
    append(&mut history, 1, &[1], AppendResult::Maybe);
    for (found, missed) in [(vec![1], vec![]), (vec![], vec![1])] {
        let query = history.begin_query();
        history.end_query(query, found, missed);
    }
    set_final_content(&mut history, &[1]);
    assert_violation(
        &history,
        "linearizable: in shard-0 id 1 at offset 0 was appended after event 5 (a search that began then did not find it), but it \
         was already present by event 4 (a search that began at event 3 found it).",
    );
}

#[test]
fn a_query_that_returns_a_record_missing_from_the_final_content_is_reported() {
    let mut history = ClientHistory::default();
    append(&mut history, 1, &[1], AppendResult::Maybe);
    let query = history.begin_query();
    history.end_query(query, vec![1], vec![]);
    set_final_content(&mut history, &[]);
    assert_violation(
        &history,
        "query: the query for id 1, from event 3 to event 4, found it, but it is not in the final content of any shard.",
    );
}

#[test]
fn a_filtered_tail_must_return_exactly_the_matching_records() {
    let message = |shown: &[u64]| {
        let mut history = ClientHistory::default();
        append(&mut history, 1, &[1, 2, 3, 4, 5], AppendResult::Stored);
        let tail = history.open_tail(BTreeMap::new());
        shown.iter().for_each(|id| history.record_tail_output(tail, SHARD, Offset(id - 1), *id));
        history.set_tail_matches(tail, BTreeSet::from([2, 4, 5]));
        set_final_content(&mut history, &[1, 2, 3, 4, 5]);
        check(&history)
    };
    assert_eq!(message(&[2, 4]), [""; 0]);
    let tail = "tail: the tail opened at event 3";
    assert_eq!(message(&[2, 5]), [format!("{tail} skipped offset 3 of shard-0: at event 5 it returned offset 4.")]);
    assert_eq!(
        message(&[2, 3]),
        [format!("{tail} returned a non-matching record before offset 3 of shard-0: at event 5 it returned offset 2.")]
    );
    assert_eq!(
        message(&[2, 2]),
        [format!("{tail} moved backwards instead of returning offset 3 of shard-0: at event 5 it returned offset 1.")]
    );
}

// Tests count queries.

#[test]
fn a_count_below_the_acknowledged_records_is_reported() {
    let mut history = ClientHistory::default();
    append(&mut history, 1, &[1, 2], AppendResult::Stored);
    count(&mut history, 1, 1);
    set_final_content(&mut history, &[1, 2]);
    assert_violation(
        &history,
        "count: the count of producer 1, from event 3 to event 4, returned 1, expected at least 2 and at most 2.",
    );
}

#[test]
fn a_count_below_the_previously_returned_records_is_reported() {
    let mut history = ClientHistory::default();
    append(&mut history, 1, &[1, 2], AppendResult::Maybe);
    search(&mut history, 2, 1);
    count(&mut history, 1, 1);
    set_final_content(&mut history, &[1, 2]);
    assert_violation(
        &history,
        "count: the count of producer 1, from event 5 to event 6, returned 1, expected at least 2 and at most 2.",
    );
}

#[test]
fn a_count_above_the_sent_or_stored_records_is_reported() {
    let mut history = ClientHistory::default();
    append(&mut history, 1, &[1, 2], AppendResult::Maybe);
    append(&mut history, 2, &[3], AppendResult::Maybe);
    count(&mut history, 1, 2);
    append(&mut history, 1, &[4], AppendResult::Stored);
    set_final_content(&mut history, &[1, 3, 4]);
    assert_violation(
        &history,
        "count: the count of producer 1, from event 5 to event 6, returned 2, expected at least 0 and at most 1.",
    );
}

#[test]
fn a_count_below_an_earlier_one_is_reported() {
    let mut history = ClientHistory::default();
    append(&mut history, 1, &[1, 2], AppendResult::Maybe);
    let slow = history.begin_count(1);
    count(&mut history, 1, 2);
    count(&mut history, 2, 0);
    history.end_count(slow, 1);
    count(&mut history, 1, 1);
    set_final_content(&mut history, &[1, 2]);
    assert_violation(
        &history,
        "count: the count of producer 1, from event 9 to event 10, returned 1, but an earlier count returned 2 at event 5.",
    );
}

#[test]
fn a_count_is_compared_with_all_counts_that_returned_before_it_started() {
    let mut history = ClientHistory::default();
    append(&mut history, 1, &[1, 2], AppendResult::Maybe);
    let slow = history.begin_count(1);
    count(&mut history, 1, 2);
    count(&mut history, 1, 1);
    history.end_count(slow, 2);
    set_final_content(&mut history, &[1, 2]);
    assert_eq!(check(&history).len(), 1);
}

// Tests tails.

#[test]
fn a_tail_that_skips_repeats_or_starts_at_the_wrong_offset_is_reported() {
    let mut history = ClientHistory::default();
    append(&mut history, 1, &[1, 2, 3], AppendResult::Stored);
    let gap = history.open_tail(BTreeMap::new());
    history.record_tail_output(gap, SHARD, Offset(0), 1);
    history.record_tail_output(gap, SHARD, Offset(2), 3);
    let repeat = history.open_tail(BTreeMap::from([(SHARD, Offset(1))]));
    history.record_tail_output(repeat, SHARD, Offset(1), 2);
    history.record_tail_output(repeat, SHARD, Offset(1), 2);
    let early = history.open_tail(BTreeMap::from([(SHARD, Offset(1))]));
    history.record_tail_output(early, SHARD, Offset(0), 1);
    set_final_content(&mut history, &[1, 2, 3]);
    assert_eq!(
        check(&history),
        [
            "tail: the tail opened at event 3 skipped offset 1 of shard-0: at event 5 it returned offset 2.",
            "tail: the tail opened at event 6 moved backwards instead of returning offset 2 of shard-0: at event 8 it returned \
             offset 1.",
            "tail: the tail opened at event 9 moved backwards instead of returning offset 1 of shard-0: at event 10 it returned \
             offset 0."
        ]
    );
}

#[test]
fn a_tail_that_returns_the_wrong_record_is_reported() {
    let mut history = ClientHistory::default();
    append(&mut history, 1, &[1, 2], AppendResult::Stored);
    let tail = history.open_tail(BTreeMap::new());
    history.record_tail_output(tail, SHARD, Offset(0), 2);
    set_final_content(&mut history, &[1, 2]);
    assert_violation(
        &history,
        "tail: the tail opened at event 3, in shard-0 at event 4, returned id 2 at offset 0, but the shard has id 1.",
    );
}

#[test]
fn a_tail_closed_with_a_wrong_cursor_is_reported() {
    let mut history = ClientHistory::default();
    append(&mut history, 1, &[1, 2], AppendResult::Stored);
    let tail = history.open_tail(BTreeMap::new());
    history.record_tail_output(tail, SHARD, Offset(0), 1);
    history.close_tail(tail, BTreeMap::from([(SHARD, Offset(2)), (OTHER, Offset(0))]));
    set_final_content(&mut history, &[1, 2]);
    assert_violation(
        &history,
        "tail: the tail opened at event 3 was closed at event 5 with cursor 2 in shard-0, but had returned records up to offset 1.",
    );
}

// Tests that are not specific to one consistency rule.

#[test]
fn only_the_first_violations_of_a_rule_are_listed_and_the_rest_counted() {
    let mut history = ClientHistory::default();
    let lost: Vec<u64> = (1..=MESSAGES_PER_RULE_MAX as u64 + 3).collect();
    append(&mut history, 1, &lost, AppendResult::Stored);
    set_final_content(&mut history, &[]);
    let sentences = check(&history);
    assert_eq!(sentences.len(), MESSAGES_PER_RULE_MAX + 1);
    assert_eq!(sentences.last().map(String::as_str), Some("stored: and 3 more."));
}

#[test]
fn the_checker_scales_to_a_hundred_thousand_records() {
    const RECORDS: u64 = 100_000;
    let mut history = ClientHistory::default();
    let tail = history.open_tail(BTreeMap::new());
    for id in 0..RECORDS {
        let producer = id % 16;
        let call = history.begin_append(producer, vec![sent(id)]);
        let request = history.begin_read(NODES[0], SHARD, Offset(id));
        history.record_tail_output(tail, SHARD, Offset(id), id);
        history.end_read(request, vec![id], Offset(id + 1));
        history.end_append(call, AppendResult::Stored);
        search(&mut history, id / 2, 1);
        count(&mut history, producer, id / 16 + 1);
    }
    let ids: Vec<u64> = (0..RECORDS).collect();
    set_final_content(&mut history, &ids);
    assert_eq!(check(&history), Vec::<String>::new());
    search(&mut history, RECORDS - 1, 0);
    assert_eq!(check(&history).len(), 1);
}

#[test]
#[should_panic(expected = "id 1 was already sent")]
fn sending_an_id_twice_panics() {
    let mut history = ClientHistory::default();
    append(&mut history, 1, &[1], AppendResult::Refused);
    append(&mut history, 1, &[1], AppendResult::Stored);
}

#[test]
#[should_panic(expected = "the call at event 1 is not open")]
fn ending_a_call_twice_panics() {
    let mut history = ClientHistory::default();
    let call = append(&mut history, 1, &[1], AppendResult::Refused);
    history.end_append(call, AppendResult::Stored);
}
