//! The manifest of a backup: `backups/<id>.json`, two lines of JSON.
//!
//! ```text
//! {"millpond_backup": 8, "bytes": LENGTH, "xxh3_128": "SUM"}      length and checksum of the second line, without its newline
//! {
//!   "id":       the object's name without its extension: UTC time, a hyphen, eight hexadecimal digits
//!   "cluster":  32 hexadecimal digits          "name": the cluster's human-readable name
//!   "version":  the writer's millpond version  "node": the writer's node id
//!   "began", "ended": nanoseconds since the Unix epoch
//!   "retention": {        the retention settings in the writer's cluster file
//!     "age", "bytes":     in the syntax of the cluster file, or null
//!     "rules": [{ "selector", "age", "tenant" (or null) }, ...]
//!   }
//!   "deletes": {          the delete requests when the backup began; see `deletes.rs`
//!     "version", "pending": [id, ...], "purging": [id, ...]
//!   }
//!   "history": optional; see `BackupHistory`. Older builds restore the records without it
//!   "shards": [{
//!     "shard": the shard number   "index", "term": the last Raft entry in the snapshot
//!     "segments": [{
//!       "from", "to":         offsets of the first and the last record
//!       "bytes", "hash":      the object's length and its xxh3-128, 32 hexadecimal digits
//!       "digest":             sum of the records' digests, 32 hexadecimal digits
//!       "earliest", "latest": timestamps in nanoseconds since the Unix epoch
//!       "raw_bytes":          uncompressed size of lines and metadata
//!       "skip":               if not 0, the offsets below from + skip have expired or are in earlier segments
//!       "bundle":             if it was in the tier, the hash of its bundle, 32 hexadecimal digits
//!     }, ... in offset order]
//!     "lists": [{            instead of "segments", which is then empty; see `list.rs`
//!       "from", "to":         offsets of the first and the last record
//!       "bytes", "hash":      the list's length and its xxh3-128
//!       "segments", "segment_bytes", "records": totals of the list
//!     }, ... in offset order]
//!   }, ... in shard order]
//!   "access": tokens, tenant limits, rule groups, pipelines and feeds, see `access.rs`
//! }
//! ```
//!
//! The manifest lists every shard, including those without segments. Version 1 has no retention; it is read but not written. Builds before
//! 0.2.0 do not write `access` and ignore it when reading.
//!
//! Versions 2 and 3 have the same fields. Version 3 means that segments may contain blocks of format 4. A build that cannot decode them
//! refuses the manifest; it would otherwise report the backup as corrupt, or restore only a part of it.
//!
//! Version 4 adds `lists`. An older build would take such a backup for empty and delete its segments, so it must refuse the manifest. A
//! backup that began before the upgrade was finished has version 4 without lists.
//!
//! Version 5 adds `deletes`, `skip` and `bundle`, and its segments may have tombstones. An older build would restore tombstones, deleted
//! records and duplicates.
//!
//! Version 6 adds rule groups and the role `rules`. An older build would restore the cluster without its alerts.
//!
//! Version 7 adds pipelines. An older build would restore the cluster without its redactions, and then store the secrets that they remove.
//!
//! Version 8 adds feeds. An older build would restore the cluster without them, and their consumers would silently get empty topics.

use bytes::Bytes;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_128;

use super::progress::UnsearchedDeletes;
use super::{BackupAccess, BackupError, BackupHorizon, BackupListEntry, DeletesAtBackup, SavedDelete};
use crate::deletion::OriginalEnds;
use crate::deletion::newest_timestamp;
use crate::entry::{RaftPosition, SegmentMeta};
use crate::id::{ClusterId, ClusterVersion, Offset, RaftIndex, ShardId, Term};
use crate::limits::{BACKUP_MANIFEST_BYTES_MAX, SHARDS_MAX};

const VERSION: u64 = 8;
/// The version that is written at cluster version 9.
const VERSION_7: u64 = 7;
/// The version that is written at cluster version 8.
const VERSION_6: u64 = 6;
/// The version that is written at cluster version 7.
const VERSION_5: u64 = 5;
/// The version that is written at cluster version 6.
const VERSION_4: u64 = 4;
/// The version that is written at cluster version 5.
const VERSION_3: u64 = 3;
/// The version that is written as long as all blocks have format 3.
const VERSION_2: u64 = 2;
/// The first version of the manifest format, which has no retention settings.
const VERSION_1: u64 = 1;

/// The manifest of a backup.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupManifest {
    /// The backup's id. Ids sort by start time.
    pub id: String,
    #[serde(with = "hex")]
    pub cluster: u128,
    /// The cluster's name.
    pub name: String,
    /// The millpond version that wrote the backup.
    pub version: String,
    /// The node that wrote the backup.
    pub node: u64,
    /// The start time, in nanoseconds since the Unix epoch. The backup contains every record acknowledged before it.
    pub began: i64,
    /// The time at which the last segment was stored.
    pub ended: i64,
    /// The cluster's retention settings. `None` in version 1 manifests.
    #[serde(default)]
    pub retention: Option<BackupRetention>,
    /// The delete requests when the backup began. `None` below cluster version 7.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub deletes: Option<DeletesAtBackup>,
    /// `None` below cluster version 11.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub history: Option<BackupHistory>,
    /// All shards, in shard order.
    pub shards: Vec<BackupShardEntry>,
}

/// Where else a backup's records are, and under which offsets consumers know them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupHistory {
    /// The URLs of the cluster's directory in the tier and of its former ones.
    pub tiers: Vec<String>,
    /// The name of the directory that only this cluster writes to. The backup has all of its records up to the backup's own end.
    pub own_directory: Option<String>,
    /// The URL of the tier, if the cluster had uploaded to it, or else that of the backup from which it was restored.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub used_tier: Option<String>,
    pub backup_stores: Vec<String>,
    /// The ids of the clusters whose records this one has.
    pub ancestors: Vec<String>,
    /// The ids of the delete requests that it knew when it got those records, and of its own whose records it had erased.
    #[serde(default)]
    pub inherited_deletes: Vec<String>,
    /// Where those records end. An earlier request of another cluster does not reach further.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub inherited_ends: Vec<OriginalEnds>,
    /// See [`super::mixed_until`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mixed_until: Option<i64>,
    #[serde(default, skip_serializing_if = "UnsearchedDeletes::is_empty")]
    pub unsearched: UnsearchedDeletes,
    /// What the cluster adds to a record's offset for Kafka's clients.
    pub offset_base: u64,
    /// The ids of the backups whose restores into the cluster were unfinished when this one began.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unfinished_restores: Vec<String>,
    /// The retention in the cluster file, if a limit of it was not in force yet.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub waiting_retention: Option<BackupRetention>,
}

impl BackupHistory {
    /// Returns true if `url` is a directory that the cluster had used as its tier.
    #[must_use]
    pub fn used_share(&self, url: &str) -> bool {
        url.starts_with("file:")
            && self.used_tier.as_ref().is_some_and(|used| std::path::Path::new(used) == std::path::Path::new(url))
    }
}

/// A cluster's retention settings, in the syntax of the cluster file. The default keeps records forever.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupRetention {
    /// Records older than this are deleted.
    pub age: Option<String>,
    /// The oldest records are deleted once sealed data exceeds this size.
    pub bytes: Option<String>,
    /// Rules that hide the records of some streams sooner.
    #[serde(default)]
    pub rules: Vec<BackupRetentionRule>,
}

/// A retention rule for a set of streams.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupRetentionRule {
    /// A LogQL stream selector.
    pub selector: String,
    /// The maximum age of visible records.
    pub age: String,
    /// The tenant that the rule applies to, or `None` for all tenants.
    pub tenant: Option<String>,
}

/// One shard of a backup.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupShardEntry {
    pub shard: u32,
    /// The index of the last Raft entry in the shard's snapshot, or zero if the shard has no snapshot.
    pub index: u64,
    /// The term of the last Raft entry in the shard's snapshot.
    pub term: u64,
    /// The shard's segments in offset order, unless they are in `lists`. Read both through [`BackupShardEntry::pages`].
    pub segments: Vec<BackupSegmentEntry>,
    /// The lists of the shard's segments, in offset order.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub lists: Vec<BackupListEntry>,
}

/// Consecutive segments of a shard, which are read together.
#[derive(Clone, Copy, Debug)]
pub enum SegmentPage<'a> {
    /// The segments are in the manifest.
    Inline(&'a [BackupSegmentEntry]),
    /// The segments are in a separate object.
    List(&'a BackupListEntry),
}

/// One segment of a backup.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupSegmentEntry {
    /// The offset of the first record.
    pub from: u64,
    /// The offset of the last record.
    pub to: u64,
    /// The size of the segment file, in bytes.
    pub bytes: u64,
    /// The xxh3-128 hash of the segment file.
    #[serde(with = "hex")]
    pub hash: u128,
    /// The sum of the records' digests, which does not depend on how they are encoded.
    #[serde(with = "hex")]
    pub digest: u128,
    /// The earliest timestamp, in nanoseconds since the Unix epoch.
    pub earliest: i64,
    /// The latest record timestamp, in nanoseconds since the Unix epoch.
    pub latest: i64,
    /// The uncompressed size of lines and metadata.
    pub raw_bytes: u64,
    /// The offsets below `from + skip` have expired or are in earlier segments. After tiering, a segment may begin or even end within its
    /// predecessor.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub skip: u64,
    /// The hash of the tiered bundle that lists the segment, or 0 for a local segment.
    #[serde(default, skip_serializing_if = "is_zero", with = "hex")]
    pub bundle: u128,
}

fn is_zero<T: Default + PartialEq>(number: &T) -> bool {
    *number == T::default()
}

impl From<&SegmentMeta> for BackupSegmentEntry {
    fn from(meta: &SegmentMeta) -> Self {
        Self {
            from: meta.from.0,
            to: meta.to.0,
            bytes: meta.bytes,
            hash: meta.hash,
            digest: meta.digest,
            earliest: meta.min_timestamp,
            latest: meta.max_timestamp,
            raw_bytes: meta.raw_bytes,
            skip: 0,
            bundle: 0,
        }
    }
}

impl BackupSegmentEntry {
    /// Returns the name of this segment's object within the backup store's `segments/` directory.
    #[must_use]
    pub fn object(&self) -> String {
        format!("{:032x}-{}", self.hash, self.bytes)
    }

    /// Returns the offsets that a restore takes from this segment.
    #[must_use]
    pub fn own_offsets(&self) -> std::ops::Range<u64> {
        let first = self.from.saturating_add(self.skip);
        first..first.max(self.to.saturating_add(1))
    }

    /// Returns the number of records, including erased ones, that no earlier segment holds.
    #[must_use]
    pub fn records(&self) -> u64 {
        let own = self.own_offsets();
        own.end - own.start
    }

    /// Returns this entry with the file of `other`, which is another encoding of the same records.
    #[must_use]
    pub const fn stored_as(&self, other: &Self) -> Self {
        Self { skip: self.skip, bundle: self.bundle, ..*other }
    }

    /// Converts this manifest entry to the segment metadata that shard snapshots use.
    #[must_use]
    pub const fn meta(&self) -> SegmentMeta {
        SegmentMeta {
            from: Offset(self.from),
            to: Offset(self.to),
            bytes: self.bytes,
            hash: self.hash,
            digest: self.digest,
            min_timestamp: self.earliest,
            max_timestamp: self.latest,
            raw_bytes: self.raw_bytes,
        }
    }
}

impl BackupShardEntry {
    /// Creates the entry for a shard whose snapshot ends at `position`.
    #[must_use]
    pub const fn new(shard: ShardId, position: RaftPosition, segments: Vec<BackupSegmentEntry>) -> Self {
        let (RaftIndex(index), Term(term)) = (position.index, position.term);
        Self { shard: shard.0, index, term, segments, lists: Vec::new() }
    }

    /// Returns the offset of the last record, if there is one.
    #[must_use]
    pub fn last_offset(&self) -> Option<u64> {
        self.lists.last().map(|list| list.to).max(self.segments.last().map(|segment| segment.to))
    }

    /// Returns the pages that hold the shard's segments, in offset order.
    #[must_use]
    pub fn pages(&self) -> Vec<SegmentPage<'_>> {
        if self.lists.is_empty() {
            return vec![SegmentPage::Inline(&self.segments)];
        }
        self.lists.iter().map(SegmentPage::List).collect()
    }

    fn is_in_order(&self) -> bool {
        let apart = self.lists.windows(2).all(|pair| pair[0].to < pair[1].from);
        let lists = apart && self.lists.iter().all(|list| list.from <= list.to.saturating_add(1));
        lists && are_in_order(&self.segments) && (self.lists.is_empty() || self.segments.is_empty())
    }
}

/// Returns true if no segment is empty, and each follows the one before it.
pub(super) fn are_in_order(segments: &[BackupSegmentEntry]) -> bool {
    let apart = segments.windows(2).all(|pair| pair[0].own_offsets().end <= pair[1].own_offsets().start);
    apart && segments.iter().all(|segment| segment.from <= segment.to && segment.bytes > 0)
}

#[derive(Debug, Serialize, Deserialize)]
struct ManifestHeader {
    millpond_backup: u64,
    bytes: u64,
    #[serde(with = "hex")]
    xxh3_128: u128,
}

/// The manifest's second line. Tokens are not part of [`BackupManifest`], so listing and expiry neither parse nor keep them.
#[derive(Serialize)]
struct ManifestBody<'a> {
    #[serde(flatten)]
    manifest: &'a BackupManifest,
    #[serde(skip_serializing_if = "Option::is_none")]
    access: Option<&'a BackupAccess>,
}

/// Verifies a manifest's second line against the header, then decodes it.
pub(super) fn read_body<T: DeserializeOwned>(id: &str, bytes: &[u8]) -> Result<T, BackupError> {
    if bytes.len() > BACKUP_MANIFEST_BYTES_MAX {
        return Err(damaged(id, "it exceeds the maximum manifest size"));
    }
    let mut lines = bytes.splitn(2, |byte| *byte == b'\n');
    let (header, body) = (lines.next().unwrap_or_default(), lines.next().unwrap_or_default());
    let header: ManifestHeader =
        serde_json::from_slice(header).map_err(|_| damaged(id, "its first line is not a valid header"))?;
    if !(VERSION_1..=VERSION).contains(&header.millpond_backup) {
        return Err(BackupError::Version { name: name(id), found: header.millpond_backup, known: VERSION });
    }
    let body = body.strip_suffix(b"\n").ok_or_else(|| damaged(id, "it is truncated"))?;
    if header.bytes != body.len() as u64 || header.xxh3_128 != xxh3_128(body) {
        return Err(damaged(id, "its checksum does not match"));
    }
    serde_json::from_slice(body).map_err(|error| damaged(id, &error.to_string()))
}

fn name(id: &str) -> String {
    format!("backups/{id}.json")
}

fn damaged(id: &str, what: &str) -> BackupError {
    BackupError::Damaged { name: name(id), what: what.to_owned() }
}

impl BackupManifest {
    /// Encodes the manifest of a cluster at `cluster_version`, optionally with the cluster's tokens and limits.
    ///
    /// # Errors
    /// Fails if the manifest would be too large to read back.
    ///
    /// # Panics
    /// Panics if a shard has lists although the cluster version does not allow them.
    pub fn encode(&self, access: Option<&BackupAccess>, cluster_version: ClusterVersion) -> Result<Bytes, BackupError> {
        let version = if cluster_version >= ClusterVersion::KAFKA {
            VERSION
        } else if cluster_version >= ClusterVersion::PIPELINES {
            VERSION_7
        } else if cluster_version >= ClusterVersion::ALERTS {
            VERSION_6
        } else if cluster_version >= ClusterVersion::TIERING {
            VERSION_5
        } else if Self::has_lists_at(cluster_version) {
            VERSION_4
        } else if cluster_version >= ClusterVersion::FIELD_FILTERS {
            VERSION_3
        } else {
            VERSION_2
        };
        let has_lists = self.shards.iter().any(|shard| !shard.lists.is_empty());
        assert!(
            version >= VERSION_4 || !has_lists,
            "older builds would delete the segments of a version {version} manifest with lists"
        );
        let body = serde_json::to_vec(&ManifestBody { manifest: self, access }).expect("plain data serializes to JSON");
        let header = ManifestHeader { millpond_backup: version, bytes: body.len() as u64, xxh3_128: xxh3_128(&body) };
        let mut bytes = serde_json::to_vec(&header).expect("plain data serializes to JSON");
        bytes.push(b'\n');
        bytes.extend_from_slice(&body);
        bytes.push(b'\n');
        if bytes.len() > BACKUP_MANIFEST_BYTES_MAX {
            return Err(BackupError::ManifestTooLarge { bytes: bytes.len() });
        }
        Ok(bytes.into())
    }

    /// Returns true if a backup at this cluster version keeps its segments in lists.
    #[must_use]
    pub fn has_lists_at(cluster_version: ClusterVersion) -> bool {
        cluster_version >= ClusterVersion::SCALING
    }

    /// Decodes and validates a manifest.
    ///
    /// # Errors
    /// Fails if the manifest is damaged, inconsistent or has an unsupported version.
    pub fn decode(id: &str, bytes: &[u8]) -> Result<Self, BackupError> {
        let manifest: Self = read_body(id, bytes)?;
        manifest.check(id).map_err(|what| damaged(id, what))?;
        Ok(manifest)
    }

    fn check(&self, id: &str) -> Result<(), &'static str> {
        let mut before = None;
        for shard in &self.shards {
            if shard.shard >= SHARDS_MAX || before.is_some_and(|before| before >= shard.shard) {
                return Err("its shards are not in order");
            }
            before = Some(shard.shard);
            if !shard.is_in_order() {
                return Err("its segments are not in order");
            }
        }
        if self.id == id && is_backup_id(id) { Ok(()) } else { Err("its id is invalid or does not match its name") }
    }

    #[must_use]
    pub const fn cluster(&self) -> ClusterId {
        ClusterId(self.cluster)
    }

    #[must_use]
    pub fn horizon(&self) -> BackupHorizon {
        BackupHorizon { began: self.began, deletes: self.deletes.clone().unwrap_or_default(), inherited: Vec::new() }
    }

    /// Returns true if the backup may hold records of its cluster's delete request.
    #[must_use]
    pub fn may_hold(&self, saved: &SavedDelete) -> bool {
        self.horizon().may_hold(&saved.id, saved.version, saved.request.created)
    }

    /// Returns true if a clock that was ahead has dated the backup, so that it may be older than any other.
    #[must_use]
    pub fn is_from_future(&self, now: i64) -> bool {
        self.began > newest_timestamp(now)
    }

    /// Returns the number of segments.
    #[must_use]
    pub fn segments(&self) -> u64 {
        self.total(|_| 1, |list| list.segments)
    }

    /// Returns the total size of all segments.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.total(|segment| segment.bytes, |list| list.segment_bytes)
    }

    /// Returns the total number of records.
    #[must_use]
    pub fn records(&self) -> u64 {
        self.total(BackupSegmentEntry::records, |list| list.records)
    }

    fn total(&self, of_segment: fn(&BackupSegmentEntry) -> u64, of_list: fn(&BackupListEntry) -> u64) -> u64 {
        let shards = self.shards.iter();
        let parts =
            shards.flat_map(|shard| shard.segments.iter().map(of_segment).chain(shard.lists.iter().map(of_list)));
        parts.fold(0, u64::saturating_add)
    }
}

/// Builds a backup id from its start time, given in RFC 3339 format in UTC with milliseconds. The random value `random` distinguishes backups
/// that start in the same millisecond. Ids sort by time.
#[must_use]
pub fn backup_id(rfc3339: &str, random: u32) -> String {
    let digits: String =
        rfc3339.chars().take(19).filter(|character| character.is_ascii_digit() || *character == 'T').collect();
    let millis: u32 = rfc3339.get(20..23).and_then(|millis| millis.parse().ok()).unwrap_or(0);
    format!("{digits}Z-{millis:03x}{:05x}", random & 0xf_ffff)
}

/// Returns whether `text` is a valid backup id.
#[must_use]
pub fn is_backup_id(text: &str) -> bool {
    (1..=64).contains(&text.len()) && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-')
}

/// Returns the backup id for an object name in `backups/` or `retired/`, or `None` if it is not a manifest's name.
#[must_use]
pub fn manifest_id(name: &str) -> Option<&str> {
    name.strip_suffix(".json").filter(|id| is_backup_id(id))
}

/// Serializes 128 bits as 32 hexadecimal digits.
pub(super) mod hex {
    use serde::de::{Deserialize, Deserializer, Error};
    use serde::ser::Serializer;

    pub(in crate::backup) fn serialize<S: Serializer>(number: &u128, to: S) -> Result<S::Ok, S::Error> {
        to.collect_str(&format_args!("{number:032x}"))
    }

    pub(in crate::backup) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<u128, D::Error> {
        let text = String::deserialize(from)?;
        let plain = text.len() == 32 && text.bytes().all(|byte| byte.is_ascii_hexdigit());
        let number = u128::from_str_radix(&text, 16).ok().filter(|_| plain);
        number.ok_or_else(|| D::Error::custom("expected 32 hexadecimal digits"))
    }
}
