//! `millpond delete list`, `status`, `cancel` and `confirm`.

use std::time::Duration;

use anyhow::{Context as _, Result};
use clap::Args;
use hyper::Method;
use millpond_actors::runtime::timestamp;
use millpond_api::deletes::{DeleteReport, DeleteStageReport, DeletesReport};
use serde_json::json;

use super::client::{DELETE_PATH, DeleteClient};
use crate::cluster::admin::{ClusterChangeProgress, print_result, wait};
use crate::commands::{TenantScopedNodesArgs, TextStyle, url_query};
use crate::output::escape::escaped;
use crate::output::table::Table;

const TENANT_HELP: &str = "Only this tenant's requests; defaults to all. Can also be set with MILLPOND_TENANT";

/// List the delete requests, without their queries
#[derive(Args, Debug)]
#[command(visible_alias = "ls", mut_arg("tenant", |tenant| tenant.help(TENANT_HELP)))]
#[command(after_help = "Example:\n  millpond delete list --json | jq '.requests[] | select(.overdue)'")]
pub(super) struct ListArgs {
    #[command(flatten)]
    nodes: TenantScopedNodesArgs,
    /// Print the node's JSON response, which includes the queries
    #[arg(long)]
    json: bool,
}

/// Show a request's progress, what it is waiting for, and which backups and former tiers still hold its records
#[derive(Args, Debug)]
#[command(mut_arg("tenant", |tenant| tenant.help(TENANT_HELP)))]
#[command(after_help = r#"Example:
  millpond delete status 3f9c2a7be0d14c55 --wait

Stages:
  hidden    queries omit the records, and the request can be cancelled
  erasing   the records are being erased from segments and from the tier
  purging   they are being removed from the WAL and the caches
  done      they are gone from all nodes and from the tier"#)]
pub(super) struct StatusArgs {
    /// ID of the request
    id: String,
    /// Wait until the request is done, which includes its grace period
    #[arg(long)]
    wait: bool,
    /// Stop waiting and fail after this long
    #[arg(long, value_name = "DURATION", requires = "wait", value_parser = timestamp::parse_duration)]
    timeout: Option<Duration>,
    #[command(flatten)]
    nodes: TenantScopedNodesArgs,
    /// Print the request as JSON
    #[arg(long)]
    json: bool,
}

#[derive(Args, Debug)]
#[command(mut_arg("tenant", |tenant| tenant.help(TENANT_HELP)))]
pub(super) struct ChangeArgs {
    /// ID of the request
    id: String,
    #[command(flatten)]
    nodes: TenantScopedNodesArgs,
    /// Print the result as JSON
    #[arg(long)]
    json: bool,
}

pub(super) async fn list(args: &ListArgs) -> Result<()> {
    let report = DeleteClient::new(&args.nodes)?.list(None, true).await?;
    if args.json {
        return Ok(say!("{}", serde_json::to_string_pretty(&report)?)?);
    }
    let mut table = Table::left_aligned(["ID", "TENANT", "BY", "CREATED", "DEADLINE", "BACKUPS", "STAGE"]);
    for request in report.requests {
        let stage = stage(&request);
        let DeleteReport { id, tenant, requested_by, created, deadline, backups, .. } = request;
        let backups = backups.map_or_else(|| "unknown".to_owned(), |backups| backups.len().to_string());
        table.push([id, tenant, requested_by, created, deadline, backups, stage]);
    }
    table.print()?;
    if let Some(why) = report.backups_error {
        eprintln!("warning: cannot check the backups: {why}");
    }
    Ok(())
}

pub(super) async fn status(args: &StatusArgs) -> Result<()> {
    let (client, id) = (DeleteClient::new(&args.nodes)?, args.id.as_str());
    let unknown =
        || format!("there is no delete request {id}; it may have been cancelled, or belong to another tenant");
    if args.wait {
        // Waiting retries every error, so a wrong URL or token must fail here.
        client.find(id).await?;
        let poll = async || {
            Ok(match client.find(id).await? {
                None => ClusterChangeProgress::Failed(unknown()),
                Some(request) if request.stage == DeleteStageReport::Done => ClusterChangeProgress::Done(String::new()),
                Some(request) => ClusterChangeProgress::Wait(match request.waiting.first() {
                    Some(step) => format!("{}: {step}", stage(&request)),
                    None => stage(&request),
                }),
            })
        };
        wait(args.timeout, poll).await?;
    }
    let DeletesReport { requests, backups_error, former_tiers, tier_error } = client.list(Some(id), true).await?;
    let request = requests.iter().find(|request| request.id == id).with_context(unknown)?;
    let mut value = serde_json::to_value(request)?;
    value["backups_error"] = backups_error.clone().into();
    value["former_tiers"] = former_tiers.clone().into();
    if let Some(why) = tier_error {
        eprintln!("warning: cannot look for former tiers: {}", escaped(&why));
        value["tier_error"] = why.into();
    }
    print_result(args.json, &value, &describe(request, backups_error.as_deref(), &former_tiers, TextStyle::stdout()))
}

pub(super) async fn cancel(args: &ChangeArgs) -> Result<()> {
    DeleteClient::new(&args.nodes)?.send(Method::DELETE, DELETE_PATH, &[("request_id", &args.id)]).await?;
    let message = format!("cancelled delete request {}; it no longer hides any records", args.id);
    print_result(args.json, &json!({ "id": args.id, "cancelled": true }), &message)
}

pub(super) async fn confirm(args: &ChangeArgs, query: Option<&str>, accepts_loss: bool) -> Result<()> {
    let params = url_query(&[("id", &args.id), ("accept_data_loss", &accepts_loss.to_string())]);
    let path = format!("/api/v1/deletes/confirm{params}");
    DeleteClient::new(&args.nodes)?.send(Method::POST, &path, query.map(|query| ("query", query)).as_slice()).await?;
    if query.is_some() {
        let message = format!(
            "delete request {0} now hides the records of this query, and erases nothing yet\n\
             search to check that exactly the right ones are gone; if its requester's token had a selector, the query must include that\n\
             then correct it with --query, or run `millpond delete confirm {0}`",
            args.id
        );
        return print_result(args.json, &json!({ "id": args.id, "confirmed": false }), &message);
    }
    let message = format!("confirmed delete request {0}; `millpond delete status {0}` shows its progress", args.id);
    print_result(args.json, &json!({ "id": args.id, "confirmed": true }), &message)
}

fn stage(request: &DeleteReport) -> String {
    let (name, overdue) = (request.stage.as_str(), if request.overdue { ", overdue" } else { "" });
    match request.stage {
        DeleteStageReport::Hidden if request.cancel_until == timestamp::format(i64::MAX) => {
            format!("{name}, waits for an operator{overdue}")
        }
        DeleteStageReport::Hidden => format!("{name}, can be cancelled until {}{overdue}", request.cancel_until),
        DeleteStageReport::Erasing | DeleteStageReport::Purging => format!("{name}, {} %{overdue}", request.percent),
        DeleteStageReport::Done => format!("{name} at {}", request.finished.as_deref().unwrap_or_default()),
    }
}

fn describe(request: &DeleteReport, backups_error: Option<&str>, former_tiers: &[String], paint: TextStyle) -> String {
    let DeleteReport { id, tenant, requested_by, query, start, end, created, deadline, waiting, backups, .. } = request;
    let mut lines = vec![
        ("request", format!("{id}, by {requested_by} at {created}")),
        ("records", format!("tenant {tenant} from {start} to {end}")),
    ];
    lines.extend(query.clone().map(|query| ("query", query)));
    lines.extend([("stage", stage(request)), ("deadline", deadline.clone())]);
    lines.extend(waiting.iter().map(|step| ("waiting", step.clone())));
    match backups.as_deref() {
        None => lines.push(("backups", format!("unknown: {}", backups_error.unwrap_or("not checked")))),
        Some([]) => lines.push(("backups", "no known backup holds the records".to_owned())),
        Some(backups) => lines.extend(backups.iter().map(|backup| ("backups", format!("still in {backup}")))),
    }
    let advice = |url| format!("may still be in {url}; if no cluster uses that, see `millpond store adopt --help`");
    lines.extend(former_tiers.iter().map(|url| ("old tier", advice(url))));
    let line =
        |(name, value): &(&str, String)| format!("{} {}", paint.dim(&format!("{name:<9}")), paint.sanitize(value));
    lines.iter().map(line).collect::<Vec<_>>().join("\n")
}
