//! Checks that a node's use of resources levels off.

use super::ledger::Ledger;
use super::note;
use super::site::Site;
use crate::harness::files;

const MIB: f64 = (1 << 20) as f64;
/// Each resource, with the growth that is noise: a few connections, replicas that move, or a WAL file.
/// The segments count separately, because a run's records take less room than that.
const RESOURCES: [(&str, f64); 5] = [
    ("MiB of memory", 32.0),
    ("file descriptors", 40.0),
    ("tasks", 80.0),
    ("MiB of disk", 40.0),
    ("KiB of segments", 512.0),
];
/// Steady growth from zero would be 2.3 times between the quarters that are compared.
const GROWTH_MAX: f64 = 1.25;

/// The samples of one node, each from the end of a fault.
pub struct Levels {
    pub node: u64,
    samples: Vec<[f64; RESOURCES.len()]>,
}

impl Levels {
    pub fn of(node: u64) -> Self {
        Self { node, samples: Vec::new() }
    }

    pub async fn sample(&mut self, site: &mut Site) {
        let metrics = site.world.metrics(self.node).await;
        let [memory, descriptors, tasks] = ["process_resident_memory_bytes", "process_open_fds", "millpond_tasks"]
            .map(|name| metrics.value::<f64>(name).unwrap().unwrap());
        let node = site.world.cluster.node(self.node);
        // A running node may have removed a file since it was listed.
        let segments: u64 =
            files(&node.data, "blocks").iter().filter_map(|path| path.metadata().ok()).map(|it| it.len()).sum();
        self.samples.push([memory / MIB, descriptors, tasks, node.disk_bytes() as f64 / MIB, segments as f64 / 1024.0]);
    }

    /// Compares the medians of the second and the last quarter. In the first, the caches fill.
    pub fn check(&self, ledger: &Ledger) {
        let count = self.samples.len();
        for (at, (name, noise)) in RESOURCES.into_iter().enumerate() {
            let [early, late] = [count / 4..count / 2, count * 3 / 4..count].map(|quarter| {
                let mut values = Vec::from_iter(self.samples[quarter].iter().map(|sample| sample[at]));
                values.sort_by(f64::total_cmp);
                values[values.len() / 2]
            });
            let report = format!("node {} went from {early:.0} to {late:.0} {name}", self.node);
            if late > early * GROWTH_MAX + noise { ledger.violation(report) } else { note(report) }
        }
    }
}
