//! `storage`: moves old segments to the tier, and carries out delete requests and retention rules.
//!
//! Parent: `node`. Each child is a job that runs once a second and derives its work from the cluster state and the replicas, so a restart
//! loses only what the job had already checked.
//!
//! | job | runs on | does |
//! |---|---|---|
//! | `tierer` | shard leaders | uploads bundles and removes orphaned objects |
//! | `watcher` | shard leaders | checks that the cluster still owns the tier |
//! | `describer` | the metadata leader | publishes the delete requests and retention to the tier |
//! | `eraser` | every replica | rewrites the segments that have deleted or expired records |
//! | `purger` | every node | removes deleted data from the WAL, the cache and the metadata group's files |
//! | `deletes` | the metadata leader | advances delete requests, and records when retention rules changed |

pub(crate) mod control;
pub(crate) mod job;
pub mod metrics;
pub mod progress;
pub mod report;
pub mod service;
mod status;

use std::sync::Arc;

use self::progress::StorageProgress;
use crate::context::NodeContext;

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

    pub fn now(&self) -> i64 {
        self.context.now()
    }
}
