//! Generates the faults of a case, sorted by time.
//!
//! Each seed enables and weights its own subset of fault kinds, so some seeds have only power failures and others only network faults.
//! Faults can overlap, even on one node. The faults generated here are temporary and mostly last seconds, so the cluster has a majority for
//! most but not all of a run. They are shortened to end with the write phase. Permanent faults come from [`damage`], or from a [`story`] in
//! cases with membership changes.
//!
//! Clock jumps are small enough that their sum stays within the accepted skew for client timestamps. One node per run may jump by hours,
//! and its peers must not follow it.

use std::collections::BTreeMap;

use millpond::id::NodeId;
use millpond::limits;
use millpond::placement::ShardMap;

use super::shortage::Shortage;
use super::{Dice, damage, mistakes, story};
use crate::case::{Fault, Knobs, Membership, Planned, Timed};

/// Maximum number of independently generated faults.
const FAULTS_MAX: u64 = 14;
/// Minimum time between the last fault and the end of the write phase, so that the fault has an effect.
const LAST_MS: u64 = 500;
/// Maximum small clock jump. The sum of all jumps and the skew stays within `limits::TIMESTAMP_AHEAD_MAX`.
const JUMP_MS_MAX: u64 = 40_000;
/// Range of the one large clock jump, which the other nodes must not follow.
pub(super) const FAR_JUMP_MS: (u64, u64) = (3_600_000, 48 * 3_600_000);
/// Maximum number of cluster-wide power failures.
const BLACKOUTS_MAX: u64 = 4;
/// Maximum time between an actor panic and the blackout that follows it.
const PANIC_BEFORE_MS: u64 = 4_000;
/// How long before a blackout the disks may slow down, so that many writes are in flight.
const SLOW_BEFORE_MS: u64 = 400;
/// Maximum rounds in a crash storm, and the range of the pause between rounds.
const STORM_ROUNDS_MAX: u64 = 3;
const STORM_REST_MS: (u64, u64) = (500, 4_000);

/// The independently generated fault kinds, each with the minimum cluster size it needs.
const KINDS: [(Kind, u64); 13] = [
    (Kind::Crash, 1),
    (Kind::Kill, 1),
    (Kind::PowerOffAfter, 1),
    (Kind::CrashInRecovery, 1),
    (Kind::Panic, 1),
    (Kind::Cut, 2),
    (Kind::Partition, 2),
    (Kind::Bridge, 3),
    (Kind::Weather, 2),
    (Kind::SyncFails, 1),
    (Kind::FullDisk, 1),
    (Kind::SlowDisk, 1),
    (Kind::ClockJump, 1),
];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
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

/// The generated parts of a case, other than its knobs.
pub(super) struct Drawn {
    pub(super) membership: Membership,
    pub(super) operations: Vec<Planned>,
    /// Duration of the write phase.
    pub(super) busy_ms: u64,
    /// Sorted by time.
    pub(super) faults: Vec<Timed>,
}

/// Generates the faults and operations for a seed.
pub(super) fn draw(seed: u64, nodes: u64, knobs: &Knobs, shortage: Option<Shortage>) -> Drawn {
    let mut dice = Dice::new(seed, "faults");
    let busy_ms = dice.between(8_000, 25_000);
    let map = damage::placement(nodes, knobs.shards);
    let mut damage = damage::draw(&mut Dice::new(seed, "damage"), nodes, &map, busy_ms);
    let flips = damage.iter().any(|timed| matches!(timed.fault, Fault::FlipBit { .. }));
    let story = story::draw(seed, nodes, knobs, flips);
    let busy_ms = story.busy_ms.unwrap_or(busy_ms);
    let told = story.busy_ms.is_some();
    if told {
        damage.retain(|timed| !is_loss(&timed.fault));
        let further = damage::before_moves(&mut Dice::new(seed, "damage that travels"), &damage, &story.operations);
        damage.extend(further);
    }
    let gone = damage.iter().any(|timed| is_loss(&timed.fault));
    let from_ms = if gone { damage::FORMED_MS } else { 0 };
    let mut faults = damage;

    let mut plan =
        Plan { dice, nodes: nodes + story.membership.spares, founders: nodes, map, knobs, far_jumped: false };
    let enabled = plan.mix();
    for _ in 0..plan.dice.below(FAULTS_MAX + 1) {
        let at_ms = plan.dice.between(from_ms, busy_ms - LAST_MS);
        let kind = *plan.dice.pick(&enabled);
        faults.push(Timed { at_ms, fault: plan.one(kind) });
    }
    if plan.dice.one_in(5) {
        faults.extend(plan.storm(from_ms, busy_ms));
    }
    if plan.dice.one_in(2) {
        for _ in 0..plan.dice.between(1, BLACKOUTS_MAX) {
            faults.extend(plan.blackout(from_ms, busy_ms));
        }
    }
    faults.extend(shortage.into_iter().flat_map(|shortage| shortage.faults(nodes, from_ms, busy_ms)));
    faults.retain_mut(|timed| {
        let left_ms = busy_ms.saturating_sub(timed.at_ms);
        end_within(&mut timed.fault, left_ms);
        left_ms > 0
    });
    faults.extend(story.losses);
    let far = |timed: &Timed| matches!(timed.fault, Fault::ClockJump { by_ms, .. } if is_far(by_ms));
    let spared = nodes < 3 || faults.is_empty();
    let (mistakes, mended) =
        if spared { Default::default() } else { mistakes::draw(seed, nodes, busy_ms, faults.iter().any(far)) };
    faults.extend(mistakes);
    let operations = [story.operations, mended].concat();
    faults.sort_by_key(|timed| timed.at_ms);
    if !told {
        faults = without_the_lost(faults);
    }
    Drawn { membership: story.membership, operations, busy_ms, faults }
}

/// Returns true if a clock jump exceeds the accepted skew for client timestamps.
pub(super) fn is_far(by_ms: i64) -> bool {
    by_ms.unsigned_abs() >= FAR_JUMP_MS.0
}

/// Returns true if the fault destroys all of a node's data.
pub(super) fn is_loss(fault: &Fault) -> bool {
    matches!(fault, Fault::Lose { .. } | Fault::Wipe { .. })
}

/// The state of the fault generator.
struct Plan<'a> {
    dice: Dice,
    /// Number of nodes, including spares.
    nodes: u64,
    /// Number of initial nodes.
    founders: u64,
    map: ShardMap,
    knobs: &'a Knobs,
    far_jumped: bool,
}

impl Plan<'_> {
    /// Returns the fault kinds enabled for this seed, each repeated according to its weight.
    fn mix(&mut self) -> Vec<Kind> {
        let possible: Vec<Kind> =
            KINDS.iter().filter(|(_, least)| self.nodes >= *least).map(|(kind, _)| *kind).collect();
        let mut enabled = vec![*self.dice.pick(&possible)];
        for kind in possible {
            if self.dice.one_in(2) {
                let weight = 1 << self.dice.below(4);
                enabled.extend(std::iter::repeat_n(kind, weight));
            }
        }
        enabled
    }

    fn one(&mut self, kind: Kind) -> Fault {
        let node = self.node();
        let dice = &mut self.dice;
        match kind {
            Kind::Crash => Fault::Crash { node, down_ms: down_ms(dice) },
            Kind::Kill => Fault::Kill { node, down_ms: down_ms(dice) },
            Kind::PowerOffAfter => {
                Fault::PowerOffAfter { node, operations: dice.scaled(0, 200), down_ms: down_ms(dice) }
            }
            Kind::CrashInRecovery => {
                Fault::CrashInRecovery { node, down_ms: dice.scaled(100, 2_000), operations: dice.scaled(0, 60) }
            }
            Kind::Panic => {
                let actor = self.actor(node);
                let times = if self.dice.one_in(3) { self.dice.between(2, 7) } else { 1 };
                Fault::Panic { node, actor, times: small(times) }
            }
            Kind::Cut => Fault::Cut { from: node, to: self.other(node), for_ms: self.for_ms() },
            Kind::Partition => Fault::Partition { side: self.side(), for_ms: self.for_ms() },
            Kind::Bridge => Fault::Bridge { node, for_ms: self.for_ms() },
            Kind::Weather => {
                let (drop, repeat) = (small(dice.scaled(0, 300)), small(dice.scaled(0, 300)));
                Fault::Weather { drop, repeat, delay_ms: dice.scaled(1, 2_000), for_ms: self.for_ms() }
            }
            Kind::SyncFails => Fault::SyncFails { node, operations: dice.scaled(0, 100), down_ms: down_ms(dice) },
            Kind::FullDisk => Fault::FullDisk { node, for_ms: self.for_ms() },
            Kind::SlowDisk => Fault::SlowDisk { node, factor: small(dice.scaled(2, 100)), for_ms: self.for_ms() },
            Kind::ClockJump => Fault::ClockJump { node, by_ms: self.jump() },
        }
    }

    fn node(&mut self) -> u64 {
        self.dice.between(1, self.nodes)
    }

    fn other(&mut self, node: u64) -> u64 {
        (node + self.dice.below(self.nodes - 1)) % self.nodes + 1
    }

    /// Returns a non-empty proper subset of the nodes.
    fn side(&mut self) -> Vec<u64> {
        let mut side = self.dice.shuffled((1..=self.nodes).collect());
        let count = self.dice.between(1, self.nodes - 1);
        side.truncate(usize::try_from(count).expect("the node count is small"));
        side.sort_unstable();
        side
    }

    fn for_ms(&mut self) -> u64 {
        self.dice.scaled(200, 6_000)
    }

    fn jump(&mut self) -> i64 {
        if !self.far_jumped && self.dice.one_in(8) {
            self.far_jumped = true;
            return signed(self.dice.scaled(FAR_JUMP_MS.0, FAR_JUMP_MS.1));
        }
        let by_ms = signed(self.dice.scaled(10, JUMP_MS_MAX));
        if self.dice.one_in(2) { -by_ms } else { by_ms }
    }

    /// Returns the name of a random actor on a node. Actors whose panic stops the process are rare, because kills already cover that.
    fn actor(&mut self, node: u64) -> String {
        let dice = &mut self.dice;
        if dice.one_in(20) {
            return (*dice.pick(&["log-writer", "node"])).to_owned();
        }
        // The shards that a spare node will get are not known yet.
        let spare = node > self.founders;
        let placed = self.map.shards.iter().filter(|placement| spare || placement.replicas.contains_key(&NodeId(node)));
        let placed: Vec<String> = placed.map(|placement| placement.shard.to_string()).collect();
        if !placed.is_empty() && dice.one_in(2) {
            let of = ["/replica", "/replica", "/sealer", "/snapshotter", "/fetcher", ""];
            return format!("{}{}", dice.pick(&placed), dice.pick(&of));
        }
        let ingester = dice.below(self.knobs.workers as u64);
        let querier = dice.below(limits::QUERIERS as u64);
        let groups =
            ["shards", "metadata", "metadata/replica", "metadata/snapshotter", "placer", "links", "ingest", "query"];
        let mut names: Vec<String> = groups.into_iter().map(str::to_owned).collect();
        names.extend([format!("ingester-{ingester}"), format!("querier-{querier}")]);
        names.extend((1..=self.nodes).filter(|peer| *peer != node).map(|peer| format!("peer-link-{peer}")));
        dice.pick(&names).clone()
    }

    /// Generates a simultaneous power failure on all nodes. It is often preceded by slow disks, to leave more writes in flight, or by
    /// panics that restart the replicas within their process.
    fn blackout(&mut self, from_ms: u64, busy_ms: u64) -> Vec<Timed> {
        let from_ms = from_ms + PANIC_BEFORE_MS;
        if from_ms > busy_ms - LAST_MS {
            return Vec::new();
        }
        let at_ms = self.dice.between(from_ms, busy_ms - LAST_MS);
        let slow = self.dice.one_in(2).then(|| small(self.dice.scaled(2, 50)));
        let panics = self.dice.one_in(2);
        let mut faults = Vec::new();
        for node in 1..=self.nodes {
            if panics {
                let fault = Fault::Panic { node, actor: "shards".to_owned(), times: 1 };
                faults.push(Timed { at_ms: at_ms - self.dice.between(1_500, PANIC_BEFORE_MS), fault });
            }
            if let Some(factor) = slow {
                let fault = Fault::SlowDisk { node, factor, for_ms: 2 * SLOW_BEFORE_MS };
                faults.push(Timed { at_ms: at_ms - SLOW_BEFORE_MS, fault });
            }
            let down_ms = self.dice.scaled(20, 1_000);
            faults.push(Timed { at_ms, fault: Fault::Crash { node, down_ms } });
        }
        faults
    }

    /// Generates rounds of power failures and kills on several nodes within a second, repeated before the nodes have recovered.
    fn storm(&mut self, from_ms: u64, busy_ms: u64) -> Vec<Timed> {
        let mut faults = Vec::new();
        let spread_ms = *self.dice.pick(&[1, 1, 1_000]);
        let everybody = self.dice.one_in(2);
        let mut at_ms = self.dice.between(from_ms, busy_ms - 1_000);
        for _ in 0..self.dice.between(1, STORM_ROUNDS_MAX) {
            for node in 1..=self.nodes {
                if everybody || self.dice.one_in(2) {
                    let at_ms = at_ms + self.dice.below(spread_ms);
                    let down_ms = self.dice.scaled(100, 3_000);
                    let operations = self.dice.scaled(0, 20);
                    let fault = match self.dice.below(6) {
                        0 => Fault::Kill { node, down_ms },
                        1 => Fault::PowerOffAfter { node, operations, down_ms },
                        2 => Fault::CrashInRecovery { node, down_ms, operations },
                        _ => Fault::Crash { node, down_ms },
                    };
                    faults.push(Timed { at_ms, fault });
                }
            }
            at_ms += self.dice.between(STORM_REST_MS.0, STORM_REST_MS.1);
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
        | Fault::SlowDisk { for_ms: takes_ms, .. } => *takes_ms = left_ms.min(*takes_ms),
        Fault::CrashInRecovery { down_ms, .. } => *down_ms = (left_ms / 2).min(*down_ms),
        Fault::Panic { times, .. } => *times = small((left_ms.div_ceil(1_000)).min(u64::from(*times))),
        Fault::Lose { .. }
        | Fault::Wipe { .. }
        | Fault::PutBack { .. }
        | Fault::LoseLog { .. }
        | Fault::OtherShards { .. }
        | Fault::Clone { .. }
        | Fault::FlipBit { .. }
        | Fault::ClockJump { .. } => {}
    }
}

fn down_ms(dice: &mut Dice) -> u64 {
    dice.scaled(100, 6_000)
}

fn small(number: u64) -> u32 {
    u32::try_from(number).expect("at most a thousand")
}

fn signed(number: u64) -> i64 {
    i64::try_from(number).expect("at most days")
}

/// Removes the faults that would hit a node after it is lost.
fn without_the_lost(mut faults: Vec<Timed>) -> Vec<Timed> {
    let lost: BTreeMap<u64, u64> = faults
        .iter()
        .filter_map(|timed| if let Fault::Lose { node, .. } = timed.fault { Some((node, timed.at_ms)) } else { None })
        .collect();
    let is_lost = |timed: &Timed| {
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
        | Fault::SlowDisk { node, .. }
        | Fault::FlipBit { node, .. }
        | Fault::ClockJump { node, .. } => Some(*node),
        Fault::Cut { .. } | Fault::Partition { .. } | Fault::Bridge { .. } | Fault::Weather { .. } => None,
    }
}
