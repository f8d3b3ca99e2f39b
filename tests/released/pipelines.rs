//! The formats of cluster version 9, and that an earlier cluster does not use them.

use hyper::Method;
use millpond_api::pipelines::PIPELINE_PATH;

use crate::harness::{TestCluster, repository};
use crate::release::prepare_node;

const SOURCE: &str = "[[stages]]\nkind = 'redact'\nbuiltin = ['email']\n";
const STREAM: &str = r#"{app="mail"}"#;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_pipeline_is_refused_until_the_upgrade_is_finished() {
    let mut world = prepare_node(&repository().join("tests/golden/version-8.tar.zst"));
    world.start_node(1).await;
    let (status, text) = world.exchange(1, Method::PUT, PIPELINE_PATH, SOURCE).await;
    assert!(status == 409 && text.contains("upgrade finish"), "{status}: {text}");
    world.store(1, STREAM, &["before ann@example.com".to_owned()]).await;

    world.run(&["upgrade", "finish", "--node", &world.url(1)]).await;
    assert_eq!(world.exchange(1, Method::PUT, PIPELINE_PATH, SOURCE).await.0, 200);
    world.store(1, STREAM, &["after ann@example.com".to_owned()]).await;
    assert_eq!(world.query(1, STREAM).await, ["before ann@example.com", "after [REDACTED]"]);
}

/// The fixture is a killed node with a backup. Its pipeline drops lines with `noise` and redacts e-mail addresses. Its WAL ends with a
/// part that the pipeline has emptied.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stored_pipeline_still_applies_and_its_backup_is_restored() {
    let mut world = prepare_node(&repository().join("tests/golden/version-9.tar.zst"));
    world.start_node(1).await;
    let mut restored = TestCluster::prepare_single(1);
    restored.start_all().await;
    let from = format!("file://{}", world.dir.path().join("backup").display());
    restored.run(&["restore", "--from", &from, "--to", &restored.url(1)]).await;
    for world in [&world, &restored] {
        world.store(1, STREAM, &["noise".to_owned(), "new ann@example.com".to_owned()]).await;
        let lines = world
            .run(&["query", STREAM, "--from", "2020-01-01", "--to", "now", "--raw", "--node", &world.url(1)])
            .await;
        assert_eq!(lines, "new [REDACTED]\nstored [REDACTED]\n");
    }
}
