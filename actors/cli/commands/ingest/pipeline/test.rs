//! `millpond pipeline test`: runs a pipeline in this process, on a log file or on stored records.

use std::io::{self, BufWriter};
use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::Result;
use clap::error::ErrorKind;
use clap::{Args, value_parser};
use millpond_agent::input::{InputFormatArg, ParseOptions};

use super::changes::ChangeReport;
use super::file::PipelineFile;
use super::samples::{self, LogFileSamples};
use crate::cluster::query::QueryClient;
use crate::commands::read::range::RangeArgs;
use crate::commands::read::records::{Direction, PageRequest, Pages, RecordFilter};
use crate::commands::{TenantScopedNodesArgs, label_argument};
use crate::files::is_stdin;

const STORED_RECORDS_DEFAULT: u64 = 100;

/// Show records before and after a pipeline, without storing anything
#[derive(Args, Debug)]
#[command(after_help = r#"Examples:
  millpond pipeline test shop.toml app.log
  millpond pipeline test shop.toml app.log --raw -l service_name=shop  as a Loki client would send it
  echo 'paid by ann@example.com' | millpond pipeline test shop.toml
  millpond pipeline test shop.toml --query '{service_name="shop"}' --since 6h --changed

A log file is read as by `millpond send`, which already turns the keys of a JSON line into fields. With --raw, each line
reaches the pipeline as it does from a Loki client.

Stored records have already passed the pipeline that was in force when they arrived. Reading them needs the role `read`.

The output contains the secrets that the pipeline removes.

Exit codes: 0 success, 1 an invalid pipeline, a record that could not be tested or a failure, 2 usage error."#)]
pub(crate) struct TestArgs {
    /// The pipeline, or `-` for standard input
    file: PathBuf,
    /// The log file; if omitted or `-`, reads standard input
    #[arg(conflicts_with_all = ["since", "from", "to"])]
    log: Option<PathBuf>,
    /// Test the newest stored records that this LogQL query or plain search finds
    #[arg(long, value_name = "QUERY", conflicts_with_all = ["log", "labels", "ParseOptions"])]
    query: Option<String>,
    #[command(flatten)]
    range: RangeArgs,
    /// Maximum number of records to test [default: 100 stored records, or the whole log file]
    #[arg(long, value_name = "N", value_parser = value_parser!(u64).range(1..))]
    limit: Option<u64>,
    /// Add a label to every record of the log file; can be repeated
    #[arg(long = "label", short, value_name = "NAME=VALUE", value_parser = label_argument)]
    labels: Vec<(String, String)>,
    #[command(flatten)]
    parsing: ParseOptions,
    /// Treat the lines as a Loki client sends them: unparsed, so that `| json` fails on plain text
    #[arg(long, conflicts_with = "format")]
    raw: bool,
    /// Show only the records that the pipeline changes or drops, or on which a stage fails
    #[arg(long)]
    changed: bool,
    /// Print the records and the summary as JSON
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    nodes: TenantScopedNodesArgs,
}

pub(super) async fn run(args: &TestArgs) -> Result<ExitCode> {
    let log = args.log.clone().unwrap_or_else(|| PathBuf::from("-"));
    let shares_stdin = args.query.is_none() && is_stdin(&args.file) && is_stdin(&log);
    let both = shares_stdin.then_some("standard input cannot be both the pipeline and the log: name a file for one");
    let has_idle_range = args.query.is_none() && args.range.explicit_start(0).is_some();
    let idle = has_idle_range.then_some("--since and --from select stored records: add --query");
    if let Some(conflict) = both.or(idle).or_else(|| args.parsing.conflict()) {
        clap::Error::raw(ErrorKind::ArgumentConflict, format!("{conflict}\n")).exit();
    }
    let range = args.range.bounds().unwrap_or_else(|error| error.exit());
    let pipeline = PipelineFile::read(&args.file)?.pipeline;
    let mut report = ChangeReport::new(pipeline, BufWriter::new(io::stdout()), args.json, args.changed);
    report.options.may_be_split = !args.raw;
    if let Some(query) = &args.query {
        let (filter, limit) = (RecordFilter::detect(query.clone()), args.limit.unwrap_or(STORED_RECORDS_DEFAULT));
        let mut client = QueryClient::new(&args.nodes)?;
        let mut pages = Pages::new(PageRequest::new(filter, range, Direction::Backward, limit));
        while let Some(page) = pages.next(&mut client).await? {
            page.records.iter().try_for_each(|record| report.add(Ok(samples::from_stored(record))))?;
        }
        report.flush()?;
        if pages.is_cut() {
            eprintln!("note: more records match; raise --limit to test them");
        }
    } else {
        let format = if args.raw { InputFormatArg::Plain } else { args.parsing.format };
        let mut samples = LogFileSamples::open(&log, &ParseOptions { format, ..args.parsing.clone() }, &args.labels)?;
        for _ in 0..args.limit.unwrap_or(u64::MAX) {
            let Some(sample) = samples.next(|| report.flush())? else { break };
            report.add(sample)?;
        }
    }
    Ok(if report.finish()? { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}
