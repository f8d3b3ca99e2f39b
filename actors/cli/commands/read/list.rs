//! Arguments and output shared by the `labels` and `series` commands.

use std::io::Write as _;

use anyhow::{Context as _, Result};
use clap::Args;
use millpond_core::time::to_rfc3339;
use serde::Deserialize;
use serde::de::DeserializeOwned;

use super::range::RangeArgs;
use super::records::report_partial;
use crate::cluster::query::QueryClient;
use crate::commands::TenantScopedNodesArgs;
use crate::output::screen::OutputTerminal;

#[derive(Args, Clone, Debug)]
pub(crate) struct ListArgs {
    #[command(flatten)]
    range: RangeArgs,
    /// Print the node's JSON response
    #[arg(long)]
    json: bool,
    /// Do not use a pager
    #[arg(long)]
    no_pager: bool,
    /// Use grep's exit codes: 1 if nothing was found, 2 if the request failed
    #[arg(long)]
    pub(super) fail_empty: bool,
    /// Return a partial result if a shard is unavailable
    #[arg(long)]
    partial: bool,
    /// Read only the node's own replicas, which works without a majority. Standard error says how old the result may be
    #[arg(long)]
    stale: bool,
    #[command(flatten)]
    nodes: TenantScopedNodesArgs,
}

#[derive(Deserialize)]
struct ListResponseBody<T> {
    data: Vec<T>,
    #[serde(default)]
    warnings: Vec<String>,
}

impl ListArgs {
    /// Requests a list from `path` under `/loki/api/v1/` and prints one line per item. Returns true if there were any.
    pub(super) async fn print<T: DeserializeOwned>(
        &self,
        path: &str,
        params: &[(&str, &str)],
        line: impl Fn(&T) -> String,
    ) -> Result<bool> {
        let (from, to) = self.range.bounds().unwrap_or_else(|error| error.exit());
        let [from, to] = [from, to].map(|time| to_rfc3339(time).to_string());
        let mut pairs = [&[("start", from.as_str()), ("end", to.as_str())], params].concat();
        pairs.extend(self.partial.then_some(("partial", "true")));
        // A parse error from the node does not say which selector is wrong, so the error position is marked only if one selector was sent.
        let only = if let [(_, selector)] = params { Some(*selector) } else { None };
        let mut client = QueryClient::new(&self.nodes)?.with_stale(self.stale);
        let body = client.get_loki(path, &pairs, only).await?;
        let answer: Result<ListResponseBody<T>, _> = serde_json::from_slice(&body);
        let ListResponseBody { data, warnings } = answer.context("unexpected response from the node")?;
        report_partial(client.unreported(&warnings));
        let screen = OutputTerminal::stdout();
        if data.is_empty() {
            screen.report_empty_result();
        }
        let mut text = Vec::new();
        if self.json {
            text.extend_from_slice(&body);
            writeln!(text)?;
        } else {
            data.iter().try_for_each(|found| writeln!(text, "{}", screen.paint.sanitize(&line(found))))?;
        }
        screen.show(&text, !self.no_pager)?;
        Ok(!data.is_empty())
    }
}
