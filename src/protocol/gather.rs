//! From records as a decoder finds them to streams: which fields become labels, and what the service is called.
//!
//! Every protocol that sends single records goes through here, so these rules are written once. So is the policy for a record that
//! breaks a limit: it is repaired, because these senders drop what is rejected or resend it forever.

use super::judge::{Judge, Metadata, SERVICE_NAME, Stamp};
use super::level::{DETECTED_LEVEL, Level, of_fields};
use super::repair::{ORIGINAL_TIMESTAMP, Repair, UNREADABLE, fit};
use super::streams::Streams;
use super::{Acceptance, BodyPosition, Intake, Keyed, Preset, ProtocolError, Refusal, RefusalReason};
use crate::label::{Labels, label_name};
use crate::limits::{LABEL_VALUE_BYTES_MAX, LABELS_MAX, REQUEST_SPREAD_BYTES_MAX};
use crate::record::{Record, StreamRecords, Text};
use crate::time::Moment;

/// Names with their values.
pub(super) type Pairs = Vec<(Text, Text)>;

/// Fields that name the service, the best first. The first two become the label, the others stay fields as well.
const SERVICE_FIELDS: [&str; 9] = [
    SERVICE_NAME,
    "service.name",
    "service",
    "app",
    "application",
    "app_name",
    "kubernetes.container_name",
    "kubernetes.container.name",
    "container_name",
];

/// One record as a decoder found it.
#[derive(Debug, Default)]
pub(super) struct Found {
    pub(super) time: Option<i64>,
    /// Whether it came with a time that cannot be read. The original is among its fields or in its text.
    pub(super) has_invalid_time: bool,
    /// How the decoder has changed it already.
    pub(super) repair: Option<Repair>,
    pub(super) text: Text,
    pub(super) labels: Pairs,
    pub(super) fields: Pairs,
    /// Fields that the text holds, since it is the whole document. They are only looked at for labels and the level.
    pub(super) in_text: Pairs,
    /// The service, unless a label or a field names one.
    pub(super) service: Option<Text>,
    /// The level, where the protocol says it in a way of its own.
    pub(super) level: Option<Level>,
}

pub(super) fn fits_a_label(value: &Text) -> bool {
    (1..=LABEL_VALUE_BYTES_MAX).contains(&value.len())
}

/// Whether two names are the same in a query, where a dot is an underscore.
fn is_named(name: &Text, wanted: &str) -> bool {
    let same = |(one, other): (&u8, u8)| *one == other || other == b'_' && !one.is_ascii_alphanumeric();
    name.len() == wanted.len() && name.as_bytes().iter().zip(wanted.bytes()).all(same)
}

impl Found {
    /// A message that does not have the form of its protocol, kept as text.
    pub(super) fn unreadable(text: Text, why: RefusalReason) -> Self {
        let mut found = Self { text, repair: Some(Repair::Unreadable), ..Self::default() };
        found.field(UNREADABLE, Some(why.to_string().into()));
        found
    }

    /// Keeps a time that cannot be read as a field.
    pub(super) fn invalid_time(&mut self, written: Text) {
        self.has_invalid_time = true;
        self.fields.push((ORIGINAL_TIMESTAMP, written));
    }

    /// Adds a field, unless it is absent or empty.
    #[inline]
    pub(super) fn field(&mut self, name: &'static str, value: Option<Text>) {
        if let Some(value) = value
            && !value.is_empty()
        {
            self.fields.push((Text::from_static(name), value));
        }
    }

    /// Adds a label. A value that is too long for one becomes a field.
    #[inline]
    pub(super) fn label(&mut self, name: &'static str, value: Option<Text>) {
        match value {
            Some(value) if fits_a_label(&value) => self.labels.push((Text::from_static(name), value)),
            other => self.field(name, other),
        }
    }

    /// Takes a field away that can be a label.
    pub(super) fn take(&mut self, wanted: &str) -> Option<Text> {
        [&mut self.fields, &mut self.in_text].into_iter().find_map(|fields| {
            let at = fields.iter().position(|(name, value)| is_named(name, wanted) && fits_a_label(value))?;
            Some(fields.remove(at).1)
        })
    }

    fn has_label(&self, wanted: &[u8]) -> bool {
        self.labels.iter().any(|(name, _)| name.as_bytes() == wanted)
    }

    fn name_service(&mut self) {
        if self.has_label(SERVICE_NAME.as_bytes()) {
            return;
        }
        let rank = |name: &Text| SERVICE_FIELDS.iter().position(|known| known.as_bytes() == name.as_bytes());
        let fields = self.fields.iter().chain(&self.in_text).filter(|(_, value)| fits_a_label(value));
        let named = fields.filter_map(|(name, value)| Some((rank(name)?, value))).min_by_key(|(rank, _)| *rank);
        let service = match named {
            Some((rank @ 0..2, _)) => self.take(SERVICE_FIELDS[rank]),
            // Docker writes a slash before the name of a container.
            Some((_, value)) => Some(value.as_str().strip_prefix('/').map_or_else(|| value.clone(), Text::from)),
            None => self.service.take(),
        };
        self.label(SERVICE_NAME, service);
    }

    fn bytes(&self) -> usize {
        let pairs = self.labels.iter().chain(&self.fields).chain(&self.in_text);
        self.text.len() + pairs.map(|(name, value)| name.len() + value.len()).sum::<usize>()
    }
}

/// The records of one body.
pub(super) struct Gather<'a> {
    pub(super) preset: &'a Preset,
    pub(super) moment: Moment,
    judge: Judge<'a>,
    streams: Streams,
    /// The names of the labels that `preset` asks for.
    promoted: Vec<Text>,
    keyed: Vec<Keyed>,
    records: usize,
    bytes: usize,
}

impl<'a> Gather<'a> {
    pub(super) fn new(acceptance: &'a Acceptance, preset: &'a Preset) -> Self {
        let utc = Moment::utc(acceptance.now);
        Self {
            preset,
            moment: preset.zone.map_or(utc, |zone| Moment { zone: zone.0, ..utc }),
            // Times are replaced in `Gather::judge`, before the fields are fitted to the limits.
            judge: Judge::new(acceptance, false),
            streams: Streams::default(),
            promoted: preset.labels.iter().take(LABELS_MAX).map(|name| Text::from(&*label_name(name))).collect(),
            keyed: Vec::new(),
            records: 0,
            bytes: 0,
        }
    }

    /// Whether this time will be replaced by the time of arrival.
    pub(super) fn is_ahead(&self, time: i64) -> bool {
        self.judge.is_ahead(time)
    }

    /// Takes the next record, or why it is none. Returns the labels of its stream, or why it is refused.
    pub(super) fn take(
        &mut self,
        found: Result<Found, RefusalReason>,
    ) -> Result<Result<&Labels, RefusalReason>, ProtocolError> {
        Ok(self.judge(found)?.map(|(stream, record)| {
            let stream = &mut self.streams.list[stream];
            stream.records.push(record);
            &stream.labels
        }))
    }

    /// The same for a record that has a key of its own.
    pub(super) fn take_keyed(
        &mut self,
        found: Result<Found, RefusalReason>,
        key: String,
    ) -> Result<Result<(), RefusalReason>, ProtocolError> {
        let taken = self.judge(found)?.map(|(stream, record)| {
            let mut stream = StreamRecords { labels: self.streams.list[stream].labels.clone(), records: vec![record] };
            self.judge.accept(&stream.labels, &mut stream.records);
            self.keyed.push(Keyed { item: self.records - 1, key, stream });
        });
        Ok(taken)
    }

    fn judge(
        &mut self,
        found: Result<Found, RefusalReason>,
    ) -> Result<Result<(usize, Record), RefusalReason>, ProtocolError> {
        self.records += 1;
        let at = BodyPosition::Record(self.records);
        let placed = match found {
            Ok(mut found) => self.place(&mut found)?.map(|stream| (stream, found)),
            Err(reason) => Err(reason),
        };
        let (stream, Found { time, has_invalid_time, repair, mut text, mut fields, in_text, level, .. }) = match placed
        {
            Ok(placed) => placed,
            Err(reason) => return self.judge.unreadable(Refusal { at, column: None, reason }).map(|()| Err(reason)),
        };
        let level =
            level.or_else(|| of_fields(in_text.iter().map(|(name, value)| (name.as_bytes(), value.as_bytes()))));
        if let Some(level) = level.filter(|_| fields.iter().all(|(name, _)| *name != DETECTED_LEVEL)) {
            fields.push((DETECTED_LEVEL, level.text()));
        }
        let mut stamp = time.map_or(Stamp::Intake { is_strange: has_invalid_time }, Stamp::At);
        fields.extend(self.judge.retime(&mut stamp));
        let of_time = (time.is_none() && has_invalid_time).then_some(Repair::InvalidTimestamp);
        for repair in [repair, of_time, fit(&mut text, &mut fields)].into_iter().flatten() {
            self.judge.repaired(repair);
        }
        Ok(self.judge.judged(at, stamp, text, Metadata::of(fields))?.map(|record| (stream, record)))
    }

    /// The stream of a record.
    fn place(&mut self, found: &mut Found) -> Result<Result<usize, RefusalReason>, ProtocolError> {
        self.bytes += found.bytes();
        if self.bytes > REQUEST_SPREAD_BYTES_MAX {
            let what = "bytes of records with the fields that they share";
            return Err(ProtocolError::TooLarge { what, bound: REQUEST_SPREAD_BYTES_MAX });
        }
        found.name_service();
        for (wanted, name) in self.preset.labels.iter().zip(&self.promoted) {
            if found.labels.len() < LABELS_MAX
                && !found.has_label(name.as_bytes())
                && let Some(value) = found.take(wanted)
            {
                found.labels.push((name.clone(), value));
            }
        }
        self.streams.find(&mut self.judge, &found.labels, None)
    }

    pub(super) fn finish(mut self) -> Intake {
        self.judge.depends_on_version();
        Intake { keyed: self.keyed, ..self.streams.close(self.judge) }
    }
}
