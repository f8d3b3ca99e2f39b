//! OpenTelemetry logs. `protobuf.rs` and `json.rs` read the two encodings; what becomes of a record is decided here.
//!
//! Attributes of the resource that name a service or its place become labels. All other attributes are fields, as are severity, trace,
//! span and scope. The body is the text; one that is no string is written as JSON.

pub(super) mod json;
pub(super) mod protobuf;

use super::document::Document;
use super::gather::{Found, Gather};
use crate::protocol::ProtocolError;
use crate::reader::json::Any;
use crate::record::Text;

/// What changes with each start of a process stays a field: the pod, the job, `service.instance.id`.
const LABELS: [&str; 14] = [
    "service_name",
    "service_namespace",
    "deployment_environment",
    "deployment_environment_name",
    "cloud_region",
    "cloud_availability_zone",
    "k8s_cluster_name",
    "k8s_namespace_name",
    "k8s_container_name",
    "k8s_deployment_name",
    "k8s_statefulset_name",
    "k8s_daemonset_name",
    "k8s_cronjob_name",
    "container_name",
];

/// What all records of a resource have.
fn resource(attributes: Document) -> Found {
    let mut shared = Found::default();
    attributes.flatten_into(&mut shared.fields);
    for name in LABELS {
        let value = shared.take(name);
        shared.label(name, value);
    }
    shared
}

/// What all records of a scope have.
fn scope(name: Option<Text>, version: Option<Text>, attributes: Document) -> Found {
    let mut shared = Found::default();
    shared.field("scope_name", name);
    shared.field("scope_version", version);
    attributes.flatten_into(&mut shared.fields);
    shared
}

/// A `LogRecord`. Zero and empty mean absent.
#[derive(Debug, Default)]
struct Log {
    time: u64,
    observed: u64,
    severity_number: u64,
    severity_text: Option<Text>,
    body: Option<Any>,
    attributes: Document,
    flags: u64,
    /// In hexadecimal digits.
    trace: Option<Text>,
    span: Option<Text>,
    event: Option<Text>,
}

impl Log {
    fn take(self, gather: &mut Gather<'_>, resource: &Found, scope: &Found) -> Result<(), ProtocolError> {
        gather.take(Ok(self.found(resource, scope))).map(drop)
    }

    fn found(self, resource: &Found, scope: &Found) -> Found {
        let shared = scope.fields.len() + resource.fields.len();
        let nanos = [self.time, self.observed].into_iter().find(|time| *time > 0);
        let mut found = Found {
            time: nanos.and_then(|nanos| i64::try_from(nanos).ok()),
            text: self.body.map(|body| body.text).unwrap_or_default(),
            labels: resource.labels.clone(),
            fields: Vec::with_capacity(shared + self.attributes.0.len() + 3),
            ..Found::default()
        };
        if let (None, Some(nanos)) = (found.time, nanos) {
            found.invalid_time(nanos.to_string().into());
        }
        let number = |number: u64| (number > 0).then(|| number.to_string().into());
        let id = |id: Option<Text>| id.filter(|id| id.as_bytes().iter().any(|digit| *digit != b'0'));
        found.field("severity_text", self.severity_text);
        found.field("severity_number", number(self.severity_number));
        found.field("trace_id", id(self.trace));
        found.field("span_id", id(self.span));
        found.field("flags", number(self.flags));
        found.field("event_name", self.event);
        found.fields.extend(resource.fields.iter().chain(&scope.fields).cloned());
        self.attributes.flatten_into(&mut found.fields);
        found
    }
}
