//! An event's values as text. This runs on the calling thread, so it allocates twice and leaves all other work to the sender.

use std::fmt::{self, Write as _};
use std::time::SystemTime;

use tracing::field::{Field, Visit};
use tracing::{Event, Level, Metadata};

use crate::limits::layer::LINE_BYTES_MAX;

/// No more is kept of one value. It exceeds the longest line by a whole character, so a value that was cut here is cut and marked again.
const VALUE_BYTES_MAX: usize = LINE_BYTES_MAX + 4;
/// The bytes of text and the number of fields for which an event has room before it must grow.
const EVENT_CAPACITY: (usize, usize) = (256, 8);

/// Named values in one string.
#[derive(Debug, Default)]
pub(super) struct Fields {
    text: String,
    /// Each name, and where its value ends in `text`.
    ends: Vec<(&'static str, usize)>,
}

impl Fields {
    fn iter(&self) -> impl Iterator<Item = (&'static str, &str)> {
        self.ends.iter().scan(0, |start, (name, end)| Some((*name, &self.text[std::mem::replace(start, *end)..*end])))
    }

    /// Adds the values of `newer`, which replace those with the same names.
    pub(super) fn update(&mut self, mut newer: Self) {
        for (name, value) in self.iter() {
            if newer.ends.iter().all(|(present, _)| *present != name) {
                newer.add(name, |text| text.write_str(value));
            }
        }
        *self = newer;
    }

    fn add(&mut self, name: &'static str, write: impl FnOnce(&mut BoundedText<'_>) -> fmt::Result) {
        // Only a value's own formatting can fail. What it wrote until then is kept.
        let _ = write(&mut BoundedText { text: &mut self.text, room: VALUE_BYTES_MAX });
        self.ends.push((name, self.text.len()));
    }
}

impl Visit for Fields {
    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        self.add(field.name(), |text| write!(text, "{value:?}"));
    }

    fn record_str(&mut self, field: &Field, value: &str) {
        self.add(field.name(), |text| text.write_str(value));
    }

    fn record_error(&mut self, field: &Field, error: &(dyn std::error::Error + 'static)) {
        self.add(field.name(), |text| {
            write!(text, "{error}")?;
            std::iter::successors(error.source(), |cause| cause.source())
                .try_for_each(|cause| write!(text, ": {cause}"))
        });
    }
}

/// Appends to a string, and discards what exceeds `room`.
struct BoundedText<'a> {
    text: &'a mut String,
    room: usize,
}

impl fmt::Write for BoundedText<'_> {
    fn write_str(&mut self, more: &str) -> fmt::Result {
        self.text.push_str(&more[..more.floor_char_boundary(self.room)]);
        self.room = self.room.saturating_sub(more.len());
        Ok(())
    }
}

#[derive(Debug)]
pub(super) struct QueuedEvent {
    pub(super) time: SystemTime,
    metadata: &'static Metadata<'static>,
    /// The event's fields, and then those of its spans from the innermost outwards.
    fields: Fields,
    /// The number of the event's own fields.
    own_fields: usize,
    span: Option<&'static str>,
}

impl QueuedEvent {
    pub(super) fn new(event: &Event<'_>) -> Self {
        let mut fields =
            Fields { text: String::with_capacity(EVENT_CAPACITY.0), ends: Vec::with_capacity(EVENT_CAPACITY.1) };
        event.record(&mut fields);
        Self { time: SystemTime::now(), metadata: event.metadata(), own_fields: fields.ends.len(), fields, span: None }
    }

    /// Adds the next span outwards.
    pub(super) fn add_span(&mut self, name: &'static str, fields: Option<&Fields>) {
        self.span.get_or_insert(name);
        if let Some(fields) = fields {
            let offset = self.fields.text.len();
            self.fields.text.push_str(&fields.text);
            self.fields.ends.extend(fields.ends.iter().map(|(name, end)| (*name, offset + end)));
        }
    }

    /// Returns the memory that the event holds.
    pub(super) fn bytes(&self) -> usize {
        size_of::<Self>() + self.fields.text.capacity() + self.fields.ends.capacity() * size_of::<(&str, usize)>()
    }

    /// Returns the record's line and fields. The most important fields come first.
    pub(super) fn line_and_fields(&self) -> (&str, Vec<(&str, &str)>) {
        let (mut line, mut target) = (None, self.metadata.target());
        // Not `level`, which a program may use for something else.
        let mut fields = vec![("detected_level", level_name(*self.metadata.level()))];
        let mut add = |name, value| {
            if fields.iter().all(|(present, _)| *present != name) {
                fields.push((name, value));
            }
        };
        for (at, (name, value)) in self.fields.iter().enumerate() {
            match name {
                "message" if at < self.own_fields && line.is_none() => line = Some(value),
                // The bridge from the `log` crate passes a record's metadata as fields.
                "log.target" => target = value,
                "log.module_path" | "log.file" | "log.line" => {}
                name => add(name, value),
            }
        }
        add("target", target);
        if let Some(span) = self.span {
            add("span", span);
        }
        // The name of an event is its place in the source, unless it was given one.
        (line.unwrap_or(self.metadata.name()), fields)
    }
}

fn level_name(level: Level) -> &'static str {
    match level {
        Level::ERROR => "error",
        Level::WARN => "warn",
        Level::INFO => "info",
        Level::DEBUG => "debug",
        _ => "trace",
    }
}
