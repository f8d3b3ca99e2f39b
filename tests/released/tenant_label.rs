//! Multi-tenant queries during an upgrade from a release that does not support the `__tenant_id__` label.

use hyper::Method;

use crate::harness::{TestCluster, WAIT_TIMEOUT, wait_until};
use crate::release::{Release, this_build};
use crate::{JSON, PUSH, streams};

const LABEL: &str = "__tenant_id__";
const ALL: &str = "query_range?query=%7Bapp%3D~%22.%2B%22%7D";
const BY_TENANT: [&str; 2] = ["query_range?query=%7B__tenant_id__%3D%22a%22%7D", "label/__tenant_id__/values"];

/// Queries both tenants, and retries until every shard has a leader. Returns the status and the body.
async fn search(world: &TestCluster, id: u64, path: &str) -> (u16, String) {
    let url = format!("{}/loki/api/v1/{path}", world.url(id));
    wait_until("the query gets a status other than 503", WAIT_TIMEOUT, || async {
        let answer = world.client.request(Method::GET, &url, &[("x-scope-orgid", "a|b")], "".into()).await.unwrap();
        if answer.status == 503 { Err(answer.text()) } else { Ok((answer.status.as_u16(), answer.text())) }
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs the binaries of earlier releases; see CONTRIBUTING.md"]
async fn the_tenant_label_is_rejected_until_the_upgrade_is_finished() {
    let old = Release::by_commit("08dfb7d").binary();
    let mut world = TestCluster::start_with(&old, |plan| plan.shards = 4).await;
    for tenant in ["a", "b"] {
        let push = streams((0..20).map(|at| format!("app-{tenant}{at}")));
        assert_eq!(world.post_with(1, PUSH, &[JSON, ("x-scope-orgid", tenant)], push).await.status, 204);
    }
    wait_until("the release has raised its new cluster to its own version", WAIT_TIMEOUT, || async {
        let (status, text) = search(&world, 1, ALL).await;
        if status == 200 { Ok(()) } else { Err(text) }
    })
    .await;
    for upgraded in 1..=3 {
        world.switch_to(upgraded, this_build()).await;
        for id in 1..=3 {
            let (_, text) = search(&world, id, ALL).await;
            assert!(text.matches("\"app\":").count() == 40 && !text.contains(LABEL), "node {id}: {text}");
        }
        for path in BY_TENANT {
            let (status, text) = search(&world, upgraded, path).await;
            assert!(status == 409 && text.contains("upgrade finish"), "{path}: {status} {text}");
        }
    }
    wait_until("the label is available", WAIT_TIMEOUT, || async {
        let finished = world.post_with(1, "/api/v1/upgrade/finish", &[JSON], "{}").await;
        let (_, text) = search(&world, 2, BY_TENANT[0]).await;
        (text.matches(LABEL).count() == 20).then_some(()).ok_or(format!("{}; {text}", finished.text()))
    })
    .await;
}
