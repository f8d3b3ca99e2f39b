//! The history that a release stored is bundled only after the upgrade is finished, and survives crashes and damage.

use std::fs;
use std::path::PathBuf;

use millpond_core::id::ClusterVersion;
use serde_json::{Value, json};

use crate::harness::{TestCluster, WAIT_TIMEOUT, files, metric, now, wait_until};
use crate::release::{Release, releases_before, this_build};
use crate::{JSON, PUSH};

const DAYS: i64 = 5;
const DAY: i64 = 86_400_000_000_000;
/// A day's lines exceed an eighth of the retention size, which makes its segment large enough to be bundled.
const LINES_PER_DAY: usize = 700;
const RETENTION: &str = "[retention]\nbytes = \"4MiB\"\n";

fn trace_id(day: i64) -> String {
    format!("4bf92f3577b34d{day:04}ce929d0e0e4736")
}

impl TestCluster {
    /// Stores a day of records, one with a trace ID, and seals them by taking a backup.
    async fn store_day(&self, day: i64, time: i64) {
        let mut values = vec![json!([time.to_string(), "filler ".repeat(140)]); LINES_PER_DAY];
        values[0] = json!([time.to_string(), "traced", {"trace_id": trace_id(day)}]);
        let push = json!({"streams": [{"stream": {"app": "history"}, "values": values}]});
        let response = self.post_with(1, PUSH, &[JSON], push.to_string()).await;
        assert_eq!(response.status, 204, "{}", response.text());
        self.run(&["backup", "run", &self.store_url(), "--node", &self.url(1)]).await;
    }

    fn store_url(&self) -> String {
        format!("file://{}", self.dir.path().join("backup").display())
    }

    fn bundle_files(&self, node: usize) -> Vec<PathBuf> {
        files(&self.cluster.nodes[node - 1].data, ".bundle")
    }

    /// Counts the records that pass a pipeline, and returns the query's explanation too.
    async fn count_history(&self, pipeline: &str) -> (String, Value) {
        let query = format!("sum(count_over_time({{app=`history`}} {pipeline} [30d]))");
        let escaped = query.bytes().fold(String::new(), |out, byte| format!("{out}%{byte:02x}"));
        let mut answer = self.json(1, &format!("/loki/api/v1/query?explain=true&query={escaped}")).await;
        let count = answer["data"]["result"][0]["value"][1].as_str().unwrap_or("0").to_owned();
        (count, answer["data"]["explain"]["total"].take())
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs the binaries of earlier releases; see CONTRIBUTING.md"]
async fn the_history_of_a_release_is_bundled_after_the_upgrade_despite_crashes_and_damage() {
    for old in releases_before(ClusterVersion::SCALING).map(Release::binary) {
        let mut world =
            TestCluster::start_with(&old, |plan| (plan.shards, plan.cluster_settings) = (1, RETENTION.into())).await;
        for day in 0..DAYS {
            world.store_day(day, now() - (DAYS - day) * DAY).await;
        }
        let backed_up = files(&world.dir.path().join("backup"), "");
        let backed_up: Vec<_> = backed_up.into_iter().map(|path| (fs::read(&path).unwrap(), path)).collect();
        for node in 1..=3 {
            world.switch_to(node, this_build()).await;
        }
        world.store_day(DAYS, now()).await;
        assert!((1..=3).all(|node| world.bundle_files(node).is_empty()), "a rollback must still be possible");

        world.run(&["upgrade", "finish", "--node", &world.url(1)]).await;
        for node in [3, 2, 1] {
            world.cluster.node(node).kill().unwrap();
            world.start_node(node).await;
        }
        let by_id = format!("| trace_id=~`(?i){}`", trace_id(1).to_uppercase());
        wait_until("every finished day is bundled", WAIT_TIMEOUT, || async {
            let counts: Vec<_> = (1..=3).map(|node| world.bundle_files(node).len()).collect();
            let (found, explained) = world.count_history(&by_id).await;
            assert_eq!(found, "1");
            let is_done = counts == [DAYS as usize; 3] && explained["skipped"]["segmentsWithoutIds"] == DAYS - 1;
            if is_done { Ok(()) } else { Err(format!("{counts:?}: {explained}")) }
        })
        .await;

        // A seal makes the bundles durable on every replica. Then each loses one of their files.
        world.store_day(DAYS, now()).await;
        for node in 1..=3 {
            world.cluster.node(node).terminate(WAIT_TIMEOUT).await.unwrap();
            fs::remove_file(&world.bundle_files(node as usize)[node as usize]).unwrap();
            world.start_node(node).await;
            wait_until("the bundle is written again", WAIT_TIMEOUT, || async {
                let bundled = metric(&world, node, "millpond_bundled_segments_total").await;
                if bundled > 0 && world.bundle_files(node as usize).len() == DAYS as usize {
                    Ok(())
                } else {
                    Err(bundled.to_string())
                }
            })
            .await;
        }
        let all = ((DAYS as usize + 2) * LINES_PER_DAY).to_string();
        assert_eq!(world.count_history("").await.0, all);

        world.run(&["backup", "run", &world.store_url(), "--node", &world.url(1)]).await;
        assert!(backed_up.iter().all(|(bytes, path)| fs::read(path).unwrap() == *bytes), "a backup was rewritten");
        let mut restored = TestCluster::prepare_single(1);
        restored.start_all().await;
        restored.run(&["restore", "--from", &world.store_url(), "--to", &restored.url(1), "--other-retention"]).await;
        assert_eq!(restored.count_history("").await.0, all);
    }
}
