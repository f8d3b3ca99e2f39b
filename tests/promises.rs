//! Checks the public interface against `promises.txt`: routes, flags, configuration keys, metrics, error codes and exit codes.
//!
//! Everything in that file has been or will be released. Remove a line only for a reason that users would accept. A new item needs a new
//! line, which the failing test prints.

#![allow(clippy::unwrap_used, clippy::expect_used, unreachable_pub, reason = "a panic fails the test")]

mod harness;
mod import_table;
mod references;

use std::collections::BTreeSet;

use harness::{MILLPOND, TestCluster};
use hyper::Method;
use millpond_actors::boot::boot;
use millpond_actors::boot::node::NodeHandle;
use millpond_actors::http::route_table::{RequiredAccess, Routes};
use millpond_client::ErrorCode;
use millpond_core::cluster::BuildVersions;
use millpond_core::config::Config;

const PROMISED: &str = include_str!("promises.txt");
const SETTINGS: &str = include_str!("../docs/CONFIG.md");

fn promised(kind: &str) -> BTreeSet<String> {
    let lines = PROMISED.lines().filter(|line| line.split(' ').next() == Some(kind));
    lines.map(str::to_owned).collect()
}

/// Asserts that the actual items of one kind equal the promised ones.
fn compare(kind: &str, actual: &BTreeSet<String>) {
    let promised = promised(kind);
    assert!(!promised.is_empty(), "promises.txt has no lines of kind `{kind}`");
    let lines = |set: Vec<&String>| set.into_iter().map(|line| format!("\n  {line}")).collect::<String>();
    let gone = lines(promised.difference(actual).collect());
    assert!(gone.is_empty(), "promised, but removed or changed:{gone}");
    let new = lines(actual.difference(&promised).collect());
    assert!(new.is_empty(), "new, add to tests/promises.txt:{new}");
}

fn help(command: &[String]) -> String {
    let output = std::process::Command::new(MILLPOND).args(command).arg("--help").output().unwrap();
    assert!(output.status.success(), "{command:?}: {output:?}");
    String::from_utf8(output.stdout).unwrap()
}

/// Returns the indented lines under a heading of a help text.
fn below<'t>(help: &'t str, heading: &str) -> impl Iterator<Item = &'t str> {
    let lines = help.lines().skip_while(move |line| *line != heading).skip(1);
    lines.take_while(|line| line.is_empty() || line.starts_with(' ')).filter(|line| !line.is_empty())
}

/// Parses a help line into a flag or argument with its value name. Returns `None` for a continuation line.
fn flag(line: &str) -> Option<String> {
    let words = line.trim_start();
    // Descriptions are indented further.
    let indent = line.len() - words.len();
    let usage = words.split("  ").next()?;
    let long = usage.find("--").map(|at| &usage[at..]);
    let argument = (usage.starts_with('<') || usage.starts_with('[')).then_some(usage);
    long.or(argument).filter(|_| indent <= 6).map(|usage| usage.trim_end_matches("...").to_owned())
}

/// Collects the flags and exit codes of a command and its subcommands.
fn walk(command: &mut Vec<String>, flags: &mut BTreeSet<String>, exits: &mut BTreeSet<String>) {
    let text = help(command);
    let name = if command.is_empty() { "-".to_owned() } else { command.join(" ") };
    let taken = below(&text, "Options:").chain(below(&text, "Arguments:")).filter_map(flag);
    flags.extend(taken.filter(|flag| flag != "--help").map(|flag| format!("flag {name} {flag}")));
    // Every command that connects to nodes has these flags.
    flags.extend(below(&text, "Access:").filter_map(flag).map(|flag| format!("flag access {flag}")));
    flags.extend(below(&text, "Source access:").filter_map(flag).map(|flag| format!("flag import {flag}")));
    exits.extend(below(&text, "Exit codes:").map(|line| {
        let words: Vec<&str> = line.split_whitespace().collect();
        format!("exit {name} {}", words.join(" "))
    }));
    // The top level lists its commands under several headings.
    let commands = text.lines().skip_while(|line| !line.starts_with("Usage:"));
    let commands = commands.take_while(|line| !matches!(*line, "Arguments:" | "Options:"));
    for line in commands.filter(|line| line.starts_with("  ") && !line.starts_with("   ")) {
        let next = line.split_whitespace().next().unwrap();
        if next != "help" {
            command.push(next.to_owned());
            walk(command, flags, exits);
            command.pop();
        }
    }
}

#[test]
fn all_promised_flags_and_exit_codes_exist() {
    let (mut flags, mut exits) = (BTreeSet::new(), BTreeSet::new());
    walk(&mut Vec::new(), &mut flags, &mut exits);
    compare("flag", &flags);
    compare("exit", &exits);
}

#[test]
fn every_released_spelling_of_a_flag_is_an_alias_of_the_current_one() {
    for line in promised("alias") {
        let (old, current) = line.split_once(" = ").unwrap();
        // A missing or surplus value is a usage error that names the flag, so the command does not run.
        let wrong = if current.contains('<') { old.to_owned() } else { format!("{old}=x") };
        let output = std::process::Command::new(MILLPOND).args(wrong.split(' ').skip(1)).output().unwrap();
        let error = String::from_utf8(output.stderr).unwrap();
        assert!(error.contains(&format!("for '{current}'")), "{line}: {error}");
    }
}

#[test]
fn all_promised_error_codes_exist() {
    compare("error", &ErrorCode::ALL.iter().map(|code| format!("error {}", code.as_str())).collect());
}

/// A separate test checks `docs/CONFIG.md` against the code.
#[test]
fn all_promised_configuration_keys_exist_with_their_types() {
    let (mut keys, mut table) = (BTreeSet::new(), String::new());
    for line in SETTINGS.lines() {
        if let Some(heading) = line.strip_prefix("## ") {
            let file = if heading.contains("cluster") { "cluster" } else { "node" };
            table = format!("{file}.toml ");
        } else if let Some(heading) = line.strip_prefix("### `[") {
            let file = table.split(' ').next().unwrap();
            table = format!("{file} {}.", heading.trim_matches(['[', ']', '`']));
        } else if let Some(row) = line.strip_prefix("| `") {
            let cells: Vec<&str> = row.split('|').map(str::trim).collect();
            // Only the table rows with five cells describe configuration keys.
            if let [key, kind, _, _, _, ""] = cells[..] {
                keys.insert(format!("key {table}{} {kind}", key.trim_end_matches('`')));
            }
        }
    }
    compare("key", &keys);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn all_promised_routes_and_metrics_exist() {
    let world = TestCluster::start(1, "").await;
    let text = world.get(1, "/metrics").await.text();
    let metrics = text.lines().filter_map(|line| line.strip_prefix("# TYPE ")).map(|line| format!("metric {line}"));
    compare("metric", &metrics.collect());
    let ask = async |method: &str, path: &str| {
        let (method, url) = (Method::from_bytes(method.as_bytes()).unwrap(), format!("{}{path}", world.url(1)));
        let headers = [("content-type", "application/json")];
        world.client.request(method, &url, &headers, "{}".into()).await.unwrap()
    };
    let unknown = ask("GET", "/no/such/route").await;
    for route in promised("route") {
        let [_, method, path] = route.split(' ').collect::<Vec<_>>()[..] else { panic!("{route}") };
        let answer = ask(method, path).await;
        let known = answer.status != 405 && (answer.status, &answer.body) != (unknown.status, &unknown.body);
        assert!(known, "{route}: {} {}", answer.status, answer.text());
        assert!(
            answer.status.as_u16() < 400 || answer.headers.contains_key("x-millpond-error"),
            "{route}: no error code"
        );
    }
}

/// Boots a single node in this process, and returns what `inspect` reads from it.
async fn with_node<T>(inspect: impl FnOnce(&NodeHandle) -> T) -> T {
    let (dir, mut config) = (tempfile::tempdir().unwrap(), Config::single());
    config.node.data = dir.path().to_str().unwrap().to_owned();
    (config.node.http, config.node.peer) = ("127.0.0.1:0".parse().unwrap(), None);
    let node = boot(config, BuildVersions::default()).await.unwrap();
    let result = inspect(&node);
    node.stop("the test is done").await;
    result
}

async fn route_table() -> Routes {
    with_node(|node| node.http().routes().clone()).await
}

#[tokio::test]
async fn only_health_checks_sign_in_and_the_web_page_are_public() {
    let routes = route_table().await;
    let public = routes.entries().filter(|(_, _, access)| *access == RequiredAccess::Public);
    let expected = [
        "/",
        "/api/v1/login",
        "/livez",
        "/ready",
        "/services/collector/health",
        "/services/collector/health/1.0",
        "/web/page.css",
        "/web/page.js",
        "/web/page.svg",
    ];
    assert_eq!(public.map(|(_, path, _)| path).collect::<BTreeSet<_>>(), expected.into());
}
