//! `millpond backup`: creates, lists and verifies backups.
//!
//! `run` asks a node to create the backup. `list` and `verify` access the backup store directly.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::io::IsTerminal as _;
use std::path::PathBuf;
use std::pin::pin;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, anyhow, bail};
use clap::{Args as ClapArgs, Subcommand};
use futures_util::future::join_all;
use futures_util::stream::{self, StreamExt};
use indicatif::{ProgressBar, ProgressStyle};
use millpond_actors::backup::store::{BackupStore, BackupStoreError};
use millpond_actors::runtime::timestamp;
use millpond_api::backup::{BackupCounts, BackupReport, BackupRequest, BackupStarted};
use millpond_core::backup::replay::RestoreRequestGenerator;
use millpond_core::backup::{BackupManifest, BackupSegmentEntry, DownloadedSegment, SavedDelete, SegmentPage};
use millpond_core::config::BackupStoreUrl;
use millpond_core::id::{ClusterId, ShardId};
use millpond_core::limits::BACKUP_MANIFESTS_AT_ONCE;

use super::restore::{Ambiguous, unambiguous};
use crate::cluster::admin::confirm;
use crate::cluster::{Policy, Request};
use crate::commands::{NodesArgs, human_bytes, pluralize};
use crate::files::normalized;
use crate::output::screen::OutputTerminal;
use crate::output::table::Table;

/// Interval between polls of the backup's progress.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// How long the node running the backup may be unreachable before the command fails.
const UNREACHABLE_TIMEOUT: Duration = Duration::from_secs(30);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// Number of segments verified concurrently. Each is held in memory in full.
const VERIFY_CONCURRENCY: usize = 2;
const HEADER: [&str; 9] = ["BACKUP", "BEGAN", "TOOK", "CLUSTER", "SHARDS", "SEGMENTS", "RECORDS", "BYTES", "DELETES"];
/// Columns to drop on a narrow terminal, in order.
const OPTIONAL_COLUMNS: [&str; 7] = ["BEGAN", "SHARDS", "TOOK", "SEGMENTS", "CLUSTER", "DELETES", "BYTES"];
/// Interval between progress lines if standard error is not a terminal.
const PROGRESS_LINE_INTERVAL: Duration = Duration::from_secs(5);

/// Back up the cluster to a directory or a bucket
#[derive(ClapArgs, Debug)]
#[command(after_help = r#"Examples:
  millpond backup run file:///var/backups/millpond   write to a directory on the node
  millpond backup run s3://bucket/millpond           uses the node's S3 credentials and endpoint
  millpond backup list s3://bucket/millpond          uses this shell's S3 credentials and endpoint
  millpond backup verify s3://bucket/millpond --backup 20261121T200509Z-1a2b3c4d

A backup contains every record acknowledged before it started, the tenant limits, and the token hashes. Backups are
incremental: segments that an earlier backup uploaded are reused. Tiered segments are copied too.

Backups are never rewritten. DELETES in `list` counts the delete requests whose records a backup may still hold. The cluster
saves these requests in the store, and a restore leaves their records out.

S3 access uses the standard variables AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY and AWS_REGION. For other S3-compatible
stores, also set AWS_ENDPOINT, and AWS_ALLOW_HTTP=true if the endpoint has no TLS. gs://BUCKET/PREFIX uses the variables
GOOGLE_* and is untested. az://CONTAINER/PREFIX uses AZURE_*.

A node with `key_file` in its [encryption] section encrypts its backups. Pass the same file to `list` and `verify` with --key-file.

To schedule backups, add this to the cluster file:

  [backup]
  url = "s3://bucket/millpond"
  every = "6h"
  keep = 28

Exit codes: 0 success, 1 failure or missing or damaged data, 2 usage error."#)]
pub(crate) struct Args {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand, Debug)]
enum Command {
    /// Create a backup and wait for it to finish
    Run {
        /// Backup store to write to; defaults to the URL of the scheduled backups
        #[arg(value_name = "URL", value_parser = store_argument)]
        url: Option<BackupStoreUrl>,
        /// Upload every segment again, which also replaces objects with undetected damage
        #[arg(long)]
        full: bool,
        #[command(flatten)]
        nodes: NodesArgs,
    },
    /// List the backups in a backup store
    #[command(visible_alias = "ls")]
    List {
        /// Path or URL of the backup store
        #[arg(value_name = "URL", value_parser = store_argument)]
        url: BackupStoreUrl,
        /// Print one JSON object per backup
        #[arg(long)]
        json: bool,
        #[command(flatten)]
        key: KeyFileArgs,
    },
    /// Read every record of a backup and report missing or damaged segments
    Verify {
        /// Path or URL of the backup store
        #[arg(value_name = "URL", value_parser = store_argument)]
        url: BackupStoreUrl,
        /// Backup to verify; defaults to the newest, or if that is empty, to the one that a restore would choose
        #[arg(long, value_name = "ID")]
        backup: Option<String>,
        #[command(flatten)]
        key: KeyFileArgs,
    },
    /// Delete one backup
    ///
    /// Its manifest moves from backups/ to retired/, and its data stays for seven days. The next backup to the store after that removes
    /// the segments that no other backup needs.
    Delete {
        /// Path or URL of the backup store
        #[arg(value_name = "URL", value_parser = store_argument)]
        url: BackupStoreUrl,
        /// Backup to delete
        #[arg(long, value_name = "ID")]
        backup: String,
        /// Do not ask for confirmation
        #[arg(long, short)]
        yes: bool,
        /// Bring back a backup that was deleted or has expired in the last seven days
        #[arg(long)]
        undo: bool,
        #[command(flatten)]
        key: KeyFileArgs,
    },
    /// Stop saving delete requests in a backup store that is gone for good
    ///
    /// Delete requests wait for every store that the cluster has backed up to. If a forgotten store still exists, a restore from it
    /// brings back the records of later requests.
    Forget {
        /// Path or URL of the backup store, as it was passed to `backup run`
        #[arg(value_name = "URL", value_parser = store_argument)]
        url: BackupStoreUrl,
        #[command(flatten)]
        nodes: NodesArgs,
    },
}

/// The key for reading a backup store.
#[derive(ClapArgs, Debug)]
pub(super) struct KeyFileArgs {
    /// File with the master keys, if the backups are encrypted
    #[arg(long, value_name = "FILE")]
    key_file: Option<PathBuf>,
}

impl KeyFileArgs {
    pub(crate) fn open(self, url: &BackupStoreUrl) -> Result<BackupStore> {
        Ok(BackupStore::open(url, self.key_file)?)
    }
}

/// Parses a backup store URL argument.
pub(crate) fn store_argument(text: &str) -> Result<BackupStoreUrl, String> {
    // A mistyped URL, such as `s3:/bucket`, must not become a directory.
    let is_path = text.starts_with(['/', '.']) || !text.is_empty() && !text.contains(':');
    let url = if is_path { format!("file://{}", normalized(text.as_ref()).display()) } else { text.to_owned() };
    BackupStoreUrl::try_from(url).map_err(|why| format!("{why}; a path with a colon must begin with `/` or `./`"))
}

pub(crate) async fn run(args: Args) -> Result<ExitCode> {
    match args.command {
        Command::Run { url, full, nodes } => create_backup(url, full, &nodes).await,
        Command::Delete { url, backup, undo: true, key, .. } => undo_delete(&key.open(&url)?, &url, &backup).await,
        Command::Delete { url, backup, undo: false, yes, key } => delete(&key.open(&url)?, &url, &backup, yes).await,
        Command::List { url, json, key } => list(&key.open(&url)?, &url, json).await,
        Command::Verify { url, backup, key } => verify(&key.open(&url)?, &url, backup).await,
        Command::Forget { url, nodes } => forget(&url, &nodes).await,
    }
}

async fn delete(store: &BackupStore, url: &BackupStoreUrl, id: &str, yes: bool) -> Result<ExitCode> {
    let all = store.backups().await?;
    if !all.iter().any(|other| other == id) {
        bail!("{url} has no backup {id}; see `millpond backup list {url}`");
    }
    confirm(
        yes,
        &format!("This deletes backup {id}, and leaves {} in {url}.", pluralize(all.len() as u64 - 1, "backups")),
    )?;
    store.retire(id).await?;
    say!("deleted backup {id}; the first backup after seven days frees its space")?;
    eprintln!("note: for seven days, the same command with --undo brings it back");
    Ok(ExitCode::SUCCESS)
}

async fn undo_delete(store: &BackupStore, url: &BackupStoreUrl, id: &str) -> Result<ExitCode> {
    if !store.revive(id, crate::commands::now()).await? {
        bail!("{url} has no complete backup {id} that was deleted in the last seven days");
    }
    say!("brought back backup {id}; a schedule deletes it again unless it is among the newest `backup.keep`")?;
    Ok(ExitCode::SUCCESS)
}

async fn forget(url: &BackupStoreUrl, nodes: &NodesArgs) -> Result<ExitCode> {
    let body = serde_json::to_value(BackupRequest { url: url.to_string(), full: false })?;
    let client = nodes.connect(UNREACHABLE_TIMEOUT)?;
    let response = client.send(&Request::command(Policy::Unrepeatable, "/api/v1/backup/forget", &body)).await;
    client.advise(response, "the change may still have been applied")?;
    say!(
        "delete requests are no longer saved in {url}, unless it is the store of the schedule or gets another backup"
    )?;
    Ok(ExitCode::SUCCESS)
}

/// Returns a cluster's saved delete requests. Fails if any is unusable, because a restore would bring its records back.
pub(super) async fn saved_deletes(store: &BackupStore, cluster: ClusterId) -> Result<Vec<SavedDelete>> {
    let advice = "cannot read a delete request; to restore its records as well, remove that object";
    store.saved_deletes(cluster).await?.into_iter().collect::<Result<_, _>>().context(advice)
}

async fn create_backup(url: Option<BackupStoreUrl>, full: bool, nodes: &NodesArgs) -> Result<ExitCode> {
    let status = Request::get("/api/v1/backup");
    let client = nodes.connect(REQUEST_TIMEOUT)?;
    let report: BackupReport = client.json(&status).await?;
    let url = match url {
        Some(url) => url.to_string(),
        None => report.schedule.context("the cluster has no backup schedule: pass the URL of a backup store")?,
    };
    let body = serde_json::to_value(BackupRequest { url: url.clone(), full })?;
    let started = client.json(&Request::command(Policy::Unrepeatable, status.path, &body)).await;
    let BackupStarted { id } = client.advise(started, "the backup may have started; see `millpond status`")?;
    // Only the node that runs a backup knows its progress.
    let client = nodes.with_nodes(vec![client.node().to_owned()]).connect(REQUEST_TIMEOUT)?;
    let mut progress = ProgressReporter::new(&format!("backup {id}"));
    let mut last_response = Instant::now();
    loop {
        match client.json::<BackupReport>(&status).await {
            Ok(report) => {
                last_response = Instant::now();
                if let Some(ended) = report.last.filter(|last| last.id == id) {
                    progress.end();
                    return match ended.error {
                        None => {
                            say!("{}", backup_summary(&id, &ended.url, &ended.counts))?;
                            Ok(ExitCode::SUCCESS)
                        }
                        Some(error) => Err(anyhow!("backup {id}: {error}")),
                    };
                }
                let running = report.running.filter(|running| running.id == id);
                let counts = running.context("the node restarted and the backup was aborted; run it again")?.counts;
                progress.show(counts.bytes_uploaded + counts.bytes_reused, counts.bytes, &shard_progress(&counts));
            }
            Err(error) if last_response.elapsed() > UNREACHABLE_TIMEOUT => return Err(error),
            Err(_) => {}
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

fn shard_progress(counts: &BackupCounts) -> String {
    format!("{} of {} shards", counts.shards_done, counts.shards)
}

fn backup_summary(id: &str, url: &str, counts: &BackupCounts) -> String {
    let elsewhere = match counts.segments_elsewhere {
        0 => String::new(),
        count => format!("; {count} read from other replicas because the leader had no intact copy"),
    };
    format!(
        "backup {id} in {url}: {} segments, {}; uploaded {}, {}; reused {}, {}{elsewhere}",
        counts.segments,
        human_bytes(counts.bytes),
        counts.segments_uploaded,
        human_bytes(counts.bytes_uploaded),
        counts.segments_reused,
        human_bytes(counts.bytes_reused),
    )
}

async fn list(store: &BackupStore, url: &BackupStoreUrl, json: bool) -> Result<ExitCode> {
    let ids = store.backups().await?;
    if ids.is_empty() {
        eprintln!("no backups found in {url}");
    }
    let (mut wrong, mut rows) = (false, Vec::new());
    let mut deletes = BTreeMap::new();
    let reads = stream::iter(ids).map(|id| async move { (store.manifest(&id).await, id) });
    // No read may be pending while the loop uses the store, because it could hold the lock of the key ring.
    let mut reads = pin!(reads.chunks(BACKUP_MANIFESTS_AT_ONCE).then(join_all).flat_map(stream::iter));
    while let Some((manifest, id)) = reads.next().await {
        match manifest {
            Ok(manifest) => {
                if let Entry::Vacant(entry) = deletes.entry(manifest.cluster) {
                    let saved = store.saved_deletes(manifest.cluster()).await?;
                    for error in saved.iter().filter_map(|saved| saved.as_ref().err()) {
                        wrong = true;
                        eprintln!("{error}");
                    }
                    entry.insert(saved.into_iter().flatten().collect::<Vec<_>>());
                }
                let held = deletes[&manifest.cluster].iter().filter(|saved| manifest.may_hold(saved));
                let held: Vec<&str> = held.map(|saved| saved.id.as_str()).collect();
                if json {
                    say!("{}", manifest_json(&manifest, &held))?;
                } else {
                    rows.push(row(&manifest, &held));
                }
            }
            Err(error @ BackupStoreError::Key(_)) => return Err(error.into()),
            Err(error) => {
                wrong = true;
                eprintln!("{id}: {error}");
            }
        }
    }
    if !rows.is_empty() {
        Table::left_aligned(HEADER).with_rows(rows).fit(&OPTIONAL_COLUMNS, OutputTerminal::stdout().width()).print()?;
    }
    Ok(if wrong { ExitCode::FAILURE } else { ExitCode::SUCCESS })
}

fn row(manifest: &BackupManifest, deletes: &[&str]) -> Vec<String> {
    let took = Duration::from_nanos(u64::try_from(manifest.ended - manifest.began).unwrap_or(0));
    vec![
        manifest.id.clone(),
        timestamp::format(manifest.began),
        format!("{:.1} s", took.as_secs_f64()),
        format!("{} ({:08x})", manifest.name, manifest.cluster >> 96),
        manifest.shards.len().to_string(),
        manifest.segments().to_string(),
        manifest.records().to_string(),
        human_bytes(manifest.bytes()),
        deletes.len().to_string(),
    ]
}

fn manifest_json(manifest: &BackupManifest, deletes: &[&str]) -> serde_json::Value {
    serde_json::json!({
        "id": manifest.id,
        "began": timestamp::format(manifest.began),
        "ended": timestamp::format(manifest.ended),
        "cluster": manifest.cluster().to_string(),
        "name": manifest.name,
        "shards": manifest.shards.len(),
        "segments": manifest.segments(),
        "records": manifest.records(),
        "bytes": manifest.bytes(),
        "deletes": deletes,
    })
}

/// Returns the manifest of the given backup, or of the newest one.
pub(super) async fn select_manifest(
    store: &BackupStore,
    url: &BackupStoreUrl,
    backup: Option<String>,
) -> Result<BackupManifest> {
    if let Some(id) = backup {
        return Ok(store.manifest(&id).await?);
    }
    let id = store.backups().await?.pop().with_context(|| format!("no backups found in {url}"))?;
    let newest = store.manifest(&id).await?;
    if let Some(later) = store.successions().await?.iter().find(|later| later.supersedes(&newest)) {
        let own = store.newest(later.successor).await?.map_or_else(|| "none".to_owned(), |manifest| manifest.id);
        bail!(
            "old nodes made the newest backup, {id}, after their cluster was recovered without them; name a backup by its id (the \
             recovered cluster's newest: {own}). If that recovery was a rehearsal, name this one"
        );
    }
    Ok(newest)
}

async fn verify(store: &BackupStore, url: &BackupStoreUrl, backup: Option<String>) -> Result<ExitCode> {
    let is_named = backup.is_some();
    let mut manifest = select_manifest(store, url, backup).await?;
    // The schedule of a new cluster makes an empty backup before the restore.
    if !is_named && manifest.records() == 0 {
        match unambiguous(store, manifest.clone(), None).await {
            Err(error) if error.is::<Ambiguous>() => eprintln!("warning: {error}"),
            chosen => manifest = chosen?,
        }
    }
    saved_deletes(store, manifest.cluster()).await?;
    let progress = ProgressReporter::new(&format!("verify {}", manifest.id));
    let mut job = VerifyJob { store, progress, all: manifest.bytes(), bytes: 0, records: 0, wrong: 0 };
    for shard in &manifest.shards {
        for page in shard.pages() {
            job.page(ShardId(shard.shard), page).await.inspect_err(|_| job.progress.end())?;
        }
    }
    job.progress.end();
    let (id, count) = (&manifest.id, manifest.segments());
    if job.wrong == 0 {
        let (count, records) = (pluralize(count, "segments"), pluralize(job.records, "records"));
        let erased = match manifest.records().saturating_sub(job.records) {
            0 => String::new(),
            erased => format!(" and {erased} erased"),
        };
        say!("backup {id} is intact: {count}, {records}{erased}, {}", human_bytes(job.bytes))?;
        return Ok(ExitCode::SUCCESS);
    }
    say!("backup {id} is damaged: {} of {count} segments are missing or corrupt", job.wrong)?;
    Ok(ExitCode::FAILURE)
}

/// The verification of one backup, with the totals so far.
struct VerifyJob<'a> {
    store: &'a BackupStore,
    progress: ProgressReporter,
    /// The total size of the backup's segments.
    all: u64,
    bytes: u64,
    records: u64,
    /// The number of segments that cannot be restored.
    wrong: u64,
}

impl VerifyJob<'_> {
    /// Fails on a key error, which must not be counted as damage.
    async fn page(&mut self, shard: ShardId, page: SegmentPage<'_>) -> Result<()> {
        let store = self.store;
        let segments = match page {
            SegmentPage::Inline(segments) => segments.to_vec(),
            SegmentPage::List(list) => match store.page(page).await {
                Ok(segments) => segments,
                Err(error @ BackupStoreError::Key(_)) => return Err(error.into()),
                Err(error) => {
                    self.progress.println(&format!("{shard}, offsets {} to {}: {error}", list.from, list.to));
                    self.progress.println("its segments were not checked, so verify the next backup too");
                    self.bytes = self.bytes.saturating_add(list.segment_bytes);
                    self.wrong = self.wrong.saturating_add(list.segments.max(1));
                    return Ok(());
                }
            },
        };
        let checks = segments.into_iter().map(|entry| check(store, shard, entry));
        let (mut checks, mut damaged) = (stream::iter(checks).buffer_unordered(VERIFY_CONCURRENCY), Vec::new());
        while let Some((entry, outcome)) = checks.next().await {
            self.bytes = self.bytes.saturating_add(entry.bytes);
            match outcome {
                Ok(found) => self.records += found,
                Err(error) if matches!(error.downcast_ref(), Some(BackupStoreError::Key(_))) => return Err(error),
                Err(error) => {
                    self.progress.println(&format!("{shard}, offsets {} to {}: {error:#}", entry.from, entry.to));
                    self.wrong = self.wrong.saturating_add(1);
                    // A backup finds missing objects by itself, and an outage says nothing about the object.
                    if matches!(error.downcast_ref(), None | Some(BackupStoreError::Content { .. })) {
                        damaged.push(entry);
                    } else if matches!(error.downcast_ref(), Some(BackupStoreError::Request(_))) {
                        self.progress.println("if that object stays unreadable, make the next backup with --full");
                    }
                }
            }
            self.progress.show(self.bytes, self.all, &format!("{} records", self.records));
        }
        // Not within the loop, where a check that is not being polled may hold the lock of the store's keys.
        for entry in &damaged {
            if let Err(error) = store.mark_damaged(entry).await {
                self.progress.println(&format!("{error}; so make the next backup with --full"));
                break;
            }
        }
        Ok(())
    }
}

/// Downloads and decodes a segment, and returns the number of records that a restore takes from it before delete requests apply.
async fn check(store: &BackupStore, shard: ShardId, entry: BackupSegmentEntry) -> (BackupSegmentEntry, Result<u64>) {
    let outcome = async {
        let bytes = store.segment(&entry).await?;
        let decoded = tokio::task::spawn_blocking(move || {
            let rows = DownloadedSegment::open(shard, &entry, bytes)?.rows()?;
            Ok::<_, anyhow::Error>(RestoreRequestGenerator::new("", shard, &entry, rows).remaining() as u64)
        });
        decoded.await?
    };
    (entry, outcome.await)
}

/// Reports progress on standard error: as a bar on a terminal, otherwise as periodic lines.
pub(crate) struct ProgressReporter {
    title: String,
    bar: Option<ProgressBar>,
    shown: Instant,
    is_in_bytes: bool,
}

impl ProgressReporter {
    /// Reports progress in bytes.
    pub(crate) fn new(title: &str) -> Self {
        Self::start(title, true)
    }

    pub(crate) fn in_percent(title: &str) -> Self {
        Self::start(title, false)
    }

    fn start(title: &str, is_in_bytes: bool) -> Self {
        let bar = std::io::stderr().is_terminal().then(|| {
            let bar = ProgressBar::new(0);
            let template = if is_in_bytes {
                "{prefix} {bar:30} {bytes}/{total_bytes} {bytes_per_sec} {msg}"
            } else {
                "{prefix} {bar:30} {percent}% {msg}"
            };
            bar.set_style(ProgressStyle::with_template(template).expect("a valid template"));
            bar.set_prefix(title.to_owned());
            bar
        });
        if bar.is_none() {
            eprintln!("{title}: started");
        }
        Self { title: title.to_owned(), bar, shown: Instant::now(), is_in_bytes }
    }

    pub(crate) fn show(&mut self, done: u64, all: u64, message: &str) {
        if let Some(bar) = &self.bar {
            bar.set_length(all);
            bar.set_position(done);
            bar.set_message(message.to_owned());
        } else if self.shown.elapsed() >= PROGRESS_LINE_INTERVAL {
            self.shown = Instant::now();
            if self.is_in_bytes {
                eprintln!("{}: {} of {}, {message}", self.title, human_bytes(done), human_bytes(all));
            } else {
                eprintln!("{}: {:.0}%, {message}", self.title, (100.0 * done as f64 / all.max(1) as f64).floor());
            }
        }
    }

    /// Prints a line above the progress bar.
    pub(crate) fn println(&self, line: &str) {
        match &self.bar {
            Some(bar) => bar.suspend(|| eprintln!("{line}")),
            None => eprintln!("{line}"),
        }
    }

    pub(crate) fn end(&self) {
        if let Some(bar) = &self.bar {
            bar.finish_and_clear();
        }
    }
}
