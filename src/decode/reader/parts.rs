//! Rejoins long lines that container runtimes split into 16 KiB parts.

use std::collections::BTreeMap;

use millpond_base::limits::LINE_BYTES_MAX;
use millpond_base::record::SharedText;

use super::RecordAtLine;

/// Describes a line or partial line written by a container runtime.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct LinePart {
    /// The output stream: `stdout` or `stderr`.
    pub(super) output: SharedText,
    /// Whether this part ends the line.
    pub(super) is_last: bool,
}

/// Buffers the long lines that a container runtime split into parts, one each for stdout and stderr, until their last part arrives.
#[derive(Debug, Default)]
pub(super) struct PartialContainerLines(BTreeMap<SharedText, (RecordAtLine, String)>);

impl PartialContainerLines {
    /// Returns the input line on which the oldest unfinished line starts.
    pub(super) fn first_line(&self) -> Option<usize> {
        self.0.values().map(|(entry, _)| entry.line).min()
    }

    /// Adds a part, and returns the line if it is complete. The line has the timestamp and fields of its first part.
    pub(super) fn join(&mut self, entry: RecordAtLine, part: &LinePart) -> Option<RecordAtLine> {
        let Some((_, text)) = self.0.get_mut(&part.output) else {
            if part.is_last {
                return Some(entry);
            }
            let text = entry.record.text.as_str().to_owned();
            self.0.insert(part.output.clone(), (entry, text));
            return None;
        };
        // An oversized line is truncated or rejected later, so the rest is not needed.
        if text.len() <= LINE_BYTES_MAX {
            text.push_str(entry.record.text.as_str());
        }
        if part.is_last { self.0.remove(&part.output).map(whole) } else { None }
    }

    /// Removes and returns an unfinished line and its output stream.
    pub(super) fn take_any(&mut self) -> Option<(RecordAtLine, SharedText)> {
        self.0.pop_first().map(|(output, begun)| (whole(begun), output))
    }
}

fn whole((mut entry, text): (RecordAtLine, String)) -> RecordAtLine {
    entry.record.text = text.into();
    entry
}
