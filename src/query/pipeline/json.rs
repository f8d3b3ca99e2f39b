//! The `| json` parser. Extracts all scalars of a JSON object, or the values at given paths, as labels. Numbers keep their original text,
//! and strings are copied only if they need unescaping.
//!
//! The line must start with a JSON object (RFC 8259) or, if paths are given, an object or array. Text after it, or after the values that the
//! paths select, is ignored, so the line may be truncated there. The values before an error are extracted too. If a key occurs twice in an
//! object, the first value wins.

use std::borrow::Cow;
use std::collections::BTreeMap;

use millpond_base::deletion::Dialect;
use millpond_base::label::{Spelling, field_name, push_field_name};
use millpond_base::limits::{FIELD_BYTES_PER_RECORD_MAX, FIELDS_PER_RECORD_MAX, JSON_DEPTH_MAX};

use super::fields::{LabelLimitExceeded, into_field_name, matches_any_name};
use super::{LabelSink, LineParseError, LineParser, PipelineErrorKind};
use crate::ast::LabelExtraction;
use crate::error::QueryError;
use crate::filters::invalid_argument;

/// A JSON value.
#[derive(Debug, PartialEq)]
pub(super) enum JsonValue<'a> {
    /// An unescaped string.
    Text(Cow<'a, str>),
    /// The source text of a number or boolean.
    Plain(&'a str),
    Null,
    /// The source text of an object or array.
    Nested(&'a str),
}

/// A streaming JSON reader.
#[derive(Clone)]
pub(super) struct JsonReader<'a> {
    text: &'a str,
    at: usize,
    depth: usize,
    /// Whether strings may contain unescaped control characters.
    lenient: bool,
}

type JsonResult<T> = Result<T, LineParseError>;

impl<'a> JsonReader<'a> {
    pub(super) fn new(text: &'a str) -> Self {
        Self { text, at: 0, depth: 0, lenient: false }
    }

    #[inline]
    fn rest(&self) -> &'a [u8] {
        &self.text.as_bytes()[self.at..]
    }

    #[cold]
    fn expected<T>(&self, what: &str) -> JsonResult<T> {
        let found = match self.text[self.at..].chars().next() {
            Some(character) => format!("{character:?}"),
            None => "the end".to_owned(),
        };
        let details = format!("expected {what}, found {found} at byte {}", self.at);
        Err(LineParseError { failure: PipelineErrorKind::Json, details })
    }

    /// Skips whitespace and returns the next byte without consuming it.
    #[inline]
    fn peek(&mut self) -> Option<u8> {
        loop {
            match self.text.as_bytes().get(self.at) {
                Some(b' ' | b'\t' | b'\n' | b'\r') => self.at += 1,
                next => return next.copied(),
            }
        }
    }

    #[inline]
    fn take(&mut self, byte: u8, what: &str) -> JsonResult<()> {
        if self.peek() != Some(byte) {
            return self.expected(what);
        }
        self.at += 1;
        Ok(())
    }

    /// Checks that only whitespace remains.
    pub(super) fn end(&mut self) -> JsonResult<()> {
        if self.peek().is_some() { self.expected("the end of the line") } else { Ok(()) }
    }

    /// Reads a value of any type.
    pub(super) fn value(&mut self) -> JsonResult<JsonValue<'a>> {
        match self.peek() {
            Some(b'"') => Ok(JsonValue::Text(self.string()?)),
            Some(b'{') => {
                let start = self.at;
                self.object(|reader, _| reader.skip_value())?;
                Ok(JsonValue::Nested(&self.text[start..self.at]))
            }
            Some(b'[') => {
                let start = self.at;
                self.array(|reader, _| reader.skip_value())?;
                Ok(JsonValue::Nested(&self.text[start..self.at]))
            }
            Some(b't') => self.word("true").map(JsonValue::Plain),
            Some(b'f') => self.word("false").map(JsonValue::Plain),
            Some(b'n') => self.word("null").map(|_| JsonValue::Null),
            Some(b'-' | b'0'..=b'9') => self.number().map(JsonValue::Plain),
            Some(_) | None => self.expected("a value"),
        }
    }

    /// Like [`Self::value`], without a call for the commonest types.
    #[inline(always)]
    fn skip_value(&mut self) -> JsonResult<()> {
        match self.peek() {
            Some(b'"') => self.string().map(drop),
            Some(b'0'..=b'9') => self.number().map(drop),
            Some(_) | None => self.value().map(drop),
        }
    }

    /// Reads an object. `each` is called with each key and must read its value.
    pub(super) fn object(&mut self, mut each: impl FnMut(&mut Self, Cow<'a, str>) -> JsonResult<()>) -> JsonResult<()> {
        self.take(b'{', "an object")?;
        self.enter_nested()?;
        if self.peek() == Some(b'}') {
            return self.close();
        }
        loop {
            if self.peek() != Some(b'"') {
                return self.expected("a key");
            }
            let key = self.string()?;
            self.take(b':', "\":\"")?;
            each(self, key)?;
            match self.peek() {
                Some(b',') => self.at += 1,
                Some(b'}') => return self.close(),
                Some(_) | None => return self.expected("\",\" or \"}\""),
            }
        }
    }

    /// Reads an array. `each` is called with each index and must read the item.
    fn array(&mut self, mut each: impl FnMut(&mut Self, usize) -> JsonResult<()>) -> JsonResult<()> {
        self.take(b'[', "an array")?;
        self.enter_nested()?;
        if self.peek() == Some(b']') {
            return self.close();
        }
        for position in 0.. {
            each(self, position)?;
            match self.peek() {
                Some(b',') => self.at += 1,
                Some(b']') => break,
                Some(_) | None => return self.expected("\",\" or \"]\""),
            }
        }
        self.close()
    }

    /// Reads an object or an array. Calls `each` at the start of each value, and stops once it returns false.
    fn members(&mut self, mut each: impl FnMut(&Self, Member<'_>) -> bool) -> JsonResult<()> {
        let mut is_stopped = false;
        let read = match self.peek() {
            Some(b'[') => {
                self.array(|reader, index| reader.skip_if(each(reader, Member::Index(index)), &mut is_stopped))
            }
            Some(_) | None => {
                self.object(|reader, key| reader.skip_if(each(reader, Member::Key(&key)), &mut is_stopped))
            }
        };
        if is_stopped { Ok(()) } else { read }
    }

    #[inline(always)]
    fn skip_if(&mut self, goes_on: bool, is_stopped: &mut bool) -> JsonResult<()> {
        *is_stopped = !goes_on;
        // Only an error ends the reading.
        if goes_on {
            self.skip_value()
        } else {
            Err(LineParseError { failure: PipelineErrorKind::Json, details: String::new() })
        }
    }

    fn enter_nested(&mut self) -> JsonResult<()> {
        self.depth += 1;
        if self.depth > JSON_DEPTH_MAX {
            let details = format!("more than {JSON_DEPTH_MAX} levels of nesting");
            return Err(LineParseError { failure: PipelineErrorKind::Json, details });
        }
        Ok(())
    }

    fn close(&mut self) -> JsonResult<()> {
        self.at += 1;
        self.depth -= 1;
        Ok(())
    }

    fn word(&mut self, word: &str) -> JsonResult<&'a str> {
        if !self.rest().starts_with(word.as_bytes()) {
            return self.expected("a value");
        }
        let start = self.at;
        self.at += word.len();
        Ok(&self.text[start..self.at])
    }

    #[inline]
    fn number(&mut self) -> JsonResult<&'a str> {
        let start = self.at;
        self.skip(b"-");
        match self.rest().first() {
            Some(b'0') => self.at += 1,
            _ => self.digits()?,
        }
        if self.skip(b".") {
            self.digits()?;
        }
        if self.skip(b"eE") {
            self.skip(b"+-");
            self.digits()?;
        }
        Ok(&self.text[start..self.at])
    }

    /// Consumes the next byte if it is in `any`.
    fn skip(&mut self, any: &[u8]) -> bool {
        let found = self.rest().first().is_some_and(|byte| any.contains(byte));
        self.at += usize::from(found);
        found
    }

    fn digits(&mut self) -> JsonResult<()> {
        let digits = self.rest().iter().take_while(|byte| byte.is_ascii_digit()).count();
        self.at += digits;
        if digits == 0 { self.expected("a digit") } else { Ok(()) }
    }

    /// Reads a string, starting at its opening quote.
    #[inline(always)]
    fn string(&mut self) -> JsonResult<Cow<'a, str>> {
        self.at += 1;
        let Some(end) = plain_string_len(self.rest()).map(|len| self.at + len) else { return self.any_string() };
        let start = std::mem::replace(&mut self.at, end + 1);
        Ok(Cow::Borrowed(&self.text[start..end]))
    }

    /// Reads the rest of a string that may have escapes or errors.
    fn any_string(&mut self) -> JsonResult<Cow<'a, str>> {
        let mut unescaped: Option<String> = None;
        loop {
            let Some(run) = memchr::memchr2(b'"', b'\\', self.rest()) else {
                self.at = self.text.len();
                return self.expected("a closing quote");
            };
            let piece = &self.text[self.at..self.at + run];
            if let Some(control) = piece.bytes().position(|byte| byte < 0x20 && !self.lenient) {
                self.at += control;
                return self.expected("an escaped control character");
            }
            self.at += run;
            let ends = self.rest()[0] == b'"';
            if ends {
                self.at += 1;
                return Ok(match unescaped {
                    None => Cow::Borrowed(piece),
                    Some(text) => Cow::Owned(text + piece),
                });
            }
            let text = unescaped.get_or_insert_default();
            text.push_str(piece);
            text.push(self.escape()?);
        }
    }

    /// Reads an escape sequence, starting at its backslash. An unpaired surrogate becomes U+FFFD.
    fn escape(&mut self) -> JsonResult<char> {
        self.at += 1;
        let character = match self.rest().first() {
            Some(b'u') => return self.unicode(),
            Some(b'n') => '\n',
            Some(b't') => '\t',
            Some(b'r') => '\r',
            Some(b'b') => '\u{8}',
            Some(b'f') => '\u{c}',
            Some(quoted @ (b'"' | b'\\' | b'/')) => char::from(*quoted),
            Some(_) | None => return self.expected("an escape sequence"),
        };
        self.at += 1;
        Ok(character)
    }

    fn unicode(&mut self) -> JsonResult<char> {
        self.at += 1;
        let first = self.hex()?;
        if !(0xd800..0xdc00).contains(&first) || !self.rest().starts_with(b"\\u") {
            return Ok(char::from_u32(first).unwrap_or(char::REPLACEMENT_CHARACTER));
        }
        let before = self.at;
        self.at += 2;
        let second = self.hex()?;
        if !(0xdc00..0xe000).contains(&second) {
            self.at = before;
            return Ok(char::REPLACEMENT_CHARACTER);
        }
        let pair = 0x1_0000 + ((first - 0xd800) << 10) + (second - 0xdc00);
        Ok(char::from_u32(pair).expect("a surrogate pair encodes a valid character"))
    }

    fn hex(&mut self) -> JsonResult<u32> {
        let digits = self.rest().get(..4).filter(|digits| digits.iter().all(u8::is_ascii_hexdigit));
        let Some(digits) = digits else { return self.expected("four hexadecimal digits") };
        self.at += 4;
        Ok(digits
            .iter()
            .fold(0, |code, digit| code * 16 + char::from(*digit).to_digit(16).expect("the digits were checked above")))
    }
}

/// Returns the position of the closing quote, if no backslash or control character precedes it and it is not in the last few bytes. Most
/// strings are too short for a vectorized search, so this tests eight bytes at a time.
#[inline]
fn plain_string_len(text: &[u8]) -> Option<usize> {
    const ONES: u64 = u64::from_le_bytes([1; 8]);
    for (start, word) in (0..).step_by(8).zip(text.as_chunks().0) {
        // The lowest byte that is below `bound` gets its top bit set. A borrow can mark higher ones too.
        let below = |word: u64, bound: u8| word.wrapping_sub(ONES * u64::from(bound)) & !word & (ONES << 7);
        let word = u64::from_le_bytes(*word);
        let equal = |byte: u8| below(word ^ (ONES * u64::from(byte)), 1);
        let special = equal(b'"') | equal(b'\\') | below(word, b' ');
        if special != 0 {
            return Some(start + special.trailing_zeros() as usize / 8).filter(|at| text[*at] == b'"');
        }
    }
    None
}

/// Unescapes a quoted string. Returns `None` if it has an invalid JSON escape.
pub(crate) fn unescaped(quoted: &str) -> Option<Cow<'_, str>> {
    JsonReader { text: quoted, at: 0, depth: 0, lenient: true }.string().ok()
}

/// An object key or array index in a path.
#[derive(Debug, PartialEq)]
enum JsonPathStep {
    Key(String),
    Index(usize),
}

/// The key of an object's member, or the index of an array's item.
#[derive(Clone, Copy, PartialEq)]
enum Member<'k> {
    Key(&'k str),
    Index(usize),
}

impl JsonPathStep {
    #[inline]
    fn selects(&self, member: Member<'_>) -> bool {
        match self {
            Self::Key(key) => member == Member::Key(key),
            Self::Index(index) => member == Member::Index(*index),
        }
    }
}

/// A JSON path such as `a.b[0]["c d"]`.
#[derive(Debug, PartialEq)]
struct JsonPath(Vec<JsonPathStep>);

impl JsonPath {
    fn new(text: &str) -> Result<Self, QueryError> {
        let invalid = |why: &str| invalid_argument("JSON path", text, why);
        let mut parts = Vec::new();
        let mut rest = text;
        loop {
            if let Some(inner) = rest.strip_prefix('[') {
                let mut reader = JsonReader::new(inner);
                let value = reader.value().map_err(|error| invalid(&error.details))?;
                let part = match value {
                    JsonValue::Text(key) => JsonPathStep::Key(key.into_owned()),
                    JsonValue::Plain(number) => {
                        JsonPathStep::Index(number.parse().map_err(|_| invalid("invalid array index"))?)
                    }
                    JsonValue::Null | JsonValue::Nested(_) => {
                        return Err(invalid("expected a quoted key or an array index in brackets"));
                    }
                };
                parts.push(part);
                reader.take(b']', "\"]\"").map_err(|error| invalid(&error.details))?;
                rest = &inner[reader.at..];
            } else {
                let key = if parts.is_empty() {
                    rest
                } else {
                    rest.strip_prefix('.').ok_or_else(|| invalid("expected \".\" or \"[\" between path elements"))?
                };
                let end = key.find(|c: char| !c.is_ascii_alphanumeric() && c != '_').unwrap_or(key.len());
                if end == 0 || key.starts_with(|first: char| first.is_ascii_digit()) {
                    return Err(invalid(r#"expected a key of ASCII letters, digits and _, or any key as ["key"]"#));
                }
                parts.push(JsonPathStep::Key(key[..end].to_owned()));
                rest = &key[end..];
            }
            if parts.len() > JSON_DEPTH_MAX {
                return Err(invalid("too many path elements"));
            }
            if rest.is_empty() {
                return Ok(Self(parts));
            }
        }
    }

    /// Returns the value at the path, unless it is absent or a syntax error comes first.
    fn find<'a>(parts: &[JsonPathStep], mut reader: JsonReader<'a>) -> Option<JsonValue<'a>> {
        let Some((part, rest)) = parts.split_first() else { return reader.value().ok() };
        let mut found = None;
        let _ = reader.members(|reader, member| {
            let is_here = part.selects(member);
            found = is_here.then(|| Self::find(rest, reader.clone())).flatten();
            !is_here
        });
        found
    }
}

/// The `| json` stage, with or without paths.
pub(super) struct JsonParser {
    paths: Vec<(String, JsonPath)>,
    dialect: Dialect,
}

impl JsonParser {
    /// Compiles a `| json` stage. Returns a parse error if a JSON path is invalid.
    pub(super) fn new(extractions: &[LabelExtraction], dialect: Dialect) -> Result<Self, QueryError> {
        let path = |LabelExtraction { label, expression }: &LabelExtraction| {
            let is_key = label == expression && !label.is_ascii();
            Ok((
                label.clone(),
                if is_key { JsonPath(vec![JsonPathStep::Key(label.clone())]) } else { JsonPath::new(expression)? },
            ))
        };
        extractions.iter().map(path).collect::<Result<_, _>>().map(|paths| Self { paths, dialect })
    }

    /// Returns the object keys in the paths.
    pub(super) fn keys(&self) -> impl Iterator<Item = &str> {
        let steps = self.paths.iter().flat_map(|(_, JsonPath(steps))| steps);
        steps.filter_map(|step| if let JsonPathStep::Key(key) = step { Some(key.as_str()) } else { None })
    }
}

impl LineParser for JsonParser {
    fn parse<'l>(&'l self, line: &'l str, found: LabelSink<'_, 'l>) -> Result<(), LineParseError> {
        if self.paths.is_empty() {
            return flatten(line, self.dialect, found);
        }
        // For each path, whether its first step has been met, and its value.
        let mut values: Vec<(bool, Option<JsonValue<'l>>)> = self.paths.iter().map(|_| (false, None)).collect();
        let mut missing = values.len();
        let mut read = JsonReader::new(line).members(|reader, member| {
            for ((_, JsonPath(steps)), (is_met, value)) in self.paths.iter().zip(&mut values) {
                if !*is_met && steps[0].selects(member) {
                    (*is_met, *value) = (true, JsonPath::find(&steps[1..], reader.clone()));
                    missing -= usize::from(value.is_some());
                }
            }
            missing > 0
        });
        for ((label, _), (_, value)) in self.paths.iter().zip(values) {
            match value {
                Some(JsonValue::Text(text)) => found(Cow::Borrowed(label), text)?,
                Some(JsonValue::Plain(text) | JsonValue::Nested(text)) => found(Cow::Borrowed(label), text.into())?,
                Some(JsonValue::Null) => {}
                // A syntax error counts only if it hides a value.
                None => std::mem::replace(&mut read, Ok(()))?,
            }
        }
        Ok(())
    }

    fn parse_named<'l>(&'l self, line: &'l str, names: &[String], found: LabelSink<'_, 'l>) {
        if self.paths.is_empty() { flatten_wanted(line, names, found) } else { drop(self.parse(line, found)) }
    }
}

/// The scalar values collected from a nested JSON object, each named by its keys joined with `_`.
#[derive(Default)]
struct FlattenedObject<'l, 'w> {
    /// If set, other names are skipped.
    wanted: Option<&'w [String]>,
    scalars: Vec<(Cow<'l, str>, Cow<'l, str>)>,
    bytes: usize,
    /// The keys that lead to the nested object being read, joined with `_`. Empty at the top level.
    prefix: String,
}

/// Extracts the scalars of an object up to the first error, joining nested keys with `_`. Skips arrays and `null`.
pub(super) fn flatten<'l>(line: &'l str, dialect: Dialect, found: LabelSink<'_, 'l>) -> Result<(), LineParseError> {
    let mut flat = FlattenedObject::default();
    let read = flat.read(line);
    if read.is_ok() || dialect != Dialect::V1 {
        flat.scalars.into_iter().try_for_each(|(name, value)| found(name, value))?;
    }
    read
}

/// Like [`flatten`], for some names.
pub(super) fn flatten_wanted<'l>(line: &'l str, names: &[String], found: LabelSink<'_, 'l>) {
    let mut flat = FlattenedObject { wanted: Some(names), ..FlattenedObject::default() };
    let _ = flat.read(line);
    let _ = flat.scalars.into_iter().try_for_each(|(name, value)| found(name, value));
}

/// Maps each label that a plain `| json` would extract to its JSON path. Stops at the first syntax error.
pub(crate) fn paths(line: &str, spelling: Spelling) -> BTreeMap<String, Vec<String>> {
    type JsonPathsByLabel = BTreeMap<String, Vec<String>>;
    fn walk(
        reader: &mut JsonReader<'_>,
        spelling: Spelling,
        path: &mut Vec<String>,
        paths: &mut JsonPathsByLabel,
    ) -> JsonResult<()> {
        reader.object(|reader, key| {
            path.push(key.into_owned());
            if reader.peek() == Some(b'{') {
                walk(reader, spelling, path, paths)?;
            } else if !matches!(reader.value()?, JsonValue::Null | JsonValue::Nested(_)) {
                paths.entry(spelling.name_of(&path.join("_")).into_owned()).or_insert_with(|| path.clone());
            }
            path.pop();
            Ok(())
        })
    }
    let mut paths = JsonPathsByLabel::new();
    // On a syntax error, keep the paths found so far.
    let _ = walk(&mut JsonReader::new(line), spelling, &mut Vec::new(), &mut paths);
    paths
}

impl<'l> FlattenedObject<'l, '_> {
    fn read(&mut self, line: &'l str) -> JsonResult<()> {
        JsonReader::new(line).object(|reader, key| match reader.peek() {
            Some(b'{') => {
                self.prefix.push_str(&field_name(&key));
                self.nested(reader)?;
                self.prefix.clear();
                Ok(())
            }
            Some(_) | None => {
                let (name, value) = (into_field_name(key), scalar(reader)?);
                value.filter(|_| self.wants(&name)).map_or(Ok(()), |value| self.add(name, value))
            }
        })
    }

    fn nested(&mut self, reader: &mut JsonReader<'l>) -> JsonResult<()> {
        reader.object(|reader, key| {
            let end = self.prefix.len();
            self.prefix.push('_');
            push_field_name(&mut self.prefix, &key);
            if reader.peek() == Some(b'{') {
                self.nested(reader)?;
            } else if let Some(value) = scalar(reader)?.filter(|_| self.wants(&self.prefix)) {
                self.add(Cow::Owned(self.prefix.clone()), value)?;
            }
            self.prefix.truncate(end);
            Ok(())
        })
    }

    #[inline]
    fn wants(&self, name: &str) -> bool {
        // The lengths are compared first, because all keys of an object may share a very long prefix.
        let is_named = |wanted: &[String]| {
            wanted.iter().any(|wanted| name.len() <= size_of::<char>() * wanted.len())
                && matches_any_name(wanted, name)
                && self.scalars.iter().all(|(known, _)| known != name)
        };
        !name.is_empty() && self.wanted.is_none_or(is_named)
    }

    /// Adds a scalar. Checks the per-record limits as it goes, to bound memory use.
    fn add(&mut self, name: Cow<'l, str>, value: Cow<'l, str>) -> JsonResult<()> {
        self.bytes += name.len() + value.len();
        if self.bytes > FIELD_BYTES_PER_RECORD_MAX {
            return Err(LabelLimitExceeded::Bytes.into());
        }
        if self.scalars.len() >= FIELDS_PER_RECORD_MAX {
            return Err(LabelLimitExceeded::Labels.into());
        }
        self.scalars.push((name, value));
        Ok(())
    }
}

/// Reads the value of a member. Returns it if it is a scalar that an error has not cut short, as in `"ms":12` at the end of a line.
#[inline]
fn scalar<'l>(reader: &mut JsonReader<'l>) -> JsonResult<Option<Cow<'l, str>>> {
    Ok(match (reader.value()?, reader.peek()) {
        (JsonValue::Text(text), Some(b',' | b'}') | None) => Some(text),
        (JsonValue::Plain(text), Some(b',' | b'}')) => Some(Cow::Borrowed(text)),
        (JsonValue::Text(_) | JsonValue::Plain(_) | JsonValue::Null | JsonValue::Nested(_), _) => None,
    })
}
