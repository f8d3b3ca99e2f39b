//! Tests of stores in a directory. `tests/store.rs` has those that need an S3 server.

use std::fs;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt, chown};
use std::path::{Path, PathBuf};

use bytes::Bytes;
use futures_util::future::join_all;
use proptest::prelude::*;
use tempfile::TempDir;

use crate::StoreErrorKind::{Corrupt, Denied, Key, Missing, Unavailable};
use crate::body::Body;
use crate::encryption::cipher::{CHUNK_BYTES, Encoding, Encryptor, HEADER_BYTES, MAGIC, ObjectCipher, stored_size};
use crate::encryption::key::SecretKey;
use crate::{KeyFile, Profile, Store, StoreError, StoreErrorKind, StoreOptions, limits};

const CHUNK: u64 = CHUNK_BYTES as u64;
const NAME: &str = "shard/1/a";

/// A directory with a store and a key file.
struct Fixture(TempDir);

impl Fixture {
    fn new() -> Self {
        let fixture = Self(tempfile::tempdir().unwrap());
        fs::create_dir(fixture.path("store")).unwrap();
        KeyFile::generate(&fixture.path("key")).unwrap();
        fixture
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    fn object(&self, name: &str) -> PathBuf {
        self.path("store").join(name)
    }

    fn open(&self, key_file: Option<&str>) -> Store {
        self.open_with(key_file, None)
    }

    fn node(&self, name: &str) -> Store {
        fs::create_dir_all(self.path(name)).unwrap();
        self.open_with(Some("key"), Some(self.path(name)))
    }

    fn open_with(&self, key_file: Option<&str>, data_dir: Option<PathBuf>) -> Store {
        let key_file = key_file.map(|name| self.path(name));
        let options = StoreOptions { key_file, data_dir, create_dir: false, profile: Profile::Tier };
        Store::open(&format!("file://{}", self.path("store").display()), options).unwrap()
    }

    fn encrypted(&self) -> Store {
        self.open(Some("key"))
    }

    fn ring(&self) -> Vec<PathBuf> {
        fs::read_dir(self.object("keyring")).unwrap().map(|entry| entry.unwrap().path()).collect()
    }

    /// Writes a key file with only the newest key of another.
    fn keep_newest(&self, from: &str, to: &str) {
        let text = fs::read_to_string(self.path(from)).unwrap();
        fs::write(self.path(to), text.lines().find(|line| !line.starts_with('#')).unwrap()).unwrap();
    }

    fn data_key_of(&self, name: &str) -> Vec<u8> {
        fs::read(self.object(name)).unwrap()[8..16].to_vec()
    }
}

fn data(length: u64) -> Bytes {
    (0..length).map(|at| (at.wrapping_mul(0x9e37_79b9) >> 13) as u8).collect()
}

fn kind<T: std::fmt::Debug>(result: Result<T, StoreError>) -> StoreErrorKind {
    result.unwrap_err().kind()
}

fn block_on<T>(future: impl Future<Output = T>) -> T {
    tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap().block_on(future)
}

/// Offsets that are often at or next to a chunk boundary.
fn offset() -> impl Strategy<Value = u64> {
    prop_oneof![0..4 * CHUNK, (0..5_u64, 0..3_u64).prop_map(|(chunk, near)| (chunk * CHUNK + near).saturating_sub(1))]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(96))]

    #[test]
    fn a_range_is_that_of_the_plaintext_or_corrupt_if_the_object_is_too_short(
        length in offset(),
        ranges in prop::collection::vec((offset(), offset()), 1..8),
        keys in prop::sample::select(vec![(None, None), (None, Some("key")), (Some("key"), Some("key"))]),
    ) {
        block_on(async {
            let (fixture, plaintext) = (Fixture::new(), data(length));
            fixture.open(keys.0).put(NAME, plaintext.clone()).await.unwrap();
            let warm = fixture.open(keys.1);
            assert_eq!(warm.get(NAME).await.unwrap(), plaintext);
            assert!(Store::is_stored_size_of(warm.head(NAME).await.unwrap().stored_bytes, length));
            for (a, b) in ranges.into_iter().filter(|(a, b)| a != b) {
                let range = a.min(b)..a.max(b);
                let expected = plaintext.get(range.start as usize..range.end as usize).ok_or(Corrupt);
                for store in [&warm, &fixture.open(keys.1)] {
                    let read = store.get_range(NAME, range.clone()).await;
                    assert_eq!(read.as_deref().map_err(StoreError::kind), expected);
                }
            }
        });
    }

    #[test]
    fn a_truncated_extended_or_changed_object_is_corrupt(length in offset(), at in any::<prop::sample::Index>(), bit in 0..8) {
        block_on(async {
            let fixture = Fixture::new();
            let store = fixture.encrypted();
            store.put(NAME, data(length)).await.unwrap();
            let stored = fs::read(fixture.object(NAME)).unwrap();
            let flipped = |at: usize| {
                let mut bytes = stored.clone();
                bytes[at] ^= 1_u8 << bit;
                bytes
            };
            let without_last_chunk = stored.len() - (length % CHUNK) as usize - 16;
            for damaged in [
                stored[..at.index(stored.len()).max(MAGIC.len())].to_vec(),
                stored[..without_last_chunk].to_vec(),
                [&stored[..], &[0]].concat(),
                flipped(at.index(stored.len())),
                flipped(at.index(HEADER_BYTES)),
            ] {
                fs::write(fixture.object(NAME), damaged).unwrap();
                assert_eq!(kind(store.get(NAME).await), Corrupt);
            }
        });
    }

    #[test]
    fn the_pieces_in_which_bytes_are_written_and_received_do_not_matter(
        length in offset(), written in 1..40_000_usize, received in 1..40_000_usize,
    ) {
        let (key, plaintext) = (SecretKey::generate(), data(length));
        let (mut encryptor, mut stored) = (Encryptor::new(&key, NAME), Vec::new());
        for piece in plaintext.chunks(written) {
            encryptor.push(piece);
            stored.extend(encryptor.take_finished());
        }
        stored.extend(encryptor.finish());
        prop_assert_eq!(stored.len() as u64, stored_size(length));
        let Ok(Encoding::Encrypted(header)) = Encoding::of(&stored) else { panic!("the header is invalid") };
        let mut body = Body::default();
        stored.chunks(received).for_each(|piece| body.push(Bytes::copy_from_slice(piece)));
        prop_assert_eq!(ObjectCipher::for_header(&key, &header, NAME).unwrap().decrypt_all(body).unwrap(), plaintext);
    }

    #[test]
    fn arbitrary_bytes_and_ranges_never_panic(
        kept in 0..=HEADER_BYTES,
        bytes in prop::collection::vec(any::<u8>(), 0..200),
        range in (prop_oneof![0..300_u64, any::<u64>()], prop_oneof![0..300_u64, any::<u64>()]),
    ) {
        drop(KeyFile::parse(Path::new("key"), &String::from_utf8_lossy(&bytes)));
        block_on(async {
            let fixture = Fixture::new();
            let store = fixture.encrypted();
            store.put(NAME, data(1)).await.unwrap();
            let stored = fs::read(fixture.object(NAME)).unwrap();
            fs::write(fixture.object(NAME), [&stored[..kept], &bytes].concat()).unwrap();
            drop((store.get(NAME).await, store.get_range(NAME, range.0..range.1).await));
            fs::write(&fixture.ring()[0], &bytes).unwrap();
            assert_eq!(kind(fixture.encrypted().put(NAME, data(1)).await), Key);
        });
    }
}

#[tokio::test(start_paused = true)]
async fn a_header_costs_one_request_per_object_and_none_without_a_key_file() {
    for (key_file, expected) in [(None, [1, 1]), (Some("key"), [2, 1])] {
        let fixture = Fixture::new();
        let store = fixture.open(key_file);
        store.put("first", data(1)).await.unwrap();
        let before = store.requests();
        store.put(NAME, data(3 * CHUNK)).await.unwrap();
        assert_eq!(store.requests() - before, 1);
        for requests in expected {
            let before = store.requests();
            store.get_range(NAME, 2 * CHUNK..2 * CHUNK + 9).await.unwrap();
            assert_eq!(store.requests() - before, requests);
        }
    }
}

#[tokio::test]
async fn a_cached_header_of_a_replaced_object_is_not_used() {
    let (fixture, plaintext) = (Fixture::new(), data(3 * CHUNK));
    let reader = fixture.encrypted();
    for key_file in [None, Some("key"), Some("key")] {
        fixture.open(key_file).put(NAME, plaintext.clone()).await.unwrap();
        assert_eq!(reader.get_range(NAME, 20_000..20_100).await.unwrap(), plaintext[20_000..20_100]);
    }
}

#[tokio::test]
async fn an_object_under_another_name_is_corrupt() {
    let fixture = Fixture::new();
    fixture.encrypted().put("a", data(9)).await.unwrap();
    fs::rename(fixture.object("a"), fixture.object("b")).unwrap();
    assert_eq!(kind(fixture.encrypted().get("b").await), Corrupt);
}

#[tokio::test]
async fn a_wrong_or_missing_key_is_a_key_error_for_reads_writes_and_deletes() {
    let fixture = Fixture::new();
    fixture.encrypted().put(NAME, data(3 * CHUNK)).await.unwrap();
    KeyFile::generate(&fixture.path("wrong")).unwrap();
    for (key_file, named) in [(Some("wrong"), "/wrong"), (Some("absent"), "/absent"), (None, "--key-file")] {
        let store = fixture.open(key_file);
        for result in [
            store.get(NAME).await.map(drop),
            store.get_range(NAME, CHUNK..CHUNK + 1).await.map(drop),
            store.put("new", data(1)).await,
            store.upload("new", u64::MAX).await.map(drop),
            store.delete(NAME).await,
        ] {
            let error = result.unwrap_err();
            assert!(error.kind() == Key && error.to_string().contains(named), "{error:?}");
        }
    }
    assert_eq!(fixture.encrypted().list("").await.unwrap().len(), 1);
    assert_eq!(fixture.ring().len(), 1);
}

#[tokio::test]
async fn a_backup_writes_nothing_into_the_mount_point_of_a_share_that_is_briefly_away() {
    let fixture = Fixture::new();
    let store = Store::open(&format!("file://{}", fixture.path("store").display()), StoreOptions::default()).unwrap();
    store.put("before", data(1)).await.unwrap();
    fs::rename(fixture.path("store"), fixture.path("share")).unwrap();
    fs::create_dir(fixture.path("store")).unwrap();
    assert_eq!([kind(store.put(NAME, data(1)).await), kind(store.delete("before").await)], [Unavailable; 2]);
    fs::rename(fixture.path("share"), fixture.path("store")).unwrap();
    store.put(NAME, data(1)).await.unwrap();
}

#[tokio::test]
async fn a_lost_key_ring_is_a_key_error() {
    let fixture = Fixture::new();
    fixture.encrypted().put(NAME, data(9)).await.unwrap();
    fs::remove_dir_all(fixture.object("keyring")).unwrap();
    assert_eq!(kind(fixture.encrypted().get(NAME).await), Key);
    assert_eq!(kind(fixture.open(None).get_range(NAME, 1..2).await), Key);
}

#[tokio::test(start_paused = true)]
async fn a_running_node_without_a_key_notices_that_the_store_became_encrypted() {
    let fixture = Fixture::new();
    let (reader, writer) = (fixture.open(None), fixture.open(None));
    writer.put("old", data(9)).await.unwrap();
    reader.get("old").await.unwrap();
    fixture.encrypted().put(NAME, data(3 * CHUNK)).await.unwrap();
    assert_eq!(kind(reader.get_range(NAME, CHUNK..CHUNK + 1).await), Key);
    tokio::time::advance(limits::KEY_RING_MAX_AGE).await;
    assert_eq!(kind(writer.put("new", data(9)).await), Key);
    assert_eq!(fixture.encrypted().get("old").await.unwrap(), data(9));
}

#[tokio::test(start_paused = true)]
async fn a_write_relies_on_the_listing_of_a_check_unless_the_ring_has_changed() {
    let fixture = Fixture::new();
    let store = fixture.encrypted();
    let requests_after_check = async |name| {
        tokio::time::advance(limits::KEY_RING_MAX_AGE).await;
        store.check_keys().await?;
        let before = store.requests();
        store.put(name, data(9)).await.map(|()| store.requests() - before)
    };
    store.put("first", data(9)).await.unwrap();
    assert_eq!(requests_after_check("old").await.unwrap(), 1);
    fixture.encrypted().rotate().await.unwrap();
    requests_after_check("new").await.unwrap();
    assert_ne!(fixture.data_key_of("old"), fixture.data_key_of("new"));
    fs::remove_dir_all(fixture.object("keyring")).unwrap();
    assert_eq!(kind(requests_after_check("last").await), Key);
}

#[tokio::test(start_paused = true)]
async fn a_rotation_frees_the_old_master_key_and_reaches_running_nodes() {
    let fixture = Fixture::new();
    fs::copy(fixture.path("key"), fixture.path("stale")).unwrap();
    let (node, stale) = (fixture.encrypted(), fixture.open(Some("stale")));
    node.put("old", data(9)).await.unwrap();
    let before = fs::read(fixture.object("old")).unwrap();

    let master = KeyFile::add(&fixture.path("key")).unwrap();
    assert_eq!(fixture.encrypted().rotate().await.unwrap().data_keys, 2);
    assert_eq!(Vec::from_iter(fixture.open(None).master_keys().await.unwrap()), [(master, 2)]);
    tokio::time::advance(limits::KEY_RING_MAX_AGE).await;
    node.put("new", data(7)).await.unwrap();
    assert_ne!(fixture.data_key_of("old"), fixture.data_key_of("new"));
    assert_eq!(fs::read(fixture.object("old")).unwrap(), before);

    assert_eq!(kind(stale.get("old").await), Key);
    assert_eq!(kind(stale.rotate().await), Key);
    fixture.keep_newest("key", "stale");
    assert_eq!((stale.get("old").await.unwrap(), stale.get("new").await.unwrap()), (data(9), data(7)));
}

#[tokio::test]
async fn spare_keys_outlast_a_rotation_with_the_wrong_file_and_undo_it() {
    let fixture = Fixture::new();
    fixture.node("stale").put("first", data(1)).await.unwrap();
    fixture.node("node").check_keys().await.unwrap();
    let spare = fixture.path("node/keyring").join(fixture.ring()[0].file_name().unwrap());
    fs::write(&spare, "").unwrap();
    fixture.node("node").check_keys().await.unwrap();
    assert!(!fs::read(spare).unwrap().is_empty());
    KeyFile::add(&fixture.path("key")).unwrap();
    fixture.encrypted().rotate().await.unwrap();
    fixture.node("node").put("second", data(2)).await.unwrap();
    assert_eq!(fs::read_dir(fixture.path("node/keyring")).unwrap().count(), 4);

    fs::copy(fixture.path("key"), fixture.path("wrong")).unwrap();
    KeyFile::add(&fixture.path("wrong")).unwrap();
    let wrong = || fixture.open(Some("wrong"));
    wrong().rotate().await.unwrap();
    wrong().put("third", data(3)).await.unwrap();
    assert_eq!(kind(fixture.encrypted().get("first").await), Key);
    assert_eq!(fixture.node("node").get("first").await.unwrap(), data(1));
    assert_eq!(kind(fixture.node("node").put("fourth", data(4)).await), Key);

    let ring = fixture.ring();
    assert_eq!(kind(fixture.node("empty").undo_rotation(true).await), Key);
    assert_eq!(kind(fixture.node("stale").undo_rotation(false).await), Key);
    assert_eq!(fixture.ring(), ring);
    for restored in [2, 0] {
        assert_eq!(fixture.node("node").undo_rotation(false).await.unwrap(), restored);
    }
    assert_eq!(fixture.encrypted().rotate().await.unwrap().data_keys, 3);
    assert_eq!(fixture.encrypted().get("second").await.unwrap(), data(2));
    assert_eq!(kind(fixture.encrypted().get("third").await), Corrupt);
    assert_eq!(kind(wrong().verify_keys().await), Key);
    assert_eq!(wrong().rotate().await.unwrap().data_keys, 5);
    assert_eq!(wrong().get("third").await.unwrap(), data(3));
}

#[tokio::test]
async fn spare_keys_follow_the_key_file_and_outlast_the_return_of_the_previous_one() {
    let fixture = Fixture::new();
    fixture.node("node").put("old", data(1)).await.unwrap();
    fs::copy(fixture.path("key"), fixture.path("previous")).unwrap();
    KeyFile::add(&fixture.path("key")).unwrap();
    fixture.encrypted().rotate().await.unwrap();
    fixture.node("node").put("new", data(2)).await.unwrap();
    fs::copy(fixture.path("previous"), fixture.path("key")).unwrap();
    assert_eq!(fixture.node("node").undo_rotation(false).await.unwrap(), 2);
    assert_eq!(fixture.encrypted().get("new").await.unwrap(), data(2));

    KeyFile::add(&fixture.path("key")).unwrap();
    fixture.encrypted().rotate().await.unwrap();
    fixture.keep_newest("key", "key");
    fixture.node("node").check_keys().await.unwrap();
    assert_eq!(kind(fixture.open_with(Some("previous"), Some(fixture.path("node"))).get("old").await), Key);
}

#[tokio::test]
async fn a_spare_key_does_not_hide_a_damaged_ring() {
    let fixture = Fixture::new();
    fixture.node("node").put(NAME, data(9)).await.unwrap();
    fs::write(fixture.ring().remove(0), "").unwrap();
    assert_eq!(kind(fixture.node("node").put(NAME, data(9)).await), Key);
    assert_eq!(kind(fixture.node("node").undo_rotation(false).await), Key);
}

#[tokio::test]
async fn a_rotation_that_was_interrupted_can_be_repeated() {
    let fixture = Fixture::new();
    fixture.encrypted().put(NAME, data(9)).await.unwrap();
    let old = fixture.ring().remove(0);
    let wrapped = fs::read(&old).unwrap();
    let master = KeyFile::add(&fixture.path("key")).unwrap();
    fixture.encrypted().rotate().await.unwrap();
    fs::write(old, wrapped).unwrap();
    assert_eq!(fixture.encrypted().master_keys().await.unwrap().len(), 2);
    fixture.encrypted().rotate().await.unwrap();
    assert_eq!(Vec::from_iter(fixture.encrypted().master_keys().await.unwrap()), [(master, 3)]);
    assert_eq!(fixture.encrypted().get(NAME).await.unwrap(), data(9));
}

#[tokio::test]
async fn a_rotation_changes_nothing_without_a_ring_or_without_the_old_master_key() {
    let fixture = Fixture::new();
    assert_eq!(kind(fixture.encrypted().rotate().await), Key);
    fixture.encrypted().put(NAME, data(9)).await.unwrap();
    let ring = fixture.ring();
    KeyFile::add(&fixture.path("key")).unwrap();
    fixture.keep_newest("key", "key");
    assert_eq!(kind(fixture.encrypted().rotate().await), Key);
    assert_eq!(fixture.ring(), ring);
}

#[tokio::test]
async fn racing_first_writes_and_rotations_lose_no_data_key() {
    for _ in 0..10 {
        let fixture = &Fixture::new();
        let write = |at: u64| async move { fixture.encrypted().put(&format!("o/{at}"), data(at)).await.unwrap() };
        join_all((0..4).map(write)).await;
        for copy in ["two", "three"] {
            KeyFile::add(&fixture.path("key")).unwrap();
            fs::copy(fixture.path("key"), fixture.path(copy)).unwrap();
        }
        // The rotation with the older file may be refused.
        let rotate = |file| async move { drop(fixture.open(Some(file)).rotate().await) };
        tokio::join!(join_all(["two", "three", "two"].map(rotate)), join_all((4..8).map(write)));
        fixture.encrypted().rotate().await.unwrap();
        fixture.keep_newest("key", "newest");
        for at in 0..8 {
            assert_eq!(fixture.open(Some("newest")).get(&format!("o/{at}")).await.unwrap(), data(at));
        }
    }
}

#[tokio::test]
async fn concurrent_first_writes_of_one_node_create_one_data_key() {
    let fixture = Fixture::new();
    let store = &fixture.encrypted();
    join_all(["a", "b", "c"].map(|name| async move { store.put(name, data(9)).await.unwrap() })).await;
    assert_eq!(fixture.ring().len(), 1);
}

#[tokio::test]
async fn an_upload_in_parts_reads_back() {
    let plaintext = data(limits::PART_BYTES as u64 + 5);
    for key_file in [None, Some("key")] {
        let fixture = Fixture::new();
        let store = fixture.open(key_file);
        let mut upload = store.upload(NAME, plaintext.len() as u64).await.unwrap();
        for piece in plaintext.chunks(1_000_003) {
            upload.push(piece).await.unwrap();
        }
        upload.finish().await.unwrap();
        assert!(store.get(NAME).await.unwrap() == plaintext);
        assert_eq!(fs::read(fixture.object(NAME)).unwrap().starts_with(MAGIC), key_file.is_some());
    }
}

#[tokio::test]
async fn a_listing_has_relative_names_and_the_key_ring_is_out_of_reach() {
    let fixture = Fixture::new();
    let store = fixture.encrypted();
    for name in ["a/b/2", "a/1", "ab/3"] {
        store.put(name, data(9)).await.unwrap();
    }
    let names = async |dir| Vec::from_iter(store.list(dir).await.unwrap().into_iter().map(|object| object.name));
    assert_eq!(names("a").await, ["1", "b/2"]);
    assert_eq!(names("").await, ["a/1", "a/b/2", "ab/3"]);
    assert!(names("keyring").await.is_empty() && names("none/").await.is_empty());
    assert_eq!(kind(store.delete("keyring/x").await), Denied);
    store.delete("a/1").await.unwrap();
    store.delete("a/1").await.unwrap();
    assert_eq!(kind(store.get("a/1").await), Missing);
}

#[tokio::test]
async fn a_missing_directory_is_unavailable_and_is_not_recreated() {
    for key_file in [None, Some("key")] {
        let fixture = Fixture::new();
        let running = fixture.open(key_file);
        running.put(NAME, data(9)).await.unwrap();
        fs::rename(fixture.path("store"), fixture.path("away")).unwrap();
        let started = fixture.open(key_file);
        for store in [&running, &started] {
            assert_eq!(kind(store.get(NAME).await), Unavailable);
            assert_eq!(kind(store.get_range(NAME, 0..1).await), Unavailable);
            assert_eq!(kind(store.put(NAME, data(1)).await), Unavailable);
            assert_eq!(kind(store.delete(NAME).await), Unavailable);
            assert_eq!(kind(store.list("shard").await), Unavailable);
        }
        assert!(!fixture.path("store").exists());
        fs::rename(fixture.path("away"), fixture.path("store")).unwrap();
        assert_eq!(started.get(NAME).await.unwrap(), data(9));
    }
}

#[test]
fn a_key_file_is_private_is_never_overwritten_and_keeps_its_keys() {
    let fixture = Fixture::new();
    let path = fixture.path("key");
    let first = KeyFile::read(&path).unwrap().names().next().unwrap();
    assert_eq!(kind(KeyFile::generate(&path)), Key);
    let second = KeyFile::add(&path).unwrap();
    assert_eq!(Vec::from_iter(KeyFile::read(&path).unwrap().names()), [second, first]);
    assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
}

#[test]
fn an_invalid_key_file_is_reported_without_its_contents() {
    let digits = "5a".repeat(32);
    for text in [String::new(), digits.clone(), format!("1 {digits}0"), format!("1 {digits}\n2 {digits}")] {
        let message = KeyFile::parse(Path::new("/etc/key"), &text).unwrap_err().to_string();
        assert!(message.contains("/etc/key") && !message.contains("5a5a"), "{message}");
    }
}

#[test]
fn an_error_document_is_reduced_to_its_code_and_message() {
    let document = "403 Forbidden: <?xml version=\"1.0\"?><Error><Code>SignatureDoesNotMatch</Code><Message>No match.</Message>\
                    <CanonicalRequest>x-amz-security-token:secret</CanonicalRequest></Error>";
    assert_eq!(
        crate::failure::describe(&std::io::Error::other(document)),
        "403 Forbidden: SignatureDoesNotMatch: No match."
    );
}

#[tokio::test]
#[ignore = "needs root"]
async fn what_root_writes_to_a_directory_belongs_to_its_owner() {
    let fixture = Fixture::new();
    chown(fixture.path("store"), Some(1234), Some(1234)).unwrap();
    fixture.encrypted().put("a/b/c", Bytes::from_static(b"text")).await.unwrap();
    for path in ["a", "a/b", "a/b/c", "keyring"].map(|name| fixture.object(name)).into_iter().chain(fixture.ring()) {
        assert_eq!(path.metadata().unwrap().uid(), 1234, "{}", path.display());
    }
    chown(fixture.path("store"), Some(0), None).unwrap();
    fs::set_permissions(fixture.path("store"), fs::Permissions::from_mode(0o2775)).unwrap();
    fixture.encrypted().put("d/e", Bytes::from_static(b"text")).await.unwrap();
    assert_eq!(fixture.object("d").metadata().unwrap().mode() & 0o777, 0o775);
}
