//! Text tables with a header and aligned columns.

use std::io::{self, Write};

use super::escape::escaped;
use super::width::{display_width, pad_left, pad_right};
use crate::commands::TextStyle;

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

impl Table {
    pub(crate) fn new(header: impl IntoIterator<Item = (impl AsRef<str>, ColumnAlignment)>) -> Self {
        let header = header.into_iter().map(|(title, side)| (escaped(title.as_ref()), side)).collect();
        Self { header, rows: Vec::new() }
    }

    pub(crate) fn left_aligned<'a>(titles: impl IntoIterator<Item = &'a str>) -> Self {
        Self::new(titles.into_iter().map(|title| (title, ColumnAlignment::Left)))
    }

    pub(crate) fn with_rows(mut self, rows: impl IntoIterator<Item = Vec<String>>) -> Self {
        rows.into_iter().for_each(|row| self.push(row));
        self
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
        self.add(Some(escaped(above)), cells, "");
    }

    fn add(&mut self, above: Option<String>, cells: impl IntoIterator<Item = String>, level: &str) {
        let cells: Vec<String> = cells.into_iter().map(|cell| escaped(&cell)).collect();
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

    /// Drops the `optional` columns, in order, until the table fits in `width`.
    pub(crate) fn fit(mut self, optional: &[&str], width: Option<usize>) -> Self {
        for name in optional {
            let position = self.header.iter().position(|(title, _)| title == name);
            if let Some(at) = position.filter(|_| width.is_some_and(|width| self.width() > width)) {
                self.header.remove(at);
                self.rows.iter_mut().for_each(|row| drop(row.cells.remove(at)));
            }
        }
        self
    }

    /// Returns the padded cells of the header and of each row. A left-aligned last column is not padded.
    fn aligned(&self) -> impl Iterator<Item = Vec<String>> {
        let widths = self.widths();
        let align = move |(at, text): (usize, String)| match self.header[at].1 {
            ColumnAlignment::Left if at + 1 == widths.len() => text,
            ColumnAlignment::Left => pad_right(&text, widths[at]),
            ColumnAlignment::Right => pad_left(&text, widths[at]),
        };
        let titles: Vec<_> = self.header.iter().map(|(title, _)| title.clone()).collect();
        let rows = [titles].into_iter().chain(self.rows.iter().map(|row| row.cells.clone()));
        rows.map(move |cells| cells.into_iter().enumerate().map(&align).collect())
    }

    /// Returns the header and the rows without colours or trailing spaces.
    pub(crate) fn lines(&self) -> Vec<String> {
        self.aligned().map(|cells| cells.join(GAP).trim_end().to_owned()).collect()
    }

    /// Prints [`Self::lines`].
    pub(crate) fn print(&self) -> io::Result<()> {
        self.lines().iter().try_for_each(|line| say!("{line}"))
    }

    /// Like [`Self::write`], to standard output.
    pub(crate) fn print_styled(&self) -> io::Result<()> {
        self.write(&mut io::stdout().lock(), TextStyle::stdout())
    }

    /// Writes the table with colours, or nothing if it has no rows.
    pub(crate) fn write(&self, out: &mut impl Write, paint: TextStyle) -> io::Result<()> {
        let mut lines = self.aligned();
        let Some(header) = lines.next().filter(|_| !self.rows.is_empty()) else { return Ok(()) };
        writeln!(out, "{}", paint.bold(&header.join(GAP)))?;
        for (mut cells, TextTableRow { above, level, .. }) in lines.zip(&self.rows) {
            above.iter().try_for_each(|above| writeln!(out, "{above}"))?;
            if let Some(last) = cells.last_mut() {
                *last = paint.level(level, last);
            }
            writeln!(out, "{}", cells.join(GAP))?;
        }
        Ok(())
    }
}

/// Returns the cell for a value that may be absent.
pub(crate) fn or_dash(value: Option<impl ToString>) -> String {
    value.map_or_else(|| "-".to_owned(), |value| value.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn columns_are_aligned_and_control_characters_are_escaped() {
        let mut table = Table::new([
            ("time", ColumnAlignment::Left),
            ("n", ColumnAlignment::Right),
            ("line", ColumnAlignment::Left),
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
        let mut table = Table::new([("name", ColumnAlignment::Left), ("n", ColumnAlignment::Right)]);
        table.push(["日本語".into(), "1".into()]);
        table.push_below("above", ["e\u{301}".into(), "22".into()]);
        let mut out = Vec::new();
        table.write(&mut out, TextStyle::plain()).unwrap();
        assert_eq!(String::from_utf8(out).unwrap(), "name     n\n日本語   1\nabove\ne\u{301}       22\n");
    }

    #[test]
    fn table_columns_are_aligned() {
        let row = |cells: [&str; 3]| cells.map(str::to_owned).to_vec();
        let lines = Table::left_aligned(["NODE", "STATE", "WHY"])
            .with_rows([row(["12345", "up", ""]), row(["é", "down", "it is"])])
            .lines();
        assert_eq!(lines, ["NODE   STATE  WHY", "12345  up", "é      down   it is"]);
    }

    #[test]
    fn optional_columns_are_dropped_on_a_narrow_terminal() {
        let table = || {
            Table::left_aligned(["ID", "NAME", "LONG"])
                .with_rows([["1", "日本", "xxxxxxxx"].map(str::to_owned).to_vec()])
        };
        let shown = |width| table().fit(&["LONG", "NAME"], width).lines();
        assert_eq!(shown(None), ["ID  NAME  LONG", "1   日本  xxxxxxxx"]);
        assert_eq!(shown(Some(18)), shown(None));
        assert_eq!(shown(Some(17)), ["ID  NAME", "1   日本"]);
        assert_eq!(shown(Some(3)), ["ID", "1"]);
    }

    #[test]
    fn an_empty_table_prints_nothing() {
        let mut out = Vec::new();
        Table::new([("name", ColumnAlignment::Left)]).write(&mut out, TextStyle::plain()).unwrap();
        assert!(out.is_empty());
    }
}
