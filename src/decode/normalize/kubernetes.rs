//! Recognizes Kubernetes pod metadata under each log agent's field names, and adds a common set of names.
//!
//! The common names are those that Loki's agents use: the labels `namespace` and `container`, and the fields `pod` and `node_name`. The pod
//! name is not a label, because pods are replaced often and each would create a stream. The agent's own names are kept, because queries use
//! them.

use millpond_base::record::SharedText;

use super::{RawRecord, is_named, is_valid_label_value};

// The field that holds the Kubernetes namespace in each agent's output: Fluent Bit and Fluentd, Vector, Filebeat, OpenTelemetry, Datadog.
const NAMESPACE: [&str; 5] = [
    "kubernetes_namespace_name",
    "kubernetes_pod_namespace",
    "kubernetes_namespace",
    "k8s_namespace_name",
    "kube_namespace",
];
const POD: [&str; 2] = ["kubernetes_pod_name", "k8s_pod_name"];
const CONTAINER: [&str; 3] = ["kubernetes_container_name", "k8s_container_name", "kube_container_name"];
const NODE: [&str; 5] =
    ["kubernetes_host", "kubernetes_pod_node_name", "kubernetes_node_name", "k8s_node_name", "kube_node"];
/// Fields that can hold the path of a container's log file. A Fluent tag is that path with dots instead of slashes.
const PATH: [&str; 5] = ["full_tag", "log.file.path", "file", "filename", "source"];

/// Returns true if a field with this name may hold pod metadata.
pub(super) fn may_describe_pod(name: &[u8]) -> bool {
    matches!(name, [b'k', b'u', b'b', b'e', ..] | [b'k', b'8', b's', ..] | b"pod")
        || PATH.iter().any(|path| path.as_bytes() == name)
}

#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct PodMetadata {
    namespace: Option<SharedText>,
    pub(super) name: Option<SharedText>,
    pub(super) container: Option<SharedText>,
    node: Option<SharedText>,
}

/// Splits a path or tag after the container log directory. The flag is true for `pods` and false for `containers`.
fn split_path(path: &str) -> Option<(&str, &str, bool)> {
    let at = ["var/log/", "var.log."].iter().find_map(|root| Some(path.find(root)? + root.len()))?;
    let (directory, rest) = path[at..].split_once(['/', '.'])?;
    matches!(directory, "pods" | "containers").then(|| (&path[..at + directory.len()], rest, directory == "pods"))
}

/// Returns the part of a Fluent tag that does not change when a container is replaced. `container_id` comes from Docker's log driver, whose
/// default tag is a prefix of that ID.
pub(crate) fn stable_tag<'t>(tag: &'t str, container_id: Option<&str>) -> &'t str {
    if let Some((prefix, _, _)) = split_path(tag).filter(|(_, rest, _)| rest.contains('_')) {
        return prefix;
    }
    let is_id = |part: &&str| {
        let is_hash = part.len() == 64 && part.bytes().all(|byte| byte.is_ascii_hexdigit());
        is_hash || part.len() >= 12 && container_id.is_some_and(|id| id.starts_with(part))
    };
    let separators = ['.', '/', '-', '_'];
    let id = tag.split(separators).find(is_id).and_then(|id| tag.find(id));
    id.map_or(tag, |at| tag[..at].trim_end_matches(separators))
}

impl PodMetadata {
    pub(super) fn of_fields(record: &RawRecord) -> Option<Self> {
        // Applications can log these names too, so precedence matters: resource labels first, then the names in list order. Among equal
        // names the last wins, because agents append their metadata after the application's.
        let candidates: Vec<_> = record
            .members()
            .filter(|(name, value)| name.as_bytes().starts_with(b"k") && is_valid_label_value(value))
            .collect();
        let find = |known: &[&str]| {
            let of_label = record.labels.iter().find(|(name, _)| known.iter().any(|known| is_named(name, known)));
            let of_field =
                || known.iter().find_map(|known| candidates.iter().rfind(|(name, _)| is_named(name, known)).copied());
            of_label.or_else(of_field).map(|(_, value)| value.clone())
        };
        let pod =
            Self { namespace: find(&NAMESPACE), name: find(&POD), container: find(&CONTAINER), node: find(&NODE) };
        let any = |names: &[&str]| names.iter().find_map(|name| record.get(name)).cloned();
        if pod.namespace.is_none() && pod.container.is_none() {
            let of_path = PATH.iter().find_map(|name| Self::of_path(record.get(name)?));
            // Applications also log fields named `namespace`, `pod` and `container`, so treat them as pod metadata only if all three are
            // present.
            let plain = || {
                let (namespace, name) = (any(&["namespace"])?, any(&["pod"])?);
                let container = Some(any(&["container", "container_name"])?);
                Some(Self { namespace: Some(namespace), name: Some(name), container, node: None })
            };
            return of_path.or_else(plain).map(|found| Self { node: pod.node, ..found });
        }
        Some(Self { name: pod.name.or_else(|| any(&["pod_name"])), ..pod })
    }

    /// Parses `/var/log/containers/POD_NAMESPACE_CONTAINER-ID.log` or `/var/log/pods/NAMESPACE_POD_UID/CONTAINER/0.log`.
    pub(super) fn of_path(path: &SharedText) -> Option<Self> {
        let (_, rest, is_in_pods) = split_path(path.as_str())?;
        let mut parts = rest.splitn(3, '_');
        let (first, second, last) = (parts.next()?, parts.next()?, parts.next()?);
        let (namespace, name, container) = if is_in_pods {
            (first, second, last.split(['/', '.']).nth(1)?)
        } else {
            (second, first, last.rsplit_once('-')?.0)
        };
        let part = |part: &str| (!part.is_empty()).then(|| SharedText::within(path.buffer(), part));
        Some(Self { namespace: part(namespace), name: part(name), container: part(container), node: None })
    }

    pub(super) fn add_to(self, record: &mut RawRecord) {
        for (name, value) in [("namespace", self.namespace), ("container", self.container)] {
            if let Some(value) = value.filter(|value| record.add_label(name, value)) {
                record.fields.retain(|(has, same)| has.as_bytes() != name.as_bytes() || *same != value);
            }
        }
        for (name, value) in [("pod", self.name), ("node_name", self.node)] {
            let Some(value) = value.filter(|_| !record.has_label(name)) else { continue };
            match record.fields.iter_mut().find(|(has, _)| has.as_bytes() == name.as_bytes()) {
                Some((_, same)) if *same == value => continue,
                // The application logged a different value under this name. Rename its field with `_extracted`, as LogQL does when a field
                // collides with a label.
                Some((own, _)) => *own = format!("{name}_extracted").into(),
                None => {}
            }
            record.field(name, Some(value));
        }
    }
}
