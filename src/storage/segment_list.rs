//! A replica's list of segments and bundles, with handles that open their files on demand.
//!
//! A handle does not keep its file from being deleted. A reader that finds a file missing must check whether the replica still lists it.
//!
//! The handle of a bundle or segment in the tier opens it from bytes that the reader has downloaded.

use std::ops::{Deref, Range};
use std::sync::{Arc, OnceLock};

use millpond_base::entry::{BundleMeta, SegmentMeta, TierEntry, segments_within};
use millpond_base::id::{Offset, ShardId};
use millpond_base::record::Stream;

use super::bundle::{Bundle, SegmentSet};
use super::disk::Disk;
use super::index_cache::{CacheCharge, CacheSlot, IndexCache};
use super::repair;
use super::segment::{Segment, SegmentError};
use super::tier::{Fetched, TierRead, TieredBundle, TieredSegment};

/// Creates the handles of one shard's files. Cheap to clone.
#[derive(Clone, Debug)]
pub struct SegmentOpener {
    pub disk: Arc<dyn Disk>,
    pub shard: ShardId,
    pub cache: IndexCache,
}

impl SegmentOpener {
    pub fn segment(&self, meta: SegmentMeta) -> Arc<SegmentHandle> {
        self.handle(meta, None)
    }

    fn handle(&self, meta: SegmentMeta, tiered: Option<Box<TieredSegment>>) -> Arc<SegmentHandle> {
        Arc::new(SegmentHandle { meta, pinned: OnceLock::new(), cached: Some((self.clone(), Arc::default())), tiered })
    }

    pub fn bundle(&self, meta: BundleMeta) -> Arc<BundleHandle> {
        Arc::new(BundleHandle { meta, opener: self.clone(), index: Arc::default(), tiered: None })
    }

    pub fn tiered(&self, entry: TierEntry) -> Arc<BundleHandle> {
        let tiered = Some(Box::new(TieredBundle { shard: self.shard, entry }));
        Arc::new(BundleHandle { meta: entry.bundle, opener: self.clone(), index: Arc::default(), tiered })
    }

    /// Returns the list of these segments and bundles. It reads no file.
    pub fn list(&self, segments: &[SegmentMeta], bundles: &[BundleMeta]) -> SegmentList {
        let segments = segments.iter().map(|meta| ListEntry::Segment(self.segment(*meta)));
        let mut entries: Vec<_> =
            bundles.iter().map(|meta| ListEntry::Bundle(self.bundle(*meta))).chain(segments).collect();
        entries.sort_by_key(|entry| entry.meta().from);
        SegmentList(Arc::new(entries))
    }
}

/// A segment whose index may not be in memory.
#[derive(Debug)]
pub struct SegmentHandle {
    meta: SegmentMeta,
    pinned: OnceLock<Arc<Segment>>,
    /// `None` if the segment was pinned from the start.
    cached: Option<(SegmentOpener, Arc<CacheSlot<Segment>>)>,
    tiered: Option<Box<TieredSegment>>,
}

impl SegmentHandle {
    /// Returns a handle that keeps an open segment in memory.
    pub fn pinned(segment: Arc<Segment>) -> Arc<Self> {
        Arc::new(Self { meta: *segment.meta(), pinned: segment.into(), cached: None, tiered: None })
    }

    pub fn meta(&self) -> &SegmentMeta {
        &self.meta
    }

    pub fn tiered(&self) -> Option<&TieredSegment> {
        self.tiered.as_deref()
    }

    /// Returns the read of a tiered segment's index, unless that is in memory.
    pub fn index_read(&self) -> Option<TierRead> {
        self.cached.as_ref().filter(|(_, slot)| !slot.is_loaded()).and(self.tiered()).map(TieredSegment::index_read)
    }

    /// Returns the open local segment, or its placeholder if the file is damaged or missing. Blocking.
    pub fn open(&self) -> Result<Arc<Segment>, SegmentError> {
        self.load(|opener| repair::open(&*opener.disk, opener.shard, &self.meta))
    }

    /// Opens a local or tiered segment. Returns `None` if its index must be downloaded first. Blocking.
    pub fn open_fetched(&self, fetched: &mut Fetched) -> Result<Option<Arc<Segment>>, SegmentError> {
        let Some(tiered) = self.tiered() else { return self.open().map(Some) };
        let tail = fetched.take(&tiered.index_read());
        let open = |opener: &SegmentOpener| {
            Segment::tiered(opener.shard, &self.meta, &tiered.object, tail.ok_or(None)?).map_err(Some)
        };
        self.load(open).map(Some).or_else(|error| error.map_or(Ok(None), Err))
    }

    fn load<E>(&self, open: impl FnOnce(&SegmentOpener) -> Result<Segment, E>) -> Result<Arc<Segment>, E> {
        if let Some(segment) = self.pinned.get() {
            return Ok(Arc::clone(segment));
        }
        let (opener, slot) = self.cached.as_ref().expect("a handle is pinned or cached");
        opener.cache.get_or_load(slot, |charge| {
            let segment = open(opener)?;
            let mut streams = segment.streams().to_vec();
            charge.share(streams.iter_mut());
            charge.add(segment.index_bytes());
            Ok(segment.share_streams(streams))
        })
    }

    /// Opens the segment and keeps it open as long as the handle lives, so that its holders can read it after it is deleted. Blocking.
    pub fn pin(&self) -> Result<Arc<Segment>, SegmentError> {
        let segment = self.open()?;
        Ok(Arc::clone(self.pinned.get_or_init(|| segment)))
    }
}

/// A bundle whose list of segments may not be in memory.
#[derive(Debug)]
pub struct BundleHandle {
    meta: BundleMeta,
    opener: SegmentOpener,
    index: Arc<CacheSlot<BundleIndex>>,
    tiered: Option<Box<TieredBundle>>,
}

/// The segments and streams of a bundle.
#[derive(Debug)]
pub struct BundleIndex {
    /// The segments, in offset order.
    pub segments: Vec<Arc<SegmentHandle>>,
    /// The distinct streams, each with the segments that have it. `None` if the bundle's file is damaged.
    pub streams: Option<Vec<(Stream, SegmentSet)>>,
}

impl BundleHandle {
    pub fn meta(&self) -> &BundleMeta {
        &self.meta
    }

    pub fn tiered(&self) -> Option<&TieredBundle> {
        self.tiered.as_deref()
    }

    /// Returns true if the bundle's segments and streams are in memory.
    pub fn is_loaded(&self) -> bool {
        self.index.is_loaded()
    }

    /// Opens the bundle's file, to look up IDs. A tiered bundle is read from `fetched`; see [`TieredBundle::missing`]. Blocking.
    pub fn open(&self, fetched: &Fetched) -> Result<Bundle, SegmentError> {
        let SegmentOpener { disk, shard, .. } = &self.opener;
        self.tiered().map_or_else(|| Bundle::open(&**disk, *shard, &self.meta), |tiered| tiered.open(fetched))
    }

    /// Returns the bundle's segments and streams. A tiered bundle is read from `fetched`. Blocking.
    pub fn index(&self, fetched: &Fetched) -> Result<Arc<BundleIndex>, SegmentError> {
        self.opener.cache.get_or_load(&self.index, |charge: &mut CacheCharge| {
            let mut index = match self.tiered() {
                None => self.local_index()?,
                Some(tiered) => {
                    let (segments, streams) = (tiered.segments(fetched)?, Some(tiered.open(fetched)?.streams()?));
                    charge.add(segments.iter().map(|segment| size_of_val(segment) + segment.object.len()).sum());
                    let handle = |segment: TieredSegment| self.opener.handle(segment.meta, Some(Box::new(segment)));
                    BundleIndex { segments: segments.into_iter().map(handle).collect(), streams }
                }
            };
            if let Some(streams) = &mut index.streams {
                streams.shrink_to_fit();
                charge.share(streams.iter_mut().map(|(stream, _)| stream));
                charge.add(size_of_val(streams.as_slice()));
            }
            let handle_bytes = size_of::<SegmentHandle>() + size_of::<CacheSlot<Segment>>() + 5 * size_of::<usize>();
            charge.add(index.segments.len() * handle_bytes);
            Ok(index)
        })
    }

    /// Reads a local bundle's index. If its file is damaged, finds the segments without it, so that reads work until the scrubber
    /// dissolves the bundle.
    fn local_index(&self) -> Result<BundleIndex, SegmentError> {
        let SegmentOpener { disk, shard, .. } = &self.opener;
        let read =
            Bundle::open(&**disk, *shard, &self.meta).and_then(|bundle| Ok((bundle.segments()?, bundle.streams()?)));
        let (segments, streams) = match read {
            Ok((segments, streams)) => (segments, Some(streams)),
            Err(error) if error.is_damage() => {
                (repair::recover_segments(&**disk, *shard, &self.meta, Segment::describe_index)?.ok_or(error)?, None)
            }
            Err(error) => return Err(error),
        };
        Ok(BundleIndex { segments: segments.into_iter().map(|meta| self.opener.segment(meta)).collect(), streams })
    }
}

/// One segment, or a bundle of them.
#[derive(Clone, Debug)]
pub enum ListEntry {
    Segment(Arc<SegmentHandle>),
    Bundle(Arc<BundleHandle>),
}

impl ListEntry {
    /// Returns the segment's metadata, or the bundle's span.
    pub fn meta(&self) -> &SegmentMeta {
        match self {
            Self::Segment(segment) => &segment.meta,
            Self::Bundle(bundle) => &bundle.meta.span,
        }
    }

    pub fn segment_count(&self) -> usize {
        self.as_bundle().map_or(1, |bundle| bundle.meta.segments as usize)
    }

    pub fn as_segment(&self) -> Option<&Arc<SegmentHandle>> {
        if let Self::Segment(segment) = self { Some(segment) } else { None }
    }

    pub fn as_bundle(&self) -> Option<&Arc<BundleHandle>> {
        if let Self::Bundle(bundle) = self { Some(bundle) } else { None }
    }

    /// Returns the bundle if it is in the tier.
    pub fn tiered(&self) -> Option<&TieredBundle> {
        self.as_bundle()?.tiered()
    }

    /// Returns whether both are the same handle. A file gets a new handle when it is repaired or its replica restarts.
    pub fn is(&self, other: &Self) -> bool {
        std::ptr::eq(self.meta(), other.meta())
    }
}

/// Segments and bundles in offset order. Cloning takes constant time, and a clone does not see later changes.
#[derive(Clone, Debug, Default)]
pub struct SegmentList(Arc<Vec<ListEntry>>);

impl SegmentList {
    /// Returns the list of the `tier`'s bundles, followed by the entries of this list that have later records.
    pub fn after_tier(&self, tier: &Self) -> Self {
        let Some(last) = tier.last() else { return self.clone() };
        let local = &self[self.partition_point(|entry| entry.meta().to <= last.meta().to)..];
        Self(Arc::new([tier, local].concat()))
    }

    /// Returns each entry with the first offset to read from it. An entry that follows a tiered one may begin within that.
    pub fn with_first_offsets(&self) -> impl Iterator<Item = (&ListEntry, Offset)> {
        let ends =
            std::iter::once(Offset(0)).chain(self.iter().map(|entry| Offset(entry.meta().to.0.saturating_add(1))));
        self.iter().zip(ends).map(|(entry, end)| (entry, entry.meta().from.max(end)))
    }

    /// Returns the entry that contains `offset`.
    pub fn entry_at(&self, offset: Offset) -> Option<&ListEntry> {
        self.get(self.partition_point(|entry| entry.meta().to < offset)).filter(|entry| entry.meta().from <= offset)
    }

    /// Returns the positions of the entries that cover exactly these offsets.
    pub fn covering(&self, offsets: (Offset, Offset)) -> Option<Range<usize>> {
        segments_within(self, offsets, ListEntry::meta)
    }

    /// Replaces the entries at these positions, and returns them.
    pub fn splice(&mut self, at: Range<usize>, by: impl IntoIterator<Item = ListEntry>) -> Vec<ListEntry> {
        Arc::make_mut(&mut self.0).splice(at, by).collect()
    }

    pub fn push(&mut self, entry: ListEntry) {
        Arc::make_mut(&mut self.0).push(entry);
    }
}

impl Deref for SegmentList {
    type Target = [ListEntry];

    fn deref(&self) -> &[ListEntry] {
        &self.0
    }
}

impl FromIterator<ListEntry> for SegmentList {
    fn from_iter<I: IntoIterator<Item = ListEntry>>(entries: I) -> Self {
        Self(Arc::new(entries.into_iter().collect()))
    }
}

/// Collects open segments, which stay in memory.
impl FromIterator<Arc<Segment>> for SegmentList {
    fn from_iter<I: IntoIterator<Item = Arc<Segment>>>(segments: I) -> Self {
        Self(Arc::new(segments.into_iter().map(|segment| ListEntry::Segment(SegmentHandle::pinned(segment))).collect()))
    }
}
