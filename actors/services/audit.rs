//! The service that writes the audit log.

use super::Service;
use crate::audit::{Audit, AuditWriter, AuditWriterArguments};
use crate::context::NodeContext;
use crate::ingest::IngestAdmission;
use crate::supervision::{ChildSpec, ROOT};

/// Creates the handle through which audit events are recorded.
pub fn handle(context: &NodeContext) -> Audit {
    Audit::new(context.tree.register("audit", Some(ROOT)), context.env.clone())
}

pub fn service(context: &NodeContext, audit: &Audit, admission: &IngestAdmission) -> Service {
    let node = context.config.node.name.to_string();
    let arguments = AuditWriterArguments { audit: audit.clone(), admission: admission.clone(), node };
    Service::new("audit")
        .child(ChildSpec::new(audit.writer(), context.env.knobs.isolated, move || (AuditWriter, arguments.clone())))
}
