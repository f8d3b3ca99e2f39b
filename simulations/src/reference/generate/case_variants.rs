//! Adds to generated records what plain search depends on: words and IDs in several cases, IDs in fields, and detected levels.
//!
//! This has its own random stream and leaves a third of the seeds alone, so the records keep their structure.

use std::ops::Range;

use super::data::ReferenceRecordBatch;
use super::pick_str;
use crate::generator::SimRng;

/// The length from which a block's filter holds a word with a digit.
const ID_LEN_MIN: usize = 10;
const LEVELS: &[&str] = &["debug", "info", "info", "warn", "error", "fatal", "unknown", "unknown"];
/// Words that generated lines contain, and what may replace them.
const REPLACEMENTS: [(&str, &[&str]); 5] = [
    ("timeout", &["Timeout", "TIMEOUT", "timeOut"]),
    ("failed", &["FAILED", "Failed", "ÉCHOUÉ", "échoué"]),
    ("café", &["CAFÉ", "Café"]),
    ("good", &["Хорошо", "ХОРОШО", "καλός", "ΚΑΛΌΣ"]),
    ("alice", &["Alice", "ALICE"]),
];

pub(super) fn add(rng: &mut SimRng, batches: &mut [ReferenceRecordBatch]) {
    if rng.one_in(3) {
        return;
    }
    // With a long period, many blocks have a spelling only once or not at all.
    let period = *rng.pick(&[2, 6, 30]);
    let (has_levels, has_requests) = (!rng.one_in(3), rng.one_in(2));
    for record in batches.iter_mut().flat_map(|batch| &mut batch.records) {
        if has_requests && rng.one_in(period) {
            record.metadata.push(("request.id".to_owned(), format!("{:016x}{:016x}", rng.next_u64(), rng.next_u64())));
        }
        for text in record.metadata.iter_mut().map(|(_, value)| value).chain([&mut record.line]) {
            if rng.one_in(period) {
                vary(rng, text);
            }
        }
        if has_levels {
            record.metadata.push(("detected_level".to_owned(), pick_str(rng, LEVELS).to_owned()));
        }
    }
}

fn vary(rng: &mut SimRng, text: &mut String) {
    for id in ids(text).collect::<Vec<_>>() {
        let other = recased(rng, &text[id.clone()]);
        text.replace_range(id, &other);
    }
    for (word, replacements) in REPLACEMENTS {
        *text = text.replace(word, pick_str(rng, replacements));
    }
}

/// Returns the positions of the long ASCII words that contain a digit.
pub(super) fn ids(text: &str) -> impl Iterator<Item = Range<usize>> {
    let mut from = 0;
    text.as_bytes().split(|byte| !byte.is_ascii_alphanumeric()).filter_map(move |word| {
        let range = from..from + word.len();
        from = range.end + 1;
        (word.len() >= ID_LEN_MIN && word.iter().any(u8::is_ascii_digit)).then_some(range)
    })
}

/// Returns a text as it is, or in lower, upper or mixed case.
pub(super) fn recased(rng: &mut SimRng, text: &str) -> String {
    match rng.below(4) {
        0 => text.to_owned(),
        1 => text.to_lowercase(),
        2 => text.to_uppercase(),
        _ => {
            let any_case = |letter: char| -> String {
                if rng.one_in(2) { letter.to_uppercase().collect() } else { letter.to_lowercase().collect() }
            };
            text.chars().map(any_case).collect()
        }
    }
}
