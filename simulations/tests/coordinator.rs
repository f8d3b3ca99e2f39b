//! Runs a few seeds of the simulation of consumer groups as a regular test.

use std::collections::BTreeSet;

use millpond_simulations::coordinator;

#[test]
fn consumer_groups_keep_their_offsets_under_every_kind_of_fault() {
    let run = |seed| coordinator::run(seed).unwrap_or_else(|error| panic!("seed {seed}: {error:#}"));
    let seen: BTreeSet<_> = (0..20).flat_map(|seed| run(seed).into_keys()).collect();
    assert_eq!(seen.len(), 15, "some situations never occurred: {seen:?}");
    assert_eq!(run(7), run(7));
}
