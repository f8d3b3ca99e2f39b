//! `millpond restore`: replays a backup into a cluster with any number of nodes and shards.
//!
//! A shard's segments are replayed in order, and each request is sent only after the previous one is committed, which preserves the order
//! within a stream. The shards advance together in time, because retention drops records in the order in which they were stored.
//! Requests that were sent but not recorded as done are resent with the same
//! idempotency keys, so an interrupted restore is resumed by running the same command again.
//!
//! Tenant limits are restored before the first record, because a tenant's retention hides records. So are pipelines, for clients that already
//! write to the cluster, and feeds, whose names must not be topics with records. Tokens are restored after the last record.

mod access;
mod choice;
mod deletes;
mod feeds;
mod pipelines;
mod progress;
mod rules;

use std::collections::{BTreeMap, VecDeque};
use std::process::ExitCode;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use bytes::Bytes;
use clap::Args as ClapArgs;
use futures_util::future::try_join_all;
use hyper::{Method, StatusCode};
use millpond_actors::backup::store::BackupStore;
use millpond_actors::runtime::timestamp;
use millpond_api::backup::{BackupReport, RetentionReport, RetentionRuleReport};
use millpond_api::restore::{
    RESTORE_PARTITION_HEADER, RESTORE_STEPS_PATH, RestoreStep, RestoreStepReport, RestoreStepRequest,
};
use millpond_core::backup::replay::{RestoreRequest, RestoreRequestGenerator};
use millpond_core::backup::{
    BackupAccess, BackupManifest, BackupRetention, BackupRetentionRule, BackupSegmentEntry, BackupShardEntry,
    DownloadedSegment, RestoreHistory, RestoreOrigin, RestoreProgress, SegmentPage, TenantLimitsRestorePlan,
};
use millpond_core::block::l0::BatchEncoder;
use millpond_core::config::BackupStoreUrl;
use millpond_core::id::{ClusterId, ShardId};
use millpond_core::limits;
use millpond_core::query::deletion::Deletion;
use serde::de::{DeserializeOwned, IgnoredAny};
use tokio::time::sleep;

pub(crate) use self::deletes::LaterDeletes;
use super::backup::{KeyFileArgs, ProgressReporter, select_manifest, store_argument};
use crate::cluster::{ClusterClient, Request};
use crate::commands::{CredentialsArgs, NodesArgs, fetch_json, human_bytes, node_argument, now, pluralize};
use crate::output::escape::escaped;

/// Timeout for one HTTP request. Longer than a node's own timeout, so that the node's 504 arrives first.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(15);
/// How long the cluster's retention limits may lag behind a reload.
const RETENTION_SETTLES_WITHIN: Duration = Duration::from_secs(3);
/// The number of restore requests to encode from a segment while the previous request is in flight.
const REQUESTS_AHEAD_MAX: usize = 2;

/// Restore a backup into a new cluster
#[derive(ClapArgs, Debug)]
#[command(after_help = r#"Examples:
  millpond restore --from /var/backups/millpond --node http://127.0.0.1:3101
  millpond restore --from s3://bucket/millpond --backup 20261121T200509Z-1a2b3c4d --node http://10.0.0.1:3100

The target cluster can have a different number of nodes and shards than the original. If senders already write to it, pass
--merge. A restore requires the `admin` role for all tenants.

If a restore fails or is interrupted, run the same command again to resume it. The cluster keeps the progress, so
read-only credentials for the store suffice.

Retention is configured per cluster. If the target's settings differ from those in the backup, the restore stops before storing
anything and prints the settings to use, because it could otherwise expose hidden records or delete retained ones. Pass
--other-retention to continue anyway.

Tenant limits are restored before any records. Tokens are restored only with --tokens, because a token that was revoked after the
backup would become valid again. You can add --tokens in a second run.

Pipelines are restored before any records, and do not apply to them. A tenant that has a pipeline in the target keeps it.

Feeds are restored, but consumer groups are not, because messages get new offsets. They keep their partitions if the number of
shards is the same. Start consumers with `auto.offset.reset=earliest`, or they skip what they had not read.

Rules are restored after the records, and notify the receivers of the target's cluster file. For a trial restore, pass --no-rules.

Records of the original cluster's delete requests are left out, even if the backup is older than the request. The target saves its
own later requests in this store, and cannot finish them without write access to it, or until `millpond store detach`.

Deduplication state is not restored: if a client resends a request from before the backup, its records are stored again.

Exit codes: 0 all records are stored on a majority of replicas, 1 failure, 2 usage error."#)]
pub(crate) struct Args {
    /// Path or URL of the backup store
    #[arg(long, value_name = "URL", value_parser = store_argument)]
    from: BackupStoreUrl,
    /// Backup to restore; defaults to the newest, unless the store has backups of several clusters
    #[arg(long, value_name = "ID")]
    backup: Option<String>,
    #[command(flatten)]
    key: KeyFileArgs,
    #[command(flatten)]
    nodes: RestoreTargetArgs,
    /// Restore although the cluster already has records, and keep those
    #[arg(long)]
    merge: bool,
    /// Restore even if this cluster's retention settings differ from those in the backup
    #[arg(long)]
    other_retention: bool,
    /// Whether to apply the delete requests of clusters that were restored from this backup's cluster. Required if there are any
    #[arg(long, value_name = "CHOICE")]
    later_deletes: Option<LaterDeletes>,
    /// Also restore the tokens, including any that were revoked after the backup
    #[arg(long)]
    tokens: bool,
    /// Do not restore the rules, so that this cluster sends no alerts
    #[arg(long)]
    no_rules: bool,
    /// How long to retry a request before the restore fails
    #[arg(long = "patience", value_name = "DURATION", default_value = "120s", value_parser = timestamp::parse_duration)]
    timeout: Duration,
}

/// The target cluster.
#[derive(ClapArgs, Debug)]
struct RestoreTargetArgs {
    /// URL of a node of the target cluster; repeat it to fail over to the next node
    #[arg(long = "node", visible_alias = "to", value_name = "URL", required = true, value_parser = node_argument)]
    nodes: Vec<String>,
    #[command(flatten)]
    credentials: CredentialsArgs,
}

pub(crate) async fn run(args: Args) -> Result<ExitCode> {
    let store = args.key.open(&args.from)?;
    let manifest = select_manifest(&store, &args.from, args.backup.clone()).await?;
    let nodes = NodesArgs::new(args.nodes.nodes, args.nodes.credentials);
    let client = nodes.connect(ATTEMPT_TIMEOUT)?.with_patience(args.timeout);
    let (cluster, retention) = describe_target(&nodes).await?;
    let manifest =
        if args.backup.is_some() { manifest } else { choice::unambiguous(&store, manifest, cluster).await? };
    let saved = store.access(&manifest.id).await?;
    if !args.other_retention {
        await_same_retention(&nodes, &manifest).await?;
    }
    let target = RestoreTarget { history: progress::history(&client).await?, client, backup: manifest.id.clone() };
    let own = target.history.as_ref().map_or(&[][..], |history| &history.deletes);
    let relatives = deletes::of_relatives(&store, &manifest, cluster).await?;
    let (ids, deletions) = deletes::load(&store, &manifest, (args.later_deletes, &relatives), (cluster, own)).await?;
    let mut progress = match target.saved_progress(&store, cluster).await? {
        Some(saved) => resume(saved, cluster)?,
        None => {
            let drops_by_size = !args.other_retention && retention.is_some_and(|it| it.bytes.is_some());
            let shards = target.client.json::<Vec<IgnoredAny>>(&Request::get("/api/v1/shards")).await?.len();
            let origin = target.history.as_ref().map(|_| RestoreOrigin::new(&manifest, args.from.to_string()));
            let keeps_partitions = origin.is_some() && shards == manifest.shards.len();
            let new = RestoreProgress::new(&manifest.id, cluster, now());
            let new = RestoreProgress { origin, keeps_partitions, deletes: ids.clone(), ..new };
            target.check_alone(&store, &new, args.merge).await?;
            if target.has_records(u32::try_from(shards)?).await? {
                check_merge(args.merge, drops_by_size)?;
                target.check_unrelated(&store, &manifest, cluster).await?;
            }
            new
        }
    };
    deletes::warn_of_cancelled(&mut progress, &ids);
    if saved.is_none() {
        say!("{}", access::not_saved_warning(&manifest))?;
    }
    let limits = match saved.as_ref().filter(|_| !progress.limits) {
        Some(saved) => access::plan(&nodes, saved, args.other_retention).await?,
        None => TenantLimitsRestorePlan::default(),
    };
    if !progress.finished {
        target.step(RestoreStep::Begin).await?;
    }
    access::restore_limits(&target, limits).await?;
    progress.limits = true;
    if let Some(saved) = &saved {
        restore_ingest_settings(&target, saved, &mut progress).await?;
    }
    target.save_progress(&store, &progress).await?;
    let ignored = if args.later_deletes == Some(LaterDeletes::Ignore) { &relatives[..] } else { &[] };
    if progress.finished {
        let rest = describe_rest(&progress, saved.as_ref());
        say!("backup {} was already restored into this cluster; {rest}", manifest.id)?;
        if let Some(missed) = deletes::missed(&store, &manifest, (&progress, ignored), Vec::new()).await? {
            eprintln!(
                "warning: the restore did not apply these delete requests; repeat each here, unless you have:\n{missed}"
            );
        }
    } else {
        // Of two that begin at once, at least one sees the other's progress now.
        target.check_alone(&store, &progress, true).await?;
        progress = restore_records(&store, &target, &manifest, progress, deletions.into()).await?;
        let own = progress::history(&target.client).await?.unwrap_or_default().deletes;
        if let Some(missed) = deletes::missed(&store, &manifest, (&progress, ignored), own).await? {
            bail!(
                "the records are restored, but these delete requests were made after the restore began, so some of their records may be \
                 among them. Repeat each in this cluster with `millpond delete`, then run this command again with \
                 `--backup {}`:\n{missed}",
                manifest.id
            );
        }
    }
    finish(&store, &target, saved, progress, (args.no_rules, args.tokens)).await?;
    Ok(ExitCode::SUCCESS)
}

/// Restores the rules and, if asked to, the tokens.
async fn finish(
    store: &BackupStore,
    target: &RestoreTarget,
    saved: Option<BackupAccess>,
    mut progress: RestoreProgress,
    (no_rules, with_tokens): (bool, bool),
) -> Result<()> {
    // Rules come after the records, or they would alert on an empty cluster and on every restored record.
    if let Some(saved) = saved.as_ref().filter(|saved| !saved.rules.is_empty() && !progress.rules) {
        progress.rules = rules::restore(target, &saved.rules, no_rules).await?;
        target.save_progress(store, &progress).await?;
    }
    let Some(saved) = saved.filter(|saved| !saved.tokens.is_empty()) else { return Ok(()) };
    if progress.tokens {
        say!("its tokens were already restored")?;
    } else if with_tokens {
        access::restore_tokens(target, &saved.tokens).await?;
        target.save_progress(store, &RestoreProgress { tokens: true, ..progress }).await?;
    } else {
        say!("{}", access::skipped_tokens_notice(&saved.tokens))?;
    }
    Ok(())
}

/// Returns the target cluster's id and its retention settings.
async fn describe_target(nodes: &NodesArgs) -> Result<(ClusterId, Option<BackupRetention>)> {
    let report: BackupReport = fetch_json(nodes, "/api/v1/backup").await?;
    let cluster = report.cluster.context("the cluster has not formed yet")?;
    let cluster = ClusterId(u128::from_str_radix(&cluster, 16).context("unexpected response")?);
    Ok((cluster, report.retention.map(retention_entry)))
}

/// Fails unless the target has the backup's retention. After a reload, the metadata leader takes a moment to loosen the cluster's limits.
async fn await_same_retention(nodes: &NodesArgs, manifest: &BackupManifest) -> Result<()> {
    let deadline = Instant::now() + RETENTION_SETTLES_WITHIN;
    loop {
        match check_same_retention("backup", manifest.retention.as_ref(), describe_target(nodes).await?.1.as_ref()) {
            Err(_) if Instant::now() < deadline => sleep(RETENTION_SETTLES_WITHIN / 10).await,
            outcome => return outcome,
        }
    }
}

async fn restore_ingest_settings(
    target: &RestoreTarget,
    saved: &BackupAccess,
    progress: &mut RestoreProgress,
) -> Result<()> {
    if !saved.pipelines.is_empty() && !progress.pipelines {
        pipelines::restore(target, &saved.pipelines).await?;
        progress.pipelines = true;
    }
    if !saved.feeds.is_empty() && !progress.feeds {
        feeds::restore(target, &saved.feeds).await?;
        progress.feeds = true;
    }
    Ok(())
}

fn resume(saved: RestoreProgress, cluster: ClusterId) -> Result<RestoreProgress> {
    ensure!(
        saved.cluster == cluster.0,
        "this restore began before the cluster was recovered, which may have lost some of its records. Restore into a new cluster"
    );
    if !saved.finished {
        ensure!(
            saved.is_fresh(now()),
            "this restore stopped at {}, too long ago to resume: the cluster can no longer deduplicate what it already stored. \
             Restore into a new cluster",
            timestamp::format(saved.updated)
        );
        eprintln!("resuming an earlier restore");
    }
    Ok(saved)
}

/// Fails unless the user wants to restore into a cluster that has records.
fn check_merge(merge: bool, drops_by_size: bool) -> Result<()> {
    ensure!(
        merge,
        "the cluster already has records: restore into an empty cluster, or pass --merge if senders already write to it"
    );
    ensure!(
        !drops_by_size,
        "`retention.bytes` drops records in the order in which they were stored, so the cluster's own would go before the backup's older \
         ones: restore into an empty cluster, or accept that with --other-retention"
    );
    Ok(())
}

/// Says what is left of a restore whose records are all stored.
fn describe_rest(progress: &RestoreProgress, saved: Option<&BackupAccess>) -> &'static str {
    let has_tokens_left = !progress.tokens && saved.is_some_and(|saved| !saved.tokens.is_empty());
    match (has_tokens_left, !progress.rules && saved.is_some_and(|saved| !saved.rules.is_empty())) {
        (true, true) => "only its rules and tokens remain",
        (true, false) => "only its tokens remain",
        (false, true) => "only its rules remain",
        (false, false) => "there is nothing to do",
    }
}

/// Sends the records that `progress` does not list as stored. Returns the progress, marked as finished.
async fn restore_records(
    store: &BackupStore,
    target: &RestoreTarget,
    manifest: &BackupManifest,
    progress: RestoreProgress,
    deletions: Arc<[Arc<Deletion>]>,
) -> Result<RestoreProgress> {
    // A cluster that knows its origin records it in each store that it uses.
    if progress.origin.is_none() {
        store.record_restore(manifest.cluster(), ClusterId(progress.cluster)).await?;
    }
    let (all, began) = (manifest.bytes(), Instant::now());
    let bar = ProgressReporter::new(&format!("restore {}", manifest.id));
    let state = Mutex::new(RestoreJobState { progress, last_saved: began, bar, bytes: 0, records: 0 });
    let restore = RestoreJob { store, target, deletions, state, all };
    let outcome = restore.restore_all_shards(manifest).await;
    let state = restore.state.into_inner().unwrap_or_else(PoisonError::into_inner);
    state.bar.end();
    outcome?;
    let (records, took) = (pluralize(state.records, "records"), began.elapsed().as_secs_f64());
    say!("restored backup {}: {records} ({}) sent in {took:.1} s", manifest.id, human_bytes(all))?;
    if state.progress.left_out > 0 {
        say!("left out {} that were deleted", pluralize(state.progress.left_out, "records"))?;
    }
    Ok(state.progress)
}

fn retention_entry(RetentionReport { age, bytes, rules }: RetentionReport) -> BackupRetention {
    let rule = |RetentionRuleReport { selector, age, tenant }| BackupRetentionRule { selector, age, tenant };
    BackupRetention { age, bytes, rules: rules.into_iter().map(rule).collect() }
}

/// Fails if both clusters report their retention settings and they differ. `source` says where the first were saved.
pub(super) fn check_same_retention(
    source: &str,
    in_backup: Option<&BackupRetention>,
    in_cluster: Option<&BackupRetention>,
) -> Result<()> {
    let (Some(in_backup), Some(in_cluster)) = (in_backup, in_cluster) else { return Ok(()) };
    if in_backup == in_cluster {
        return Ok(());
    }
    bail!(
        "the retention settings of this cluster differ from those in the {source}, which could expose hidden records, or hide \
         or delete visible ones:\n  {:<8} {}\n  cluster: {}\nSet the following in the cluster file of every node and run \
         `millpond config reload --all`, or continue with --other-retention:\n\n{}",
        format!("{source}:"),
        describe_retention(in_backup),
        describe_retention(in_cluster),
        table(in_backup)?
    )
}

/// Describes retention settings in one line.
fn describe_retention(BackupRetention { age, bytes, rules }: &BackupRetention) -> String {
    let rule = |BackupRetentionRule { selector, age, tenant }: &BackupRetentionRule| {
        let tenant = tenant.as_ref().map_or_else(String::new, |tenant| format!(" of {tenant}"));
        format!("{selector}{tenant} shown for {age}")
    };
    let age = age.iter().map(|age| format!("kept for {age}"));
    let bytes = bytes.iter().map(|bytes| format!("at most {bytes}"));
    let words: Vec<String> = age.chain(bytes).chain(rules.iter().map(rule)).collect();
    if words.is_empty() { "kept forever".to_owned() } else { words.join(", ") }
}

/// Formats retention settings as a cluster file's TOML table.
fn table(retention: &BackupRetention) -> Result<String> {
    let table = toml::to_string(&BTreeMap::from([("retention", retention)]))?;
    Ok(if retention == &BackupRetention::default() { "# without [retention]".to_owned() } else { table })
}

/// The cluster that a backup is restored into.
struct RestoreTarget {
    client: ClusterClient,
    backup: String,
    /// `None` below cluster version 11.
    history: Option<RestoreHistory>,
}

impl RestoreTarget {
    async fn request_json<T: DeserializeOwned>(
        &self,
        method: Method,
        path: &str,
        headers: &[(&str, &str)],
        body: Bytes,
    ) -> Result<T> {
        let response = self.client.request(method, path, headers, body).await?;
        if !response.status.is_success() {
            return Err(refusal(path, response.status, &escaped(response.text().trim())));
        }
        serde_json::from_slice(&response.body).context("unexpected response")
    }

    /// Stores a request's records on a majority of replicas.
    async fn store(&self, request: RestoreRequest, partition: Option<&str>) -> Result<()> {
        let (key, path) = (request.key.to_string(), "/api/v1/restore");
        let mut headers = vec![("content-type", "application/octet-stream"), ("idempotency-key", key.as_str())];
        headers.extend(partition.map(|shard| (RESTORE_PARTITION_HEADER, shard)));
        let answer = self.client.request(Method::POST, path, &headers, request.body).await?;
        if answer.status.is_success() { Ok(()) } else { Err(refusal(path, answer.status, &answer.text())) }
    }

    /// Sends a restore step, such as restoring tokens, to the cluster. Returns `None` if the cluster is too old to support this endpoint.
    async fn step(&self, step: RestoreStep) -> Result<Option<RestoreStepReport>> {
        let body = serde_json::to_vec(&RestoreStepRequest { backup: self.backup.clone(), step })?;
        let headers = [("content-type", "application/json")];
        let answer = self.client.request(Method::POST, RESTORE_STEPS_PATH, &headers, body.into()).await?;
        if answer.status == StatusCode::NOT_FOUND {
            return Ok(None);
        }
        if !answer.status.is_success() {
            return Err(refusal(RESTORE_STEPS_PATH, answer.status, &answer.text()));
        }
        serde_json::from_slice(&answer.body).context("unexpected response")
    }
}

struct RestoreJob<'a> {
    store: &'a BackupStore,
    target: &'a RestoreTarget,
    deletions: Arc<[Arc<Deletion>]>,
    state: Mutex<RestoreJobState>,
    /// The total size of the backup's segments.
    all: u64,
}

struct RestoreJobState {
    progress: RestoreProgress,
    last_saved: Instant,
    bar: ProgressReporter,
    bytes: u64,
    records: u64,
}

/// The segments of one shard that remain, of which one page is loaded.
struct ShardCursor<'a> {
    shard: u32,
    passed: usize,
    segments: VecDeque<BackupSegmentEntry>,
    pages: std::vec::IntoIter<SegmentPage<'a>>,
}

impl<'a> ShardCursor<'a> {
    fn new(shard: &'a BackupShardEntry) -> Self {
        Self { shard: shard.shard, passed: 0, segments: VecDeque::new(), pages: shard.pages().into_iter() }
    }

    async fn refill(&mut self, store: &BackupStore) -> Result<()> {
        while self.segments.is_empty()
            && let Some(page) = self.pages.next()
        {
            self.segments = store.page(page).await.with_context(|| format!("shard {}", self.shard))?.into();
        }
        Ok(())
    }
}

impl RestoreJob<'_> {
    async fn restore_all_shards(&self, manifest: &BackupManifest) -> Result<()> {
        let mut cursors: Vec<ShardCursor<'_>> = manifest.shards.iter().map(ShardCursor::new).collect();
        loop {
            for cursor in &mut cursors {
                cursor.refill(self.store).await?;
            }
            cursors.retain(|cursor| !cursor.segments.is_empty());
            cursors.sort_by_key(|cursor| cursor.segments[0].earliest);
            let Some(until) = cursors.first().map(|oldest| oldest.segments[0].latest.max(oldest.segments[0].earliest))
            else {
                break;
            };
            let overlapping = cursors.iter_mut().take_while(|cursor| cursor.segments[0].earliest <= until);
            try_join_all(overlapping.take(limits::RESTORE_SHARDS_AT_ONCE).map(|cursor| self.advance(cursor))).await?;
        }
        let records = manifest.records().saturating_sub(self.change(|state| state.progress.left_out));
        for warning in self.target.step(RestoreStep::End { records }).await?.unwrap_or_default().warnings {
            self.change(|state| state.bar.end());
            eprintln!("warning: {warning}");
        }
        let progress = self.change(|state| {
            (state.progress.finished, state.progress.updated) = (true, now());
            state.progress.clone()
        });
        self.target.save_progress(self.store, &progress).await
    }

    fn change<T>(&self, change: impl FnOnce(&mut RestoreJobState) -> T) -> T {
        change(&mut self.state.lock().unwrap_or_else(PoisonError::into_inner))
    }

    /// Restores the next segment of a shard, unless an earlier attempt has.
    async fn advance(&self, cursor: &mut ShardCursor<'_>) -> Result<()> {
        let Some(entry) = cursor.segments.pop_front() else { return Ok(()) };
        let (shard, number) = (cursor.shard, cursor.passed);
        cursor.passed += 1;
        let done = self.change(|state| state.progress.done.get(&shard).copied().unwrap_or(0));
        let mut left_out = 0;
        if number >= done {
            let location = || format!("shard {}, offsets {} to {}", shard, entry.from, entry.to);
            let sent = self.segment(ShardId(shard), entry).await.with_context(location)?;
            left_out = entry.records().saturating_sub(sent);
        }
        let note = self.change(|state| {
            state.bytes += entry.bytes;
            state.progress.left_out += left_out;
            let held = state.progress.done.entry(shard).or_default();
            *held = (*held).max(number + 1);
            state.bar.show(state.bytes, self.all, &format!("{} records", state.records));
            let due = state.last_saved.elapsed() >= limits::RESTORE_PROGRESS_INTERVAL;
            due.then(|| {
                (state.last_saved, state.progress.updated) = (Instant::now(), now());
                state.progress.clone()
            })
        });
        if let Some(progress) = note {
            self.target.save_progress(self.store, &progress).await?;
        }
        Ok(())
    }

    /// Restores a segment, and returns the number of records that it sent.
    async fn segment(&self, shard: ShardId, entry: BackupSegmentEntry) -> Result<u64> {
        let bytes = self.store.segment(&entry).await?;
        let (sender, mut requests) = tokio::sync::mpsc::channel(REQUESTS_AHEAD_MAX);
        let (backup, deletions) = (self.target.backup.clone(), Arc::clone(&self.deletions));
        let encoding = tokio::task::spawn_blocking(move || {
            let segment = DownloadedSegment::open(shard, &entry, bytes)?;
            let (rows, deleted) = (segment.rows()?, segment.deleted_offsets(shard, &deletions)?);
            drop(segment);
            let mut replay = RestoreRequestGenerator::new(&backup, shard, &entry, rows).without(deleted);
            let mut encoder = BatchEncoder::new();
            while let Some(request) = replay.next(&mut encoder) {
                if sender.blocking_send(request).is_err() {
                    break;
                }
            }
            Ok::<_, millpond_core::backup::BackupError>(())
        });
        let (mut sent, partition) =
            (0, self.change(|state| state.progress.keeps_partitions).then(|| shard.0.to_string()));
        while let Some(request) = requests.recv().await {
            let records = request.records as u64;
            self.target.store(request, partition.as_deref()).await?;
            self.change(|state| state.records += records);
            sent += records;
        }
        encoding.await??;
        Ok(sent)
    }
}

fn refusal(url: &str, status: StatusCode, text: &str) -> anyhow::Error {
    anyhow!("{url}: {status}: {text}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_retention_mismatch_shows_both_settings_and_what_to_configure() {
        let rule = |tenant: Option<&str>| BackupRetentionRule {
            selector: r#"{app="debug"}"#.to_owned(),
            age: "1d".to_owned(),
            tenant: tenant.map(str::to_owned),
        };
        let in_backup = BackupRetention {
            age: Some("30d".to_owned()),
            bytes: Some("500 GiB".to_owned()),
            rules: vec![rule(None), rule(Some("acme"))],
        };
        assert!(check_same_retention("backup", Some(&in_backup), Some(&in_backup.clone())).is_ok());
        assert!(
            check_same_retention("backup", Some(&in_backup), None).is_ok()
                && check_same_retention("backup", None, Some(&in_backup)).is_ok()
        );
        let message = check_same_retention("backup", Some(&in_backup), Some(&BackupRetention::default()))
            .unwrap_err()
            .to_string();
        assert!(message.contains("  cluster: kept forever\n"), "{message}");
        let shown = "kept for 30d, at most 500 GiB, {app=\"debug\"} shown for 1d, {app=\"debug\"} of acme shown for 1d";
        assert!(message.contains(shown), "{message}");
        let (_, table) = message.split_once("\n\n").unwrap();
        let read: toml::Table = table.parse().unwrap();
        assert_eq!(read["retention"]["rules"].as_array().unwrap().len(), 2, "{table}");
        let message = check_same_retention("backup", Some(&BackupRetention::default()), Some(&in_backup))
            .unwrap_err()
            .to_string();
        assert!(message.ends_with("# without [retention]"), "{message}");
    }
}
