//! The registry of the queries whose clients are connected to this node. It lists and cancels them, and logs the slow ones.
//!
//! A query is registered from the moment its parameters are read until its response is sent. Cancelling it drops its future, exactly as a
//! disconnect does, which stops its reads on all nodes.
//!
//! A query often quotes what it looks for, and the preview of a delete request quotes the secret to be erased. The server log therefore gets
//! the text without its values, and never an error message, which may quote the query.

use std::collections::{BTreeMap, BTreeSet};
use std::pin::pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use millpond_api::queries::{MissingQueriesReport, QUERY_CANCELLED, QueriesReport, QueryState, RunningQueryReport};
use millpond_core::access::{Principal, redact};
use millpond_core::id::NodeId;
use millpond_core::matcher::Matcher;
use millpond_core::query::without_values;
use millpond_core::time::to_rfc3339;
use serde::{Deserialize, Serialize};
use tokio::sync::Notify;
use tokio::time::Instant;

use super::metrics::QueryMetrics;
use crate::context::NodeContext;

/// The kind of a live tail, which is never slow because it runs until its client leaves.
pub const TAIL_KIND: &str = "tail";
/// The most queries that a node lists. It is far above the number that may run or queue, and keeps the list within one peer message.
const LISTED_MAX: usize = 500;
/// The longest query text that is listed or logged.
const TEXT_BYTES_MAX: usize = 4096;

/// The text of a query, as its client sent it.
#[derive(Clone, Debug)]
pub enum QueryText {
    LogQl(String),
    Search(String),
}

impl QueryText {
    fn shown(&self, with_values: bool) -> String {
        let mut text = match self {
            Self::LogQl(text) | Self::Search(text) if with_values => redact(text),
            Self::LogQl(text) => redact(&without_values(text)),
            // Any word of a plain search can be a value.
            Self::Search(text) => text.split_whitespace().map(|_| "?").collect::<Vec<_>>().join(" "),
        };
        if text.len() > TEXT_BYTES_MAX {
            text.truncate(text.floor_char_boundary(TEXT_BYTES_MAX));
            text.push('…');
        }
        text
    }
}

/// What is known of a query when it arrives.
#[derive(Debug)]
pub struct QueryDescription {
    pub kind: &'static str,
    pub principal: Arc<Principal>,
    /// The tenant, or several as `a|b`. `None` means all tenants.
    pub tenant: Option<Arc<str>>,
    pub text: QueryText,
}

/// Decides which queries a caller may list and cancel: those that can read nothing outside its own tenants and selector.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct QueryVisibility {
    /// Empty means all tenants.
    pub tenants: BTreeSet<String>,
    pub matchers: Vec<Matcher>,
    /// Whether the caller may see the values in a query's text.
    pub with_values: bool,
}

impl QueryVisibility {
    fn includes(&self, query: &QueryDescription) -> bool {
        let are_own = |tenants: &str| tenants.split('|').all(|tenant| self.tenants.contains(tenant));
        (self.tenants.is_empty() || query.tenant.as_deref().is_some_and(are_own))
            && self.matchers.iter().all(|matcher| query.principal.grant.matchers.contains(matcher))
    }
}

/// How a query ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum QueryOutcome {
    Succeeded,
    Failed,
    TimedOut,
    Cancelled,
    /// The client left, or its token was revoked.
    Disconnected,
}

impl QueryOutcome {
    fn as_str(self) -> &'static str {
        match self {
            Self::Succeeded => "succeeded",
            Self::Failed => "failed",
            Self::TimedOut => "timed_out",
            Self::Cancelled => "cancelled",
            Self::Disconnected => "disconnected",
        }
    }
}

/// The error of a query that an operator has cancelled.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{QUERY_CANCELLED}")]
pub struct CancelledByOperator;

#[derive(Clone, Copy, Debug, Default)]
struct ProgressValues {
    state: QueryState,
    range: Option<(i64, i64)>,
    bytes: u64,
    outcome: Option<QueryOutcome>,
}

/// The progress of a query, shared by the registry and the code that runs the query. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct QueryProgress(Arc<(Mutex<ProgressValues>, Notify)>);

impl QueryProgress {
    fn values(&self) -> MutexGuard<'_, ProgressValues> {
        self.0.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn set_state(&self, state: QueryState) {
        self.values().state = state;
    }

    pub(super) fn set_range(&self, range: (i64, i64)) {
        self.values().range = Some(range);
    }

    pub(super) fn add_scanned_bytes(&self, bytes: u64) {
        let mut values = self.values();
        values.bytes = values.bytes.saturating_add(bytes);
    }

    /// Records the outcome, unless the query already has one. Returns the one that counts.
    pub fn end(&self, outcome: QueryOutcome) -> QueryOutcome {
        *self.values().outcome.get_or_insert(outcome)
    }

    fn is_cancelled(&self) -> bool {
        self.values().outcome == Some(QueryOutcome::Cancelled)
    }

    /// Returns false if the query has already ended.
    fn cancel(&self) -> bool {
        let is_cancelled = self.end(QueryOutcome::Cancelled) == QueryOutcome::Cancelled;
        self.0.1.notify_waiters();
        is_cancelled
    }

    /// Waits until an operator cancels the query.
    pub async fn cancelled(&self) -> CancelledByOperator {
        loop {
            // The future is created before the check, so that it misses no notification.
            let notified = pin!(self.0.1.notified());
            if self.is_cancelled() {
                return CancelledByOperator;
            }
            notified.await;
        }
    }

    /// Runs `work`, and drops it if an operator cancels the query first.
    pub async fn unless_cancelled<T>(&self, work: impl Future<Output = T>) -> Result<T, CancelledByOperator> {
        tokio::select! {
            biased;
            cancelled = self.cancelled() => Err(cancelled),
            done = work => Ok(done),
        }
    }
}

#[derive(Debug)]
struct RegisteredQuery {
    description: QueryDescription,
    began: Instant,
    progress: QueryProgress,
}

/// The running queries of this node's clients. Cheap to clone.
#[derive(Clone, Debug)]
pub struct RunningQueries(Arc<Registry>);

#[derive(Debug)]
struct Registry {
    context: NodeContext,
    next: AtomicU64,
    queries: Mutex<BTreeMap<u64, Arc<RegisteredQuery>>>,
}

/// Returns the node that runs the query with this ID.
pub fn node_of_query(id: &str) -> Option<NodeId> {
    id.split_once('-')?.0.parse().ok().map(NodeId)
}

impl RunningQueries {
    pub(super) fn new(context: NodeContext) -> Self {
        Self(Arc::new(Registry { context, next: AtomicU64::new(1), queries: Mutex::default() }))
    }

    pub fn context(&self) -> &NodeContext {
        &self.0.context
    }

    fn queries(&self) -> MutexGuard<'_, BTreeMap<u64, Arc<RegisteredQuery>>> {
        self.0.queries.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// An ID includes a part of the boot ID, so that one from before a restart does not cancel another query.
    fn id(&self, number: u64) -> String {
        let env = &self.context().env;
        format!("{}-{:08x}-{number}", env.node, env.boot.0 & u64::from(u32::MAX))
    }

    /// Registers a query until the guard is dropped.
    pub fn register(&self, description: QueryDescription) -> QueryRegistration {
        let query =
            Arc::new(RegisteredQuery { description, began: Instant::now(), progress: QueryProgress::default() });
        let number = self.0.next.fetch_add(1, Ordering::Relaxed);
        self.queries().insert(number, Arc::clone(&query));
        QueryRegistration { registry: self.clone(), number, query }
    }

    /// Lists the visible queries, oldest first.
    pub fn list(&self, visibility: &QueryVisibility) -> QueriesReport {
        let mut visible: Vec<_> = self.queries().iter().map(|(number, query)| (*number, Arc::clone(query))).collect();
        visible.retain(|(_, query)| visibility.includes(&query.description));
        let omitted = (visible.len() > LISTED_MAX).then(|| MissingQueriesReport {
            node: self.context().env.node,
            error: format!("only the oldest {LISTED_MAX} of its {} queries are listed", visible.len()),
        });
        let queries = visible.iter().take(LISTED_MAX).map(|(number, query)| self.report(*number, query, visibility));
        QueriesReport { queries: queries.collect(), missing: omitted.into_iter().collect() }
    }

    /// Cancels a query and returns it, or returns `None` if no visible query has this ID.
    pub fn cancel(&self, id: &str, visibility: &QueryVisibility) -> Option<RunningQueryReport> {
        let number = id.rsplit_once('-')?.1.parse().ok().filter(|number| self.id(*number) == id)?;
        let query = {
            let mut queries = self.queries();
            queries.get(&number).filter(|query| visibility.includes(&query.description))?;
            queries.remove(&number)?
        };
        query.progress.cancel().then(|| {
            self.context().metrics.of::<QueryMetrics>().cancelled.inc();
            self.report(number, &query, visibility)
        })
    }

    fn report(&self, number: u64, query: &RegisteredQuery, visibility: &QueryVisibility) -> RunningQueryReport {
        let QueryDescription { kind, principal, tenant, text } = &query.description;
        let ProgressValues { state, range, bytes, .. } = *query.progress.values();
        let (start, end) =
            range.map(|(start, end)| (to_rfc3339(start).to_string(), to_rfc3339(end).to_string())).unzip();
        RunningQueryReport {
            id: self.id(number),
            node: self.context().env.node,
            kind: (*kind).to_owned(),
            state,
            tenant: tenant.as_deref().map(str::to_owned),
            principal: redact(&principal.name),
            query: text.shown(visibility.with_values),
            start,
            end,
            seconds: query.began.elapsed().as_secs_f64(),
            // The scanned bytes include streams that a caller with a selector may not read.
            bytes: (visibility.matchers.is_empty() && *kind != TAIL_KIND).then_some(bytes),
        }
    }

    fn log_if_slow(&self, number: u64, query: &RegisteredQuery) {
        let threshold = self.context().config().node.slow_query.0;
        if query.description.kind == TAIL_KIND || query.began.elapsed() < threshold {
            return;
        }
        self.context().metrics.of::<QueryMetrics>().slow.inc();
        let report = self.report(number, query, &QueryVisibility { with_values: false, ..QueryVisibility::default() });
        tracing::warn!(
            name: "slow_query",
            id = report.id,
            kind = report.kind,
            tenant = report.tenant.as_deref().unwrap_or("*"),
            principal = report.principal,
            query = report.query,
            start = report.start,
            end = report.end,
            seconds = report.seconds,
            bytes = report.bytes,
            outcome = query.progress.end(QueryOutcome::Disconnected).as_str(),
            "slow query"
        );
    }
}

/// Keeps a query registered. Dropping it logs the query if it was slow.
#[derive(Debug)]
pub struct QueryRegistration {
    registry: RunningQueries,
    number: u64,
    query: Arc<RegisteredQuery>,
}

impl QueryRegistration {
    pub fn progress(&self) -> &QueryProgress {
        &self.query.progress
    }
}

impl Drop for QueryRegistration {
    fn drop(&mut self) {
        self.registry.queries().remove(&self.number);
        self.registry.log_if_slow(self.number, &self.query);
    }
}

#[cfg(test)]
mod tests {
    use millpond_core::query::parser::parse_selector;

    use super::*;

    fn sees(tenants: &[&str], selector: Option<&str>, tenant: Option<&str>, own_selector: Option<&str>) -> bool {
        let matchers = |selector: Option<&str>| selector.map_or_else(Vec::new, |text| parse_selector(text).unwrap());
        let mut principal = Principal::anonymous_admin();
        principal.grant.matchers = matchers(own_selector);
        let (principal, text) = (Arc::new(principal), QueryText::LogQl(String::new()));
        let tenants = tenants.iter().map(|tenant| (*tenant).to_owned()).collect();
        QueryVisibility { tenants, matchers: matchers(selector), with_values: true }.includes(&QueryDescription {
            kind: "range",
            principal,
            tenant: tenant.map(Into::into),
            text,
        })
    }

    #[test]
    fn a_caller_sees_only_queries_within_its_tenants_and_selector() {
        assert!(sees(&[], None, None, None) && sees(&["a", "b"], None, Some("a|b"), None));
        assert!(!sees(&["a"], None, Some("a|b"), None) && !sees(&["a"], None, None, None));
        let team = Some(r#"{team="a"}"#);
        assert!(sees(&[], team, None, Some(r#"{team="a", env="dev"}"#)));
        assert!(!sees(&[], team, None, None) && !sees(&[], team, None, Some(r#"{team="b"}"#)));
    }

    #[test]
    fn a_plain_search_hides_every_word_and_a_long_text_is_marked_as_cut() {
        assert_eq!(QueryText::Search("user:ann hunter2".to_owned()).shown(false), "? ?");
        assert!(QueryText::Search("€".repeat(TEXT_BYTES_MAX)).shown(true).ends_with("€…"));
    }

    #[test]
    fn a_query_that_has_ended_cannot_be_cancelled() {
        let progress = QueryProgress::default();
        progress.end(QueryOutcome::Succeeded);
        assert!(!progress.cancel() && !progress.is_cancelled());
    }
}
