//! Why a node did not serve a request.

use std::sync::Once;
use std::time::Duration;

use hyper::StatusCode;
use hyper::header::RETRY_AFTER;
use millpond_client::ErrorCode;
use millpond_client::http::{ClientError, ErrorDetails, HttpResponse};
use millpond_core::query::QueryError;
use serde::de::IgnoredAny;

use super::Request;
use crate::commands::describe_no_response;
use crate::output::escape::escaped;
use crate::output::width::display_width;

/// A failed attempt. Each text names the node.
pub(crate) enum Failure {
    Refused(Refusal),
    /// The request has not left this host.
    Unsent(String),
    Disconnected(String),
    TimedOut(String),
}

impl Failure {
    pub(super) fn unanswered(node: &str, error: &ClientError) -> Self {
        let reason = describe_no_response(node, error);
        match error {
            ClientError::Request { .. } => Self::Unsent(reason),
            ClientError::Connection { source, .. } if source.is_connect() => Self::Unsent(reason),
            ClientError::Connection { .. } | ClientError::Body { .. } => Self::Disconnected(reason),
            ClientError::Timeout { .. } => Self::TimedOut(reason),
        }
    }

    /// Tells the user that an attempt is given up before its timeout.
    pub(super) fn abandoned(node: &str, after: Duration) -> Self {
        let reason = format!("{node} has not responded for {} s", after.as_secs());
        eprintln!("{reason}; trying the next node");
        Self::TimedOut(reason)
    }

    pub(crate) fn reason(&self) -> &str {
        match self {
            Self::Refused(refusal) => &refusal.message,
            Self::Unsent(reason) | Self::Disconnected(reason) | Self::TimedOut(reason) => reason,
        }
    }

    pub(crate) fn is_timeout(&self) -> bool {
        matches!(self, Self::TimedOut(_))
            || matches!(self, Self::Refused(refusal) if refusal.code == ErrorCode::Timeout)
    }

    pub(super) fn may_have_had_effect(&self) -> bool {
        match self {
            Self::Refused(refusal) => refusal.may_have_had_effect,
            Self::Unsent(_) => false,
            Self::Disconnected(_) | Self::TimedOut(_) => true,
        }
    }
}

/// Checks a body that a proxy has ended by closing the connection, where HTTP cannot tell whether it was cut.
pub(super) fn check_complete(node: &str, response: &HttpResponse) -> Result<(), Failure> {
    static WARNING: Once = Once::new();
    let HttpResponse { headers, body, .. } = response;
    let header = |name: &str| headers.get(name).and_then(|value| value.to_str().ok());
    let is_framed = header("content-length").or_else(|| header("transfer-encoding")).is_some();
    let Some(kind) = header("content-type").filter(|_| !is_framed && response.status != StatusCode::NO_CONTENT) else {
        return Ok(());
    };
    let is_cut = if kind.starts_with("application/json") {
        serde_json::from_slice::<IgnoredAny>(body).is_err()
    } else {
        let records = header("x-millpond-records").and_then(|count| count.parse::<usize>().ok());
        records.is_some_and(|records| body.split(|byte| *byte == b'\n').count() <= records)
    };
    if is_cut {
        return Err(Failure::Disconnected(format!("{node}: the connection closed before the end of the response")));
    }
    // In the other formats, a record can have several lines.
    if !kind.contains("json") {
        WARNING.call_once(|| {
            eprintln!("warning: {node} does not mark the end of a response, so the output may be incomplete; turn on chunked encoding in the proxy");
        });
    }
    Ok(())
}

/// An error response.
#[derive(Debug, thiserror::Error)]
#[error("{message}")]
pub(crate) struct Refusal {
    pub(crate) response: Box<HttpResponse>,
    pub(crate) code: ErrorCode,
    /// Whether another node, or a later attempt, may succeed.
    pub(super) is_transient: bool,
    may_have_had_effect: bool,
    message: String,
}

impl Refusal {
    pub(crate) fn new(node: &str, request: &Request<'_>, response: HttpResponse) -> Self {
        let ErrorDetails { code, position, .. } = ErrorDetails::read(&response);
        let status = response.status;
        let is_transient = matches!(status.as_u16(), 408 | 429 | 500 | 502..);
        // A proxy may also send 503 after it has passed the request on, but it names no delay then.
        let is_declined = request.is_command
            && status == StatusCode::SERVICE_UNAVAILABLE
            && response.headers.contains_key(RETRY_AFTER);
        let text = response.text().lines().map(escaped).collect::<Vec<_>>().join("\n");
        let message = match position.zip(request.query).and_then(|(at, query)| mark_error_position(at, query)) {
            Some(marker) => format!("{text}\n{marker}"),
            // Markup is the error page of a proxy.
            None if text.is_empty() || text.starts_with('<') => format!("{node}: {status}"),
            None if request.is_command => text,
            None => format!("{node}: {status}: {text}"),
        };
        let may_have_had_effect = status.is_server_error() && !is_declined;
        Self { response: Box::new(response), code, is_transient, may_have_had_effect, message }
    }

    /// Returns the response behind an error, if every node would send the same.
    pub(crate) fn of(error: &anyhow::Error) -> Option<&Self> {
        error.downcast_ref()
    }
}

/// Describes an error in a query that was parsed here, like one from a node.
pub(crate) fn describe_query_error(error: &QueryError, query: &str) -> String {
    let QueryError::Parse { line, column, .. } = error else { return error.to_string() };
    mark_error_position((*line, *column), query)
        .map_or_else(|| error.to_string(), |marker| format!("{error}\n{marker}"))
}

/// Returns a line of the query, with a caret under the column.
fn mark_error_position((line, column): (u32, u32), query: &str) -> Option<String> {
    let before = query.len().min(column.checked_sub(1)? as usize);
    let text = query.lines().nth(line.checked_sub(1)? as usize).unwrap_or_default();
    let text: String = text.chars().map(|character| if character.is_control() { ' ' } else { character }).collect();
    let behind_the_end = before.saturating_sub(text.chars().count());
    let mark = display_width(&text.chars().take(before).collect::<String>()) + behind_the_end;
    Some(format!("  {text}\n  {}^", " ".repeat(mark)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_parse_error_is_marked_at_its_position() {
        assert_eq!(mark_error_position((1, 5), r#"{a="b"}"#).unwrap(), "  {a=\"b\"}\n      ^");
        let wide = mark_error_position((2, 5), "{a=\"日本\"}\n| 日本= x").unwrap();
        assert_eq!(wide, "  | 日本= x\n        ^", "wide characters take two columns");
        assert_eq!(mark_error_position((1, 3), "{\n").unwrap(), "  {\n    ^", "past the end of the line");
        assert_eq!(describe_query_error(&QueryError::Deadline, "{}"), QueryError::Deadline.to_string());
        assert_eq!(mark_error_position((0, 0), "{}"), None);
    }
}
