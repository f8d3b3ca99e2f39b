//! Runs the query and history benchmarks on small data sets. They check every query result, so these tests fail on a wrong one, but not on a slow one.

use std::fs;
use std::process::Output;

use serde_json::Value;

use crate::harness::MILLPOND;

async fn bench_query(set: &str, arguments: &[&str]) -> Output {
    let mut command = tokio::process::Command::new(MILLPOND);
    command.args(["bench", "query", "--json", "--rows", "10000", "--set", set]).args(arguments);
    command.kill_on_drop(true).output().await.unwrap()
}

/// Asserts that the benchmark succeeded, and returns the number of warm latencies that it compared with a baseline.
fn compared_queries(output: &Output) -> usize {
    let (stdout, stderr) = (String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
    assert!(output.status.success(), "{stdout}\n{stderr}");
    let report: Value = serde_json::from_str(&stdout).unwrap();
    let figures = report["figures"].as_array().unwrap().iter();
    figures.filter(|figure| figure["name"].as_str().unwrap().starts_with("latency") && figure["ratio"].is_f64()).count()
}

#[tokio::test]
async fn queries_on_wide_records_are_correct_in_all_three_forms() {
    let outputs = tokio::join!(bench_query("wide", &[]), bench_query("json", &[]), bench_query("logfmt", &[]));
    assert_eq!(<[Output; 3]>::from(outputs).each_ref().map(compared_queries), [14; 3]);
}

#[tokio::test]
async fn a_kept_directory_has_the_data_the_configuration_and_the_queries() {
    let dir = tempfile::tempdir().unwrap();
    let arguments = ["--keep", dir.path().to_str().unwrap(), "--binary", MILLPOND];
    assert_eq!(compared_queries(&bench_query("systems", &arguments).await), 5);
    assert!(dir.path().join("node-1.toml").is_file() && dir.path().join("data-1").is_dir());
    let queries = fs::read_to_string(dir.path().join("queries.tsv")).unwrap();
    assert!(queries.starts_with("substring\t24h\thttp://127.0.0.1:") && queries.lines().count() == 2, "{queries}");

    let again = bench_query("systems", &arguments).await;
    assert!(!again.status.success() && String::from_utf8_lossy(&again.stderr).contains("is not empty"));
}

#[tokio::test]
async fn every_measurement_on_a_short_history_succeeds_with_correct_answers() {
    let mut command = tokio::process::Command::new(MILLPOND);
    let output = command.args(["bench", "year", "--days", "10", "--json"]).kill_on_drop(true).output().await.unwrap();
    let (stdout, stderr) = (String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
    assert!(output.status.success() && !stdout.contains("FAILED"), "{stdout}\n{stderr}");
    assert_eq!(stdout.matches(", growth").count(), 7, "{stdout}");
}
