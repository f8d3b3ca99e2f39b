//! Cross-checks the history checker against a general linearizability checker (Wing and Gong's algorithm, from `todc-utils`).
//!
//! A model with randomly interleaved clients generates small single-shard histories. These are then mutated at random: records are swapped
//! or dropped, reads made stale, and calls moved in time. Both checkers must reach the same verdict.
//!
//! For the general checker, each record is a separate operation that follows the previous record of its request, because requests are not
//! atomic. A "maybe" append that is stored completes after all other operations; one that is not stored never happened. Local reads and
//! tails may be stale, so their calls start before all others. The final content is one last read. The model does not cover record bytes,
//! multiple shards or diverging replicas.

use std::collections::{BTreeMap, VecDeque};

use millpond_core::id::{NodeId, Offset, ShardId};
use millpond_core::random::SeededRng;
use millpond_simulations::history::{AppendResult, ClientHistory, HistoryLogicalTime, SentRecord, StoredRecord, check};
use todc_utils::{Action, Specification, WGLChecker};

const SHARD: ShardId = ShardId(0);
const NODES: [NodeId; 2] = [NodeId(1), NodeId(2)];
const PROCESSES: u64 = 3;
const OPERATIONS_MIN: u64 = 2;
const OPERATIONS_MAX: u64 = 6;
/// The size of each writing client's range of record ids, so that a count query can tell which client wrote a record.
const IDS_PER_PRODUCER: u64 = 100;
/// No record has this id.
const UNSENT: u64 = 999;
const CASES: u64 = 30_000;

/// A call and its response.
#[derive(Clone, Debug)]
enum ModelClientCall {
    Append { ids: Vec<u64>, outcome: AppendResult },
    Read { from: usize, ids: Vec<u64>, end: usize },
    Local { from: usize, ids: Vec<u64> },
    Shown { offset: usize, id: u64 },
    Search { id: u64, found: u64 },
    Count { producer: u64, count: u64 },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum CallBoundary {
    Begin,
    End,
}

/// A small history: the calls, their start and end events in order, and the shard's final content.
#[derive(Clone, Debug, Default)]
struct SmallHistory {
    operations: Vec<ModelClientCall>,
    edges: Vec<(usize, CallBoundary)>,
    content: Vec<u64>,
}

/// A call in progress.
#[derive(Debug)]
struct PendingCall {
    operation: usize,
    /// The records that an append has yet to store.
    left: VecDeque<u64>,
    /// Whether this call is a read or query that has not taken its result from the model shard yet.
    must_observe: bool,
}

/// A model of a correct shard and its clients.
struct CorrectShardModel<'a> {
    rng: &'a mut SeededRng,
    counts: bool,
    small: SmallHistory,
    sent: u64,
    pending_calls: [Option<PendingCall>; PROCESSES as usize],
    /// Records of abandoned appends, which may still be stored.
    late: VecDeque<u64>,
}

impl SmallHistory {
    /// Generates a linearizable history.
    fn generate(rng: &mut SeededRng, counts: bool) -> Self {
        let mut model = CorrectShardModel {
            rng,
            counts,
            small: Self::default(),
            sent: 0,
            pending_calls: [None, None, None],
            late: VecDeque::new(),
        };
        let operations = OPERATIONS_MIN + model.rng.below(OPERATIONS_MAX - OPERATIONS_MIN + 1);
        while (model.small.operations.len() as u64) < operations || model.pending_calls.iter().any(Option::is_some) {
            model.step(operations as usize);
        }
        model.small
    }

    /// Applies one random mutation. The result may still be linearizable.
    fn mutate(&mut self, rng: &mut SeededRng) {
        match rng.below(7) {
            0 => self.mutate_content(rng),
            1 => self.swap_records(rng),
            2..=3 => self.move_edge(rng),
            4..=5 => {
                let at = pick(rng, self.operations.len());
                self.operations[at].mutate(rng, &self.content);
            }
            _ => {
                if let Some(last) = self.edges.iter().rposition(|(_, edge)| *edge == CallBoundary::End) {
                    self.edges.remove(last);
                }
            }
        }
    }

    fn mutate_content(&mut self, rng: &mut SeededRng) {
        let length = self.content.len();
        let (one, other) = (pick(rng, length), pick(rng, length));
        match rng.below(4) {
            _ if length == 0 => self.content.push(UNSENT),
            0 => self.content.swap(one, other),
            1 => drop(self.content.remove(one)),
            2 => self.content.insert(one, self.content[other]),
            _ => self.content.insert(one, UNSENT),
        }
    }

    /// Swaps two records, both in the content and in every response.
    fn swap_records(&mut self, rng: &mut SeededRng) {
        let length = self.content.len();
        if length < 2 {
            return;
        }
        let at = pick(rng, length - 1);
        let (one, other) = (self.content[at], self.content[at + 1]);
        let swap = |id: &mut u64| {
            *id = if *id == one {
                other
            } else if *id == other {
                one
            } else {
                *id
            }
        };
        self.content.iter_mut().for_each(swap);
        for operation in &mut self.operations {
            match operation {
                ModelClientCall::Read { ids, .. } | ModelClientCall::Local { ids, .. } => ids.iter_mut().for_each(swap),
                ModelClientCall::Shown { id, .. } | ModelClientCall::Search { id, .. } => swap(id),
                ModelClientCall::Append { .. } | ModelClientCall::Count { .. } => {}
            }
        }
    }

    /// Moves a start or end event past its neighbours, keeping each call's start before its end.
    fn move_edge(&mut self, rng: &mut SeededRng) {
        let mut at = pick(rng, self.edges.len());
        for _ in 0..=rng.below(4) {
            if at + 1 < self.edges.len() && self.edges[at].0 != self.edges[at + 1].0 {
                self.edges.swap(at, at + 1);
                at += 1;
            }
        }
    }
}

impl ModelClientCall {
    fn mutate(&mut self, rng: &mut SeededRng, content: &[u64]) {
        match self {
            Self::Append { outcome, .. } => {
                *outcome = [AppendResult::Stored, AppendResult::Maybe, AppendResult::Refused][pick(rng, 3)];
            }
            Self::Read { from, ids, end } => match rng.below(4) {
                0 => *end = pick(rng, content.len() + 2),
                1 => {
                    *end = pick(rng, content.len() + 1);
                    *ids = content.get(*from..*end).unwrap_or_default().to_vec();
                }
                2 => *from = pick(rng, content.len() + 1),
                _ => mutate_ids(rng, ids),
            },
            Self::Local { from, ids } => match rng.below(3) {
                0 => *from = pick(rng, content.len() + 1),
                1 => *ids = content.get(*from..).unwrap_or_default().to_vec(),
                _ => mutate_ids(rng, ids),
            },
            Self::Shown { offset, .. } => *offset = pick(rng, content.len() + 1),
            Self::Search { found, .. } => *found = rng.below(3),
            Self::Count { count, .. } => *count = rng.below(4),
        }
    }
}

fn mutate_ids(rng: &mut SeededRng, ids: &mut Vec<u64>) {
    let (one, other) = (pick(rng, ids.len()), pick(rng, ids.len()));
    match rng.below(3) {
        _ if ids.is_empty() => ids.push(UNSENT),
        0 => ids.swap(one, other),
        1 => drop(ids.remove(one)),
        _ => ids[one] = UNSENT,
    }
}

fn pick(rng: &mut SeededRng, length: usize) -> usize {
    rng.below(length as u64) as usize
}

impl CorrectShardModel<'_> {
    /// Advances a random process by one step.
    fn step(&mut self, operations: usize) {
        if self.rng.below(3) == 0
            && let Some(id) = self.late.pop_front()
            && self.rng.below(2) == 0
        {
            self.small.content.push(id);
        }
        let process = pick(self.rng, self.pending_calls.len());
        match self.pending_calls[process].take() {
            None if self.small.operations.len() < operations => self.begin(process),
            None => {}
            Some(flight) => self.pending_calls[process] = self.advance(flight),
        }
    }

    fn begin(&mut self, process: usize) {
        let number = self.small.operations.len();
        let length = self.small.content.len();
        let mut flight = PendingCall { operation: number, left: VecDeque::new(), must_observe: true };
        let operation = match self.rng.below(if self.counts { 13 } else { 11 }) {
            0..=4 => {
                let ids: Vec<u64> = (0..=self.rng.below(2)).map(|_| self.next_id(process)).collect();
                let refused = self.rng.below(8) == 0;
                flight.left.extend(ids.iter().filter(|_| !refused));
                flight.must_observe = false;
                ModelClientCall::Append {
                    ids,
                    outcome: if refused { AppendResult::Refused } else { AppendResult::Stored },
                }
            }
            5..=7 => ModelClientCall::Read { from: 0, ids: Vec::new(), end: 0 },
            8 => {
                let from = pick(self.rng, length + 1);
                let shown = pick(self.rng, length - from + 1);
                let ids = self.small.content[from..from + shown].to_vec();
                return self.show(ModelClientCall::Local { from, ids });
            }
            9 if length > 0 => {
                let offset = pick(self.rng, length);
                return self.show(ModelClientCall::Shown { offset, id: self.small.content[offset] });
            }
            9..=10 => ModelClientCall::Search { id: self.any_id(), found: 0 },
            _ => ModelClientCall::Count { producer: self.rng.below(PROCESSES), count: 0 },
        };
        self.small.operations.push(operation);
        self.small.edges.push((number, CallBoundary::Begin));
        self.pending_calls[process] = Some(flight);
    }

    fn next_id(&mut self, process: usize) -> u64 {
        self.sent += 1;
        process as u64 * IDS_PER_PRODUCER + self.sent
    }

    /// Returns a random id that was sent, or 0 if there is none.
    fn any_id(&mut self) -> u64 {
        let appended = self.small.operations.iter().filter_map(|operation| match operation {
            ModelClientCall::Append { ids, .. } => Some(ids),
            ModelClientCall::Read { .. }
            | ModelClientCall::Local { .. }
            | ModelClientCall::Shown { .. }
            | ModelClientCall::Search { .. }
            | ModelClientCall::Count { .. } => None,
        });
        let ids: Vec<u64> = appended.flatten().copied().collect();
        ids.get(pick(self.rng, ids.len())).copied().unwrap_or_default()
    }

    fn show(&mut self, operation: ModelClientCall) {
        self.small.edges.push((self.small.operations.len(), CallBoundary::End));
        self.small.operations.push(operation);
    }

    /// Advances a call: stores a record, observes the shard, responds, or gives up.
    fn advance(&mut self, mut flight: PendingCall) -> Option<PendingCall> {
        let ended = (flight.operation, CallBoundary::End);
        if self.rng.below(6) == 0 {
            self.late.append(&mut flight.left);
            if let ModelClientCall::Append { outcome, .. } = &mut self.small.operations[flight.operation]
                && *outcome == AppendResult::Stored
            {
                *outcome = AppendResult::Maybe;
                self.small.edges.extend((self.rng.below(2) == 0).then_some(ended));
            }
            return None;
        }
        if let Some(id) = flight.left.pop_front() {
            self.small.content.push(id);
            return Some(flight);
        }
        if flight.must_observe {
            flight.must_observe = false;
            self.observe(flight.operation);
            return Some(flight);
        }
        self.small.edges.push(ended);
        None
    }

    fn observe(&mut self, number: usize) {
        let content = &self.small.content;
        match &mut self.small.operations[number] {
            ModelClientCall::Read { from, ids, end } => {
                *end = content.len();
                *from = pick(self.rng, 2).min(*end);
                *ids = content[*from..].to_vec();
                ids.truncate(ids.len() - pick(self.rng, 2).min(ids.len()));
            }
            ModelClientCall::Search { id, found } => *found = u64::from(content.contains(id)),
            ModelClientCall::Count { producer, count } => *count = produced(content, *producer),
            ModelClientCall::Append { .. } | ModelClientCall::Local { .. } | ModelClientCall::Shown { .. } => {}
        }
    }
}

fn produced(content: &[u64], producer: u64) -> u64 {
    content.iter().filter(|id| *id / IDS_PER_PRODUCER == producer).count() as u64
}

/// Returns the violations found by the history checker.
fn direct(small: &SmallHistory) -> Vec<String> {
    let mut history = ClientHistory::default();
    let mut calls: BTreeMap<usize, HistoryLogicalTime> = BTreeMap::new();
    let at = |offset: &usize| Offset(*offset as u64);
    for (number, edge) in &small.edges {
        match (&small.operations[*number], edge) {
            (ModelClientCall::Append { ids, .. }, CallBoundary::Begin) => {
                let records = ids.iter().map(|id| SentRecord { id: *id, digest: 0, stream: 1, shard: Some(SHARD) });
                let producer = ids[0] / IDS_PER_PRODUCER;
                calls.insert(*number, history.begin_append(producer, records.collect()));
            }
            (ModelClientCall::Append { outcome, .. }, CallBoundary::End) => history.end_append(calls[number], *outcome),
            (ModelClientCall::Read { from, .. }, CallBoundary::Begin) => {
                calls.insert(*number, history.begin_read(NODES[0], SHARD, at(from)));
            }
            (ModelClientCall::Read { ids, end, .. }, CallBoundary::End) => {
                history.end_read(calls[number], ids.clone(), at(end))
            }
            (ModelClientCall::Search { id, .. }, CallBoundary::Begin) => {
                calls.insert(*number, history.begin_search(*id));
            }
            (ModelClientCall::Search { found, .. }, CallBoundary::End) => history.end_search(calls[number], *found),
            (ModelClientCall::Count { producer, .. }, CallBoundary::Begin) => {
                calls.insert(*number, history.begin_count(*producer));
            }
            (ModelClientCall::Count { count, .. }, CallBoundary::End) => history.end_count(calls[number], *count),
            (ModelClientCall::Local { from, ids }, _) => history.local_read(NODES[1], SHARD, at(from), ids.clone()),
            (ModelClientCall::Shown { offset, id }, _) => {
                let tail = history.open_tail(BTreeMap::from([(SHARD, at(offset))]));
                history.record_tail_output(tail, SHARD, at(offset), *id);
            }
        }
    }
    let held =
        (0..).zip(&small.content).map(|(offset, id)| StoredRecord { offset: Offset(offset), id: *id, digest: 0 });
    let held: Vec<StoredRecord> = held.collect();
    for node in NODES {
        history.final_content(node, SHARD, held.clone());
    }
    check(&history)
}

/// The sequential specification of a shard, for the general-purpose linearizability checker.
struct ShardSpecification;

#[derive(Clone, Debug)]
enum AtomicShardOperation {
    Append { id: u64, behind: Option<u64> },
    Read { from: usize, ids: Vec<u64>, end: usize },
    Shown { from: usize, ids: Vec<u64> },
    Search { id: u64, found: u64 },
    Count { producer: u64, count: u64 },
}

impl Specification for ShardSpecification {
    type State = Vec<u64>;
    type Operation = AtomicShardOperation;

    fn init() -> Vec<u64> {
        Vec::new()
    }

    fn apply(step: &AtomicShardOperation, state: &Vec<u64>) -> (bool, Vec<u64>) {
        let shows = |from: usize, ids: &[u64]| ids.is_empty() || state.get(from..from + ids.len()) == Some(ids);
        let valid = match step {
            AtomicShardOperation::Append { id, behind } if behind.is_none_or(|behind| state.contains(&behind)) => {
                return (true, state.iter().chain([id]).copied().collect());
            }
            AtomicShardOperation::Append { .. } => false,
            AtomicShardOperation::Read { from, ids, end } => state.len() == *end && shows(*from, ids),
            AtomicShardOperation::Shown { from, ids } => shows(*from, ids),
            AtomicShardOperation::Search { id, found } => {
                state.iter().filter(|held| *held == id).count() as u64 == *found
            }
            AtomicShardOperation::Count { producer, count } => produced(state, *producer) == *count,
        };
        (valid, state.clone())
    }
}

/// When a client call may take effect, for the general-purpose linearizability checker.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum EffectInterval {
    /// The call takes effect between its start and its response.
    Call,
    /// The call takes effect at any time before its response, so it may be stale.
    Before,
    /// The call takes effect at any time after its start.
    Since,
}

/// Splits a client call into atomic operations for the general-purpose checker. A call without a response has none, unless it is an append.
fn steps(operation: &ModelClientCall, ended: bool, content: &[u64]) -> (Vec<AtomicShardOperation>, EffectInterval) {
    match operation {
        ModelClientCall::Append { ids, outcome } => {
            let stored = ended && *outcome == AppendResult::Stored;
            let refused = ended && *outcome == AppendResult::Refused;
            let mut behind = None;
            let known = ids.iter().filter(|id| !refused && (stored || content.contains(id)));
            let steps = known.map(|id| AtomicShardOperation::Append { id: *id, behind: behind.replace(*id) });
            (steps.collect(), if stored { EffectInterval::Call } else { EffectInterval::Since })
        }
        ModelClientCall::Read { .. }
        | ModelClientCall::Local { .. }
        | ModelClientCall::Shown { .. }
        | ModelClientCall::Search { .. }
        | ModelClientCall::Count { .. }
            if !ended =>
        {
            (Vec::new(), EffectInterval::Call)
        }
        ModelClientCall::Read { from, ids, end } => {
            (vec![AtomicShardOperation::Read { from: *from, ids: ids.clone(), end: *end }], EffectInterval::Call)
        }
        ModelClientCall::Local { from, ids } => {
            (vec![AtomicShardOperation::Shown { from: *from, ids: ids.clone() }], EffectInterval::Before)
        }
        ModelClientCall::Shown { offset, id } => {
            (vec![AtomicShardOperation::Shown { from: *offset, ids: vec![*id] }], EffectInterval::Before)
        }
        ModelClientCall::Search { id, found } => {
            (vec![AtomicShardOperation::Search { id: *id, found: *found }], EffectInterval::Call)
        }
        ModelClientCall::Count { producer, count } => {
            (vec![AtomicShardOperation::Count { producer: *producer, count: *count }], EffectInterval::Call)
        }
    }
}

/// Returns true if the general-purpose checker finds the history linearizable. Each atomic operation is modelled as a separate process.
fn general(small: &SmallHistory) -> bool {
    let (mut before, mut during, mut after) = (Vec::new(), Vec::new(), Vec::new());
    let mut processes = 0..;
    for (number, operation) in small.operations.iter().enumerate() {
        let begun = small.edges.iter().position(|edge| *edge == (number, CallBoundary::Begin));
        let ended = small.edges.iter().position(|edge| *edge == (number, CallBoundary::End));
        let (steps, span) = steps(operation, ended.is_some(), &small.content);
        for (step, process) in steps.into_iter().zip(&mut processes) {
            let (call, response) = ((process, Action::Call(step.clone())), (process, Action::Response(step)));
            match (span, begun, ended) {
                (EffectInterval::Before, _, Some(ended)) => {
                    before.push(call);
                    during.push((ended, response));
                }
                (EffectInterval::Call, Some(begun), Some(ended)) => during.extend([(begun, call), (ended, response)]),
                (EffectInterval::Since, Some(begun), _) => {
                    during.push((begun, call));
                    after.push(response);
                }
                (EffectInterval::Before | EffectInterval::Call | EffectInterval::Since, _, _) => {
                    panic!("{operation:?} has steps but no start or end event")
                }
            }
        }
    }
    during.sort_by_key(|(at, _)| *at);
    let content = AtomicShardOperation::Read { from: 0, ids: small.content.clone(), end: small.content.len() };
    let process = processes.next().expect("the range is unbounded");
    let last = [(process, Action::Call(content.clone())), (process, Action::Response(content))];
    let actions = before.into_iter().chain(during.into_iter().map(|(_, action)| action)).chain(after).chain(last);
    WGLChecker::<ShardSpecification>::is_linearizable(todc_utils::History::from_actions(actions.collect()))
}

#[test]
fn both_checkers_accept_generated_histories() {
    for seed in 0..CASES {
        let small = SmallHistory::generate(&mut SeededRng::new(seed), true);
        assert_eq!(direct(&small), Vec::<String>::new(), "seed {seed}: {small:#?}");
        assert!(general(&small), "seed {seed}: {small:#?}");
    }
}

#[test]
fn both_checkers_agree_on_mutated_histories() {
    let (mut sound, mut broken) = (0, BTreeMap::new());
    for seed in 0..CASES {
        let mut rng = SeededRng::new(seed);
        let mut small = SmallHistory::generate(&mut rng, false);
        for _ in 0..=rng.below(2) {
            small.mutate(&mut rng);
        }
        let violations = direct(&small);
        assert_eq!(violations.is_empty(), general(&small), "seed {seed}: {violations:#?} {small:#?}");
        match violations.as_slice() {
            [] => sound += 1,
            // Only count histories that violate exactly one rule, since only those show that the rule is needed.
            [violation] => *broken.entry(violation.split(':').next().map(str::to_owned)).or_insert(0) += 1,
            [_, _, ..] => {}
        }
    }
    assert!(sound > CASES / 10, "{sound} of {CASES} were linearizable");
    let rules = ["stored", "order", "linearizable", "read", "search", "tail"];
    for rule in rules {
        let alone = broken.get(&Some(rule.to_owned())).copied().unwrap_or_default();
        assert!(alone > CASES / 1000, "only {alone} of {CASES} violated the rule {rule} and no other");
    }
}

/// A count is not atomic, because shards respond at different times. So the history checker may accept a history that the general checker
/// rejects, but not the reverse.
#[test]
fn the_count_check_has_no_false_positives() {
    let (mut broken, mut passed) = (0, 0);
    for seed in 0..CASES {
        let mut rng = SeededRng::new(seed);
        let mut small = SmallHistory::generate(&mut rng, true);
        small.mutate(&mut rng);
        let violations = direct(&small);
        let sound = general(&small);
        assert!(violations.is_empty() || !sound, "seed {seed}: {violations:#?} {small:#?}");
        broken += u64::from(violations.iter().any(|violation| violation.starts_with("count:")));
        passed += u64::from(violations.is_empty() && !sound);
    }
    assert!(
        broken > CASES / 200 && passed < broken,
        "{broken} histories were rejected for a count, {passed} invalid ones were accepted"
    );
}
