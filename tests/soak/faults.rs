//! The faults of the soak test, and the check that the other nodes keep serving.

use std::fs;
use std::time::Duration;

use tokio::time::sleep;

use super::ledger::Ledger;
use super::note;
use super::probes::Prober;
use super::site::{NODES, SHARDS, Site};
use crate::harness::outage::ProxyMode;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    Kill,
    Freeze,
    HangDisk,
    FillDisk,
    /// Between a node and the next.
    CutLink,
    Isolate,
    StopStore,
    /// A node loses its data directory, and is readmitted.
    Replace,
    AddShards,
}

fn next(node: u64) -> u64 {
    node % NODES + 1
}

impl Fault {
    pub const ALL: [Self; 9] = [
        Self::Kill,
        Self::Freeze,
        Self::HangDisk,
        Self::FillDisk,
        Self::CutLink,
        Self::Isolate,
        Self::StopStore,
        Self::Replace,
        Self::AddShards,
    ];

    pub fn restarts(self) -> bool {
        matches!(self, Self::Kill | Self::Replace)
    }

    /// Returns the time within which writes must resume.
    fn outage_max(self) -> Duration {
        Duration::from_secs(if self == Self::HangDisk { 3 } else { 5 })
    }

    async fn inject(self, site: &mut Site, id: u64) {
        let node = site.world.cluster.node(id);
        match self {
            Self::Kill | Self::Replace => node.kill().unwrap(),
            Self::Freeze => node.freeze().unwrap(),
            Self::HangDisk => node.delay_syncs(Duration::from_secs(3_600)).unwrap(),
            Self::FillDisk => site.disks[id as usize - 1].fill(),
            Self::CutLink => site.bridge.cut(id, next(id)),
            Self::Isolate => (1..=NODES).filter(|other| *other != id).for_each(|other| site.bridge.cut(id, other)),
            Self::StopStore => {
                site.bucket.set_mode(if id.is_multiple_of(2) { ProxyMode::Hang } else { ProxyMode::Refuse }).await
            }
            Self::AddShards => {
                drop(site.operator.run(&["shard", "add", "--yes", "--total", &(2 * SHARDS).to_string()]).await)
            }
        }
    }

    async fn heal(self, site: &mut Site, id: u64) {
        let (node, disk) = (site.world.cluster.node(id), &site.disks[id as usize - 1]);
        match self {
            Self::Kill => node.start().unwrap(),
            Self::Freeze => node.thaw().unwrap(),
            Self::HangDisk => node.delay_syncs(Duration::ZERO).unwrap(),
            Self::FillDisk => disk.free(),
            Self::CutLink | Self::Isolate => site.bridge.heal(),
            Self::StopStore => site.bucket.set_mode(ProxyMode::Forward).await,
            Self::Replace => {
                for path in fs::read_dir(&disk.root).unwrap().map(|entry| entry.unwrap().path()) {
                    if path.is_dir() { fs::remove_dir_all(path) } else { fs::remove_file(path) }.unwrap();
                }
                node.start().unwrap();
                let (new, member) = (site.world.url(id), site.world.url(next(id)));
                site.operator.run(&["node", "replace", &new, "--node", &member]).await;
                site.world.wait_for_placement(next(id), 3, &(1..=NODES).collect()).await;
            }
            Self::AddShards => {}
        }
        site.wait_for_health().await;
    }

    pub async fn endure(self, site: &mut Site, node: u64, lasts: Duration) {
        note(format_args!("{self:?} on node {node} for {lasts:?}"));
        self.inject(site, node).await;
        sleep(lasts).await;
        self.heal(site, node).await;
    }

    /// Like [`Self::endure`], while a client uses a healthy node until the cluster has recovered.
    pub async fn endure_while_serving(self, site: &mut Site, ledger: &Ledger, node: u64, lasts: Duration) {
        let prober = Prober::start(site, next(next(node)), self.outage_max());
        let fault = format!("{self:?} on node {node} for {lasts:?}");
        self.inject(site, node).await;
        sleep(lasts).await;
        if let Err(why) = prober.query(&site.operator).await {
            ledger.violation(format!("{fault}: a query failed: {why}"));
        }
        self.heal(site, node).await;
        let (outage, wrong) = prober.finish(&site.operator).await;
        let report = format!("{fault}: writes paused for up to {outage:.2?}, and {wrong} were lost or duplicated");
        if outage > self.outage_max() || wrong > 0 { ledger.violation(report) } else { note(report) }
    }
}
