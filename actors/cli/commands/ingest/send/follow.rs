//! `send --follow`: the agent's reader, spool and sender for named files, with the output and exit codes of `send`.

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Result, anyhow};
use indicatif::ProgressBar;
use millpond_agent::shipper::{Shipper, ShipperEvent, ShipperSettings, ShipperStatus};
use millpond_agent::sources::{FileSettings, SourceSettings};
use millpond_agent::tree::AgentTree;
use tokio::sync::mpsc;
use tokio::time::sleep;

use super::{Args, SendTotals, checkpoint, report};
use crate::commands::ingest::agent::state::{open_spool, removal_message};
use crate::commands::{pluralize, state_dir};

/// The size limit of each file's spool. It is small, because the files themselves are held open during an outage.
const SPOOL_BYTES_MAX: u64 = 64 << 20;
const PROGRESS_INTERVAL: Duration = Duration::from_millis(500);

/// Prints the events of all shippers.
struct Output {
    bar: ProgressBar,
    has_lost_input: AtomicBool,
    /// Takes the failure that ends the command.
    failures: mpsc::Sender<String>,
}

impl Output {
    fn print(&self, text: &str) {
        self.bar.suspend(|| eprintln!("{text}"));
    }

    fn fail(&self, message: String) {
        // If the channel is full, another failure is already ending the command.
        drop(self.failures.try_send(message));
    }

    fn event(&self, event: ShipperEvent, dir: &Path) {
        if let Some(message) = removal_message(&event, dir) {
            return self.fail(message);
        }
        let (dir, mut is_loss) = (dir.display(), false);
        let text = match event {
            ShipperEvent::Source(warning) => {
                is_loss = warning.is_loss;
                warning.text
            }
            ShipperEvent::ReadingPaused(error) => format!("{dir}: {error}; reading waits until it accepts more"),
            ShipperEvent::SpoolFailed(error) => format!("{dir}: {error}; check its disk"),
            ShipperEvent::Damaged { frames } => {
                is_loss = true;
                format!("{dir}: the records of {} are lost to damage", pluralize(frames, "batches"))
            }
            ShipperEvent::KeyExpired { records } => {
                format!("a batch of {} is over a day old, and may be stored twice", pluralize(records, "records"))
            }
            ShipperEvent::Stalled { after } => {
                format!("batch not stored after {} s; retrying until it is stored", after.as_secs())
            }
            ShipperEvent::StreamLimit { message } => {
                format!("{message}\nwaiting until the tenant's stream limit allows these streams")
            }
            ShipperEvent::Rejected { batch_records, message, .. } => {
                format!("in a batch of {batch_records} records: {message}")
            }
            ShipperEvent::Refused { message } => return self.fail(message),
            ShipperEvent::ReadingResumed | ShipperEvent::Recovered => return,
        };
        self.has_lost_input.fetch_or(is_loss, Ordering::Relaxed);
        self.print(&text);
    }
}

pub(super) async fn run(args: &Args, bar: ProgressBar) -> Result<ExitCode> {
    let (began, mut tree) = (Instant::now(), AgentTree::new()?);
    let (failures, mut failed) = mpsc::channel(1);
    let output = Arc::new(Output { bar: bar.clone(), has_lost_input: AtomicBool::new(false), failures });
    let client = args.nodes.nodes_with_tenant().client_builder()?.retry_for(Duration::MAX).build()?;
    let mut shippers = Vec::new();
    for (number, files) in checkpoint::group_by_log(&args.files).iter().enumerate() {
        let shipper = start_shipper(args, files, client.clone(), &output)?;
        tree.add_shipper(&format!("-{number}"), &shipper);
        shippers.push(shipper);
    }
    let sum = |read: fn(&ShipperStatus) -> u64| shippers.iter().map(|shipper| read(&shipper.status())).sum::<u64>();
    let failure = async {
        loop {
            tokio::select! {
                Some(message) = failed.recv() => {
                    return anyhow!(message).context(format!("after {} records", sum(|status| status.sent_records)));
                }
                () = sleep(PROGRESS_INTERVAL) => {
                    bar.set_position(sum(|status| status.sources.read_bytes));
                    bar.set_message(format!("{} records", sum(|status| status.sent_records)));
                }
            }
        }
    };
    let ended = tree.run_until(failure).await;
    bar.finish_and_clear();
    ended?;
    let totals = SendTotals {
        records: sum(|status| status.sent_records) as usize,
        line_bytes: sum(|status| status.sent_line_bytes) as usize,
        retries: u32::try_from(sum(|status| status.retries)).unwrap_or(u32::MAX),
        refused: sum(|status| status.refused_records) as usize,
        unsent: output.has_lost_input.load(Ordering::Relaxed).into(),
    };
    report(&totals, began.elapsed());
    let spooled = sum(|status| status.spool.records);
    if spooled > 0 {
        eprintln!("not confirmed yet: {}, which the next run sends", pluralize(spooled, "records"));
    }
    Ok(ExitCode::from(u8::from(totals.refused + totals.unsent > 0)))
}

/// Creates the shipper for a log and its rotated files.
fn start_shipper(
    args: &Args,
    files: &[PathBuf],
    client: millpond_client::Client,
    output: &Arc<Output>,
) -> Result<Arc<Shipper>> {
    let state = args.state.clone().unwrap_or_else(|| state_dir().join("followed"));
    let (nodes, tenant) = args.nodes.nodes_and_tenant()?;
    let dir = checkpoint::directory(&state, &files[0], &args.labels, tenant.as_deref());
    let (spool, recovery) = open_spool(&dir, SPOOL_BYTES_MAX)?;
    if recovery.has_damaged_positions {
        output.print(&format!("{}: read positions are damaged, so some lines may be stored twice", dir.display()));
    }
    let utf8 = |file: &PathBuf| {
        file.to_str()
            .map(str::to_owned)
            .ok_or_else(|| anyhow!("cannot follow {}: its name is not UTF-8", file.display()))
    };
    let paths = files.iter().map(utf8).collect::<Result<_>>()?;
    let checkpoints = args.files.iter().map(|file| checkpoint::legacy(&state, file, &args.labels, &nodes.urls()));
    let settings = ShipperSettings {
        sources: SourceSettings {
            files: vec![FileSettings { paths, parsing: args.reading.clone(), is_literal: true, ..Default::default() }],
            // If a name is repeated, the first value wins.
            labels: args.labels.iter().rev().cloned().collect(),
            ..SourceSettings::default()
        },
        checkpoints: checkpoints.filter(|checkpoint| files.contains(&checkpoint.followed)).collect(),
        waits_at_stream_limit: true,
    };
    let output = Arc::clone(output);
    Ok(Shipper::new(settings, spool, client, move |event| output.event(event, &dir))?)
}
