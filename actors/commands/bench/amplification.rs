//! How often nodes write a sealed byte: once by the seal, and again by each merge.

use anyhow::{Context as _, Result, ensure};
use millpond_actors::testbed::local::LocalCluster;
use millpond_client::http::Client;

use super::Report;

/// Bytes that are written for one sealed byte, itself included: a seal and two merges.
const AT_MOST: f64 = 3.0;

/// Asks the nodes what they wrote since they were started.
pub(super) async fn report(report: &mut Report, cluster: &LocalCluster, client: &Client) -> Result<()> {
    let (mut seals, mut merges) = (0.0, 0.0);
    for node in &cluster.nodes {
        let answer = client.get(&format!("{}/metrics", node.url)).await?;
        ensure!(answer.status.is_success(), "the metrics of node {}: {}", node.id, answer.status);
        let text = answer.text();
        seals += written(&text, "seal")?;
        merges += written(&text, "merge")?;
    }
    if seals > 0.0 {
        report.figure("segments written by seals", seals / 1e6, "MB");
        report
            .figure("segments written by seals and merges, over those", (seals + merges) / seals, "")
            .at_most(AT_MOST);
    } else {
        report.note("nothing was sealed, so nothing is said of write amplification".to_owned());
    }
    Ok(())
}

/// Seconds by the clock that merging took the nodes since they were started; each merge has one thread, so its processor
/// time is no more.
pub(super) async fn merge_seconds(cluster: &LocalCluster, client: &Client) -> Result<f64> {
    let mut seconds = 0.0;
    for node in &cluster.nodes {
        let text = client.get(&format!("{}/metrics", node.url)).await?.text();
        let sum = text.lines().find_map(|line| line.strip_prefix("millpond_merge_seconds_sum "));
        seconds += sum.map_or(Ok(0.0), |sum| sum.trim().parse().context("the sum of merge_seconds"))?;
    }
    Ok(seconds)
}

/// Bytes of segments that were written by seals or by merges; a counter that was never used is not shown.
fn written(metrics: &str, by: &str) -> Result<f64> {
    let name = format!("millpond_segment_written_bytes_total{{by=\"{by}\"}} ");
    let value = metrics.lines().find_map(|line| line.strip_prefix(&name));
    value.map_or(Ok(0.0), |value| value.trim().parse().with_context(|| format!("{name}is {value}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_seals_and_merges_wrote_is_read_from_the_metrics_of_a_node() {
        let text = "# TYPE millpond_segment_written_bytes counter\n\
                    millpond_segment_written_bytes_total{by=\"merge\"} 250\n\
                    millpond_sealed_bytes_total 999\n";
        assert_eq!((written(text, "merge").unwrap(), written(text, "seal").unwrap()), (250.0, 0.0));
        assert!(written("millpond_segment_written_bytes_total{by=\"seal\"} many", "seal").is_err());
    }
}
