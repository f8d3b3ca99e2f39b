//! Chooses the replica that a read goes to, and retries the read.
//!
//! Reads go to the leader, so they see all acknowledged writes. If the leader cannot read its data, they fall back to a replica that has
//! applied at least as much. A range of a split read goes to any replica that has applied its offsets.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use millpond_api::replicas::ReplicaStatus;
use millpond_core::id::{NodeId, RaftIndex, ShardId};
use millpond_core::limits;
use millpond_core::query::QueryError;
use millpond_core::query::partial::PartialResult;
use millpond_core::query::plan::ShardRequest;
use millpond_core::query::split::ReadOptions;
use tokio::time::{Instant, sleep};

use super::{BUSY_VIEW_TIMEOUT, READ_VIEW_TIMEOUT, ShardQueryResult, ShardReadFailure, ShardReader};
use crate::context::state::LEADER_POLL;
use crate::peers::links::{PeerRpcError, RpcFaultCode, RpcMethod};
use crate::query::peer::{CancelPeerReadOnDrop, PeerReadConsistency, PeerReadId, PeerReadRequest};

impl ShardReader {
    /// Reads the range in this reader's options from one replica, once that has applied all of it.
    pub(in crate::query) async fn read_range(
        &self,
        shard: ShardId,
        node: NodeId,
        request: &Arc<ShardRequest>,
        deadline: Instant,
    ) -> Result<ShardQueryResult, QueryError> {
        let end =
            self.options.range().filter(|_| !millpond_core::mutant!(RangeServedWhileLagging)).map(|range| range.end);
        let read = self.read_replica(shard, node, request, end.unwrap_or(0), deadline).await;
        read.map_err(|refusal| refusal.into_query_error(shard))
    }

    /// Reads the replica on `node` once it has applied all records before offset `at_least`.
    async fn read_replica(
        &self,
        shard: ShardId,
        node: NodeId,
        request: &Arc<ShardRequest>,
        at_least: u64,
        deadline: Instant,
    ) -> Result<ShardQueryResult, ShardReadFailure> {
        if node == self.context().env.node {
            self.read_applied(shard, request, at_least).await
        } else {
            self.read_remote(shard, node, request, PeerReadConsistency::Applied { at_least }, deadline).await
        }
    }

    /// Performs a linearizable read of a shard. Follows leader changes. Like a write, it fails after `UNAVAILABLE_AFTER`, unless the
    /// shard has a working majority and is only electing or busy.
    pub(in crate::query) async fn read(
        &self,
        shard: ShardId,
        request: &Arc<ShardRequest>,
        deadline: Instant,
    ) -> Result<ShardQueryResult, QueryError> {
        self.read_past(shard, request, None, deadline).await
    }

    /// Like `read`, but first waits up to `TAIL_WAIT` for the shard to grow past offset `past`.
    pub(in crate::query) async fn read_past(
        &self,
        shard: ShardId,
        request: &Arc<ShardRequest>,
        past: Option<u64>,
        deadline: Instant,
    ) -> Result<ShardQueryResult, QueryError> {
        let mut failing_since: Option<Instant> = None;
        loop {
            let began = Instant::now();
            let leader = self.context().state.shards().leader(shard);
            let refusal = match leader {
                None => ShardReadFailure::NotNow("no leader is known".to_owned()),
                Some(leader) => match self.attempt(shard, leader, request, past, deadline).await {
                    Ok(part) => return Ok(part),
                    Err(refusal) => refusal,
                },
            };
            match (refusal, leader) {
                (ShardReadFailure::Failed { error, end }, Some(leader)) if may_succeed_elsewhere(&error, end) => {
                    return self.read_other_replicas(shard, leader, request, end, deadline, error).await;
                }
                (ShardReadFailure::Failed { error, .. }, _) => return Err(error),
                (ShardReadFailure::NotNow(why), _) => {
                    // Near the deadline, the cause or a partial result is worth more than another attempt.
                    let waits = self.context().state.can_commit(shard) && Instant::now() + BUSY_VIEW_TIMEOUT < deadline;
                    let patience = if waits { limits::SHARD_COMMAND_DEADLINE } else { limits::UNAVAILABLE_AFTER };
                    let long_work = began.elapsed() > patience.max(BUSY_VIEW_TIMEOUT + READ_VIEW_TIMEOUT);
                    let since = if long_work { Instant::now() } else { failing_since.unwrap_or(began) };
                    failing_since = Some(since);
                    if since.elapsed() >= patience {
                        return Err(QueryError::Unavailable { shard, why });
                    }
                    sleep(LEADER_POLL).await;
                }
            }
        }
    }

    async fn attempt(
        &self,
        shard: ShardId,
        leader: NodeId,
        request: &Arc<ShardRequest>,
        past: Option<u64>,
        deadline: Instant,
    ) -> Result<ShardQueryResult, ShardReadFailure> {
        if leader == self.context().env.node {
            return self.read_as_leader(shard, request, past).await;
        }
        let source = PeerReadConsistency::Leader { past };
        tokio::select! {
            answer = self.read_remote(shard, leader, request, source, deadline) => answer,
            () = self.deposed(shard, leader) => Err(ShardReadFailure::NotNow("its leader changed".to_owned())),
        }
    }

    /// Completes when a different node is known to lead the shard.
    async fn deposed(&self, shard: ShardId, leader: NodeId) {
        let Some(status) = self.context().state.shards().watch(shard) else { return };
        let moved = |report: &ReplicaStatus| report.leader.is_some_and(|now| now != leader);
        // Waiting cannot fail, because the sender of the shard's status channel outlives all subscribers.
        let _ = status.subscribe().wait_for(|status| moved(&status.report)).await;
    }

    /// Tries each other replica once, after the leader could not read its data.
    async fn read_other_replicas(
        &self,
        shard: ShardId,
        damaged_on: NodeId,
        request: &Arc<ShardRequest>,
        at_least: u64,
        deadline: Instant,
        damage: QueryError,
    ) -> Result<ShardQueryResult, QueryError> {
        if matches!(damage, QueryError::Damaged { .. }) {
            tracing::error!(name: "corrupt_segment_read", %shard, node = damaged_on.0, error = %damage, "stored records are corrupt, trying other replicas");
        }
        let cluster = self.context().state.cluster().current();
        let nodes = cluster.shards().placement(shard).map(|placement| placement.replicas.keys().copied());
        let mut unreached = None;
        for node in nodes.into_iter().flatten().filter(|node| *node != damaged_on) {
            match self.read_replica(shard, node, request, at_least, deadline).await {
                Ok(part) => return Ok(part),
                Err(ShardReadFailure::Failed {
                    error: QueryError::Damaged { .. } | QueryError::Storage { .. },
                    ..
                }) => {}
                // A tier that fails on two nodes is not tried on a third.
                Err(ShardReadFailure::Failed { error, .. }) => return Err(error),
                Err(ShardReadFailure::NotNow(why)) => {
                    unreached =
                        Some(format!("{damage}; node {node} may have an intact replica but could not be read: {why}"))
                }
            }
        }
        Err(unreached.map_or(damage, |why| QueryError::Unavailable { shard, why }))
    }

    /// Reads a shard on another node. If the result does not fit in query memory, reads it again once the query may continue.
    async fn read_remote(
        &self,
        shard: ShardId,
        node: NodeId,
        request: &ShardRequest,
        source: PeerReadConsistency,
        deadline: Instant,
    ) -> Result<ShardQueryResult, ShardReadFailure> {
        let failed = |error| ShardReadFailure::Failed { error, end: 0 };
        loop {
            self.cost.wait_until_runnable().await.map_err(failed)?;
            let partial = self.send_read_request(shard, node, request, source, deadline).await?;
            self.raise_fence(partial.outcome.storage.fence);
            let mut held = self.cost.reserve(0);
            if held.try_resize(partial.bytes()).map_err(failed)? {
                return Ok(ShardQueryResult { partial, held });
            }
        }
    }

    async fn send_read_request(
        &self,
        shard: ShardId,
        node: NodeId,
        request: &ShardRequest,
        source: PeerReadConsistency,
        deadline: Instant,
    ) -> Result<PartialResult, ShardReadFailure> {
        let remaining = deadline.saturating_duration_since(Instant::now());
        let call = self.readers.calls.fetch_add(1, Ordering::Relaxed);
        let ticket = PeerReadId::new(self.context().env.boot, self.cost.id(), call);
        let options = ReadOptions { fence: self.raise_fence(RaftIndex(0)), ..self.options.clone() };
        let body = PeerReadRequest::new(ticket, shard, source, remaining, request, options).encode();
        let cancel_guard = CancelPeerReadOnDrop::new(&self.context().links, node, ticket);
        let answer = self.context().links.call(node, RpcMethod::Scan, body, remaining).await;
        if !matches!(answer, Err(PeerRpcError::Timeout(_))) {
            cancel_guard.disarm();
        }
        match answer {
            Ok(bytes) => PartialResult::decode(&bytes).map_err(|error| ShardReadFailure::Failed { error, end: 0 }),
            Err(PeerRpcError::Fault { fault, .. }) if fault.code == RpcFaultCode::Application => {
                Err(ShardReadFailure::decode(&fault.detail))
            }
            Err(error) => Err(ShardReadFailure::NotNow(error.to_string())),
        }
    }
}

/// Returns true if an error may be one node's alone, such as that of its disk or its mount of the tier. `end` is 0 unless a scan failed,
/// and without it another replica might answer with too little.
fn may_succeed_elsewhere(error: &QueryError, end: u64) -> bool {
    matches!(error, QueryError::Damaged { .. })
        || end > 0 && matches!(error, QueryError::Storage { .. } | QueryError::Unavailable { .. })
}
