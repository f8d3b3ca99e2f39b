//! Reads the sample lines of alerts when they are sent, so that lines are never part of the cluster state and deleted ones are left out.

use millpond_core::class::ErrorClass;
use millpond_core::limits;
use millpond_core::query::QueryError;
use millpond_core::query::merge::{ResultData, ResultRecord};
use millpond_core::query::plan::{OffsetQuery, Query};
use millpond_core::rules::alerts::Alert;
use millpond_core::rules::matches::RecordPosition;
use millpond_core::rules::payload::SampleLines;
use millpond_core::rules::rule::{Rule, RuleQuery};
use millpond_core::rules::shortened;
use tokio::time::{Instant, sleep, timeout_at};

use super::{AlertsHandle, scope_of};
use crate::query::QueryRequest;

fn sample(record: &ResultRecord) -> (i64, String) {
    (record.timestamp, shortened(&record.line, limits::ALERT_LINE_BYTES_MAX))
}

impl AlertsHandle {
    /// Returns the lines of each alert. No failure holds a notification back for longer than `ALERT_LINES_DEADLINE`.
    pub(super) async fn lines(&self, rule: &Rule, alerts: Vec<&Alert>) -> Vec<SampleLines> {
        let (deadline, mut all) = (Instant::now() + limits::ALERT_LINES_DEADLINE, Vec::new());
        for alert in alerts {
            let read = async {
                loop {
                    match self.read_lines(rule, alert).await {
                        Err(error) if error.class() == ErrorClass::Retry => sleep(limits::RULE_RETRY.0).await,
                        outcome => return outcome,
                    }
                }
            };
            all.push(if all.len() >= limits::ALERTS_WITH_LINES_MAX {
                SampleLines::Unavailable("the notification has too many alerts; follow the link".to_owned())
            } else {
                match timeout_at(deadline, read).await {
                    Ok(Ok(lines)) => SampleLines::Found(lines),
                    Ok(Err(error)) => {
                        SampleLines::Unavailable(shortened(&error.to_string(), limits::RULE_ERROR_BYTES_MAX))
                    }
                    Err(_) => SampleLines::Unavailable("they could not be read in time; follow the link".to_owned()),
                }
            });
        }
        all
    }

    async fn read_lines(&self, rule: &Rule, alert: &Alert) -> Result<Vec<(i64, String)>, QueryError> {
        let scope = scope_of(rule);
        if let (RuleQuery::Match { logs, .. }, Some(matched)) = (&rule.query, &alert.matched) {
            let mut lines = Vec::new();
            for &RecordPosition(_, shard, offset) in &matched.newest {
                let query = OffsetQuery { logs: Some(logs.clone()), from: Some(offset), limit: 1, since: None };
                let at_offset = |records: Vec<ResultRecord>, _| {
                    records.first().filter(|record| record.offset == offset).map(sample)
                };
                lines.extend(self.queries.matching_records(shard, query, &scope, at_offset).await?);
            }
            return Ok(lines);
        }
        let Some(query) = rule.lines_query(alert) else { return Ok(Vec::new()) };
        let oldest_first = |result| {
            if let ResultData::Records(records) = result {
                records.iter().rev().map(sample).collect()
            } else {
                Vec::new()
            }
        };
        self.queries.evaluate(QueryRequest::complete(Query::Logs(query), scope), oldest_first).await
    }
}
