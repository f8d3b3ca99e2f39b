//! Generates data and queries from a seed: streams with four line formats, and queries that usually match some of the records.
//!
//! Values are integers or have few significant bits, so sums are exact in any order. Comparisons and rankings are only generated over such
//! values, because rounding is unspecified. Loki does not document how rankings break ties, so they only appear where ties cannot affect
//! the comparison.

pub mod data;
mod metrics;
mod stages;
mod words;

use millpond::query::ast::Expr;

use super::Ask;
use crate::draw::Dice;
use data::{END, SECOND, START};

pub use words::{constructs, used};

/// A generated query and its time parameters.
#[derive(Clone, Debug)]
pub struct Drawn {
    pub query: Expr,
    pub ask: Ask,
}

/// Generates a random query.
pub(crate) fn query(dice: &mut Dice) -> Drawn {
    if dice.below(100) < 40 {
        let kind = stages::Kind::draw(dice);
        let query = Expr::Logs(stages::logs(dice, kind));
        return Drawn { query, ask: range(dice) };
    }
    let (expr, instant) = metrics::expr(dice);
    let ask = if instant { Ask::Instant(time(dice)) } else { range(dice) };
    Drawn { query: Expr::Metric(expr), ask }
}

/// Returns a time within the data's range, often the exact timestamp of a record.
fn time(dice: &mut Dice) -> i64 {
    START + (END - START) / 4 + five(dice, (END - START) * 3 / 4)
}

fn five(dice: &mut Dice, length: i64) -> i64 {
    let steps = length / (5 * SECOND);
    dice.below(steps.cast_unsigned() + 1).cast_signed() * 5 * SECOND
}

fn range(dice: &mut Dice) -> Ask {
    let start = START + five(dice, (END - START) / 2);
    let end = start + (END - START) / 4 + five(dice, END - start);
    let step = *dice.pick(&[20, 35, 60, 61, 120]) * SECOND;
    let limit = *dice.pick(&[1, 3, 10, 100, 100]);
    Ask::Range { start, end, step, limit, forward: dice.one_in(2) }
}

/// Returns one of the strings at random.
fn word<'a>(dice: &mut Dice, from: &[&'a str]) -> &'a str {
    let word: &&str = dice.pick(from);
    word
}
