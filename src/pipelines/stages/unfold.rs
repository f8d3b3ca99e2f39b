//! Lets a record with more than its fields can hold pass the stages like a small one.
//!
//! Its line is a document with the message and the other values. Those become the line and the fields before the first stage. After the
//! last, the changes are written into the document, so that the rest keeps its types, its nesting and its size.

use std::fmt::Write as _;
use std::mem::take;

use millpond_base::label::{Labels, field_name};
use millpond_base::limits::{DOCUMENT_MEMBERS_MAX, METADATA_BYTES_MAX, METADATA_FIELDS_MAX};
use millpond_base::record::SharedText;
use millpond_decode::normalize::{TextPairs, unfolded_key};
use serde_json::Value;

use super::unsplit::{Members, decoded};
use crate::record::{MessageName, PipelineRecord};

/// The document of a record that [`unfold`] has split.
pub(crate) struct Unfolded {
    members: Members,
    /// The value of each member.
    values: Vec<SharedText>,
    /// The index of the one that has become the line.
    message: usize,
    /// The record's own fields and labels.
    fields: TextPairs,
    labels: Labels,
}

fn size((name, value): &(SharedText, SharedText)) -> usize {
    name.len() + value.len()
}

pub(crate) fn unfold(input: &mut PipelineRecord) -> Option<Unfolded> {
    let key = input.message.as_ref()?.key.clone();
    let earlier = unfolded_key(key.as_str());
    if earlier.is_some() {
        // If it cannot be read, it is a whole document like any other.
        input.message = Some(MessageName::new(SharedText::default(), false));
    }
    let members = Members::of_unsplit(input).filter(|it| !it.is_partial && it.places.len() < DOCUMENT_MEMBERS_MAX)?;
    let message = members.message()?;
    let values: Vec<_> = members.places.iter().map(|(_, place)| decoded(members.text(place))).collect::<Option<_>>()?;
    let key = earlier.map_or_else(|| Some(members.places[message].0.as_str()), |key| (!key.is_empty()).then_some(key));
    (input.message, input.is_unfolded) = (key.map(|key| MessageName::new(key.into(), false)), true);
    input.record.line = values[message].clone();
    let unfolded =
        Unfolded { members, values, message, fields: input.record.metadata.clone(), labels: input.labels.clone() };
    let fields = (0..unfolded.values.len()).filter(|at| unfolded.is_field(*at));
    input.record.metadata.extend(fields.map(|at| (unfolded.name(at).into(), unfolded.values[at].clone())));
    Some(unfolded)
}

impl Unfolded {
    fn name(&self, at: usize) -> &str {
        &self.members.places[at].0
    }

    /// A member without a value matters only if its name may be a secret, such as an address.
    fn is_field(&self, at: usize) -> bool {
        let (name, value) = (self.name(at), self.values[at].as_str());
        let is_void = value.is_empty() && name.bytes().all(|byte| byte.is_ascii_alphabetic() || b"_.-".contains(&byte));
        at != self.message && !is_void && self.labels.get(&field_name(name)) != Some(value)
    }

    /// Returns the values to the document, unless they now fit into the fields. Returns false if a new field is left
    /// out.
    pub(crate) fn fold(self, output: &mut PipelineRecord) -> bool {
        let mut fields = take(&mut output.record.metadata);
        let before = self.fields.len() + (0..self.values.len()).filter(|at| self.is_field(*at)).count();
        let fits = fields.len() < before.min(METADATA_FIELDS_MAX + 1)
            && fields.iter().map(size).sum::<usize>() <= METADATA_BYTES_MAX;
        // The document has no place for a name that a redaction has changed.
        if fits || output.is_redacted && output.has_new_names {
            fields.retain(|(_, value)| !value.is_empty());
            (output.record.metadata, output.has_new_names) = (fields, true);
            return true;
        }
        let (mut members, mut values) = (TextPairs::new(), Vec::new());
        // The members were the last fields, in case another has the same name.
        for at in (0..self.values.len()).rev() {
            let field = self.is_field(at).then(|| fields.iter().rposition(|(name, _)| name.as_str() == self.name(at)));
            let field = field.flatten().map(|index| fields.remove(index));
            let label = || output.labels.get(&field_name(self.name(at))).filter(|_| !self.values[at].is_empty());
            values.push(match &field {
                _ if at == self.message => output.record.line.clone(),
                Some((_, value)) => value.clone(),
                None => label().unwrap_or_default().into(),
            });
            members.extend(field.filter(|(_, value)| !value.is_empty()));
        }
        values.reverse();
        let changed = values.iter().enumerate().filter(|(at, new)| **new != self.values[*at]);
        let changed = changed.map(|(at, new)| (at, (at == self.message || !new.is_empty()).then_some(new.as_str())));
        let mut line = self.members.with_values(changed);
        // A new field that does not fit is left out only while its source is sure to be in the document.
        let has_sources = values.iter().zip(&self.values).enumerate().all(|(at, (new, old))| {
            new == old
                || !new.is_empty() && (at != self.message || output.is_redacted && output.parsed.line.is_message())
        }) && self.fields.iter().all(|(own, _)| fields.iter().any(|(name, _)| name == own));
        let is_own = |name: &SharedText| self.fields.iter().any(|(own, _)| own == name);
        fields.sort_by_key(|(name, _)| !is_own(name));
        let (count, mut bytes, mut is_complete) = (fields.len(), 0, true);
        // A parser would have extracted them, and under these names.
        let copies = members.into_iter().rev().filter(|_| output.parsed.has_matched.is_some());
        let copies = copies.map(|(name, value)| (SharedText::from(&*field_name(name.as_str())), value));
        for (at, field) in fields.into_iter().chain(copies).enumerate() {
            let metadata = &mut output.record.metadata;
            if is_own(&field.0) && at < count
                || metadata.len() < METADATA_FIELDS_MAX && bytes + size(&field) <= METADATA_BYTES_MAX
            {
                bytes += size(&field);
                metadata.push(field);
            } else if at < count && !has_sources {
                line.truncate(line.rfind('}').unwrap_or(line.len()));
                let _ = write!(line, ",{}:{}}}", Value::from(field.0.as_str()), Value::from(field.1.as_str()));
            } else {
                is_complete &= at >= count;
            }
        }
        output.has_new_names |= output.record.metadata.len() > self.fields.len();
        output.record.line = line.into();
        is_complete
    }
}
