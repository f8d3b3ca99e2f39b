//! Tests the response checker with responses that have one defect each, and with valid responses that omit unacknowledged records.

use serde_json::{Value, json};

use super::*;
use crate::reference::ReferenceRecord;
use crate::workload::line::{self, LineFields, WorkloadLineFormat};

const SECOND: i64 = 1_000_000_000;

/// Returns one record per second, starting at one second.
fn records(count: u64) -> Vec<ReferenceRecord> {
    let record = |id: u64| ReferenceRecord {
        timestamp: (1 + id as i64) * SECOND,
        position: (0, id),
        labels: line::labels(0, 0),
        metadata: LineFields::of(id).metadata(),
        line: line::write(id, 0, WorkloadLineFormat::Logfmt, "db "),
    };
    (0..count).map(record).collect()
}

fn question(text: &str, ask: QueryTime, monotonic: bool) -> ApiQuery {
    let query = millpond_core::query::parser::parse(text).unwrap();
    let what =
        QueryEndpoint::Query { text: text.to_owned(), generated: Box::new(GeneratedQuery { query, ask }), monotonic };
    ApiQuery { what, partial: false, categorized: true }
}

fn all(limit: usize) -> QueryTime {
    QueryTime::Range { start: 0, end: 100 * SECOND, step: SECOND, limit, forward: true }
}

/// Returns a response body with these records.
fn response_body(records: &[&ReferenceRecord]) -> Value {
    let value = |record: &&ReferenceRecord| {
        let beside: serde_json::Map<String, Value> =
            record.metadata.iter().map(|(name, value)| (name.clone(), value.as_str().into())).collect();
        json!([record.timestamp.to_string(), record.line, { "structuredMetadata": beside }])
    };
    let values: Vec<Value> = records.iter().map(value).collect();
    let stream = json!({ "stream": records[0].labels, "values": values });
    json!({ "status": "success", "data": { "resultType": "streams", "result": [stream] } })
}

/// Checks a response, treating the last `open` records as unacknowledged.
fn check_body(
    question: &ApiQuery,
    body: &Value,
    records: &[ReferenceRecord],
    open: usize,
) -> Result<QueryResponseSummary, String> {
    let received = parse_response(question, body.to_string().as_bytes()).expect("the response is valid for the query");
    let certain = records.len() - open;
    let records = records.iter().enumerate().map(|(at, record)| (record, at < certain)).collect();
    let mut checked =
        check_response(question, Ok(&received), &PossiblyStoredRecords { records, offsets_known: false })?;
    checked.found.sort_unstable();
    Ok(checked)
}

#[test]
fn acknowledged_records_are_required_and_others_are_optional() {
    let (records, question) = (records(4), question("{app=\"sim\"} |= \"id\"", all(10), true));
    let checked = |shown: &[&ReferenceRecord], open| check_body(&question, &response_body(shown), &records, open);
    let [first, second, third, last] = &records[..] else { panic!("expected four records") };
    let whole = checked(&[first, second, third, last], 0).unwrap();
    assert_eq!((whole.found.len(), whole.missed.len(), whole.exact, whole.truncated), (4, 0, true, false));
    let without = checked(&[first, second, third], 1).unwrap();
    assert_eq!((without.found, without.missed, without.exact), (vec![0, 1, 2], vec![3], false));
    assert!(checked(&[first, second, last], 1).unwrap_err().contains("0 times that was stored 1 times"));
    assert!(checked(&[first, second, second, third], 1).unwrap_err().contains("duplicated record 2 times"));
    assert!(checked(&[second, first, third], 1).unwrap_err().contains("comes before"));
    let unsent = ReferenceRecord { line: "id=9 level=info".to_owned(), ..first.clone() };
    assert!(
        checked(&[first, &unsent, second, third], 1).unwrap_err().contains("unexpected or duplicated record 1 times")
    );
}

#[test]
fn a_limit_may_only_cut_off_the_last_records() {
    let (records, question) = (records(4), question("{app=\"sim\"}", all(2), true));
    let [first, second, third, last] = &records[..] else { panic!("expected four records") };
    let checked = |shown: &[&ReferenceRecord]| check_body(&question, &response_body(shown), &records, 1);
    let cut = checked(&[first, second]).unwrap();
    assert_eq!((cut.found, cut.missed, cut.truncated), (vec![0, 1], vec![], true));
    assert!(checked(&[first, third]).unwrap_err().contains("0 times"));
    assert!(checked(&[first]).unwrap_err().contains("0 times"));
    assert!(checked(&[first, second, last]).unwrap_err().contains("more than 2"));
}

#[test]
fn records_with_equal_timestamps_must_be_in_offset_order() {
    let mut records = records(2);
    records[1].timestamp = records[0].timestamp;
    let question = question("{app=\"sim\"} | keep app", all(10), true);
    let shown = |order: [usize; 2]| {
        let rows = order.map(|at| json!([records[at].timestamp.to_string(), records[at].line]));
        json!({ "data": { "resultType": "streams", "result": [{ "stream": { "app": "sim" }, "values": rows }] } })
    };
    let checked = |body: Value| {
        let received = parse_response(&question, body.to_string().as_bytes()).unwrap();
        let records = records.iter().map(|record| (record, true)).collect();
        check_response(&question, Ok(&received), &PossiblyStoredRecords { records, offsets_known: true })
    };
    assert!(checked(shown([0, 1])).unwrap().exact);
    assert!(checked(shown([1, 0])).unwrap_err().starts_with("expected\n"));
}

#[test]
fn a_count_must_be_between_the_acknowledged_and_sent_records() {
    let records = records(4);
    let question = question("sum(count_over_time({app=\"sim\"} | logfmt [9s]))", QueryTime::Instant(9 * SECOND), true);
    let vector = |number: u64| {
        let sample = json!({ "metric": {}, "value": [9, number.to_string()] });
        json!({ "data": { "resultType": "vector", "result": [sample] } })
    };
    for (number, open, sound) in [(4, 0, true), (3, 0, false), (3, 1, true), (4, 1, true), (2, 1, false), (5, 1, false)]
    {
        let result = check_body(&question, &vector(number), &records, open);
        assert_eq!(result.is_ok(), sound, "{number} of four, {open} open: {result:?}");
    }
    let nothing = json!({ "data": { "resultType": "vector", "result": [] } });
    assert!(check_body(&question, &nothing, &records, 3).unwrap_err().contains("at least 1"));
}

#[test]
fn a_partial_response_must_be_allowed_and_have_no_extra_records() {
    let (records, mut question) = (records(2), question("{app=\"sim\"}", all(10), true));
    let mut body = response_body(&[&records[1]]);
    body["partial"] = true.into();
    assert!(check_body(&question, &body, &records, 0).unwrap_err().contains("did not allow"));
    question.partial = true;
    assert_eq!(check_body(&question, &body, &records, 0).unwrap().found, [1]);
    let mut twice = response_body(&[&records[1], &records[1]]);
    twice["partial"] = true.into();
    assert!(check_body(&question, &twice, &records, 0).is_err());
}

#[test]
fn label_values_must_include_all_stored_streams_and_no_unsent_ones() {
    let records = records(1);
    let question = ApiQuery { what: QueryEndpoint::Values("client".to_owned()), partial: false, categorized: false };
    let checked = |values: Value, open| check_body(&question, &json!({ "data": values }), &records, open);
    assert!(checked(json!(["0"]), 0).is_ok() && checked(json!([]), 1).is_ok());
    assert!(checked(json!([]), 0).unwrap_err().contains("lacks"));
    assert!(checked(json!(["0", "7"]), 0).unwrap_err().contains("never sent"));
}
