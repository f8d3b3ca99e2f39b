//! `millpond fmt`: prints LogQL in canonical form, or reports the position of a syntax error. Needs no node.

use std::io::{self, BufRead as _, Read as _, Write as _};
use std::process::ExitCode;

use anyhow::{Context as _, Result};
use clap::Args as ClapArgs;
use millpond_core::query::parser::format_query;
use serde_json::json;

use crate::cluster::describe_query_error;

/// Format LogQL and check its syntax
#[derive(ClapArgs, Debug)]
#[command(after_help = r#"Examples:
  millpond fmt '{app="web"}|="timeout"|json|took>1500ms'
  millpond fmt < dashboard.logql                     format one query, which may span several lines
  millpond fmt --quiet 'rate({app="web"}[5m])' && echo valid
  jq -c .query queries.json | millpond fmt --json    format many queries, one JSON string per line

With --json, each output line is {"formatted": ".."} or {"error": ".."}. Only the query itself is checked; no node is
contacted.

Exit codes: 0 all queries are valid, 1 a query is invalid (standard error shows where), 2 usage error."#)]
pub(crate) struct Args {
    /// Queries to format; if omitted, one query is read from standard input
    #[arg(value_name = "QUERY")]
    queries: Vec<String>,
    /// Read one JSON string per line from standard input and write one JSON object per query
    #[arg(long, conflicts_with_all = ["queries", "quiet"])]
    json: bool,
    /// Only check the syntax; print nothing on success
    #[arg(long, short)]
    quiet: bool,
}

pub(crate) fn run(args: Args) -> Result<ExitCode> {
    let Args { mut queries, json, quiet } = args;
    if json {
        return format_json_lines();
    }
    if queries.is_empty() {
        let mut text = String::new();
        io::stdin().read_to_string(&mut text).context("cannot read standard input")?;
        queries.push(text);
    }
    let mut code = ExitCode::SUCCESS;
    let mut out = io::stdout().lock();
    for query in queries {
        match format_query(&query) {
            Ok(formatted) if !quiet => writeln!(out, "{formatted}")?,
            Ok(_) => {}
            Err(error) => {
                eprintln!("error: {}", describe_query_error(&error, &query));
                code = ExitCode::FAILURE;
            }
        }
    }
    Ok(code)
}

/// Formats one query per line. Input and output are JSON, because a query can contain newlines.
fn format_json_lines() -> Result<ExitCode> {
    let mut code = ExitCode::SUCCESS;
    let mut out = io::stdout().lock();
    for (number, line) in io::stdin().lock().lines().enumerate() {
        let line = line.context("cannot read standard input")?;
        let query: String =
            serde_json::from_str(&line).with_context(|| format!("line {}: not a JSON string", number + 1))?;
        let answer = match format_query(&query) {
            Ok(formatted) => json!({ "formatted": formatted }),
            Err(error) => {
                code = ExitCode::FAILURE;
                json!({ "error": error.to_string() })
            }
        };
        writeln!(out, "{answer}")?;
    }
    Ok(code)
}
