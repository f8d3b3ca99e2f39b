//! Finds the lines that hold one of some texts, or pass a judge, most of them without rebuilding one. Templates are searched all at
//! once for what is constant, and the values of variables all at once for the texts as they are: only where something is found
//! there, it is asked which template or variable that is. It does not know regular expressions.

use std::ops::Range;

use memchr::memmem::Finder;

use super::super::BlockError;
use super::super::masks::{WINDOW, is, mask, ones};
use super::super::picked::Picked;
use super::super::values::{FEW_VALUES, Fits, Hit, Hits, Verdict};
use super::cut::{QUOTED, WORD, variables};
use super::read::{Template, Text};
use super::sought::Sought;
use super::wanted::{Fit, Words};
use crate::limits::BLOCK_INFLATED_BYTES_MAX;

/// Of so few rows the lines are rebuilt rather than all of the block searched.
const FEW_ROWS: usize = 32;

/// Says which lines pass, by themselves or all lines of a template at once.
pub trait Judge {
    /// Texts that alone decide: every line passes that holds one of them, or every line that holds none. Nothing else is asked then
    /// of many lines.
    fn texts(&self) -> Option<(&Sought, bool)>;

    /// A text that every passing line holds, and that what makes it pass holds as well.
    fn text(&self) -> Option<&Finder<'_>>;

    /// How many bytes on each side of the text have a say in whether it makes a line pass, where that is bounded.
    fn reach(&self) -> Option<usize>;

    /// Whether a line passes.
    fn line(&self, line: &[u8]) -> bool;

    /// Whether every line passes that has these bytes, or none does, where byte 0 stands for any letters and digits with a
    /// digit among them, and byte 1 for any bytes without a quote that ends them; `None` where it depends on what they are.
    fn template(&self, text: &[u8]) -> Option<bool>;
}

/// What is known of the lines of one template, or of those without one.
#[derive(Clone, Debug, Default)]
struct Held {
    how: How,
    /// Per row whether what stands in a variable makes its line one; empty where none does.
    rows: Vec<Hit>,
}

/// Which of the lines hold a text, or pass.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum How {
    /// Those whose row is marked; of rows that are marked as possible ones the rebuilt line tells.
    #[default]
    Marked,
    /// Of any only the rebuilt line can tell.
    Perhaps,
    All,
}

impl Held {
    fn is_none(&self) -> bool {
        self.how == How::Marked && self.rows.is_empty()
    }

    /// Marks some of its `count` rows.
    fn mark(&mut self, count: usize, hits: impl IntoIterator<Item = (usize, Hit)>) {
        for (rank, hit) in hits {
            self.rows.resize(count, Hit::No);
            self.rows[rank] = hit.max(self.rows[rank]);
        }
    }
}

/// Where texts end first.
pub(in super::super) trait Find {
    /// The place of what ends first in a text.
    fn first(&self, text: &[u8]) -> Option<Range<usize>>;
}

impl Find for Finder<'_> {
    #[inline]
    fn first(&self, text: &[u8]) -> Option<Range<usize>> {
        self.find(text).map(|at| at..at + self.needle().len())
    }
}

impl Find for Sought {
    #[inline]
    fn first(&self, text: &[u8]) -> Option<Range<usize>> {
        self.find(text)
    }
}

/// Marks the pieces of a text, of which the first begins where the text does and each other where the one before it ends, that
/// hold what is looked for, which is not empty. A hit across the end of a piece is none, and nothing ends before it in the rest
/// of that piece.
pub(in super::super) fn mark_pieces(sought: &impl Find, text: &[u8], ends: &[u32], mut mark: impl FnMut(usize)) {
    let Some(last) = ends.last() else { return };
    let text = &text[..*last as usize];
    let (mut from, mut piece) = (0, 0);
    while let Some(hit) = sought.first(&text[from..]) {
        piece += ends[piece..].partition_point(|end| *end as usize <= from + hit.start);
        let end = ends[piece] as usize;
        if from + hit.end <= end {
            mark(piece);
        }
        from = end;
    }
}

impl Text {
    /// Keeps of `rows` those whose line holds a text, which is not empty, or those whose line does not.
    pub(in super::super) fn retain(&self, text: &Finder<'_>, holds: bool, rows: &mut Picked) -> Result<(), BlockError> {
        match Sought::new(vec![text.needle().to_vec()]) {
            Some(sought) => self.retain_any(&sought, holds, rows),
            None => Ok(()),
        }
    }

    /// The same of lines that hold one of some texts.
    pub(in super::super) fn retain_any(
        &self,
        sought: &Sought,
        holds: bool,
        rows: &mut Picked,
    ) -> Result<(), BlockError> {
        let held = if rows.len() <= FEW_ROWS { self.unknown(rows)? } else { self.held(sought, None, rows)? };
        self.keep(rows, &held, holds, |line| sought.is_in(line))
    }

    /// Keeps of `rows` those whose line passes.
    pub(in super::super) fn judge(&self, judge: &dyn Judge, rows: &mut Picked) -> Result<(), BlockError> {
        if let Some((sought, holds)) = judge.texts() {
            return self.retain_any(sought, holds, rows);
        }
        let text = judge.text().filter(|_| rows.len() > FEW_ROWS);
        let sought = text.and_then(|text| Some((text, Sought::new(vec![text.needle().to_vec()])?)));
        let Some((text, sought)) = sought else {
            return self.keep(rows, &self.judged(judge, self.unknown(rows)?), true, |line| judge.line(line));
        };
        let verdict = |value: &[u8]| {
            let is_inside = |reach: usize| {
                text.find_iter(value).all(|hit| hit >= reach && hit + text.needle().len() + reach <= value.len())
            };
            if judge.reach().is_some_and(is_inside) { judge.line(value).into() } else { Hit::Perhaps }
        };
        let held = self.judged(judge, self.held(&sought, Some(&verdict), rows)?);
        self.keep(rows, &held, true, |line| judge.line(line))
    }

    /// The same of lines that pass, where what was known is which hold the text of a judge.
    fn judged(&self, judge: &dyn Judge, mut held: Vec<Held>) -> Vec<Held> {
        for (template, held) in self.templates.iter().zip(&mut held[1..]).filter(|(_, held)| held.how != How::Marked) {
            held.how = match judge.template(self.template(template)) {
                Some(true) => How::All,
                Some(false) => {
                    *held = Held::default();
                    How::Marked
                }
                None if held.how == How::All && self.is_apart(template, judge) => How::Marked,
                None => How::Perhaps,
            };
        }
        held
    }

    /// Nothing is known of the lines of some rows. Templates that none of them has are left out.
    fn unknown(&self, rows: &Picked) -> Result<Vec<Held>, BlockError> {
        let held = |is_asked| Held { how: if is_asked { How::Perhaps } else { How::Marked }, ..Held::default() };
        Ok(self.kinds_among(rows)?.into_iter().map(held).collect())
    }

    /// Whether nothing that varies is in reach of the text of a judge where a template holds it: what is constant there does not
    /// make a line pass then, if it does not make all pass.
    fn is_apart(&self, template: &Template, judge: &dyn Judge) -> bool {
        let (Some(text), Some(reach)) = (judge.text(), judge.reach()) else { return false };
        let bytes = self.template(template);
        let is_apart = |hit: usize| {
            let end = (hit + text.needle().len() + reach).min(bytes.len());
            memchr::memchr2(WORD, QUOTED, &bytes[hit.saturating_sub(reach)..end]).is_none()
        };
        text.find_iter(bytes).all(is_apart)
    }

    /// What is known of the lines without a template, and of those of each: whether they hold a text. Where not all count that do,
    /// `verdict` says it of a value that holds a text, as far as it can.
    fn held(&self, sought: &Sought, verdict: Option<Verdict<'_>>, rows: &Picked) -> Result<Vec<Held>, BlockError> {
        let (mut held, asked) = (vec![Held::default(); self.templates.len() + 1], self.kinds_among(rows)?);
        // Outside of a value a judge must see the whole line.
        let found = if verdict.is_some() { Hit::Perhaps } else { Hit::Yes };
        if self.raw_rows > 0 && asked[0] {
            let (ends, raw) = self.raw()?;
            mark_pieces(sought, raw, ends, |row| held[0].mark(self.raw_rows, [(row, found)]));
        }
        self.find_places(sought, found, &asked, &mut held)?;
        let is_open = |(kind, template): &(usize, &Template)| {
            let is_known = held[*kind].how == How::All && found == Hit::Yes;
            let can_hold = || sought.fits_a_word || memchr::memchr(QUOTED, self.template(template)).is_some();
            asked[*kind] && !is_known && template.variables > 0 && can_hold()
        };
        let open: Vec<&Template> = (1..).zip(&self.templates).filter(is_open).map(|(_, template)| template).collect();
        if !open.is_empty() {
            let variables = open.iter().flat_map(|template| template.first..template.first + template.variables);
            let mark = |variable, hits| {
                let template = self.template_of(variable);
                held[template + 1].mark(self.templates[template].rows as usize, hits);
            };
            self.values.find(sought, verdict, || self.shapes(), variables, mark)?;
        }
        Ok(held)
    }

    /// Per kind of line whether one of some rows may be of it.
    fn kinds_among(&self, rows: &Picked) -> Result<Vec<bool>, BlockError> {
        let are_all = rows.len() == self.rows() as usize;
        let mut asked = vec![are_all; self.templates.len() + 1];
        if !are_all {
            let kinds = self.kinds()?;
            rows.iter().for_each(|row| asked[kinds.of(row)] = true);
        }
        Ok(asked)
    }

    /// What is known of each line, kind after kind, and where the lines of each kind begin.
    fn hits(&self, held: &[Held]) -> (Vec<Hit>, Vec<usize>) {
        let (mut hits, mut starts) = (Vec::with_capacity(self.rows() as usize), Vec::with_capacity(held.len()));
        let counts = [self.raw_rows].into_iter().chain(self.templates.iter().map(|template| template.rows as usize));
        for (Held { how, rows }, count) in held.iter().zip(counts) {
            let least = match how {
                How::Marked => Hit::No,
                How::Perhaps => Hit::Perhaps,
                How::All => Hit::Yes,
            };
            starts.push(hits.len());
            hits.extend(rows.iter().map(|hit| least.max(*hit)));
            hits.extend(std::iter::repeat_n(least, count - rows.len()));
        }
        (hits, starts)
    }

    /// Keeps the rows that hold what was looked for, or the others; `holds_line` says it of a rebuilt line.
    fn keep(
        &self,
        rows: &mut Picked,
        held: &[Held],
        holds: bool,
        holds_line: impl Fn(&[u8]) -> bool,
    ) -> Result<(), BlockError> {
        if held.iter().all(Held::is_none) {
            if holds {
                rows.clear();
            }
            return Ok(());
        }
        let (kinds, mut lines, mut line, mut failed) = (self.kinds()?, self.lines()?, Vec::new(), None);
        let ((hits, starts), mut rebuilt) = (self.hits(held), 0);
        let unknown = self.templates.iter().zip(&held[1..]).filter(|(_, held)| held.how == How::Perhaps);
        let are_many = rows.len() * FEW_VALUES >= unknown.map(|(template, _)| template.rows as usize).sum();
        rows.retain_masks(|rows| {
            let mut known = [Hit::No as u8; WINDOW];
            for (known, (kind, rank)) in known.iter_mut().zip(kinds.each(rows.clone())) {
                *known = hits[starts[kind] + rank] as u8;
            }
            let [mut yes, perhaps] = [Hit::Yes, Hit::Perhaps].map(|hit| mask(&known, |known| is(known, hit as u8)));
            for at in ones(perhaps) {
                if failed.is_some() {
                    break;
                }
                line.clear();
                let are_many = are_many && held[kinds.of(rows.start + at)].how == How::Perhaps;
                failed = lines.write(rows.start + at, are_many, &mut line).err();
                rebuilt += line.len();
                // What is stored of lines says little of how long they are.
                if rebuilt > BLOCK_INFLATED_BYTES_MAX {
                    failed = Some(BlockError::Malformed { part: "lines" });
                }
                yes |= u64::from(holds_line(&line)) << at;
            }
            if holds { yes } else { !yes & u64::MAX >> (WINDOW - rows.len()) }
        });
        failed.map_or(Ok(()), Err)
    }

    /// Finds the texts where they lie in constants, across these and words with digits, or perhaps in a part of what is quoted; such
    /// rows are `found`.
    fn find_places(&self, sought: &Sought, found: Hit, asked: &[bool], held: &mut [Held]) -> Result<(), BlockError> {
        let (mut template, mut last, mut outcome) = (0, 0, Ok(()));
        sought.wanted.each(&self.texts, &mut |place, hit| {
            // Each of several places is looked for from the first template on.
            if hit < last {
                template = 0;
            }
            last = hit;
            template += self.templates[template..].partition_point(|template| template.to as usize <= hit);
            let Some(of) = self.templates.get(template) else { return };
            // What lies across two templates, or in what is said of one, is none.
            let is_inside = hit >= of.from as usize && hit + place.bytes.len() <= of.to as usize;
            let held = &mut held[template + 1];
            if outcome.is_err() || !is_inside || !asked[template + 1] || held.how == How::All && found == Hit::Yes {
                return;
            }
            if place.words.is_empty() {
                // A judge asks where else a text is.
                let is_all = place.is_certain && (held.how != How::Perhaps || found == Hit::Yes);
                held.how = if is_all { How::All } else { How::Perhaps };
            } else {
                let found = if place.is_certain { found } else { Hit::Perhaps };
                let rows = self.rows_with(of, &place.words, hit);
                let at_most_found = |(rank, hit): (usize, Hit)| (rank, found.min(hit));
                outcome = rows.map(|rows| held.mark(of.rows as usize, rows.into_iter().map(at_most_found)));
            }
        });
        outcome
    }

    /// The rows of a template whose variables hold words from a place on; there is at least one such variable.
    fn rows_with(&self, template: &Template, words: &[Words], hit: usize) -> Result<Hits, BlockError> {
        let first = template.first + variables(&self.texts[template.from as usize..hit]) as u32;
        let conditions = || (first..).zip(words);
        // A whole word comes first, for it leaves the fewest rows.
        let (best, words) = conditions().min_by_key(|(_, words)| words.fit != Fit::Whole).expect("there is a word");
        let fits = match (words.fit, words.words.as_slice()) {
            (Fit::Whole, [word]) => Fits::Whole(word),
            (Fit::End, [word]) => Fits::End(word),
            _ => Fits::Other(words.digits),
        };
        let (shape, count) = self.shapes()?.get(best)?;
        let mut rows = shape.marked(&self.values, count, None, fits, &|value| words.fit(value).into())?;
        let mut value = Vec::new();
        for (variable, words) in conditions().filter(|(variable, _)| *variable != best) {
            if rows.is_empty() || mutant!(SeamsUnchecked) {
                break;
            }
            let values = self.open_values(variable)?;
            for (at, hit) in &mut rows {
                value.clear();
                values.write(*at, &mut value)?;
                *hit = words.fit(&value).into();
            }
            rows.retain(|(_, hit)| *hit == Hit::Yes);
        }
        Ok(rows)
    }
}
