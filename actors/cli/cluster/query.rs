//! Helpers for query commands: their requests, stale reads, and `--fail-empty` exit codes.

use std::collections::BTreeMap;
use std::io;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Error, Result};
use bytes::Bytes;
use millpond_client::http::HttpResponse;
use millpond_core::limits::QUERY_DEADLINE_MAX;
use tokio::time::{Instant, timeout};

use super::{ClusterClient, Failure, Policy, Request};
use crate::commands::{TenantScopedNodesArgs, format_error_chain, url_query};

/// The HTTP timeout for a query. Longer than any `limits.query_timeout`.
const LONGEST_QUERY: Duration = QUERY_DEADLINE_MAX.saturating_add(Duration::from_secs(5));
/// Longer than the default of `limits.query_timeout`.
pub(crate) const QUERY_TIMEOUT: Duration = Duration::from_secs(65);
/// How long a request in the middle of a result is retried. Long enough for an election or a restart.
pub(crate) const RETRY_TIMEOUT: Duration = Duration::from_secs(30);
/// A node that has answered before is left for the next one if it takes this long, and ten times as long as it ever has.
const STALL_TIMEOUT: Duration = Duration::from_secs(10);
/// Longer parameters are sent as a form, because a URL has at most 64 KiB.
const URL_QUERY_BYTES_MAX: usize = 60_000;
/// The exit codes for `--fail-empty`, which match grep's.
const NOTHING_FOUND: u8 = 1;
const FAILED: u8 = 2;

/// A request to a query route.
pub(crate) struct QueryRequest<'a> {
    pub(crate) path: &'a str,
    pub(crate) pairs: &'a [(&'a str, &'a str)],
    /// The text in which to mark a parse error.
    pub(crate) text: Option<&'a str>,
    /// A tenant to read instead of the user's choice.
    pub(crate) tenant: Option<&'a str>,
}

/// Sends queries, and the requests for their further pages.
///
/// The first request tries each node once, so that a wrong URL fails at once. Later ones are retried, so that a long result survives an
/// election or a restart.
pub(crate) struct QueryClient {
    pub(crate) cluster: ClusterClient,
    tenant: Option<String>,
    /// The longest time that a successful request has taken.
    slowest: Option<Duration>,
    is_stale: bool,
    /// What each node last said about the age of its stale result.
    stale_notices: BTreeMap<String, String>,
}

impl QueryClient {
    pub(crate) fn new(args: &TenantScopedNodesArgs) -> Result<Self> {
        let (nodes, tenant) = args.nodes_and_tenant()?;
        let cluster = nodes.connect(LONGEST_QUERY)?;
        Ok(Self { cluster, tenant, slowest: None, is_stale: false, stale_notices: BTreeMap::new() })
    }

    /// Makes every request a stale read, if `is_stale`. The age of each node's first result goes to standard error.
    pub(crate) fn with_stale(self, is_stale: bool) -> Self {
        Self { is_stale, ..self }
    }

    /// Returns those warnings of the last response that this client does not report itself.
    pub(crate) fn unreported<'w>(&self, warnings: &'w [String]) -> impl Iterator<Item = &'w String> {
        warnings.iter().filter(|warning| self.stale_notices.get(self.cluster.node()) != Some(warning))
    }

    fn report_stale(&mut self, response: &HttpResponse) {
        if let Some(notice) = response.headers.get("x-millpond-stale").and_then(|value| value.to_str().ok())
            && self.stale_notices.insert(self.cluster.node().to_owned(), notice.to_owned()).is_none()
        {
            eprintln!("{notice}");
        }
    }

    /// Returns the first successful response.
    pub(crate) async fn get(&mut self, request: &QueryRequest<'_>) -> Result<HttpResponse> {
        let form = Some(url_query(request.pairs)).filter(|query| query.len() > URL_QUERY_BYTES_MAX);
        let in_url = request.pairs.iter().copied().filter(|_| form.is_none());
        let pairs: Vec<_> = in_url.chain(self.is_stale.then_some(("stale", "true"))).collect();
        let path = format!("{}{}", request.path, url_query(&pairs));
        let mut headers = vec![("x-loki-response-encoding-flags", "categorize-labels")];
        headers.extend(request.tenant.or(self.tenant.as_deref()).map(|tenant| ("x-scope-orgid", tenant)));
        let mut read = Request::get(&path);
        if let Some(form) = form {
            headers.push(("content-type", "application/x-www-form-urlencoded"));
            (read.method, read.body) = (hyper::Method::POST, Bytes::from(form).slice(1..));
        }
        let request = &Request { headers: &headers, query: request.text, ..read };
        let Self { cluster, slowest, .. } = &*self;
        let first = cluster.node();
        let attempt = |node| async move {
            // A page can be slow for good reasons, so the other nodes get the full time.
            let slowest = slowest.filter(|_| first == node && cluster.has_several_nodes());
            let limit = slowest.map_or(2 * LONGEST_QUERY, |slowest| STALL_TIMEOUT.max(10 * slowest));
            let began = Instant::now();
            let response = timeout(limit, cluster.send_to(node, request)).await;
            Ok((response.map_err(|_| Failure::abandoned(node, limit))??, began.elapsed()))
        };
        let (response, took) = cluster.run(Policy::Read, cluster.patience, attempt).await?;
        self.slowest = self.slowest.max(Some(took));
        if self.cluster.patience.is_zero() {
            self.cluster.patience = RETRY_TIMEOUT;
        }
        self.report_stale(&response);
        Ok(response)
    }

    /// Requests `path` under `/loki/api/v1/`. The position of a parse error is marked in `text`.
    pub(crate) async fn get_loki(&mut self, path: &str, pairs: &[(&str, &str)], text: Option<&str>) -> Result<Bytes> {
        let path = format!("/loki/api/v1/{path}");
        Ok(self.get(&QueryRequest { path: &path, pairs, text, tenant: None }).await?.body)
    }
}

/// Returns the exit code for a query, given whether it found anything.
///
/// With `fail_empty` the codes are those of grep. Otherwise errors are passed on to the caller.
pub(crate) fn exit_code(found: Result<bool>, fail_empty: bool) -> Result<ExitCode> {
    match found {
        Ok(false) if fail_empty => Ok(NOTHING_FOUND.into()),
        Ok(_) => Ok(ExitCode::SUCCESS),
        Err(error) if fail_empty && !is_closed_pipe(&error) => {
            eprintln!("error: {}", format_error_chain(&error));
            Ok(FAILED.into())
        }
        Err(error) => Err(error),
    }
}

/// Returns true if the error is a broken pipe, as with `| head`.
pub(crate) fn is_closed_pipe(error: &Error) -> bool {
    error.root_cause().downcast_ref::<io::Error>().is_some_and(|cause| cause.kind() == io::ErrorKind::BrokenPipe)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_empty_result_fails_only_with_fail_empty() {
        let same =
            |exit_code: ExitCode, expected: u8| format!("{exit_code:?}") == format!("{:?}", ExitCode::from(expected));
        assert!(same(exit_code(Ok(false), false).unwrap(), 0));
        assert!(same(exit_code(Ok(true), true).unwrap(), 0));
        assert!(same(exit_code(Ok(false), true).unwrap(), 1));
        assert!(same(exit_code(Err(anyhow::anyhow!("no node")), true).unwrap(), 2));
        assert!(
            exit_code(Err(anyhow::anyhow!("no node")), false).is_err(),
            "the error is passed on, which exits with 1"
        );
        let closed = || Err(io::Error::from(io::ErrorKind::BrokenPipe).into());
        assert!(exit_code(closed(), true).is_err(), "a closed pipe is passed on, which exits with 0");
    }
}
