//! Follows the shards for a match rule. One task finds out where the shards end, so a rule reads only those that have grown.

use std::sync::Arc;
use std::time::Duration;

use millpond_core::id::ShardId;
use millpond_core::query::QueryError;
use millpond_core::query::merge::ResultRecord;
use millpond_core::query::plan::OffsetQuery;
use millpond_core::rules::imports::ImportNotices;
use millpond_core::rules::matches::{MatchBatch, advance};
use millpond_core::rules::rule::{Rule, RuleIdentity, RuleQuery};
use millpond_core::rules::state::{Destination, Evaluated, RuleState};
use millpond_core::time::nanos;
use millpond_core::{limits, mutant};
use tokio::sync::watch;
use tokio::time::{Instant, MissedTickBehavior, interval, sleep};

use super::term::Term;
use super::{AlertsHandle, RetryPause, RuleFailure, scope_of};

/// How long a rule with a backlog reads before it notifies of what it has.
const BACKLOG_WAIT: Duration = Duration::from_millis(500);
/// The same for a rule that must notify at once, and so without the pause of its `interval` between two notifications.
const LAST_MATCHES_WAIT: Duration = Duration::from_secs(10);

/// The end of each shard. Empty until the first poll.
pub(super) type ShardEnds = Arc<Vec<Result<u64, QueryError>>>;

pub(super) async fn poll_ends(alerts: AlertsHandle, ends: watch::Sender<ShardEnds>) {
    let mut ticks = interval(limits::MATCH_POLL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        ticks.tick().await;
        ends.send_replace(Arc::new(alerts.queries.shard_ends().await.unwrap_or_else(|error| vec![Err(error)])));
    }
}

pub(super) async fn run(term: Arc<Term>, rule: Arc<Rule>, mut ends: watch::Receiver<ShardEnds>) {
    let mut pause = RetryPause::default();
    loop {
        let Err(failure) = follow(&term, &rule, &mut ends, &mut pause).await else { continue };
        term.set_health(&rule, Instant::now(), Some(&failure)).await;
        sleep(pause.next()).await;
    }
}

/// Continues from the stored offsets until somebody else changes them, or the outcome of a commit is unknown. The caller must then start over.
async fn follow(
    term: &Term,
    rule: &Rule,
    ends: &mut watch::Receiver<ShardEnds>,
    pause: &mut RetryPause,
) -> Result<(), RuleFailure> {
    if notify_before_silence(term, rule).await? {
        return Ok(());
    }
    // This task lasts as long as its rule, so it does not keep the waiting notifications decoded.
    let load = || term.state(&rule.identity).map(|state| RuleState { outbox: Vec::new(), ..state });
    let version = || term.catalogue().version_of::<RuleState>(&rule.identity.id);
    let (mut checked, mut state) = (version(), load()?);
    let mut stored = state.position(&rule.origin);
    let (mut batch, mut stored_at, mut lost) = (MatchBatch::new(stored.clone()), Instant::now(), None);
    let (mut deletes, mut has_turn) = (term.alerts.deletes_of(&rule.identity.tenant)?, false);
    loop {
        // The evaluator owns the sender, and stops this task before it drops that.
        drop(ends.changed().await);
        if std::mem::replace(&mut checked, version()) != checked && load()?.generation != state.generation {
            return Ok(());
        }
        let (began, targets) = (Instant::now(), ends.borrow_and_update().clone());
        let mut failure = read(term, rule, &targets, &mut batch, state.resumes_at(&rule.origin)).await;
        let now = term.alerts.now();
        let (is_behind, is_due) = (!unread(&batch, &targets).is_empty(), batch.is_due(rule, state.notified_at, now));
        let is_checkpoint = batch.offsets != stored
            && (batch.is_empty() && stored_at.elapsed() >= limits::MATCH_CHECKPOINT_EVERY
                || mutant!(MatchOffsetsStoredEarly));
        // The turn outlasts a new batch, so that frequent delete requests cannot starve the rule.
        if (is_due || is_checkpoint) && !std::mem::replace(&mut has_turn, true) {
            term.pace(&rule.identity, batch.label_bytes()).await;
        }
        let is_long_ago = |at: i64| now - at >= nanos(limits::ALERT_REMINDER_EVERY);
        let is_after_quiet = is_due
            && is_long_ago(state.notified_at)
            && is_long_ago(term.alerts.notified_at(&term.catalogue(), rule).await?);
        let earlier = std::mem::replace(&mut deletes, term.alerts.deletes_of(&rule.identity.tenant)?);
        if deletes != earlier {
            // The batch may have values of records that are deleted now, or lack those of a request that was cancelled.
            batch = MatchBatch::new(stored.clone());
            ends.mark_changed();
            continue;
        }
        if matches!(failure, Some(RuleFailure::Query(QueryError::Removed { .. }))) {
            lost = failure.clone().map(|failure| (failure, began));
        }
        // Lost records stay visible for a while, although the rule has moved on.
        lost = lost.filter(|(_, at)| at.elapsed() < limits::RULE_CATCH_UP_MAX);
        if failure.is_none() && is_behind {
            ends.mark_changed();
        }
        failure = failure.or_else(|| Some(lost.as_ref()?.0.clone()));
        if term.set_health(rule, began, failure.as_ref()).await == Some(state.generation) {
            state = RuleState { generation: state.generation + 1, ..load()? };
        }
        if !is_due && !is_checkpoint {
            continue;
        }
        let (generation, empty) = (state.generation, MatchBatch::new(batch.offsets.clone()));
        let due = if is_due { std::mem::replace(&mut batch, empty) } else { empty };
        store(term, rule, &state, &due, is_after_quiet, term.alerts.now()).await?;
        pause.reset();
        // The batch is only valid on top of this evaluation, even if another evaluator has stored a later one.
        state = load()?;
        state.generation = generation + 1;
        (stored, stored_at, has_turn) = (batch.offsets.clone(), Instant::now(), false);
    }
}

/// Stores the batch's offsets on top of `state`, with a notification of its matches that is dated `at`.
async fn store(
    term: &Term,
    rule: &Rule,
    state: &RuleState,
    batch: &MatchBatch,
    is_after_quiet: bool,
    at: i64,
) -> Result<(), RuleFailure> {
    let (now, transitions) = (term.alerts.now(), batch.transitions(rule, is_after_quiet, at, &term.alerts.external()));
    let is_shown = batch.is_empty() && now - state.notified_at < rule.schedule.interval.max(nanos(limits::ALERT_HOLD));
    let kept = state.alerts.iter().filter(|alert| is_shown || alert.is_failure());
    let alerts = transitions.iter().map(|transition| &transition.alert).chain(kept).cloned().collect();
    let records = transitions.iter().map(|transition| transition.alert.value as u64).sum();
    let evaluated = Evaluated { at: now, alerts, offsets: Some(batch.offsets.clone()), queried: None, transitions };
    term.record(&rule.identity, state.generation, evaluated).await?;
    term.metrics().matched.inc_by(records);
    Ok(())
}

/// Notifies of a removed rule's last matches. Returns true if that has changed its state.
pub(super) async fn finish(term: &Term, identity: &RuleIdentity) -> bool {
    let mut pause = RetryPause::default();
    let Some(ending) = term.state(identity).ok().and_then(RuleState::into_unreached_ending) else { return false };
    loop {
        let slot = term.ending_slots.acquire(&identity.tenant).await;
        let notify = async {
            let rule = term.alerts.ended_rule(&ending).await?;
            Ok::<_, RuleFailure>(
                notify_before_silence(term, &rule).await?
                    || notify_before(term, &rule, &ending.offsets, term.alerts.now()).await?,
            )
        };
        let outcome = notify.await;
        let is_recent = term.alerts.now().abs_diff(ending.at) < nanos(limits::RULE_CATCH_UP_MAX).cast_unsigned();
        match outcome {
            Ok(is_changed) => return is_changed,
            Err(failure) if failure.is_transient() && is_recent => drop(slot),
            Err(_) => {
                term.dropped(identity, &Destination::History, 1, "a removed rule cannot read its last matches");
                return false;
            }
        }
        sleep(pause.next()).await;
    }
}

/// Keeps a silence from swallowing the matches that arrived before it. Returns true if that has changed the rule's state.
async fn notify_before_silence(term: &Term, rule: &Rule) -> Result<bool, RuleFailure> {
    let Some(silence) = rule.identity.silence.filter(|it| it.covers(term.alerts.now())) else { return Ok(false) };
    notify_before(term, rule, &rule.origin.silence_offsets, silence.from - 1).await
}

/// Notifies at once of the matches before `offsets`, or of a part of them. Returns false if the rule has reached those.
async fn notify_before(term: &Term, rule: &Rule, offsets: &[u64], at: i64) -> Result<bool, RuleFailure> {
    let (tenant, state) = (&rule.identity.tenant, RuleState { outbox: Vec::new(), ..term.state(&rule.identity)? });
    let (stored, deletes) = (state.position(&rule.origin), term.alerts.deletes_of(tenant)?);
    let (mut batch, began) = (MatchBatch::new(stored.clone()), Instant::now());
    let mut ends = Vec::from_iter(offsets.iter().copied().map(Ok));
    if unread(&batch, &ends).is_empty() {
        return Ok(false);
    }
    if offsets.contains(&u64::MAX) {
        let present = ends.iter_mut().zip(term.alerts.queries.shard_ends().await?);
        present.filter(|(end, _)| matches!(end, Ok(u64::MAX))).for_each(|(end, present)| *end = present);
    }
    let failure = loop {
        let failure = read(term, rule, &ends, &mut batch, state.resumes_at(&rule.origin)).await;
        if failure.is_none() && unread(&batch, &ends).is_empty() {
            advance(&mut batch.offsets, offsets);
        } else if failure.is_none() && began.elapsed() < LAST_MATCHES_WAIT {
            continue;
        }
        break failure;
    };
    if let Some(failure) = failure.filter(|_| batch.offsets == stored) {
        return Err(failure);
    }
    term.pace(&rule.identity, batch.label_bytes()).await;
    if term.alerts.deletes_of(tenant)? != deletes {
        return Err(RuleFailure::Transient("a delete request has been made since the records were read".to_owned()));
    }
    // A successor may notify at the same time, so Alertmanager needs the batch label.
    store(term, rule, &state, &batch, false, at).await.map(|()| true)
}

/// Returns the shards that have records beyond the batch, with their ends.
fn unread(batch: &MatchBatch, ends: &[Result<u64, QueryError>]) -> Vec<(ShardId, u64)> {
    let known = (0..).map(ShardId).zip(ends).filter_map(|(shard, end)| Some((shard, *end.as_ref().ok()?)));
    known.filter(|(shard, end)| batch.offset(*shard) < *end).collect()
}

/// Reads the shards up to their ends, or for `BACKLOG_WAIT`. A shard that fails does not hold up the others. The batch may have
/// records that arrived from `since` on, and so those of an import whose notice has expired meanwhile.
async fn read(
    term: &Term,
    rule: &Rule,
    ends: &[Result<u64, QueryError>],
    batch: &mut MatchBatch,
    since: i64,
) -> Option<RuleFailure> {
    let RuleQuery::Match { logs, by } = &rule.query else { unreachable!("metric rules have their own tasks") };
    let mut failure = ends.iter().find_map(|end| end.clone().err());
    let mut behind = unread(batch, ends);
    if !behind.is_empty() {
        let _slots = term.match_slots.acquire(&rule.identity.tenant).await;
        let (scope, began) = (scope_of(rule), Instant::now());
        // The notice of an import was stored before its records, and so before the ends were read.
        let imports = match term.catalogue().get::<ImportNotices>(&rule.identity.tenant) {
            Ok(stored) => stored.map(|stored| stored.value).unwrap_or_default(),
            Err(error) => return Some(error.into()),
        };
        while !behind.is_empty() && began.elapsed() < BACKLOG_WAIT {
            for (shard, end) in std::mem::take(&mut behind) {
                let from = term.empty_ranges.skip(&term.alerts, &scope, shard, batch.offset(shard)..end).await;
                batch.add(by, shard, &[], from.min(end));
                if from >= end {
                    continue;
                }
                let query = OffsetQuery {
                    logs: Some(logs.clone()),
                    from: Some(from),
                    limit: limits::MATCH_RECORDS_PER_READ,
                    since: None,
                };
                let (hidden, next_import) = imports.hidden(since.min(term.alerts.now()), shard, from);
                let (mut narrowed, limit) = (scope.clone(), end.min(next_import));
                narrowed.restrictions.extend(hidden);
                let add = |mut records: Vec<ResultRecord>, next: u64| {
                    records.retain(|record| record.offset < limit);
                    batch.add(by, shard, &records, next.min(limit));
                };
                match term.alerts.queries.matching_records(shard, query, &narrowed, add).await {
                    Ok(()) => behind.extend((from + 1..end).contains(&batch.offset(shard)).then_some((shard, end))),
                    Err(error) => {
                        if let QueryError::Removed { first, .. } = error {
                            batch.add(by, shard, &[], first);
                        }
                        failure = Some(error);
                    }
                }
            }
        }
    }
    failure.map(RuleFailure::Query)
}
