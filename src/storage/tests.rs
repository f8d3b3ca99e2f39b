//! Tests a shard's files across seals and crashes, against a model of the registered segments.

use bytes::Bytes;
use millpond_base::entry::{BundleMeta, RaftPosition, SegmentMeta, ShardSnapshot, TierEntry, segment_name};
use millpond_base::id::{Offset, RaftIndex, ShardId, Term};
use millpond_base::record::RecordsSummary;
use proptest::prelude::*;

use super::cleanup::{PurgeOutcome, purge, remove_unregistered};
use super::disk::{Disk, OpenMode};
use super::lossy::LossyDisk;
use super::segment::{Segment, SegmentError, SegmentWriter};
use super::snapshot::{self, SnapshotError};
use super::tier::audit;

const SHARD: ShardId = ShardId(3);

/// A randomly generated test action: a seal or a crash.
#[derive(Clone, Copy, Debug)]
enum SealOrCrash {
    /// Seals `records` records, with a power loss after `power` disk operations.
    Seal { records: u64, power: u64 },
    /// Crashes the process or the whole host.
    Stop { host: bool },
}

fn step() -> impl Strategy<Value = SealOrCrash> {
    prop_oneof![
        4 => (1..40_u64, 1..120_u64).prop_map(|(records, power)| SealOrCrash::Seal { records, power }),
        1 => any::<bool>().prop_map(|host| SealOrCrash::Stop { host }),
    ]
}

#[derive(Debug, thiserror::Error)]
enum SealError {
    #[error(transparent)]
    Segment(#[from] SegmentError),
    #[error(transparent)]
    Snapshot(#[from] SnapshotError),
}

/// Returns the expected state after a seal: `before` plus one segment.
fn sealed(before: &ShardSnapshot, meta: SegmentMeta) -> ShardSnapshot {
    let mut after = before.clone();
    after.position = RaftPosition { index: RaftIndex(before.position.index.0 + 1), term: Term(1) };
    after.next_offset = Offset(meta.to.0 + 1);
    after.time += 7;
    after.segments.push(meta);
    after.keys = vec![Bytes::from(after.position.index.0.to_le_bytes().to_vec())];
    after
}

/// Performs a seal like the sealer and snapshotter do: writes the segment, writes the snapshot, then deletes older snapshots.
fn seal(disk: &LossyDisk, before: &ShardSnapshot, records: u64) -> Result<ShardSnapshot, SealError> {
    let from = before.next_offset;
    let mut writer = SegmentWriter::create(disk, SHARD, from)?;
    for (at, offset) in (from.0..from.0 + records).enumerate().step_by(7) {
        let last = (offset + 6).min(from.0 + records - 1);
        let time = i64::try_from(at).unwrap();
        let summary = RecordsSummary {
            first_offset: offset,
            last_offset: last,
            rows: last - offset + 1,
            min_timestamp: time,
            max_timestamp: time,
            raw_bytes: 9,
        };
        writer.push(&offset.to_le_bytes().repeat(40), summary, &[])?;
    }
    let after = sealed(before, writer.finish(u128::from(records))?);
    snapshot::write(disk, &after, b"conf")?;
    snapshot::remove_older(disk, SHARD, after.position.index)?;
    Ok(after)
}

fn restore(disk: &LossyDisk) -> Result<ShardSnapshot, SealError> {
    let latest = snapshot::latest(disk, SHARD)?;
    assert!(latest.damaged.is_empty(), "{:?}", latest.damaged);
    let snapshot = latest.newest.map_or_else(empty_snapshot, |stored| stored.snapshot);
    remove_unregistered(disk, SHARD, &snapshot.segments, &snapshot.bundles)?;
    for meta in &snapshot.segments {
        Segment::open(disk, SHARD, meta)?.verify()?;
    }
    Ok(snapshot)
}

fn empty_snapshot() -> ShardSnapshot {
    ShardSnapshot {
        tier: Vec::new(),
        fence: Default::default(),
        shard: SHARD,
        position: RaftPosition::default(),
        first_offset: Offset(0),
        next_offset: Offset(0),
        time: 0,
        segments: Vec::new(),
        bundles: Vec::new(),
        keys: Vec::new(),
        streams: Vec::new(),
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn recovery_finds_the_registered_state_or_one_more_seal(seed: u64, steps in prop::collection::vec(step(), 1..12)) {
        let disk = LossyDisk::new(seed);
        let mut registered = empty_snapshot();
        for step in steps {
            match step {
                SealOrCrash::Seal { records, power } => {
                    disk.power_off_after(power);
                    if let Ok(after) = seal(&disk, &registered, records) {
                        registered = after;
                        continue;
                    }
                    disk.crash();
                }
                SealOrCrash::Stop { host: true } => disk.crash(),
                SealOrCrash::Stop { host: false } => disk.kill(),
            }
            let found = restore(&disk).unwrap();
            let more = found.segments.len() - registered.segments.len();
            prop_assert!(more <= 1, "found {more} unregistered seals");
            match found.segments.last().filter(|_| more == 1) {
                Some(last) => prop_assert_eq!(&found, &sealed(&registered, *last)),
                None => prop_assert_eq!(&found, &registered),
            }
            registered = found;
        }
    }
}

fn tier_entry(span: SegmentMeta, term: u64, nonce: u64) -> TierEntry {
    TierEntry { bundle: BundleMeta { span, segments: 1, file_bytes: 100 }, term: Term(term), nonce }
}

#[test]
fn a_snapshot_with_a_tier_and_a_fence_round_trips() {
    let disk = LossyDisk::new(1);
    let before = seal(&disk, &empty_snapshot(), 10).unwrap();
    let (tier, fence) = (vec![tier_entry(before.segments[0], 1, 9); 1_000], RaftIndex(5));
    let written = ShardSnapshot { bundles: vec![tier[0].bundle], tier, fence, ..before };
    snapshot::write(&disk, &written, b"conf").unwrap();
    assert_eq!(snapshot::latest(&disk, SHARD).unwrap().newest.unwrap().snapshot, written);
}

#[test]
fn a_purge_deletes_leftovers_but_never_the_output_of_a_seal_or_compaction_in_progress() {
    let disk = LossyDisk::new(1);
    let state = seal(&disk, &seal(&disk, &empty_snapshot(), 10).unwrap(), 10).unwrap();
    let (dir, segment) = (super::segment::shard_dir(SHARD), |from, to| segment_name(Offset(from), Offset(to)));
    let create = |name: &str| drop(disk.open(&format!("{dir}/{name}"), OpenMode::CreateNew).unwrap());
    create(&segment(20, 29));
    let needed = disk.list(&dir).unwrap();
    for name in
        [&segment(0, 4), "x.blocks.mend.part", "keys.bundle.tmp", "0-9-ab.bundle", &snapshot::name(RaftIndex(1))]
    {
        create(name);
    }
    assert_eq!(purge(&disk, SHARD, &state.segments[1..]).unwrap(), PurgeOutcome::SnapshotDiffers);
    assert_eq!(purge(&disk, SHARD, &state.segments).unwrap(), PurgeOutcome::Purged);
    assert_eq!(disk.list(&dir).unwrap(), needed);
    create(&segment(0, 19));
    assert_eq!(purge(&disk, SHARD, &state.segments).unwrap(), PurgeOutcome::Unlisted(segment(0, 19)));
}

#[test]
fn only_unlisted_objects_of_this_or_an_earlier_term_are_orphans() {
    let span = seal(&LossyDisk::new(1), &empty_snapshot(), 10).unwrap().segments[0];
    let [listed, incomplete, earlier, own, later] =
        [(1, 1), (3, 2), (2, 3), (3, 4), (4, 5)].map(|(term, nonce)| tier_entry(span, term, nonce));
    let index = |entry: &TierEntry| format!("{}/index-0", entry.dir());
    let others =
        [format!("{}/{}", listed.dir(), span.name()), "notes.txt".to_owned(), format!("{}/notes.txt", own.dir())];
    let found = audit(
        &[listed, incomplete],
        Term(3),
        [listed, incomplete, earlier, own, later].iter().map(index).chain(others),
    );
    assert_eq!(found.orphans, [index(&earlier), index(&own)]);
    assert_eq!(found.incomplete, [(incomplete, 1)]);
}
