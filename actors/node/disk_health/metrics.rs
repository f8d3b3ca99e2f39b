//! Metrics of the disk that holds the data directory.

use std::sync::Arc;

use millpond_api::status::DiskWatermark;
use millpond_core::storage::disk::Disk;

use crate::context::state::NodeState;
use crate::runtime::metrics::Metrics;

/// Registers gauges for the size of the disk and for the watermarks that its usage has reached.
pub fn register(metrics: &Metrics, disk: &Arc<dyn Disk>, state: &NodeState) {
    let (for_free, for_total) = (Arc::clone(disk), Arc::clone(disk));
    metrics.gauge("disk_free_bytes", "Free bytes on the data disk", move || for_free.free_bytes().ok());
    metrics.gauge("disk_total_bytes", "Size of the data disk", move || for_total.total_bytes().ok());
    let (for_warning, for_full) = (state.clone(), state.clone());
    metrics.gauge("disk_warning", "1 if disk usage is above the warning watermark", move || {
        Some((for_warning.disk().usage().mark >= DiskWatermark::Warning).into())
    });
    metrics.gauge("disk_full", "1 if the node stores no new records for lack of disk space", move || {
        Some(for_full.disk().check_space().is_err().into())
    });
}

#[cfg(test)]
mod tests {
    use millpond_api::status::DiskUsage;
    use millpond_core::id::NodeId;
    use millpond_core::storage::lossy::LossyDisk;

    use super::*;
    use crate::runtime::metrics::tests::assert_scraped;
    use crate::runtime::supervision::tests::test_tree;

    #[test]
    fn size_and_watermarks_are_exported() {
        let (registry, state) = (Metrics::default(), NodeState::new(NodeId(1), 1, &test_tree(false)));
        let disk: Arc<dyn Disk> = Arc::new(LossyDisk::new(1));
        register(&registry, &disk, &state);
        state.disk().set_usage(DiskUsage { mark: DiskWatermark::Warning, ..DiskUsage::default() });
        let free = format!("millpond_disk_free_bytes {}", disk.free_bytes().unwrap());
        let total = format!("millpond_disk_total_bytes {}", disk.total_bytes().unwrap());
        assert_scraped(&registry, &[&free, &total, "millpond_disk_warning 1", "millpond_disk_full 0"]);
    }
}
