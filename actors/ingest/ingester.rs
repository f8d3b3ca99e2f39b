//! The `ingester-K` actor, which sends the records of ingest requests to their shard leaders.
//!
//! Its supervisor is `ingest`. It receives submissions from listeners and append outcomes from leaders, local or remote. Decoding and
//! encoding run on worker threads. Batching and retries are decided in `dispatch.rs`. A restart drops pending requests, and their clients
//! get a 503 and retry.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::{BufMut, Bytes, BytesMut};
use millpond::id::{Level, NodeId, ShardId};
use millpond::limits;
use millpond::protocol::{Acceptance, ProtocolError};
use millpond::retention::Policy;
use ractor::RpcReplyPort;
use tokio::time::Instant;

use super::dispatch::{Dispatch, Effect, Event, Surroundings};
use super::{Content, Landing, Submission};
use crate::board::{Board, LEADER_POLL, SharedTime};
use crate::env::{Env, Lane};
use crate::ingest::prepare::{Rules, prepare};
use crate::links::{Links, Method};
use crate::messages::ReplicaMessage;
use crate::messages::append::{AppendOutcome, AppendReply};
use crate::metrics::Metrics;
use crate::supervision::{Actor, ActorError, Own};

pub enum IngesterMessage {
    /// Submits a request.
    Submit { submission: Submission, reply: RpcReplyPort<Landing> },
    /// Passes an event to the dispatcher.
    Happened(Event),
}

/// The ingester actor.
#[derive(Debug)]
pub struct Ingester;

pub struct IngesterArguments {
    /// The retention policy. Records that are already past retention are rejected.
    pub retention: Arc<Policy>,
    /// How streams are routed to shards.
    pub strategy: millpond::routing::Strategy,
    pub board: Board,
    pub links: Links,
    pub env: Env,
    pub metrics: Arc<Metrics>,
}

pub struct IngesterState {
    myself: Own<IngesterMessage>,
    arguments: IngesterArguments,
    dispatch: Dispatch,
    /// Reply ports by request id.
    replies: BTreeMap<u64, RpcReplyPort<Landing>>,
    ticking: bool,
}

impl Surroundings for Board {
    fn leader(&self, shard: ShardId) -> Option<NodeId> {
        Self::leader(self, shard)
    }

    fn all_store_in_part(&self) -> bool {
        self.level() >= Level::PARTS
    }

    fn is_formed(&self) -> bool {
        self.cluster().borrow().identity().is_some()
    }

    fn hears_majority(&self) -> bool {
        2 * self.levels().len() > self.cluster().borrow().members().len()
    }
}

impl Actor for Ingester {
    type Message = IngesterMessage;
    type Arguments = IngesterArguments;
    type State = IngesterState;

    async fn pre_start(
        &self,
        myself: &Own<IngesterMessage>,
        arguments: IngesterArguments,
    ) -> Result<IngesterState, ActorError> {
        let knobs = &arguments.env.knobs;
        let dispatch = Dispatch::new(knobs.entry_bytes_max, knobs.entries_in_flight_max);
        Ok(IngesterState { myself: myself.clone(), arguments, dispatch, replies: BTreeMap::new(), ticking: false })
    }

    async fn handle(
        &self,
        _: &Own<IngesterMessage>,
        message: IngesterMessage,
        state: &mut IngesterState,
    ) -> Result<(), ActorError> {
        match message {
            IngesterMessage::Submit { submission, reply } => state.submit(submission, reply),
            IngesterMessage::Happened(event @ Event::Prepared { .. }) => state.advance(event),
            IngesterMessage::Happened(Event::Landed { flight, outcome }) => state.landed(flight, outcome),
            IngesterMessage::Happened(Event::Tick) => state.tick(),
        }
        Ok(())
    }
}

impl IngesterState {
    fn submit(&mut self, submission: Submission, reply: RpcReplyPort<Landing>) {
        let request = self.dispatch.open(Instant::now(), submission.may_be_stored_in_part());
        self.replies.insert(request, reply);
        let (env, address) = (self.arguments.env.clone(), self.myself.clone());
        let (strategy, shards) = (self.arguments.strategy, self.arguments.board.shards());
        let tenant = match &submission.content {
            Content::Sent { tenant, .. } => Some(Arc::clone(tenant)),
            Content::Restored { .. } => None,
        };
        let bounds = tenant.as_ref().map(|tenant| self.arguments.board.limits_of(tenant)).unwrap_or_default();
        let streams_max = bounds.streams.map(|most| u32::try_from(most).unwrap_or(u32::MAX));
        let rules = Rules { shards, strategy, part_bytes_max: env.knobs.part_bytes_max, streams_max };
        let (now, draw) = (env.clock.now(), env.random.draw());
        // Use the time agreed with the peers, so that a wrong local clock neither rejects nor timestamps records.
        let mut time = self.arguments.board.shared_time(now);
        if millpond::mutant!(OwnClockTrusted) {
            time = SharedTime { earliest: now, latest: now };
        }
        let SharedTime { earliest, latest } = time;
        let oldest = self.arguments.retention.oldest(earliest).max(bounds.oldest(earliest));
        let acceptance = Acceptance { now: now.clamp(earliest, latest), latest, oldest };
        self.keep_ticking();
        let is_small = submission.is_small();
        let board = self.arguments.board.clone();
        let prepare = move || {
            let prepared = prepare(submission, &acceptance, &rules, draw)?;
            // A request that stores nothing does not count against the tenant's rate limit.
            let bytes = if prepared.parts.is_empty() { 0 } else { prepared.raw_bytes as u64 };
            match tenant.map_or(Ok(()), |tenant| board.sends(&tenant, bytes)) {
                Ok(()) => Ok(prepared),
                Err(wait) => Err(ProtocolError::TooFast { seconds: wait.as_secs() + 1 }),
            }
        };
        if is_small {
            let outcome = prepare();
            self.advance(Event::Prepared { request, outcome });
            return;
        }
        let work = move || {
            let outcome = prepare();
            // If the ingester has stopped, its pending requests have already failed.
            let _ = address.cast(IngesterMessage::Happened(Event::Prepared { request, outcome }));
        };
        env.blocking.run(Lane::Work, Box::new(work));
    }

    /// Passes an event to the dispatcher and executes the resulting effects.
    fn advance(&mut self, event: Event) {
        for effect in self.dispatch.handle(Instant::now(), &self.arguments.board, event) {
            match effect {
                Effect::Send { flight, shard, to, payload } => self.send(flight, shard, to, payload),
                Effect::Answer { request, landing } => {
                    if let Some(reply) = self.replies.remove(&request) {
                        // The client may have disconnected.
                        let _ = reply.send(landing);
                    }
                }
                Effect::Duplicate => {
                    tracing::debug!(name: "duplicate_part", "received a duplicate part");
                    self.arguments.metrics.duplicate();
                }
            }
        }
    }

    fn send(&self, flight: u64, shard: ShardId, leader: NodeId, payload: Bytes) {
        let address = self.myself.clone();
        if leader == self.arguments.board.node {
            // The reply reports an outcome even if it is dropped unsent. If the ingester has stopped, its clients retry.
            let reply = AppendReply::new(move |outcome| {
                drop(address.cast(IngesterMessage::Happened(Event::Landed { flight, outcome })))
            });
            if let Some(replica) = self.arguments.board.replica(shard) {
                let _ = replica.cast(ReplicaMessage::Append { payload, reply });
            }
            return;
        }
        let mut body = BytesMut::with_capacity(4 + payload.len());
        body.put_u32_le(shard.0);
        body.put_slice(&payload);
        let call = self.arguments.links.call(leader, Method::Append, body.freeze(), limits::FORWARD_DEADLINE);
        tokio::spawn(async move {
            let outcome = match call.await {
                Ok(answer) => AppendOutcome::decode(&answer),
                Err(error) if error.is_certainly_unsent() => AppendOutcome::NotLeader(None),
                Err(_) => AppendOutcome::Unknown,
            };
            let _ = address.cast(IngesterMessage::Happened(Event::Landed { flight, outcome }));
        });
    }

    fn landed(&mut self, flight: u64, outcome: AppendOutcome) {
        if let AppendOutcome::NotLeader(Some(leader)) = outcome
            && let Some((shard, asked)) = self.dispatch.whereabouts(flight)
        {
            self.arguments.board.points_to(shard, asked, leader);
        }
        self.advance(Event::Landed { flight, outcome });
    }

    fn keep_ticking(&mut self) {
        if self.ticking {
            return;
        }
        self.ticking = true;
        drop(self.myself.cast_after(LEADER_POLL, IngesterMessage::Happened(Event::Tick)));
    }

    fn tick(&mut self) {
        self.ticking = false;
        self.advance(Event::Tick);
        if !self.dispatch.is_idle() {
            self.keep_ticking();
        }
    }
}
