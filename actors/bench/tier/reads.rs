//! Measures searches for trace ids and scans of the month, first on local data and then in the tier.

use std::time::Duration;

use anyhow::{Result, ensure};
use millpond_store::ListedObject;

use super::bucket::BenchBucket;
use super::cluster::TierCluster;
use super::month::Month;
use crate::{BenchReport, column_medians, median};

/// The number of trace ids that are searched for. Every other one only fills the cache.
pub(super) const TRACE_IDS: usize = 80;
const REQUESTS_PER_HIT_MAX: f64 = 3.0;
/// The target for the rate of a scan, as a fraction of the download rate.
const SCAN_FRACTION_MIN: f64 = 0.7;
/// The number of scans and downloads of which the median is reported.
const ROUNDS: usize = 3;

/// The results on local data.
pub(super) struct LocalReads {
    stored_bytes: u64,
    scan: Duration,
    search: Duration,
}

/// Searches for every other trace id, from the one at `first`. Returns the median latency.
async fn search(cluster: &TierCluster, month: &Month, first: usize, mut found: impl FnMut()) -> Result<Duration> {
    let mut latencies = Vec::new();
    for id in month.trace_ids.iter().skip(first).step_by(2) {
        latencies.push(month.find(cluster, id).await?);
        found();
    }
    Ok(median(latencies))
}

impl LocalReads {
    pub(super) async fn measure(cluster: &mut TierCluster, month: &Month) -> Result<Self> {
        let mut scans = Vec::new();
        for _ in 0..ROUNDS {
            cluster.restart().await?;
            scans.push(month.scan(cluster).await?);
        }
        search(cluster, month, 0, || {}).await?;
        let search = search(cluster, month, 1, || {}).await?;
        Ok(Self { stored_bytes: cluster.stored_bytes().await?, scan: median(scans), search })
    }
}

/// The same reads, once the month is in the tier.
pub(super) struct TieredReads<'a> {
    pub(super) cluster: &'a mut TierCluster,
    pub(super) month: &'a Month,
    pub(super) bucket: &'a BenchBucket,
    pub(super) local: LocalReads,
}

impl TieredReads<'_> {
    pub(super) async fn measure_searches(&mut self, report: &mut BenchReport) -> Result<()> {
        let (month, proxy) = (self.month, &self.bucket.proxy);
        self.cluster.restart().await?;
        proxy.take_traffic();
        let (took, cold) = (month.find(self.cluster, &month.trace_ids[0]).await?, proxy.take_traffic());
        search(self.cluster, month, 0, || {}).await?;
        proxy.take_traffic();
        let mut hits = Vec::new();
        let warm = search(self.cluster, month, 1, || hits.push(proxy.take_traffic())).await?;
        // A hit in a block that an earlier search has cached would lower the mean, and is rare in a real month.
        hits.retain(|hit| hit.requests > 0);
        let (requests, count) = (|| hits.iter().map(|hit| hit.requests as f64), hits.len() as f64);
        let bytes = hits.iter().map(|hit| hit.bytes as f64).sum::<f64>() / count;
        let local = self.local.search.as_secs_f64() * 1e3;

        report.figure("trace id, empty cache: requests", cold.requests as f64, "");
        report.figure("trace id, empty cache: downloaded", cold.bytes as f64 / 1e6, "MB");
        report.milliseconds("trace id, empty cache: latency", took).relative_to(local);
        report.milliseconds("baseline: trace id in local data: latency, median", self.local.search);
        if hits.is_empty() {
            report.failed("requests per hit: every block was already cached; raise --rows");
            return Ok(());
        }
        report.figure("trace id, cached indexes: hits whose block was not cached", count, "");
        report
            .figure("trace id, cached indexes: requests per hit, mean", requests().sum::<f64>() / count, "")
            .at_most(REQUESTS_PER_HIT_MAX);
        report.figure("trace id, cached indexes: requests per hit, maximum", requests().fold(0.0, f64::max), "");
        report.figure("trace id, cached indexes: downloaded per hit, mean", bytes / 1e6, "MB");
        report.milliseconds("trace id, cached indexes: latency, median", warm).relative_to(local);
        Ok(())
    }

    /// `segments` are the objects that hold the month's segments.
    pub(super) async fn measure_scans(&mut self, report: &mut BenchReport, segments: &[ListedObject]) -> Result<()> {
        let (stored, proxy) = (self.local.stored_bytes as f64, &self.bucket.proxy);
        let mut rounds = Vec::new();
        for _ in 0..ROUNDS {
            self.cluster.restart().await?;
            proxy.take_traffic();
            let (took, traffic) = (self.month.scan(self.cluster).await?, proxy.take_traffic());
            ensure!(
                traffic.bytes as f64 > 0.9 * stored,
                "the scan downloaded only {} of {stored} bytes, so its rate would mean nothing",
                traffic.bytes
            );
            // The nodes have just started, and their pools grow only while all connections are in use.
            let download = self.bucket.download(segments, traffic.connections.max(1) as usize).await?;
            let [connections, requests, bytes] =
                [traffic.connections, traffic.requests, traffic.bytes].map(|count| count as f64);
            rounds.push([stored / took.as_secs_f64() / 1e6, download / 1e6, connections, requests, bytes / 1e6]);
        }
        let [scan, download, connections, requests, megabytes] = column_medians(rounds);
        let local = stored / self.local.scan.as_secs_f64() / 1e6;
        report
            .figure_over("scan of tiered data, empty cache: rate", scan, "MB/s stored", download)
            .at_least(SCAN_FRACTION_MIN * download);
        report.figure("baseline: download of the same objects, with as many connections", download, "MB/s");
        report.figure_over("the same scan of local data: rate", local, "MB/s stored", download);
        report.figure("scan of tiered data: connections", connections, "");
        report.figure("scan of tiered data: requests", requests, "");
        report.figure("scan of tiered data: downloaded", megabytes, "MB");
        Ok(())
    }
}
