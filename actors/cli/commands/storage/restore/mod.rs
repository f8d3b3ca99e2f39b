//! `millpond restore`: replays a backup into a cluster with any number of nodes and shards.
//!
//! Tenant limits are restored before the first record, because a tenant's retention hides records. So are pipelines, for clients that already
//! write to the cluster, and feeds, whose names must not be topics with records. Tokens are restored after the last record.

mod access;
mod choice;
mod deletes;
mod feeds;
mod pipelines;
mod progress;
mod records;
mod retention;
mod rules;
mod searches;
mod topics;

use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use bytes::Bytes;
use clap::Args as ClapArgs;
use hyper::{Method, StatusCode};
use millpond_actors::backup::store::BackupStore;
use millpond_actors::runtime::timestamp;
use millpond_api::backup::BackupReport;
use millpond_api::restore::{RESTORE_STEPS_PATH, RestoreStep, RestoreStepReport, RestoreStepRequest};
use millpond_client::http::HttpResponse;
use millpond_core::backup::{BackupAccess, RestoreOrigin, RestoreProgress, TenantLimitsRestorePlan};
use millpond_core::config::BackupStoreUrl;
use millpond_core::id::ClusterId;
use millpond_core::limits::TIER_REQUEST_DEADLINE;
use serde::de::DeserializeOwned;

pub(crate) use self::choice::{Ambiguous, unambiguous};
pub(crate) use self::deletes::LaterDeletes;
use self::deletes::Requests;
pub(super) use self::retention::check_same_retention;
use super::backup::{KeyFileArgs, select_manifest, store_argument};
use crate::cluster::ClusterClient;
use crate::commands::{CredentialsArgs, NodesArgs, fetch_json, node_argument, now};
use crate::output::escape::escaped;

/// Timeout for one HTTP request. Longer than a node's own timeout, so that the node's 504 arrives first.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(15);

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

Topics and feeds are restored. Kafka's messages get new offsets, and keep their partitions if the number of shards is the same. The backup's
consumer groups start again at the beginning of their topics.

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
    /// Whether to apply the delete requests of clusters that were restored or copied from this backup's cluster. Required if there are any.
    /// `ignore` also goes on if the store has lost a request. `apply` also applies this cluster's own requests that can still be cancelled
    #[arg(long, value_name = "CHOICE")]
    later_deletes: Option<LaterDeletes>,
    /// Go on without the records whose objects in the store are damaged or missing, or that `--later-deletes apply` cannot tell
    /// from deleted ones
    #[arg(long)]
    accept_data_loss: bool,
    /// Go on although the store lacks finished delete requests. Their records come back
    #[arg(long)]
    accept_missing_deletes: bool,
    /// Resume a restore that stopped over 12 hours ago, and store the last records that it sent twice
    #[arg(long)]
    accept_duplicates: bool,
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
    let report: BackupReport = fetch_json(&nodes, "/api/v1/backup").await?;
    let cluster = report.cluster.context("the cluster has not formed yet")?;
    let cluster = ClusterId(u128::from_str_radix(&cluster, 16).context("unexpected response")?);
    let manifest = if args.backup.is_some() { manifest } else { unambiguous(&store, manifest, Some(cluster)).await? };
    choice::check_whole(&manifest, args.backup.is_some())?;
    let saved = store.access(&manifest.id).await?;
    if !args.other_retention {
        retention::await_same(&nodes, &manifest).await?;
    }
    retention::warn_of_expired(&store, &manifest, report.retention.as_ref()).await;
    let target = RestoreTarget::connect(&nodes, args.timeout, cluster, manifest.id.clone())?;
    ensure!(
        saved.as_ref().is_none_or(|saved| saved.groups.is_empty()) || target.history().await?.is_some(),
        "the backup has consumer groups, which would skip messages in this cluster; first run `millpond upgrade finish`"
    );
    let mut requests = Requests::read(&store, &manifest, &target).await?;
    let earlier = target.saved_progress(&store).await?;
    let may_be_missing = args.accept_missing_deletes || args.later_deletes == Some(LaterDeletes::Ignore);
    requests.warn_of_tier(&args.from);
    requests.check_complete(&store, may_be_missing).await?;
    let (ids, deletions) = requests.compile(args.later_deletes, args.accept_data_loss)?;
    requests.name_unconfirmed();
    let mut progress = match earlier {
        Some(saved) => resume(saved, &target, args.accept_duplicates).await?,
        None => {
            let drops_by_size = !args.other_retention && report.retention.is_some_and(|it| it.bytes.is_some());
            let origin = RestoreOrigin::new(&manifest, args.from.to_string());
            let begun = target.begin(&store, origin, args.merge, drops_by_size).await?;
            RestoreProgress { deletes: ids.clone(), awaits_tier: requests.awaits_tier(&ids), ..begun }
        }
    };
    if !progress.finished {
        requests.check_final(args.later_deletes)?;
        deletes::warn_of_cancelled(&progress, &ids);
    }
    progress.deletes.retain(|id| ids.contains(id));
    if saved.is_none() {
        say!("{}", access::not_saved_warning(&manifest))?;
    }
    let limits = match saved.as_ref().filter(|_| !progress.limits) {
        Some(saved) => access::plan(&nodes, saved, args.other_retention).await?,
        None => TenantLimitsRestorePlan::default(),
    };
    target.announce(&store, &progress).await?;
    restore_settings(&target, saved.as_ref(), limits, args.merge, &mut progress).await?;
    target.save_progress(&store, &progress).await?;
    if progress.finished {
        report_finished(&progress, saved.as_ref())?;
        // The target's later requests have found the restored records.
        requests.target.retain(|saved| saved.request.created <= progress.updated);
        if let Some(missed) = requests.missed(&progress, &requests, args.later_deletes) {
            eprintln!(
                "warning: the restore did not apply these delete requests; repeat each here, unless you have:\n{missed}"
            );
        }
    } else {
        progress =
            records::restore(&store, &target, &manifest, progress, deletions.into(), args.accept_data_loss).await?;
        let at_end = Requests::read(&store, &manifest, &target).await?;
        deletes::warn_of_cancelled(&progress, &at_end.ids());
        if let Some(missed) = at_end.missed(&progress, &requests, args.later_deletes) {
            bail!(
                "the records are restored, but these delete requests were made after the restore began, so some of their records may be \
                 among them. Repeat each in this cluster with `millpond delete`, then run this command again with \
                 `--backup {}`:\n{missed}",
                manifest.id
            );
        }
    }
    finish(&store, &target, saved, progress, args.merge, args.no_rules, args.tokens).await?;
    Ok(ExitCode::SUCCESS)
}

fn report_finished(progress: &RestoreProgress, saved: Option<&BackupAccess>) -> Result<()> {
    say!("backup {} was already restored into this cluster; {}", progress.backup, describe_rest(progress, saved))?;
    if progress.lost > 0 {
        eprintln!("warning: it gave up {} records; only a new cluster can get them", progress.lost);
    }
    Ok(())
}

/// Restores the rules and, if asked to, the tokens.
async fn finish(
    store: &BackupStore,
    target: &RestoreTarget,
    saved: Option<BackupAccess>,
    mut progress: RestoreProgress,
    merge: bool,
    no_rules: bool,
    with_tokens: bool,
) -> Result<()> {
    let topics = saved.as_ref().map_or(&[][..], |saved| &saved.topics);
    if let Err(error) = topics::warn_of_other_formats(target, topics, merge).await {
        eprintln!(
            "warning: cannot compare the formats of the topics ({error:#}); check them with `millpond topic list`"
        );
    }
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

/// Restores what must be in place before the first record.
async fn restore_settings(
    target: &RestoreTarget,
    saved: Option<&BackupAccess>,
    limits: TenantLimitsRestorePlan,
    merge: bool,
    progress: &mut RestoreProgress,
) -> Result<()> {
    if !progress.finished {
        target.step(RestoreStep::Begin).await?;
    }
    access::restore_limits(target, limits).await?;
    if progress.origin.is_some() && !progress.limits {
        access::restore_waits(target, saved, merge).await?;
    }
    progress.limits = true;
    let Some(saved) = saved else { return Ok(()) };
    if !saved.pipelines.is_empty() && !progress.pipelines {
        pipelines::restore(target, &saved.pipelines).await?;
        progress.pipelines = true;
    }
    if !saved.feeds.is_empty() && !progress.feeds {
        feeds::restore(target, &saved.feeds).await?;
        progress.feeds = true;
    }
    if !saved.topics.is_empty() && !progress.topics {
        topics::restore(target, &saved.topics, merge).await?;
        progress.topics = true;
    }
    if !saved.searches.is_empty() && !progress.searches {
        searches::restore(target, &saved.searches).await?;
        progress.searches = true;
    }
    // The next save of the progress raises all offsets, which rewinds a group that has started before this.
    if progress.origin.is_some() && !progress.finished {
        access::restore_groups(target, &saved.groups).await?;
    }
    Ok(())
}

async fn resume(
    mut saved: RestoreProgress,
    target: &RestoreTarget,
    accepts_duplicates: bool,
) -> Result<RestoreProgress> {
    ensure!(
        saved.cluster == target.cluster.0,
        "this restore began before the cluster was recovered, which may have lost some of its records. Restore into a new cluster"
    );
    if !saved.finished {
        ensure!(
            accepts_duplicates || saved.is_fresh(now()),
            "this restore stopped at {}, too long ago to resume: the cluster can no longer deduplicate what it already stored. \
             Restore into a new cluster, or pass --accept-duplicates",
            timestamp::format(saved.updated)
        );
        if !accepts_duplicates && saved.origin.is_some() {
            target.step(RestoreStep::Resume { since: saved.updated }).await?;
        }
        if !saved.is_fresh(now()) {
            saved.updated = now();
        }
        eprintln!("resuming an earlier restore");
    }
    Ok(saved)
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

/// The cluster that a backup is restored into.
struct RestoreTarget {
    client: ClusterClient,
    /// For the request that searches the tier.
    slow_client: ClusterClient,
    cluster: ClusterId,
    backup: String,
}

impl RestoreTarget {
    fn connect(nodes: &NodesArgs, patience: Duration, cluster: ClusterId, backup: String) -> Result<Self> {
        let connect = |timeout| nodes.connect(timeout).map(|client| client.with_patience(patience));
        Ok(Self {
            client: connect(ATTEMPT_TIMEOUT)?,
            slow_client: connect(TIER_REQUEST_DEADLINE + ATTEMPT_TIMEOUT)?,
            cluster,
            backup,
        })
    }

    async fn request_json<T: DeserializeOwned>(
        &self,
        method: Method,
        path: &str,
        headers: &[(&str, &str)],
        body: Bytes,
    ) -> Result<T> {
        decoded(path, &self.client.request(method, path, headers, body).await?)
    }

    /// Returns `None` if the cluster is too old to have this endpoint.
    async fn request_if_supported<T: DeserializeOwned>(
        &self,
        method: Method,
        path: &str,
        headers: &[(&str, &str)],
        body: Bytes,
    ) -> Result<Option<T>> {
        let response = self.client.request(method, path, headers, body).await?;
        (response.status != StatusCode::NOT_FOUND).then(|| decoded(path, &response)).transpose()
    }

    /// Sends a restore step, such as restoring tokens, to the cluster. Returns `None` if the cluster is too old for that.
    async fn step(&self, step: RestoreStep) -> Result<Option<RestoreStepReport>> {
        let body = serde_json::to_vec(&RestoreStepRequest { backup: self.backup.clone(), step })?;
        let headers = [("content-type", "application/json")];
        self.request_if_supported(Method::POST, RESTORE_STEPS_PATH, &headers, body.into()).await
    }
}

fn decoded<T: DeserializeOwned>(path: &str, response: &HttpResponse) -> Result<T> {
    if !response.status.is_success() {
        return Err(refusal(path, response.status, &escaped(response.text().trim())));
    }
    serde_json::from_slice(&response.body).context("unexpected response")
}

fn refusal(url: &str, status: StatusCode, text: &str) -> anyhow::Error {
    anyhow!("{url}: {status}: {text}")
}
