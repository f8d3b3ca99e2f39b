//! Cuts a record to a node's limits, because the node would reject it otherwise.

use crate::limits::layer::{FIELD_BYTES_MAX, FIELD_NAME_BYTES_MAX, FIELDS_MAX, LINE_BYTES_MAX};

/// The field that says what was cut, as it does when a node cuts a record.
const TRUNCATED: &str = "truncated";

/// Returns as much of the line as fits. Drops the last fields if there are too many, and shortens the longest values if they are too large.
pub(super) fn fit<'a>(line: &'a str, fields: &mut Vec<(&'a str, &'a str)>) -> &'a str {
    let bytes = |fields: &[(&str, &str)]| fields.iter().map(|(name, value)| name.len() + value.len()).sum::<usize>();
    let before = (fields.len(), bytes(fields));
    fields.retain(|(name, _)| (1..=FIELD_NAME_BYTES_MAX).contains(&name.len()));
    fields.truncate(FIELDS_MAX);
    let mut longest = FIELD_BYTES_MAX;
    while bytes(fields) > FIELD_BYTES_MAX {
        longest = longest * 7 / 8;
        fields.iter_mut().for_each(|(_, value)| *value = prefix(value, longest));
    }
    match (line.len() > LINE_BYTES_MAX, before != (fields.len(), bytes(fields))) {
        (true, true) => fields.push((TRUNCATED, "line,fields")),
        (true, false) => fields.push((TRUNCATED, "line")),
        (false, true) => fields.push((TRUNCATED, "fields")),
        (false, false) => {}
    }
    prefix(line, LINE_BYTES_MAX)
}

fn prefix(text: &str, bytes: usize) -> &str {
    &text[..text.floor_char_boundary(bytes)]
}
