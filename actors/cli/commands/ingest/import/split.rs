//! Chooses two LogQL filters that divide the records of one timestamp.
//!
//! One filter is the negation of the other, so every record passes exactly one, whether or not it was in the sample.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use super::source::SourceRecord;

/// How many characters before and after a difference are tried as part of the text to filter by. Short texts tend to divide evenly, and
/// long ones tell similar values apart.
const CONTEXT_CHARACTERS: [(usize, usize); 5] = [(0, 0), (2, 0), (16, 0), (16, 16), (256, 256)];

/// Returns the filters that divide the sample most evenly, or `None` if its records are all alike.
pub(super) fn complementary_filters(sample: &[SourceRecord]) -> Option<[String; 2]> {
    let names: BTreeSet<&str> = sample.iter().flat_map(|record| fields(record).map(|(name, _)| name)).collect();
    let by_field = names.into_iter().filter_map(|name| {
        let value = |record| fields(record).find(|(other, _)| *other == name).map_or("", |(_, value)| value);
        let (smaller_half, text) = dividing_text(&sample.iter().map(value).collect::<Vec<_>>())?;
        let pattern = quote(&format!("(?s).*{}.*", regex::escape(text)));
        Some((smaller_half, [format!("| {name}=~{pattern}"), format!("| {name}!~{pattern}")]))
    });
    let lines: Vec<&str> = sample.iter().map(|record| record.record.line.as_str()).collect();
    let by_line =
        dividing_text(&lines).map(|(half, text)| (half, ["|=", "!="].map(|is| format!("{is} {}", quote(text)))));
    by_field.chain(by_line).max_by_key(|(smaller_half, _)| *smaller_half).map(|(_, filters)| filters)
}

/// Returns a record's labels and structured metadata. A label filter sees both.
fn fields(record: &SourceRecord) -> impl Iterator<Item = (&str, &str)> {
    record.labels.iter().chain(record.record.metadata.iter().map(|(name, value)| (name.as_str(), value.as_str())))
}

/// Finds a text that some of the values contain and others do not. Returns it with the size of the smaller group.
fn dividing_text<'v>(values: &[&'v str]) -> Option<(usize, &'v str)> {
    let distinct: Vec<&str> = values.iter().copied().collect::<BTreeSet<_>>().into_iter().collect();
    let last = distinct.len().checked_sub(1).filter(|last| *last > 0)?;
    let pairs = [(0, last), (last / 4, last - last / 4), (last / 2, last / 2 + 1)];
    let candidates: BTreeSet<&str> = pairs
        .into_iter()
        .flat_map(|(one, other)| [(distinct[one], distinct[other]), (distinct[other], distinct[one])])
        .flat_map(|(one, other)| CONTEXT_CHARACTERS.map(|context| around_difference(one, other, context)))
        .flatten()
        // Loki replaces invalid UTF-8 in its responses, so this character may not be in what it filters.
        .filter(|text| !text.contains(char::REPLACEMENT_CHARACTER))
        .collect();
    let score = |text: &'v str| {
        let matching = values.iter().filter(|value| value.contains(text)).count();
        (matching.min(values.len() - matching), text)
    };
    let dividing = candidates.into_iter().map(score).filter(|(smaller_half, _)| *smaller_half > 0);
    dividing.max_by_key(|(smaller_half, text)| (*smaller_half, Reverse(text.len())))
}

/// Returns the first character of `one` that differs from `other`, with up to this many characters before and after it.
fn around_difference<'v>(one: &'v str, other: &str, (before, after): (usize, usize)) -> Option<&'v str> {
    let mut others = other.chars();
    let (at, _) = one.char_indices().find(|(_, character)| others.next() != Some(*character))?;
    let start = one[..at].char_indices().rev().take(before).last().map_or(at, |(start, _)| start);
    let end = one[at..].char_indices().nth(1 + after).map_or(one.len(), |(end, _)| at + end);
    Some(&one[start..end])
}

/// Writes a LogQL string. LogQL accepts every escape that JSON needs.
fn quote(text: &str) -> String {
    serde_json::Value::from(text).to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_that_differ_at_all_are_divided() {
        for values in [["", "x"], ["aa", "aaa"], ["ab", "ba"], ["größe", "grüße"], ["a\"\n", "a\"\t"]] {
            let (_, text) = dividing_text(&values).unwrap();
            assert_ne!(values[0].contains(text), values[1].contains(text), "{values:?}");
        }
        assert_eq!(dividing_text(&["same", "same"]), None);
    }

    #[test]
    fn numbered_lines_are_divided_evenly() {
        let lines: Vec<String> = (0..5_000).map(|number| format!("request {number} done")).collect();
        let (smaller_half, _) = dividing_text(&lines.iter().map(String::as_str).collect::<Vec<_>>()).unwrap();
        assert!(smaller_half > 1_000, "{smaller_half}");
    }
}
