//! `millpond query`: runs a LogQL query and prints the result as lines, a table, a chart or JSON.

mod chart;
mod explain;
mod numbers;
mod response;

use std::io::Write as _;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use clap::{Args as ClapArgs, ValueEnum};
use millpond_actors::timestamp;

use super::range::RangeArgs;
use super::screen::OutputTerminal;
use super::table::{ColumnAlignment, Table};
use super::{TenantScopedNodesArgs, search};
use chart::ChartRenderer;
pub(crate) use response::Stream;
use response::{QueryResponseBody, QueryResponseData, Series};

/// Run a LogQL query
#[derive(ClapArgs, Debug)]
#[command(after_help = r#"Examples:
  millpond query '{service_name="checkout"} |= "timeout"'              the newest 100 records of the last hour
  millpond query '{service_name=~"api|web"} !~ "GET /health"' --since 15m --limit 1000
  millpond query '{level="error"}' --from 2026-11-21T08:00:00Z --to 2026-11-21T09:00:00Z --direction forward
  millpond query '{level="error"}' --from 2d --to 1d                   from two days ago to one day ago
  millpond query 'sum by (service_name) (count_over_time({level="error"}[1m]))' --step 1m
  millpond query 'sum(rate({service_name="checkout"}[5m]))' --instant
  millpond query '{host="web-1"}' --json | jq .data.result
  millpond query '{service_name="checkout"} |= "timeout"' --explain    show what was read and what was skipped
  millpond query '{job="nightly"} |= "done"' --since 1d --fail-empty --raw || echo 'the nightly job is late'

By default, each record is printed as one line with its time, stream labels and text, coloured by level on a terminal. Metric
results are printed as a table. On a terminal, a metric range query is drawn as a chart instead: a plot for one series, or
sparklines with the min, max and last value for several. Use --output to choose another format.

Output that is taller than the terminal is sent to $PAGER (default: `less -FRX`). Piped output is never paged.

Exit codes: 0 success (even if nothing was found), 1 failure, 2 usage error. With --fail-empty, as in grep: 0 something was
found, 1 nothing was found, 2 failure or usage error."#)]
pub(crate) struct Args {
    /// LogQL query
    query: String,
    #[command(flatten)]
    range: RangeArgs,
    /// Maximum number of records
    #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u64).range(1..))]
    limit: u64,
    /// Sort order of the records
    #[arg(long, value_enum, default_value_t = Direction::Backward)]
    direction: Direction,
    /// Interval between the points of a metric query
    #[arg(long, value_name = "DURATION", value_parser = timestamp::parse_duration)]
    step: Option<Duration>,
    /// Evaluate a metric query at a single time, given by --to
    #[arg(long)]
    instant: bool,
    /// Output format
    #[arg(long, short, value_enum, conflicts_with_all = ["json", "raw"])]
    output: Option<OutputFormat>,
    /// Shorthand for --output json
    #[arg(long, conflicts_with = "raw")]
    json: bool,
    /// Print only the text of each line
    #[arg(long)]
    raw: bool,
    /// Do not use a pager
    #[arg(long)]
    no_pager: bool,
    /// Use grep's exit codes: 1 if nothing was found, 2 if the query failed
    #[arg(long)]
    fail_empty: bool,
    /// Print execution statistics instead of the result: the data considered, skipped and read, and timings
    #[arg(long, conflicts_with_all = ["output", "raw"])]
    explain: bool,
    /// Return a partial result if a shard is unavailable
    #[arg(long)]
    partial: bool,
    #[command(flatten)]
    nodes: TenantScopedNodesArgs,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Direction {
    /// Newest first
    Backward,
    /// Oldest first
    Forward,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum OutputFormat {
    /// One line per record or sample
    Lines,
    /// The node's JSON response
    Json,
    /// Aligned columns
    Table,
    /// A chart of the values over time
    Chart,
}

pub(crate) async fn run(args: Args) -> Result<ExitCode> {
    search::exit_code(query_and_print(&args).await, args.fail_empty)
}

/// Runs the query and prints the result. Returns true if anything was found.
async fn query_and_print(args: &Args) -> Result<bool> {
    let (from, to) = args.range.bounds().unwrap_or_else(|error| error.exit());
    let body = send_query(args, from, to).await?;
    let screen = OutputTerminal::stdout();
    let envelope: Result<QueryResponseBody, _> = serde_json::from_slice(&body);
    let mut text = Vec::new();
    let found;
    if args.json || args.output == Some(OutputFormat::Json) {
        text.extend_from_slice(&body);
        writeln!(text)?;
        found = envelope.is_ok_and(|envelope| !envelope.data.is_empty());
    } else {
        let QueryResponseBody { data, partial } = envelope.context("unexpected response from the node")?;
        found = !data.is_empty();
        let seconds = |nanoseconds: i64| nanoseconds as f64 / 1e9;
        if args.explain {
            let explained = response::decode_explain(&body)?;
            explained.write(&mut text, screen.paint)?;
        } else {
            write(&mut text, args, &screen, (seconds(from), seconds(to)), data)?;
        }
        if partial {
            eprintln!("partial result: a shard did not respond");
        }
    }
    if !found && !args.explain {
        screen.report_empty_result();
    }
    screen.show(&text, !args.no_pager)?;
    Ok(found)
}

async fn send_query(args: &Args, from: i64, to: i64) -> Result<bytes::Bytes> {
    let (from, to, limit) = (from.to_string(), to.to_string(), args.limit.to_string());
    let direction = if args.direction == Direction::Backward { "backward" } else { "forward" };
    let step = args.step.map(|step| format!("{}ns", step.as_nanos()));
    let mut pairs = vec![("query", args.query.as_str()), ("limit", &limit), ("direction", direction)];
    if args.instant {
        pairs.push(("time", &to));
    } else {
        pairs.extend([("start", from.as_str()), ("end", to.as_str())]);
        pairs.extend(step.as_ref().map(|step| ("step", step.as_str())));
    }
    for (enabled, name) in [(args.partial, "partial"), (args.explain, "explain")] {
        if enabled {
            pairs.push((name, "true"));
        }
    }
    search::query_api(
        &args.nodes.nodes_with_tenant(),
        if args.instant { "query" } else { "query_range" },
        &pairs,
        Some(&args.query),
    )
    .await
}

fn write(
    out: &mut Vec<u8>,
    args: &Args,
    screen: &OutputTerminal,
    range: (f64, f64),
    data: QueryResponseData,
) -> Result<()> {
    let over_time = matches!(data, QueryResponseData::Matrix(_));
    let series: Vec<Series> = match data {
        QueryResponseData::Streams(streams) => return write_records(out, args, screen, &streams),
        QueryResponseData::Matrix(series) => series,
        QueryResponseData::Vector(samples) => samples.into_iter().map(Series::from).collect(),
        QueryResponseData::Scalar(value) => vec![Series { metric: Default::default(), values: vec![value] }],
    };
    let default_output =
        if over_time && screen.width().is_some() && !args.raw { OutputFormat::Chart } else { OutputFormat::Table };
    match args.output.unwrap_or(default_output) {
        OutputFormat::Chart if !over_time => bail!("a chart requires a range query: omit --instant"),
        OutputFormat::Chart => {
            let (width, OutputTerminal { unicode, paint, .. }) = (screen.chart_width(), *screen);
            ChartRenderer { width, unicode, paint, range, query: &args.query }.render(out, &series)?;
        }
        OutputFormat::Lines => {
            let names: Vec<String> = series.iter().map(Series::name).collect();
            for (name, (at, value)) in numbers::samples(&series, &names) {
                writeln!(out, "{} {} {value}", screen.paint.dim(&response::time(*at)), screen.paint.dim(name))?;
            }
        }
        OutputFormat::Table | OutputFormat::Json => numbers::write(out, &series, screen.width(), screen.paint)?,
    }
    Ok(())
}

fn write_records(out: &mut Vec<u8>, args: &Args, screen: &OutputTerminal, streams: &[Stream]) -> Result<()> {
    let records = response::records(streams, args.direction);
    match args.output.unwrap_or(OutputFormat::Lines) {
        OutputFormat::Chart => {
            bail!(
                "a chart requires a metric query, but this query returns records: count them, for example with rate({{..}}[1m])"
            )
        }
        OutputFormat::Table => {
            let mut table =
                Table::new(["time", "stream", "line"].map(|title| (title.to_owned(), ColumnAlignment::Left)));
            for record in records {
                table.push_level([record.time(), record.labels(), record.line().to_owned()], record.level());
            }
            table.write(out, screen.paint)?;
        }
        OutputFormat::Lines | OutputFormat::Json => {
            for record in records {
                record.write(out, screen.paint, args.raw)?;
            }
        }
    }
    Ok(())
}
