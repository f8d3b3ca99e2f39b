//! JSON and logfmt parsers for label extraction.

/// A JSON value and its source text.
pub(super) struct ParsedJsonValue<'a> {
    raw: &'a str,
    kind: ParsedJsonKind<'a>,
    /// Whether the value is complete. A truncated value holds everything before the error.
    is_complete: bool,
}

enum ParsedJsonKind<'a> {
    Text(String),
    /// A number or boolean, kept as source text.
    Bare,
    Null,
    Array(Vec<ParsedJsonValue<'a>>),
    Object(Vec<(String, ParsedJsonValue<'a>)>),
}

impl<'a> ParsedJsonValue<'a> {
    /// Parses a complete document with no trailing text.
    pub(super) fn parse(text: &'a str) -> Option<Self> {
        let mut rest = text;
        let value = value(&mut rest).filter(|value| value.is_complete)?;
        rest.trim_start_matches(SPACE).is_empty().then_some(value)
    }

    /// Parses a JSON value at the start of the text, even if it is truncated, ignoring what follows.
    pub(super) fn parse_prefix(text: &'a str) -> Option<Self> {
        value(&mut { text })
    }

    pub(super) fn is_complete(&self) -> bool {
        self.is_complete
    }

    pub(super) fn is_list(&self) -> bool {
        matches!(self.kind, ParsedJsonKind::Array(_))
    }

    pub(super) fn is_object(&self) -> bool {
        matches!(self.kind, ParsedJsonKind::Object(_))
    }

    /// Flattens an object of `line`, joining nested names with `_`. Nulls and arrays are skipped, and so is a value that may be cut short.
    pub(super) fn properties(&self, line: &str) -> Vec<(String, String)> {
        let ParsedJsonKind::Object(fields) = &self.kind else { return Vec::new() };
        let mut found = Vec::new();
        for (name, field) in fields {
            let after =
                line[field.raw.as_ptr().addr() - line.as_ptr().addr() + field.raw.len()..].trim_start_matches(SPACE);
            let is_ended = after.starts_with([',', '}']);
            match &field.kind {
                ParsedJsonKind::Text(text) if is_ended || after.is_empty() => found.push((name.clone(), text.clone())),
                ParsedJsonKind::Bare if is_ended => found.push((name.clone(), field.raw.to_owned())),
                ParsedJsonKind::Text(_) | ParsedJsonKind::Bare | ParsedJsonKind::Null | ParsedJsonKind::Array(_) => {}
                ParsedJsonKind::Object(_) => {
                    found.extend(
                        field.properties(line).into_iter().map(|(inner, text)| (format!("{name}_{inner}"), text)),
                    );
                }
            }
        }
        found
    }

    /// Returns the top-level string fields.
    pub(super) fn texts(&self) -> Vec<(String, String)> {
        let ParsedJsonKind::Object(fields) = &self.kind else { return Vec::new() };
        let text = |(name, field): &(String, ParsedJsonValue<'_>)| match &field.kind {
            ParsedJsonKind::Text(text) => Some((name.clone(), text.clone())),
            ParsedJsonKind::Bare | ParsedJsonKind::Null | ParsedJsonKind::Array(_) | ParsedJsonKind::Object(_) => None,
        };
        fields.iter().filter_map(text).collect()
    }

    /// Returns the label value at a path such as `a.b[0]["c d"]`. Arrays and objects are returned as JSON. Returns `None` if there is no
    /// complete value at the path, and `Some(None)` for null.
    pub(super) fn at(&self, path: &str) -> Option<Option<String>> {
        let mut here = self;
        for step in steps(path) {
            here = match (&here.kind, step) {
                (ParsedJsonKind::Object(fields), JsonPathElement::Name(name)) => {
                    &fields.iter().find(|field| field.0 == name)?.1
                }
                (ParsedJsonKind::Array(items), JsonPathElement::Index(at)) => items.get(at)?,
                _ => return None,
            };
        }
        here.is_complete.then(|| match &here.kind {
            ParsedJsonKind::Text(text) => Some(text.clone()),
            ParsedJsonKind::Null => None,
            ParsedJsonKind::Bare | ParsedJsonKind::Array(_) | ParsedJsonKind::Object(_) => Some(here.raw.to_owned()),
        })
    }
}

/// Returns the keys and values that `| extract()` finds in a line, in order.
pub(super) fn line_keys(line: &str) -> Vec<(String, String)> {
    if line.trim_start_matches(SPACE).starts_with('{') {
        return ParsedJsonValue::parse_prefix(line).map(|json| json.properties(line)).unwrap_or_default();
    }
    logfmt_keys(line).into_iter().map(|(key, value, _)| (key, value)).collect()
}

/// Returns the keys and values that `| extract()` finds in a text line, each with the text after it.
pub(super) fn logfmt_keys(line: &str) -> Vec<(String, String, &str)> {
    logfmt_pairs(line, false, &['"']).0.into_iter().filter(|(_, value, _)| !value.is_empty()).collect()
}

const SPACE: [char; 4] = [' ', '\t', '\r', '\n'];

fn value<'a>(rest: &mut &'a str) -> Option<ParsedJsonValue<'a>> {
    *rest = rest.trim_start_matches(SPACE);
    let from = *rest;
    let (kind, is_complete) = match from.chars().next()? {
        '"' => (ParsedJsonKind::Text(quoted(rest)?), true),
        '{' => {
            let (fields, is_complete) = list(rest, '}', |rest| {
                *rest = rest.trim_start_matches(SPACE);
                let name = quoted(rest)?;
                *rest = rest.trim_start_matches(SPACE).strip_prefix(':')?;
                value(rest).map(|value| (value.is_complete, (name, value)))
            });
            (ParsedJsonKind::Object(fields), is_complete)
        }
        '[' => {
            let (items, is_complete) = list(rest, ']', |rest| value(rest).map(|value| (value.is_complete, value)));
            (ParsedJsonKind::Array(items), is_complete)
        }
        _ => (word(rest)?, true),
    };
    Some(ParsedJsonValue { raw: &from[..from.len() - rest.len()], kind, is_complete })
}

/// Parses a leading number, boolean or null. Undocumented: it ends where the grammar allows no more, so `007` is `0` followed by an error.
fn word<'a>(rest: &mut &'a str) -> Option<ParsedJsonKind<'a>> {
    if let Some(after) = rest.strip_prefix("null") {
        *rest = after;
        return Some(ParsedJsonKind::Null);
    }
    *rest = rest.strip_prefix("true").or(rest.strip_prefix("false")).or_else(|| after_number(rest))?;
    Some(ParsedJsonKind::Bare)
}

/// Returns the text after a leading number.
fn after_number(text: &str) -> Option<&str> {
    fn after_digits(text: &str) -> Option<&str> {
        Some(text.trim_start_matches(|character: char| character.is_ascii_digit()))
            .filter(|rest| rest.len() < text.len())
    }
    let unsigned = text.strip_prefix('-').unwrap_or(text);
    let mut rest = unsigned.strip_prefix('0').or_else(|| after_digits(unsigned))?;
    if let Some(fraction) = rest.strip_prefix('.') {
        rest = after_digits(fraction)?;
    }
    if let Some(exponent) = rest.strip_prefix(['e', 'E']) {
        rest = after_digits(exponent.strip_prefix(['+', '-']).unwrap_or(exponent))?;
    }
    Some(rest)
}

/// Parses comma-separated items up to `close`, and returns whether `close` was found. `item` also returns whether its item is complete.
fn list<'a, T>(
    rest: &mut &'a str,
    close: char,
    mut item: impl FnMut(&mut &'a str) -> Option<(bool, T)>,
) -> (Vec<T>, bool) {
    *rest = rest[1..].trim_start_matches(SPACE);
    let mut items = Vec::new();
    let mut has_more = !rest.starts_with(close);
    while has_more {
        let Some((is_complete, next)) = item(rest) else { return (items, false) };
        items.push(next);
        if !is_complete {
            return (items, false);
        }
        *rest = rest.trim_start_matches(SPACE);
        has_more = rest.starts_with(',');
        *rest = rest.strip_prefix(',').unwrap_or(rest);
    }
    let after = rest.strip_prefix(close);
    *rest = after.unwrap_or(rest);
    (items, after.is_some())
}

/// Parses a leading JSON string.
fn quoted(rest: &mut &str) -> Option<String> {
    let mut after = *rest;
    let text = quoted_with_controls(&mut after)?;
    if rest[..rest.len() - after.len()].bytes().any(|byte| byte < b' ') {
        return None;
    }
    *rest = after;
    Some(text)
}

/// Parses a leading double-quoted string, which may contain unescaped control characters.
fn quoted_with_controls(rest: &mut &str) -> Option<String> {
    let mut text = String::new();
    let mut characters = rest.strip_prefix('"')?.chars();
    loop {
        match characters.next()? {
            '"' => {
                *rest = characters.as_str();
                return Some(text);
            }
            '\\' => match characters.next()? {
                'n' => text.push('\n'),
                't' => text.push('\t'),
                'r' => text.push('\r'),
                'b' => text.push('\u{8}'),
                'f' => text.push('\u{c}'),
                'u' => {
                    // Consecutive escapes are decoded together, because two may be a surrogate pair.
                    let (mut units, mut next) = (Vec::new(), Some(characters.as_str()));
                    while let Some(escape) = next {
                        let (code, after) = escape.split_at_checked(4)?;
                        units.push(u16::from_str_radix(code, 16).ok().filter(|_| !code.starts_with('+'))?);
                        (characters, next) = (after.chars(), after.strip_prefix("\\u"));
                    }
                    text.push_str(&String::from_utf16_lossy(&units));
                }
                character if "\"\\/".contains(character) => text.push(character),
                _ => return None,
            },
            character => text.push(character),
        }
    }
}

enum JsonPathElement {
    Name(String),
    Index(usize),
}

fn steps(path: &str) -> Vec<JsonPathElement> {
    let (mut steps, mut rest) = (Vec::new(), path);
    while !rest.is_empty() {
        if let Some(inside) = rest.strip_prefix('[') {
            let mut after = inside;
            match quoted(&mut after) {
                Some(name) => steps.push(JsonPathElement::Name(name)),
                None => {
                    let end = inside.find(']').expect("generated JSON paths are valid");
                    steps.push(JsonPathElement::Index(
                        inside[..end].parse().expect("generated array indexes are valid"),
                    ));
                    after = &inside[end..];
                }
            }
            rest = after.strip_prefix(']').expect("generated JSON paths are valid");
        } else {
            rest = rest.strip_prefix('.').unwrap_or(rest);
            let end = rest.find(['.', '[']).unwrap_or(rest.len());
            steps.push(JsonPathElement::Name(rest[..end].to_owned()));
            rest = &rest[end..];
        }
    }
    steps
}

/// Parses logfmt pairs in order, and returns whether the whole line was parsed. A bare key gets an empty value. A malformed pair is
/// skipped, or stops parsing in strict mode.
pub(super) fn logfmt(line: &str, strict: bool) -> (Vec<(String, String)>, bool) {
    let (pairs, is_whole) = logfmt_pairs(line, strict, &['=', '"']);
    (pairs.into_iter().map(|(key, value, _)| (key, value)).collect(), is_whole)
}

/// `forbidden` lists the characters that an unquoted value cannot have.
fn logfmt_pairs<'l>(line: &'l str, strict: bool, forbidden: &[char]) -> (Vec<(String, String, &'l str)>, bool) {
    let (mut pairs, mut rest) = (Vec::new(), line.trim_start_matches(is_separator));
    while !rest.is_empty() {
        let word = rest.find(is_separator).unwrap_or(rest.len());
        match pair(rest, word, forbidden) {
            Some(((key, value), after)) => {
                pairs.push((key, value, after));
                rest = after;
            }
            None if strict => return (pairs, false),
            None => rest = &rest[word..],
        }
        rest = rest.trim_start_matches(is_separator);
    }
    (pairs, true)
}

/// Undocumented: a space or any control character before it in ASCII separates logfmt pairs, as in go-logfmt.
fn is_separator(character: char) -> bool {
    character <= ' '
}

/// Parses the leading pair and returns it with the remaining text. `word` is the offset of the first separator.
fn pair<'a>(text: &'a str, word: usize, forbidden: &[char]) -> Option<((String, String), &'a str)> {
    let (key, value) = text[..word].split_once('=').unwrap_or((&text[..word], ""));
    if key.is_empty() || key.contains('"') {
        return None;
    }
    if value.starts_with('"') {
        let mut after = &text[key.len() + 1..];
        let value = quoted_with_controls(&mut after)?;
        return (after.is_empty() || after.starts_with(is_separator)).then_some(((key.to_owned(), value), after));
    }
    (!value.contains(forbidden)).then(|| ((key.to_owned(), value.to_owned()), &text[word..]))
}
