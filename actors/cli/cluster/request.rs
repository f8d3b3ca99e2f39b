//! Helpers for query commands: requests with failover and retries, syntax error markers, and `--fail-empty` exit codes.

use std::collections::BTreeMap;
use std::process::ExitCode;
use std::time::Duration;
use std::{fmt, io};

use anyhow::{Error, Result};
use bytes::Bytes;
use hyper::{Method, StatusCode};
use millpond_client::http::{Client, HttpResponse};
use tokio::time::{Instant, sleep, timeout};

use crate::commands::{TenantScopedNodesArgs, describe_no_response, format_error_chain, no_response_error, url_query};
use crate::output::width::display_width;

/// The HTTP timeout for a query. Longer than the node's own query timeout.
pub(crate) const QUERY_TIMEOUT: Duration = Duration::from_secs(65);
/// How long a request in the middle of a result is retried. Long enough for an election or a restart.
pub(crate) const RETRY_TIMEOUT: Duration = Duration::from_secs(30);
/// A node that has answered before is left for the next one if it takes this long, and ten times as long as it ever has.
const STALL_TIMEOUT: Duration = Duration::from_secs(10);
/// The pause after all nodes have failed, before they are tried again.
pub(crate) const RETRY_PAUSE: Duration = Duration::from_millis(500);
/// The exit codes for `--fail-empty`, which match grep's.
const NOTHING_FOUND: u8 = 1;
const FAILED: u8 = 2;

/// A GET request to a query route.
pub(crate) struct QueryRequest<'a> {
    pub(crate) path: &'a str,
    pub(crate) pairs: &'a [(&'a str, &'a str)],
    /// The text in which to mark a parse error.
    pub(crate) text: Option<&'a str>,
    /// A tenant to read instead of the user's choice.
    pub(crate) tenant: Option<&'a str>,
}

/// Sends queries to one node, and moves on to the next if it fails.
///
/// The first request tries each node once, so that a wrong URL fails at once. Later ones are retried, so that a long result survives an
/// election or a restart.
pub(crate) struct FailoverClient {
    client: Client,
    nodes: Vec<String>,
    current: usize,
    tenant: Option<String>,
    retry_timeout: Option<Duration>,
    /// The longest time that a successful request has taken.
    slowest: Option<Duration>,
    is_stale: bool,
    /// What each node last said about the age of its stale result.
    stale_notices: BTreeMap<usize, String>,
}

impl FailoverClient {
    pub(crate) fn new(args: &TenantScopedNodesArgs) -> Result<Self> {
        let (nodes, tenant) = args.nodes_and_tenant()?;
        Ok(Self {
            client: nodes.client(QUERY_TIMEOUT)?,
            nodes: nodes.urls(),
            current: 0,
            tenant,
            retry_timeout: None,
            slowest: None,
            is_stale: false,
            stale_notices: BTreeMap::new(),
        })
    }

    /// Makes every request a stale read, if `is_stale`. The age of each node's first result goes to standard error.
    pub(crate) fn with_stale(self, is_stale: bool) -> Self {
        Self { is_stale, ..self }
    }

    /// Returns those warnings of the last response that this client does not report itself.
    pub(crate) fn unreported<'w>(&self, warnings: &'w [String]) -> impl Iterator<Item = &'w String> {
        warnings.iter().filter(|warning| self.stale_notices.get(&self.current) != Some(warning))
    }

    fn report_stale(&mut self, response: &HttpResponse) {
        if let Some(notice) = response.headers.get("x-millpond-stale").and_then(|value| value.to_str().ok())
            && self.stale_notices.insert(self.current, notice.to_owned()).is_none()
        {
            eprintln!("{notice}");
        }
    }

    /// Returns the URL of the node that is tried first.
    pub(crate) fn node(&self) -> &str {
        &self.nodes[self.current]
    }

    pub(crate) fn node_count(&self) -> usize {
        self.nodes.len()
    }

    pub(crate) fn next_node(&mut self) {
        self.current = (self.current + 1) % self.nodes.len();
    }

    /// Retries all further requests for `timeout`.
    pub(crate) fn retry_for(&mut self, timeout: Duration) {
        self.retry_timeout = Some(timeout);
    }

    /// Returns the first successful response. An error that no other node would avoid is a [`Refusal`].
    pub(crate) async fn get(&mut self, request: &QueryRequest<'_>) -> Result<HttpResponse> {
        let mut first_failure = None;
        loop {
            let error = match self.try_each_node(request).await {
                Ok(response) => {
                    self.report_stale(&response);
                    self.retry_timeout.get_or_insert(RETRY_TIMEOUT);
                    return Ok(response);
                }
                Err(error) => error,
            };
            let is_final = error.downcast_ref::<Refusal>().is_some_and(|refusal| !is_transient(refusal.status));
            let failing_for = first_failure.get_or_insert_with(Instant::now).elapsed();
            if is_final || self.retry_timeout.is_none_or(|timeout| failing_for >= timeout) {
                return Err(error);
            }
            sleep(RETRY_PAUSE).await;
        }
    }

    async fn try_each_node(&mut self, request: &QueryRequest<'_>) -> Result<HttpResponse> {
        let (mut unreachable, mut refused) = (Vec::new(), None);
        let pairs: Vec<_> = request.pairs.iter().copied().chain(self.is_stale.then_some(("stale", "true"))).collect();
        for attempt in 0..self.nodes.len() {
            let (node, began) = (self.node(), Instant::now());
            let url = format!("{node}{}{}", request.path, url_query(&pairs));
            let mut headers = vec![("x-loki-response-encoding-flags", "categorize-labels")];
            headers.extend(request.tenant.or(self.tenant.as_deref()).map(|tenant| ("x-scope-orgid", tenant)));
            // A page can be slow for good reasons, so the other nodes get the full time.
            let slowest = self.slowest.filter(|_| attempt == 0 && self.nodes.len() > 1);
            let patience = slowest.map_or(2 * QUERY_TIMEOUT, |slowest| STALL_TIMEOUT.max(10 * slowest));
            let Ok(response) = timeout(patience, self.client.request(Method::GET, &url, &headers, Bytes::new())).await
            else {
                eprintln!("{node} has not responded for {} s; trying the next node", patience.as_secs());
                self.next_node();
                continue;
            };
            match response {
                Ok(response) if response.status.is_success() => {
                    self.slowest = self.slowest.max(Some(began.elapsed()));
                    return Ok(response);
                }
                Ok(response) => {
                    let refusal = Refusal::new(node, response.status, &response.text(), request.text);
                    if !is_transient(refusal.status) {
                        return Err(refusal.into());
                    }
                    refused = Some(refusal);
                }
                Err(error) => unreachable.push(describe_no_response(node, &error)),
            }
            self.next_node();
        }
        Err(refused.map_or_else(|| no_response_error(&unreachable), Error::new))
    }

    /// Requests `path` under `/loki/api/v1/`. The position of a parse error is marked in `text`.
    pub(crate) async fn get_loki(&mut self, path: &str, pairs: &[(&str, &str)], text: Option<&str>) -> Result<Bytes> {
        let path = format!("/loki/api/v1/{path}");
        Ok(self.get(&QueryRequest { path: &path, pairs, text, tenant: None }).await?.body)
    }
}

/// Returns true if another node, or a later attempt, may succeed after a response with this status.
pub(crate) fn is_transient(status: StatusCode) -> bool {
    !status.is_client_error() || matches!(status, StatusCode::TOO_MANY_REQUESTS | StatusCode::REQUEST_TIMEOUT)
}

/// An error response.
#[derive(Debug)]
pub(crate) struct Refusal {
    pub(crate) status: StatusCode,
    pub(crate) is_parse_error: bool,
    message: String,
}

impl Refusal {
    /// Describes a response with the text `body`. For a parse error, marks the position in `query`.
    pub(crate) fn new(node: &str, status: StatusCode, body: &str, query: Option<&str>) -> Self {
        match query.and_then(|query| mark_error_position(body, query)) {
            Some(marker) => Self { status, is_parse_error: true, message: format!("{body}\n{marker}") },
            None => Self { status, is_parse_error: false, message: format!("{node}: {status}: {body}") },
        }
    }
}

impl fmt::Display for Refusal {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&self.message)
    }
}

impl std::error::Error for Refusal {}

/// Returns the query line that a parse error refers to, with a caret under the column. Returns `None` if the error has no position.
pub(crate) fn mark_error_position(error: &str, query: &str) -> Option<String> {
    let (line, rest) = error.split_once("parse error at line ")?.1.split_once(", col ")?;
    let (line, column): (usize, usize) = (line.parse().ok()?, rest.split_once(':')?.0.parse().ok()?);
    let before = column.checked_sub(1)?;
    let text = query.lines().nth(line.checked_sub(1)?).unwrap_or_default();
    let text: String = text.chars().map(|character| if character.is_control() { ' ' } else { character }).collect();
    let behind_the_end = before.saturating_sub(text.chars().count());
    let mark = display_width(&text.chars().take(before).collect::<String>()) + behind_the_end;
    Some(format!("  {text}\n  {:mark$}^", ""))
}

/// Percent-encodes text as a single URL path segment.
pub(crate) fn encode_path_segment(text: &str) -> String {
    let query = url_query(&[("", text)]);
    query.strip_prefix("?=").unwrap_or(&query).to_owned()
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
    fn a_path_segment_is_percent_encoded() {
        assert_eq!(encode_path_segment("service_name"), "service_name");
        assert_eq!(encode_path_segment("a/b?="), "a%2Fb%3F%3D");
    }

    #[test]
    fn a_parse_error_is_marked_at_its_position() {
        let error = |line, column| format!("parse error at line {line}, col {column}: syntax error: expected a string");
        assert_eq!(mark_error_position(&error(1, 5), r#"{a="b"}"#).unwrap(), "  {a=\"b\"}\n      ^");
        let wide = mark_error_position(&error(2, 5), "{a=\"日本\"}\n| 日本= x").unwrap();
        assert_eq!(wide, "  | 日本= x\n        ^", "wide characters take two columns");
        assert_eq!(mark_error_position(&error(1, 3), "{\n").unwrap(), "  {\n    ^", "past the end of the line");
        assert_eq!(mark_error_position("too many series", "{}"), None);
        assert_eq!(mark_error_position(&error(0, 0), "{}"), None);
    }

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
