//! `millpond delete`: deletes the records that a log query returns, and lists and cancels delete requests.

mod client;
mod create;
mod requests;

use std::process::ExitCode;

use anyhow::Result;
use clap::{Args as ClapArgs, Subcommand};

/// Delete records for good, and list or cancel delete requests
#[derive(ClapArgs, Debug)]
#[command(args_conflicts_with_subcommands = true, subcommand_negates_reqs = true)]
#[command(after_help = r#"Examples:
  millpond delete '{app="api"} |= "hunter2"' --since 30d --dry-run  count the records and show a few
  millpond delete '{app="api"} |= "hunter2"' --since 30d            count them, ask, and delete them
  millpond delete 'service:api user_id=42' --since 30d              the same with a plain search
  millpond delete '{app="old"}' --since 1970-01-01 --tenant acme --yes
  millpond delete status 3f9c2a7be0d14c55 --wait

A request deletes the stored records of one tenant that the query returns, including those with a pipeline error such as
JSONParserErr. They are hidden at once. Until the grace period ends, `millpond delete cancel` restores them. After that they are
erased from all disks and from the tier. Records that arrive later are not deleted.

Deleting needs the role `delete`. Counting also needs `read`.

Exit codes: 0 success, 1 failure or not confirmed, 2 usage error."#)]
pub(crate) struct Args {
    #[command(subcommand)]
    command: Option<Command>,
    #[command(flatten)]
    create: create::CreateArgs,
}

#[derive(Subcommand, Debug)]
enum Command {
    List(requests::ListArgs),
    Status(requests::StatusArgs),
    /// Cancel a request during its grace period, which restores its records
    #[command(after_help = "Example:\n  millpond delete cancel 3f9c2a7be0d14c55")]
    Cancel(requests::ChangeArgs),
    /// Start the grace period of a request that a restore has missed. Until then, it only hides its records
    #[command(after_help = "Example:\n  millpond delete confirm 3f9c2a7be0d14c55")]
    Confirm {
        #[command(flatten)]
        request: requests::ChangeArgs,
        /// Only replace its LogQL query, as when no store has that any more. Include the selector of its requester's token
        #[arg(long, value_name = "QUERY", value_parser = clap::builder::NonEmptyStringValueParser::new())]
        query: Option<String>,
        /// Go on although it may also erase matching records that arrived after it was made
        #[arg(long)]
        accept_data_loss: bool,
    },
}

pub(crate) async fn run(args: Args) -> Result<ExitCode> {
    match args.command {
        None => create::run(&args.create).await?,
        Some(Command::List(args)) => requests::list(&args).await?,
        Some(Command::Status(args)) => requests::status(&args).await?,
        Some(Command::Cancel(args)) => requests::cancel(&args).await?,
        Some(Command::Confirm { request, query, accept_data_loss }) => {
            requests::confirm(&request, query.as_deref(), accept_data_loss).await?
        }
    }
    Ok(ExitCode::SUCCESS)
}
