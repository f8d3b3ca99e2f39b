//! `disk`: watches the disk's usage and latency, judges the node's health, and marks actors that have stalled.
//!
//! Parent: `node`. Once per second, a worker thread refills the ballast, times a small write and measures the usage. The actor never waits
//! for it, so it keeps judging while the disk hangs. It sends no messages: others read the shared node state. A restart loses nothing.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use millpond_api::status::{DiskUsage, DiskWatermark};
use millpond_core::config::{Config, NodeLimits};
use millpond_core::health::{ClusterHealth, SyncSource};
use millpond_core::limits;
use millpond_core::storage::disk::{Disk, is_full};
use tokio::sync::watch;
use tokio::time::Instant;

use super::ballast::{BallastedDisk, open_or_create};
use super::drop_pause;
use crate::context::state::NodeState;
use crate::runtime::env::{Env, ThreadPoolKind};
use crate::runtime::supervision::{Actor, ActorError, SelfRef, SupervisionTreeHandle};

#[derive(Debug)]
pub enum DiskWatchMessage {
    Tick,
    /// The result of a disk usage check: the free and the total bytes.
    Checked(io::Result<(u64, u64)>),
}

#[derive(Clone, Debug)]
pub struct DiskWatchArguments {
    /// The node's configuration, which includes the disk usage thresholds.
    pub config: watch::Receiver<Arc<Config>>,
    pub node_state: NodeState,
    pub env: Env,
    pub tree: SupervisionTreeHandle,
    pub disk: BallastedDisk,
}

/// The actor that monitors disk usage.
#[derive(Debug)]
pub struct DiskWatch {
    arguments: DiskWatchArguments,
    /// Whether a disk usage check is running on a worker thread.
    checking: bool,
    ticks: u128,
}

impl Actor for DiskWatch {
    type Message = DiskWatchMessage;
    type Arguments = DiskWatchArguments;

    async fn pre_start(myself: &SelfRef<DiskWatchMessage>, arguments: DiskWatchArguments) -> Result<Self, ActorError> {
        drop(myself.cast_every(limits::HEALTH_TICK, || DiskWatchMessage::Tick));
        let mut state = Self { arguments, checking: false, ticks: 0 };
        state.check(myself);
        Ok(state)
    }

    async fn handle(
        &mut self,
        myself: &SelfRef<DiskWatchMessage>,
        message: DiskWatchMessage,
    ) -> Result<(), ActorError> {
        match message {
            DiskWatchMessage::Tick => self.tick(myself),
            DiskWatchMessage::Checked(seen) => {
                self.checking = false;
                match seen {
                    Ok((free, total)) => self.on_checked(myself, free, total),
                    Err(error) => tracing::warn!(%error, "cannot determine disk usage"),
                }
            }
        }
        Ok(())
    }
}

impl DiskWatch {
    fn tick(&mut self, myself: &SelfRef<DiskWatchMessage>) {
        let DiskWatchArguments { node_state, tree, .. } = &self.arguments;
        let before = node_state.health().fitness();
        node_state.assess_health();
        if node_state.health().fitness() != before {
            log_health(node_state);
        }
        self.ticks += 1;
        let is_due =
            self.ticks.is_multiple_of(limits::DISK_CHECK_INTERVAL.as_millis() / limits::HEALTH_TICK.as_millis());
        if is_due {
            let now = Instant::now();
            tree.records().iter().for_each(|actor| actor.check_progress(now));
        }
        if !self.checking && (is_due || node_state.health().with(ClusterHealth::is_compared)) {
            self.check(myself);
        }
    }

    fn check(&mut self, myself: &SelfRef<DiskWatchMessage>) {
        self.checking = true;
        let DiskWatchArguments { node_state, disk, env, .. } = self.arguments.clone();
        // A single node has no peer to compare with, so it lets an idle disk rest.
        let has_peers = node_state.cluster().current().members().len() > 1;
        node_state.health().begin_sync(SyncSource::Probe, Duration::ZERO);
        let check = myself.job(move || {
            let probed = if has_peers { probe(&disk) } else { Ok(()) };
            node_state.health().end_sync(SyncSource::Probe);
            if let Err(error) = probed.and(drop_pause::record(&disk, node_state.disk())).and(disk.refill())
                && !is_full(&error)
            {
                tracing::warn!(%error, "cannot write to the data directory");
            }
            DiskWatchMessage::Checked(disk.free_bytes().and_then(|free| Ok((free, disk.total_bytes()?))))
        });
        env.blocking.run(ThreadPoolKind::Control, check);
    }

    fn on_checked(&self, myself: &SelfRef<DiskWatchMessage>, free_bytes: u64, total_bytes: u64) {
        let DiskWatchArguments { config, node_state, .. } = &self.arguments;
        let before = node_state.disk().usage().mark;
        let mut usage = DiskUsage { free_bytes, total_bytes, mark: before };
        usage.mark = current_watermark(&usage, &config.borrow().node.limits);
        myself.detail("used", format_args!("{} %", usage.used_percent()));
        if usage.mark != before {
            log_watermark_change(before, &usage);
        }
        node_state.disk().set_usage(usage);
    }
}

/// Writes and syncs a byte. A sync without a write may never reach the device.
fn probe(disk: &dyn Disk) -> io::Result<()> {
    let file = open_or_create(disk, "probe")?;
    file.write_at(0, &[&[0]])?;
    file.sync()
}

fn log_health(node_state: &NodeState) {
    let problems: Vec<String> =
        node_state.health().problems(node_state.node).into_iter().map(|problem| problem.detail).collect();
    if problems.is_empty() {
        tracing::info!(node = node_state.node.0, "this node is healthy again");
    } else {
        tracing::warn!(
            node = node_state.node.0,
            reason = problems.join("; "),
            "this node leaves leadership to healthier nodes"
        );
    }
}

/// Logs that disk usage has crossed a watermark.
fn log_watermark_change(before: DiskWatermark, usage: &DiskUsage) {
    let (used, free_bytes) = (usage.used_percent(), usage.free_bytes);
    match usage.mark {
        DiskWatermark::None => {
            tracing::info!(used_percent = used, free_bytes, "disk usage is back below the warning watermark")
        }
        DiskWatermark::Warning if before == DiskWatermark::Refusing => {
            tracing::warn!(
                used_percent = used,
                free_bytes,
                "records are stored again; disk usage is still above the warning watermark"
            );
        }
        DiskWatermark::Warning => tracing::warn!(used_percent = used, free_bytes, "the disk is filling up"),
        DiskWatermark::Refusing => {
            tracing::error!(
                used_percent = used,
                free_bytes,
                "the disk is nearly full: this node stores no new records"
            );
        }
    }
}

/// Returns the current watermark. `usage.mark` is the previous one.
///
/// A watermark is cleared only once usage is 1% of the disk below it. Without this hysteresis, retention, WAL file recycling and other
/// programs would make it flap. A watermark of 100% is disabled.
fn current_watermark(usage: &DiskUsage, limits: &NodeLimits) -> DiskWatermark {
    let used = usage.used_percent();
    let at = |mark: DiskWatermark, percent: u64, free: u64| {
        let (back, slack) = if usage.mark >= mark { (1, usage.total_bytes / 100) } else { (0, 0) };
        percent < 100 && used >= percent.saturating_sub(back) && usage.free_bytes <= free.saturating_add(slack)
    };
    if usage.total_bytes == 0 {
        DiskWatermark::None
    } else if at(DiskWatermark::Refusing, limits.disk_refuse_percent, limits.disk_refuse_free.0) {
        DiskWatermark::Refusing
    } else if at(DiskWatermark::Warning, limits.disk_warn_percent, limits.disk_warn_free.0) {
        DiskWatermark::Warning
    } else {
        DiskWatermark::None
    }
}

#[cfg(test)]
mod tests {
    use millpond_core::config::{ByteSize, NodeConfigFile};

    use super::*;

    fn limits(percent: (u64, u64), free: (u64, u64)) -> NodeLimits {
        let settings = NodeConfigFile::default().resolve("node.toml", None).unwrap();
        NodeLimits {
            disk_warn_percent: percent.0,
            disk_refuse_percent: percent.1,
            disk_warn_free: ByteSize(free.0),
            disk_refuse_free: ByteSize(free.1),
            ..settings.node.limits
        }
    }

    fn disk_usage(mark: DiskWatermark, free_bytes: u64, total_bytes: u64) -> DiskUsage {
        DiskUsage { free_bytes, total_bytes, mark }
    }

    #[test]
    fn a_watermark_is_set_at_its_percentage_and_cleared_one_percent_below() {
        let wanted = limits((85, 95), (u64::MAX, u64::MAX));
        let at = |before, free| current_watermark(&disk_usage(before, free, 1_000), &wanted);
        assert_eq!(at(DiskWatermark::None, 151), DiskWatermark::None);
        assert_eq!(at(DiskWatermark::None, 150), DiskWatermark::Warning);
        assert_eq!(
            (at(DiskWatermark::Warning, 160), at(DiskWatermark::Warning, 161)),
            (DiskWatermark::Warning, DiskWatermark::None)
        );
        assert_eq!(
            (at(DiskWatermark::Warning, 51), at(DiskWatermark::Warning, 50)),
            (DiskWatermark::Warning, DiskWatermark::Refusing)
        );
        assert_eq!(
            (at(DiskWatermark::Refusing, 60), at(DiskWatermark::Refusing, 61)),
            (DiskWatermark::Refusing, DiskWatermark::Warning)
        );
        assert_eq!(
            current_watermark(&disk_usage(DiskWatermark::None, 0, 0), &wanted),
            DiskWatermark::None,
            "the disk size is unknown"
        );
        assert_eq!(current_watermark(&disk_usage(DiskWatermark::None, 0, u64::MAX), &wanted), DiskWatermark::Refusing);
        let none = limits((100, 100), (u64::MAX, u64::MAX));
        assert_eq!(
            current_watermark(&disk_usage(DiskWatermark::None, 0, u64::MAX), &none),
            DiskWatermark::None,
            "the watermarks are disabled"
        );
    }

    #[test]
    fn a_watermark_also_requires_low_free_space() {
        let wanted = limits((85, 95), (30, 8));
        let at = |before, free| current_watermark(&disk_usage(before, free, 1_000), &wanted);
        assert_eq!(
            (at(DiskWatermark::None, 31), at(DiskWatermark::None, 30)),
            (DiskWatermark::None, DiskWatermark::Warning)
        );
        assert_eq!(
            (at(DiskWatermark::Warning, 40), at(DiskWatermark::Warning, 41)),
            (DiskWatermark::Warning, DiskWatermark::None)
        );
        assert_eq!(
            (at(DiskWatermark::Warning, 9), at(DiskWatermark::Warning, 8)),
            (DiskWatermark::Warning, DiskWatermark::Refusing)
        );
        assert_eq!(
            (at(DiskWatermark::Refusing, 18), at(DiskWatermark::Refusing, 19)),
            (DiskWatermark::Refusing, DiskWatermark::Warning)
        );
        assert_eq!(
            current_watermark(&disk_usage(DiskWatermark::None, 1, 10), &wanted),
            DiskWatermark::Warning,
            "the percentage decides on a small disk"
        );
    }
}
