//! Tells lines apart by few of their variables, where whoever asks can prove from one line of a template that the others have no
//! say: a number in a line of JSON, where the rest of the line is JSON whatever it is. It does not know JSON.

use std::cell::OnceCell;
use std::collections::BTreeMap;
use std::ops::Range;

use memchr::memmem::Finder;

use super::super::classes::Neighbours;
use super::super::picked::Picked;
use super::super::values::Values;
use super::super::{BlockError, once};
use super::alike::Gatherer;
use super::cut::QUOTED;
use super::read::Text;

/// What every value of a variable is. Of the texts, each kind holds the ones before it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Kind {
    /// Digits, of which the first is no zero unless it is the only one.
    Number,
    /// Digits.
    Digits,
    /// Letters and digits, and bytes from 0x80 on.
    Word,
    /// Any text but control characters, quotes and backslashes.
    Plain,
    /// Any text but control characters, in which every quote and backslash is part of an escape of JSON (RFC 8259, section 7) other
    /// than that of a character by its number.
    Quoted,
    /// Any text but control characters, in which a backslash stands before every quote.
    Escaped,
    /// Any text that is no end of a quoted one.
    Text,
}

/// Where a variable stands in one line of its template. One that is the same in all lines is none.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Varying {
    /// Its bytes in that line.
    pub span: Range<usize>,
    /// What it is in every line.
    pub kind: Kind,
}

/// Sorts lines into classes.
pub trait Classifier {
    /// The variables that alone tell the lines of a template apart, by one of them; `None` where that cannot be said.
    fn telling(&mut self, line: &str, varying: &[Varying]) -> Option<Vec<usize>>;

    /// The class of a line of a stream; `None`: it is left out.
    fn class(&mut self, stream: u32, line: &str) -> Option<u32>;

    /// Who takes lines by what they have in common instead: nothing else is asked then, and no class given.
    fn gatherer(&mut self) -> Option<&mut dyn Gatherer> {
        None
    }
}

/// Classes of one template that are remembered by the numbers of words.
const COMBINATIONS_MAX: usize = 1 << 10;

/// The lines of one stream that have one template.
enum Alike<'a> {
    Told(Told<'a>),
    /// Each is looked at.
    Not,
}

/// Lines that few variables tell apart.
struct Told<'a> {
    /// One of them.
    line: String,
    /// These variables, with their places in it.
    telling: Vec<(Range<usize>, Values<'a>)>,
    /// Whether that is only so where a line has no backslash.
    unless_escaped: bool,
    /// The classes found so far: per combination of words, where each variable is one of few words.
    by_words: Vec<Option<Option<u32>>>,
    /// Otherwise by the values, each with a byte behind it that none holds.
    by_values: BTreeMap<Vec<u8>, Option<u32>>,
}

impl Told<'_> {
    /// The class of the line of this rank.
    fn class(
        &mut self,
        rank: usize,
        mut ask: impl FnMut(&[u8]) -> Result<Option<u32>, BlockError>,
    ) -> Result<Option<u32>, BlockError> {
        if !self.by_words.is_empty() {
            let word = |all, (_, values): &(_, Values<'_>)| all * values.words().unwrap_or(1) + values.word(rank);
            let combination = self.telling.iter().fold(0, word);
            if let Some(known) = self.by_words[combination] {
                return Ok(known);
            }
            let class = ask(&self.line_of(rank)?)?;
            self.by_words[combination] = Some(class);
            return Ok(class);
        }
        let mut key = Vec::new();
        for (_, values) in &self.telling {
            values.write(rank, &mut key)?;
            key.push(0xff);
        }
        if let Some(known) = self.by_values.get(&key) {
            return Ok(*known);
        }
        let class = ask(&self.line_of(rank)?)?;
        self.by_values.insert(key, class);
        Ok(class)
    }

    /// The line of this rank, but for what has no say: that stays as it is in the one.
    fn line_of(&self, rank: usize) -> Result<Vec<u8>, BlockError> {
        let (mut line, mut from) = (Vec::with_capacity(self.line.len()), 0);
        for (span, values) in &self.telling {
            line.extend_from_slice(&self.line.as_bytes()[from..span.start]);
            values.write(rank, &mut line)?;
            from = span.end;
        }
        line.extend_from_slice(&self.line.as_bytes()[from..]);
        Ok(line)
    }
}

impl Text {
    /// Gives `each` the rows that have a class, in their order, neighbours of one class together. `runs` are the streams' rows.
    pub(in super::super) fn classify(
        &self,
        runs: impl Iterator<Item = (u32, Range<u32>)>,
        classifier: &mut dyn Classifier,
        each: &mut dyn FnMut(Range<u32>, u32),
    ) -> Result<(), BlockError> {
        if let Some(gatherer) = classifier.gatherer() {
            return self.gather(runs.map(|(_, run)| run), gatherer);
        }
        let (kinds, mut lines, mut line, escaped) = (self.kinds()?, self.lines()?, Vec::new(), OnceCell::new());
        let (mut alike, mut last): (BTreeMap<usize, Alike<'_>>, _) = (BTreeMap::new(), None);
        for (stream, run) in runs {
            if last.replace(stream) != Some(stream) {
                alike.clear();
            }
            let mut neighbours = Neighbours::new(run.start, each);
            for row in run.clone() {
                let at = row as usize;
                let kind = kinds.of(at);
                let held = match alike.get_mut(&kind) {
                    Some(held) => held,
                    None => alike.entry(kind).or_insert(self.alike(kind, kinds.rank(at), classifier)?),
                };
                let mut ask = |line: &[u8]| {
                    let line = std::str::from_utf8(line).map_err(|_| BlockError::Malformed { part: "lines" })?;
                    Ok(classifier.class(stream, line))
                };
                let class = match held {
                    Alike::Told(told) if !(told.unless_escaped && once(&escaped, || self.escaped())?[at]) => {
                        told.class(kinds.rank(at), ask)?
                    }
                    Alike::Told(_) | Alike::Not => {
                        line.clear();
                        lines.write(at, false, &mut line)?;
                        ask(&line)?
                    }
                };
                neighbours.add(row, class);
            }
            neighbours.end(run.end);
        }
        Ok(())
    }

    /// Per row whether its line has a backslash.
    fn escaped(&self) -> Result<Vec<bool>, BlockError> {
        let (mut rows, mut escaped) = (Picked::all(self.rows()), vec![false; self.rows() as usize]);
        self.retain(&Finder::new(b"\\"), true, &mut rows)?;
        rows.iter().for_each(|row| escaped[row] = true);
        Ok(escaped)
    }

    /// What tells the lines of a template apart, by the one of this rank.
    fn alike(&self, kind: usize, rank: usize, classifier: &mut dyn Classifier) -> Result<Alike<'_>, BlockError> {
        let Some(template) = kind.checked_sub(1).map(|number| &self.templates[number]) else { return Ok(Alike::Not) };
        let (mut line, mut varying, mut numbers) = (Vec::new(), Vec::new(), Vec::new());
        let (mut variable, mut unless_escaped) = (template.first, false);
        for byte in self.template(template) {
            if *byte > QUOTED {
                line.push(*byte);
                continue;
            }
            let (start, shape) = (line.len(), self.shapes()?.get(variable)?.0);
            let mut kind = shape.kind(&self.values, *byte == QUOTED)?;
            if matches!(kind, Kind::Quoted | Kind::Escaped) && !shape.is_same_alone() {
                unless_escaped |= kind == Kind::Escaped;
                kind = Kind::Plain;
            }
            if kind == Kind::Plain && !shape.is_same_alone() {
                // Any plain text is as good as this row's, which would have to be read.
                line.push(b'x');
            } else {
                self.open_values(variable)?.write(rank, &mut line)?;
            }
            if !shape.is_same_alone() {
                varying.push(Varying { span: start..line.len(), kind });
                numbers.push(variable);
            }
            variable += 1;
        }
        let line = String::from_utf8(line).map_err(|_| BlockError::Malformed { part: "lines" })?;
        let Some(telling) = classifier.telling(&line, &varying) else { return Ok(Alike::Not) };
        let open = |at: usize| Ok((varying[at].span.clone(), self.open_values(numbers[at])?));
        let telling = telling.into_iter().map(open).collect::<Result<Vec<_>, BlockError>>()?;
        let combinations = telling.iter().try_fold(1, |all, (_, values)| {
            values.words().and_then(|words| words.checked_mul(all)).filter(|all| *all <= COMBINATIONS_MAX)
        });
        let (by_words, by_values) = (vec![None; combinations.unwrap_or(0)], BTreeMap::new());
        Ok(Alike::Told(Told { line, telling, unless_escaped, by_words, by_values }))
    }
}
