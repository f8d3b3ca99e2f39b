//! Formats the names, labels, values and times of rules and alerts.

use std::io;
use std::time::Duration;

use millpond_actors::runtime::timestamp;
use millpond_api::rules::RuleType;
use millpond_core::rules::LabelMap;
use millpond_core::rules::rule::ALERT_NAME_LABEL;
use millpond_core::rules::spec::duration_text;

use crate::commands::selector;
pub(super) use crate::output::escape::{escaped, print_json};
use crate::output::table::{ColumnAlignment, Table};

/// Joins the parts of a name, such as a namespace and a group.
pub(super) fn full_name(parts: &[&str]) -> String {
    escaped(&parts.join("/"))
}

pub(super) fn kind(kind: RuleType, is_match_rule: bool) -> &'static str {
    match (kind, is_match_rule) {
        (RuleType::Recording, _) => "recording",
        (RuleType::Alerting, true) => "match",
        (RuleType::Alerting, false) => "metric",
    }
}

/// Formats an alert's labels, except for the rule's name.
pub(super) fn labels(labels: &LabelMap) -> String {
    let others = labels.iter().filter(|(name, _)| *name != ALERT_NAME_LABEL);
    selector(others.map(|(name, value)| (name.as_str(), value.as_str())))
}

/// Formats a value such as `1.2e+03` with at most six significant digits, unless it is a whole number.
pub(super) fn value(text: &str) -> String {
    match text.parse::<f64>() {
        Ok(number) if number.fract() == 0.0 && number.abs() < 1e15 => number.to_string(),
        Ok(number) if number.is_finite() => {
            format!("{:?}", format!("{number:.5e}").parse::<f64>().unwrap_or(number))
        }
        Ok(_) | Err(_) => text.to_owned(),
    }
}

/// Formats a time of the API in whole seconds.
pub(super) fn time(text: &str) -> String {
    let whole = text.strip_suffix('Z').and_then(|text| text.split_once('.'));
    whole.map_or_else(|| text.to_owned(), |(seconds, _)| format!("{seconds}Z"))
}

/// Formats the whole seconds between two times of the API.
pub(super) fn time_between(start: &str, end: &str) -> String {
    let nanos = timestamp::parse(end).zip(timestamp::parse(start)).map(|(end, start)| end.saturating_sub(start));
    nanos.map_or_else(
        || "-".to_owned(),
        |nanos| duration_text(Duration::from_secs(nanos.max(0).cast_unsigned() / 1_000_000_000)),
    )
}

/// Prints a table. The first column names the tenant, and is left out unless the rows have several.
pub(super) fn print_tenant_table(titles: &[&str], rows: Vec<Vec<String>>) -> io::Result<()> {
    let skipped = usize::from(rows.iter().all(|row| row[0] == rows[0][0]));
    print_table(&titles[skipped..], rows.into_iter().map(|mut row| row.split_off(skipped)))
}

pub(super) fn print_table(titles: &[&str], rows: impl IntoIterator<Item = Vec<String>>) -> io::Result<()> {
    let alignment = |title| {
        if matches!(title, "VALUE" | "ALERTS" | "RECORDS" | "WAITING") {
            ColumnAlignment::Right
        } else {
            ColumnAlignment::Left
        }
    };
    Table::new(titles.iter().map(|title| (*title, alignment(*title)))).with_rows(rows).print_styled()
}

pub(super) fn warn(warning: &str) {
    eprintln!("warning: {}", escaped(warning));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_and_times_are_shortened_for_reading() {
        let values = ["1.234567e+06", "3.3333333333e-01", "1e-09", "NaN", "+Inf"].map(value);
        assert_eq!(values, ["1234567", "0.333333", "1e-9", "NaN", "+Inf"]);
        assert_eq!(time("2026-11-21T03:55:00.123Z"), "2026-11-21T03:55:00Z");
        assert_eq!(time_between("2026-11-21T03:55:00.1Z", "2026-11-21T05:25:00.2Z"), "1h30m");
    }
}
