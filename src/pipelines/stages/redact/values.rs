//! Finds the value that follows a secret key. Where its end is unclear, it takes more rather than less.

use std::ops::Range;

use memchr::memmem;

use super::escapes::first_character;
use super::keys::{FILLER_BYTES_MAX, QUOTES, has_suffix, is_in_name, prefix_length, run_length, skip};
use super::{JsonStrings, php};

const SEPARATORS: [&[u8]; 8] = [b"=>", b"=", br"\u003d", b":", b"%3D", b"%3A", "：".as_bytes(), "＝".as_bytes()];
/// French has a no-break space before a colon.
const SPACES: [&[u8]; 3] = [b" ", "\u{a0}".as_bytes(), "\u{202f}".as_bytes()];
const CLOSING_BRACKETS: [&[u8]; 5] = [b"]", b"%5D", b">>", "】".as_bytes(), "」".as_bytes()];
/// What Python, Rust and Erlang print before the quote of a value.
const WRAPPERS: [&[u8]; 8] = [b"<<", b"Some(", b"String(", b"b", b"u", b"N", b"E", b"_binary"];
/// The opening and closing marks of quotes that have no escapes, of Python's tuples and of Node's buffers.
const PAIRED_QUOTES: [(&str, &str); 7] =
    [("`", "`"), ("('", "')"), ("<Buffer ", ">"), ("“", "”"), ("‘", "’"), ("「", "」"), ("【", "】")];
/// Chinese for "is", as in `密码为：`, and the particles that Japanese and Korean have in its place.
const COPULAS: [&[u8]; 5] = ["为".as_bytes(), "是".as_bytes(), "は".as_bytes(), "는".as_bytes(), "은".as_bytes()];
/// A shorter word after a copula is part of the sentence, as in `密码为8位`.
const SAID_BYTES_MIN: usize = 4;
/// A quote inside a cell of CSV.
pub(super) const DOUBLED_QUOTE: &[u8] = b"\"\"";
/// The end of a line of HTTP: plain, in a string, and as nginx logs it.
const LINE_ENDS: [&[u8]; 3] = [b"\r\n", br"\r\n", br"\x0D\x0A"];
/// These end a value in text without spaces.
const CLAUSE_ENDS: [char; 4] = ['，', '；', '。', '、'];
/// How far a closing mark is searched if the opening one may be a character of a password. Otherwise each key could cost the whole line.
pub(super) const SEARCHED_BYTES_MAX: usize = 256;
/// Each stray bracket costs a search of the whole text, so after this many, the next one takes all that it encloses.
const STRAY_BRACKETS_MAX: usize = 16;

/// How a value without quotes ends.
#[derive(Clone, Copy, PartialEq, Eq)]
enum BareValue {
    /// At a space, before the next `&key=`, or at the end of a clause that no ASCII word continues.
    Word,
    /// Like `Word`, or at the end of any clause.
    Clause,
    /// Like `Word`, or where the sentence goes on in another script.
    Ascii,
    /// At the end of the line, as in a header.
    Line,
    /// A JSON number or constant.
    Json,
    /// At the next `%26`, inside an encoded URL.
    Encoded,
}

/// What the keys of one text share, so that none of them reads it again from its start.
#[derive(Default)]
struct Scan {
    strays: usize,
    /// The quote that is open at `at`.
    quote: Option<u8>,
    at: usize,
}

impl Scan {
    /// The positions must not descend.
    fn is_in_quotes(&mut self, text: &[u8], position: usize) -> bool {
        while self.at < position {
            let is_apostrophe =
                || matches!(text[..self.at], [.., last] if last.is_ascii_alphanumeric() && last != b'b');
            match (text[self.at], self.quote) {
                (b'\\', _) => self.at += 1,
                (byte, Some(quote)) if byte == quote => self.quote = None,
                (b'\'', None) if is_apostrophe() => {}
                (byte @ (b'"' | b'\''), None) => self.quote = Some(byte),
                _ => {}
            }
            self.at += 1;
        }
        self.quote.is_some()
    }
}

/// Returns true if `rest` starts with `\n`, `\r` or `\t` and goes on with something other than an escape, a pair or a document.
fn continues_word(rest: &[u8]) -> bool {
    let [b'\\', b'n' | b'r' | b't', rest @ ..] = rest else { return false };
    let name = run_length(rest, is_in_name);
    rest.first().is_some_and(|next| next.is_ascii_graphic() && !b"\\{[<\"'".contains(next))
        && (name == 0 || prefix_length(&rest[name..], &SEPARATORS).is_none())
}

pub(super) fn start_of_name(text: &[u8], within: usize) -> usize {
    within - text[..within].iter().rev().take(FILLER_BYTES_MAX).take_while(|byte| is_in_name(byte)).count()
}

/// Letters outside ASCII continue a name only up to a quote or `=`. Before a colon they may be a sentence, as in `密码错误：`.
fn end_of_name(text: &[u8], key_end: usize) -> usize {
    let starts_value =
        |rest: &[u8]| rest.first().is_some_and(is_in_name) || matches!(rest, [b'"' | b'\'', next, ..] if *next != b':');
    if prefix_length(&text[key_end..], &COPULAS).is_some_and(|length| starts_value(&text[key_end + length..])) {
        return key_end;
    }
    let next = |at: &usize| {
        let (character, length) = first_character(&text[*at..])?;
        (character.is_alphanumeric() || is_in_name(&text[*at])).then_some(at + length)
    };
    let end = std::iter::successors(Some(key_end), next).take(FILLER_BYTES_MAX).last();
    end.filter(|end| text.get(*end) == Some(&b'=') || prefix_length(&text[*end..], &QUOTES).is_some())
        .unwrap_or_else(|| key_end + run_length(&text[key_end..], is_in_name))
}

/// Returns each of the ascending `keys` that has a value outside the values before it, with that value.
pub(super) fn named_values(
    text: &[u8],
    keys: impl Iterator<Item = Range<usize>>,
) -> impl Iterator<Item = (Range<usize>, Range<usize>)> {
    let (mut covered, mut json, mut string_end, mut scan) = (0, None, 0, Scan::default());
    keys.filter_map(move |key| {
        if key.start >= string_end && json.get_or_insert_with(|| JsonStrings::of(text)).is_inside_at(key.start) {
            string_end = end_of_quoted(text, key.start, b"\"");
        }
        // A key within a JSON value has its own value there too, unless it is a flag in a list.
        let is_within = key.end + run_length(&text[key.end..], is_in_name) < string_end
            && matches!(
                text[string_end..],
                [b'"', b',' | b'}' | b']', b' ' | b'"' | b',' | b'}' | b']' | b'\n', ..] | [b'"', b'}']
            );
        let text = if is_within { &text[..string_end] } else { text };
        // A value may end with the next key, as in `secret: {"secret": "x"}`.
        let reach = key.end + run_length(&text[key.end..], |byte| is_in_name(byte) || b"\\\"':".contains(byte));
        let value = (reach >= covered).then(|| value_after(text, key.clone(), &mut scan))??;
        (!value.is_empty() && value.start >= covered).then(|| {
            covered = value.end;
            (key, value)
        })
    })
}

/// Returns the length of the borders and empty cells between a name and its quoted value or number in Node's `console.table`.
fn cell_border(text: &[u8]) -> Option<usize> {
    let mut cell = text.trim_ascii_start().strip_prefix("│".as_bytes())?;
    while let Some(rest) = cell.strip_prefix(b" ").or_else(|| cell.strip_prefix("│".as_bytes())) {
        cell = rest;
    }
    let at = skip(text, text.len() - cell.len(), &[]);
    matches!(text.get(at)?, b'\'' | b'"' | b'`' | b'0'..=b'9').then_some(at)
}

fn value_after(text: &[u8], key: Range<usize>, scan: &mut Scan) -> Option<Range<usize>> {
    let (name_start, name_end) = (start_of_name(text, key.start), end_of_name(text, key.end));
    let (before, name) = (text[..name_start].last(), text[name_start..name_end].to_ascii_lowercase());
    if let Some(value) = php::value(text, name_end).or_else(|| in_square_brackets(text, &key)) {
        return Some(value);
    }
    // MySQL puts the name of a column in backticks. So do messages, but they assign nothing.
    let name_end = name_end + usize::from(matches!(text[name_end..], [b'`', b'=', ..] | [b'`', b' ', b'=', ..]));
    let name_end =
        end_of_quoted_subscripts(text, name_end).or_else(|| after_remark(text, name_end)).unwrap_or(name_end);
    let closed = after_subscripts(text, skip(text, skip(text, name_end, &QUOTES), &CLOSING_BRACKETS));
    let said = skip(text, closed, &COPULAS);
    let spaced = skip(text, said, &SPACES);
    let is_option =
        name.starts_with(b"--") || name.starts_with(b"-") && before.is_some_and(|byte| b" \"'[".contains(byte));
    if text.get(closed) == Some(&b',') {
        return after_comma(text, name_start, closed + 1, is_option);
    }
    if let Some(value) = in_form_part(text, name_start, closed) {
        return Some(value);
    }
    // Without a separator, only ASCII stands out from the sentence, as in `密码是123456` and `密码【123456】`.
    let stands_out = |value: &Range<usize>| !text[spaced].is_ascii() && text[value.clone()].is_ascii();
    if let Some(quoted) = in_paired_quotes(text, spaced).filter(stands_out) {
        return Some(quoted);
    }
    let word = &text[spaced..spaced + run_length(&text[spaced..], u8::is_ascii_graphic)];
    let is_said = (said > closed || is_label(text, &key, word)) && word.len() >= SAID_BYTES_MIN;
    // Some loggers put one dash before a message, as in `Auth -token refresh failed`.
    let is_argument = name.starts_with(b"--") || !word.iter().all(u8::is_ascii_alphabetic);
    let is_flag = is_option && is_argument && spaced > closed && !word.starts_with(b"-");
    // SQL has `PASSWORD 'x'`. After other keys, the quotes hold a name, as in `secret 'db' not found`.
    let is_sql = name.ends_with(b"password") && closed == name_end && spaced > closed && word.starts_with(b"'");
    // Scala prints `Map(a -> 1, password -> x)`. Elsewhere the arrow leads to a result, as in `POST /token -> 200`.
    let is_entry = word == b"->" && (before == Some(&b'(') || text[..name_start].ends_with(b", "));
    let is_clojure = spaced > closed && is_in_clojure_map(&text[..name_start], word);
    let unusual = is_entry.then_some(word.len()).or_else(|| cell_border(&text[spaced..]));
    let unusual = unusual.or((is_flag || is_said || is_sql || is_clojure).then_some(0));
    let separator = &text[spaced..spaced + prefix_length(&text[spaced..], &SEPARATORS).or(unusual)?];
    let is_quoted = prefix_length(&text[name_end..], &QUOTES).is_some();
    // A path or a source location, as in `/reset-password: 200` and `secret.go:42`.
    if separator == b":"
        && !is_quoted
        && (before == Some(&b'/') || name.contains(&b'.') && text.get(spaced + 1)?.is_ascii_digit())
    {
        return None;
    }
    // In `password= next=1` the value is empty.
    let spaces: &[&[u8]] =
        if [&b"="[..], br"\u003d"].contains(&separator) && spaced == closed { &[] } else { &[b" ", b"\t"] };
    let start = skip(text, spaced + separator.len(), spaces);
    let start = after_wrapper(text, start);
    if text.get(start) == Some(&b'`') && continues_literal(text, end_of_quoted(text, start + 1, b"`") + 1).is_some() {
        return Some(start + 1..end_of_literals(text, start + 1, 1));
    }
    if let Some(value) = in_paired_quotes(text, start).or_else(|| in_doubled_quotes(text, name_end, start)) {
        return Some(value);
    }
    if let Some(length) = prefix_length(&text[start..], &QUOTES) {
        // The quote may instead close a JSON string that ends with the key.
        let closes = !is_quoted && length == 1 && matches!(text[start + 1..], [] | [b'}'] | [b',', b'"', ..]);
        return (!closes).then(|| start + length..end_of_literals(text, start + length, length));
    }
    if let Some(end) = end_of_marked_object(text, start, is_quoted) {
        return Some(start..end);
    }
    let kind = match separator {
        [b'%', ..] => BareValue::Encoded,
        b":" if is_quoted => BareValue::Json,
        _ if is_header(&name) => BareValue::Line,
        [] if is_said => BareValue::Ascii,
        _ if !separator.is_ascii() => BareValue::Clause,
        _ => BareValue::Word,
    };
    let mut bare = end_of_bare(text, start, kind);
    // Outside quotes, what resembles an escape may be two characters of a password.
    while kind != BareValue::Line && continues_word(&text[bare..]) && !scan.is_in_quotes(text, key.start) {
        bare = end_of_bare(text, bare + 2, kind);
    }
    if let Some(end) = end_of_object(text, start..bare, &mut scan.strays) {
        // What resembles an object may only begin a header or a password.
        let goes_on = kind == BareValue::Line || text.get(end).is_some_and(|next| !b",)]}\"'".contains(next));
        return Some(start..if goes_on { end_of_bare(text, end, kind) } else { end });
    }
    let argument = (is_option && separator == b"=").then(|| end_of_argument(text, name_start, start)).flatten();
    Some(start..argument.map_or(bare, |end| end.max(bare)))
}

/// Returns true for `【密码】`, or if `word` is likely a secret. In `【修改密码】userId=7`, the key is part of an operation's name.
fn is_label(text: &[u8], key: &Range<usize>, word: &[u8]) -> bool {
    let is_secret = word.iter().any(u8::is_ascii_digit) && !word.iter().any(|byte| b"=:.{[".contains(byte));
    text[key.end..].starts_with("】".as_bytes())
        && (text[..key.start].ends_with("【".as_bytes()) || is_secret)
        && prefix_length(word, &SEPARATORS).is_none()
}

/// Java programs print `user[ann] token[x]`. Otherwise the brackets hold an index if it is short or assigned to, a process ID before a
/// colon, or after a space the name of a thread.
fn in_square_brackets(text: &[u8], key: &Range<usize>) -> Option<Range<usize>> {
    let may_be_spaced = has_suffix(&text[..key.end], b"password") || !text[key.end - 1].is_ascii();
    let at = if may_be_spaced { skip(text, key.end, &SPACES) } else { key.end };
    let length = text[at..].strip_prefix(b"[")?.iter().take(SEARCHED_BYTES_MAX).position(|byte| *byte == b']');
    let end = at + 1 + length.filter(|length| *length >= SAID_BYTES_MIN)?;
    let (inside, after) = (&text[at + 1..end], &text[end + 1..]);
    let is_mixed = inside.iter().any(u8::is_ascii_digit) && !inside.iter().all(u8::is_ascii_digit);
    let next = &text[skip(text, skip(text, end + 1, &QUOTES), &SPACES)..];
    let is_name = after.starts_with(b"[") || prefix_length(next, &SEPARATORS).is_some();
    (!is_name || is_mixed && after.starts_with(b": ")).then_some(at + 1..end)
}

/// Skips a remark between a name and its value, as in `密码（明文）：`. After an ASCII name and before an ASCII colon, it is rather the argument of a call.
fn after_remark(text: &[u8], at: usize) -> Option<usize> {
    let start = at + prefix_length(&text[at..], &[b"(", "（".as_bytes()])?;
    let close = |at: usize| Some(at + prefix_length(&text[at..], &[b")", "）".as_bytes()])?);
    let end = (start..text.len()).take(FILLER_BYTES_MAX).find_map(close)?;
    let is_foreign = text[..at].last().is_some_and(|last| !last.is_ascii());
    ((prefix_length(&text[end..], &[b"=", "：".as_bytes()]).is_some() || is_foreign && text[end..].starts_with(b":"))
        && prefix_length(&text[end..], &[b"==", b"=>"]).is_none())
    .then_some(end)
}

/// Returns true if a keyword or the first string of a map precedes a string or a number: `{:db/password "x"}`.
fn is_in_clojure_map(before: &[u8], value: &[u8]) -> bool {
    let namespace =
        before.iter().rev().take(FILLER_BYTES_MAX).take_while(|byte| is_in_name(byte) || **byte == b'/').count();
    matches!(before[..before.len() - namespace], [.., b'{' | b' ', b':'] | [.., b'{', b'"'])
        && (prefix_length(value, &QUOTES).is_some()
            || value.first().is_some_and(u8::is_ascii_digit) && !before.ends_with(b"\""))
}

/// Returns the element after a flag in a list, or after the key in a tuple of Python or Erlang.
fn after_comma(text: &[u8], name_start: usize, at: usize, is_option: bool) -> Option<Range<usize>> {
    if ["{", "{:", "{\"", "{<<\""].iter().any(|start| text[..name_start].ends_with(start.as_bytes())) {
        let ends_pair =
            |value: &Range<usize>| text.get(skip(text, value.end, &[b"\"", b"/utf8", b">>"])) == Some(&b'}');
        return next_element(text, at).filter(ends_pair);
    }
    let starts_pair = [&b"('"[..], b"(b'", b"(\""].iter().any(|start| text[..name_start].ends_with(start));
    let ends_pair = |value: &Range<usize>| starts_pair && text.get(value.end + 1) == Some(&b')');
    (is_option || starts_pair).then(|| next_element(text, at))?.filter(|value| is_option || ends_pair(value))
}

/// Returns the end of a value whose start shows that it is an object. After a key in quotes, a bracket is enough.
fn end_of_marked_object(text: &[u8], start: usize, is_key_quoted: bool) -> Option<usize> {
    if matches!(text[start..], [b'#', b'<', b'A'..=b'Z', ..]) || text[start..].starts_with(b"#<struct ") {
        return Some(end_of_inspection(text, start));
    }
    if let Some(opening) = after_go_type(text, start) {
        return Some(end_of_brackets(text, opening, text.starts_with(b"{\"")).0);
    }
    (is_key_quoted && matches!(text.get(start), Some(b'[' | b'{'))).then(|| end_of_brackets(text, start, false).0)
}

/// Returns the end of an object that Ruby has printed: `#<Parameters {"a"=>#<Key>} permitted: false>`.
fn end_of_inspection(text: &[u8], mut at: usize) -> usize {
    let (mut depth, is_in_string) = (0_usize, text.starts_with(b"{\""));
    loop {
        match text[at.min(text.len())..] {
            [] | [b'\n', ..] => return at.min(text.len()),
            [b'"', ..] if is_in_string => return at,
            [b'"', ..] => at = end_of_quoted(text, at + 1, b"\""),
            [b'\\', ..] | [b'=', b'>', ..] => at += 1,
            [b'#', b'<', ..] => depth += 1,
            [b'>', ..] if depth == 1 => return at + 1,
            [b'>', ..] => depth -= 1,
            _ => {}
        }
        at += 1;
    }
}

/// Returns the brace that follows the type in Go's syntax for a value: `[]string{"a"}` or `map[string]interface {}{"a":1}`.
fn after_go_type(text: &[u8], start: usize) -> Option<usize> {
    let near = &text[..text.len().min(start + SEARCHED_BYTES_MAX)];
    let name = |at: usize| at + run_length(&near[at..], |byte| is_in_name(byte) || b"[]*&".contains(byte));
    let mut end = name(start);
    if near[start..end].ends_with(b"interface") && near[end..].starts_with(b" {}") {
        end = name(end + b" {}".len());
    }
    let is_type = near[start..end].iter().any(|byte| b"].".contains(byte)) && !near[start..end].ends_with(b"]");
    // Without a quote, a number or a field after it, the brace may be a character of a password.
    let has_element =
        || matches!(near[end + 1..], [b'"' | b'\\' | b'0'..=b'9', ..]) || has_member(near, end) || near[start] == b'[';
    (is_type && near.get(end) == Some(&b'{') && has_element()).then_some(end)
}

/// Returns true for the secret headers whose values have spaces.
pub(super) fn is_header(name: &[u8]) -> bool {
    has_suffix(name, b"authorization") || has_suffix(name, b"cookie")
}

/// Skips the rest of a name in a form, such as the `[0][id]` of `token[0][id]=`.
fn after_subscripts(text: &[u8], at: usize) -> usize {
    let next = |at: &usize| {
        let start = at + prefix_length(&text[*at..], &[b"[", b"%5B"])?;
        let end = start + run_length(&text[start..], is_in_name);
        Some(end + prefix_length(&text[end..], &CLOSING_BRACKETS)?)
    };
    let end = std::iter::successors(Some(at), next).take(FILLER_BYTES_MAX).last();
    end.filter(|end| prefix_length(&text[*end..], &[b"=", b"%3D"]).is_some()).unwrap_or(at)
}

/// Returns the end of a quoted key that has the name of a form's field, such as `"user[password]":`.
fn end_of_quoted_subscripts(text: &[u8], at: usize) -> Option<usize> {
    let end = at + run_length(&text[at..], |byte| is_in_name(byte) || b"[]".contains(byte));
    let separator = skip(text, end + prefix_length(&text[end..], &QUOTES)?, &SPACES);
    (text[..end].ends_with(b"]") && prefix_length(&text[separator..], &[b":", b"=>"]).is_some()).then_some(end)
}

/// Returns the end of a value with spaces, if its flag starts an argument in quotes: `'--password=a b'`.
fn end_of_argument(text: &[u8], flag: usize, start: usize) -> Option<usize> {
    let quote = match text[..flag] {
        [.., b'\''] => b"'",
        [.., b'[' | b',', b'"'] | [.., b',', b' ', b'"'] => b"\"",
        _ => return None,
    };
    let near = &text[..text.len().min(start + SEARCHED_BYTES_MAX)];
    let end = end_of_quoted(near, start, quote);
    // The quotes may hold a whole command.
    (end < near.len()).then(|| memmem::find(&text[start..end], b" -").map_or(end, |length| start + length))
}

/// Returns the body of a part of a multipart form, given the place of its name.
fn in_form_part(text: &[u8], name_start: usize, closed: usize) -> Option<Range<usize>> {
    let header = &text[name_start.saturating_sub(FILLER_BYTES_MAX)..name_start];
    let after_line = |at: usize| Some(at + prefix_length(&text[at..], &LINE_ENDS)?);
    let start = after_line(after_line(closed)?).filter(|_| memmem::find(header, b"form-data;").is_some())?;
    Some(start..end_of_bare(text, start, BareValue::Line))
}

/// Returns the end of a list or object that a program has printed, given its first word: `[1, 2]`, `Token(a=1)`, `Token { a: 1 }` or
/// `Set(2) { 'a', 'b' }`. `strays` counts the brackets of this text that were found to be neither.
fn end_of_object(text: &[u8], word: Range<usize>, strays: &mut usize) -> Option<usize> {
    let (start, is_in_string) = (word.start, text.starts_with(b"{\""));
    let named = start + run_length(&text[word.clone()], |byte| is_in_name(byte) || b"$@:&".contains(byte));
    let is_type = text.get(start).is_some_and(u8::is_ascii_uppercase);
    let opening = match text[named..] {
        // Java prints only the address of an array.
        [b'[', b'A'..=b'Z', b'@', ..] => return None,
        [b'(' | b'[' | b'{', ..] => named,
        [b' ', b'{', b' ', b'\'' | b'"', ..] if is_type => named + 1,
        [b' ', b'{' | b'[', ..] if is_type && has_member(text, named + 1) => named + 1,
        // Rust prints a list of JSON or YAML like this.
        [b' ', b'[', ..] if matches!(&text[start..named], b"Array" | b"Sequence") => named + 1,
        _ => return None,
    };
    let (end, is_closed) = end_of_brackets(text, opening, is_in_string);
    // Node puts the size or the prototype first.
    let is_prefix = is_type && text[opening + 1..end].iter().rev().skip(1).all(u8::is_ascii_digit)
        || text[start..end].ends_with(b": null prototype]");
    if is_prefix && is_closed && matches!(text[end..], [b' ', b'{' | b'[', ..]) {
        return Some(end_of_brackets(text, end + 1, is_in_string).0);
    }
    // An object may be cut off. Without a sign of one, the bracket may be a character of a password or a sentence.
    let first = skip(text, opening + 1, &[b" ", b"\r", b"\n", b"[", b"{"]);
    let has_elements = has_member(text, opening) && (is_type || text[opening] == b'{')
        || matches!(text[first..], [b'"' | b'\'', next, ..] if next.is_ascii_alphanumeric());
    let is_object = has_elements || is_closed && !closes_outer(text, opening, end);
    *strays += usize::from(!is_object);
    (end > word.end && (is_object || *strays > STRAY_BRACKETS_MAX)).then_some(end)
}

/// Returns true if the last bracket of its kind in the text, before `end`, is needed to close one that was open before `opening`.
fn closes_outer(text: &[u8], opening: usize, end: usize) -> bool {
    let before = &text[opening.saturating_sub(SEARCHED_BYTES_MAX)..opening];
    let count = |byte| memchr::memchr_iter(byte, before).count();
    // Colour codes leave square brackets open.
    text[opening] != b'['
        && count(text[opening]) > count(text[end - 1])
        && memchr::memchr(text[end - 1], &text[end..]).is_none()
}

/// Returns true if a name and `:` or `=` follow the bracket.
fn has_member(text: &[u8], bracket: usize) -> bool {
    let member = skip(text, skip(text, bracket + 1, &[b" ", b"\r", b"\n"]), &QUOTES);
    let end = member + run_length(&text[member..], |byte| is_in_name(byte) || !byte.is_ascii());
    end > member && matches!(text.get(skip(text, end, &QUOTES)), Some(b':' | b'='))
}

fn after_wrapper(text: &[u8], start: usize) -> usize {
    let is_wrapper = |length: &usize| {
        prefix_length(&text[start + length..], &QUOTES).is_some()
            && (*length > 1 || matches!(text[start + 1..], [b'\'', ..] | [b'\\', b'\'', ..]))
    };
    start + prefix_length(&text[start..], &WRAPPERS).filter(is_wrapper).unwrap_or(0)
}

/// Unless the key has them too, two quotes are an empty value if no others close them or a separator follows.
fn in_doubled_quotes(text: &[u8], name_end: usize, at: usize) -> Option<Range<usize>> {
    let (rest, start) = (text[at..].strip_prefix(DOUBLED_QUOTE)?, at + DOUBLED_QUOTE.len());
    let is_closed = || memchr::memchr2(b'"', b'\n', rest).is_some_and(|end| rest[end..].starts_with(DOUBLED_QUOTE));
    (text[name_end..].starts_with(DOUBLED_QUOTE) || is_closed() && !b" \t,;&/>)]}|\\\"'".contains(&rest[0]))
        .then(|| start..end_of_quoted(text, start, DOUBLED_QUOTE))
}

/// Returns the element after a comma in a list, unless it is the next flag or the key of an object.
pub(super) fn next_element(text: &[u8], at: usize) -> Option<Range<usize>> {
    let quote = after_wrapper(text, skip(text, after_line_break(text, at).unwrap_or(at), &[b" ", b"\t", b"\r", b"\n"]));
    let length = prefix_length(&text[quote..], &[DOUBLED_QUOTE]).or_else(|| prefix_length(&text[quote..], &QUOTES));
    let start = Some(quote + length.unwrap_or(0)).filter(|start| !text[*start..].starts_with(b"--"))?;
    if start == quote {
        // Java prints a list without quotes.
        let is_end = |at: &usize| matches!(text[*at..], [b',', b' ', ..] | [b']' | b' ' | b'"', ..]);
        let end = (start..text.len().min(start + SEARCHED_BYTES_MAX)).find(is_end)?;
        return b",]".contains(&text[end]).then_some(start..end);
    }
    let end = end_of_literals(text, start, start - quote);
    (end < text.len() && text.get(end + start - quote) != Some(&b':')).then_some(start..end)
}

fn in_paired_quotes(text: &[u8], at: usize) -> Option<Range<usize>> {
    let (open, close) = PAIRED_QUOTES.iter().find(|(open, _)| text[at..].starts_with(open.as_bytes()))?;
    let start = at + open.len();
    let length = memmem::find(&text[start..text.len().min(start + SEARCHED_BYTES_MAX)], close.as_bytes())?;
    // The marks may be characters of a value without quotes.
    let end = start + length + close.len();
    let is_end =
        |next: &u8| if open.is_ascii() { b" ,;})]\r\n\x1b\\\"".contains(next) } else { !next.is_ascii_alphanumeric() };
    text.get(end).is_none_or(is_end).then_some(start..start + length)
}

/// Like [`end_of_quoted`], given the length of the quote before `start`. Python and Node continue a long string with another on the next line.
fn end_of_literals(text: &[u8], mut start: usize, mut quote: usize) -> usize {
    let mut last = None;
    loop {
        let end = end_of_quoted(text, start, &text[start - quote..start]);
        let closed = text.len().min(end + quote);
        if let Some(last) = last.filter(|_| text.get(closed) == Some(&b':')) {
            return last;
        }
        let Some(next) = continues_literal(text, closed) else { return end };
        (last, start, quote) = (Some(end), next.end, next.len());
    }
}

/// Returns the opening quote of a string that starts an indented line after one that was closed at `closed`.
fn continues_literal(text: &[u8], closed: usize) -> Option<Range<usize>> {
    let joined = skip(text, text.len().min(closed), &[b" +"]);
    let line = after_line_break(text, joined)?;
    let next = after_wrapper(text, skip(text, line + run_length(&text[line..], |byte| *byte == b' '), &[]));
    let length = prefix_length(&text[next..], &QUOTES).or_else(|| prefix_length(&text[next..], &[b"`"]))?;
    (text.get(line) == Some(&b' ')).then_some(next..next + length)
}

/// Skips a line break and what Docker has put before the next line: the service of Compose, and a timestamp.
pub(super) fn after_line_break(text: &[u8], at: usize) -> Option<usize> {
    const TIME_BYTES: usize = "2026-12-21T20:00:00.000000000Z ".len();
    let mut line = at + prefix_length(&text[at..], &[b"\n", b"\r\n", br"\n"])?;
    let name = skip(text, line, &[]);
    let bar = skip(text, name + run_length(&text[name..], is_in_name), &SPACES);
    if text.get(name).is_some_and(is_in_name) && text.get(bar) == Some(&b'|') {
        line = skip(text, bar + 1, &[]);
        line = skip(text, line + usize::from(text.get(line) == Some(&b' ')), &[]);
    }
    let has_time = matches!(text.get(line..line + TIME_BYTES), Some([b'0'..=b'9', _, _, _, b'-', .., b'Z', b' ']));
    Some(line + if has_time { TIME_BYTES } else { 0 })
}

pub(super) fn end_of_quoted(text: &[u8], mut at: usize, quote: &[u8]) -> usize {
    while at < text.len() {
        // Inside a JSON string, the value's own escapes are escaped once more.
        at += match text[at..] {
            // A shell's quotes hold an apostrophe only in these ways.
            [b'\'', b'"', b'\'', b'"', b'\'', ..] if quote == b"'" => 5,
            [b'\'', b'\\', b'\'', b'\'', ..] if quote == b"'" => 4,
            // SQL doubles it.
            [b'\'', b'\'', ..] if quote == b"'" => 2,
            [first, ..] if first == quote[0] && text[at..].starts_with(quote) => break,
            [b'"', ..] if matches!(quote, b"\\\"" | br"\\'") => break,
            [b'\\', b'\\', b'\\', _, ..] if matches!(quote, b"\\\"" | br"\'" | br"\u0022") => 4,
            // Python's bytes and nginx escape the backslash of an escaped quote.
            [b'\\', b'\\', b'"', next, ..] if quote == b"\"" && next.is_ascii_alphanumeric() => 3,
            [b'\\', b'x', b'5', b'C', b'\\', b'x', _, _, ..] if quote == br"\x22" => 8,
            [b'\\', _, ..] => 2,
            _ => 1,
        };
    }
    at
}

/// Also returns whether they are closed. If the brackets are in a JSON string, they end with it at the latest.
pub(super) fn end_of_brackets(text: &[u8], mut at: usize, is_in_string: bool) -> (usize, bool) {
    let (mut depth, opening) = (0_usize, text[at]);
    while at < text.len() {
        match (text[at], opening) {
            (byte, _) if byte == opening => depth += 1,
            (b')', b'(') | (b']', b'[') | (b'}', b'{') if depth == 1 => return (at + 1, true),
            (b')', b'(') | (b']', b'[') | (b'}', b'{') => depth -= 1,
            // The bracket of a colour code is never closed.
            (b'\\', _) if text[at..].starts_with(br"\u001b[") => at += br"u001b[".len(),
            (b'\\' | b'\x1b', _) => at += 1,
            (b'"', _) if is_in_string => return (at, false),
            (b'"', _) => at = end_of_quoted(text, at + 1, b"\""),
            (b'\'', _) if !is_in_string && b" :=([{".contains(&text[at - 1]) => at = end_of_quoted(text, at + 1, b"'"),
            _ => {}
        }
        at += 1;
    }
    (text.len(), false)
}

fn end_of_bare(text: &[u8], mut at: usize, kind: BareValue) -> usize {
    let starts_a_pair = |rest: &[u8]| {
        let name = run_length(rest, |byte| is_in_name(byte) || b"%[]".contains(byte));
        name > 0 && prefix_length(&rest[name..], &[b"=", br"\u003d"]).is_some()
    };
    let ends_clause = |rest: &[u8]| {
        first_character(rest).filter(|(mark, _)| CLAUSE_ENDS.contains(mark)).is_some_and(|(_, length)| {
            let rest = &rest[length..];
            let goes_on = first_character(rest).is_some_and(|(next, _)| next.is_ascii_graphic() && next != '"');
            kind == BareValue::Clause || !goes_on || starts_a_pair(rest)
        })
    };
    loop {
        at += match &text[at..] {
            [] | [b'\n' | b'\r' | b'\x1b', ..] | [b'\\', b'n' | b'r', ..] | [b'\\', b'x', b'0', b'D', ..] => return at,
            // The end of the string that holds the pair.
            [b'"'] | [b'"', b',' | b'}' | b']' | b' ' | b':', ..] if kind != BareValue::Line => return at,
            [b'"', ..] if text.starts_with(b"{") => return at,
            [b'\\', _, ..] if kind == BareValue::Line => 2,
            _ if kind == BareValue::Line => 1,
            [b' ' | b'\t', ..] | [b'\\', b't', ..] => return at,
            rest @ [0xe3 | 0xef, ..] if ends_clause(rest) => return at,
            [0x80..=0xff, ..] if kind == BareValue::Ascii => return at,
            [b'&' | b';' | b',', rest @ ..] if starts_a_pair(rest) => return at,
            rest @ [b'\\', ..] if rest.strip_prefix(br"\u0026").is_some_and(starts_a_pair) => return at,
            [b',' | b'}' | b']' | b'\\', ..] if kind == BareValue::Json => return at,
            [b'%', b'2', b'6', ..] if kind == BareValue::Encoded => return at,
            [b'\\', _, ..] => 2,
            _ => 1,
        };
    }
}
