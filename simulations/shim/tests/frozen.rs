//! Tests the libc overrides for clocks and randomness, in child processes that do and do not call `freeze`.

#![allow(clippy::unwrap_used, reason = "tests may panic on failure")]

use std::collections::BTreeMap;
use std::process::Command;

/// Runs the `millpond-shim-probe` helper binary and returns its output as name-value pairs.
fn probe(arguments: &[&str]) -> BTreeMap<String, String> {
    let output = Command::new(env!("CARGO_BIN_EXE_millpond-shim-probe")).args(arguments).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    let text = String::from_utf8(output.stdout).unwrap();
    let facts = text.lines().map(|line| line.split_once(' ').unwrap());
    facts.map(|(name, value)| (name.to_owned(), value.to_owned())).collect()
}

#[test]
fn the_same_seed_gives_the_same_output() {
    let first = probe(&["frozen", "7"]);
    assert_eq!(first, probe(&["frozen", "7"]));
    assert_eq!(first["effect"], "true");
}

#[test]
fn a_different_seed_changes_hash_map_order() {
    let (seven, eight) = (probe(&["frozen", "7"]), probe(&["frozen", "8"]));
    assert_ne!(seven["order"], eight["order"]);
    assert_ne!(seven["elsewhere"], eight["elsewhere"], "threads spawned after the freeze must also depend on the seed");
}

#[test]
fn frozen_clocks_advance_only_when_set_but_cpu_time_keeps_running() {
    let facts = probe(&["frozen", "7"]);
    assert_eq!(facts["elapsed"], "0");
    assert_eq!(facts["wall"], "1767225600000000000");
    assert_eq!(facts["set"], "5 1767225600000000005");
    assert_eq!(facts["processor"], "true");
}

#[test]
fn calls_after_the_freeze_are_counted() {
    let facts = probe(&["frozen", "7"]);
    // Expect one `getrandom` call per thread for hash map keys, and five clock reads: one `Instant::now`, two `elapsed` and two wall clock
    // reads.
    assert_eq!(facts["calls"], "LibcCallCounts { random: 2, clock: 5 }");
}

#[test]
fn dlsym_resolves_getrandom_to_the_shim() {
    assert_eq!(probe(&["frozen", "7"])["named"], "true");
}

#[test]
fn an_unfrozen_process_uses_real_clocks_and_randomness() {
    let facts = probe(&["free"]);
    assert_eq!(facts["effect"], "false");
    assert_eq!(facts["calls"], "LibcCallCounts { random: 0, clock: 0 }");
    assert_ne!(facts["elapsed"], "0");
    assert!(facts["wall"].parse::<u128>().unwrap() > 1_600_000_000_000_000_000);
    assert_ne!(facts["order"], probe(&["free"])["order"], "64 keys in the same order twice");
}

#[test]
fn only_the_simulations_crate_links_the_shim() {
    let lock = std::fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/../../Cargo.lock")).unwrap();
    let dependents_of = |name: &str| -> Vec<String> {
        let packages = lock.split("[[package]]").filter(|package| package.contains(&format!("\n \"{name}\",")));
        let named = packages.map(|package| package.split('"').nth(1).unwrap().to_owned());
        named.collect()
    };
    assert_eq!(dependents_of("millpond-shim"), ["millpond-simulations"]);
    assert!(dependents_of("millpond-simulations").is_empty());
    assert!(dependents_of("millpond-core").contains(&"millpond".to_owned()), "unexpected Cargo.lock format");
}
