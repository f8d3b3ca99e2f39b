//! Ingest pipelines.

use serde::{Deserialize, Serialize};

/// `GET` lists the pipelines of all tenants that the caller administers.
pub const PIPELINES_PATH: &str = "/api/v1/pipelines";
/// `GET`, `PUT` and `DELETE` for the pipeline of the request's tenant. The body of `PUT` is the pipeline's TOML text.
pub const PIPELINE_PATH: &str = "/api/v1/pipeline";

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PipelineReport {
    pub tenant: String,
    /// The TOML text, as it was applied.
    pub source: String,
    pub author: String,
    /// In RFC 3339 format.
    pub changed_at: String,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PipelineList {
    pub pipelines: Vec<PipelineReport>,
}

/// The response to `PUT` and `DELETE`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PipelineChange {
    pub tenant: String,
    /// False if the tenant already had this pipeline, or for `DELETE`, none.
    pub changed: bool,
    /// The nodes that have not confirmed the change in time. It is stored, and they apply it when they reach the metadata group.
    pub unconfirmed_nodes: Vec<u64>,
}
