//! Turns the pages of a source into batches, and skips the records that earlier batches hold.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Result, ensure};
use millpond_actors::runtime::timestamp;
use serde::{Deserialize, Serialize};
use tokio::sync::mpsc;

use super::args::CommonArgs;
use super::batch::{Batch, BatchBuilder};
use super::days::TimeRange;
use super::pipeline::PipelineCheck;
use super::source::{Page, Source, SourceRecord};
use crate::cluster::Backoff;

/// The maximum number of records at one timestamp. The checkpoint lists them, and is rewritten for every batch.
const RECORDS_PER_TIMESTAMP_MAX: usize = 2_000_000;

/// The place after a record. It does not depend on the order in which the source returns the records of one timestamp.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Cursor {
    /// All records before this position are done.
    pub(super) time: i64,
    /// The identities of the records at `time` that are done. Identical records appear once each.
    pub(super) done: Vec<u64>,
}

pub(super) struct Reader {
    source: Source,
    cursor: Cursor,
    end: i64,
    /// How many more records of each identity to skip at `cursor.time`.
    to_skip: BTreeMap<u64, u32>,
    builder: BatchBuilder,
    pipeline: Option<PipelineCheck>,
    patience: Duration,
}

impl Reader {
    pub(super) fn new(
        source: Source,
        cursor: Cursor,
        end: i64,
        args: &CommonArgs,
        is_upgraded: bool,
        pipeline: Option<PipelineCheck>,
    ) -> Self {
        let builder = BatchBuilder::new(args.labels.clone(), source.selector(), args.rate, is_upgraded);
        Self { source, cursor, end, to_skip: BTreeMap::new(), builder, pipeline, patience: args.patience }
    }

    /// Queues each batch with the cursor after it, until the range ends or the queue is closed.
    pub(super) async fn run(mut self, batches: mpsc::Sender<(Batch, Cursor)>) -> Result<Source> {
        let mut backoff = Backoff::new(self.patience);
        self.seek().await;
        loop {
            match self.source.next_page().await? {
                Page::Records(records) => {
                    for record in records {
                        if !self.is_done(&record) {
                            self.add(record, &batches).await?;
                            backoff = Backoff::new(self.patience);
                        }
                    }
                }
                Page::Interrupted(reason) => {
                    backoff.wait(&reason).await?;
                    self.seek().await;
                }
                Page::End => {
                    self.flush(&batches).await?;
                    return Ok(self.source);
                }
            }
        }
    }

    async fn seek(&mut self) {
        self.to_skip.clear();
        for identity in &self.cursor.done {
            *self.to_skip.entry(*identity).or_default() += 1;
        }
        self.source.seek(TimeRange { start: self.cursor.time, end: self.end }).await;
    }

    fn is_done(&mut self, record: &SourceRecord) -> bool {
        if record.position != self.cursor.time {
            return record.position < self.cursor.time;
        }
        self.to_skip.get_mut(&record.identity).filter(|left| **left > 0).map(|left| *left -= 1).is_some()
    }

    async fn add(&mut self, record: SourceRecord, batches: &mpsc::Sender<(Batch, Cursor)>) -> Result<()> {
        let (position, identity) = (record.position, record.identity);
        let record = self.builder.fit(record);
        if !self.builder.has_room_for(&record) {
            self.flush(batches).await?;
        }
        if position > self.cursor.time {
            self.cursor.time = position;
            self.cursor.done.clear();
            self.to_skip.clear();
        }
        ensure!(
            self.cursor.done.len() < RECORDS_PER_TIMESTAMP_MAX,
            "more than {RECORDS_PER_TIMESTAMP_MAX} records have the timestamp {}; import them in several narrower selections",
            timestamp::format(position)
        );
        self.cursor.done.push(identity);
        self.builder.push(&record);
        Ok(())
    }

    async fn flush(&mut self, batches: &mpsc::Sender<(Batch, Cursor)>) -> Result<()> {
        if let Some(batch) = self.builder.finish() {
            self.pipeline.iter().try_for_each(|pipeline| pipeline.check(&batch))?;
            batches.send((batch, self.cursor.clone())).await?;
        }
        Ok(())
    }
}
