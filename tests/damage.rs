//! Disk faults: a torn WAL tail, a corrupt WAL, corrupt segments and snapshots, and a full disk.

use std::fs::{self, File, OpenOptions};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use hyper::StatusCode;
use millpond_client::http::{PushOutcome, PushStreamEncoder, encode};
use millpond_testbed::observe::ReadSource;

use crate::harness::{TestCluster, WAIT_TIMEOUT, files, metric, now, wait_until};

/// Limits the head size, so that records are sealed during a test.
const SEAL_EARLY: &str = "\n[limits]\nhead_bytes_max = \"1 MiB\"\n";
/// The exit code for a damaged data directory.
const EXIT_DAMAGED: i32 = 76;
const LABELS: &str = r#"{service_name="damage"}"#;

fn numbered_lines(count: u64) -> Vec<String> {
    (0..count).map(|number| format!("record {number} {}", now() % 9_973)).collect()
}

/// Returns the most recently written WAL file, and the position after its last non-zero byte.
fn wal_end(data: &Path) -> (PathBuf, u64) {
    let ends = files(&data.join("wal"), ".seg").into_iter().filter_map(|path| {
        let bytes = fs::read(&path).unwrap();
        let end = bytes.iter().rposition(|byte| *byte != 0)? as u64 + 1;
        Some((path.metadata().unwrap().modified().unwrap(), path, end))
    });
    let (_, path, end) = ends.max().expect("a non-empty WAL file");
    (path, end)
}

fn flip_bit(path: &Path, at: u64) {
    let file = OpenOptions::new().read(true).write(true).open(path).unwrap();
    let mut byte = [0];
    file.read_exact_at(&mut byte, at).unwrap();
    file.write_all_at(&[byte[0] ^ 0x10], at).unwrap();
    file.sync_all().unwrap();
}

/// Returns positions all over a segment. A single one may lie in a filter, which a read by offset does not need.
fn spread_over(segment: &Path) -> impl Iterator<Item = u64> + use<> {
    let len = segment.metadata().unwrap().len();
    (1..16).map(move |sixteenth| sixteenth * len / 16)
}

/// Writes all damage at once. A running node could otherwise repair the file in between, and the rest would damage the replacement.
fn damage_records(segment: &Path) {
    let (file, mut bytes) = (OpenOptions::new().write(true).open(segment).unwrap(), fs::read(segment).unwrap());
    spread_over(segment).for_each(|at| bytes[at as usize] ^= 0x10);
    file.write_all_at(&bytes, 0).unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_torn_wal_tail_is_truncated_without_losing_acknowledged_records() {
    let mut world = TestCluster::start(1, "").await;
    let lines = numbered_lines(500);
    let shards = world.store(1, LABELS, &lines).await;
    world.cluster.node(1).kill().unwrap();
    let (path, end) = wal_end(&world.cluster.node(1).data);
    let torn: Vec<u8> = (0..3_000_u32).map(|at| (at.wrapping_mul(2_654_435_761) >> 13) as u8).collect();
    OpenOptions::new().write(true).open(path).unwrap().write_all_at(&torn, end).unwrap();
    world.start_all().await;
    assert_eq!(world.shard_lines(1, shards[0], ReadSource::Local).await.unwrap(), lines);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_wal_with_corrupt_synced_data_stops_the_node_and_is_named_in_the_error() {
    let mut world = TestCluster::start(1, "").await;
    for _ in 0..20 {
        world.store(1, LABELS, &numbered_lines(200)).await;
    }
    let node = world.cluster.node(1);
    node.kill().unwrap();
    let (path, end) = wal_end(&node.data);
    flip_bit(&path, end / 2);
    node.start().unwrap();
    let status = node.exit(WAIT_TIMEOUT).await.unwrap();
    let log = node.log_tail();
    assert_eq!(status.code(), Some(EXIT_DAMAGED), "{log}");
    assert!(log.contains(path.file_name().unwrap().to_str().unwrap()), "the error must name the file: {log}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_flipped_bit_in_a_segment_is_never_served() {
    let mut world = TestCluster::start(3, SEAL_EARLY).await;
    let mut lines = Vec::new();
    let mut shards = Vec::new();
    for _ in 0..40 {
        let some = numbered_lines(2_000);
        shards = world.store(1, LABELS, &some).await;
        lines.extend(some);
    }
    let data = world.cluster.node(2).data.clone();
    wait_for_segments(&data, shards[0], 1).await;
    world.cluster.node(2).kill().unwrap();
    for path in files(&data.join("shards"), ".blocks") {
        let len = path.metadata().unwrap().len();
        flip_bit(&path, len / 2);
    }
    world.start_all().await;
    let found = world.leader_lines(2, shards[0]).await;
    assert!(found == lines, "{} records of {}", found.len(), lines.len());
    wait_for_local_lines(&world, 2, shards[0], &lines).await;
    let found = world.query(2, &format!("{LABELS} |= \"record 1999 \"")).await;
    assert_eq!(found.len(), 40);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn damage_without_an_intact_replica_is_reported_with_its_offsets() {
    let mut world = TestCluster::start(1, SEAL_EARLY).await;
    let mut shards = Vec::new();
    for _ in 0..40 {
        shards = world.store(1, LABELS, &numbered_lines(2_000)).await;
    }
    let data = world.cluster.node(1).data.clone();
    wait_for_segments(&data, shards[0], 1).await;
    world.cluster.node(1).kill().unwrap();
    for path in files(&data.join("shards"), ".blocks") {
        damage_records(&path);
    }
    world.start_all().await;
    let answer = world.get(1, &format!("/api/v1/shards/{}/records?from=0&limit=5000&source=local", shards[0])).await;
    assert!(!answer.status.is_success(), "{}", answer.text());
    assert!(answer.text().contains("data_loss") && answer.text().contains("offsets"), "{}", answer.text());
}

/// Writes to one stream until its shard has been sealed several times, and waits until `node` has `segments` segments of it.
async fn seal_some(world: &TestCluster, node: u64, segments: usize) -> (u32, Vec<String>) {
    let (mut lines, mut shard) = (Vec::new(), 0);
    for round in 0..120 {
        let some: Vec<String> = (0..2_000).map(|at| format!("record {round} {at} {}", now())).collect();
        shard = world.store(1, LABELS, &some).await[0];
        lines.extend(some);
        if round >= 20 && sealed(&world.cluster.nodes[0].data, shard).len() >= segments {
            break;
        }
    }
    let data = world.cluster.nodes.iter().find(|there| there.id == node).unwrap().data.clone();
    wait_for_segments(&data, shard, segments).await;
    (shard, lines)
}

/// Waits until a node has `segments` segments of a shard and a later snapshot that lists them. A node that restarts before that snapshot
/// would seal the segment again.
async fn wait_for_segments(data: &Path, shard: u32, segments: usize) {
    wait_until("the segments are sealed and listed in a snapshot", WAIT_TIMEOUT, || async {
        let (sealed, named) = (sealed(data, shard), files(&shard_dir(data, shard), ".redb"));
        let newest = |paths: &[PathBuf]| paths.iter().filter_map(|path| path.metadata().ok()?.modified().ok()).max();
        let all_named = newest(&sealed) < newest(&named);
        if sealed.len() >= segments && all_named { Ok(()) } else { Err(format!("{sealed:?} {named:?}")) }
    })
    .await;
}

fn shard_dir(data: &Path, shard: u32) -> PathBuf {
    data.join("shards").join(shard.to_string())
}

fn sealed(data: &Path, shard: u32) -> Vec<PathBuf> {
    files(&shard_dir(data, shard), ".blocks")
}

const REPAIRED: &str = "millpond_repairs_total{outcome=\"repaired\"}";

async fn wait_for_repairs(world: &TestCluster, node: u64, files: u64) {
    wait_until("the files are repaired", WAIT_TIMEOUT, || async {
        let done = metric(world, node, REPAIRED).await;
        if done >= files { Ok(()) } else { Err(format!("{done} of {files}")) }
    })
    .await;
    assert!(metric(world, node, "millpond_scrub_damaged_total").await >= files);
    let log = fs::read_to_string(&world.cluster.nodes.iter().find(|there| there.id == node).unwrap().log_file).unwrap();
    for event in ["a file is damaged", "a damaged file was repaired"] {
        assert!(log.contains(event), "the log does not contain: {event}");
    }
}

/// Waits until a node's local replica returns exactly `lines`. Until then it may return a prefix of them or an error, but never other data.
async fn wait_for_local_lines(world: &TestCluster, node: u64, shard: u32, lines: &[String]) {
    wait_until("the node returns the records that were sent", WAIT_TIMEOUT, || async {
        match world.shard_lines(node, shard, ReadSource::Local).await {
            Ok(found) => {
                assert!(lines.starts_with(&found), "{} records of {}", found.len(), lines.len());
                if found.len() == lines.len() { Ok(()) } else { Err(format!("{} of {}", found.len(), lines.len())) }
            }
            Err(error) => Err(error.to_string()),
        }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn files_damaged_on_a_running_node_are_repaired_when_read() {
    let mut world = TestCluster::start(3, SEAL_EARLY).await;
    let (shard, lines) = seal_some(&world, 2, 2).await;
    let damaged_files = sealed(&world.cluster.node(2).data, shard);
    let before: Vec<Vec<u8>> = damaged_files.iter().map(|path| fs::read(path).unwrap()).collect();
    damage_records(&damaged_files[0]);
    OpenOptions::new().write(true).open(&damaged_files[1]).unwrap().set_len(100).unwrap();
    // Reads return every record during the repair, whichever replica is the leader.
    let found = world.leader_lines(1, shard).await;
    assert!(found == lines, "{} records of {}", found.len(), lines.len());
    wait_for_local_lines(&world, 2, shard, &lines).await;
    wait_for_repairs(&world, 2, 2).await;
    for (path, before) in damaged_files.iter().zip(before) {
        let after = fs::read(path).unwrap();
        let changed = before.iter().zip(&after).filter(|(before, after)| before != after).count();
        assert_eq!((after.len(), changed), (before.len(), 0), "the length and the changed bytes of {path:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_repeated_query_uses_cached_frames_but_a_read_by_offset_still_finds_damage() {
    let mut world = TestCluster::start(1, SEAL_EARLY).await;
    let (shard, lines) = seal_some(&world, 1, 1).await;
    let query = format!("{LABELS} |= \"record 0 \"");
    for _ in 0..2 {
        assert!(world.query(1, &query).await == lines[..2_000]);
    }
    for name in ["hits", "misses"] {
        assert!(metric(&world, 1, &format!("millpond_frame_cache_{name}_total")).await > 0, "{name}");
    }
    let used = metric(&world, 1, "millpond_memory_used_bytes{by=\"frame_cache\"}").await;
    assert!((1..=metric(&world, 1, "millpond_memory_planned_bytes{by=\"frame_cache\"}").await).contains(&used));

    let hits = metric(&world, 1, "millpond_frame_cache_hits_total").await;
    assert!(world.leader_lines(1, shard).await == lines);
    assert_eq!(metric(&world, 1, "millpond_frame_cache_hits_total").await, hits);
    let first = sealed(&world.cluster.node(1).data, shard).remove(0);
    for at in spread_over(&first) {
        flip_bit(&first, at);
        match world.shard_lines(1, shard, ReadSource::Local).await {
            Ok(found) => assert!(found == lines, "the damage at {at} was served"),
            Err(error) => return assert!(error.to_string().contains("data_loss"), "{error}"),
        }
    }
    panic!("no read found the damage");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn files_damaged_on_a_stopped_node_are_repaired_soon_after_it_starts() {
    let mut world = TestCluster::start(3, SEAL_EARLY).await;
    let (shard, lines) = seal_some(&world, 2, 3).await;
    // The other nodes must not seal while node 2 is down. It would then fetch their snapshot, which replaces the files before the scrubber
    // checks them.
    [1, 3, 2].into_iter().for_each(|node| world.cluster.node(node).kill().unwrap());
    world.cluster.set_settings("").unwrap();
    let damaged_files = sealed(&world.cluster.node(2).data, shard);
    flip_bit(&damaged_files[0], damaged_files[0].metadata().unwrap().len() / 2);
    OpenOptions::new().write(true).open(&damaged_files[1]).unwrap().set_len(4_000).unwrap();
    fs::remove_file(&damaged_files[2]).unwrap();
    world.start_all().await;
    wait_for_repairs(&world, 2, 3).await;
    wait_for_local_lines(&world, 2, shard, &lines).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_damaged_snapshot_on_a_stopped_node_is_replaced_even_if_the_others_have_advanced() {
    for others_advance in [false, true] {
        let mut world = TestCluster::start(3, SEAL_EARLY).await;
        let (shard, mut lines) = seal_some(&world, 2, 2).await;
        world.cluster.node(2).kill().unwrap();
        for path in files(&shard_dir(&world.cluster.node(2).data, shard), ".redb") {
            let len = path.metadata().unwrap().len();
            (0..64).for_each(|at| flip_bit(&path, at * len / 64));
        }
        if others_advance {
            let more = sealed(&world.cluster.node(1).data, shard).len() + 1;
            lines.extend(seal_some(&world, 1, more).await.1);
        }
        world.start_all().await;
        wait_for_repairs(&world, 2, 1).await;
        wait_for_local_lines(&world, 2, shard, &lines).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lost_segment_without_another_replica_fails_only_the_reads_that_need_it() {
    let mut world = TestCluster::start(1, SEAL_EARLY).await;
    let (shard, lines) = seal_some(&world, 1, 2).await;
    world.cluster.node(1).kill().unwrap();
    let first = sealed(&world.cluster.node(1).data, shard).remove(0);
    let name = first.file_name().unwrap().to_str().unwrap().to_owned();
    let (from, to) = name.strip_suffix(".blocks").unwrap().split_once('-').unwrap();
    let (from, to): (u64, u64) = (from.parse().unwrap(), to.parse().unwrap());
    assert_eq!(from, 0);
    fs::remove_file(&first).unwrap();
    world.start_all().await;
    let lost = world.get(1, &format!("/api/v1/shards/{shard}/records?from=0&limit=10")).await;
    assert_eq!(lost.status, StatusCode::INTERNAL_SERVER_ERROR);
    let message = format!("data_loss in shard-{shard}, offsets 0 to {to}, times ");
    assert!(lost.text().contains(&message), "{}", lost.text());
    let rest = world.get(1, &format!("/api/v1/shards/{shard}/records?from={}&limit=10", to + 1)).await;
    assert_eq!(rest.status, StatusCode::OK, "{}", rest.text());
    assert!(rest.text().contains(&lines[usize::try_from(to).unwrap() + 1]), "{}", rest.text());
    world.store(1, LABELS, &["and on it goes".to_owned()]).await;
}

/// Returns a command prefix that mounts a small private disk for a node, or `None` if this host does not allow it.
fn small_disk(data: &Path, size: &str) -> Option<Vec<std::ffi::OsString>> {
    fs::create_dir_all(data).unwrap();
    let mount = format!("mount -t tmpfs -o size={size} tmpfs \"$0\" && exec \"$@\"");
    let prefix = ["unshare", "--user", "--map-root-user", "--mount", "sh", "-c", &mount];
    let tried = Command::new(prefix[0]).args(&prefix[1..]).arg(data).arg("true").stderr(Stdio::null()).status();
    let words = prefix.iter().map(std::ffi::OsString::from).chain([data.into()]).collect();
    tried.is_ok_and(|status| status.success()).then_some(words)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs user namespaces, to mount a small disk"]
async fn a_full_disk_rejects_writes_and_keeps_acknowledged_records() {
    let mut world = TestCluster::prepare(1, "\n[limits]\nwal_segment_bytes = \"32 MiB\"\ndisk_refuse_percent = 100\n");
    let node = world.cluster.node(1);
    node.wrapper = small_disk(&node.data, "160m").expect("this host must allow `unshare --user --mount`");
    world.start_all().await;
    let mut acknowledged = 0;
    let mut shards = Vec::new();
    // Random lines barely compress, so they fill the disk.
    let mut source = File::open("/dev/urandom").unwrap();
    let refusal = loop {
        let mut stream = PushStreamEncoder::new(LABELS);
        let mut random = vec![0; 256 << 10];
        std::io::Read::read_exact(&mut source, &mut random).unwrap();
        let text: String = random.iter().map(|byte| char::from(b' ' + byte % 94)).collect();
        stream.push(now(), &format!("record {acknowledged} {}", &text[..200 << 10]), []);
        match world.client.push(&world.url(1), encode([&stream])).await {
            PushOutcome::Stored { shards: touched } => shards = touched,
            other @ (PushOutcome::Retry { .. } | PushOutcome::Refused { .. }) => break other,
        }
        acknowledged += 1;
        assert!(acknowledged < 2_000, "the disk never became full");
    };
    assert!(matches!(&refusal, PushOutcome::Retry { reason, .. } if reason.starts_with("503")), "{refusal:?}");
    assert!(acknowledged > 0, "some records must be stored before the disk is full");
    let raw = world.get(1, "/livez").await;
    assert_eq!(raw.status, StatusCode::OK, "the node must stay alive");
    let found = world.shard_lines(1, shards[0], ReadSource::Local).await.unwrap();
    let numbers: Vec<u64> = found.iter().map(|line| line.split(' ').nth(1).unwrap().parse().unwrap()).collect();
    assert!(
        numbers.len() as u64 >= acknowledged && (0..).zip(&numbers).all(|(at, number)| at == *number),
        "{numbers:?}"
    );
    assert!(world.cluster.node(1).try_exit_status().unwrap().is_none());
    world.cluster.node(1).terminate(Duration::from_secs(30)).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_damaged_snapshot_does_not_cause_segments_to_be_deleted() {
    let mut world = TestCluster::start(1, SEAL_EARLY).await;
    for _ in 0..40 {
        world.store(1, LABELS, &numbered_lines(2_000)).await;
    }
    let data = world.cluster.node(1).data.clone();
    wait_until("a snapshot lists a segment", WAIT_TIMEOUT, || async {
        let (segments, snapshots) = (files(&data.join("shards"), ".blocks"), files(&data.join("shards"), ".redb"));
        if segments.is_empty() || snapshots.is_empty() { Err("none".to_owned()) } else { Ok(()) }
    })
    .await;
    world.cluster.node(1).kill().unwrap();
    let segments = files(&data.join("shards"), ".blocks");
    for path in files(&data.join("shards"), ".redb") {
        let len = path.metadata().unwrap().len();
        for at in 0..64 {
            flip_bit(&path, at * len / 64);
        }
    }
    world.cluster.node(1).start().unwrap();
    let log = world.cluster.node(1).log_file.clone();
    wait_until("the replica logs the corrupt snapshot", WAIT_TIMEOUT, || async {
        let message = fs::read_to_string(&log).unwrap_or_default();
        if message.contains("snapshot") && message.contains("corrupt") { Ok(()) } else { Err(message) }
    })
    .await;
    assert_eq!(
        files(&data.join("shards"), ".blocks"),
        segments,
        "segments must be kept while the snapshot can be repaired"
    );
}
