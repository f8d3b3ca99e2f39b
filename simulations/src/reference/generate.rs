//! Generates data and queries from a seed. Queries usually match some of the records.
//!
//! Comparisons and rankings are only generated over values that do not depend on rounding, which is unspecified. Loki does not document
//! how rankings break ties, so they only appear where ties cannot affect the comparison.

mod case_variants;
mod constructs;
pub mod data;
mod metrics;
mod search;
mod search_queries;
mod stages;
mod wide;

use millpond_core::query::ast::LogQlExpr;

use super::{QueryTime, ReferenceRecord};
use crate::generator::SimRng;
use data::{END, ReferenceRecordBatch, SECOND, START};

pub use constructs::{constructs, used};
pub(super) use metrics::is_exact;

/// The kinds of records that are generated, each with its own queries.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum DataSet {
    /// Lines in four formats with few fields, and per seed 20 queries that cover all of LogQL and 15 searches
    Lines,
    /// Records with many fields of mixed types, and per seed 50 queries that filter, unwrap and group by them and 20 searches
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
        let mut search_rng = SimRng::new(seed, "logql searches");
        match self {
            Self::Lines => {
                let mut batches = data::batches(&mut data_rng);
                case_variants::add(&mut search_rng, &mut batches);
                let mut queries: Vec<_> = (0..20).map(|_| query(&mut query_rng)).collect();
                let records = all_records(&batches);
                queries.extend((0..15).map(|_| search_queries::query(&mut search_rng, &records, query)));
                (batches, queries)
            }
            Self::Wide => {
                let mut data = wide::records(&mut data_rng);
                case_variants::add(&mut search_rng, &mut data.batches);
                let ordinary = |rng: &mut SimRng| wide::query(rng, &data);
                let mut queries: Vec<_> = (0..50).map(|_| ordinary(&mut query_rng)).collect();
                let records = all_records(&data.batches);
                queries.extend((0..20).map(|_| search_queries::query(&mut search_rng, &records, ordinary)));
                (data.batches, queries)
            }
        }
    }
}

fn all_records(batches: &[ReferenceRecordBatch]) -> Vec<&ReferenceRecord> {
    batches.iter().flat_map(|batch| &batch.records).collect()
}

/// Generates a plain search for records like those of [`DataSet::Lines`].
pub(crate) fn any_search(rng: &mut SimRng) -> String {
    let [target, other] = [(); 2].map(|()| data::record(rng, None, 0.0, (0, 0)));
    search::search(rng, &target, &other)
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
