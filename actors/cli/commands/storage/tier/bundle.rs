//! Checks and repairs the objects of one tiered bundle. It holds the bundle's index and one segment in memory.

use std::collections::BTreeMap;
use std::sync::Arc;

use anyhow::{Context as _, Result};
use bytes::Bytes;
use millpond_actors::backup::store::{BackupStore, BackupStoreError};
use millpond_actors::tier::jobs::upload::segment_object;
use millpond_core::backup::{BackupManifest, BackupSegmentEntry, describe_tier_object};
use millpond_core::entry::{SegmentMeta, segment_offsets};
use millpond_core::id::{ClusterId, Offset};
use millpond_core::storage::segment::Segment;
use millpond_core::storage::tier::{TailLengths, TieredBundle, shard_prefix};
use millpond_store::{Store, StoreErrorKind};

use super::gaps::Gaps;
use super::index::{self, IndexBuilder};

pub(super) struct Stores {
    pub(super) cluster: ClusterId,
    /// The clusters that it was recovered from. Their directories may have its objects.
    pub(super) predecessors: Vec<String>,
    pub(super) tier: Store,
    pub(super) backups: Vec<BackupStore>,
    pub(super) is_dry_run: bool,
    /// Whether the cluster will replace a bundle that cannot be repaired.
    pub(super) is_giving_up: bool,
}

#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Findings {
    /// The names of the rebuilt objects, within the cluster's directory.
    pub(super) rebuilt: Vec<Arc<str>>,
    /// The records that stay unreadable, with the reason.
    pub(super) lost: Vec<(SegmentMeta, &'static str)>,
    /// Whether the bundle must be replaced. That may lose no record.
    pub(super) is_beyond_repair: bool,
}

/// A segment with the hash that its bundle lists.
struct VerifiedSegment {
    segment: Segment,
    lengths: TailLengths,
    /// Its object, if the tier has none or another.
    replacement: Option<Bytes>,
}

impl Stores {
    /// Returns `None` if the object is missing or fails authentication. A wrong key or an outage is an error.
    async fn get(&self, object: &str) -> Result<Option<Bytes>> {
        self.get_of(&self.cluster.to_string(), object).await
    }

    /// Returns a predecessor's object of this name, or no bytes.
    async fn inherited(&self, object: &str) -> Result<Bytes> {
        for cluster in &self.predecessors {
            if let Some(bytes) = self.get_of(cluster, object).await? {
                return Ok(bytes);
            }
        }
        Ok(Bytes::new())
    }

    async fn get_of(&self, cluster: &str, object: &str) -> Result<Option<Bytes>> {
        match self.tier.get(&format!("{cluster}/{object}")).await {
            Err(error) if matches!(error.kind(), StoreErrorKind::Missing | StoreErrorKind::Corrupt) => Ok(None),
            read => Ok(Some(read?)),
        }
    }

    async fn put(&self, object: Arc<str>, bytes: Bytes, findings: &mut Findings) -> Result<()> {
        if !self.is_dry_run {
            self.tier.put(&format!("{}/{object}", self.cluster), bytes.clone()).await?;
            let stored = self.get(&object).await?.filter(|stored| *stored == bytes);
            stored.with_context(|| format!("{object} differs from what was uploaded"))?;
        }
        findings.rebuilt.push(object);
        Ok(())
    }

    pub(super) async fn remove(&self, objects: &[Arc<str>]) -> Result<()> {
        for object in objects.iter().filter(|_| !self.is_dry_run) {
            self.tier.delete(&format!("{}/{object}", self.cluster)).await?;
        }
        Ok(())
    }

    /// Returns true if the backup store has a backup of this cluster, or any backup if the cluster knows the store.
    pub(super) async fn has_backups(&self, backups: &BackupStore, is_known: bool) -> Result<bool> {
        for id in backups.backups().await?.iter().rev() {
            if is_known || self.own_manifest(backups, id).await?.is_some() {
                return Ok(true);
            }
        }
        // Every backup may have failed on the lost object. A mount point has no markers.
        Ok(is_known && !backups.is_unused().await?)
    }

    async fn own_manifest(&self, backups: &BackupStore, id: &str) -> Result<Option<BackupManifest>> {
        Ok(unless_damaged(backups.manifest(id).await)?.filter(|manifest| {
            manifest.cluster() == self.cluster || self.predecessors.contains(&manifest.cluster().to_string())
        }))
    }

    /// Returns the bundle's directory and the names in it.
    async fn list(&self, bundle: &TieredBundle) -> Result<(String, Vec<String>)> {
        let dir = format!("{}/{}", shard_prefix(bundle.shard), bundle.entry.dir());
        let objects = self.tier.list(&format!("{}/{dir}", self.cluster)).await?;
        Ok((dir, objects.into_iter().map(|object| object.name).collect()))
    }

    pub(super) async fn has_all_objects(&self, bundle: &TieredBundle) -> Result<bool> {
        let (dir, names) = self.list(bundle).await?;
        let segments = names.iter().filter(|name| segment_offsets(name).is_some()).count();
        let has_index = bundle.index_parts().all(|(part, _)| names.iter().any(|name| format!("{dir}/{name}") == *part));
        Ok(has_index && segments == bundle.meta().segments as usize)
    }

    /// `erased` are the ids of the delete requests that no longer hide their records.
    pub(super) async fn repair(&self, bundle: &TieredBundle, erased: &[String]) -> Result<Findings> {
        let (mut findings, mut parts) = (Findings::default(), Vec::new());
        for (object, _) in bundle.index_parts() {
            parts.push(self.get(&object).await?.unwrap_or_default());
        }
        let (segments, index) = if let Some(segments) = index::segments_of(bundle, &parts) {
            (segments, None)
        } else if let Some((segments, index)) = self.inherited_index(bundle).await? {
            (segments, Some(index))
        } else {
            let surviving = self.surviving(bundle).await?;
            let Some((segments, index)) = self.rebuild_index(bundle, &surviving).await? else {
                findings.lost.push((bundle.meta().span, "their index is lost, and their segments too"));
                return self.salvage(bundle, erased, findings, surviving.into_values().collect(), 1).await;
            };
            (segments, Some(index))
        };
        for meta in segments {
            match self.load(bundle, &meta).await?.map(|verified| verified.replacement) {
                Some(Some(object)) => self.put(bundle.segment_object(&meta), object, &mut findings).await?,
                Some(None) => {}
                None if self.backups.is_empty() => findings.lost.push((meta, "no backup store was given")),
                None => findings.lost.push((meta, "no backup has this version of their segment")),
            }
        }
        if !findings.lost.is_empty() {
            return self.salvage(bundle, erased, findings, Vec::new(), bundle.meta().segments as usize).await;
        }
        let Some(index) = index else { return Ok(findings) };
        for ((object, range), stored) in bundle.index_parts().zip(parts) {
            let part = index.slice(range.start as usize..range.end as usize);
            if part != stored {
                self.put(object, part, &mut findings).await?;
            }
        }
        Ok(findings)
    }

    /// Reduces the loss by the `surviving` segments, and by those that a backup has although they are not the bundle's: it may be older
    /// than the bundle or than a compaction. No hash vouches for those, so they must be from after the last erasure. The bundle has
    /// `pieces` segments and gaps so far.
    async fn salvage(
        &self,
        bundle: &TieredBundle,
        erased: &[String],
        mut findings: Findings,
        surviving: Vec<SegmentMeta>,
        pieces: usize,
    ) -> Result<Findings> {
        let mut gaps = Gaps::new(std::mem::take(&mut findings.lost), pieces);
        surviving.iter().for_each(|meta| gaps.fill(meta));
        for backups in &self.backups {
            for id in backups.backups().await?.into_iter().rev() {
                let Some(manifest) = self.own_manifest(backups, &id).await?.filter(|_| !gaps.is_empty()) else {
                    continue;
                };
                let is_current = erased.iter().all(|request| is_after_erasure(&manifest, request));
                for meta in segments_in_backup(backups, manifest, bundle).await?.into_values() {
                    if !is_current {
                        gaps.explain(&meta, "a backup from before the last erasure has some; restore it into another cluster to read them");
                    } else if gaps.fits(&meta)
                        && let Some(verified) = self.load(bundle, &meta).await?
                    {
                        gaps.fill(&meta);
                        // Otherwise it would stand in the way of a later repair.
                        if let Some(object) = verified.replacement.filter(|_| self.is_giving_up) {
                            self.put(bundle.segment_object(&meta), object, &mut findings).await?;
                        }
                    }
                }
            }
        }
        Ok(Findings { lost: gaps.into_vec(), is_beyond_repair: true, ..findings })
    }

    /// Returns the intact segments in a bundle's directory, by their first offset.
    async fn surviving(&self, bundle: &TieredBundle) -> Result<BTreeMap<Offset, SegmentMeta>> {
        let ((dir, names), mut surviving) = (self.list(bundle).await?, BTreeMap::new());
        for (name, offsets) in names.iter().filter_map(|name| Some((name, segment_offsets(name)?))) {
            let object = self.get(&format!("{dir}/{name}")).await?.unwrap_or_default();
            surviving.extend(describe_tier_object(bundle.shard, offsets, &object).map(|meta| (meta.from, meta)));
        }
        Ok(surviving)
    }

    /// Reads a segment from the tier, or else from a backup store. Returns `None` if none has its exact file.
    async fn load(&self, bundle: &TieredBundle, meta: &SegmentMeta) -> Result<Option<VerifiedSegment>> {
        let stored = self.get(&bundle.segment_object(meta)).await?.unwrap_or_default();
        let verify = |file: Bytes| {
            let segment = Segment::from_bytes(bundle.shard, meta, file.clone()).ok()?;
            let (object, lengths) = segment_object(&segment, &file);
            Some(VerifiedSegment { segment, lengths, replacement: (object != stored).then_some(object) })
        };
        if let Some(verified) = verify(stored.slice(..stored.len().min(meta.bytes as usize))) {
            return Ok(Some(verified));
        }
        let inherited = self.inherited(&bundle.segment_object(meta)).await?;
        if let Some(verified) = verify(inherited.slice(..inherited.len().min(meta.bytes as usize))) {
            return Ok(Some(verified));
        }
        let entry = BackupSegmentEntry::from(meta);
        for backups in &self.backups {
            let read = backups.segment(&entry).await;
            if matches!(read, Err(BackupStoreError::Missing { .. })) {
                continue;
            }
            if let Some(verified) = unless_damaged(read)?.and_then(verify) {
                return Ok(Some(verified));
            }
            eprintln!(
                "warning: the backups' copy of {} is damaged; replace {}/segments/{} from a copy of that store",
                meta.name(),
                backups.url(),
                entry.object()
            );
            // This keeps the next backup from reusing it. The store may be read-only.
            if !self.is_dry_run {
                drop(backups.mark_damaged(&entry).await);
            }
        }
        Ok(None)
    }

    /// Returns the bundle's segments and index, if a predecessor has that index.
    async fn inherited_index(&self, bundle: &TieredBundle) -> Result<Option<(Vec<SegmentMeta>, Bytes)>> {
        let mut inherited = Vec::new();
        for (object, _) in bundle.index_parts() {
            inherited.push(self.inherited(&object).await?);
        }
        Ok(index::segments_of(bundle, &inherited).map(|segments| (segments, inherited.concat().into())))
    }

    /// Finds the bundle's segments among the `surviving` ones and in the backups, newest first. Returns them and the index.
    async fn rebuild_index(
        &self,
        bundle: &TieredBundle,
        surviving: &BTreeMap<Offset, SegmentMeta>,
    ) -> Result<Option<(Vec<SegmentMeta>, Bytes)>> {
        if let Some(rebuilt) = self.try_segments(bundle, surviving).await? {
            return Ok(Some(rebuilt));
        }
        for backups in &self.backups {
            for id in backups.backups().await?.into_iter().rev() {
                let Some(manifest) = self.own_manifest(backups, &id).await? else { continue };
                let mut candidates = segments_in_backup(backups, manifest, bundle).await?;
                candidates.extend(surviving);
                if let Some(rebuilt) = self.try_segments(bundle, &candidates).await? {
                    return Ok(Some(rebuilt));
                }
            }
        }
        Ok(None)
    }

    /// Builds the index of the candidates that cover the bundle, and returns it if it has the hash that the cluster lists.
    async fn try_segments(
        &self,
        bundle: &TieredBundle,
        candidates: &BTreeMap<Offset, SegmentMeta>,
    ) -> Result<Option<(Vec<SegmentMeta>, Bytes)>> {
        let span = bundle.meta().span;
        let next = |meta: &&SegmentMeta| candidates.get(&Offset(meta.to.0 + 1));
        let segments: Vec<SegmentMeta> = std::iter::successors(candidates.get(&span.from), next).copied().collect();
        let bytes = segments.iter().map(|meta| meta.bytes).sum();
        let joined = SegmentMeta::joined(&segments).map(|joined| SegmentMeta { bytes, hash: span.hash, ..joined });
        if joined != Some(span) || segments.len() != bundle.meta().segments as usize {
            return Ok(None);
        }
        let mut builder = IndexBuilder::new(bundle.shard, segments.clone())?;
        for meta in &segments {
            let Some(VerifiedSegment { segment, lengths, .. }) = self.load(bundle, meta).await? else {
                return Ok(None);
            };
            builder.add(&segment, lengths)?;
        }
        Ok(builder.finish(bundle.meta())?.map(|index| (segments, index)))
    }
}

/// Returns a backup's segments within a bundle's offsets, by their first offset. They may have been local at the time.
async fn segments_in_backup(
    backups: &BackupStore,
    manifest: BackupManifest,
    bundle: &TieredBundle,
) -> Result<BTreeMap<Offset, SegmentMeta>> {
    let shard = manifest.shards.into_iter().find(|shard| shard.shard == bundle.shard.0);
    let (Some(shard), span) = (shard, bundle.meta().span) else { return Ok(BTreeMap::new()) };
    let mut entries = Vec::new();
    for page in shard.pages() {
        let segments = unless_damaged(backups.page(page).await)?.into_iter().flatten();
        entries.extend(segments.filter(|entry| span.from.0 <= entry.from && entry.to <= span.to.0));
    }
    // The bundle's own entries come last, so that they replace those of a neighbour that overlaps it.
    entries.sort_by_key(|entry| entry.bundle == span.hash);
    Ok(entries.iter().map(|entry| (Offset(entry.from), entry.meta())).collect())
}

fn is_after_erasure(manifest: &BackupManifest, request: &String) -> bool {
    manifest.history.as_ref().is_some_and(|history| history.inherited_deletes.contains(request))
        && manifest.deletes.as_ref().is_some_and(|deletes| !deletes.pending.contains(request))
}

fn unless_damaged<T>(read: Result<T, BackupStoreError>) -> Result<Option<T>> {
    match read {
        Err(BackupStoreError::Missing { .. } | BackupStoreError::Content { .. }) => Ok(None),
        read => Ok(Some(read?)),
    }
}
