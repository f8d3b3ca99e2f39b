//! Generates data and queries from a seed: streams with four line formats, and queries that usually match some of the records.
//!
//! Values are integers or have few significant bits, so sums are exact in any order. Comparisons and rankings are only generated over such
//! values, because rounding is unspecified. Loki does not document how rankings break ties, so they only appear where ties cannot affect
//! the comparison.

mod constructs;
pub mod data;
mod metrics;
mod stages;

use millpond::query::ast::LogQlExpr;

use super::QueryTime;
use crate::generator::SimRng;
use data::{END, SECOND, START};

pub use constructs::{constructs, used};

/// A generated query and its time parameters.
#[derive(Clone, Debug)]
pub struct GeneratedQuery {
    pub query: LogQlExpr,
    pub ask: QueryTime,
}

/// Generates a random query.
pub(crate) fn query(rng: &mut SimRng) -> GeneratedQuery {
    if rng.below(100) < 40 {
        let kind = stages::TargetLineFormat::random(rng);
        let query = LogQlExpr::Logs(stages::logs(rng, kind));
        return GeneratedQuery { query, ask: range(rng) };
    }
    let (expr, instant) = metrics::expr(rng);
    let ask = if instant { QueryTime::Instant(time(rng)) } else { range(rng) };
    GeneratedQuery { query: LogQlExpr::Metric(expr), ask }
}

/// Returns a time within the data's range, often the exact timestamp of a record.
fn time(rng: &mut SimRng) -> i64 {
    START + (END - START) / 4 + random_five_second_multiple(rng, (END - START) * 3 / 4)
}

fn random_five_second_multiple(rng: &mut SimRng, length: i64) -> i64 {
    let steps = length / (5 * SECOND);
    rng.below(steps.cast_unsigned() + 1).cast_signed() * 5 * SECOND
}

fn range(rng: &mut SimRng) -> QueryTime {
    let start = START + random_five_second_multiple(rng, (END - START) / 2);
    let end = start + (END - START) / 4 + random_five_second_multiple(rng, END - start);
    let step = *rng.pick(&[20, 35, 60, 61, 120]) * SECOND;
    let limit = *rng.pick(&[1, 3, 10, 100, 100]);
    QueryTime::Range { start, end, step, limit, forward: rng.one_in(2) }
}

/// Returns a random string from a non-empty slice.
fn pick_str<'a>(rng: &mut SimRng, from: &[&'a str]) -> &'a str {
    let picked: &&str = rng.pick(from);
    picked
}
