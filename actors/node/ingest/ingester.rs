//! The `ingester-K` actor, which sends the records of ingest requests to their shard leaders.
//!
//! Its supervisor is `ingest`. It receives submissions from listeners and append outcomes from leaders, local or remote. Decoding and
//! encoding run on worker threads. Batching and retries are decided in `dispatch.rs`. A restart drops pending requests, and their clients
//! get a 503 and retry.

use std::cell::OnceCell;
use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::{BufMut, Bytes, BytesMut};
use millpond_core::id::{ClusterVersion, NodeId, ShardId};
use millpond_core::limits;
use millpond_core::pipelines::Pace;
use millpond_core::protocol::{ProtocolError, TimestampBounds};
use millpond_core::routing::ShardRoutingStrategy;
use millpond_core::time::nanos;
use ractor::RpcReplyPort;
use tokio::time::Instant;

use super::dispatch::{DispatchClusterView, Effect, Event, IngestDispatcher};
use super::{IngestResult, IngestStatus, IngestSubmission, SubmissionContent};
use crate::context::NodeContext;
use crate::context::messages::ReplicaMessage;
use crate::context::messages::append::{AppendOutcome, AppendReply};
use crate::context::state::{LEADER_POLL, NodeState, TimeBounds};
use crate::ingest::metrics::IngestMetrics;
use crate::ingest::prepare::{FamilySizes, ShardSplitOptions, SplitIngestRequest, prepare};
use crate::peers::links::RpcMethod;
use crate::runtime::env::{UnmeasuredThread, WorkerThread};
use crate::runtime::supervision::{Actor, ActorError, SelfRef};

pub enum IngesterMessage {
    /// Asks the ingester to store a request's records and reply with the result.
    Submit { submission: IngestSubmission, reply: RpcReplyPort<IngestResult> },
    /// A request was decoded, and must wait for the answers to its claims.
    Unclaimed { request: u64, unclaimed: Box<UnclaimedRequest> },
    /// Passes an event to the ingester's batching and retry logic.
    Event(Event),
}

/// A request that cannot be encoded until its claims are answered.
pub struct UnclaimedRequest {
    split: SplitIngestRequest,
    is_small: bool,
}

/// A request that has no response yet.
struct OpenRequest {
    reply: RpcReplyPort<IngestResult>,
    /// Only this owns it, so that a worker can tell when the request has ended.
    tenant: Arc<String>,
    since: Instant,
}

/// A request whose client has left is given up at this age. Some senders never wait for the response.
const ABANDONED_AFTER: Duration = Duration::from_secs(2);

/// A worker's view of its request.
struct RequestJob<'a> {
    request: u64,
    open: Weak<String>,
    thread: &'a dyn WorkerThread,
}

impl RequestJob<'_> {
    fn has_ended(&self) -> bool {
        self.open.strong_count() == 0
    }

    /// Runs the tenant's pipeline, if there is one, until its time is up or the request has ended.
    fn encode(&self, split: SplitIngestRequest, sizes: &FamilySizes) -> IngesterMessage {
        let (budget, began) = (split.time_budget(), OnceCell::new());
        let must_stop = || {
            let now = self.thread.cpu_time();
            let spent = now.saturating_sub(*began.get_or_init(|| now));
            if spent > budget / limits::PIPELINE_SLOW_DIVISOR {
                self.thread.give_way();
            }
            spent > budget || self.has_ended()
        };
        let outcome = split.encode(sizes, &Pace::new(&must_stop)).map_err(IngestStatus::Malformed);
        IngesterMessage::Event(Event::Prepared { request: self.request, outcome })
    }
}

const TIME_UNKNOWN: &str =
    "a timestamp is ahead of this node's clock, which it cannot check without a majority; retry the whole request";

/// The actor that sends the records of ingest requests to their shard leaders.
pub struct Ingester {
    myself: SelfRef<IngesterMessage>,
    context: NodeContext,
    strategy: ShardRoutingStrategy,
    metrics: Arc<IngestMetrics>,
    dispatch: IngestDispatcher,
    /// By request id.
    replies: BTreeMap<u64, OpenRequest>,
    unclaimed: BTreeMap<u64, Box<UnclaimedRequest>>,
    ticking: bool,
}

impl DispatchClusterView for NodeState {
    fn leader(&self, shard: ShardId) -> Option<NodeId> {
        self.shards().leader(shard)
    }

    fn supports_partial_batches(&self) -> bool {
        self.cluster().version() >= ClusterVersion::PARTIAL_BATCHES
    }

    fn is_formed(&self) -> bool {
        self.cluster().current().id().is_some()
    }

    fn has_connected_majority(&self) -> bool {
        self.is_in_majority()
    }
}

impl Actor for Ingester {
    type Message = IngesterMessage;
    type Arguments = (NodeContext, ShardRoutingStrategy);

    async fn pre_start(
        myself: &SelfRef<IngesterMessage>,
        (context, strategy): Self::Arguments,
    ) -> Result<Self, ActorError> {
        let (knobs, metrics) = (&context.env.knobs, context.metrics.of());
        let dispatch = IngestDispatcher::new(knobs.entry_bytes_max, knobs.entries_in_flight_max);
        let (replies, unclaimed) = Default::default();
        Ok(Self { myself: myself.clone(), context, strategy, metrics, dispatch, replies, unclaimed, ticking: false })
    }

    async fn handle(&mut self, _: &SelfRef<IngesterMessage>, message: IngesterMessage) -> Result<(), ActorError> {
        self.receive(message);
        Ok(())
    }
}

impl Ingester {
    fn receive(&mut self, message: IngesterMessage) {
        match message {
            IngesterMessage::Submit { submission, reply } => self.submit(submission, reply),
            IngesterMessage::Unclaimed { request, unclaimed } => self.claim(request, unclaimed),
            IngesterMessage::Event(event @ (Event::ClaimsNeeded { .. } | Event::Prepared { .. })) => {
                if let Event::Prepared { outcome: Ok(prepared), .. } = &event
                    && let Some(counts) = &prepared.piped
                {
                    self.metrics.piped(**counts);
                }
                self.advance(event)
            }
            IngesterMessage::Event(Event::AppendCompleted { entry_id, outcome }) => {
                self.on_append_completed(entry_id, outcome)
            }
            IngesterMessage::Event(Event::Tick) => self.tick(),
        }
    }

    fn submit(&mut self, submission: IngestSubmission, reply: RpcReplyPort<IngestResult>) {
        let request = self.dispatch.open(Instant::now(), submission.allows_partial());
        let owner = Arc::new(submission.content.tenant().map(ToString::to_string).unwrap_or_default());
        self.replies.insert(request, OpenRequest { reply, tenant: owner, since: Instant::now() });
        let (env, node_state) = (&self.context.env, self.context.state.clone());
        let (shards, writable_shards) = (node_state.shards().initial_count(), node_state.writable_shards());
        let tenant = submission.content.tenant().cloned();
        let bounds = tenant.as_ref().map(|tenant| node_state.tenants().limits(tenant)).unwrap_or_default();
        let config = self.context.config();
        let version = node_state.cluster().version();
        let streams_max = bounds.stream_limit(config.cluster.streams_per_tenant, version);
        let (strategy, part_bytes_max) = (self.strategy, env.knobs.part_bytes_max);
        let rules = ShardSplitOptions { shards, writable_shards, strategy, part_bytes_max, streams_max, version };
        let (now, nonce) = (env.clock.now(), env.random.next_u64());
        // Use this node's clock only within the bounds of its peers' clocks, so that a wrong local clock cannot reject records or give them
        // wrong timestamps.
        let mut time = node_state.time().bounds(now);
        if millpond_core::mutant!(OwnClockTrusted) {
            time = TimeBounds { earliest: now, latest: now, is_majority: true };
        }
        let (earliest, latest) = (time.earliest, time.ceiling());
        let removal = node_state.time().without_jumps(earliest);
        // An age that waits may be a mistake, and senders do not repeat what was refused.
        let of_tenant = tenant.as_ref().zip(bounds.retention_seconds.map(Duration::from_secs));
        let of_tenant = of_tenant.map(|(tenant, age)| self.context.settings().accepted_age(tenant, age));
        let age = self.context.settled_limits().age.into_iter().chain(of_tenant).min();
        let oldest = age.map(|age| removal.saturating_sub(nanos(age)));
        let now = if earliest == latest { latest } else { node_state.time().agreed(now).min(latest) };
        let acceptance = TimestampBounds { now, latest, oldest };
        self.keep_ticking();
        // A pipeline may be slow, so it never runs inline.
        let is_small = submission.is_small() && submission.pipeline.is_none();
        let is_counted =
            matches!(&submission.content, SubmissionContent::Kafka { batch, .. } if batch.formats_tried > 0);
        let prepare = move || {
            let mut prepared = prepare(submission, &acceptance, &rules, nonce).map_err(IngestStatus::Malformed)?;
            // Only a majority can tell whose clock is wrong. Once stored, such a record holds back its shard's retention and tiering.
            if !time.is_majority && !prepared.limit_time(time.latest) {
                return Err(IngestStatus::Unavailable(TIME_UNKNOWN));
            }
            // A request that stores nothing does not count against the tenant's rate limit.
            let bytes = prepared.raw_bytes();
            match tenant.filter(|_| !is_counted).map_or(Ok(()), |tenant| node_state.tenants().admit(&tenant, bytes)) {
                Ok(()) => Ok(prepared),
                Err(wait) => Err(IngestStatus::Malformed(ProtocolError::RateLimited { seconds: wait.as_secs() + 1 })),
            }
        };
        self.run(request, is_small, move |job| match prepare() {
            Ok(split) if split.claims().is_empty() => job.encode(split, &FamilySizes::new()),
            Ok(split) => {
                IngesterMessage::Unclaimed { request, unclaimed: Box::new(UnclaimedRequest { split, is_small }) }
            }
            Err(status) => IngesterMessage::Event(Event::Prepared { request, outcome: Err(status) }),
        });
    }

    /// Runs `work` on a worker thread, or inline for a small request, and handles its result.
    fn run(
        &mut self,
        request: u64,
        is_small: bool,
        work: impl FnOnce(&RequestJob<'_>) -> IngesterMessage + Send + 'static,
    ) {
        let Some(OpenRequest { tenant, .. }) = self.replies.get(&request) else { return };
        let (open, address) = (Arc::downgrade(tenant), self.myself.clone());
        if is_small {
            return self.receive(work(&RequestJob { request, open, thread: &UnmeasuredThread }));
        }
        let job = move |thread: &dyn WorkerThread| {
            let job = RequestJob { request, open, thread };
            // If the ingester has stopped, its pending requests have already failed.
            if !job.has_ended() {
                drop(address.cast(work(&job)));
            }
        };
        self.context.env.blocking.run_for(tenant, Box::new(job));
    }

    fn claim(&mut self, request: u64, unclaimed: Box<UnclaimedRequest>) {
        // The request may have timed out while it was decoded.
        if self.replies.contains_key(&request) {
            let claims = unclaimed.split.claims();
            self.unclaimed.insert(request, unclaimed);
            self.advance(Event::ClaimsNeeded { request, claims });
        }
    }

    fn encode(&mut self, request: u64, sizes: FamilySizes) {
        let Some(unclaimed) = self.unclaimed.remove(&request) else { return };
        self.run(request, unclaimed.is_small, move |job| job.encode(unclaimed.split, &sizes));
    }

    /// Passes an event to the dispatcher and executes the resulting effects.
    fn advance(&mut self, event: Event) {
        let mut claimed = Vec::new();
        for effect in self.dispatch.handle(Instant::now(), &self.context.state, event) {
            match effect {
                Effect::Send { entry_id, shard, to, payload } => self.send(entry_id, shard, to, payload),
                Effect::Encode { request, sizes } => claimed.push((request, sizes)),
                Effect::Respond { request, result } => {
                    self.unclaimed.remove(&request);
                    if let Some(OpenRequest { reply, .. }) = self.replies.remove(&request) {
                        // The client may have disconnected.
                        let _ = reply.send(result);
                    }
                }
                Effect::Duplicate => {
                    tracing::debug!(name: "duplicate_part", "received a duplicate part");
                    self.metrics.duplicates.inc();
                }
            }
        }
        // Encoding inline causes further effects, which must not overtake those above.
        for (request, sizes) in claimed {
            self.encode(request, sizes);
        }
    }

    fn send(&self, entry_id: u64, shard: ShardId, leader: NodeId, payload: Bytes) {
        if leader == self.context.state.node {
            let address = self.myself.clone();
            // The reply reports an outcome even if it is dropped unsent. If the ingester has stopped, its clients retry.
            let reply = AppendReply::new(move |outcome| {
                drop(address.cast(IngesterMessage::Event(Event::AppendCompleted { entry_id, outcome })))
            });
            if let Some(replica) = self.context.state.shards().replica(shard) {
                let _ = replica.cast(ReplicaMessage::Append { payload, reply });
            }
            return;
        }
        let mut body = BytesMut::with_capacity(4 + payload.len());
        body.put_u32_le(shard.0);
        body.put_slice(&payload);
        // If all disks are slow, an entry waits for two syncs.
        let deadline =
            limits::INGEST_DEADLINE.min(limits::FORWARD_DEADLINE + 2 * self.context.state.health().disk_latency());
        let call = self.context.links.call(leader, RpcMethod::Append, body.freeze(), deadline);
        self.myself.cast_when(async move {
            let outcome = match call.await {
                Ok(answer) => AppendOutcome::decode(&answer),
                Err(error) if error.is_certainly_unsent() => AppendOutcome::NotLeader(None),
                Err(_) => AppendOutcome::Unknown,
            };
            IngesterMessage::Event(Event::AppendCompleted { entry_id, outcome })
        });
    }

    fn on_append_completed(&mut self, entry_id: u64, outcome: AppendOutcome) {
        if let AppendOutcome::NotLeader(Some(leader)) = outcome
            && let Some((shard, request)) = self.dispatch.destination(entry_id)
        {
            self.context.state.shards().set_leader_hint(shard, request, leader);
        }
        self.advance(Event::AppendCompleted { entry_id, outcome });
    }

    fn keep_ticking(&mut self) {
        if self.ticking {
            return;
        }
        self.ticking = true;
        drop(self.myself.cast_after(LEADER_POLL, IngesterMessage::Event(Event::Tick)));
    }

    fn tick(&mut self) {
        self.ticking = false;
        self.replies.retain(|_, open| !open.reply.is_closed() || open.since.elapsed() < ABANDONED_AFTER);
        self.advance(Event::Tick);
        if !self.dispatch.is_idle() {
            self.keep_ticking();
        }
    }
}
