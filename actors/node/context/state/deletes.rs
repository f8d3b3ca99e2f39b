//! The delete requests in this node's cluster state, decoded once for all queries and jobs.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};

use millpond_core::cluster::{Catalogue, CatalogueValue as _, Versioned};
use millpond_core::deletion::{DeleteRequest, DeleteStage};
use millpond_core::id::{RaftIndex, ShardId};
use xxhash_rust::xxh3::xxh3_64;

use super::cluster::{ClusterView, ObjectKey};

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

/// A request whose records queries must hide.
#[derive(Debug)]
pub struct HidingRequest {
    pub key: ObjectKey,
    pub version: RaftIndex,
    pub request: DeleteRequest,
}

impl HidingRequest {
    pub fn new(name: String, version: RaftIndex, request: DeleteRequest) -> Option<Self> {
        // The next stage does not change what is compiled.
        let (stage, (erase_at, deadline, renewed)) =
            (DeleteStage::Hidden(request.selection()?.clone()), Default::default());
        let hash = xxh3_64(&DeleteRequest { stage, erase_at, deadline, renewed, ..request.clone() }.encode());
        Some(Self { key: ObjectKey { tenant: request.tenant.clone(), name, version: hash }, version, request })
    }

    /// Returns true if its grace period has ended.
    pub fn is_erasing(&self) -> bool {
        matches!(self.request.stage, DeleteStage::Erasing { .. })
    }
}

/// The delete requests at one version of the catalogue.
#[derive(Debug, Default)]
pub struct ActiveDeletes {
    pub version: RaftIndex,
    /// By id.
    pub hiding: BTreeMap<String, Arc<HidingRequest>>,
    pub erasing: StageTarget,
    pub purging: StageTarget,
    /// The number of requests that are not done.
    pub open: usize,
    /// The earliest deadline among them.
    pub deadline: Option<i64>,
    /// One among them that waits for an operator, and its id.
    pub held: Option<(String, DeleteRequest)>,
}

impl ActiveDeletes {
    /// Fails if this build cannot read a request.
    pub fn of(catalogue: &Catalogue) -> Result<Self, String> {
        let mut active = Self { version: catalogue.version::<DeleteRequest>(), ..Self::default() };
        let requests = catalogue.all::<DeleteRequest>().map_err(|error| error.to_string())?;
        for Versioned { name, version, value: request } in requests.into_iter().filter(|it| !it.value.is_done()) {
            active.open += 1;
            active.deadline = Some(active.deadline.map_or(request.deadline, |earliest| earliest.min(request.deadline)));
            match &request.stage {
                DeleteStage::Erasing { through, .. } => active.erasing.add(version, through),
                DeleteStage::Purging { through } => active.purging.add(version, through),
                DeleteStage::Hidden(_) if request.is_held() => active.held = Some((name.clone(), request.clone())),
                DeleteStage::Hidden(_) | DeleteStage::Done { .. } => {}
            }
            active.hiding.extend(HidingRequest::new(name.clone(), version, request).map(|it| (name, Arc::new(it))));
        }
        Ok(active)
    }

    /// Returns the requests that hide records of `tenants`, which is `a|b`, or `None` for all.
    pub fn of_tenants(&self, tenants: Option<&str>) -> Vec<Arc<HidingRequest>> {
        let is_wanted = |tenant: &str| tenants.is_none_or(|tenants| tenants.split('|').any(|wanted| wanted == tenant));
        self.hiding.values().filter(|it| is_wanted(&it.key.tenant)).cloned().collect()
    }
}

#[derive(Debug)]
pub struct DeleteTable {
    cluster: ClusterView,
    decoded: Mutex<Arc<ActiveDeletes>>,
}

impl DeleteTable {
    pub(super) fn new(cluster: ClusterView) -> Self {
        Self { cluster, decoded: Mutex::default() }
    }

    /// Returns the requests as of the last applied entry of the metadata group. Fails if this build cannot read one.
    pub fn active(&self) -> Result<Arc<ActiveDeletes>, String> {
        let mut decoded = self.decoded.lock().unwrap_or_else(PoisonError::into_inner);
        let catalogue = self.cluster.current().catalogue().clone();
        if decoded.version != catalogue.version::<DeleteRequest>() {
            *decoded = Arc::new(ActiveDeletes::of(&catalogue)?);
        }
        Ok(Arc::clone(&decoded))
    }
}
