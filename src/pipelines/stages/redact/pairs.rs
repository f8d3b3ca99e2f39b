//! Finds a value whose secret name is another member or element: `{"name":"password","value":"x"}` or `[['Cookie', 'id=1']]`.

use std::ops::Range;

use memchr::memmem;

use super::keys::{FILLER_BYTES_MAX, QUOTES, has_suffix, is_in_name, prefix_length, skip};
use super::values::{SEARCHED_BYTES_MAX, end_of_brackets, end_of_quoted, is_header, named_values, next_element};
use super::xml::ends_empty_tag;

/// The words of the members that hold a name. Validators call it a `path`.
const NAMING_WORDS: [&[u8]; 10] =
    [b"name", b"key", b"field", b"header", b"parameter", b"param", b"property", b"attribute", b"label", b"path"];
const VALUE_WORDS: [&[u8]; 2] = [b"values", b"value"];
/// What may precede those words in any pair.
const QUALIFIERS: [&[u8]; 9] =
    [b"", b"old", b"new", b"previous", b"current", b"rejected", b"invalid", b"attempted", b"default"];
/// Node's list of names and values in turn.
pub(super) const RAW_HEADERS: &[u8] = b"rawHeaders";
/// The most values that are tried on each side of a name.
const SIBLINGS_MAX: usize = 6;
/// Servers refuse longer headers.
const HEADER_BYTES_MAX: usize = 8 << 10;
const WHITESPACE: [&[u8]; 4] = [b" ", b"\t", b"\r", b"\n"];

fn is_in_bare_name(byte: &u8) -> bool {
    is_in_name(byte) || *byte == b'/' || !byte.is_ascii()
}

fn is_in_quoted_name(byte: &u8) -> bool {
    is_in_bare_name(byte) || b"[]:$* ".contains(byte)
}

fn strip_suffix<'t>(text: &'t [u8], options: &[&[u8]]) -> Option<&'t [u8]> {
    options.iter().find(|option| has_suffix(text, option)).map(|option| &text[..text.len() - option.len()])
}

/// Returns what precedes one of `words` at the end of a member's name.
fn stem<'t>(member: &'t [u8], words: &[&[u8]]) -> Option<&'t [u8]> {
    strip_suffix(member, words).map(|stem| strip_suffix(stem, &[b"_", b"-"]).unwrap_or(stem))
}

/// Returns true if a member holds a name. A `path` with a slash is that of a request, such as `/reset-password`.
fn holds_name(member: &[u8], name: &[u8]) -> bool {
    stem(member, &NAMING_WORDS).is_some() && !(has_suffix(member, b"path") && name.contains(&b'/'))
}

/// Returns true for `headerName` with `headerValue` or `value`, but not for `hostname` with `value`, or `name` with `order_value`.
fn are_pair(naming: &[u8], value: &[u8]) -> bool {
    let Some((naming, value)) = stem(naming, &NAMING_WORDS).zip(stem(value, &VALUE_WORDS)) else { return false };
    naming.eq_ignore_ascii_case(value)
        || stem(naming, &NAMING_WORDS).unwrap_or(naming).is_empty()
            && QUALIFIERS.iter().any(|word| word.eq_ignore_ascii_case(value))
}

/// Returns true if a field holds a name.
pub(super) fn is_naming(field: &[u8], name: &[u8]) -> bool {
    holds_name(field, name) && name.len() <= 2 * FILLER_BYTES_MAX && name.iter().all(is_in_quoted_name)
}

/// Returns true if `field` has the value of the object whose name is in the field `naming`.
pub(super) fn is_value_beside(naming: &[u8], field: &[u8]) -> bool {
    let (parent, naming) = naming.split_at(memchr::memrchr(b'.', naming).map_or(0, |point| point + 1));
    let member = field.strip_prefix(parent).and_then(|rest| rest.split(|byte| *byte == b'.').next());
    member.is_some_and(|member| are_pair(naming, member))
}

/// Returns the name that has this key, with the escapes of its other characters.
fn name_around(text: &[u8], key: &Range<usize>, is_part: fn(&u8) -> bool) -> Range<usize> {
    let is_name = |at: &usize| {
        (is_part(&text[*at]) || matches!(text[*at..], [b'\\', b'u' | b'/', ..]))
            && prefix_length(&text[*at..], &QUOTES).is_none()
    };
    let start = (0..key.start).rev().take(FILLER_BYTES_MAX).take_while(is_name).last().unwrap_or(key.start);
    let rest = (key.end..text.len()).take(FILLER_BYTES_MAX).take_while(is_name);
    start..key.end + rest.count()
}

/// Returns the start of the word that reaches `end`.
fn start_of_name(text: &[u8], end: usize) -> usize {
    end - text[..end].iter().rev().take(FILLER_BYTES_MAX).take_while(|byte| is_in_name(byte)).count()
}

fn near_before(text: &[u8], end: usize) -> &[u8] {
    &text[end.saturating_sub(SEARCHED_BYTES_MAX)..end]
}

/// Returns the place of the name of the member whose value starts at `value`.
fn member_before(text: &[u8], value: usize) -> Option<Range<usize>> {
    let near = near_before(text, value);
    let member = strip_suffix(near.trim_ascii_end(), &[b":", b"=>", b"="])?.trim_ascii_end();
    let end = value - near.len()
        + strip_suffix(member, &QUOTES).or_else(|| member.strip_suffix(b"]")).unwrap_or(member).len();
    Some(start_of_name(text, end)..end)
}

/// A header's value without quotes may have spaces, so it ends only with its line or its object.
fn whole_value(text: &[u8], name: &[u8], value: &Range<usize>) -> Range<usize> {
    let is_bare = matches!(text[..value.start], [.., b'=' | b' ' | b':']) && !text.starts_with(b"{\"");
    let rest = text[value.end..].iter().take(HEADER_BYTES_MAX).take_while(|byte| !b"\r\n)]}\"".contains(byte));
    let goes_on = is_bare && is_header(name) && !text[..value.end].last().is_some_and(|last| b")]}".contains(last));
    value.start..value.end + if goes_on { rest.count() } else { 0 }
}

/// A member that holds a secret name.
struct Naming<'t> {
    member: Range<usize>,
    name: Range<usize>,
    /// The quote around the name, and so around other strings. It may be empty.
    quote: &'t [u8],
}

impl Naming<'_> {
    /// Returns true if the text from a value to a member stays in their object, and starts no other pair.
    fn spans_one_object(&self, text: &[u8], gap: Range<usize>) -> bool {
        let Some(gap) = text.get(gap).filter(|gap| gap.len() <= 2 * SEARCHED_BYTES_MAX) else { return false };
        // PHP prints the name of a member in brackets.
        let gap = gap.strip_suffix(b"[").unwrap_or(gap);
        let (naming, mut depth) = (&text[self.member.clone()], 0_usize);
        let mut at = prefix_length(gap, &QUOTES).unwrap_or(0);
        while let Some(rest @ [byte, ..]) = gap.get(at..) {
            let is_naming = rest.strip_prefix(self.quote).unwrap_or(rest).strip_prefix(naming).is_some_and(|rest| {
                !gap[..at].last().is_some_and(is_in_name)
                    && matches!(rest.get(skip(rest, 0, &QUOTES)), Some(b':' | b'='))
            });
            match byte {
                _ if is_naming || ends_empty_tag(rest) => return false,
                // The bracket of a colour code is never closed.
                b'\x1b' => at += 1,
                b'}' | b')' | b']' if depth == 0 => return false,
                b'}' | b')' | b']' => depth -= 1,
                b'{' | b'(' | b'[' => depth += 1,
                _ if !self.quote.is_empty() && rest.starts_with(self.quote) => {
                    at = end_of_quoted(gap, at + self.quote.len(), self.quote) + self.quote.len() - 1;
                }
                _ => {}
            }
            at += 1;
        }
        depth == 0
    }

    /// Among quoted strings, `value:` after another word is part of a message.
    fn is_pair_with(&self, text: &[u8], member: &Range<usize>) -> bool {
        let is_in_sentence = text.get(member.end) == Some(&b':')
            && matches!(text[..member.start], [.., before, b' '] if before.is_ascii_alphabetic());
        are_pair(&text[self.member.clone()], &text[member.clone()]) && (self.quote.is_empty() || !is_in_sentence)
    }
}

/// Remembers what a text has, so that the cost is linear however many keys it has.
#[derive(Default)]
pub(super) struct SecretPairs {
    /// The members whose names end with `value`, and their values.
    members: Option<Vec<(Range<usize>, Range<usize>)>>,
    /// From where on a list may have names and values in turn.
    raw_headers: Option<Option<usize>>,
}

impl SecretPairs {
    pub(super) fn of_raw_headers() -> Self {
        Self { members: None, raw_headers: Some(Some(0)) }
    }

    /// Adds the values that belong to this key, if that is itself a value.
    pub(super) fn find(&mut self, text: &[u8], key: &Range<usize>, spans: &mut Vec<Range<usize>>) {
        let quoted = name_around(text, key, is_in_quoted_name);
        let quote = &text[quoted.end..quoted.end + prefix_length(&text[quoted.end..], &QUOTES).unwrap_or(0)];
        let is_quoted = !quote.is_empty() && text[..quoted.start].ends_with(quote);
        let (name, quote) =
            if is_quoted { (quoted, quote) } else { (name_around(text, key, is_in_bare_name), &[][..]) };
        match member_before(text, name.start - quote.len()) {
            Some(member) if holds_name(&text[member.clone()], &text[name.clone()]) => {
                self.find_siblings(text, &Naming { member, name, quote }, spans);
            }
            None if is_quoted => {
                spans.extend(self.element_after(text, name.start - quote.len()..name.end + quote.len()))
            }
            Some(_) | None => {}
        }
    }

    fn find_siblings(&mut self, text: &[u8], naming: &Naming<'_>, spans: &mut Vec<Range<usize>>) {
        let members = self.members.get_or_insert_with(|| {
            let word_at = |at: usize| Some(at..at + prefix_length(&text[at..], &VALUE_WORDS)?);
            let words = memchr::memchr2_iter(b'v', b'V', text).filter_map(word_at);
            let words = words.filter(|word| !text.get(word.end).is_some_and(is_in_name));
            named_values(text, words).map(|(word, value)| (start_of_name(text, word.start)..word.end, value)).collect()
        });
        let (earlier, later) = members.split_at(members.partition_point(|(member, _)| member.start < naming.name.end));
        let is_pair = |(member, _): &&(Range<usize>, Range<usize>)| naming.is_pair_with(text, member);
        let (mut end, mut start) = (naming.name.end, naming.member.start);
        for (member, value) in later.iter().take(SIBLINGS_MAX).filter(is_pair) {
            if !naming.spans_one_object(text, end..member.start) {
                break;
            }
            spans.push(whole_value(text, &text[naming.name.clone()], value));
            end = value.end;
        }
        for (member, value) in earlier.iter().rev().take(SIBLINGS_MAX).filter(is_pair) {
            // Without commas, as in logfmt and YAML, an earlier value rather belongs to an earlier name.
            let may_belong = end == naming.name.end || text.get(skip(text, value.end, &QUOTES)) == Some(&b',');
            if !may_belong || !naming.spans_one_object(text, value.end..start) {
                break;
            }
            spans.push(value.clone());
            start = member.start;
        }
    }

    /// Most lists hold things of one kind, as in `["email","password","address1"]`, so the list must be known to hold pairs.
    fn element_after(&mut self, text: &[u8], name: Range<usize>) -> Option<Range<usize>> {
        let comma = skip(text, name.end, &[]);
        let start = (text.get(comma) == Some(&b',')).then(|| skip(text, comma + 1, &WHITESPACE))?;
        let value = if text.get(start) == Some(&b'[') {
            start..end_of_brackets(&text[..text.len().min(start + HEADER_BYTES_MAX)], start, false).0
        } else {
            next_element(text, comma + 1)?
        };
        // Python marks bytes with a `b`.
        let before = near_before(text, name.start);
        let outer = before.strip_suffix(b"b").unwrap_or(before).trim_ascii_end().strip_suffix(b"[");
        let is_pair = matches!(outer.map(<[u8]>::trim_ascii_end), Some([.., b'[' | b'{' | b',']))
            && text.get(skip(text, skip(text, value.end, &QUOTES), &WHITESPACE)) == Some(&b']');
        let raw_headers =
            self.raw_headers.get_or_insert_with(|| memmem::find(text, RAW_HEADERS).or_else(|| host_header(text)));
        (is_pair || raw_headers.is_some_and(|at| at <= name.start)).then_some(value)
    }
}

/// Finds `'Host', 'shop.example'`, which shows that a list without a name has the headers of a request.
fn host_header(text: &[u8]) -> Option<usize> {
    let is_address = |host: &[u8]| host.iter().any(|byte| b".:".contains(byte)) || host == b"localhost";
    let at = [b"'Host',", b"'host',", b"\"Host\","].into_iter().find_map(|name| memmem::find(text, name))?;
    is_address(&text[next_element(text, at + b"'Host',".len())?]).then_some(at)
}
