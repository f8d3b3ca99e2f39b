//! Changes a record's stream: moves fields into labels, sets labels and removes them.

use std::collections::BTreeMap;

use millpond_base::label::{SERVICE_LABEL, is_label_name};
use millpond_base::limits::{LABEL_NAME_BYTES_MAX, LABEL_VALUE_BYTES_MAX, LABELS_MAX};
use serde::Deserialize;

use super::{Stage, StageContext, Verdict};
use crate::record::PipelineRecord;

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct LabelsStage {
    names: Vec<String>,
    set: BTreeMap<String, String>,
    remove: Vec<String>,
}

/// Returns true if a stream may have this label.
pub(super) fn is_valid_label((name, value): (&str, &str)) -> bool {
    is_label_name(name)
        && !name.starts_with("__")
        && name.len() <= LABEL_NAME_BYTES_MAX
        && value.len() <= LABEL_VALUE_BYTES_MAX
}

impl Stage for LabelsStage {
    type Settings = Self;

    fn new(stage: Self) -> Result<Self, String> {
        let names = stage.names.iter().chain(&stage.remove).map(|name| (name.as_str(), ""));
        let labels: Vec<_> =
            names.chain(stage.set.iter().map(|(name, value)| (name.as_str(), value.as_str()))).collect();
        if let Some((name, _)) = labels.iter().find(|label| !is_valid_label(**label)) {
            return Err(format!(
                "invalid label {name:?}: a name has ASCII letters, digits and `_`, as in http_method for http.method, and does not start with `__`; a \
                 value has at most {LABEL_VALUE_BYTES_MAX} bytes"
            ));
        }
        if labels.is_empty() {
            return Err("a `labels` stage needs `names`, `set` or `remove`".to_owned());
        }
        if stage.remove.iter().any(|name| name == SERVICE_LABEL) {
            return Err(format!("every stream has the label {SERVICE_LABEL}; it can be set, but not removed"));
        }
        Ok(stage)
    }

    fn fields_read(&self) -> &[String] {
        &self.names
    }

    fn apply(&self, record: &mut PipelineRecord, _: &mut StageContext<'_>) -> Verdict {
        let old = record.labels.clone();
        // A field with the name of a label has a suffix.
        let field_of = |name: &str| {
            let renamed = || old.get(name).and_then(|_| record.field_index(&format!("{name}_extracted")));
            renamed().or_else(|| record.field_index(name))
        };
        let fields: Vec<_> = self.names.iter().filter_map(|name| Some((name.as_str(), field_of(name)?))).collect();
        let fields: Vec<_> = fields.into_iter().map(|(name, at)| (name, record.record.metadata[at].clone())).collect();
        let mut labels: BTreeMap<_, _> =
            old.iter().filter(|(name, _)| self.remove.iter().all(|gone| gone != name)).collect();
        let set = self.set.iter().map(|(name, value)| (name.as_str(), value.as_str(), None));
        let moved = fields.iter().filter(|(_, (_, value))| !value.is_empty());
        for (name, value, field) in set.chain(moved.map(|(name, (field, value))| (*name, value.as_str(), Some(field))))
        {
            let own = labels.len() - usize::from(labels.contains_key(SERVICE_LABEL));
            if value.len() > LABEL_VALUE_BYTES_MAX || own >= LABELS_MAX && !labels.contains_key(name) {
                record.failure = Some("the stream has too many labels, or the value is too long for one");
                continue;
            }
            labels.insert(name, value);
            // A label's name has lost the letters beyond ASCII, so such a field stays.
            record.record.metadata.retain(|(name, _)| Some(name) != field || !name.as_bytes().is_ascii());
        }
        if !old.iter().eq(labels.iter().map(|(name, value)| (*name, *value))) {
            record.relabel(labels.into_iter());
        }
        Verdict::Keep
    }
}
