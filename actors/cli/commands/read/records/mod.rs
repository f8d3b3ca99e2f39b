//! Prints the records of a search or a log query as their pages arrive, so that memory does not grow with the result.

mod args;
mod context;
mod empty;
mod export;
mod format;
mod pages;
mod record;

use std::io::Write;

use anyhow::Result;
use clap::ValueEnum;

use crate::cluster::query::QueryClient;
use crate::commands::pluralize;
use crate::output::screen::OutputTerminal;
pub(crate) use args::RecordArgs;
use context::ContextPrinter;
pub(crate) use format::RecordFormatter;
pub(crate) use pages::{Direction, PAGE_RECORDS_MAX, PageRequest, Pages, RecordFilter, SearchUnsupported};
pub(crate) use record::{Record, RecordId};

/// How records are printed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum RecordOutput {
    /// One line per record, with its time and labels
    Lines,
    /// Aligned columns
    Table,
    /// Export one JSON object per record
    Ndjson,
    /// Export one row per record
    Csv,
    /// Export the text of each line
    Text,
    /// A response of Loki's `query_range`.
    #[value(skip)]
    LokiJson,
}

impl RecordOutput {
    /// Returns the `format` parameter for an output that the node writes.
    pub(super) fn export_format(self) -> Option<&'static str> {
        match self {
            Self::Ndjson => Some("ndjson"),
            Self::Csv => Some("csv"),
            Self::Text => Some("text"),
            Self::Lines | Self::Table | Self::LokiJson => None,
        }
    }
}

/// Prints the records of `request`. Returns true if there were any.
pub(crate) async fn print(
    client: &mut QueryClient,
    request: PageRequest,
    args: &RecordArgs,
    output: RecordOutput,
) -> Result<bool> {
    let screen = OutputTerminal::stdout();
    let mut out = screen.open(!args.no_pager);
    let mut formatter = RecordFormatter::new(screen.paint, args.raw, args.fields.clone());
    let context = args.context().map(|options| ContextPrinter::new(options, &request));
    let (mut pages, mut printed) = (Pages::new(request.clone()), 0);
    let outcome = match (output.export_format(), context) {
        (Some(format), _) => export::export(client, &mut pages, format, args, &mut out, &mut printed).await,
        (None, _) if output == RecordOutput::LokiJson => {
            export::write_loki_response(client, &mut pages, &mut out, &mut printed).await
        }
        (None, Some(mut context)) if output == RecordOutput::Lines => {
            context.print(client, &mut pages, &mut formatter, &mut out, &mut printed).await
        }
        (None, _) => print_pages(client, &mut pages, &mut formatter, output, &mut out, &mut printed).await,
    };
    // Messages wait for the pager to exit, which would otherwise draw over them.
    let closed = out.finish();
    match outcome {
        Err(error) if printed > 0 => {
            return Err(error.context(format!("the output is incomplete after {}", pluralize(printed, "records"))));
        }
        outcome => outcome?,
    }
    closed?;
    if let Some(note) = formatter.tenant_note() {
        eprintln!("note: {note}");
    }
    report_partial(pages.warnings());
    if pages.is_cut() {
        report_cut(printed, args.direction, "more match");
    } else if printed == 0 && screen.is_watched() {
        eprintln!("{}", screen.paint.sanitize(&empty::describe(client, &request).await));
    }
    Ok(printed > 0)
}

async fn print_pages(
    client: &mut QueryClient,
    pages: &mut Pages,
    formatter: &mut RecordFormatter,
    output: RecordOutput,
    out: &mut impl Write,
    printed: &mut u64,
) -> Result<()> {
    while let Some(page) = pages.next(client).await? {
        formatter.highlight(&page.highlight);
        formatter.observe_tenants(&page.records);
        write_page(out, formatter, &page.records, output)?;
        *printed += page.records.len() as u64;
    }
    Ok(())
}

/// Writes records that are all at hand, as lines or as a table.
pub(crate) fn write(out: &mut impl Write, records: &[Record], args: &RecordArgs, output: RecordOutput) -> Result<()> {
    let formatter = RecordFormatter::new(OutputTerminal::stdout().paint, args.raw, args.fields.clone());
    write_page(out, &formatter, records, output)
}

fn write_page(out: &mut impl Write, formatter: &RecordFormatter, page: &[Record], output: RecordOutput) -> Result<()> {
    if output == RecordOutput::Table {
        formatter.write_table(out, page)?;
    } else {
        page.iter().try_for_each(|record| formatter.write_line(out, record))?;
    }
    Ok(out.flush()?)
}

/// Says that the limit ended the output after `printed` records. `rest` says what is known about the others.
pub(super) fn report_cut(printed: u64, direction: Direction, rest: &str) {
    let which = match direction {
        Direction::Backward => "newest",
        Direction::Forward => "oldest",
    };
    eprintln!(
        "note: showing the {which} {}, but {rest}; raise --limit, or use --limit all",
        pluralize(printed, "records")
    );
}

/// Prints the warnings of a response, such as a missing shard and its cause.
pub(super) fn report_partial<'w>(warnings: impl IntoIterator<Item = &'w String>) {
    for warning in warnings {
        eprintln!("{warning}");
    }
}
