//! Sends random LogQL queries, both during faults and after convergence. `query_check` generates the queries and checks the responses.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use axum::http::{Method, StatusCode};
use bytes::Bytes;
use millpond_core::id::{ClusterVersion, ShardId};
use tokio::time::{Instant, sleep};

use super::ClientWorkload;
use super::sent_records::{LogicalTime, SentRecords};
use crate::case::{DashboardKnobs, QueryKnobs};
use crate::client::{REQUEST_TIMEOUT, call};
use crate::environment::EPOCH;
use crate::generator::SimRng;
use crate::history::StoredRecord;
use crate::node::{DesiredNodeState, SimNode};
use crate::query_check::{
    self, ApiQuery, ParsedResponse, ParsedResponseData, PossiblyStoredRecords, QueryGenerationContext,
    QueryResponseSummary,
};
use crate::reference::ReferenceRecord;

/// Retry delay and maximum attempts for a query after convergence.
const RETRY_DELAY: Duration = Duration::from_millis(500);
const ATTEMPTS_MAX: usize = 20;

/// The number of times that the dashboard client sends a query before it picks another.
const REFRESHES: usize = 12;

/// Maximum length of a mismatch description.
const MISMATCH_CHARS_MAX: usize = 2_000;

/// The result of sending a query.
enum QueryAttemptResult {
    Answered(ParsedResponse),
    /// The query was rejected permanently, with the reason.
    Refused(String),
    /// The query failed temporarily. Holds the name of the coverage counter for this kind of failure.
    Failed(&'static str),
    /// The node rightly asked for `upgrade finish`. A new cluster starts at the first version if a founder is down while it forms.
    Unsupported,
}

/// The client that sends queries during faults.
pub(super) struct QueryClient {
    workload: Arc<ClientWorkload>,
    knobs: QueryKnobs,
}

impl QueryClient {
    pub(super) fn new(workload: Arc<ClientWorkload>, knobs: QueryKnobs) -> Self {
        Self { workload, knobs }
    }

    pub(super) async fn run(self, rng: &mut SimRng) {
        while !self.workload.is_ending() {
            self.send_query(rng).await;
            sleep(Duration::from_millis(rng.below(2 * self.knobs.pause_ms) + 1)).await;
        }
    }

    async fn send_query(&self, rng: &mut SimRng) {
        let workload = &self.workload;
        let (now, count) = (workload.now(), workload.sent_records().count());
        let anchor = count.checked_sub(1).map(|last| rng.between(last.saturating_sub(200), last));
        let anchor = anchor.and_then(|id| Some(workload.sent_records().record(id)?.timestamp)).unwrap_or(now);
        let context =
            QueryGenerationContext { knobs: &workload.knobs, from: EPOCH, to: now, anchor, offsets_known: false };
        let question = query_check::question(rng, context);
        Self::ask(workload, &question, rng).await;
    }

    /// Sends a query to a random node and checks the response.
    async fn ask(workload: &ClientWorkload, question: &ApiQuery, rng: &mut SimRng) {
        let node = rng.pick(&workload.nodes_on()).clone();
        workload.observed.trace.line(format_args!("n{} receives query {question}", node.id));
        let (began, request) = (workload.sent_records().tick(), workload.history().begin_query());
        match send_query(&node, question).await {
            QueryAttemptResult::Failed(rare) => workload.observed.saw(rare),
            QueryAttemptResult::Unsupported => {}
            QueryAttemptResult::Refused(why) => {
                workload.check_during_faults(question, Err(&why), began);
            }
            QueryAttemptResult::Answered(response) => {
                let away = |node: &Arc<SimNode>| node.desired_state() != DesiredNodeState::Off && node.up().is_none();
                let rare = if response.partial { "answer partial" } else { "answer whole with a node away" };
                if response.partial || workload.nodes.iter().any(away) {
                    workload.observed.saw(rare);
                }
                let checked = workload.check_during_faults(question, Ok(&response), began);
                if let (ParsedResponseData::Rows(_), false, Some(QueryResponseSummary { found, missed, .. })) =
                    (&response.found, response.partial, checked)
                {
                    workload.history().end_query(request, found, missed);
                }
            }
        }
    }
}

/// Repeats metric queries over a time range that ends now, so that late records arrive in time ranges whose segments are already cached.
pub(super) async fn refresh_dashboard(workload: Arc<ClientWorkload>, knobs: DashboardKnobs, mut rng: SimRng) {
    loop {
        let now = workload.now();
        let context =
            QueryGenerationContext { knobs: &workload.knobs, from: EPOCH, to: now, anchor: now, offsets_known: false };
        let panel = query_check::DashboardPanel::generate(&mut rng, context);
        for _ in 0..REFRESHES {
            if workload.is_ending() {
                return;
            }
            QueryClient::ask(&workload, &panel.refresh(&mut rng, workload.now()), &mut rng).await;
            sleep(Duration::from_millis(rng.below(2 * knobs.pause_ms) + 1)).await;
        }
    }
}

async fn send_query(node: &SimNode, question: &ApiQuery) -> QueryAttemptResult {
    let request = Instant::now();
    let answer = call(node, Method::GET, &question.uri(EPOCH), &question.headers(), Bytes::new()).await;
    let is_old = node.up().is_none_or(|up| up.context.state.cluster().version() < ClusterVersion::SCALING);
    match answer {
        None if request.elapsed() >= REQUEST_TIMEOUT => QueryAttemptResult::Failed("query out of time"),
        None => QueryAttemptResult::Failed("query unanswered"),
        Some(answer) if answer.status.is_success() => match query_check::parse_response(question, &answer.body) {
            Some(response) => QueryAttemptResult::Answered(response),
            None => QueryAttemptResult::Refused(format!(
                "cannot parse the response: {}",
                String::from_utf8_lossy(&answer.body)
            )),
        },
        Some(answer) if answer.status == StatusCode::CONFLICT && is_old => QueryAttemptResult::Unsupported,
        Some(answer) if answer.status == StatusCode::GATEWAY_TIMEOUT => QueryAttemptResult::Failed("query out of time"),
        Some(answer) if answer.status.is_server_error() || answer.status == StatusCode::TOO_MANY_REQUESTS => {
            QueryAttemptResult::Failed("query refused")
        }
        Some(answer) => QueryAttemptResult::Refused(String::from_utf8_lossy(&answer.body).trim_end().to_owned()),
    }
}

/// Returns the records in a query's time range, and whether each was acknowledged before the query started.
fn known<'a>(book: &'a SentRecords, question: &ApiQuery, began: LogicalTime) -> PossiblyStoredRecords<'a> {
    let (from, to) = query_check::time_range(question, EPOCH);
    let records = if from < to { book.between(from, to, began).collect() } else { Vec::new() };
    PossiblyStoredRecords { records, offsets_known: false }
}

impl ClientWorkload {
    /// Checks a response while writes are still in progress.
    fn check_during_faults(
        &self,
        question: &ApiQuery,
        response: Result<&ParsedResponse, &str>,
        began: LogicalTime,
    ) -> Option<QueryResponseSummary> {
        let checked = {
            let book = self.sent_records();
            query_check::check_response(question, response, &known(&book, question, began))
        };
        self.report_check(question, checked, "answer compared under faults")
    }

    fn report_check(
        &self,
        question: &ApiQuery,
        checked: Result<QueryResponseSummary, String>,
        compared: &'static str,
    ) -> Option<QueryResponseSummary> {
        match checked {
            Ok(checked) => {
                if checked.exact {
                    self.observed.saw(compared);
                }
                if checked.truncated {
                    self.observed.saw("answer cut at its limit");
                }
                Some(checked)
            }
            Err(wrong) => {
                let wrong: String = wrong.chars().take(MISMATCH_CHARS_MAX).collect();
                self.observed.violation(format_args!("answer: wrong response to {question}: {wrong}"));
                None
            }
        }
    }

    /// Sends queries after convergence. The responses must match the reference evaluator on the final shard contents.
    pub(crate) async fn check_queries_after_convergence(
        &self,
        nodes: &[Arc<SimNode>],
        content: &BTreeMap<ShardId, Vec<StoredRecord>>,
        rng: &mut SimRng,
    ) {
        let Some(asking) = self.knobs.asking.clone() else { return };
        let mut records: Vec<ReferenceRecord> = Vec::new();
        for (shard, held) in content {
            let book = self.sent_records();
            let placed = |held: &StoredRecord| {
                Some(ReferenceRecord { position: (shard.0, held.offset.0), ..book.record(held.id)?.clone() })
            };
            records.extend(held.iter().filter_map(placed));
        }
        records.sort_by_key(|record| (record.timestamp, record.position));
        let (Some(first), Some(last)) = (records.first(), records.last()) else { return };
        for _ in 0..asking.at_rest {
            let anchor = rng.pick(&records).timestamp;
            let (from, to) = (first.timestamp, last.timestamp);
            let context = QueryGenerationContext { knobs: &self.knobs, from, to, anchor, offsets_known: true };
            let question = ApiQuery { partial: false, ..query_check::question(rng, context) };
            self.check_query_after_convergence(nodes, &records, &question, rng).await;
        }
    }

    async fn check_query_after_convergence(
        &self,
        nodes: &[Arc<SimNode>],
        records: &[ReferenceRecord],
        question: &ApiQuery,
        rng: &mut SimRng,
    ) {
        let (from, to) = query_check::time_range(question, EPOCH);
        let start = records.partition_point(|record| record.timestamp < from);
        let end = records.partition_point(|record| record.timestamp < to).max(start);
        let looked_at = records[start..end].iter().map(|record| (record, true)).collect();
        let known = PossiblyStoredRecords { records: looked_at, offsets_known: true };
        let mut why = "";
        for _ in 0..ATTEMPTS_MAX {
            let node = rng.pick(nodes);
            self.observed.trace.line(format_args!("n{} receives query after convergence {question}", node.id));
            let checked = match send_query(node, question).await {
                QueryAttemptResult::Failed(rare) => {
                    why = rare;
                    sleep(RETRY_DELAY).await;
                    continue;
                }
                QueryAttemptResult::Unsupported => return,
                QueryAttemptResult::Refused(why) => query_check::check_response(question, Err(&why), &known),
                QueryAttemptResult::Answered(response) => query_check::check_response(question, Ok(&response), &known),
            };
            self.report_check(question, checked, "answer compared at rest");
            return;
        }
        self.observed.violation(format_args!("answer: {question} still fails after convergence: {why}"));
    }
}
