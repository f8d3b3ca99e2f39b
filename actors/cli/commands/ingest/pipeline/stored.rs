//! The commands that read and change the pipelines of a cluster: `apply`, `delete`, `show` and `list`.

use std::io::{self, Write as _};
use std::path::PathBuf;

use anyhow::Result;
use clap::Args;
use hyper::Method;
use millpond_api::pipelines::{PIPELINE_PATH, PIPELINES_PATH, PipelineChange, PipelineList, PipelineReport};
use millpond_core::pipelines::Pipeline;

use super::file::{PipelineFile, describe};
use crate::cluster::{Request, catalogue};
use crate::commands::{NodesArgs, TenantScopedNodesArgs, TextStyle};
use crate::output::confirmation::StoredChange;
use crate::output::escape::{escaped, print_json};
use crate::output::table::Table;

/// Store a file as the tenant's pipeline, replacing the previous one
#[derive(Args, Debug)]
#[command(after_help = r#"Examples:
  millpond pipeline apply shop.toml
  millpond pipeline apply - --tenant acme < shop.toml

The pipeline applies to new records. Stored ones stay as they are.

The command waits until every node has confirmed the change. If one has not, the pipeline is stored nevertheless, and the command names
the node and fails. It is safe to run again.

Exit codes: 0 every node uses the pipeline, 1 an invalid file, a failure or a node that has not confirmed, 2 usage error."#)]
pub(crate) struct ApplyArgs {
    /// The pipeline, or `-` for standard input
    file: PathBuf,
    #[command(flatten)]
    common: catalogue::ObjectArgs,
}

/// Delete the tenant's pipeline, so that records are stored as they are sent
#[derive(Args, Debug)]
#[command(after_help = r#"Examples:
  millpond pipeline delete --tenant acme

To keep a copy, first run `millpond pipeline show`.

Exit codes: 0 no node uses a pipeline for the tenant, 1 a failure or a node that has not confirmed, 2 usage error."#)]
pub(crate) struct DeleteArgs {
    #[command(flatten)]
    common: catalogue::ObjectArgs,
}

/// Print the tenant's pipeline, as a file for `apply`
#[derive(Args, Debug)]
#[command(after_help = r#"Examples:
  millpond pipeline show --tenant acme > shop.toml

Exit codes: 0 success, 1 the tenant has no pipeline or a failure, 2 usage error."#)]
pub(crate) struct ShowArgs {
    /// Print JSON, which also has the author and the time of the change
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    nodes: TenantScopedNodesArgs,
}

/// List the pipelines of all tenants that you administer
#[derive(Args, Debug)]
#[command(after_help = r#"Examples:
  millpond pipeline list

Exit codes: 0 success, 1 failure, 2 usage error."#)]
pub(crate) struct ListArgs {
    /// Print JSON, which also has each pipeline's text
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    nodes: NodesArgs,
}

async fn change(nodes: &TenantScopedNodesArgs, request: &Request<'_>) -> Result<PipelineChange> {
    let (change, was_repeated): (PipelineChange, _) = catalogue::change(nodes, request, "the pipeline").await?;
    Ok(PipelineChange { changed: change.changed || was_repeated, ..change })
}

impl StoredChange for PipelineChange {
    const RISK: &str = "use the previous pipeline";

    fn object(&self) -> String {
        escaped(&format!("pipeline of tenant {}", self.tenant))
    }

    fn unconfirmed_nodes(&self) -> &[u64] {
        &self.unconfirmed_nodes
    }
}

pub(super) async fn apply(args: &ApplyArgs) -> Result<()> {
    let PipelineFile { source, pipeline } = PipelineFile::read(&args.file)?;
    let change = change(&args.common.nodes, &Request::new(Method::PUT, PIPELINE_PATH, source.into())).await?;
    let outcome = if change.changed { "stored the pipeline of" } else { "unchanged: the pipeline of" };
    change.report(args.common.json, &format!("{outcome} tenant {} ({})", escaped(&change.tenant), describe(&pipeline)))
}

pub(super) async fn delete(args: &DeleteArgs) -> Result<()> {
    let change = change(&args.common.nodes, &Request::delete(PIPELINE_PATH)).await?;
    let outcome = if change.changed { "deleted the pipeline of" } else { "unchanged: there is no pipeline for" };
    change.report(args.common.json, &format!("{outcome} tenant {}", escaped(&change.tenant)))
}

pub(super) async fn show(args: &ShowArgs) -> Result<()> {
    let report: PipelineReport = catalogue::read(&args.nodes.nodes_with_tenant(), PIPELINE_PATH).await?;
    if args.json {
        return print_json(&report);
    }
    let (style, mut out) = (TextStyle::stdout(), io::stdout().lock());
    for line in report.source.split_inclusive('\n') {
        let text = line.strip_suffix("\r\n").or_else(|| line.strip_suffix('\n')).unwrap_or(line);
        write!(out, "{}{}", style.sanitize(text), &line[text.len()..])?;
    }
    Ok(out.flush()?)
}

pub(super) async fn list(args: &ListArgs) -> Result<()> {
    let list: PipelineList = catalogue::read(&args.nodes, PIPELINES_PATH).await?;
    if args.json {
        return print_json(&list);
    }
    if list.pipelines.is_empty() {
        return Ok(say!("no pipelines")?);
    }
    let mut table = Table::left_aligned(["TENANT", "CHANGED", "AUTHOR", "STAGES"]);
    for PipelineReport { tenant, source, author, changed_at } in list.pipelines {
        // A newer node may have kinds of stage that this build lacks.
        let stages = Pipeline::parse(&source).map_or_else(|_| "unknown to this build".to_owned(), |it| describe(&it));
        table.push([tenant, changed_at, author, stages]);
    }
    Ok(table.print_styled()?)
}
