//! `kafka`: what the Kafka listeners of a node share. The decisions are in [`millpond_core::kafka`], and the connections in `listeners::kafka`.
//!
//! Parent: `node`. Its child `coordinator` works only while its node leads the metadata group. A restart or a failover loses the members of
//! the consumer groups, which join again, but no committed offset.

pub mod brokers;
mod coordinator;
mod lag;
pub mod listener;
pub mod metrics;
mod remote;
mod report;
pub mod routes;
pub mod service;
mod topics;

use std::sync::Arc;

use millpond_core::access::Principal;
use millpond_core::access::StreamScope;
use millpond_core::kafka::api::groups::{GroupRequest, GroupResponse};
use millpond_core::kafka::error::ErrorCode;
use millpond_core::kafka::groups::{Event, GroupId};
use millpond_core::limits;
use millpond_core::protocol::kafka::TOPIC_LABEL;
use millpond_core::query::QueryError;
use millpond_core::query::merge::ResultData;
use millpond_core::query::plan::{Query, StreamsResultKind};
use tokio::sync::{Mutex, mpsc, oneshot};

use self::coordinator::CoordinatorMessage;
use self::metrics::KafkaMetrics;
pub use self::remote::{GroupChange, GroupFilter, TenantFilter};
use crate::context::NodeContext;
use crate::query::{QueryAdmission, QueryRequest, QueryScope};

/// The supervisor's name in the supervision tree.
pub const SUPERVISOR: &str = "kafka";

/// Cheap to clone.
#[derive(Clone, Debug)]
pub struct KafkaHandle {
    pub context: NodeContext,
    pub queries: QueryAdmission,
    pub metrics: Arc<KafkaMetrics>,
    coordinator: mpsc::Sender<CoordinatorMessage>,
    /// Held by the coordinator's current incarnation.
    inbox: Arc<Mutex<mpsc::Receiver<CoordinatorMessage>>>,
}

/// Returns what a principal may read in one tenant.
pub fn scope(principal: &Principal, tenant: &str) -> QueryScope {
    let restrictions = StreamScope(&principal.grant.matchers).hidden();
    QueryScope {
        principal: Arc::clone(&principal.name),
        tenant: Some(tenant.into()),
        restrictions,
        tenant_label: false,
    }
}

impl KafkaHandle {
    pub fn new(context: &NodeContext, queries: &QueryAdmission) -> Self {
        let (coordinator, inbox) = mpsc::channel(limits::GROUP_REQUESTS_WAITING_MAX);
        let (context, queries) = (context.clone(), queries.clone());
        Self { metrics: context.metrics.of(), context, queries, coordinator, inbox: Arc::new(Mutex::new(inbox)) }
    }

    /// Returns `None` if this node is not the coordinator, or stops being it before it responds.
    async fn call<T>(&self, message: impl FnOnce(oneshot::Sender<T>) -> CoordinatorMessage) -> Option<T> {
        let (reply, response) = oneshot::channel();
        self.coordinator.send(message(reply)).await.ok()?;
        response.await.ok()
    }

    pub async fn coordinate(&self, group: GroupId, request: GroupRequest) -> GroupResponse {
        let refusal = request.refusal(ErrorCode::NotCoordinator);
        // A deposed coordinator would return old offsets. While it catches up, it learns that it is deposed.
        if matches!(request, GroupRequest::ReadOffsets(_)) && self.context.current_cluster().await.is_err() {
            return refusal;
        }
        self.call(|reply| CoordinatorMessage::Event(Box::new(Event::Request { group, request, reply })))
            .await
            .unwrap_or(refusal)
    }

    /// Returns the topics that have recent records, without the feeds.
    pub async fn topics(&self, scope: QueryScope) -> Result<Vec<String>, QueryError> {
        let start = self.context.now().saturating_sub_unsigned(limits::KAFKA_TOPICS_LISTED_FOR.as_nanos() as u64);
        let query = Query::streams(StreamsResultKind::Values(TOPIC_LABEL.to_owned()), &[], start, i64::MAX)?;
        let texts = |data| if let ResultData::Texts(texts) = data { texts } else { Vec::new() };
        self.queries.evaluate(QueryRequest::complete(query, scope), texts).await
    }
}
