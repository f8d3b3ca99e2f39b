//! The CLI on a terminal: output width, escaping of log text, pagers, Ctrl-C, closed pipes and error messages.

use std::fs::File;
use std::io::Read as _;
use std::os::fd::OwnedFd;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::mpsc::{Receiver, channel};
use std::thread;

use millpond_client::http::{PushOutcome, PushStreamEncoder, encode};
use rustix::fs::{Mode, OFlags};
use rustix::process::{Pid, Signal, kill_process};
use rustix::pty::{OpenptFlags, grantpt, openpt, ptsname, unlockpt};
use rustix::termios::{Winsize, tcsetwinsize};
use unicode_width::UnicodeWidthStr as _;

use crate::harness::{MILLPOND, TestCluster, WAIT_TIMEOUT, now};

/// A URL at which no node listens.
const UNREACHABLE_URL: &str = "http://127.0.0.1:1";

/// A command whose stdout and stderr are a pseudo-terminal.
struct TerminalSession {
    child: Child,
    read: Receiver<Vec<u8>>,
    seen: Vec<u8>,
}

impl TerminalSession {
    fn start(size: (u16, u16), variables: &[(&str, &str)], arguments: &[&str]) -> Self {
        let terminal = openpt(OpenptFlags::RDWR | OpenptFlags::NOCTTY).unwrap();
        grantpt(&terminal).unwrap();
        unlockpt(&terminal).unwrap();
        let (ws_col, ws_row) = size;
        tcsetwinsize(&terminal, Winsize { ws_row, ws_col, ws_xpixel: 0, ws_ypixel: 0 }).unwrap();
        let name = ptsname(&terminal, Vec::new()).unwrap();
        let side: OwnedFd = rustix::fs::open(&*name, OFlags::RDWR | OFlags::NOCTTY, Mode::empty()).unwrap();
        let child = Command::new(MILLPOND)
            .args(arguments)
            .env_remove("NO_COLOR")
            .env_remove("PAGER")
            .env("LC_ALL", "C.UTF-8")
            .envs(variables.iter().copied())
            .stdin(Stdio::null())
            .stdout(side.try_clone().unwrap())
            .stderr(side)
            .spawn()
            .unwrap();
        let (send, read) = channel();
        thread::spawn(move || {
            let (mut terminal, mut some) = (File::from(terminal), [0; 4096]);
            // The read fails once every process has closed the other side.
            while let Ok(count) = terminal.read(&mut some) {
                if count == 0 || send.send(some[..count].to_vec()).is_err() {
                    break;
                }
            }
        });
        Self { child, read, seen: Vec::new() }
    }

    /// Reads until the output contains `text`.
    fn wait_for(&mut self, text: &str) {
        while !self.output().contains(text) {
            let some =
                self.read.recv_timeout(WAIT_TIMEOUT).unwrap_or_else(|_| panic!("no {text:?} in {:?}", self.output()));
            self.seen.extend(some);
        }
    }

    fn output(&self) -> String {
        String::from_utf8_lossy(&self.seen).replace("\r\n", "\n")
    }

    fn interrupt(&self) {
        kill_process(Pid::from_child(&self.child), Signal::INT).unwrap();
    }

    /// Waits for the command to exit, and returns its status and all of its output.
    fn end(mut self) -> (ExitStatus, String) {
        while let Ok(some) = self.read.recv_timeout(WAIT_TIMEOUT) {
            self.seen.extend(some);
        }
        (self.child.wait().unwrap(), self.output())
    }
}

impl Drop for TerminalSession {
    fn drop(&mut self) {
        // The process has already exited unless the test failed.
        let _ = self.child.kill();
    }
}

/// Runs a command on a terminal without a pager, and returns its output.
fn terminal_output(width: u16, variables: &[(&str, &str)], arguments: &[&str]) -> String {
    let variables = [variables, &[("PAGER", "cat")]].concat();
    let (status, text) = TerminalSession::start((width, 500), &variables, arguments).end();
    assert!(status.success(), "{arguments:?}: {status}: {text}");
    text
}

/// Removes ANSI color codes.
fn strip_colors(text: &str) -> String {
    let mut parts = text.split('\x1b');
    let first = parts.next().unwrap().to_owned();
    parts.fold(first, |strip_colors, part| strip_colors + part.split_once('m').map_or(part, |(_, rest)| rest))
}

/// Runs a command that is expected to fail, and returns its exit code and stderr.
fn error_output(arguments: &[&str]) -> (i32, String) {
    let output = Command::new(MILLPOND).args(arguments).env("MILLPOND_URL", UNREACHABLE_URL).output().unwrap();
    (output.status.code().unwrap(), String::from_utf8(output.stderr).unwrap())
}

const UNUSUAL_LINES: [&str; 6] =
    ["日本語のログ行", "e\u{301}", "\u{1b}[31mred\u{1b}[2J", "\u{202e}live\u{202c}", "a\tb", "two\nlines"];

/// Starts a node with labels of various widths and lines that contain terminal control characters.
async fn with_odd_records() -> TestCluster {
    let world = TestCluster::start(1, "").await;
    for (host, level) in [("web-1", "info"), ("web-1", "error"), ("日本", "info"), ("a-host-with-a-long-name", "warn")]
    {
        let mut stream = PushStreamEncoder::new(format!(
            r#"{{service_name="odd",host="{host}",level="{level}",region="eu-central-1"}}"#
        ));
        for (at, line) in (0..).zip(UNUSUAL_LINES.iter().cycle().take(60)) {
            stream.push(now() - at * 20_000_000_000, line, []);
        }
        let outcome = world.client.push(&world.url(1), encode([&stream])).await;
        assert!(matches!(outcome, PushOutcome::Stored { .. }), "{outcome:?}");
    }
    world
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn tables_and_charts_fit_the_terminal_width() {
    let world = with_odd_records().await;
    let url = world.url(1);
    let count = r#"sum by (host, level, service_name) (count_over_time({service_name="odd"}[2m]))"#;
    let all = r#"sum(count_over_time({service_name="odd"}[2m]))"#;
    for width in [80, 40] {
        for arguments in [
            &["query", all][..],
            &["query", count, "--output", "table"],
            &["query", all, "--output", "table"],
            &["tree"],
            &["node", "list"],
            &["shard", "list"],
            &["labels"],
            &["rebalance", "--dry-run"],
        ] {
            let text = strip_colors(&terminal_output(width, &[], &[arguments, &["--node", &url]].concat()));
            let wide =
                text.lines().find(|line| line.width() > usize::from(width) && !line.starts_with("  ") && line != &all);
            assert_eq!(wide, None, "{arguments:?} at {width}: {text}");
        }
        let chart = strip_colors(&terminal_output(width, &[], &["query", count, "--node", &url]));
        let names = chart.lines().filter(|line| line.starts_with('{')).count();
        assert!(names == 4 && !chart.contains('…'), "series names must not be truncated: {chart}");
        let lines = chart.lines().filter(|line| !line.starts_with('{') && !line.starts_with("all of"));
        assert!(lines.clone().count() >= 5 && lines.clone().all(|line| line.width() <= usize::from(width)), "{chart}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_empty_result_names_its_range_and_its_cause() {
    let world = with_odd_records().await;
    for (search, cause) in [
        ("host:web-1 refused", "no record matches `refused`"),
        ("regoin:eu*", "no record has the name `regoin`; the nearest is `region`"),
        ("host:web-1 level:warn", "no record matches all terms together"),
    ] {
        let text = terminal_output(200, &[], &["search", search, "--node", &world.url(1)]);
        assert!(text.starts_with("nothing found from 20") && text.trim_end().ends_with(cause), "{text}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn log_text_is_escaped_and_columns_align_with_wide_characters() {
    let world = with_odd_records().await;
    let url = world.url(1);
    let records = |variables: &[(&str, &str)], output| {
        terminal_output(200, variables, &["query", r#"{service_name="odd"}"#, "--output", output, "--node", &url])
    };
    for output in ["lines", "table"] {
        let coloured = records(&[], output);
        assert!(coloured.contains("\x1b["), "terminal output must have colors: {coloured:?}");
        for text in [strip_colors(&coloured), records(&[("NO_COLOR", "1")], output)] {
            assert!(text.contains("\\u{1b}[31mred\\u{1b}[2J") && text.contains("\\u{202e}live"), "{text}");
            assert!(!text.contains(['\x1b', '\u{202e}']), "{text:?}");
        }
    }
    let table = strip_colors(&records(&[], "table"));
    let begin = |line: &str, what: &str| line.find(what).map(|at| line[..at].width());
    let column = begin(table.lines().next().unwrap(), "line").unwrap();
    let found: Vec<usize> = table.lines().filter_map(|line| begin(line, "日本語のログ行")).collect();
    assert!(found.len() > 4 && found.iter().all(|at| *at == column), "{found:?}: {table}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn search_highlights_its_matches_and_escapes_every_format() {
    let world = with_odd_records().await;
    let url = world.url(1);
    let search = |output| terminal_output(200, &[], &["search", "RED", "--output", output, "--node", &url]);
    assert!(search("lines").contains("\x1b[1;7mred\x1b[0m"));
    for output in ["lines", "csv", "text"] {
        let text = search(output);
        assert!(strip_colors(&text).contains("\\u{1b}[31mred\\u{1b}[2J") && !text.contains("\x1b[2J"), "{text:?}");
    }
    let mut tail = TerminalSession::start((80, 24), &[], &["tail", "RED", "--since", "1h", "--node", &url]);
    tail.wait_for("\x1b[1;7mred\x1b[0m");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn long_output_uses_the_pager_and_ctrl_c_is_left_to_the_pager() {
    let world = with_odd_records().await;
    let url = world.url(1);
    let query = ["query", r#"{service_name="odd"}"#, "--raw", "--limit", "30", "--node", &url];
    let (status, paged) = TerminalSession::start((80, 24), &[("PAGER", "echo paged; cat > /dev/null")], &query).end();
    let note = "note: showing the newest 30 records, but more match; raise --limit, or use --limit all\n";
    assert!(status.success() && paged == format!("paged\n{note}"), "the note must follow the pager: {paged}");
    let (_, whole) = TerminalSession::start((80, 200), &[("PAGER", "echo paged")], &query).end();
    assert_eq!(whole.lines().count(), 30 + 1, "output that fits must not be paged: {whole}");
    let without = [&query[..], &["--no-pager"]].concat();
    assert_eq!(TerminalSession::start((80, 24), &[("PAGER", "echo paged")], &without).end().1, whole);
    let (_, unpaged) = TerminalSession::start((80, 24), &[("PAGER", "/nowhere/pager")], &query).end();
    assert!(unpaged.ends_with(&whole), "{unpaged}");

    let gate = world.dir.path().join("gate");
    rustix::fs::mknodat(rustix::fs::CWD, &gate, rustix::fs::FileType::Fifo, Mode::RUSR | Mode::WUSR, 0).unwrap();
    let pager = format!("cat > /dev/null; echo reading; cat < {}; echo read", gate.display());
    let mut session = TerminalSession::start((80, 24), &[("PAGER", &pager)], &query);
    session.wait_for("reading");
    session.interrupt();
    drop(File::options().write(true).open(&gate).unwrap());
    let (status, text) = session.end();
    assert!(status.success() && text == format!("reading\nread\n{note}"), "{status}: {text}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ctrl_c_ends_a_tail_successfully_and_aborts_a_stalled_send() {
    let world = with_odd_records().await;
    let url = world.url(1);
    let tail = ["tail", r#"{service_name="odd"}"#, "--since", "1h", "--node", &url];
    let mut tail = TerminalSession::start((80, 24), &[], &tail);
    tail.wait_for("two\\nlines");
    tail.interrupt();
    let (status, text) = tail.end();
    assert_eq!(status.code(), Some(0), "{text}");

    let file = world.dir.path().join("app.log");
    std::fs::write(&file, "a line\n").unwrap();
    let mut send = TerminalSession::start((80, 24), &[], &["send", file.to_str().unwrap(), "--node", UNREACHABLE_URL]);
    send.wait_for("not stored after 3 s");
    send.interrupt();
    let (status, text) = send.end();
    assert_eq!(status.code(), Some(1), "{text}");
    assert!(text.contains("may or may not have been stored"), "{text}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_closed_stdout_is_not_an_error() {
    let world = with_odd_records().await;
    let url = world.url(1);
    for arguments in [
        &["query", r#"{service_name="odd"}"#, "--node", &url][..],
        &["search", "--output", "csv", "--node", &url],
        &["shard", "list", "--node", &url],
        &["node", "list", "--node", &url],
        &["status", "--node", &url],
        &["tree", "--node", &url],
        &["config", "check"],
        &["completions", "bash"],
    ] {
        let mut command = Command::new(MILLPOND);
        let mut child = command.args(arguments).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
        drop(child.stdout.take());
        let output = child.wait_with_output().unwrap();
        let error_output = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success() && error_output.is_empty(), "{arguments:?}: {}: {error_output}", output.status);
    }
}

#[test]
fn errors_suggest_the_next_step() {
    let selector = r#"{a="b"}"#;
    let unanswered = format!(
        "error: no node responded (set the node URLs with --node or MILLPOND_URL): {UNREACHABLE_URL}: Connection refused (os error 111)\n"
    );
    for arguments in [
        &["status"][..],
        &["query", selector],
        &["search", "timeout"],
        &["labels"],
        &["series", selector],
        &["tail", selector],
        &["crash", "shard-0/replica"],
        &["backup", "run", "file:///nowhere"],
        &["shard", "list"],
        &["node", "list"],
    ] {
        assert_eq!(error_output(arguments), (1, unanswered.clone()), "{arguments:?}");
    }
    assert_eq!(error_output(&["query", selector, "--fail-empty"]), (2, unanswered));
    for wrong in ["not a url", "ftp://127.0.0.1:3100", "http://127.0.0.1:3100/?a=b"] {
        let (code, text) = error_output(&["status", "--node", wrong]);
        assert!(code == 2 && text.contains("use for example http://127.0.0.1:3100"), "{code}: {text}");
    }
    let (code, text) = error_output(&["query", selector, "--from", "1h", "--to", "2h"]);
    assert!(code == 2 && text.contains("before it starts"), "{code}: {text}");
    assert_eq!(error_output(&["query", selector, "--limit", "0"]).0, 2);
    let (code, text) = error_output(&["fmt", "{a=\"日本\"} |= "]);
    let mark = format!("  {{a=\"日本\"}} |= \n{:16}^\n", "");
    assert!(
        code == 1 && text.starts_with("error: parse error at line 1, col ") && text.ends_with(&mark),
        "{code}: {text}"
    );
    let (code, text) = error_output(&["config", "check", "/nowhere.toml"]);
    assert!(code == 1 && text.matches("No such file").count() == 1, "{code}: {text}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_query_syntax_error_is_marked_at_its_position() {
    let world = TestCluster::start(1, "").await;
    let url = world.url(1);
    let wrong = r#"{a="b"} |= "#;
    let mark = format!("\n  {wrong}\n{:13}^\n", "");
    for command in ["query", "tail"] {
        let (code, text) = error_output(&[command, wrong, "--node", &url]);
        assert!(code == 1 && text.starts_with("error: parse error at line 1, col ") && text.ends_with(&mark), "{text}");
    }
    let (code, text) = error_output(&["series", "{a=", "--node", &url]);
    assert!(code == 1 && text.ends_with("\n  {a=\n     ^\n"), "{text}");
}
