//! The stable codes of a node's errors. They travel in headers, because Loki and the other protocols dictate the bodies.

use hyper::HeaderMap;
use hyper::header::HeaderValue;
use tokio_tungstenite::tungstenite::protocol::CloseFrame;

use crate::http::HttpResponse;

/// The response header with the [`ErrorCode`].
pub const ERROR_HEADER: &str = "x-millpond-error";
const POSITION_HEADER: &str = "x-millpond-error-position";
const STORED_HEADER: &str = "x-millpond-stored";
/// The WebSocket close code of a tail that an operator cancelled.
pub const TAIL_CANCELLED: u16 = 4422;

macro_rules! error_codes {
    ($($(#[$doc:meta])* $code:ident = $name:literal,)*) => {
        /// The cause of an error response, from its header `X-Millpond-Error`. Unlike the message, it is stable across releases.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
        #[non_exhaustive]
        pub enum ErrorCode {
            $($(#[$doc])* $code,)*
        }

        impl ErrorCode {
            /// The codes that this version knows.
            pub const ALL: &[Self] = &[$(Self::$code),*];

            /// Returns the value of the header.
            pub const fn as_str(self) -> &'static str {
                match self {
                    $(Self::$code => $name,)*
                }
            }
        }
    };
}

error_codes! {
    /// 400, or another 4xx without a code of its own: the request is invalid.
    BadRequest = "bad_request",
    /// 401: the credential is missing, unknown, revoked or expired.
    Unauthenticated = "unauthenticated",
    /// 403: the credential lacks the role or tenant, or the operation is disabled.
    Forbidden = "forbidden",
    /// 404: the object does not exist.
    NotFound = "not_found",
    /// 409: the cluster's state forbids the request.
    Conflict = "conflict",
    /// 410: retention has removed the offset.
    Gone = "gone",
    /// 413: the body exceeds a size limit.
    TooLarge = "too_large",
    /// 429: a rate or concurrency limit was reached.
    RateLimited = "rate_limited",
    /// 500, or another 5xx without a code of its own: the node failed.
    Internal = "internal",
    /// 502 or 503: retry, or use another node.
    Unavailable = "unavailable",
    /// 408 or 504: a write or change may still have taken effect.
    Timeout = "timeout",
    /// 400: the query or search cannot be parsed.
    QuerySyntax = "query_syntax",
    /// 400: some records are invalid. The others are stored.
    RecordsRejected = "records_rejected",
    /// 400: the tenant has too many streams for some records. The same push stores them once there is room.
    StreamLimit = "stream_limit",
    /// 400: the query's result has too many series.
    SeriesLimit = "series_limit",
    /// 400 or 426: the request is acceptable, but the route needs a WebSocket.
    WebsocketRequired = "websocket_required",
    /// 404: the node has no such route.
    UnknownPath = "unknown_path",
    /// 404: no rule group matches.
    NoRuleGroup = "no_rule_group",
    /// 422: the idempotency key was used with another body.
    KeyReused = "key_reused",
    /// 422: an operator cancelled the query.
    QueryCancelled = "query_cancelled",
    /// 422: a restore has brought back deleted records in the query's range.
    DeleteUnapplied = "delete_unapplied",
}

impl ErrorCode {
    /// Returns the general code of an error status.
    pub const fn of_status(status: u16) -> Self {
        match status {
            401 => Self::Unauthenticated,
            403 => Self::Forbidden,
            404 => Self::NotFound,
            408 | 504 => Self::Timeout,
            409 | 412 => Self::Conflict,
            410 => Self::Gone,
            413 => Self::TooLarge,
            429 => Self::RateLimited,
            502 | 503 => Self::Unavailable,
            500.. => Self::Internal,
            _ => Self::BadRequest,
        }
    }
}

/// What a program may decide on after an error response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ErrorDetails {
    /// The cause.
    pub code: ErrorCode,
    /// The line and column of a syntax error, from 1.
    pub position: Option<(u32, u32)>,
    /// The number of records that were stored nevertheless.
    pub stored: Option<usize>,
}

impl From<ErrorCode> for ErrorDetails {
    fn from(code: ErrorCode) -> Self {
        Self { code, position: None, stored: None }
    }
}

impl ErrorDetails {
    /// Adds the headers that [`Self::read`] reads.
    pub fn write(&self, headers: &mut HeaderMap) {
        headers.insert(ERROR_HEADER, HeaderValue::from_static(self.code.as_str()));
        if let Some(Ok(position)) = self.position.map(|(line, column)| format!("{line}:{column}").parse()) {
            headers.insert(POSITION_HEADER, position);
        }
        if let Some(stored) = self.stored {
            headers.insert(STORED_HEADER, stored.into());
        }
    }

    /// Reads an error response. A code of a later release becomes the general one of its status.
    pub fn read(response: &HttpResponse) -> Self {
        let header = |name| response.headers.get(name)?.to_str().ok();
        let status = response.status.as_u16();
        let Some(name) = header(ERROR_HEADER) else { return Self::from_old_node(status, &response.text()) };
        let code = ErrorCode::ALL.iter().copied().find(|code| code.as_str() == name);
        Self {
            code: code.unwrap_or(ErrorCode::of_status(status)),
            position: header(POSITION_HEADER).and_then(|text| parse_position(text, ":")),
            stored: header(STORED_HEADER).and_then(|count| count.parse().ok()),
        }
    }

    /// Recognizes the messages of the releases that sent no codes. Nothing else may depend on the wording of an error.
    fn from_old_node(status: u16, message: &str) -> Self {
        let stored = message.split_once(" records stored").and_then(|(count, _)| count.parse().ok());
        let position = message.split_once("parse error at line ");
        let position = position.and_then(|(_, rest)| parse_position(rest.split_once(':')?.0, ", col "));
        let code = match status {
            400 if message.contains("limit of streams per shard") => ErrorCode::StreamLimit,
            400 if message.starts_with("maximum number of series") => ErrorCode::SeriesLimit,
            400 if stored.is_some() => ErrorCode::RecordsRejected,
            400 if position.is_some() => ErrorCode::QuerySyntax,
            404 if matches!(message, "no rule groups found" | "group does not exist") => ErrorCode::NoRuleGroup,
            422 if message.starts_with("the query was cancelled") => ErrorCode::QueryCancelled,
            _ => ErrorCode::of_status(status),
        };
        Self { code, position, stored }
    }
}

fn parse_position(text: &str, separator: &str) -> Option<(u32, u32)> {
    let (line, column) = text.split_once(separator)?;
    line.parse().ok().zip(column.parse().ok())
}

/// Returns true if a tail was closed because an operator cancelled it.
pub fn is_cancellation(close: &CloseFrame) -> bool {
    u16::from(close.code) == TAIL_CANCELLED
        || ErrorDetails::from_old_node(422, &close.reason).code == ErrorCode::QueryCancelled
}
