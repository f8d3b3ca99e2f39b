//! A bundle's file: the list and the indexes of a run of finished segments, usually a shard's day. A snapshot lists the bundle instead of
//! its segments, so that memory, snapshots and startup do not grow with the number of segments. The segments stay in their own files.
//!
//! `shards/<shard>/<from>-<to>-<hash>.bundle`, all numbers little-endian:
//!
//! ```text
//! segments   80 bytes each, as `segment::meta` encodes them
//! streams    each distinct stream, as millpond_base::record::Stream encodes it, followed by the u128 set of the segments that have it
//! tenants    the distinct tenants, each followed by a line feed
//! buckets    the ID index, in 2^bits buckets; see `ids`
//! directory  the u64 position of each bucket, and of the directory itself
//! footer     56 bytes: u64 positions of the tenants and of the buckets, u64 checksums of the segments, streams and tenants, u8 bits,
//!            u8 version 1, two zero bytes, u32 magic "MPBU", u64 checksum of the footer up to here
//! ```
//!
//! Each part is read and verified separately. Checksums are xxh3-64, seeded with the shard and the records' offsets and digest, so that
//! another bundle's bytes are detected like corrupt ones. The file is written once, like a segment. It holds nothing that cannot be derived
//! from the segments, so it is never transferred or backed up, and a damaged one is dissolved and written again.

mod ids;
#[cfg(test)]
pub(crate) mod tests;
mod writer;

use std::sync::Arc;

use millpond_base::entry::{BundleMeta, SegmentMeta};
use millpond_base::id::ShardId;
use millpond_base::limits::BUNDLE_SEGMENTS_MAX;
use millpond_base::record::Stream;
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

pub use self::writer::BundleWriter;
use super::disk::{Disk, DiskFile, OpenMode};
use super::segment::{READ, SegmentError, failed, field, meta, shard_dir};

const FOOTER_BYTES: usize = 56;
const FOOTER_CHECKSUM_AT: usize = 48;
const MAGIC: &[u8; 4] = b"MPBU";
const VERSION: u8 = 1;

/// A set of a bundle's segments. Bit `n` stands for its segment number `n`, from 0.
pub type SegmentSet = u128;

const _: () = assert!(BUNDLE_SEGMENTS_MAX <= SegmentSet::BITS as usize);

/// Returns the seed of a bundle's checksums.
fn seed(shard: ShardId, span: &SegmentMeta) -> u64 {
    xxh3_64(&[u128::from(shard.0), span.from.0.into(), span.to.0.into(), span.digest].map(u128::to_le_bytes).concat())
}

/// The fields of the footer.
#[derive(Clone, Copy, Debug)]
struct Footer {
    tenants_at: u64,
    buckets_at: u64,
    segments_sum: u64,
    streams_sum: u64,
    tenants_sum: u64,
    bucket_bits: u8,
}

impl Footer {
    fn encode(&self, seed: u64) -> Vec<u8> {
        let numbers = [self.tenants_at, self.buckets_at, self.segments_sum, self.streams_sum, self.tenants_sum];
        let mut footer = numbers.map(u64::to_le_bytes).concat();
        footer.extend_from_slice(&[self.bucket_bits, VERSION, 0, 0]);
        footer.extend_from_slice(MAGIC);
        footer.extend_from_slice(&xxh3_64_with_seed(&footer, seed).to_le_bytes());
        assert_eq!(footer.len(), FOOTER_BYTES, "a footer of another size could not be read back");
        footer
    }

    fn decode(stored: &[u8; FOOTER_BYTES], seed: u64) -> Option<Self> {
        let number = |at| u64::from_le_bytes(field(stored, at));
        let [tenants_at, buckets_at, segments_sum, streams_sum, tenants_sum] = [0, 8, 16, 24, 32].map(number);
        let footer = Self { tenants_at, buckets_at, segments_sum, streams_sum, tenants_sum, bucket_bits: stored[40] };
        let is_intact = number(FOOTER_CHECKSUM_AT) == xxh3_64_with_seed(&stored[..FOOTER_CHECKSUM_AT], seed);
        let is_known = stored[41] == VERSION && &stored[44..48] == MAGIC && footer.bucket_bits <= ids::BUCKET_BITS_MAX;
        (is_intact && is_known).then_some(footer)
    }
}

/// A bundle's file, open for reading. Nothing but its footer is kept in memory.
#[derive(Debug)]
pub struct Bundle {
    path: String,
    file: Arc<dyn DiskFile>,
    meta: BundleMeta,
    seed: u64,
    footer: Footer,
}

impl Bundle {
    /// Opens the file that `meta` describes and verifies its footer.
    pub fn open(disk: &dyn Disk, shard: ShardId, meta: &BundleMeta) -> Result<Self, SegmentError> {
        let path = format!("{}/{}", shard_dir(shard), meta.name());
        let file = disk.open(&path, OpenMode::Read).map_err(failed("open", &path))?;
        Self::open_file(file, path, shard, meta)
    }

    pub(crate) fn open_file(
        file: Arc<dyn DiskFile>,
        path: String,
        shard: ShardId,
        meta: &BundleMeta,
    ) -> Result<Self, SegmentError> {
        let (seed, mut stored) = (seed(shard, &meta.span), [0; FOOTER_BYTES]);
        file.read_at(meta.file_bytes.saturating_sub(FOOTER_BYTES as u64), &mut stored).map_err(failed(READ, &path))?;
        match Footer::decode(&stored, seed) {
            Some(footer) => Ok(Self { path, file, meta: *meta, seed, footer }),
            None => Err(SegmentError::Damaged { file: path, part: "footer" }),
        }
    }

    /// Reads the list of segments, in offset order.
    pub fn segments(&self) -> Result<Vec<SegmentMeta>, SegmentError> {
        let stored = self.read_part(0, self.streams_at(), self.footer.segments_sum, "segment list")?;
        let segments: Vec<SegmentMeta> = stored.as_chunks().0.iter().map(meta::decode).collect();
        if segments.len() > BUNDLE_SEGMENTS_MAX || self.meta.span.find_in(&segments) != Some(0..segments.len()) {
            return Err(self.damaged("its segments do not match the snapshot"));
        }
        Ok(segments)
    }

    /// Reads the distinct streams, each with the segments that have it.
    pub fn streams(&self) -> Result<Vec<(Stream, SegmentSet)>, SegmentError> {
        let stored = self.read_part(self.streams_at(), self.footer.tenants_at, self.footer.streams_sum, "streams")?;
        let (mut rest, mut streams) = (stored.as_slice(), Vec::new());
        while !rest.is_empty() {
            let stream = Stream::decode_from(&mut rest).ok_or_else(|| self.damaged("streams"))?;
            let (segments, after) = rest.split_first_chunk().ok_or_else(|| self.damaged("streams"))?;
            streams.push((stream, SegmentSet::from_le_bytes(*segments)));
            rest = after;
        }
        Ok(streams)
    }

    /// Reads the distinct tenants. ID keys depend on the tenant, so a search of all tenants needs them.
    pub fn tenants(&self) -> Result<Vec<String>, SegmentError> {
        let stored =
            self.read_part(self.footer.tenants_at, self.footer.buckets_at, self.footer.tenants_sum, "tenants")?;
        let names = String::from_utf8(stored).map_err(|_| self.damaged("tenants"))?;
        Ok(names.split_terminator('\n').map(str::to_owned).collect())
    }

    /// Returns the segments that may have an ID key, with two reads. It includes all that do.
    pub fn segments_with(&self, key: u64) -> Result<SegmentSet, SegmentError> {
        let bucket = ids::bucket_of(ids::entry(key, 0), self.footer.bucket_bits);
        let directory_bytes = 8 * ((1 << self.footer.bucket_bits) + 1) + FOOTER_BYTES as u64;
        let at = self.meta.file_bytes.saturating_sub(directory_bytes) + 8 * bucket;
        let bounds = self.read(at, at + 16, "ID index")?;
        let [from, to] = [0, 8].map(|at| u64::from_le_bytes(field(&bounds, at)));
        ids::look_up(&self.read(from, to, "ID index")?, self.seed ^ bucket, key).ok_or_else(|| self.damaged("ID index"))
    }

    fn streams_at(&self) -> u64 {
        u64::from(self.meta.segments) * meta::BYTES as u64
    }

    fn read_part(&self, from: u64, to: u64, sum: u64, part: &'static str) -> Result<Vec<u8>, SegmentError> {
        let bytes = self.read(from, to, part)?;
        if xxh3_64_with_seed(&bytes, self.seed) == sum { Ok(bytes) } else { Err(self.damaged(part)) }
    }

    /// Reads bytes of the file without verifying them.
    pub fn read(&self, from: u64, to: u64, part: &'static str) -> Result<Vec<u8>, SegmentError> {
        let len = to.checked_sub(from).filter(|_| to <= self.meta.file_bytes).and_then(|len| usize::try_from(len).ok());
        let mut bytes = vec![0; len.ok_or_else(|| self.damaged(part))?];
        self.file.read_at(from, &mut bytes).map_err(failed(READ, &self.path))?;
        Ok(bytes)
    }

    pub(crate) fn damaged(&self, part: &'static str) -> SegmentError {
        SegmentError::Damaged { file: self.path.clone(), part }
    }
}

/// Reads the list of a bundle's segments.
pub fn segments_of(disk: &dyn Disk, shard: ShardId, meta: &BundleMeta) -> Result<Vec<SegmentMeta>, SegmentError> {
    Bundle::open(disk, shard, meta)?.segments()
}
