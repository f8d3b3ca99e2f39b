//! Merges the delete requests that the survivors know with those that the cluster saved in its stores.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::backup::{SavedDelete, inherited_delete_ids};
use crate::cluster::{Catalogue, ClusterCommand, UndecodableObject, Versioned};
use crate::deletion::{DeleteRequest, DeleteStage};
use crate::id::RaftIndex;
use crate::limits::DELETES_FINISHED_KEPT;

/// A request that the new cluster has to finish.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InheritedDelete {
    pub id: String,
    /// Its version in the survivors' catalogue, or `None` if only a store has it.
    pub version: Option<RaftIndex>,
    pub request: DeleteRequest,
}

/// Returns the unfinished requests. `known` reflects at least the metadata group's entries through `committed`.
pub fn inherited_deletes(
    known: Vec<Versioned<DeleteRequest>>,
    committed: RaftIndex,
    saved: Vec<SavedDelete>,
) -> Vec<InheritedDelete> {
    let mut all = BTreeMap::new();
    for Versioned { name: id, version, value: request } in known {
        all.insert(id.clone(), InheritedDelete { id, version: Some(version), request });
    }
    for SavedDelete { id, version, is_final, request, .. } in saved {
        // The survivors saw such a request, and then saw it cancelled or finished.
        if version <= committed && !all.contains_key(&id) {
            continue;
        }
        let stage = &mut all.entry(id.clone()).or_insert(InheritedDelete { id, version: None, request }).request.stage;
        if is_final && let DeleteStage::Hidden(selection) = stage {
            *stage = DeleteStage::Erasing { selection: selection.clone(), through: Vec::new() };
        }
    }
    all.into_values().filter(|delete| !delete.request.is_done()).collect()
}

/// Reopens the erased requests among `known` that are `unerased` on an older survivor. Returns those for which none of `copies` has a query.
pub fn reopen_deletes(
    known: &mut [Versioned<DeleteRequest>],
    unerased: &BTreeSet<String>,
    copies: &[SavedDelete],
) -> Vec<Versioned<DeleteRequest>> {
    let mut lost = Vec::new();
    for request in known.iter_mut().filter(|request| unerased.contains(&request.name)) {
        match copies.iter().filter(|copy| copy.id == request.name).find_map(|copy| copy.request.selection()) {
            Some(selection) => {
                request.value.stage = DeleteStage::Erasing { selection: selection.clone(), through: Vec::new() };
            }
            None => lost.push(request.clone()),
        }
    }
    lost
}

/// Returns the `saved` requests that a cluster has never known: those of a copy or a predecessor, or its own from before a rollback.
pub fn foreign_deletes(
    catalogue: &Catalogue,
    mut saved: Vec<SavedDelete>,
) -> Result<Vec<SavedDelete>, UndecodableObject> {
    let requests = catalogue.all::<DeleteRequest>()?;
    let done = || requests.iter().filter(|known| known.value.is_done()).map(|known| known.value.created);
    let forgotten_before = done().min().filter(|_| done().count() >= DELETES_FINISHED_KEPT);
    let mut known: BTreeSet<String> = requests.into_iter().map(|request| request.name).collect();
    known.extend(inherited_delete_ids(catalogue)?);
    saved.retain(|saved| Some(saved.request.created) >= forgotten_before && known.insert(saved.id.clone()));
    Ok(saved)
}

impl InheritedDelete {
    /// Returns the command that stores the request in a cluster whose shards begin with snapshots at these `indexes`.
    ///
    /// A hidden request gets a new grace period, because its cancellation may be among the lost entries.
    pub fn store(&self, indexes: &[RaftIndex], now: i64, grace: Duration) -> ClusterCommand {
        let mut value = self.request.clone();
        match &mut value.stage {
            DeleteStage::Hidden(_) => value = value.renew(now, grace),
            DeleteStage::Erasing { through, .. } | DeleteStage::Purging { through } => *through = indexes.to_vec(),
            DeleteStage::Done { .. } => {}
        }
        let stored = Versioned { name: self.id.clone(), version: self.version.unwrap_or_default(), value };
        stored.replace(&stored.value)
    }
}
