//! Generates data and queries from a seed. Queries usually match some of the records.
//!
//! Comparisons and rankings are only generated over values that do not depend on rounding, which is unspecified. Loki does not document
//! how rankings break ties, so they only appear where ties cannot affect the comparison.

mod constructs;
pub mod data;
mod metrics;
mod stages;
mod wide;

use millpond::query::ast::LogQlExpr;

use super::QueryTime;
use crate::generator::SimRng;
use data::{END, ReferenceRecordBatch, SECOND, START};

pub use constructs::{constructs, used};
pub(super) use metrics::is_exact;

/// The kinds of records that are generated, each with its own queries.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum DataSet {
    /// Lines in four formats with few fields, and 20 queries per seed that cover all of LogQL
    Lines,
    /// Records with many fields of mixed types, and 50 queries per seed that filter, unwrap and group by them
    Wide,
}

impl DataSet {
    pub const ALL: [Self; 2] = [Self::Lines, Self::Wide];

    /// Returns the command-line name.
    pub fn name(self) -> &'static str {
        match self {
            Self::Lines => "lines",
            Self::Wide => "wide",
        }
    }

    /// Generates the records of a seed in arrival order, and the queries to run on them.
    pub(super) fn generate(self, seed: u64) -> (Vec<ReferenceRecordBatch>, Vec<GeneratedQuery>) {
        let (mut data_rng, mut query_rng) = (SimRng::new(seed, "logql data"), SimRng::new(seed, "logql queries"));
        match self {
            Self::Lines => (data::batches(&mut data_rng), (0..20).map(|_| query(&mut query_rng)).collect()),
            Self::Wide => {
                let records = wide::records(&mut data_rng);
                let queries = (0..50).map(|_| wide::query(&mut query_rng, &records)).collect();
                (records.batches, queries)
            }
        }
    }
}

/// A generated query and its time parameters.
#[derive(Clone, Debug)]
pub struct GeneratedQuery {
    pub query: LogQlExpr,
    pub ask: QueryTime,
}

/// Generates a random query for [`DataSet::Lines`].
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
