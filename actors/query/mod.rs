//! The read path between listeners and shards: request types and admission control for queries.
//!
//! The `query` supervisor runs the queriers, and queries are distributed among them round-robin. `reader` reads one local or remote shard,
//! `peer` serves reads for other nodes, and `tails` implements live tailing. `turns` schedules the CPU time and memory of all of them.

pub mod metrics;
mod peer;
mod places;
mod querier;
mod reader;
mod reply;
mod tails;
#[cfg(test)]
mod tests;
mod turns;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use millpond::access::{AUDIT_TENANT, TenantLimits};
use millpond::id::{NodeId, ShardId};
use millpond::limits;
use millpond::query::QueryError;
use millpond::query::answer::Encoding;
use millpond::query::partial::Partial;
use millpond::query::plan::{OffsetQuery, Query, ShardRequest, Want};
use millpond::query::written::Written;
use millpond::retention::Hidden;
use ractor::concurrency::oneshot;
use tokio::time::{Instant, timeout_at};

pub use reply::{Reply, Rest};
pub use tails::{Tail, TailQuestion};

use crate::links::Answer;
use crate::site::Site;
use crate::supervision::{Address, ChildSpec, Restart, SupervisorActor, SupervisorMessage};
use peer::Peers;
use places::Places;
use querier::{Ask, Querier, QuerierMessage};
use reader::{Readers, ShardAnswer};

/// The supervisor's name in the supervision tree.
pub const SUPERVISOR: &str = "query";

/// A query with its scope and response options.
#[derive(Clone, Debug)]
pub struct Question {
    pub query: Query,
    pub scope: Scope,
    /// Whether an unavailable shard produces a warning instead of an error.
    pub partial: bool,
    /// How metadata is encoded in the response.
    pub encoding: Encoding,
    /// Whether the response includes execution details.
    pub explain: bool,
}

/// The tenants that a query reads, and the access restrictions that apply.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Scope {
    /// The name of the caller.
    pub who: Arc<str>,
    /// The tenant, or several as `a|b`. `None` means all tenants except the audit log.
    pub tenant: Option<Arc<str>>,
    /// The records that the caller may not read.
    pub unseen: Vec<Hidden>,
    /// Whether streams get the label `__tenant_id__`.
    pub tenant_label: bool,
}

impl Scope {
    pub fn has_several_tenants(&self) -> bool {
        self.tenant.as_ref().is_some_and(|tenants| tenants.contains('|'))
    }

    /// Returns true if the caller is restricted to some streams.
    pub fn is_narrowed(&self) -> bool {
        !self.unseen.is_empty()
    }

    /// Returns the records that every shard must exclude, in a form that older versions also understand.
    fn hidden(&self) -> impl Iterator<Item = Hidden> {
        let audit = || Hidden { tenant: Some(AUDIT_TENANT.to_owned()), matchers: Vec::new(), before: i64::MAX };
        self.unseen.iter().cloned().chain(self.tenant.is_none().then(audit))
    }

    /// Returns the lowest value of a limit among the scope's tenants, or `None` if none of them sets it.
    fn bound(&self, site: &Site, of: impl Fn(&TenantLimits) -> Option<u64>) -> Option<usize> {
        let tenants = self.tenant.as_deref().into_iter().flat_map(|tenants| tenants.split('|'));
        let bounds = tenants.filter_map(|tenant| of(&site.board.tenants().limits(tenant)));
        bounds.min().map(|least| usize::try_from(least).unwrap_or(usize::MAX))
    }

    /// Builds a shard request within this scope.
    fn request(&self, want: Want, hidden: Vec<Hidden>) -> ShardRequest {
        ShardRequest {
            tenant: self.tenant.as_deref().map(str::to_owned),
            want,
            hidden,
            tenant_label: self.tenant_label,
        }
    }
}

/// Which replica of a shard to read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Source {
    /// Read from the leader, which sees all acknowledged writes. Falls back to another replica if the leader's data is corrupt.
    Leader,
    /// Read the applied state of the local replica.
    Local,
}

/// Admits queries and routes them to a querier. Cheap to clone.
#[derive(Clone, Debug)]
pub struct QueryGate {
    readers: Readers,
    queriers: Arc<[Address<QuerierMessage>]>,
    tickets: Arc<AtomicU64>,
    peers: Peers,
    /// Per-tenant counts of open tails and, below, of running queries.
    tails: Places,
    running: Places,
}

/// A page of records read from a shard by offset.
#[derive(Debug)]
pub struct Page(ShardAnswer);

impl Page {
    pub fn partial(&self) -> &Partial {
        &self.0.partial
    }

    /// Encodes the page with `write` and marks the query as finished.
    pub fn answered(self, write: impl FnOnce(Partial) -> Written) -> Reply {
        let ShardAnswer { partial, held } = self.0;
        held.cost().answered();
        Reply::new(write(partial), held)
    }
}

impl QueryGate {
    /// Registers the queriers in the supervision tree without starting them. Scans run on at most `workers` threads.
    pub fn new(site: &Site, workers: usize) -> Self {
        let seat = |number| site.tree.seat(&format!("querier-{number}"), Some(SUPERVISOR));
        Self {
            readers: Readers::new(site.clone(), workers),
            queriers: (0..limits::QUERIERS).map(seat).collect(),
            tickets: Arc::default(),
            peers: Peers::default(),
            tails: Places::default(),
            running: Places::default(),
        }
    }

    /// Returns the child spec of the queriers' supervisor, a child of the root.
    pub fn supervisor(&self, site: &Site) -> ChildSpec {
        let address = site.tree.seat::<SupervisorMessage>(SUPERVISOR, Some(crate::supervision::ROOT));
        let gate = self.clone();
        ChildSpec::new(&address, Restart::VITAL, move || {
            let spec = |querier: &Address<QuerierMessage>| {
                let readers = gate.readers.clone();
                ChildSpec::new(querier, readers.site().env.knobs.isolated, move || (Querier, readers.clone()))
            };
            (SupervisorActor, gate.queriers.iter().map(spec).collect())
        })
    }

    pub fn site(&self) -> &Site {
        self.readers.site()
    }

    /// Runs a query and returns the encoded response. Dropping the future cancels the query.
    ///
    /// # Errors
    /// Fails immediately with `QueryError::Busy` if too many queries are queued.
    pub async fn ask(&self, question: Question) -> Result<Reply, QueryError> {
        let came = Instant::now();
        let deadline = came + limits::QUERY_DEADLINE;
        let max = question.scope.bound(self.site(), |limits| limits.queries).unwrap_or(usize::MAX);
        let place = self.running.take(question.scope.tenant.as_ref(), max, usize::MAX);
        let _place = place.ok_or(QueryError::TooManyQueries { max })?;
        let cost = self.readers.turns().client()?;
        let answered = async {
            cost.go_on().await?;
            let queued = came.elapsed();
            let ticket = self.tickets.fetch_add(1, Ordering::Relaxed);
            let turn = usize::try_from(ticket).unwrap_or(0) % self.queriers.len();
            let (reply, gathered) = oneshot();
            let (question, reply) = (Box::new(question), reply.into());
            let ask = Ask { question, deadline, queued, cost: cost.clone(), reply };
            self.queriers[turn].cast(QuerierMessage::Ask { ticket, ask }).map_err(|_| QueryError::Cancelled)?;
            let _leave = Leave { querier: self.queriers[turn].clone(), ticket };
            gathered.await.unwrap_or(Err(QueryError::Cancelled))?.conclude(self.site()).await
        };
        timeout_at(deadline, answered).await.unwrap_or(Err(QueryError::Deadline))
    }

    /// Reads records from one shard by offset. Records hidden by a retention rule are included, so that retention leaves no gaps. Dropping
    /// the future cancels the read.
    pub async fn records(
        &self,
        shard: ShardId,
        query: OffsetQuery,
        source: Source,
        scope: Scope,
    ) -> Result<Page, QueryError> {
        let deadline = Instant::now() + limits::QUERY_DEADLINE;
        let reader = self.readers.reader(self.readers.turns().client()?);
        // These records are returned as stored. Their tenant is in a separate field.
        let scope = Scope { tenant_label: false, ..scope };
        let request = Arc::new(scope.request(Want::Offsets(query), scope.hidden().collect()));
        let read = async {
            reader.cost().go_on().await?;
            match source {
                Source::Leader => reader.read(shard, &request, deadline).await,
                Source::Local => reader.read_local(shard, &request).await,
            }
        };
        timeout_at(deadline, read).await.unwrap_or(Err(QueryError::Deadline)).map(Page)
    }

    /// Opens a tail, which returns the existing records since its start time and then new records as they are applied.
    ///
    /// # Errors
    /// Fails with `QueryError::TooManyTails` if the tenant has reached its limit.
    pub async fn tail(&self, question: TailQuestion) -> Result<Tail, QueryError> {
        let (tenant, most) = (question.scope.tenant.as_ref(), limits::TAILS_PER_TENANT_MAX);
        let max = question.scope.bound(self.site(), |limits| limits.tails).map_or(most, |own| own.min(most));
        let place = self.tails.take(tenant, max, limits::TAILS_MAX).ok_or(QueryError::TooManyTails { max })?;
        let deadline = Instant::now() + limits::QUERY_DEADLINE;
        let opening = Tail::open(&self.readers, question, place, deadline);
        timeout_at(deadline, opening).await.unwrap_or(Err(QueryError::Deadline))
    }

    /// Serves a shard read for another node.
    pub fn serve_peer(&self, from: NodeId, body: &[u8], answer: Answer) {
        self.peers.serve(&self.readers, from, body, answer);
    }

    /// Cancels a shard read for another node whose client has disconnected.
    pub fn leave_peer(&self, from: NodeId, body: &[u8], answer: Answer) {
        self.peers.leave(from, body);
        answer.send(Ok(Bytes::new()));
    }
}

/// Cancels a query in its querier when dropped.
struct Leave {
    querier: Address<QuerierMessage>,
    ticket: u64,
}

impl Drop for Leave {
    fn drop(&mut self) {
        // A restarted querier has already dropped the query.
        let _ = self.querier.cast(QuerierMessage::Leave { ticket: self.ticket });
    }
}
