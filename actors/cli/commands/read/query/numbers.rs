//! Formats a metric result as a table.
//!
//! A few series get one column each, with one row per timestamp. Otherwise there is one row per sample. If that is too wide for the
//! terminal, each timestamp gets its own line with the samples below it.

use std::collections::BTreeMap;
use std::io::{self, Write};

use super::response::{Series, time};
use crate::commands::TextStyle;
use crate::output::table::{ColumnAlignment, Table, or_dash};

/// The maximum number of series for the table layout that has one column per series.
const COLUMNS_MAX: usize = 8;

/// Writes a metric result as a table, in the first layout that fits the terminal `width`, if one is given.
pub(super) fn write(out: &mut impl Write, series: &[Series], width: Option<usize>, paint: TextStyle) -> io::Result<()> {
    let names: Vec<String> = series.iter().map(Series::name).collect();
    let fits = |table: &Table| width.is_none_or(|width| table.width() <= width);
    if (1..=COLUMNS_MAX).contains(&series.len()) && series.iter().any(|series| series.values.len() > 1) {
        let table = wide(series, &names);
        if fits(&table) {
            return table.write(out, paint);
        }
    }
    let table = long(series, &names);
    if fits(&table) { table.write(out, paint) } else { stacked(out, &samples(series, &names), paint) }
}

fn stacked(out: &mut impl Write, samples: &[(&str, &(f64, String))], paint: TextStyle) -> io::Result<()> {
    let width = samples.iter().map(|(_, (_, value))| value.len()).max().unwrap_or(0);
    for of_one_time in samples.chunk_by(|(_, one), (_, other)| key(one.0) == key(other.0)) {
        for (number, (name, (seconds, value))) in of_one_time.iter().enumerate() {
            if number == 0 {
                writeln!(out, "{}", paint.dim(&time(*seconds)))?;
            }
            writeln!(out, "  {value:>width$}  {}", paint.sanitize(name))?;
        }
    }
    Ok(())
}

/// Converts seconds to integer milliseconds, because `f64` is not `Ord`.
fn key(seconds: f64) -> i64 {
    (seconds * 1e3) as i64
}

fn wide(series: &[Series], names: &[String]) -> Table {
    let mut rows: BTreeMap<i64, Vec<Option<&str>>> = BTreeMap::new();
    for (at, series) in series.iter().enumerate() {
        for (seconds, value) in &series.values {
            rows.entry(key(*seconds)).or_insert_with(|| vec![None; names.len()])[at] = Some(value);
        }
    }
    let columns = names.iter().map(|name| (name.as_str(), ColumnAlignment::Right));
    let mut table = Table::new([("time", ColumnAlignment::Left)].into_iter().chain(columns));
    for (milliseconds, values) in rows {
        let cells = values.into_iter().map(or_dash);
        table.push([time(milliseconds as f64 / 1e3)].into_iter().chain(cells));
    }
    table
}

fn long(series: &[Series], names: &[String]) -> Table {
    let mut table = Table::new([
        ("time", ColumnAlignment::Left),
        ("series", ColumnAlignment::Left),
        ("value", ColumnAlignment::Right),
    ]);
    for (name, (seconds, value)) in samples(series, names) {
        table.push([time(*seconds), name.to_owned(), value.clone()]);
    }
    table
}

/// Returns each sample with its series name, ordered by time and then by series.
pub(super) fn samples<'a>(series: &'a [Series], names: &'a [String]) -> Vec<(&'a str, &'a (f64, String))> {
    let of = |(series, name): (&'a Series, &'a String)| series.values.iter().map(move |point| (name.as_str(), point));
    let mut samples: Vec<_> = series.iter().zip(names).flat_map(of).collect();
    samples.sort_by_key(|(_, (seconds, _))| key(*seconds));
    samples
}

#[cfg(test)]
mod tests {
    use super::*;

    fn series(name: &str, values: &[(f64, &str)]) -> Series {
        let metric = BTreeMap::from([("a".to_owned(), name.to_owned())]);
        Series { metric, values: values.iter().map(|(at, value)| (*at, (*value).to_owned())).collect() }
    }

    fn shown(series: &[Series], width: Option<usize>) -> Vec<String> {
        let mut out = Vec::new();
        write(&mut out, series, width, TextStyle::plain()).unwrap();
        String::from_utf8(out).unwrap().lines().map(str::to_owned).collect()
    }

    #[test]
    fn a_few_series_get_one_column_each() {
        let found = [series("x", &[(0.0, "1"), (60.0, "22")]), series("y", &[(60.0, "3")])];
        let expected = [
            "time                      {a=\"x\"}  {a=\"y\"}",
            "1970-01-01T00:00:00.000Z        1        -",
            "1970-01-01T00:01:00.000Z       22        3",
        ];
        assert_eq!(shown(&found, None), expected);
        assert_eq!(shown(&found, Some(42)), expected);
        assert_eq!(shown(&found, Some(41))[0], "time                      series   value", "too narrow for columns");
    }

    #[test]
    fn many_series_and_instant_results_get_one_row_per_sample() {
        let found = [series("x", &[(60.0, "7")]), series("y", &[(0.5, "11")])];
        let expected = [
            "time                      series   value",
            "1970-01-01T00:00:00.500Z  {a=\"y\"}     11",
            "1970-01-01T00:01:00.000Z  {a=\"x\"}      7",
        ];
        assert_eq!(shown(&found, None), expected);
        let many: Vec<Series> = (0..9).map(|at| series(&at.to_string(), &[(0.0, "1"), (1.0, "2")])).collect();
        assert_eq!(shown(&many, None).len(), 19);
    }

    #[test]
    fn a_narrow_terminal_lists_samples_below_their_timestamp() {
        let found = [series("x", &[(0.0, "1"), (60.0, "22")]), series("y", &[(60.0, "3")])];
        let expected = [
            "1970-01-01T00:00:00.000Z",
            "   1  {a=\"x\"}",
            "1970-01-01T00:01:00.000Z",
            "  22  {a=\"x\"}",
            "   3  {a=\"y\"}",
        ];
        assert_eq!(shown(&found, Some(39)), expected);
        assert!(shown(&[], Some(39)).is_empty() && shown(&[], None).is_empty());
    }
}
