//! Evaluates the metric rules of a group, in their order, at the times of its schedule.
//!
//! An evaluation that fails for a transient reason, such as an unavailable shard, is retried and never taken for an empty result. Missed
//! evaluations are made up for in order, and stored in one change.

use std::sync::Arc;
use std::time::Duration;

use millpond_core::limits;
use millpond_core::query::QueryError;
use millpond_core::query::plan::{LogQuery, SortDirection};
use millpond_core::rules::alerts::{self, Transition, fingerprint};
use millpond_core::rules::records::{RecordedMetric, SamplesRead, samples_body, samples_key};
use millpond_core::rules::rule::{Rule, RuleQuery, Sample};
use millpond_core::rules::state::Evaluated;
use millpond_core::time::nanos;
use tokio::time::{Instant, sleep};

use super::table::RuleTable;
use super::term::Term;
use super::{RetryPause, RuleFailure};
use crate::query::ExcessSeries;

/// The longest sleep before the clock is read again, in case it has jumped.
const SLEEP_MAX: Duration = Duration::from_secs(60);
/// The same while a rule waits for senders, in case a reload has shortened the wait.
const WAIT_MAX: Duration = Duration::from_secs(1);
/// How often a rule checks for the samples or the alerts that it awaits from another.
const OTHERS_POLL: Duration = Duration::from_millis(100);
/// The number of transitions after which a rule that is catching up stores what it has.
const TRANSITIONS_PER_COMMIT: usize = 1_000;

pub(super) fn progress(term: &Term, rule: &Rule) -> (i64, i64) {
    let first = term.checkpoint.resume(&rule.origin, 0);
    term.alerts
        .statuses
        .with(&rule.identity.id, |status| status.progress)
        .unwrap_or((first, rule.schedule.after(first)))
}

/// The evaluations go on after `last`, which is before `through` while they make up for a shorter `query_offset`.
fn set_progress(term: &Term, rule: &Rule, (last, through): (i64, i64)) {
    let next = rule.schedule.after(last.min(through));
    term.alerts.statuses.with(&rule.identity.id, |status| status.progress = Some((through, next)));
}

/// Enters a rule's next evaluation, so that no checkpoint passes it.
pub(super) fn start(term: &Term, rule: &Rule) {
    let through = progress(term, rule).0;
    let state = rule.origin.queried.and_then(|_| term.state(&rule.identity).ok());
    set_progress(term, rule, (state.map_or(through, |state| state.continues_after(rule, through)), through));
}

/// Records that a rule which is being edited has missed nothing, so that a shorter interval does not make up for the past.
pub(super) fn stop(term: &Term, rule: &Rule, table: &RuleTable) {
    let (now, id) = (term.alerts.now(), &rule.identity.id);
    let edited = table.rules.get(id).map(|edited| &**edited).or(table.suspended.contains(id).then_some(rule));
    let Some(edited) = edited else {
        // Its status stays until all is delivered, but must not hold back the checkpoint.
        return term.alerts.statuses.with(id, |status| status.progress = None);
    };
    let (through, next) = progress(term, rule);
    if !rule.is_match_rule() && next > now {
        let through = edited.schedule.follow(through, now);
        set_progress(term, rule, (through, through));
    }
}

/// Returns the time through which every metric rule is evaluated, if there is one.
pub(super) fn checkpoint(term: &Term) -> Option<i64> {
    let pending = term.alerts.statuses.lock().iter().flatten().filter_map(|(_, it)| Some(it.progress?.1)).min()?;
    Some(term.alerts.now().min(pending - 1))
}

/// Stores the progress of edited rules while others hold the checkpoint back. A new evaluator would repeat the past with the new rules.
async fn store_progress(term: &Term, rules: &[Arc<Rule>]) {
    let covered = checkpoint(term).map_or(i64::MAX, |time| time + nanos(limits::RULE_INTERVAL_MIN));
    for rule in rules.iter().filter(|rule| term.handover(rule).is_none()) {
        let at = progress(term, rule).0;
        let state = (at > covered).then(|| term.state(&rule.identity).ok()).flatten();
        let Some(state) = state.filter(|state| at > state.evaluated_at) else { continue };
        let evaluated = state.complete(rule, state.unchanged(rule), (state.continues_after(rule, at), at));
        drop(term.record(&rule.identity, state.generation, evaluated).await);
    }
}

/// Returns the time through which a rule of `group` may be evaluated. It must not overtake the rules that record its samples, as it would
/// while they catch up, unless they keep failing. The one that is furthest behind can always go on, so a cycle does not stop them.
///
/// A rule that has just got a shorter `query_offset` keeps pace with the longer ones of those rules, whose edit may follow its own.
async fn recorded_through(
    term: &Term,
    group: &[Arc<Rule>],
    rule: &Arc<Rule>,
    (now, is_new): (i64, bool),
) -> Option<i64> {
    let read = SamplesRead::of(rule)?;
    let (table, own) = (term.alerts.table(&term.catalogue()).await.ok()?, &rule.identity);
    let is_awaited = |it: &&Arc<Rule>| {
        (it.spec.is_recording && it.identity.id != own.id) && read.includes(&it.spec.name) && !term.keeps_failing(it)
    };
    let earlier = || group.iter().take_while(|it| it.identity.id != own.id);
    let (reached, next) = progress(term, rule);
    let through = |it: &Arc<Rule>| {
        let (pending, _) = it.schedule.next(progress(term, it).1 - 1, now);
        let lead = if is_new && next <= reached { (it.query_offset - rule.query_offset).max(0) } else { 0 };
        pending - lead - i64::from(earlier().any(|other| other.identity.id == it.identity.id))
    };
    table.rules_of(&own.tenant).filter(is_awaited).map(through).min()
}

pub(super) async fn run(term: Arc<Term>, rules: Vec<Arc<Rule>>, is_edited: bool) {
    if is_edited {
        store_progress(&term, &rules).await;
    }
    let (mut pause, mut timeouts) = (RetryPause::default(), vec![0; rules.len()]);
    let (schedule, started) = (rules[0].schedule, Instant::now());
    loop {
        let (now, mut is_behind, mut awaits_others, mut has_advanced) = (term.alerts.now(), false, false, false);
        for (rule, timeouts) in rules.iter().zip(&mut timeouts) {
            if term.alerts.is_from_wrong_clock(progress(&term, rule).0) {
                set_progress(&term, rule, (now, now));
            }
            let next = progress(&term, rule).1;
            let waits_until = term.sender_wait(rule, next).filter(|_| next <= now);
            term.alerts.statuses.with(&rule.identity.id, |status| status.waits_until = waits_until);
            if next > now || waits_until.is_some() {
                continue;
            }
            if term.handover(rule).is_some() {
                awaits_others = true;
                continue;
            }
            let is_new = is_edited && started.elapsed() < limits::RULE_MOVE_WITHIN;
            let until = recorded_through(&term, &rules, rule, (now, is_new)).await.unwrap_or(now).min(now);
            awaits_others |= until < now;
            if next > until {
                continue;
            }
            let began = Instant::now();
            let failure = catch_up(&term, rule, (until, now)).await.err();
            has_advanced |= progress(&term, rule).1 > next;
            term.set_health(rule, began, failure.as_ref()).await;
            *timeouts =
                if matches!(failure, Some(RuleFailure::Query(QueryError::Deadline))) { *timeouts + 1 } else { 0 };
            if *timeouts >= limits::RULE_TIMEOUTS_MAX {
                term.metrics().evaluated(
                    "skipped",
                    ((now - progress(&term, rule).1).max(0) / schedule.interval + 1).cast_unsigned(),
                );
                set_progress(&term, rule, (now, now));
            } else if failure.is_some_and(|failure| failure.is_transient()) {
                is_behind = true;
            }
        }
        let due = rules.iter().map(|rule| (rule, progress(&term, rule).1));
        let soon = term.alerts.now() + nanos(WAIT_MAX);
        let due = due.map(|(rule, next)| term.sender_wait(rule, next).unwrap_or(0).min(soon).max(next));
        let due = due.min().unwrap_or(i64::MAX);
        let until = |time: i64| {
            Duration::from_nanos(time.saturating_sub(term.alerts.now()).max(0).cast_unsigned()).min(SLEEP_MAX)
        };
        if is_behind {
            sleep(pause.next().min(until(schedule.after(now)).max(limits::RULE_RETRY.0))).await;
        } else {
            pause.reset();
            sleep(until(due).max(if awaits_others && !has_advanced { OTHERS_POLL } else { Duration::ZERO })).await;
        }
    }
}

/// Runs a rule's evaluations through `until`, and stores their outcome. Returns the failure of the last one that it tried.
async fn catch_up(term: &Term, rule: &Arc<Rule>, (until, now): (i64, i64)) -> Result<(), RuleFailure> {
    let _slot =
        if rule.spec.is_recording { None } else { Some(term.evaluation_slots.acquire(&rule.identity.tenant).await) };
    let (mut state, id) = (term.state(&rule.identity)?, &rule.identity.id);
    state.rule = rule.identity.clone();
    let stored = Some(state.evaluated_at).filter(|at| !term.alerts.is_from_wrong_clock(*at));
    let (through, next) = progress(term, rule);
    let mut through = through.max(stored.unwrap_or(0));
    // Evaluations that have kept timing out are skipped in memory only.
    let last = state.continues_after(rule, through).max(through.min(next - 1));
    let mut last = if term.alerts.is_from_wrong_clock(last - rule.query_offset) { through } else { last };
    if let Some(stored) = last_stored_sample(term, rule, (last, now)).await? {
        // Its samples may be incomplete, so that time itself is repeated.
        last = stored + rule.query_offset - 1;
        through = through.max(last.min(now));
    }
    let mut evaluated = state.unchanged(rule);
    term.alerts.statuses.with(id, |status| evaluated.alerts.iter_mut().for_each(|alert| status.refresh(alert)));
    let mut outcome = Ok(());
    while evaluated.transitions.len() < TRANSITIONS_PER_COMMIT {
        let (at, missed) = rule.schedule.next(last, now);
        if at > until || term.sender_wait(rule, at).is_some() {
            break;
        }
        let Some(done) = evaluate(term, rule, at, &mut evaluated).await.transpose() else { break };
        outcome = done;
        term.metrics().evaluated(if outcome.is_ok() { "done" } else { "failed" }, 1);
        if outcome.as_ref().is_err_and(RuleFailure::is_transient) {
            break;
        }
        term.metrics().evaluated("skipped", missed + u64::from(outcome.is_err()));
        last = at;
    }
    let through = through.max(last.min(until));
    let evaluated = state.complete(rule, evaluated, (last, through));
    let values = evaluated.alerts.iter().map(|alert| (fingerprint(&alert.labels), alert.value)).collect();
    let config = term.alerts.context.config();
    let receivers = config.cluster.alerts.selected(&rule.identity.tenant, &rule.identity.receivers);
    let is_reminder_due =
        through > state.evaluated_at && (state.needs_reminder(through) || state.has_new_receiver(&receivers));
    let is_changed = evaluated.queried.is_some()
        || !evaluated.transitions.is_empty()
        || alerts::differ(&evaluated.alerts, &state.alerts);
    // The state outlives a deleted rule until its samples are sent, so that every evaluator knows of them.
    let is_sent =
        rule.spec.is_recording && config.cluster.alerts.sample_receivers_of(&rule.identity.tenant).next().is_some();
    if is_changed || is_reminder_due || is_sent && state.generation == 0 {
        match term.record(&rule.identity, state.generation, evaluated).await {
            Err(failure) if failure.is_transient() => return Err(failure),
            recorded => outcome = recorded.and(outcome),
        }
    }
    term.alerts.statuses.with(id, |status| (status.values, status.has_resumed) = (values, true));
    set_progress(term, rule, (last, through));
    outcome
}

/// Returns the time of the last samples after the evaluation `last` that an earlier evaluator or rule has stored, unless another records them.
/// Progress is stored less often, and after a change of the schedule, repeating the rest would store samples between those that exist.
async fn last_stored_sample(term: &Term, rule: &Rule, (last, now): (i64, i64)) -> Result<Option<i64>, RuleFailure> {
    let (own, oldest) = (&rule.identity, now - nanos(limits::RULE_CATCH_UP_MAX));
    let times = last.max(oldest) - rule.query_offset + 1..=now;
    if !rule.spec.is_recording || times.is_empty() || term.alerts.statuses.with(&own.id, |status| status.has_resumed) {
        return Ok(None);
    }
    let table = term.alerts.table(&term.catalogue()).await?;
    let recorders = table.rules_of(&own.tenant).map(|it| &it.identity).filter(|it| it.is_recording);
    if recorders.filter(|it| it.name == own.name).any(|it| it.id != own.id) {
        return Ok(None);
    }
    let metric = RecordedMetric::of(own);
    let query = LogQuery { limit: 1, direction: SortDirection::Backward, ..metric.query(times) };
    let found = term.read_samples(&metric, query, |records| Some(records.first()?.timestamp)).await;
    found.or_else(|failure| if failure.is_transient() { Err(failure) } else { Ok(None) })
}

/// Returns `None` if the result is not used, because the query has waited for the end of an outage.
async fn evaluate(
    term: &Term,
    rule: &Arc<Rule>,
    at: i64,
    evaluated: &mut Evaluated,
) -> Result<Option<()>, RuleFailure> {
    let RuleQuery::Metric(expr) = &rule.query else { unreachable!("match rules have their own tasks") };
    let (query, owned) = (rule.instant_query(expr, at), Arc::clone(rule));
    let slot = term.metric_slots.acquire(&rule.identity.tenant).await;
    if rule.spec.is_recording {
        let deletes = term.alerts.deletes_of(&rule.identity.tenant)?;
        let body = term
            .alerts
            .query("rule", rule, (query, ExcessSeries::Refuse), move |result| {
                samples_body(&owned, at, Sample::all_of(&result))
            })
            .await??;
        drop(slot);
        if term.sender_wait(rule, at).is_some() {
            return Ok(None);
        }
        let Some(body) = body else { return Ok(Some(())) };
        return term.alerts.store_records(&rule.identity.tenant, &deletes, samples_key(rule, at), body).await.map(Some);
    }
    let (mut active, external) = (evaluated.alerts.clone(), term.alerts.external());
    let max = term.alerts.context.config().node.limits.query_series_max as usize;
    let advance = move |result| {
        let samples = alerts::with_overflow(Sample::all_of(&result), &active, max);
        alerts::advance(&mut active, &owned, at, samples, &external).map(|changes| (active, changes))
    };
    let (active, transitions): (_, Vec<Transition>) =
        term.alerts.query("rule", rule, (query, ExcessSeries::Keep), advance).await??;
    Ok(term.sender_wait(rule, at).is_none().then(|| {
        evaluated.alerts = active;
        evaluated.transitions.extend(transitions);
    }))
}
