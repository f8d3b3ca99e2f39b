//! The query benchmark's data set as plain files, uncompressed and compressed with `zstd -3`. Provides the reference counts that query
//! results are checked against, and grep-style search times as baselines. Independent of the node and its query engine.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{BufRead, BufReader, BufWriter, Read as _, Seek as _, SeekFrom, Write as _};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use regex::bytes::Regex;

use super::data_set::{DataSetRow, LineCompressor, QueryBenchDataSet};
use super::median;

/// The patterns that the benchmark queries search for.
pub(super) const SUBSTRING: &str = "12.34.5";
pub(super) const COMMON_WORD: &str = "failed";
pub(super) const PASSWORD: &str = r"(Failed|Accepted) password for .* from 1[0-9]{2}\.[0-9]+\.";
pub(super) const WORD: &str = r"\berror\b";
/// A regex for a `name=number` pair. It has no letter literals, so a query cannot use it to skip data.
pub(super) const PAIR: &str = "[a-z]+=[0-9]+";
/// Matches a status of 500 or more in a JSON line, as an `rg` user would write it.
const JSON_STATUS: &str = r#""status":5[0-9][0-9]"#;
/// Bytes of a file to search at a time.
const CHUNK_BYTES: usize = 4 << 20;
/// The number of lines to sample when looking for an ID that occurs only once in the data set.
const CANDIDATES: u64 = 256;
/// The minimum length of a word that counts as an ID, for the query that searches for an ID that occurs in one line.
const ID_LEN_MIN: usize = 12;
/// How often each grep baseline is run on the uncompressed and on the compressed file. The latter is slower and varies less.
const RUNS: (usize, usize) = (3, 1);

/// The expected query results for a time range, counted directly from the generated lines.
#[derive(Clone, Debug, Default)]
pub(super) struct ExpectedLineCounts {
    pub(super) by_service: BTreeMap<String, u64>,
    /// Lines of level `error`, by host.
    pub(super) errors: BTreeMap<String, u64>,
    /// Lines with a status of 500 or more.
    pub(super) failed: u64,
    /// JSON lines with a status of 500 or more.
    pub(super) failed_json: u64,
    /// Lines of the `hdfs` service that contain `block`.
    pub(super) blocks: u64,
    pub(super) substring: u64,
    pub(super) password: u64,
    pub(super) word: u64,
    pub(super) pairs: u64,
}

impl ExpectedLineCounts {
    fn add(&mut self, service: &str, row: &DataSetRow) {
        let failed = row.status.is_some_and(|status| status >= 500);
        *self.by_service.entry(service.to_owned()).or_default() += 1;
        if row.level == "error" {
            *self.errors.entry(row.host.clone()).or_default() += 1;
        }
        self.failed += u64::from(failed);
        self.failed_json += u64::from(failed && service == "nginx-json");
        self.blocks += u64::from(service == "hdfs" && row.text.contains("block"));
    }
}

/// A data set written as plain lines in timestamp order.
pub(super) struct PlainTextDataSet {
    path: PathBuf,
    compressed: PathBuf,
    /// The offset in the uncompressed file at which the data set's last 15 minutes begin.
    short_at: u64,
    /// Size of the lines, including newlines.
    pub(super) bytes: u64,
    /// Size of the lines under `zstd -3`.
    pub(super) zstd_bytes: u64,
    /// An ID that occurs in exactly one line, before the data set's last 15 minutes. `absent` is a similar ID that occurs in no line.
    pub(super) needle: String,
    pub(super) absent: String,
    pub(super) day: ExpectedLineCounts,
    pub(super) short: ExpectedLineCounts,
}

/// The times to grep all lines for one pattern, in the uncompressed and in the compressed file.
pub(super) struct GrepBaselineTimes {
    /// The name of the benchmark query that searches for the same pattern.
    pub(super) name: &'static str,
    pub(super) raw: Duration,
    pub(super) decompressed: Duration,
}

/// The tool that runs the grep baselines that queries are compared with.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum GrepBaselineTool {
    /// The commands `rg` and `zstd`.
    Commands,
    /// The crates `regex` and `zstd` in this process, on one core.
    Crates,
}

impl GrepBaselineTool {
    /// Chooses the `rg` and `zstd` commands if both are installed, otherwise the in-process crates.
    pub(super) fn find() -> Self {
        let runs =
            |name: &str| Command::new(name).arg("--version").output().is_ok_and(|output| output.status.success());
        if runs("rg") && runs("zstd") { Self::Commands } else { Self::Crates }
    }

    /// Returns the median time to count the matching lines of an uncompressed file, on one core.
    pub(super) fn time_search(self, path: &Path, expression: &str) -> Result<Duration> {
        let regex = ascii(expression)?;
        median_time(RUNS.0, || match self {
            Self::Commands => run(Command::new("rg").args(["-c", expression]).arg(path)),
            Self::Crates => search(&mut open(path, 0)?, &regex).map(drop),
        })
    }

    /// Returns the labels that the report uses for searching the uncompressed and the compressed file.
    pub(super) fn names(self) -> (&'static str, &'static str) {
        match self {
            Self::Commands => ("ripgrep on the uncompressed lines", "zstd and ripgrep on the compressed lines"),
            Self::Crates => (
                "the regex crate on the uncompressed lines, one core",
                "the zstd and regex crates on the compressed lines, one core",
            ),
        }
    }
}

impl PlainTextDataSet {
    /// Writes the data set to plain files, and counts its lines by service, level and status. Calls `tick` for each row and stops if it
    /// fails.
    pub(super) fn write(
        set: &QueryBenchDataSet,
        short_from: i64,
        dir: &Path,
        tick: impl Fn() -> Result<()>,
    ) -> Result<Self> {
        let (path, packed_path) = (dir.join("raw.log"), dir.join("raw.log.zst"));
        let mut file = BufWriter::with_capacity(1 << 20, File::create(&path)?);
        let mut compressed = LineCompressor::new(BufWriter::new(File::create(&packed_path)?))?;
        let (mut day, mut short) = (ExpectedLineCounts::default(), ExpectedLineCounts::default());
        let (mut bytes, mut short_at) = (0, None);
        let mut candidates = Vec::new();
        let every = (set.rows() as u64 / CANDIDATES).max(1);
        for (at, row) in (0_u64..).zip(set.iter()) {
            tick()?;
            let service = set.service(&row);
            day.add(service, &row);
            if row.timestamp > short_from {
                short_at.get_or_insert(bytes);
                short.add(service, &row);
            } else if at % every == 0 {
                candidates.extend(id_of(&row.text).map(str::to_owned));
            }
            file.write_all(row.text.as_bytes())?;
            file.write_all(b"\n")?;
            compressed.line(&row.text)?;
            bytes += row.text.len() as u64 + 1;
        }
        file.flush()?;
        compressed.finish()?.into_inner().map_err(std::io::IntoInnerError::into_error)?;
        let zstd_bytes = fs::metadata(&packed_path)?.len();
        let needle = unique_id(&path, candidates)?;
        let absent = needle.bytes().rev().map(char::from).collect();
        let short_at = short_at.unwrap_or(bytes);
        Ok(Self { path, compressed: packed_path, short_at, bytes, zstd_bytes, needle, absent, day, short })
    }

    /// Returns the `zstd -3` compression ratio.
    pub(super) fn ratio(&self) -> f64 {
        self.bytes as f64 / self.zstd_bytes as f64
    }

    /// Counts the lines that match each search pattern. Verifies that the `needle` ID occurs once and the `absent` ID never.
    pub(super) fn count_lines(&mut self) -> Result<()> {
        let texts = [&self.needle, &self.absent, SUBSTRING].map(|text| Regex::new(&regex::escape(text)));
        let [needle, absent, substring] = texts;
        let all = [needle?, absent?, substring?, Regex::new(PASSWORD)?, ascii(WORD)?, ascii(PAIR)?];
        let counts = |from: u64| -> Result<[u64; 6]> {
            let mut counts = [0; 6];
            for (count, regex) in counts.iter_mut().zip(&all) {
                *count = search(&mut open(&self.path, from)?, regex)?;
            }
            Ok(counts)
        };
        let [needle, absent, substring, password, word, pairs] = counts(0)?;
        ensure!(
            needle == 1 && absent == 0,
            "{} occurs {needle} times (expected 1), {} occurs {absent} times (expected 0)",
            self.needle,
            self.absent
        );
        (self.day.substring, self.day.password) = (substring, password);
        (self.day.word, self.day.pairs) = (word, pairs);
        let [_, _, substring, password, word, pairs] = counts(self.short_at)?;
        (self.short.substring, self.short.password) = (substring, password);
        (self.short.word, self.short.pairs) = (word, pairs);
        Ok(())
    }

    /// Returns the median time of each baseline search. Raw lines are read from the page cache.
    pub(super) fn searches(&self, searcher: GrepBaselineTool) -> Result<Vec<GrepBaselineTimes>> {
        let texts = [("needle", &*self.needle), ("absent", &self.absent), ("substring", SUBSTRING), ("last", "block")];
        let texts = texts.map(|(name, text)| (name, regex::escape(text)));
        let expressions = [("regex", PASSWORD), ("word", WORD), ("JSON", JSON_STATUS), ("no literal", PAIR)];
        let expressions = expressions.map(|(name, expression)| (name, expression.to_owned()));
        let searched = |(name, expression): (&'static str, String)| {
            let regex = ascii(&expression)?;
            let raw = searcher.time_search(&self.path, &expression)?;
            let decompressed = median_time(RUNS.1, || match searcher {
                GrepBaselineTool::Commands => {
                    let piped = r#"zstd -dc "$1" | rg -c "$2""#;
                    run(Command::new("sh").args(["-c", piped, "sh"]).arg(&self.compressed).arg(&expression))
                }
                GrepBaselineTool::Crates => {
                    let decompressed = zstd::stream::read::Decoder::new(File::open(&self.compressed)?)?;
                    search(&mut BufReader::with_capacity(CHUNK_BYTES, decompressed), &regex).map(drop)
                }
            })?;
            Ok(GrepBaselineTimes { name, raw, decompressed })
        };
        texts.into_iter().chain(expressions).map(searched).collect()
    }
}

fn median_time(runs: usize, work: impl Fn() -> Result<()>) -> Result<Duration> {
    let mut times = Vec::with_capacity(runs);
    for _ in 0..runs {
        let began = Instant::now();
        work()?;
        times.push(began.elapsed());
    }
    Ok(median(times))
}

/// Runs a search command. `rg` exits with 1 if it finds nothing, which is not an error.
fn run(command: &mut Command) -> Result<()> {
    let output = command.output().with_context(|| format!("running {command:?}"))?;
    match output.status.code() {
        Some(0 | 1) => Ok(()),
        _ => bail!("{command:?} failed with {}: {}", output.status, String::from_utf8_lossy(&output.stderr)),
    }
}

/// Compiles a regex with ASCII-only character classes, as in queries.
fn ascii(expression: &str) -> Result<Regex> {
    Ok(Regex::new(&format!("(?-u){expression}"))?)
}

/// Returns the longest alphanumeric word in a line that looks like an ID.
fn id_of(text: &str) -> Option<&str> {
    let words = text.split(|character: char| !character.is_ascii_alphanumeric());
    words
        .filter(|word| word.len() >= ID_LEN_MIN && word.bytes().any(|byte| byte.is_ascii_digit()))
        .max_by_key(|word| word.len())
}

/// Returns an ID from `candidates` that occurs exactly once in the file. Picks the middle one if there are several.
fn unique_id(path: &Path, mut candidates: Vec<String>) -> Result<String> {
    // Sort longest first, so that no ID matches as the prefix of another.
    candidates.sort_by_key(|id| std::cmp::Reverse(id.len()));
    candidates.dedup();
    ensure!(!candidates.is_empty(), "the data set has no ID to search for");
    let any = Regex::new(&candidates.join("|"))?;
    let mut counts: BTreeMap<Vec<u8>, u64> = BTreeMap::new();
    for_each_chunk(&mut open(path, 0)?, |piece| {
        any.find_iter(piece).for_each(|found| *counts.entry(found.as_bytes().to_vec()).or_default() += 1);
    })?;
    candidates.retain(|id| counts.get(id.as_bytes()) == Some(&1));
    ensure!(!candidates.is_empty(), "the data set has no ID that occurs exactly once");
    Ok(candidates.swap_remove(candidates.len() / 2))
}

fn open(path: &Path, from: u64) -> Result<BufReader<File>> {
    let mut file = File::open(path).with_context(|| format!("opening {}", path.display()))?;
    file.seek(SeekFrom::Start(from))?;
    Ok(BufReader::with_capacity(CHUNK_BYTES, file))
}

/// Passes the input to `take` in chunks of a few MiB that end at line boundaries.
fn for_each_chunk(from: &mut impl BufRead, mut take: impl FnMut(&[u8])) -> Result<()> {
    let mut piece = Vec::with_capacity(CHUNK_BYTES + 4_096);
    loop {
        piece.clear();
        from.by_ref().take(CHUNK_BYTES as u64).read_to_end(&mut piece)?;
        from.read_until(b'\n', &mut piece)?;
        if piece.is_empty() {
            return Ok(());
        }
        take(&piece);
    }
}

/// Returns the number of matching lines.
fn search(from: &mut impl BufRead, regex: &Regex) -> Result<u64> {
    let mut count = 0;
    for_each_chunk(from, |piece| {
        let mut at = 0;
        while let Some(found) = regex.find_at(piece, at) {
            count += 1;
            let Some(end) = memchr::memchr(b'\n', &piece[found.start()..]) else { break };
            at = found.start() + end + 1;
        }
    })?;
    Ok(count)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_line_with_several_matches_is_counted_once() {
        let count = |regex: &str| search(&mut &b"a a\nb\na\n\nxa"[..], &Regex::new(regex).unwrap()).unwrap();
        assert_eq!((count("a"), count("x"), count("nowhere")), (3, 1, 0));
    }

    #[test]
    fn chunks_end_at_line_boundaries() {
        let line = "y".repeat(1_000);
        let text = format!("{line}\n").repeat(2 * CHUNK_BYTES / 1_001) + "y";
        let (mut lines, mut all) = (0, 0);
        let mut from = BufReader::with_capacity(1 << 16, text.as_bytes());
        for_each_chunk(&mut from, |piece| {
            all += piece.len();
            lines += piece.split(|byte| *byte == b'\n').filter(|found| *found == line.as_bytes()).count();
        })
        .unwrap();
        assert_eq!((lines, all), (2 * CHUNK_BYTES / 1_001, text.len()));
    }

    #[test]
    fn only_an_id_that_occurs_once_is_chosen() {
        let file = tempfile::NamedTempFile::new().unwrap();
        fs::write(file.path(), "blk_123456789012 x\nblk_123456789012 y\nid 1234567890123\n").unwrap();
        let ids = || ["123456789012", "1234567890123"].map(str::to_owned).to_vec();
        assert_eq!(unique_id(file.path(), ids()).unwrap(), "1234567890123");
        assert!(unique_id(file.path(), ids()[..1].to_vec()).is_err() && unique_id(file.path(), vec![]).is_err());
        assert_eq!(id_of("short 123456789 and blk_9876543210987"), Some("9876543210987"));
        assert_eq!(id_of("no digits: abcdefghijklmnop"), None);
    }
}
