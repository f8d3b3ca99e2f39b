//! A cluster with a bucket, and with sealed records of earlier days and of today in each of its shards.

use std::collections::BTreeSet;
use std::path::PathBuf;

use millpond_api::replicas::ReplicaStatus;
use millpond_client::http::{HttpResponse, PushStreamEncoder, RetryingPushClient, encode};
use millpond_testbed::observe::{self, ReadSource};
use serde_json::Value;

use crate::harness::s3::TestBucket;
use crate::harness::{TestCluster, WAIT_TIMEOUT, files, now, wait_until};

pub const SEAL_SOON: &str = "[limits]\nhead_age_max = \"1s\"\n";
pub const SHARDS: u32 = 2;
/// A label value of the old records.
pub const MARKER: &str = "marker-5c81e2";
pub const OLD: &str = r#"{service_name="old"}"#;
pub const RECENT: &str = r#"{service_name="recent"}"#;
const DAY: i64 = 86_400_000_000_000;
/// The ages of the old records, in days.
const AGES: [i64; 2] = [4, 2];
/// Enough streams to reach both shards.
const STREAMS: usize = 8;
const RECORDS_PER_STREAM: usize = 50;
pub const OLD_RECORDS: usize = AGES.len() * STREAMS * RECORDS_PER_STREAM;

type Parameters<'a> = &'a [(&'a str, &'a str)];

pub struct TierWorld {
    pub world: TestCluster,
    pub bucket: TestBucket,
    /// The files of the old records, on all nodes.
    pub old_files: Vec<PathBuf>,
    /// The time after the last of the initial records.
    end: i64,
}

pub fn tier_settings(url: &str) -> String {
    format!("[tier]\nurl = {url:?}\nafter = \"1d\"\n")
}

pub fn trace_id(age: i64, stream: usize, record: usize) -> String {
    format!("{:032x}", xxhash_rust::xxh3::xxh3_128(format!("{age} {stream} {record}").as_bytes()))
}

impl TierWorld {
    /// Starts the nodes without a tier. `padding` returns the end of each old line.
    pub async fn start(nodes: u64, mut padding: impl FnMut() -> String) -> Self {
        let (mut world, bucket) =
            (TestCluster::prepare_shards(nodes, SHARDS, SEAL_SOON, ""), TestBucket::start().await);
        world.cluster.nodes.iter_mut().for_each(|node| bucket.give_to(node));
        world.start_all().await;
        let mut this = Self { world, bucket, old_files: Vec::new(), end: 0 };
        for age in AGES {
            let old = |number| {
                let mut stream =
                    PushStreamEncoder::new(format!(r#"{{service_name="old",pod="{number}",team="{MARKER}"}}"#));
                for record in 0..RECORDS_PER_STREAM {
                    let (status, id) = (if record % 10 == 0 { 500 } else { 200 }, trace_id(age, number, record));
                    let line = format!("order={record} status={status} {}", padding());
                    stream.push(now() - age * DAY, &line, [("trace_id", id.as_str())]);
                }
                stream
            };
            this.store_and_seal((0..STREAMS).map(old).collect()).await;
        }
        this.old_files = this.segment_files();
        let recent = |number| {
            let mut stream = PushStreamEncoder::new(format!(r#"{{service_name="recent",pod="{number}"}}"#));
            stream.push(now(), "order=0 status=500", []);
            stream
        };
        this.store_and_seal((0..STREAMS).map(recent).collect()).await;
        this.end = now();
        this
    }

    async fn store_and_seal(&self, streams: Vec<PushStreamEncoder>) {
        let (world, before) = (&self.world, self.segment_files().len());
        let mut pusher = RetryingPushClient::new(world.client.clone(), world.running_urls(), 0, WAIT_TIMEOUT);
        assert_eq!(pusher.push(&encode(&streams)).await.unwrap().shards.len(), SHARDS as usize);
        wait_until("every replica has sealed the records", WAIT_TIMEOUT, async || {
            let mut unsealed = 0;
            for node in &world.cluster.nodes {
                let replicas: Vec<ReplicaStatus> = world.get_decoded(node.id, "/api/v1/replicas").await;
                unsealed += replicas.iter().map(|replica| replica.head_bytes).sum::<u64>();
            }
            let added = self.segment_files().len() - before;
            let is_sealed = unsealed == 0 && added == world.cluster.nodes.len() * SHARDS as usize;
            if is_sealed { Ok(()) } else { Err(format!("{added} new files, {unsealed} unsealed bytes")) }
        })
        .await;
    }

    pub fn segment_files(&self) -> Vec<PathBuf> {
        self.world.cluster.nodes.iter().flat_map(|node| files(&node.data.join("shards"), ".blocks")).collect()
    }

    pub async fn restart(&mut self) {
        self.world.kill_all();
        self.world.start_all().await;
    }

    /// Restarts all nodes with these tables in the cluster file.
    pub async fn restart_with(&mut self, cluster_settings: &str) {
        self.world.cluster.set_cluster_settings(cluster_settings).unwrap();
        self.restart().await;
    }

    /// Enables the tier with these further settings, and waits until no node has the old records.
    pub async fn tier(&mut self, settings: &str) {
        self.restart_with(&(tier_settings(&self.bucket.url()) + settings)).await;
        self.wait_until_deleted(&self.old_files).await;
    }

    pub async fn wait_until_deleted(&self, paths: &[PathBuf]) {
        wait_until("the nodes have deleted the tiered files", WAIT_TIMEOUT, async || {
            let left: Vec<_> = paths.iter().filter(|path| path.exists()).collect();
            if left.is_empty() { Ok(()) } else { Err(format!("{left:?}\n{}", self.world.cluster.nodes[0].log_tail())) }
        })
        .await;
    }

    /// Waits until the bucket has this many segments, and returns the names of all its objects.
    pub async fn wait_for_segment_objects(&self, count: usize) -> BTreeSet<String> {
        wait_until(&format!("the bucket has {count} segments"), WAIT_TIMEOUT, async || {
            let names: BTreeSet<String> = self.bucket.list().await.into_keys().collect();
            let found = names.iter().filter(|name| name.ends_with(".blocks")).count();
            if found == count { Ok(names) } else { Err(format!("{names:?}")) }
        })
        .await
    }

    /// Sends a request that covers the initial records, and that the result cache does not answer.
    pub async fn request(&self, node: u64, path: &str, parameters: Parameters<'_>) -> HttpResponse {
        let mut query = form_urlencoded::Serializer::new(String::new());
        query.append_pair("start", &(self.end - 5 * DAY).to_string()).append_pair("end", &self.end.to_string());
        let url = format!("{}{path}?{}", self.world.url(node), query.extend_pairs(parameters).finish());
        self.world.client.request(hyper::Method::GET, &url, &[("cache-control", "no-cache")], "".into()).await.unwrap()
    }

    pub async fn query(&self, node: u64, query: &str, parameters: Parameters<'_>) -> HttpResponse {
        self.request(node, "/loki/api/v1/query_range", &[&[("query", query), ("limit", "5000")], parameters].concat())
            .await
    }

    /// Retries a query until it succeeds, and returns the number of its records and what it read from the tier.
    pub async fn explain(&self, node: u64, query: &str) -> (usize, Value) {
        let answer = until_ok(async || self.query(node, query, &[("explain", "true")]).await).await;
        (records_in(&answer), answer["data"]["explain"]["total"]["tier"].clone())
    }

    /// Returns the answers to one query of each kind.
    pub async fn answers(&self, node: u64) -> Vec<Value> {
        let by_trace = format!(r#"{OLD} | trace_id="{}""#, trace_id(AGES[0], 3, 7));
        let metric = r#"sum by (pod) (count_over_time({pod=~".+"} | logfmt | status=500 [1d]))"#;
        let range = "/loki/api/v1/query_range";
        let requests: [(&str, Parameters<'_>, &str); 8] = [
            (range, &[("query", r#"{pod=~".+"}"#), ("limit", "5000")], "/data/result"),
            (range, &[("query", OLD), ("limit", "7"), ("direction", "forward")], "/data/result"),
            (range, &[("query", &by_trace)], "/data/result"),
            (range, &[("query", metric), ("step", "1d")], "/data/result"),
            ("/loki/api/v1/labels", &[], "/data"),
            ("/loki/api/v1/label/team/values", &[], "/data"),
            ("/loki/api/v1/series", &[("match[]", OLD)], "/data"),
            ("/api/v1/search", &[("q", "status:500")], "/records"),
        ];
        let mut answers = Vec::new();
        for (path, parameters, part) in requests {
            let answer = until_ok(async || self.request(node, path, parameters).await).await;
            let found = answer.pointer(part).filter(|found| found.as_array().is_some_and(|items| !items.is_empty()));
            answers.push(found.unwrap_or_else(|| panic!("{path} {parameters:?}: {answer}")).clone());
        }
        for shard in 0..SHARDS {
            answers.push(
                wait_until("the replica returns its records", WAIT_TIMEOUT, || self.by_offset(node, shard)).await,
            );
        }
        answers
    }

    async fn by_offset(&self, node: u64, shard: u32) -> Result<Value, String> {
        let (url, mut records) = (self.world.url(node), Vec::new());
        let read = observe::read_shard(&self.world.client, &url, shard, 0, ReadSource::Local, |record| {
            records.push(format!("{record:?}"));
        });
        read.await.map_err(|error| error.to_string())?;
        Ok(records.into())
    }
}

pub fn records_in(answer: &Value) -> usize {
    answer["data"]["result"].as_array().unwrap().iter().map(|stream| stream["values"].as_array().unwrap().len()).sum()
}

/// Repeats a request while it gets 503, as during an election.
async fn until_ok(request: impl AsyncFn() -> HttpResponse) -> Value {
    wait_until("the query succeeds", WAIT_TIMEOUT, async || {
        let answer = request().await;
        assert!(matches!(answer.status.as_u16(), 200 | 503), "{}: {}", answer.status, answer.text());
        if answer.status == 200 { Ok(serde_json::from_slice(&answer.body).unwrap()) } else { Err(answer.text()) }
    })
    .await
}
