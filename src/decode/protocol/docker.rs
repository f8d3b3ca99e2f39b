//! Rejoins the lines that Docker splits into 16 KiB parts. Its `fluentd` and `journald` log drivers mark each part with extra fields.
//!
//! A decoder can only join parts within one body, so listeners use [`UnfinishedDockerLines`] to avoid ending a batch in the middle of a line.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::LazyLock;

use memchr::memmem::Finder;
use millpond_base::limits::LINE_BYTES_MAX;
use millpond_base::record::SharedText;

use super::collector::RecordCollector;
use super::{MessageFraming, ProtocolError, forward, journal};
use crate::normalize::RawRecord;

/// The names of the fields with which a Docker log driver marks a record as one part of a split line.
#[derive(Debug)]
pub(super) struct DockerPartialFieldNames {
    id: &'static str,
    is_last: &'static str,
    is_partial: &'static str,
    ordinal: &'static str,
}

pub(super) const FLUENT: DockerPartialFieldNames = DockerPartialFieldNames {
    id: "partial_id",
    is_last: "partial_last",
    is_partial: "partial_message",
    ordinal: "partial_ordinal",
};
pub(super) const JOURNAL: DockerPartialFieldNames = DockerPartialFieldNames {
    id: "CONTAINER_PARTIAL_ID",
    is_last: "CONTAINER_PARTIAL_LAST",
    is_partial: "CONTAINER_PARTIAL_MESSAGE",
    ordinal: "CONTAINER_PARTIAL_ORDINAL",
};

impl DockerPartialFieldNames {
    /// Returns the ID of the line that a record is part of, and whether it is the last part.
    fn part(&self, record: &RawRecord) -> Option<(SharedText, bool)> {
        let get = |wanted: &str| record.fields.iter().find(|(name, _)| name.as_bytes() == wanted.as_bytes());
        Some((get(self.id)?.1.clone(), get(self.is_last)?.1.as_bytes() == b"true"))
    }

    fn remove(&self, record: &mut RawRecord) {
        let is_mark = |name: &str| [self.id, self.is_last, self.is_partial, self.ordinal].contains(&name);
        record.fields.retain(|(name, _)| !is_mark(name.as_str()));
    }
}

/// Joins the lines that Docker split into parts within one request body, and passes all records on to a `RecordCollector`.
#[derive(Debug)]
pub(super) struct PartialLineJoiner {
    marks: &'static DockerPartialFieldNames,
    /// The first part and accumulated text of each unfinished line.
    open: BTreeMap<SharedText, (RawRecord, String)>,
}

impl PartialLineJoiner {
    pub(super) fn new(marks: &'static DockerPartialFieldNames) -> Self {
        Self { marks, open: BTreeMap::new() }
    }

    pub(super) fn take(&mut self, record: RawRecord, collector: &mut RecordCollector<'_>) -> Result<(), ProtocolError> {
        let Some((id, is_last)) = self.marks.part(&record) else { return collector.add(Ok(record)).map(drop) };
        // If the joined line would exceed the line size limit, store it as several records, which keep Docker's partial-line fields.
        if self.open.get(&id).is_some_and(|(_, text)| text.len() + record.text.len() > LINE_BYTES_MAX) {
            self.end(&id, false, collector)?;
        }
        let part = record.text.clone();
        self.open.entry(id.clone()).or_insert((record, String::new())).1.push_str(part.as_str());
        if is_last { self.end(&id, true, collector) } else { Ok(()) }
    }

    fn end(
        &mut self,
        id: &SharedText,
        has_last: bool,
        collector: &mut RecordCollector<'_>,
    ) -> Result<(), ProtocolError> {
        let Some((mut record, text)) = self.open.remove(id) else { return Ok(()) };
        if has_last && record.get(self.marks.ordinal).is_none_or(|ordinal| ordinal.as_bytes() == b"1") {
            self.marks.remove(&mut record);
        }
        collector.add(Ok(RawRecord { text: text.into(), ..record })).map(drop)
    }

    /// Emits the lines whose last part is not in this body.
    pub(super) fn finish(mut self, collector: &mut RecordCollector<'_>) -> Result<(), ProtocolError> {
        while let Some(id) = self.open.keys().next().cloned() {
            self.end(&id, false, collector)?;
        }
        Ok(())
    }
}

/// Tracks the split lines on a connection whose last part has not arrived.
#[derive(Debug, Default)]
pub struct UnfinishedDockerLines {
    ids: BTreeSet<SharedText>,
    /// The number of unrelated messages received since the last part of a split Docker line.
    others: usize,
}

impl UnfinishedDockerLines {
    /// Inspects the next complete message on the connection, to track which split Docker lines are still unfinished.
    pub fn observe(&mut self, framing: MessageFraming, message: &[u8]) {
        /// Every message that carries a non-final part of a split Docker line is longer than this.
        const PART_BYTES_MIN: usize = 16 << 10;
        /// Stop waiting for the rest of a split line after this many unrelated messages, because a container that exits mid-line never
        /// sends it.
        const OTHERS_MAX: usize = 100;
        static IDS: LazyLock<[Finder<'static>; 2]> = LazyLock::new(|| [FLUENT.id, JOURNAL.id].map(Finder::new));
        if self.ids.is_empty() && message.len() < PART_BYTES_MIN {
            return;
        }
        let part = match framing {
            MessageFraming::Forward if IDS[0].find(message).is_some() => {
                forward::single_record(message).and_then(|record| FLUENT.part(&record))
            }
            MessageFraming::Journal if IDS[1].find(message).is_some() => {
                journal::single_record(message).and_then(|record| JOURNAL.part(&record))
            }
            MessageFraming::Forward
            | MessageFraming::Journal
            | MessageFraming::Syslog
            | MessageFraming::Gelf
            | MessageFraming::JsonLines => None,
        };
        self.others = if part.is_some() { 0 } else { self.others + 1 };
        match part {
            Some((id, true)) => drop(self.ids.remove(&id)),
            Some((id, false)) => drop(self.ids.insert(id.as_str().into())),
            None if self.others > OTHERS_MAX => self.ids.clear(),
            None => {}
        }
    }

    /// Returns true if no line is unfinished.
    pub fn is_empty(&self) -> bool {
        self.ids.is_empty()
    }
}
