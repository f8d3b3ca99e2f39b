//! Clients that open one tail after another, either unfiltered or with a random query.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use millpond::id::{Offset, ShardId};
use millpond::query::ast::{Expr, LogExpr};
use millpond::query::merge::AnswerRecord;
use millpond::query::parser;
use millpond::storage::lossy::Draws;
use millpond_actors::query::{Scope, TailQuestion};
use tokio::time::{Instant, sleep, timeout_at};

use super::{Workload, line};
use crate::asking::{self, Ground, RANGE};
use crate::draw::Dice;
use crate::ground::EPOCH;
use crate::history::Event;
use crate::naive::{Row, passed, row};
use crate::node::Node;

/// Maximum number of existing records that a tail returns when it opens.
const TAIL_LIMIT: u32 = 5_000;

/// A filtered tail.
#[derive(Clone, Debug)]
pub(super) struct Followed {
    call: Event,
    logs: LogExpr,
}

/// A client that runs tails.
pub(super) struct Follower {
    workload: Arc<Workload>,
    draws: Draws,
    /// The generator for random queries. `None` means unfiltered tails.
    sifting: Option<Dice>,
    /// Whether the last tail ended before the client closed it.
    was_cut: bool,
}

impl Follower {
    pub(super) fn new(workload: Arc<Workload>, draws: Draws, sifting: Option<Dice>) -> Self {
        Self { workload, draws, sifting, was_cut: false }
    }

    pub(super) async fn run(mut self) {
        while !self.workload.is_ending() {
            self.follow().await;
            sleep(self.workload.pause(&mut self.draws)).await;
        }
    }

    fn logs(&mut self) -> LogExpr {
        let text = match &mut self.sifting {
            Some(dice) => {
                let now = self.workload.now();
                let ground = Ground { knobs: &self.workload.knobs, from: EPOCH, to: now, anchor: now, placed: false };
                asking::tail(dice, ground)
            }
            None => "{app=\"sim\"}".to_owned(),
        };
        match parser::parse(&text) {
            Ok(Expr::Logs(logs)) => logs,
            Ok(Expr::Metric(_)) | Err(_) => panic!("{text} is not a log query"),
        }
    }

    async fn follow(&mut self) {
        let node = self.workload.any_node(&mut self.draws);
        let Some(up) = node.up() else { return };
        let logs = self.logs();
        let question = TailQuestion {
            scope: Scope { tenant: Some("fake".into()), ..Scope::default() },
            logs: logs.clone(),
            start: EPOCH - RANGE,
            limit: TAIL_LIMIT,
        };
        let open_for = Duration::from_millis(500 + self.draws.below(15_000));
        let deadline = Instant::now() + open_for;
        let was_cut = std::mem::replace(&mut self.was_cut, false);
        let following = async {
            self.say(&node, "is opening a tail");
            let Ok(mut tail) = up.queries.tail(question).await else { return };
            self.say(&node, "opened a tail");
            let Ok(Ok(first)) = timeout_at(deadline, tail.next()).await else { return };
            if first.len() >= TAIL_LIMIT as usize {
                return;
            }
            if was_cut {
                self.workload.observed.saw("tail opened again");
            }
            let call = self.workload.history().open_tail(BTreeMap::new());
            let followed = Followed { call, logs };
            if self.sifting.is_some() {
                self.workload.followed().push(followed.clone());
            }
            let mut cursors = BTreeMap::new();
            self.show(&followed, first, &mut cursors, true);
            let whole = loop {
                match timeout_at(deadline, tail.next()).await {
                    Ok(Ok(frame)) => self.show(&followed, frame, &mut cursors, false),
                    Ok(Err(_)) => break false,
                    Err(_) => break true,
                }
                if self.workload.is_ending() {
                    break true;
                }
            };
            self.workload.history().close_tail(call, cursors);
            let rare = match (whole, self.sifting.is_some()) {
                (false, _) => "tail cut off",
                (true, true) => "tail with stages closed",
                (true, false) => "tail closed",
            };
            self.workload.observed.saw(rare);
        };
        self.was_cut = tokio::select! {
            biased;
            () = up.life.ended() => {
                self.workload.observed.saw("tail cut off");
                true
            }
            () = following => false,
        };
        self.say(&node, "closed the tail");
    }

    fn say(&self, node: &Node, what: &str) {
        self.workload.observed.trace.line(format_args!("n{} a client {what}", node.id));
    }

    fn show(
        &self,
        followed: &Followed,
        mut frame: Vec<AnswerRecord>,
        cursors: &mut BTreeMap<ShardId, Offset>,
        history: bool,
    ) {
        if history {
            frame.sort_by_key(|record| (record.shard, record.offset));
        }
        for record in frame {
            let (shard, offset) = (record.shard, record.offset);
            let id = match &self.sifting {
                Some(_) => self.workload.judge_shown(&followed.logs, record),
                None => self.workload.judge_line(&record.line).map(|(id, _)| id),
            };
            if let Some(id) = id {
                self.workload.history().tail_showed(followed.call, shard, Offset(offset), id);
                cursors.insert(shard, Offset(offset + 1));
            }
        }
    }
}

impl Workload {
    /// Checks a record from a filtered tail against the reference evaluator, and returns its id if it matches.
    fn judge_shown(&self, logs: &LogExpr, shown: AnswerRecord) -> Option<u64> {
        let (time, _, labels, line): Row = row(shown);
        let id = line::named(&line);
        let sent = id.and_then(|id| {
            let book = self.book();
            let record = book.record(id)?;
            Some((record.timestamp, passed(record, logs)))
        });
        if sent == Some((time, Some((labels.clone(), line.clone())))) {
            return id;
        }
        self.observed.violation(format_args!(
            "tail: a tail of {} returned {labels:?} {line:?} at {time}, expected {sent:?}",
            Expr::Logs(logs.clone())
        ));
        None
    }

    /// Records in the history which records match each filtered tail.
    pub fn settle_tails(&self) {
        let (book, followed) = (self.book(), self.followed());
        for Followed { call, logs } in followed.iter() {
            let wanted = book.records().filter(|record| passed(record, logs).is_some());
            self.history().tail_wants(*call, wanted.map(|record| record.place.1).collect());
        }
    }
}
