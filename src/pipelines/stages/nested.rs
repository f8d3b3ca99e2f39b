//! Lets the stages use the members of an object that stayed one field, because a record has too many to flatten all.
//!
//! The members that a stage names are fields from before the first stage until after the last. Their changes are then written into the object.

use std::collections::BTreeSet;

use millpond_base::label::field_name;
use millpond_base::limits::METADATA_FIELDS_MAX;
use millpond_base::record::SharedText;
use millpond_decode::normalize::FIELDS_MAX;

use super::split::is_inside;
use super::unsplit::{Members, decoded};
use crate::record::PipelineRecord;

/// A member of the object in a field.
pub(crate) struct NestedMember {
    parent: SharedText,
    /// The name of its own field.
    name: SharedText,
    value: SharedText,
    /// Set unless the record came with that field too.
    is_lent: bool,
}

/// Makes fields of the nested members that have one of `labels`. An object with as few as fit was text to its sender, and stays that.
pub(crate) fn unnest(record: &mut PipelineRecord, labels: &BTreeSet<String>) -> Vec<NestedMember> {
    let objects = || record.record.metadata.iter().filter(|(_, value)| value.as_bytes().starts_with(b"{"));
    let is_named = |parent: &SharedText| labels.iter().any(|label| is_inside(label, &field_name(parent.as_str())));
    if !objects().any(|(parent, _)| is_named(parent)) {
        return Vec::new();
    }
    let objects = Vec::from_iter(objects().filter_map(|(parent, value)| Some((parent, Members::of(value)?))));
    let flattened = objects.iter().map(|(_, members)| members.places.len()).sum::<usize>();
    let is_wide = record.record.metadata.len() + record.labels.len() + flattened > FIELDS_MAX;
    let mut nested = Vec::new();
    for (parent, members) in objects.iter().filter(|(parent, members)| is_named(parent) && !members.is_partial) {
        for (member, place) in &members.places {
            let name = format!("{}.{member}", parent.as_str());
            let is_wanted = labels.contains(&*field_name(&name)) && nested.len() < METADATA_FIELDS_MAX;
            let value = is_wanted.then(|| decoded(members.text(place))).flatten().filter(|value| !value.is_empty());
            let Some(value) = value else { continue };
            let own = record.value_of_key(&name);
            if own.map_or(is_wide, |own| own == value.as_str()) {
                nested.push(NestedMember {
                    parent: (*parent).clone(),
                    name: name.into(),
                    value,
                    is_lent: own.is_none(),
                });
            }
        }
    }
    let lent = nested.iter().filter(|member| member.is_lent);
    record.record.metadata.extend(lent.map(|member| (member.name.clone(), member.value.clone())));
    nested
}

impl NestedMember {
    /// Writes what has become of the field into its object, unless that is gone, or `is_spared` by its own name.
    pub(crate) fn nest(self, record: &mut PipelineRecord, is_spared: impl Fn(&str) -> bool) {
        let Some(parent) = record.field_index(self.parent.as_str()) else { return };
        let Some(members) = Members::of(&record.record.metadata[parent].1) else { return };
        let member = &self.name.as_str()[self.parent.len() + 1..];
        let Some(at) = members.places.iter().position(|(name, _)| name == member) else { return };
        let new = record.value_of_key(self.name.as_str()).unwrap_or_default();
        // A redaction of the object may have found more than that of the field.
        let is_intact = decoded(members.text(&members.places[at].1)).as_ref() == Some(&self.value);
        if new != self.value.as_str() && is_intact && !is_spared(self.parent.as_str()) {
            record.record.metadata[parent].1 = members.with_values([(at, (!new.is_empty()).then_some(new))]).into();
        }
        if self.is_lent {
            record.record.metadata.retain(|(name, _)| *name != self.name);
        }
    }
}
