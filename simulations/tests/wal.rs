//! Runs a few seeds of the WAL simulation as a regular test.

use millpond_simulations::wal;

#[test]
fn the_wal_keeps_flushed_data_through_crashes_and_bit_flips() {
    let mut total = wal::WalRunSummary::default();
    for seed in 0..50 {
        total += wal::run(seed, wal::STEPS).unwrap_or_else(|error| panic!("seed {seed}: {error:#}"));
    }
    let seen = [total.crashes, total.crashes_in_recovery, total.cuts, total.syncs_failed, total.refused, total.full];
    assert!(seen.iter().all(|count| *count > 0) && total.recycled > 0, "some fault kinds never occurred: {total:?}");
}

#[test]
fn the_wal_simulation_is_deterministic() {
    assert_eq!(wal::run(7, wal::STEPS).unwrap(), wal::run(7, wal::STEPS).unwrap());
}
