//! `millpond send`: sends files, standard input or growing files to the push API in batches of about 1 MiB.
//!
//! Reading and encoding run on threads. Batches are sent one at a time, so a stream keeps the order of its file. An unacknowledged batch is
//! retried with the same idempotency key, so it is stored only once.

mod batch;
mod checkpoint;
mod dates;
mod follow;
mod key;
mod preview;

use std::fs::File;
use std::hash::{BuildHasher as _, RandomState};
use std::io;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::mpsc::{RecvTimeoutError, sync_channel};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail};
use bytes::Bytes;
use clap::Args as ClapArgs;
use indicatif::{ProgressBar, ProgressStyle};
use millpond_actors::runtime::timestamp;
use millpond_agent::input::{self, ParseOptions};
use millpond_client::Rejection;
use millpond_client::http::{PushAck, PushError, RetryingPushClient};
use millpond_core::reader::LogReader;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::mpsc;
use tokio::time::sleep;

use self::batch::{EncodedSendBatch, LINGER, SendBatchBuilder, UploaderMessage};
pub(crate) use self::batch::{default_labels, sent_message_key};
use self::key::SendInputFiles;
use crate::commands::{TenantScopedNodesArgs, human_bytes, label_argument, now, pluralize};

/// Number of batches to read ahead of the one in flight.
const BATCHES_AHEAD_MAX: usize = 2;
/// Number of chunks to read ahead of the one being parsed.
const CHUNKS_AHEAD_MAX: usize = 4;
/// Print a notice if a batch takes longer than this.
const SLOW_BATCH_NOTICE: Duration = Duration::from_secs(3);
/// Timeout for one HTTP request. Longer than a node's own timeout, so that the node's 504 arrives first.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(15);

/// Send log lines from files or standard input
#[derive(ClapArgs, Debug)]
#[command(after_help = r#"Examples:
  millpond send /var/log/syslog                        send a file, labelled service_name=syslog
  millpond send --label service_name=api app.log.zst   gzip, zstd, xz and bzip2 are decompressed
  journalctl -o json -f | millpond send --label service_name=journal
  millpond send --follow /var/log/nginx/access.log     follow a file, including across log rotation
  millpond send events.ndjson                          JSON objects with a time, message, level, ...
  millpond send --timezone Asia/Shanghai pg.log        a file from a host in another time zone
  millpond send --dry-run --encoding gbk shop.log      check the text, times and fields first
  millpond send --multiline '^\d{4}-' app.log          each line that starts with a year begins a record

The format is detected from the content: JSON, CSV, W3C logs, syslog, Docker and Kubernetes logs, or plain text. A stack trace
is stored as one record. In a JSON object or CSV row, the service, `host`, `level` and the members of `labels` become labels,
and everything else becomes fields. Fields that do not fit are moved into the line. An overlong line is truncated and gets the
field `truncated`.

A record keeps its own timestamp, or gets the current time if it has none. A timestamp in the future or in 1970 is replaced, and
the original is kept in `original_timestamp`.

If every record has a timestamp, sending the same input again within a day stores nothing new; --no-dedup disables this.
Deduplication works on batches of about 1 MiB. A batch is stored again if it has changed, like the last batch of a file that
has grown, or if any of its records has no timestamp.

--follow writes each batch and its position to a spool in the state directory, and resumes there after a restart. Delete the
file's directory there to send everything again. `millpond agent` does the same for globs, containers and the journal.
If a stream exceeds the tenant's stream limit, --follow waits until the stream is accepted.

Exit codes: 0 all records are stored on a majority of replicas, 1 some were rejected, truncated or not acknowledged, 2 usage
error."#)]
pub(crate) struct Args {
    /// Files to send; if omitted or `-`, reads standard input
    files: Vec<PathBuf>,
    /// Keep sending lines as they are appended to the files
    #[arg(long, short)]
    follow: bool,
    /// Send nothing: show how the first ten records of each input are read, and check the others
    #[arg(long, conflicts_with = "follow")]
    dry_run: bool,
    /// Add a label to every record; can be repeated, and overrides a label of the same name in the input
    #[arg(long = "label", short, value_name = "NAME=VALUE", value_parser = label_argument)]
    labels: Vec<(String, String)>,
    #[command(flatten)]
    reading: ParseOptions,
    /// Directory for the positions and spools of --follow [default: systemd's state directory, or ~/.local/state/millpond]
    #[arg(long, value_name = "DIR", requires = "follow")]
    state: Option<PathBuf>,
    /// Store the input even if identical input was stored before, for programs that log identical lines within a second
    #[arg(long)]
    no_dedup: bool,
    /// How long to retry a batch before failing; with --follow, retries never time out
    #[arg(long = "patience", value_name = "DURATION", default_value = "60s", value_parser = timestamp::parse_duration)]
    timeout: Duration,
    #[command(flatten)]
    nodes: TenantScopedNodesArgs,
}

#[derive(Default)]
struct SendTotals {
    records: usize,
    line_bytes: usize,
    retries: u32,
    /// Number of records that nodes rejected.
    refused: usize,
    /// Number of reports of lost input: unreadable files, and skipped or truncated records.
    unsent: usize,
}

pub(crate) async fn run(args: Args) -> Result<ExitCode> {
    if let Some(conflict) = args.reading.conflict() {
        eprintln!("error: {conflict}");
        return Ok(ExitCode::from(2));
    }
    let stdin = PathBuf::from("-");
    let files = if args.files.is_empty() { vec![stdin] } else { args.files.clone() };
    if args.follow && files.iter().any(|file| file.as_os_str() == "-") {
        bail!("--follow requires files; standard input is always read until it ends");
    }
    for file in files.iter().filter(|file| file.as_os_str() != "-") {
        let is_glob = !file.exists() && file.to_string_lossy().contains(['*', '?', '[']);
        if args.follow && (is_glob || file.is_dir()) {
            bail!("--follow requires files; for a directory or a glob, use `millpond agent '{}'`", file.display());
        }
        File::open(file).with_context(|| format!("cannot read {}", file.display()))?;
    }
    if args.dry_run {
        return preview::run(read(&args, files)).await;
    }
    let bar = progress(&args, &files);
    if args.follow {
        return follow::run(&args, bar).await;
    }
    let mut events = read(&args, files);
    let began = Instant::now();
    let nodes = args.nodes.nodes_with_tenant();
    let mut pusher = RetryingPushClient::new(nodes.client(ATTEMPT_TIMEOUT)?, nodes.urls(), 0, args.timeout);
    pusher.is_lenient = true;
    let mut summary = SendTotals::default();
    let (mut interrupt, mut terminate) = (signal(SignalKind::interrupt())?, signal(SignalKind::terminate())?);
    // A random suffix makes this run's idempotency keys unique.
    let run = if args.no_dedup { format!("-{:016x}", RandomState::new().hash_one(())) } else { String::new() };
    let interrupted = loop {
        let event = tokio::select! {
            event = events.recv() => event,
            _ = interrupt.recv() => break true,
            _ = terminate.recv() => break true,
        };
        let batch = match event {
            None => break false,
            Some(UploaderMessage::Batch(batch)) => EncodedSendBatch { key: batch.key + &run, ..batch },
            Some(UploaderMessage::Warning(message) | UploaderMessage::Preview(message)) => {
                bar.suspend(|| eprintln!("{message}"));
                continue;
            }
            Some(UploaderMessage::InputLost(why)) => {
                bar.suspend(|| eprintln!("{why}"));
                summary.unsent += 1;
                continue;
            }
        };
        tokio::select! {
            sent = send(&pusher, batch, &mut summary, &bar) => sent?,
            // SIGTERM lets the current batch finish, unless it is stalled.
            () = async { sleep(SLOW_BATCH_NOTICE).await; terminate.recv().await; } => break true,
            _ = interrupt.recv() => {
                bar.suspend(|| eprintln!("interrupted: the batch in flight may or may not have been stored"));
                break true;
            }
        }
    };
    bar.finish_and_clear();
    report(&summary, began.elapsed());
    let failed = summary.refused + summary.unsent > 0 || interrupted;
    Ok(ExitCode::from(u8::from(failed)))
}

/// Reads the files in sequence on a background thread.
fn read(args: &Args, files: Vec<PathBuf>) -> mpsc::Receiver<UploaderMessage> {
    let (sender, events) = mpsc::channel(BATCHES_AHEAD_MAX);
    let (reading, labels, is_dry_run) = (args.reading.clone(), args.labels.clone(), args.dry_run);
    thread::spawn(move || read_files(&files, &reading, &labels, is_dry_run, &sender));
    events
}

/// Sends a batch with retries, and prints a notice if it is slow.
async fn push(
    pusher: &RetryingPushClient,
    batch: &EncodedSendBatch,
    bar: &ProgressBar,
) -> Result<Result<PushAck, Rejection>, PushError> {
    let timeout = pusher.retry_timeout;
    let mut pushing = std::pin::pin!(pusher.try_push(Some(&batch.key), &batch.body));
    match tokio::time::timeout(SLOW_BATCH_NOTICE, &mut pushing).await {
        Ok(pushed) => pushed,
        Err(_) => {
            let (waited, patience) = (SLOW_BATCH_NOTICE.as_secs(), timeout.as_secs());
            bar.suspend(|| eprintln!("batch not stored after {waited} s; retrying for {patience} s (--patience)"));
            pushing.await
        }
    }
}

async fn send(
    pusher: &RetryingPushClient,
    batch: EncodedSendBatch,
    summary: &mut SendTotals,
    bar: &ProgressBar,
) -> Result<()> {
    match push(pusher, &batch, bar).await {
        Ok(Ok(acknowledged)) => {
            summary.records += batch.records;
            summary.line_bytes += batch.line_bytes;
            summary.retries += acknowledged.attempts - 1;
        }
        Ok(Err(Rejection { stored, message, .. })) => {
            bar.suspend(|| eprintln!("in a batch of {} records: {message}", batch.records));
            summary.records += stored;
            summary.refused += batch.records.saturating_sub(stored).max(1);
        }
        Err(error) => return Err(error).context(format!("after {} records", summary.records)),
    }
    bar.inc(batch.read_bytes);
    bar.set_message(format!("{} records", summary.records));
    Ok(())
}

fn report(summary: &SendTotals, took: Duration) {
    let SendTotals { records, line_bytes, retries, refused, .. } = summary;
    let rate = *line_bytes as f64 / 1e6 / took.as_secs_f64().max(1e-9);
    let bytes = human_bytes(*line_bytes as u64);
    let records = pluralize(*records as u64, "records");
    eprintln!("{records}, {bytes} stored in {:.1} s ({rate:.1} MB/s), {retries} retries", took.as_secs_f64());
    if *refused > 0 {
        eprintln!("refused: {}", pluralize(*refused as u64, "records"));
    }
}

fn progress(args: &Args, files: &[PathBuf]) -> ProgressBar {
    let is_plain = |path: &PathBuf| {
        let compressed = ["gz", "zst", "xz", "bz2"].map(std::ffi::OsStr::new);
        path.extension().is_none_or(|extension| !compressed.contains(&extension))
    };
    let size = |file: &PathBuf| file.metadata().ok().filter(|_| is_plain(file)).map(|metadata| metadata.len());
    let total: Option<u64> = if args.follow { None } else { files.iter().map(size).sum() };
    let template = match total {
        Some(_) => "{bar:30} {bytes}/{total_bytes} {bytes_per_sec} {msg}",
        None => "{spinner} {bytes} {bytes_per_sec} {msg}",
    };
    let bar = total.map_or_else(ProgressBar::new_spinner, ProgressBar::new);
    bar.set_style(ProgressStyle::with_template(template).expect("a valid template"));
    bar
}

/// Returns a path for reopening the input, if it is a regular file.
fn regular_file(input: &Path) -> Option<&Path> {
    let path = if input.as_os_str() == "-" { Path::new("/dev/stdin") } else { input };
    path.metadata().is_ok_and(|metadata| metadata.is_file()).then_some(path)
}

/// Reads the files in sequence and queues their batches.
fn read_files(
    files: &[PathBuf],
    reading: &ParseOptions,
    labels: &[(String, String)],
    is_dry_run: bool,
    events: &mpsc::Sender<UploaderMessage>,
) {
    let inputs = SendInputFiles::default();
    for file in files {
        let mut batcher = SendBatchBuilder::new(file, reading, labels, inputs.clone(), events.clone());
        batcher.is_dry_run = is_dry_run;
        match read_file(file, reading, &mut batcher) {
            Ok(true) => batcher.end(),
            Ok(false) => return,
            Err(error) if !batcher.notify(UploaderMessage::InputLost(format!("{}: {error}", file.display()))) => return,
            Err(_) => {}
        }
    }
}

/// Reads one file into batches. Returns false if the task that uploads batches has stopped.
///
/// Reads on a separate thread, because a pipe can deliver one line and then block for a long time.
fn read_file(file: &Path, reading: &ParseOptions, batcher: &mut SendBatchBuilder) -> io::Result<bool> {
    let (sender, pieces) = sync_channel(CHUNKS_AHEAD_MAX);
    let path = file.to_owned();
    thread::spawn(move || {
        let opened = if path.as_os_str() == "-" { input::decompressed(io::stdin()) } else { input::open(&path) };
        let mut from = match opened {
            Ok(from) => from,
            Err(error) => return drop(sender.send(Err(error))),
        };
        loop {
            let piece = input::read_chunk(&mut *from);
            let is_last = piece.as_ref().map_or(true, Bytes::is_empty);
            if sender.send(piece).is_err() || is_last {
                return;
            }
        }
    });
    let (mut reader, mut consumed) = (reading.reader(file, now()), 0);
    // A file must be split into the same batches on every run, or deduplication would fail. So only input from a pipe flushes a batch on a
    // timeout.
    let is_pipe = regular_file(file).is_none();
    // When the last chunk of input arrived. `None` once the input has been silent for `LINGER`.
    let mut active: Option<Instant> = None;
    loop {
        let until_pause = active.map(|since| LINGER.saturating_sub(since.elapsed()));
        let piece = match batcher.linger_remaining().into_iter().chain(until_pause).min().filter(|_| is_pipe) {
            None => pieces.recv().map_err(|_| RecvTimeoutError::Disconnected),
            Some(timeout) => pieces.recv_timeout(timeout),
        };
        let (mut is_end, mut is_paused) = (false, false);
        match piece {
            Ok(piece) => {
                let piece = piece?;
                (is_end, active) = (piece.is_empty(), Some(Instant::now()));
                consumed += piece.len() as u64;
                if is_end { reader.end() } else { reader.feed(piece) }
            }
            Err(RecvTimeoutError::Timeout) => is_paused = active.take_if(|since| since.elapsed() >= LINGER).is_some(),
            Err(RecvTimeoutError::Disconnected) => return Ok(true),
        }
        if is_paused {
            reader.pause();
        }
        if !drain(&mut reader, batcher, consumed) {
            return Ok(false);
        }
        let is_last = is_end || is_paused;
        if is_last {
            batcher.dates.stop_waiting();
        }
        let is_due = is_last || is_pipe && batcher.linger_remaining().is_some_and(|timeout| timeout.is_zero());
        if is_due && !(drain(&mut reader, batcher, consumed) && batcher.flush(consumed)) {
            return Ok(false);
        }
        if is_end {
            batcher.report_times(&reader);
            return Ok(true);
        }
    }
}

/// Moves all available records into batches and queues each full one. Returns false if the task that uploads batches has stopped.
fn drain(reader: &mut LogReader, batcher: &mut SendBatchBuilder, consumed: u64) -> bool {
    while batcher.fill(reader) {
        if !batcher.is_full() {
            return true;
        }
        if !batcher.flush(consumed) {
            break;
        }
    }
    false
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_line_of_a_file_is_in_one_batch_in_order() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("app.log");
        let text: String =
            (0..40_000).map(|at| format!("2020-01-01T00:00:00Z line {at} {}\n", "x".repeat(60))).collect();
        std::fs::write(&file, &text).unwrap();
        let (sender, mut events) = mpsc::channel(16);
        read_files(&[file], &ParseOptions::default(), &[], false, &sender);
        drop(sender);
        let (mut records, mut bytes, mut read) = (0, 0, 0);
        while let Some(events) = events.blocking_recv() {
            let UploaderMessage::Batch(batch) = events else {
                panic!("the input is valid, so there should be only batches")
            };
            records += batch.records;
            bytes += batch.line_bytes;
            read += batch.read_bytes;
        }
        assert_eq!((records, bytes, read), (40_000, text.len() - 40_000, text.len() as u64));
    }
}
