//! A restricted admin cannot grant or change anything beyond its own permissions.

use super::*;

#[tokio::test(flavor = "multi_thread")]
async fn an_admin_of_a_tenant_manages_only_that_tenant_and_only_until_it_expires() {
    let mut world = TestCluster::prepare_secure(1);
    world.start_all().await;
    let root = world.cluster.credentials().unwrap();
    let acme = token_credentials(
        &world,
        json!({"name": "acme", "roles": ["admin"], "tenants": ["acme"], "expires_in": 3_600}),
    )
    .await;
    token(&world, json!({"name": "globex", "roles": ["write"], "tenants": ["globex"]})).await;
    let post = async |credentials: &Credentials, path: &str, body: Value| {
        send_request(&world, credentials.clone(), Method::POST, &format!("/api/v1/{path}"), &body.to_string()).await
    };
    let get = async |path: &str| send_request(&world, acme.clone(), Method::GET, path, "").await.1;

    for (tenants, expires_in, status, expected_text) in [
        (json!([]), json!(60), 403, "more access than its own"),
        (json!(["acme", "globex"]), json!(60), 403, "more access than its own"),
        (json!(["acme"]), json!(null), 403, "lasts longer"),
        (json!(["acme"]), json!(7_200), 403, "lasts longer"),
        (json!(["acme"]), json!(60), 200, "mpt_"),
    ] {
        let request = json!({"name": "reader", "roles": ["read"], "tenants": tenants, "expires_in": expires_in});
        let response = post(&acme, "tokens", request).await;
        assert!(response.0 == status && response.1.contains(expected_text), "{tenants} {expires_in}: {response:?}");
    }
    let listed = get("/api/v1/tokens").await;
    assert!(listed.contains("reader") && !listed.contains("globex"), "{listed}");
    let of_another = post(&acme, "tokens/globex/revoke", json!({})).await;
    assert_eq!((of_another.0, &of_another), (403, &post(&acme, "tokens/none/revoke", json!({})).await));
    assert_eq!(post(&acme, "tokens/reader/revoke", json!({})).await.0, 200);

    let limit = async |credentials: &Credentials, tenant: &str, limits: Value| {
        post(credentials, "tenants", json!({"tenant": tenant, "limits": limits})).await.0
    };
    for tenant in ["acme", "globex"] {
        assert_eq!(limit(&root, tenant, json!({"streams": 10})).await, 200);
    }
    assert_eq!(limit(&acme, "globex", json!({"streams": 1})).await, 403);
    assert_eq!(limit(&acme, "acme", json!({"streams": 11})).await, 403);
    assert_eq!(limit(&acme, "acme", Value::Null).await, 403);
    assert_eq!(limit(&acme, "acme", json!({"streams": 9})).await, 200);
    let listed = get("/api/v1/tenants").await;
    assert!(listed.contains("acme") && !listed.contains("globex"), "{listed}");

    let narrowed =
        token_credentials(&world, json!({"name": "team", "roles": ["read", "operate"], "select": "{team=\"a\"}"}))
            .await;
    let url = format!("file://{}", world.dir.path().join("copy").display());
    assert_eq!(post(&narrowed, "backup", json!({ "url": url })).await.0, 403);
    // An admin that revokes its own token gets a success response.
    assert_eq!(post(&acme, "tokens/acme/revoke", json!({})).await.0, 200);
}
