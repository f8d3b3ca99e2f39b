//! The labels of a record inside a pipeline: stream labels, structured metadata, and labels set by stages. Names are unique. On a collision
//! the stream label keeps its name, and the metadata or parsed label gets the suffix `_extracted`.
//!
//! With [`Spelling::Unicode`], a label can also be read by its ASCII name, so that a query written for that name keeps working.

use std::borrow::Cow;
use std::fmt;

use millpond_base::label::{Labels, Spelling, field_name, label_name, numbered_field, split_number};
use millpond_base::limits::{ERROR_DETAILS_BYTES_MAX, FIELD_BYTES_PER_RECORD_MAX, FIELDS_PER_RECORD_MAX};
use millpond_base::mutant;

use crate::ast::LabelGrouping;
use crate::series::key_of;

/// The label that holds the kind of a pipeline error.
pub const ERROR: &str = "__error__";
/// The label that holds the details of a pipeline error.
pub const ERROR_DETAILS: &str = "__error_details__";

const EXTRACTED: &str = "_extracted";
/// A record has room for this many extracted labels from the start.
const USUALLY_EXTRACTED: usize = 12;

/// Strips the `_extracted` suffix. Returns `None` if there is none.
pub(super) fn unextracted(name: &str) -> Option<&str> {
    name.strip_suffix(EXTRACTED)
}

/// Returns true if a label with this name can only come from a stream label, field or key of the same name. Others may have been renamed
/// after a collision, or describe an error.
pub(crate) fn is_plain_name(name: &str) -> bool {
    unextracted(name).is_none() && name != ERROR && name != ERROR_DETAILS
}

/// Returns true if the stored field `name` could appear as one of `names`, with or without the `_extracted` suffix or a number.
pub fn matches_any_name(names: &[String], name: &str) -> bool {
    names
        .iter()
        .any(|wanted| is_key_of(name, wanted) || unextracted(wanted).is_some_and(|wanted| is_key_of(name, wanted)))
        || may_be_numbered(names, name)
}

/// Returns true if `name` is one of the spellings of a stored field or a key.
pub fn is_key_of(key: &str, name: &str) -> bool {
    may_be_key_of(key, name) && (label_name(key) == name || !key.is_ascii() && Spelling::Unicode.name_of(key) == name)
}

/// Returns true if 0.2.0 may have stored one of `names` as `key`.
pub(super) fn may_be_numbered(names: &[String], key: &str) -> bool {
    split_number(key).is_some_and(|(stem, _)| names.iter().any(|name| *name == stem))
}

/// Every spelling keeps a final letter, which rules out most keys at once.
#[inline]
fn may_be_key_of(key: &str, name: &str) -> bool {
    key.bytes().next_back().filter(u8::is_ascii_alphabetic).is_none_or(|last| name.as_bytes().last() == Some(&last))
}

/// Where a label comes from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LabelOrigin {
    /// A stream label.
    Stream,
    /// Structured metadata.
    Metadata,
    /// Extracted or set by a stage.
    Parsed,
}

/// The kind of a pipeline error, as reported in `__error__`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PipelineErrorKind {
    /// The line is not a JSON object.
    Json,
    /// The line is not valid logfmt. Only reported with `--strict`.
    Logfmt,
    /// An unwrapped label could not be converted to a number.
    Sample,
    /// A label could not be converted for a comparison.
    LabelFilter,
    /// A template failed to render.
    Template,
    /// The record exceeds a limit on its labels.
    Limit,
}

impl PipelineErrorKind {
    /// Returns the value of `__error__`.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Json => "JSONParserErr",
            Self::Logfmt => "LogfmtParserErr",
            Self::Sample => "SampleExtractionErr",
            Self::LabelFilter => "LabelFilterErr",
            Self::Template => "TemplateFormatErr",
            Self::Limit => "RecordLimitErr",
        }
    }
}

/// The per-record label limit that was exceeded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum LabelLimitExceeded {
    Labels,
    Bytes,
}

impl fmt::Display for LabelLimitExceeded {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Labels => write!(f, "the record has more than {FIELDS_PER_RECORD_MAX} labels"),
            Self::Bytes => write!(f, "the record has more than {FIELD_BYTES_PER_RECORD_MAX} bytes of labels"),
        }
    }
}

#[derive(Clone, Debug)]
struct RecordLabel<'a> {
    name: Cow<'a, str>,
    value: Cow<'a, str>,
    origin: LabelOrigin,
}

/// The index of a label, or else where it belongs.
type Place = Result<usize, usize>;

/// The labels of one record. Stages may set empty values, which filters treat as absent.
#[derive(Clone, Debug)]
pub struct RecordLabels<'a> {
    /// Sorted by name, without duplicates.
    fields: Vec<RecordLabel<'a>>,
    labels: &'a Labels,
    metadata: &'a [(&'a str, &'a str)],
    /// The total bytes of the label names and values that pipeline stages have set.
    parsed_bytes: usize,
    stream_changed: bool,
    /// Label names that parsers must not set again, because a stage has already set or removed them.
    used_names: Vec<Cow<'a, str>>,
    spelling: Spelling,
    /// The ASCII name and the name of each field or key that has two, in the order of their precedence.
    aliases: Vec<(String, String)>,
}

impl<'a> RecordLabels<'a> {
    /// Creates the labels of a stored record.
    pub fn new(labels: &'a Labels, metadata: &'a [(&'a str, &'a str)], spelling: Spelling) -> Self {
        let field = |(name, value)| RecordLabel {
            name: Cow::Borrowed(name),
            value: Cow::Borrowed(value),
            origin: LabelOrigin::Stream,
        };
        let mut fields = Self {
            fields: Vec::with_capacity(labels.len() + metadata.len() + USUALLY_EXTRACTED),
            labels,
            metadata,
            parsed_bytes: 0,
            stream_changed: false,
            used_names: Vec::new(),
            spelling,
            aliases: Vec::new(),
        };
        fields.fields.extend(labels.iter().map(field));
        for (stored, value) in metadata {
            let name = visible_name(labels, stored, spelling);
            if !name.is_ascii() {
                fields.aliases.push((visible_name(labels, stored, Spelling::Ascii).into(), name.to_string()));
            }
            fields.put(RecordLabel { name, value: Cow::Borrowed(*value), origin: LabelOrigin::Metadata });
        }
        fields
    }

    /// Gives the fields that 0.2.0 has numbered the names that they were sent with, if those are among `names`.
    pub(super) fn restore_names(&mut self, names: &'a [String]) {
        if self.aliases.is_empty() {
            return;
        }
        for name in names {
            if let Some((stored, _)) = numbered_field(self.metadata.iter().copied(), name)
                && let (Ok(at), Err(_)) = (self.find(&field_name(stored)), self.find(name))
            {
                let field = self.fields.remove(at);
                self.aliases.iter_mut().filter(|(_, own)| *own == field.name).for_each(|(_, own)| own.clone_from(name));
                self.aliases.push((field.name.to_string(), name.clone()));
                self.put(RecordLabel { name: name.into(), ..field });
            }
        }
    }

    fn find(&self, name: &str) -> Place {
        // Most names differ in their first bytes, so this loop ends before a call of `memcmp` would begin.
        self.fields.binary_search_by(|field| field.name.bytes().cmp(name.bytes()))
    }

    /// Like [`Self::find`], and also by the ASCII name.
    #[inline]
    fn resolve(&self, name: &str) -> Option<usize> {
        let aliased =
            || self.aliases.iter().filter(|(ascii, _)| ascii == name).find_map(|(_, own)| self.find(own).ok());
        self.find(name).ok().or_else(aliased)
    }

    pub fn get(&self, name: &str) -> Option<&str> {
        self.resolve(name).map(|at| &*self.fields[at].value)
    }

    pub fn origin(&self, name: &str) -> Option<LabelOrigin> {
        self.resolve(name).map(|at| self.fields[at].origin)
    }

    /// Iterates over names, values and origins, sorted by name.
    pub fn iter(&self) -> impl ExactSizeIterator<Item = (&str, &str, LabelOrigin)> + Clone {
        self.fields.iter().map(|field| (&*field.name, &*field.value, field.origin))
    }

    /// Returns the position of a name beyond ASCII among those that compete for ASCII names.
    pub fn precedence(&self, name: &str) -> Option<usize> {
        self.aliases.iter().position(|(_, own)| own == name)
    }

    /// Returns the key of the series that a grouping puts the record in.
    pub(crate) fn group_key(&self, grouping: Option<&LabelGrouping>) -> Vec<u8> {
        if let (Some(LabelGrouping::By(names)), [_, ..]) = (grouping, &self.aliases[..]) {
            return key_of(Labels::new(names.iter().filter_map(|name| Some((name.as_str(), self.get(name)?)))).iter());
        }
        let kept = self.iter().filter(|(name, ..)| grouping.is_none_or(|grouping| grouping.keeps(name)));
        key_of(kept.map(|(name, value, _)| (name, value)))
    }

    /// Sets a label, replacing any existing one. Later parsers will not overwrite it.
    pub fn set(&mut self, name: impl Into<Cow<'a, str>>, value: impl Into<Cow<'a, str>>, origin: LabelOrigin) {
        let field = RecordLabel { name: name.into(), value: value.into(), origin };
        if origin != LabelOrigin::Parsed {
            self.used_names.push(field.name.clone());
        }
        if !self.aliases.is_empty() {
            self.retain(false, |_, ascii, _| ascii != Some(&field.name));
        }
        self.put(field);
    }

    fn put(&mut self, field: RecordLabel<'a>) {
        self.put_at(self.find(&field.name), field);
    }

    #[inline]
    fn put_at(&mut self, place: Place, field: RecordLabel<'a>) {
        self.track(&field, true);
        match place {
            Ok(at) => {
                let old = std::mem::replace(&mut self.fields[at], field);
                self.track(&old, false);
            }
            Err(at) => self.fields.insert(at, field),
        }
    }

    /// Removes a label and returns its value and origin.
    pub fn remove(&mut self, name: &str) -> Option<(Cow<'a, str>, LabelOrigin)> {
        let at = self.resolve(name)?;
        let field = self.fields.remove(at);
        self.track(&field, false);
        if field.origin == LabelOrigin::Parsed {
            self.used_names.push(field.name);
        }
        Some((field.value, field.origin))
    }

    /// Keeps only the labels for which `keep` returns true, given the name, the ASCII name if that differs, and the value. With `only_first`, an
    /// ASCII name is given only for the label that it resolves to.
    pub(super) fn retain(&mut self, only_first: bool, mut keep: impl FnMut(&str, Option<&str>, &str) -> bool) {
        for field in std::mem::take(&mut self.fields) {
            let ascii = self.aliases.iter().find(|(_, own)| *own == field.name).map(|(ascii, _)| ascii.as_str());
            let is_first = |ascii: &&str| {
                self.aliases.iter().find(|(name, _)| name == ascii).is_some_and(|(_, own)| *own == field.name)
            };
            let ascii = ascii.filter(|ascii| !only_first || is_first(ascii));
            if keep(&field.name, ascii, &field.value) {
                self.fields.push(field);
            } else {
                self.track(&field, false);
                if field.origin == LabelOrigin::Parsed {
                    self.used_names.push(field.name);
                }
            }
        }
    }

    /// Updates the total size of the labels set by stages, and whether the stream labels have changed, when a label is added (`is_added`)
    /// or removed.
    fn track(&mut self, field: &RecordLabel<'_>, is_added: bool) {
        let bytes = field.name.len() + field.value.len();
        match field.origin {
            LabelOrigin::Stream => self.stream_changed = true,
            LabelOrigin::Metadata => {}
            LabelOrigin::Parsed if is_added => self.parsed_bytes += bytes,
            LabelOrigin::Parsed => self.parsed_bytes -= bytes,
        }
    }

    /// Sets a label extracted by a parser, unless a stage has already set that name. The first value wins, even across parsers.
    pub(super) fn extract(&mut self, name: Cow<'a, str>, value: Cow<'a, str>) -> Result<(), LabelLimitExceeded> {
        let Some((name, place)) = self.extracted_name(name) else { return Ok(()) };
        self.check_limits(&name, &value)?;
        self.put_extracted(place, name, value);
        Ok(())
    }

    /// Like [`Self::extract`], for a label that the query names. The query's size bounds those.
    pub(super) fn extract_beyond_limits(&mut self, name: Cow<'a, str>, value: Cow<'a, str>) {
        if let Some((name, place)) = self.extracted_name(name) {
            self.put_extracted(place, name, value);
        }
    }

    /// Returns the name and the place of the label for a key, unless that is already set.
    #[inline(always)]
    fn extracted_name(&self, name: Cow<'a, str>) -> Option<(Cow<'a, str>, Place)> {
        let name = if self.spelling == Spelling::Ascii && !name.is_ascii() {
            label_name(&name).into_owned().into()
        } else {
            name
        };
        let name = if self.is_taken(&name) && !mutant!(ExtractedOverStored) { extracted(&name) } else { name };
        let place = self.find(&name);
        let parsed = place.is_ok_and(|at| self.fields[at].origin == LabelOrigin::Parsed);
        (!parsed && !self.used_names.contains(&name)).then_some((name, place))
    }

    #[inline(always)]
    fn put_extracted(&mut self, place: Place, name: Cow<'a, str>, value: Cow<'a, str>) {
        if !name.is_ascii() {
            self.aliases.push((label_name(&name).into(), name.to_string()));
        }
        self.put_at(place, RecordLabel { name, value, origin: LabelOrigin::Parsed });
    }

    /// Checks that another label fits within the per-record limits.
    pub(super) fn check_limits(&self, name: &str, value: &str) -> Result<(), LabelLimitExceeded> {
        if self.fields.len() >= FIELDS_PER_RECORD_MAX {
            return Err(LabelLimitExceeded::Labels);
        }
        let bytes = self.parsed_bytes + name.len() + value.len();
        if bytes > FIELD_BYTES_PER_RECORD_MAX { Err(LabelLimitExceeded::Bytes) } else { Ok(()) }
    }

    /// Returns true if a stream label or metadata field has this name, or the name is reserved for pipeline errors.
    fn is_taken(&self, name: &str) -> bool {
        let in_metadata = |wanted: &str| {
            self.metadata.iter().any(|(name, _)| may_be_key_of(name, wanted) && self.spelling.name_of(name) == wanted)
        };
        let moved = |name: &str| self.labels.get(name).is_some() && in_metadata(name);
        self.labels.iter().any(|(label, _)| label == name)
            || in_metadata(name)
            || name.strip_suffix(EXTRACTED).is_some_and(moved)
            || name == ERROR
            || name == ERROR_DETAILS
    }

    /// Sets the error labels, replacing any earlier error.
    pub(super) fn set_error(&mut self, failure: PipelineErrorKind, mut details: String) {
        details.truncate(details.floor_char_boundary(ERROR_DETAILS_BYTES_MAX));
        self.set(ERROR, failure.as_str(), LabelOrigin::Parsed);
        self.set(ERROR_DETAILS, details, LabelOrigin::Parsed);
    }

    /// Returns the value of `__error__`, if set.
    pub fn error(&self) -> Option<&str> {
        // Comparing lengths is cheaper than a search by name.
        self.fields
            .iter()
            .find(|field| field.name == ERROR)
            .map(|field| &*field.value)
            .filter(|error| !error.is_empty())
    }

    /// Returns all non-empty labels as one set.
    pub fn to_labels(&self) -> Labels {
        Labels::new(self.iter().map(|(name, value, _)| (name, value)))
    }

    /// Returns the stream labels if a stage has changed them.
    pub fn stream(&self) -> Option<Labels> {
        self.stream_changed.then(|| Labels::new(self.with_origin(LabelOrigin::Stream)))
    }

    /// Returns the structured metadata as a result has it.
    pub fn metadata(&self) -> Vec<(String, String)> {
        let mut metadata = Vec::from_iter(self.with_origin(LabelOrigin::Metadata));
        // Only the stored order tells whether 0.2.0 has numbered a field.
        if metadata.iter().any(|(name, _)| split_number(name).is_some()) {
            metadata.sort_by_cached_key(|(name, _)| self.precedence(name));
        }
        metadata.into_iter().map(|(name, value)| (name.to_owned(), value.to_owned())).collect()
    }

    /// Iterates over the labels of one origin, sorted by name.
    pub fn with_origin(&self, origin: LabelOrigin) -> impl Iterator<Item = (&str, &str)> + Clone {
        self.iter().filter(move |(.., of)| *of == origin).map(|(name, value, _)| (name, value))
    }
}

/// Returns the name under which a metadata field appears in queries and results, given the stream's labels.
pub fn visible_name<'a>(labels: &Labels, name: &'a str, spelling: Spelling) -> Cow<'a, str> {
    let name = spelling.name_of(name);
    if labels.get(&name).is_some() { extracted(&name) } else { name }
}

/// Like [`field_name`], but reuses an owned key that is already a valid name.
pub(super) fn into_field_name(key: Cow<'_, str>) -> Cow<'_, str> {
    match key {
        Cow::Borrowed(key) => field_name(key),
        Cow::Owned(key) => {
            let changed = match field_name(&key) {
                Cow::Owned(name) => Some(name),
                Cow::Borrowed(_) => None,
            };
            Cow::Owned(changed.unwrap_or(key))
        }
    }
}

fn extracted<'a>(name: &str) -> Cow<'a, str> {
    Cow::Owned(format!("{name}{EXTRACTED}"))
}
