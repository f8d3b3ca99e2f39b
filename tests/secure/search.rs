//! Tenants and token selectors on the search routes.

use futures_util::StreamExt as _;

use super::*;

#[tokio::test(flavor = "multi_thread")]
async fn every_search_route_shows_only_the_tenants_and_streams_of_the_token() {
    let mut world = TestCluster::prepare_secure(1);
    world.start_all().await;
    for (tenant, team, word) in [("acme", "a", "visible"), ("acme", "b", "secretteam"), ("globex", "a", "secrettenant")]
    {
        let values = json!([[crate::harness::now().to_string(), format!("order {word} key={word}"), {word: word}]]);
        let streams = json!({"streams": [{"stream": {"team": team, "app": word}, "values": values}]});
        let sender = world.cluster.credentials().unwrap().tenant(tenant).unwrap();
        assert_eq!(send_request(&world, sender, Method::POST, PUSH, &streams.to_string()).await.0, 204);
    }
    let grant = json!({"name": "r", "roles": ["read"], "tenants": ["acme"], "select": r#"{team="a"}"#});
    let reader = token_credentials(&world, grant).await;
    let get = async |credentials: &Credentials, path: &str| {
        send_request(&world, credentials.clone(), Method::GET, &format!("/api/v1/search{path}"), "").await
    };
    for route in ["?", "?format=csv&", "/export?", "/patterns?compare=true&by_service=true&", "/fields?keys=key&"] {
        for search in ["q=", "q=ORDER", "q=team:b+OR+team:a", "query=%7Bteam%3D~%22.%2B%22%7D"] {
            let (status, text) = get(&reader, &format!("{route}{search}")).await;
            assert!(status == 200 && text.contains("visible") && !text.contains("secret"), "{route}{search}: {text}");
        }
        assert_eq!(get(&reader.clone().tenant("globex").unwrap(), route).await.0, 403, "{route}");
    }
    assert_eq!(get(&reader, "?explain=true").await.0, 403);
    assert!(get(&reader, "?q=order").await.1.contains(r#""totalLinesProcessed":0"#));

    for start in ["positions=true", "after=0"] {
        let url = format!("{}/loki/api/v1/tail?q=order&{start}", world.url(1).replacen("http", "ws", 1));
        let (mut socket, _) = reader.open_websocket(&url).await.unwrap();
        let mut frames = String::new();
        while !frames.contains("visible") {
            frames += socket.next().await.unwrap().unwrap().to_text().unwrap();
        }
        assert!(!frames.contains("secret"), "{frames}");
    }
}
