//! Compares the query engine with the reference evaluator on a few hundred queries.

use millpond_simulations::reference::check::{self, EvaluatorComparisonReport};

#[test]
fn the_engine_matches_the_reference_evaluator() {
    let mut total = EvaluatorComparisonReport::default();
    // Seed 1052 matches `.` against a label with a line break.
    for seed in (0..15).chain([1052]) {
        total += check::run(seed).unwrap_or_else(|error| panic!("seed {seed}: {error:#}"));
    }
    let shown: Vec<String> = total.differences.iter().take(3).map(|one| format!("{one:#?}")).collect();
    assert!(shown.is_empty(), "{} of {}: {}", total.differences.len(), total.queries, shown.join("\n"));
    // About half of all results are non-empty. The threshold is lower because the sample is small.
    assert!(total.non_empty * 5 > total.queries * 2, "too few results are non-empty: {total:?}");
}

#[test]
fn a_seed_generates_the_same_queries_again() {
    assert_eq!(check::run(7).unwrap().constructs, check::run(7).unwrap().constructs);
}
