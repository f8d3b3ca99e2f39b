//! `millpond pipeline`.

use std::process::{Output, Stdio};

use tokio::io::AsyncWriteExt as _;

use super::*;
use crate::harness::MILLPOND;

const FILE: &str = r#"[[stages]]
kind = "logql"
query = '| json path | path != "/health"'

[[stages]]
kind = "redact"
builtin = ["email"]
"#;
const LOG: &str =
    "{\"path\":\"/health\"}\n{\"path\":\"/pay\",\"by\":\"ann@example.com\"}\nplain \x1b[2J\u{9b}\u{202e}\n";

async fn run_with_input(arguments: &[&str], input: &str) -> Output {
    let mut command = tokio::process::Command::new(MILLPOND);
    command.arg("pipeline").args(arguments).stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.spawn().unwrap();
    child.stdin.take().unwrap().write_all(input.as_bytes()).await.unwrap();
    child.wait_with_output().await.unwrap()
}

#[tokio::test]
async fn a_log_is_shown_before_and_after_with_its_control_characters_escaped() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("shop.toml").display().to_string();
    std::fs::write(&path, FILE).unwrap();
    let test = async |more: &[&str]| {
        let output = run_with_input(&[&["test", &path, "--raw"], more].concat(), LOG).await;
        let text = String::from_utf8(output.stdout).unwrap();
        assert!(output.status.success() && !text.contains(['\x1b', '\u{9b}', '\u{202e}']), "{text}");
        text
    };
    let text = test(&[]).await;
    for expected in [
        "record 1: dropped\n",
        "record 2: changed, redacted\n",
        "+ field   path=/pay\n",
        "- line    {\"path\":\"/pay\",\"by\":\"ann@example.com\"}\n+ line    {\"path\":\"/pay\",\"by\":\"[REDACTED]\"}\n",
        "record 3: unchanged, stage 1 (logql) failed: the line is not a JSON object\n",
        "3 records: 1 changed, 1 dropped, 1 unchanged; 1 redacted; 1 kept after a stage failed\n",
    ] {
        assert!(text.contains(expected), "{expected}: {text}");
    }
    let report: Value = serde_json::from_str(&test(&["--json", "-l", "team=a"]).await).unwrap();
    let (records, summary) = (&report["records"], &report["summary"]);
    assert_eq!([&records[0]["after"], &records[1]["after"]["labels"]["team"]], [&Value::Null, &json!("a")]);
    assert_eq!([&records[2]["after"]["line"], &summary["dropped"]], [&json!(LOG.lines().last()), &json!(1)]);
    assert!(test(&["--limit", "1"]).await.ends_with("1 record: 0 changed, 1 dropped, 0 unchanged\n"));

    let unreadable = run_with_input(&["test", &path, "--format", "ndjson", "--json"], "not JSON\n").await;
    let report: Value = serde_json::from_slice(&unreadable.stdout).unwrap();
    assert_eq!((unreadable.status.code(), &report["summary"]["untested"]), (Some(1), &json!(1)));
    assert_eq!(run_with_input(&["test", "-"], "").await.status.code(), Some(2));
}

#[tokio::test]
async fn a_log_is_read_as_send_reads_it_unless_it_is_raw() {
    let dir = tempfile::tempdir().unwrap();
    let log = dir.path().join("shop.log").display().to_string();
    std::fs::write(&log, b"Gr\xf6\xdfe ge\xe4ndert\n").unwrap();
    let file = r#"stages = [{kind = "logql", query = '| json | __error__=""'}]"#;
    for (flag, expected) in [("--format=plain", "0 dropped"), ("--raw", "1 dropped")] {
        let output = run_with_input(&["test", "-", &log, flag], file).await;
        assert!(String::from_utf8_lossy(&output.stdout).contains(expected), "{output:?}");
        assert!(String::from_utf8_lossy(&output.stderr).contains("--encoding"), "{output:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_file_is_checked_tested_on_stored_records_applied_listed_and_deleted() {
    let mut world = TestCluster::prepare_single(1);
    world.start_all().await;
    let (node, invalid) = (world.url(1), FILE.replace("email", "phone"));
    let pipeline = async |words: &[&str]| world.run(&[&["pipeline"], words, &["--node", &node]].concat()).await;
    let expect = async |words: &[&str], text: &str| {
        let printed = pipeline(words).await;
        assert!(printed.contains(text), "{words:?}: {printed}");
    };
    let path = write_file(&world, &invalid);
    for words in [&["pipeline", "check", &path][..], &["pipeline", "apply", &path, "--node", &node]] {
        let error = world.run_failing(words).await;
        assert!(error.contains("pipeline.toml:5: stage 2: unknown variant `phone`"), "{error}");
    }
    let (status, text) = world.exchange(1, Method::PUT, PIPELINE_PATH, &invalid).await;
    assert!(status == 400 && text.starts_with("line 5: "), "{status}: {text}");
    assert!(world.run_failing(&["pipeline", "show", "--node", &node]).await.contains("has no pipeline"));
    expect(&["list"], "no pipelines").await;

    write_file(&world, FILE);
    assert!(world.run(&["pipeline", "check", &path]).await.contains("is valid (2 stages: logql, redact)"));
    world.store(1, r#"{service_name="shop"}"#, &LOG.lines().map(str::to_owned).collect::<Vec<_>>()).await;
    expect(&["test", &path, "--query", "service:shop", "--since", "5m"], "3 records: 1 changed, 1 dropped").await;
    expect(&["test", &path, "--query", r#"{service_name="shop"}"#, "--limit", "2"], "2 records: 1 changed, 0").await;

    expect(&["apply", &path], "stored the pipeline of tenant fake").await;
    expect(&["apply", &path], "unchanged").await;
    expect(&["list"], "2 stages: logql, redact").await;
    assert_eq!(pipeline(&["show"]).await, FILE);
    expect(&["delete"], "deleted the pipeline of tenant fake").await;
    expect(&["delete"], "there is no pipeline").await;
}
