//! Runs a few seeds of the spool simulation as a regular test.

use millpond_simulations::spool;

#[test]
fn the_spool_stores_each_line_once_under_every_kind_of_fault() {
    let mut total = spool::SpoolRunSummary::default();
    for seed in 0..20 {
        total += spool::run(seed, spool::STEPS).unwrap_or_else(|error| panic!("seed {seed}: {error:#}"));
    }
    let seen =
        [total.power_losses, total.kills, total.torn_ends, total.spool_full, total.disk_full, total.deduplicated];
    assert!(seen.iter().all(|count| *count > 0), "some fault kinds never occurred: {total:?}");
    assert_eq!(spool::run(7, spool::STEPS).unwrap(), spool::run(7, spool::STEPS).unwrap());
}
