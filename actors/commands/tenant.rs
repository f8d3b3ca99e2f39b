//! `millpond tenant`: how much each tenant may use.

use std::collections::BTreeMap;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Result, ensure};
use clap::{Args as ClapArgs, Subcommand};
use millpond::access::TenantLimits;
use millpond_actors::moment;
use millpond_api::access::TenantRequest;
use serde_json::json;

use super::admin::{post, table, told};
use super::{NodesArgs, ask, bytes_argument, human_bytes};

const PATH: &str = "/api/v1/tenants";

/// Limit what tenants may send, keep and ask
#[derive(ClapArgs, Debug)]
#[command(
    after_help = r#"A tenant is whoever X-Scope-OrgID names, or whose token says so. What is not limited is bounded by the nodes alone.
Past a limit a tenant is answered 429, with the time to wait. Limits count at once, on every node.
An admin that is bound to tenants sees only their limits, and can only lower them.
Exit codes: 0 done, 1 not done."#
)]
pub(crate) struct Args {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand, Debug)]
enum Command {
    Set(Set),
    Clear(Clear),
    List(List),
}

/// Set the limits of a tenant, in the place of all that it had
#[derive(ClapArgs, Debug)]
#[command(after_help = r#"Examples:
  millpond tenant set acme --rate 2MB --retention 30d
  millpond tenant set ci --rate 500kB --burst 50MB --queries 2 --tails 1"#)]
struct Set {
    /// The tenant
    tenant: String,
    /// Lines and metadata that it may send in a second, in the whole cluster
    #[arg(long, value_name = "BYTES", value_parser = bytes_argument)]
    rate: Option<u64>,
    /// What may come at once; by default, and at least, ten seconds of the rate
    #[arg(long, value_name = "BYTES", value_parser = bytes_argument, requires = "rate")]
    burst: Option<u64>,
    /// Streams that it may have in a shard
    #[arg(long, value_name = "N")]
    streams: Option<u64>,
    /// Queries that it may run at once on a node
    #[arg(long, value_name = "N")]
    queries: Option<u64>,
    /// Tails that it may have open at once on a node
    #[arg(long, value_name = "N")]
    tails: Option<u64>,
    /// How old its records may be to be shown; older ones are refused
    #[arg(long, value_name = "DURATION", value_parser = moment::parse_duration)]
    retention: Option<Duration>,
    #[command(flatten)]
    nodes: NodesArgs,
    /// Print one JSON object
    #[arg(long)]
    json: bool,
}

/// Take the limits of a tenant back
#[derive(ClapArgs, Debug)]
#[command(after_help = "Example:\n  millpond tenant clear acme")]
struct Clear {
    /// The tenant
    tenant: String,
    #[command(flatten)]
    nodes: NodesArgs,
    /// Print one JSON object
    #[arg(long)]
    json: bool,
}

/// Show which tenants have limits
#[derive(ClapArgs, Debug)]
#[command(visible_alias = "ls", after_help = "Example:\n  millpond tenant list")]
struct List {
    #[command(flatten)]
    nodes: NodesArgs,
    /// Print what the node answers
    #[arg(long)]
    json: bool,
}

pub(crate) async fn run(args: Args) -> Result<ExitCode> {
    match args.command {
        Command::Set(args) => set(args).await?,
        Command::Clear(Clear { tenant, nodes, json }) => change(&nodes, tenant, None, json).await?,
        Command::List(args) => list(&args).await?,
    }
    Ok(ExitCode::SUCCESS)
}

async fn set(args: Set) -> Result<()> {
    let Set { tenant, rate, burst, streams, queries, tails, retention, nodes, json } = args;
    let retention_seconds = retention.map(|kept| kept.as_secs());
    let limits = TenantLimits { rate_bytes: rate, burst_bytes: burst, streams, queries, tails, retention_seconds };
    ensure!(limits != TenantLimits::default(), "say which limit; `millpond tenant clear {tenant}` takes them back");
    change(&nodes, tenant, Some(limits), json).await
}

async fn change(nodes: &NodesArgs, tenant: String, limits: Option<TenantLimits>, as_json: bool) -> Result<()> {
    let request = TenantRequest { tenant, limits };
    post(nodes, PATH, &serde_json::to_value(&request)?).await?;
    let words = match limits {
        Some(_) => format!("the limits of {} are set", request.tenant),
        None => format!("{} has no limits of its own any more", request.tenant),
    };
    told(as_json, &json!({ "tenant": request.tenant, "limits": limits }), &words)
}

async fn list(args: &List) -> Result<()> {
    let tenants: BTreeMap<String, TenantLimits> = ask(&args.nodes, PATH).await?;
    if args.json {
        return Ok(say!("{}", serde_json::to_string_pretty(&tenants)?)?);
    }
    let head = ["TENANT", "RATE", "BURST", "STREAMS", "QUERIES", "TAILS", "RETENTION"];
    let mut rows = vec![head.map(str::to_owned).to_vec()];
    let shown = |value: Option<String>| value.unwrap_or_else(|| "-".to_owned());
    let number = |value: Option<u64>| shown(value.map(|value| value.to_string()));
    for (tenant, limits) in tenants {
        let rate = limits.rate();
        rows.push(vec![
            tenant,
            shown(rate.map(|rate| format!("{}/s", human_bytes(rate.bytes)))),
            shown(rate.map(|rate| human_bytes(rate.burst))),
            number(limits.streams),
            number(limits.queries),
            number(limits.tails),
            shown(limits.retention_seconds.map(|kept| millpond::config::Span(Duration::from_secs(kept)).to_string())),
        ]);
    }
    table(&rows).iter().try_for_each(|line| say!("{line}"))?;
    Ok(())
}
