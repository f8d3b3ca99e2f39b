//! Follows the secrets that a `logql` stage has parted from their keys, as `| label_format x=password` does.
//!
//! A field or label that no stage has written can equal such a secret by chance, and stays, unless it is a field and the
//! secret is unique.

use std::collections::BTreeSet;
use std::ops::Range;

use millpond_base::limits::REDACTION_SEARCHED_SECRETS_MAX;
use millpond_base::record::SharedText;
use millpond_decode::normalize::TextPairs;

use super::{
    Content, NOTHING_KNOWN, RedactStage, SEARCHED_SECRET_BYTES_MIN, elements_of, is_keyword, is_stated, is_unique,
    is_word, occurrences, repetitions, with_values,
};
use crate::Pace;
use crate::record::PipelineRecord;
use crate::stages::Stage as _;

/// Returns true if an equal value is hardly a coincidence.
pub(super) fn is_distinct(secret: &[u8]) -> bool {
    secret.len() >= SEARCHED_SECRET_BYTES_MIN && !is_keyword(secret)
}

fn find(secrets: &BTreeSet<&[u8]>, text: &[u8]) -> Vec<Range<usize>> {
    let found = secrets.iter().flat_map(|secret| occurrences(text, secret));
    found.filter(|span| is_distinct(&text[span.clone()]) || is_word(text, span)).collect()
}

impl RedactStage {
    /// Runs after the detectors, with the line that they have replaced, if any.
    pub(super) fn redact_copies(
        &self,
        replaced_line: Option<SharedText>,
        record: &mut PipelineRecord,
        paired: &[SharedText],
        pace: &Pace<'_>,
    ) {
        let PipelineRecord { labels, record, first_labels, earlier, copied, is_redacted, .. } = record;
        let replaced = self.redact_copied(copied, pace);
        let Some((sent_labels, sent)) = first_labels.as_ref().zip(earlier.first()).filter(|_| self.follows_secrets())
        else {
            return;
        };
        let searched_line = replaced_line.unwrap_or_else(|| record.line.clone());
        let is_secret = |name: &SharedText| self.redacts(name.as_str()) || paired.contains(name);
        let fields = earlier.iter().flat_map(|earlier| &earlier.metadata).filter(|(name, _)| is_secret(name));
        let mentioned = fields.clone().map(|(name, value)| (name.as_bytes(), value.as_bytes()));
        let mentioned = BTreeSet::from_iter(mentioned.clone().chain(mentioned.flat_map(elements_of)));
        let mentioned = mentioned.into_iter().filter(|(_, value)| self.is_unnamed_in(sent.line.as_bytes(), value));
        let mentioned = Vec::from_iter(mentioned.take(REDACTION_SEARCHED_SECRETS_MAX));
        let (of_fields, short): (Vec<_>, Vec<_>) = fields.partition(|(_, value)| is_distinct(value.as_bytes()));
        let mut of_fields: BTreeSet<&[u8]> = of_fields.into_iter().map(|(_, value)| value.as_bytes()).collect();
        let short = short.into_iter().map(|(_, value)| value.as_bytes());
        let captured: Vec<&[u8]> = short.filter(|value| self.is_unnamed_in(sent.line.as_bytes(), value)).collect();
        let (mut secrets, mut credentials) = (of_fields.clone(), BTreeSet::new());
        for earlier in earlier.iter().filter(|earlier| !copied.is_empty() || earlier.line != searched_line) {
            let values = earlier.metadata.iter().map(|(_, value)| value);
            for text in values.chain([&earlier.line]).map(SharedText::as_bytes) {
                // A key such as `token` also finds counters and flags.
                secrets.extend(self.named_values(text).filter(|value| is_distinct(value)));
                credentials.extend(self.credentials_in(text));
                let mut spans = Vec::new();
                self.patterns.iter().for_each(|pattern| pattern.find(text, &mut spans, pace));
                secrets.extend(spans.into_iter().map(|span| &text[span]));
            }
        }
        of_fields.extend(credentials.into_iter().take(REDACTION_SEARCHED_SECRETS_MAX));
        let copied = copied
            .iter()
            .chain(&replaced)
            .filter(|(name, value)| is_secret(name) || secrets.contains(value.as_bytes()));
        let copied: BTreeSet<&[u8]> = copied.map(|(_, value)| value.as_bytes()).collect();
        if secrets.is_empty() && copied.is_empty() && captured.is_empty() {
            return;
        }

        let line = record.line.as_bytes();
        let mut spans = if sent.line == searched_line { Vec::new() } else { find(&copied, line) };
        // A stage may have removed or renamed the field, and left its value in the line.
        let is_searched = |secret: &&&[u8]| {
            is_distinct(secret)
                && (is_unique(secret) || sent.line != searched_line || self.is_unnamed_in(sent.line.as_bytes(), secret))
        };
        let words = of_fields.union(&copied).filter(is_searched).chain(&captured);
        spans.extend(words.flat_map(|secret| repetitions(line, secret)));
        if !spans.is_empty() {
            (record.line, *is_redacted) = (self.replace(record.line.as_str(), spans).into(), true);
        }
        let redacted = |name: &str, value: &str| {
            let mut spans = find(&copied, value.as_bytes());
            spans.extend(secrets.contains(value.as_bytes()).then_some(0..value.len()));
            // It may be a copy of the message, or of a part of it.
            let words = mentioned.iter().filter(|(_, secret)| is_distinct(secret) || value.contains(' '));
            spans.extend(words.flat_map(|field| self.mentions(*field, value.as_bytes())));
            (!spans.is_empty() && !self.is_exempt(name.as_bytes())).then(|| self.replace(value, spans))
        };
        for (name, value) in record.metadata.iter_mut().filter(|field| !sent.metadata.contains(field)) {
            if let Some(redacted) = redacted(name.as_str(), value.as_str())
                && !is_stated(record.line.as_str(), name.as_str(), value.as_str())
            {
                (*value, *is_redacted) = (redacted.into(), true);
            }
        }
        let unique: BTreeSet<&[u8]> = of_fields.iter().copied().filter(|secret| is_unique(secret)).collect();
        for (name, value) in &mut record.metadata {
            let spans = find(&unique, value.as_bytes());
            if !spans.is_empty() && !self.is_exempt(name.as_bytes()) {
                (*value, *is_redacted) = (self.replace(value.as_str(), spans).into(), true);
            }
        }
        let of_label = |(name, value)| (sent_labels.get(name) != Some(value)).then(|| redacted(name, value)).flatten();
        if let Some(new) = with_values(labels, labels.iter().map(of_label).collect()) {
            (*labels, *is_redacted) = (new, true);
        }
    }

    /// Changes the values that were copied as the detectors have changed their copies, and returns the old ones. Only this stage looks for
    /// those, because keeping both would double the list in every stage.
    fn redact_copied(&self, copied: &mut TextPairs, pace: &Pace<'_>) -> TextPairs {
        let mut replaced = Vec::new();
        for (name, value) in copied {
            if let Some(new) = self.redact_value(b"", (value.as_bytes(), &Content::default()), &NOTHING_KNOWN, pace) {
                replaced.push((name.clone(), std::mem::replace(value, new.into())));
            }
        }
        replaced
    }

    /// Returns true if a line has a value without its key, so that the detectors cannot find it there.
    fn is_unnamed_in(&self, line: &[u8], value: &[u8]) -> bool {
        !value.is_empty()
            && !is_keyword(value)
            && occurrences(line, value).any(|span| is_word(line, &span))
            && self.named_values(line).all(|named| named != value)
    }

    fn named_values<'t>(&self, text: &'t [u8]) -> impl Iterator<Item = &'t [u8]> + use<'t> {
        let mut spans = Vec::new();
        self.keys.iter().for_each(|keys| keys.find(text, &mut spans));
        spans.into_iter().map(|span| &text[span])
    }
}
