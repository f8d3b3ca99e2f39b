//! The `__tenant_id__` label in multi-tenant queries.

use futures_util::StreamExt as _;
use hyper::Method;
use serde_json::{Value, json};
use tokio::time::timeout;
use tokio_tungstenite::connect_async;
use tokio_tungstenite::tungstenite::client::IntoClientRequest as _;

use crate::harness::{TestCluster, WAIT_TIMEOUT, now, wait_until};

const LABEL: &str = "__tenant_id__";

async fn push(world: &TestCluster, tenant: &str, labels: Value) {
    let line = json!({ "of": tenant, "n": 2 }).to_string();
    let push = json!({ "streams": [{ "stream": labels, "values": [[now().to_string(), line]] }] });
    let headers = [("content-type", "application/json"), ("x-scope-orgid", tenant)];
    assert_eq!(world.post_with(1, "/loki/api/v1/push", &headers, push.to_string()).await.status, 204);
}

/// Starts a cluster in which tenants `a`, `b` and `c` have the same stream. Tenant `b` also has a stream whose tenant label claims `a`.
async fn start_with_tenants(nodes: u64, settings: &str) -> TestCluster {
    let mut world = TestCluster::prepare_shards(nodes, 3, settings, "");
    world.start_all().await;
    for tenant in ["a", "b", "c"] {
        push(&world, tenant, json!({ "app": "web" })).await;
    }
    push(&world, "b", json!({ "app": "forged", LABEL: "a" })).await;
    world
}

fn encoded(query: &str) -> String {
    form_urlencoded::Serializer::new(String::new()).append_pair("query", query).append_pair("match[]", query).finish()
}

async fn query_as(world: &TestCluster, tenants: &str, route: &str, query: &str) -> Value {
    let url = format!("{}/loki/api/v1/{route}?{}", world.url(1), encoded(query));
    let answer = world.client.request(Method::GET, &url, &[("x-scope-orgid", tenants)], "".into()).await.unwrap();
    assert_eq!(answer.status, 200, "{route} {query}: {}", answer.text());
    serde_json::from_slice(&answer.body).unwrap()
}

/// Returns the sorted, concatenated tenant labels of the streams or series.
fn tenants_of(results: &Value) -> String {
    let label = |result: &Value| {
        let labels = result.get("stream").or(result.get("metric")).unwrap_or(result);
        labels[LABEL].as_str().unwrap_or("-").to_owned()
    };
    let mut tenants: Vec<String> = results.as_array().unwrap().iter().map(label).collect();
    tenants.sort();
    tenants.concat()
}

async fn check_queries(world: &TestCluster) {
    for (route, query, expected) in [
        ("query_range", r#"{app="web"}"#, "ab"),
        ("query_range", r#"{__tenant_id__="a"}"#, "a"),
        ("query_range", r#"{app="web", __tenant_id__!="a"}"#, "b"),
        ("query_range", r#"{app="web", __tenant_id__=~"b|c"}"#, "b"),
        ("query_range", r#"{app="web", __tenant_id__!~"b|c"}"#, "a"),
        ("query_range", r#"{__tenant_id__="c"}"#, ""),
        ("query_range", r#"{original___tenant_id__="a"}"#, "b"),
        ("query_range", r#"{app=~".+"} | __tenant_id__="a""#, "a"),
        ("query_range", r#"{app="web"} | json | __tenant_id__="b" or n > 2"#, "b"),
        ("query", r#"count_over_time({app="web"}[1h])"#, "ab"),
        ("query", r#"sum(count_over_time({app="web"}[1h]))"#, "-"),
        ("query", r#"sum by (__tenant_id__) (count_over_time({app=~".+"}[1h])) == 2"#, "b"),
        ("query", r#"sum by (__tenant_id__) (count_over_time({app="web"} | json | n = 2 [1h]))"#, "ab"),
        ("query", r#"sum by (__tenant_id__) (sum_over_time({app=~".+"} | json | unwrap n [1h])) == 2"#, "a"),
        ("index/volume", r#"{__tenant_id__=~".+"}"#, "ab"),
    ] {
        assert_eq!(tenants_of(&query_as(world, "a|b", route, query).await["data"]["result"]), expected, "{query}");
    }
    let (web, all) = (r#"{app="web"}"#, r#"{app=~".+"}"#);
    assert_eq!(tenants_of(&query_as(world, "a|b", "series", all).await["data"]), "abb");
    assert_eq!(query_as(world, "a|b", "labels", web).await["data"], json!([LABEL, "app", "service_name"]));
    assert_eq!(query_as(world, "a|b", "label/__tenant_id__/values", all).await["data"], json!(["a", "b"]));
    assert_eq!(query_as(world, "a|b", "label/original___tenant_id__/values", all).await["data"], json!(["a"]));
    assert_eq!(query_as(world, "a|b", "index/stats", web).await["streams"], 2);
    assert_eq!(query_as(world, "a|b", "index/stats", r#"{__tenant_id__="b"}"#).await["entries"], 2);
    assert!(query_as(world, "a|b", "detected_labels", web).await.to_string().contains(LABEL));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_multi_tenant_query_has_the_tenant_label_on_every_route() {
    check_queries(&start_with_tenants(3, "").await).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn sealed_records_have_the_tenant_label_too() {
    let world = start_with_tenants(1, "[limits]\nhead_age_max = \"1s\"\n").await;
    wait_until("all records are sealed", WAIT_TIMEOUT, || async {
        let stats = query_as(&world, "a|b", "query_range", r#"{app=~".+"}"#).await["data"]["stats"].take();
        let in_head = &stats["ingester"]["store"]["chunk"]["headChunkLines"];
        (in_head == 0).then_some(()).ok_or(stats.to_string())
    })
    .await;
    check_queries(&world).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_single_tenant_query_sees_the_stored_labels() {
    let world = start_with_tenants(1, "").await;
    for tenants in ["b", "b|b"] {
        assert_eq!(
            tenants_of(&query_as(&world, tenants, "query_range", r#"{app=~".+"}"#).await["data"]["result"]),
            "-a"
        );
        assert_eq!(query_as(&world, tenants, "labels", "{}").await["data"], json!(["app", "service_name"]));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_multi_tenant_tail_selects_old_and_new_records_by_tenant() {
    let world = start_with_tenants(1, "").await;
    let query = encoded(r#"{app="web", __tenant_id__="b"}"#);
    let url = format!("{}/loki/api/v1/tail/?{query}", world.url(1).replace("http", "ws"));
    let mut request = url.into_client_request().unwrap();
    request.headers_mut().insert("x-scope-orgid", "a|b".parse().unwrap());
    let (mut socket, _) = connect_async(request).await.unwrap();
    let mut next = async || {
        let frame = timeout(WAIT_TIMEOUT, socket.next()).await.unwrap().unwrap().unwrap();
        tenants_of(&serde_json::from_str::<Value>(frame.to_text().unwrap()).unwrap()["streams"])
    };
    assert_eq!(next().await, "b");
    for tenant in ["a", "b"] {
        push(&world, tenant, json!({ "app": "web" })).await;
    }
    assert_eq!(next().await, "b");
}
