//! Collects the records that a match rule finds between two notifications.
//!
//! The rule reads each shard by offset, and its offsets are stored together with the notification. Every record is therefore counted once,
//! whatever its timestamp. Only the positions of sample lines are kept, so a deleted line is not left in the cluster state.

use std::collections::BTreeMap;

use millpond_base::id::ShardId;
use millpond_base::label::numbered_field;
use millpond_base::limits;
use millpond_query::merge::ResultRecord;
use millpond_query::pipeline::is_key_of;
use serde::{Deserialize, Serialize};

use crate::alerts::{Alert, Change, Transition, label_bytes};
use crate::rule::{External, Rule, Sample};
use crate::{LabelMap, shortened};

/// The label of the alert that counts the records beyond `MATCH_GROUPS_MAX` label sets, or the series beyond a metric rule's limit.
pub const OVERFLOW_LABEL: &str = "millpond_overflow";

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct RecordPosition(pub i64, pub ShardId, pub u64);

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MatchedRecords {
    pub count: u64,
    pub earliest: i64,
    pub latest: i64,
    /// The timestamp, shard and offset of the newest records, oldest first.
    pub newest: Vec<RecordPosition>,
    /// Whether the rule had notified of nothing for so long that Alertmanager takes the same labels for a new alert.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_after_quiet: bool,
}

impl MatchedRecords {
    fn one(position: RecordPosition) -> Self {
        Self { count: 1, earliest: position.0, latest: position.0, newest: vec![position], is_after_quiet: false }
    }

    fn add(&mut self, other: &Self) {
        self.count += other.count;
        (self.earliest, self.latest) = (self.earliest.min(other.earliest), self.latest.max(other.latest));
        self.newest.extend(&other.newest);
        self.newest.sort_unstable();
        self.newest.drain(..self.newest.len().saturating_sub(limits::ALERT_LINES));
    }
}

/// The matches before `offsets` that have not been notified.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MatchBatch {
    /// The next offset of each shard. A shard that is not listed was added later, and starts at 0.
    pub offsets: Vec<u64>,
    groups: BTreeMap<LabelMap, MatchedRecords>,
}

/// Returns the value of a label or field as a stage at the end of the pipeline would see it.
fn field<'a>(record: &'a ResultRecord, name: &str) -> Option<&'a str> {
    let in_pairs = |pairs: &'a [(String, String)]| {
        pairs.iter().find(|(key, _)| is_key_of(key, name)).map(|(_, value)| value.as_str())
    };
    let by_number =
        || numbered_field(record.metadata.iter().map(|(key, value)| (&**key, &**value)), name).map(|(_, value)| value);
    in_pairs(&record.parsed)
        .or_else(|| record.labels.get(name))
        .or_else(|| in_pairs(&record.metadata))
        .or_else(by_number)
}

/// Raises each shard's offset to that in `least`.
pub fn advance(offsets: &mut Vec<u64>, least: &[u64]) {
    offsets.resize(offsets.len().max(least.len()), 0);
    offsets.iter_mut().zip(least).for_each(|(offset, least)| *offset = (*offset).max(*least));
}

impl MatchBatch {
    pub fn new(offsets: Vec<u64>) -> Self {
        Self { offsets, groups: BTreeMap::new() }
    }

    pub fn is_empty(&self) -> bool {
        self.groups.is_empty()
    }

    pub fn is_due(&self, rule: &Rule, notified_at: i64, now: i64) -> bool {
        // A notification that was silenced does not delay the first one after the silence.
        let was_unheard = rule.identity.silence.is_some_and(|it| it.covers(notified_at) && it.until <= now);
        !self.is_empty() && (was_unheard || !(0..rule.schedule.interval).contains(&(now - notified_at)))
    }

    pub fn label_bytes(&self) -> usize {
        self.groups.keys().map(label_bytes).sum()
    }

    pub fn offset(&self, shard: ShardId) -> u64 {
        self.offsets.get(shard.0 as usize).copied().unwrap_or(0)
    }

    /// Adds the records of a shard from its current offset up to `next`.
    pub fn add(&mut self, by: &[String], shard: ShardId, records: &[ResultRecord], next: u64) {
        let from = self.offset(shard);
        for record in records {
            assert!((from..next).contains(&record.offset), "a record outside the range would be counted twice");
            let value =
                |name: &String| Some((name.clone(), field(record, name).filter(|value| !value.is_empty())?.to_owned()));
            let mut series: LabelMap = by.iter().filter_map(value).collect();
            let is_full = self.groups.len() >= limits::MATCH_GROUPS_MAX && !self.groups.contains_key(&series);
            if is_full || label_bytes(&series) > limits::LABEL_VALUE_BYTES_MAX {
                series = LabelMap::from([(OVERFLOW_LABEL.to_owned(), "true".to_owned())]);
            }
            let one = MatchedRecords::one(RecordPosition(record.timestamp, shard, record.offset));
            self.groups.entry(series).and_modify(|group| group.add(&one)).or_insert(one);
        }
        self.offsets.resize(self.offsets.len().max(shard.0 as usize + 1), 0);
        self.offsets[shard.0 as usize] = from.max(next);
    }

    /// Returns one transition per label set, for a notification at `at`.
    pub fn transitions(&self, rule: &Rule, is_after_quiet: bool, at: i64, external: &External) -> Vec<Transition> {
        let mut alerts: BTreeMap<LabelMap, (LabelMap, MatchedRecords)> = BTreeMap::new();
        for (series, matched) in &self.groups {
            let mut labels =
                rule.alert_labels(&Sample { labels: series.clone(), value: matched.count as f64 }, external);
            // A metric rule fails on oversized labels, but these records must still be notified.
            if label_bytes(&labels) > limits::ALERT_LABELS_BYTES_MAX {
                labels.values_mut().for_each(|value| *value = shortened(value, limits::RULE_NAME_BYTES_MAX));
            }
            let (common, records) = alerts.entry(labels).or_insert_with(|| {
                (series.clone(), MatchedRecords { count: 0, newest: Vec::new(), is_after_quiet, ..matched.clone() })
            });
            common.retain(|name, value| name != OVERFLOW_LABEL && series.get(name) == Some(value));
            records.add(matched);
        }
        let transition = |(labels, (series, matched)): (LabelMap, (LabelMap, MatchedRecords))| {
            let (value, matched) = (matched.count as f64, Some(matched));
            let alert =
                Alert { labels, series, value, active_at: at, fired_at: Some(at), keep_firing_since: None, matched };
            Transition { at, change: Change::Matched, alert }
        };
        alerts.into_iter().map(transition).collect()
    }
}
