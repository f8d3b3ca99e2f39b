//! The delete requests in this node's cluster state, compiled once for all queries.

use std::sync::{Arc, Mutex, PoisonError};

use millpond_core::cluster::{Catalogue, Versioned};
use millpond_core::deletion::{DeleteRequest, DeleteStage};
use millpond_core::id::{RaftIndex, ShardId};
use millpond_core::query::deletion::{Deletion, DeletionSet};

use super::cluster::ClusterView;

/// All requests that are in one stage.
#[derive(Clone, Debug, Default)]
pub struct StageTarget {
    /// The newest version among them, or 0 if there are none.
    pub version: RaftIndex,
    through: Vec<RaftIndex>,
}

impl StageTarget {
    fn add(&mut self, version: RaftIndex, through: &[RaftIndex]) {
        self.version = self.version.max(version);
        self.through.resize(self.through.len().max(through.len()), RaftIndex(0));
        self.through.iter_mut().zip(through).for_each(|(all, index)| *all = (*all).max(*index));
    }

    pub fn is_empty(&self) -> bool {
        self.version == RaftIndex(0)
    }

    /// Returns the entry through which a shard's Raft log must be trimmed.
    pub fn through(&self, shard: ShardId) -> RaftIndex {
        self.through.get(shard.0 as usize).copied().unwrap_or_default()
    }
}

/// The delete requests at one version of the catalogue.
#[derive(Debug, Default)]
pub struct ActiveDeletes {
    /// The requests whose records queries must hide.
    pub hidden: Arc<DeletionSet>,
    /// Those among them whose grace period has ended.
    pub to_erase: Vec<Arc<Deletion>>,
    pub erasing: StageTarget,
    pub purging: StageTarget,
    /// The number of requests that are not done.
    pub open: usize,
    /// The earliest deadline among them.
    pub deadline: Option<i64>,
}

impl ActiveDeletes {
    /// Compiles the requests of a catalogue. Fails if this build cannot read one.
    pub fn of(catalogue: &Catalogue) -> Result<Self, String> {
        let (mut active, mut deletions) = (Self::default(), Vec::new());
        let requests = catalogue.all::<DeleteRequest>().map_err(|error| error.to_string())?;
        for Versioned { name, version, value: request } in requests.iter().filter(|request| !request.value.is_done()) {
            active.open += 1;
            active.deadline = Some(active.deadline.map_or(request.deadline, |earliest| earliest.min(request.deadline)));
            let deletion = request.selection().map(|selection| Deletion::of_request(request, selection).map(Arc::new));
            let deletion = deletion
                .transpose()
                .map_err(|_| format!("cannot compile the delete request {name}; upgrade this node"))?;
            match &request.stage {
                DeleteStage::Erasing { through, .. } => {
                    active.erasing.add(*version, through);
                    active.to_erase.extend(deletion.clone());
                }
                DeleteStage::Purging { through } => active.purging.add(*version, through),
                DeleteStage::Hidden(_) | DeleteStage::Done { .. } => {}
            }
            deletions.extend(deletion);
        }
        Ok(Self {
            hidden: Arc::new(DeletionSet { version: catalogue.version::<DeleteRequest>(), deletions }),
            ..active
        })
    }
}

#[derive(Debug)]
pub struct DeleteTable {
    cluster: ClusterView,
    compiled: Mutex<Arc<ActiveDeletes>>,
}

impl DeleteTable {
    pub(super) fn new(cluster: ClusterView) -> Self {
        Self { cluster, compiled: Mutex::default() }
    }

    /// Returns the requests as of the last applied entry of the metadata group. Fails if this build cannot read one.
    pub fn active(&self) -> Result<Arc<ActiveDeletes>, String> {
        let mut compiled = self.compiled.lock().unwrap_or_else(PoisonError::into_inner);
        let catalogue = self.cluster.current().catalogue().clone();
        if compiled.hidden.version != catalogue.version::<DeleteRequest>() {
            *compiled = Arc::new(ActiveDeletes::of(&catalogue)?);
        }
        Ok(Arc::clone(&compiled))
    }
}
