//! `millpond query`: runs a LogQL query and prints the result as lines, a table, a chart or JSON, or exports it.
//!
//! Records are read in pages from `/api/v1/search`. Loki's routes serve metric queries, `--json`, `--explain`, and nodes that lack that
//! route.

mod chart;
mod numbers;
mod response;

use std::io::Write as _;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context as _, Error, Result, anyhow, bail};
use bytes::Bytes;
use clap::error::ErrorKind;
use clap::{Args as ClapArgs, ValueEnum};
use millpond_actors::runtime::timestamp;
use millpond_client::ErrorCode;
use millpond_core::query::ast::LogQlExpr;
use millpond_core::query::parser;
use millpond_core::time::to_rfc3339;

use super::range::RangeArgs;
use super::records::{self, PAGE_RECORDS_MAX, Pages, RecordArgs, RecordFilter, RecordOutput, SearchUnsupported};
use super::words;
use crate::cluster::Refusal;
use crate::cluster::query::{QueryClient, exit_code};
use crate::commands::TenantScopedNodesArgs;
use crate::output::screen::OutputTerminal;
use chart::ChartRenderer;
use response::{QueryResponseBody, QueryResponseData, Series};

/// Run a LogQL query
#[derive(ClapArgs, Debug)]
#[command(after_help = r#"Examples:
  millpond query '{service_name="checkout"} |= "timeout"'              the newest 100 records of the last hour
  millpond query '{service_name=~"api|web"} !~ "GET /health"' --since 15m --limit 1000
  millpond query '{level="error"}' --from 2026-11-21T08:00:00Z --to 2026-11-21T09:00:00Z --direction forward
  millpond query '{level="error"}' --from 2d --to 1d                   from two days ago to one day ago
  millpond query '{level="error"}' --from yesterday --limit all        all errors of that day
  millpond query '{service_name="api"} |= "panic"' -B 20 --fields trace_id
  millpond query '{service_name="api"}' --since 1d -o ndjson > api.ndjson
  millpond query 'sum by (service_name) (count_over_time({level="error"}[1m]))' --step 1m
  millpond query 'sum(rate({service_name="checkout"}[5m]))' --instant
  millpond query '{host="web-1"}' --json | jq .data.result
  millpond query '{service_name="checkout"} |= "timeout"' --explain    show what was read and what was skipped
  millpond query '{job="nightly"} |= "done"' --since 1d --fail-empty --raw || echo 'the nightly job is late'

By default, each record is printed as one line with its time, stream labels and text, coloured by level on a terminal. Metric
results are printed as a table. On a terminal, a metric range query is drawn as a chart instead: a plot for one series, or
sparklines with the min, max and last value for several. Use --output to choose another format.

Output that is taller than the terminal is sent to $PAGER (default: `less -FRX`). Piped output is never paged.
Standard error says if --limit cut the output. To search without LogQL, use `millpond search`.

Exit codes: 0 success (even if nothing was found), 1 failure, 2 usage error. With --fail-empty, as in grep: 0 something was
found, 1 nothing was found, 2 failure or usage error."#)]
pub(crate) struct Args {
    /// LogQL query
    query: String,
    /// Words after the query, which are accepted only to suggest `millpond search`
    #[arg(hide = true)]
    extra_words: Vec<String>,
    #[command(flatten)]
    range: RangeArgs,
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
    #[command(flatten)]
    records: RecordArgs,
    /// Print execution statistics instead of the result: the data considered, skipped and read, and timings
    #[arg(long, conflicts_with_all = ["output", "raw"])]
    explain: bool,
    #[command(flatten)]
    nodes: TenantScopedNodesArgs,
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
    /// Export one JSON object per record
    Ndjson,
    /// Export one row per record
    Csv,
    /// Export the text of each line
    Text,
}

impl Args {
    /// Returns how records are printed, if the query returns any.
    fn record_output(&self) -> RecordOutput {
        match self.output.unwrap_or(if self.json { OutputFormat::Json } else { OutputFormat::Lines }) {
            OutputFormat::Lines | OutputFormat::Chart => RecordOutput::Lines,
            OutputFormat::Table => RecordOutput::Table,
            OutputFormat::Json => RecordOutput::LokiJson,
            OutputFormat::Ndjson => RecordOutput::Ndjson,
            OutputFormat::Csv => RecordOutput::Csv,
            OutputFormat::Text => RecordOutput::Text,
        }
    }

    fn filter(&self) -> RecordFilter {
        RecordFilter::LogQl(self.query.clone())
    }

    /// Returns true if only `/api/v1/search` can provide the output.
    fn needs_pages(&self) -> bool {
        self.records.has_context() || self.record_output().export_format().is_some()
    }

    /// Returns the time range, or a usage error if the arguments do not fit together.
    fn check(&self, is_metric: bool) -> Result<(i64, i64), clap::Error> {
        let conflict = if !self.extra_words.is_empty() && self.query.contains('{') {
            "a query is one argument; put all of it in single quotes".to_owned()
        } else if !self.extra_words.is_empty() {
            let search = words::search_command(&format!("{} {}", self.query, self.extra_words.join(" ")));
            format!("a query is one argument of LogQL; to search for words, run: {search}")
        } else if (is_metric || self.instant) && (self.needs_pages() || self.records.has_fields()) {
            "context, fields and export need a log query over a time range; for metrics, use --json".to_owned()
        } else {
            self.records.check(self.record_output(), &self.filter())?;
            return self.range.bounds();
        };
        Err(clap::Error::raw(ErrorKind::ArgumentConflict, format!("{conflict}\n")))
    }
}

pub(crate) async fn run(args: Args) -> Result<ExitCode> {
    let found = query_and_print(&args).await.map_err(|error| suggest_search(error, &args.query));
    exit_code(found, args.records.fail_empty)
}

/// Adds advice to the parse error of a text that has no stream selector.
fn suggest_search(error: Error, query: &str) -> Error {
    if query.contains('{') || Refusal::of(&error).is_none_or(|refusal| refusal.code != ErrorCode::QuerySyntax) {
        return error;
    }
    anyhow!("{error}\nthis does not look like LogQL; to search for words, run: {}", words::search_command(query))
}

/// Runs the query and prints the result. Returns true if anything was found.
async fn query_and_print(args: &Args) -> Result<bool> {
    // A query that does not parse is sent anyway, because the node may be newer.
    let parsed = parser::parse_request(&args.query);
    let range = args.check(matches!(parsed, Ok(LogQlExpr::Metric(_)))).unwrap_or_else(|error| error.exit());
    let is_log_query = matches!(parsed, Ok(LogQlExpr::Logs(_)));
    if is_log_query && args.output == Some(OutputFormat::Chart) {
        bail!(
            "a chart requires a metric query, but this query returns records: count them, for example with rate({{..}}[1m])"
        );
    }
    let mut client = QueryClient::new(&args.nodes)?.with_stale(args.records.stale);
    let output = args.record_output();
    let is_one_response = output == RecordOutput::LokiJson && args.records.limit(output) <= PAGE_RECORDS_MAX;
    if (is_log_query || args.needs_pages()) && !(args.instant || args.explain || is_one_response) {
        let request = args.records.request(args.filter(), range, output);
        match records::print(&mut client, request, &args.records, output).await {
            Err(error) if error.is::<SearchUnsupported>() && !args.needs_pages() => {}
            printed => return printed,
        }
    }
    print_response(&mut client, args, range).await
}

/// Prints one response of Loki's routes. Returns true if anything was found.
async fn print_response(client: &mut QueryClient, args: &Args, range: (i64, i64)) -> Result<bool> {
    let output = args.record_output();
    let (limit, is_json) = (args.records.limit(output), output == RecordOutput::LokiJson);
    // One more record tells whether the limit cuts the result. JSON and statistics must describe the query as it was given.
    let requested = limit.saturating_add(u64::from(!is_json && !args.explain)).min(PAGE_RECORDS_MAX);
    let body = send_query(client, args, range, requested).await?;
    let screen = OutputTerminal::stdout();
    let envelope: Result<QueryResponseBody, _> = serde_json::from_slice(&body);
    let found = envelope.as_ref().is_ok_and(|envelope| !envelope.data.is_empty());
    let is_full = envelope.as_ref().is_ok_and(|envelope| envelope.data.record_count() == requested);
    let mut text = Vec::new();
    if is_json {
        text.extend_from_slice(&body);
        writeln!(text)?;
    } else {
        let QueryResponseBody { data, warnings } = envelope.context("unexpected response from the node")?;
        if args.explain {
            response::decode_explain(&body)?.write(&mut text, screen.paint)?;
        } else {
            write(&mut text, args, &screen, range, data)?;
        }
        records::report_partial(client.unreported(&warnings));
    }
    if !found && !args.explain {
        screen.report_empty_result();
    }
    screen.show(&text, !args.records.no_pager)?;
    if is_full && !args.explain {
        report_full_response(client, args, range, requested).await?;
    }
    Ok(found)
}

/// Says whether records were left out of a response that has all `requested` ones. Fails if the user asked for more than it can hold.
async fn report_full_response(client: &mut QueryClient, args: &Args, range: (i64, i64), requested: u64) -> Result<()> {
    let output = args.record_output();
    let limit = args.records.limit(output);
    if requested < limit {
        bail!(
            "the output may be incomplete after {requested} records; upgrade the cluster, or query a shorter time range"
        );
    }
    let is_cut = if requested > limit {
        Some(true)
    } else {
        // Loki's format does not say whether there are more.
        let mut pages = Pages::new(args.records.request(args.filter(), range, output));
        pages.next_raw(client, &[]).await.ok().map(|_| pages.is_cut())
    };
    match is_cut {
        Some(true) => records::report_cut(limit, args.records.direction, "more match"),
        None => records::report_cut(limit, args.records.direction, "more may match"),
        Some(false) => {}
    }
    Ok(())
}

async fn send_query(client: &mut QueryClient, args: &Args, range: (i64, i64), limit: u64) -> Result<Bytes> {
    let [from, to] = [range.0, range.1].map(|time| to_rfc3339(time).to_string());
    let limit = limit.to_string();
    let step = args.step.map(|step| format!("{}ns", step.as_nanos()));
    let mut pairs =
        vec![("query", args.query.as_str()), ("limit", &limit), ("direction", args.records.direction.name())];
    if args.instant {
        pairs.push(("time", &to));
    } else {
        pairs.extend([("start", from.as_str()), ("end", to.as_str())]);
        pairs.extend(step.as_ref().map(|step| ("step", step.as_str())));
    }
    for (enabled, name) in [(args.records.partial, "partial"), (args.explain, "explain")] {
        if enabled {
            pairs.push((name, "true"));
        }
    }
    client.get_loki(if args.instant { "query" } else { "query_range" }, &pairs, Some(&args.query)).await
}

fn write(
    out: &mut Vec<u8>,
    args: &Args,
    screen: &OutputTerminal,
    range: (i64, i64),
    data: QueryResponseData,
) -> Result<()> {
    let over_time = matches!(data, QueryResponseData::Matrix(_));
    let series: Vec<Series> = match data {
        QueryResponseData::Streams(streams) => {
            let (mut found, output) = (response::records(streams, args.records.direction), args.record_output());
            found.truncate(usize::try_from(args.records.limit(output)).unwrap_or(usize::MAX));
            return records::write(out, &found, &args.records, output);
        }
        QueryResponseData::Matrix(series) => series,
        QueryResponseData::Vector(samples) => samples.into_iter().map(Series::from).collect(),
        QueryResponseData::Scalar(value) => vec![Series { metric: Default::default(), values: vec![value] }],
    };
    let prefers_chart = over_time && screen.width().is_some() && !args.records.raw;
    match args.output.unwrap_or(if prefers_chart { OutputFormat::Chart } else { OutputFormat::Table }) {
        OutputFormat::Chart if !over_time => bail!("a chart requires a range query: omit --instant"),
        OutputFormat::Chart => {
            let (width, OutputTerminal { unicode, paint, .. }) = (screen.chart_width(), *screen);
            let range = (range.0 as f64 / 1e9, range.1 as f64 / 1e9);
            ChartRenderer { width, unicode, paint, range, query: &args.query }.render(out, &series)?;
        }
        OutputFormat::Lines => {
            let names: Vec<String> = series.iter().map(Series::name).collect();
            for (name, (at, value)) in numbers::samples(&series, &names) {
                writeln!(out, "{} {} {value}", screen.paint.dim(&response::time(*at)), screen.paint.dim(name))?;
            }
        }
        OutputFormat::Table | OutputFormat::Json | OutputFormat::Ndjson | OutputFormat::Csv | OutputFormat::Text => {
            numbers::write(out, &series, screen.width(), screen.paint)?;
        }
    }
    Ok(())
}
