//! Shows what a state machine would hold after further entries, without changing it.

use std::sync::Arc;

use millpond_core::cluster::ClusterState;
use millpond_core::entry::{RaftEntry, RaftEntryKind};
use millpond_core::query::ShardView;

use super::{StateMachine, StateMachineError};

#[derive(Debug)]
pub enum StatePreview {
    Shard(ShardView),
    Metadata(Arc<ClusterState>),
}

impl StateMachine {
    /// Applies `entries` to a copy of the state.
    ///
    /// # Errors
    /// Same as [`Self::apply`].
    pub fn preview(&self, entries: impl Iterator<Item = RaftEntry>) -> Result<StatePreview, StateMachineError> {
        let mut commands = entries.filter(|entry| entry.kind == RaftEntryKind::Normal).peekable();
        match self {
            Self::Metadata(metadata) => {
                let mut cluster = Arc::clone(metadata.cluster());
                for entry in commands {
                    Arc::make_mut(&mut cluster).apply(entry.index, &entry.payload)?;
                }
                Ok(StatePreview::Metadata(cluster))
            }
            Self::Shard(state_machine) => {
                let mut view = self.view().expect("a shard has records");
                if commands.peek().is_some() {
                    let mut shard = state_machine.shard.clone();
                    for entry in commands {
                        shard.apply(entry.index, entry.term, &entry.payload)?;
                    }
                    // The segments stay: no file is written or deleted before its entry is applied.
                    (view.first, view.end, view.head) = (shard.first_offset(), shard.next_offset(), shard.view());
                }
                Ok(StatePreview::Shard(view))
            }
        }
    }
}
