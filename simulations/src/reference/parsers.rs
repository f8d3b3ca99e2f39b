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

    /// Parses a complete value at the start of the text, ignoring what follows.
    pub(super) fn first(text: &'a str) -> Option<Self> {
        Self::parse_prefix(text).filter(Self::is_complete)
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

    /// Flattens an object, joining nested names with `_`. Nulls and arrays are skipped.
    pub(super) fn properties(&self) -> Vec<(String, String)> {
        let ParsedJsonKind::Object(fields) = &self.kind else { return Vec::new() };
        let mut found = Vec::new();
        for (name, field) in fields {
            match &field.kind {
                ParsedJsonKind::Text(text) => found.push((name.clone(), text.clone())),
                ParsedJsonKind::Bare => found.push((name.clone(), field.raw.to_owned())),
                ParsedJsonKind::Null | ParsedJsonKind::Array(_) => {}
                ParsedJsonKind::Object(_) => {
                    found.extend(field.properties().into_iter().map(|(inner, text)| (format!("{name}_{inner}"), text)));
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

/// Parses a leading number, boolean or null.
fn word<'a>(rest: &mut &'a str) -> Option<ParsedJsonKind<'a>> {
    let end = rest.find(|character: char| !character.is_ascii_alphanumeric() && !"+-.".contains(character));
    let (word, after) = rest.split_at(end.unwrap_or(rest.len()));
    *rest = after;
    let number = super::texts::regex(r"^-?(0|[1-9]\d*)(\.\d+)?([eE][+-]?\d+)?$");
    match word {
        "null" => Some(ParsedJsonKind::Null),
        "true" | "false" => Some(ParsedJsonKind::Bare),
        word => number.is_match(word).then_some(ParsedJsonKind::Bare),
    }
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

/// Parses a leading double-quoted string.
fn quoted(rest: &mut &str) -> Option<String> {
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
                    let code = characters.as_str().get(..4)?;
                    characters = characters.as_str()[4..].chars();
                    text.push(char::from_u32(u32::from_str_radix(code, 16).ok()?).unwrap_or('\u{fffd}'));
                }
                character if "\"\\/".contains(character) => text.push(character),
                _ => return None,
            },
            character if character < ' ' => return None,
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
    let (mut pairs, mut rest) = (Vec::new(), line.trim_start());
    while !rest.is_empty() {
        let word = rest.find(char::is_whitespace).unwrap_or(rest.len());
        match pair(rest, word) {
            Some((pair, after)) => {
                pairs.push(pair);
                rest = after;
            }
            None if strict => return (pairs, false),
            None => rest = &rest[word..],
        }
        rest = rest.trim_start();
    }
    (pairs, true)
}

/// Parses the leading pair and returns it with the remaining text. `word` is the offset of the first whitespace.
fn pair(text: &str, word: usize) -> Option<((String, String), &str)> {
    let (key, value) = text[..word].split_once('=').unwrap_or((&text[..word], ""));
    if key.is_empty() || key.contains('"') {
        return None;
    }
    if value.starts_with('"') {
        let mut after = &text[key.len() + 1..];
        let value = quoted(&mut after)?;
        return (after.is_empty() || after.starts_with(char::is_whitespace))
            .then_some(((key.to_owned(), value), after));
    }
    (!value.contains(['=', '"'])).then(|| ((key.to_owned(), value.to_owned()), &text[word..]))
}
