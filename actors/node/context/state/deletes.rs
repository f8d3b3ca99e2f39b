//! The delete requests in this node's cluster state, compiled once for all queries.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};

use millpond_core::cluster::{Catalogue, Versioned};
use millpond_core::deletion::{DeleteRequest, DeleteSelection, DeleteStage};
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
    /// One among them that waits for an operator, and its id.
    pub held: Option<(String, DeleteRequest)>,
    /// The requests of `hidden` by id, each with its selection. A request's tenant and time range cannot change.
    compiled: BTreeMap<String, (DeleteSelection, Arc<Deletion>)>,
}

impl ActiveDeletes {
    /// Returns the requests of a later catalogue. Fails if this build cannot read one.
    pub fn updated(&self, catalogue: &Catalogue) -> Result<Self, String> {
        let (mut active, mut deletions) = (Self::default(), Vec::new());
        let requests = catalogue.all::<DeleteRequest>().map_err(|error| error.to_string())?;
        for Versioned { name, version, value: request } in requests.iter().filter(|request| !request.value.is_done()) {
            active.open += 1;
            active.deadline = Some(active.deadline.map_or(request.deadline, |earliest| earliest.min(request.deadline)));
            let deletion = request.selection().map(|selection| self.compile(name, request, selection)).transpose()?;
            active
                .compiled
                .extend(request.selection().cloned().zip(deletion.clone()).map(|compiled| (name.clone(), compiled)));
            match &request.stage {
                DeleteStage::Erasing { through, .. } => {
                    active.erasing.add(*version, through);
                    active.to_erase.extend(deletion.clone());
                }
                DeleteStage::Purging { through } => active.purging.add(*version, through),
                DeleteStage::Hidden(_) if request.is_held() => active.held = Some((name.clone(), request.clone())),
                DeleteStage::Hidden(_) | DeleteStage::Done { .. } => {}
            }
            deletions.extend(deletion);
        }
        Ok(Self {
            hidden: Arc::new(DeletionSet { version: catalogue.version::<DeleteRequest>(), deletions }),
            ..active
        })
    }

    /// Every query waits for an update, and compiling all large requests again would take seconds.
    fn compile(&self, id: &str, request: &DeleteRequest, selection: &DeleteSelection) -> Result<Arc<Deletion>, String> {
        if let Some((_, known)) = self.compiled.get(id).filter(|(known, _)| known == selection) {
            return Ok(Arc::clone(known));
        }
        let deletion = Deletion::of_request(request, selection);
        deletion.map(Arc::new).map_err(|_| format!("cannot compile the delete request {id}; upgrade this node"))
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
            *compiled = Arc::new(compiled.updated(&catalogue)?);
        }
        Ok(Arc::clone(&compiled))
    }
}

#[cfg(test)]
mod tests {
    use millpond_core::cluster::{ClusterCommand, ClusterMember, ClusterState, cluster_id};
    use millpond_core::id::{ClusterVersion, DataDirId, NodeId, ReplicaId};

    use super::*;

    /// Returns a catalogue with one request for each of `ends`.
    fn catalogue(ends: &[u64]) -> Catalogue {
        let members = [(NodeId(1), ClusterMember::new(DataDirId(1), "a:1".to_owned(), String::new()))].into();
        let cluster = cluster_id(&[(NodeId(1), DataDirId(1))].into());
        let form = ClusterCommand::Form { cluster, members, highest_replica: ReplicaId(1) };
        let requests = ends.iter().enumerate().map(|(id, end)| {
            let (query, tenant, requested_by) = ("{app=`a`}".to_owned(), String::new(), String::new());
            let stage = DeleteStage::Hidden(DeleteSelection {
                query,
                restriction: Vec::new(),
                ends: vec![*end],
                original: None,
                dialect: None,
            });
            let request = DeleteRequest {
                tenant,
                requested_by,
                start: 0,
                end: 0,
                created: 0,
                erase_at: 0,
                deadline: 0,
                stage,
                renewed: None,
            };
            ClusterCommand::create_object(&id.to_string(), &request)
        });
        let commands =
            [form, ClusterCommand::RaiseLevel { level: ClusterVersion::RECOVERY }].into_iter().chain(requests);
        let mut cluster = ClusterState::default();
        for (index, command) in (1..).zip(commands) {
            cluster.apply(RaftIndex(index), &command.encode()).unwrap();
        }
        cluster.catalogue().clone()
    }

    #[test]
    fn only_new_and_changed_requests_are_compiled() {
        let before = ActiveDeletes::default().updated(&catalogue(&[1, 2])).unwrap();
        let after = before.updated(&catalogue(&[1, 5, 7])).unwrap();
        assert!(Arc::ptr_eq(&before.hidden.deletions[0], &after.hidden.deletions[0]));
        let ends: Vec<u64> = after.hidden.deletions.iter().map(|it| it.offsets(ShardId(0)).end).collect();
        assert_eq!(ends, [1, 5, 7]);
        assert!(after.updated(&catalogue(&[])).unwrap().compiled.is_empty());
    }
}
