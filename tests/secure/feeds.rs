//! Feeds and consumer groups with authentication: roles, selectors, tenants and the audit log.

use millpond_api::kafka::{FEEDS_PATH, GROUP_PATH, GROUPS_PATH, GroupList};
use millpond_testbed::local::LocalClusterSpec;

use super::audit::wait_for_audit_records;
use super::*;
use crate::feeds::{commit, connect, counted, start_with_kafka};
use crate::harness::MILLPOND;

const TEAM: &str = r#"{team="a"}"#;

#[tokio::test(flavor = "multi_thread")]
async fn a_reader_sees_the_groups_of_its_tenant_and_selector_and_only_an_admin_changes_them() {
    let spec =
        LocalClusterSpec { nodes: 1, shards: 1, secure: true, ..LocalClusterSpec::three(MILLPOND.into(), "".into()) };
    let world = start_with_kafka(TestCluster::from_spec(spec), "").await;
    let send = async |secret: &str, method: Method, path: &str, body: &str| {
        send_request(&world, world.cluster.token_credentials(secret).unwrap(), method, path, body).await
    };
    let holder = async |name: &str, role: &str, tenant: &str, select: Option<&str>| {
        token(&world, json!({"name": name, "roles": [role], "tenants": [tenant], "select": select})).await
    };
    let (owner, stranger) =
        (holder("owner", "admin", "acme", None).await, holder("stranger", "admin", "other", None).await);
    let (reader, narrow) =
        (holder("reader", "read", "acme", None).await, holder("narrow", "read", "acme", Some(TEAM)).await);
    for admin in [&owner, &stranger] {
        assert_eq!(send(admin, Method::POST, PUSH, &push(&[("a", "web", "1"), ("b", "web", "2")])).await.0, 204);
    }
    let (feed, body) = (format!("{FEEDS_PATH}/web"), json!({"query": r#"{app="web"}"#}).to_string());
    assert_eq!(send(&owner, Method::PUT, &feed, &body).await.0, 200);
    for secret in [&reader, &narrow, &stranger] {
        let mut client = connect(&world, 1).await;
        client.login("token", secret).await.unwrap().unwrap();
        commit(&mut client, "billing", "web", 0).await;
    }

    let group = format!("{GROUP_PATH}?name=billing");
    let (whole, of_team, of_other) = (("acme", "", counted(2)), ("acme", TEAM, counted(1)), ("other", "", counted(0)));
    for (secret, expected) in
        [(&reader, vec![whole, of_team.clone()]), (&narrow, vec![of_team]), (&stranger, vec![of_other])]
    {
        for path in [GROUPS_PATH, &group] {
            let list: GroupList = serde_json::from_str(&send(secret, Method::GET, path, "").await.1).unwrap();
            let seen = list.groups.iter().map(|group| (&*group.tenant, &*group.selector, group.topics[0].lag.clone()));
            assert_eq!(Vec::from_iter(seen), expected);
        }
        assert_eq!(send(secret, Method::GET, FEEDS_PATH, "").await.1.contains("web"), *secret != stranger);
    }
    for secret in [&reader, &stranger] {
        let credentials = world.cluster.token_credentials(secret).unwrap().tenant("acme").unwrap();
        for (method, path) in [(Method::PUT, &feed), (Method::DELETE, &feed), (Method::DELETE, &group)] {
            assert_eq!(send_request(&world, credentials.clone(), method, path, &body).await.0, 403, "{path}");
        }
    }

    let of_team = format!("{group}&selector=%7Bteam%3D%22a%22%7D");
    for (path, status) in [(&of_team, 200), (&of_team, 404), (&group, 200), (&feed, 200)] {
        assert_eq!(send(&owner, Method::DELETE, path, "").await.0, status, "{path}");
    }
    let texts = ["create the feed web of tenant acme", "delete the feed web of", "without a selector of tenant acme"];
    wait_for_audit_records(&world, &texts).await;
}
