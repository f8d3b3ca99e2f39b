//! Runs a pipeline on one record after another, and prints what it does to each.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Write};

use anyhow::Result;
use millpond_core::label::sent_name;
use millpond_core::normalize::take_message_key;
use millpond_core::pipelines::{Pipeline, PipelineCounts, RunOptions};
use millpond_core::record::StreamRecords;
use millpond_core::time::to_rfc3339;
use serde::Serialize;

use super::samples::{Sample, accepted_times};
use crate::commands::{TextStyle, pluralize, selector};
use crate::output::escape::{escaped, escaped_json};

#[derive(PartialEq, Eq, Serialize)]
struct ShownRecord<'a> {
    time: String,
    labels: BTreeMap<&'a str, &'a str>,
    fields: BTreeMap<&'a str, &'a str>,
    line: &'a str,
}

impl<'a> From<&'a Sample> for ShownRecord<'a> {
    fn from(Sample { labels, record }: &'a Sample) -> Self {
        Self {
            time: to_rfc3339(record.timestamp).to_string(),
            labels: labels.iter().collect(),
            fields: record.metadata.iter().map(|(name, value)| (sent_name(name.as_str()), value.as_str())).collect(),
            line: record.line.as_str(),
        }
    }
}

#[derive(Serialize)]
struct RecordChange<'a> {
    /// The record's position in the input, from 1.
    number: u64,
    /// `unchanged`, `changed` or `dropped`.
    outcome: &'static str,
    /// Any of `redacted`, `failed` and `truncated`.
    notes: Vec<&'static str>,
    /// The first stage that failed, and why.
    #[serde(skip_serializing_if = "Option::is_none")]
    failure: Option<String>,
    before: ShownRecord<'a>,
    after: Option<ShownRecord<'a>>,
}

/// Numbers of records.
#[derive(Default, Serialize)]
struct Summary {
    records: u64,
    unchanged: u64,
    changed: u64,
    dropped: u64,
    /// Unreadable, or rejected by a node.
    untested: u64,
    redacted: u64,
    failed: u64,
    truncated: u64,
}

pub(super) struct ChangeReport<W> {
    pipeline: Pipeline,
    pub(super) options: RunOptions,
    out: W,
    style: TextStyle,
    is_json: bool,
    hides_unchanged: bool,
    shown: u64,
    summary: Summary,
}

impl<W: Write> ChangeReport<W> {
    pub(super) fn new(pipeline: Pipeline, out: W, is_json: bool, hides_unchanged: bool) -> Self {
        let style = TextStyle::stdout();
        Self {
            pipeline,
            options: RunOptions::default(),
            out,
            style,
            is_json,
            hides_unchanged,
            shown: 0,
            summary: Summary::default(),
        }
    }

    pub(super) fn flush(&mut self) -> io::Result<()> {
        self.out.flush()
    }

    /// Tests a record, or reports why there is none.
    pub(super) fn add(&mut self, sample: Result<Sample, String>) -> Result<()> {
        self.summary.records += 1;
        let tested = sample.and_then(|mut sample| {
            let input = [StreamRecords { labels: sample.labels.clone(), records: vec![sample.record.clone()] }];
            let output =
                self.pipeline.run(&input, &accepted_times(), self.options).map_err(|error| error.to_string())?;
            take_message_key(&mut sample.record);
            Ok((sample, output))
        });
        match tested {
            Ok((before, (after, counts))) => self.show(&before, Sample::first_of(after).as_ref(), counts),
            Err(why) => {
                self.summary.untested += 1;
                self.flush()?;
                eprintln!("warning: record {} is not tested: {}", self.summary.records, escaped(&why));
                Ok(())
            }
        }
    }

    fn show(&mut self, before: &Sample, after: Option<&Sample>, counts: PipelineCounts) -> Result<()> {
        let (before, after, summary) = (ShownRecord::from(before), after.map(ShownRecord::from), &mut self.summary);
        let is_unchanged = after.as_ref() == Some(&before);
        let (outcome, total) = match after {
            None => ("dropped", &mut summary.dropped),
            Some(_) if is_unchanged => ("unchanged", &mut summary.unchanged),
            Some(_) => ("changed", &mut summary.changed),
        };
        *total += 1;
        let mut notes = Vec::new();
        for (note, count, total) in [
            ("redacted", counts.redacted, &mut summary.redacted),
            ("failed", counts.failed, &mut summary.failed),
            ("truncated", counts.truncated, &mut summary.truncated),
        ] {
            *total += count;
            notes.extend((count > 0).then_some(note));
        }
        if self.hides_unchanged && is_unchanged && notes.is_empty() {
            return Ok(());
        }
        let failure = counts.first_failure.map(|failure| failure.to_string());
        let change = RecordChange { number: summary.records, outcome, notes, failure, before, after };
        self.shown += 1;
        if self.is_json {
            let start = if self.shown == 1 { "{\"records\":[" } else { "," };
            Ok(write!(self.out, "{start}\n{}", escaped_json(&serde_json::to_string(&change)?))?)
        } else {
            Ok(self.write_text(&change)?)
        }
    }

    /// Writes a record in the manner of a diff.
    fn write_text(
        &mut self,
        RecordChange { number, outcome, notes, failure, before, after }: &RecordChange<'_>,
    ) -> io::Result<()> {
        let notes = notes.iter().map(|note| failure.as_deref().filter(|_| *note == "failed").unwrap_or(note));
        let title = format!("record {number}: {}", [*outcome].into_iter().chain(notes).collect::<Vec<_>>().join(", "));
        writeln!(self.out, "{}", self.style.bold(&title))?;
        let mut write_part = |name: &str, text: &dyn Fn(&ShownRecord<'_>) -> Option<String>| {
            let (old, new) = (text(before), after.as_ref().and_then(text));
            let row = |mark: char, text: &str| format!("{mark} {name:6}  {}", escaped(text));
            if old == new {
                return old.iter().try_for_each(|text| writeln!(self.out, "{}", row(' ', text)));
            }
            old.iter().try_for_each(|text| writeln!(self.out, "{}", self.style.level("error", &row('-', text))))?;
            new.iter().try_for_each(|text| writeln!(self.out, "{}", self.style.accent(&row('+', text))))
        };
        write_part("time", &|record| Some(record.time.clone()))?;
        write_part("labels", &|record| Some(selector(record.labels.iter().map(|(name, value)| (*name, *value)))))?;
        let names: BTreeSet<&str> =
            after.iter().chain([before]).flat_map(|record| record.fields.keys().copied()).collect();
        for name in names {
            write_part("field", &|record| record.fields.get(name).map(|value| format!("{name}={value}")))?;
        }
        write_part("line", &|record| Some(record.line.to_owned()))?;
        writeln!(self.out)
    }

    /// Prints the summary. Returns true if every record was tested.
    pub(super) fn finish(mut self) -> Result<bool> {
        let Summary { records, unchanged, changed, dropped, untested, redacted, failed, truncated } = self.summary;
        if self.is_json {
            let start = if self.shown == 0 { "{\"records\":[" } else { "\n" };
            writeln!(self.out, "{start}],\"summary\":{}}}", serde_json::to_string(&self.summary)?)?;
        } else {
            let total = pluralize(records, "records");
            write!(self.out, "{total}: {changed} changed, {dropped} dropped, {unchanged} unchanged")?;
            let others = [
                (redacted, "redacted"),
                (failed, "kept after a stage failed"),
                (truncated, "truncated"),
                (untested, "not tested"),
            ];
            for (count, what) in others.into_iter().filter(|(count, _)| *count > 0) {
                write!(self.out, "; {count} {what}")?;
            }
            writeln!(self.out)?;
        }
        self.flush()?;
        Ok(untested == 0)
    }
}
