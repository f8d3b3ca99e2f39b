//! Replaces secrets in a record's line, fields and labels.
//!
//! All detectors search the original text and their findings are merged, so one replacement cannot hide another secret from its detector.

mod binary;
mod card;
mod copies;
mod email;
mod escapes;
mod framing;
mod keys;
mod pairs;
mod paths;
mod patterns;
mod php;
mod values;
mod xml;

use std::collections::BTreeSet;
use std::ops::Range;

use memchr::memmem;
use millpond_base::label::{Labels, SERVICE_LABEL, field_name, sent_name};
use millpond_base::level::{LEVEL_FIELD, LogSeverity};
use millpond_base::limits::{
    LABEL_NAME_BYTES_MAX, LABEL_VALUE_BYTES_MAX, REDACTION_PATTERNS_MAX, REDACTION_SEARCHED_SECRETS_MAX,
    REDACTION_TEXT_BYTES_MAX,
};
use millpond_base::record::SharedText;
use serde::Deserialize;

use self::binary::Content;
use self::escapes::{find_escaped, find_in_strings, find_in_translation, has_json_character, json_character};
use self::keys::SecretKeys;
use self::patterns::{SecretPattern, is_key_material};
use self::values::DOUBLED_QUOTE;
use super::{Stage, StageContext, Verdict};
use crate::Pace;
use crate::record::{PipelineRecord, UnstoredSecret, is_named, is_slice_of};

/// Shorter secrets are replaced in fields only as a whole value, because they would match by chance.
const SEARCHED_SECRET_BYTES_MIN: usize = 4;
/// Under a name such as `db_password`, unlike `token_model`, a value of this length is searched elsewhere.
const CERTAIN_SECRET_BYTES_MIN: usize = 6;
/// A shorter secret can recur by chance. That must not change a label of the sender, by which access rules select the record.
const LONG_SECRET_BYTES_MIN: usize = 8;
/// The fields that ingest copies from a line of an access log, and that can hold a part of a secret.
const COPIED_FIELDS: [&[u8]; 2] = [b"client", b"path"];
/// For the service and the level, which equal a secret of the line only by chance. Access rules and alerts select records by them.
static NOTHING_KNOWN: BTreeSet<&[u8]> = BTreeSet::new();

#[derive(Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
enum Builtin {
    Card,
    Email,
    Token,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct Settings {
    builtin: Vec<Builtin>,
    patterns: Vec<String>,
    fields: Vec<String>,
    exempt: Vec<String>,
    refuse_binary: bool,
    with: Option<String>,
}

pub(super) struct RedactStage {
    cards: bool,
    emails: bool,
    tokens: bool,
    patterns: Vec<SecretPattern>,
    keys: Option<SecretKeys>,
    /// The fields and labels that are left as they are.
    exempt: Vec<String>,
    refuse_binary: bool,
    with: SharedText,
}

impl Stage for RedactStage {
    type Settings = Settings;

    fn new(Settings { builtin, patterns, fields, exempt, refuse_binary, with }: Settings) -> Result<Self, String> {
        if builtin.is_empty() && patterns.is_empty() && fields.is_empty() {
            return Err("a `redact` stage needs `builtin`, `patterns` or `fields`".to_owned());
        }
        if patterns.len().max(fields.len()).max(exempt.len()) > REDACTION_PATTERNS_MAX {
            return Err(format!("a stage may have at most {REDACTION_PATTERNS_MAX} patterns and as many fields"));
        }
        let with = with.unwrap_or_else(|| "[REDACTED]".to_owned());
        if with.len() > REDACTION_TEXT_BYTES_MAX || with.chars().any(|c| c.is_control() || c == '"' || c == '\\') {
            return Err(format!(
                "`with` may have at most {REDACTION_TEXT_BYTES_MAX} bytes, and no quotes, backslashes or control characters"
            ));
        }
        let [cards, emails, tokens] =
            [Builtin::Card, Builtin::Email, Builtin::Token].map(|kind| builtin.contains(&kind));
        let of_tokens = tokens.then(SecretPattern::tokens).into_iter().flatten();
        let patterns =
            patterns.iter().map(|pattern| SecretPattern::new(pattern)).chain(of_tokens).collect::<Result<_, _>>()?;
        let keys = (!fields.is_empty()).then(|| SecretKeys::new(&fields)).transpose()?;
        Ok(Self { cards, emails, tokens, patterns, keys, exempt, refuse_binary, with: with.into() })
    }

    fn apply(&self, record: &mut PipelineRecord, context: &mut StageContext<'_>) -> Verdict {
        if self.has_binary(record) {
            record.failure = Some("a binary Kafka message may hide secrets");
        }
        if self.is_clean(record) && self.new_labels(record, &NOTHING_KNOWN, context).is_none() {
            return Verdict::Keep;
        }
        let (line, mut spans, pace) = (&record.record.line, Vec::new(), context.pace);
        let content = |at: usize, text: &SharedText| Content::of(text.as_bytes(), record.sent_as.get(at));
        let line_content = content(0, line);
        self.find_patterns_in(line.as_bytes(), &line_content, &mut spans, pace);
        // A pattern may recognize a secret by the text around it, which a field that was extracted from the line lacks.
        let of_line: BTreeSet<&[u8]> =
            spans.iter().map(|span| &line.as_bytes()[span.clone()]).filter(|secret| !is_keyword(secret)).collect();
        self.find_builtins_in(line.as_bytes(), &line_content, &mut spans);
        let unstored = std::mem::take(&mut record.unstored_secrets);
        for (at, secret) in unstored.iter().enumerate() {
            spans.extend(places(line.as_bytes(), secret, at < REDACTION_SEARCHED_SECRETS_MAX));
        }
        self.find_escaped_values(record, &unstored, &mut spans);
        let paired = self.paired_fields(record);
        let of_fields = self.find_named_values(record, &paired, &of_line, &mut spans);
        // A field such as `secret_namespace` may repeat a label, so its value is searched only in other fields.
        let known: BTreeSet<&[u8]> = of_line.iter().copied().chain(of_fields.iter().map(Vec::as_slice)).collect();
        spans.extend((self.tokens && is_key_material(line.as_bytes())).then_some(0..line.len()));
        let redacted_line = (!spans.is_empty()).then(|| self.replace(line.as_str(), spans));
        let has_patterns = self.follows_secrets();
        for ((name, value), at) in record.record.metadata.iter_mut().zip(1..) {
            let is_plain_name = lacks_builtins(name.as_bytes());
            if is_plain_name && !has_patterns && lacks_builtins(value.as_bytes()) {
                continue;
            }
            let has_left = |new: &String| {
                COPIED_FIELDS.contains(&name.as_bytes())
                    && !self.is_exempt(name.as_bytes())
                    && line.as_str().contains(value.as_str())
                    && !new.contains(value.as_str())
            };
            let as_copy = || {
                (!known.is_empty() && redacted_line.as_ref().is_some_and(has_left))
                    .then(|| self.with.as_str().to_owned())
            };
            let is_public = known.contains(value.as_bytes())
                && is_stated(redacted_line.as_deref().unwrap_or(line.as_str()), name.as_str(), value.as_str());
            let known = if is_public { &NOTHING_KNOWN } else { &known };
            let as_paired = paired.contains(name).then(|| self.with.as_str().to_owned());
            let as_secret = || self.redact_value(name.as_bytes(), (value.as_bytes(), &content(at, value)), known, pace);
            if let Some(redacted) = as_paired.or_else(as_secret).or_else(as_copy) {
                (*value, record.is_redacted) = (redacted.into(), true);
            }
            let mut spans = Vec::new();
            if !is_plain_name {
                self.find_builtins(name.as_bytes(), &mut spans);
            }
            if !spans.is_empty() {
                *name = truncated(format!("_{}", self.replace(name.as_str(), spans)), LABEL_NAME_BYTES_MAX).into();
                (record.is_redacted, record.has_new_names) = (true, true);
            }
        }
        if let Some(labels) = self.new_labels(record, &of_line, context) {
            (record.labels, record.is_redacted) = (labels, true);
        }
        record.is_redacted |= redacted_line.is_some();
        let replaced_line = redacted_line.map(|line| std::mem::replace(&mut record.record.line, line.into()));
        self.redact_copies(replaced_line, record, &paired, pace);
        Verdict::Keep
    }

    fn follows_secrets(&self) -> bool {
        !self.patterns.is_empty() || self.keys.is_some()
    }

    fn redacts(&self, name: &str) -> bool {
        self.is_secret_name(name.as_bytes()) && !self.is_exempt(name.as_bytes())
    }

    fn refuses(&self, message: &PipelineRecord) -> bool {
        self.refuse_binary && self.has_binary(message)
    }

    fn spares(&self, name: &str) -> bool {
        self.is_exempt(name.as_bytes())
    }
}

/// Returns true for an ASCII text with no `@` in any spelling and no long number. That costs less than starting the detectors.
#[inline]
fn lacks_builtins(text: &[u8]) -> bool {
    let [plain, in_url, in_json] = email::SIGN_INITIALS;
    // Most names are such a word, and too short for a vectorized search.
    text.iter().all(|byte| (b'_'..=b'z').contains(byte))
        || text.is_ascii()
            && memchr::memchr3(plain, in_url, in_json, text).is_none()
            && card::runs(text).next().is_none()
}

/// Returns true for the value of a flag such as `has_password`, which other flags share.
fn is_keyword(value: &[u8]) -> bool {
    matches!(value, b"true" | b"false" | b"null")
}

fn occurrences<'t>(text: &'t [u8], secret: &'t [u8]) -> impl Iterator<Item = Range<usize>> + 't {
    memmem::find_iter(text, secret).map(|at| at..at + secret.len())
}

/// Returns where a value was taken from the line, and where it is repeated unless it may recur by chance. If the line has changed since, a
/// captured value may be any word that equals it. Any other is beside its name, or was never in the line.
fn places(line: &[u8], UnstoredSecret { value, is_captured }: &UnstoredSecret, may_search: bool) -> Vec<Range<usize>> {
    let value = value.as_bytes();
    let source = value.first().and_then(|first| line.element_offset(first)).map(|at| at..at + value.len());
    let is_everywhere = is_unique(value)
        || source.is_none()
            && *is_captured
            && !is_keyword(value)
            && value.iter().any(|byte| !byte.is_ascii_punctuation());
    let is_searched = is_everywhere || source.is_none() && value.len() >= SEARCHED_SECRET_BYTES_MIN;
    let mut found = (may_search && is_searched).then(|| Vec::from_iter(repetitions(line, value)));
    // A parser may have captured it after a letter, such as that of an escape.
    if let Some(found) = found.as_mut().filter(|found| found.is_empty() && is_everywhere && copies::is_distinct(value))
    {
        found.extend(occurrences(line, value));
    }
    found.filter(|found| found.len() == 1 || is_everywhere).into_iter().flatten().chain(source).collect()
}

/// Returns the strings of a field that is a list of them, such as a header, each under the field's name.
fn elements_of<'t>((name, value): (&'t [u8], &'t [u8])) -> impl Iterator<Item = (&'t [u8], &'t [u8])> {
    let elements = value.starts_with(b"[").then(|| serde_json::from_slice::<Vec<&str>>(value).ok()).flatten();
    elements.into_iter().flatten().take(REDACTION_SEARCHED_SECRETS_MAX).map(move |element| (name, element.as_bytes()))
}

/// Returns true for a value that cannot recur by chance, unlike a word or a number, such as the value of `token_type` or `token_count`.
fn is_unique(value: &[u8]) -> bool {
    value.len() >= LONG_SECRET_BYTES_MIN && is_mixed(value)
}

fn is_mixed(value: &[u8]) -> bool {
    !value.iter().all(|byte| byte.is_ascii_alphabetic() || b"_- ".contains(byte))
        && !value.iter().all(|byte| byte.is_ascii_digit() || b"+-.,:/ eETZ".contains(byte))
}

/// Returns true if a redacted line still has a field under its own name, so that the field equals a secret only by chance.
fn is_stated(line: &str, name: &str, value: &str) -> bool {
    let (text, member) = (line.as_bytes(), name.rsplit(['.', '_']).next().unwrap_or(name));
    let is_key = |key: &str| key.ends_with(name) || key.strip_suffix(member).is_some_and(|rest| rest.ends_with('"'));
    let is_pair = |span: Range<usize>| {
        let before = line[..span.start].trim_end_matches(['"', ' ']).strip_suffix(['=', ':']);
        is_word(text, &span) && before.is_some_and(|before| is_key(before.trim_end_matches('"')))
    };
    !value.is_empty() && !is_unique(value.as_bytes()) && occurrences(text, value.as_bytes()).any(is_pair)
}

/// Finds a secret where it is a word. A unique one may also adjoin letters, such as those of an escape.
fn repetitions<'t>(text: &'t [u8], secret: &'t [u8]) -> impl Iterator<Item = Range<usize>> + 't {
    occurrences(text, secret).filter(|span| is_word(text, span) || is_unique(secret))
}

/// A short part of a number or an address with points is not a word.
fn is_word(text: &[u8], span: &Range<usize>) -> bool {
    let is_digit = |at: usize| text.get(at).is_some_and(u8::is_ascii_digit);
    let is_inner_point = |at: usize| {
        span.len() < SEARCHED_SECRET_BYTES_MIN
            && text[at] == b'.'
            && at.checked_sub(1).is_some_and(is_digit)
            && is_digit(at + 1)
    };
    let is_edge = |at: usize| at == text.len() || !text[at].is_ascii_alphanumeric() && !is_inner_point(at);
    span.start.checked_sub(1).is_none_or(is_edge) && is_edge(span.end)
}

/// Returns the labels with their new values, if there is one.
fn with_values(labels: &Labels, values: Vec<Option<String>>) -> Option<Labels> {
    values.iter().any(Option::is_some).then(|| {
        let value = |old: &str, new: Option<String>| {
            new.map_or_else(|| old.to_owned(), |new| truncated(new, LABEL_VALUE_BYTES_MAX))
        };
        Labels::new(labels.iter().zip(values).map(|((name, old), new)| (name, value(old, new))))
    })
}

fn truncated(mut text: String, bytes_max: usize) -> String {
    text.truncate(text.floor_char_boundary(bytes_max));
    text
}

impl RedactStage {
    /// A shortcut for most records: returns true if it is plain that neither the line nor a field has a secret.
    fn is_clean(&self, PipelineRecord { record, copied, .. }: &PipelineRecord) -> bool {
        let line = record.line.as_bytes();
        let is_clean = |(name, value): &(SharedText, SharedText)| {
            lacks_builtins(name.as_bytes()) && (is_slice_of(line, value.as_bytes()) || lacks_builtins(value.as_bytes()))
        };
        !self.follows_secrets() && copied.is_empty() && lacks_builtins(line) && record.metadata.iter().all(is_clean)
    }

    fn new_labels(
        &self,
        record: &PipelineRecord,
        known: &BTreeSet<&[u8]>,
        context: &mut StageContext<'_>,
    ) -> Option<Labels> {
        let redact = || self.redact_labels(&record.labels, record.sent_labels(), known, context.pace);
        if known.is_empty() { context.relabelled.get(&record.labels, redact).clone() } else { redact() }
    }

    /// JSON's escapes are read as their characters, so that a document gives the same result as its members.
    fn find_patterns(&self, text: &[u8], spans: &mut Vec<Range<usize>>, pace: &Pace<'_>) {
        let find =
            |text: &[u8], spans: &mut _| self.patterns.iter().for_each(|pattern| pattern.find(text, spans, pace));
        // A user's pattern may also spell an escape.
        find(text, spans);
        if !self.patterns.is_empty() && has_json_character(text) {
            find_in_translation(text, spans, json_character, find);
        }
        if !self.patterns.is_empty() && memchr::memchr(b'\\', text).is_some() {
            find_in_strings(text, spans, &find);
        }
        self.keys.iter().for_each(|keys| keys.find(text, spans));
    }

    fn find_builtins(&self, text: &[u8], spans: &mut Vec<Range<usize>>) {
        find_in_strings(text, spans, &|text, spans| {
            if self.cards {
                card::find(text, spans);
            }
            if self.emails {
                email::find(text, spans);
            }
        });
    }

    /// A label name such as `__` stands for many fields, so it exempts none of them.
    fn is_exempt(&self, name: &[u8]) -> bool {
        let name = String::from_utf8_lossy(name);
        // A parser has replaced the punctuation in the names that it extracted.
        self.exempt.iter().any(|exempt| is_named(&name, exempt) || sent_name(&name) == field_name(exempt))
    }

    fn is_secret_name(&self, name: &[u8]) -> bool {
        self.keys.as_ref().is_some_and(|keys| keys.is_in_name(name))
    }

    /// An earlier stage may have removed the field with the name.
    fn paired_fields(&self, record: &PipelineRecord) -> Vec<SharedText> {
        let Some(keys) = &self.keys else { return Vec::new() };
        let paired = record.earlier.iter().chain([&record.record]).flat_map(|it| keys.paired_fields(&it.metadata));
        paired.filter(|name| !self.is_exempt(name.as_bytes())).collect()
    }

    /// Finds the values of secret fields, present or past, where the line has them with escapes.
    fn find_escaped_values(&self, record: &PipelineRecord, unstored: &[UnstoredSecret], spans: &mut Vec<Range<usize>>) {
        let line = record.record.line.as_bytes();
        if self.keys.is_none() || memchr::memchr(b'\\', line).is_none() {
            return;
        }
        let fields = record.earlier.iter().chain([&record.record]).flat_map(|it| &it.metadata);
        let values = fields.filter(|(name, _)| self.redacts(name.as_str())).map(|(_, value)| value);
        let values = values.chain(unstored.iter().map(|secret| &secret.value));
        // A letter or a digit has only one kind of escape. A single sign recurs by chance.
        let has_code = memmem::find(line, br"\u00").is_some();
        let values = values
            .map(SharedText::as_bytes)
            .filter(|value| value.len() > 1 && (has_code || !value.iter().all(u8::is_ascii_alphanumeric)));
        let values = Vec::from_iter(BTreeSet::from_iter(values).into_iter().take(REDACTION_SEARCHED_SECRETS_MAX));
        find_escaped(line, &values, spans);
    }

    /// Finds the values of secret fields and labels where the line does not name them, as in a row of a table or a sentence.
    /// Returns the unique ones, which other fields may repeat too.
    fn find_named_values(
        &self,
        record: &PipelineRecord,
        paired: &[SharedText],
        known: &BTreeSet<&[u8]>,
        spans: &mut Vec<Range<usize>>,
    ) -> Vec<Vec<u8>> {
        let mut unique = Vec::new();
        let Some(keys) = &self.keys else { return unique };
        let line = record.record.line.as_bytes();
        spans.extend(record.key_of_line().filter(|key| self.redacts(key.as_str())).map(|_| 0..line.len()));
        if !known.is_empty() {
            let named = self.credentials_in(line).take(REDACTION_SEARCHED_SECRETS_MAX);
            spans.extend(named.flat_map(|secret| occurrences(line, secret)));
        }
        let fields = record.record.metadata.iter().map(|(name, value)| (name.as_bytes(), value.as_bytes()));
        let labels = record.labels.iter().map(|(name, value)| (name.as_bytes(), value.as_bytes()));
        let elements = fields
            .clone()
            .filter(|(name, value)| value.starts_with(b"[") && keys.is_in_name(name))
            .flat_map(elements_of);
        for (name, value) in fields.chain(labels).chain(elements) {
            let is_secret = keys.is_in_name(name) || paired.iter().any(|field| field.as_bytes() == name);
            let own = is_secret.then(|| self.credentials(name, value)).into_iter().flatten();
            let mut parts = self.credentials_in(value).chain(own).peekable();
            if !is_secret && parts.peek().is_none() || self.is_exempt(name) {
                continue;
            }
            // If the line names the value, a plain word or number elsewhere in it is probably another one.
            let may_recur = || !known.contains(value) || keys.ends(name) && is_mixed(value);
            if is_secret && !value.is_empty() && !is_keyword(value) && may_recur() {
                spans.extend(self.mentions((name, value), line));
            }
            if is_secret && value.contains(&b'"') {
                let cell = value.split(|byte| *byte == b'"').collect::<Vec<_>>().join(DOUBLED_QUOTE);
                spans.extend(repetitions(line, &cell));
            }
            for part in parts.take(REDACTION_SEARCHED_SECRETS_MAX.saturating_sub(unique.len())) {
                spans.extend(occurrences(line, part));
                unique.push(part.to_vec());
            }
        }
        unique
    }

    /// Finds the value of a secret field in a sentence. A small number under a name such as `prompt_tokens` recurs there by chance.
    fn mentions<'t>(
        &self,
        (name, value): (&[u8], &'t [u8]),
        text: &'t [u8],
    ) -> impl Iterator<Item = Range<usize>> + use<'t> {
        let is_count = value.len() < SEARCHED_SECRET_BYTES_MIN
            && value.iter().all(u8::is_ascii_digit)
            && (name.ends_with(b"s") || self.keys.as_ref().is_none_or(|keys| !keys.ends(name)));
        repetitions(text, value).filter(move |span| !is_count || !text[..span.start].ends_with(b" "))
    }

    /// Returns what is worth searching elsewhere of a secret value: itself, and what follows a scheme such as `Bearer`. `name` ends with
    /// its key.
    fn credentials<'t>(&self, name: &[u8], value: &'t [u8]) -> impl Iterator<Item = &'t [u8]> + use<'t> {
        let scheme = value.iter().take_while(|byte| byte.is_ascii_alphabetic()).count();
        let after_scheme = value[scheme..].strip_prefix(b" ").filter(|rest| !rest.contains(&b' '));
        let is_certain = self.keys.as_ref().is_some_and(|keys| keys.ends(name));
        let bytes_min = if is_certain { CERTAIN_SECRET_BYTES_MIN } else { LONG_SECRET_BYTES_MIN };
        [value].into_iter().chain(after_scheme).filter(move |text| text.len() >= bytes_min && is_mixed(text))
    }

    /// Returns the credentials that a text names. One word after a space is left out, because it is rather the cause in an error such as
    /// `cannot get token: ..`.
    fn credentials_in<'t>(&'t self, text: &'t [u8]) -> impl Iterator<Item = &'t [u8]> {
        let mut spans = Vec::new();
        self.keys.iter().for_each(|keys| keys.find(text, &mut spans));
        spans.retain(|span| !text[..span.start].ends_with(b" ") || text[span.clone()].contains(&b' '));
        spans.into_iter().flat_map(|span| self.credentials(&text[..span.start], &text[span]))
    }

    fn redact_value(
        &self,
        name: &[u8],
        (value, content): (&[u8], &Content),
        known: &BTreeSet<&[u8]>,
        pace: &Pace<'_>,
    ) -> Option<String> {
        if self.is_exempt(name) {
            return None;
        }
        let is_level = || {
            [b"level", LEVEL_FIELD.as_bytes()].contains(&name)
                && (value == b"unknown" || LogSeverity::of_word(value).is_some())
        };
        let known = if !known.is_empty() && is_level() { &NOTHING_KNOWN } else { known };
        if self.is_secret_name(name) || known.contains(value) {
            return Some(self.with.as_str().to_owned());
        }
        let mut spans = Vec::new();
        self.find_patterns_in(value, content, &mut spans, pace);
        self.keys.iter().for_each(|keys| keys.find_by_name(name, value, &mut spans));
        if !(self.cards
            && value.len() >= *card::DIGITS.start()
            && value.iter().all(u8::is_ascii_digit)
            && card::names_an_id(name))
        {
            self.find_builtins_in(value, content, &mut spans);
        }
        let searched = known.iter().take(REDACTION_SEARCHED_SECRETS_MAX);
        for secret in searched.filter(|secret| (SEARCHED_SECRET_BYTES_MIN..value.len()).contains(&secret.len())) {
            spans.extend(occurrences(value, secret));
        }
        (!spans.is_empty()).then(|| self.replace(&String::from_utf8_lossy(value), spans))
    }

    fn redact_labels(
        &self,
        labels: &Labels,
        sent: &Labels,
        known: &BTreeSet<&[u8]>,
        pace: &Pace<'_>,
    ) -> Option<Labels> {
        let long = known.iter().copied().filter(|secret| secret.len() >= LONG_SECRET_BYTES_MIN).collect();
        let known_in = |name, value| match Some(value) {
            value if labels.get(SERVICE_LABEL) == value => &NOTHING_KNOWN,
            value if sent.get(name) == value => &long,
            _ => known,
        };
        let redacted = labels.iter().map(|(name, value)| {
            self.redact_value(name.as_bytes(), (value.as_bytes(), &Content::default()), known_in(name, value), pace)
        });
        with_values(labels, redacted.collect())
    }

    fn replace(&self, text: &str, mut spans: Vec<Range<usize>>) -> String {
        spans.sort_by_key(|span| span.start);
        spans.dedup_by(|next, merged| {
            let overlaps = next.start <= merged.end;
            merged.end = if overlaps { merged.end.max(next.end) } else { merged.end };
            overlaps
        });
        let (mut output, mut json, mut at) = (String::with_capacity(text.len()), JsonStrings::of(text.as_bytes()), 0);
        for span in spans {
            let (start, end) = (text.floor_char_boundary(span.start).max(at), text.ceil_char_boundary(span.end));
            // A JSON number, array or object becomes a string, so that the document stays valid.
            let quote = if json.is_outside_at(start) && !text[start..].starts_with('"') { "\"" } else { "" };
            output.extend([&text[at..start], quote, self.with.as_str(), quote]);
            at = end;
        }
        output + &text[at..]
    }
}

/// Tracks whether ascending positions of a JSON object are inside its strings.
struct JsonStrings<'t> {
    /// `None` if the text is not a JSON object.
    text: Option<&'t [u8]>,
    at: usize,
    is_inside: bool,
}

impl<'t> JsonStrings<'t> {
    fn of(text: &'t [u8]) -> Self {
        let is_object =
            text.starts_with(b"{") && text.trim_ascii_end().ends_with(b"}") && memmem::find(text, b"\":").is_some();
        Self { text: is_object.then_some(text), at: 0, is_inside: false }
    }

    fn is_inside_at(&mut self, position: usize) -> bool {
        !self.is_outside_at(position) && self.is_inside
    }

    fn is_outside_at(&mut self, position: usize) -> bool {
        let Some(text) = self.text else { return false };
        while let Some(found) = text.get(self.at..position).and_then(|rest| memchr::memchr2(b'"', b'\\', rest)) {
            let is_quote = text[self.at + found] == b'"';
            self.is_inside ^= is_quote;
            self.at += found + if is_quote { 1 } else { 2 };
        }
        self.at = self.at.max(position);
        position > 0 && !self.is_inside
    }
}
