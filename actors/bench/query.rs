//! The arguments of the query benchmark, which choose one of its data sets.

use std::path::PathBuf;

use anyhow::{Result, ensure};
use clap::{Args as ClapArgs, ValueEnum};

use super::clock::BenchClock;
use super::query_node::QueryNodeSpec;
use super::systems_set::SystemsSet;
use super::wide_set::{FieldPlacement, WideSet};
use super::{BenchReport, CommonBenchArgs, ScratchDir, generated_set, lines_set};

#[derive(ClapArgs, Debug)]
#[command(after_help = r#"Each data set is one day of logs:
  lines     plain lines of 20 services, derived from generated lines or from --input
  wide      short messages with 22 fields as structured metadata
  json      the same records as JSON lines, queried with `| json`
  logfmt    the same records as logfmt lines, queried with `| logfmt`
  systems   plain lines in the formats of 20 different systems

Every result is checked against one computed from the same records, and a mismatch is reported as WRONG.

The benchmark measures, in order:
  loading the data, including sealing and compaction
  the set's queries over 24 hours
  plain searches beside their LogQL filters, the web UI's first screen, and field counts
  the set's queries after a restart, with cold caches
  the column sizes of the node's blocks, and the time to open and decode them

With the lines set, it also measures:
  the queries over 15 minutes, and a regex without a literal
  without --keep: the JSON query on values that contain escaped quotes
  without --keep: 64 query clients, without and with concurrent ingest
  with --input: the size of its lines as sealed blocks

A measurement that has a target is marked PASS or MISS. For a quick run, use --rows 200000."#)]
pub(super) struct Args {
    /// The data set
    #[arg(long, value_enum, default_value_t = DataSetName::Lines)]
    set: DataSetName,
    /// Number of records in the data set [default: 7000000 for lines and systems, otherwise 2000000; about 1 GB]
    #[arg(long, value_parser = clap::value_parser!(u64).range(10_000..=100_000_000))]
    rows: Option<u64>,
    /// Exit with 1 if a performance target is missed; a wrong query result always exits with 1
    #[arg(long)]
    pub(super) strict: bool,
    /// Time limit for the whole benchmark
    #[arg(long, default_value_t = 60, value_parser = clap::value_parser!(u64).range(1..))]
    minutes: u64,
    /// Run the node from another millpond executable, to compare builds
    #[arg(long, value_name = "PATH")]
    binary: Option<PathBuf>,
    /// Empty directory in which to leave the node's data, its configuration (node-1.toml) and the query URLs (queries.tsv)
    #[arg(long, value_name = "DIR")]
    keep: Option<PathBuf>,
    #[command(flatten)]
    pub(super) common: CommonBenchArgs,
}

#[derive(ValueEnum, Clone, Copy, Debug, PartialEq, Eq)]
enum DataSetName {
    Lines,
    Wide,
    Json,
    Logfmt,
    Systems,
}

impl DataSetName {
    fn default_rows(self) -> u64 {
        match self {
            Self::Lines | Self::Systems => 7_000_000,
            Self::Wide | Self::Json | Self::Logfmt => 2_000_000,
        }
    }
}

pub(super) async fn run(args: &Args) -> Result<BenchReport> {
    let Args { set, common, .. } = args;
    ensure!(
        *set == DataSetName::Lines || common.input.is_none(),
        "this data set generates its own records: omit --input"
    );
    let (clock, rows) = (BenchClock::new(args.minutes), args.rows.unwrap_or(set.default_rows()));
    let scratch = ScratchDir::make(common)?;
    let spec = QueryNodeSpec::new(args.binary.as_deref(), args.keep.as_deref(), &scratch)?;
    let (name, placement) = match set {
        DataSetName::Lines => return lines_set::run(common, rows, spec, &scratch, clock).await,
        DataSetName::Systems => {
            return generated_set::run("systems", SystemsSet::new()?, rows, spec, &scratch, clock).await;
        }
        DataSetName::Wide => ("wide", FieldPlacement::Metadata),
        DataSetName::Json => ("json", FieldPlacement::JsonLine),
        DataSetName::Logfmt => ("logfmt", FieldPlacement::LogfmtLine),
    };
    generated_set::run(name, WideSet::new(placement, usize::try_from(rows)?), rows, spec, &scratch, clock).await
}
