//! The types of a replicated log. They are shared by `consensus` and `storage`, which do not depend on each other.

use std::collections::BTreeSet;
use std::ops::Range;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::class::ErrorClass;
use crate::id::{Offset, RaftIndex, ReplicaId, ShardId, Term};
use crate::limits;
use crate::record::RecordsSummary;
use crate::versioned::{self, VersionedDecodeError};

const MEMBERS_VERSION: u8 = 1;

/// The type of a Raft entry's payload.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[repr(u8)]
pub enum RaftEntryKind {
    /// A state machine command. An empty payload is the no-op entry of a new leader.
    Normal = 0,
    /// A single-step configuration change from older versions of raft. Never proposed.
    Configuration = 1,
    /// A configuration change. The payload is the encoded [`GroupMembership`] that apply from this entry on, or empty to leave a joint
    /// configuration.
    JointConfiguration = 2,
}

impl RaftEntryKind {
    /// Returns the kind with this number in the WAL or in a Raft message.
    pub fn from_code(code: u8) -> Option<Self> {
        [Self::Normal, Self::Configuration, Self::JointConfiguration].into_iter().find(|kind| *kind as u8 == code)
    }
}

/// An entry in a group's Raft log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RaftEntry {
    pub index: RaftIndex,
    /// The term in which a leader proposed the entry.
    pub term: Term,
    pub kind: RaftEntryKind,
    /// The proposed command, as opaque bytes. A batch of records is encoded once and never re-encoded.
    pub payload: Bytes,
}

/// The Raft state that a replica must persist in addition to its entries.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct HardState {
    /// The latest term that the replica has seen.
    pub term: Term,
    /// The replica that this one voted for in the current term.
    pub vote: Option<ReplicaId>,
    /// The highest index known to be committed. This is only a hint and may lag.
    pub commit: RaftIndex,
}

/// The index and term of a Raft entry, such as the last one that a snapshot covers. Zero stands for the start of the Raft log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RaftPosition {
    pub index: RaftIndex,
    pub term: Term,
}

/// The Raft role of a replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum RaftRole {
    /// Follows a leader and never campaigns: a learner, or a replica that is not currently a member.
    Learner,
    Follower,
    /// Is requesting pre-votes.
    PreCandidate,
    Candidate,
    Leader,
}

/// A Raft group's membership as of one entry. Empty if it is not known yet.
///
/// A group changes its voters through a joint configuration, in which every decision needs a majority of both the old and the new voters.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct GroupMembership {
    /// The voters. In a joint configuration, the new voters.
    pub voters: BTreeSet<ReplicaId>,
    /// The old voters in a joint configuration. Empty otherwise.
    pub outgoing: BTreeSet<ReplicaId>,
    /// Non-voting replicas.
    pub learners: BTreeSet<ReplicaId>,
    /// The members of `outgoing` that become learners when the joint configuration ends.
    pub learners_next: BTreeSet<ReplicaId>,
    /// Whether the leader leaves the joint configuration automatically once it is applied.
    pub auto_leave: bool,
}

/// The error for bytes that are not a valid encoding of [`GroupMembership`].
#[derive(Debug, thiserror::Error)]
#[error("invalid group membership ({bytes} bytes): {what}")]
pub struct MembershipDecodeError {
    /// The length of the input.
    pub bytes: usize,
    pub what: &'static str,
    pub source: Option<rmp_serde::decode::Error>,
}

impl MembershipDecodeError {
    pub fn class(&self) -> ErrorClass {
        ErrorClass::Fatal
    }
}

impl GroupMembership {
    /// Creates a configuration that is not joint.
    pub fn new(voters: impl IntoIterator<Item = ReplicaId>, learners: impl IntoIterator<Item = ReplicaId>) -> Self {
        Self { voters: voters.into_iter().collect(), learners: learners.into_iter().collect(), ..Self::default() }
    }

    /// Returns whether the membership is unknown.
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// Returns whether this is a joint configuration.
    pub fn is_joint(&self) -> bool {
        !self.outgoing.is_empty()
    }

    /// Returns whether a replica is an old or new voter.
    pub fn is_voter(&self, id: ReplicaId) -> bool {
        self.voters.contains(&id) || self.outgoing.contains(&id)
    }

    /// Returns whether a replica is a voter or a learner.
    pub fn contains(&self, id: ReplicaId) -> bool {
        self.is_voter(id) || self.learners.contains(&id)
    }

    /// Returns all voters and learners.
    pub fn all(&self) -> BTreeSet<ReplicaId> {
        self.voters.iter().chain(&self.outgoing).chain(&self.learners).copied().collect()
    }

    /// Checks that this is a valid or empty configuration.
    pub fn check(&self) -> Result<(), &'static str> {
        let staged = |id: &ReplicaId| self.outgoing.contains(id) && !self.voters.contains(id);
        if self.is_empty() {
            Ok(())
        } else if self.voters.is_empty() {
            Err("there are no voters")
        } else if self.all().contains(&ReplicaId(0)) {
            Err("a replica id is zero")
        } else if self.all().len() > limits::MEMBERS_MAX {
            Err("there are too many members")
        } else if self.learners.iter().any(|id| self.is_voter(*id)) {
            Err("a replica is both a voter and a learner")
        } else if !self.learners_next.iter().all(staged) {
            Err("a future learner is not an outgoing voter")
        } else if self.auto_leave && !self.is_joint() {
            Err("auto-leave is set without a joint configuration")
        } else {
            Ok(())
        }
    }

    /// Encodes a version byte followed by the fields as a MessagePack array.
    pub fn encode(&self) -> Bytes {
        versioned::encode(MEMBERS_VERSION, self).into()
    }

    /// Decodes the output of [`GroupMembership::encode`].
    ///
    /// # Errors
    /// Fails for any other bytes, and for a configuration that [`GroupMembership::check`] rejects.
    pub fn decode(input: &[u8]) -> Result<Self, MembershipDecodeError> {
        let refuse = |what| MembershipDecodeError { bytes: input.len(), what, source: None };
        if input.len() > limits::MEMBERS_BYTES_MAX {
            return Err(refuse("too many bytes"));
        }
        let members: Self = versioned::decode(MEMBERS_VERSION, input).map_err(|error| match error {
            VersionedDecodeError::Version { found: None, .. } => refuse("the input is empty"),
            VersionedDecodeError::Version { found: Some(_), .. } => refuse("unknown version"),
            VersionedDecodeError::Undecodable(source) => {
                MembershipDecodeError { source: Some(source), ..refuse("the input cannot be decoded") }
            }
        })?;
        members.check().map_err(refuse)?;
        // The encoding must be canonical: no unsorted or duplicate ids and no trailing bytes.
        if members.encode() != input { Err(refuse("the encoding is not canonical")) } else { Ok(members) }
    }
}

/// A replica's Raft state as recovered at startup.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RecoveredRaftLog {
    pub hard_state: HardState,
    /// The last entry that was removed from the start of the Raft log.
    pub trimmed: RaftPosition,
    /// All entries after `trimmed`, contiguous and in order.
    pub entries: Vec<RaftEntry>,
}

/// A manifest's description of a sealed segment: enough to locate it, verify it, or skip it in a query.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SegmentMeta {
    /// The offset of the first record.
    pub from: Offset,
    /// The offset of the last record. The segment contains every offset in between.
    pub to: Offset,
    /// The size of the segment file, in bytes.
    pub bytes: u64,
    /// The xxh3-128 hash of the segment file.
    pub hash: u128,
    /// The sum of the records' digests. It is the same on every replica, even if the files differ, and erasing records does not change it.
    pub digest: u128,
    /// The earliest timestamp, in nanoseconds since the Unix epoch.
    pub min_timestamp: i64,
    /// The latest record timestamp, in nanoseconds since the Unix epoch.
    pub max_timestamp: i64,
    /// The uncompressed size of lines and metadata.
    pub raw_bytes: u64,
}

impl SegmentMeta {
    /// Returns the file name within the shard's directory.
    pub fn name(&self) -> String {
        segment_name(self.from, self.to)
    }

    /// Returns the metadata of one segment with the records of all `segments`, or `None` if there are none or they are not contiguous. The
    /// file length and hash are zero.
    pub fn joined<'s>(segments: impl IntoIterator<Item = &'s Self>) -> Option<Self> {
        let mut segments = segments.into_iter();
        let first = Self { bytes: 0, hash: 0, ..*segments.next()? };
        segments.try_fold(first, |all, next| {
            next.follows(&all).then(|| Self {
                to: next.to,
                digest: all.digest.wrapping_add(next.digest),
                min_timestamp: all.min_timestamp.min(next.min_timestamp),
                max_timestamp: all.max_timestamp.max(next.max_timestamp),
                raw_bytes: all.raw_bytes + next.raw_bytes,
                ..all
            })
        })
    }

    /// Returns whether this segment begins right after `previous`. Neighbours do, unless a recovery skipped offsets between them.
    pub fn follows(&self, previous: &Self) -> bool {
        self.from.0.checked_sub(1) == Some(previous.to.0)
    }

    /// Returns the offsets of the first and last record.
    pub fn offsets(&self) -> (Offset, Offset) {
        (self.from, self.to)
    }

    /// Returns whether any of the offsets `from..=to` is in the segment.
    pub fn overlaps(&self, (from, to): (Offset, Offset)) -> bool {
        self.from <= to && from <= self.to
    }

    pub fn summary(&self) -> RecordsSummary {
        RecordsSummary {
            first_offset: self.from.0,
            last_offset: self.to.0,
            rows: self.to.0.saturating_sub(self.from.0).saturating_add(1),
            min_timestamp: self.min_timestamp,
            max_timestamp: self.max_timestamp,
            raw_bytes: self.raw_bytes,
        }
    }

    /// Returns the run of `segments`, which must be in offset order, that holds exactly this segment's records.
    pub fn find_in(&self, segments: &[Self]) -> Option<Range<usize>> {
        let within = segments_within(segments, self.offsets(), |meta| meta)?;
        (Self::joined(&segments[within.clone()])?.digest == self.digest).then_some(within)
    }
}

/// A snapshot's description of a bundle: a run of finished segments that it lists as one entry. The bundle's file lists and indexes them.
/// Each replica forms its own bundles.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BundleMeta {
    /// The records of all the segments. `bytes` is the total size of their files, and `hash` is that of the bundle's file.
    pub span: SegmentMeta,
    /// The number of segments.
    pub segments: u32,
    /// The size of the bundle's file, in bytes.
    pub file_bytes: u64,
}

impl BundleMeta {
    /// Returns the file name within the shard's directory. It has part of the hash, so that no name is reused for other content.
    pub fn name(&self) -> String {
        format!("{:020}-{:020}-{:016x}.bundle", self.span.from.0, self.span.to.0, self.span.hash >> 64)
    }
}

/// A bundle that is stored in the tier. Unlike local bundles, these are the same on all replicas.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TierEntry {
    pub bundle: BundleMeta,
    /// The term of the leader that uploaded it. No other term can add it to the shard.
    pub term: Term,
    /// A random number, so that no two uploads use the same names.
    pub nonce: u64,
}

impl TierEntry {
    /// Returns the directory of its objects, within that of the shard.
    pub fn dir(&self) -> String {
        format!("{:020}-{:020}-{}-{:016x}", self.bundle.span.from.0, self.bundle.span.to.0, self.term.0, self.nonce)
    }

    /// Returns a nonce whose first 16 bits stand for the cluster's name. Those of older builds are random in all bits.
    pub fn tagged_nonce(cluster: &str, random: u64) -> u64 {
        xxhash_rust::xxh3::xxh3_64(cluster.as_bytes()) << 48 | random >> 16
    }

    /// Returns true if a name that starts with the result of [`TierEntry::dir`] has a [`TierEntry::tagged_nonce`] of this cluster.
    pub fn is_tagged(cluster: &str, name: &str) -> bool {
        let tag = format!("{:04x}", Self::tagged_nonce(cluster, 0) >> 48);
        name.split('-').nth(3).is_some_and(|nonce| nonce.starts_with(&tag))
    }

    /// Parses the last offset from a name that starts with the result of [`TierEntry::dir`].
    pub fn last_offset_of(name: &str) -> Option<Offset> {
        name.split('-').nth(1)?.parse().ok().map(Offset)
    }

    /// Parses the term from the result of [`TierEntry::dir`].
    pub fn term_of(dir: &str) -> Option<Term> {
        let [_, _, term, _] = dir.split('-').collect::<Vec<_>>()[..] else { return None };
        term.parse().ok().map(Term)
    }
}

/// Returns whether a recovery can have skipped the offsets `from..to`. Any other gap in a shard is a missing segment.
pub fn is_recovery_gap(from: Offset, to: Offset) -> bool {
    from < to && to.0.is_multiple_of(limits::RECOVERY_OFFSET_STEP)
}

/// Parses the first and last offset from a bundle's file name.
pub fn bundle_offsets(name: &str) -> Option<(Offset, Offset)> {
    let mut parts = name.strip_suffix(".bundle")?.split('-').map(|part| part.parse().ok().map(Offset));
    Some((parts.next()??, parts.next()??))
}

/// Returns the range of `segments`, which must be in offset order, that covers exactly the offsets `from..=to`. Returns `None` if those are
/// not segment boundaries.
pub fn segments_within<S>(
    segments: &[S],
    (from, to): (Offset, Offset),
    meta: impl Fn(&S) -> &SegmentMeta,
) -> Option<Range<usize>> {
    let start = segments.partition_point(|segment| meta(segment).from < from);
    let end = segments.partition_point(|segment| meta(segment).to <= to);
    let fits = start < end && meta(&segments[start]).from == from && meta(&segments[end - 1]).to == to;
    fits.then_some(start..end)
}

/// Returns the file name of the segment with offsets `from..=to`.
pub fn segment_name(from: Offset, to: Offset) -> String {
    format!("{:020}-{:020}.blocks", from.0, to.0)
}

/// Parses the first and last offset from a segment's file name.
pub fn segment_offsets(name: &str) -> Option<(Offset, Offset)> {
    let (from, to) = name.strip_suffix(".blocks")?.split_once('-')?;
    Some((Offset(from.parse().ok()?), Offset(to.parse().ok()?)))
}

/// A shard's state as of one Raft entry. It replaces the Raft log up to that entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ShardSnapshot {
    pub shard: ShardId,
    /// The last Raft entry in the snapshot.
    pub position: RaftPosition,
    /// The lowest retained offset. Retention has deleted all earlier records.
    pub first_offset: Offset,
    /// The offset of the next record.
    pub next_offset: Offset,
    /// The shard's replicated clock, taken from the leader's timestamps on Raft entries, in milliseconds since the Unix epoch.
    pub time: u64,
    /// The segments that are not in a bundle, in offset order.
    pub segments: Vec<SegmentMeta>,
    /// The bundles, in offset order. They may lie between the segments.
    pub bundles: Vec<BundleMeta>,
    /// The bundles in the tier, in offset order. They precede the local ones.
    pub tier: Vec<TierEntry>,
    /// The entry of the metadata group that a node must have applied to read the shard.
    pub fence: RaftIndex,
    /// The idempotency keys, oldest first, in chunks that only the shard decodes.
    pub keys: Vec<Bytes>,
    /// The recently written streams, which count towards their tenants' stream limits, in chunks that only the shard decodes.
    pub streams: Vec<Bytes>,
}

/// Returns the segments and the spans of the bundles together, in offset order.
pub fn spans(segments: &[SegmentMeta], bundles: &[BundleMeta]) -> Vec<SegmentMeta> {
    let mut spans: Vec<SegmentMeta> =
        bundles.iter().map(|bundle| bundle.span).chain(segments.iter().copied()).collect();
    spans.sort_by_key(|span| span.from);
    spans
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn ids(range: Range<u64>) -> impl Strategy<Value = BTreeSet<ReplicaId>> {
        proptest::collection::btree_set(range.prop_map(ReplicaId), 0..4)
    }

    fn any_members() -> impl Strategy<Value = GroupMembership> {
        let numbers = prop_oneof![Just(0..6_u64), Just(1..300), Just(1..u64::MAX)];
        numbers
            .prop_flat_map(|range| {
                (ids(range.clone()), ids(range.clone()), ids(range.clone()), ids(range), any::<bool>())
            })
            .prop_map(|(voters, outgoing, learners, learners_next, auto_leave)| GroupMembership {
                voters,
                outgoing,
                learners,
                learners_next,
                auto_leave,
            })
    }

    proptest! {
        #![proptest_config(ProptestConfig { cases: 512, failure_persistence: None, ..ProptestConfig::default() })]

        #[test]
        fn valid_members_round_trip_and_invalid_ones_are_rejected(members in any_members()) {
            let decoded = GroupMembership::decode(&members.encode());
            match members.check() {
                Ok(()) => prop_assert_eq!(decoded.unwrap(), members),
                Err(why) => prop_assert_eq!(decoded.unwrap_err().what, why),
            }
        }

        #[test]
        fn damaged_members_never_panic_and_only_canonical_encodings_decode(
            members in any_members(), at: prop::sample::Index, bit in 0..8_u8, cut: bool, more: bool,
        ) {
            let mut bytes = members.encode().to_vec();
            let at = at.index(bytes.len());
            bytes[at] ^= 1 << bit;
            if cut {
                bytes.truncate(at);
            } else if more {
                bytes.push(bit);
            }
            if let Ok(other) = GroupMembership::decode(&bytes) {
                prop_assert_eq!(other.encode(), bytes);
            }
        }
    }

    #[test]
    fn the_maximum_number_of_members_fits_the_size_limit() {
        let many = |from: u64| (0..limits::MEMBERS_MAX as u64 / 2).map(move |n| ReplicaId(u64::MAX - from - n));
        let half = limits::MEMBERS_MAX as u64 / 2;
        let members = GroupMembership {
            outgoing: many(half).collect(),
            learners_next: many(half).collect(),
            auto_leave: true,
            ..GroupMembership::new(many(0), [])
        };
        assert_eq!(GroupMembership::decode(&members.encode()).unwrap(), members);
        let more = GroupMembership { learners: [ReplicaId(1)].into(), ..members };
        assert_eq!(more.check(), Err("there are too many members"));
    }
}
