//! Finds the lines that contain a search string or pass a filter, mostly without reconstructing them.
//!
//! The templates are searched in one pass, and so are the variable values. Only a hit is then mapped back to its template or variable.

use std::ops::Range;

use memchr::memmem::Finder;
use millpond_base::limits::BLOCK_INFLATED_BYTES_MAX;
use millpond_base::mutant;

use super::super::BlockError;
use super::super::masks::{WINDOW, is, mask, ones};
use super::super::picked::Picked;
use super::super::values::{FEW_VALUES, Fits, Hit, Hits, Verdict};
use super::cut::{QUOTED, WORD, variables};
use super::read::{Template, Text};
use super::sought::Sought;
use super::wanted::{Fit, Words};

/// For at most this many rows, reconstructing the lines is cheaper than searching the whole block.
const FEW_ROWS: usize = 32;

/// A line filter that can be evaluated on one line or on a whole template.
pub trait Judge {
    /// Returns search strings that fully determine the result, if there are any. With `true`, a line passes if it contains any of them;
    /// with `false`, if it contains none. The other methods are then not used for large selections.
    fn texts(&self) -> Option<(&Sought, bool)>;

    /// Returns a literal that every match contains, and therefore every passing line.
    fn text(&self) -> Option<&Finder<'_>>;

    /// Returns how many bytes on each side of the literal can affect a match, if that is bounded.
    fn reach(&self) -> Option<usize>;

    /// Returns true if the line passes.
    fn line(&self, line: &[u8]) -> bool;

    /// Returns `Some(true)` if every line with this template passes, `Some(false)` if none does, and `None` if it depends on the variables.
    /// In `text`, byte 0 represents any word that contains a digit, and byte 1 any bytes without a closing quote.
    fn template(&self, text: &[u8]) -> Option<bool>;
}

/// The search result for the lines of one template, or for the lines without a template.
#[derive(Clone, Debug, Default)]
struct Held {
    how: How,
    /// For each row, whether its variables match. Empty if none do.
    rows: Vec<Hit>,
}

/// Which lines of a template match.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum How {
    /// Only the rows marked in `rows`. Those marked as possible matches must be reconstructed and checked.
    #[default]
    Marked,
    /// Any line may match, so each must be reconstructed and checked.
    Perhaps,
    All,
}

impl Held {
    fn is_none(&self) -> bool {
        self.how == How::Marked && self.rows.is_empty()
    }

    /// Records hits, given by rank. `count` is the number of rows in the template.
    fn mark(&mut self, count: usize, hits: impl IntoIterator<Item = (usize, Hit)>) {
        for (rank, hit) in hits {
            self.rows.resize(count, Hit::No);
            self.rows[rank] = hit.max(self.rows[rank]);
        }
    }
}

/// A substring searcher.
pub(in super::super) trait Find {
    /// Returns the range of the match that ends first.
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

/// Calls `mark` with the index of each piece that contains a match. `text` is a concatenation of pieces that end at `ends`, and the search
/// strings must not be empty.
///
/// A match that crosses the end of a piece is ignored. The rest of that piece can be skipped, because no other match ends earlier.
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
    /// Keeps the rows whose line contains the non-empty `text`, or, if `holds` is false, those whose line does not.
    pub(in super::super) fn retain(&self, text: &Finder<'_>, holds: bool, rows: &mut Picked) -> Result<(), BlockError> {
        match Sought::new(vec![text.needle().to_vec()]) {
            Some(sought) => self.retain_any(&sought, holds, rows),
            None => Ok(()),
        }
    }

    /// Like `retain`, for lines that contain any of several strings.
    pub(in super::super) fn retain_any(
        &self,
        sought: &Sought,
        holds: bool,
        rows: &mut Picked,
    ) -> Result<(), BlockError> {
        let held = if rows.len() <= FEW_ROWS { self.unknown(rows)? } else { self.held(sought, None, rows)? };
        self.keep(rows, &held, holds, |line| sought.is_in(line))
    }

    /// Keeps the rows whose line passes the filter.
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

    /// Refines the matches for a filter's literal by evaluating the filter on each template.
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

    /// Returns a result in which every selected line must be checked. Templates without selected rows have no matches.
    fn unknown(&self, rows: &Picked) -> Result<Vec<Held>, BlockError> {
        let held = |is_asked| Held { how: if is_asked { How::Perhaps } else { How::Marked }, ..Held::default() };
        Ok(self.kinds_among(rows)?.into_iter().map(held).collect())
    }

    /// Returns true if no variable is within reach of any occurrence of the filter's literal in the template. Such an occurrence makes
    /// either all lines pass or none.
    fn is_apart(&self, template: &Template, judge: &dyn Judge) -> bool {
        let (Some(text), Some(reach)) = (judge.text(), judge.reach()) else { return false };
        let bytes = self.template(template);
        let is_apart = |hit: usize| {
            let end = (hit + text.needle().len() + reach).min(bytes.len());
            memchr::memchr2(WORD, QUOTED, &bytes[hit.saturating_sub(reach)..end]).is_none()
        };
        text.find_iter(bytes).all(is_apart)
    }

    /// Searches the raw lines (entry 0) and each template (the following entries). If an occurrence alone is not enough for a match,
    /// `verdict` evaluates each value that contains one.
    fn held(&self, sought: &Sought, verdict: Option<Verdict<'_>>, rows: &Picked) -> Result<Vec<Held>, BlockError> {
        let (mut held, asked) = (vec![Held::default(); self.templates.len() + 1], self.kinds_among(rows)?);
        // For an occurrence outside a value, the filter must see the whole line.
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

    /// Returns, for the raw lines and for each template, whether any selected row may belong to it.
    fn kinds_among(&self, rows: &Picked) -> Result<Vec<bool>, BlockError> {
        let are_all = rows.len() == self.rows() as usize;
        let mut asked = vec![are_all; self.templates.len() + 1];
        if !are_all {
            let kinds = self.kinds()?;
            rows.iter().for_each(|row| asked[kinds.of(row)] = true);
        }
        Ok(asked)
    }

    /// Flattens the results into one entry per line, ordered by template. Also returns each template's start index.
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

    /// Keeps the matching rows, or the others if `holds` is false. `holds_line` decides possible matches from the reconstructed line.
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
                // Limit the decoded size, which can be far larger than the encoded size.
                if rebuilt > BLOCK_INFLATED_BYTES_MAX {
                    failed = Some(BlockError::Malformed { part: "lines" });
                }
                yes |= u64::from(holds_line(&line)) << at;
            }
            if holds { yes } else { !yes & u64::MAX >> (WINDOW - rows.len()) }
        });
        failed.map_or(Ok(()), Err)
    }

    /// Finds occurrences that are in constant text, span constant text and word variables, or may overlap a quoted variable. Marks those
    /// rows as `found`.
    fn find_places(&self, sought: &Sought, found: Hit, asked: &[bool], held: &mut [Held]) -> Result<(), BlockError> {
        let (mut template, mut last, mut outcome) = (0, 0, Ok(()));
        sought.wanted.each(&self.texts, &mut |place, hit| {
            // The search restarts at the first template for each pattern.
            if hit < last {
                template = 0;
            }
            last = hit;
            template += self.templates[template..].partition_point(|template| template.to as usize <= hit);
            let Some(of) = self.templates.get(template) else { return };
            // Ignore hits that span two templates or overlap a template's length prefix.
            let is_inside = hit >= of.from as usize && hit + place.bytes.len() <= of.to as usize;
            let held = &mut held[template + 1];
            if outcome.is_err() || !is_inside || !asked[template + 1] || held.how == How::All && found == Hit::Yes {
                return;
            }
            if place.words.is_empty() {
                // With a filter, one uncertain occurrence keeps the whole template uncertain.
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

    /// Returns the rows of a template whose variables, starting at position `hit`, satisfy `words`. `words` must not be empty.
    fn rows_with(&self, template: &Template, words: &[Words], hit: usize) -> Result<Hits, BlockError> {
        let first = template.first + variables(&self.texts[template.from as usize..hit]) as u32;
        let conditions = || (first..).zip(words);
        // Start with a whole-word condition, which is the most selective.
        let (best, words) =
            conditions().min_by_key(|(_, words)| words.fit != Fit::Whole).expect("there is at least one condition");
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
