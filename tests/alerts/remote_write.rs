//! Prometheus as the receiver of recorded samples.

use std::fs;

use millpond_client::http::Client;
use millpond_testbed::local::reserve_ports;
use tokio::process::{Child, Command};

use super::*;

const LINES: &str = "sum by (service_name) (count_over_time({service_name=`db`}[1h]))";

struct Prometheus {
    address: String,
}

impl Prometheus {
    fn table(&self) -> String {
        let Self { address } = self;
        format!(
            "[[alerts.receivers]]\nname = 'metrics'\nkind = 'remote_write'\nurl = 'http://{address}/api/v1/write'\n"
        )
    }

    fn start(&self, world: &TestCluster) -> Child {
        fs::write(world.dir.path().join("prometheus.yml"), "").unwrap();
        Command::new("prometheus")
            .args(["--config.file=prometheus.yml", "--storage.tsdb.path=tsdb", "--web.enable-remote-write-receiver"])
            .arg(format!("--web.listen-address={}", self.address))
            .current_dir(world.dir.path())
            .stderr(fs::File::create(world.dir.path().join("prometheus.log")).unwrap())
            .kill_on_drop(true)
            .spawn()
            .unwrap()
    }

    /// Waits until the series of a query's result satisfy `condition`, and returns them.
    async fn wait_for(&self, query: &str, condition: impl Fn(&[Value]) -> bool) -> Vec<Value> {
        let encoded: String = query.bytes().map(|byte| format!("%{byte:02x}")).collect();
        let url = format!("http://{}/api/v1/query?query={encoded}", self.address);
        wait_until(&format!("`{query}` is as expected"), 2 * WAIT_TIMEOUT, async || {
            let text = Client::new(WAIT_TIMEOUT).get(&url).await.map_err(|error| error.to_string())?.text();
            let series = serde_json::from_str::<Value>(&text).unwrap_or_default()["data"]["result"].as_array().cloned();
            series.filter(|series| condition(series)).ok_or(text)
        })
        .await
    }

    /// Waits until a series has a sample after `time`, and returns the times of all.
    async fn times_through(&self, selector: &str, time: i64) -> Vec<i64> {
        let times = |series: &Value| {
            let time = |value: &Value| (value[0].as_f64().unwrap() * 1e3).round() as i64 * 1_000_000;
            Vec::from_iter(series["values"].as_array().unwrap().iter().map(time))
        };
        let is_complete = |series: &[Value]| series.first().is_some_and(|series| times(series).last() > Some(&time));
        times(&self.wait_for(&format!("{selector}[1h]"), is_complete).await[0])
    }
}

/// Waits until a metric has a stored sample after `time`, and returns the times of all.
async fn stored_through(world: &TestCluster, id: u64, metric: &str, time: i64) -> Vec<i64> {
    let path = format!("/loki/api/v1/query_range?direction=forward&limit=1000&query=%7Bmetric%3D%22{metric}%22%7D");
    wait_until(&format!("`{metric}` is recorded"), WAIT_TIMEOUT, async || {
        let found: Value = world.get_decoded(id, &path).await;
        let values = found["data"]["result"].as_array().unwrap().iter().flat_map(|it| it["values"].as_array().unwrap());
        let mut times = Vec::from_iter(values.map(|value| value[0].as_str().unwrap().parse::<i64>().unwrap()));
        times.sort_unstable();
        if times.last() > Some(&time) { Ok(times) } else { Err(found.to_string()) }
    })
    .await
}

fn has_no_gap(times: &[i64]) -> bool {
    times.windows(2).all(|pair| pair[1] - pair[0] == SECOND)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs Prometheus 2.42 or later; see CONTRIBUTING.md"]
async fn prometheus_gets_every_sample_across_its_own_outage_edits_and_failovers() {
    let (ports, _reserved) = reserve_ports(1).unwrap();
    let prometheus = Prometheus { address: format!("127.0.0.1:{}", ports[0]) };
    let mut world =
        TestCluster::prepare_shards(3, 1, "", &format!("[alerts]\nsender_wait = '2s'\n{}", prometheus.table()));
    world.start_all().await;
    log(&world, 1, "db", "one").await;
    let rule = |name: &str, note: &str| json!({"record": name, "expr": LINES, "labels": {"note": note}});
    world.put_group(1, &group("db", &["kept", "moved", "removed"].map(|name| rule(name, "old")))).await;
    wait_until("the missing receiver is reported", WAIT_TIMEOUT, async || {
        let report = world.get(1, RULES_PATH).await.text();
        report.contains("cannot send to metrics").then_some(()).ok_or(report)
    })
    .await;
    stored_through(&world, 1, "removed", now() + SECOND).await;

    // With other labels, it is a new rule.
    world.put_group(1, &group("db", &[rule("kept", "a \"b\" 用户")])).await;
    world.put_group(1, &group("other", &[rule("moved", "old")])).await;
    stored_through(&world, 1, "moved", now()).await;
    let evaluator = world.evaluator().await;
    world.cluster.node(evaluator).kill().unwrap();
    world.start_node(evaluator).await;
    let _process = prometheus.start(&world);
    for (metric, time) in [("removed", 0), ("moved", now())] {
        let stored = stored_through(&world, 1, metric, time).await;
        assert!(prometheus.times_through(metric, stored.last().unwrap() - 1).await.starts_with(&stored), "{metric}");
    }

    let evaluator = world.evaluator().await;
    world.cluster.node(evaluator).kill().unwrap();
    let new = prometheus.times_through(r#"kept{service_name="db",note="a \"b\" 用户"}"#, now() + 5 * SECOND).await;
    let all = [prometheus.times_through(r#"kept{note="old"}"#, 0).await, new].concat();
    assert!(has_no_gap(&all), "{all:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs Prometheus 2.42 or later; see CONTRIBUTING.md"]
async fn a_series_ends_with_its_own_group_and_not_with_another_that_records_the_metric() {
    let (ports, _reserved) = reserve_ports(1).unwrap();
    let prometheus = Prometheus { address: format!("127.0.0.1:{}", ports[0]) };
    let world = single_node(&prometheus.table()).await;
    let _process = prometheus.start(&world);
    let rule = |service: &str| json!({"record": "failing", "expr": failure_rule("", service)["expr"]});
    for service in ["db", "web"] {
        log(&world, 1, service, "failed").await;
        world.put_group(1, &group(service, &[rule(service)])).await;
    }
    prometheus.wait_for("failing", |series| series.len() == 2).await;
    world.put_group(1, &json!({"name": "db", "interval": "2s", "rules": [rule("db")]})).await;
    log(&world, 1, "db", "recovered").await;
    // Without a stale marker, Prometheus would return the series for five minutes.
    prometheus.wait_for("failing", |series| series.len() == 1 && series[0]["metric"]["service_name"] == "web").await;
    prometheus.times_through(r#"failing{service_name="web"}"#, now() + 3 * SECOND).await;
    let presence = prometheus.wait_for(r#"failing{service_name="web"}[3s:100ms]"#, |series| series.len() == 1).await;
    assert!(presence[0]["values"].as_array().unwrap().len() >= 30, "{presence:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs Prometheus 2.42 or later; see CONTRIBUTING.md"]
async fn every_time_has_one_sample_whatever_becomes_of_the_query_offset() {
    let (ports, _reserved) = reserve_ports(1).unwrap();
    let prometheus = Prometheus { address: format!("127.0.0.1:{}", ports[0]) };
    let world = single_node(&prometheus.table()).await;
    let _process = prometheus.start(&world);
    let rules = [json!({"record": "one", "expr": "vector(1)"})];
    for (offset, awaited) in [(5, -4), (0, 1), (3, 1)] {
        let group = json!({"name": "g", "interval": "1s", "query_offset": format!("{offset}s"), "rules": rules});
        world.put_group(1, &group).await;
        let through = now() + awaited * SECOND;
        let stored = stored_through(&world, 1, "one", through).await;
        let sent = prometheus.times_through("one", through).await;
        assert!(has_no_gap(&stored) && has_no_gap(&sent), "{offset}: {stored:?} {sent:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_edit_during_a_failover_stores_no_samples_between_the_earlier_ones() {
    let mut world = TestCluster::prepare_shards(3, 1, "", "");
    world.start_all().await;
    let rules = [json!({"record": "one", "expr": "vector(1)"})];
    world.put_group(1, &json!({"name": "g", "interval": "1s", "query_offset": "1500ms", "rules": rules})).await;
    let before = stored_through(&world, 1, "one", now() + 2 * SECOND).await;
    let evaluator = world.evaluator().await;
    world.cluster.node(evaluator).kill().unwrap();
    let other = evaluator % 3 + 1;
    world.put_group(other, &group("g", &rules)).await;
    let after = stored_through(&world, other, "one", now()).await;
    assert!(after.starts_with(&before) && after.windows(2).all(|pair| pair[1] - pair[0] <= SECOND), "{after:?}");
}
