//! Generates a case from a seed: knobs, faults and operator actions.
//!
//! Each use of randomness has its own stream, derived from the seed and a name, so adding a random choice to one stream does not affect the
//! others. A seed produces the same case on every host, but only while this module is unchanged. Save a case to a file to keep it longer.

mod access;
mod damage;
mod faults;
mod knobs;
mod mistakes;
mod senders;
mod shortage;
mod story;
mod upgrade;

use millpond::storage::lossy::Draws;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::case::Case;

/// Generates the case for a seed and cluster size.
pub fn draw(seed: u64, nodes: u64) -> Case {
    let mut knobs = knobs::draw(&mut Dice::new(seed, "knobs"));
    knobs.asking = Some(knobs::asking(&mut Dice::new(seed, "asking")));
    knobs.merging = Some(knobs::merging(&mut Dice::new(seed, "merging")));
    knobs.burden = Some(knobs::burden(&mut Dice::new(seed, "burden")));
    knobs.dialects = knobs::dialects(&mut Dice::new(seed, "dialects"), knobs.clients);
    knobs.spoiled_blocks = *Dice::new(seed, "lies").pick(&[0, 50, 500]);
    let (senders, stream_limit) = senders::draw(seed);
    knobs.senders = senders;
    let shortage = shortage::Shortage::draw(seed, &mut knobs);
    let drawn = faults::draw(seed, nodes, &knobs, shortage);
    let faults::Drawn { membership, mut operations, busy_ms, faults } = drawn;
    let upgrade = upgrade::draw(seed, nodes + membership.spares, busy_ms);
    let upgrades = !upgrade.is_empty();
    operations.extend(upgrade);
    operations.extend(access::draw(seed, busy_ms));
    operations.extend(stream_limit);
    operations.sort_by_key(|planned| planned.at_ms);
    Case { seed, nodes, membership, knobs, busy_ms, faults, operations, upgrades, mutant: None }
}

/// Returns the seed's random stream with the given name.
pub fn stream(seed: u64, name: &str) -> Draws {
    Draws::new(xxh3_64_with_seed(name.as_bytes(), seed))
}

/// A random generator with sampling helpers. It uses only integer arithmetic, so results are identical on every host.
pub(crate) struct Dice(Draws);

impl Dice {
    pub(crate) fn new(seed: u64, name: &str) -> Self {
        Self(stream(seed, name))
    }

    /// Returns a value in `0..bound`. `bound` must not be zero.
    pub(crate) fn below(&mut self, bound: u64) -> u64 {
        self.0.below(bound)
    }

    /// Splits this generator into two independent ones.
    pub(crate) fn split(mut self) -> (Self, Self) {
        let mut part = || Self(Draws::new(self.0.draw()));
        (part(), part())
    }

    /// Returns 64 random bits, for example to seed another generator.
    pub(crate) fn draw(&mut self) -> u64 {
        self.0.draw()
    }

    /// Returns a uniformly distributed value in `least..=most`.
    pub(crate) fn between(&mut self, least: u64, most: u64) -> u64 {
        least + self.below(most - least + 1)
    }

    /// Returns a log-uniformly distributed value in `least..=most`.
    pub(crate) fn scaled(&mut self, least: u64, most: u64) -> u64 {
        let doublings = (most / least.max(1)).checked_ilog2().unwrap_or(0);
        let from = least.max(1) << self.below(u64::from(doublings) + 1);
        self.between(if from == 1 { least } else { from }, from.saturating_mul(2).min(most))
    }

    /// Like `scaled`, but often returns one of the bounds or the production default `usual`.
    pub(crate) fn edgy(&mut self, least: u64, most: u64, usual: u64) -> u64 {
        match self.below(8) {
            0 => least,
            1 => most,
            2 => usual.clamp(least, most),
            _ => self.scaled(least, most),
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
