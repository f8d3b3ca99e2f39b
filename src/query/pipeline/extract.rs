//! The `| extract()` parser, which reads each line as JSON or as logfmt, whichever it is.

use std::borrow::Cow;
use std::collections::BTreeMap;

use super::fields::is_key_of;
use super::json::{flatten, flatten_wanted};
use super::logfmt::LogfmtParser;
use super::{LabelSink, LineParseError, LineParser, PipelineErrorKind};

/// Fails only if a line exceeds a per-record limit.
pub(super) struct KeyParser;

static LOGFMT: LogfmtParser = LogfmtParser::LENIENT;

/// Returns true if a line, or every line of a template, is read as JSON.
pub(super) fn is_json(line: &[u8]) -> bool {
    line.iter().find(|byte| !matches!(byte, b' ' | b'\t' | b'\n' | b'\r')) == Some(&b'{')
}

impl LineParser for KeyParser {
    fn parse<'l>(&'l self, line: &'l str, found: LabelSink<'_, 'l>) -> Result<(), LineParseError> {
        let parsed = if is_json(line.as_bytes()) { flatten(line, found) } else { LOGFMT.parse(line, found) };
        parsed.or_else(|error| if error.failure == PipelineErrorKind::Limit { Err(error) } else { Ok(()) })
    }
}

/// Finds some keys, whatever else their line has or lacks.
pub(super) struct NamedKeyParser(pub(super) Vec<String>);

impl LineParser for NamedKeyParser {
    fn parse<'l>(&'l self, line: &'l str, found: LabelSink<'_, 'l>) -> Result<(), LineParseError> {
        let is_wanted = |key: &str| self.0.iter().any(|name| is_key_of(key, name));
        if is_json(line.as_bytes()) {
            return flatten_wanted(line, &is_wanted, found);
        }
        LOGFMT.parse(line, &mut |key, value| if is_wanted(&key) { found(key, value) } else { Ok(()) })
    }
}

/// Returns the JSON or logfmt keys of a line with their values. If a key occurs twice, the first value wins.
pub fn line_keys(line: &str) -> BTreeMap<Cow<'_, str>, Cow<'_, str>> {
    let mut keys = BTreeMap::new();
    // A line over a limit has no keys, as in a pipeline.
    let _ = KeyParser.parse(line, &mut |name, value| {
        keys.entry(name).or_insert(value);
        Ok(())
    });
    keys
}
