//! The node of the query benchmark, and the measurements that all data sets share: loading, disk usage, and warm and cold latency.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use millpond_actors::runtime::host::system::now;
use millpond_client::http::Client;
use millpond_testbed::local::{LocalCluster, LocalClusterSpec, wait_ready};
use serde_json::Value;
use tokio::time::timeout_at;

use super::blocks::{self, ZstdSize};
use super::clock::BenchClock;
use super::data_set::SPAN;
use super::ingest::{self, EncodedPush};
use super::queries::{BenchQuery, ExpectedResult, check};
use super::query_runner::{MINUTE, QueryRunner};
use super::settle::wait_until_settled;
use super::{BenchReport, MEMORY_MAX_MB, READY_TIMEOUT, ScratchDir, amplification};

/// The HTTP timeout for a query. Longer than the node's own query timeout.
const QUERY_TIMEOUT: Duration = Duration::from_secs(65);
/// Number of concurrent pushes.
const WRITERS: usize = 8;
const SHARDS: u32 = 16;
/// The benchmark's time limit is checked after generating this many lines.
pub(super) const ROWS_PER_DEADLINE_CHECK: u64 = 1 << 14;
/// The file in a kept directory that lists the queries.
const URLS_FILE: &str = "queries.tsv";

/// Returns the time at which a data set ends. It is a whole minute, as dashboards would request.
pub(super) fn last_whole_minute() -> i64 {
    now() / MINUTE * MINUTE
}

/// Which build the node runs, and where it stores its configuration and data.
#[derive(Debug)]
pub(super) struct QueryNodeSpec {
    executable: PathBuf,
    dir: PathBuf,
    pub(super) is_other_build: bool,
    pub(super) is_kept: bool,
}

impl QueryNodeSpec {
    /// Checks the paths, and creates the directory to keep.
    pub(super) fn new(binary: Option<&Path>, keep: Option<&Path>, scratch: &ScratchDir) -> Result<Self> {
        let executable = match binary {
            Some(path) => path.canonicalize().with_context(|| format!("locating {}", path.display()))?,
            None => std::env::current_exe().context("locating the millpond executable")?,
        };
        let mut dir = scratch.0.join("cluster");
        if let Some(keep) = keep {
            fs::create_dir_all(keep).with_context(|| format!("creating {}", keep.display()))?;
            dir = keep.canonicalize()?;
            ensure!(dir.read_dir()?.next().is_none(), "{} is not empty: choose another --keep", keep.display());
            let is_temporary = dir.starts_with(scratch.0.canonicalize()?);
            ensure!(!is_temporary, "{} is removed with --folder: choose another --keep", keep.display());
        }
        Ok(Self { executable, dir, is_other_build: binary.is_some(), is_kept: keep.is_some() })
    }
}

/// A single-node cluster for a data set that ends at `end`.
pub(super) struct QueryNode {
    pub(super) client: Client,
    pub(super) cluster: LocalCluster,
    spec: QueryNodeSpec,
    clock: BenchClock,
    end: i64,
}

impl QueryNode {
    pub(super) async fn start(
        spec: QueryNodeSpec,
        end: i64,
        clock: BenchClock,
        report: &mut BenchReport,
    ) -> Result<Self> {
        if spec.is_other_build {
            let executable = spec.executable.display();
            report.note(format!("The node ran {executable}. Its blocks were opened and decoded by this build."));
        }
        let client = Client::new(QUERY_TIMEOUT);
        let plan = LocalClusterSpec {
            nodes: 1,
            shards: SHARDS,
            ..LocalClusterSpec::three(spec.executable.clone(), spec.dir.clone())
        };
        let cluster = LocalCluster::start(&plan, &client, READY_TIMEOUT).await?;
        Ok(Self { client, cluster, spec, clock, end })
    }

    pub(super) fn is_other_build(&self) -> bool {
        self.spec.is_other_build
    }

    pub(super) fn runner(&self, span: i64) -> QueryRunner<'_> {
        QueryRunner { client: &self.client, node: &self.cluster.nodes[0], end: self.end, span }
    }

    /// Writes the name, range and URL of each query to the node's directory, if that is kept.
    pub(super) fn keep_urls<'a>(&self, queries: impl Iterator<Item = (&'a str, i64, &'a BenchQuery)>) -> Result<()> {
        if !self.spec.is_kept {
            return Ok(());
        }
        let row = |(range, span, question): (&str, i64, &BenchQuery)| {
            format!("{}\t{range}\t{}\n", question.name, self.runner(span).url(question))
        };
        let path = self.spec.dir.join(URLS_FILE);
        fs::write(&path, queries.map(row).collect::<String>()).with_context(|| format!("writing {}", path.display()))
    }

    /// Sends the pushes, which hold about `bytes` of lines, and waits until they are sealed. Returns the node's CPU seconds per GB.
    pub(super) async fn load(
        &self,
        report: &mut BenchReport,
        pushes: impl Iterator<Item = EncodedPush>,
        bytes: u64,
    ) -> Result<f64> {
        let Self { clock, client, cluster, .. } = self;
        clock.phase("loading")?;
        let before = cluster.cpu()?;
        let loading = ingest::load(cluster, client, ingest::bar(bytes), pushes, WRITERS);
        let loaded = timeout_at(clock.until, loading).await.context("loading timed out")??;
        clock.phase("waiting for the node to seal its heads and become idle")?;
        let rested = wait_until_settled(cluster, client).await?;
        let gb = loaded.line_bytes as f64 / 1e9;
        let cost = cluster.cpu()?.saturating_sub(before).as_secs_f64() / gb;
        report.figure("ingest throughput", gb * 1e3 / loaded.took.as_secs_f64(), "MB/s uncompressed");
        report.figure("ingest CPU time, including sealing and compaction", cost, "s/GB");
        report.figure("node was idle before the queries (1 = yes, 0 = no)", f64::from(u8::from(rested)), "");
        let merging = amplification::compaction_seconds(cluster, client).await?;
        report.figure("compaction CPU time, upper bound", merging / gb, "s/GB");
        report.figure("peak memory of the node after ingest", self.peak_mb()?, "MB").at_most(MEMORY_MAX_MB);
        Ok(cost)
    }

    /// Returns the node's peak memory in MB.
    pub(super) fn peak_mb(&self) -> Result<f64> {
        Ok(self.cluster.nodes[0].resident_bytes()?.1 as f64 / 1e6)
    }

    /// Reports the disk usage of the segments, relative to the size of the same number of lines under `zstd -3`. `ratio_max` is its target.
    pub(super) async fn report_storage(
        &self,
        report: &mut BenchReport,
        size: ZstdSize,
        ratio_max: Option<f64>,
    ) -> Result<()> {
        let runner = self.runner(SPAN);
        let all = BenchQuery {
            name: "all",
            query: r#"sum(count_over_time({service=~".+"}[24h]))"#.to_owned(),
            instant: true,
            expected: ExpectedResult::Sum(size.rows),
            target: None,
        };
        let answer: Value = serde_json::from_slice(&runner.get(&runner.url(&all)).await?)?;
        check(&all.expected, &answer).context("counting all records")?;
        let count =
            |path| answer.pointer(path).and_then(Value::as_f64).with_context(|| format!("the response has no {path}"));
        let (heads, records) =
            (count("/data/stats/ingester/totalLinesSent")?, count("/data/stats/summary/totalLinesProcessed")?);
        let sealed = 1.0 - heads / records;
        report.figure("share of records in sealed segments", sealed * 100.0, "%");
        if sealed <= 0.0 {
            report
                .note("Disk usage was not measured, because there were too few records to seal a segment.".to_owned());
            return Ok(());
        }
        let mut kinds = BTreeMap::new();
        allocated(&runner.node.data.join("shards"), &mut kinds);
        for (kind, bytes) in &kinds {
            report.figure(&format!("disk usage of `{kind}` files"), *bytes as f64 / 1e6, "MB");
        }
        let (all, zstd) = (kinds.values().sum::<u64>() as f64 / 1e6, size.zstd_bytes as f64 * sealed / 1e6);
        let usage = report.figure_over("disk usage of segments and manifests", all, "MB", zstd);
        if let Some(ratio) = ratio_max {
            usage.at_most(ratio * zstd);
        }
        report.figure("baseline: size of the sealed share of the lines after zstd -3", zstd, "MB");
        Ok(())
    }

    /// Reports a query's median latency over a named range. `baseline` is in milliseconds, and zero if there is none. If the query misses
    /// its target, adds an explain summary. Returns the latency and the CPU time, or `None` for a wrong result.
    pub(super) async fn measure_warm(
        &self,
        report: &mut BenchReport,
        question: &BenchQuery,
        (range, span): (&str, i64),
        baseline: f64,
    ) -> Result<Option<(Duration, Duration)>> {
        self.clock.phase(&format!("{}, {range}", question.name))?;
        let (runner, name) =
            (self.runner(span), format!("latency of the `{}` query over {range}, warm", question.name));
        let (median, cpu) = match runner.median(question).await {
            Ok(both) => both,
            Err(error) => {
                report.wrong(format!("{name}: {}: {error:#}", question.query));
                return Ok(None);
            }
        };
        let figure = report.milliseconds(&name, median).relative_to(baseline);
        if question.target.is_some_and(|target| figure.at_most(target.millis(baseline)).misses()) {
            match runner.explained(question).await {
                Ok(explained) => {
                    let cpu = cpu.as_secs_f64() * 1e3;
                    report.note(format!(
                        "The `{}` query over {range} missed its target: {cpu:.0} ms of CPU time; {explained}",
                        question.name
                    ));
                }
                Err(error) => report.wrong(format!("{name}, with explain=true: {error:#}")),
            }
        }
        Ok(Some((median, cpu)))
    }

    /// Restarts the node, evicts its data from the page cache, and times one query over the day. `most` is its target in milliseconds.
    pub(super) async fn measure_cold(
        &mut self,
        report: &mut BenchReport,
        question: &BenchQuery,
        most: Option<f64>,
    ) -> Result<()> {
        self.clock.phase(&format!("{}, cold", question.name))?;
        self.cluster.nodes[0].terminate(READY_TIMEOUT).await?;
        self.resume().await?;
        // Evict after the start, because starting reads files back into the cache.
        evict_from_page_cache(&self.cluster.nodes[0].data)?;
        let name = format!("latency of the `{}` query over 24h, cold", question.name);
        match self.runner(SPAN).once(question).await {
            Ok(took) => {
                let figure = report.milliseconds(&name, took);
                if let Some(most) = most {
                    figure.at_most(most);
                }
            }
            Err(error) => report.wrong(format!("{name}: {}: {error:#}", question.query)),
        }
        Ok(())
    }

    /// Inspects the node's blocks. Stops the node first, because a running node owns its data directory.
    pub(super) async fn stop_and_inspect_blocks(&mut self, report: &mut BenchReport, size: ZstdSize) -> Result<()> {
        self.clock.phase("inspecting the blocks")?;
        let node = &mut self.cluster.nodes[0];
        node.terminate(READY_TIMEOUT).await?;
        match blocks::report(report, &node.data, SHARDS, size, self.clock) {
            Ok(()) => {}
            // A later build may write a format that this one cannot read.
            Err(error) if self.spec.is_other_build => report.note(format!("Blocks were not inspected: {error:#}")),
            Err(error) => report.wrong(format!("inspecting the node's blocks: {error:#}")),
        }
        Ok(())
    }

    /// Starts the stopped node, and waits until it is ready.
    pub(super) async fn resume(&mut self) -> Result<()> {
        let node = &mut self.cluster.nodes[0];
        node.start()?;
        Ok(wait_ready(node, &self.client, READY_TIMEOUT).await?)
    }
}

/// Sums the allocated bytes under a directory by file extension. Ignores missing files.
fn allocated(dir: &Path, kinds: &mut BTreeMap<String, u64>) {
    for path in fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path()) {
        if path.is_dir() {
            allocated(&path, kinds);
        } else if let Ok(metadata) = fs::metadata(&path) {
            let kind = path.extension().and_then(|kind| kind.to_str()).unwrap_or("other").to_owned();
            *kinds.entry(kind).or_default() += metadata.blocks() * 512;
        }
    }
}

fn evict_from_page_cache(dir: &Path) -> Result<()> {
    for entry in dir.read_dir()? {
        let path = entry?.path();
        if path.is_dir() {
            evict_from_page_cache(&path)?;
            continue;
        }
        let file = match File::open(&path) {
            // The node is running, and may have deleted the file.
            Err(error) if error.kind() == ErrorKind::NotFound => continue,
            opened => opened?,
        };
        file.sync_all()?;
        rustix::fs::fadvise(&file, 0, None, rustix::fs::Advice::DontNeed)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn allocated_bytes_are_grouped_by_file_extension() {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir(dir.path().join("3")).unwrap();
        for (name, bytes) in [("3/1-2.blocks", 5_000), ("3/3-4.blocks", 1), ("3/snapshot-9.redb", 4_097)] {
            fs::write(dir.path().join(name), vec![7; bytes]).unwrap();
        }
        let mut kinds = BTreeMap::new();
        allocated(dir.path(), &mut kinds);
        allocated(&dir.path().join("nowhere"), &mut kinds);
        assert_eq!(kinds.keys().collect::<Vec<_>>(), ["blocks", "redb"]);
        assert!(kinds["blocks"] >= 5_001 && kinds["redb"] >= 4_097);
    }
}
