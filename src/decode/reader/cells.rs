//! Splits a table row into cells. Quoting follows RFC 4180, and any other quote is treated as ordinary text.

use millpond_base::limits::DOCUMENT_MEMBERS_MAX;
use millpond_base::record::SharedText;

use crate::json::text_in_body;

#[derive(Debug, Default)]
pub(super) struct TableRowCells {
    pub(super) values: Vec<SharedText>,
    /// Whether the row ends inside a quoted cell.
    pub(super) is_open: bool,
}

/// Returns the length of a quoted value, excluding its closing quote.
fn quoted_length(text: &str) -> Option<usize> {
    let mut at = 0;
    loop {
        at += memchr::memchr(b'"', &text.as_bytes()[at..])?;
        if !text[at + 1..].starts_with('"') {
            return Some(at);
        }
        at += 2;
    }
}

pub(super) fn split(row: &SharedText, separator: char, is_quoted: bool) -> TableRowCells {
    let (mut cells, mut rest) = (TableRowCells::default(), Some(row.as_str()));
    while let Some(text) = rest {
        if let Some(quoted) = text.trim_start_matches(' ').strip_prefix('"').filter(|_| is_quoted) {
            let Some(length) = quoted_length(quoted) else { return TableRowCells { is_open: true, ..cells } };
            let (value, after) = (&quoted[..length], quoted[length + 1..].trim_start_matches(' '));
            if after.is_empty() || after.starts_with(separator) {
                let has_quotes = value.contains('"');
                cells.values.push(if has_quotes {
                    value.replace("\"\"", "\"").into()
                } else {
                    text_in_body(row.buffer(), value)
                });
                rest = after.strip_prefix(separator);
                continue;
            }
        }
        let next = text.split_once(separator).filter(|_| cells.values.len() < DOCUMENT_MEMBERS_MAX);
        cells.values.push(text_in_body(row.buffer(), next.map_or(text, |(value, _)| value).trim_ascii()));
        rest = next.map(|(_, after)| after);
    }
    cells
}

/// Splits a row at runs of spaces outside quotes.
pub(super) fn split_words(row: &SharedText) -> impl Iterator<Item = SharedText> {
    let mut is_in_quotes = false;
    let words = row.as_str().split(move |character| {
        is_in_quotes ^= character == '"';
        character == ' ' && !is_in_quotes
    });
    words.filter(|word| !word.is_empty()).map(|word| text_in_body(row.buffer(), word.trim_matches('"')))
}

/// Scans a line that continues a quoted cell. Returns the number of cells that end in it and whether another is left open, or `None` if its
/// first quote cannot close a cell.
pub(super) fn continue_row(line: &SharedText, separator: char) -> Option<(usize, bool)> {
    let text = line.as_str();
    let Some(length) = quoted_length(text) else { return Some((0, true)) };
    let after = text[length + 1..].trim_start_matches(' ');
    if after.is_empty() {
        return Some((1, false));
    }
    let rest = split(&text_in_body(line.buffer(), after.strip_prefix(separator)?), separator, true);
    Some((1 + rest.values.len(), rest.is_open))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quotes_protect_separators_and_a_stray_quote_is_text() {
        let cells = split(&r#"a, "b,""c""" ,,5" disk,"GET /" 200,"#.into(), ',', true);
        let values: Vec<&str> = cells.values.iter().map(SharedText::as_str).collect();
        assert_eq!((values, cells.is_open), (vec!["a", "b,\"c\"", "", "5\" disk", "\"GET /\" 200", ""], false));
        assert!(split(&"a;\"b;".into(), ';', true).is_open);
    }
}
