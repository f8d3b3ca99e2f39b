//! The protocol for reading a shard on another node, and its server side.
//!
//! A request is a version byte (2) followed by a `PeerReadRequest` in MessagePack, with structs encoded as arrays. The response is a partial
//! result as encoded by `millpond_core::query`, or a fault whose detail is a `ShardReadFailure` in MessagePack. A cancellation is the same version byte
//! followed by the request's `PeerReadId` in MessagePack, and its response is empty.
//!
//! The request's last field, `options`, is omitted if it is the default, which it always is before the cluster version `SCALING`.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use millpond_core::id::{BootId, NodeId, ShardId};
use millpond_core::limits;
use millpond_core::query::QueryError;
use millpond_core::query::plan::{ShardOperation, ShardRequest};
use millpond_core::query::scheduler::QueryOrigin;
use millpond_core::query::split::ReadOptions;
use millpond_core::versioned;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::sync::{Semaphore, oneshot};

use super::reader::{ShardQueryResult, ShardReadFailure, ShardReaderFactory};
use super::time_slices::{QueryHandle, WeakQueryHandle, track_buffer};
use crate::peers::call::PeerCall;
use crate::peers::links::{PeerLinks, RpcFault, RpcMethod, RpcResponder};
use crate::runtime::supervision::{lock_unpoisoned, spawn_for_request};

const VERSION: u8 = 2;
/// The timeout for delivering a cancellation.
const CANCEL_TIMEOUT: Duration = Duration::from_secs(2);

/// The consistency required of a remote read.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum PeerReadConsistency {
    /// Read all acknowledged writes. The node must be the leader.
    Leader {
        /// If set, wait up to `TAIL_WAIT` for the shard to grow past this offset.
        past: Option<u64>,
    },
    /// Read the node's applied state.
    Applied {
        /// Wait until all records before this offset are applied.
        at_least: u64,
    },
}

/// Uniquely identifies a read among those sent by one node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct PeerReadId {
    /// Identifies the current run of the sending node's process. It changes at each restart.
    pub(super) boot: BootId,
    /// The highest bit is set, the next 31 bits identify the query, and the low 32 bits are the sending node's request counter. Older
    /// versions send only the counter.
    pub(super) number: u64,
}

/// The bit that is set in a remote read's id if that id contains a query id.
const HAS_QUERY_ID: u64 = 1 << 63;

impl PeerReadId {
    /// Creates the id for a shard read of `query`. `call` is the value of this node's request counter.
    pub(super) fn new(boot: BootId, query: u64, call: u64) -> Self {
        Self { boot, number: HAS_QUERY_ID | (query << 32 & !HAS_QUERY_ID) | call & u64::from(u32::MAX) }
    }

    /// Returns the query that the shard read belongs to, if its id identifies one.
    fn query(self) -> Option<(BootId, u64)> {
        (self.number & HAS_QUERY_ID != 0).then_some((self.boot, self.number >> 32))
    }
}

/// A request to read a shard on another node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct PeerReadRequest {
    ticket: PeerReadId,
    shard: ShardId,
    source: PeerReadConsistency,
    /// The caller's timeout, in milliseconds.
    patience: u64,
    #[serde(with = "serde_bytes")]
    request: Vec<u8>,
    #[serde(default, skip_serializing_if = "ReadOptions::is_default")]
    options: ReadOptions,
}

fn encoded(value: &impl Serialize) -> Bytes {
    versioned::encode(VERSION, value).into()
}

fn decoded<T: DeserializeOwned>(what: &str, bytes: &[u8]) -> Result<T, QueryError> {
    versioned::decode(VERSION, bytes).map_err(|error| QueryError::from_decode_error(what, VERSION, error))
}

impl PeerReadRequest {
    pub(super) fn new(
        ticket: PeerReadId,
        shard: ShardId,
        source: PeerReadConsistency,
        timeout: Duration,
        request: &ShardRequest,
        options: ReadOptions,
    ) -> Self {
        let timeout = u64::try_from(timeout.as_millis()).unwrap_or(u64::MAX);
        Self { ticket, shard, source, patience: timeout, request: request.encode(), options }
    }

    pub(super) fn encode(&self) -> Bytes {
        encoded(self)
    }

    fn decode(bytes: &[u8]) -> Result<Self, QueryError> {
        decoded("shard read request", bytes)
    }
}

/// Cancels a remote read when dropped, unless the read has completed.
pub(super) struct CancelPeerReadOnDrop<'a> {
    links: &'a PeerLinks,
    node: NodeId,
    ticket: Option<PeerReadId>,
}

impl<'a> CancelPeerReadOnDrop<'a> {
    pub(super) fn new(links: &'a PeerLinks, node: NodeId, ticket: PeerReadId) -> Self {
        Self { links, node, ticket: Some(ticket) }
    }

    /// Disarms the guard, because the remote read has already ended.
    pub(super) fn disarm(mut self) {
        self.ticket = None;
    }
}

impl Drop for CancelPeerReadOnDrop<'_> {
    fn drop(&mut self) {
        if let Some(ticket) = self.ticket {
            // Fire and forget. If the cancellation is lost, the remote read stops at its timeout.
            drop(self.links.call(self.node, RpcMethod::Leave, encoded(&ticket), CANCEL_TIMEOUT));
        }
    }
}

/// The cancellation channel of each running read.
type RunningPeerReads = BTreeMap<(NodeId, PeerReadId), oneshot::Sender<()>>;

/// The query scheduler's handle for each query that another node is running on this node's shards.
type QueryHandles = BTreeMap<(NodeId, BootId, u64), WeakQueryHandle>;

/// Serves shard reads for other nodes. Cheap to clone.
#[derive(Clone, Debug)]
pub(super) struct PeerReadServer {
    readers: ShardReaderFactory,
    permits: Arc<Semaphore>,
    reads: Arc<Mutex<RunningPeerReads>>,
    handles: Arc<Mutex<QueryHandles>>,
}

impl PeerReadServer {
    pub(super) fn new(readers: ShardReaderFactory) -> Self {
        let permits = Arc::new(Semaphore::new(limits::PEER_SCANS_MAX));
        Self { readers, permits, reads: Arc::default(), handles: Arc::default() }
    }

    /// Returns the scheduler handle for a request. Concurrent reads of the same query share one handle.
    fn query_handle(&self, from: NodeId, ticket: PeerReadId, operation: &ShardOperation) -> QueryHandle {
        let has_passes =
            matches!(operation, ShardOperation::Counts(_) | ShardOperation::Numbers(_)) && self.readers.may_partition();
        let origin = if has_passes { QueryOrigin::PeerAggregation } else { QueryOrigin::Peer };
        let scheduler = self.readers.scheduler();
        let Some((boot, query)) = ticket.query() else { return scheduler.open(origin) };
        let mut costs = lock_unpoisoned(&self.handles);
        costs.retain(|_, cost| cost.is_open());
        if let Some(cost) = costs.get(&(from, boot, query)).and_then(WeakQueryHandle::upgrade) {
            return cost;
        }
        let cost = scheduler.open(origin);
        costs.insert((from, boot, query), cost.downgrade());
        cost
    }

    /// Serves a shard read for another node in a background task.
    pub(super) fn serve(&self, PeerCall { from, body, answer }: PeerCall) {
        let refuse = |answer: RpcResponder, refusal: &ShardReadFailure| {
            answer.send(Err(RpcFault::application(refusal.encode())))
        };
        let Ok(permit) = Arc::clone(&self.permits).try_acquire_owned() else {
            refuse(answer, &ShardReadFailure::NotNow("its node is serving too many reads for other nodes".to_owned()));
            return;
        };
        let request = match PeerReadRequest::decode(&body) {
            Ok(request) => request,
            Err(error) => return refuse(answer, &failed(error)),
        };
        let read = (from, request.ticket);
        let (leave, cancelled) = oneshot::channel();
        lock_unpoisoned(&self.reads).insert(read, leave);
        let server = self.clone();
        spawn_for_request(async move {
            let outcome = tokio::select! {
                biased;
                outcome = self::read(&server, from, &request) => Some(outcome),
                _ = cancelled => None,
            };
            lock_unpoisoned(&server.reads).remove(&read);
            match outcome {
                Some(Ok(bytes)) => answer.send(Ok(bytes)),
                Some(Err(refusal)) => refuse(answer, &downgrade_error(refusal, request.shard)),
                // The read was cancelled.
                None => drop(answer),
            }
            drop(permit);
        });
    }

    /// Cancels a read for another node, if it is still running.
    pub(super) fn cancel(&self, PeerCall { from, body, answer }: PeerCall) {
        if let Ok(ticket) = decoded::<PeerReadId>("read cancellation", &body) {
            drop(lock_unpoisoned(&self.reads).remove(&(from, ticket)));
        }
        answer.send(Ok(Bytes::new()));
    }
}

fn failed(error: QueryError) -> ShardReadFailure {
    ShardReadFailure::Failed { error, end: 0 }
}

/// Converts an error into one that older versions can decode.
fn downgrade_error(refusal: ShardReadFailure, shard: ShardId) -> ShardReadFailure {
    match refusal {
        ShardReadFailure::Failed { error: error @ QueryError::NoRoom { .. }, end } => {
            ShardReadFailure::Failed { error: QueryError::Unavailable { shard, why: error.to_string() }, end }
        }
        ShardReadFailure::Failed { .. } | ShardReadFailure::NotNow(_) => refusal,
    }
}

async fn read(server: &PeerReadServer, from: NodeId, asked: &PeerReadRequest) -> Result<Bytes, ShardReadFailure> {
    let request = Arc::new(ShardRequest::decode(&asked.request).map_err(failed)?);
    let cost = server.query_handle(from, asked.ticket, &request.want);
    let reader = server.readers.reader(cost).with_options(asked.options.clone());
    let timeout = Duration::from_millis(asked.patience).min(limits::QUERY_DEADLINE_MAX);
    let reading = async {
        match asked.source {
            PeerReadConsistency::Leader { past } => reader.read_as_leader(asked.shard, &request, past).await,
            PeerReadConsistency::Applied { at_least } => reader.read_applied(asked.shard, &request, at_least).await,
        }
    };
    let part = tokio::time::timeout(timeout, reading).await.unwrap_or(Err(failed(QueryError::Deadline)))?;
    let ShardQueryResult { partial, held } = part;
    let bytes = partial.encode().map_err(failed)?;
    drop(held);
    Ok(track_buffer(bytes, reader.cost()))
}

#[cfg(test)]
mod tests {
    use millpond_core::query::plan::OffsetQuery;
    use millpond_core::query::split::{OffsetRange, ReadExtent};
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn a_request_round_trips() {
        let want = ShardOperation::Offsets(OffsetQuery { logs: None, from: Some(7), limit: 3, since: None });
        let request = ShardRequest { tenant: None, want, hidden: Vec::new(), tenant_label: false };
        for source in [PeerReadConsistency::Leader { past: Some(9) }, PeerReadConsistency::Applied { at_least: 4 }] {
            let ticket = PeerReadId { boot: BootId(7), number: 1 };
            let range = ReadOptions {
                extent: ReadExtent::Range(OffsetRange { start: 2, end: 4 }),
                cache: true,
                fence: millpond_core::id::RaftIndex(7),
            };
            // Older versions accept only an array of five fields.
            for (options, array) in [(ReadOptions::default(), 0x95), (range, 0x96)] {
                let sent = PeerReadRequest::new(ticket, ShardId(3), source, Duration::from_secs(2), &request, options);
                let came = PeerReadRequest::decode(&sent.encode()).unwrap();
                assert_eq!((&came, sent.encode()[1]), (&sent, array));
                assert_eq!(ShardRequest::decode(&came.request).unwrap(), request);
            }
        }
        assert!(PeerReadRequest::decode(&[1, 0]).unwrap_err().to_string().contains("version"));
    }

    #[test]
    fn a_ticket_identifies_its_query() {
        let ticket = |query, call| PeerReadId::new(BootId(7), query, call);
        assert_eq!(ticket(3, 1).query(), ticket(3, 2).query());
        assert!(ticket(3, 1) != ticket(3, 2) && ticket(3, 1).query() != ticket(4, 1).query());
        assert_eq!(PeerReadId { boot: BootId(7), number: 12 }.query(), None);
        assert!(ticket(u64::MAX, u64::MAX).query().is_some());
    }

    #[test]
    fn a_read_failure_round_trips() {
        let error = QueryError::Damaged { shard: ShardId(1), range: None, what: "block 3".to_owned() };
        let refusal = ShardReadFailure::Failed { error, end: 12 };
        assert_eq!(ShardReadFailure::decode(&refusal.encode()), refusal);
    }

    #[test]
    fn an_error_unknown_to_older_versions_is_sent_as_unavailable() {
        let refusal = ShardReadFailure::Failed { error: QueryError::NoRoom { held: 5 }, end: 12 };
        let ShardReadFailure::Failed { error, end: 12 } = downgrade_error(refusal, ShardId(3)) else {
            panic!("expected a failed scan")
        };
        assert!(matches!(error, QueryError::Unavailable { shard: ShardId(3), .. }), "{error}");
        assert!(error.to_string().contains("narrow"), "{error}");
    }

    proptest! {
        #[test]
        fn arbitrary_bytes_never_panic(bytes in prop::collection::vec(any::<u8>(), 0..64)) {
            let _ = PeerReadRequest::decode(&bytes);
            let _ = ShardReadFailure::decode(&bytes);
            let _ = decoded::<PeerReadId>("leave", &bytes);
        }
    }
}
