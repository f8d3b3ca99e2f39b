//! Determines a record's labels: its service, host and pod, and the fields that its source promotes to labels.

use millpond_base::limits::LABELS_MAX;
use millpond_base::record::SharedText;

use super::kubernetes::{self, PodMetadata};
use super::{RawRecord, RecordNormalizer, is_valid_label_value};

/// The label that names a record's service.
pub(crate) const SERVICE_NAME: &str = millpond_base::label::SERVICE_LABEL;
const HOST: &str = "host";

/// The labels that `service_name` is derived from, in order of preference. This is Loki's list.
pub const SERVICE_LABELS: [&str; 14] = [
    SERVICE_NAME,
    "service",
    "app",
    "application",
    "app_name",
    "name",
    "app_kubernetes_io_name",
    "container",
    "container_name",
    "k8s_container_name",
    "component",
    "workload",
    "job",
    "k8s_job_name",
];

/// The default service name, as in OpenTelemetry's SDKs.
const UNKNOWN_SERVICE: &str = "unknown_service";

/// Derives the service name from a stream's labels.
pub(crate) fn service_of_labels<'l>(labels: impl Iterator<Item = (&'l str, &'l str)> + Clone) -> &'l str {
    let named = SERVICE_LABELS.iter().find_map(|known| labels.clone().find(|(name, _)| name == known));
    named.map_or(UNKNOWN_SERVICE, |(_, service)| service)
}

/// Fields that name the service, in order of preference. The first two are moved into the label; the others are also kept as fields.
const SERVICE_FIELDS: [&str; 7] =
    [SERVICE_NAME, "service.name", "service", "app", "application", "app_name", "container_name"];
const CONTAINER_RANK: usize = 6;

/// Which label sources (service name, host, pod metadata) a record's fields contain, found in a single pass.
#[derive(Default)]
struct LabelCandidates {
    /// The index in `SERVICE_FIELDS` of the most preferred service name field that the record has.
    service_rank: Option<usize>,
    has_host: bool,
    may_have_pod_metadata: bool,
}

impl LabelCandidates {
    fn of(record: &RawRecord) -> Self {
        let mut hints = Self::default();
        for (name, value) in record.members() {
            let rank = match name.as_bytes() {
                b"service_name" => 0,
                b"service.name" => 1,
                b"service" => 2,
                b"app" => 3,
                b"application" => 4,
                b"app_name" => 5,
                b"container_name" => CONTAINER_RANK,
                b"host" | b"host.name" | b"host_name" | b"host.hostname" => {
                    hints.has_host = true;
                    continue;
                }
                other => {
                    hints.may_have_pod_metadata |= kubernetes::may_describe_pod(other);
                    continue;
                }
            };
            if is_name(value) && hints.service_rank.is_none_or(|best| rank < best) {
                hints.service_rank = Some(rank);
            }
        }
        hints.may_have_pod_metadata |=
            record.labels.iter().any(|(name, _)| kubernetes::may_describe_pod(name.as_bytes()));
        hints
    }
}

/// Returns true if a field value can serve as a service or host name. A JSON array or object cannot.
fn is_name(value: &SharedText) -> bool {
    is_valid_label_value(value) && !matches!(value.as_bytes(), [b'{', .., b'}'] | [b'[', b'"' | b'{', .., b']'])
}

fn is_word(value: &SharedText) -> bool {
    is_name(value) && value.as_str().parse::<f64>().is_err()
}

/// Returns true if a host name looks like a container ID or a Deployment's pod name. As a label, it would create a new stream on every
/// restart.
fn is_generated(host: &str) -> bool {
    let is_random = |part: &str| part.bytes().all(|byte| b"bcdfghjklmnpqrstvwxz2456789".contains(&byte));
    let mut parts = host.rsplit('-');
    let is_pod = parts.next().is_some_and(|last| last.len() == 5 && is_random(last))
        && parts.next().is_some_and(|hash| (6..=10).contains(&hash.len()) && is_random(hash));
    is_pod || host.len() == 12 && host.bytes().all(|byte| byte.is_ascii_hexdigit())
}

impl RawRecord {
    /// Adds a label unless it already exists or the value is invalid. Returns true if it was added.
    pub(super) fn add_label(&mut self, name: &'static str, value: &SharedText) -> bool {
        let fits = !self.has_label(name) && is_valid_label_value(value);
        if fits {
            self.labels.push((SharedText::from_static(name), value.clone()));
        }
        fits
    }

    /// Turns a field into a label if its value is a non-numeric name.
    fn move_to_labels(&mut self, name: &'static str) {
        let word = self.members().find(|(has, value)| has.as_bytes() == name.as_bytes() && is_word(value));
        if let Some((_, value)) = word.cloned()
            && self.add_label(name, &value)
        {
            self.fields.retain(|(has, same)| has.as_bytes() != name.as_bytes() || *same != value);
        }
    }

    fn add_host_label(&mut self, pod: Option<&PodMetadata>) {
        self.move_to_labels(HOST);
        let is_stable =
            |host: &&SharedText| !is_generated(host.as_str()) && pod.is_none_or(|pod| pod.name.as_ref() != Some(*host));
        if let Some(host) = self.get("host_name").or_else(|| self.get("host.hostname")).filter(is_stable).cloned() {
            self.add_label(HOST, &host);
        }
    }

    fn service_field(&mut self, rank: usize) -> Option<SharedText> {
        let wanted = SERVICE_FIELDS[rank];
        if rank < 2 {
            return self.take(wanted);
        }
        let (_, value) = self.members().find(|(name, value)| name.as_bytes() == wanted.as_bytes() && is_name(value))?;
        // Docker prefixes container names with a slash.
        Some(value.as_str().strip_prefix('/').map_or_else(|| value.clone(), SharedText::from))
    }
}

impl RecordNormalizer {
    pub(super) fn decide_labels(&self, record: &mut RawRecord) {
        let (hints, labels_max) = (LabelCandidates::of(record), record.labels.len().max(LABELS_MAX));
        let pod = hints.may_have_pod_metadata.then(|| PodMetadata::of_fields(record)).flatten();
        let pod = pod.or_else(|| PodMetadata::of_path(self.source.path.as_ref()?));
        let service = self.service(record, hints.service_rank, pod.as_ref());
        if self.source.is_file && record.embedded_fields.is_empty() {
            record.move_to_labels("level");
        }
        if hints.has_host {
            record.add_host_label(pod.as_ref());
        }
        if let Some(host) = &self.source.host {
            record.add_label(HOST, host);
        }
        if let Some(pod) = pod {
            pod.add_to(record);
        }
        // Turn labels beyond the limit into fields, so that labels added here do not get the record rejected. For files, `millpond send`
        // enforces the limit later, once it knows its own labels.
        if record.labels.len() > labels_max && !self.source.is_file {
            record.fields.extend(record.labels.drain(labels_max..));
        }
        for (wanted, name) in self.source.labels.iter().zip(&self.promoted) {
            if record.labels.len() < LABELS_MAX
                && !record.has_label(name.as_str())
                // A label's name has lost the letters beyond ASCII, so the field stays.
                && let Some(value) = if wanted.is_ascii() { record.take(wanted) } else { record.get(wanted).cloned() }
            {
                record.labels.push((name.clone(), value));
            }
        }
        record.service = service.filter(is_valid_label_value);
    }

    /// Returns the record's service, or `None` if one of its labels should provide it.
    fn service(&self, record: &mut RawRecord, rank: Option<usize>, pod: Option<&PodMetadata>) -> Option<SharedText> {
        let container = pod.and_then(|pod| pod.container.clone());
        if container.is_some() {
            let is_placeholder = |value: &SharedText| value.as_bytes().starts_with(UNKNOWN_SERVICE.as_bytes());
            record.labels.retain(|(name, value)| name.as_bytes() != SERVICE_NAME.as_bytes() || !is_placeholder(value));
        }
        let has_other_label = |record: &RawRecord| SERVICE_LABELS.iter().any(|name| record.has_label(name));
        if record.has_label(SERVICE_NAME) || self.source.is_explicit && has_other_label(record) {
            return None;
        }
        let rank = rank.filter(|rank| *rank < CONTAINER_RANK || container.is_none());
        rank.and_then(|rank| record.service_field(rank)).or(container).or_else(|| record.service.take())
    }
}
