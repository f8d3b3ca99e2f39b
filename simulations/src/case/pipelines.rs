//! The part of a case that concerns ingest pipelines.

use serde::{Deserialize, Serialize};

/// Settings of the client that changes a tenant's pipeline, and of the client that writes through it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PipelineKnobs {
    /// Average pause between two changes.
    pub change_pause_ms: u64,
    /// Average pause between two requests of the writer, and between two attempts of one request.
    pub write_pause_ms: u64,
}
