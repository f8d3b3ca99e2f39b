//! Gives up the records that a tiered bundle has lost, once an admin has accepted that.
//!
//! The shard's leader replaces the bundle with one that has tombstones for them, as after an erasure. It decides by its own reads what is
//! lost, so an admin who looked at the wrong store destroys nothing.

use millpond_core::backup::describe_tier_object;
use millpond_core::cluster::{CatalogueValue, ClusterCommand, Recovery};
use millpond_core::deletion::{DeleteRequest, DeleteStage};
use millpond_core::entry::{BundleMeta, RaftPosition, SegmentMeta, TierEntry, segment_offsets};
use millpond_core::id::{Offset, ShardId};
use millpond_core::query::ShardView;
use millpond_core::recovery::description::ShardDescription;
use millpond_core::shard::{self, ShardError};
use millpond_core::storage::segment::{self, SegmentEncoder};
use millpond_core::storage::segment_list::ListEntry;
use millpond_core::storage::tier::{TieredBundle, shard_prefix};
use serde::{Deserialize, Serialize};

use super::upload::Upload;
use crate::deletes::rewrite::SegmentFile;
use crate::maintenance::StorageHandle;
use crate::maintenance::job::{JobError, Worker};
use crate::metadata::catalogue::{CatalogueError, change_catalogue};
use crate::runtime::env::store::StoreErrorKind;
use crate::store_ownership::check::TierUse;
use crate::tier::Tier;
use crate::tier::descriptions::described;

/// An admin's consent for one upload of a bundle. Its name is the shard and the upload's directory.
#[derive(Debug, Serialize, Deserialize)]
struct AcceptedLoss {
    /// Nanoseconds since the Unix epoch.
    at: i64,
}

impl CatalogueValue for AcceptedLoss {
    const KIND: &'static str = "tier-loss";
}

fn name(bundle: &TieredBundle) -> String {
    format!("{}/{}", shard_prefix(bundle.shard), bundle.entry.dir())
}

impl StorageHandle {
    fn is_loss_accepted(&self, bundle: &TieredBundle) -> bool {
        let cluster = self.context.state.cluster().current();
        cluster.catalogue().version::<AcceptedLoss>().0 > 0
            && cluster.catalogue().version_of::<AcceptedLoss>(&name(bundle)).0 > 0
    }

    pub async fn accept_loss(&self, bundle: &TieredBundle) -> Result<(), CatalogueError> {
        if self.is_loss_accepted(bundle) {
            return Ok(());
        }
        let record = ClusterCommand::create_object(&name(bundle), &AcceptedLoss { at: self.now() });
        change_catalogue(&self.context, record).await
    }
}

impl Worker {
    /// Returns the first bundle whose loss is accepted.
    pub(super) fn given_up<'v>(&self, view: &'v ShardView) -> Option<&'v TieredBundle> {
        view.segments.iter().map_while(ListEntry::tiered).find(|bundle| self.storage.is_loss_accepted(bundle))
    }

    pub(super) async fn replace_given_up(&self, shard: ShardId) -> Result<TierEntry, JobError> {
        let (_permit, (RaftPosition { term, .. }, view)) = (self.permit().await, self.leader_view(shard).await?);
        let old = self.given_up(&view).ok_or_else(|| JobError::waiting("its tier has changed"))?;
        // In an empty mount point, every segment would look lost.
        self.storage.own_tier(TierUse::Check).await?;
        let (mut tier, mut source) = (self.context().tier.clone(), old.clone());
        let mut intact = self.intact_segments(&tier, old).await?;
        if intact.is_empty()
            && let Some(rewritten) = self.rewrite_of_predecessor(old).await?
        {
            (tier, source) = rewritten;
            intact = self.intact_segments(&tier, &source).await?;
        }
        let lost = gaps(old.meta(), &intact);
        let mut segments = [&intact[..], &lost[..]].concat();
        segments.sort_by_key(SegmentMeta::offsets);
        if SegmentMeta::joined(&segments).is_none_or(|joined| joined.offsets() != old.meta().span.offsets()) {
            return Err(JobError::failed(format!("{} has segments of another bundle; remove them", name(old))));
        }
        self.record_inherited(old).await?;
        let mut upload = Upload::begin(self, shard, term, segments.clone(), true).await?;
        for meta in segments {
            let file = if lost.contains(&meta) {
                self.compute(move || tombstones(shard, &meta)).await?.map_err(JobError::failed)?
            } else {
                SegmentFile { meta, bytes: tier.get_range(&source.segment_object(&meta), 0..meta.bytes).await? }
            };
            upload.add(file).await?;
        }
        let entry = upload.commit(None).await?;
        for gap in lost {
            tracing::error!(name: "tier_loss_accepted", %shard, from = gap.from.0, to = gap.to.0, "gave up records that the tier has lost");
        }
        Ok(entry)
    }

    /// Finds the upload with which the lost nodes replaced a bundle to erase records, if the recovery could not look for it.
    async fn rewrite_of_predecessor(&self, old: &TieredBundle) -> Result<Option<(Tier, TieredBundle)>, JobError> {
        let (tier, shard) = (&self.context().tier, old.shard);
        let records = |entry: &TierEntry| (entry.bundle.span.offsets(), entry.bundle.span.digest);
        let catalogue = self.context().state.cluster().current().catalogue().clone();
        let requests = catalogue.all::<DeleteRequest>().map_err(JobError::failed)?;
        // The predecessor's upload would bring back what this cluster has erased since.
        let has_erased = |last: &Recovery| {
            let mut erased = requests.iter().filter(|it| it.value.selection().is_none());
            erased.any(|it| !matches!(it.value.stage, DeleteStage::Done { at } if at < last.at))
        };
        let last = catalogue.recoveries().map_err(JobError::failed)?.pop().filter(|last| !has_erased(last));
        if let Some(directory) = last.as_ref().map(Recovery::tier_directory) {
            let found = described::<ShardDescription>(&*tier.store().await?, directory, shard).await?;
            let mut bundles = found.into_iter().flat_map(|found| found.bundles);
            if let Some(entry) = bundles.find(|entry| records(entry) == records(&old.entry)) {
                return Ok(Some((tier.in_directory(directory), TieredBundle { shard, entry })));
            }
        }
        Ok(None)
    }

    /// Reads every segment of a bundle, without its index, which may be lost too.
    async fn intact_segments(&self, tier: &Tier, bundle: &TieredBundle) -> Result<Vec<SegmentMeta>, JobError> {
        let (shard, dir, mut intact) = (bundle.shard, bundle.entry.dir() + "/", Vec::new());
        for object in tier.list(shard).await? {
            let Some(offsets) = object.strip_prefix(&dir).and_then(segment_offsets) else { continue };
            match tier.get(&format!("{}/{object}", shard_prefix(shard))).await {
                Ok(bytes) => intact.extend(self.compute(move || describe_tier_object(shard, offsets, &bytes)).await?),
                Err(error) if error.kind() == StoreErrorKind::Corrupt => {}
                Err(error) => return Err(error.into()),
            }
        }
        intact.sort_by_key(SegmentMeta::offsets);
        Ok(intact)
    }
}

/// Returns segments for the offsets that the `intact` ones lack, at most as many as were lost. The first completes the bundle's digest.
fn gaps(BundleMeta { span, segments, .. }: &BundleMeta, intact: &[SegmentMeta]) -> Vec<SegmentMeta> {
    let starts = [span.from.0].into_iter().chain(intact.iter().map(|meta| meta.to.0 + 1));
    let ends = intact.iter().map(|meta| meta.from.0).chain([span.to.0 + 1]);
    let ranges: Vec<(u64, u64)> = starts.zip(ends).filter(|(start, end)| start < end).collect();
    let pieces = ((*segments as usize).saturating_sub(intact.len()) / ranges.len().max(1)).max(1) as u64;
    let mut digest = intact.iter().fold(span.digest, |rest, meta| rest.wrapping_sub(meta.digest));
    let mut lost = Vec::new();
    for (start, end) in ranges {
        let rows = (end - start).div_ceil(pieces);
        for from in (start..end).step_by(rows as usize) {
            let (from, to) = (Offset(from), Offset(end.min(from + rows) - 1));
            lost.push(SegmentMeta { from, to, digest: std::mem::take(&mut digest), raw_bytes: 0, ..*span });
        }
    }
    lost
}

fn tombstones(shard: ShardId, meta: &SegmentMeta) -> Result<SegmentFile, ShardError> {
    let (mut encoder, mut bytes) = (SegmentEncoder::new(shard), segment::header(shard).to_vec());
    for block in shard::salvage(shard, meta, Vec::new())? {
        encoder.push(&block.bytes, block.summary, &block.streams);
        bytes.extend_from_slice(&block.bytes);
    }
    let (meta, mut tail) = encoder.finish(meta.digest);
    bytes.append(&mut tail);
    Ok(SegmentFile { meta, bytes: bytes.into() })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn whichever_segments_are_lost_the_replacement_has_the_same_offsets_and_digest() {
        let segment = |n: u64| {
            let (from, to, digest) = (Offset(n * n), Offset(n * n + 2 * n), u128::MAX / u128::from(n + 1));
            SegmentMeta { from, to, digest, bytes: 0, hash: 0, min_timestamp: 0, max_timestamp: 0, raw_bytes: 0 }
        };
        let span = SegmentMeta::joined(&[0, 1, 2, 3, 4].map(segment)).unwrap();
        for kept in 0..32 {
            let mut all: Vec<_> = (0..5).filter(|n| kept >> n & 1 == 1).map(segment).collect();
            let lost = gaps(&BundleMeta { span, segments: 5, file_bytes: 0 }, &all);
            all.extend(lost.iter().map(|gap| tombstones(ShardId(0), gap).unwrap().meta));
            all.sort_by_key(SegmentMeta::offsets);
            let joined = SegmentMeta::joined(&all).unwrap();
            assert!(all.len() <= 5 && (joined.offsets(), joined.digest) == (span.offsets(), span.digest), "{kept:b}");
        }
    }
}
