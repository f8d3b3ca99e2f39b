//! Generates a simulation case from a seed: tuning parameters, faults and operator actions.
//!
//! Each use of randomness has its own generator, derived from the seed and a name, so adding a random choice to one does not affect the
//! others. A seed produces the same case on every host, but only while this module is unchanged. Save a case to a file to keep it longer.

mod access;
mod alerts;
mod damage;
mod faults;
mod growth;
mod kafka;
mod knobs;
mod mistakes;
mod pipelines;
mod scenario;
mod senders;
mod shortage;
mod sickness;
mod storage;
mod upgrade;

use millpond_core::random::SeededRng;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::case::SimulationCase;

/// Generates the case for a seed and cluster size.
pub fn generate_case(seed: u64, nodes: u64) -> SimulationCase {
    let mut knobs = knobs::generate(&mut SimRng::new(seed, "knobs"));
    knobs.asking = Some(knobs::query_knobs(&mut SimRng::new(seed, "asking")));
    knobs.merging = Some(knobs::compaction_knobs(&mut SimRng::new(seed, "merging")));
    knobs.burden = Some(knobs::slow_client_knobs(&mut SimRng::new(seed, "burden")));
    knobs.dialects = knobs::protocols(&mut SimRng::new(seed, "dialects"), knobs.clients);
    knobs.spoiled_blocks = *SimRng::new(seed, "lies").pick(&[0, 50, 500]);
    knobs.frame_cache_bytes = knobs::frame_cache_bytes(&mut SimRng::new(seed, "frame cache"));
    knobs.bundling = Some(knobs::bundle_knobs(&mut SimRng::new(seed, "bundling")));
    knobs.dashboard = Some(knobs::dashboard_knobs(&mut SimRng::new(seed, "dashboard")));
    let (senders, stream_limit) = senders::generate(seed);
    knobs.senders = senders;
    let shortage = shortage::DiskFullFaultGenerator::generate(seed, &mut knobs);
    let generated = faults::generate(seed, nodes, &knobs, shortage);
    let faults::FaultPlan { membership, mut operations, busy_ms, faults } = generated;
    let upgrade = upgrade::generate(seed, nodes + membership.spares, busy_ms);
    let upgrades = !upgrade.is_empty();
    if let Some(asking) = &mut knobs.asking {
        // A cluster rejects searches until its upgrade is finished.
        asking.searches &= !upgrades;
    }
    let older_version = upgrades.then(|| upgrade::older_version(seed));
    operations.extend(upgrade);
    operations.extend(access::generate(seed, busy_ms));
    operations.extend(stream_limit);
    operations.extend(growth::generate(seed, &mut knobs, busy_ms));
    operations.sort_by_key(|planned| planned.at_ms);
    let mut case = SimulationCase {
        seed,
        nodes,
        membership,
        knobs,
        busy_ms,
        faults,
        operations,
        upgrades,
        older_version,
        lasting: None,
        mutant: None,
    };
    storage::add_to(&mut case);
    alerts::add_to(&mut case);
    pipelines::add_to(&mut case);
    kafka::add_to(&mut case);
    sickness::add_to(&mut case);
    case
}

/// Returns a random generator derived from a seed and a name. Different names give independent generators.
pub fn stream(seed: u64, name: &str) -> SeededRng {
    SeededRng::new(xxh3_64_with_seed(name.as_bytes(), seed))
}

/// A random generator with sampling helpers. It uses only integer arithmetic, so results are identical on every host.
pub(crate) struct SimRng(SeededRng);

impl SimRng {
    pub(crate) fn new(seed: u64, name: &str) -> Self {
        Self(stream(seed, name))
    }

    /// Returns a value in `0..bound`. `bound` must not be zero.
    pub(crate) fn below(&mut self, bound: u64) -> u64 {
        self.0.below(bound)
    }

    /// Splits this generator into two independent ones.
    pub(crate) fn split(mut self) -> (Self, Self) {
        let mut part = || Self(SeededRng::new(self.0.next_u64()));
        (part(), part())
    }

    /// Returns 64 random bits, for example to seed another generator.
    pub(crate) fn next_u64(&mut self) -> u64 {
        self.0.next_u64()
    }

    /// Returns a uniformly distributed value in `least..=most`.
    pub(crate) fn between(&mut self, least: u64, most: u64) -> u64 {
        least + self.below(most - least + 1)
    }

    /// Returns a log-uniformly distributed value in `least..=most`.
    pub(crate) fn log_uniform(&mut self, least: u64, most: u64) -> u64 {
        let doublings = (most / least.max(1)).checked_ilog2().unwrap_or(0);
        let from = least.max(1) << self.below(u64::from(doublings) + 1);
        self.between(if from == 1 { least } else { from }, from.saturating_mul(2).min(most))
    }

    /// Like `log_uniform`, but often returns one of the bounds or the production default `usual`.
    pub(crate) fn edge_biased(&mut self, least: u64, most: u64, usual: u64) -> u64 {
        match self.below(8) {
            0 => least,
            1 => most,
            2 => usual.clamp(least, most),
            _ => self.log_uniform(least, most),
        }
    }

    pub(crate) fn one_in(&mut self, times: u64) -> bool {
        self.below(times) == 0
    }

    /// Returns a random element of a non-empty slice.
    pub(crate) fn pick<'a, T>(&mut self, from: &'a [T]) -> &'a T {
        let at = self.below(from.len() as u64);
        &from[usize::try_from(at).expect("index is below the slice length")]
    }

    pub(crate) fn shuffled<T>(&mut self, mut items: Vec<T>) -> Vec<T> {
        for last in (1..items.len()).rev() {
            let other = self.below(last as u64 + 1);
            items.swap(last, usize::try_from(other).expect("index is below the slice length"));
        }
        items
    }
}

#[cfg(test)]
mod tests;
