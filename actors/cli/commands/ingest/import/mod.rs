//! `millpond import`: copies the records of a time range from Loki, Elasticsearch or OpenSearch.
//!
//! One task reads the source in time order and builds batches. Each batch is saved in the checkpoint, with its bytes and the position after
//! it, before it is sent. A resumed import first resends that batch with the same idempotency key, so it never depends on the source
//! returning the same pages twice.

mod args;
mod batch;
mod checkpoint;
mod compare;
mod days;
mod document;
mod elasticsearch;
mod indices;
mod logql;
mod loki;
mod pipeline;
mod reader;
mod source;
mod split;
mod target;

use std::hash::{BuildHasher as _, RandomState};
use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use millpond_actors::runtime::timestamp;
use millpond_core::limits::{IMPORT_NOTICE_TTL, KEY_TTL};
use tokio::sync::mpsc;

pub(crate) use self::args::Args;
use self::args::{CommonArgs, PendingChoice};
use self::batch::Batch;
use self::checkpoint::{CheckpointFile, DayTotals, ImportState, PendingBatch};
use self::days::{SECOND, TimeRange};
use self::reader::{Cursor, Reader};
use self::source::Source;
use self::target::{Refusal, Target};
use crate::commands::storage::backup::ProgressReporter;
use crate::commands::{now, pluralize, state_dir};

/// The number of batches to build ahead of the one in flight. Enough for one page of the source.
const BATCHES_AHEAD_MAX: usize = 8;
/// The time for which a user can react to a warning.
const WARNING_PAUSE: Duration = Duration::from_secs(10);
/// The age from which a pending batch is looked for in the target before it is resent. Memory pressure can evict its key early.
const KEY_DOUBTFUL_AFTER: Duration = Duration::from_secs(3600);
/// The age from which a pending batch is not resent without asking. The margin is for the difference between clocks.
const KEY_EXPIRED_AFTER: Duration = KEY_TTL.saturating_sub(Duration::from_secs(3600));

pub(crate) async fn run(args: Args) -> Result<ExitCode> {
    copy_and_compare(&args).await.map_err(|error| args.common().redact(error))
}

async fn copy_and_compare(args: &Args) -> Result<ExitCode> {
    let common = args.common();
    let target = Target::connect(common, &args.selector(), args.has_documents()).await?;
    let dir = common.state.clone().unwrap_or_else(|| state_dir().join("imports"));
    let file = CheckpointFile::lock(&dir, &format!("{}\n{}", args.identity(), target.identity))?;
    let mut source = args.open_source().await?;
    let state = match file.load()? {
        Some(state) => {
            eprintln!("resuming after {} from {file}", pluralize(state.stored(), "records"));
            eprintln!("importing {}", state.range);
            if let Some(range) = common.range().ok().filter(|range| *range != state.range) {
                eprintln!(
                    "note: that is the range of the first run; with a new --state, these arguments would import {range}"
                );
            }
            state
        }
        None => begin(args, &source, &target).await?,
    };
    let mut import = Import { args: common, target, file, state, announced: None };
    if !import.state.is_read {
        import.file.save(&import.state)?;
        import.announce().await?;
        import.settle_pending().await?;
        source = import.copy(source).await?;
    }
    let is_complete = compare::report(&import.state, &source, &import.target).await?;
    Ok(ExitCode::from(u8::from(!is_complete)))
}

/// Fixes the range of a new import, and counts the records that the target already has in it.
async fn begin(args: &Args, source: &Source, target: &Target) -> Result<ImportState> {
    let (range, unlabeled) = (args.common().range()?, args.unlabeled_selector());
    // Excluding them makes another import, which the records of this one would block.
    let untimed = source.count_untimed().await?;
    ensure!(
        untimed == 0,
        "the source has {} without the time field, so nothing was imported. Choose another --time-field, or exclude them with \
         --query '_exists_:FIELD'",
        pluralize(untimed, "documents")
    );
    let mut state = ImportState::new(range, RandomState::new().hash_one(now()));
    for day in range.days() {
        let before = target.count(day).await?;
        let alike = if unlabeled == target.selector { before } else { target.count_matching(&unlabeled, day).await? };
        let (found, selector) = if alike > before { (alike, &unlabeled) } else { (before, &target.selector) };
        ensure!(
            found == 0 || args.common().append,
            "the target already has {} matching {selector} on {}, and an import could store them a second time.\n\
             If they are from an interrupted import, resume it with its arguments and its --state. Its checkpoint is not valid for \
             another cluster, such as a restored one: there, delete the records of the last day that it reached, and import from that \
             day on.\nIf they are not in this source, pass --append",
            pluralize(found, "records"),
            day.date()
        );
        state.preexisting += found;
        state.days.insert(day.day(), DayTotals { before, ..DayTotals::default() });
    }
    state.days.retain(|_, totals| totals.before > 0);
    eprintln!("importing {range}");
    Ok(state)
}

struct Import<'a> {
    args: &'a CommonArgs,
    target: Target,
    file: CheckpointFile,
    state: ImportState,
    /// When the target was last told to keep the import from its match rules, unless it is too old for that.
    announced: Option<Instant>,
}

impl Import<'_> {
    async fn announce(&mut self) -> Result<()> {
        self.announced = self.target.announce(self.state.range.end).await?.then(Instant::now);
        let (count, selector) = (self.target.match_rules().await?, &self.target.selector);
        let rules = pluralize(count, "match rules");
        if count > 0 && self.announced.is_some() {
            eprintln!("note: during the import, the records of {selector} from before its end are kept from {rules}");
        } else if count > 0 {
            eprintln!(
                "warning: {rules} will alert on the imported records. To avoid that, stop now and run `millpond upgrade finish`, or \
                 delete the rules; the import goes on in {} s",
                WARNING_PAUSE.as_secs()
            );
            tokio::time::sleep(WARNING_PAUSE).await;
        }
        Ok(())
    }

    /// Finishes the batch that an earlier run saved, and may or may not have stored.
    async fn settle_pending(&mut self) -> Result<()> {
        let Some(PendingBatch { batch, saved }) = &self.state.pending else { return Ok(()) };
        let age = Duration::from_nanos(now().saturating_sub(*saved).max(0).unsigned_abs());
        let mut choice = self.args.pending;
        if choice.is_none() && age >= KEY_DOUBTFUL_AFTER {
            let day = self.state.range.within_day(batch.day);
            let totals = self.state.days.get(&batch.day).copied().unwrap_or_default();
            let (found, without) = (self.target.count(day).await?, totals.before + totals.stored);
            if found == without + batch.records {
                choice = Some(PendingChoice::Skip);
            } else if found != without && age >= KEY_EXPIRED_AFTER {
                bail!(
                    "the last batch was sent too long ago to be deduplicated, and the counts do not show whether it was stored: the \
                     target has {found} records on {}, but would have {without} without the batch and {} with it. Pass `--pending send`, \
                     which may store some of its records twice, or `--pending skip`, which may lose some",
                    day.date(),
                    without + batch.records
                );
            }
        }
        match choice {
            Some(PendingChoice::Skip) => self.state.complete_pending(0, 0),
            Some(PendingChoice::Send) | None => self.send_pending(|line| eprintln!("{line}")).await?,
        }
        self.file.save(&self.state)
    }

    async fn send_pending(&mut self, warn: impl Fn(&str)) -> Result<()> {
        let Some(pending) = &self.state.pending else { return Ok(()) };
        if self.announced.is_some_and(|at| at.elapsed() >= IMPORT_NOTICE_TTL / 6) {
            self.announced = self.target.announce(self.state.range.end).await?.then(Instant::now);
        }
        let key = format!("import-{:016x}-{}", self.state.id, self.state.batches);
        let report = self.target.store(&key, &pending.batch).await?;
        for Refusal { reason, why } in report.refused {
            if self.state.rejections.insert(reason, why.clone()).is_none() {
                warn(&format!("the target rejects records: {why}"));
            }
        }
        self.state.complete_pending(report.refused_count, report.dropped);
        Ok(())
    }

    /// Copies the records after the cursor, and returns the source for the comparison.
    async fn copy(&mut self, source: Source) -> Result<Source> {
        let (sender, batches) = mpsc::channel(BATCHES_AHEAD_MAX);
        let pipeline = self.target.pipeline_check(self.state.range).await?;
        let reader = Reader::new(
            source,
            self.state.cursor.clone(),
            self.state.range.end,
            self.args,
            self.announced.is_some(),
            pipeline,
        );
        let reading = tokio::spawn(reader.run(sender));
        let (began, before, mut bar) = (Instant::now(), self.state.stored(), ProgressReporter::in_percent("import"));
        let sent = self.send_all(batches, &mut bar).await;
        bar.end();
        sent?;
        let source = reading.await?;
        self.state.is_read = source.is_ok();
        self.file.save(&self.state)?;
        let source = source.context("copying from the source")?;
        let (records, took) = (self.state.stored() - before, began.elapsed().as_secs_f64());
        eprintln!("copied {} in {took:.1} s", pluralize(records, "records"));
        Ok(source)
    }

    async fn send_all(
        &mut self,
        mut batches: mpsc::Receiver<(Batch, Cursor)>,
        bar: &mut ProgressReporter,
    ) -> Result<()> {
        let mut due = tokio::time::Instant::now();
        while let Some((batch, cursor)) = batches.recv().await {
            if let Some(rate) = self.args.rate {
                tokio::time::sleep_until(due).await;
                due =
                    tokio::time::Instant::now() + Duration::from_secs_f64(batch.records as f64 / f64::from(rate.get()));
            }
            (self.state.pending, self.state.cursor) = (Some(PendingBatch { batch, saved: now() }), cursor);
            self.file.save(&self.state)?;
            self.send_pending(|line| bar.println(line)).await?;
            let (TimeRange { start, end }, reached) = (self.state.range, self.state.cursor.time);
            let message =
                format!("{} records, at {}", self.state.stored(), timestamp::format(reached / SECOND * SECOND));
            bar.show(reached.abs_diff(start), end.abs_diff(start), &message);
        }
        Ok(())
    }
}
