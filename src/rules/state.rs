//! The replicated state of one rule: its alerts or offsets, and the notifications that it still owes.
//!
//! An evaluation stores its transitions and their notification in one change, and only stored notifications are sent. A later change marks
//! each as delivered. A failover therefore loses nothing, and repeats at most the request that was in flight.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use millpond_base::limits;
use millpond_base::time::nanos;
use millpond_cluster::{CatalogueValue, QuotaKind};
use millpond_query::deletion::Deletion;
use serde::{Deserialize, Serialize};

use crate::alerts::{Alert, Change, Transition};
use crate::matches::advance;
use crate::query_offset::Queried;
use crate::records::is_deleted;
use crate::rule::RuleIdentity;
use crate::silence::Silence;
use crate::stored::{self, RuleOrigin, StoredGroup};

/// Where a notification goes.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Destination {
    /// The tenant's own records.
    History,
    Receiver(String),
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Notification {
    /// The generation that created it.
    pub sequence: u64,
    pub at: i64,
    /// Those of one evaluation. A reminder may have none.
    pub transitions: Vec<Transition>,
    pub owed: BTreeSet<Destination>,
    /// Those that have it or wait for it, which must not get it again if it is passed on.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub addressees: BTreeSet<Destination>,
}

/// What a removed match rule needs to notify of its last matches. It is stored before the removal, and has no effect if that fails.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ending {
    /// The rule, in a group of its own.
    pub group: StoredGroup,
    /// The end of each shard, or `u64::MAX` for one that was unavailable.
    pub offsets: Vec<u64>,
    pub at: i64,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct RuleState {
    pub rule: RuleIdentity,
    /// The number of stored evaluations. An evaluation is stored only on top of the generation that it started from.
    pub generation: u64,
    /// The time of the last stored evaluation.
    pub evaluated_at: i64,
    /// Set once a metric rule's `query_offset` has changed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub queried: Option<Queried>,
    /// The pending and firing alerts, or those of a match rule's last notification.
    pub alerts: Vec<Alert>,
    /// A match rule's next offset in each shard.
    pub offsets: Option<Vec<u64>>,
    /// The time of the last notification to receivers.
    pub notified_at: i64,
    /// Who those were. Older builds do not store it, so all receivers are reminded once after an upgrade.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub notified: Vec<String>,
    /// The receivers that the rule no longer has, with the time of their last notification. They learn when the alerts of that time resolve.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub former: BTreeMap<String, i64>,
    /// The id of the first rule that had this state, if that was another.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub first_id: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ending: Option<Ending>,
    /// Oldest first.
    pub outbox: Vec<Notification>,
}

impl CatalogueValue for RuleState {
    const KIND: &'static str = QuotaKind::RuleState.as_str();

    fn encode(&self) -> Vec<u8> {
        stored::encode(self)
    }

    fn decode(bytes: &[u8]) -> Result<Self, String> {
        stored::decompress(bytes)
    }
}

/// The outcome of one or more evaluations.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Evaluated {
    pub at: i64,
    pub alerts: Vec<Alert>,
    pub offsets: Option<Vec<u64>>,
    /// `None` keeps that of the state.
    pub queried: Option<Queried>,
    pub transitions: Vec<Transition>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the rule's alerts are too many or too large to store; aggregate its query, or shorten `keep_firing_for`")]
pub struct StateTooLarge;

impl RuleState {
    /// Returns the state of a rule that has stored nothing yet.
    pub fn new(rule: RuleIdentity) -> Self {
        Self {
            rule,
            generation: 0,
            evaluated_at: 0,
            queried: None,
            alerts: Vec::new(),
            offsets: None,
            notified_at: 0,
            notified: Vec::new(),
            former: BTreeMap::new(),
            first_id: None,
            ending: None,
            outbox: Vec::new(),
        }
    }

    /// Returns the id by which destinations know the rule's notifications.
    pub fn key(&self) -> &str {
        self.first_id.as_ref().unwrap_or(&self.rule.id)
    }

    /// Returns true if a metric rule's query has alerts that are pending or fire.
    pub fn is_active(&self) -> bool {
        self.alerts.iter().any(|alert| alert.matched.is_none() && !alert.is_failure())
    }

    /// Returns the state with which `heir` goes on in the place of this rule, unless it has alerts or notifications of its own.
    pub fn moved_to(&self, heir: &Self) -> Option<Self> {
        let mut moved = Self {
            rule: heir.rule.clone(),
            generation: self.generation.max(heir.generation) + 1,
            first_id: Some(self.key().to_owned()),
            ..self.clone()
        };
        if self.rule.silence.is_some_and(|silence| Some(silence) != heir.rule.silence) {
            // The receivers count as new, because the silence may have kept alerts from them.
            moved.former.extend(moved.notified.drain(..).map(|name| (name, self.notified_at)));
        }
        (heir.alerts.is_empty() && heir.outbox.is_empty() && stored::fits(&moved)).then_some(moved)
    }

    /// Prepares the removal of a match rule. Of two requests that do so at once, either may win, so the later offsets hold.
    pub fn prepare_end(&mut self, mut ending: Ending) {
        if let Some(earlier) = &self.ending {
            advance(&mut ending.offsets, &earlier.offsets);
        }
        self.ending = Some(ending);
    }

    /// Returns the ending, unless the rule has read all that lies before it.
    pub fn into_unreached_ending(self) -> Option<Ending> {
        let reached = |ending: &Ending, own: &Vec<u64>| {
            own.len() >= ending.offsets.len() && own.iter().zip(&ending.offsets).all(|(own, end)| own >= end)
        };
        self.ending.filter(|ending| !self.offsets.as_ref().is_some_and(|own| reached(ending, own)))
    }

    /// Returns a match rule's next offset in each shard.
    pub fn position(&self, origin: &RuleOrigin) -> Vec<u64> {
        self.offsets.clone().or_else(|| origin.offsets.clone()).unwrap_or_default()
    }

    /// Returns the time from which a rule goes on. A match rule's offsets may be those of a predecessor.
    pub fn resumes_at(&self, origin: &RuleOrigin) -> i64 {
        if self.offsets.is_some() { self.evaluated_at } else { self.evaluated_at.max(origin.lineage().first) }
    }

    /// Returns the firing alerts of a metric rule.
    pub fn firing(&self) -> impl Iterator<Item = &Alert> {
        self.alerts.iter().filter(|alert| alert.fired_at.is_some() && alert.matched.is_none())
    }

    /// Returns true if receivers are due to be reminded of the firing alerts. A silence may have kept those from them.
    pub fn needs_reminder(&self, at: i64) -> bool {
        self.firing().next().is_some()
            && (self.ended_silence(at).is_some() || at - self.notified_at >= nanos(limits::ALERT_REMINDER_EVERY))
    }

    /// Returns true if an alert was announced without one of `receivers`, because the rule or the cluster file has changed since.
    pub fn has_new_receiver(&self, receivers: &[&str]) -> bool {
        receivers.iter().any(|name| self.notified.iter().all(|known| known != name))
            && self.firing().any(|it| it.fired_at <= Some(self.notified_at))
    }

    /// Returns the silence if it has ended since the last notification.
    fn ended_silence(&self, at: i64) -> Option<Silence> {
        self.rule.silence.filter(|it| self.notified_at < it.until && it.until <= at)
    }

    /// Stores evaluations, each with its own notification for `receivers`. Returns the older notifications that were dropped to keep the
    /// stored size within `room`. Only they give way, so the state may still be larger.
    pub fn record(
        &mut self,
        evaluated: Evaluated,
        receivers: &[&str],
        room: usize,
    ) -> Result<Vec<Notification>, StateTooLarge> {
        let Evaluated { at, alerts, offsets, queried, transitions } = evaluated;
        let previous = self.generation;
        (self.evaluated_at, self.alerts, self.offsets) = (at, alerts, offsets);
        self.queried = queried.or(self.queried);
        // A chat message shows only the changed alerts, so those that it has never shown need a reminder of their own.
        let hides = |silence: Silence| self.firing().filter_map(|alert| alert.fired_at).any(|at| silence.covers(at));
        let has_unannounced = self.ended_silence(at).is_some_and(hides) || self.has_new_receiver(receivers);
        for transitions in transitions.chunk_by(|one, next| one.at == next.at) {
            // The alerts are those of the last evaluation, so only that can remind of them.
            let is_reminder = transitions[0].at == at && !has_unannounced && self.needs_reminder(at);
            self.enqueue(transitions[0].at, transitions, is_reminder, receivers);
        }
        let is_reminder = has_unannounced || self.needs_reminder(at);
        if self.generation == previous || is_reminder {
            self.enqueue(at, &[], is_reminder, receivers);
        }
        let mut former = std::mem::take(&mut self.former);
        former.retain(|name, at| {
            self.firing().any(|alert| alert.fired_at <= Some(*at))
                || self.owed_to(&Destination::Receiver(name.clone())).next().is_some()
        });
        self.former = former;
        let excess = self.outbox.len().saturating_sub(limits::NOTIFICATIONS_WAITING_MAX);
        let mut dropped: Vec<_> = self.outbox.drain(..excess).collect();
        while !stored::fits_in(self, room.min(limits::CATALOGUE_OBJECT_BYTES_RAISED_MAX)) {
            let older = self.outbox.iter().filter(|notification| notification.sequence <= previous).count();
            if older == 0 {
                return if stored::fits(self) { Ok(dropped) } else { Err(StateTooLarge) };
            }
            dropped.extend(self.outbox.drain(..older.div_ceil(4)));
        }
        Ok(dropped)
    }

    fn enqueue(&mut self, at: i64, transitions: &[Transition], is_reminder: bool, receivers: &[&str]) {
        self.generation += 1;
        let mut owed = BTreeSet::new();
        if is_reminder || transitions.iter().any(|transition| transition.change.is_notified()) {
            let last = std::mem::replace(&mut self.notified_at, at);
            let notified = std::mem::replace(&mut self.notified, receivers.iter().map(|&name| name.into()).collect());
            self.former.extend(notified.into_iter().map(|name| (name, last)));
            self.former.retain(|name, _| !self.notified.contains(name));
            let resolved = transitions.iter().filter(|transition| transition.change == Change::Resolved);
            let oldest = resolved.filter_map(|transition| transition.alert.fired_at).min();
            let knowing = self.former.iter().filter(|(_, last)| oldest.is_some_and(|fired_at| fired_at <= **last));
            owed.extend(knowing.map(|(name, _)| name).chain(&self.notified).cloned().map(Destination::Receiver));
        }
        owed.extend((!transitions.is_empty()).then_some(Destination::History));
        if !owed.is_empty() {
            let (sequence, transitions, addressees) = (self.generation, transitions.to_vec(), owed.clone());
            self.outbox.push(Notification { sequence, at, transitions, owed, addressees });
        }
    }

    /// Forgets that receivers know the rule's alerts, unless they are to be told when those resolve.
    pub fn retain_receivers(&mut self, is_kept: impl Fn(&str) -> bool) {
        self.notified.retain(|name| is_kept(name));
        self.former.retain(|name, _| is_kept(name));
    }

    /// Copies what waits for `from` to those of `receivers` that would not get it otherwise. Returns true if there was anything.
    ///
    /// They get new notifications, because a receiver acknowledges all earlier ones with each. They learn of firing alerts anyway, so
    /// besides the matches they get only the alerts that have ended, all at once.
    pub fn pass_on(&mut self, from: &Destination, receivers: &[&str]) -> bool {
        let firing = BTreeSet::from_iter(self.firing().map(|alert| alert.labels.clone()));
        self.former.retain(|name, _| !receivers.contains(&name.as_str()));
        let receivers = BTreeSet::from_iter(receivers.iter().map(|&name| Destination::Receiver(name.into())));
        let (mut passed, mut changes, mut uninformed) = (Vec::new(), BTreeMap::new(), BTreeSet::new());
        for old in self.outbox.iter_mut().filter(|it| it.owed.contains(from)) {
            let lacking = &(&receivers - &old.addressees) - &old.owed;
            if lacking.is_empty() {
                continue;
            }
            old.addressees.extend(lacking.iter().cloned());
            if old.transitions.iter().any(|transition| transition.change == Change::Matched) {
                passed.push(Notification { owed: lacking, ..old.clone() });
            } else {
                uninformed.extend(lacking);
                for new in old.transitions.iter().filter(|it| it.change.is_notified()) {
                    changes.entry(&new.alert.labels).or_insert([new; 2])[1] = new;
                }
            }
        }
        changes.retain(|labels, [_, last]| last.change == Change::Resolved && !firing.contains(*labels));
        if !changes.is_empty() {
            let (at, transitions) =
                (self.evaluated_at.max(self.notified_at), changes.into_values().flatten().cloned().collect());
            passed.push(Notification { sequence: 0, at, transitions, owed: uninformed, addressees: receivers });
        }
        let before = self.generation;
        for notification in passed {
            self.generation += 1;
            self.outbox.push(Notification { sequence: self.generation, ..notification });
        }
        self.generation > before
    }

    /// Returns the evaluation that ends the alerts of a deleted rule.
    pub fn ended(&self, at: i64) -> Evaluated {
        let alerts = self.alerts.iter().filter(|alert| alert.matched.is_none());
        let transitions = alerts.map(|alert| Transition::end(alert.clone(), at)).collect();
        Evaluated { at, alerts: Vec::new(), offsets: self.offsets.clone(), queried: None, transitions }
    }

    /// Returns the change that raises the alert of a rule that keeps failing, or without `failure` ends it. `None` if it is so already.
    pub fn with_failure(&self, failure: Option<Alert>, at: i64) -> Option<Evaluated> {
        let (old, mut alerts): (Vec<_>, Vec<_>) = self.alerts.iter().cloned().partition(Alert::is_failure);
        let transition = match (old.into_iter().next(), failure) {
            (Some(old), None) => Transition::end(old, at),
            (None, Some(alert)) => {
                alerts.push(alert.clone());
                Transition { at, change: Change::Firing, alert }
            }
            (None, None) | (Some(_), Some(_)) => return None,
        };
        // The evaluations that have failed may still be made up for.
        let (at, offsets) = (self.evaluated_at, self.offsets.clone());
        Some(Evaluated { at, alerts, offsets, queried: None, transitions: vec![transition] })
    }

    /// Forgets the alerts and transitions that delete requests cover. Returns true if there were any.
    pub fn erase(&mut self, deletions: &[Arc<Deletion>], now: i64) -> bool {
        let count =
            |state: &Self| state.alerts.len() + state.outbox.iter().map(|it| it.transitions.len()).sum::<usize>();
        let (before, rule) = (count(self), &self.rule);
        self.alerts.retain(|alert| !is_deleted(rule, &Transition::end(alert.clone(), now), deletions));
        self.outbox.retain_mut(|Notification { transitions, .. }| {
            let is_reminder = transitions.is_empty();
            transitions.retain(|transition| !is_deleted(rule, transition, deletions));
            is_reminder || !transitions.is_empty()
        });
        let is_changed = count(self) < before;
        // An evaluation that started from the old alerts would store them again.
        self.generation += u64::from(is_changed);
        is_changed
    }

    /// Returns the notifications that a destination has not accepted, oldest first.
    pub fn owed_to<'a>(&'a self, destination: &'a Destination) -> impl Iterator<Item = &'a Notification> {
        self.outbox.iter().filter(move |notification| notification.owed.contains(destination))
    }

    /// Records that a destination needs no notification up to `sequence` any more.
    pub fn acknowledge(&mut self, destination: &Destination, sequence: u64) {
        for notification in self.outbox.iter_mut().filter(|notification| notification.sequence <= sequence) {
            notification.owed.remove(destination);
        }
        self.outbox.retain(|notification| !notification.owed.is_empty());
    }
}
