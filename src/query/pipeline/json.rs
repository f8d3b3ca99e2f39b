//! The `| json` parser. Extracts all scalars of a JSON object, or the values at given paths, as labels. Numbers keep their original text,
//! and strings are copied only if they need unescaping.
//!
//! The line must start with a JSON object (RFC 8259) or, if paths are given, an object or array. Text after it, or after the value that a
//! path selects, is ignored, so the line may be truncated there. If a key occurs twice in an object, the first value wins.

use std::borrow::Cow;
use std::collections::BTreeMap;

use memchr::memchr2;
use millpond_base::label::{field_name, label_name, push_field_name};
use millpond_base::limits::{FIELD_BYTES_PER_RECORD_MAX, FIELDS_PER_RECORD_MAX, JSON_DEPTH_MAX};

use super::fields::{LabelLimitExceeded, into_field_name};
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

    fn rest(&self) -> &'a [u8] {
        &self.text.as_bytes()[self.at..]
    }

    fn expected<T>(&self, what: &str) -> JsonResult<T> {
        let found = match self.text[self.at..].chars().next() {
            Some(character) => format!("{character:?}"),
            None => "the end".to_owned(),
        };
        let details = format!("expected {what}, found {found} at byte {}", self.at);
        Err(LineParseError { failure: PipelineErrorKind::Json, details })
    }

    /// Skips whitespace and returns the next byte without consuming it.
    fn peek(&mut self) -> Option<u8> {
        let space = self.rest().iter().take_while(|byte| matches!(byte, b' ' | b'\t' | b'\n' | b'\r')).count();
        self.at += space;
        self.rest().first().copied()
    }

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
                self.object(&mut |reader, _| reader.value().map(|_| ()))?;
                Ok(JsonValue::Nested(&self.text[start..self.at]))
            }
            Some(b'[') => {
                let start = self.at;
                self.array(&mut |reader, _| reader.value().map(|_| ()))?;
                Ok(JsonValue::Nested(&self.text[start..self.at]))
            }
            Some(b't') => self.word("true").map(JsonValue::Plain),
            Some(b'f') => self.word("false").map(JsonValue::Plain),
            Some(b'n') => self.word("null").map(|_| JsonValue::Null),
            Some(b'-' | b'0'..=b'9') => self.number().map(JsonValue::Plain),
            Some(_) | None => self.expected("a value"),
        }
    }

    /// Reads an object. `each` is called with each key and must read its value.
    pub(super) fn object(&mut self, each: &mut dyn FnMut(&mut Self, Cow<'a, str>) -> JsonResult<()>) -> JsonResult<()> {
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
    fn array(&mut self, each: &mut dyn FnMut(&mut Self, usize) -> JsonResult<()>) -> JsonResult<()> {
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
    fn string(&mut self) -> JsonResult<Cow<'a, str>> {
        self.at += 1;
        let mut unescaped: Option<String> = None;
        loop {
            let Some(run) = memchr2(b'"', b'\\', self.rest()) else {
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

/// Unescapes a quoted string. Returns `None` if it has an invalid JSON escape.
pub(super) fn unescaped(quoted: &str) -> Option<Cow<'_, str>> {
    JsonReader { text: quoted, at: 0, depth: 0, lenient: true }.string().ok()
}

/// An object key or array index in a path.
#[derive(Debug, PartialEq)]
enum JsonPathStep {
    Key(String),
    Index(usize),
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
                    return Err(invalid("expected a key"));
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

    /// Returns the value at the path, if any.
    fn find<'a>(parts: &[JsonPathStep], reader: &mut JsonReader<'a>) -> JsonResult<Option<JsonValue<'a>>> {
        let Some((part, rest)) = parts.split_first() else { return reader.value().map(Some) };
        let mut found = None;
        let mut met = false;
        let mut visit = |reader: &mut JsonReader<'a>, here: bool| {
            if here && !met {
                met = true;
                found = Self::find(rest, reader)?;
                Ok(())
            } else {
                reader.value().map(|_| ())
            }
        };
        let read = match (part, reader.peek()) {
            (JsonPathStep::Key(wanted), Some(b'{')) => reader.object(&mut |reader, key| visit(reader, key == *wanted)),
            (JsonPathStep::Index(wanted), Some(b'[')) => reader.array(&mut |reader, at| visit(reader, at == *wanted)),
            (JsonPathStep::Key(_) | JsonPathStep::Index(_), _) => reader.value().map(|_| ()),
        };
        // Ignore JSON syntax errors that come after the value was found.
        if found.is_none() { read.map(|()| None) } else { Ok(found) }
    }
}

/// The `| json` stage, with or without paths.
pub(super) struct JsonParser(Vec<(String, JsonPath)>);

impl JsonParser {
    /// Compiles a `| json` stage. Returns a parse error if a JSON path is invalid.
    pub(super) fn new(extractions: &[LabelExtraction]) -> Result<Self, QueryError> {
        let path = |LabelExtraction { label, expression }: &LabelExtraction| {
            let is_key = label == expression && !label.is_ascii();
            Ok((
                label.clone(),
                if is_key { JsonPath(vec![JsonPathStep::Key(label.clone())]) } else { JsonPath::new(expression)? },
            ))
        };
        extractions.iter().map(path).collect::<Result<_, _>>().map(Self)
    }

    /// Returns the object keys in the paths.
    pub(super) fn keys(&self) -> impl Iterator<Item = &str> {
        let steps = self.0.iter().flat_map(|(_, JsonPath(steps))| steps);
        steps.filter_map(|step| if let JsonPathStep::Key(key) = step { Some(key.as_str()) } else { None })
    }
}

impl LineParser for JsonParser {
    fn parse<'l>(&'l self, line: &'l str, found: LabelSink<'_, 'l>) -> Result<(), LineParseError> {
        if self.0.is_empty() {
            return flatten(line, found);
        }
        for (label, JsonPath(path)) in &self.0 {
            let mut reader = JsonReader::new(line);
            if !matches!(reader.peek(), Some(b'{' | b'[')) {
                return reader.expected("an object");
            }
            let value = JsonPath::find(path, &mut reader)?;
            let value = match value {
                Some(JsonValue::Text(text)) => text,
                Some(JsonValue::Plain(text) | JsonValue::Nested(text)) => Cow::Borrowed(text),
                Some(JsonValue::Null) | None => continue,
            };
            found(Cow::Borrowed(label), value)?;
        }
        Ok(())
    }
}

/// The scalar values collected from a nested JSON object, each named by its keys joined with `_`.
#[derive(Default)]
struct FlattenedObject<'l, 'w> {
    /// If set, other names are skipped.
    is_wanted: Option<&'w dyn Fn(&str) -> bool>,
    scalars: Vec<(Cow<'l, str>, Cow<'l, str>)>,
    bytes: usize,
    /// The keys that lead to the nested object being read, joined with `_`. Empty at the top level.
    prefix: String,
}

/// Extracts the scalars of an object, joining nested keys with `_`. Skips arrays and `null`.
pub(super) fn flatten<'l>(line: &'l str, found: LabelSink<'_, 'l>) -> Result<(), LineParseError> {
    let mut flat = FlattenedObject::default();
    flat.read(line)?;
    flat.scalars.into_iter().try_for_each(|(name, value)| Ok(found(name, value)?))
}

/// Like [`flatten`], for some names, up to the first syntax error.
pub(super) fn flatten_wanted<'l>(
    line: &'l str,
    is_wanted: &dyn Fn(&str) -> bool,
    found: LabelSink<'_, 'l>,
) -> Result<(), LineParseError> {
    let mut flat = FlattenedObject { is_wanted: Some(is_wanted), ..FlattenedObject::default() };
    if flat.read(line).is_err() {
        // A number at the end of the line may have lost digits.
        flat.scalars.pop_if(|(_, value)| value.as_bytes().as_ptr_range().end == line.as_bytes().as_ptr_range().end);
    }
    flat.scalars.into_iter().try_for_each(|(name, value)| Ok(found(name, value)?))
}

/// Maps each label that a plain `| json` would extract to its JSON path. Stops at the first syntax error.
pub(crate) fn paths(line: &str) -> BTreeMap<String, Vec<String>> {
    type JsonPathsByLabel = BTreeMap<String, Vec<String>>;
    fn walk(reader: &mut JsonReader<'_>, path: &mut Vec<String>, paths: &mut JsonPathsByLabel) -> JsonResult<()> {
        reader.object(&mut |reader, key| {
            path.push(key.into_owned());
            if reader.peek() == Some(b'{') {
                walk(reader, path, paths)?;
            } else if !matches!(reader.value()?, JsonValue::Null | JsonValue::Nested(_)) {
                paths.entry(label_name(&path.join("_")).into_owned()).or_insert_with(|| path.clone());
            }
            path.pop();
            Ok(())
        })
    }
    let mut paths = JsonPathsByLabel::new();
    // On a syntax error, keep the paths found so far.
    let _ = walk(&mut JsonReader::new(line), &mut Vec::new(), &mut paths);
    paths
}

impl<'l> FlattenedObject<'l, '_> {
    fn read(&mut self, line: &'l str) -> JsonResult<()> {
        JsonReader::new(line).object(&mut |reader, key| match reader.peek() {
            Some(b'{') => {
                self.prefix.push_str(&field_name(&key));
                self.nested(reader)?;
                self.prefix.clear();
                Ok(())
            }
            Some(_) | None => self.add(into_field_name(key), reader.value()?),
        })
    }

    fn nested(&mut self, reader: &mut JsonReader<'l>) -> JsonResult<()> {
        reader.object(&mut |reader, key| {
            let end = self.prefix.len();
            self.prefix.push('_');
            push_field_name(&mut self.prefix, &key);
            match reader.peek() {
                Some(b'{') => self.nested(reader)?,
                Some(_) | None => {
                    let value = reader.value()?;
                    if !matches!(value, JsonValue::Null | JsonValue::Nested(_)) {
                        self.add(Cow::Owned(self.prefix.clone()), value)?;
                    }
                }
            }
            self.prefix.truncate(end);
            Ok(())
        })
    }

    /// Adds a scalar. Checks the per-record limits as it goes, to bound memory use.
    fn add(&mut self, name: Cow<'l, str>, value: JsonValue<'l>) -> JsonResult<()> {
        let value = match value {
            JsonValue::Text(text) => text,
            JsonValue::Plain(text) => Cow::Borrowed(text),
            JsonValue::Null | JsonValue::Nested(_) => return Ok(()),
        };
        if name.is_empty() || self.is_wanted.is_some_and(|is_wanted| !is_wanted(&name)) {
            return Ok(());
        }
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
