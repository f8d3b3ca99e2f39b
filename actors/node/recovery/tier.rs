//! Copies the tiered bundles that the survivors list into the new cluster's directory of the tier.
//!
//! Old nodes that regain a majority remove objects from the old directory, and no release can be told not to. So the new cluster shares
//! no object with them. Nothing in the old directory is changed.

use std::collections::BTreeMap;
use std::path::PathBuf;

use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use millpond_core::backup::describe_tier_object;
use millpond_core::entry::{SegmentMeta, TierEntry, is_recovery_gap, segment_offsets, spans};
use millpond_core::id::{ClusterId, Offset, ShardId};
use millpond_core::limits;
use millpond_core::recovery::description::{ClusterDescription, ShardDescription};
use millpond_core::shard::first_local;
use millpond_core::storage::tier::{TieredBundle, audit, shard_prefix};
use millpond_store::{Store, StoreError, StoreErrorKind, StoreOptions};

use super::{Progress, ShardPlan};
use crate::runtime::env::store::ObjectStore as _;
use crate::runtime::supervision::ActorError;
use crate::store_ownership::check::tier_markers;
use crate::tier::copies_dir;
use crate::tier::descriptions::{described, unless_damaged};

/// The stored size of each object of a shard, by the directory of its upload and its name in that.
type Uploads = BTreeMap<String, BTreeMap<String, u64>>;

/// An upload that the survivor may not know.
struct Candidate<'a> {
    offsets: (Offset, Offset),
    source: Source<'a>,
}

enum Source<'a> {
    Described(TierEntry),
    Listed((&'a String, &'a BTreeMap<String, u64>)),
}

#[derive(Debug)]
pub struct TierPlan {
    store: Store,
    old: ClusterId,
    new: ClusterId,
    /// Retention may have dropped records before this time, in nanoseconds since the Unix epoch.
    expirable_before: i64,
    /// The objects that remain to be copied, by their names within a cluster's directory, with their sizes.
    pub copies: Vec<(String, u64)>,
    /// The number of objects that no survivor lists.
    pub unknown: usize,
    /// The listed bundles that lack objects.
    pub incomplete: Vec<(ShardId, SegmentMeta)>,
    /// `None` unless the old cluster has described the tier. One that has adopted it since has another history.
    pub(super) description: Option<ClusterDescription>,
}

impl TierPlan {
    /// `old` is the directory of the cluster `predecessor`.
    pub(super) async fn open(
        url: &str,
        key_file: Option<PathBuf>,
        [predecessor, old, new]: [ClusterId; 3],
        expirable_before: i64,
    ) -> Result<Self, ActorError> {
        let store = Store::open(url, StoreOptions { key_file, ..StoreOptions::default() })?;
        // Only its marker tells a tier whose bundles have all expired from an empty mount point.
        if !store.has_any(old.to_string()).await? && !store.has_any(tier_markers(old)).await? {
            return Err("it has none of the cluster's objects, so it is not mounted, or nothing was tiered yet".into());
        }
        let description = described::<ClusterDescription>(&store, old, ShardId::METADATA).await?;
        let description = description.filter(|description| description.cluster == predecessor);
        let (copies, unknown, incomplete) = Default::default();
        Ok(Self { store, old, new, expirable_before, copies, unknown, incomplete, description })
    }

    /// Returns the number of shards, including those that were added after the survivors' `known` ones.
    pub(super) async fn shards(&self, known: u32) -> Result<u32, StoreError> {
        let mut shards = self.description.as_ref().map_or(known, |description| description.shards.max(known));
        while shards < limits::SHARDS_MAX
            && self.store.has_any(format!("{}/{}", self.old, shard_prefix(ShardId(shards)))).await?
        {
            shards += 1;
        }
        Ok(shards)
    }

    pub fn url(&self) -> &str {
        self.store.url()
    }

    pub fn bytes(&self) -> u64 {
        self.copies.iter().map(|(_, bytes)| bytes).sum()
    }

    async fn list(&self, cluster: ClusterId, shard: ShardId) -> Result<Uploads, StoreError> {
        let mut uploads = Uploads::new();
        for object in self.store.list(&format!("{cluster}/{}", shard_prefix(shard))).await? {
            if let Some((dir, name)) = object.name.split_once('/') {
                uploads.entry(dir.to_owned()).or_default().insert(name.to_owned(), object.stored_bytes);
            }
        }
        Ok(uploads)
    }

    pub(super) async fn add(&mut self, plan: &mut ShardPlan) -> Result<(), StoreError> {
        let shard = plan.state.shard;
        let (mut old, copied) = (self.list(self.old, shard).await?, self.list(self.new, shard).await?);
        let published =
            described::<ShardDescription>(&self.store, self.old, shard).await?.filter(|_| self.description.is_some());
        let is_incomplete = |entry: &TierEntry| {
            let dir = entry.dir();
            let found: BTreeMap<_, _> = [&old, &copied].into_iter().filter_map(|of| of.get(&dir)).flatten().collect();
            !audit(&[*entry], entry.term, found.keys().map(|name| format!("{dir}/{name}"))).incomplete.is_empty()
        };
        let uploads = candidates(&old, published.as_ref());
        plan.reached = uploads.iter().map(|upload| upload.offsets.1.0.saturating_add(1)).fold(plan.reached, u64::max);
        for entry in plan.state.tier.iter_mut().filter(|entry| is_incomplete(entry)) {
            *entry = self.find_rewrite(shard, entry, &uploads).await?.unwrap_or(*entry);
        }
        let retained = published.map(|published| published.first);
        // The cluster has dropped these bundles and removed their objects.
        let gone = plan.state.tier.iter().take_while(|entry| is_incomplete(entry)).map(|entry| entry.bundle.span.to);
        if let Some(last) = gone.take_while(|to| Some(*to) < retained).last() {
            expire(plan, Offset(last.0 + 1));
        }
        if plan.missing_below.is_some() || plan.reached > plan.state.next_offset.0 {
            self.adopt(plan, &uploads, retained).await?;
        }
        let state = &mut plan.state;
        self.incomplete
            .extend(state.tier.iter().filter(|entry| is_incomplete(entry)).map(|entry| (shard, entry.bundle.span)));
        for entry in &state.tier {
            // A leader removes only the objects of its own and earlier terms.
            state.position.term = state.position.term.max(entry.term);
            let dir = entry.dir();
            let mut objects = old.remove(&dir).unwrap_or_default();
            objects.retain(|name, _| !copied.get(&dir).is_some_and(|copied| copied.contains_key(name)));
            let prefix = shard_prefix(shard);
            self.copies.extend(objects.into_iter().map(|(name, bytes)| (format!("{prefix}/{dir}/{name}"), bytes)));
        }
        self.unknown += old.values().map(BTreeMap::len).sum::<usize>();
        Ok(())
    }

    /// Adds the uploads that continue the survivor's tier: those that it missed, and those whose files it deleted on a full disk before it
    /// learned where they went. Only committed records are ever uploaded. `retained` is the first offset according to the description.
    async fn adopt(
        &self,
        plan: &mut ShardPlan,
        uploads: &[Candidate<'_>],
        retained: Option<Offset>,
    ) -> Result<(), StoreError> {
        for upload in uploads {
            let first = first_local(&plan.state.tier, plan.state.first_offset);
            let Some((from, _)) = Some(upload.offsets).filter(|(_, to)| *to >= first) else { continue };
            let continues = from <= first || is_recovery_gap(first, from);
            // Retention may have dropped everything below this upload meanwhile, and the sweep may not have removed all of that yet.
            let has_files_below = from.min(plan.state.next_offset) > plan.missing_below.unwrap_or(first);
            let tiered = plan.state.tier.iter().map(|entry| entry.bundle.span);
            let mut earlier =
                tiered.chain(spans(&plan.state.segments, &plan.state.bundles)).filter(|span| span.to < from);
            let drops_records = has_files_below || !plan.state.tier.is_empty();
            let may_have_expired =
                self.expirable_before > i64::MIN && earlier.all(|span| span.max_timestamp < self.expirable_before);
            let is_start = !drops_records || retained.map_or(may_have_expired, |retained| from <= retained);
            if (continues || is_start)
                && let Some(entry) = self.describe(plan.state.shard, upload).await?
            {
                if !continues {
                    plan.has_expired_files |= drops_records;
                    expire(plan, from);
                }
                plan.state.tier.push(entry);
            }
        }
        let state = &mut plan.state;
        let first = first_local(&state.tier, state.first_offset);
        state.segments.retain(|segment| segment.to >= first);
        state.bundles.retain(|bundle| bundle.span.to >= first);
        state.next_offset = state.next_offset.max(first);
        Ok(())
    }

    /// Finds the upload with which a lost leader replaced a bundle to erase records. Erasing keeps the digest, which identifies it.
    async fn find_rewrite(
        &self,
        shard: ShardId,
        listed: &TierEntry,
        uploads: &[Candidate<'_>],
    ) -> Result<Option<TierEntry>, StoreError> {
        let span = listed.bundle.span;
        for upload in uploads.iter().filter(|upload| upload.offsets == span.offsets()) {
            if let Some(entry) = self.describe(shard, upload).await?
                && entry.term >= listed.term
                && entry.bundle.span.digest == span.digest
            {
                return Ok(Some(entry));
            }
        }
        Ok(None)
    }

    /// Returns an upload's entry, unless only its objects could tell that, and they are incomplete or damaged.
    async fn describe(&self, shard: ShardId, upload: &Candidate<'_>) -> Result<Option<TierEntry>, StoreError> {
        match upload.source {
            Source::Described(entry) => Ok(Some(entry)),
            Source::Listed(objects) => unless_damaged(self.read(shard, objects).await),
        }
    }

    async fn read(
        &self,
        shard: ShardId,
        (upload, objects): (&String, &BTreeMap<String, u64>),
    ) -> Result<Option<TierEntry>, StoreError> {
        let nonce = upload.rsplit('-').next().and_then(|nonce| u64::from_str_radix(nonce, 16).ok());
        let Some((term, nonce)) = TierEntry::term_of(upload).zip(nonce) else { return Ok(None) };
        let dir = format!("{}/{}/{upload}", self.old, shard_prefix(shard));
        let (mut segments, mut index) = (Vec::new(), Vec::new());
        for (name, offsets) in objects.keys().filter_map(|name| Some((name, segment_offsets(name)?))) {
            segments.extend(describe_tier_object(shard, offsets, &self.store.get(&format!("{dir}/{name}")).await?));
        }
        for name in (0..).map(|part| format!("index-{part}")).take_while(|name| objects.contains_key(name)) {
            index.extend_from_slice(&self.store.get(&format!("{dir}/{name}")).await?);
        }
        let entry = TieredBundle::describe(&segments, &index).map(|bundle| TierEntry { bundle, term, nonce });
        Ok(entry.filter(|entry| entry.dir() == *upload))
    }

    /// Copies the objects, and returns the names of those that fail authentication. An encrypted object is bound to its name, so the
    /// store cannot copy it.
    pub(super) async fn copy(&self, progress: &mut dyn Progress) -> Result<Vec<String>, StoreError> {
        // If the recovery is given up, only this tells the old cluster's deletes of the copy.
        if !self.copies.is_empty() {
            self.store.put(&format!("{}/{}", copies_dir(self.old), self.new), "\n".into()).await?;
        }
        let copies = stream::iter(&self.copies).map(|(name, bytes)| async move {
            match self.store.get(&format!("{}/{name}", self.old)).await {
                Err(error) if error.kind() == StoreErrorKind::Corrupt => Ok((*bytes, Some(name.clone()))),
                read => self.store.put(&format!("{}/{name}", self.new), read?).await.map(|()| (*bytes, None)),
            }
        });
        let (mut copies, mut corrupt) = (copies.buffer_unordered(limits::RECOVERY_COPIES_AT_ONCE), Vec::new());
        progress.begin("copy the tier", self.bytes());
        while let Some((bytes, failed)) = copies.try_next().await? {
            progress.advance(bytes);
            corrupt.extend(failed);
        }
        Ok(corrupt)
    }
}

fn expire(ShardPlan { state, expired, .. }: &mut ShardPlan, below: Offset) {
    let tiered = state.tier.extract_if(.., |entry| entry.bundle.span.to < below).map(|entry| entry.bundle.span);
    let local = spans(&state.segments, &state.bundles).into_iter().filter(|span| span.to < below);
    *expired += tiered.chain(local).map(|span| span.summary().rows).sum::<u64>();
    state.first_offset = state.first_offset.max(below);
}

/// Returns the described bundles, followed by the listed uploads with later records.
fn candidates<'a>(listed: &'a Uploads, published: Option<&ShardDescription>) -> Vec<Candidate<'a>> {
    let end = published.map_or(Offset(0), |published| first_local(&published.bundles, published.first));
    let of_entry =
        |entry: &TierEntry| Candidate { offsets: entry.bundle.span.offsets(), source: Source::Described(*entry) };
    let later = listed.iter().filter_map(|upload| {
        Some(Candidate { offsets: offsets_of(upload.1).filter(|(_, to)| *to >= end)?, source: Source::Listed(upload) })
    });
    published.iter().flat_map(|published| &published.bundles).map(of_entry).chain(later).collect()
}

/// Returns the first and last offset in the segments of an upload.
fn offsets_of(objects: &BTreeMap<String, u64>) -> Option<(Offset, Offset)> {
    objects.keys().filter_map(|name| segment_offsets(name)).reduce(|(from, _), (_, to)| (from, to))
}
