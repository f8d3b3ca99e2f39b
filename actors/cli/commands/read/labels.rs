//! `millpond labels`: lists label names, or the values of one label.

use std::process::ExitCode;

use anyhow::Result;
use clap::Args as ClapArgs;

use super::list::ListArgs;
use crate::cluster::query::exit_code;
use crate::commands::percent_encode;

/// List label names, or the values of one label
#[derive(ClapArgs, Debug)]
#[command(after_help = r#"Examples:
  millpond labels                             list the label names
  millpond labels service_name --since 1d     list the services that logged in the last day
  millpond labels level --selector '{service_name="api"}'
  millpond labels --json | jq -r '.data[]'

Lists the labels of streams that have records in the time range. The result comes from the block index, so it can include
labels whose records lie just outside the range.

Exit codes: 0 success (even if nothing was found), 1 failure, 2 usage error. With --fail-empty, as in grep: 0 something was
found, 1 nothing was found, 2 failure or usage error."#)]
pub(crate) struct Args {
    /// Label whose values to list; if omitted, label names are listed
    name: Option<String>,
    /// Only include streams that match this selector
    #[arg(long, value_name = "SELECTOR")]
    selector: Option<String>,
    #[command(flatten)]
    list: ListArgs,
}

pub(crate) async fn run(args: Args) -> Result<ExitCode> {
    let params: Vec<(&str, &str)> = args.selector.as_deref().map(|selector| ("query", selector)).into_iter().collect();
    let path = match &args.name {
        None => "labels".to_owned(),
        Some(name) => format!("label/{}/values", percent_encode(name)),
    };
    exit_code(args.list.print(&path, &params, String::clone).await, args.list.fail_empty)
}
