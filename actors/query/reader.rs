//! Reads one shard, wherever it lives: through its leader, so that everything acknowledged before is seen, and where
//! the leader's copy is damaged through another replica that has at least as much.
//!
//! Scans run on worker threads in turns, which `turns` gives out. A future of this file that is dropped stops its scan at the
//! next block, or within one at the next record that stages work on.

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

/// How long a replica may take to say what it holds; an election takes longer and is waited for by asking again.
const READ_PATIENCE: Duration = Duration::from_millis(950);

/// Whence readers come. Cheap to clone.
#[derive(Clone, Debug)]
pub(super) struct Readers {
    site: Site,
    retention: Arc<Policy>,
    turns: Turns,
    /// Requests to other nodes so far.
    calls: Arc<AtomicU64>,
}

/// Reads shards for one query. Cheap to clone.
#[derive(Clone, Debug)]
pub(super) struct Reader {
    site: Site,
    calls: Arc<AtomicU64>,
    cost: Cost,
}

/// What was read of a shard, and what it takes.
#[derive(Debug)]
pub(super) struct ShardAnswer {
    pub(super) partial: Partial,
    pub(super) held: Held,
}

/// A duration as parts carry it.
pub(super) fn micros(duration: Duration) -> u64 {
    u64::try_from(duration.as_micros()).unwrap_or(u64::MAX)
}

/// Why one attempt gave nothing.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Refusal {
    /// Another attempt may succeed: what is missing.
    NotNow(String),
    /// The scan failed. The shard ended at `end` in the view that was scanned.
    Failed {
        /// Why.
        error: QueryError,
        /// The first offset not given out.
        end: u64,
    },
}

impl Refusal {
    fn of(refusal: ReadRefusal) -> Self {
        let why = match refusal {
            ReadRefusal::NotLeader(_) => "its leader changed",
            ReadRefusal::Recovering => "its replica is starting",
            ReadRefusal::Busy => "its leader could not confirm that it leads",
            ReadRefusal::NoRecords => "it holds no records",
        };
        Self::NotNow(why.to_owned())
    }
}

/// A scan between two turns, and what it holds.
struct Underway {
    scan: Scan,
    held: Held,
    /// Whether it paused within a block.
    paused: bool,
}

/// What a turn of a scan ended with.
enum Outcome {
    More(Box<Underway>),
    Done(Box<ShardAnswer>),
    /// What it held found no room beside what others hold, and is forgotten.
    NoRoom,
}

/// Stops a scan when nobody waits for it any more.
struct Stop(Arc<AtomicBool>);

impl Drop for Stop {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

impl Readers {
    /// Readers that together have so many turns on worker threads at once.
    pub(super) fn new(site: Site, workers: usize) -> Self {
        let retention = Arc::new(site.config.cluster.retention.policy(site.board.shards()));
        let turns = Turns::new(&site, workers);
        Self { site, retention, turns, calls: Arc::default() }
    }

    /// One for a query.
    pub(super) fn reader(&self, cost: Cost) -> Reader {
        Reader { site: self.site.clone(), calls: Arc::clone(&self.calls), cost }
    }

    pub(super) fn turns(&self) -> &Turns {
        &self.turns
    }

    /// What the retention hides now, by the clock of this node as far as the others agree with it. Shard time would not
    /// do: it stands still where nothing is stored, and differs from shard to shard within one answer. And what who asks may not see.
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

    /// Starts to gather the answer to a query within a scope.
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

    /// Reads a shard as of now. It follows leadership, and gives up where nobody leads for `UNAVAILABLE_AFTER`.
    pub(super) async fn read(
        &self,
        shard: ShardId,
        request: &Arc<ShardRequest>,
        deadline: Instant,
    ) -> Result<ShardAnswer, QueryError> {
        self.read_past(shard, request, None, deadline).await
    }

    /// The same, once the shard ends past an offset, or after a while.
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

    /// Ends when a node is no longer known to lead a shard.
    async fn deposed(&self, shard: ShardId, leader: NodeId) {
        let Some(seat) = self.site.board.seat(shard) else { return };
        let moved = |standing: &crate::board::Standing| standing.leader.is_some_and(|now| now != leader);
        // The board outlives everybody who watches it.
        let _ = seat.subscribe().wait_for(|seat| moved(&seat.standing)).await;
    }

    /// Reads the replica of this node as the leader it is thought to be.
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

    /// Waits until the replica of this node has applied past an offset, does not lead, or a while is over.
    async fn wait_past(&self, shard: ShardId, past: u64) {
        let Some(seat) = self.site.board.seat(shard) else { return };
        let mut seat = seat.subscribe();
        let node = self.site.env.node;
        let ready = seat.wait_for(|seat| seat.standing.next_offset.0 > past || seat.standing.leader != Some(node));
        // Nothing new is an answer too: who asked asks again.
        let _ = timeout(limits::TAIL_WAIT, ready).await;
    }

    /// Reads the replica of this node as far as it has applied; where it leads, with everything acknowledged before: a
    /// leader that has just started has not applied yet what its log holds.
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

    /// Reads the replica of this node as far as it has applied.
    pub(super) async fn read_here(
        &self,
        shard: ShardId,
        request: &Arc<ShardRequest>,
    ) -> Result<ShardAnswer, QueryError> {
        self.read_applied(shard, request, 0).await.map_err(|refusal| refusal.error(shard))
    }

    /// Reads the replica of this node once it has applied everything before an offset.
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
                return Err(Refusal::NotNow("its replica is behind".to_owned()));
            }
            sleep(LEADER_POLL).await;
        }
    }

    async fn view(&self, shard: ShardId, linearizable: bool) -> Result<(View, Made), Refusal> {
        let began = Instant::now();
        let not_now = |why: &str| Refusal::NotNow(why.to_owned());
        let replica = self.site.board.replica(shard).ok_or_else(|| not_now("there is no such shard"))?;
        let (reply, view) = oneshot();
        let read = ReplicaMessage::Read { linearizable, reply: reply.into() };
        replica.cast(read).map_err(|_| not_now("no replica of it runs on the node asked"))?;
        match timeout(READ_PATIENCE, view).await {
            Ok(Ok(view)) => {
                let view = view.map_err(Refusal::of)?;
                let (node, view_took) = (Some(self.site.env.node), micros(began.elapsed()));
                Ok((view, Made { node, leads: linearizable, view: view_took, ..Made::default() }))
            }
            Ok(Err(_)) => Err(not_now("its replica was restarted")),
            Err(_) => Err(not_now("its leader could not confirm in time that it leads")),
        }
    }

    /// Reads a view. `None`: what was read found no room; the query may go on again, and reads a newer view.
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
                // The scan counts as running until the turn is over, also where nobody waits for it.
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

    /// Has a file looked at, and repaired, that was found damaged by reading it here.
    fn suspect(&self, shard: ShardId, error: &QueryError) {
        if let QueryError::Damaged { range: Some(range), .. } = error {
            // A scrubber that does not run now looks at every file soon after it starts.
            let _ = scrubber_seat(&self.site, shard).cast(ScrubberMessage::Look(Suspect::Segment(range.first)));
        }
    }

    /// Spends a turn on a scan; its time is added to those of the part.
    async fn work<T: Send + 'static>(
        &self,
        shard: ShardId,
        turn: Turn,
        made: &mut Made,
        work: impl FnOnce(&Turn, Instant) -> Result<T, QueryError> + Send + 'static,
    ) -> Result<T, QueryError> {
        let (outcome, waited, worked) = spend(&self.site, turn, work).await.ok_or_else(|| {
            let what = "the scan panicked; the log says where".to_owned();
            QueryError::Storage { shard, what }
        })?;
        made.waited += micros(waited);
        made.scanned += micros(worked);
        outcome
    }

    /// Tries every other replica once, for the leader's copy is damaged.
    async fn read_elsewhere(
        &self,
        shard: ShardId,
        damaged_on: NodeId,
        request: &Arc<ShardRequest>,
        at_least: u64,
        deadline: Instant,
        damage: QueryError,
    ) -> Result<ShardAnswer, QueryError> {
        tracing::error!(name: "corrupt_segment_read", %shard, node = damaged_on.0, error = %damage, "stored records are damaged, other replicas are asked");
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
                Err(Refusal::NotNow(why)) => unreached = Some(format!("{damage}; node {node} may have a copy: {why}")),
            }
        }
        Err(unreached.map_or(damage, |why| QueryError::Unavailable { shard, why }))
    }

    /// Reads a shard on another node: again where the answer found no room, once the query may go on.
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

    /// Whether the replica of this node follows its group: what it applies is what the group applies.
    pub(super) fn follows(&self, shard: ShardId) -> bool {
        let standing = self.site.board.standing(shard);
        standing.is_some_and(|standing| standing.phase == Phase::Serving && standing.leader.is_some())
    }
}

/// Reads on until the scan is done or its turn is over.
fn advance(mut underway: Underway, turn: &Turn, began: Instant, stop: &AtomicBool) -> Result<Outcome, QueryError> {
    let stopped = || stop.load(Ordering::Relaxed);
    let (at_records, paused, mut looked) = (Cell::new(None), Cell::new(false), began);
    let pace = || {
        if stopped() {
            return Pace::Stop;
        }
        // Reading a block up to its first record counts for nothing: it is done again after a pause.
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
            // A core idles while a turn is handed on, so a query that is alone keeps its turn.
            if must_end || turn.holds_up_others() {
                return Ok(Outcome::More(Box::new(underway)));
            }
            looked = Instant::now();
        }
    }
}

/// Spends a turn on a worker thread; answers the outcome, how long it had waited, and how long it worked. `None`: it panicked.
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
        // Who does not wait any more needs no outcome.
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
        rmp_serde::to_vec(self).expect("plain data always encodes").into()
    }

    /// Reads what another node encoded; anything else is one that may be asked again.
    pub(super) fn decode(bytes: &[u8]) -> Self {
        rmp_serde::from_slice(bytes)
            .unwrap_or_else(|_| Self::NotNow("its node answered what this one cannot read".into()))
    }
}
