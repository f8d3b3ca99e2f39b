//! Measures write amplification: a byte is written once when it is sealed and again by each compaction.

use anyhow::{Context as _, Result};
use millpond_client::http::Client;
use millpond_testbed::local::LocalCluster;
use millpond_testbed::observe::Metrics;

use super::BenchReport;

/// Target write amplification: each byte is written once into a new segment and at most twice more by compaction.
const AMPLIFICATION_MAX: f64 = 3.0;

/// Reports the write amplification since the nodes started.
pub(super) async fn report(report: &mut BenchReport, cluster: &LocalCluster, client: &Client) -> Result<()> {
    let (mut seals, mut merges) = (0.0, 0.0);
    for node in &cluster.nodes {
        let metrics = Metrics::fetch(client, &node.url).await?;
        seals += written(&metrics, "seal")?;
        merges += written(&metrics, "merge")?;
    }
    if seals > 0.0 {
        report.figure("segment bytes written by sealing", seals / 1e6, "MB");
        report
            .figure(
                "write amplification: bytes written by sealing and compaction, relative to sealing only",
                (seals + merges) / seals,
                "",
            )
            .at_most(AMPLIFICATION_MAX);
    } else {
        report.note("Write amplification was not measured, because no segment was sealed.".to_owned());
    }
    Ok(())
}

/// Returns the wall-clock seconds spent on compaction since the nodes started. Compaction is single-threaded, so this bounds its CPU time.
pub(super) async fn compaction_seconds(cluster: &LocalCluster, client: &Client) -> Result<f64> {
    let mut seconds = 0.0;
    for node in &cluster.nodes {
        let sum = Metrics::fetch(client, &node.url).await?.value::<f64>("millpond_merge_seconds_sum");
        seconds += sum.context("parsing millpond_merge_seconds_sum")?.unwrap_or(0.0);
    }
    Ok(seconds)
}

/// Returns the segment bytes written by seals or by compaction. An unused counter is not exported and counts as zero.
fn written(metrics: &Metrics, by: &str) -> Result<f64> {
    let name = format!("millpond_segment_written_bytes_total{{by=\"{by}\"}}");
    Ok(metrics.value::<f64>(&name).with_context(|| format!("parsing {name}"))?.unwrap_or(0.0))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn written_bytes_are_parsed_from_the_metrics() {
        let text = "# TYPE millpond_segment_written_bytes counter\n\
                    millpond_segment_written_bytes_total{by=\"merge\"} 250\n\
                    millpond_sealed_bytes_total 999\n";
        let written = |text: &str, by: &str| written(&Metrics(text.to_owned()), by);
        assert_eq!((written(text, "merge").unwrap(), written(text, "seal").unwrap()), (250.0, 0.0));
        assert!(written("millpond_segment_written_bytes_total{by=\"seal\"} many", "seal").is_err());
    }
}
