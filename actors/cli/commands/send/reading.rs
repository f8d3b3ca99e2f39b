//! The flags that control how `send` parses its input.

use std::path::Path;

use clap::Args as ClapArgs;
use millpond::normalize::{RecordNormalizer, SourceOptions};
use millpond::reader::{LogFileOptions, LogReader, MultilineMode};
use millpond::time::{DateOrder, DefaultTimeZone, TimestampDefaults};
use millpond_client::input::{self, InputFormatArg};

use super::dates::{DateOrderDetector, DateOrderLookahead};
use crate::commands::now;

#[derive(Clone, Copy, Debug, clap::ValueEnum)]
enum DateOrderArg {
    /// 01/02/2026 is 1 February
    Dmy,
    /// 01/02/2026 is 2 January
    Mdy,
}

#[derive(ClapArgs, Clone, Debug, Default)]
pub(super) struct InputParseArgs {
    /// Input format
    #[arg(long, value_enum, default_value_t)]
    format: InputFormatArg,
    /// Regex for the first line of a record; other lines are appended to it. `off` disables joining [default: join stack traces]
    #[arg(long, value_name = "REGEX|off")]
    multiline: Option<MultilineMode>,
    /// Time zone of timestamps that have none, such as Europe/Berlin, UTC or +08:00 [default: the local zone]
    #[arg(long, value_name = "ZONE", allow_hyphen_values = true)]
    timezone: Option<DefaultTimeZone>,
    /// Order of day and month in dates such as 01/02/2026 [default: inferred from the other dates in the input]
    #[arg(long, value_enum, value_name = "ORDER")]
    date_order: Option<DateOrderArg>,
}

/// Returns a path for reopening the input, if it is a regular file.
pub(super) fn regular_file(input: &Path) -> Option<&Path> {
    let path = if input.as_os_str() == "-" { Path::new("/dev/stdin") } else { input };
    path.metadata().is_ok_and(|metadata| metadata.is_file()).then_some(path)
}

impl InputParseArgs {
    /// Returns an error message if the flags conflict.
    pub(super) fn conflict(&self) -> Option<&'static str> {
        let conflicts = self.format == InputFormatArg::Plain && matches!(self.multiline, Some(MultilineMode::Start(_)));
        conflicts.then_some("--format plain never joins lines: omit --format or --multiline")
    }

    fn timestamp(&self) -> TimestampDefaults {
        self.timezone
            .clone()
            .map_or_else(|| input::local_time_context(now()), |zone| TimestampDefaults { now: now(), zone })
    }

    /// Returns a reader positioned at the start of a file.
    pub(super) fn reader(&self, file: &Path) -> LogReader {
        let name = file.file_name().unwrap_or_default().to_string_lossy().to_lowercase();
        let is_table =
            self.format == InputFormatArg::Csv || name.split('.').skip(1).any(|part| matches!(part, "csv" | "tsv"));
        let options = LogFileOptions { multiline: self.multiline.clone().unwrap_or_default(), is_table };
        LogReader::of_file(self.format.record_format(), self.timestamp(), options)
    }

    pub(super) fn normalizer(&self, file: &Path) -> RecordNormalizer {
        let path = std::path::absolute(file).ok().and_then(|path| Some(path.to_str()?.into()));
        RecordNormalizer::new(self.timestamp(), SourceOptions { path, is_file: true, ..SourceOptions::default() })
    }

    pub(super) fn dates(&self, file: &Path) -> DateOrderDetector {
        let given = self.date_order.map(|order| match order {
            DateOrderArg::Dmy => DateOrder::DayFirst,
            DateOrderArg::Mdy => DateOrder::MonthFirst,
        });
        let again = |path: &Path| DateOrderLookahead::File(path.to_owned(), Box::new(self.reader(file)));
        DateOrderDetector::new(given, regular_file(file).map_or(DateOrderLookahead::Pipe, again))
    }
}
