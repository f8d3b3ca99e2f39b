//! `backup`: backs up the whole cluster, either on request or on the configured schedule. Scheduled backups run on the leader of the
//! metadata group.
//!
//! Parent: `node`. It receives HTTP API requests and its own ticks, reads from the leaders of all shards, local or remote, and writes to an
//! object store. It runs one backup at a time. A restart loses the running backup, which never becomes visible: a backup exists only once
//! its manifest is written, and that is the last step.
//!
//! `run` performs one backup, `previous` finds what it can reuse, and `cleanup` expires old ones. `tiered` reads the tier for a backup.
//! `seal` and `peer` serve the requests of other nodes, and `store` wraps the object store. `deletes` saves delete requests in the stores
//! that `locations` lists, and `claims` checks who owns those.

pub(crate) mod claims;
mod cleanup;
pub mod deletes;
pub mod locations;
pub mod metrics;
pub mod peer;
mod previous;
pub(crate) mod rollback;
pub mod routes;
mod run;
pub(crate) mod saver;
pub mod seal;
pub mod service;
pub(crate) mod source_tier;
pub mod store;
#[cfg(test)]
mod tests;
mod tiered;

use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use millpond_api::backup::{
    BackupReport, EndedBackupReport, RetentionReport, RetentionRuleReport, RunningBackupReport,
};
use millpond_core::backup::{
    BackupManifest, BackupRetention, BackupRetentionRule, backup_id, is_retired_manifest_held,
};
use millpond_core::config::{BackupStoreUrl, RetentionRuleConfig, RetentionSettings};
use millpond_core::consensus::RaftRole;
use millpond_core::deletion::newest_timestamp;
use millpond_core::id::{ClusterId, ClusterVersion, ShardId};
use millpond_core::limits;
use ractor::RpcReplyPort;
use ractor::concurrency::oneshot;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::Instant;

use crate::backup::metrics::BackupMetrics;
use crate::context::NodeContext;
use crate::runtime::supervision::{Actor, ActorAddress, ActorError, ChildSpec, ROOT, SelfRef};
use crate::runtime::timestamp;
use run::{BackupJob, BackupProgress, BackupRunError};
use store::BackupStoreError;

const SECOND: i64 = 1_000_000_000;

#[derive(Debug)]
pub enum BackupMessage {
    /// Starts a backup of the cluster.
    Begin {
        url: BackupStoreUrl,
        is_full: bool,
        /// Receives the id of the new backup.
        reply: RpcReplyPort<Result<String, BeginBackupError>>,
    },
    /// Checks whether a scheduled backup is due.
    Tick,
    /// Reports the start time of the newest backup in the object store for scheduled backups, in nanoseconds since the Unix epoch.
    NewestLoaded(Result<Option<i64>, BackupStoreError>),
    /// Reports the outcome of a backup, and why old ones could not be removed after it.
    Ended(Box<Result<BackupManifest, BackupRunError>>, Option<String>),
}

/// The reason that a backup could not start.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum BeginBackupError {
    /// Another backup is running on this node.
    #[error("backup {0} is already running on this node")]
    AlreadyRunning(String),
    #[error("the cluster has not formed yet")]
    NotFormed,
    #[error("the node's backup service restarted before it answered; try again")]
    Restarted,
}

/// A handle to the node's backup actor. Cheap to clone.
#[derive(Clone, Debug)]
pub struct BackupHandle {
    address: ActorAddress<BackupMessage>,
    report: Arc<watch::Sender<BackupReport>>,
    context: NodeContext,
}

impl BackupHandle {
    pub fn new(context: &NodeContext) -> Self {
        let address = context.tree.register("backup", Some(ROOT));
        let schedule = context.config().cluster.backup.as_ref().map(|schedule| schedule.url.to_string());
        let report = watch::Sender::new(BackupReport { schedule, ..BackupReport::default() });
        Self { address, report: Arc::new(report), context: context.clone() }
    }

    pub fn context(&self) -> &NodeContext {
        &self.context
    }

    /// Returns the actor's child spec, for the root supervisor.
    pub fn spec(&self) -> ChildSpec {
        let backups = self.clone();
        ChildSpec::new::<BackupActor>(&self.address, self.context.env.knobs.isolated, move || backups.clone())
    }

    /// Returns this node's backup status.
    pub fn report(&self) -> BackupReport {
        let cluster = self.context.state.cluster().current().id();
        let retention = Some(retention_report(retention_entry(&self.context.strictest_retention())));
        BackupReport { cluster: cluster.map(|cluster| cluster.to_string()), retention, ..self.report.borrow().clone() }
    }

    /// Starts a backup and returns its id.
    pub async fn begin(&self, url: BackupStoreUrl, is_full: bool) -> Result<String, BeginBackupError> {
        let (reply, begun) = oneshot();
        let sent = self.address.cast(BackupMessage::Begin { url, is_full, reply: reply.into() });
        sent.map_err(|_| BeginBackupError::Restarted)?;
        begun.await.unwrap_or(Err(BeginBackupError::Restarted))
    }
}

/// The actor that runs backups.
#[derive(Debug)]
pub struct BackupActor {
    myself: SelfRef<BackupMessage>,
    backups: BackupHandle,
    running: Option<RunningBackup>,
    newest: NewestBackupTime,
    /// No scheduled backup starts before this time.
    not_before: Instant,
}

#[derive(Debug)]
struct RunningBackup {
    job: BackupJob,
    progress: BackupProgress,
    task: JoinHandle<()>,
}

/// The cached start time of the newest backup in the object store for scheduled backups, in nanoseconds since the Unix epoch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum NewestBackupTime {
    /// The newest backup must be looked up in the object store, because another node may have made one since the last lookup.
    Unknown,
    /// The object store is being searched for the newest backup.
    Loading,
    /// The start time of the newest backup, or `None` if there is no backup.
    Known(Option<i64>),
}

impl Drop for BackupActor {
    fn drop(&mut self) {
        if let Some(running) = self.running.take() {
            running.task.abort();
            self.backups.report.send_modify(|report| report.running = None);
        }
    }
}

impl Actor for BackupActor {
    type Message = BackupMessage;
    type Arguments = BackupHandle;

    async fn pre_start(myself: &SelfRef<BackupMessage>, backups: BackupHandle) -> Result<Self, ActorError> {
        if backups.context.config().cluster.backup.is_some() {
            drop(myself.cast_every(limits::BACKUP_TICK, || BackupMessage::Tick));
        }
        let (newest, not_before) = (NewestBackupTime::Unknown, Instant::now());
        Ok(Self { myself: myself.clone(), backups, running: None, newest, not_before })
    }

    async fn handle(&mut self, _: &SelfRef<BackupMessage>, message: BackupMessage) -> Result<(), ActorError> {
        match message {
            BackupMessage::Begin { url, is_full, reply } => {
                // A caller that stopped waiting can find the backup in this node's backup status.
                let _ = reply.send(self.begin(url, None, is_full, false));
            }
            BackupMessage::Tick => self.tick(),
            BackupMessage::NewestLoaded(outcome) => self.on_newest_loaded(outcome),
            BackupMessage::Ended(outcome, cleanup_error) => self.on_ended(*outcome, cleanup_error),
        }
        Ok(())
    }
}

impl BackupActor {
    fn context(&self) -> &NodeContext {
        &self.backups.context
    }

    fn begin(
        &mut self,
        url: BackupStoreUrl,
        keep: Option<u64>,
        is_full: bool,
        is_scheduled: bool,
    ) -> Result<String, BeginBackupError> {
        if let Some(running) = &self.running {
            return Err(BeginBackupError::AlreadyRunning(running.job.id.clone()));
        }
        let context = self.context().clone();
        let cluster = context.state.cluster().current().id().ok_or(BeginBackupError::NotFormed)?;
        let began = context.now();
        let random = u32::try_from(context.env.random.next_u64() >> 32).expect("the upper half of a u64 fits in a u32");
        let job = BackupJob {
            id: backup_id(&timestamp::format(began), random),
            cluster,
            url: url.clone(),
            began,
            is_full,
            is_scheduled,
        };
        let progress = BackupProgress::new(Arc::clone(&self.backups.report), context.state.shards().count());
        let (id, counts) = (job.id.clone(), progress.total());
        tracing::info!(%id, %url, "backup started");
        let shown = RunningBackupReport { id: id.clone(), url: url.to_string(), counts };
        self.backups.report.send_modify(|report| report.running = Some(shown));
        self.myself.detail("backup", format_args!("{id} to {url}"));
        let (order, tally) = (job.clone(), progress.clone());
        let task = self.myself.cast_when(async move {
            let mut cleanup_error = None;
            let work = AssertUnwindSafe(run_and_expire(context, order, tally, keep, &mut cleanup_error)).catch_unwind();
            // A panic ends the backup like any failure, so that it is reported.
            let panicked = |_| Err(BackupRunError::Interrupted("it panicked; see the server log".to_owned()));
            BackupMessage::Ended(Box::new(work.await.unwrap_or_else(panicked)), cleanup_error)
        });
        self.running = Some(RunningBackup { job, progress, task });
        Ok(id)
    }

    fn on_ended(&mut self, outcome: Result<BackupManifest, BackupRunError>, cleanup_error: Option<String>) {
        let Some(RunningBackup { job, progress, .. }) = self.running.take() else { return };
        let (counts, id, url) = (progress.total(), job.id.as_str(), &job.url);
        let metrics = self.context().metrics.of::<BackupMetrics>();
        match &outcome {
            Ok(manifest) => {
                metrics.backup_ended("done", Some(manifest.began / SECOND));
                tracing::info!(%id, %url, bytes = counts.bytes, uploaded = counts.bytes_uploaded, "backup finished");
                self.myself.detail("backup", format_args!("{id} is done"));
            }
            Err(error) => {
                metrics.backup_ended("failed", None);
                tracing::warn!(%id, %url, %error, "backup failed");
                self.myself.detail("backup", format_args!("{id} failed: {error}"));
            }
        }
        let end = EndedBackupReport {
            id: id.to_owned(),
            url: url.to_string(),
            counts,
            error: outcome.as_ref().err().map(ToString::to_string),
            cleanup_error,
        };
        self.backups.report.send_modify(|report| {
            (report.running, report.last) = (None, Some(end));
            if outcome.is_ok() {
                report.last_success = Some(job.began / SECOND);
            }
        });
        let scheduled = locations::is_scheduled(self.context(), url);
        match outcome {
            Ok(_) if scheduled => self.newest = NewestBackupTime::Known(Some(job.began)),
            Ok(_) => {}
            Err(_) => self.not_before = Instant::now() + limits::BACKUP_RETRY,
        }
    }

    /// Starts a scheduled backup if this node leads the metadata group and the interval has elapsed since the last one started.
    fn tick(&mut self) {
        let context = self.context().clone();
        let metadata = context.state.shards().status(ShardId::METADATA);
        let leads = metadata.is_some_and(|report| report.role == RaftRole::Leader);
        let cluster = context.state.cluster().current().id();
        let (Some(schedule), Some(cluster), true) = (&context.config().cluster.backup, cluster, leads) else {
            self.newest = NewestBackupTime::Unknown;
            return;
        };
        if self.running.is_some() || Instant::now() < self.not_before {
            return;
        }
        match self.newest {
            NewestBackupTime::Loading => {}
            NewestBackupTime::Unknown => self.load_newest(&schedule.url, cluster),
            NewestBackupTime::Known(newest) => {
                let newest = newest.filter(|began| *began <= newest_timestamp(context.now()));
                let age = newest.map(|began| context.now().saturating_sub(began));
                let age = age.map(|age| Duration::from_nanos(u64::try_from(age).unwrap_or(0)));
                if age.is_none_or(|age| age >= schedule.every.0) {
                    let keep = context.settings().is_schedule_settled().then_some(schedule.keep);
                    // Starting fails only if another backup is running. The next tick checks the schedule again.
                    let _ = self.begin(schedule.url.clone(), keep, false, true);
                }
            }
        }
    }

    fn load_newest(&mut self, url: &BackupStoreUrl, cluster: ClusterId) {
        self.newest = NewestBackupTime::Loading;
        let (url, context) = (url.clone(), self.backups.context.clone());
        self.myself.cast_when(async move {
            let look = async {
                // A store that came from another URL is checked, marked and recorded only by a backup, so one is due.
                let state = context.state.cluster().current();
                let is_known = locations::known_urls(&state).is_ok_and(|known| known.contains(&url));
                let is_new = !is_known && state.version() >= ClusterVersion::RECOVERY;
                let newest = locations::open_store(&context, url, true).await?.newest(cluster).await?;
                Ok(newest.filter(|it| !is_new && !it.is_from_future(context.now())).map(|manifest| manifest.began))
            };
            BackupMessage::NewestLoaded(look.await)
        });
    }

    fn on_newest_loaded(&mut self, outcome: Result<Option<i64>, BackupStoreError>) {
        match outcome {
            Ok(newest) => {
                // Discard the lookup's result if this node lost the metadata group's leadership meanwhile, which resets `newest` to
                // `Unknown`.
                if self.newest == NewestBackupTime::Loading {
                    self.newest = NewestBackupTime::Known(newest);
                }
                if let Some(began) = newest {
                    self.context().metrics.of::<BackupMetrics>().backup_found(began / SECOND);
                    self.backups.report.send_modify(|report| {
                        report.last_success = report.last_success.max(Some(began / SECOND));
                    });
                }
            }
            Err(error) => {
                tracing::warn!(%error, "cannot read the store for scheduled backups");
                (self.newest, self.not_before) = (NewestBackupTime::Unknown, Instant::now() + limits::BACKUP_RETRY);
            }
        }
    }
}

/// Converts retention settings to the form in which a backup manifest stores them.
pub fn retention_entry(settings: &RetentionSettings) -> BackupRetention {
    let RetentionSettings { age, bytes, rules, .. } = settings;
    let rule = |rule: &RetentionRuleConfig| BackupRetentionRule {
        selector: rule.selector.to_string(),
        age: rule.age.to_string(),
        tenant: rule.tenant.clone(),
    };
    BackupRetention {
        age: age.map(|age| age.to_string()),
        bytes: bytes.map(|bytes| bytes.to_string()),
        rules: rules.iter().map(rule).collect(),
    }
}

/// Returns the node's retention settings if they have a limit that is not in force yet.
pub(crate) fn waiting_retention(context: &NodeContext) -> Option<BackupRetention> {
    let settings = &context.config().cluster.retention;
    (settings.limits() != context.settled_retention().limits()).then(|| retention_entry(settings))
}

fn retention_report(BackupRetention { age, bytes, rules }: BackupRetention) -> RetentionReport {
    let rule = |BackupRetentionRule { selector, age, tenant }| RetentionRuleReport { selector, age, tenant };
    RetentionReport { age, bytes, rules: rules.into_iter().map(rule).collect() }
}

async fn run_and_expire(
    context: NodeContext,
    order: BackupJob,
    tally: BackupProgress,
    keep: Option<u64>,
    cleanup_error: &mut Option<String>,
) -> Result<BackupManifest, BackupRunError> {
    let store = locations::open_store(&context, order.url.clone(), true).await?;
    let (cluster, location) = (order.cluster, locations::BackupLocation::new(&order.url, context.env.node));
    let outcome = run::run(&context, &store, order, &tally).await;
    let (now, keep) = (context.now(), keep.filter(|_| outcome.is_ok()));
    // Only a successful backup on a settled schedule retires others. Any frees the failed and deleted ones, which may fill the store.
    let has_garbage = || async {
        store.retired(now).await.is_ok_and(|retired| retired.values().any(|age| !is_retired_manifest_held(*age)))
    };
    if keep.is_none() && !has_garbage().await || outcome.is_err() && location.check(&context, &store).await.is_err() {
        return outcome;
    }
    let keep = keep.unwrap_or(u64::MAX);
    if let Err(error) = cleanup::expire_old_backups(&store, cluster, keep, now, limits::BACKUP_OBJECTS_PER_PASS).await {
        tracing::warn!(%error, "cannot remove old backups; the next backup will retry");
        *cleanup_error = Some(error.to_string());
    } else if outcome.as_ref().is_ok_and(|manifest| manifest.deletes.is_some()) {
        let inherited = deletes::forget_inherited(&context, &store).await.map_err(|error| error.to_string());
        if let Err(error) = deletes::save_in(&context, &store).await.and(inherited) {
            tracing::warn!(%error, "cannot remove the delete requests of expired backups; the next backup will retry");
        }
    }
    outcome
}
