//! Finds the lines that contain a search string or pass a filter, mostly without reconstructing them.
//!
//! The templates are searched in one pass, and so are the variable values. Only a hit is then mapped back to its template or variable.

use std::ops::Range;

use memchr::memmem::Finder;
use millpond_base::limits::BLOCK_DECOMPRESSED_BYTES_MAX;
use millpond_base::mutant;

use super::super::masks::{WINDOW, is, mask, ones};
use super::super::selection::RowSelection;
use super::super::values::{FEW_VALUES, MatchVerdict, MatchedPositions, ValuePredicate, ValueSearchHint};
use super::super::{BlockError, grouping};
use super::needles::SearchStrings;
use super::patterns::{WordCondition, WordMatchMode};
use super::read::{LineTemplate, TemplatedText};
use super::tokenize::{QUOTED, WORD, variables};

/// For at most this many rows, reconstructing the lines is cheaper than searching the whole block.
const FEW_ROWS: usize = 32;
/// The rows of up to this many templates are located by searching for their numbers, if they are at most one in `LOCATED_ROWS_SHARE` rows.
const FEW_TEMPLATES: usize = 16;
const LOCATED_ROWS_SHARE: usize = 4;

/// A line filter that can be evaluated on one line or on a whole template.
pub trait LinePredicate {
    /// If the filter is equivalent to a substring search, returns its search strings. With `true`, a line passes if it contains any of
    /// them; with `false`, if it contains none. Searching a sealed block then does not use the other methods.
    fn exact_needles(&self) -> Option<(&SearchStrings, bool)>;

    /// Returns a substring that every line passing the filter must contain, if there is one.
    fn required_literal(&self) -> Option<&Finder<'_>>;

    /// Returns how many bytes on each side of the filter's required substring can affect a match, if that is bounded.
    fn context_bytes(&self) -> Option<usize>;

    /// Returns true if the line passes the filter.
    fn matches_line(&self, line: &[u8]) -> bool;

    /// Returns `Some(true)` if every line with this template passes, `Some(false)` if none does, and `None` if it depends on the variables.
    /// In `text`, byte 0 represents any word that contains a digit, and byte 1 any bytes without a closing quote.
    fn matches_template(&self, text: &[u8]) -> Option<bool>;
}

/// The search result for the lines of one template, or for the lines without a template.
#[derive(Clone, Debug, Default)]
struct TemplateSearchResult {
    coverage: TemplateMatchScope,
    /// For each line of the template, whether its variable values match the search. Empty if none do.
    rows: Vec<MatchVerdict>,
}

/// Which lines of a template match.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum TemplateMatchScope {
    /// Only the lines marked individually in `TemplateSearchResult::rows`. Those marked as possible matches must be reconstructed and checked.
    #[default]
    Marked,
    /// Any line may match, so each must be reconstructed and checked.
    Unknown,
    All,
}

impl TemplateSearchResult {
    fn is_none(&self) -> bool {
        self.coverage == TemplateMatchScope::Marked && self.rows.is_empty()
    }

    /// Records search matches, each given by the line's position within its template. `count` is the template's number of lines.
    fn mark(&mut self, count: usize, hits: impl IntoIterator<Item = (usize, MatchVerdict)>) {
        for (rank, hit) in hits {
            self.rows.resize(count, MatchVerdict::No);
            self.rows[rank] = hit.max(self.rows[rank]);
        }
    }
}

/// A substring searcher.
pub(in super::super) trait SubstringSearch {
    /// Returns the range of the match that ends first.
    fn first(&self, text: &[u8]) -> Option<Range<usize>>;
}

impl SubstringSearch for Finder<'_> {
    #[inline]
    fn first(&self, text: &[u8]) -> Option<Range<usize>> {
        self.find(text).map(|at| at..at + self.needle().len())
    }
}

impl SubstringSearch for SearchStrings {
    #[inline]
    fn first(&self, text: &[u8]) -> Option<Range<usize>> {
        self.find(text)
    }
}

/// Calls `mark` with the index of each piece that contains a match. `text` is a concatenation of pieces that end at `ends`, and the search
/// strings must not be empty.
///
/// A match that crosses the end of a piece is ignored. The rest of that piece can be skipped, because no other match ends earlier.
pub(in super::super) fn mark_pieces(
    needles: &impl SubstringSearch,
    text: &[u8],
    ends: &[u32],
    mut mark: impl FnMut(usize),
) {
    let Some(last) = ends.last() else { return };
    let text = &text[..*last as usize];
    let (mut from, mut piece) = (0, 0);
    while let Some(hit) = needles.first(&text[from..]) {
        piece += ends[piece..].partition_point(|end| *end as usize <= from + hit.start);
        let end = ends[piece] as usize;
        if from + hit.end <= end {
            mark(piece);
        }
        from = end;
    }
}

impl TemplatedText {
    /// Keeps the rows whose line contains the non-empty `text`, or, if `holds` is false, those whose line does not.
    pub(in super::super) fn retain(
        &self,
        text: &Finder<'_>,
        holds: bool,
        rows: &mut RowSelection,
    ) -> Result<(), BlockError> {
        match SearchStrings::new(vec![text.needle().to_vec()]) {
            Some(needles) => self.retain_any(&needles, holds, rows),
            None => Ok(()),
        }
    }

    /// Keeps the rows whose line contains any of `needles`, or, if `holds` is false, those whose line contains none.
    pub(in super::super) fn retain_any(
        &self,
        needles: &SearchStrings,
        holds: bool,
        rows: &mut RowSelection,
    ) -> Result<(), BlockError> {
        let held = if rows.len() <= FEW_ROWS { self.unknown(rows)? } else { self.find_hits(needles, None, rows)? };
        self.keep(rows, &held, holds, |line| needles.is_match(line))
    }

    /// Keeps the rows whose line passes the filter.
    pub(in super::super) fn filter_lines(
        &self,
        check: &dyn LinePredicate,
        rows: &mut RowSelection,
    ) -> Result<(), BlockError> {
        if let Some((needles, holds)) = check.exact_needles() {
            return self.retain_any(needles, holds, rows);
        }
        let text = check.required_literal().filter(|_| rows.len() > FEW_ROWS);
        let needles = text.and_then(|text| Some((text, SearchStrings::new(vec![text.needle().to_vec()])?)));
        let Some((text, needles)) = needles else {
            return self.keep(rows, &self.apply_predicate_to_templates(check, self.unknown(rows)?), true, |line| {
                check.matches_line(line)
            });
        };
        let verdict = |value: &[u8]| {
            let is_inside = |reach: usize| {
                text.find_iter(value).all(|hit| hit >= reach && hit + text.needle().len() + reach <= value.len())
            };
            if check.context_bytes().is_some_and(is_inside) {
                check.matches_line(value).into()
            } else {
                MatchVerdict::Maybe
            }
        };
        let held = self.apply_predicate_to_templates(check, self.find_hits(&needles, Some(&verdict), rows)?);
        self.keep(rows, &held, true, |line| check.matches_line(line))
    }

    /// Refines `held`, the per-template results of searching for a filter's required substring, by evaluating the whole filter on each
    /// template.
    fn apply_predicate_to_templates(
        &self,
        check: &dyn LinePredicate,
        mut held: Vec<TemplateSearchResult>,
    ) -> Vec<TemplateSearchResult> {
        for (template, held) in
            self.templates.iter().zip(&mut held[1..]).filter(|(_, held)| held.coverage != TemplateMatchScope::Marked)
        {
            held.coverage = match check.matches_template(self.template(template)) {
                Some(true) => TemplateMatchScope::All,
                Some(false) => {
                    *held = TemplateSearchResult::default();
                    TemplateMatchScope::Marked
                }
                None if held.coverage == TemplateMatchScope::All && self.is_literal_isolated(template, check) => {
                    TemplateMatchScope::Marked
                }
                None => TemplateMatchScope::Unknown,
            };
        }
        held
    }

    /// Returns per-template search results that mark every selected line as needing a check. Templates without selected rows have no
    /// matches.
    fn unknown(&self, rows: &RowSelection) -> Result<Vec<TemplateSearchResult>, BlockError> {
        let held = |is_asked| TemplateSearchResult {
            coverage: if is_asked { TemplateMatchScope::Unknown } else { TemplateMatchScope::Marked },
            ..TemplateSearchResult::default()
        };
        Ok(self.selected_templates(rows)?.into_iter().map(held).collect())
    }

    /// Returns true if, wherever the filter's required substring occurs in the template, no variable is close enough to affect the match.
    /// Such an occurrence makes either all lines pass or none.
    fn is_literal_isolated(&self, template: &LineTemplate, check: &dyn LinePredicate) -> bool {
        let (Some(text), Some(reach)) = (check.required_literal(), check.context_bytes()) else { return false };
        let bytes = self.template(template);
        let is_apart = |hit: usize| {
            let end = (hit + text.needle().len() + reach).min(bytes.len());
            memchr::memchr2(WORD, QUOTED, &bytes[hit.saturating_sub(reach)..end]).is_none()
        };
        text.find_iter(bytes).all(is_apart)
    }

    /// Searches for `needles`. Returns one result for the lines without a template, followed by one per template. If given, `verdict`
    /// decides whether a variable value that contains a search string is really a match.
    fn find_hits(
        &self,
        needles: &SearchStrings,
        verdict: Option<ValuePredicate<'_>>,
        rows: &RowSelection,
    ) -> Result<Vec<TemplateSearchResult>, BlockError> {
        let (mut held, request) =
            (vec![TemplateSearchResult::default(); self.templates.len() + 1], self.selected_templates(rows)?);
        // If `verdict` is given, the search only preselects lines for a more complex filter. A hit in template text or a verbatim line is
        // then just a possible match, and the whole line must be checked.
        let found = if verdict.is_some() { MatchVerdict::Maybe } else { MatchVerdict::Yes };
        if self.raw_rows > 0 && request[0] {
            let (ends, raw) = self.raw()?;
            mark_pieces(needles, raw, ends, |row| held[0].mark(self.raw_rows, [(row, found)]));
        }
        self.find_in_templates(needles, found, &request, &mut held)?;
        let is_open = |(kind, template): &(usize, &LineTemplate)| {
            let is_known = held[*kind].coverage == TemplateMatchScope::All && found == MatchVerdict::Yes;
            let can_hold = || needles.fits_a_word || memchr::memchr(QUOTED, self.template(template)).is_some();
            request[*kind] && !is_known && template.variables > 0 && can_hold()
        };
        let open: Vec<&LineTemplate> =
            (1..).zip(&self.templates).filter(is_open).map(|(_, template)| template).collect();
        if !open.is_empty() {
            let variables = open.iter().flat_map(|template| template.first..template.first + template.variables);
            let mark = |variable, hits| {
                let template = self.template_of(variable);
                held[template + 1].mark(self.templates[template].rows as usize, hits);
            };
            self.values.find(needles, verdict, || self.encodings(), variables, mark)?;
        }
        Ok(held)
    }

    /// Returns whether any selected row is stored without a template (entry 0), and whether any uses each template (the following entries).
    fn selected_templates(&self, rows: &RowSelection) -> Result<Vec<bool>, BlockError> {
        let are_all = rows.len() == self.rows() as usize;
        let mut request = vec![are_all; self.templates.len() + 1];
        if !are_all {
            let kinds = self.grouping()?;
            rows.iter().for_each(|row| request[kinds.group(row)] = true);
        }
        Ok(request)
    }

    /// Flattens per-template search results into one entry per line, ordered by template. Also returns each template's start index.
    fn hits(&self, held: &[TemplateSearchResult]) -> (Vec<MatchVerdict>, Vec<usize>) {
        let (mut hits, mut starts) = (Vec::with_capacity(self.rows() as usize), Vec::with_capacity(held.len()));
        let counts = [self.raw_rows].into_iter().chain(self.templates.iter().map(|template| template.rows as usize));
        for (TemplateSearchResult { coverage, rows }, count) in held.iter().zip(counts) {
            let least = match coverage {
                TemplateMatchScope::Marked => MatchVerdict::No,
                TemplateMatchScope::Unknown => MatchVerdict::Maybe,
                TemplateMatchScope::All => MatchVerdict::Yes,
            };
            starts.push(hits.len());
            hits.extend(rows.iter().map(|hit| least.max(*hit)));
            hits.extend(std::iter::repeat_n(least, count - rows.len()));
        }
        (hits, starts)
    }

    /// Returns the matching rows if all matches are certain and in a few small templates. Only those templates' rows are then located.
    fn few_certain_matches(&self, held: &[TemplateSearchResult]) -> Result<Option<Vec<u32>>, BlockError> {
        let count =
            |group: usize| group.checked_sub(1).map_or(self.raw_rows, |number| self.templates[number].rows as usize);
        let matched: Vec<_> =
            held.iter().enumerate().filter(|(_, held)| !held.is_none()).take(FEW_TEMPLATES + 1).collect();
        let is_few = matched.len() <= FEW_TEMPLATES
            && matched.iter().map(|(group, _)| count(*group)).sum::<usize>() * LOCATED_ROWS_SHARE
                <= self.rows() as usize;
        let is_certain = |held: &TemplateSearchResult| {
            held.coverage != TemplateMatchScope::Unknown && !held.rows.contains(&MatchVerdict::Maybe)
        };
        if !is_few || !matched.iter().all(|(_, held)| is_certain(held)) {
            return Ok(None);
        }
        let (Some(column), mut found) = (self.undecoded_grouping()?, Vec::new()) else { return Ok(None) };
        for (group, result) in matched {
            let rows = grouping::rows_of(&column, self.rows() as usize, held.len(), group)?.enumerate();
            let is_match = |rank: usize| {
                result.coverage == TemplateMatchScope::All || result.rows.get(rank) == Some(&MatchVerdict::Yes)
            };
            found.extend(rows.filter(|(rank, _)| is_match(*rank)).map(|(_, row)| row as u32));
        }
        found.sort_unstable();
        Ok(Some(found))
    }

    /// Keeps the matching rows, or the others if `holds` is false. `holds_line` decides possible matches from the reconstructed line.
    fn keep(
        &self,
        rows: &mut RowSelection,
        held: &[TemplateSearchResult],
        holds: bool,
        holds_line: impl Fn(&[u8]) -> bool,
    ) -> Result<(), BlockError> {
        if held.iter().all(TemplateSearchResult::is_none) {
            if holds {
                rows.clear();
            }
            return Ok(());
        }
        if holds
            && rows.len() == self.rows() as usize
            && let Some(found) = self.few_certain_matches(held)?
        {
            *rows = RowSelection::of_rows(&found);
            return Ok(());
        }
        let (kinds, mut lines, mut line, mut failed) = (self.grouping()?, self.lines()?, Vec::new(), None);
        let ((hits, starts), mut rebuilt) = (self.hits(held), 0);
        let unknown =
            self.templates.iter().zip(&held[1..]).filter(|(_, held)| held.coverage == TemplateMatchScope::Unknown);
        let are_many = rows.len() * FEW_VALUES >= unknown.map(|(template, _)| template.rows as usize).sum();
        rows.retain_masks(|rows| {
            let mut known = [MatchVerdict::No as u8; WINDOW];
            for (known, (kind, rank)) in known.iter_mut().zip(kinds.each(rows.clone())) {
                *known = hits[starts[kind] + rank] as u8;
            }
            let [mut yes, perhaps] =
                [MatchVerdict::Yes, MatchVerdict::Maybe].map(|hit| mask(&known, |known| is(known, hit as u8)));
            for at in ones(perhaps) {
                if failed.is_some() {
                    break;
                }
                line.clear();
                let are_many = are_many && held[kinds.group(rows.start + at)].coverage == TemplateMatchScope::Unknown;
                failed = lines.write(rows.start + at, are_many, &mut line).err();
                rebuilt += line.len();
                // Limit the decoded size, which can be far larger than the encoded size.
                if rebuilt > BLOCK_DECOMPRESSED_BYTES_MAX {
                    failed = Some(BlockError::Malformed { part: "lines" });
                }
                yes |= u64::from(holds_line(&line)) << at;
            }
            if holds { yes } else { !yes & u64::MAX >> (WINDOW - rows.len()) }
        });
        failed.map_or(Ok(()), Err)
    }

    /// Finds occurrences of the search strings that are not entirely inside one variable: those in a template's constant text, and those
    /// that span constant text and variables. Marks the rows as `found`.
    fn find_in_templates(
        &self,
        needles: &SearchStrings,
        found: MatchVerdict,
        request: &[bool],
        held: &mut [TemplateSearchResult],
    ) -> Result<(), BlockError> {
        let (mut template, mut last, mut outcome) = (0, 0, Ok(()));
        needles.template_patterns().each(&self.texts, &mut |position, hit| {
            // Hits are reported pattern by pattern, so a lower offset means that the scan has restarted at the first template.
            if hit < last {
                template = 0;
            }
            last = hit;
            template += self.templates[template..].partition_point(|template| template.to as usize <= hit);
            let Some(of) = self.templates.get(template) else { return };
            // Ignore hits that span two templates or overlap a template's length prefix.
            let is_inside = hit >= of.from as usize && hit + position.bytes.len() <= of.to as usize;
            let held = &mut held[template + 1];
            if outcome.is_err()
                || !is_inside
                || !request[template + 1]
                || held.coverage == TemplateMatchScope::All && found == MatchVerdict::Yes
            {
                return;
            }
            if position.tokens.is_empty() {
                // If the search only preselects lines for a more complex filter, one hit that is not a certain match means that all the
                // template's lines must be checked.
                let is_all =
                    position.is_certain && (held.coverage != TemplateMatchScope::Unknown || found == MatchVerdict::Yes);
                held.coverage = if is_all { TemplateMatchScope::All } else { TemplateMatchScope::Unknown };
            } else {
                let found = if position.is_certain { found } else { MatchVerdict::Maybe };
                let rows = self.rows_with(of, &position.tokens, hit);
                let at_most_found = |(rank, hit): (usize, MatchVerdict)| (rank, found.min(hit));
                outcome = rows.map(|rows| held.mark(of.rows as usize, rows.into_iter().map(at_most_found)));
            }
        });
        outcome
    }

    /// Returns the lines of a template whose consecutive variables satisfy the conditions `words`, which must not be empty. The first
    /// condition applies to the first variable at or after byte `hit` of the templates column.
    fn rows_with(
        &self,
        template: &LineTemplate,
        words: &[WordCondition],
        hit: usize,
    ) -> Result<MatchedPositions, BlockError> {
        let first = template.first + variables(&self.texts[template.from as usize..hit]) as u32;
        let conditions = || (first..).zip(words);
        // Start with a whole-word condition, which is the most selective.
        let (best, words) = conditions()
            .min_by_key(|(_, words)| words.match_mode != WordMatchMode::Whole)
            .expect("there is at least one condition");
        let fits = match (words.match_mode, words.tokens.as_slice()) {
            (WordMatchMode::Whole, [word]) => ValueSearchHint::Equals(word),
            (WordMatchMode::Suffix, [word]) => ValueSearchHint::EndsWith(word),
            _ => ValueSearchHint::Contains(words.digits),
        };
        let (shape, count) = self.encodings()?.get(best)?;
        let mut rows = shape.find_hits(&self.values, count, None, fits, &|value| words.match_mode(value).into())?;
        let mut value = Vec::new();
        for (variable, words) in conditions().filter(|(variable, _)| *variable != best) {
            if rows.is_empty() || mutant!(SeamsUnchecked) {
                break;
            }
            let values = self.open_values(variable)?;
            for (at, hit) in &mut rows {
                value.clear();
                values.write(*at, &mut value)?;
                *hit = words.match_mode(&value).into();
            }
            rows.retain(|(_, hit)| *hit == MatchVerdict::Yes);
        }
        Ok(rows)
    }
}
