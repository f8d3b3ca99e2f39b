//! Generates records in four line formats, with valid and invalid numbers, durations, byte sizes and IP addresses.
//!
//! In half of the seeds, most lines differ only in a few values and share a block, as in real logs. Sealed blocks store such lines as
//! templates and the others verbatim. Some lines contain an id, and half of those ids come from a small fixed set.

use super::super::{LabelMap, ReferenceRecord};
use super::pick_str;
use crate::generator::SimRng;

/// One second in nanoseconds.
pub(super) const SECOND: i64 = 1_000_000_000;
/// The start of the records' time range.
pub(super) const START: i64 = 1_700_000_000 * SECOND;
/// The end of the records' time range.
pub(super) const END: i64 = START + 600 * SECOND;

/// Line formats, each repeated according to its weight.
const KINDS: [&str; 6] = ["json", "json", "logfmt", "logfmt", "plain", "packed"];

/// Records that are appended to a shard together.
#[derive(Clone, Debug)]
pub struct ReferenceRecordBatch {
    pub shard: u32,
    pub records: Vec<ReferenceRecord>,
    /// Whether the shard's in-memory records are written to a segment after this batch.
    pub seal: bool,
}

/// Generates batches in arrival order. Timestamps mostly increase, but some records arrive late.
pub(crate) fn batches(rng: &mut SimRng) -> Vec<ReferenceRecordBatch> {
    // The query engine searches a block of many similar lines as a whole instead of line by line. Generate such lines in half of the seeds
    // to test that.
    let similar = rng.one_in(2);
    let (shards, seals) = if similar { (1, 30) } else { (rng.between(1, 3), 5) };
    let count = if similar { rng.between(150, 350) } else { rng.between(30, 90) };
    let most = similar.then(|| *rng.pick(&KINDS));
    let mut offsets = [0_u64; 3];
    let mut batches: Vec<ReferenceRecordBatch> = Vec::new();
    for at in 0..count {
        if at == 0 || rng.one_in(4) {
            let shard = rng.below(shards) as u32;
            batches.push(ReferenceRecordBatch { shard, records: Vec::new(), seal: rng.one_in(seals) });
        }
        let batch = batches.last_mut().expect("the first record starts a batch");
        let offset = &mut offsets[batch.shard as usize];
        let record = record(rng, most, at as f64 / count as f64, (batch.shard, *offset));
        *offset += 1;
        batch.records.push(record);
    }
    batches
}

/// Generates the timestamp of a record that arrives after the fraction `progress` of all records.
pub(super) fn timestamp(rng: &mut SimRng, progress: f64) -> i64 {
    let due = if rng.one_in(6) { 0.0 } else { progress };
    let steps = (due * 120.0) as i64 + rng.below(12).cast_signed();
    let jitter = if rng.one_in(8) { rng.below(3).cast_signed() - 1 } else { 0 };
    (START + steps * 5 * SECOND + jitter).min(END)
}

/// Generates a record. If `most` is set, most lines have that format and similar values.
pub(super) fn record(rng: &mut SimRng, most: Option<&str>, progress: f64, position: (u32, u64)) -> ReferenceRecord {
    let timestamp = timestamp(rng, progress);
    let (similar, other) = (most.is_some(), *rng.pick(&KINDS));
    let kind = most.filter(|_| !rng.one_in(3)).unwrap_or(other);
    let mut labels = LabelMap::from([("format".to_owned(), kind.to_owned())]);
    let label = |labels: &mut LabelMap, name: &str, value: &str| labels.insert(name.to_owned(), value.to_owned());
    label(&mut labels, "app", pick_str(rng, &["api", "web"]));
    if rng.one_in(2) {
        label(&mut labels, "level", pick_str(rng, &["info", "error"]));
    }
    let mut metadata = Vec::new();
    if rng.one_in(4) {
        metadata.push(("trace".to_owned(), (*rng.pick(&["t1", "t2"])).to_owned()));
    }
    if rng.one_in(6) {
        // A metadata field with the same name as a stream label.
        metadata.push(("app".to_owned(), "inner".to_owned()));
    }
    let line = match kind {
        "json" => json(rng, similar),
        "logfmt" => logfmt(rng, similar),
        "plain" => plain(rng, similar),
        _ => packed(rng, similar),
    };
    ReferenceRecord { timestamp, position, labels, metadata, line }
}

/// The field values of a line, independent of its format.
struct GeneratedLineFields {
    method: &'static str,
    path: &'static str,
    status: &'static str,
    took: &'static str,
    size: &'static str,
    number: &'static str,
    ip: &'static str,
    user: &'static str,
    message: String,
}

/// Generates an id: at least ten characters, including a digit.
fn id(rng: &mut SimRng) -> String {
    if rng.one_in(2) {
        return pick_str(rng, &["7f3a09c2d41be865", "7f3a09c2d41b00aa", "c2d41be865ff7f3a"]).to_owned();
    }
    format!("{}{:013x}", pick_str(rng, &["5c9", "0d2"]), rng.next_u64() >> 12)
}

fn line_values(rng: &mut SimRng, similar: bool) -> GeneratedLineFields {
    if similar {
        return GeneratedLineFields {
            method: pick_str(rng, &["GET", "GET", "POST"]),
            path: pick_str(rng, &["/api/v1/users/7", "/api/v2/users/71"]),
            status: pick_str(rng, &["200", "200", "404", "500"]),
            took: pick_str(rng, &["250ms", "125ms", "500ms"]),
            size: pick_str(rng, &["512B", "700", "20KB", "1kb"]),
            number: pick_str(rng, &["1", "2", "3", "12", "21", "112"]),
            ip: pick_str(rng, &["10.0.0.1", "10.0.7.255", "192.168.4.7"]),
            user: pick_str(rng, &["alice", "alice", "bob"]),
            message: match rng.below(4) {
                0 => "timeout while reading from 10.1.2.3".to_owned(),
                1 => "timeout while reading from 10.11.2.31".to_owned(),
                _ => format!("request {} failed", id(rng)),
            },
        };
    }
    let odd = |rng: &mut SimRng, usual: &[&'static str], odd: &'static str| {
        if rng.one_in(12) { odd } else { *rng.pick(usual) }
    };
    GeneratedLineFields {
        method: pick_str(rng, &["GET", "POST", "PUT"]),
        path: pick_str(rng, &["/api/v1/items", "/api/v1/users/7", "/", "/health"]),
        status: pick_str(rng, &["200", "200", "404", "500"]),
        took: odd(rng, &["250ms", "1.5s", "2s", "1m", "1h2m3s", "125ms", "1m0.5s"], "soon"),
        size: odd(rng, &["512B", "20KB", "1.5KiB", "2MB", "700", "2 MiB", "1kb"], "big"),
        number: odd(rng, &["1", "2", "3", "0.5", "4.25", "-2", "12", "1e2"], "x"),
        ip: odd(rng, &["10.0.0.1", "10.0.7.255", "192.168.4.7", "2001:db8::5", "::1"], "nowhere"),
        user: pick_str(rng, &["alice", "bob", "", "carol"]),
        message: pick_str(
            rng,
            &[
                "timeout while reading from 10.1.2.3",
                "user alice logged in",
                "caf\u{e9} is open at 42 \u{663}",
                "request failed: no route to 192.168.4.20",
                "all good",
                "level=warn n=7 retry",
                "request 7f3a09c2d41be865 failed",
            ],
        )
        .to_owned(),
    }
}

fn json(rng: &mut SimRng, similar: bool) -> String {
    let GeneratedLineFields { method, path, status, took, size, number, ip, user, message } = line_values(rng, similar);
    let number = if number == "x" || rng.one_in(2) { format!("\"{number}\"") } else { number.to_owned() };
    let mut line =
        format!(r#"{{"method":"{method}","status":{status},"took":"{took}","size":"{size}","n":{number},"ip":"{ip}","#);
    line.push_str(&format!(
        r#""request":{{"path":"{path}","id":7,"head.er":{{"a-b":"deep"}}}},"tags":["a",{{"k":"v"}},3],"ok":true,"#
    ));
    let few = if similar { 9 } else { 3 };
    if rng.one_in(few) {
        line.push_str(r#""level":"warn","trace":"parsed","app":"line","#);
    }
    if rng.one_in(2 * few) {
        line.push_str(r#""method":"twice","9lives":"cat","none":null,"#);
    }
    // Keep invalid JSON escapes rare, so that some segment blocks contain none, which tests the query engine's handling of blocks flagged
    // that way.
    let quote = match rng.below(300) {
        0 => r"an \x41",
        1 => r"caf\u00e9 /",
        even if even % 2 == 0 => r#"a \"b\"\n"#,
        _ => r"c:\\d e",
    };
    line.push_str(&format!(r#""user":"{user}","msg":"{message}","quote":"{quote}"}}"#));
    match rng.below(5 * few) {
        0 => "this is no json".to_owned(),
        1 => line.replacen("{\"", "{ \"", 1),
        _ => line,
    }
}

fn logfmt(rng: &mut SimRng, similar: bool) -> String {
    let GeneratedLineFields { method, path, status, took, size, number, ip, user, message } = line_values(rng, similar);
    let size = if size.contains(' ') { format!("\"{size}\"") } else { size.to_owned() };
    let mut line = format!("method={method} path={path} status={status} took={took} size={size} n={number} ip={ip}");
    if rng.one_in(if similar { 9 } else { 3 }) {
        line.push_str(" level=warn trace=parsed app=line");
    }
    line.push_str(match rng.below(if similar { 50 } else { 10 }) {
        0 => " =nokey",
        1 => " foo=bar=buzz",
        2 => " fo\"o=bar",
        3 => " flag",
        4 => " empty= flag",
        5 => " method=twice 9lives=cat a-b.c=dash",
        _ => "",
    });
    line.push_str(&format!(" user={user} msg=\"{message}\""));
    if rng.one_in(8) {
        line.push_str(r#" quote="a \"b\"\n""#);
    }
    line
}

fn plain(rng: &mut SimRng, similar: bool) -> String {
    let GeneratedLineFields { method, path, status, took, number, ip, user, message, .. } = line_values(rng, similar);
    let user = if user.is_empty() { "-" } else { user };
    let (red, end) = if rng.one_in(2) { ("\u{1b}[31m", "\u{1b}[0m") } else { ("", "") };
    let tail = *rng.pick(&["", "", "\nsecond line", " a\u{b}b"]);
    format!("{ip} - {user} \"{method} {path} HTTP/1.1\" {red}{status}{end} {took} n={number} {message}{tail}")
}

fn packed(rng: &mut SimRng, similar: bool) -> String {
    let entry = logfmt(rng, similar).replace('\\', "\\\\").replace('"', "\\\"");
    let trace = if rng.one_in(3) { r#","trace":"packed""# } else { "" };
    format!(r#"{{"pod":"p-{}","container":"main"{trace},"_entry":"{entry}"}}"#, rng.below(3))
}
