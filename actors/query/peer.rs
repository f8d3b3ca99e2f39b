//! The protocol for reading a shard on another node, and its server side.
//!
//! A request is a version byte (2) followed by a `PeerRequest` in MessagePack, with structs encoded as arrays. The response is a partial
//! result as encoded by `millpond::query`, or a fault whose detail is a `Refusal` in MessagePack. A cancellation is the same version byte
//! followed by the request's `Ticket` in MessagePack, and its response is empty.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use millpond::id::{Boot, NodeId, ShardId};
use millpond::limits;
use millpond::query::QueryError;
use millpond::query::plan::ShardRequest;
use millpond::query::turns::Kind;
use millpond::versioned;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::sync::{Semaphore, oneshot};
use tokio::time::timeout;

use super::reader::{Reader, Readers, Refusal, ShardAnswer};
use super::turns::{Cost, Turns, WeakCost, counted};
use crate::links::{Answer, Fault, Links, Method};

const VERSION: u8 = 2;
/// The timeout for delivering a cancellation.
const LEAVE_PATIENCE: Duration = Duration::from_secs(2);

/// The consistency required of a remote read.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum PeerSource {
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
pub(super) struct Ticket {
    /// The incarnation of the sending process.
    pub(super) boot: Boot,
    /// The highest bit is set, the next 31 bits identify the query, and the low 32 bits count requests. Older versions send a plain request
    /// counter.
    pub(super) number: u64,
}

/// Set in a ticket number that contains a query id.
const TELLS_QUERY: u64 = 1 << 63;

impl Ticket {
    /// Creates the ticket for request number `call` of `query`.
    pub(super) fn new(boot: Boot, query: u64, call: u64) -> Self {
        Self { boot, number: TELLS_QUERY | (query << 32 & !TELLS_QUERY) | call & u64::from(u32::MAX) }
    }

    /// Returns the query that the request belongs to, if the ticket identifies it.
    fn query(self) -> Option<(Boot, u64)> {
        (self.number & TELLS_QUERY != 0).then_some((self.boot, self.number >> 32))
    }
}

/// A request to read a shard on another node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct PeerRequest {
    ticket: Ticket,
    shard: ShardId,
    source: PeerSource,
    /// The caller's timeout, in milliseconds.
    patience: u64,
    #[serde(with = "serde_bytes")]
    request: Vec<u8>,
}

fn encoded(value: &impl Serialize) -> Bytes {
    versioned::encode(VERSION, value).into()
}

fn decoded<T: DeserializeOwned>(what: &str, bytes: &[u8]) -> Result<T, QueryError> {
    versioned::decode(VERSION, bytes).map_err(|error| QueryError::undecoded(what, VERSION, error))
}

impl PeerRequest {
    pub(super) fn new(
        ticket: Ticket,
        shard: ShardId,
        source: PeerSource,
        patience: Duration,
        request: &ShardRequest,
    ) -> Self {
        let patience = u64::try_from(patience.as_millis()).unwrap_or(u64::MAX);
        Self { ticket, shard, source, patience, request: request.encode() }
    }

    pub(super) fn encode(&self) -> Bytes {
        encoded(self)
    }

    fn decode(bytes: &[u8]) -> Result<Self, QueryError> {
        decoded("shard read request", bytes)
    }
}

/// Cancels a remote read when dropped, unless the read has completed.
pub(super) struct Leaving<'a> {
    links: &'a Links,
    node: NodeId,
    ticket: Option<Ticket>,
}

impl<'a> Leaving<'a> {
    pub(super) fn new(links: &'a Links, node: NodeId, ticket: Ticket) -> Self {
        Self { links, node, ticket: Some(ticket) }
    }

    /// Disarms the guard, because the remote read has already ended.
    pub(super) fn ended(mut self) {
        self.ticket = None;
    }
}

impl Drop for Leaving<'_> {
    fn drop(&mut self) {
        if let Some(ticket) = self.ticket {
            // Fire and forget. If the cancellation is lost, the remote read stops at its timeout.
            drop(self.links.call(self.node, Method::Leave, encoded(&ticket), LEAVE_PATIENCE));
        }
    }
}

/// The cancellation channel of each running read.
type Reads = BTreeMap<(NodeId, Ticket), oneshot::Sender<()>>;

/// The scheduler handles of queries from other nodes.
type Costs = BTreeMap<(NodeId, Boot, u64), WeakCost>;

/// Serves shard reads for other nodes. Cheap to clone.
#[derive(Clone, Debug)]
pub(super) struct Peers {
    places: Arc<Semaphore>,
    reads: Arc<Mutex<Reads>>,
    costs: Arc<Mutex<Costs>>,
}

impl Default for Peers {
    fn default() -> Self {
        Self { places: Arc::new(Semaphore::new(limits::PEER_SCANS_MAX)), reads: Arc::default(), costs: Arc::default() }
    }
}

impl Peers {
    fn reads(&self) -> MutexGuard<'_, Reads> {
        self.reads.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the scheduler handle for a request. Concurrent reads of the same query share one handle.
    fn cost(&self, turns: &Turns, from: NodeId, ticket: Ticket) -> Cost {
        let Some((boot, query)) = ticket.query() else { return turns.open(Kind::Peer) };
        let mut costs = self.costs.lock().unwrap_or_else(PoisonError::into_inner);
        costs.retain(|_, cost| cost.is_open());
        if let Some(cost) = costs.get(&(from, boot, query)).and_then(WeakCost::upgrade) {
            return cost;
        }
        let cost = turns.open(Kind::Peer);
        costs.insert((from, boot, query), cost.downgrade());
        cost
    }

    /// Serves a shard read for another node in a background task.
    pub(super) fn serve(&self, readers: &Readers, from: NodeId, body: &[u8], answer: Answer) {
        let refuse = |answer: Answer, refusal: &Refusal| answer.send(Err(Fault::application(refusal.encode())));
        let Ok(place) = Arc::clone(&self.places).try_acquire_owned() else {
            refuse(answer, &Refusal::NotNow("its node is serving too many reads for other nodes".to_owned()));
            return;
        };
        let asked = match PeerRequest::decode(body) {
            Ok(asked) => asked,
            Err(error) => return refuse(answer, &failed(error)),
        };
        let read = (from, asked.ticket);
        let (leave, left) = oneshot::channel();
        self.reads().insert(read, leave);
        let reader = readers.reader(self.cost(readers.turns(), from, asked.ticket));
        let peers = self.clone();
        tokio::spawn(async move {
            let outcome = tokio::select! {
                biased;
                outcome = self::read(&reader, &asked) => Some(outcome),
                _ = left => None,
            };
            peers.reads().remove(&read);
            match outcome {
                Some(Ok(bytes)) => answer.send(Ok(bytes)),
                Some(Err(refusal)) => refuse(answer, &told(refusal, asked.shard)),
                // The read was cancelled.
                None => drop(answer),
            }
            drop(place);
        });
    }

    /// Cancels a read for another node, if it is still running.
    pub(super) fn leave(&self, from: NodeId, body: &[u8]) {
        if let Ok(ticket) = decoded::<Ticket>("read cancellation", body) {
            drop(self.reads().remove(&(from, ticket)));
        }
    }
}

fn failed(error: QueryError) -> Refusal {
    Refusal::Failed { error, end: 0 }
}

/// Converts an error into one that older versions can decode.
fn told(refusal: Refusal, shard: ShardId) -> Refusal {
    match refusal {
        Refusal::Failed { error: error @ QueryError::NoRoom { .. }, end } => {
            Refusal::Failed { error: QueryError::Unavailable { shard, why: error.to_string() }, end }
        }
        Refusal::Failed { .. } | Refusal::NotNow(_) => refusal,
    }
}

async fn read(reader: &Reader, asked: &PeerRequest) -> Result<Bytes, Refusal> {
    let request = Arc::new(ShardRequest::decode(&asked.request).map_err(failed)?);
    let patience = Duration::from_millis(asked.patience).min(limits::QUERY_DEADLINE);
    let reading = async {
        match asked.source {
            PeerSource::Leader { past } => reader.read_as_leader(asked.shard, &request, past).await,
            PeerSource::Applied { at_least } => reader.read_applied(asked.shard, &request, at_least).await,
        }
    };
    let part = timeout(patience, reading).await.unwrap_or(Err(failed(QueryError::Deadline)))?;
    let ShardAnswer { partial, held } = part;
    let bytes = partial.encode().map_err(failed)?;
    drop(held);
    Ok(counted(bytes, reader.cost()))
}

#[cfg(test)]
mod tests {
    use millpond::query::plan::{OffsetQuery, Want};
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn a_request_round_trips() {
        let want = Want::Offsets(OffsetQuery { logs: None, from: Some(7), limit: 3 });
        let request = ShardRequest { tenant: None, want, hidden: Vec::new(), tenant_label: false };
        for source in [PeerSource::Leader { past: Some(9) }, PeerSource::Applied { at_least: 4 }] {
            let ticket = Ticket { boot: Boot(7), number: 1 };
            let sent = PeerRequest::new(ticket, ShardId(3), source, Duration::from_secs(2), &request);
            let came = PeerRequest::decode(&sent.encode()).unwrap();
            assert_eq!(came, sent);
            assert_eq!(ShardRequest::decode(&came.request).unwrap(), request);
        }
        assert!(PeerRequest::decode(&[1, 0]).unwrap_err().to_string().contains("version"));
    }

    #[test]
    fn a_ticket_identifies_its_query() {
        let ticket = |query, call| Ticket::new(Boot(7), query, call);
        assert_eq!(ticket(3, 1).query(), ticket(3, 2).query());
        assert!(ticket(3, 1) != ticket(3, 2) && ticket(3, 1).query() != ticket(4, 1).query());
        assert_eq!(Ticket { boot: Boot(7), number: 12 }.query(), None);
        assert!(ticket(u64::MAX, u64::MAX).query().is_some());
    }

    #[test]
    fn a_read_failure_round_trips() {
        let error = QueryError::Damaged { shard: ShardId(1), range: None, what: "block 3".to_owned() };
        let refusal = Refusal::Failed { error, end: 12 };
        assert_eq!(Refusal::decode(&refusal.encode()), refusal);
    }

    #[test]
    fn an_error_unknown_to_older_versions_is_sent_as_unavailable() {
        let refusal = Refusal::Failed { error: QueryError::NoRoom { held: 5 }, end: 12 };
        let Refusal::Failed { error, end: 12 } = told(refusal, ShardId(3)) else { panic!("expected a failed scan") };
        assert!(matches!(error, QueryError::Unavailable { shard: ShardId(3), .. }), "{error}");
        assert!(error.to_string().contains("narrow"), "{error}");
    }

    proptest! {
        #[test]
        fn arbitrary_bytes_never_panic(bytes in prop::collection::vec(any::<u8>(), 0..64)) {
            let _ = PeerRequest::decode(&bytes);
            let _ = Refusal::decode(&bytes);
            let _ = decoded::<Ticket>("leave", &bytes);
        }
    }
}
