//! Compiles delete requests for those who apply them. A read waits only for the requests of its own tenants.

use std::sync::Arc;

use millpond_core::query::budget;
use millpond_core::query::deletion::Deletion;

use super::NodeContext;
use super::compiled::{CompileError, Room};
use super::state::{ActiveDeletes, HidingRequest};
use crate::runtime::env::WorkerThread;

/// A longer query may take milliseconds to compile.
const QUICK_QUERY_BYTES_MAX: usize = 1_024;

/// The reason why a request cannot be applied. It does not quote the query.
#[derive(Clone, Debug, thiserror::Error)]
#[error("cannot apply the delete request {id}, because {why}; it can be cancelled until its grace period ends")]
pub struct UnusableDelete {
    id: String,
    why: String,
}

impl HidingRequest {
    fn room(&self) -> Room {
        if self.is_erasing() { Room::Unlimited } else { Room::Stored }
    }

    pub fn compile(&self, thread: &dyn WorkerThread) -> Result<Deletion, String> {
        let selection = self.request.selection().expect("it hides records");
        // Every node may compile a new request at the same moment, which would delay the writes of all tenants.
        if selection.query.len() > QUICK_QUERY_BYTES_MAX {
            thread.give_way();
        }
        // The query is kept parsed and compiled.
        budget::spend(4 * selection.query.len()).map_err(|error| error.to_string())?;
        Deletion::of_request(&self.request, selection).map_err(|error| error.to_string())
    }
}

impl NodeContext {
    /// Returns the requests as of the last applied entry of the metadata group, and frees what was compiled for others.
    pub fn active_deletes(&self) -> Result<Arc<ActiveDeletes>, String> {
        let active = self.state.deletes().active()?;
        self.memory.compiled.deletes.sweep(active.version, |id| active.hiding.contains_key(id));
        Ok(active)
    }

    pub async fn deletion(&self, request: &Arc<HidingRequest>) -> Result<Arc<Deletion>, UnusableDelete> {
        let (cache, own) = (&self.memory.compiled.deletes, Arc::clone(request));
        let outcome = cache.load(&self.env, (&request.key, request.room()), move |thread| own.compile(thread)).await;
        outcome.map_err(|error| {
            let is_invalid = matches!(error, CompileError::Invalid(_));
            let why = if is_invalid { "this build cannot run its query".to_owned() } else { error.to_string() };
            UnusableDelete { id: request.key.name.clone(), why }
        })
    }

    pub async fn deletions(&self, requests: Vec<Arc<HidingRequest>>) -> Result<Vec<Arc<Deletion>>, UnusableDelete> {
        let mut deletions = Vec::with_capacity(requests.len());
        for request in &requests {
            deletions.push(self.deletion(request).await?);
        }
        Ok(deletions)
    }
}
