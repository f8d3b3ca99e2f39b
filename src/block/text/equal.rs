//! Finds the lines or strings that may equal a given text, without reconstructing them.
//!
//! The text is matched against each template, which tells the value that each variable must have. One of those is then searched for.

use std::ops::Range;

use super::super::BlockError;
use super::super::values::{MatchVerdict, ValueSearchHint};
use super::read::TemplatedText;
use super::tokenize::{QUOTED, WORD, is_word};

/// Up to this many matches are located one by one, instead of by checking every row.
const FEW_MATCHES: usize = 8;

/// Matches `text` against a template. Returns the values of the word variables before the first quoted variable, whose length is unknown.
/// Returns `None` if no line of the template can equal `text`.
fn bind<'t>(template: &[u8], mut text: &'t [u8]) -> Option<Vec<&'t [u8]>> {
    let mut words = Vec::new();
    for byte in template {
        match *byte {
            QUOTED => return Some(words),
            WORD => {
                let (word, rest) = text.split_at(text.iter().take_while(|byte| is_word(**byte)).count());
                words.push(word);
                text = rest;
            }
            byte => text = text.strip_prefix(&[byte])?,
        }
    }
    text.is_empty().then_some(words)
}

impl TemplatedText {
    /// Appends the rows in `rows` that may equal `text` to `found`, in no particular order.
    pub(in super::super) fn find_equal(
        &self,
        text: &[u8],
        rows: Range<usize>,
        found: &mut Vec<usize>,
    ) -> Result<(), BlockError> {
        let (groups, mut matches) = (self.grouping()?, Vec::new());
        for rank in 0..self.raw_rows {
            matches.extend((self.raw_line(rank)? == text).then_some((0, Some(rank))));
        }
        for (group, template) in (1..).zip(&self.templates) {
            let Some(words) = bind(self.template(template), text) else { continue };
            let encodings = self.encodings()?;
            // The last word that varies is usually the most selective, as in a path or an address.
            let bound = (template.first..template.first + words.len() as u32).zip(words);
            let Some((variable, word)) = bound.rev().find(|(variable, _)| !encodings.is_constant(*variable)) else {
                matches.push((group, None));
                continue;
            };
            let ((encoding, count), is_word) =
                (encodings.get(variable)?, |value: &[u8]| MatchVerdict::from(value == word));
            let hits = encoding.find_hits(&self.values, count, None, ValueSearchHint::Equals(word), &is_word)?;
            matches.extend(hits.into_iter().map(|(rank, _)| (group, Some(rank))));
        }
        if matches.len() <= FEW_MATCHES && matches.iter().all(|(_, rank)| rank.is_some()) {
            found.extend(matches.into_iter().filter_map(|(group, rank)| groups.row_of(group, rank?, rows.clone())));
        } else {
            matches.sort_unstable();
            let has = |group, rank| matches.binary_search(&(group, rank)).is_ok();
            found.extend(
                rows.filter(|row| has(groups.group(*row), None) || has(groups.group(*row), Some(groups.rank(*row)))),
            );
        }
        Ok(())
    }
}
