//! Text tables with a header and aligned columns.

use std::io::{self, Write};

use super::width::{display_width, pad_left, pad_right};
use crate::commands::{TextStyle, escape_chars, is_terminal_control};

/// The column separator.
const GAP: &str = "  ";

/// Horizontal alignment of a column.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ColumnAlignment {
    Left,
    Right,
}

#[derive(Debug)]
pub(crate) struct Table {
    header: Vec<(String, ColumnAlignment)>,
    rows: Vec<TextTableRow>,
}

#[derive(Debug)]
struct TextTableRow {
    /// An optional line printed above the row.
    above: Option<String>,
    cells: Vec<String>,
    /// The log level that selects the colour of the last cell.
    level: String,
}

/// Escapes control characters, so that the text stays on one line and cannot move the cursor.
fn escape_controls(text: &str) -> String {
    escape_chars(text, is_terminal_control)
}

impl Table {
    pub(crate) fn new(header: impl IntoIterator<Item = (String, ColumnAlignment)>) -> Self {
        Self {
            header: header.into_iter().map(|(title, side)| (escape_controls(&title), side)).collect(),
            rows: Vec::new(),
        }
    }

    pub(crate) fn push(&mut self, cells: impl IntoIterator<Item = String>) {
        self.push_level(cells, "");
    }

    /// Adds a row whose last cell is coloured by log level.
    pub(crate) fn push_level(&mut self, cells: impl IntoIterator<Item = String>, level: &str) {
        self.add(None, cells, level);
    }

    /// Adds a row with a separate line above it.
    pub(crate) fn push_below(&mut self, above: &str, cells: impl IntoIterator<Item = String>) {
        self.add(Some(escape_controls(above)), cells, "");
    }

    fn add(&mut self, above: Option<String>, cells: impl IntoIterator<Item = String>, level: &str) {
        let cells: Vec<String> = cells.into_iter().map(|cell| escape_controls(&cell)).collect();
        debug_assert_eq!(cells.len(), self.header.len(), "a row must have one cell per column");
        self.rows.push(TextTableRow { above, cells, level: level.to_owned() });
    }

    fn widths(&self) -> Vec<usize> {
        let width = |(at, (title, _)): (usize, &(String, ColumnAlignment))| {
            let cells = self.rows.iter().map(|row| display_width(&row.cells[at]));
            cells.chain([display_width(title)]).max().unwrap_or(0)
        };
        self.header.iter().enumerate().map(width).collect()
    }

    /// Returns the display width of the table.
    pub(crate) fn width(&self) -> usize {
        self.widths().iter().sum::<usize>() + GAP.len() * self.header.len().saturating_sub(1)
    }

    /// Writes the table, or nothing if it has no rows. A left-aligned last column is not padded.
    pub(crate) fn write(&self, out: &mut impl Write, paint: TextStyle) -> io::Result<()> {
        if self.rows.is_empty() {
            return Ok(());
        }
        let widths = self.widths();
        let aligned = |at: usize, text: &str| {
            let (side, width, last) = (self.header[at].1, widths[at], at + 1 == widths.len());
            match side {
                ColumnAlignment::Left if last => text.to_owned(),
                ColumnAlignment::Left => pad_right(text, width),
                ColumnAlignment::Right => pad_left(text, width),
            }
        };
        let header: Vec<String> = self.header.iter().enumerate().map(|(at, (title, _))| aligned(at, title)).collect();
        writeln!(out, "{}", paint.bold(&header.join(GAP)))?;
        for TextTableRow { above, cells, level } in &self.rows {
            if let Some(above) = above {
                writeln!(out, "{above}")?;
            }
            for (at, cell) in cells.iter().enumerate() {
                let cell = aligned(at, cell);
                let cell = if at + 1 == cells.len() { paint.level(level, &cell) } else { cell };
                write!(out, "{}{cell}", if at > 0 { GAP } else { "" })?;
            }
            writeln!(out)?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn columns_are_aligned_and_control_characters_are_escaped() {
        let mut table = Table::new([
            ("time".into(), ColumnAlignment::Left),
            ("n".into(), ColumnAlignment::Right),
            ("line".into(), ColumnAlignment::Left),
        ]);
        table.push(["1".into(), "20".into(), "a\nb\x1b[2J".into()]);
        table.push_level(["10:00".into(), "3".into(), "c".into()], "error");
        let mut out = Vec::new();
        table.write(&mut out, TextStyle::plain()).unwrap();
        assert_eq!(String::from_utf8(out).unwrap(), "time    n  line\n1      20  a\\nb\\u{1b}[2J\n10:00   3  c\n");
        assert_eq!(table.width(), 5 + 2 + 2 + 2 + 13);
    }

    #[test]
    fn wide_characters_do_not_break_the_alignment() {
        let mut table = Table::new([("name".into(), ColumnAlignment::Left), ("n".into(), ColumnAlignment::Right)]);
        table.push(["日本語".into(), "1".into()]);
        table.push_below("above", ["e\u{301}".into(), "22".into()]);
        let mut out = Vec::new();
        table.write(&mut out, TextStyle::plain()).unwrap();
        assert_eq!(String::from_utf8(out).unwrap(), "name     n\n日本語   1\nabove\ne\u{301}       22\n");
    }

    #[test]
    fn an_empty_table_prints_nothing() {
        let mut out = Vec::new();
        Table::new([("name".into(), ColumnAlignment::Left)]).write(&mut out, TextStyle::plain()).unwrap();
        assert!(out.is_empty());
    }
}
