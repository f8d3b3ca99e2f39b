//! Lets a new metric rule go on where its predecessors have stopped: the rules that it replaces in its group, and those with its query
//! anywhere in the tenant. Otherwise an edit or a move would skip the evaluations that wait for senders.
//!
//! An evaluator that did not see the change begins at the checkpoint, like for any rule that has existed as long as the predecessors.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::sync::Arc;

use millpond_core::limits;
use millpond_core::rules::rule::Rule;
use millpond_core::time::nanos;
use tokio::time::Instant;

use super::metric_rules::progress;
use super::table::{CompiledGroup, RuleTable};
use super::term::Term;

#[derive(Clone, Copy, Debug)]
pub(super) struct Lineage {
    /// When the oldest predecessor began. The rule waits for the senders of any later outage.
    pub(super) since: i64,
    /// The rule is not evaluated for earlier times.
    pub(super) first: i64,
}

impl Lineage {
    pub(super) fn of(term: &Term, rule: &Rule) -> Self {
        let since = rule.origin.lineage_since();
        term.alerts.statuses.with(&rule.identity.id, |status| status.lineage).unwrap_or(Self { since, first: since })
    }

    /// Returns what a successor inherits. It makes only the evaluations that are overdue.
    fn after(term: &Term, rule: &Rule) -> Self {
        let (through, next) = progress(term, rule);
        Self { first: if next <= term.alerts.now() { through } else { i64::MAX }, ..Self::of(term, rule) }
    }

    fn join(self, other: Self) -> Self {
        Self { since: self.since.min(other.since), first: self.first.min(other.first) }
    }
}

/// The recently deleted rules by their query, because a client may delete a group before it stores it under another name.
#[derive(Default)]
pub(super) struct Predecessors(BTreeMap<u64, (Instant, Lineage)>);

impl Predecessors {
    /// Gives the new rules of `table` their lineage, and ends the progress of those that it lacks.
    pub(super) fn hand_over(&mut self, term: &Term, old: &RuleTable, table: &RuleTable) {
        self.0.retain(|_, (deleted, _)| deleted.elapsed() < limits::RULE_MOVE_WITHIN);
        let mut by_query = None;
        for (name, group) in &table.groups {
            let added = missing_in(group, old);
            let removed = old.groups.get(name).filter(|_| !added.is_empty()).map(|group| missing_in(group, table));
            let replaced = removed.into_iter().flatten().map(|rule| Lineage::after(term, rule)).reduce(Lineage::join);
            for rule in added {
                let moved = by_query.get_or_insert_with(|| self.by_query(term, old)).get(&rule.query_hash()).copied();
                let own = Lineage { since: rule.origin.since, first: rule.origin.since };
                let earlier = replaced.filter(|_| rule.origin.continues_from.is_some()).into_iter().chain(moved);
                let lineage = earlier.fold(own, Lineage::join);
                term.alerts.statuses.with(&rule.identity.id, |status| status.lineage = Some(lineage));
            }
        }
        for rule in old.groups.values().flat_map(|group| missing_in(group, table)) {
            if self.0.len() < limits::RULES_MAX {
                self.0.insert(rule.query_hash(), (Instant::now(), Lineage::after(term, rule)));
            }
            // Its status stays until all is delivered, but must not hold back the checkpoint.
            term.alerts.statuses.with(&rule.identity.id, |status| status.progress = None);
        }
        // A successor that has taken over what was overdue knows better from now on.
        let recent = term.alerts.now() - nanos(limits::RULE_MOVE_WITHIN);
        for rule in table.rules.values().filter(|rule| rule.origin.since > recent) {
            if let Some(lineage) = term.alerts.statuses.with(&rule.identity.id, |status| status.lineage)
                && let Entry::Occupied(deleted) = self.0.entry(rule.query_hash())
                && lineage.first <= deleted.get().1.first
            {
                deleted.remove();
            }
        }
    }

    fn by_query(&self, term: &Term, table: &RuleTable) -> BTreeMap<u64, Lineage> {
        let mut all = BTreeMap::from_iter(self.0.iter().map(|(query, (_, lineage))| (*query, *lineage)));
        for rule in table.rules.values().filter(|rule| !rule.is_match_rule()) {
            let lineage = Lineage::after(term, rule);
            all.entry(rule.query_hash()).and_modify(|other| *other = other.join(lineage)).or_insert(lineage);
        }
        all
    }
}

/// Returns the metric rules of a group that `table` does not have.
fn missing_in<'a>(group: &'a CompiledGroup, table: &RuleTable) -> Vec<&'a Arc<Rule>> {
    let is_kept = |id: &String| table.rules.contains_key(id) || table.suspended.contains(id);
    group.rules.iter().filter(|rule| !rule.is_match_rule() && !is_kept(&rule.identity.id)).collect()
}
