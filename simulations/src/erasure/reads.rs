//! Reads the erasable records, and checks each response against the model.

use std::collections::{BTreeMap, BTreeSet};

use axum::http::Method;
use bytes::Bytes;
use serde_json::Value;

use super::model::{Expectation, Moment, Reading, VAULTS};
use super::{Erasure, MILLISECOND, TENANT};
use crate::client::{call, escape};
use crate::environment::EPOCH;
use crate::generator::SimRng;
use crate::membership;
use crate::node::SimNode;
use crate::query_check::RANGE;
use crate::workload::streams_of;

const SELECTOR: &str = "{vault=~\".+\"}";
/// More than the records that a run writes.
const LIMIT: u32 = 5_000;

/// The start of a read.
#[derive(Clone, Copy)]
struct ReadStart {
    moment: Moment,
    slowest_clock: i64,
}

impl Erasure {
    fn begin_read(&self) -> ReadStart {
        let slowest_clock = self.nodes.iter().map(|node| node.clock.bounds().0).min().unwrap_or(EPOCH);
        ReadStart { moment: self.model().tick(), slowest_clock }
    }

    fn end_read(&self, start: ReadStart, is_local: bool) -> Reading {
        let fastest_clock = self.nodes.iter().map(|node| node.clock.bounds().1).max().unwrap_or(EPOCH);
        let cutoff = |now: i64| self.knobs.rule.map_or(i64::MIN, |rule| now - rule.age_ms.cast_signed() * MILLISECOND);
        Reading { began: start.moment, is_local, cutoffs: (cutoff(start.slowest_clock), cutoff(fastest_clock)) }
    }

    async fn get(&self, node: &SimNode, uri: &str) -> Option<Bytes> {
        self.observed.trace.line(format_args!("n{} receives a read of erasable records: {uri}", node.id));
        let response = call(node, Method::GET, uri, &[("x-scope-orgid", TENANT)], Bytes::new()).await?;
        response.status.is_success().then_some(response.body)
    }

    /// Sends one read of a random kind to a random node.
    pub(super) async fn read(&self, rng: &mut SimRng) {
        let Some(node) = self.any_running_node(rng) else { return };
        match rng.below(4) {
            0 => self.count(node).await,
            1 => self.read_by_offset(node, rng).await,
            _ => drop(self.query(node).await),
        }
    }

    /// Queries all erasable records, and returns their numbers.
    pub(super) async fn query(&self, node: &SimNode) -> Option<BTreeSet<usize>> {
        let (query, from, to) = (escape(SELECTOR), EPOCH - RANGE, EPOCH + RANGE);
        let (uri, start) =
            (format!("/loki/api/v1/query_range?query={query}&start={from}&end={to}&limit={LIMIT}"), self.begin_read());
        let lines = streams_of(&self.get(node, &uri).await?)?;
        let reading = self.end_read(start, false);
        let (found, model) = (self.check_returned(node, &lines, reading), self.model());
        let mut omitted = model.records.iter().enumerate().filter(|(number, _)| !found.contains(number));
        if let Some((_, lost)) = omitted.find(|(_, record)| model.expect(record, reading) == Expectation::Present) {
            let (id, record) = (node.id, &lost.record);
            self.observed.violation(format_args!("kept: node {id} omitted {record:?}, which nothing deletes"));
        }
        self.observed.saw("erasable records compared");
        Some(found)
    }

    /// Checks that each line was sent, is returned once and is not deleted. Returns the numbers of the records.
    fn check_returned(&self, node: &SimNode, lines: &[String], reading: Reading) -> BTreeSet<usize> {
        let (model, id, mut found) = (self.model(), node.id, BTreeSet::new());
        let mut first_problem = None;
        for line in lines {
            let problem = match model.identify(line) {
                None => format!("damage: node {id} returned a line that was never sent: {line:?}"),
                Some(number) if !found.insert(number) => format!("kept: node {id} returned {line:?} twice"),
                Some(number) if model.expect(&model.records[number], reading) == Expectation::Absent => {
                    format!("hidden: node {id} returned {:?}, which is deleted", model.records[number].record)
                }
                Some(_) => continue,
            };
            first_problem.get_or_insert(problem);
        }
        first_problem.into_iter().for_each(|problem| self.observed.violation(problem));
        found
    }

    /// Counts the records of each stream. Unlike a log query, this may use indexes and cached results.
    async fn count(&self, node: &SimNode) {
        let query = escape(&format!("sum by (vault) (count_over_time({SELECTOR}[2h]))"));
        let (uri, start) = (format!("/loki/api/v1/query?query={query}&time={}", EPOCH + RANGE), self.begin_read());
        let Some(counts) = self.get(node, &uri).await.and_then(|body| counts_of(&body)) else { return };
        let (reading, model) = (self.end_read(start, false), self.model());
        for vault in VAULTS {
            let records = model.records.iter().filter(|record| record.vault() == vault);
            let expected: Vec<Expectation> = records.map(|record| model.expect(record, reading)).collect();
            let least = expected.iter().filter(|it| **it == Expectation::Present).count();
            let most = expected.iter().filter(|it| **it != Expectation::Absent).count();
            let (id, count) = (node.id, counts.get(vault).copied().unwrap_or(0));
            if !(least..=most).contains(&count) {
                let rule = if count < least { "kept" } else { "hidden" };
                self.observed.violation(format_args!(
                    "{rule}: node {id} counted {count} records in vault {vault}, expected {least} to {most}"
                ));
            }
        }
    }

    async fn read_by_offset(&self, node: &SimNode, rng: &mut SimRng) {
        let cluster = membership::latest(&self.nodes);
        let shard = rng.below(u64::from(cluster.total_shards().max(1)));
        let is_local = rng.one_in(2) && membership::state(&cluster, node).is_some();
        let source = if is_local { "local" } else { "leader" };
        let (uri, start) = (format!("/api/v1/shards/{shard}/records?from=0&source={source}"), self.begin_read());
        let Some(body) = self.get(node, &uri).await else { return };
        let records = serde_json::Deserializer::from_slice(&body).into_iter::<Value>().map_while(Result::ok);
        let lines: Vec<String> = records.filter_map(|record| Some(record["line"].as_str()?.to_owned())).collect();
        // A retention rule hides records only from queries and tails.
        let reading = self.end_read(start, is_local);
        self.check_returned(node, &lines, Reading { cutoffs: (i64::MIN, reading.cutoffs.1), ..reading });
    }
}

/// Returns the value for each vault in a `vector` response.
fn counts_of(body: &[u8]) -> Option<BTreeMap<String, usize>> {
    let response: Value = serde_json::from_slice(body).ok()?;
    let count = |sample: &Value| {
        Some((sample["metric"]["vault"].as_str()?.to_owned(), sample["value"][1].as_str()?.parse().ok()?))
    };
    response["data"]["result"].as_array()?.iter().map(count).collect()
}
