//! Decides which samples of a recorded metric a receiver gets next.
//!
//! The cursor belongs to the metric, so it outlasts edits, moves and deletions of the rules that record it. Its times are those of the
//! samples, which are `query_offset` before their evaluation.

use std::collections::BTreeMap;
use std::iter::repeat;
use std::ops::RangeInclusive;
use std::sync::Arc;

use crate::query_offset::Queried;
use crate::rule::Rule;
use crate::stored::Checkpoint;

/// A namespace and a group's name.
type Group = (String, String);

fn group_of(rule: &Rule) -> Group {
    (rule.identity.namespace.clone(), rule.identity.group.clone())
}

/// Returns the time of a rule's last samples through `time`, if it had today's schedule then.
fn at_or_before(rule: &Rule, time: i64) -> i64 {
    rule.schedule.at_or_before(time + rule.query_offset) - rule.query_offset
}

/// Where the next samples are. All times in it are evaluated.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Unsent {
    At(i64),
    /// The rules may have had other schedules, so only the stored samples tell. Without any, the cursor moves to the end.
    Within(RangeInclusive<i64>),
}

#[derive(Clone, Debug)]
pub struct SampleCursor {
    /// Empty once all are deleted.
    rules: Vec<Arc<Rule>>,
    sent: i64,
    /// The last time that a search has found samples or a rule was evaluated for, or 0.
    last_samples: i64,
    /// No sample through this time is unsent. It goes on between evaluations.
    settled: i64,
    /// The schedules have been the same since this time.
    changed_at: i64,
    /// Earlier samples may have been sent before.
    repeats_until: i64,
    /// Each group's last samples that were sent.
    previous: BTreeMap<Group, i64>,
    /// When each group has last lost one of the rules. Its series may go on in another group, so they are not ended.
    shrunk_at: BTreeMap<Group, i64>,
}

impl SampleCursor {
    /// `has_deleted_rules` says that the metric may have samples from before its `rules` began.
    pub fn new(rules: Vec<Arc<Rule>>, has_deleted_rules: bool, checkpoint: Checkpoint, now: i64) -> Self {
        let offset = |rule: &Rule| Queried::of(rule, None).offset.max(rule.query_offset);
        let of_rules = rules.iter().map(|rule| checkpoint.resume(&rule.origin, offset(rule)));
        let sent = of_rules.chain(has_deleted_rules.then_some(checkpoint.through)).min().unwrap_or(now);
        Self {
            rules,
            sent,
            last_samples: 0,
            settled: sent,
            changed_at: now,
            repeats_until: now,
            previous: BTreeMap::new(),
            shrunk_at: BTreeMap::new(),
        }
    }

    pub fn set_rules(&mut self, rules: Vec<Arc<Rule>>, now: i64) {
        let schedules = |rules: &[Arc<Rule>]| {
            BTreeMap::from_iter(rules.iter().map(|rule| (group_of(rule), (rule.schedule, rule.query_offset))))
        };
        let (old, new) = (schedules(&self.rules), schedules(&rules));
        let mut balance = BTreeMap::<_, i64>::new();
        for (rule, change) in self.rules.iter().zip(repeat(-1)).chain(rules.iter().zip(repeat(1))) {
            *balance.entry(group_of(rule)).or_default() += change;
        }
        self.shrunk_at.extend(balance.into_iter().filter(|(_, change)| *change < 0).map(|(group, _)| (group, now)));
        self.shrunk_at.retain(|group, _| new.contains_key(group));
        self.rules = rules;
        if old == new {
            return;
        }
        // The cursor may have passed the time at which another group begins. It goes behind samples that it has sent only if that group
        // joins others, because it then has series of its own.
        let added = self.rules.iter().filter(|rule| !old.contains_key(&group_of(rule)));
        let first = added.map(|rule| rule.origin.lineage().first - rule.query_offset).min().unwrap_or(i64::MAX);
        let joins = new.keys().any(|group| old.contains_key(group));
        let first = if joins { first } else { first.max(self.last_samples) };
        if first < self.sent {
            (self.sent, self.repeats_until) = (first, now);
        }
        self.previous.retain(|group, time| new.contains_key(group) && *time <= self.sent);
        (self.settled, self.changed_at) = (self.sent, now);
    }

    /// Returns the latest time that it has stored. If that is from a wrong clock, [`Self::restart`] is needed.
    pub fn latest_time(&self) -> i64 {
        self.sent.max(self.changed_at)
    }

    pub fn restart(&mut self, now: i64) {
        let sent = self.sent.min(now - self.longest_offset());
        *self = Self { sent, settled: sent, ..Self::new(self.rules.clone(), false, Checkpoint { through: now }, now) };
    }

    pub fn settled(&self) -> i64 {
        self.settled
    }

    pub fn may_repeat(&self, time: i64) -> bool {
        time < self.repeats_until
    }

    pub fn has_rules(&self) -> bool {
        !self.rules.is_empty()
    }

    fn longest_offset(&self) -> i64 {
        self.rules.iter().map(|rule| rule.query_offset).max().unwrap_or(0)
    }

    /// Passes the evaluations that are too old to send, and returns their number.
    pub fn skip_old(&mut self, now: i64) -> u64 {
        let mut missed = BTreeMap::new();
        for rule in &self.rules {
            let first = rule.origin.lineage().first;
            let (next, count) = rule.schedule.next((self.sent + rule.query_offset).max(first), now);
            missed.extend(
                (count > 0).then(|| (group_of(rule), (next - rule.schedule.interval - rule.query_offset, count))),
            );
        }
        // A group with a longer offset is behind the others without being late.
        let through = missed.values().map(|(through, _)| *through).min();
        self.sent = through.map_or(self.sent, |through| through.max(self.sent));
        missed.values().filter(|(last, _)| Some(*last) == through).map(|(_, count)| count).sum()
    }

    /// `pending` returns the time of a rule's next evaluation.
    pub fn next(&mut self, pending: impl Fn(&Rule) -> i64, now: i64) -> Option<Unsent> {
        let rules = || self.rules.iter();
        let complete = rules().map(|rule| now.min(pending(rule) - 1) - rule.query_offset).min().unwrap_or(now);
        let due = rules()
            .map(|rule| rule.schedule.after(self.changed_at.max(self.sent + rule.query_offset)) - rule.query_offset);
        let due = due.min().filter(|due| *due <= complete);
        if self.sent >= self.changed_at {
            self.settled = due.map_or(complete, |due| due - 1).max(self.sent);
            return due.map(Unsent::At);
        }
        // Searching up to `complete` would take a query at every call for the length of the offset.
        let searched =
            if complete >= self.changed_at { self.changed_at } else { self.changed_at - self.longest_offset() };
        let end = due.unwrap_or(searched.min(complete));
        (end > self.sent).then_some(Unsent::Within(self.sent + 1..=end))
    }

    /// Returns the rule that was evaluated for `time`, if that is certain.
    fn evaluated_for(&self, time: i64, has_samples: bool) -> Option<&Rule> {
        let is_evaluated = |rule: &&Rule| has_samples || time + rule.query_offset > self.changed_at;
        self.rules.iter().map(|rule| &**rule).filter(is_evaluated).find(|rule| at_or_before(rule, time) == time)
    }

    /// Returns the time of the samples whose series end at `time`, unless they have one there. Those between may be another group's.
    pub fn previous(&self, time: i64, has_samples: bool) -> Option<i64> {
        let rule = self.evaluated_for(time, has_samples)?;
        let group = group_of(rule);
        let previous = self.previous.get(&group).copied().unwrap_or(time - rule.schedule.interval);
        let has_shrunk =
            self.shrunk_at.get(&group).is_some_and(|at| (previous..=time).contains(&(at - rule.query_offset)));
        Some(if has_shrunk { time } else { previous })
    }

    /// Moves past `time`, unless the cursor has changed since it was `from`, so that samples before `time` may be unsent.
    pub fn advance(&mut self, from: &Self, time: i64, has_samples: bool) {
        if self.sent == from.sent {
            let group = from.evaluated_for(time, has_samples).map(group_of);
            self.last_samples = if has_samples || group.is_some() { time } else { self.last_samples };
            self.previous.extend(group.map(|group| (group, time)));
            (self.sent, self.settled) = (time, time);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::file::parse_group;
    use crate::stored::{OwnedGroup, StoredGroup};

    const SECOND: i64 = 1_000_000_000;
    const START: i64 = 100_000 * SECOND;

    fn rule(group: &str, since: i64) -> Arc<Rule> {
        let spec = parse_group(&format!("{{{group}, rules: [{{record: m, expr: vector(1)}}]}}")).unwrap();
        let (tenant, namespace, author, selector) = Default::default();
        let group = OwnedGroup { tenant, namespace, author, selector, spec };
        Rule::all_of(&StoredGroup::new(group, None, since, vec![None])).unwrap().remove(0).into()
    }

    /// Returns the times of a rule's samples from the evaluations after `from` through `to`.
    fn recorded(rule: &Rule, from: i64, to: i64) -> Vec<i64> {
        let times = std::iter::successors(Some(rule.schedule.after(from)), |at| Some(rule.schedule.after(*at)));
        times.take_while(|at| *at <= to).map(|at| at - rule.query_offset).collect()
    }

    /// Returns the times that are sent until the cursor is idle, each with the one whose series it ends.
    fn drain(cursor: &mut SampleCursor, stored: &[i64], now: i64) -> Vec<(i64, Option<i64>)> {
        let mut sent = Vec::new();
        while let Some(unsent) = cursor.next(|rule| rule.schedule.after(now), now) {
            let time = match unsent {
                Unsent::At(time) => time,
                Unsent::Within(times) => *stored.iter().filter(|it| times.contains(it)).min().unwrap_or(times.end()),
            };
            let has_samples = stored.contains(&time);
            let previous = cursor.previous(time, has_samples);
            sent.extend((has_samples || previous.is_some()).then_some((time, previous)));
            cursor.advance(&cursor.clone(), time, has_samples);
        }
        sent
    }

    fn times(sent: &[(i64, Option<i64>)]) -> Vec<i64> {
        sent.iter().map(|(time, _)| *time).collect()
    }

    fn cursor(rules: &[&Arc<Rule>]) -> SampleCursor {
        SampleCursor::new(rules.iter().copied().cloned().collect(), false, Checkpoint { through: 0 }, START)
    }

    #[test]
    fn a_backlog_is_sent_whole_and_ends_no_series_whatever_has_become_of_its_rule() {
        let (old, edit, end) = (rule("name: a, interval: 10s", START), START + 100 * SECOND, START + 200 * SECOND);
        for group in
            [None, Some("name: a, interval: 3s"), Some("name: b, interval: 1h"), Some("name: b, query_offset: 5s")]
        {
            let (mut cursor, new) = (cursor(&[&old]), Vec::from_iter(group.map(|group| rule(group, edit))));
            let mut stored = recorded(&old, START, edit);
            stored.extend(new.iter().flat_map(|new| recorded(new, edit, end)));
            stored.sort_unstable();
            cursor.set_rules(new.clone(), edit);
            let after_failover = SampleCursor::new(new, true, Checkpoint { through: START }, end - 50 * SECOND);
            for mut cursor in [cursor, after_failover] {
                assert_eq!(times(&drain(&mut cursor, &stored, end)), stored, "{group:?}");
                assert!(cursor.settled() > edit, "{group:?}");
            }
        }
    }

    #[test]
    fn an_evaluation_without_samples_ends_only_the_series_of_its_own_group() {
        let [one, other] = ["name: a, interval: 10s", "name: b, interval: 3s"].map(|group| rule(group, START));
        let (end, own) = (START + 20 * SECOND, recorded(&one, START, START + 20 * SECOND));
        let stored = [&own[..1], &recorded(&other, START, end)].concat();
        let sent = drain(&mut cursor(&[&one, &other]), &stored, end);
        assert!(sent.contains(&(own[1], Some(own[0]))), "{sent:?}");
        assert!(sent.iter().all(|(time, previous)| own.contains(time) || *previous == Some(time - 3 * SECOND)));
    }

    #[test]
    fn a_group_does_not_end_the_series_of_a_rule_that_leaves_it() {
        let (rule, edit) = (rule("name: a, interval: 10s", START), START + 20 * SECOND);
        let (mut cursor, stored) = (cursor(&[&rule, &rule]), recorded(&rule, START, edit + 20 * SECOND));
        drain(&mut cursor, &stored, edit);
        cursor.set_rules(vec![rule], edit);
        let sent = drain(&mut cursor, &stored, edit + 20 * SECOND);
        assert_eq!(sent, [(stored[2], Some(stored[2])), (stored[3], Some(stored[2]))]);
    }

    #[test]
    fn a_longer_offset_repeats_nothing_unless_its_group_joins_another() {
        let (old, edit, end) = (rule("name: a, interval: 10s", START), START + 100 * SECOND, START + 200 * SECOND);
        for (name, joins) in [("a", false), ("b", true)] {
            let new = rule(&format!("name: {name}, interval: 10s, query_offset: 30s"), edit);
            let (mut cursor, before) = (cursor(&[&old]), recorded(&old, START, edit));
            drain(&mut cursor, &before, edit);
            cursor.set_rules([new.clone()].into_iter().chain(joins.then(|| old.clone())).collect(), edit);
            let after = recorded(&new, edit, end);
            let sent = times(&drain(&mut cursor, &[&before[..], &after].concat(), end));
            let wanted = &after[if joins { 0 } else { 3 }..];
            assert!(if joins { wanted.iter().all(|time| sent.contains(time)) } else { sent == wanted }, "{name}");
        }
    }

    #[test]
    fn a_rule_that_returns_after_its_deletion_goes_on_from_its_last_samples() {
        let (outage, deleted, end) = (START + 50 * SECOND, START + 100 * SECOND, START + 200 * SECOND);
        let (old, new) = (rule("name: a, interval: 10s", START), rule("name: b, interval: 10s", outage));
        let (mut cursor, before, after) = (cursor(&[&old]), recorded(&old, START, outage), recorded(&new, outage, end));
        cursor.set_rules(Vec::new(), deleted);
        assert_eq!(times(&drain(&mut cursor, &before, deleted + SECOND)), before);
        cursor.set_rules(vec![new], deleted + SECOND);
        assert_eq!(times(&drain(&mut cursor, &[&before[..], &after].concat(), end)), after);
    }

    #[test]
    fn evaluations_of_more_than_an_hour_ago_are_counted_once() {
        let (mut cursor, now) = (cursor(&[&rule("name: a", START)]), START + 2 * 3_600 * SECOND);
        assert_eq!([cursor.skip_old(now), cursor.skip_old(now)], [60, 0]);
        assert_eq!(drain(&mut cursor, &[], now).len(), 60);
    }
}
