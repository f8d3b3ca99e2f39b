//! Tests of `millpond-store` that need an S3 server: requests, error kinds and outages.

use std::path::PathBuf;

use bytes::Bytes;
use futures_util::future::join_all;
use millpond_store::StoreErrorKind::{Corrupt, Denied, Key, Missing, Unavailable};
use millpond_store::{KeyFile, Profile, Store, StoreOptions};
use tempfile::TempDir;

use crate::harness::outage::ProxyMode;
use crate::harness::s3::TestBucket;

const NAME: &str = "shard/1/object";

fn open(url: &str, variables: &[(String, String)], key_file: Option<PathBuf>) -> Store {
    let options = StoreOptions { key_file, profile: Profile::Tier, ..StoreOptions::default() };
    Store::open_with_variables(url, options, variables).unwrap()
}

fn key_file(dir: &TempDir) -> Option<PathBuf> {
    let path = dir.path().join("key");
    KeyFile::generate(&path).unwrap();
    Some(path)
}

fn data() -> Bytes {
    (0..100_000_u32).map(|at| (at % 251) as u8).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ranges_in_a_bucket_take_one_request_and_one_for_the_header_of_an_encrypted_object() {
    let dir = tempfile::tempdir().unwrap();
    for (key, first_read) in [(None, 1), (key_file(&dir), 2)] {
        let bucket = TestBucket::start().await;
        let store = open(&bucket.url(), &bucket.variables(), key);
        store.put(NAME, data()).await.unwrap();
        for (range, requests) in [(50_000..50_010, first_read), (0..1, 1), (16_000..100_000, 1)] {
            let before = store.requests();
            let read = store.get_range(NAME, range.start as u64..range.end as u64).await.unwrap();
            assert!(read == data()[range]);
            assert_eq!(store.requests() - before, requests);
        }
        for range in [99_999..100_001, 500_000..500_001] {
            let error = store.get_range(NAME, range).await.unwrap_err();
            assert_eq!(error.kind(), Corrupt, "{error}");
        }
        let listed = store.list("shard").await.unwrap();
        assert!(
            listed[0].name == "1/object" && Store::is_stored_size_of(listed[0].stored_bytes, 100_000),
            "{listed:?}"
        );
        store.delete(NAME).await.unwrap();
        store.delete(NAME).await.unwrap();
        assert_eq!(store.get_range(NAME, 0..1).await.unwrap_err().kind(), Missing);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_running_reader_without_a_key_recognizes_ciphertext_in_a_bucket() {
    let (bucket, dir) = (TestBucket::start().await, tempfile::tempdir().unwrap());
    let reader = open(&bucket.url(), &bucket.variables(), None);
    assert!(reader.list("").await.unwrap().is_empty());
    open(&bucket.url(), &bucket.variables(), key_file(&dir)).put(NAME, data()).await.unwrap();
    assert_eq!(reader.get_range(NAME, 50_000..50_010).await.unwrap_err().kind(), Key);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn refused_credentials_are_not_retried_and_a_missing_bucket_is_not_a_missing_object() {
    let bucket = TestBucket::start().await;
    let wrong = [bucket.variables(), vec![("AWS_SECRET_ACCESS_KEY".to_owned(), "wrong-secret".to_owned())]].concat();
    let store = open(&bucket.url(), &wrong, None);
    let error = store.get(NAME).await.unwrap_err();
    assert_eq!((error.kind(), store.requests()), (Denied, 1), "{error}");
    assert!(
        error.to_string().contains("SignatureDoesNotMatch") && !error.to_string().contains("wrong-secret"),
        "{error}"
    );

    let error = open("s3://no-such-bucket", &bucket.variables(), None).get(NAME).await.unwrap_err();
    assert_eq!(error.kind(), Unavailable, "{error}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reads_fail_after_one_timeout_during_an_outage_and_succeed_after_it() {
    let (mut bucket, dir) = (TestBucket::start().await, tempfile::tempdir().unwrap());
    let running = open(&bucket.url(), &bucket.variables(), key_file(&dir));
    running.put(NAME, data()).await.unwrap();
    let started = open(&bucket.url(), &bucket.variables(), None);
    for (mode, cause) in [(ProxyMode::Refuse, "Connection refused"), (ProxyMode::Hang, "timed out")] {
        bucket.set_mode(mode).await;
        let reads = [&running, &started].repeat(4).into_iter().map(|store| store.get_range(NAME, 50_000..50_010));
        for error in join_all(reads).await.into_iter().map(Result::unwrap_err) {
            assert!(error.kind() == Unavailable && error.to_string().contains(cause), "{error:?}");
        }
        // Nothing is tried twice. A store that has not listed its key ring yet also sends a probe.
        assert!(bucket.connections() <= 4 + 4 * 2, "{mode:?}: {} connections for eight reads", bucket.connections());
    }
    bucket.set_mode(ProxyMode::Forward).await;
    assert!(running.get(NAME).await.unwrap() == data());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_store_whose_listings_are_slow_can_be_written_and_listed() {
    let mut bucket = TestBucket::start().await;
    bucket.set_mode(ProxyMode::SlowListings).await;
    let store = open(&bucket.url(), &bucket.variables(), None);
    store.put(NAME, data()).await.unwrap();
    assert_eq!(store.list("shard").await.unwrap().len(), 1);
    let before = store.requests();
    store.put(NAME, data()).await.unwrap();
    assert_eq!(store.requests() - before, 1, "the key ring was listed again");
    assert!(store.responds().await);
    bucket.set_mode(ProxyMode::Refuse).await;
    assert!(!store.responds().await);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_listing_of_the_tier_has_the_configured_timeout_and_its_error_names_the_setting() {
    let mut bucket = TestBucket::start().await;
    bucket.set_mode(ProxyMode::SlowListings).await;
    let variables = [bucket.variables(), vec![("AWS_TIMEOUT".to_owned(), "2s".to_owned())]].concat();
    let error = open(&bucket.url(), &variables, None).list("shard").await.unwrap_err();
    assert!(error.to_string().contains("AWS_TIMEOUT"), "{error}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_open_store_uses_a_renewed_secret_and_keeps_it_while_its_file_is_rewritten() {
    let (bucket, dir) = (TestBucket::start().await, tempfile::tempdir().unwrap());
    let (file, mut variables) = (dir.path().join("secret"), bucket.variables());
    let (name, secret) = variables.pop().unwrap();
    variables.push((name + "_FILE", file.display().to_string()));
    std::fs::write(&file, "expired").unwrap();
    let store = open(&bucket.url(), &variables, None);
    assert_eq!(store.get(NAME).await.unwrap_err().kind(), Denied);
    for content in [secret.as_str(), ""] {
        std::fs::write(&file, content).unwrap();
        assert_eq!(store.get(NAME).await.unwrap_err().kind(), Missing);
    }
}
