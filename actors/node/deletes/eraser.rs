//! `storage/eraser`: rewrites the segments that have deleted or expired records. Each replica erases its own files, and a shard's leader
//! also erases its tier.
//!
//! It searches each entry of a shard's segment list once for each request, and remembers the entry's handle. A compaction, repair or restart creates new
//! handles, which are searched again. A replica counts as erased once all its entries are, it has no other files, and its Raft log is
//! trimmed. That lasts until it next copies a file from a peer. `millpond_core::cluster` decides when all replicas together are done.
//!
//! A retention rule applies to an entry once all of the entry has expired, so it is rewritten once per age. Expired records stay hidden,
//! so rules need no coordination.

use std::collections::BTreeMap;
use std::sync::Arc;

use millpond_core::cluster::ReplicaErasure;
use millpond_core::id::{Offset, RaftIndex, ShardId};
use millpond_core::limits;
use millpond_core::query::ShardView;
use millpond_core::query::deletion::Deletion;
use millpond_core::shard::Command;
use millpond_core::storage::segment_list::ListEntry;
use tokio::time::Instant;

use super::rules::{self, FreeingRule};
use crate::context::messages::PurgeDelay;
use crate::context::state::ActiveDeletes;
use crate::maintenance::control::fence;
use crate::maintenance::job::{Backoff, Job, JobError, Worker};
use crate::maintenance::progress::ErasedFiles;

#[derive(Debug, Default)]
pub(crate) struct Eraser {
    replicas: BTreeMap<ShardId, ReplicaEraser>,
    /// The rules, and what they were derived from.
    rules: (rules::RuleInputs, Vec<FreeingRule>),
}

#[derive(Debug, Default)]
struct ReplicaEraser {
    backoff: Backoff,
    /// The files to which the results of the searches apply.
    files: Option<ErasedFiles>,
    for_deletes: Searched,
    for_rules: Searched,
    rules_checked: Option<Instant>,
    /// Whether a rewrite may have left the file of a dissolved bundle.
    has_leftovers: bool,
}

/// The entries that had nothing to erase, by their last offset, each with a number that identifies what was searched for. For requests,
/// that is the version of the newest.
#[derive(Debug, Default)]
struct Searched(BTreeMap<Offset, (ListEntry, u64)>);

/// What to erase from one entry, and the number that identifies it.
type Wanted = (Vec<Arc<Deletion>>, u64);

impl Searched {
    fn key(&self, entry: &ListEntry) -> Option<u64> {
        self.0.get(&entry.meta().to).filter(|(searched, _)| searched.is(entry)).map(|(_, key)| *key)
    }

    /// Erases from every entry of a shard what `wanted` returns for it and for its last search.
    /// Sets `has_rewritten` before it changes a local file.
    async fn erase_all(
        &mut self,
        worker: &Worker,
        shard: ShardId,
        has_rewritten: &mut bool,
        wanted: impl Fn(&ListEntry, Option<u64>) -> Wanted,
    ) -> Result<(), JobError> {
        // Local files come first, so that they are erased even if the tier is down.
        for is_tiered in [false, true] {
            let mut next = Offset(0);
            while !is_tiered || worker.leads(shard) {
                let view = worker.view(shard).await?;
                let entries = view
                    .segments
                    .iter()
                    .filter(|entry| entry.meta().to >= next && entry.tiered().is_some() == is_tiered);
                let mut entries = entries.map(|entry| (entry, wanted(entry, self.key(entry))));
                let Some((entry, (deletions, key))) = entries.find(|(_, (deletions, _))| !deletions.is_empty()) else {
                    self.0.retain(|to, (searched, _)| {
                        view.segments.entry_at(*to).is_some_and(|entry| entry.is(searched))
                    });
                    break;
                };
                worker.myself.detail("searching", format_args!("{shard} from offset {}", entry.meta().from));
                let Some(offset) = worker.find_deleted(&view, entry, &deletions).await? else {
                    self.0.insert(entry.meta().to, (entry.clone(), key));
                    next = Offset(entry.meta().to.0 + 1);
                    continue;
                };
                if let Some(tiered) = entry.tiered() {
                    let _permit = worker.permit().await;
                    worker.erase_tiered(tiered, &deletions).await?;
                } else {
                    *has_rewritten = true;
                    worker.erase_local(shard, entry, offset, &deletions).await?;
                }
            }
        }
        Ok(())
    }
}

impl Job for Eraser {
    async fn run(&mut self, worker: &Worker) -> bool {
        let context = worker.context();
        let cluster = context.state.cluster().current();
        let config = context.config();
        let inputs = rules::RuleInputs::of(&config, &cluster);
        if self.rules.0 != inputs {
            self.rules = (inputs, worker.storage.freeing_rules());
        }
        let Ok(deletes) = context.active_deletes() else { return false };
        if deletes.erasing.is_empty() && self.rules.1.is_empty() {
            self.replicas.clear();
            return false;
        }
        let shards = worker.serving_shards();
        self.replicas.retain(|shard, _| shards.contains(shard));
        for shard in shards {
            let replica = self.replicas.entry(shard).or_default();
            if replica.backoff.is_due() {
                let outcome = replica.run(worker, shard, &deletes, &self.rules.1).await;
                replica.backoff.record("erase records", shard, &outcome);
            }
        }
        false
    }
}

/// Returns a hash of the list of a view's tiered bundles.
fn tier_hash(view: &ShardView) -> u64 {
    view.segments.iter().map_while(ListEntry::tiered).fold(0, |hash, tiered| hash ^ tiered.entry.nonce)
}

impl ReplicaEraser {
    async fn run(
        &mut self,
        worker: &Worker,
        shard: ShardId,
        deletes: &ActiveDeletes,
        rules: &[FreeingRule],
    ) -> Result<(), JobError> {
        if deletes.erasing.is_empty() {
            self.for_deletes = Searched::default();
        } else {
            let outcome = self.erase_deleted(worker, shard, deletes).await;
            worker.storage.progress.lock().replica(shard).waiting = outcome.as_ref().err().map(JobError::to_string);
            outcome?;
        }
        self.erase_expired(worker, shard, rules).await
    }

    async fn erase_deleted(
        &mut self,
        worker: &Worker,
        shard: ShardId,
        deletes: &ActiveDeletes,
    ) -> Result<(), JobError> {
        let (version, through) = (deletes.erasing.version, deletes.erasing.through(shard));
        let files =
            worker.storage.files_of(shard).ok_or_else(|| JobError::waiting("it is copying files from another node"))?;
        if self.files.replace(files) != Some(files) {
            self.for_deletes = Searched::default();
        }
        let (marked_files, marked) = worker.storage.progress.lock().replicas.get(&shard).cloned().unwrap_or_default();
        let is_marked = marked_files == Some(files)
            && marked.erased >= version
            && marked.tier == tier_hash(&worker.view(shard).await?);
        if is_marked && (marked.tier_erased >= version || !worker.leads(shard)) {
            return Ok(());
        }
        let erasing = Vec::from_iter(deletes.hiding.values().filter(|request| request.is_erasing()).cloned());
        let to_erase = worker.context().deletions(erasing.clone()).await.map_err(JobError::failed)?;
        let wanted = |entry: &ListEntry, searched: Option<u64>| -> Wanted {
            let newer = erasing.iter().zip(&to_erase).filter(|(request, _)| searched < Some(request.version.0));
            let overlapping = newer.map(|(_, it)| it).filter(|it| it.overlaps(shard, &entry.meta().summary()));
            (overlapping.cloned().collect(), version.0)
        };
        self.for_deletes.erase_all(worker, shard, &mut self.has_leftovers, wanted).await?;
        // A shard that was added after all the requests has none of their records.
        let view = if through == RaftIndex(0) {
            worker.view(shard).await?
        } else {
            self.purge(worker, shard, through).await?
        };
        let is_erased = |is_tiered: bool| {
            let mut entries = view.segments.iter().filter(|entry| entry.tiered().is_some() == is_tiered);
            entries.all(|entry| wanted(entry, self.for_deletes.key(entry)).0.is_empty())
        };
        if !is_erased(false) {
            return Err(JobError::waiting("searching its new segments"));
        }
        let (tier, tier_erased) = (tier_hash(&view), if is_erased(true) { version } else { RaftIndex(0) });
        let mut progress = worker.storage.progress.lock();
        let erasure = ReplicaErasure { erased: version, tier, tier_erased, ..progress.replica(shard).clone() };
        progress.replicas.insert(shard, (Some(files), erasure));
        progress.erasures += 1;
        Ok(())
    }

    /// Deletes the files that the replica does not read, and returns its view.
    async fn purge(&mut self, worker: &Worker, shard: ShardId, through: RaftIndex) -> Result<ShardView, JobError> {
        match worker.purge(shard, through).await {
            Ok(view) => {
                self.has_leftovers = false;
                Ok(view.expect("a shard has a view"))
            }
            Err(delay @ PurgeDelay::NeedsSnapshot) => {
                // Only the leader can order a seal.
                fence(worker.context(), shard, Command::SEALING_FENCE, "").await.map_err(JobError::Waiting)?;
                Err(JobError::waiting(delay))
            }
            Err(PurgeDelay::Failed(why)) => Err(JobError::Failed(why)),
            Err(delay) => Err(JobError::waiting(delay)),
        }
    }

    async fn erase_expired(&mut self, worker: &Worker, shard: ShardId, rules: &[FreeingRule]) -> Result<(), JobError> {
        let Some(shortest) = rules.iter().map(|freeing| freeing.rule.age).min() else { return Ok(()) };
        let interval = (shortest / limits::RETAINED_SEGMENTS_MIN).min(limits::RETENTION_FREE_INTERVAL);
        if self.rules_checked.is_none_or(|checked| checked.elapsed() >= interval) {
            let (view, now) = (worker.view(shard).await?, worker.context().removal_time());
            let started: Vec<_> =
                rules.iter().filter_map(|freeing| Some((freeing, freeing.start(&view, now)?))).collect();
            // A view pins its files.
            drop(view);
            let wanted = |entry: &ListEntry, searched: Option<u64>| -> Wanted {
                let meta = entry.meta();
                let expired = started
                    .iter()
                    .filter(|(freeing, start)| meta.from >= *start && meta.max_timestamp < freeing.rule.cutoff(now))
                    .map(|(freeing, _)| freeing);
                let key = expired.clone().fold(0, |key, freeing| key ^ freeing.fingerprint);
                (expired.filter(|_| searched != Some(key)).map(|freeing| Arc::clone(&freeing.deletion)).collect(), key)
            };
            self.for_rules.erase_all(worker, shard, &mut self.has_leftovers, wanted).await?;
            self.rules_checked = Some(Instant::now());
        }
        if self.has_leftovers {
            self.purge(worker, shard, RaftIndex(0)).await?;
        }
        Ok(())
    }
}
