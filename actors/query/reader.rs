//! Reads one shard, local or remote. Reads go to the leader, so they see all acknowledged writes. If the leader's data is corrupt, they
//! fall back to a replica that has applied at least as much.
//!
//! Scans run on worker threads in time slices granted by `turns`. Dropping a read future stops its scan at the next block, or at the next
//! record that runs through pipeline stages.

use std::cell::Cell;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use millpond::id::{NodeId, ShardId};
use millpond::limits;
use millpond::query::merge::Gather;
use millpond::query::partial::{Made, Partial};
use millpond::query::plan::{Query, ShardRequest};
use millpond::query::scan::{Pace, Scan};
use millpond::query::{QueryError, View};
use millpond::retention::Hidden;
use millpond::retention::Policy;
use ractor::concurrency::oneshot;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep, timeout};

use super::Scope;
use super::peer::{Leaving, PeerRequest, PeerSource, Ticket};
use super::turns::{Cost, Held, Turn, Turns};
use crate::board::{LEADER_POLL, Phase};
use crate::env::Lane;
use crate::links::{CallError, FaultCode, Method};
use crate::messages::{ReadRefusal, ReplicaMessage};
use crate::shards::scrubber::{ScrubberMessage, Suspect, scrubber_seat};
use crate::site::Site;

/// The timeout for getting a read view from a replica. An election takes longer and is covered by retries.
const READ_PATIENCE: Duration = Duration::from_millis(950);

/// Creates a [`Reader`] for each query. Cheap to clone.
#[derive(Clone, Debug)]
pub(super) struct Readers {
    site: Site,
    retention: Arc<Policy>,
    turns: Turns,
    /// The number of requests sent to other nodes.
    calls: Arc<AtomicU64>,
}

/// Reads shards for one query. Cheap to clone.
#[derive(Clone, Debug)]
pub(super) struct Reader {
    site: Site,
    calls: Arc<AtomicU64>,
    cost: Cost,
}

/// A shard's partial result and the memory reserved for it.
#[derive(Debug)]
pub(super) struct ShardAnswer {
    pub(super) partial: Partial,
    pub(super) held: Held,
}

/// Converts a duration to microseconds, the unit used in partial results.
pub(super) fn micros(duration: Duration) -> u64 {
    u64::try_from(duration.as_micros()).unwrap_or(u64::MAX)
}

/// The reason why one read attempt failed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Refusal {
    /// A transient failure, with a description. A retry may succeed.
    NotNow(String),
    /// The scan failed.
    Failed {
        error: QueryError,
        /// The end offset (exclusive) of the view that was scanned.
        end: u64,
    },
}

impl Refusal {
    fn of(refusal: ReadRefusal) -> Self {
        let why = match refusal {
            ReadRefusal::NotLeader(_) => "its leader changed",
            ReadRefusal::Recovering => "its replica is recovering",
            ReadRefusal::Busy => "its leader could not confirm its leadership",
            ReadRefusal::NoRecords => "it does not store log records",
        };
        Self::NotNow(why.to_owned())
    }
}

/// A scan between two time slices, with its memory reservation.
struct Underway {
    scan: Scan,
    held: Held,
    /// Whether it paused within a block.
    paused: bool,
}

/// The result of one time slice of a scan.
enum Outcome {
    More(Box<Underway>),
    Done(Box<ShardAnswer>),
    /// There was not enough free query memory, so the scan's results were discarded.
    NoRoom,
}

/// Stops a scan when dropped.
struct Stop(Arc<AtomicBool>);

impl Drop for Stop {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

impl Readers {
    /// Creates readers that share `workers` worker slots.
    pub(super) fn new(site: Site, workers: usize) -> Self {
        let retention = Arc::new(site.config.cluster.retention.policy(site.board.shards()));
        let turns = Turns::new(&site, workers);
        Self { site, retention, turns, calls: Arc::default() }
    }

    /// Returns a reader for one query.
    pub(super) fn reader(&self, cost: Cost) -> Reader {
        Reader { site: self.site.clone(), calls: Arc::clone(&self.calls), cost }
    }

    pub(super) fn turns(&self) -> &Turns {
        &self.turns
    }

    /// Returns the records to exclude: those past retention and those that the caller may not read.
    ///
    /// Retention uses this node's clock, clamped to the clocks of its peers. Shard time is unsuitable, because it does not advance on an
    /// idle shard and differs between the shards of one query.
    pub(super) fn hidden(&self, scope: &Scope) -> Vec<Hidden> {
        let now = self.site.board.sober(self.site.env.clock.now());
        let cluster = self.site.board.cluster().borrow().clone();
        let asked =
            |name: &str| scope.tenant.as_ref().is_none_or(|tenants| tenants.split('|').any(|asked| asked == name));
        let limited = cluster.access().tenants().iter().filter(|(name, _)| asked(name));
        let of_tenants = limited.filter_map(|(name, limits)| {
            Some(Hidden { tenant: Some(name.clone()), matchers: Vec::new(), before: limits.oldest(now)? })
        });
        self.retention.hidden(now).into_iter().chain(of_tenants).chain(scope.hidden()).collect()
    }

    /// Creates the merger for a query's partial results.
    pub(super) fn gather(&self, query: Query, scope: &Scope) -> Gather {
        Gather::new(query, scope.tenant.as_deref()).hiding(self.hidden(scope)).labeling_tenants(scope.tenant_label)
    }

    pub(super) fn site(&self) -> &Site {
        &self.site
    }
}

impl Reader {
    pub(super) fn site(&self) -> &Site {
        &self.site
    }

    pub(super) fn cost(&self) -> &Cost {
        &self.cost
    }

    /// Performs a linearizable read of a shard. Follows leader changes, and fails if there is no leader for `UNAVAILABLE_AFTER`.
    pub(super) async fn read(
        &self,
        shard: ShardId,
        request: &Arc<ShardRequest>,
        deadline: Instant,
    ) -> Result<ShardAnswer, QueryError> {
        self.read_past(shard, request, None, deadline).await
    }

    /// Like `read`, but first waits up to `TAIL_WAIT` for the shard to grow past offset `past`.
    pub(super) async fn read_past(
        &self,
        shard: ShardId,
        request: &Arc<ShardRequest>,
        past: Option<u64>,
        deadline: Instant,
    ) -> Result<ShardAnswer, QueryError> {
        let mut trouble: Option<Instant> = None;
        loop {
            let began = Instant::now();
            let leader = self.site.board.leader(shard);
            let refusal = match leader {
                None => Refusal::NotNow("no leader is known".to_owned()),
                Some(leader) => match self.attempt(shard, leader, request, past, deadline).await {
                    Ok(part) => return Ok(part),
                    Err(refusal) => refusal,
                },
            };
            match (refusal, leader) {
                (Refusal::Failed { error: error @ QueryError::Damaged { .. }, end }, Some(leader)) => {
                    return self.read_elsewhere(shard, leader, request, end, deadline, error).await;
                }
                (Refusal::Failed { error, .. }, _) => return Err(error),
                (Refusal::NotNow(why), _) => {
                    let long_work = began.elapsed() > limits::UNAVAILABLE_AFTER;
                    let since = if long_work { Instant::now() } else { trouble.unwrap_or(began) };
                    trouble = Some(since);
                    if since.elapsed() >= limits::UNAVAILABLE_AFTER {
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
    ) -> Result<ShardAnswer, Refusal> {
        if leader == self.site.env.node {
            return self.read_as_leader(shard, request, past).await;
        }
        let source = PeerSource::Leader { past };
        tokio::select! {
            answer = self.call(shard, leader, request, source, deadline) => answer,
            () = self.deposed(shard, leader) => Err(Refusal::NotNow("its leader changed".to_owned())),
        }
    }

    /// Completes when a different node is known to lead the shard.
    async fn deposed(&self, shard: ShardId, leader: NodeId) {
        let Some(seat) = self.site.board.seat(shard) else { return };
        let moved = |standing: &crate::board::Standing| standing.leader.is_some_and(|now| now != leader);
        // The sender outlives all subscribers, so this cannot fail.
        let _ = seat.subscribe().wait_for(|seat| moved(&seat.standing)).await;
    }

    /// Performs a linearizable read of the local replica, which must be the leader.
    pub(super) async fn read_as_leader(
        &self,
        shard: ShardId,
        request: &Arc<ShardRequest>,
        past: Option<u64>,
    ) -> Result<ShardAnswer, Refusal> {
        if let Some(past) = past {
            self.wait_past(shard, past).await;
        }
        loop {
            let (view, made) = self.view(shard, true).await?;
            if let Some(answer) = self.scan(view, made, request).await? {
                return Ok(answer);
            }
        }
    }

    /// Waits until the local replica has applied past offset `past`, is not the leader, or `TAIL_WAIT` has elapsed.
    async fn wait_past(&self, shard: ShardId, past: u64) {
        let Some(seat) = self.site.board.seat(shard) else { return };
        let mut seat = seat.subscribe();
        let node = self.site.env.node;
        let ready = seat.wait_for(|seat| seat.standing.next_offset.0 > past || seat.standing.leader != Some(node));
        // A timeout is not an error. The caller gets an empty result and polls again.
        let _ = timeout(limits::TAIL_WAIT, ready).await;
    }

    /// Reads the applied state of the local replica. On the leader the read is linearizable, because a leader that has just started may not
    /// have applied its Raft log yet.
    pub(super) async fn read_local(
        &self,
        shard: ShardId,
        request: &Arc<ShardRequest>,
    ) -> Result<ShardAnswer, QueryError> {
        if self.site.board.leader(shard) == Some(self.site.env.node) {
            match self.read_as_leader(shard, request, None).await {
                Err(Refusal::NotNow(_)) => {}
                read => return read.map_err(|refusal| refusal.error(shard)),
            }
        }
        self.read_here(shard, request).await
    }

    /// Reads the applied state of the local replica.
    pub(super) async fn read_here(
        &self,
        shard: ShardId,
        request: &Arc<ShardRequest>,
    ) -> Result<ShardAnswer, QueryError> {
        self.read_applied(shard, request, 0).await.map_err(|refusal| refusal.error(shard))
    }

    /// Reads the local replica once it has applied all records before offset `at_least`.
    pub(super) async fn read_applied(
        &self,
        shard: ShardId,
        request: &Arc<ShardRequest>,
        at_least: u64,
    ) -> Result<ShardAnswer, Refusal> {
        let began = Instant::now();
        loop {
            let (view, mut made) = self.view(shard, false).await?;
            if view.end.0 >= at_least {
                made.view = micros(began.elapsed());
                match self.scan(view, made, request).await? {
                    Some(answer) => return Ok(answer),
                    None => continue,
                }
            }
            if began.elapsed() >= limits::UNAVAILABLE_AFTER {
                return Err(Refusal::NotNow("its replica is lagging".to_owned()));
            }
            sleep(LEADER_POLL).await;
        }
    }

    async fn view(&self, shard: ShardId, linearizable: bool) -> Result<(View, Made), Refusal> {
        let began = Instant::now();
        let not_now = |why: &str| Refusal::NotNow(why.to_owned());
        let replica = self.site.board.replica(shard).ok_or_else(|| not_now("the shard does not exist"))?;
        let (reply, view) = oneshot();
        let read = ReplicaMessage::Read { linearizable, reply: reply.into() };
        replica.cast(read).map_err(|_| not_now("the contacted node is not running a replica of it"))?;
        match timeout(READ_PATIENCE, view).await {
            Ok(Ok(view)) => {
                let view = view.map_err(Refusal::of)?;
                let (node, view_took) = (Some(self.site.env.node), micros(began.elapsed()));
                Ok((view, Made { node, leads: linearizable, view: view_took, ..Made::default() }))
            }
            Ok(Err(_)) => Err(not_now("its replica was restarted")),
            Err(_) => Err(not_now("its leader timed out confirming its leadership")),
        }
    }

    /// Scans a view. If query memory runs out, waits until the query may continue and returns `None`. The caller then retries with a newer
    /// view.
    async fn scan(
        &self,
        view: View,
        mut made: Made,
        request: &Arc<ShardRequest>,
    ) -> Result<Option<ShardAnswer>, Refusal> {
        let (shard, end) = (view.shard, view.end.0);
        let stop = Stop(Arc::default());
        let running = Arc::new(self.site.metrics.scan_runs());
        let failed = |error| {
            self.suspect(shard, &error);
            Refusal::Failed { error, end }
        };
        let (request, held) = (Arc::clone(request), self.cost.hold(0));
        let begin = move || Ok(Underway { scan: Scan::new(&request, &view)?, held, paused: false });
        let mut next: Box<dyn FnOnce() -> Result<Underway, QueryError> + Send> = Box::new(begin);
        let mut paused = false;
        loop {
            let turn = self.cost.turn(paused).await.map_err(failed)?;
            let (stop, running) = (Arc::clone(&stop.0), Arc::clone(&running));
            let work = move |turn: &Turn, began| {
                // The scan counts as running until the time slice ends, even if it was cancelled.
                let _running = running;
                advance(next()?, turn, began, &stop)
            };
            match self.work(shard, turn, &mut made, work).await.map_err(failed)? {
                Outcome::More(underway) => {
                    paused = underway.paused;
                    next = Box::new(|| Ok(*underway));
                }
                Outcome::Done(part) => {
                    let ShardAnswer { partial, held } = *part;
                    return Ok(Some(ShardAnswer { partial: Partial { made, ..partial }, held }));
                }
                Outcome::NoRoom => {
                    self.cost.go_on().await.map_err(failed)?;
                    return Ok(None);
                }
            }
        }
    }

    /// Asks the scrubber to verify and repair a segment in which a local read found corruption.
    fn suspect(&self, shard: ShardId, error: &QueryError) {
        if let QueryError::Damaged { range: Some(range), .. } = error {
            // If the scrubber is not running, it checks every file soon after it starts.
            let _ = scrubber_seat(&self.site, shard).cast(ScrubberMessage::Look(Suspect::Segment(range.first)));
        }
    }

    /// Runs scan work in a time slice, and adds the wait and scan times to `made`.
    async fn work<T: Send + 'static>(
        &self,
        shard: ShardId,
        turn: Turn,
        made: &mut Made,
        work: impl FnOnce(&Turn, Instant) -> Result<T, QueryError> + Send + 'static,
    ) -> Result<T, QueryError> {
        let (outcome, waited, worked) = spend(&self.site, turn, work).await.ok_or_else(|| {
            let what = "the scan panicked; see the server log for details".to_owned();
            QueryError::Storage { shard, what }
        })?;
        made.waited += micros(waited);
        made.scanned += micros(worked);
        outcome
    }

    /// Tries each other replica once, after the leader's data turned out to be corrupt.
    async fn read_elsewhere(
        &self,
        shard: ShardId,
        damaged_on: NodeId,
        request: &Arc<ShardRequest>,
        at_least: u64,
        deadline: Instant,
        damage: QueryError,
    ) -> Result<ShardAnswer, QueryError> {
        tracing::error!(name: "corrupt_segment_read", %shard, node = damaged_on.0, error = %damage, "stored records are corrupt, trying other replicas");
        let cluster = self.site.board.cluster().borrow().clone();
        let nodes = cluster.shards().placement(shard).map(|placement| placement.replicas.keys().copied());
        let mut unreached = None;
        for node in nodes.into_iter().flatten().filter(|node| *node != damaged_on) {
            let outcome = if node == self.site.env.node {
                self.read_applied(shard, request, at_least).await
            } else {
                self.call(shard, node, request, PeerSource::Applied { at_least }, deadline).await
            };
            match outcome {
                Ok(part) => return Ok(part),
                Err(Refusal::Failed { error: QueryError::Damaged { .. }, .. }) => {}
                Err(Refusal::Failed { error, .. }) => return Err(error),
                Err(Refusal::NotNow(why)) => {
                    unreached =
                        Some(format!("{damage}; node {node} may have an intact replica but could not be read: {why}"))
                }
            }
        }
        Err(unreached.map_or(damage, |why| QueryError::Unavailable { shard, why }))
    }

    /// Reads a shard on another node. If the result does not fit in query memory, reads it again once the query may continue.
    async fn call(
        &self,
        shard: ShardId,
        node: NodeId,
        request: &ShardRequest,
        source: PeerSource,
        deadline: Instant,
    ) -> Result<ShardAnswer, Refusal> {
        let failed = |error| Refusal::Failed { error, end: 0 };
        loop {
            self.cost.go_on().await.map_err(failed)?;
            let partial = self.ask(shard, node, request, source, deadline).await?;
            let mut held = self.cost.hold(0);
            if held.fits(partial.bytes()).map_err(failed)? {
                return Ok(ShardAnswer { partial, held });
            }
        }
    }

    async fn ask(
        &self,
        shard: ShardId,
        node: NodeId,
        request: &ShardRequest,
        source: PeerSource,
        deadline: Instant,
    ) -> Result<Partial, Refusal> {
        let patience = deadline.saturating_duration_since(Instant::now());
        let call = self.calls.fetch_add(1, Ordering::Relaxed);
        let ticket = Ticket::new(self.site.env.boot, self.cost.number(), call);
        let body = PeerRequest::new(ticket, shard, source, patience, request).encode();
        let leaving = Leaving::new(&self.site.links, node, ticket);
        let answer = self.site.links.call(node, Method::Scan, body, patience).await;
        if !matches!(answer, Err(CallError::Timeout(_))) {
            leaving.ended();
        }
        match answer {
            Ok(bytes) => Partial::decode(&bytes).map_err(|error| Refusal::Failed { error, end: 0 }),
            Err(CallError::Fault { fault, .. }) if fault.code == FaultCode::Application => {
                Err(Refusal::decode(&fault.detail))
            }
            Err(error) => Err(Refusal::NotNow(error.to_string())),
        }
    }

    /// Returns true if the local replica is serving and has a leader, so that it keeps up with its Raft group.
    pub(super) fn follows(&self, shard: ShardId) -> bool {
        let standing = self.site.board.standing(shard);
        standing.is_some_and(|standing| standing.phase == Phase::Serving && standing.leader.is_some())
    }
}

/// Advances the scan until it finishes or its time slice ends.
fn advance(mut underway: Underway, turn: &Turn, began: Instant, stop: &AtomicBool) -> Result<Outcome, QueryError> {
    let stopped = || stop.load(Ordering::Relaxed);
    let (at_records, paused, mut looked) = (Cell::new(None), Cell::new(false), began);
    let pace = || {
        if stopped() {
            return Pace::Stop;
        }
        // Start timing at the first record. The work before it is repeated after every pause, so it is not progress.
        let since = at_records.get().unwrap_or_else(|| {
            let now = Instant::now();
            at_records.set(Some(now));
            now
        });
        let pace = turn.pace(since);
        paused.set(pace == Pace::Pause);
        pace
    };
    loop {
        let more = underway.scan.step_at(&pace)?;
        if !more {
            let Underway { scan, mut held, .. } = underway;
            let partial = scan.finish();
            let fits = held.fits(partial.bytes())?;
            return Ok(if fits { Outcome::Done(Box::new(ShardAnswer { partial, held })) } else { Outcome::NoRoom });
        }
        underway.paused = paused.get();
        let must_end = underway.paused || stopped();
        if must_end || looked.elapsed() >= limits::SCAN_TURN {
            if !underway.held.fits(underway.scan.bytes())? {
                return Ok(Outcome::NoRoom);
            }
            // A core idles during the handoff between slices, so the query keeps its slice if no other query is waiting.
            if must_end || turn.holds_up_others() {
                return Ok(Outcome::More(Box::new(underway)));
            }
            looked = Instant::now();
        }
    }
}

/// Runs `work` in a time slice on a worker thread. Returns its result, the wait time and the run time, or `None` if it panicked.
pub(super) async fn spend<T: Send + 'static>(
    site: &Site,
    mut turn: Turn,
    work: impl FnOnce(&Turn, Instant) -> T + Send + 'static,
) -> Option<(T, Duration, Duration)> {
    let (asked, (done, outcome)) = (turn.asked(), oneshot());
    let work = move || {
        let began = turn.begin();
        let outcome = work(&turn, began);
        drop(turn);
        // The caller may have been cancelled.
        let _ = done.send((outcome, began - asked, began.elapsed()));
    };
    site.env.blocking.run(Lane::Query, Box::new(work));
    outcome.await.ok()
}

impl Refusal {
    fn error(self, shard: ShardId) -> QueryError {
        match self {
            Self::Failed { error, .. } => error,
            Self::NotNow(why) => QueryError::Unavailable { shard, why },
        }
    }

    pub(super) fn encode(&self) -> bytes::Bytes {
        rmp_serde::to_vec(self).expect("encoding to a Vec cannot fail").into()
    }

    /// Decodes a failure sent by another node. Undecodable bytes are treated as a transient failure.
    pub(super) fn decode(bytes: &[u8]) -> Self {
        rmp_serde::from_slice(bytes)
            .unwrap_or_else(|_| Self::NotNow("its node sent a response that could not be decoded".into()))
    }
}
