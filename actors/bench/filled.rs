//! Sets up a cluster with a given amount of sealed data. The lines are nearly incompressible, so little more than that amount has to be
//! written.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use indicatif::{ProgressBar, ProgressStyle};
use millpond_agent::input::{InputLogLine, LineGenerator};
use millpond_client::http::Client;
use millpond_testbed::local::{LocalCluster, LocalClusterSpec};
use millpond_testbed::observe;
use tokio::time::{Instant, sleep};

use super::settle::wait_until_settled;
use super::traffic::{LoadProfile, WriteLoadGenerator, check_writers};
use super::{ATTEMPT_TIMEOUT, CommonBenchArgs, READY_TIMEOUT, ScratchDir};

/// Characters per generated line. Each is random base64 and carries six bits.
const LINE_CHARACTERS: usize = 240;
/// The total size of the generated lines. Far larger than a block, so that no block contains a line twice.
const TEXT_BYTES: usize = 48 << 20;
/// How long a request is retried.
pub(super) const RETRY_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Filling the cluster with data fails if no segment is sealed for this long.
const STALLED_AFTER: Duration = Duration::from_secs(120);
/// File extension of segments.
const SEGMENT_EXTENSION: &str = "blocks";

/// The size of a benchmark cluster, and how much data to fill it with.
pub(super) struct ClusterFillSpec<'a> {
    pub(super) nodes: u64,
    /// Bytes of segments to create on the node whose id is in `on`.
    pub(super) sealed: u64,
    pub(super) on: u64,
    /// Extra TOML for each node file.
    pub(super) settings: String,
    /// Extra TOML for the cluster file.
    pub(super) cluster_settings: String,
    pub(super) common: &'a CommonBenchArgs,
}

/// An idle cluster filled with data. On drop, the nodes are stopped before the directory is removed.
pub(super) struct FilledCluster {
    pub(super) cluster: LocalCluster,
    pub(super) client: Client,
    pub(super) traffic: WriteLoadGenerator,
    /// The segment files on the node that was filled. `sealed` is their total size.
    pub(super) files: Vec<PathBuf>,
    pub(super) sealed: u64,
    pub(super) scratch: ScratchDir,
}

impl FilledCluster {
    pub(super) async fn make(wanted: ClusterFillSpec<'_>) -> Result<Self> {
        let ClusterFillSpec { nodes, sealed, on, settings, cluster_settings, common } = wanted;
        ensure!(common.input.is_none(), "this benchmark generates its own lines: omit --input");
        let scratch = ScratchDir::make(common)?;
        let client = Client::new(ATTEMPT_TIMEOUT);
        let plan = LocalClusterSpec { nodes, settings, cluster_settings, ..scratch.cluster_spec()? };
        let mut cluster = LocalCluster::start(&plan, &client, READY_TIMEOUT).await?;
        let traffic =
            WriteLoadGenerator::discover(incompressible(1, TEXT_BYTES), client.clone(), cluster.urls()).await?;
        let (url, data) = (cluster.node(on).url.clone(), cluster.node(on).data.clone());
        fill(&traffic, &client, &url, sealed).await?;
        // Wait until the remaining in-memory records are flushed and compaction has finished, so that the segments stop changing.
        wait_until_settled(&cluster, &client).await?;
        let files = segment_files(&data)?;
        let sealed = files.iter().map(|file| Ok(fs::metadata(file)?.len())).sum::<Result<u64>>()?;
        Ok(Self { cluster, client, traffic, files, sealed, scratch })
    }

    /// Describes the data set for the report.
    pub(super) fn data(&self) -> String {
        let raw = self.traffic.totals().line_bytes;
        format!("{raw} bytes of random base64 lines, stored as {} bytes in {} segments", self.sealed, self.files.len())
    }
}

/// Writes at full speed until the node holds `sealed` bytes of segments.
async fn fill(traffic: &WriteLoadGenerator, client: &Client, url: &str, sealed: u64) -> Result<()> {
    let bar = ProgressBar::new(sealed);
    bar.set_style(ProgressStyle::with_template("filling {bar:40} {bytes}/{total_bytes}").expect("a valid template"));
    let pressure = LoadProfile {
        writers_per_shard: 1,
        request_bytes: 512 << 10,
        retry_timeout: RETRY_TIMEOUT,
        bytes_per_second: None,
    };
    let mut writers = traffic.start(pressure);
    let (mut most, mut at) = (0, Instant::now());
    while most < sealed {
        let reports = observe::replicas(client, url).await?;
        let now: u64 = reports.iter().map(|report| report.segment_bytes).sum();
        if now > most {
            (most, at) = (now, Instant::now());
        }
        ensure!(at.elapsed() < STALLED_AFTER, "nothing was sealed for {STALLED_AFTER:?}");
        bar.set_position(most);
        sleep(POLL_INTERVAL).await;
        check_writers(&mut writers)?;
    }
    bar.finish_and_clear();
    traffic.finish(writers).await
}

/// Generates lines of random base64 characters in a single stream.
fn incompressible(seed: u64, bytes: usize) -> Vec<InputLogLine> {
    const CHARACTERS: &[u8; 64] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789+/";
    let mut random = LineGenerator::new(seed);
    let mut line = || {
        let mut text = String::with_capacity(LINE_CHARACTERS);
        while text.len() < LINE_CHARACTERS {
            let bits = random.next_u64();
            text.extend((0..10).map(|at| char::from(CHARACTERS[(bits >> (6 * at)) as usize % 64])));
        }
        InputLogLine { labels: vec![("service_name".to_owned(), "fill".to_owned())], text, ..InputLogLine::default() }
    };
    (0..bytes.div_ceil(LINE_CHARACTERS)).map(|_| line()).collect()
}

/// Returns the sorted paths of all segments in a data directory.
fn segment_files(data: &Path) -> Result<Vec<PathBuf>> {
    let mut files = Vec::new();
    let shards = data.join("shards");
    for shard in fs::read_dir(&shards).with_context(|| format!("reading {}", shards.display()))? {
        for file in fs::read_dir(shard?.path())? {
            let file = file?.path();
            if file.extension().is_some_and(|extension| extension == SEGMENT_EXTENSION) {
                files.push(file);
            }
        }
    }
    files.sort();
    Ok(files)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_lines_do_not_compress_below_their_entropy() {
        let lines = incompressible(3, 1 << 20);
        let text: String = lines.iter().map(|line| line.text.as_str()).collect();
        assert!(text.len() >= 1 << 20 && lines.iter().all(|line| line.text.len() == LINE_CHARACTERS));
        let packed = zstd::bulk::compress(text.as_bytes(), 1).unwrap();
        assert!(packed.len() * 100 > text.len() * 74, "{} of {}", packed.len(), text.len());
    }

    #[test]
    fn segments_are_found_in_the_shard_directories() {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir_all(dir.path().join("shards/3")).unwrap();
        for name in ["shards/3/1-2.blocks", "shards/3/9.snapshot", "shards/3/3-4.blocks.part"] {
            fs::write(dir.path().join(name), "x").unwrap();
        }
        assert_eq!(segment_files(dir.path()).unwrap(), [dir.path().join("shards/3/1-2.blocks")]);
    }
}
