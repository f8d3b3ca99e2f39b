//! The service that writes the audit log.

use super::{AuditHandle, AuditWriter, AuditWriterArguments};
use crate::context::NodeContext;
use crate::ingest::IngestAdmission;
use crate::runtime::supervision::{ChildSpec, ROOT};
use crate::service::NodeService;

/// Creates the handle through which audit events are recorded.
pub fn handle(context: &NodeContext) -> AuditHandle {
    let writer = context.tree.register("audit", Some(ROOT));
    AuditHandle::new(writer, context.env.clone(), context.state.clone(), &context.metrics)
}

pub fn service(context: &NodeContext, audit: &AuditHandle, admission: &IngestAdmission) -> NodeService {
    let node = context.config().node.name.to_string();
    let arguments = AuditWriterArguments { audit: audit.clone(), admission: admission.clone(), node };
    NodeService::new("audit").child(ChildSpec::new::<AuditWriter>(
        &audit.writer,
        context.env.knobs.isolated,
        move || arguments.clone(),
    ))
}
