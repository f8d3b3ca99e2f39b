//! Fuzzes URL and form parameters. Percent-encoding must round-trip. Any query built from the parameters must round-trip as a shard request
//! and give valid JSON for an empty result. Timestamps must round-trip, and durations must be positive.

use millpond_actors::http::common::params::{RequestParams, parse_shard};
use millpond_actors::runtime::timestamp;
use millpond_core::id::ShardId;
use millpond_core::protocol::{ContentEncoding, RequestBodyFormat};
use millpond_core::query::error::QueryError;
use millpond_core::query::merge::ResultMerger;
use millpond_core::query::overview::{FieldParameters, VolumeParameters};
use millpond_core::query::plan::{self, Query, RangeParameters, ShardRequest, SortDirection, StreamsResultKind};
use millpond_core::query::responses::{LabelEncoding, QueryTimings, tail_frame};
use millpond_core::query::time::{parse_duration, parse_time};

use super::data_set::TENANT;
use super::mutator::Mutator;
use super::{CurrentFuzzInput, FuzzTargetResult, queries};

const NAMES: &[&str] = &[
    "query",
    "query",
    "query",
    "start",
    "end",
    "step",
    "limit",
    "direction",
    "time",
    "since",
    "delay_for",
    "interval",
    "match[]",
    "targetLabels",
    "aggregateBy",
    "line_limit",
    "field_limit",
    "partial",
    "x",
    "",
];
const VALUES: &[&str] = &[
    "0",
    "1",
    "-1",
    "100",
    "5000",
    "5001",
    "18446744073709551615",
    "18446744073709551616",
    "1700000000",
    "1700000000.5",
    "1700000060",
    "1700000000000000000",
    "1700000060000000000",
    "9223372036854775807",
    "-9223372036854775808",
    "1e9",
    "1.7e9",
    "1e99",
    "NaN",
    "inf",
    "2023-11-14T22:13:20Z",
    "2023-11-14T22:14:20.123456789+01:00",
    "9999-12-31T23:59:60Z",
    "0000-01-01T00:00:00-23:59",
    "1h",
    "5m",
    "10s",
    "1.5s",
    "1ns",
    "292y",
    "0s",
    "1h30m",
    "-5m",
    "5",
    "0.000000001",
    "forward",
    "BACKWARD",
    "true",
    "false",
    "series",
    "labels",
    "app,level",
    "{}",
    "{app=\"api\"}",
];
const WORDS: &[&[u8]] = &[
    b"&",
    b"=",
    b"%",
    b"%2",
    b"%00",
    b"%ff",
    b"%e2%80%ae",
    b"+",
    b"%2B",
    b";",
    b"#",
    b"query=",
    b"start=",
    b"end=",
    b"step=",
    b"limit=",
    b"1e",
    b"ns",
    b"-",
    b".",
    b"T",
    b"Z",
    b":",
    b"9",
];

pub(super) fn run(mutator: &mut Mutator, corpus: &[Vec<u8>], current_input: &mut CurrentFuzzInput) -> FuzzTargetResult {
    match mutator.below(8) {
        0 => timestamps(mutator, current_input),
        1 => headers(mutator, current_input),
        _ => form(mutator, corpus, current_input),
    }
}

fn damaged(mutator: &mut Mutator, text: &str) -> String {
    let mut bytes = text.as_bytes().to_vec();
    if !mutator.one_in(4) {
        mutator.mutate(&mut bytes, WORDS, &[b"2023-11-14T22:13:20.123456789+01:00", b"1h30m5s"]);
    }
    String::from_utf8_lossy(&bytes).into_owned()
}

/// Fuzzes the API and CLI parsers for timestamps and durations.
fn timestamps(mutator: &mut Mutator, current_input: &mut CurrentFuzzInput) -> FuzzTargetResult {
    let text = mutator.pick(VALUES);
    let text = damaged(mutator, text);
    current_input.input("timestamp", text.as_bytes());
    let nanoseconds = parse_time("t", &text);
    let shown = |time: i64| timestamp::parse(&timestamp::format(time));
    if let Ok(time) = nanoseconds
        && time > i64::MIN + 1_000_000
        && shown(time) != Some(time - time.rem_euclid(1_000_000))
    {
        return Err(format!("{time} is formatted as {:?}, which parses as {:?}", timestamp::format(time), shown(time)));
    }
    let duration = parse_duration("d", &text);
    if duration.as_ref().is_ok_and(|duration| *duration <= 0) {
        return Err(format!("accepted the non-positive duration {duration:?}"));
    }
    let other = timestamp::parse_duration(&text);
    if other.as_ref().is_ok_and(std::time::Duration::is_zero) {
        return Err("the CLI parser accepted a zero duration".to_owned());
    }
    let shard = parse_shard(&text, 16);
    if shard.as_ref().is_ok_and(|ShardId(shard)| *shard >= 16) {
        return Err(format!("accepted {shard:?}, but there are only 16 shards"));
    }
    Ok(nanoseconds.is_ok() || duration.is_ok() || other.is_ok() || timestamp::parse(&text).is_some() || shard.is_ok())
}

fn headers(mutator: &mut Mutator, current_input: &mut CurrentFuzzInput) -> FuzzTargetResult {
    let text = mutator.pick(&[
        "application/json",
        "application/x-protobuf",
        "application/x-ndjson; charset=utf-8",
        "text/plain",
        "gzip",
        "deflate",
        "zstd",
        "identity",
        " Snappy ",
        "gzip, zstd",
    ]);
    let text = damaged(mutator, text);
    current_input.input("header", text.as_bytes());
    let (push, records) = (RequestBodyFormat::of_push(Some(&text)), RequestBodyFormat::of_records(Some(&text)));
    let encoding = ContentEncoding::from_header(Some(&text));
    for error in [push.as_ref().err(), records.as_ref().err(), encoding.as_ref().err()].into_iter().flatten() {
        // An error message may quote an invalid HTTP header value, but must truncate a long one.
        if error.to_string().len() > 1_024 {
            return Err(format!("the error message is too long: {error}"));
        }
    }
    Ok(push.is_ok() || records.is_ok() || encoding.is_ok())
}

fn percent_encoded(mutator: &mut Mutator, text: &str) -> String {
    let all = mutator.one_in(4);
    let plain = |byte: u8| !all && (byte.is_ascii_alphanumeric() || b"-._~{}()[]|,:/".contains(&byte));
    text.bytes().map(|byte| if plain(byte) { char::from(byte).to_string() } else { format!("%{byte:02X}") }).collect()
}

fn form(mutator: &mut Mutator, corpus: &[Vec<u8>], current_input: &mut CurrentFuzzInput) -> FuzzTargetResult {
    let pairs: Vec<(String, String)> = (0..1 + mutator.below(8))
        .map(|_| {
            let name = mutator.pick(NAMES);
            let value = match name {
                "query" => queries::text(mutator, corpus).1,
                _ if mutator.one_in(6) => mutator.number().to_string(),
                _ => mutator.pick(VALUES).to_owned(),
            };
            (name.to_owned(), value)
        })
        .collect();
    let encoded: Vec<String> = pairs
        .iter()
        .map(|(name, value)| format!("{}={}", percent_encoded(mutator, name), percent_encoded(mutator, value)))
        .collect();
    let mut text = encoded.join("&");
    if mutator.one_in(3) {
        text = damaged(mutator, &text);
        current_input.input("mutated form", text.as_bytes());
    } else {
        current_input.input("form", text.as_bytes());
        let Ok(params) = RequestParams::from_query(Some(&text)) else {
            return Err("correctly encoded parameters failed to parse".to_owned());
        };
        for (name, _) in &pairs {
            let first =
                pairs.iter().find(|(other, value)| other == name && !value.is_empty()).map(|(_, value)| value.as_str());
            if params.get(name) != first {
                return Err(format!("parameter {name:?} was parsed as {:?}", params.get(name)));
            }
        }
    }
    let Ok(params) = RequestParams::from_query(Some(&text)) else { return Ok(false) };
    let questions = questions(mutator, &params);
    let mut accepted = false;
    for question in questions.into_iter().flatten() {
        check_round_trip(&question)?;
        accepted = true;
    }
    // Also check the parameters of a live tail request, and the encoding of its response messages.
    let tail = plan::parse(params.get("query").unwrap_or_default()).is_ok()
        && params.number("limit").and_then(plan::limit).is_ok();
    let _ = tail_frame(&[], LabelEncoding::Categorized);
    Ok(accepted || tail)
}

/// Builds every kind of query from the parameters, as the HTTP handlers do.
fn questions(mutator: &mut Mutator, params: &RequestParams) -> Vec<Result<Query, QueryError>> {
    let time = |name: &str, default: i64| params.get(name).map_or(Ok(default), |text| parse_time(name, text));
    let now = 1_700_000_000_000_000_000 + (mutator.number() & 0xffff_ffff).cast_signed();
    let query = params.get("query").unwrap_or_default();
    let request = || {
        let end = time("end", now)?;
        let since = params.get("since").map_or(Ok(3_600_000_000_000), |text| parse_duration("since", text))?;
        let step = params.get("step").map(|text| parse_duration("step", text)).transpose()?;
        Ok::<_, QueryError>((
            time("start", end.saturating_sub(since))?,
            end,
            step,
            params.number("limit")?,
            params.number("line_limit")?,
        ))
    };
    let (start, end, step, limit, line_limit) = match request() {
        Ok(request) => request,
        Err(error) => return vec![Err(error)],
    };
    let direction = if params.flag("partial") == Ok(true) { SortDirection::Forward } else { SortDirection::Backward };
    let target = params.get("targetLabels");
    let selectors: Vec<&str> = params.all(&["match[]", "query"]).collect();
    let volume = |ranged, by_labels| {
        Query::volume(query, VolumeParameters { start, end, step, ranged, limit, target, by_labels })
    };
    let fields = |field| Query::detected_fields(query, field, FieldParameters { start, end, line_limit, limit });
    vec![
        Query::range(query, RangeParameters { start, end, step, limit, direction }),
        time("time", now).and_then(|time| Query::instant(query, time)),
        Query::streams(StreamsResultKind::Series, &selectors, start, end),
        Query::streams(StreamsResultKind::Values(query.to_owned()), &selectors, start, end),
        Query::stats(query, start, end),
        volume(false, true),
        volume(true, false),
        Query::detected_labels(&selectors, start, end),
        fields(None),
        fields(Some("n".to_owned())),
        Query::patterns(query, start, end, step),
    ]
}

fn check_round_trip(query: &Query) -> Result<(), String> {
    let gather = ResultMerger::new(query.clone(), TENANT);
    for request in gather.requests() {
        let read = ShardRequest::decode(&request.encode());
        if read.as_ref() != Ok(&request) {
            return Err(format!("the request {request:?} changed in a round trip to {read:?}"));
        }
    }
    let Ok(answer) = gather.finish() else { return Ok(()) };
    let json = answer.to_json(LabelEncoding::Folded, QueryTimings::default());
    serde_json::from_slice::<serde_json::Value>(&json)
        .map(|_| ())
        .map_err(|error| format!("the response is not valid JSON: {error}"))
}
