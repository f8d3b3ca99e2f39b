//! `millpond rules alerts` and `millpond rules history`: the alerts of now and of the past.

use anyhow::Result;
use clap::Args;
use millpond_api::rules::{ALERTS_PATH, AlertEvent, AlertHistory, AlertReport, AlertsReport, HISTORY_PATH, Success};
use millpond_core::rules::rule::ALERT_NAME_LABEL;

use super::client::RulesClient;
use super::{name_argument, text};
use crate::commands::read::range::Since;
use crate::commands::{TenantScopedNodesArgs, now, pluralize, url_query};

/// List the alerts that are pending or firing
#[derive(Args, Debug)]
#[command(after_help = r#"Examples:
  millpond rules alerts
  millpond rules alerts --json | jq '.alerts[] | select(.state == "firing") | .labels'

A match rule's alert is listed for its group's interval after a notification, and for at least six minutes.

Exit codes: 0 success, even if alerts are firing, 1 failure, 2 usage error."#)]
pub(crate) struct AlertsArgs {
    /// Print the alerts with their annotations as JSON
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    nodes: TenantScopedNodesArgs,
}

/// List when alerts became pending, fired, matched and resolved, newest first
#[derive(Args, Debug)]
#[command(after_help = r#"Examples:
  millpond rules history
  millpond rules history --since 7d --rule ManyErrors --limit 1000

A pending alert that ends without firing is `cancelled`.

Exit codes: 0 success, 1 failure, 2 usage error."#)]
pub(crate) struct HistoryArgs {
    /// How far to look back, such as 15m or 7d, or a time to start at, such as yesterday or 2026-11-21
    #[arg(long, value_name = "DURATION", default_value = "24h", value_parser = Since::from_argument)]
    since: Since,
    /// List only this namespace
    #[arg(long, value_name = "NAME", value_parser = name_argument)]
    namespace: Option<String>,
    /// List only the rules of this name
    #[arg(long, value_name = "NAME", value_parser = name_argument)]
    rule: Option<String>,
    /// Maximum number of events
    #[arg(long, value_name = "N", default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..))]
    limit: u32,
    /// Print the events as JSON
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    nodes: TenantScopedNodesArgs,
}

pub(super) async fn active(args: &AlertsArgs) -> Result<()> {
    let Success::<AlertsReport> { mut data, warnings, .. } = RulesClient::new(&args.nodes)?.get(ALERTS_PATH).await?;
    warnings.iter().for_each(|warning| text::warn(warning));
    if args.json {
        return text::print_json(&data);
    }
    if data.alerts.is_empty() {
        return Ok(say!("no alerts are pending or firing")?);
    }
    data.alerts.sort_by_key(|alert| std::cmp::Reverse(alert.state));
    let row = |alert: &AlertReport| {
        vec![
            alert.state.to_string(),
            alert.labels.get(ALERT_NAME_LABEL).cloned().unwrap_or_default(),
            text::time(&alert.active_at),
            text::value(&alert.value),
            text::labels(&alert.labels),
        ]
    };
    Ok(text::print_table(&["STATE", "RULE", "ACTIVE SINCE", "VALUE", "LABELS"], data.alerts.iter().map(row))?)
}

pub(super) async fn history(args: &HistoryArgs) -> Result<()> {
    let (start, limit) =
        (millpond_actors::runtime::timestamp::format(args.since.start(now()).max(0)), args.limit.to_string());
    let mut pairs = vec![("start", start.as_str()), ("limit", limit.as_str())];
    pairs.extend(args.namespace.as_deref().map(|name| ("namespace", name)));
    pairs.extend(args.rule.as_deref().map(|name| ("rule", name)));
    let path = format!("{HISTORY_PATH}{}", url_query(&pairs));
    let history: AlertHistory = RulesClient::new(&args.nodes)?.get(&path).await?;
    let row = |event: &AlertEvent| {
        vec![
            event.tenant.clone(),
            text::time(&event.time),
            event.change.clone(),
            text::full_name(&[&event.namespace, &event.group, &event.rule]),
            text::value(&event.value),
            text::labels(&event.labels),
        ]
    };
    if args.json {
        text::print_json(&history)?;
    } else if history.events.is_empty() {
        say!("no alert has changed since {}", text::time(&start))?;
    } else {
        let rows = history.events.iter().map(row).collect();
        text::print_tenant_table(&["TENANT", "TIME", "CHANGE", "RULE", "VALUE", "LABELS"], rows)?;
    }
    if history.truncated {
        let shown = pluralize(history.events.len() as u64, "events");
        eprintln!("the list is truncated to the newest {shown}; raise --limit to see older ones");
    }
    Ok(())
}
