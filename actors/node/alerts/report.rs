//! Reports rules and alerts in Prometheus's format, and their history.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::sync::Arc;

use millpond_api::rules::{
    AlertEvent, AlertHistory, AlertReport, AlertState, AlertingReport, DeliveryReport, GroupReport, RuleHealth,
    RuleReport, RuleType,
};
use millpond_core::access::StreamScope;
use millpond_core::cluster::Catalogue;
use millpond_core::config::AlertSettings;
use millpond_core::limits;
use millpond_core::query::ast::LogExpr;
use millpond_core::query::merge::{ResultData, ResultRecord};
use millpond_core::query::plan::{LogQuery, Query, SortDirection};
use millpond_core::rules::alerts::{Alert, value_text};
use millpond_core::rules::lineage::ancestor_key;
use millpond_core::rules::payload::NO_TIME;
use millpond_core::rules::records::{HistoryEntry, early_readers};
use millpond_core::rules::rule::{External, Rule};
use millpond_core::rules::state::{Destination, RuleState};
use millpond_core::time::{nanos, to_rfc3339};

use super::groups::{GroupError, GroupVisibility, missing_receivers};
use super::status::{RuleStatus, RuleStatuses};
use super::table::{CompiledGroup, RuleTable};
use super::term::destination_name;
use super::{AlertsHandle, RuleFailure};
use crate::query::{QueryRequest, QueryScope};

/// Selects rules. An empty set selects all.
#[derive(Clone, Debug, Default)]
pub struct RuleFilter {
    pub kind: Option<RuleType>,
    pub namespaces: BTreeSet<String>,
    pub groups: BTreeSet<String>,
    pub names: BTreeSet<String>,
    pub excludes_alerts: bool,
}

fn selects(names: &BTreeSet<String>, name: &str) -> bool {
    names.is_empty() || names.contains(name)
}

pub(super) fn time(nanos: i64) -> String {
    to_rfc3339(nanos).to_string()
}

pub(super) fn rule_type(rule: &Rule) -> RuleType {
    if rule.spec.is_recording { RuleType::Recording } else { RuleType::Alerting }
}

pub(super) fn too_long() -> GroupError {
    let why =
        "the list is too long for this node's memory; ask for one namespace or group, or add `exclude_alerts=true`";
    GroupError::Invalid(why.to_owned())
}

/// Describes the wait for senders, and the receivers that do not accept recorded samples or the notifications of a replaced rule.
fn evaluator_warnings(table: &RuleTable, groups: &[Arc<CompiledGroup>], statuses: &RuleStatuses) -> Vec<String> {
    let rules = groups.iter().flat_map(|group| group.rules.iter());
    let ancestors = BTreeSet::from_iter(rules.clone().flat_map(|rule| &rule.origin.ancestors));
    let replaced =
        statuses.iter().filter(|(id, _)| !table.rules.contains_key(*id) && ancestors.contains(&ancestor_key(id)));
    let stuck = replaced.flat_map(|(_, status)| &status.receiver_errors);
    let stuck = BTreeSet::from_iter(
        stuck.map(|(name, why)| format!("cannot send to {name} for a rule that was replaced: {why}")),
    );
    let known = rules.filter_map(|rule| Some((rule, statuses.get(&rule.identity.id)?)));
    let until = known.clone().filter_map(|(_, status)| status.waits_until).max();
    let waiting =
        until.map(|until| format!("after an outage, metric rules wait for buffered records until {}", time(until)));
    let errors = known.filter(|(rule, _)| rule.spec.is_recording).flat_map(|(_, status)| &status.receiver_errors);
    let errors =
        BTreeSet::from_iter(errors.map(|(name, why)| format!("cannot send to {name} for a recording rule: {why}")));
    waiting.into_iter().chain(errors).chain(stuck).collect()
}

/// Builds a report. That takes long, so it is left to a worker thread.
#[derive(Debug)]
pub struct Reporter {
    groups: Vec<Arc<CompiledGroup>>,
    warnings: Vec<String>,
    /// The bytes that further alerts may take.
    room: Cell<u64>,
    filter: RuleFilter,
    catalogue: Catalogue,
    statuses: RuleStatuses,
    settings: AlertSettings,
    external: External,
    now: i64,
}

impl AlertsHandle {
    pub async fn reporter(&self, visibility: &GroupVisibility, filter: RuleFilter) -> Result<Reporter, GroupError> {
        let (cluster, table) = self.current_rules().await?;
        let groups = visibility.groups(&table);
        let statuses = if groups.is_empty() {
            Ok(RuleStatuses::new())
        } else {
            self.fetch_statuses(visibility.tenants.as_ref()).await
        };
        let warning = statuses.as_ref().err().map(|why| format!("the health of the rules is unknown: {why}"));
        let (statuses, of_groups) = (statuses.unwrap_or_default(), groups.iter().filter_map(|group| group.warning()));
        let settings = self.context.config().cluster.alerts.clone();
        let missing = missing_receivers(groups.iter().flat_map(|group| group.rules.iter()), &settings);
        let early = early_readers(groups.iter().flat_map(|group| group.rules.iter().map(Arc::as_ref)), |_| true);
        let warnings = warning.into_iter().chain(of_groups).chain(missing).chain(early);
        Ok(Reporter {
            warnings: warnings.chain(evaluator_warnings(&table, &groups, &statuses)).collect(),
            groups,
            room: Cell::new(self.context.memory.plan.listing()),
            filter,
            catalogue: cluster.catalogue().clone(),
            statuses,
            settings,
            external: self.external(),
            now: self.now(),
        })
    }

    /// Returns the newest `limit` events of the history that `logs` selects in [start, end).
    pub async fn history(
        &self,
        (scope, visibility): (QueryScope, GroupVisibility),
        logs: LogExpr,
        (start, end): (i64, i64),
        limit: u32,
    ) -> Result<AlertHistory, RuleFailure> {
        let catalogue = self.context.state.cluster().current().catalogue().clone();
        let table = self.table(&catalogue).await?;
        let event = move |record: &ResultRecord| {
            let entry = HistoryEntry::of(record)?;
            // A client can write to the stream, and must not learn the query of a rule that it cannot see.
            let is_own = |rule: &&Arc<Rule>| {
                rule.identity.tenant == *record.tenant
                    && StreamScope(&visibility.selector).includes(&rule.identity.selector)
            };
            Some(AlertEvent {
                time: time(record.timestamp),
                tenant: record.tenant.to_string(),
                namespace: entry.namespace.to_owned(),
                group: entry.group.to_owned(),
                rule: entry.rule.to_owned(),
                change: entry.change.to_owned(),
                value: value_text(entry.alert.value),
                link: table
                    .rules
                    .get(entry.rule_id)
                    .filter(is_own)
                    .map(|rule| rule.link(&entry.alert))
                    .unwrap_or_default(),
                labels: entry.alert.labels,
            })
        };
        let read = move |result| {
            let records = if let ResultData::Records(records) = result { records } else { Vec::new() };
            let events = records.iter().take(limit as usize).filter_map(event).collect();
            AlertHistory { events, truncated: records.len() > limit as usize }
        };
        let query = LogQuery { logs, start, end, limit: limit + 1, direction: SortDirection::Backward, after: None };
        Ok(self.queries.evaluate(QueryRequest::complete(Query::Logs(query), scope), read).await?)
    }
}

impl Reporter {
    /// Returns the visible groups with the state of their rules, and warnings.
    pub fn build(self) -> Result<(Vec<GroupReport>, Vec<String>), GroupError> {
        let groups = self.groups.iter().filter_map(|group| self.group(group).transpose()).collect::<Result<_, _>>()?;
        Ok((groups, self.warnings))
    }

    fn group(&self, CompiledGroup { owned, rules, .. }: &CompiledGroup) -> Result<Option<GroupReport>, GroupError> {
        let filter = &self.filter;
        let is_selected = |rule: &Rule| {
            selects(&filter.names, &rule.spec.name) && filter.kind.is_none_or(|kind| kind == rule_type(rule))
        };
        let selected: Vec<_> = rules.iter().filter(|rule| is_selected(rule)).collect();
        if !selects(&filter.namespaces, &owned.namespace)
            || !selects(&filter.groups, &owned.spec.name)
            || selected.is_empty() && (filter.kind.is_some() || !filter.names.is_empty())
        {
            return Ok(None);
        }
        let attempts = || rules.iter().filter_map(|rule| self.statuses.get(&rule.identity.id)?.last);
        let selector = LogExpr { matchers: owned.selector.clone(), stages: Vec::new() };
        Ok(Some(GroupReport {
            name: owned.spec.name.clone(),
            file: owned.namespace.clone(),
            tenant: owned.tenant.clone(),
            selector: if owned.selector.is_empty() { String::new() } else { selector.to_string() },
            author: owned.author.clone(),
            interval: owned.spec.effective_interval().as_secs_f64(),
            limit: owned.spec.limit,
            last_evaluation: attempts().map(|(at, _)| at).max().map_or_else(|| NO_TIME.to_owned(), time),
            evaluation_time: attempts().map(|(_, took)| took).sum::<std::time::Duration>().as_secs_f64(),
            rules: selected.into_iter().map(|rule| self.rule(rule)).collect::<Result<_, _>>()?,
        }))
    }

    fn rule(&self, rule: &Rule) -> Result<RuleReport, GroupError> {
        let unknown = RuleStatus::default();
        let status = self.statuses.get(&rule.identity.id).unwrap_or(&unknown);
        Ok(RuleReport {
            kind: rule_type(rule),
            name: rule.spec.name.clone(),
            query: rule.logql(),
            labels: rule.spec.labels.clone(),
            health: match (status.last, &status.error) {
                (None, _) => RuleHealth::Unknown,
                (Some(_), None) => RuleHealth::Ok,
                (Some(_), Some(_)) => RuleHealth::Err,
            },
            last_error: status.error.clone().unwrap_or_default(),
            last_evaluation: status.last.map_or_else(|| NO_TIME.to_owned(), |(at, _)| time(at)),
            evaluation_time: status.last.map_or(0.0, |(_, took)| took.as_secs_f64()),
            alerting: (!rule.spec.is_recording).then(|| self.alerting(rule, status)).transpose()?,
        })
    }

    fn alerting(&self, rule: &Rule, status: &RuleStatus) -> Result<AlertingReport, GroupError> {
        let identity = &rule.identity;
        let mut state = self
            .catalogue
            .get::<RuleState>(&identity.id)
            .map_err(RuleFailure::from)?
            .map_or_else(|| RuleState::new(identity.clone()), |stored| stored.value);
        let shown_for = rule.schedule.interval.max(nanos(limits::ALERT_HOLD));
        state.alerts.retain(|alert| alert.matched.is_none() || self.now - alert.active_at < shown_for);
        state.alerts.iter_mut().for_each(|alert| status.refresh(alert));
        let selected = self.settings.selected(&identity.tenant, &identity.receivers).into_iter();
        let mut destinations: BTreeSet<_> = selected.map(|name| Destination::Receiver(name.to_owned())).collect();
        destinations.extend(state.outbox.iter().flat_map(|notification| notification.owed.iter().cloned()));
        // The history is listed only while it fails.
        destinations.remove(&Destination::History);
        destinations.extend(
            Some(Destination::History).filter(|history| status.receiver_errors.contains_key(destination_name(history))),
        );
        let delivery = |destination: &Destination| DeliveryReport {
            name: destination_name(destination).to_owned(),
            waiting: state.owed_to(destination).count(),
            last_error: status.receiver_errors.get(destination_name(destination)).cloned().unwrap_or_default(),
        };
        Ok(AlertingReport {
            state: state.alerts.iter().map(alert_state).max().unwrap_or(AlertState::Inactive),
            duration: rule.spec.pending_for.as_secs_f64(),
            keep_firing_for: rule.spec.keep_firing_for.as_secs_f64(),
            annotations: rule.spec.annotations.clone(),
            alerts: state
                .alerts
                .iter()
                .filter(|_| !self.filter.excludes_alerts)
                .map(|alert| self.alert(rule, alert))
                .collect::<Result<_, _>>()?,
            is_match_rule: rule.is_match_rule(),
            silenced_until: identity.silence.filter(|it| it.until > self.now).map(|it| time(it.until)),
            receivers: destinations.iter().map(delivery).collect(),
        })
    }

    fn alert(&self, rule: &Rule, alert: &Alert) -> Result<AlertReport, GroupError> {
        let report = AlertReport {
            labels: alert.labels.clone(),
            annotations: rule.annotations(alert, &[], &self.external),
            state: alert_state(alert),
            active_at: time(alert.active_at),
            keep_firing_since: alert.keep_firing_since.map(time),
            value: value_text(alert.value),
            link: rule.link(alert),
        };
        // It is in memory as these values and as JSON.
        let pairs = report.labels.iter().chain(&report.annotations);
        let bytes = 2 * (report.link.len() + pairs.map(|(name, value)| name.len() + value.len()).sum::<usize>());
        self.room.set(self.room.get().checked_sub(bytes as u64).ok_or_else(too_long)?);
        Ok(report)
    }
}

fn alert_state(alert: &Alert) -> AlertState {
    if alert.fired_at.is_some() { AlertState::Firing } else { AlertState::Pending }
}
