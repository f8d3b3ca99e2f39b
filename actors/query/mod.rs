//! Queries: what a listener asks, what it hears back, and the gate that admits only what a node can carry.
//!
//! `query` supervises the queriers; a query goes to one of them, in turn. Reading one shard is `reader`'s, wherever the
//! shard lives; what other nodes ask of this one is answered in `peer`; tails follow shards in `tails`. Whatever works or holds
//! memory for a query does so within what `turns` gives out.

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

/// The name of the supervisor in the tree.
pub const SUPERVISOR: &str = "query";

/// One query with all that its answer depends on.
#[derive(Clone, Debug)]
pub struct Question {
    /// What is asked.
    pub query: Query,
    /// Of what.
    pub scope: Scope,
    /// Whether an answer may miss a shard, and say so.
    pub partial: bool,
    /// How metadata is shown.
    pub encoding: Encoding,
    /// Whether the answer says how it came about.
    pub explain: bool,
}

/// Whose records are asked for, and which of them are not seen.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Scope {
    /// Who asks.
    pub who: Arc<str>,
    /// Whose, several as `a|b`; `None`: those of every tenant except the audit log.
    pub tenant: Option<Arc<str>>,
    /// What who asks may not see.
    pub unseen: Vec<Hidden>,
    /// Whether streams get the label `__tenant_id__`.
    pub tenant_label: bool,
}

impl Scope {
    /// Whether it names more than one tenant.
    pub fn has_several_tenants(&self) -> bool {
        self.tenant.as_ref().is_some_and(|tenants| tenants.contains('|'))
    }

    /// Whether there are streams that who asks may not see.
    pub fn is_narrowed(&self) -> bool {
        !self.unseen.is_empty()
    }

    /// What every shard must leave out. Shards of older builds understand this too.
    fn hidden(&self) -> impl Iterator<Item = Hidden> {
        let audit = || Hidden { tenant: Some(AUDIT_TENANT.to_owned()), matchers: Vec::new(), before: i64::MAX };
        self.unseen.iter().cloned().chain(self.tenant.is_none().then(audit))
    }

    /// The least that any of the tenants may have of something, where one of them is bounded.
    fn bound(&self, site: &Site, of: impl Fn(&TenantLimits) -> Option<u64>) -> Option<usize> {
        let tenants = self.tenant.as_deref().into_iter().flat_map(|tenants| tenants.split('|'));
        let bounds = tenants.filter_map(|tenant| of(&site.board.limits_of(tenant)));
        bounds.min().map(|least| usize::try_from(least).unwrap_or(usize::MAX))
    }

    /// What is asked of a shard.
    fn request(&self, want: Want, hidden: Vec<Hidden>) -> ShardRequest {
        ShardRequest {
            tenant: self.tenant.as_deref().map(str::to_owned),
            want,
            hidden,
            tenant_label: self.tenant_label,
        }
    }
}

/// Whose copy of a shard is read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Source {
    /// The leader's, with everything acknowledged before; another replica's where that is damaged.
    Leader,
    /// That of this node, as far as it has applied.
    Local,
}

/// Admission, and the way to the queriers. Cheap to clone.
#[derive(Clone, Debug)]
pub struct QueryGate {
    readers: Readers,
    queriers: Arc<[Address<QuerierMessage>]>,
    tickets: Arc<AtomicU64>,
    peers: Peers,
    /// The open tails, and the queries that run.
    tails: Places,
    running: Places,
}

/// Records of a shard by offset.
#[derive(Debug)]
pub struct Page(ShardAnswer);

impl Page {
    /// What was found.
    pub fn partial(&self) -> &Partial {
        &self.0.partial
    }

    /// The answer that is made of it.
    pub fn answered(self, write: impl FnOnce(Partial) -> Written) -> Reply {
        let ShardAnswer { partial, held } = self.0;
        held.cost().answered();
        Reply::new(write(partial), held)
    }
}

impl QueryGate {
    /// A gate whose queriers have their seats in the tree and do not run yet. Scans run on at most `workers` threads.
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

    /// The supervisor of the queriers, below the node.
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

    /// The node's handles.
    pub fn site(&self) -> &Site {
        self.readers.site()
    }

    /// Asks, and waits for the answer as the client reads it. Dropping the future cancels the query.
    ///
    /// # Errors
    /// Why there is no answer; `QueryError::Busy` at once where too many queries wait.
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

    /// Reads records of one shard by offset, also those that a retention rule hides: nothing is left out between two of
    /// them. Dropping the future cancels the reading.
    ///
    /// # Errors
    /// Why there is no answer.
    pub async fn records(
        &self,
        shard: ShardId,
        query: OffsetQuery,
        source: Source,
        scope: Scope,
    ) -> Result<Page, QueryError> {
        let deadline = Instant::now() + limits::QUERY_DEADLINE;
        let reader = self.readers.reader(self.readers.turns().client()?);
        // These records are returned as they are stored, and name their tenant in a field.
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

    /// Follows a log query: first what there is since its start, then what is applied from then on.
    ///
    /// # Errors
    /// Why the tail was not opened; `QueryError::TooManyTails` past the tenant's bound.
    pub async fn tail(&self, question: TailQuestion) -> Result<Tail, QueryError> {
        let (tenant, most) = (question.scope.tenant.as_ref(), limits::TAILS_PER_TENANT_MAX);
        let max = question.scope.bound(self.site(), |limits| limits.tails).map_or(most, |own| own.min(most));
        let place = self.tails.take(tenant, max, limits::TAILS_MAX).ok_or(QueryError::TooManyTails { max })?;
        let deadline = Instant::now() + limits::QUERY_DEADLINE;
        let opening = Tail::open(&self.readers, question, place, deadline);
        timeout_at(deadline, opening).await.unwrap_or(Err(QueryError::Deadline))
    }

    /// Answers another node that reads a shard here.
    pub fn serve_peer(&self, from: NodeId, body: &[u8], answer: Answer) {
        self.peers.serve(&self.readers, from, body, answer);
    }

    /// Stops what another node reads here: its client has left.
    pub fn leave_peer(&self, from: NodeId, body: &[u8], answer: Answer) {
        self.peers.leave(from, body);
        answer.send(Ok(Bytes::new()));
    }
}

/// Tells a querier that nobody waits for the answer any more.
struct Leave {
    querier: Address<QuerierMessage>,
    ticket: u64,
}

impl Drop for Leave {
    fn drop(&mut self) {
        // A querier that was restarted has forgotten the query.
        let _ = self.querier.cast(QuerierMessage::Leave { ticket: self.ticket });
    }
}
