//! The commands that send records, and that manage the pipelines which change them.

pub(crate) mod agent;
pub(crate) mod import;
pub(crate) mod pipeline;
pub(crate) mod send;
