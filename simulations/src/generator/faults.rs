//! Generates the faults of a case, sorted by time.
//!
//! Each seed enables and weights its own subset of fault kinds, so some seeds have only power failures and others only network faults.
//! Faults can overlap, even on one node. The faults generated here are temporary and mostly last seconds, so the cluster has a majority for
//! most but not all of a run. They are shortened to end with the write phase. Permanent faults come from [`damage`], or from a [`scenario`] in
//! cases with membership changes.
//!
//! Clock jumps are small enough that their sum stays within the accepted skew for client timestamps. One node per run may jump by hours,
//! and its peers must not follow it.

use std::collections::BTreeMap;

use millpond_core::id::NodeId;
use millpond_core::limits;
use millpond_core::placement::ShardMap;

use super::shortage::DiskFullFaultGenerator;
use super::{SimRng, damage, mistakes, scenario};
use crate::case::{Fault, MembershipSettings, SimulationKnobs, TimedFault, TimedOperatorAction};

/// Maximum number of independently generated faults.
const FAULTS_MAX: u64 = 14;
/// Minimum time between the last fault and the end of client writes, so that the fault has an effect.
const LAST_MS: u64 = 500;
/// Maximum size of an ordinary clock jump. The sum of all such jumps and the skew stays within `limits::TIMESTAMP_AHEAD_MAX`.
const JUMP_MS_MAX: u64 = 40_000;
/// Minimum and maximum size of a run's one large clock jump, which the other nodes must not follow.
pub(super) const FAR_JUMP_MS: (u64, u64) = (3_600_000, 48 * 3_600_000);
/// Maximum number of cluster-wide power failures.
const BLACKOUTS_MAX: u64 = 4;
/// Maximum time between an actor panic and the cluster-wide power failure that follows it.
const PANIC_BEFORE_MS: u64 = 4_000;
/// How long before a cluster-wide power failure the disks may slow down, so that many writes are in flight.
const SLOW_BEFORE_MS: u64 = 400;
/// Maximum rounds in a crash storm (repeated crashes of several nodes), and the range of the pause between rounds.
const STORM_ROUNDS_MAX: u64 = 3;
const STORM_REST_MS: (u64, u64) = (500, 4_000);

/// The independently generated fault kinds, each with the minimum cluster size it needs.
const KINDS: [(FaultKind, u64); 13] = [
    (FaultKind::Crash, 1),
    (FaultKind::Kill, 1),
    (FaultKind::PowerOffAfter, 1),
    (FaultKind::CrashInRecovery, 1),
    (FaultKind::Panic, 1),
    (FaultKind::Cut, 2),
    (FaultKind::Partition, 2),
    (FaultKind::Bridge, 3),
    (FaultKind::Weather, 2),
    (FaultKind::SyncFails, 1),
    (FaultKind::FullDisk, 1),
    (FaultKind::SlowDisk, 1),
    (FaultKind::ClockJump, 1),
];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum FaultKind {
    Crash,
    Kill,
    PowerOffAfter,
    CrashInRecovery,
    Panic,
    Cut,
    Partition,
    Bridge,
    Weather,
    SyncFails,
    FullDisk,
    SlowDisk,
    ClockJump,
}

/// The generated faults, operator actions and membership settings of a simulation run.
pub(super) struct FaultPlan {
    pub(super) membership: MembershipSettings,
    pub(super) operations: Vec<TimedOperatorAction>,
    /// Duration of the phase with client writes and faults.
    pub(super) busy_ms: u64,
    /// The faults, sorted by time.
    pub(super) faults: Vec<TimedFault>,
}

/// Generates the faults and operations for a seed.
pub(super) fn generate(
    seed: u64,
    nodes: u64,
    knobs: &SimulationKnobs,
    shortage: Option<DiskFullFaultGenerator>,
) -> FaultPlan {
    let mut rng = SimRng::new(seed, "faults");
    let busy_ms = rng.between(8_000, 25_000);
    let map = damage::placement(nodes, knobs.shards);
    let mut damage = damage::generate(&mut SimRng::new(seed, "damage"), nodes, &map, busy_ms);
    let flips = damage.iter().any(|timed| matches!(timed.fault, Fault::FlipBit { .. }));
    let scenario = scenario::generate(seed, nodes, knobs, flips);
    let busy_ms = scenario.busy_ms.unwrap_or(busy_ms);
    let has_membership_changes = scenario.busy_ms.is_some();
    if has_membership_changes {
        damage.retain(|timed| !is_loss(&timed.fault));
        let further =
            damage::before_moves(&mut SimRng::new(seed, "damage that travels"), &damage, &scenario.operations);
        damage.extend(further);
    }
    let gone = damage.iter().any(|timed| is_loss(&timed.fault));
    let from_ms = if gone { damage::FORMED_MS } else { 0 };
    let mut faults = damage;

    let mut plan = FaultGenerator {
        rng,
        nodes: nodes + scenario.membership.spares,
        initial_nodes: nodes,
        map,
        knobs,
        far_jumped: false,
    };
    let enabled = plan.mix();
    for _ in 0..plan.rng.below(FAULTS_MAX + 1) {
        let at_ms = plan.rng.between(from_ms, busy_ms - LAST_MS);
        let kind = *plan.rng.pick(&enabled);
        faults.push(TimedFault { at_ms, fault: plan.one(kind) });
    }
    if plan.rng.one_in(5) {
        faults.extend(plan.storm(from_ms, busy_ms));
    }
    if plan.rng.one_in(2) {
        for _ in 0..plan.rng.between(1, BLACKOUTS_MAX) {
            faults.extend(plan.blackout(from_ms, busy_ms));
        }
    }
    faults.extend(shortage.into_iter().flat_map(|shortage| shortage.faults(nodes, from_ms, busy_ms)));
    faults.retain_mut(|timed| {
        let left_ms = busy_ms.saturating_sub(timed.at_ms);
        end_within(&mut timed.fault, left_ms);
        left_ms > 0
    });
    faults.extend(scenario.losses);
    let far = |timed: &TimedFault| matches!(timed.fault, Fault::ClockJump { by_ms, .. } if is_far(by_ms));
    let spared = nodes < 3 || faults.is_empty();
    let (mistakes, repairs) =
        if spared { Default::default() } else { mistakes::generate(seed, nodes, busy_ms, faults.iter().any(far)) };
    faults.extend(mistakes);
    let operations = [scenario.operations, repairs].concat();
    faults.sort_by_key(|timed| timed.at_ms);
    if !has_membership_changes {
        faults = drop_faults_after_loss(faults);
    }
    FaultPlan { membership: scenario.membership, operations, busy_ms, faults }
}

/// Returns true if a clock jump exceeds the accepted skew for client timestamps.
pub(super) fn is_far(by_ms: i64) -> bool {
    by_ms.unsigned_abs() >= FAR_JUMP_MS.0
}

/// Returns true if the fault destroys all of a node's data.
pub(super) fn is_loss(fault: &Fault) -> bool {
    matches!(fault, Fault::Lose { .. } | Fault::Wipe { .. })
}

struct FaultGenerator<'a> {
    rng: SimRng,
    /// Number of nodes, including spares.
    nodes: u64,
    /// Number of initial nodes.
    initial_nodes: u64,
    map: ShardMap,
    knobs: &'a SimulationKnobs,
    far_jumped: bool,
}

impl FaultGenerator<'_> {
    /// Returns the fault kinds enabled for this seed, each repeated according to its weight.
    fn mix(&mut self) -> Vec<FaultKind> {
        let possible: Vec<FaultKind> =
            KINDS.iter().filter(|(_, least)| self.nodes >= *least).map(|(kind, _)| *kind).collect();
        let mut enabled = vec![*self.rng.pick(&possible)];
        for kind in possible {
            if self.rng.one_in(2) {
                let weight = 1 << self.rng.below(4);
                enabled.extend(std::iter::repeat_n(kind, weight));
            }
        }
        enabled
    }

    fn one(&mut self, kind: FaultKind) -> Fault {
        let node = self.node();
        let rng = &mut self.rng;
        match kind {
            FaultKind::Crash => Fault::Crash { node, down_ms: down_ms(rng) },
            FaultKind::Kill => Fault::Kill { node, down_ms: down_ms(rng) },
            FaultKind::PowerOffAfter => {
                Fault::PowerOffAfter { node, operations: rng.log_uniform(0, 200), down_ms: down_ms(rng) }
            }
            FaultKind::CrashInRecovery => Fault::CrashInRecovery {
                node,
                down_ms: rng.log_uniform(100, 2_000),
                operations: rng.log_uniform(0, 60),
            },
            FaultKind::Panic => {
                let actor = self.actor(node);
                let times = if self.rng.one_in(3) { self.rng.between(2, 7) } else { 1 };
                Fault::Panic { node, actor, times: small(times) }
            }
            FaultKind::Cut => Fault::Cut { from: node, to: self.other(node), for_ms: self.for_ms() },
            FaultKind::Partition => Fault::Partition { side: self.side(), for_ms: self.for_ms() },
            FaultKind::Bridge => Fault::Bridge { node, for_ms: self.for_ms() },
            FaultKind::Weather => {
                let (drop, repeat) = (small(rng.log_uniform(0, 300)), small(rng.log_uniform(0, 300)));
                Fault::Weather { drop, repeat, delay_ms: rng.log_uniform(1, 2_000), for_ms: self.for_ms() }
            }
            FaultKind::SyncFails => {
                Fault::SyncFails { node, operations: rng.log_uniform(0, 100), down_ms: down_ms(rng) }
            }
            FaultKind::FullDisk => Fault::FullDisk { node, for_ms: self.for_ms() },
            FaultKind::SlowDisk => {
                Fault::SlowDisk { node, factor: small(rng.log_uniform(2, 100)), for_ms: self.for_ms() }
            }
            FaultKind::ClockJump => Fault::ClockJump { node, by_ms: self.jump() },
        }
    }

    fn node(&mut self) -> u64 {
        self.rng.between(1, self.nodes)
    }

    fn other(&mut self, node: u64) -> u64 {
        (node + self.rng.below(self.nodes - 1)) % self.nodes + 1
    }

    /// Returns a random non-empty proper subset of the nodes, as one side of a network partition.
    fn side(&mut self) -> Vec<u64> {
        let mut side = self.rng.shuffled((1..=self.nodes).collect());
        let count = self.rng.between(1, self.nodes - 1);
        side.truncate(usize::try_from(count).expect("the node count is small"));
        side.sort_unstable();
        side
    }

    fn for_ms(&mut self) -> u64 {
        self.rng.log_uniform(200, 6_000)
    }

    fn jump(&mut self) -> i64 {
        if !self.far_jumped && self.rng.one_in(8) {
            self.far_jumped = true;
            return signed(self.rng.log_uniform(FAR_JUMP_MS.0, FAR_JUMP_MS.1));
        }
        let by_ms = signed(self.rng.log_uniform(10, JUMP_MS_MAX));
        if self.rng.one_in(2) { -by_ms } else { by_ms }
    }

    /// Returns the name of a random actor on a node. Actors whose panic stops the process are rare, because kills already cover that.
    fn actor(&mut self, node: u64) -> String {
        let rng = &mut self.rng;
        if rng.one_in(20) {
            return (*rng.pick(&["log-writer", "node"])).to_owned();
        }
        // A spare node may get any shard later, so consider all shards for it.
        let spare = node > self.initial_nodes;
        let placed = self.map.shards.iter().filter(|placement| spare || placement.replicas.contains_key(&NodeId(node)));
        let placed: Vec<String> = placed.map(|placement| placement.shard.to_string()).collect();
        if !placed.is_empty() && rng.one_in(2) {
            let of = ["/replica", "/replica", "/sealer", "/snapshotter", "/fetcher", ""];
            return format!("{}{}", rng.pick(&placed), rng.pick(&of));
        }
        let ingester = rng.below(self.knobs.workers as u64);
        let querier = rng.below(limits::QUERIERS as u64);
        let groups =
            ["shards", "metadata", "metadata/replica", "metadata/snapshotter", "placer", "links", "ingest", "query"];
        let mut names: Vec<String> = groups.into_iter().map(str::to_owned).collect();
        names.extend([format!("ingester-{ingester}"), format!("querier-{querier}")]);
        names.extend((1..=self.nodes).filter(|peer| *peer != node).map(|peer| format!("peer-link-{peer}")));
        rng.pick(&names).clone()
    }

    /// Generates a simultaneous power failure on all nodes. It is often preceded by slow disks, to leave more writes in flight, or by
    /// panics that restart the replicas within their process.
    fn blackout(&mut self, from_ms: u64, busy_ms: u64) -> Vec<TimedFault> {
        let from_ms = from_ms + PANIC_BEFORE_MS;
        if from_ms > busy_ms - LAST_MS {
            return Vec::new();
        }
        let at_ms = self.rng.between(from_ms, busy_ms - LAST_MS);
        let slow = self.rng.one_in(2).then(|| small(self.rng.log_uniform(2, 50)));
        let panics = self.rng.one_in(2);
        let mut faults = Vec::new();
        for node in 1..=self.nodes {
            if panics {
                let fault = Fault::Panic { node, actor: "shards".to_owned(), times: 1 };
                faults.push(TimedFault { at_ms: at_ms - self.rng.between(1_500, PANIC_BEFORE_MS), fault });
            }
            if let Some(factor) = slow {
                let fault = Fault::SlowDisk { node, factor, for_ms: 2 * SLOW_BEFORE_MS };
                faults.push(TimedFault { at_ms: at_ms - SLOW_BEFORE_MS, fault });
            }
            let down_ms = self.rng.log_uniform(20, 1_000);
            faults.push(TimedFault { at_ms, fault: Fault::Crash { node, down_ms } });
        }
        faults
    }

    /// Generates rounds of power failures and kills on several nodes within a second, repeated before the nodes have recovered.
    fn storm(&mut self, from_ms: u64, busy_ms: u64) -> Vec<TimedFault> {
        let mut faults = Vec::new();
        let spread_ms = *self.rng.pick(&[1, 1, 1_000]);
        let everybody = self.rng.one_in(2);
        let mut at_ms = self.rng.between(from_ms, busy_ms - 1_000);
        for _ in 0..self.rng.between(1, STORM_ROUNDS_MAX) {
            for node in 1..=self.nodes {
                if everybody || self.rng.one_in(2) {
                    let at_ms = at_ms + self.rng.below(spread_ms);
                    let down_ms = self.rng.log_uniform(100, 3_000);
                    let operations = self.rng.log_uniform(0, 20);
                    let fault = match self.rng.below(6) {
                        0 => Fault::Kill { node, down_ms },
                        1 => Fault::PowerOffAfter { node, operations, down_ms },
                        2 => Fault::CrashInRecovery { node, down_ms, operations },
                        _ => Fault::Crash { node, down_ms },
                    };
                    faults.push(TimedFault { at_ms, fault });
                }
            }
            at_ms += self.rng.between(STORM_REST_MS.0, STORM_REST_MS.1);
        }
        faults
    }
}

/// Shortens a fault to the remaining time. Faults that wait for disk operations may still trigger later.
fn end_within(fault: &mut Fault, left_ms: u64) {
    match fault {
        Fault::Crash { down_ms: takes_ms, .. }
        | Fault::Kill { down_ms: takes_ms, .. }
        | Fault::PowerOffAfter { down_ms: takes_ms, .. }
        | Fault::SyncFails { down_ms: takes_ms, .. }
        | Fault::Cut { for_ms: takes_ms, .. }
        | Fault::Partition { for_ms: takes_ms, .. }
        | Fault::Bridge { for_ms: takes_ms, .. }
        | Fault::Weather { for_ms: takes_ms, .. }
        | Fault::FullDisk { for_ms: takes_ms, .. }
        | Fault::FillingDisk { for_ms: takes_ms, .. }
        | Fault::StoreOutage { for_ms: takes_ms, .. }
        | Fault::StoreErrors { for_ms: takes_ms, .. }
        | Fault::KillCoordinator { down_ms: takes_ms }
        | Fault::KillEvaluator { down_ms: takes_ms }
        | Fault::HungDisk { for_ms: takes_ms, .. }
        | Fault::SlowDisk { for_ms: takes_ms, .. } => *takes_ms = left_ms.min(*takes_ms),
        Fault::CrashInRecovery { down_ms, .. } => *down_ms = (left_ms / 2).min(*down_ms),
        Fault::Panic { times, .. } | Fault::PanicEvaluator { times } => {
            *times = small((left_ms.div_ceil(1_000)).min(u64::from(*times)))
        }
        Fault::Lose { .. }
        | Fault::Wipe { .. }
        | Fault::PutBack { .. }
        | Fault::LoseLog { .. }
        | Fault::OtherShards { .. }
        | Fault::Clone { .. }
        | Fault::FlipBit { .. }
        | Fault::PanicCoordinator
        | Fault::ClockJump { .. } => {}
    }
}

fn down_ms(rng: &mut SimRng) -> u64 {
    rng.log_uniform(100, 6_000)
}

fn small(number: u64) -> u32 {
    u32::try_from(number).expect("at most a thousand")
}

fn signed(number: u64) -> i64 {
    i64::try_from(number).expect("at most days")
}

/// Removes the faults that would hit a node after it is lost.
fn drop_faults_after_loss(mut faults: Vec<TimedFault>) -> Vec<TimedFault> {
    let lost: BTreeMap<u64, u64> = faults
        .iter()
        .filter_map(|timed| if let Fault::Lose { node, .. } = timed.fault { Some((node, timed.at_ms)) } else { None })
        .collect();
    let is_lost = |timed: &TimedFault| {
        let after = node_of(&timed.fault).and_then(|node| lost.get(&node)).is_some_and(|at| timed.at_ms >= *at);
        after && !matches!(timed.fault, Fault::Lose { .. })
    };
    faults.retain(|timed| !is_lost(timed));
    faults
}

/// Returns the node that a fault affects, or `None` for a network fault.
pub(super) fn node_of(fault: &Fault) -> Option<u64> {
    match fault {
        Fault::Crash { node, .. }
        | Fault::Kill { node, .. }
        | Fault::PowerOffAfter { node, .. }
        | Fault::CrashInRecovery { node, .. }
        | Fault::Lose { node, .. }
        | Fault::Wipe { node }
        | Fault::PutBack { node, .. }
        | Fault::LoseLog { node }
        | Fault::OtherShards { node }
        | Fault::Clone { node }
        | Fault::Panic { node, .. }
        | Fault::SyncFails { node, .. }
        | Fault::FullDisk { node, .. }
        | Fault::FillingDisk { node, .. }
        | Fault::HungDisk { node, .. }
        | Fault::SlowDisk { node, .. }
        | Fault::FlipBit { node, .. }
        | Fault::ClockJump { node, .. } => Some(*node),
        Fault::StoreOutage { node, .. } => *node,
        Fault::Cut { .. }
        | Fault::Partition { .. }
        | Fault::Bridge { .. }
        | Fault::Weather { .. }
        | Fault::StoreErrors { .. }
        | Fault::KillCoordinator { .. }
        | Fault::KillEvaluator { .. }
        | Fault::PanicCoordinator
        | Fault::PanicEvaluator { .. } => None,
    }
}
