//! Clients that open one tail after another, either unfiltered or with a random query.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use millpond_actors::query::{QueryScope, TailRequest};
use millpond_core::id::{Offset, ShardId};
use millpond_core::query::ast::{LogExpr, LogQlExpr};
use millpond_core::query::merge::ResultRecord;
use millpond_core::query::parser;
use millpond_core::random::SeededRng;
use tokio::time::{Instant, sleep, timeout_at};

use super::{ClientWorkload, line};
use crate::environment::EPOCH;
use crate::generator::SimRng;
use crate::history::HistoryLogicalTime;
use crate::node::SimNode;
use crate::query_check::{self, QueryGenerationContext, RANGE};
use crate::reference::{ReferenceLogRow, apply_pipeline, row};

/// Maximum number of existing records that a tail returns when it opens.
const TAIL_LIMIT: u32 = 5_000;

/// A tail with a LogQL filter: its call in the history and its query.
#[derive(Clone, Debug)]
pub(super) struct FilteredTail {
    call: HistoryLogicalTime,
    logs: LogExpr,
}

/// A client that runs tails.
pub(super) struct TailClient {
    workload: Arc<ClientWorkload>,
    rng: SeededRng,
    /// The generator for random queries. `None` means unfiltered tails.
    filter_rng: Option<SimRng>,
    /// Whether the last tail ended because its node stopped.
    was_cut: bool,
}

impl TailClient {
    pub(super) fn new(workload: Arc<ClientWorkload>, rng: SeededRng, filter_rng: Option<SimRng>) -> Self {
        Self { workload, rng, filter_rng, was_cut: false }
    }

    pub(super) async fn run(mut self) {
        while !self.workload.is_ending() {
            self.follow().await;
            sleep(self.workload.pause(&mut self.rng)).await;
        }
    }

    fn logs(&mut self) -> LogExpr {
        let text = match &mut self.filter_rng {
            Some(dice) => {
                let now = self.workload.now();
                let ground = QueryGenerationContext {
                    knobs: &self.workload.knobs,
                    from: EPOCH,
                    to: now,
                    anchor: now,
                    offsets_known: false,
                };
                query_check::tail(dice, ground)
            }
            None => "{app=\"sim\"}".to_owned(),
        };
        match parser::parse(&text) {
            Ok(LogQlExpr::Logs(logs)) => logs,
            Ok(LogQlExpr::Metric(_)) | Err(_) => panic!("{text} is not a log query"),
        }
    }

    async fn follow(&mut self) {
        let node = self.workload.any_node(&mut self.rng);
        let Some(up) = node.up() else { return };
        let logs = self.logs();
        let question = TailRequest {
            scope: QueryScope { tenant: Some("fake".into()), ..QueryScope::default() },
            logs: logs.clone(),
            start: EPOCH - RANGE,
            limit: TAIL_LIMIT,
            after: None,
        };
        let open_for = Duration::from_millis(500 + self.rng.below(15_000));
        let deadline = Instant::now() + open_for;
        let was_cut = std::mem::replace(&mut self.was_cut, false);
        let following = async {
            self.trace(&node, "is opening a tail");
            let Ok(mut tail) = up.queries.tail(question).await else { return };
            self.trace(&node, "opened a tail");
            let Ok(Ok(first)) = timeout_at(deadline, tail.next()).await else { return };
            if first.len() >= TAIL_LIMIT as usize {
                return;
            }
            if was_cut {
                self.workload.observed.saw("tail opened again");
            }
            let call = self.workload.history().open_tail(BTreeMap::new());
            let followed = FilteredTail { call, logs };
            if self.filter_rng.is_some() {
                self.workload.filtered_tails().push(followed.clone());
            }
            let mut cursors = BTreeMap::new();
            self.record_frame(&followed, first, &mut cursors, true);
            let whole = loop {
                match timeout_at(deadline, tail.next()).await {
                    Ok(Ok(frame)) => self.record_frame(&followed, frame, &mut cursors, false),
                    Ok(Err(_)) => break false,
                    Err(_) => break true,
                }
                if self.workload.is_ending() {
                    break true;
                }
            };
            self.workload.history().close_tail(call, cursors);
            let rare = match (whole, self.filter_rng.is_some()) {
                (false, _) => "tail cut off",
                (true, true) => "tail with stages closed",
                (true, false) => "tail closed",
            };
            self.workload.observed.saw(rare);
        };
        self.was_cut = tokio::select! {
            biased;
            () = up.incarnation.ended() => {
                self.workload.observed.saw("tail cut off");
                true
            }
            () = following => false,
        };
        self.trace(&node, "closed the tail");
    }

    fn trace(&self, node: &SimNode, what: &str) {
        self.workload.observed.trace.line(format_args!("n{} a client {what}", node.id));
    }

    fn record_frame(
        &self,
        followed: &FilteredTail,
        mut frame: Vec<ResultRecord>,
        cursors: &mut BTreeMap<ShardId, Offset>,
        history: bool,
    ) {
        if history {
            frame.sort_by_key(|record| (record.shard, record.offset));
        }
        for record in frame {
            let (shard, offset) = (record.shard, record.offset);
            let id = match &self.filter_rng {
                Some(_) => self.workload.check_tail_record(&followed.logs, record),
                None => self.workload.check_line(&record.line).map(|(id, _)| id),
            };
            if let Some(id) = id {
                self.workload.history().record_tail_output(followed.call, shard, Offset(offset), id);
                cursors.insert(shard, Offset(offset + 1));
            }
        }
    }
}

impl ClientWorkload {
    /// Checks a record from a filtered tail against the reference evaluator, and returns its id if it matches.
    fn check_tail_record(&self, logs: &LogExpr, shown: ResultRecord) -> Option<u64> {
        let (time, _, labels, line): ReferenceLogRow = row(shown);
        let id = line::unverified_id(&line);
        let sent = id.and_then(|id| {
            let book = self.sent_records();
            let record = book.record(id)?;
            Some((record.timestamp, apply_pipeline(record, logs)))
        });
        if sent == Some((time, Some((labels.clone(), line.clone())))) {
            return id;
        }
        self.observed.violation(format_args!(
            "tail: a tail of {} returned {labels:?} {line:?} at {time}, expected {sent:?}",
            LogQlExpr::Logs(logs.clone())
        ));
        None
    }

    /// Tells the history of client calls which of the sent records match each tail's LogQL filter, so that the tail's output can be
    /// checked.
    pub fn resolve_tail_filters(&self) {
        let (book, followed) = (self.sent_records(), self.filtered_tails());
        for FilteredTail { call, logs } in followed.iter() {
            let wanted = book.records().filter(|record| apply_pipeline(record, logs).is_some());
            self.history().set_tail_matches(*call, wanted.map(|record| record.position.1).collect());
        }
    }
}
