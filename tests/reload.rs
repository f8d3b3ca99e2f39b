//! Reloading the configuration of a running node.

mod preflight;

use bytes::Bytes;
use hyper::Method;

use crate::harness::{TestCluster, WAIT_TIMEOUT, files, metric, wait_until};

const OLD: &str = r#"{service_name="old"}"#;
const ERASED: &str = r#"millpond_erased_records_total{place="local"}"#;

async fn reload(world: &TestCluster) -> (i32, String) {
    let output = world.command(&["config", "reload", "--all", "--node", &world.url(1)]).await;
    (output.status.code().unwrap(), String::from_utf8([output.stdout, output.stderr].concat()).unwrap())
}

async fn status_for_host(world: &TestCluster, host: &str) -> u16 {
    let url = format!("{}/livez", world.url(1));
    world.client.request(Method::GET, &url, &[("host", host)], Bytes::new()).await.unwrap().status.as_u16()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_reload_applies_hosts_and_the_log_level_and_reports_what_needs_a_restart() {
    let mut world = TestCluster::start(1, "").await;
    assert_eq!(reload(&world).await, (0, "node 1 applied no changes\n".to_owned()));
    assert_eq!(status_for_host(&world, "logs.example").await, 421);

    world.cluster.set_settings("hosts = ['logs.example']\nmemroy_bytes = 1\n").unwrap();
    let (code, printed) = reload(&world).await;
    assert!(code == 1 && printed.contains("keeps its current settings") && printed.contains("memroy"), "{printed}");
    assert_eq!(status_for_host(&world, "logs.example").await, 421);

    world.cluster.set_settings("hosts = ['logs.example']\nlog_level = 'error'\nmemory_bytes = '777 MiB'\n").unwrap();
    let expected = "node 1 applied hosts, log_level; restart it to apply memory_bytes\n";
    assert_eq!(reload(&world).await, (3, expected.to_owned()));
    assert_eq!(status_for_host(&world, "logs.example").await, 200);
    assert_eq!(metric(&world, 1, "millpond_config_needs_restart").await, 1);
    let warning = "restart the node to apply";
    assert!(!world.cluster.node(1).log_tail().contains(warning));

    world.cluster.set_settings("memory_bytes = '777 MiB'\n").unwrap();
    assert_eq!(reload(&world).await.0, 3);
    assert!(world.cluster.node(1).log_tail().contains(warning));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reloaded_limits_apply_at_once_and_a_shorter_retention_only_hides_until_it_is_confirmed() {
    let mut world = TestCluster::start(1, "").await;
    world.store(1, OLD, &["one".to_owned()]).await;
    let data = world.cluster.node(1).data.clone();
    let wait_for_segments = async |count: usize| {
        let found = || async { Some(files(&data, ".blocks").len()).filter(|found| *found == count) };
        wait_until("the segments change", WAIT_TIMEOUT, || async { found().await.ok_or_else(String::new) }).await;
    };
    world.cluster.set_settings("[limits]\nhead_age_max = '1s'\n").unwrap();
    assert_eq!(reload(&world).await, (0, "node 1 applied limits.head_age_max\n".to_owned()));
    wait_for_segments(1).await;
    assert_eq!(world.query(1, OLD).await, ["one"]);

    let short = "retention = { age = '0.017M' }\n";
    world.cluster.set_cluster_settings(short).unwrap();
    let (code, printed) = reload(&world).await;
    assert!(code == 0 && printed.starts_with("node 1 applied retention.age\n"), "{printed}");
    assert!(printed.contains("`M` means minutes"), "{printed}");
    world.cluster.node(1).kill().unwrap();
    world.start_all().await;
    wait_until("the limit is recorded as pending", WAIT_TIMEOUT, async || {
        let is_pending = metric(&world, 1, "millpond_retention_pending").await == 1;
        let (_, printed) = reload(&world).await;
        if is_pending && printed.contains("removes up to 1 of the 1 records") { Ok(()) } else { Err(printed) }
    })
    .await;
    assert_eq!(world.query(1, OLD).await, Vec::<String>::new());
    world.cluster.set_cluster_settings("").unwrap();
    assert_eq!(reload(&world).await, (0, "node 1 applied retention.age\n".to_owned()));
    assert_eq!(world.query(1, OLD).await, ["one"]);

    world.cluster.set_cluster_settings(short).unwrap();
    assert_eq!(reload(&world).await.0, 0);
    world.run(&["store", "expire", "-y", "--node", &world.url(1)]).await;
    wait_for_segments(0).await;
    assert_eq!(world.query(1, OLD).await, Vec::<String>::new());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_reloaded_retention_rule_hides_shows_and_erases_records() {
    let mut world = TestCluster::start(1, "[limits]\nhead_age_max = '1s'\n").await;
    world.store(1, OLD, &["one".to_owned()]).await;
    let rule = |more: &str| format!("retention = {{ rules = [{{ selector = '{OLD}', age = '1s' }}]{more} }}\n");
    world.cluster.set_cluster_settings(&rule(", free = true")).unwrap();
    assert_eq!(reload(&world).await.0, 0);
    wait_until("the rule hides the record", WAIT_TIMEOUT, || async {
        world.query(1, OLD).await.first().map_or(Ok(()), |line| Err(line.clone()))
    })
    .await;

    world.cluster.set_cluster_settings("").unwrap();
    assert_eq!(reload(&world).await.0, 0);
    assert_eq!(world.query(1, OLD).await, ["one"]);

    let data = world.cluster.node(1).data.clone();
    let sealed = || async { files(&data, ".blocks").pop().ok_or_else(String::new) };
    wait_until("the record is sealed", WAIT_TIMEOUT, sealed).await;
    world.cluster.set_cluster_settings(&rule(", free = true")).unwrap();
    let (_, printed) = reload(&world).await;
    assert!(printed.contains("rules erase up to 1 of the 1 records"), "{printed}");
    world.cluster.set_cluster_settings(&rule(", free = true, free_after = '0s'")).unwrap();
    let (_, printed) = reload(&world).await;
    assert!(printed.contains("rules erase up to 1 of the 1 records"), "a shorter wait waits too: {printed}");
    world.end_waits(1).await;
    wait_until("the record is erased", WAIT_TIMEOUT, || async {
        let erased = metric(&world, 1, ERASED).await;
        if erased == 1 { Ok(()) } else { Err(erased.to_string()) }
    })
    .await;
}
