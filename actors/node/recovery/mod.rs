//! Turns the surviving data directories of a cluster into a new cluster of one node. It runs while the nodes are stopped, and blocks.
//!
//! [`open`] locks the directories, [`RecoveryPlan::inspect`] finds out what they and the stores have, and only
//! [`RecoveryPlan::execute`] changes anything. `millpond_core::recovery` has the decisions, and `staging` the order of the writes. If no
//! directory survives, [`attach`] does the same with only the tier.

mod attach;
mod audit;
mod backups;
mod error;
mod plan;
mod shard;
mod staging;
mod survivor;
mod tier;

use std::path::{Path, PathBuf};

use millpond_core::cluster::ClusterState;
use millpond_core::config::Config;

pub use self::attach::{AttachError, AttachPlan, Attachment, attach};
pub use self::backups::BackupFindings;
pub use self::error::RecoveryError;
pub use self::plan::RecoveryPlan;
pub use self::shard::ShardPlan;
use self::survivor::Survivor;
pub use self::survivor::SurvivorIdentity;
pub use self::tier::TierPlan;
use crate::metadata::StoredIdentity;

/// Receives the progress of the long steps, in bytes.
pub trait Progress {
    fn begin(&mut self, step: &'static str, total: u64);
    fn advance(&mut self, bytes: u64);
}

/// What a node's data directory needs.
pub enum Situation {
    Unrecovered(Box<RecoveryPlan>),
    /// An earlier run has given up the old identity.
    Interrupted(Box<InterruptedRecovery>),
    /// An earlier run has finished, and no node has joined since.
    Recovered(Box<ClusterState>),
}

pub struct InterruptedRecovery(Survivor);

impl InterruptedRecovery {
    pub fn finish(mut self) -> Result<ClusterState, RecoveryError> {
        staging::install(&mut self.0).map_err(RecoveryError::in_dir(&self.0.dir))
    }
}

/// Locks the data directory of the configured node and those of the `others` that survive.
pub fn open(config: Config, others: &[PathBuf]) -> Result<Situation, RecoveryError> {
    let mut target = Survivor::open(Path::new(&config.node.data), &config)?;
    if StoredIdentity::is_withdrawn(&mut target.registry).map_err(RecoveryError::in_dir(&target.dir))? {
        return Ok(Situation::Interrupted(Box::new(InterruptedRecovery(target))));
    }
    let others = others.iter().map(|dir| Survivor::open(dir, &config));
    let survivors = std::iter::once(Ok(target)).chain(others).collect::<Result<_, _>>()?;
    let plan = RecoveryPlan::new(config, survivors)?;
    if plan.is_repetition()? {
        return Ok(Situation::Recovered(Box::new(plan.cluster)));
    }
    plan.check()?;
    Ok(Situation::Unrecovered(Box::new(plan)))
}
