//! `millpond pipeline`: checks, tests, stores and shows ingest pipelines.

mod changes;
mod file;
pub(super) mod samples;
mod stored;
mod test;

use std::process::ExitCode;

use anyhow::Result;
use clap::Subcommand;

/// Manage the pipelines that parse, relabel, redact, drop and sample records before they are stored
#[derive(Subcommand, Debug)]
#[command(after_help = r#"Examples:
  millpond pipeline check shop.toml         find mistakes, without a node
  millpond pipeline test shop.toml app.log  show each record before and after
  millpond pipeline apply shop.toml         make it the tenant's pipeline
  millpond pipeline show > shop.toml        get the current one

A tenant has at most one pipeline. It is a TOML file of stages, which every record passes in order:
  [[stages]]
  kind = "logql"
  query = '| json path, status | path != "/health"'

  [[stages]]
  kind = "redact"
  builtin = ["card", "email", "token"]

The kinds are logql, labels, time, redact, drop and sample. A stage with `match` applies only to the records that this log query selects.

`apply`, `delete`, `show` and `list` need the role `admin` for the tenant.

Exit codes: 0 success, 1 failure, 2 usage error."#)]
pub(crate) enum Command {
    Check(file::CheckArgs),
    Test(Box<test::TestArgs>),
    Apply(stored::ApplyArgs),
    Show(stored::ShowArgs),
    #[command(visible_alias = "ls")]
    List(stored::ListArgs),
    Delete(stored::DeleteArgs),
}

pub(crate) async fn run(command: Command) -> Result<ExitCode> {
    match command {
        Command::Check(args) => file::check(&args)?,
        Command::Test(args) => return test::run(&args).await,
        Command::Apply(args) => stored::apply(&args).await?,
        Command::Show(args) => stored::show(&args).await?,
        Command::List(args) => stored::list(&args).await?,
        Command::Delete(args) => stored::delete(&args).await?,
    }
    Ok(ExitCode::SUCCESS)
}
