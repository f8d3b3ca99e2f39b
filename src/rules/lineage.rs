//! Lets a new rule go on where its predecessors have stopped. Otherwise an edit or a move would skip the evaluations that wait for senders,
//! and the records that arrive between the two requests of a move.
//!
//! The node that stores a group decides this once, and puts the result into the rule's origin, so every evaluator does the same.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use millpond_base::limits;
use millpond_base::time::nanos;
use millpond_cluster::CatalogueValue;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

use crate::query_offset::Queried;
use crate::rule::Rule;
use crate::schedule::Schedule;
use crate::silence::Silence;
use crate::spec::RuleSpec;
use crate::state::{Ending, RuleState};
use crate::stored::{self, OwnedGroup, RuleOrigin, StoredGroup, serialize};

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lineage {
    /// When the oldest predecessor began. The rule waits for the senders of any later outage.
    pub since: i64,
    /// The rule is not evaluated for earlier times.
    pub first: i64,
}

impl Lineage {
    fn join(self, other: Self) -> Self {
        Self { since: self.since.min(other.since), first: self.first.min(other.first) }
    }
}

/// The number of earlier rules that one knows to have continued.
const ANCESTORS_MAX: usize = 8;
/// The number of equally similar rules that a handover names.
const HANDOVER_IDS_MAX: usize = 8;

/// Names the rules whose alerts a new one may take over, from the first that is deleted in time. The new rule is not evaluated meanwhile,
/// so that the alerts never belong to both.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Handover {
    pub ids: Vec<String>,
    pub until: i64,
    /// Of the rules that wait for one, the least different gets its alerts.
    pub difference: Difference,
}

/// How a rule differs from one with its name and labels, the most important first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Difference {
    query: bool,
    receivers: bool,
    pending_for: bool,
}

/// Hashes by which a successor recognizes a rule. Several may have one query, such as a pager and a daily digest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Likeness {
    /// With the tenant and the selector, and without white space.
    pub query: u64,
    /// Of all that decides when it notifies whom.
    settings: u64,
    name: u64,
    /// Of the name and the labels, with the tenant and the selector. Rules that share it can have the same alerts.
    pub alerts: u64,
    receivers: u64,
    pending_for: u64,
}

impl Likeness {
    pub fn of(OwnedGroup { tenant, selector, spec: group, .. }: &OwnedGroup, rule: &RuleSpec) -> Self {
        let of_group = (group.effective_interval(), group.query_offset, &group.labels, &group.receivers);
        let settings = (of_group, rule.pending_for, &rule.by, &rule.labels, &rule.receivers);
        let query = String::from_iter(rule.compact_query());
        let [query, settings] = [serialize(&(tenant, selector, query)), serialize(&settings)].map(|it| xxh3_64(&it));
        let labels = BTreeMap::from_iter(group.labels.iter().chain(&rule.labels));
        let alerts = xxh3_64(&serialize(&(tenant, selector, &rule.name, labels, rule.is_recording)));
        let receivers = if rule.receivers.is_empty() { &group.receivers } else { &rule.receivers };
        let [receivers, pending_for] = [serialize(receivers), serialize(&rule.pending_for)].map(|it| xxh3_64(&it));
        Self { query, settings, name: xxh3_64(rule.name.as_bytes()), alerts, receivers, pending_for }
    }

    fn difference(self, other: Self) -> Difference {
        Difference {
            query: self.query != other.query,
            receivers: self.receivers != other.receivers,
            pending_for: self.pending_for != other.pending_for,
        }
    }
}

/// What a rule leaves to a successor.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Predecessor {
    /// A hash of the rule's id.
    id: u64,
    pub likeness: Likeness,
    succeeds: Option<u64>,
    ancestors: Vec<u64>,
    lineage: Lineage,
    queried: Option<Queried>,
    /// Set if a metric rule has missed no evaluation.
    #[serde(default)]
    is_punctual: bool,
    /// Where a match rule stops reading.
    offsets: Option<Vec<u64>>,
    /// When it has last notified.
    notified_at: Option<i64>,
    silence: Option<Silence>,
    /// The ids of the states with its alerts: its own, or those that it waits for.
    pub active: Vec<String>,
    /// When this was noted.
    at: i64,
}

impl Predecessor {
    /// `through` is the time through which a metric rule is known to be evaluated. A match rule reads up to `ends` itself. Without
    /// those, it leaves the matches that it has collected to a successor.
    pub fn of(rule: &Rule, state: Option<&RuleState>, through: i64, ends: Option<&[u64]>, now: i64) -> Self {
        let Rule { origin, likeness, .. } = rule;
        let stored = state.map_or(origin.lineage().first, |state| state.resumes_at(origin));
        let through = stored.max(through);
        let first = match ends {
            _ if !rule.is_match_rule() => rule.schedule.at_or_before(through).max(stored),
            Some(_) => now,
            None => stored,
        };
        Self {
            id: ancestor_key(&origin.id),
            likeness: *likeness,
            succeeds: origin.succeeds,
            ancestors: origin.ancestors.clone(),
            lineage: Lineage { first, ..origin.lineage() },
            queried: (!rule.is_match_rule()).then(|| Queried::of(rule, state)),
            is_punctual: !rule.is_match_rule() && rule.schedule.after(through) > now,
            offsets: origin.offsets.as_ref().map(|first| match (ends, state) {
                (Some(ends), _) => ends.to_vec(),
                (None, Some(state)) => state.position(origin),
                (None, None) => first.clone(),
            }),
            notified_at: state.filter(|_| rule.is_match_rule()).map(|state| state.notified_at),
            silence: origin.silence,
            active: match state {
                Some(state) => Vec::from_iter(state.is_active().then(|| origin.id.clone())),
                None => origin.handover.iter().filter(|it| now < it.until).flat_map(|it| it.ids.clone()).collect(),
            },
            at: now,
        }
    }

    fn is_needed(&self, now: i64) -> bool {
        let is_known = |at: i64| now.abs_diff(at) < nanos(limits::ALERT_REMINDER_EVERY).cast_unsigned();
        self.is_recent(now) || self.notified_at.is_some_and(is_known)
    }

    fn is_recent(&self, now: i64) -> bool {
        now.abs_diff(self.at) < nanos(limits::RULE_MOVE_WITHIN).cast_unsigned()
    }

    /// Returns true for a later version of a match rule, which has notified of the records since the end of the earlier one.
    fn has_read_on_for(&self, earlier: &Self) -> bool {
        let (own, other) = (self.likeness, earlier.likeness);
        self.at > earlier.at
            && (own.name == other.name || own.query == other.query || self.ancestors.contains(&earlier.id))
    }

    fn leave_to(&self, origin: &mut RuleOrigin, schedule: Schedule) {
        if let (Some(own), Some(earlier)) = (&origin.offsets, &self.offsets) {
            // A shard that was added meanwhile is left out, and so read from its start.
            origin.offsets = Some(own.iter().zip(earlier).map(|(own, earlier)| *own.min(earlier)).collect());
        }
        let first = if self.is_punctual { schedule.follow(self.lineage.first, self.at) } else { self.lineage.first };
        origin.inherited = Some(origin.lineage().join(Lineage { first, ..self.lineage }));
    }
}

/// The rules that have recently left a group, because a client may remove a rule before it adds it elsewhere. It has the group's name.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RemovedRules {
    rules: Vec<Predecessor>,
}

impl CatalogueValue for RemovedRules {
    const KIND: &'static str = "removed-rules";

    fn encode(&self) -> Vec<u8> {
        stored::encode(self)
    }

    fn decode(bytes: &[u8]) -> Result<Self, String> {
        stored::decompress(bytes)
    }
}

impl RemovedRules {
    pub fn with(self, removed: &[Predecessor], now: i64) -> Self {
        let is_kept = |old: &Predecessor| removed.iter().all(|new| new.id != old.id);
        let earlier = self.needed(now).filter(is_kept);
        Self { rules: removed.iter().cloned().chain(earlier).take(2 * limits::RULES_PER_GROUP_MAX).collect() }
    }

    /// Returns when a match rule with this one's name has last notified.
    pub fn notified_at(&self, namesake: Likeness) -> Option<i64> {
        self.rules.iter().filter(|it| it.likeness.name == namesake.name).filter_map(|it| it.notified_at).max()
    }

    pub fn needed(self, now: i64) -> impl Iterator<Item = Predecessor> {
        self.rules.into_iter().filter(move |rule| rule.is_needed(now))
    }
}

/// The rules of a tenant that those of a new group may stand for.
#[derive(Debug, Default)]
pub struct Predecessors {
    /// Those that the change removes from the group.
    pub removed: Vec<Predecessor>,
    /// Those that stay, in any group.
    pub others: Vec<Predecessor>,
    /// Those that earlier changes have removed.
    pub earlier: Vec<Predecessor>,
}

impl Predecessors {
    /// Returns the rules with this query that a new one most likely stands for. Of equally similar ones,
    /// that is the last to have gone. In doubt it stands for several, and repeats rather than skips.
    fn of(&self, new: Likeness, now: i64) -> Vec<&Predecessor> {
        // A record is stored before the change of its group, which may then fail.
        let is_gone = |it: &&Predecessor| self.removed.iter().chain(&self.others).all(|living| living.id != it.id);
        let earlier = self.earlier.iter().filter(|it| it.is_recent(now) && it.likeness.query == new.query);
        let gone = self.removed.iter().chain(earlier.filter(is_gone)).map(|it| (it, true));
        let all = gone.chain(self.others.iter().map(|it| (it, false))).filter(|(it, _)| it.likeness.query == new.query);
        let mut candidates = Vec::from_iter(all);
        // A successor with other settings may notify other receivers.
        let replaced = candidates.iter().filter_map(|(it, _)| Some((it.succeeds?, it.likeness.settings)));
        let replaced = BTreeSet::from_iter(replaced);
        candidates.retain(|(it, is_gone)| {
            if *is_gone {
                !replaced.contains(&(it.id, it.likeness.settings))
            } else {
                // An unrelated match rule that stays notifies of its matches itself.
                it.offsets.is_none() || it.likeness.name == new.name || it.likeness.settings == new.settings
            }
        });
        let rank = |(it, is_gone): &(&Predecessor, bool)| {
            // A metric rule's alerts and samples have its name, whatever its group.
            let is_renamed = it.likeness.name != new.name;
            (
                is_renamed && it.offsets.is_none(),
                it.likeness.settings != new.settings,
                is_renamed,
                !is_gone,
                Reverse(it.at),
            )
        };
        let best = candidates.iter().map(rank).min();
        candidates.into_iter().filter(|it| Some(rank(it)) == best).map(|(it, _)| it).collect()
    }

    /// Returns the match rules that a new one may be an edit of: those that have just gone with its name and labels, and those that it
    /// replaces in a group that `keeps_selector`.
    fn edited(&self, new: Likeness, now: i64, keeps_selector: bool) -> impl Iterator<Item = &Predecessor> {
        let is_gone = |it: &Predecessor| self.others.iter().all(|living| living.id != it.id);
        let namesakes =
            self.earlier.iter().filter(move |it| it.is_recent(now) && it.likeness.alerts == new.alerts && is_gone(it));
        self.removed.iter().filter(move |_| keeps_selector).chain(namesakes).filter(|it| it.offsets.is_some())
    }

    /// Returns how far the rules that a new one continues have queried, unless its own `offset` tells that. One of another name that stays
    /// may be unrelated, so it does not make the new one pause.
    fn queried<'a>(
        &self,
        new: Likeness,
        offset: i64,
        continued: impl Iterator<Item = &'a Predecessor>,
    ) -> Option<Queried> {
        let is_replaced = |it: &Predecessor| it.likeness.name == new.name || !self.others.contains(it);
        let all = continued.filter_map(|it| Some((it, it.queried?)));
        let all = all.filter(|(it, queried)| queried.offset >= offset || is_replaced(it));
        let last = |it: &Predecessor, queried: Queried| queried.through.unwrap_or(it.lineage.first - queried.offset);
        let (_, earliest) = all.min_by_key(|(it, queried)| (it.likeness.query != new.query, last(it, *queried)))?;
        (earliest != Queried::with_offset(offset)).then_some(earliest)
    }

    /// Returns the handover of the alerts that a new metric rule would otherwise raise anew. A rule with its query alerts in its place
    /// meanwhile, so it can wait longer for that.
    fn handover(&self, new: Likeness, now: i64) -> Option<Handover> {
        let earlier = self.earlier.iter().filter(|it| it.is_recent(now) && !it.active.is_empty());
        let namesakes = self.removed.iter().chain(earlier).chain(&self.others);
        let namesakes = namesakes.filter(|it| it.likeness.alerts == new.alerts);
        let difference = namesakes.clone().map(|it| it.likeness.difference(new)).min()?;
        let closest = namesakes.filter(|it| it.likeness.difference(new) == difference);
        let ids = Vec::from_iter(closest.flat_map(|it| &it.active).take(HANDOVER_IDS_MAX).cloned());
        let wait = if difference.query { limits::RULE_HANDOVER_WAIT } else { limits::RULE_MOVE_WITHIN };
        (!ids.is_empty()).then(|| Handover { ids, until: now + nanos(wait), difference })
    }
}

impl RuleOrigin {
    /// Returns true if the rule may have taken the place of a deleted one. One that has long existed beside that has not.
    pub fn is_successor_of(&self, deleted: &RuleState) -> bool {
        let is_in_time = |ending: &Ending| ending.at.saturating_sub(self.since) < nanos(limits::RULE_MOVE_WITHIN);
        self.ancestors.contains(&ancestor_key(&deleted.rule.id)) && deleted.ending.as_ref().is_none_or(is_in_time)
    }
}

/// Returns how [`RuleOrigin::ancestors`] names a rule.
pub fn ancestor_key(id: &str) -> u64 {
    xxh3_64(id.as_bytes())
}

impl StoredGroup {
    /// Links the rules that `old` lacks to their predecessors: those with their query, and those that they replace.
    pub fn take_over(&mut self, old: Option<&Self>, predecessors: &Predecessors) {
        let OwnedGroup { selector, spec, .. } = &self.group;
        let schedule = Schedule::new(&self.group.key(), spec.effective_interval());
        let old = old.filter(|old| old.group.selector == *selector);
        let earlier = old.into_iter().flat_map(|old| old.group.spec.rules.iter().zip(&old.origins));
        let (kept, mut removed): (Vec<_>, Vec<_>) = earlier.partition(|(_, it)| self.has_rule(&it.id));
        let replaced = predecessors.removed.iter().filter(|it| old.is_some() && it.offsets.is_none());
        let old_offset = old.map(|old| old.group.spec.query_offset).filter(|offset| *offset != spec.query_offset);
        let is_added = |origin: &RuleOrigin| kept.iter().all(|(_, it)| it.id != origin.id);
        let likenesses = spec.rules.iter().zip(&self.origins);
        let likenesses =
            Vec::from_iter(likenesses.map(|(rule, it)| is_added(it).then(|| Likeness::of(&self.group, rule))));
        let added = BTreeSet::from_iter(likenesses.iter().flatten().map(|new| (new.query, new.receivers)));
        let is_continued = |old: &Predecessor| added.contains(&(old.likeness.query, old.likeness.receivers));
        for ((rule, origin), likeness) in spec.rules.iter().zip(&mut self.origins).zip(likenesses) {
            if let Some(likeness) = likeness {
                let is_metric = origin.offsets.is_none();
                let moved = predecessors.of(likeness, origin.since);
                origin.succeeds = if let [only] = moved[..] { Some(only.id) } else { None };
                let edited = predecessors.edited(likeness, origin.since, old.is_some());
                let is_replaced =
                    |it: &Predecessor| it.likeness.name == likeness.name && predecessors.removed.contains(it);
                let edited =
                    edited.filter(|it| !is_metric && (is_replaced(it) || moved.is_empty() && !is_continued(it)));
                let edited = Vec::from_iter(edited);
                let living = predecessors.others.iter().filter(|it| {
                    it.likeness.query == likeness.query || !is_metric && it.likeness.alerts == likeness.alerts
                });
                let parents = moved.iter().copied().chain(edited);
                // Nothing is later than the rules that this change finds.
                let has_gap = |it: &&Predecessor| !parents.clone().any(|later| later.has_read_on_for(it));
                let continued = parents.clone().filter(|it| is_metric || it.at >= origin.since || has_gap(it));
                let continued = Vec::from_iter(continued);
                let continued = replaced.clone().filter(|_| is_metric).chain(continued);
                continued.clone().for_each(|it| it.leave_to(origin, schedule));
                origin.queried = predecessors.queried(likeness, nanos(spec.query_offset), continued);
                let ancestors = parents.chain(living).flat_map(|it| [&it.id].into_iter().chain(&it.ancestors));
                origin.ancestors = ancestors.take(ANCESTORS_MAX).copied().collect();
                origin.handover = predecessors.handover(likeness, origin.since).filter(|_| is_metric);
                let namesakes = moved.iter().filter(|it| it.likeness.name == likeness.name);
                origin.silence = origin.silence.or(namesakes.filter_map(|it| it.silence).max_by_key(|it| it.until));
                let same =
                    removed.iter().position(|(it, _)| rule.is_recording && it.is_recording && it.name == rule.name);
                let Some((_, replaced)) = same.map(|at| removed.remove(at)) else { continue };
                (origin.samples_id, origin.first_offset) =
                    (Some(replaced.samples_id().to_owned()), replaced.first_offset);
            } else if origin.offsets.is_none() {
                origin.queried = origin.queried.or(old_offset.map(nanos).map(Queried::with_offset));
            }
            origin.first_offset = origin.first_offset.or(old_offset.filter(|_| rule.is_recording).map(nanos));
        }
    }

    pub fn has_rule(&self, id: &str) -> bool {
        self.origins.iter().any(|origin| origin.id == id)
    }
}
