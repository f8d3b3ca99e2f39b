//! The query benchmark's data set: a day of lines from twenty services, generated from templates taken from an input.
//!
//! A template is an input line with its runs of decimal and hexadecimal digits marked. To generate a line, some runs are replaced by random
//! digits of the same length. That share is calibrated so that the lines, in timestamp order, compress under `zstd -3` like production
//! logs: the ratio must be within [`RATIO`]. This module is independent of storage and queries.

use std::io::{self, Write};

use anyhow::{Result, bail, ensure};
use millpond_agent::input::{InputLogLine, LineGenerator};

/// The `zstd -3` compression ratios that are typical of production logs. The generated data set must be in this range.
const RATIO: (f64, f64) = (6.5, 7.2);
/// The number of services in the data set. `HOSTS` is the number of hosts per service, for the first eight services and for the rest.
const SERVICES: usize = 20;
const HOSTS: (usize, usize) = (11, 12);
/// The time span of the data set, in nanoseconds.
pub(super) const SPAN: i64 = 24 * 3_600_000_000_000;
/// The number of generated lines to compress when estimating the data set's compression ratio.
const SAMPLE_LINES: usize = 250_000;
/// The number of binary search steps for finding how many numbers to randomize to reach the target compression ratio.
const STEPS: usize = 9;
/// The minimum length at which a string of hexadecimal digits counts as an ID.
const HEX_LEN_MIN: usize = 8;
/// The denominator of the probability that a number in a template line is replaced by random digits.
const SHARE_DENOMINATOR: u64 = 1 << 16;

/// An input line, and the positions of the numbers and IDs in it that can be replaced by random digits.
struct SampleLineTemplate {
    text: String,
    runs: Vec<(usize, usize, bool)>,
    level: String,
    status: Option<u16>,
}

struct SimulatedService {
    name: String,
    hosts: usize,
    templates: Vec<SampleLineTemplate>,
}

/// One record of the data set.
#[derive(Clone, Debug, Default)]
pub(super) struct DataSetRow {
    pub(super) timestamp: i64,
    /// The index of this record's service in [`QueryBenchDataSet::services`].
    pub(super) service: usize,
    pub(super) host: String,
    pub(super) level: String,
    pub(super) status: Option<u16>,
    pub(super) text: String,
}

/// A deterministic data set generator. The same seed, input and row count give the same lines.
pub(super) struct QueryBenchDataSet {
    services: Vec<SimulatedService>,
    /// The probability that a number in a template line is replaced by random digits, out of [`SHARE_DENOMINATOR`].
    randomized_share: u64,
    rows: usize,
    start: i64,
}

impl QueryBenchDataSet {
    /// Builds line templates from the input, and tunes how many of their numbers are randomized so that the result compresses like
    /// production logs. `end` is the latest timestamp.
    ///
    /// Fails if the input has no access log lines or no setting gives a realistic compression ratio.
    pub(super) fn new(lines: &[InputLogLine], rows: usize, end: i64) -> Result<Self> {
        let services = services(lines)?;
        let mut set = Self { services, randomized_share: 0, rows, start: end - SPAN };
        let (mut low, mut high, mut ratio) = (0, SHARE_DENOMINATOR, 0.0);
        for _ in 0..STEPS {
            set.randomized_share = u64::midpoint(low, high);
            ratio = set.sample()?;
            if ratio > f64::midpoint(RATIO.0, RATIO.1) {
                low = set.randomized_share
            } else {
                high = set.randomized_share
            }
        }
        check_ratio(ratio)?;
        Ok(set)
    }

    fn sample(&self) -> Result<f64> {
        let (mut compressor, mut raw) = (LineCompressor::new(ByteCounter(0))?, 0);
        for row in self.iter().take(SAMPLE_LINES) {
            compressor.line(&row.text)?;
            raw += row.text.len() + 1;
        }
        Ok(raw as f64 / compressor.finish()?.0 as f64)
    }

    pub(super) fn rows(&self) -> usize {
        self.rows
    }

    pub(super) fn service_names(&self) -> impl Iterator<Item = &str> {
        self.services.iter().map(|service| service.name.as_str())
    }

    /// Returns the name of a row's service.
    pub(super) fn service(&self, row: &DataSetRow) -> &str {
        &self.services[row.service].name
    }

    /// Generates the records in timestamp order.
    pub(super) fn iter(&self) -> impl Iterator<Item = DataSetRow> {
        let mut random = LineGenerator::new(11);
        let gap = (SPAN / i64::try_from(self.rows).unwrap_or(i64::MAX)).max(1).cast_unsigned();
        let mut timestamp = self.start;
        (0..self.rows).map(move |_| {
            // The mean gap between timestamps is the time span divided by the row count. Clamp, so that no row is past the end of the span.
            timestamp += (1 + random.next_u64() % (2 * gap - 1)).cast_signed();
            timestamp = timestamp.min(self.start + SPAN);
            self.row(&mut random, timestamp)
        })
    }

    fn row(&self, random: &mut LineGenerator, timestamp: i64) -> DataSetRow {
        let mut below = |bound: usize| (random.next_u64() % bound as u64) as usize;
        let service = below(self.services.len());
        let SimulatedService { name, hosts, templates } = &self.services[service];
        let host = format!("{name}-{}", below(*hosts));
        let template = &templates[below(templates.len())];
        let mut text = template.text.clone().into_bytes();
        for (from, to, hex) in &template.runs {
            if random.next_u64() % SHARE_DENOMINATOR < self.randomized_share {
                randomize(random, &mut text[*from..*to], *hex);
            }
        }
        let text = String::from_utf8(text).expect("only ASCII digits were replaced");
        let SampleLineTemplate { level, status, .. } = template;
        DataSetRow { timestamp, service, host, level: level.clone(), status: *status, text }
    }
}

/// Overwrites a number with random digits. Never introduces a leading zero.
fn randomize(random: &mut LineGenerator, run: &mut [u8], hex: bool) {
    let characters: &[u8] = if hex { b"0123456789abcdef" } else { b"0123456789" };
    let mut bits = 0_u64;
    for (at, byte) in run.iter_mut().enumerate() {
        if at % 8 == 0 {
            bits = random.next_u64();
        }
        let from = usize::from(at == 0 && *byte != b'0');
        *byte = characters[from + (bits & 0xff) as usize % (characters.len() - from)];
        bits >>= 8;
    }
}

/// Returns the positions of the decimal numbers and hexadecimal IDs in a line, except for the HTTP `status` code.
fn runs(text: &str, status: Option<u16>) -> Vec<(usize, usize, bool)> {
    let (bytes, status) = (text.as_bytes(), status.map(|status| status.to_string()));
    let mut runs = Vec::new();
    let mut at = 0;
    while at < bytes.len() {
        let word = bytes[at..].iter().take_while(|byte| byte.is_ascii_alphanumeric()).count();
        if word == 0 {
            at += 1;
            continue;
        }
        let (end, characters) = (at + word, &bytes[at..at + word]);
        let hex = word >= HEX_LEN_MIN
            && characters.iter().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'))
            && characters.iter().any(u8::is_ascii_digit)
            && !characters.iter().all(u8::is_ascii_digit);
        if hex {
            runs.push((at, end, true));
        } else if status.as_deref().is_none_or(|status| status.as_bytes() != characters) {
            let mut from = at;
            while from < end {
                let digits = bytes[from..end].iter().take_while(|byte| byte.is_ascii_digit()).count();
                if digits > 0 {
                    runs.push((from, from + digits, false));
                }
                from += digits.max(1);
            }
        }
        at = end;
    }
    runs
}

/// Fails if a `zstd -3` compression ratio is outside the range typical of production logs.
pub(super) fn check_ratio(ratio: f64) -> Result<()> {
    let (least, most) = RATIO;
    ensure!(
        (least..=most).contains(&ratio),
        "the data set is not representative: its zstd -3 ratio is {ratio:.2}, but must be between {least} and {most}"
    );
    Ok(())
}

fn field<'a>(pairs: &'a [(String, String)], name: &str) -> Option<&'a str> {
    pairs.iter().find(|(known, _)| known == name).map(|(_, value)| value.as_str())
}

/// Returns the status code of an access log line, which follows the request.
fn status_in(text: &str) -> Option<u16> {
    let behind = text.split_once("HTTP/1.1\" ")?.1;
    behind.split(' ').next()?.parse().ok()
}

/// Converts an access log line to the JSON that a web server would write.
fn json(text: &str, status: u16) -> Option<String> {
    let mut quoted = text.split('"');
    let (before, request, numbers) = (quoted.next()?, quoted.next()?, quoted.next()?);
    let (referer, agent) = (quoted.next().unwrap_or("-"), quoted.nth(1).unwrap_or("-"));
    let remote = before.split(' ').next()?;
    let bytes: u64 = numbers.split_whitespace().nth(1)?.parse().unwrap_or(0);
    let line = serde_json::json!({
        "remote_addr": remote, "request": request, "status": status, "body_bytes_sent": bytes,
        "http_referer": referer, "http_user_agent": agent,
    });
    Some(line.to_string())
}

fn services(lines: &[InputLogLine]) -> Result<Vec<SimulatedService>> {
    let mut services: Vec<SimulatedService> = Vec::new();
    let mut add = |name: &str, level: &str, status: Option<u16>, text: String| {
        let at = services.iter().position(|service| service.name == name).unwrap_or_else(|| {
            services.push(SimulatedService { name: name.to_owned(), hosts: HOSTS.0, templates: Vec::new() });
            services.len() - 1
        });
        let runs = runs(&text, status);
        services[at].templates.push(SampleLineTemplate { text, runs, level: level.to_owned(), status });
    };
    for line in lines {
        let name = field(&line.labels, "service_name").unwrap_or("input");
        let level = field(&line.labels, "level").unwrap_or("info");
        let status =
            field(&line.metadata, "status").map_or_else(|| status_in(&line.text), |status| status.parse().ok());
        if let Some(json) = status.and_then(|status| json(&line.text, status)) {
            add("nginx-json", level, status, json);
        }
        add(name, level, status, line.text.clone());
    }
    if !services.iter().any(|service| service.name == "nginx-json") {
        bail!("the input has no access log lines, which the benchmark needs to generate JSON lines");
    }
    for at in 0..SERVICES.saturating_sub(services.len()) {
        // Each extra service takes a subset of an existing service's templates, so that no two services are identical.
        let (name, from) = (format!("{}-{}", services[at].name, at + 2), &services[at].templates);
        let part = from.iter().skip(at % 2).step_by(2).map(|template| SampleLineTemplate {
            text: template.text.clone(),
            runs: template.runs.clone(),
            level: template.level.clone(),
            status: template.status,
        });
        let templates = part.collect();
        services.push(SimulatedService { name, hosts: HOSTS.0, templates });
    }
    services.retain(|service| !service.templates.is_empty());
    services.truncate(SERVICES);
    services.iter_mut().skip(8).for_each(|service| service.hosts = HOSTS.1);
    Ok(services)
}

/// A writer that only counts bytes.
pub(super) struct ByteCounter(pub(super) u64);

impl Write for ByteCounter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0 += bytes.len() as u64;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Compresses newline-terminated lines like `zstd -3 -T1`.
pub(super) struct LineCompressor<W: Write> {
    encoder: zstd::stream::Encoder<'static, W>,
}

impl<W: Write> LineCompressor<W> {
    pub(super) fn new(into: W) -> Result<Self> {
        Ok(Self { encoder: zstd::stream::Encoder::new(into, 3)? })
    }

    pub(super) fn line(&mut self, line: &str) -> Result<()> {
        self.encoder.write_all(line.as_bytes())?;
        self.encoder.write_all(b"\n")?;
        Ok(())
    }

    pub(super) fn finish(self) -> Result<W> {
        Ok(self.encoder.finish()?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn digit_runs_and_ids_are_found_and_the_status_is_skipped() {
        let text = r#""GET /a1b" 200 17 req-38101a0b deadbeef 2000"#;
        let found: Vec<&str> = runs(text, Some(200)).iter().map(|(from, to, _)| &text[*from..*to]).collect();
        assert_eq!(found, ["1", "17", "38101a0b", "2000"]);
    }

    #[test]
    fn generation_is_deterministic_and_preserves_the_line_structure() {
        let lines: Vec<InputLogLine> = LineGenerator::new(5).lines(4_000);
        let services = services(&lines).unwrap();
        let set = QueryBenchDataSet { services, randomized_share: SHARE_DENOMINATOR, rows: 2_000, start: 0 };
        let texts = || set.iter().map(|row| (row.timestamp, row.host, row.text)).collect::<Vec<_>>();
        assert_eq!(texts(), texts());
        assert!(set.iter().is_sorted_by_key(|row| row.timestamp) && set.iter().all(|row| row.timestamp <= SPAN));
        let json = set.iter().find(|row| set.service(row) == "nginx-json").unwrap();
        let object: serde_json::Value = serde_json::from_str(&json.text).unwrap();
        assert!(json.status.is_some() && object["status"].as_u64() == json.status.map(u64::from));
        assert!(set.iter().map(|row| row.host).collect::<std::collections::BTreeSet<_>>().len() > 200);
    }
}
