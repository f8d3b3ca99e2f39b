//! Finds the pipeline that a tenant's write must pass.
//!
//! A pipeline may redact, so a node must not use an outdated one. After a start, it refuses writes until it has confirmed its cluster state
//! once. From then on, only tenants with a pipeline depend on the metadata group: they are refused while the confirmation has expired.

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::{Arc, Mutex, PoisonError};

use millpond_core::cluster::Catalogue;
use millpond_core::id::RaftIndex;
use millpond_core::limits;
use millpond_core::pipelines::{Pipeline, PipelineError, StoredPipeline};
use tokio::sync::OnceCell;
use tokio::time::{Instant, timeout};

use super::dispatch::{DispatchClusterView as _, NOT_FORMED};
use crate::context::preview::logged_cluster;
use crate::context::state::NodeState;
use crate::runtime::env::{Env, ThreadPoolKind};

const STARTING: &str =
    "this node has not reached a quorum of the metadata group since it started; retry the whole request";
const UNCONFIRMED: &str =
    "this node cannot confirm the tenant's ingest pipeline with the metadata group; retry, or send to another node";
const UNUSABLE: &str =
    "this node cannot use the tenant's ingest pipeline; see its server log, and apply the pipeline again";

/// One version of a tenant's pipeline, which the first write compiles. `None` if that failed.
type CompiledPipeline = Arc<OnceCell<Option<Arc<Pipeline>>>>;

#[derive(Debug)]
pub struct TenantPipelines {
    state: NodeState,
    env: Env,
    compiled: Mutex<BTreeMap<String, (RaftIndex, CompiledPipeline)>>,
}

/// Compiles a pipeline on a worker thread, because its regular expressions may take long. Returns `None` after a panic.
pub async fn compile(env: &Env, source: String) -> Option<Result<Pipeline, PipelineError>> {
    env.compute(ThreadPoolKind::Work, move || Pipeline::parse(&source)).await
}

impl TenantPipelines {
    pub fn new(state: NodeState, env: Env) -> Self {
        Self { state, env, compiled: Mutex::default() }
    }

    /// Returns the tenant's current pipeline, or the reason why the write must be retried.
    pub(super) async fn of(&self, tenant: &str) -> Result<Option<Arc<Pipeline>>, &'static str> {
        let (cluster, lease) = (self.state.cluster(), self.state.freshness());
        if lease.last_confirmation().is_none() && !self.confirm().await {
            return Err(if self.state.is_formed() { STARTING } else { NOT_FORMED });
        }
        let version = cluster.current().catalogue().version_of::<StoredPipeline>(tenant);
        if self.state.is_stalled() && !self.is_last_logged(tenant, version).await {
            return Err(UNCONFIRMED);
        }
        if version == RaftIndex(0) {
            return Ok(None);
        }
        let is_current = lease.is_fresh() || self.confirm().await && lease.is_fresh();
        if !is_current {
            return Err(UNCONFIRMED);
        }
        let catalogue = cluster.current().catalogue().clone();
        let Some(cell) = self.cell(&catalogue, tenant) else { return Ok(None) };
        cell.get_or_init(|| self.load(&catalogue, tenant)).await.clone().map(Some).ok_or(UNUSABLE)
    }

    /// Returns true if the entries that a stalled disk keeps this node from applying leave the tenant's pipeline at `version`.
    async fn is_last_logged(&self, tenant: &str, version: RaftIndex) -> bool {
        Box::pin(logged_cluster(&self.state)).await.is_ok_and(|logged| {
            logged.applied() >= self.state.freshness().missed()
                && logged.catalogue().version_of::<StoredPipeline>(tenant) == version
        })
    }

    /// Confirms the cluster state. Like a write that waits for a shard's leader, it waits longer while a leader can be elected.
    async fn confirm(&self) -> bool {
        let (began, mut caught_up) = (Instant::now(), pin!(self.state.freshness().catch_up()));
        while timeout(limits::UNAVAILABLE_AFTER, &mut caught_up).await.is_err() {
            let can_elect = self.state.is_formed() && self.state.has_connected_majority();
            if !can_elect || began.elapsed() + limits::UNAVAILABLE_AFTER > limits::INGEST_DEADLINE {
                return false;
            }
        }
        true
    }

    fn cell(&self, catalogue: &Catalogue, tenant: &str) -> Option<CompiledPipeline> {
        let version = Some(catalogue.version_of::<StoredPipeline>(tenant)).filter(|version| *version > RaftIndex(0))?;
        let mut compiled = self.compiled.lock().unwrap_or_else(PoisonError::into_inner);
        if compiled.get(tenant).is_none_or(|(known, _)| *known != version) {
            compiled.retain(|tenant, (known, _)| catalogue.version_of::<StoredPipeline>(tenant) == *known);
            compiled.insert(tenant.to_owned(), (version, CompiledPipeline::default()));
        }
        Some(Arc::clone(&compiled[tenant].1))
    }

    async fn load(&self, catalogue: &Catalogue, tenant: &str) -> Option<Arc<Pipeline>> {
        let compiled = match catalogue.get::<StoredPipeline>(tenant) {
            Ok(stored) => compile(&self.env, stored?.value.source).await?.map_err(|error| error.to_string()),
            Err(error) => Err(error.to_string()),
        };
        let log = |error: &String| tracing::error!(name: "pipeline_unusable", tenant, error, "cannot compile an ingest pipeline");
        compiled.inspect_err(log).ok().map(Arc::new)
    }
}
