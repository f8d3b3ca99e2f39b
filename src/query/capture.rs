//! LogQL pattern expressions such as `<ip> - <_> "<method> <_>"`. `<name>` and `<_>` are captures, and everything else is literal.
//!
//! As a parser (`| pattern`), an expression is anchored at the start of the line, and each capture ends at the first occurrence of the next
//! literal. If that literal is missing, the capture takes the rest of the line and parsing stops. As a filter (`|>`, `!>`), an expression
//! is anchored at both ends, and each `<_>` matches at least one character.

use memchr::memmem::Finder;

/// An invalid pattern expression.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PatternExprError {
    /// A `| pattern` expression has no named capture, so it would extract nothing.
    #[error("at least one named capture, such as <name>, is required")]
    NoName,
    /// A pattern in a line filter (`|>` or `!>`) has a named capture.
    #[error("named captures such as <{0}> are not allowed in a filter; write <_>")]
    NamedCaptureInFilter(String),
    /// Two captures are adjacent, so the end of the first is ambiguous.
    #[error("consecutive captures must be separated by literal text")]
    Adjacent,
    /// Two captures have the same name.
    #[error("the capture <{0}> occurs more than once")]
    DuplicateName(String),
}

#[derive(Clone, Debug)]
enum PatternPiece {
    /// A capture with its name, or `None` for `<_>`.
    CaptureSlot(Option<String>),
    Literal(Box<Finder<'static>>),
}

/// A compiled pattern expression. Matching takes linear time in the line length for each literal.
#[derive(Clone, Debug)]
pub struct PatternExpr {
    /// Alternating literals and captures.
    parts: Vec<PatternPiece>,
}

impl PatternExpr {
    /// Compiles an expression for `| pattern`. It needs at least one named capture, and names must be unique.
    pub fn parser(text: &str) -> Result<Self, PatternExprError> {
        let parts = parts(text)?;
        let mut names: Vec<&str> = parts.iter().filter_map(name).collect();
        if names.is_empty() {
            return Err(PatternExprError::NoName);
        }
        names.sort_unstable();
        match names.windows(2).find(|pair| pair[0] == pair[1]) {
            Some(pair) => Err(PatternExprError::DuplicateName(pair[0].to_owned())),
            None => Ok(Self { parts }),
        }
    }

    /// Compiles an expression for a line filter. Named captures are not allowed. The empty expression matches empty lines.
    pub fn filter(text: &str) -> Result<Self, PatternExprError> {
        let parts = parts(text)?;
        match parts.iter().find_map(name) {
            Some(name) => Err(PatternExprError::NamedCaptureInFilter(name.to_owned())),
            None => Ok(Self { parts }),
        }
    }

    /// Returns the named captures and their values in order, stopping where the line no longer matches.
    pub fn captures<'a>(&self, line: &'a str) -> impl Iterator<Item = (&str, &'a str)> {
        let mut parts = self.parts.iter().peekable();
        let mut rest = Some(line);
        if let Some(PatternPiece::Literal(literal)) = parts.peek() {
            rest = split(literal, line).filter(|(before, _)| before.is_empty()).map(|(_, after)| after);
            parts.next();
        }
        std::iter::from_fn(move || {
            loop {
                let Some(PatternPiece::CaptureSlot(name)) = parts.next() else { return None };
                let from = rest?;
                let found = match parts.next() {
                    Some(PatternPiece::Literal(literal)) => split(literal, from),
                    Some(PatternPiece::CaptureSlot(_)) | None => None,
                };
                let value = found.map_or(from, |(before, _)| before);
                rest = found.map(|(_, after)| after);
                if let Some(name) = name {
                    return Some((name.as_str(), value));
                }
            }
        })
    }

    /// Returns the longest literal, which every matching line contains. Empty if there are no literals.
    pub fn longest_literal(&self) -> &[u8] {
        let literals = self.parts.iter().map(|part| match part {
            PatternPiece::Literal(literal) => literal.needle(),
            PatternPiece::CaptureSlot(_) => &[],
        });
        literals.max_by_key(|literal| literal.len()).unwrap_or_default()
    }

    /// Returns true if the whole line matches.
    pub fn is_match(&self, line: impl AsRef<[u8]>) -> bool {
        let mut rest = line.as_ref();
        // The minimum number of bytes that the preceding `<_>` must match before the next literal: 1, or 0 if there is no capture.
        let mut gap = 0;
        for (at, part) in self.parts.iter().enumerate() {
            let PatternPiece::Literal(literal) = part else {
                gap = 1;
                continue;
            };
            let needle = literal.needle();
            let last = at + 1 == self.parts.len();
            let start = if at == 0 {
                rest.starts_with(needle).then_some(0)
            } else if last {
                rest.ends_with(needle).then(|| rest.len() - needle.len())
            } else {
                rest.get(1..).and_then(|rest| literal.find(rest)).map(|start| start + 1)
            };
            let Some(start) = start.filter(|start| *start >= gap) else { return false };
            rest = &rest[start + needle.len()..];
            gap = 0;
        }
        if gap == 0 { rest.is_empty() } else { !rest.is_empty() }
    }
}

fn name(part: &PatternPiece) -> Option<&str> {
    match part {
        PatternPiece::CaptureSlot(name) => name.as_deref(),
        PatternPiece::Literal(_) => None,
    }
}

/// Splits `text` around the first occurrence of `literal`.
fn split<'a>(literal: &Finder<'_>, text: &'a str) -> Option<(&'a str, &'a str)> {
    let start = literal.find(text.as_bytes())?;
    Some((&text[..start], &text[start + literal.needle().len()..]))
}

fn parts(text: &str) -> Result<Vec<PatternPiece>, PatternExprError> {
    let literal = |text: &str| PatternPiece::Literal(Box::new(Finder::new(text).into_owned()));
    let mut parts = Vec::new();
    let (mut literal_from, mut at) = (0, 0);
    while let Some(open) = text[at..].find('<').map(|open| at + open) {
        let Some(length) = name_length(&text[open + 1..]) else {
            at = open + 1;
            continue;
        };
        if literal_from < open {
            parts.push(literal(&text[literal_from..open]));
        } else if !parts.is_empty() {
            return Err(PatternExprError::Adjacent);
        }
        let name = &text[open + 1..=open + length];
        parts.push(PatternPiece::CaptureSlot((name != "_").then(|| name.to_owned())));
        at = open + length + 2;
        literal_from = at;
    }
    if literal_from < text.len() {
        parts.push(literal(&text[literal_from..]));
    }
    Ok(parts)
}

/// Returns the length of the capture name at the start of `text`, if it is followed by `>`.
fn name_length(text: &str) -> Option<usize> {
    let length = text.find(|c: char| !c.is_ascii_alphanumeric() && c != '_')?;
    let known = text[length..].starts_with('>') && !text.starts_with(|c: char| c.is_ascii_digit());
    (known && length > 0).then_some(length)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn captured<'a>(expression: &str, line: &'a str) -> Vec<(String, &'a str)> {
        let capture = PatternExpr::parser(expression).unwrap();
        capture.captures(line).map(|(name, value)| (name.to_owned(), value)).collect()
    }

    #[test]
    fn parses_the_examples_from_the_loki_docs() {
        let line = "0.191.12.2 - - [10/Jun/2021:09:14:29 +0000] \"GET /api/plugins/versioncheck HTTP/1.1\" 200 2 \"-\" \
                    \"Go-http-client/2.0\" \"13.76.247.102, 34.120.177.193\" \"TLSv1.2\" \"US\" \"\"";
        let expression = "<ip> - - <_> \"<method> <uri> <_>\" <status> <size> <_> \"<agent>\" <_>";
        let want = [
            ("ip", "0.191.12.2"),
            ("method", "GET"),
            ("uri", "/api/plugins/versioncheck"),
            ("status", "200"),
            ("size", "2"),
            ("agent", "Go-http-client/2.0"),
        ];
        assert_eq!(captured(expression, line), want.map(|(name, value)| (name.to_owned(), value)));
        let line = "level=debug ts=2021-06-10T09:24:13.472094048Z caller=logging.go:66 traceID=0568b66ad2d9294c \
                    msg=\"POST /loki/api/v1/push (204) 16.652862ms\"";
        let want = [("method", "POST"), ("path", "/loki/api/v1/push"), ("status", "204"), ("latency", "16.652862ms\"")];
        let found = captured("<_> msg=\"<method> <path> (<status>) <latency>", line);
        assert_eq!(found, want.map(|(name, value)| (name.to_owned(), value)));
    }

    #[test]
    fn parsing_stops_at_the_first_mismatch() {
        for (expression, line, want) in [
            ("<a> <b>", "1 2 3", "a=1 b=2 3"),
            ("x<a>", "x1", "a=1"),
            ("x<a>", "yx1", ""),
            ("<_>x<a>", "yx1", "a=1"),
            ("<a>,<b>;<c>", "1,2", "a=1 b=2"),
            ("<a>,<b>;<c>", "1", "a=1"),
            ("<a>,<_>;<c>", "1,2", "a=1"),
            ("<a>;", "1", "a=1"),
            ("<a>;", "1;2", "a=1"),
            ("<<from>> -> <<to>>", "<a@b> -> <c@d>", "from=a@b to=c@d"),
            ("<1a><b>", "<1a>z", "b=z"),
            ("<a b><c>", "<a b>z", "c=z"),
            ("<a>é<b>", "1é2", "a=1 b=2"),
            ("<a>", "", "a="),
            ("\"<a>\"", "\"\"", "a="),
        ] {
            let found: Vec<_> =
                captured(expression, line).iter().map(|(name, value)| format!("{name}={value}")).collect();
            assert_eq!(found.join(" "), want, "{expression} on {line}");
        }
    }

    #[test]
    fn invalid_expressions_are_rejected() {
        for (expression, want) in [
            ("", PatternExprError::NoName),
            ("text", PatternExprError::NoName),
            ("<_> <_>", PatternExprError::NoName),
            ("<a><b>", PatternExprError::Adjacent),
            ("<a><_>", PatternExprError::Adjacent),
            ("<a> <b> <a>", PatternExprError::DuplicateName("a".into())),
        ] {
            assert_eq!(PatternExpr::parser(expression).unwrap_err(), want, "{expression}");
        }
        assert_eq!(PatternExpr::filter("<_> <a>").unwrap_err(), PatternExprError::NamedCaptureInFilter("a".into()));
        assert_eq!(PatternExpr::filter("<_><_>").unwrap_err(), PatternExprError::Adjacent);
    }

    #[test]
    fn a_filter_must_match_the_whole_line() {
        let push = "ts=2024-04-05T08:40:13.585911094Z caller=http.go:194 level=debug traceID=23e54a271db607cc \
                    orgID=3648 msg=\"POST /push.v1.PusherService/Push (200) 12.684035ms\"";
        for (expression, line, want) in [
            ("<_> caller=http.go:194 level=debug <_> msg=\"POST /push.v1.PusherService/Push <_>", push, true),
            ("caller=http.go:194 <_>", push, false),
            ("<_> level=info <_>", push, false),
            ("", "", true),
            ("", "a", false),
            ("<_>", "", false),
            ("<_>", "a", true),
            ("a", "a", true),
            ("a", "ab", false),
            ("a", "ba", false),
            ("a<_>", "a", false),
            ("a<_>", "ab", true),
            ("<_>b", "b", false),
            ("<_>b", "abb", true),
            ("<_>b", "aba", false),
            ("a<_>a", "aa", false),
            ("a<_>a", "aba", true),
            ("<_>,<_>", ",,", false),
            ("<_>,<_>", ",,,", true),
            ("<_>ab<_>ab", "xabab", false),
            ("<_>ab<_>ab", "xababab", true),
            ("<_>ab<_>ab", "xabcab", true),
            ("aa<_>aa", "aaa", false),
        ] {
            let filter = PatternExpr::filter(expression).unwrap();
            assert_eq!(filter.is_match(line), want, "{expression} on {line}");
            let literal = std::str::from_utf8(filter.longest_literal()).unwrap();
            assert!(expression.contains(literal) && (!want || line.contains(literal)), "{literal} of {expression}");
        }
    }

    proptest! {
        #[test]
        fn arbitrary_text_never_panics(text in "\\PC{0,40}", close in "[<>a_ 1é]{0,40}", line in "[<>a_ 1é]{0,60}") {
            for text in [text, close] {
                if let Ok(capture) = PatternExpr::parser(&text) {
                    capture.captures(&line).count();
                }
                if let Ok(capture) = PatternExpr::filter(&text) {
                    capture.is_match(&line);
                }
            }
        }

        #[test]
        fn a_filter_agrees_with_the_equivalent_regex(
            literals in prop::collection::vec("[ab]{1,2}", 0..4),
            open in any::<bool>(),
            closed in any::<bool>(),
            line in "[ab]{0,8}",
        ) {
            let all = |hole: &str| {
                let first = if open { hole } else { "" };
                let last = if closed && !literals.is_empty() { hole } else { "" };
                format!("{first}{}{last}", literals.join(hole))
            };
            let regex = regex_automata::meta::Regex::new(&["^", &all(".+"), "$"].concat()).unwrap();
            prop_assert_eq!(PatternExpr::filter(&all("<_>")).unwrap().is_match(&line), regex.is_match(&line));
        }

        #[test]
        fn space_separated_fields_round_trip(fields in prop::collection::vec("[a-z0-9<>]{0,6}", 1..6)) {
            let names: Vec<_> = (0..fields.len()).map(|at| format!("f{at}")).collect();
            let expression = names.iter().map(|name| format!("<{name}>")).collect::<Vec<_>>().join(" ");
            let line = fields.join(" ");
            let want: Vec<_> = names.into_iter().zip(fields.iter().map(String::as_str)).collect();
            prop_assert_eq!(captured(&expression, &line), want);
        }
    }
}
