//! Generates LogQL queries for a simulated cluster, and checks the responses with the reference evaluator.
//!
//! During faults the exact set of stored records is unknown. Records acknowledged before a query must be in its result, and records sent
//! before its response may be. For a monotonic query, the result must lie between the reference results for these two sets. If the sets are
//! equal, the result is compared exactly. A partial response is only checked against the upper bound.

mod check;
mod random_queries;
mod response;
#[cfg(test)]
mod tests;

use millpond_core::access::SINGLE_TENANT;

use crate::client::escape;
use crate::reference::QueryTime;
use crate::reference::generate::GeneratedQuery;

pub use check::{PossiblyStoredRecords, QueryResponseSummary, check_response, time_range};
pub use random_queries::QueryGenerationContext;
pub(crate) use random_queries::{DashboardPanel, question, tail};
pub use response::{ParsedResponse, ParsedResponseData, ResultStreamRows, parse_response};

/// All record timestamps are within this many nanoseconds of the start of the run.
pub const RANGE: i64 = 3_600 * 1_000_000_000;

/// A query API request.
#[derive(Clone, Debug)]
pub struct ApiQuery {
    pub what: QueryEndpoint,
    /// Whether the response may omit a shard.
    pub partial: bool,
    /// Whether to request structured metadata and parsed labels separately from stream labels.
    pub categorized: bool,
}

/// The endpoint and arguments of a query API request.
#[derive(Clone, Debug)]
pub enum QueryEndpoint {
    /// A LogQL query.
    Query {
        text: String,
        /// The parsed query and its time range.
        generated: Box<GeneratedQuery>,
        /// Whether the query is monotonic: adding a record never decreases a value in the result.
        monotonic: bool,
    },
    /// Label names.
    Names,
    /// The values of a label.
    Values(String),
    /// The streams that match a selector.
    Series(String),
    /// Bytes per client, for the streams that match a selector.
    Volume(String),
}

impl ApiQuery {
    /// Returns the request path and query string. Label, series and volume requests cover [`RANGE`] before and after `epoch`.
    pub fn uri(&self, epoch: i64) -> String {
        let range = format!("start={}&end={}", epoch - RANGE, epoch + RANGE);
        let mut uri = match &self.what {
            QueryEndpoint::Query { text, generated, .. } => match generated.ask {
                QueryTime::Range { start, end, step, limit, forward } => {
                    let direction = if forward { "forward" } else { "backward" };
                    let step = format!("{}ms", step / 1_000_000);
                    let text = escape(text);
                    format!(
                        "/loki/api/v1/query_range?query={text}&start={start}&end={end}&step={step}&limit={limit}\
                         &direction={direction}"
                    )
                }
                QueryTime::Instant(time) => format!("/loki/api/v1/query?query={}&time={time}", escape(text)),
            },
            QueryEndpoint::Names => format!("/loki/api/v1/labels?{range}"),
            QueryEndpoint::Values(name) => format!("/loki/api/v1/label/{name}/values?{range}"),
            QueryEndpoint::Series(selector) => format!("/loki/api/v1/series?match[]={}&{range}", escape(selector)),
            QueryEndpoint::Volume(selector) => {
                format!("/loki/api/v1/index/volume?query={}&targetLabels=client&{range}", escape(selector))
            }
        };
        if self.partial {
            uri.push_str("&partial=true");
        }
        uri
    }

    pub fn headers(&self) -> Vec<(&'static str, &'static str)> {
        let categorize = self.categorized.then_some(("x-loki-response-encoding-flags", "categorize-labels"));
        // A label names request has no selector, so without a tenant header it would also return the labels of other tenants' clients.
        let tenant = matches!(self.what, QueryEndpoint::Names).then_some(("x-scope-orgid", SINGLE_TENANT));
        categorize.into_iter().chain(tenant).collect()
    }
}

impl std::fmt::Display for ApiQuery {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match &self.what {
            QueryEndpoint::Query { text, generated, .. } => write!(f, "{text} ({:?})", generated.ask),
            other @ (QueryEndpoint::Names
            | QueryEndpoint::Values(_)
            | QueryEndpoint::Series(_)
            | QueryEndpoint::Volume(_)) => {
                write!(f, "{other:?}")
            }
        }
    }
}
