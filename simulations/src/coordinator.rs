//! Runs the coordinator of consumer groups between model consumers and a real catalogue, without a cluster.
//!
//! Consumers stall, crash and leave, and responses are delayed or lost. Stores are slow, fail, or have an unknown outcome. After a failover,
//! the deposed coordinator may go on serving its members for a while.
//!
//! Checks:
//! - Every request gets exactly one response, of its own kind, unless its coordinator has ended.
//! - A generation never gives a partition two owners.
//! - A stored offset never goes back, and a commit is stored when it is acknowledged.
//! - After the faults, each group becomes stable with all its consumers, and their commits are stored.
//! - Once the consumers are gone, the coordinator uses no memory.

mod consumer;
mod ledger;

use std::collections::BTreeMap;
use std::mem::discriminant;
use std::rc::Rc;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use consumer::ModelConsumer;
use ledger::GroupLedger;
use millpond_core::cluster::{
    Catalogue, ClusterCommand, ClusterCommandOutcome, ClusterMember, ClusterState, cluster_id,
};
use millpond_core::id::{ClusterVersion, DataDirId, NodeId, RaftIndex, ReplicaId};
use millpond_core::kafka::api::groups::{GroupRequest, GroupResponse};
use millpond_core::kafka::error::ErrorCode;
use millpond_core::kafka::groups::{Coordinator, Effect, Event, GroupId, GroupPhase, Now};

use crate::environment::EPOCH;
use crate::generator::SimRng;

/// The planted bugs that this simulation detects.
pub const MUTANTS: [&str; 3] = ["commit-acknowledged-early", "offset-read-overtakes-commit", "stale-member-commits"];

const FAULTS_FOR: Duration = Duration::from_secs(120);
/// Longer than a stall, a lost JoinGroup and a rebalance together.
const SETTLES_WITHIN: Duration = Duration::from_secs(60);
/// Longer than any session.
const STABLE_FOR: Duration = Duration::from_secs(10);
/// The longest stall of a consumer, a store, or the last request of a crashed consumer.
const STALL_MS_MAX: u64 = 12_000;
/// Less than a consumer's patience, so its requests arrive in order. Kafka also stores reordered commits of one member as they arrive.
const REQUEST_DELAY_MS_MAX: u64 = 300;

/// How often each situation occurred.
pub type Coverage = BTreeMap<&'static str, u64>;

/// Returns a cluster of one node that accepts committed offsets.
pub(crate) fn formed_cluster() -> ClusterState {
    let (mut cluster, data_dirs) = (ClusterState::default(), BTreeMap::from([(NodeId(1), DataDirId(1))]));
    let members = [(NodeId(1), ClusterMember::new(DataDirId(1), "host:1".to_owned(), String::new()))].into();
    let form = ClusterCommand::Form { cluster: cluster_id(&data_dirs), members, highest_replica: ReplicaId(1) };
    for (index, command) in (1..).zip([form, ClusterCommand::RaiseLevel { level: ClusterVersion::KAFKA }]) {
        cluster.apply(RaftIndex(index), &command.encode()).expect("the command is valid");
    }
    cluster
}

/// Applies a change of the current coordinator, which the catalogue must accept.
pub(crate) fn store(cluster: &mut ClusterState, command: &ClusterCommand) -> Result<()> {
    let outcome = cluster.apply(RaftIndex(cluster.applied().0 + 1), &command.encode())?;
    ensure!(outcome == ClusterCommandOutcome::CatalogueChanged, "the catalogue refused a change: {outcome:?}");
    Ok(())
}

/// The number of a request, and a handle that shows whether the coordinator has dropped it.
type Reply = (u64, Rc<()>);

/// The coordinator of one term.
struct Term {
    coordinator: Coordinator<Reply>,
    began: Duration,
    /// The catalogue as its node knows it.
    catalogue: Catalogue,
    storing: Option<ClusterCommand>,
    /// The consumer and the contents of each request that has no response yet.
    unanswered: BTreeMap<u64, (usize, GroupRequest)>,
    replies: Rc<()>,
}

enum Action {
    /// A consumer sends its next request.
    Send(usize),
    Arrive {
        term: u64,
        consumer: usize,
        number: u64,
        request: GroupRequest,
    },
    /// A consumer gets a response, or gives up on it.
    Receive {
        consumer: usize,
        number: u64,
        response: Option<GroupResponse>,
    },
    /// The outstanding change of a term is decided.
    Decide(u64),
    Failover,
    /// A deposed coordinator learns of it.
    End(u64),
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Stage {
    Faults,
    Calm,
    /// Each consumer leaves or crashes, for good.
    Ending,
}

struct World {
    rng: SimRng,
    stage: Stage,
    /// Faults of consumers and responses hit one request in this many.
    rarity: u64,
    now: Duration,
    /// Ordered by time, and then by when they were planned.
    planned: BTreeMap<(Duration, u64), Action>,
    last_number: u64,
    cluster: ClusterState,
    /// The coordinators that are running. All but the one of `term` are deposed.
    terms: BTreeMap<u64, Term>,
    term: u64,
    groups: Vec<GroupLedger>,
    consumers: Vec<ModelConsumer>,
    seen: Coverage,
}

/// Runs one seed.
pub fn run(seed: u64) -> Result<Coverage> {
    let mut world = World::new(seed);
    world.run().with_context(|| format!("at {:?}", world.now))?;
    Ok(world.seen)
}

impl World {
    fn new(seed: u64) -> Self {
        let mut rng = SimRng::new(seed, "consumer groups");
        let group = |selector: &str| {
            let id = GroupId { tenant: "acme".to_owned(), name: "billing".to_owned(), selector: selector.to_owned() };
            GroupLedger::new(id)
        };
        let groups = vec![group(""), group(r#"{env="prod"}"#)];
        let sizes = [rng.between(2, 5), rng.between(1, 2)];
        let members = sizes.into_iter().enumerate().flat_map(|(group, size)| (0..size).map(move |slot| (group, slot)));
        let consumers = members.map(|(group, slot)| ModelConsumer::new(&mut rng, group, slot)).collect();
        Self {
            rarity: rng.log_uniform(15, 150),
            rng,
            stage: Stage::Faults,
            now: Duration::ZERO,
            planned: BTreeMap::new(),
            last_number: 0,
            cluster: formed_cluster(),
            terms: BTreeMap::new(),
            term: 0,
            groups,
            consumers,
            seen: Coverage::new(),
        }
    }

    fn run(&mut self) -> Result<()> {
        self.begin_term();
        (0..self.consumers.len()).for_each(|consumer| self.plan_within(5_000, Action::Send(consumer)));
        for _ in 0..self.rng.below(6) {
            let at = Duration::from_millis(self.rng.below(FAULTS_FOR.as_millis() as u64));
            self.plan(at, Action::Failover);
        }
        self.run_for(Stage::Faults, FAULTS_FOR)?;
        self.run_for(Stage::Calm, SETTLES_WITHIN)?;
        let (generations, positions) = (self.stable_generations()?, self.positions());
        self.run_for(Stage::Calm, STABLE_FOR)?;
        ensure!(self.stable_generations()? == generations, "a group rebalances without a cause");
        for (group, partition, position) in positions {
            ensure!(self.groups[group].stored(partition) >= position, "partition {partition} is not committed");
        }
        self.run_for(Stage::Ending, 2 * STABLE_FOR)?;
        let Term { coordinator, unanswered, .. } = &self.terms[&self.term];
        ensure!(unanswered.is_empty(), "requests have no response: {unanswered:?}");
        ensure!(coordinator.bytes() == 0, "{} bytes are in use without a consumer", coordinator.bytes());
        Ok(())
    }

    /// Returns the group, the partition and the position of everything that the consumers own.
    fn positions(&self) -> Vec<(usize, i32, i64)> {
        let owned = self.consumers.iter().flat_map(|consumer| {
            consumer.positions.iter().map(|(partition, position)| (consumer.group, *partition, *position))
        });
        owned.collect()
    }

    /// Checks that each group is stable, and that its consumers share all partitions.
    fn stable_generations(&self) -> Result<Vec<i32>> {
        let generation = |(index, group): (usize, &GroupLedger)| {
            let described = self.terms[&self.term].coordinator.describe(&group.id).context("a group is empty")?;
            let consumers = || self.consumers.iter().filter(|consumer| consumer.group == index);
            let mut owned: Vec<i32> = consumers().flat_map(|consumer| consumer.positions.keys().copied()).collect();
            owned.sort_unstable();
            ensure!(
                described.phase == GroupPhase::Stable
                    && described.members.len() == consumers().count()
                    && owned.iter().copied().eq(consumer::PARTITIONS),
                "a group is not stable after the faults: its consumers own {owned:?} in {described:?}"
            );
            Ok(described.generation)
        };
        self.groups.iter().enumerate().map(generation).collect()
    }

    fn run_for(&mut self, stage: Stage, time: Duration) -> Result<()> {
        let end = self.now + time;
        self.stage = stage;
        loop {
            let ticks = self.terms.iter().map(|(number, term)| (term.began + term.coordinator.next_tick(), *number));
            let (tick, term) = ticks.min().expect("the current coordinator is running");
            let next = self.planned.first_key_value().map_or(end, |((at, _), _)| *at);
            self.now = self.now.max(tick.min(next).min(end));
            if self.now == end {
                return Ok(());
            } else if tick <= next {
                self.handle(term, Event::Tick)?;
                let Term { coordinator, began, .. } = &self.terms[&term];
                ensure!(*began + coordinator.next_tick() > self.now, "the coordinator asks for ticks without a pause");
            } else if let Some((_, action)) = self.planned.pop_first() {
                self.act(action)?;
            }
        }
    }

    fn number(&mut self) -> u64 {
        self.last_number += 1;
        self.last_number
    }

    fn plan(&mut self, delay: Duration, action: Action) {
        let key = (self.now + delay, self.number());
        self.planned.insert(key, action);
    }

    fn plan_within(&mut self, delay_ms_max: u64, action: Action) {
        let delay = Duration::from_millis(self.rng.between(1, delay_ms_max));
        self.plan(delay, action);
    }

    fn saw(&mut self, what: &'static str) {
        *self.seen.entry(what).or_default() += 1;
    }

    /// Decides whether a fault occurs, and counts it.
    fn fault(&mut self, what: &'static str, one_in: u64) -> bool {
        let occurs = self.stage == Stage::Faults && self.rng.one_in(one_in);
        if occurs {
            self.saw(what);
        }
        occurs
    }

    fn act(&mut self, action: Action) -> Result<()> {
        match action {
            Action::Send(consumer) => self.send(consumer),
            Action::Arrive { term, consumer, number, request } => self.arrive(term, consumer, number, request)?,
            Action::Receive { consumer, number, response } => self.receive(consumer, number, response)?,
            Action::Decide(term) => self.decide(term)?,
            Action::Failover => {
                self.saw("failover");
                self.plan_within(STALL_MS_MAX, Action::End(self.term));
                self.fail_over()?;
            }
            Action::End(term) => drop(self.terms.remove(&term)),
        }
        Ok(())
    }

    fn send(&mut self, index: usize) {
        let (crashes, number) = (self.fault("consumer crashed", 2 * self.rarity), self.number());
        let leaves = self.fault("consumer left", 2 * self.rarity) || self.stage == Stage::Ending && self.rng.one_in(2);
        let consumer = &mut self.consumers[index];
        let request = if leaves { consumer.leave() } else { consumer.request(&mut self.rng) };
        let (term, patience) = (*consumer.term.get_or_insert(self.term), consumer.patience());
        let delay_ms_max = if crashes { STALL_MS_MAX } else { self.rng.log_uniform(1, REQUEST_DELAY_MS_MAX) };
        self.plan_within(delay_ms_max, Action::Arrive { term, consumer: index, number, request });
        if self.stage == Stage::Ending {
            return;
        }
        if crashes || leaves {
            self.consumers[index].restart();
            let down_ms_max = self.rng.log_uniform(10, STALL_MS_MAX);
            self.plan_within(down_ms_max, Action::Send(index));
        } else {
            self.consumers[index].awaits = Some(number);
            self.plan(patience, Action::Receive { consumer: index, number, response: None });
        }
    }

    fn arrive(&mut self, term: u64, consumer: usize, number: u64, request: GroupRequest) -> Result<()> {
        let is_deposed = term != self.term;
        // A node confirms that it leads before it reads offsets.
        let is_refused = is_deposed && matches!(request, GroupRequest::ReadOffsets(_));
        let Some(running) = self.terms.get_mut(&term).filter(|_| !is_refused) else {
            let response = Some(request.refusal(ErrorCode::NotCoordinator));
            self.plan_within(10, Action::Receive { consumer, number, response });
            return Ok(());
        };
        running.unanswered.insert(number, (consumer, request.clone()));
        let reply = (number, Rc::clone(&running.replies));
        if is_deposed {
            self.saw("request to a deposed coordinator");
        }
        let ledger = &mut self.groups[self.consumers[consumer].group];
        ledger.note_request(number, &request);
        let group = ledger.id.clone();
        self.handle(term, Event::Request { group, request, reply })
    }

    fn receive(&mut self, index: usize, number: u64, response: Option<GroupResponse>) -> Result<()> {
        let consumer = &mut self.consumers[index];
        if consumer.awaits.take_if(|awaited| *awaited == number).is_some() {
            let pause_ms_max = consumer.receive(response)?;
            let stalls = self.fault("consumer stalled", self.rarity);
            self.plan_within(if stalls { STALL_MS_MAX } else { pause_ms_max }, Action::Send(index));
        }
        Ok(())
    }

    fn begin_term(&mut self) {
        self.term += 1;
        let catalogue = self.cluster.catalogue().clone();
        let coordinator = Coordinator::new(catalogue.clone(), self.rng.next_u64());
        let (storing, unanswered, replies) = Default::default();
        self.terms.insert(self.term, Term { coordinator, began: self.now, catalogue, storing, unanswered, replies });
    }

    /// Starts the next coordinator. The outstanding change is stored before that or never, and nobody learns which.
    fn fail_over(&mut self) -> Result<()> {
        let outstanding = self.terms.get_mut(&self.term).and_then(|term| term.storing.take());
        if let Some(command) = outstanding.filter(|_| self.rng.one_in(2)) {
            self.saw("stored without a response");
            self.store(&command)?;
        }
        self.begin_term();
        Ok(())
    }

    fn store(&mut self, command: &ClusterCommand) -> Result<()> {
        store(&mut self.cluster, command)?;
        self.groups.iter_mut().try_for_each(|group| group.read_stored(self.cluster.catalogue()))
    }

    fn decide(&mut self, number: u64) -> Result<()> {
        let is_current = number == self.term;
        if is_current && self.fault("store with an unknown outcome", 4 * self.rarity) {
            self.fail_over()?;
            return self.act(Action::End(number));
        }
        let Some(command) = self.terms.get_mut(&number).and_then(|term| term.storing.take()) else { return Ok(()) };
        let is_stored = is_current && !self.fault("store failed", 12);
        if is_stored {
            self.store(&command)?;
        }
        let term = self.terms.get_mut(&number).expect("it had a change");
        if is_current {
            term.catalogue = self.cluster.catalogue().clone();
        }
        let catalogue = term.catalogue.clone();
        self.handle(number, Event::Stored { is_stored, catalogue })
    }

    fn handle(&mut self, number: u64, event: Event<Reply>) -> Result<()> {
        let term = self.terms.get_mut(&number).expect("the coordinator is running");
        let wall = EPOCH + i64::try_from(self.now.as_nanos())?;
        let now = Now { elapsed: self.now - term.began, wall, removal: wall };
        for effect in term.coordinator.handle(now, event) {
            match effect {
                Effect::Respond((request, _), response) => self.respond(number, request, response)?,
                Effect::Store(command) => {
                    let earlier = self.terms.get_mut(&number).and_then(|term| term.storing.replace(command));
                    ensure!(earlier.is_none(), "two changes are outstanding");
                    let is_slow = self.fault("store slow", self.rarity);
                    self.plan_within(if is_slow { STALL_MS_MAX } else { 30 }, Action::Decide(number));
                }
                Effect::Rebalanced => self.saw("rebalance"),
            }
        }
        let Term { coordinator, unanswered, replies, .. } = &self.terms[&number];
        ensure!(Rc::strong_count(replies) == 1 + unanswered.len(), "one of {unanswered:?} was dropped");
        for group in &mut self.groups {
            if coordinator.groups().all(|(id, _)| *id != group.id) {
                group.forget_generations(number);
            }
        }
        Ok(())
    }

    fn respond(&mut self, term: u64, number: u64, response: GroupResponse) -> Result<()> {
        let unanswered = self.terms.get_mut(&term).and_then(|term| term.unanswered.remove(&number));
        let (consumer, request) = unanswered.with_context(|| format!("{response:?} answers no request"))?;
        let is_of_its_kind = discriminant(&request.refusal(ErrorCode::None)) == discriminant(&response);
        ensure!(is_of_its_kind, "{response:?} answers {request:?}");
        if let Some(what) = self.groups[self.consumers[consumer].group].check(term, number, &request, &response)? {
            self.saw(what);
        }
        if !self.fault("response lost", self.rarity) {
            let delay_ms_max = if self.fault("response delayed", self.rarity) { STALL_MS_MAX } else { 20 };
            self.plan_within(delay_ms_max, Action::Receive { consumer, number, response: Some(response) });
        }
        Ok(())
    }
}
