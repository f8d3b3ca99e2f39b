//! Joins what container runtimes cut: they write a long line in parts of 16 KiB.

use std::collections::BTreeMap;

use super::Entry;
use crate::limits::LINE_BYTES_MAX;
use crate::record::Text;

/// A line, or a part of one, that a runtime wrote.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Part {
    /// Which of its outputs the container wrote to: `stdout` or `stderr`.
    pub(super) output: Text,
    /// Whether the line ends here.
    pub(super) is_last: bool,
}

/// Lines that have begun, by output.
#[derive(Debug, Default)]
pub(super) struct Parts(BTreeMap<Text, (Entry, String)>);

impl Parts {
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Adds a part; answers the line where it is whole. It has the time and the fields of its first part.
    pub(super) fn join(&mut self, entry: Entry, part: &Part) -> Option<Entry> {
        let Some((_, text)) = self.0.get_mut(&part.output) else {
            if part.is_last {
                return Some(entry);
            }
            let text = entry.record.text.as_str().to_owned();
            self.0.insert(part.output.clone(), (entry, text));
            return None;
        };
        // A line that is too long is cut or refused later, so the rest of it is not needed.
        if text.len() <= LINE_BYTES_MAX {
            text.push_str(entry.record.text.as_str());
        }
        if part.is_last { self.0.remove(&part.output).map(whole) } else { None }
    }

    /// A line whose end never came, and its output.
    pub(super) fn take_any(&mut self) -> Option<(Entry, Text)> {
        self.0.pop_first().map(|(output, begun)| (whole(begun), output))
    }
}

fn whole((mut entry, text): (Entry, String)) -> Entry {
    entry.record.text = text.into();
    entry
}
