//! Helpers for query commands: requests with failover, syntax error markers, and `--fail-empty` exit codes.

use std::io;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Error, Result, bail};
use bytes::Bytes;
use hyper::{Method, StatusCode};

use super::width::display_width;
use super::{NodesArgs, describe_no_response, format_error_chain, no_response_error, url_query};

/// The HTTP timeout for a query. Longer than the node's own query timeout.
const QUERY_TIMEOUT: Duration = Duration::from_secs(65);
/// The exit codes for `--fail-empty`, which match grep's.
const NOTHING_FOUND: u8 = 1;
const FAILED: u8 = 2;

/// Requests `path` under `/loki/api/v1/` from each node until one succeeds. A 4xx response is final. If it is a parse error, its position
/// in `query` is marked.
pub(super) async fn query_api(
    nodes: &NodesArgs,
    path: &str,
    pairs: &[(&str, &str)],
    query: Option<&str>,
) -> Result<Bytes> {
    let client = nodes.client(QUERY_TIMEOUT)?;
    let (mut unreachable, mut failed) = (Vec::new(), None);
    for node in nodes.urls() {
        let url = format!("{node}/loki/api/v1/{path}{}", url_query(pairs));
        let flags = [("x-loki-response-encoding-flags", "categorize-labels")];
        match client.request(Method::GET, &url, &flags, Bytes::new()).await {
            Ok(answer) if answer.status.is_success() => return Ok(answer.body),
            Ok(answer) if answer.status.is_client_error() => {
                bail!("{}", describe_error_response(&node, answer.status, &answer.text(), query));
            }
            Ok(answer) => failed = Some(describe_error_response(&node, answer.status, &answer.text(), None)),
            Err(error) => unreachable.push(describe_no_response(&node, &error)),
        }
    }
    Err(failed.map_or_else(|| no_response_error(&unreachable), Error::msg))
}

/// Formats an error response. For a parse error, marks the position in the query.
pub(super) fn describe_error_response(node: &str, status: StatusCode, text: &str, query: Option<&str>) -> String {
    match query.and_then(|query| mark_error_position(text, query)) {
        Some(marker) => format!("{text}\n{marker}"),
        None => format!("{node}: {status}: {text}"),
    }
}

/// Returns the query line that a parse error refers to, with a caret under the column. Returns `None` if the error has no position.
pub(super) fn mark_error_position(error: &str, query: &str) -> Option<String> {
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
pub(super) fn encode_path_segment(text: &str) -> String {
    let query = url_query(&[("", text)]);
    query.strip_prefix("?=").unwrap_or(&query).to_owned()
}

/// Returns the exit code for a query, given whether it found anything.
///
/// With `fail_empty` the codes are those of grep. Otherwise errors are passed on to the caller.
pub(super) fn exit_code(found: Result<bool>, fail_empty: bool) -> Result<ExitCode> {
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
