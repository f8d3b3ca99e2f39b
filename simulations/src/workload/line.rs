//! The log lines that clients write. Each has an id, fields for queries, filler words and a checksum that detects any corruption. Half of
//! the streams use logfmt, the others JSON.
//!
//! Field values depend only on the id, so adding a field does not change any other random choice in a run.

use xxhash_rust::xxh3::xxh3_64;

use crate::reference::LabelMap;

/// Values of the `level` field. Ingest detects each of them as the log level of the same name.
pub const LEVELS: [&str; 4] = ["debug", "info", "warn", "error"];
/// Values of the `tier` stream label.
pub const TIERS: [&str; 3] = ["web", "worker", "db"];

/// Values of the `trace` field. One has a capital letter, which a block's value filter folds, and one can be unwrapped.
pub const TRACES: [&str; 2] = ["T1", "2.5"];

const STATUSES: [&str; 4] = ["200", "201", "404", "500"];
const TIMES: [&str; 4] = ["125ms", "250ms", "1.5s", "1m"];
const SIZES: [&str; 4] = ["512B", "2KB", "1.5KiB", "20KB"];
/// Values of the `n` field. One is deliberately not a number.
const NUMBERS: [&str; 16] = ["0", "1", "2", "3", "4", "5", "6", "7", "8", "0.5", "1", "2", "3", "4.25", "12", "x"];

/// The format of a line.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WorkloadLineFormat {
    Logfmt,
    Json,
}

impl WorkloadLineFormat {
    /// Returns the format of a client's stream.
    pub fn of(client: u64, stream: u64) -> Self {
        if (client + stream).is_multiple_of(2) { Self::Logfmt } else { Self::Json }
    }

    /// Returns the value of the `format` label.
    pub fn name(self) -> &'static str {
        match self {
            Self::Logfmt => "logfmt",
            Self::Json => "json",
        }
    }
}

/// Returns the labels of a client's stream.
pub fn labels(client: u64, stream: u64) -> LabelMap {
    let tier = TIERS[usize::try_from(client).expect("few clients") % TIERS.len()];
    let labels = [
        ("app", "sim".to_owned()),
        ("client", client.to_string()),
        ("format", WorkloadLineFormat::of(client, stream).name().to_owned()),
        ("service_name", "sim".to_owned()),
        ("stream", stream.to_string()),
        ("tier", tier.to_owned()),
    ];
    labels.into_iter().map(|(name, value)| (name.to_owned(), value)).collect()
}

/// The field values of a record.
pub struct LineFields {
    level: &'static str,
    status: &'static str,
    took: &'static str,
    size: &'static str,
    number: &'static str,
    /// The value of the `trace` field, which is sent as structured metadata instead of in the line.
    pub trace: Option<&'static str>,
}

impl LineFields {
    /// Derives the field values from a record id.
    pub fn of(id: u64) -> Self {
        let bits = xxh3_64(&id.to_le_bytes());
        let pick = |from: &[&'static str], shift: u32| from[(bits >> shift) as usize % from.len()];
        Self {
            level: pick(&LEVELS, 0),
            status: pick(&STATUSES, 8),
            took: pick(&TIMES, 16),
            size: pick(&SIZES, 24),
            number: pick(&NUMBERS, 32),
            trace: (bits >> 48).is_multiple_of(4).then(|| pick(&TRACES, 56)),
        }
    }

    /// Returns the structured metadata as stored, including the fields that ingest adds.
    pub fn metadata(&self) -> Vec<(String, String)> {
        let sent = self.trace.map(|trace| ("trace", trace));
        let stored = sent.into_iter().chain([("detected_level", self.level)]);
        stored.map(|(name, value)| (name.to_owned(), value.to_owned())).collect()
    }
}

/// Formats the line of a record.
pub fn write(id: u64, client: u64, format: WorkloadLineFormat, words: &str) -> String {
    let LineFields { level, status, took, size, number, .. } = LineFields::of(id);
    match format {
        WorkloadLineFormat::Logfmt => {
            let text = format!(
                "id={id} client={client} level={level} status={status} took={took} size={size} n={number} {words}"
            );
            let sum = xxh3_64(text.as_bytes());
            format!("{text} sum={sum:016x}")
        }
        WorkloadLineFormat::Json => {
            let text = format!(
                r#"{{"id":{id},"client":{client},"level":"{level}","status":{status},"took":"{took}","size":"{size}","n":"{number}","text":"{words}""#
            );
            let sum = xxh3_64(text.as_bytes());
            format!(r#"{text},"sum":"{sum:016x}"}}"#)
        }
    }
}

/// Returns a line filter that matches only this record, in either format.
pub fn filter(id: u64) -> String {
    format!("|= \"id={id} \" or \"{{\\\"id\\\":{id},\"")
}

/// Parses the id at the start of a line, without verifying the checksum.
pub fn unverified_id(line: &str) -> Option<u64> {
    let rest = line.strip_prefix("id=").or_else(|| line.strip_prefix(r#"{"id":"#))?;
    rest.split([' ', ',']).next()?.parse().ok()
}

/// Returns the id of a line, or `None` if its checksum does not match.
pub fn id(line: &str) -> Option<u64> {
    let id = unverified_id(line)?;
    let (text, sum) = if line.starts_with('{') {
        let (text, sum) = line.rsplit_once(r#","sum":""#)?;
        (text, sum.strip_suffix("\"}")?)
    } else {
        line.rsplit_once(" sum=")?
    };
    (format!("{:016x}", xxh3_64(text.as_bytes())) == sum).then_some(id)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn changing_any_byte_invalidates_a_line() {
        for (id, format) in
            [(0, WorkloadLineFormat::Logfmt), (7, WorkloadLineFormat::Json), (1_234, WorkloadLineFormat::Json)]
        {
            let line = write(id, 3, format, "GET /api timeout 17 ");
            assert_eq!(super::id(&line), Some(id), "{line}");
            for at in 0..line.len() {
                let mut bytes = line.clone().into_bytes();
                bytes[at] ^= 1;
                let other = String::from_utf8(bytes).expect("flipping the lowest bit of ASCII gives ASCII");
                assert_eq!(super::id(&other), None, "{other}");
            }
        }
    }

    #[test]
    fn the_filter_for_a_record_matches_no_other_record() {
        for (id, format, other) in [(5, WorkloadLineFormat::Json, 15), (5, WorkloadLineFormat::Logfmt, 51)] {
            let text = format!("{{app=\"sim\"}} {}", filter(id));
            let Ok(millpond_core::query::ast::LogQlExpr::Logs(logs)) = millpond_core::query::parser::parse(&text)
            else {
                panic!("{text} is not a log query")
            };
            let found = |id| {
                let (labels, line) = (labels(0, 0), write(id, 0, format, "db "));
                let record = crate::reference::ReferenceRecord {
                    timestamp: 0,
                    position: (0, 0),
                    labels,
                    metadata: Vec::new(),
                    line,
                };
                crate::reference::apply_pipeline(&record, &logs).is_some()
            };
            assert!(found(id) && !found(other), "{text}");
        }
    }
}
