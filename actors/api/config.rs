//! `/api/v1/config/reload`.

use millpond_base::id::NodeId;
use serde::{Deserialize, Serialize};

/// The response to `POST /api/v1/config/reload`. Settings are named by their keys, such as `retention.age`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReloadReport {
    pub node: NodeId,
    /// The settings that this reload changed.
    pub applied: Vec<String>,
    /// The settings that differ from those that the node runs with, until it restarts.
    pub needs_restart: Vec<String>,
}
