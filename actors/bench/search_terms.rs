//! The texts that the query benchmark searches for, and their matches, which are counted directly from the generated records.

use std::collections::VecDeque;

use anyhow::Result;
use regex::{Regex, RegexBuilder};

use super::queries::{ExpectedResult, LIMIT};

/// A word of no data set. It has no digit, so no block filter can rule it out.
const ABSENT_WORD: &str = "zeppelin";

/// How a term is searched for, and what the search is compared with.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SearchKind {
    /// The newest records, compared with `|=`.
    Newest,
    /// The number of records, compared with `|=`.
    Count,
    /// The newest records, compared with a filter on the field that alone has the text.
    NewestInField(&'static str),
}

/// A text to search for. It must be one word, and not part of a level or a label name.
#[derive(Debug)]
pub(super) struct SearchTerm {
    pub(super) name: &'static str,
    pub(super) text: String,
    pub(super) kind: SearchKind,
    any_case: Regex,
    search_matches: Matches,
    filter_matches: Matches,
}

#[derive(Debug, Default)]
struct Matches {
    count: u64,
    /// The timestamps of the newest matches, oldest first.
    newest: VecDeque<i64>,
}

impl Matches {
    fn add(&mut self, timestamp: i64) {
        self.count += 1;
        if self.newest.len() == LIMIT {
            self.newest.pop_front();
        }
        self.newest.push_back(timestamp);
    }
}

impl SearchTerm {
    pub(super) fn new(name: &'static str, text: &str, kind: SearchKind) -> Result<Self> {
        let any_case = RegexBuilder::new(&regex::escape(text)).case_insensitive(true).unicode(false).build()?;
        let (search_matches, filter_matches) = (Matches::default(), Matches::default());
        Ok(Self { name, text: text.to_owned(), kind, any_case, search_matches, filter_matches })
    }

    /// Returns the terms of every data set: a rare, an absent and a common word.
    pub(super) fn words(rare: &str, common: &str) -> Result<Vec<Self>> {
        Ok(vec![
            Self::new("rare word", rare, SearchKind::Newest)?,
            Self::new("absent word", ABSENT_WORD, SearchKind::Newest)?,
            Self::new("common word", common, SearchKind::Count)?,
        ])
    }

    /// Returns the expected results of the plain search and of the LogQL filter that it is compared with.
    pub(super) fn expected(&self) -> [ExpectedResult; 2] {
        [&self.search_matches, &self.filter_matches].map(|matches| match self.kind {
            SearchKind::Count => ExpectedResult::Sum(matches.count),
            SearchKind::Newest | SearchKind::NewestInField(_) => {
                ExpectedResult::RecordsAt(matches.newest.clone().into())
            }
        })
    }
}

/// The expected results of all searches on a data set.
#[derive(Debug)]
pub(super) struct ExpectedSearches {
    pub(super) terms: Vec<SearchTerm>,
    pub(super) rows: u64,
    all: Matches,
}

impl ExpectedSearches {
    pub(super) fn new(terms: Vec<SearchTerm>) -> Self {
        Self { terms, rows: 0, all: Matches::default() }
    }

    /// Counts a record. `values` holds the values of its labels and fields, separated by spaces. Timestamps must not decrease.
    pub(super) fn add(&mut self, timestamp: i64, line: &str, values: &str) {
        self.rows += 1;
        self.all.add(timestamp);
        for term in &mut self.terms {
            if !term.any_case.is_match(line) && !term.any_case.is_match(values) {
                continue;
            }
            term.search_matches.add(timestamp);
            let filtered = if matches!(term.kind, SearchKind::NewestInField(_)) { values } else { line };
            if filtered.contains(&term.text) {
                term.filter_matches.add(timestamp);
            }
        }
    }

    /// Returns the expected result of a search without terms.
    pub(super) fn newest(&self) -> ExpectedResult {
        ExpectedResult::RecordsAt(self.all.newest.clone().into())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_search_ignores_case_and_reads_fields() {
        let mut expected = ExpectedSearches::new(SearchTerm::words("rare", "failed").unwrap());
        for (timestamp, line, values) in [(1, "it failed", ""), (2, "FAILED", ""), (3, "fine", "a failed"), (4, "", "")]
        {
            expected.add(timestamp, line, values);
        }
        assert!(matches!(expected.terms[2].expected(), [ExpectedResult::Sum(3), ExpectedResult::Sum(1)]));
        assert!(matches!(expected.newest(), ExpectedResult::RecordsAt(all) if all == [1, 2, 3, 4]));
    }
}
