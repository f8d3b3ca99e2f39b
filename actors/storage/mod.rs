//! `storage`: moves old segments to the tier, and carries out delete requests and retention rules.
//!
//! Parent: `node`. Each child is a job that runs once a second and derives its work from the cluster state and the replicas, so a restart
//! loses only what the job had already checked.
//!
//! | job | runs on | does |
//! |---|---|---|
//! | `tierer` | shard leaders | uploads bundles and removes orphaned objects |
//! | `describer` | the metadata leader | publishes the delete requests and retention to the tier |
//! | `eraser` | every replica | rewrites the segments that have deleted or expired records |
//! | `purger` | every node | removes deleted data from the WAL, the cache and the metadata group's files |
//! | `deletes` | the metadata leader | advances delete requests, and records when retention rules changed |

mod control;
mod coordinator;
pub mod deletes;
mod describer;
mod eraser;
mod former;
mod job;
mod loss;
pub mod metrics;
pub mod progress;
mod purger;
pub mod report;
mod rewrite;
mod rules;
mod status;
pub mod stores;
mod sweep;
mod tierer;
pub mod upload;

use std::sync::Arc;

use self::job::spec;
use self::progress::StorageProgress;
use crate::context::NodeContext;
use crate::supervision::ChildSpec;

/// The supervisor's name in the supervision tree.
pub const SUPERVISOR: &str = "storage";

/// The handles that the storage jobs and their routes share. Cheap to clone.
#[derive(Clone, Debug)]
pub struct StorageHandle {
    pub context: NodeContext,
    pub progress: Arc<StorageProgress>,
}

impl StorageHandle {
    pub fn new(context: &NodeContext) -> Self {
        Self { context: context.clone(), progress: Arc::default() }
    }

    /// Returns the specifications of the jobs.
    pub fn children(&self) -> Vec<ChildSpec> {
        vec![
            spec::<tierer::Tierer>(self, "tierer"),
            spec::<describer::Describer>(self, "describer"),
            spec::<eraser::Eraser>(self, "eraser"),
            spec::<purger::Purger>(self, "purger"),
            spec::<coordinator::Coordinator>(self, "deletes"),
        ]
    }

    /// Returns the cluster's time, in nanoseconds since the Unix epoch. One wrong clock must neither end nor extend a grace period.
    pub fn now(&self) -> i64 {
        let (time, own) = (self.context.state.time(), self.context.env.clock.now());
        time.clamped_now(own).max(time.bounds(own).earliest)
    }
}

fn nanoseconds(duration: std::time::Duration) -> i64 {
    i64::try_from(duration.as_nanos()).unwrap_or(i64::MAX)
}
