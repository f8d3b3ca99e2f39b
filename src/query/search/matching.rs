//! Compares the terms of a search with one text. The parts between wildcards have their case folded.

use std::ops::Range;

use millpond_base::level::LogSeverity;
use millpond_base::words::script;

use super::fold_case;
use super::numbers::{self, is_in_number};
use super::pairs::{any_element, is_token, own_part};

/// A shorter run of letters and digits is not taken for a random ID.
const RANDOM_BYTES_MIN: usize = 16;
/// An ID that is not hexadecimal changes this often between letters and digits. A name such as `AbstractHttp11Protocol` does not.
const RANDOM_CHANGES_MIN: usize = 4;
/// People search for this many characters from the start or the end of an ID, or for more.
const ID_EDGE_BYTES_MIN: usize = 4;
const UUID_BYTES: usize = 36;
const UUID_HYPHENS: [usize; 4] = [8, 13, 18, 23];

/// Splits a text at the characters that a line may escape, or surround with colour codes.
pub(crate) fn plain_runs(text: &str) -> impl Iterator<Item = &str> {
    text.split(|next: char| !next.is_ascii_alphanumeric() && !"_-.".contains(next))
}

/// Returns true if every line that shows the text also contains it.
pub(crate) fn is_plain(text: &str) -> bool {
    plain_runs(text).nth(1).is_none()
}

/// Returns true if `text` contains the parts in order, without overlap.
pub(crate) fn contains_in_order(text: &str, parts: &[String]) -> bool {
    parts.iter().try_fold(text, |rest, part| Some(rest.split_once(part.as_str())?.1)).is_some()
}

/// See [`ValueTest::Fits`](super::ast::ValueTest::Fits).
pub(crate) fn fits(value: &str, parts: &[String]) -> bool {
    match parts {
        [whole] if value.is_ascii() => value.eq_ignore_ascii_case(whole),
        [first, inner @ .., last] => (fold_case(value).strip_prefix(first.as_str()))
            .and_then(|rest| rest.strip_suffix(last.as_str()))
            .is_some_and(|rest| contains_in_order(rest, inner)),
        parts => parts == [fold_case(value)],
    }
}

/// See [`ValueTest::Any`](super::ast::ValueTest::Any).
pub(crate) fn any_passes(value: &str, name: &str, passes: &dyn Fn(&[&str]) -> bool) -> bool {
    passes(&[value])
        || !is_token(value)
            && (any_element(value, "", &mut |readings| passes(readings))
                || own_part(value).is_some_and(|own| passes(&[own]))
                || numbers::any_in_value(value, name, &mut |number| passes(&[number])))
}

/// Returns true if the folded `text` has `word`, which consists of ASCII letters and digits, outside a random ID or at its edge.
pub(crate) fn has_outside_ids(text: &str, word: &str) -> bool {
    let (bytes, mut from) = (text.as_bytes(), 0);
    while let Some(at) = text[from..].find(word).map(|at| from + at) {
        let start = at - bytes[..at].iter().rev().take_while(|byte| byte.is_ascii_alphanumeric()).count();
        from = at + bytes[at..].iter().take_while(|byte| byte.is_ascii_alphanumeric()).count();
        let run = &text[start..from];
        let is_at_edge = word.len() >= ID_EDGE_BYTES_MIN && (run.starts_with(word) || run.ends_with(word));
        if is_at_edge || !is_random(run.as_bytes()) && !is_in_uuid(bytes, start..from) {
            return true;
        }
    }
    false
}

fn is_random(run: &[u8]) -> bool {
    let changes = || run.windows(2).filter(|pair| pair[0].is_ascii_digit() != pair[1].is_ascii_digit()).count();
    run.len() >= RANDOM_BYTES_MIN && (run.iter().all(u8::is_ascii_hexdigit) || changes() >= RANDOM_CHANGES_MIN)
}

/// Returns true if a whole run of letters and digits is a group of a UUID.
fn is_in_uuid(text: &[u8], run: Range<usize>) -> bool {
    let fits =
        |(at, byte): (usize, &u8)| if UUID_HYPHENS.contains(&at) { *byte == b'-' } else { byte.is_ascii_hexdigit() };
    let starts = [0].into_iter().chain(UUID_HYPHENS.map(|at| at + 1)).filter_map(|at| run.start.checked_sub(at));
    starts
        .filter(|start| run.end <= start + UUID_BYTES)
        .any(|start| text.get(start..start + UUID_BYTES).is_some_and(|uuid| uuid.iter().enumerate().all(fits)))
}

/// Returns true if the folded `text` has `pair`, such as `user=42`, without a longer name. Unless `is_prefix`, the value must end too.
pub(crate) fn has_pair(text: &str, pair: &str, is_prefix: bool) -> bool {
    // Colons and slashes also join the parts of a key or an address, as in `db.example:5432/shop`.
    let (in_names, in_values) = match pair.split_once(':').filter(|_| !pair.contains(['=', '<', '>'])) {
        None => (".-", ".-/:@+%?'"),
        // Python's `ERROR:django.request:..`.
        Some((name, _)) if LogSeverity::of_word(name.as_bytes()).is_some() => ("", ""),
        Some((_, port)) if port.bytes().all(|byte| byte.is_ascii_digit()) => ("-", ".-@+%'"),
        Some(_) => (".-", ".-@+%'"),
    };
    text.match_indices(pair).any(|(at, _)| {
        let (before, after) = (&text[..at], &text[at + pair.len()..]);
        let follows_escape = [r"\n", r"\r", r"\t"].iter().any(|escape| before.ends_with(escape));
        (follows_escape || !goes_on(pair.chars().next(), before.chars().rev(), in_names))
            && (is_prefix
                || !goes_on(pair.chars().next_back(), after.chars(), in_values) && !is_joined(text, at + pair.len()))
    })
}

/// Returns true if a value goes on at `at`, as in `1,000` or `auth0|7`. A bar that recurs in the text or precedes a pair separates values.
fn is_joined(text: &str, at: usize) -> bool {
    let is_in_id = || {
        let word = text[at..].split(char::is_whitespace).next().unwrap_or_default();
        text.matches('|').nth(1).is_none() && !word.contains('=')
    };
    is_in_number(text, at)
        || matches!(text.as_bytes()[at..], [b'|', next, ..] if next.is_ascii_alphanumeric()) && is_in_id()
}

/// Returns true if the `neighbours` of the character `edge` continue its word, perhaps after one of the `joiners`.
fn goes_on(edge: Option<char>, mut neighbours: impl Iterator<Item = char>, joiners: &str) -> bool {
    let own = edge.and_then(script);
    let next = neighbours.next().and_then(|next| if joiners.contains(next) { neighbours.next() } else { Some(next) });
    next.is_some_and(|next| next == '_' || script(next).is_some_and(|other| own.is_none_or(|own| own == other)))
}
