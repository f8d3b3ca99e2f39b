//! Fuzzes query evaluation over unusual records.
//!
//! Each query runs twice: on heads and sealed segments, and on the same records unsealed with the shards in reverse order. Both runs must
//! give the same result or the same kind of error. Results must serialize to valid JSON, and shard requests and partial results must
//! round-trip.

use std::mem::discriminant;

use millpond_core::query::ShardView;
use millpond_core::query::error::QueryError;
use millpond_core::query::merge::{QueryResult, ResultMerger};
use millpond_core::query::overview::{FieldParameters, VolumeParameters};
use millpond_core::query::partial::PartialResult;
use millpond_core::query::plan::{Query, RangeParameters, ShardRequest, SortDirection, StreamsResultKind};
use millpond_core::query::responses::{LabelEncoding, QueryTimings};
use millpond_core::query::scan::ShardScan;

use super::data_set::{self, CachedDataSet, FuzzDataSet, LENGTH, SECOND, START, TENANT};
use super::mutator::Mutator;
use super::{CurrentFuzzInput, FuzzTargetResult, queries};

pub(super) fn run(
    number: u64,
    mutator: &mut Mutator,
    worlds: &mut Option<CachedDataSet>,
    current_input: &mut CurrentFuzzInput,
) -> FuzzTargetResult {
    current_input.input("records", &[]);
    let world = data_set::data_set_for(worlds, number);
    let text = if mutator.one_in(2) {
        queries::generate(mutator)
    } else {
        queries::recorded_text(mutator, current_input, &[])
    };
    let (kind, independent_of_sealing, query) = random_query(mutator, &text);
    current_input.input(kind, text.as_bytes());
    let Ok(query) = query else { return Ok(false) };
    current_input.input(kind, format!("{text}\n{query:?}").as_bytes());
    compare_layouts(&query, world, independent_of_sealing).map(|_| true)
}

/// Runs a query on both layouts of the records and compares the outcomes. Returns the error with which both runs fail, if they do, unless
/// it is a memory limit.
pub(super) fn compare_layouts(
    query: &Query,
    world: &FuzzDataSet,
    independent_of_sealing: bool,
) -> Result<Option<QueryError>, String> {
    let forward: Vec<&ShardView> = world.sealed.iter().collect();
    let other = if independent_of_sealing { &world.unsealed } else { &world.sealed };
    let backward: Vec<&ShardView> = other.iter().rev().collect();
    let first = run_query(query, &forward)?;
    let second = run_query(query, &backward)?;
    match (first, second) {
        (Ok(first), Ok(second)) => {
            // Also compare the debug output, because NaN is not equal to itself.
            if first.data != second.data && format!("{:?}", first.data) != format!("{:?}", second.data) {
                return Err(format!(
                    "the result depends on sealing or shard order:\n{:#?}\n{:#?}",
                    first.data, second.data
                ));
            }
            for encoding in [LabelEncoding::Folded, LabelEncoding::Categorized] {
                let json = first.to_json(encoding, QueryTimings::default());
                serde_json::from_slice::<serde_json::Value>(&json)
                    .map_err(|error| format!("the response is not valid JSON: {error}"))?;
            }
            Ok(None)
        }
        // Only one of the two runs may hit a memory limit, because memory use depends on whether the records are in memory or in segments.
        (Err(error), _) | (_, Err(error)) if is_memory_error(&error) => Ok(None),
        (Err(first), Err(second)) if discriminant(&first) == discriminant(&second) => Ok(Some(first)),
        (first, second) => Err(format!("the outcome depends on sealing or shard order:\n{first:#?}\n{second:#?}")),
    }
}

fn is_memory_error(error: &QueryError) -> bool {
    matches!(error, QueryError::Memory { .. } | QueryError::TooManyNumbers { .. } | QueryError::AnswerTooLarge { .. })
}

fn time(mutator: &mut Mutator) -> i64 {
    match mutator.below(12) {
        0 => mutator.signed(),
        1 => 0,
        _ => START + (mutator.below(150) as i64 - 15) * LENGTH / 120,
    }
}

/// Generates a query. Returns its kind, whether its result is independent of sealing, and the query.
fn random_query(mutator: &mut Mutator, text: &str) -> (&'static str, bool, Result<Query, QueryError>) {
    let (start, end) = (time(mutator), time(mutator));
    let (start, end) = if mutator.one_in(30) { (start, end) } else { (start.min(end), start.max(end)) };
    let kind = mutator.below(20);
    let step = match mutator.below(8) {
        0 => None,
        1 => Some(mutator.signed()),
        _ => Some((1 + mutator.below(120)) as i64 * SECOND),
    };
    let limit = if mutator.one_in(10) { Some(mutator.number()) } else { Some(1 + mutator.below(100) as u64) };
    let selector = text.split_once('}').map_or(text, |(selector, _)| selector.rsplit('{').next().unwrap_or(""));
    let selector = format!("{{{selector}}}");
    match kind {
        0..=8 => {
            let direction = if mutator.one_in(2) { SortDirection::Forward } else { SortDirection::Backward };
            ("range", true, Query::range(text, RangeParameters { start, end, step, limit, direction }))
        }
        9..=13 => ("instant", true, Query::instant(text, start)),
        14 => {
            let want = match mutator.below(3) {
                0 => StreamsResultKind::Names,
                1 => StreamsResultKind::Values("app".to_owned()),
                _ => StreamsResultKind::Series,
            };
            // Stream, statistics and volume queries work on whole blocks, so their results depend on which records are in segments.
            ("streams", false, Query::streams(want, &[&selector], start, end))
        }
        15 => ("stats", false, Query::stats(&selector, start, end)),
        16 => {
            let ranged = mutator.one_in(2);
            let target = if mutator.one_in(2) { Some("app, level") } else { None };
            let by_labels = mutator.one_in(2);
            let parameters = VolumeParameters { start, end, step, ranged, limit, target, by_labels };
            ("volume", false, Query::volume(&selector, parameters))
        }
        17 => ("labels", false, Query::detected_labels(&[&selector], start, end)),
        18 => {
            let field = if mutator.one_in(2) { Some("n".to_owned()) } else { None };
            let parameters = FieldParameters { start, end, line_limit: limit, limit: None };
            ("fields", false, Query::detected_fields(text, field, parameters))
        }
        _ => ("patterns", false, Query::patterns(&selector, start, end, step)),
    }
}

fn run_query(query: &Query, views: &[&ShardView]) -> Result<Result<QueryResult, QueryError>, String> {
    let mut gather = ResultMerger::new(query.clone(), TENANT);
    for (number, request) in gather.requests().into_iter().enumerate() {
        for view in views {
            let mut next = Some(request.clone());
            while let Some(request) = next {
                next = match scan_via_wire(&request, view)?.and_then(|partial| gather.add(number, partial)) {
                    Ok(next) => next,
                    Err(error) => return Ok(Err(error)),
                };
            }
        }
    }
    Ok(gather.finish())
}

/// Runs a request on one shard, passing the request and its result through the wire encoding.
fn scan_via_wire(request: &ShardRequest, view: &ShardView) -> Result<Result<PartialResult, QueryError>, String> {
    let read = ShardRequest::decode(&request.encode());
    if read.as_ref() != Ok(request) {
        return Err(format!("the request {request:?} changed in a round trip to {read:?}"));
    }
    let partial = match scan(request, view) {
        Ok(partial) => partial,
        Err(error) => return Ok(Err(error)),
    };
    let bytes = match partial.encode() {
        Ok(bytes) => bytes,
        Err(error) => return Ok(Err(error)),
    };
    match PartialResult::decode(&bytes) {
        Ok(read) if read == partial || format!("{read:?}") == format!("{partial:?}") => Ok(Ok(read)),
        other => Err(format!("the partial result {partial:?} changed in a round trip to {other:?}")),
    }
}

fn scan(request: &ShardRequest, view: &ShardView) -> Result<PartialResult, QueryError> {
    let mut scan = ShardScan::new(request, view)?;
    while scan.step()? {}
    Ok(scan.finish())
}
