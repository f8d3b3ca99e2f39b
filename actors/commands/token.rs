//! `millpond token`: who may do what.

use std::collections::BTreeSet;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use clap::{Args as ClapArgs, Subcommand};
use millpond::access::Role;
use millpond_actors::moment;
use millpond_actors::testbed::local::LocalCluster;
use millpond_api::access::{TokenReport, TokenRequest};
use millpond_client::http::Client;
use serde_json::json;

use super::admin::{post, table, told};
use super::search::path_part;
use super::{NodesArgs, ask};

/// Give out tokens, list them, revoke them
#[derive(ClapArgs, Debug)]
#[command(
    after_help = r#"Roles: `write` sends records, `read` searches them, `operate` sees and changes nodes and cluster, `admin` does all of this and gives
out tokens.

An admin cannot grant more than it holds. One that is bound to tenants creates, lists and revokes only tokens of those tenants, and a
token that expires creates only tokens that expire no later.

The first token is made with the admin key of a node, on the machine that it runs on:
  millpond token create me --role admin --token-file /var/lib/millpond/admin.key

Clients send a token as `Authorization: Bearer TOKEN`, or as the password of Basic authentication with any user.
Exit codes: 0 done, 1 not done."#
)]
pub(crate) struct Args {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand, Debug)]
enum Command {
    Create(Create),
    List(List),
    Revoke(Revoke),
}

/// Make a token, and print it. It is shown this once
#[derive(ClapArgs, Debug)]
#[command(after_help = r#"Examples:
  millpond token create shipper --role write --tenant acme
  millpond token create grafana --role read --select '{team="a"}' --expires 90d
  millpond token create ci --role write,read > ci.token"#)]
struct Create {
    /// Its name, by which it is revoked and known in the audit
    name: String,
    /// What its holder may do: write, read, operate, admin
    #[arg(long = "role", value_name = "ROLE", required = true, value_delimiter = ',')]
    roles: Vec<Role>,
    /// Whose records it may touch; by default everybody's
    #[arg(long = "tenant", value_name = "NAME", value_delimiter = ',')]
    tenants: Vec<String>,
    /// Which streams it sees; by default all
    #[arg(long, value_name = "SELECTOR")]
    select: Option<String>,
    /// For how long it is good; by default until it is revoked
    #[arg(long, value_name = "DURATION", value_parser = moment::parse_duration)]
    expires: Option<Duration>,
    #[command(flatten)]
    nodes: NodesArgs,
    /// Print one JSON object
    #[arg(long)]
    json: bool,
}

/// Show which tokens there are, not the tokens themselves
#[derive(ClapArgs, Debug)]
#[command(visible_alias = "ls", after_help = "Example:\n  millpond token list --json | jq -r '.[].name'")]
struct List {
    #[command(flatten)]
    nodes: NodesArgs,
    /// Print what the node answers
    #[arg(long)]
    json: bool,
}

/// End a token and its open requests, within a second. A node that is cut off stops accepting it within ten seconds
#[derive(ClapArgs, Debug)]
#[command(after_help = "Example:\n  millpond token revoke shipper")]
struct Revoke {
    /// Its name
    name: String,
    #[command(flatten)]
    nodes: NodesArgs,
    /// Print one JSON object
    #[arg(long)]
    json: bool,
}

pub(crate) async fn run(args: Args) -> Result<ExitCode> {
    match args.command {
        Command::Create(args) => create(args).await?,
        Command::List(args) => list(&args).await?,
        Command::Revoke(args) => revoke(&args).await?,
    }
    Ok(ExitCode::SUCCESS)
}

async fn create(args: Create) -> Result<()> {
    let Create { name, roles, tenants, select, expires, nodes, json } = args;
    let (roles, tenants) = (BTreeSet::from_iter(roles), BTreeSet::from_iter(tenants));
    let request = TokenRequest { name, roles, tenants, select, expires_in: expires.map(|life| life.as_secs()) };
    let answer = post(&nodes, "/api/v1/tokens", &serde_json::to_value(request)?).await?;
    let report: TokenReport = serde_json::from_slice(&answer).context("not the answer expected")?;
    let token = report.token.clone().context("the node did not show the token")?;
    told(json, &serde_json::to_value(report)?, &token)
}

async fn list(args: &List) -> Result<()> {
    let tokens: Vec<TokenReport> = ask(&args.nodes, "/api/v1/tokens").await?;
    if args.json {
        return Ok(say!("{}", serde_json::to_string_pretty(&tokens)?)?);
    }
    let mut rows = vec![["NAME", "ROLES", "TENANTS", "SEES", "CREATED", "EXPIRES"].map(str::to_owned).to_vec()];
    let all = |text: String| if text.is_empty() { "all".to_owned() } else { text };
    for TokenReport { name, roles, tenants, select, created, expires, .. } in tokens {
        let roles: Vec<&str> = roles.iter().map(|role| role.as_str()).collect();
        let tenants: Vec<String> = tenants.into_iter().collect();
        let expires = expires.unwrap_or_else(|| "never".to_owned());
        let (tenants, sees) = (all(tenants.join(",")), all(select.unwrap_or_default()));
        rows.push(vec![name, roles.join(","), tenants, sees, created.unwrap_or_default(), expires]);
    }
    table(&rows).iter().try_for_each(|line| say!("{line}"))?;
    Ok(())
}

async fn revoke(args: &Revoke) -> Result<()> {
    post(&args.nodes, &format!("/api/v1/tokens/{}/revoke", path_part(&args.name)), &json!({})).await?;
    told(args.json, &json!({ "name": args.name, "revoked": true }), &format!("the token {} is revoked", args.name))
}

/// A client of a cluster on this machine that shows a token, which an admin has made for it.
pub(crate) async fn client(cluster: &LocalCluster, admin: &Client, deadline: Duration) -> Result<Client> {
    let roles = [Role::Write, Role::Read, Role::Operate].into();
    // Others send as well: the audit, for one.
    let (name, tenants) = ("this-machine".to_owned(), ["this-machine".to_owned()].into());
    let request = TokenRequest { name, roles, tenants, select: None, expires_in: None };
    let url = format!("{}/api/v1/tokens", cluster.nodes.first().context("a cluster has a node")?.url);
    let answer = admin.post_json(&url, &serde_json::to_value(request)?).await?;
    ensure!(answer.status.is_success(), "{url}: {}: {}", answer.status, answer.text());
    let report: TokenReport = serde_json::from_slice(&answer.body).context("not the answer expected")?;
    let token = report.token.context("the node did not show the token")?;
    Ok(Client::with(deadline, cluster.credentials_of(&token)?))
}
