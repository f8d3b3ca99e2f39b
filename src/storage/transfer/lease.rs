//! Leases on a source's snapshot files, which protect them from deletion while another node is fetching them. This module does not delete
//! files itself.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use millpond_base::entry::{BundleMeta, SegmentMeta, bundle_offsets, segment_offsets};
use millpond_base::id::{NodeId, Offset, RaftIndex, ShardId};
use millpond_base::limits::{TRANSFER_LEASE, TRANSFER_LEASE_AFTER_REMOVAL, TRANSFER_LEASES_MAX};

use super::wire::ManifestFileId;
use crate::segment::shard_dir;
use crate::snapshot;
use crate::snapshot_transfer::{SnapshotDescription, find_bundle};

/// The purpose of a transfer. A node may fetch the same shard for both purposes at once.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LeasePurpose {
    /// The files are fetched to build or repair a replica on the fetching node.
    Replica,
    /// The files are fetched for a backup that the fetching node runs.
    Backup,
}

#[derive(Clone, Debug)]
struct SnapshotLease {
    holder: NodeId,
    purpose: LeasePurpose,
    shard: ShardId,
    index: RaftIndex,
    segments: BTreeSet<(Offset, Offset)>,
    bundles: Vec<BundleMeta>,
    until: Duration,
}

impl SnapshotLease {
    /// Returns whether the lease covers the segment or bundle with these offsets.
    fn covers(&self, offsets: (Offset, Offset)) -> bool {
        self.segments.contains(&offsets) || find_bundle(&self.bundles, offsets).is_some()
    }
}

/// The leases that a node has granted, each of which keeps a snapshot's files from being deleted while another node fetches them. They are
/// kept in memory and lost on restart.
///
/// Invariant: there are at most `TRANSFER_LEASES_MAX`, and at most one per holder, purpose and shard.
#[derive(Clone, Debug)]
pub struct SnapshotLeases {
    leases: BTreeMap<u64, SnapshotLease>,
    last_number: u64,
}

impl SnapshotLeases {
    /// Creates an empty set whose lease numbers start above `first`. If each run of the node starts above all numbers of the previous run,
    /// an old lease is never mistaken for a new one.
    #[must_use]
    pub fn new(first: u64) -> Self {
        Self { leases: BTreeMap::new(), last_number: first }
    }

    /// Grants a lease on a snapshot and its segments, replacing the holder's lease for the same shard and purpose. Returns `None` if there
    /// are too many leases. `now` is the time since any fixed instant.
    pub fn grant(
        &mut self,
        now: Duration,
        holder: NodeId,
        purpose: LeasePurpose,
        shard: ShardId,
        snapshot: &SnapshotDescription,
    ) -> Option<u64> {
        let replaced = |lease: &SnapshotLease| (lease.holder, lease.purpose, lease.shard) == (holder, purpose, shard);
        self.leases.retain(|_, lease| lease.until > now && !replaced(lease));
        if self.leases.len() >= TRANSFER_LEASES_MAX {
            return None;
        }
        self.last_number = self.last_number.wrapping_add(1);
        let (index, bundles) = (snapshot.position.index, snapshot.bundles.clone());
        let segments = snapshot.segments.iter().map(SegmentMeta::offsets).collect();
        self.leases.insert(
            self.last_number,
            SnapshotLease { holder, purpose, shard, index, segments, bundles, until: now + TRANSFER_LEASE },
        );
        Some(self.last_number)
    }

    /// Renews a lease and returns the path of one of its files. Returns `None` if the lease has expired, belongs to another holder or
    /// shard, or does not cover the file.
    pub fn renew(
        &mut self,
        now: Duration,
        holder: NodeId,
        number: u64,
        shard: ShardId,
        file: ManifestFileId,
    ) -> Option<String> {
        let lease = self.leases.get_mut(&number)?;
        if lease.until <= now || (lease.holder, lease.shard) != (holder, shard) {
            return None;
        }
        let leased = match file {
            ManifestFileId::Snapshot => true,
            ManifestFileId::Segment { from, to } => lease.covers((from, to)),
        };
        lease.until = now + TRANSFER_LEASE;
        leased.then(|| format!("{}/{}", shard_dir(shard), file.name(lease.index)))
    }

    /// Ends the lease of a holder's backup of a shard.
    pub fn release_backup(&mut self, holder: NodeId, shard: ShardId) {
        self.leases
            .retain(|_, lease| (lease.holder, lease.purpose, lease.shard) != (holder, LeasePurpose::Backup, shard));
    }

    /// Ends the leases of a shard's transfers to other replicas, and optionally of its backups. Both go on with the newest snapshot.
    /// Returns false if there were none.
    pub fn revoke(&mut self, shard: ShardId, with_backups: bool) -> bool {
        let before = self.leases.len();
        self.leases.retain(|_, lease| lease.shard != shard || lease.purpose == LeasePurpose::Backup && !with_backups);
        self.leases.len() < before
    }

    /// Drops a shard's idle leases after its replica has left this node. Leases in active use are kept.
    pub fn on_replica_removed(&mut self, now: Duration, shard: ShardId) {
        let idle = TRANSFER_LEASE - TRANSFER_LEASE_AFTER_REMOVAL;
        self.leases.retain(|_, lease| lease.shard != shard || lease.until > now + idle);
    }

    /// Returns whether a lease covers the file at `path`, which is relative to the data directory.
    #[must_use]
    pub fn is_leased(&self, now: Duration, path: &str) -> bool {
        let Some((within, name)) = path.rsplit_once('/') else { return false };
        let mut active = self.leases.values().filter(|lease| lease.until > now && shard_dir(lease.shard) == within);
        let offsets = segment_offsets(name).or_else(|| bundle_offsets(name));
        active.any(|lease| offsets.is_some_and(|offsets| lease.covers(offsets)) || snapshot::name(lease.index) == name)
    }

    /// Returns whether another node is fetching any snapshot of the shard.
    #[must_use]
    pub fn has_lease_on(&self, now: Duration, shard: ShardId) -> bool {
        self.leases.values().any(|lease| lease.until > now && lease.shard == shard)
    }

    /// Returns the number of unexpired leases.
    #[must_use]
    pub fn active(&self, now: Duration) -> usize {
        self.leases.values().filter(|lease| lease.until > now).count()
    }
}

#[cfg(test)]
mod tests {
    use millpond_base::entry::RaftPosition;

    use super::*;
    use crate::snapshot_transfer::FileChecksum;

    const SHARD: ShardId = ShardId(4);
    const NODE: NodeId = NodeId(2);

    fn meta(from: u64, to: u64) -> SegmentMeta {
        SegmentMeta {
            from: Offset(from),
            to: Offset(to),
            bytes: 1,
            hash: 1,
            digest: 1,
            min_timestamp: 0,
            max_timestamp: 0,
            raw_bytes: 0,
        }
    }

    fn described(index: RaftIndex, segments: &[SegmentMeta]) -> SnapshotDescription {
        let (position, file) = (RaftPosition { index, ..RaftPosition::default() }, FileChecksum { bytes: 1, hash: 1 });
        SnapshotDescription { position, file, segments: segments.to_vec(), bundles: Vec::new() }
    }

    #[test]
    fn a_lease_protects_a_bundle_and_its_segments() {
        let bundle = BundleMeta { span: meta(10, 29), segments: 2, file_bytes: 1 };
        let snapshot = SnapshotDescription { bundles: vec![bundle], ..described(RaftIndex(5), &[]) };
        let (mut leases, now) = (SnapshotLeases::new(7), Duration::ZERO);
        leases.grant(now, NODE, LeasePurpose::Replica, SHARD, &snapshot).unwrap();
        let leased =
            [meta(0, 9), meta(10, 19), meta(20, 29), meta(30, 39)].map(|meta| leases.is_leased(now, &path_of(&meta)));
        assert_eq!(leased, [false, true, true, false]);
        assert!(leases.is_leased(now, &format!("{}/{}", shard_dir(SHARD), bundle.name())));
    }

    fn path_of(meta: &SegmentMeta) -> String {
        format!("{}/{}", shard_dir(SHARD), meta.name())
    }

    #[test]
    fn a_lease_protects_only_its_own_files_until_it_expires() {
        let mut leases = SnapshotLeases::new(7);
        let (one, other) = (meta(0, 9), meta(10, 19));
        let mut now = Duration::from_secs(3);
        let lease = leases.grant(now, NODE, LeasePurpose::Replica, SHARD, &described(RaftIndex(5), &[one])).unwrap();
        let file = ManifestFileId::Segment { from: one.from, to: one.to };
        for _ in 0..5 {
            now += TRANSFER_LEASE / 2;
            assert_eq!(leases.renew(now, NODE, lease, SHARD, file), Some(path_of(&one)));
        }
        assert!(leases.is_leased(now, &path_of(&one)) && leases.is_leased(now, &snapshot::path(SHARD, RaftIndex(5))));
        assert!(
            !leases.is_leased(now, &path_of(&other)) && !leases.is_leased(now, &snapshot::path(SHARD, RaftIndex(4)))
        );
        let elsewhere = [snapshot::path(ShardId(5), RaftIndex(5)), one.name(), format!("{}.tmp", path_of(&one))];
        assert!(elsewhere.iter().all(|path| !leases.is_leased(now, path)));
        now += TRANSFER_LEASE;
        assert!(!leases.is_leased(now, &path_of(&one)));
        assert_eq!(leases.renew(now, NODE, lease, SHARD, file), None, "the lease has expired");
    }

    #[test]
    fn a_lease_is_valid_only_for_its_holder_shard_and_files() {
        let mut leases = SnapshotLeases::new(0);
        let now = Duration::ZERO;
        let lease =
            leases.grant(now, NODE, LeasePurpose::Replica, SHARD, &described(RaftIndex(5), &[meta(0, 9)])).unwrap();
        let path = snapshot::path(SHARD, RaftIndex(5));
        assert_eq!(leases.renew(now, NODE, lease, SHARD, ManifestFileId::Snapshot), Some(path));
        assert_eq!(leases.renew(now, NodeId(3), lease, SHARD, ManifestFileId::Snapshot), None);
        assert_eq!(leases.renew(now, NODE, lease, ShardId(5), ManifestFileId::Snapshot), None);
        assert_eq!(leases.renew(now, NODE, lease + 1, SHARD, ManifestFileId::Snapshot), None);
        let unnamed = ManifestFileId::Segment { from: Offset(0), to: Offset(8) };
        assert_eq!(leases.renew(now, NODE, lease, SHARD, unnamed), None);
    }

    #[test]
    fn a_new_lease_replaces_the_old_one_and_the_number_of_leases_is_bounded() {
        let mut leases = SnapshotLeases::new(0);
        let now = Duration::ZERO;
        let first = leases.grant(now, NODE, LeasePurpose::Replica, SHARD, &described(RaftIndex(5), &[])).unwrap();
        let second = leases.grant(now, NODE, LeasePurpose::Replica, SHARD, &described(RaftIndex(6), &[])).unwrap();
        assert!(first != second && leases.active(now) == 1);
        assert!(!leases.is_leased(now, &snapshot::path(SHARD, RaftIndex(5))));
        let backup = leases.grant(now, NODE, LeasePurpose::Backup, SHARD, &described(RaftIndex(7), &[])).unwrap();
        let path = snapshot::path(SHARD, RaftIndex(6));
        assert_eq!(
            leases.renew(now, NODE, second, SHARD, ManifestFileId::Snapshot),
            Some(path),
            "a backup's lease does not replace a replica's"
        );
        assert!(leases.renew(now, NODE, backup, SHARD, ManifestFileId::Snapshot).is_some());
        for shard in 0..TRANSFER_LEASES_MAX as u32 - 2 {
            leases.grant(now, NodeId(9), LeasePurpose::Replica, ShardId(shard), &described(RaftIndex(1), &[])).unwrap();
        }
        assert_eq!(leases.grant(now, NodeId(10), LeasePurpose::Replica, SHARD, &described(RaftIndex(1), &[])), None);
        assert!(
            leases
                .grant(now + TRANSFER_LEASE, NodeId(10), LeasePurpose::Replica, SHARD, &described(RaftIndex(1), &[]))
                .is_some(),
            "the old leases have expired"
        );
        assert_eq!(leases.active(now + TRANSFER_LEASE), 1);
    }

    #[test]
    fn revoking_the_transfers_of_a_shard_spares_other_shards_and_by_default_its_backup() {
        let (mut leases, now, snapshot) = (SnapshotLeases::new(0), Duration::ZERO, described(RaftIndex(5), &[]));
        let revoked = leases.grant(now, NODE, LeasePurpose::Replica, SHARD, &snapshot).unwrap();
        leases.grant(now, NODE, LeasePurpose::Backup, SHARD, &snapshot).unwrap();
        leases.grant(now, NODE, LeasePurpose::Replica, ShardId(9), &snapshot).unwrap();
        assert!(leases.revoke(SHARD, false) && !leases.revoke(SHARD, false));
        assert_eq!((leases.renew(now, NODE, revoked, SHARD, ManifestFileId::Snapshot), leases.active(now)), (None, 2));
        assert_eq!((leases.revoke(SHARD, true), leases.active(now)), (true, 1));
    }

    #[test]
    fn only_active_leases_survive_the_removal_of_a_replica() {
        let mut leases = SnapshotLeases::new(0);
        let start = Duration::from_secs(1);
        let idle = leases.grant(start, NODE, LeasePurpose::Replica, SHARD, &described(RaftIndex(5), &[])).unwrap();
        let asks = leases.grant(start, NodeId(3), LeasePurpose::Replica, SHARD, &described(RaftIndex(5), &[])).unwrap();
        leases.grant(start, NODE, LeasePurpose::Replica, ShardId(9), &described(RaftIndex(1), &[])).unwrap();
        leases.on_replica_removed(start, SHARD);
        assert_eq!(leases.active(start), 3, "a new lease does not count as idle");
        let now = start + TRANSFER_LEASE_AFTER_REMOVAL;
        leases.renew(now, NodeId(3), asks, SHARD, ManifestFileId::Snapshot).unwrap();
        leases.on_replica_removed(now, SHARD);
        assert_eq!(leases.renew(now, NODE, idle, SHARD, ManifestFileId::Snapshot), None);
        assert!(leases.renew(now, NodeId(3), asks, SHARD, ManifestFileId::Snapshot).is_some());
        assert!(
            leases.is_leased(now, &snapshot::path(ShardId(9), RaftIndex(1))),
            "another shard's lease is not affected"
        );
    }

    #[test]
    fn a_segment_file_has_the_same_name_as_in_its_manifest() {
        let meta = meta(12, 345);
        assert_eq!(ManifestFileId::Segment { from: meta.from, to: meta.to }.name(RaftIndex(1)), meta.name());
        assert_eq!(segment_offsets(&meta.name()), Some((meta.from, meta.to)));
    }
}
