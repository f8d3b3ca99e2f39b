//! Generates membership scenarios: nodes that join and leave, operator actions, and placement settings.
//!
//! A third of the seeds have fixed membership. The others have one or two spare nodes and a few episodes, each of one kind: a lost node, a
//! wiped node, a drain, replica moves, leadership transfers, or a change of the replication factor.
//!
//! Because replicas move, the generator cannot know whether a fault would destroy the last replica. That is decided at injection time, when
//! the fault may be delayed or skipped. Only one combination is excluded here: bit flips with a replication factor of one.

use super::SimRng;
use crate::case::{Fault, MembershipSettings, OperatorAction, SimulationKnobs, TimedFault, TimedOperatorAction};

/// Range of the length of the phase in which clients write and faults are injected. It is long enough to declare a node dead and rebuild
/// its replicas elsewhere.
const BUSY_MS: (u64, u64) = (18_000, 36_000);
/// Earliest time of a membership change. A spare node may be started earlier.
const FROM_MS: u64 = 3_000;
/// Minimum time between the start of a membership change, such as a drain, and the end of client writes, so that the change has an effect.
const LAST_MS: u64 = 4_000;
/// Range of the delay before a dead node's replicas are rebuilt elsewhere, within the values that the configuration allows.
const REHOME_AFTER_MS: (u64, u64) = (2_000, 8_000);
const SPARES_MAX: u64 = 2;
const EPISODES_MAX: u64 = 3;
/// Maximum number of replica moves or leadership transfers in one generated series.
const MOVES_MAX: u64 = 5;

/// The generated membership changes of a simulation run: operator actions, lost nodes and placement settings.
pub(super) struct MembershipScenario {
    pub(super) membership: MembershipSettings,
    pub(super) operations: Vec<TimedOperatorAction>,
    /// Faults that lose or wipe a node.
    pub(super) losses: Vec<TimedFault>,
    /// Duration of the phase with client writes and faults, or `None` to choose it from the normal range.
    pub(super) busy_ms: Option<u64>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum MembershipChangeKind {
    Loss,
    Wipe,
    Drain,
    Moves,
    Leaders,
    ReplicationFactor,
}

/// The kinds of membership change to choose from, each repeated according to its weight.
const EPISODES: [MembershipChangeKind; 16] = {
    use MembershipChangeKind::{Drain, Leaders, Loss, Moves, ReplicationFactor, Wipe};
    [
        Loss,
        Loss,
        Loss,
        Loss,
        Loss,
        Wipe,
        Wipe,
        Wipe,
        Wipe,
        Drain,
        Drain,
        Drain,
        Moves,
        Moves,
        Leaders,
        ReplicationFactor,
    ]
};

/// Generates the membership changes for a seed. `flips` is true if the run has bit flips on disk.
pub(super) fn generate(seed: u64, nodes: u64, knobs: &SimulationKnobs, flips: bool) -> MembershipScenario {
    let rng = SimRng::new(seed, "story");
    let mut generator = ScenarioGenerator {
        rng,
        nodes,
        spares: 0,
        knobs,
        flips,
        busy_ms: 0,
        operations: Vec::new(),
        losses: Vec::new(),
    };
    let rehome_after_ms = generator.rng.between(REHOME_AFTER_MS.0, REHOME_AFTER_MS.1);
    let zones = if generator.rng.one_in(4) { generator.rng.between(2, 3) } else { 0 };
    let rebalance = generator.rng.one_in(2);
    if nodes < 3 || generator.rng.one_in(3) {
        let membership = MembershipSettings { spares: 0, rehome_after_ms, rebalance, zones };
        return MembershipScenario { membership, operations: Vec::new(), losses: Vec::new(), busy_ms: None };
    }
    generator.busy_ms = generator.rng.between(BUSY_MS.0, BUSY_MS.1);
    generator.spares = generator.rng.between(1, SPARES_MAX);
    generator.spares();
    if flips {
        // Add replica moves, to check that corruption does not spread to other nodes.
        generator.add_episode(MembershipChangeKind::Moves);
    }
    for _ in 0..generator.rng.between(1, EPISODES_MAX) {
        let episode = *generator.rng.pick(&EPISODES);
        generator.add_episode(episode);
    }
    let ScenarioGenerator { spares, busy_ms, mut operations, losses, .. } = generator;
    operations.retain(|planned| planned.at_ms < busy_ms);
    operations.sort_by_key(|planned| planned.at_ms);
    let membership = MembershipSettings { spares, rehome_after_ms, rebalance, zones };
    MembershipScenario { membership, operations, losses, busy_ms: Some(busy_ms) }
}

struct ScenarioGenerator<'a> {
    rng: SimRng,
    nodes: u64,
    spares: u64,
    knobs: &'a SimulationKnobs,
    flips: bool,
    busy_ms: u64,
    operations: Vec<TimedOperatorAction>,
    losses: Vec<TimedFault>,
}

impl ScenarioGenerator<'_> {
    fn at(&mut self) -> u64 {
        self.rng.between(FROM_MS, self.busy_ms - LAST_MS)
    }

    fn schedule(&mut self, at_ms: u64, operation: OperatorAction) {
        self.operations.push(TimedOperatorAction { at_ms, operation });
    }

    /// Returns a random node, which may be a spare.
    fn node(&mut self) -> u64 {
        self.rng.between(1, self.nodes + self.spares)
    }

    fn shard(&mut self) -> u32 {
        u32::try_from(self.rng.below(u64::from(self.knobs.shards))).expect("the shard count is small")
    }

    /// Adds the spare nodes. Most join early so that replicas have somewhere to move. Some are started before they are added.
    fn spares(&mut self) {
        for node in self.nodes + 1..=self.nodes + self.spares {
            let at_ms = if self.rng.one_in(4) { self.at() } else { self.rng.between(FROM_MS, 2 * FROM_MS) };
            if self.rng.one_in(2) {
                let started_ms = self.rng.below(at_ms);
                self.schedule(started_ms, OperatorAction::Start { node });
            }
            self.schedule(at_ms, OperatorAction::Add { node });
        }
    }

    fn add_episode(&mut self, episode: MembershipChangeKind) {
        let (at_ms, node) = (self.at(), self.node());
        match episode {
            MembershipChangeKind::Loss => {
                self.losses.push(TimedFault { at_ms, fault: Fault::Lose { node, heedless: false } })
            }
            MembershipChangeKind::Wipe => {
                self.losses.push(TimedFault { at_ms, fault: Fault::Wipe { node } });
                if !self.rng.one_in(4) {
                    let replaced_ms = at_ms + self.rng.log_uniform(100, 6_000);
                    self.schedule(replaced_ms, OperatorAction::ReplaceStore { node });
                }
            }
            MembershipChangeKind::Drain => {
                self.schedule(at_ms, OperatorAction::Drain { node });
                let later_ms = at_ms + self.rng.log_uniform(100, 8_000);
                match self.rng.below(4) {
                    0 => self.schedule(later_ms, OperatorAction::Undrain { node }),
                    1 => {}
                    _ => self.schedule(later_ms, OperatorAction::Remove { node }),
                }
            }
            MembershipChangeKind::Moves => {
                for _ in 0..self.rng.between(1, MOVES_MAX) {
                    let (at_ms, shard, pick) = (self.at(), self.shard(), self.rng.below(60));
                    self.schedule(at_ms, OperatorAction::Move { shard, pick });
                }
            }
            MembershipChangeKind::Leaders => {
                for _ in 0..self.rng.between(1, MOVES_MAX) {
                    let (at_ms, shard, pick) = (self.at(), self.shard(), self.rng.below(60));
                    self.schedule(at_ms, OperatorAction::TransferLeader { shard, pick });
                }
            }
            MembershipChangeKind::ReplicationFactor => {
                let least = if self.flips { 3 } else { 1 };
                let replication_factor = *self.rng.pick(&[least, 3, 5]);
                self.schedule(at_ms, OperatorAction::SetReplication { copies: replication_factor });
                if self.rng.one_in(2) {
                    let back_ms = at_ms + self.rng.log_uniform(500, 8_000);
                    self.schedule(back_ms, OperatorAction::SetReplication { copies: 3 });
                }
            }
        }
    }
}
