//! The `systems` data set: plain lines in the formats of twenty different systems, generated from the templates in `systems.txt`.

use std::collections::VecDeque;
use std::fmt::Write as _;

use anyhow::{Context as _, Result, bail};
use millpond_core::text::selector;

use super::generated_set::{GeneratedRecord, GeneratedSet, ScanComparedQuery};
use super::queries::{BenchQuery, ExpectedResult, LAST_RATIO_MAX, LIMIT, LatencyTarget, SUBSTRING_RATIO_MAX};
use super::random::{Random, USER_AGENTS};
use super::reference::{COMMON_WORD, SUBSTRING};
use super::search_terms::SearchTerm;

const TEMPLATES: &str = include_str!("systems.txt");
const HOSTS_PER_SYSTEM: usize = 8;
const CLIENTS: usize = 20_000;
/// The rank and address of a client that gives the substring query something to find.
const SEARCHED_CLIENT: (usize, &str) = (50, "112.34.56.7");
/// The service and the word of the `last` query.
const LAST: (&str, &str) = ("hdfs", "block");
/// Midnight of the date in the templates, in Unix seconds. Lines start there whenever they are generated, so that every run has the same.
const FIRST_SECOND: i64 = 1_773_446_400;
const WORDS: &str = "orders users events products sessions payments metrics carts invoices search images reports stock audit \
                     accounts reviews billing catalog exports messages shipments tokens coupons returns profiles alerts";
const NAMES: &str = "root admin deploy app ubuntu postgres backup git jenkins test alice bob carol dmitri elena farid grace \
                     hiro ines jonas kavya liam mei noor oracle guest";

/// A part of a template. `systems.txt` describes the placeholders.
#[derive(Clone, Debug)]
enum TemplatePart {
    Text(&'static str),
    OneOf(Vec<&'static str>),
    Below(usize),
    Around(u32),
    Hex(usize),
    Uuid,
    Client,
    Peer,
    Port,
    Host,
    Pid,
    Sequence,
    Time,
    Epoch,
    Millis,
    Micros,
}

impl TemplatePart {
    fn parse(placeholder: &'static str) -> Result<Self> {
        if placeholder.contains('|') {
            return Ok(Self::OneOf(placeholder.split('|').collect()));
        }
        Ok(match placeholder.split_once(' ').unwrap_or((placeholder, "")) {
            ("below", bound) => Self::Below(bound.parse()?),
            ("around", median) => Self::Around(median.parse()?),
            ("hex", digits) => Self::Hex(digits.parse()?),
            ("word", "") => Self::OneOf(WORDS.split(' ').collect()),
            ("name", "") => Self::OneOf(NAMES.split(' ').collect()),
            ("agent", "") => Self::OneOf(USER_AGENTS.to_vec()),
            ("uuid", "") => Self::Uuid,
            ("client", "") => Self::Client,
            ("peer", "") => Self::Peer,
            ("port", "") => Self::Port,
            ("host", "") => Self::Host,
            ("pid", "") => Self::Pid,
            ("seq", "") => Self::Sequence,
            ("time", "") => Self::Time,
            ("epoch", "") => Self::Epoch,
            ("ms", "") => Self::Millis,
            ("us", "") => Self::Micros,
            _ => bail!("unknown placeholder `{placeholder}`"),
        })
    }
}

fn parse_template(mut text: &'static str) -> Result<Vec<TemplatePart>> {
    let mut parts = Vec::new();
    while let Some((before, rest)) = text.split_once("${") {
        let (placeholder, after) = rest.split_once('}').with_context(|| format!("unclosed placeholder in `{text}`"))?;
        parts.extend([TemplatePart::Text(before), TemplatePart::parse(placeholder)?]);
        text = after;
    }
    parts.push(TemplatePart::Text(text));
    Ok(parts)
}

#[derive(Clone, Debug)]
struct SimulatedSystem {
    name: &'static str,
    /// What every line starts with.
    prefix: Vec<TemplatePart>,
    messages: Vec<Vec<TemplatePart>>,
}

fn parse_systems() -> Result<Vec<SimulatedSystem>> {
    let mut systems: Vec<SimulatedSystem> = Vec::new();
    for line in TEMPLATES.lines().filter(|line| !line.is_empty() && !line.starts_with('#')) {
        if let Some(message) = line.strip_prefix("  ") {
            systems.last_mut().context("a message precedes the first system")?.messages.push(parse_template(message)?);
        } else {
            let (name, prefix) = line.split_once(": ").with_context(|| format!("`{line}` names no system"))?;
            systems.push(SimulatedSystem { name, prefix: parse_template(prefix)?, messages: Vec::new() });
        }
    }
    Ok(systems)
}

/// Generates the lines, and counts the expected results from them.
#[derive(Clone, Debug)]
pub(super) struct SystemsSet {
    systems: Vec<SimulatedSystem>,
    clients: Vec<String>,
    random: Random,
    /// The number of lines of each stream so far.
    sequences: Vec<u64>,
    first_timestamp: Option<i64>,
    line: String,
    substring: u64,
    /// The timestamps of the newest lines that match the `last` query.
    newest: VecDeque<i64>,
}

impl SystemsSet {
    pub(super) fn new() -> Result<Self> {
        let (systems, mut random) = (parse_systems()?, Random::new(20));
        let mut clients: Vec<String> = (0..CLIENTS).map(|_| random.public_address()).collect();
        SEARCHED_CLIENT.1.clone_into(&mut clients[SEARCHED_CLIENT.0]);
        let sequences = vec![0; systems.len() * HOSTS_PER_SYSTEM];
        let (line, newest) = (String::new(), VecDeque::new());
        Ok(Self { systems, clients, random, sequences, first_timestamp: None, line, substring: 0, newest })
    }

    /// Generates a line of a stream, `elapsed` nanoseconds after the first line.
    fn write_line(&mut self, stream: usize, elapsed: i64) -> std::fmt::Result {
        let Self { random, line, .. } = self;
        let SimulatedSystem { name, prefix, messages } = &self.systems[stream / HOSTS_PER_SYSTEM];
        let (seconds, micros) = (elapsed / 1_000_000_000, elapsed / 1_000 % 1_000_000);
        self.sequences[stream] += 1;
        line.clear();
        for (parts, after) in [(prefix, " "), (random.favourite(messages), "")] {
            for part in parts {
                match part {
                    TemplatePart::Text(text) => line.push_str(text),
                    TemplatePart::OneOf(texts) => line.push_str(random.favourite::<&str>(texts)),
                    TemplatePart::Below(bound) => write!(line, "{}", random.below(*bound))?,
                    TemplatePart::Around(median) => write!(line, "{}", random.around(*median))?,
                    TemplatePart::Hex(digits) => random.push_hex(*digits, line),
                    TemplatePart::Uuid => random.push_uuid(line),
                    TemplatePart::Client => line.push_str(random.favourite::<String>(&self.clients)),
                    TemplatePart::Peer => write!(line, "10.20.{}.{}", random.below(4), 10 + random.below(40))?,
                    TemplatePart::Port => write!(line, "{}", 32_768 + random.below(28_232))?,
                    TemplatePart::Host => write!(line, "{name}-{}", stream % HOSTS_PER_SYSTEM)?,
                    TemplatePart::Pid => write!(line, "{}", 700 + stream * 613 % 30_000)?,
                    TemplatePart::Sequence => write!(line, "{}", 1_000 * stream as u64 + self.sequences[stream])?,
                    TemplatePart::Time => {
                        write!(line, "{:02}:{:02}:{:02}", seconds / 3_600, seconds / 60 % 60, seconds % 60)?
                    }
                    TemplatePart::Epoch => write!(line, "{}", FIRST_SECOND + seconds)?,
                    TemplatePart::Millis => write!(line, "{:03}", micros / 1_000)?,
                    TemplatePart::Micros => write!(line, "{micros:06}")?,
                }
            }
            line.push_str(after);
        }
        Ok(())
    }
}

impl GeneratedSet for SystemsSet {
    fn description(&self) -> &'static str {
        "a plain line in the format of one of 20 systems"
    }

    fn selectors(&self) -> Vec<String> {
        let of_stream = |stream: usize| {
            let name = self.systems[stream / HOSTS_PER_SYSTEM].name;
            selector([("service", name), ("host", format!("{name}-{}", stream % HOSTS_PER_SYSTEM).as_str())])
        };
        (0..self.sequences.len()).map(of_stream).collect()
    }

    fn generate(&mut self, timestamp: i64) -> GeneratedRecord<'_> {
        let stream = self.random.below(self.sequences.len());
        let elapsed = timestamp - *self.first_timestamp.get_or_insert(timestamp);
        self.write_line(stream, elapsed).expect("writing to a string cannot fail");
        self.substring += u64::from(self.line.contains(SUBSTRING));
        if self.systems[stream / HOSTS_PER_SYSTEM].name == LAST.0 && self.line.contains(LAST.1) {
            if self.newest.len() == LIMIT {
                self.newest.pop_front();
            }
            self.newest.push_back(timestamp);
        }
        GeneratedRecord { stream, line: &self.line, fields: &[], text: &self.line }
    }

    fn queries(&self) -> Vec<ScanComparedQuery> {
        let (service, word) = LAST;
        let substring = BenchQuery {
            name: "substring",
            query: format!(r#"sum(count_over_time({{service=~".+"}} |= `{SUBSTRING}` [24h]))"#),
            instant: true,
            expected: ExpectedResult::Sum(self.substring),
            target: Some(LatencyTarget::OfBaseline(SUBSTRING_RATIO_MAX)),
        };
        let last = BenchQuery {
            name: "last",
            query: format!(r#"{{service="{service}"}} |= `{word}`"#),
            instant: false,
            expected: ExpectedResult::RecordsAt(self.newest.iter().copied().collect()),
            target: Some(LatencyTarget::OfBaseline(LAST_RATIO_MAX)),
        };
        let compared =
            |(question, scanned): (BenchQuery, &str)| ScanComparedQuery { question, scanned: scanned.to_owned() };
        [(substring, SUBSTRING), (last, word)].map(compared).into()
    }

    fn search_terms(&self) -> Result<Vec<SearchTerm>> {
        SearchTerm::words(SUBSTRING, COMMON_WORD)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn twenty_systems_generate_lines_that_both_queries_find() {
        let mut set = SystemsSet::new().unwrap();
        assert!(set.systems.len() == 20 && set.systems.iter().all(|system| system.messages.len() >= 10));
        for timestamp in 0..50_000 {
            let line = set.generate(timestamp).line;
            assert!(!line.contains("${"), "{line}");
        }
        assert!(set.substring > 0 && set.newest.len() == LIMIT);
    }

    #[test]
    fn a_malformed_template_is_an_error() {
        assert!(["${nothing}", "${below many}", "${port"].into_iter().all(|text| parse_template(text).is_err()));
    }
}
