//! `alerts`: stores rule groups, evaluates them, and delivers their notifications. The decisions are in [`millpond_core::rules`].
//!
//! Parent: `node`. Its child `evaluator` works only while its node leads the metadata group. Rules, alerts and undelivered notifications
//! are in the catalogue, so a restart or a failover loses only the health of the rules, until their next evaluation.
//!
//! | module | job |
//! |---|---|
//! | `groups`, `table` | change the rule groups, and keep them compiled |
//! | `evaluator`, `term` | start and stop the tasks below, and hold what they share |
//! | `metric_rules`, `match_rules` | evaluate rules |
//! | `lineage` | find the rules that a new one stands for |
//! | `outages`, `health` | wait for senders after an outage, and report a rule that keeps failing |
//! | `delivery`, `lines` | send notifications, with sample lines |
//! | `remote_write` | send recorded samples |
//! | `gate` | pace the requests to a receiver |
//! | `budget` | limit a tenant's work on large rules |
//! | `erasure` | apply a delete request to the rules' states |
//! | `status`, `report`, `backtest` | answer users |

mod backtest;
mod budget;
mod delivery;
mod empty_ranges;
mod erasure;
mod evaluator;
mod gate;
pub mod groups;
mod health;
mod lineage;
mod lines;
mod match_rules;
mod metric_rules;
pub mod metrics;
mod outages;
mod remote_write;
pub mod report;
pub mod routes;
pub mod service;
mod status;
pub mod table;
mod term;

use std::sync::Arc;

use bytes::Bytes;
use millpond_core::access::{Principal, Role};
use millpond_core::class::ErrorClass;
use millpond_core::cluster::UndecodableObject;
use millpond_core::protocol::{ContentEncoding, DecodeOptions, ProtocolError, RequestBodyFormat};
use millpond_core::query::QueryError;
use millpond_core::query::merge::ResultData;
use millpond_core::query::plan::Query;
use millpond_core::rules::alerts::EvaluationError;
use millpond_core::rules::records::hidden_from_rule;
use millpond_core::rules::rule::{External, Rule};
use millpond_core::{limits, mutant};

pub use self::erasure::{erase, has_rules, time_of_rules};
use self::outages::Outages;
use self::status::StatusBoard;
use self::table::RuleTable;
use crate::context::NodeContext;
use crate::ingest::{IngestAdmission, IngestStatus, RetryDetection, SubmissionContent, TOO_MANY_STREAMS};
use crate::metadata;
use crate::query::running::{CancelledByOperator, QueryDescription, QueryOutcome, QueryText};
use crate::query::{ExcessSeries, QueryAdmission, QueryRequest, QueryScope};
use crate::runtime::tenant_slots::TenantSlots;

/// The supervisor's name in the supervision tree.
pub const SUPERVISOR: &str = "alerts";

/// The handles that the evaluator and the routes share. Cheap to clone.
#[derive(Clone, Debug)]
pub struct AlertsHandle {
    pub context: NodeContext,
    pub queries: QueryAdmission,
    ingest: IngestAdmission,
    table: Arc<tokio::sync::Mutex<Arc<RuleTable>>>,
    statuses: Arc<StatusBoard>,
    outages: Arc<Outages>,
    backtests: TenantSlots,
}

/// The reason why a rule was not evaluated or a notification not delivered.
#[derive(Clone, Debug, thiserror::Error)]
pub enum RuleFailure {
    #[error(transparent)]
    Query(#[from] QueryError),
    /// A retry may succeed.
    #[error("{0}")]
    Transient(String),
    /// A retry would fail in the same way.
    #[error("{0}")]
    Permanent(String),
}

impl RuleFailure {
    fn is_transient(&self) -> bool {
        match self {
            // Damaged data is repaired from another replica.
            Self::Query(error) => error.class() != ErrorClass::Refuse,
            Self::Transient(_) => true,
            Self::Permanent(_) => false,
        }
    }
}

impl From<EvaluationError> for RuleFailure {
    fn from(error: EvaluationError) -> Self {
        Self::Permanent(error.to_string())
    }
}

impl From<UndecodableObject> for RuleFailure {
    fn from(error: UndecodableObject) -> Self {
        Self::Transient(error.to_string())
    }
}

impl AlertsHandle {
    pub fn new(context: &NodeContext, queries: &QueryAdmission, ingest: &IngestAdmission) -> Self {
        let (context, queries, ingest) = (context.clone(), queries.clone(), ingest.clone());
        Self {
            context,
            queries,
            ingest,
            table: Arc::default(),
            statuses: Arc::default(),
            outages: Arc::default(),
            backtests: TenantSlots::new(limits::BACKTESTS_PER_TENANT_MAX),
        }
    }

    /// Returns the median clock of the cluster. A node whose own clock is ahead would evaluate windows that have no records yet.
    pub fn now(&self) -> i64 {
        self.context.state.time().estimate(self.context.env.clock.now())
    }

    /// See [`ClusterTime::is_from_wrong_clock`](crate::context::state::ClusterTime::is_from_wrong_clock).
    fn is_from_wrong_clock(&self, stored: i64) -> bool {
        self.context.state.time().is_from_wrong_clock(stored, self.context.env.clock.now())
    }

    fn external(&self) -> External {
        let settings = &self.context.config().cluster.alerts;
        let own = || metadata::own_url(&self.context);
        let url = settings.external_url.as_ref().map_or_else(own, |url| url.trim_end_matches('/').to_owned());
        External { url, labels: settings.external_labels.clone() }
    }

    /// Runs a tenant's work that may take too long for the async threads, such as compiling a large group.
    pub async fn compute<T: Send + 'static>(
        &self,
        tenant: &str,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, RuleFailure> {
        self.context
            .env
            .compute_for(tenant, work)
            .await
            .ok_or_else(|| RuleFailure::Permanent("work on a rule panicked; see the server log".to_owned()))
    }

    /// Runs a rule's query, which operators can list and cancel like any other.
    async fn query<T: Send + 'static>(
        &self,
        kind: &'static str,
        rule: &Rule,
        (query, excess_series): (Query, ExcessSeries),
        read: impl FnOnce(ResultData) -> T + Send + 'static,
    ) -> Result<T, RuleFailure> {
        let scope = scope_of(rule);
        let mut principal = Principal::with_role(&scope.principal, Role::Read);
        principal.grant.matchers.clone_from(&rule.identity.selector);
        let (principal, tenant, text) = (Arc::new(principal), scope.tenant.clone(), QueryText::LogQl(rule.logql()));
        let registration = self.queries.running().register(QueryDescription { kind, principal, tenant, text });
        let (progress, partial) = (registration.progress(), mutant!(UnreadShardCountsAsZero));
        let request =
            QueryRequest { progress: progress.clone(), partial, excess_series, ..QueryRequest::complete(query, scope) };
        let outcome = progress.unless_cancelled(self.queries.evaluate(request, read)).await;
        let outcome =
            outcome.map_err(|cancelled: CancelledByOperator| RuleFailure::Permanent(cancelled.to_string()))?;
        progress.end(match &outcome {
            Ok(_) => QueryOutcome::Succeeded,
            Err(QueryError::Deadline) => QueryOutcome::TimedOut,
            Err(_) => QueryOutcome::Failed,
        });
        Ok(outcome?)
    }

    /// Returns the ids of the tenant's delete requests that hide records.
    fn deletes_of(&self, tenant: &str) -> Result<Vec<String>, RuleFailure> {
        let active = self.context.active_deletes().map_err(RuleFailure::Transient)?;
        Ok(active.of_tenants(Some(tenant)).iter().map(|request| request.key.name.clone()).collect())
    }

    /// Stores history or samples in a tenant, unless it has a delete request besides the `deletes` with which they were made. The key
    /// makes a repetition store nothing, even if its values differ.
    async fn store_records(
        &self,
        tenant: &str,
        deletes: &[String],
        key: String,
        body: Vec<u8>,
    ) -> Result<(), RuleFailure> {
        let transient = |why: &str| RuleFailure::Transient(format!("cannot store records: {why}"));
        // `DERIVED_WRITES_END` relies on the lease.
        if !self.context.state.freshness().is_fresh() {
            self.context.state.freshness().catch_up().await;
        }
        if self.deletes_of(tenant)?.iter().any(|id| !deletes.contains(id)) {
            return Err(transient("a delete request has been made since they were computed"));
        }
        let permanent = |why: &str| RuleFailure::Permanent(format!("cannot store records: {why}"));
        let reservation = self.ingest.admit(Some(tenant), body.len()).map_err(transient)?;
        let content = SubmissionContent::Client {
            tenant: tenant.into(),
            kind: RequestBodyFormat::LokiJson,
            encoding: ContentEncoding::Identity,
            retries: RetryDetection::by_key(key),
            partial: true,
            preset: DecodeOptions::default(),
            import: None,
        };
        let result = self.ingest.submit_own(content, Bytes::from(body), reservation).await;
        match &result.status {
            IngestStatus::Stored if !result.is_complete() => {
                Err(permanent(&result.rejection_message().unwrap_or_default()))
            }
            IngestStatus::Stored | IngestStatus::Conflict => Ok(()),
            IngestStatus::Malformed(error @ (ProtocolError::RateLimited { .. } | ProtocolError::OutOfMemory)) => {
                Err(transient(&error.to_string()))
            }
            IngestStatus::Malformed(error) => Err(permanent(&error.to_string())),
            IngestStatus::TooManyStreams => Err(permanent(TOO_MANY_STREAMS)),
            IngestStatus::Unavailable(why) => Err(transient(why)),
            IngestStatus::OutOfOrder => Err(transient("the records arrived out of order")),
            IngestStatus::TimedOut => Err(transient("the request timed out")),
        }
    }
}

/// Returns what a rule may read: its tenant, within its author's selector.
fn scope_of(rule: &Rule) -> QueryScope {
    QueryScope {
        principal: format!("rule {}", rule.identity.name).into(),
        tenant: Some(rule.identity.tenant.as_str().into()),
        restrictions: hidden_from_rule(rule),
        tenant_label: false,
    }
}

/// The pause after a transient failure, which doubles while failures continue.
#[derive(Debug, Default)]
struct RetryPause(Option<std::time::Duration>);

impl RetryPause {
    fn next(&mut self) -> std::time::Duration {
        let (first, longest) = limits::RULE_RETRY;
        *self.0.insert(self.0.map_or(first, |last| longest.min(2 * last)))
    }

    fn reset(&mut self) {
        self.0 = None;
    }
}
