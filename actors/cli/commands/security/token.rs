//! `millpond token`: manages access tokens.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use clap::{Args as ClapArgs, Subcommand};
use millpond_actors::runtime::timestamp;
use millpond_api::access::{CreateTokenRequest, TokenReport};
use millpond_core::access::Role;
use millpond_core::matcher::Matcher;
use millpond_core::query::parser::parse_selector;
use serde_json::json;

use super::token_file;
use crate::cluster::admin::{CHANGE_TIMEOUT, post, print_result};
use crate::cluster::{Policy, Request};
use crate::commands::{NodesArgs, ReportArgs, ResultArgs, fetch_json, now, percent_encode};
use crate::files::{OWNER_ONLY, PendingFile};
use crate::output::table::Table;

/// Create, list and revoke access tokens
#[derive(Subcommand, Debug)]
#[command(after_help = r#"Roles:
  write     send records
  read      query records
  operate   inspect and change nodes and the cluster
  delete    delete records, and list and cancel delete requests
  rules     query records, and change alerting and recording rules
  admin     all of the above, and manage tokens

An admin cannot grant more access than it has. An admin that is restricted to certain tenants can create, list and revoke only
tokens for those tenants. A token with an expiry can only create tokens that expire no later than it does.

Create the first token on a node's host, using that node's admin key:
  millpond token create me --role admin --token-file /var/lib/millpond/admin.key

Clients send a token as `Authorization: Bearer TOKEN`, or as the Basic authentication password with any user name.

Exit codes: 0 success, 1 failure."#)]
pub(crate) enum Command {
    Create(CreateTokenArgs),
    /// List the tokens, without their secrets
    #[command(visible_alias = "ls", after_help = "Example:\n  millpond token list --json | jq -r '.[].name'")]
    List(ReportArgs),
    Revoke(RevokeTokenArgs),
}

/// Create a token and print it. It cannot be shown again
#[derive(ClapArgs, Debug)]
#[command(after_help = r#"Examples:
  millpond token create shipper --role write --tenant acme
  millpond token create grafana --role read --selector '{team="a"}' --expires 90d
  millpond token create alerts --role rules --tenant acme
  millpond token create ci --role write,read > ci.token
  millpond token create ci --role write,read --out ci.token

With --out, the command can be repeated. If the file holds this token with these permissions, nothing changes, not even its
expiry. If the file holds a token that the cluster rejects, such as a revoked one, a new token replaces it."#)]
pub(crate) struct CreateTokenArgs {
    /// Token name, used to revoke the token and in the audit log
    name: String,
    /// Roles to grant: write, read, operate, delete, rules, admin
    #[arg(long = "role", value_name = "ROLE", required = true, value_delimiter = ',')]
    roles: Vec<Role>,
    /// Restrict the token to these tenants; defaults to all tenants
    #[arg(long = "tenant", value_name = "NAME", value_delimiter = ',')]
    tenants: Vec<String>,
    /// Restrict the token to reading and deleting streams that match this selector; defaults to all streams
    #[arg(long = "selector", visible_alias = "select", value_name = "SELECTOR")]
    select: Option<String>,
    /// Expire the token after this long; by default it is valid until revoked
    #[arg(long, value_name = "DURATION", value_parser = timestamp::parse_duration)]
    expires: Option<Duration>,
    /// Write the token to this file, readable only by its owner, instead of printing it
    #[arg(long, value_name = "FILE")]
    out: Option<PathBuf>,
    #[command(flatten)]
    common: ResultArgs,
}

/// Revoke a token and close its open requests within a second. A partitioned node stops accepting it within ten seconds
#[derive(ClapArgs, Debug)]
#[command(after_help = "Example:\n  millpond token revoke shipper")]
pub(crate) struct RevokeTokenArgs {
    /// Token name
    name: String,
    #[command(flatten)]
    common: ResultArgs,
}

pub(crate) async fn run(command: Command) -> Result<()> {
    match command {
        Command::Create(args) => create(args).await,
        Command::List(args) => list(&args).await,
        Command::Revoke(args) => revoke(&args).await,
    }
}

async fn create(args: CreateTokenArgs) -> Result<()> {
    let CreateTokenArgs { name, roles, tenants, select, expires, out, common } = args;
    let (roles, tenants) = (BTreeSet::from_iter(roles), BTreeSet::from_iter(tenants));
    let request =
        CreateTokenRequest { name, roles, tenants, select, expires_in: expires.map(|lifetime| lifetime.as_secs()) };
    let (report, message) = match out {
        Some(path) => create_in_file(&common.nodes, &request, &path).await?,
        None => issue(&common.nodes, &request).await?,
    };
    print_result(common.json, &serde_json::to_value(report)?, &message)
}

/// Creates a token, and returns it with its secret.
async fn issue(nodes: &NodesArgs, request: &CreateTokenRequest) -> Result<(TokenReport, String)> {
    let client = nodes.connect(CHANGE_TIMEOUT)?;
    let report = client.json(&Request::command(Policy::Unrepeatable, "/api/v1/tokens", &json!(request))).await;
    let report: TokenReport =
        client.advise(report, "if `millpond token list` shows the token, revoke it and try again")?;
    let token = report.token.clone().context("the response contains no token")?;
    Ok((report, token))
}

/// Makes sure that a file holds the requested token. Returns the token without its secret, and a message for the user.
async fn create_in_file(nodes: &NodesArgs, request: &CreateTokenRequest, path: &Path) -> Result<(TokenReport, String)> {
    let (name, file) = (&request.name, path.display());
    if let Some(held) = token_file::identify(nodes, path).await? {
        ensure!(
            held.name == *name,
            "the cluster identifies the token in {file} as `{}`, not `{name}`: choose another file, and check that \
             authentication is enabled",
            held.name
        );
        ensure!(
            (&held.roles, &held.tenants) == (&request.roles, &request.tenants)
                && (held.expires.is_some() || request.expires_in.is_none())
                && matchers(held.select.as_deref())? == matchers(request.select.as_deref())?,
            "token {name} in {file} has other permissions or no expiry: run `millpond token revoke {name}`, then try again"
        );
        return Ok((held, format!("token {name} is already in {file}")));
    }
    // The file comes before the token, so that a wrong path loses no secret.
    let pending = PendingFile::create(path.with_added_extension(format!("{}.new", now())), OWNER_ONLY);
    let pending = pending.with_context(|| format!("cannot write {file}"))?;
    let (report, token) = issue(nodes, request).await?;
    pending.commit(path, format!("{token}\n").as_bytes()).with_context(|| {
        format!("cannot write the new token to {file}; run `millpond token revoke {name}`, then try again")
    })?;
    Ok((TokenReport { token: None, ..report }, format!("wrote token {name} to {file}")))
}

/// Returns the matchers of a selector in a form that does not depend on their order or spacing.
fn matchers(select: Option<&str>) -> Result<BTreeSet<String>> {
    Ok(select.map(parse_selector).transpose()?.iter().flatten().map(Matcher::to_string).collect())
}

async fn list(args: &ReportArgs) -> Result<()> {
    let tokens: Vec<TokenReport> = fetch_json(&args.nodes, "/api/v1/tokens").await?;
    if args.json {
        return Ok(say!("{}", serde_json::to_string_pretty(&tokens)?)?);
    }
    let mut table = Table::left_aligned(["NAME", "ROLES", "TENANTS", "SEES", "CREATED", "EXPIRES"]);
    let all = |text: String| if text.is_empty() { "all".to_owned() } else { text };
    for TokenReport { name, roles, tenants, select, created, expires, .. } in tokens {
        let roles: Vec<&str> = roles.iter().map(|role| role.as_str()).collect();
        let tenants: Vec<String> = tenants.into_iter().collect();
        let expires = expires.unwrap_or_else(|| "never".to_owned());
        let (tenants, sees) = (all(tenants.join(",")), all(select.unwrap_or_default()));
        table.push([name, roles.join(","), tenants, sees, created.unwrap_or_default(), expires]);
    }
    Ok(table.print()?)
}

async fn revoke(args: &RevokeTokenArgs) -> Result<()> {
    post(&args.common.nodes, &format!("/api/v1/tokens/{}/revoke", percent_encode(&args.name)), &json!({})).await?;
    print_result(
        args.common.json,
        &json!({ "name": args.name, "revoked": true }),
        &format!("revoked token {}", args.name),
    )
}
