//! `millpond queries`: lists the queries that are running in the cluster, and cancels one.

use std::process::ExitCode;

use anyhow::{Result, ensure};
use clap::{Args as ClapArgs, Subcommand};
use millpond_api::queries::{MissingQueriesReport, QueriesReport, RunningQueryReport};

use crate::cluster::Request;
use crate::commands::{NodesArgs, REQUEST_TIMEOUT, TenantScopedNodesArgs, TextStyle, fetch_json, human_bytes};
use crate::output::table::{Table, or_dash};

/// List the running queries of all nodes, or cancel one
#[derive(Subcommand, Debug)]
#[command(after_help = r#"Examples:
  millpond queries list
  millpond queries list --tenant acme --json
  millpond queries cancel 2-5f3a09c1-418

Both need the role `operate`. A credential that is restricted to tenants or by a selector sees and cancels only the
queries within that restriction. Without the role `read`, the values in a query are shown as `?`.

Exit codes: 0 success, 1 failure or an incomplete list, 2 usage error."#)]
pub(crate) enum Command {
    #[command(visible_alias = "ls")]
    List(ListArgs),
    Cancel(CancelArgs),
}

/// List the queries, exports and tails of all nodes, oldest first
#[derive(ClapArgs, Debug)]
#[command(after_help = r#"Examples:
  millpond queries list
  millpond queries list --json | jq '.queries[] | select(.seconds > 10)'

Exit codes: 0 success, 1 failure, or the queries of some node are missing from the list."#)]
pub(crate) struct ListArgs {
    #[command(flatten)]
    nodes: TenantScopedNodesArgs,
    /// Print the node's JSON response, which also has each query's time range
    #[arg(long)]
    json: bool,
}

/// Cancel a running query; its client gets an error
#[derive(ClapArgs, Debug)]
#[command(after_help = r#"Examples:
  millpond queries cancel 2-5f3a09c1-418

Exit codes: 0 cancelled, 1 no such query is running, or its node did not respond."#)]
pub(crate) struct CancelArgs {
    /// The query's ID, from `millpond queries list`
    id: String,
    #[command(flatten)]
    nodes: NodesArgs,
    /// Print the cancelled query as JSON
    #[arg(long)]
    json: bool,
}

pub(crate) async fn run(command: Command) -> Result<ExitCode> {
    match command {
        Command::List(args) => list(&args).await,
        Command::Cancel(args) => cancel(&args).await.map(|()| ExitCode::SUCCESS),
    }
}

async fn list(args: &ListArgs) -> Result<ExitCode> {
    let report: QueriesReport = fetch_json(&args.nodes.nodes_with_tenant(), "/api/v1/queries").await?;
    if args.json {
        say!("{}", serde_json::to_string_pretty(&report)?)?;
    } else if !report.queries.is_empty() {
        let header = ["ID", "KIND", "STATE", "TIME", "SCANNED", "TENANT", "PRINCIPAL", "QUERY"];
        Table::left_aligned(header).with_rows(report.queries.iter().map(row)).print()?;
    } else if report.missing.is_empty() {
        say!("no queries are running")?;
    }
    for MissingQueriesReport { node, error } in &report.missing {
        eprintln!("error: the list lacks queries of node {node}: {error}");
    }
    Ok(if report.missing.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

fn row(query: &RunningQueryReport) -> Vec<String> {
    vec![
        query.id.clone(),
        query.kind.clone(),
        query.state.to_string(),
        format!("{:.1} s", query.seconds),
        or_dash(query.bytes.map(human_bytes)),
        query.tenant.clone().unwrap_or_else(|| "*".to_owned()),
        query.principal.clone(),
        query.query.replace(['\n', '\r', '\t'], " "),
    ]
}

async fn cancel(CancelArgs { id, nodes, json }: &CancelArgs) -> Result<()> {
    let is_id = !id.is_empty() && id.bytes().all(|byte| byte.is_ascii_hexdigit() || byte == b'-');
    ensure!(is_id, "that is not the ID of a query; `millpond queries list` shows the IDs");
    let path = format!("/api/v1/queries/{id}");
    let request = Request { is_command: true, ..Request::delete(&path) };
    let client = nodes.connect(REQUEST_TIMEOUT)?;
    let query: RunningQueryReport = client.advise(client.json(&request).await, "the query may have been cancelled")?;
    if *json {
        say!("{}", serde_json::to_string_pretty(&query)?)?;
    } else {
        let principal = TextStyle::stdout().sanitize(&query.principal);
        say!("cancelled query {id} of {principal} after {:.1} s", query.seconds)?;
    }
    Ok(())
}
