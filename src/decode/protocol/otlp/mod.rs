//! OpenTelemetry logs. `protobuf.rs` and `json.rs` parse the two encodings, and this module maps the result to records.
//!
//! Resource attributes that identify a service or where it runs become labels. All other attributes become fields, as do severity, trace,
//! span and scope. The body becomes the line: a map is treated as a document, and other non-string values are written as JSON.

pub(super) mod json;
pub(super) mod protobuf;

use millpond_base::record::Text;
use millpond_base::time::{Moment, Time};

use super::gather::Gather;
use crate::json::Any;
use crate::json::Document;
use crate::normalize::{ORIGINAL_TIMESTAMP, RawRecord, flatten_into, in_likely_unit, level_of_fields};
use crate::protocol::ProtocolError;

/// The resource attributes that become labels. Those that change on every restart stay fields: the pod, the job and `service.instance.id`.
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

/// Returns the labels and fields shared by all records of a resource.
fn resource(attributes: Document) -> RawRecord {
    let mut shared = RawRecord::default();
    flatten_into(attributes, &mut shared.fields);
    for name in LABELS {
        let value = shared.take(name);
        shared.label(name, value);
    }
    shared
}

/// Returns the fields shared by all records of a scope.
fn scope(name: Option<Text>, version: Option<Text>, attributes: Document) -> RawRecord {
    let mut shared = RawRecord::default();
    shared.field("scope_name", name);
    shared.field("scope_version", version);
    flatten_into(attributes, &mut shared.fields);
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
    /// Hex-encoded, like `span`.
    trace: Option<Text>,
    span: Option<Text>,
    event: Option<Text>,
}

impl Log {
    fn take(self, gather: &mut Gather<'_>, resource: &RawRecord, scope: &RawRecord) -> Result<(), ProtocolError> {
        gather.take(Ok(self.found(resource, scope, gather.moment()))).map(drop)
    }

    fn found(self, resource: &RawRecord, scope: &RawRecord, moment: &Moment) -> RawRecord {
        let nanos = |time: u64| Some(in_likely_unit(i64::try_from(time).ok().filter(|time| *time > 0)?, moment.now));
        let mut found = match self.body.as_ref().and_then(Any::members) {
            Some(document) => RawRecord::of_document(document, nanos(self.time), moment),
            None => {
                let text = self.body.map(|body| body.text).unwrap_or_default();
                RawRecord { time: nanos(self.time).into(), text, ..RawRecord::default() }
            }
        };
        if self.time > 0 && nanos(self.time).is_none() {
            found.fields.push((ORIGINAL_TIMESTAMP, self.time.to_string().into()));
            found.time = Time::Invalid;
        } else if !found.time.is_readable() && self.observed > 0 {
            found.time = nanos(self.observed).map_or(Time::Invalid, Time::At);
        }
        found.labels.clone_from(&resource.labels);
        found.fields.reserve_exact(scope.fields.len() + resource.fields.len() + self.attributes.0.len() + 3);
        found.fields.extend(resource.fields.iter().chain(&scope.fields).cloned());
        flatten_into(self.attributes, &mut found.fields);
        // Add these last, so that they win name collisions with attributes.
        let attributes = found.fields.len();
        let number = |number: u64| (number > 0).then(|| number.to_string().into());
        let id = |id: Option<Text>| id.filter(|id| id.as_bytes().iter().any(|digit| *digit != b'0'));
        found.field("severity_text", self.severity_text);
        found.field("severity_number", number(self.severity_number));
        let level = |fields: &[(Text, Text)]| {
            level_of_fields(fields.iter().map(|(name, value)| (name.as_bytes(), value.as_bytes())))
        };
        // The severity also takes precedence over a level in the attributes.
        let (others, severity) = found.fields.split_at(attributes);
        let is_contested = !severity.is_empty() && (!found.in_text.is_empty() || level(others).is_some());
        found.level = is_contested.then(|| level(severity)).flatten();
        found.field("trace_id", id(self.trace));
        found.field("span_id", id(self.span));
        found.field("flags", number(self.flags));
        found.field("event_name", self.event);
        found
    }
}
