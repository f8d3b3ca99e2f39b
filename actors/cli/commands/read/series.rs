//! `millpond series`: lists the label sets of the streams that match a selector.

use std::collections::BTreeMap;
use std::process::ExitCode;

use anyhow::Result;
use clap::Args as ClapArgs;

use super::list::ListArgs;
use crate::cluster::query::exit_code;
use crate::commands::selector;

/// List the streams that match a selector
#[derive(ClapArgs, Debug)]
#[command(after_help = r#"Examples:
  millpond series '{service_name="api"}'                list the streams of one service
  millpond series '{level="error"}' '{level="warn"}'    list the streams that match either selector
  millpond series '{}' --since 15m                      list all streams
  millpond series '{host=~"web-.*"}' --json | jq -r '.data[].host'

Prints one line per stream that has records in the time range, with its labels formatted as a selector. The result comes from
the block index, so it can include streams whose records lie just outside the range.

Exit codes: 0 success (even if nothing was found), 1 failure, 2 usage error. With --fail-empty, as in grep: 0 something was
found, 1 nothing was found, 2 failure or usage error."#)]
pub(crate) struct Args {
    /// Stream selectors; a stream is listed if it matches any of them
    #[arg(value_name = "SELECTOR", required = true, conflicts_with = "selector")]
    selectors: Vec<String>,
    /// The same, as other commands spell it
    #[arg(long, value_name = "SELECTOR")]
    selector: Vec<String>,
    #[command(flatten)]
    list: ListArgs,
}

pub(crate) async fn run(args: Args) -> Result<ExitCode> {
    let params: Vec<(&str, &str)> =
        args.selectors.iter().chain(&args.selector).map(|selector| ("match[]", selector.as_str())).collect();
    let line = |stream: &BTreeMap<String, String>| selector(stream.iter().map(|(name, value)| (&**name, &**value)));
    exit_code(args.list.print("series", &params, line).await, args.list.fail_empty)
}
