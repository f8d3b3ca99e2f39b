//! Block format 4 is written only after the upgrade is finished, and queries on fields give the same answers in both formats.
//!
//! A backup seals every head and copies the segments unchanged, so these tests use it both to seal and to inspect the result.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;

use millpond_actors::boot::boot;
use millpond_actors::runtime::host::settings;
use millpond_core::cluster::{BuildVersions, VersionRange};
use millpond_core::id::ClusterVersion;
use serde_json::{Value, json};

use crate::harness::{TestCluster, WAIT_TIMEOUT, files, now, wait_until};
use crate::release::{RELEASES, Release, this_build};
use crate::{JSON, PUSH};

/// The offset in a segment file of its first block's format version.
const FORMAT_AT: usize = 16 + 4;
/// The streams of the releases' fixtures.
const RELEASED: &str = r#"{host=~".+"}"#;
/// The stream that these tests add.
const ADDED: &str = r#"{app="added"}"#;

fn store_url(store: &Path) -> String {
    format!("file://{}", store.display())
}

/// Returns a record's field, or an empty string if it has none.
fn field<'r>(record: &'r Value, name: &str) -> &'r str {
    record["metadata"][name].as_str().unwrap_or_default()
}

/// Sums the values by group.
fn sums<'g>(samples: impl Iterator<Item = (&'g str, f64)>) -> BTreeMap<String, f64> {
    let mut sums = BTreeMap::new();
    for (group, value) in samples {
        *sums.entry(group.to_owned()).or_default() += value;
    }
    sums
}

impl TestCluster {
    /// Backs up to `store`. Returns the block formats of all segments in the store, and the version of the new manifest.
    async fn back_up(&self, store: &Path) -> (BTreeSet<u8>, u64) {
        self.run(&["backup", "run", &store_url(store), "--node", &self.url(1)]).await;
        let formats = files(&store.join("segments"), "").into_iter().map(|path| fs::read(path).unwrap()[FORMAT_AT]);
        let manifest = fs::read_to_string(files(&store.join("backups"), ".json").last().unwrap()).unwrap();
        let header: Value = serde_json::from_str(manifest.lines().next().unwrap()).unwrap();
        (formats.collect(), header["millpond_backup"].as_u64().unwrap())
    }

    /// Stores 300 records with integer, decimal and string fields in the stream [`ADDED`], and appends them to `records`.
    async fn add_records(&self, records: &mut Vec<Value>) {
        let (first, timestamp) = (records.len(), now());
        records.extend((first..first + 300).map(|at| {
            // Quarters add up exactly in any order.
            let took = format!("{}.{:02}", at % 90, at % 4 * 25);
            let (bytes, route) = ((at * 37).to_string(), format!("/Orders/{}/items", at % 7));
            json!({"timestamp": timestamp, "metadata": {"took": took, "bytes": bytes, "route": route}})
        }));
        let value = |record: &Value| json!([timestamp.to_string(), "served", record["metadata"]]);
        let values: Vec<Value> = records[first..].iter().map(value).collect();
        let push = json!({"streams": [{"stream": {"app": "added"}, "values": values}]});
        let response = self.post_with(1, PUSH, &[JSON], push.to_string()).await;
        assert_eq!(response.status, 204, "{}", response.text());
    }

    /// Runs an instant query at the time of the newest of `records`. Returns each series' value by the value of its only label, if any.
    async fn evaluate(&self, query: &str, records: &[Value]) -> BTreeMap<String, f64> {
        let time = records.iter().map(|record| record["timestamp"].as_i64().unwrap()).max().unwrap();
        let escaped = query.bytes().fold(String::new(), |out, byte| format!("{out}%{byte:02x}"));
        let answer = self.json(1, &format!("/loki/api/v1/query?query={escaped}&time={time}")).await;
        let sample = |series: &Value| {
            let group = series["metric"].as_object().unwrap().values().next().and_then(Value::as_str);
            (group.unwrap_or_default().to_owned(), series["value"][1].as_str().unwrap().parse().unwrap())
        };
        answer["data"]["result"].as_array().unwrap().iter().map(sample).collect()
    }

    /// Checks the number of records whose field has a value, grouped by another field.
    async fn check_equality(&self, selector: &str, records: &[Value], (name, value): (&str, &str), by: &str) {
        let query = format!("sum by ({by}) (count_over_time({selector} | {name}=`{value}` [96h]))");
        let matching = records.iter().filter(|record| field(record, name) == value);
        let expected = sums(matching.map(|record| (field(record, by), 1.0)));
        assert_eq!(self.evaluate(&query, records).await, expected, "{query}");
    }

    /// Checks equality filters, grouping and `unwrap` on the records of a release and on the added ones.
    async fn check_field_queries(&self, released: &[Value], added: &[Value]) {
        let mut traces = released.iter().map(|record| field(record, "trace_id")).filter(|trace| !trace.is_empty());
        for value in [traces.next().unwrap(), traces.next_back().unwrap(), "absent", ""] {
            self.check_equality(RELEASED, released, ("trace_id", value), "detected_level").await;
        }
        self.check_equality(RELEASED, released, ("user", "naïve \"q\""), "detected_level").await;

        let hdfs = released.iter().filter(|record| record["labels"]["service_name"] == "hdfs");
        let thread = |record: &Value| record["line"].as_str().unwrap().split(' ').nth(2).unwrap().parse().unwrap();
        let expected = sums(hdfs.map(|record| (field(record, "detected_level"), thread(record))));
        let threads = r#"{service_name="hdfs"} | regexp `^\d+ \d+ (?P<thread>\d+) ` | unwrap thread"#;
        let query = format!("sum by (detected_level) (sum_over_time({threads} [96h]))");
        assert_eq!(self.evaluate(&query, released).await, expected);

        for filter in [("route", "/Orders/3/items"), ("route", "/orders/3/items"), ("took", "2.50"), ("took", "2.5")] {
            self.check_equality(ADDED, added, filter, "route").await;
        }
        for name in ["took", "bytes"] {
            let query = format!("sum by (route) (sum_over_time({ADDED} | unwrap {name} [96h]))");
            let samples = added.iter().map(|record| (field(record, "route"), field(record, name).parse().unwrap()));
            assert_eq!(self.evaluate(&query, added).await, sums(samples), "{query}");
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn field_queries_give_the_same_answers_before_and_after_the_upgrade_and_after_a_restore() {
    for release in &RELEASES {
        let (mut released, mut added) = (release.expected(), Vec::new());
        released.retain(|record| record["labels"]["host"].is_string());
        let (store, second_store) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());

        let mut world = release.prepare_node();
        world.switch_to(1, this_build()).await;
        world.add_records(&mut added).await;
        let (format, manifest) = if release.cluster_version < ClusterVersion::FIELD_FILTERS { (3, 2) } else { (4, 8) };
        assert_eq!(world.back_up(store.path()).await, ([format].into(), manifest), "{}", release.commit);
        world.check_field_queries(&released, &added).await;

        world.run(&["upgrade", "finish", "--node", &world.url(1)]).await;
        wait_until("the node has applied the newest cluster version", WAIT_TIMEOUT, || async {
            let version = world.cluster_version().await;
            if version == ClusterVersion::NEWEST { Ok(()) } else { Err(version.to_string()) }
        })
        .await;
        world.add_records(&mut added).await;
        assert_eq!(world.back_up(store.path()).await, ([format, 4].into(), 8), "{}", release.commit);
        world.check_field_queries(&released, &added).await;
        drop(world);

        // A restore converts all records, including those that the release sealed.
        let mut world = TestCluster::prepare_single(2);
        world.start_all().await;
        world.run(&["restore", "--from", &store_url(store.path()), "--to", &world.url(1)]).await;
        assert_eq!(world.back_up(second_store.path()).await, ([4].into(), 8), "{}", release.commit);
        world.check_field_queries(&released, &added).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_at_version_four_seals_and_backs_up_in_the_formats_of_that_version() {
    let world = TestCluster::prepare_single(1);
    let config = settings::load(Some(&world.dir.path().join("node-1.toml")), |_| {}).unwrap();
    let protocol = VersionRange { oldest: ClusterVersion::FIRST.0, newest: ClusterVersion::TENANT_LABEL.0 };
    let running = boot(config, BuildVersions { protocol, ..BuildVersions::default() }).await.unwrap();
    world.wait_until_ready(1).await;
    assert_eq!(world.cluster_version().await, ClusterVersion::TENANT_LABEL);
    world.add_records(&mut Vec::new()).await;
    assert_eq!(world.back_up(&world.dir.path().join("backup")).await, ([3].into(), 2));
    running.stop("the test is over").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs the binaries of earlier releases; see CONTRIBUTING.md"]
async fn a_release_refuses_a_backup_with_block_format_four_and_does_not_call_it_damaged() {
    let mut world = TestCluster::prepare_single(1);
    world.start_all().await;
    world.add_records(&mut Vec::new()).await;
    let store = world.dir.path().join("backup");
    world.back_up(&store).await;
    let mut verify = tokio::process::Command::new(Release::by_commit("08dfb7d").binary());
    let output = verify.args(["backup", "verify", &store_url(&store)]).output().await.unwrap();
    let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    assert!(!output.status.success() && text.contains("use a newer millpond") && !text.contains("damaged"), "{text}");
}
