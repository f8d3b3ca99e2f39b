//! Runs the query benchmark's JSON query over the same objects in the formatting variants that loggers produce.

use anyhow::Result;
use indicatif::ProgressBar;
use millpond_client::http::{self, PushStreamEncoder};
use millpond_testbed::local::LocalCluster;
use serde_json::{Map, Value};

use super::BenchReport;
use super::data_set::{DataSetRow, QueryBenchDataSet};
use super::ingest::{self, EncodedPush};
use super::queries::{BenchQuery, ExpectedResult};
use super::query_runner::QueryRunner;
use super::settle::wait_until_settled;

/// Records per push.
const PUSH_ROWS: usize = 2_000;

#[derive(Clone, Copy)]
struct JsonStyle {
    name: &'static str,
    /// Text added at both ends of each string value.
    around: &'static str,
    /// The whitespace that this JSON variant puts after each colon and comma.
    blank: &'static str,
}

/// The JSON formatting variants to compare. The first is the baseline for the others.
const JSON_STYLES: [JsonStyle; 3] = [
    JsonStyle { name: "with compact JSON", around: "", blank: "" },
    JsonStyle { name: "with escaped quotes", around: "\"", blank: "" },
    JsonStyle { name: "with escaped quotes and spaces", around: "\"", blank: " " },
];

impl JsonStyle {
    /// Returns the labels of this JSON variant's stream. It has no `service` label, so the other benchmark queries do not match it.
    fn selector(self) -> String {
        format!("{{spelling=\"{}\"}}", self.name)
    }

    fn push(self, rows: &[DataSetRow]) -> Result<EncodedPush> {
        let Self { around, blank, .. } = self;
        let (mut stream, mut line_bytes) = (PushStreamEncoder::new(self.selector().as_str()), 0);
        for row in rows {
            let member = |(name, value): (String, Value)| {
                let value =
                    if let Value::String(text) = value { format!("{around}{text}{around}").into() } else { value };
                format!("\"{name}\":{blank}{value}")
            };
            let members: Vec<String> = serde_json::from_str::<Map<_, _>>(&row.text)?.into_iter().map(member).collect();
            let line = format!("{{{}}}", members.join(&format!(",{blank}")));
            stream.push(row.timestamp, &line, std::iter::empty());
            line_bytes += line.len();
        }
        Ok(EncodedPush { body: http::encode([&stream]), line_bytes })
    }
}

/// Sends the data set's JSON lines in each formatting variant, waits until they are sealed, and times a query on each. `failed` is the
/// expected count of lines with a status of 500 or more.
pub(super) async fn measure(
    report: &mut BenchReport,
    cluster: &LocalCluster,
    runner: &QueryRunner<'_>,
    set: &QueryBenchDataSet,
    failed: u64,
) -> Result<()> {
    let rows: Vec<DataSetRow> = set.iter().filter(|row| set.service(row) == "nginx-json").collect();
    for style in JSON_STYLES {
        let pushes = rows.chunks(PUSH_ROWS).map(|rows| style.push(rows)).collect::<Result<Vec<_>>>()?;
        ingest::load(cluster, runner.client, ProgressBar::hidden(), pushes.into_iter(), 1).await?;
    }
    wait_until_settled(cluster, runner.client).await?;
    let mut first = None;
    for style in JSON_STYLES {
        let (name, selector) = (style.name, style.selector());
        let query = format!("sum(count_over_time({selector} | json j_status=\"status\" | j_status >= 500 [24h]))");
        let question = BenchQuery { name, query, instant: true, expected: ExpectedResult::Sum(failed), target: None };
        let name = format!("latency of the `JSON` query on one stream, {name}");
        match runner.median(&question).await {
            Ok((median, _)) => {
                let baseline = first.get_or_insert(median).as_secs_f64() * 1e3;
                report.milliseconds(&name, median).relative_to(baseline);
            }
            Err(error) => report.wrong(format!("{name}: {}: {error:#}", question.query)),
        }
    }
    Ok(())
}
