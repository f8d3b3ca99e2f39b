//! A log record, and its time as a node represents it.

use std::collections::BTreeMap;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use crate::error::Error;

/// A log record, to push or as returned by a query or a tail.
///
/// ```
/// let record = millpond_client::Record::new("paid").label("service_name", "shop").field("order", 17);
/// assert_eq!(record.fields["order"], "17");
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Record {
    /// When it happened.
    pub time: SystemTime,
    /// The message, of at most 256 KiB.
    pub line: String,
    /// At most 15 labels, which identify the record's stream. Each combination of values is a stream, so use few.
    pub labels: BTreeMap<String, String>,
    /// At most 128 fields of 64 KiB in all, with any values. In a result, they include what the query's stages extracted.
    pub fields: BTreeMap<String, String>,
}

impl Record {
    /// Creates a record with the current time.
    pub fn new(line: impl Into<String>) -> Self {
        Self { time: SystemTime::now(), line: line.into(), labels: BTreeMap::new(), fields: BTreeMap::new() }
    }

    /// Sets the time.
    #[must_use]
    pub fn at(mut self, time: SystemTime) -> Self {
        self.time = time;
        self
    }

    /// Sets a label. Its name consists of ASCII letters, digits and `_`, and does not start with a digit.
    #[must_use]
    pub fn label(mut self, name: impl Into<String>, value: impl Into<String>) -> Self {
        self.labels.insert(name.into(), value.into());
        self
    }

    /// Sets a field.
    #[must_use]
    pub fn field(mut self, name: impl Into<String>, value: impl ToString) -> Self {
        self.fields.insert(name.into(), value.to_string());
        self
    }
}

/// Returns nanoseconds since the Unix epoch, saturating.
pub(crate) fn to_nanos(time: SystemTime) -> i64 {
    let nanos = |duration: Duration| i64::try_from(duration.as_nanos()).unwrap_or(i64::MAX);
    time.duration_since(UNIX_EPOCH).map_or_else(|before| -nanos(before.duration()), nanos)
}

pub(crate) fn from_nanos(nanos: i64) -> SystemTime {
    let distance = Duration::from_nanos(nanos.unsigned_abs());
    if nanos < 0 { UNIX_EPOCH - distance } else { UNIX_EPOCH + distance }
}

/// Parses the timestamp of a record in a response.
pub(crate) fn parse_time(nanos: &str) -> Result<SystemTime, Error> {
    nanos.parse().map(from_nanos).map_err(|_| Error::Response(format!("{nanos:?} is not a timestamp")))
}

/// Writes labels in LogQL syntax, as a push body has them.
pub(crate) fn label_text(labels: &BTreeMap<String, String>) -> Result<String, Error> {
    let mut pairs = Vec::with_capacity(labels.len());
    for (name, value) in labels {
        let is_valid = name.starts_with(|first: char| !first.is_ascii_digit())
            && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_');
        if !is_valid {
            let rule = "use ASCII letters, digits and `_`, and do not start with a digit";
            return Err(Error::Invalid(format!("{name:?} is not a label name: {rule}")));
        }
        pairs.push(format!("{name}=\"{}\"", value.replace('\\', r"\\").replace('"', "\\\"").replace('\n', r"\n")));
    }
    Ok(format!("{{{}}}", pairs.join(",")))
}
