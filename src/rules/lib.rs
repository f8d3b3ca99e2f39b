//! Alerting and recording rules, without clocks, queries or requests.
//!
//! 1. [`file`] reads YAML into a [`spec::GroupSpec`], which [`stored`] keeps in the catalogue and [`rule`] compiles. [`lineage`]
//!    links a new rule to those that it stands for.
//! 2. [`alerts`] turns a metric query's results into transitions at the times of [`schedule`], which a new [`query_offset`] shifts.
//!    [`matches`] does so for single records.
//! 3. [`state`] holds a rule's alerts together with the notifications that it owes, so one commit stores both.
//! 4. [`message`] decides what a receiver is told and [`payload`] formats it, or an operator's [`body`]. [`silence`] holds it back.
//! 5. [`records`] formats the history and recorded samples, and [`remote_write`] the samples for Prometheus, which [`sample_cursor`] orders.
//!
//! [`backtest`] runs stored records through the same state machine. Times are nanoseconds since the Unix epoch.

pub mod alerts;
pub mod backtest;
pub mod body;
pub mod file;
pub mod imports;
pub mod lineage;
pub mod matches;
pub mod message;
pub mod payload;
pub mod query_offset;
pub mod records;
pub mod remote_write;
pub mod rule;
pub mod sample_cursor;
pub mod schedule;
pub mod silence;
pub mod spec;
pub mod state;
pub mod stored;
#[cfg(test)]
mod tests;
mod yaml;

use std::collections::BTreeMap;

pub type LabelMap = BTreeMap<String, String>;

/// Shortens a text to at most `max` bytes, and marks the cut with an ellipsis.
pub fn shortened(text: &str, max: usize) -> String {
    if text.len() <= max {
        text.to_owned()
    } else {
        format!("{}…", &text[..text.floor_char_boundary(max - '…'.len_utf8())])
    }
}
