//! Follows the shards for a match rule. One task finds out where the shards end, so a rule reads only those that have grown.

use std::sync::Arc;
use std::time::Duration;

use millpond_core::id::ShardId;
use millpond_core::query::QueryError;
use millpond_core::query::merge::ResultRecord;
use millpond_core::query::plan::OffsetQuery;
use millpond_core::rules::imports::ImportNotices;
use millpond_core::rules::matches::MatchBatch;
use millpond_core::rules::rule::{Rule, RuleQuery};
use millpond_core::rules::state::{Evaluated, RuleState};
use millpond_core::time::nanos;
use millpond_core::{limits, mutant};
use tokio::sync::watch;
use tokio::time::{Instant, MissedTickBehavior, interval, sleep};

use super::term::Term;
use super::{AlertsHandle, RetryPause, RuleFailure, scope_of};

/// How long a rule with a backlog reads before it notifies of what it has.
const BACKLOG_WAIT: Duration = Duration::from_millis(500);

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
    // This task lasts as long as its rule, so it does not keep the waiting notifications decoded.
    let load = || term.state(&rule.identity).map(|state| RuleState { outbox: Vec::new(), ..state });
    let version = || term.catalogue().version_of::<RuleState>(&rule.identity.id);
    let (mut checked, mut state) = (version(), load()?);
    let mut stored = state.offsets.clone().or_else(|| rule.origin.offsets.clone()).unwrap_or_default();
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
        let mut shards = (0..).map(ShardId).zip(targets.iter());
        let is_behind = shards.any(|(shard, end)| end.as_ref().is_ok_and(|end| batch.offset(shard) < *end));
        let is_due = batch.due_at(rule, state.notified_at, now, is_behind).is_some();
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
        let (now, failing) = (term.alerts.now(), state.alerts.iter().filter(|alert| alert.is_failure()).cloned());
        let evaluated = if is_due {
            let at = batch.due_at(rule, state.notified_at, now, is_behind).unwrap_or(now);
            let transitions = batch.transitions(rule, is_after_quiet, at, &term.alerts.external());
            let alerts = transitions.iter().map(|transition| transition.alert.clone()).chain(failing).collect();
            Evaluated { at: now, alerts, offsets: Some(batch.offsets.clone()), transitions }
        } else if is_checkpoint {
            let is_shown = now - state.notified_at < rule.schedule.interval.max(nanos(limits::ALERT_HOLD));
            let alerts = if is_shown { state.alerts.clone() } else { failing.collect() };
            Evaluated { at: now, alerts, offsets: Some(batch.offsets.clone()), transitions: Vec::new() }
        } else {
            continue;
        };
        let (records, generation) =
            (evaluated.transitions.iter().map(|transition| transition.alert.value as u64).sum(), state.generation);
        term.record(&rule.identity, generation, evaluated).await?;
        term.metrics().matched.inc_by(records);
        pause.reset();
        // The batch is only valid on top of this evaluation, even if another evaluator has stored a later one.
        state = load()?;
        state.generation = generation + 1;
        (stored, stored_at, has_turn) = (batch.offsets.clone(), Instant::now(), false);
        if records > 0 {
            batch = MatchBatch::new(stored.clone());
        }
    }
}

/// Reads the shards up to their ends, or for `BACKLOG_WAIT`. A shard that fails does not hold up the others. The batch may have
/// records that arrived from `since` on, and so those of an import whose notice has expired meanwhile.
async fn read(term: &Term, rule: &Rule, ends: &ShardEnds, batch: &mut MatchBatch, since: i64) -> Option<RuleFailure> {
    let RuleQuery::Match { logs, by } = &rule.query else { unreachable!("metric rules have their own tasks") };
    let mut failure = ends.iter().find_map(|end| end.clone().err());
    let known = (0..).map(ShardId).zip(ends.iter()).filter_map(|(shard, end)| Some((shard, *end.as_ref().ok()?)));
    let mut behind: Vec<_> = known.filter(|(shard, end)| batch.offset(*shard) < *end).collect();
    if !behind.is_empty() {
        let _slots = term.match_slots.acquire(&rule.identity.tenant).await;
        let (scope, began) = (scope_of(rule), Instant::now());
        // The notice of an import was stored before its records, and so before the ends were read.
        let imports = match term.catalogue().get::<ImportNotices>(&rule.identity.tenant) {
            Ok(stored) => stored.map(|stored| stored.value).unwrap_or_default(),
            Err(error) => return Some(error.into()),
        };
        let mut narrowed = scope.clone();
        narrowed.restrictions.extend(imports.hidden(since.min(term.alerts.now())));
        while !behind.is_empty() && began.elapsed() < BACKLOG_WAIT {
            for (shard, end) in std::mem::take(&mut behind) {
                let from = term.empty_ranges.skip(&term.alerts, &scope, shard, batch.offset(shard)..end).await;
                batch.add(by, shard, &[], from);
                if from >= end {
                    continue;
                }
                let query = OffsetQuery {
                    logs: Some(logs.clone()),
                    from: Some(from),
                    limit: limits::MATCH_RECORDS_PER_READ,
                    since: None,
                };
                let add = |records: Vec<ResultRecord>, next| batch.add(by, shard, &records, next);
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
