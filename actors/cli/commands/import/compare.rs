//! Compares the number of records per UTC day in the source and the target.

use anyhow::{Context as _, Result};

use super::checkpoint::{DayTotals, ImportState};
use super::source::Source;
use super::target::Target;
use crate::commands::backup::ProgressReporter;
use crate::commands::table::{ColumnAlignment, Table};
use crate::commands::{TextStyle, pluralize};

const NUMBER_COLUMNS: [&str; 6] = ["SOURCE", "TARGET", "DIFFERENCE", "SENT", "REJECTED", "TRUNCATED"];

const LEGEND: &str = "SENT is the number of records that were read and sent, and TARGET leaves out those that were there before the import. If
SENT differs from SOURCE, the source has changed since that day was read. If TARGET differs from SENT without the rejected
records, retention, a delete request or another writer has changed the target.";

/// Prints the result of an import, with a table of the days that are not complete. Returns true if all are.
pub(super) async fn report(state: &ImportState, source: &Source, target: &Target) -> Result<bool> {
    let numbers = NUMBER_COLUMNS.map(|title| (title.to_owned(), ColumnAlignment::Right));
    let mut table = Table::new([("DAY (UTC)".to_owned(), ColumnAlignment::Left)].into_iter().chain(numbers));
    let (days, mut incomplete, mut total) = (state.range.days().count() as u64, 0, 0);
    let mut bar = ProgressReporter::in_percent("compare");
    for (number, day) in (1..).zip(state.range.days()) {
        let (in_source, in_target) = tokio::join!(source.count(day), target.count(day));
        let in_source = in_source.context("counting the source's records")?;
        let DayTotals { before, stored, rejected, truncated } = state.days.get(&day.day()).copied().unwrap_or_default();
        let imported = i128::from(in_target?) - i128::from(before);
        let difference = imported - i128::from(in_source);
        if difference != 0 || rejected + truncated > 0 {
            let counts = [in_source.to_string(), imported.to_string(), format!("{difference:+}")];
            let sent = [stored + rejected, rejected, truncated].map(|count| count.to_string());
            table.push([day.date()].into_iter().chain(counts).chain(sent));
            incomplete += 1;
        }
        total += in_source;
        bar.show(number, days, &day.date());
    }
    bar.end();
    let untimed = source.count_untimed().await?;
    if state.reshaped > 0 {
        let records = pluralize(state.reshaped, "records");
        eprintln!("note: to fit the limits, labels became fields or fields were moved into the line in {records}");
    }
    if incomplete == 0 && untimed == 0 {
        say!("imported {}; the counts match on {}", pluralize(total, "records"), pluralize(days, "days"))?;
        return Ok(true);
    }
    // A closed pipe must not turn the failure into a success.
    drop(table.write(&mut std::io::stdout().lock(), TextStyle::stdout()));
    state.rejections.values().for_each(|why| eprintln!("rejected: {why}"));
    if incomplete > 0 {
        eprintln!("error: the import is incomplete on {incomplete} of {}\n{LEGEND}", pluralize(days, "days"));
    }
    if untimed > 0 {
        let documents = pluralize(untimed, "documents");
        eprintln!("error: left out {documents} without the time field; import them with another --time-field");
    }
    Ok(false)
}
