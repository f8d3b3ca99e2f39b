//! Sends random LogQL queries, both during faults and after convergence. `asking` generates the queries and checks the responses.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use axum::http::{Method, StatusCode};
use bytes::Bytes;
use millpond::id::ShardId;
use tokio::time::{Instant, sleep};

use super::Workload;
use super::book::{Book, Moment};
use crate::asking::{self, Found, Ground, Heard, Judged, Known, Question};
use crate::case::Asking;
use crate::client::{PATIENCE, call};
use crate::draw::Dice;
use crate::ground::EPOCH;
use crate::history::Held;
use crate::naive::Record;
use crate::node::{Fate, Node};

/// Retry delay and maximum attempts for a query after convergence.
const AGAIN: Duration = Duration::from_millis(500);
const ATTEMPTS_MAX: usize = 20;

/// Maximum length of a mismatch description.
const WRONG_CHARS_MAX: usize = 2_000;

/// The result of sending a query.
enum Outcome {
    Answered(Heard),
    /// The query was rejected permanently, with the reason.
    Refused(String),
    /// The query failed temporarily, with the coverage counter to increment.
    Failed(&'static str),
}

/// The client that sends queries during faults.
pub(super) struct Asker {
    workload: Arc<Workload>,
    knobs: Asking,
}

impl Asker {
    pub(super) fn new(workload: Arc<Workload>, knobs: Asking) -> Self {
        Self { workload, knobs }
    }

    pub(super) async fn run(self, dice: &mut Dice) {
        while !self.workload.is_ending() {
            self.ask(dice).await;
            sleep(Duration::from_millis(dice.below(2 * self.knobs.pause_ms) + 1)).await;
        }
    }

    async fn ask(&self, dice: &mut Dice) {
        let workload = &self.workload;
        let (now, count) = (workload.now(), workload.book().count());
        let anchor = count.checked_sub(1).map(|last| dice.between(last.saturating_sub(200), last));
        let anchor = anchor.and_then(|id| Some(workload.book().record(id)?.timestamp)).unwrap_or(now);
        let ground = Ground { knobs: &workload.knobs, from: EPOCH, to: now, anchor, placed: false };
        let question = asking::question(dice, ground);
        let node = dice.pick(&workload.nodes_on()).clone();
        workload.observed.trace.line(format_args!("n{} receives query {question}", node.id));
        let (began, asked) = (workload.book().tick(), workload.history().begin_query());
        match ask(&node, &question).await {
            Outcome::Failed(rare) => workload.observed.saw(rare),
            Outcome::Refused(why) => {
                workload.judged(&question, Err(&why), began);
            }
            Outcome::Answered(heard) => {
                let away = |node: &Arc<Node>| node.fate() != Fate::Off && node.up().is_none();
                let rare = if heard.partial { "answer partial" } else { "answer whole with a node away" };
                if heard.partial || workload.nodes.iter().any(away) {
                    workload.observed.saw(rare);
                }
                let judged = workload.judged(&question, Ok(&heard), began);
                if let (Found::Rows(_), false, Some(Judged { found, missed, .. })) =
                    (&heard.found, heard.partial, judged)
                {
                    workload.history().end_query(asked, found, missed);
                }
            }
        }
    }
}

async fn ask(node: &Node, question: &Question) -> Outcome {
    let asked = Instant::now();
    let answer = call(node, Method::GET, &question.uri(EPOCH), &question.headers(), Bytes::new()).await;
    match answer {
        None if asked.elapsed() >= PATIENCE => Outcome::Failed("query out of time"),
        None => Outcome::Failed("query unanswered"),
        Some(answer) if answer.status.is_success() => match asking::heard(question, &answer.body) {
            Some(heard) => Outcome::Answered(heard),
            None => Outcome::Refused(format!("cannot parse the response: {}", String::from_utf8_lossy(&answer.body))),
        },
        Some(answer) if answer.status == StatusCode::GATEWAY_TIMEOUT => Outcome::Failed("query out of time"),
        Some(answer) if answer.status.is_server_error() || answer.status == StatusCode::TOO_MANY_REQUESTS => {
            Outcome::Failed("query refused")
        }
        Some(answer) => Outcome::Refused(String::from_utf8_lossy(&answer.body).trim_end().to_owned()),
    }
}

/// Returns the records in a query's time range, and whether each was acknowledged before the query started.
fn known<'a>(book: &'a Book, question: &Question, began: Moment) -> Known<'a> {
    let (from, to) = asking::looks_at(question, EPOCH);
    let records = if from < to { book.between(from, to, began).collect() } else { Vec::new() };
    Known { records, placed: false }
}

impl Workload {
    /// Checks a response while writes are still in progress.
    fn judged(&self, question: &Question, heard: Result<&Heard, &str>, began: Moment) -> Option<Judged> {
        let judged = {
            let book = self.book();
            asking::judge(question, heard, &known(&book, question, began))
        };
        self.told(question, judged, "answer compared under faults")
    }

    fn told(&self, question: &Question, judged: Result<Judged, String>, compared: &'static str) -> Option<Judged> {
        match judged {
            Ok(judged) => {
                if judged.whole {
                    self.observed.saw(compared);
                }
                if judged.cut {
                    self.observed.saw("answer cut at its limit");
                }
                Some(judged)
            }
            Err(wrong) => {
                let wrong: String = wrong.chars().take(WRONG_CHARS_MAX).collect();
                self.observed.violation(format_args!("answer: wrong response to {question}: {wrong}"));
                None
            }
        }
    }

    /// Sends queries after convergence. The responses must match the reference evaluator on the final shard contents.
    pub(crate) async fn ask_at_rest(
        &self,
        nodes: &[Arc<Node>],
        content: &BTreeMap<ShardId, Vec<Held>>,
        dice: &mut Dice,
    ) {
        let Some(asking) = self.knobs.asking.clone() else { return };
        let mut records: Vec<Record> = Vec::new();
        for (shard, held) in content {
            let book = self.book();
            let placed =
                |held: &Held| Some(Record { place: (shard.0, held.offset.0), ..book.record(held.id)?.clone() });
            records.extend(held.iter().filter_map(placed));
        }
        records.sort_by_key(|record| (record.timestamp, record.place));
        let (Some(first), Some(last)) = (records.first(), records.last()) else { return };
        for _ in 0..asking.at_rest {
            let anchor = dice.pick(&records).timestamp;
            let (from, to) = (first.timestamp, last.timestamp);
            let ground = Ground { knobs: &self.knobs, from, to, anchor, placed: true };
            let question = Question { partial: false, ..asking::question(dice, ground) };
            self.ask_one_at_rest(nodes, &records, &question, dice).await;
        }
    }

    async fn ask_one_at_rest(&self, nodes: &[Arc<Node>], records: &[Record], question: &Question, dice: &mut Dice) {
        let (from, to) = asking::looks_at(question, EPOCH);
        let start = records.partition_point(|record| record.timestamp < from);
        let end = records.partition_point(|record| record.timestamp < to).max(start);
        let looked_at = records[start..end].iter().map(|record| (record, true)).collect();
        let known = Known { records: looked_at, placed: true };
        let mut why = "";
        for _ in 0..ATTEMPTS_MAX {
            let node = dice.pick(nodes);
            self.observed.trace.line(format_args!("n{} receives query after convergence {question}", node.id));
            let judged = match ask(node, question).await {
                Outcome::Failed(rare) => {
                    why = rare;
                    sleep(AGAIN).await;
                    continue;
                }
                Outcome::Refused(why) => asking::judge(question, Err(&why), &known),
                Outcome::Answered(heard) => asking::judge(question, Ok(&heard), &known),
            };
            self.told(question, judged, "answer compared at rest");
            return;
        }
        self.observed.violation(format_args!("answer: {question} still fails after convergence: {why}"));
    }
}
