//! The keys of a block's value filter, a Bloom filter ([`super::bloom`]) that lets an equality filter on any field skip blocks.
//!
//! A key is the xxh3-64 of a whole field value with its case folded. It does not include the field's name, so one filter serves a search in
//! a named field and a case-insensitive search in all fields. Empty values have no key, because they match absent fields.
//!
//! Stored filters depend on the folding, so it must not change with the Unicode version. It therefore covers only Latin, Greek and Cyrillic
//! letters, and a test pins the mapping.
//!
//! One more key says that a line may spell a letter or digit as a `\u` escape. Without it, an ID that a parser extracts from a line is also
//! in the line's text, and so in the ID filter.

use memchr::memmem;
use millpond_base::mutant;
use xxhash_rust::xxh3::xxh3_64;

use super::BlockError;
use super::bloom::{self, BloomFilters, FilterKind, FilterReader, TenantSalt};
use super::frame::BlockReadAt;

/// Filter bits per distinct value, for a false positive rate of about 3%. A false positive costs only a search of one column.
const BITS_PER_VALUE: usize = 8;
/// A filter up to this size gets four times the bits per value, which costs almost nothing and makes false positives rare.
const SMALL_FILTER_BITS: usize = 4 << 10;
/// The text whose key marks escaped letters or digits. It is not UTF-8, so no value equals it.
const ESCAPES_MARKER: &[u8] = b"\xff\\u";

/// Maps the letters that differ only in case to one character.
fn fold(character: char) -> char {
    fn single(mut mapped: impl ExactSizeIterator<Item = char>) -> Option<char> {
        if mapped.len() == 1 { mapped.next() } else { None }
    }
    if !matches!(character, '\0'..='\u{52f}' | '\u{1e00}'..='\u{1fff}' | '\u{2126}' | '\u{212a}' | '\u{212b}') {
        return character;
    }
    // Going through the upper case also joins letters that have two lower cases, such as the Greek sigma.
    let upper = single(character.to_uppercase()).unwrap_or(character);
    single(upper.to_lowercase()).unwrap_or(character)
}

/// Maps the letters of a text that differ only in case to one character. No other letter becomes an ASCII one, so ASCII text can be
/// searched for byte by byte. Texts with equal results have the same [`ValueKey`].
pub fn fold_case(text: &str) -> String {
    let other = |character: char| Some(fold(character)).filter(|folded| !folded.is_ascii()).unwrap_or(character);
    if text.is_ascii() {
        return text.to_ascii_lowercase();
    }
    text.chars()
        .map(|character| if character.is_ascii() { character.to_ascii_lowercase() } else { other(character) })
        .collect()
}

fn key(value: &[u8], folded: &mut Vec<u8>) -> u64 {
    folded.clear();
    if value.is_ascii() {
        folded.extend(value.iter().map(u8::to_ascii_lowercase));
    } else {
        for character in String::from_utf8_lossy(value).chars() {
            folded.extend_from_slice(fold(character).encode_utf8(&mut [0; 4]).as_bytes());
        }
    }
    xxh3_64(folded)
}

/// Returns true if `text` has a JSON escape of an ASCII letter or digit, such as `\u0061`.
pub(super) fn has_escaped_alphanumeric(text: &[u8]) -> bool {
    memmem::find_iter(text, b"\\u00").any(|at| escapes_alphanumeric(&text[at + 1..]))
}

/// Returns true if `text` would start such an escape after a backslash.
pub(super) fn escapes_alphanumeric(text: &[u8]) -> bool {
    let digits = text.strip_prefix(b"u00").and_then(|rest| std::str::from_utf8(rest.get(..2)?).ok());
    digits.and_then(|digits| u8::from_str_radix(digits, 16).ok()).is_some_and(|byte| byte.is_ascii_alphanumeric())
}

/// Collects the keys of a value filter.
#[derive(Debug, Default)]
pub(super) struct ValueFilterBuilder {
    keys: Vec<u64>,
    folded: Vec<u8>,
}

impl ValueFilterBuilder {
    pub(super) fn add(&mut self, value: &[u8], salt: TenantSalt) {
        if !value.is_empty() {
            self.keys.push(salt.mix(key(value, &mut self.folded)));
        }
    }

    /// Records that a line of the tenant may spell a letter or digit as an escape.
    pub(super) fn add_escapes(&mut self, salt: TenantSalt) {
        self.keys.push(salt.mix(ValueKey::escapes().0));
    }

    /// Encodes the filter's buckets and resets the builder.
    pub(super) fn finish(&mut self) -> Vec<u8> {
        let bits = |values: usize| (values * BITS_PER_VALUE).max((4 * values * BITS_PER_VALUE).min(SMALL_FILTER_BITS));
        let buckets = bloom::buckets(FilterKind::Values, &self.keys, bits);
        self.keys.clear();
        buckets
    }

    /// Builds an in-memory value filter, without an ID filter.
    pub(super) fn into_filter(mut self) -> BloomFilters {
        let (mut filter, mut counts) = (self.finish(), Vec::new());
        bloom::append_counts(&mut counts, &filter);
        filter.append(&mut counts);
        BloomFilters(filter.into())
    }
}

/// A key to look up in value filters.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ValueKey(u64);

impl ValueKey {
    /// Returns the key of a field value, or `None` for the empty value.
    pub fn of(value: &str) -> Option<Self> {
        let value = Some(value.as_bytes()).filter(|value| !value.is_empty())?;
        Some(Self(if mutant!(ValueLookupKeepsCase) { xxh3_64(value) } else { key(value, &mut Vec::new()) }))
    }

    /// Returns the key that is present if a line may spell a letter or digit as a `\u` escape.
    pub fn escapes() -> Self {
        Self(xxh3_64(ESCAPES_MARKER))
    }

    /// Looks up the key for a tenant in a block of `end` bytes. Returns false only if it is certainly absent, so always true for format 3.
    ///
    /// # Errors
    /// `BlockError::Checksum` if the filter is corrupt, or any error from reading the block.
    pub fn may_be_in(self, block: &dyn BlockReadAt, end: usize, salt: TenantSalt) -> Result<bool, BlockError> {
        FilterReader::open(block, end, FilterKind::Values)?
            .map_or(Ok(true), |filter| filter.may_contain(salt.mix(self.0)))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn filter(values: impl IntoIterator<Item = String>) -> BloomFilters {
        let mut builder = ValueFilterBuilder::default();
        values.into_iter().for_each(|value| builder.add(value.as_bytes(), TenantSalt::of("t")));
        builder.into_filter()
    }

    fn may_contain(filter: &BloomFilters, value: &str) -> Result<bool, BlockError> {
        ValueKey::of(value).unwrap().may_be_in(filter, filter.end(), TenantSalt::of("t"))
    }

    #[test]
    fn values_that_differ_only_in_case_have_the_same_key() {
        for (a, b) in [("GET", "get"), ("Ошибка", "оШИБКА"), ("ΟΔΟΣ", "οδος"), ("\u{212a}1", "k1"), ("ẞ", "ß")]
        {
            assert_eq!(ValueKey::of(a), ValueKey::of(b), "{a}");
        }
        assert_ne!(ValueKey::of("é"), ValueKey::of("e"));
        assert_eq!(ValueKey::of(""), None);
    }

    /// If a new Rust version fails this test, `fold` needs an exception that restores the old mapping.
    #[test]
    fn case_folding_matches_the_stored_filters() {
        let folded: String = ('\0'..=char::MAX).map(fold).collect();
        assert_eq!(xxh3_64(folded.as_bytes()), 16_818_816_745_023_843_874);
    }

    #[test]
    fn false_positive_rate_is_below_five_percent() {
        let filter = filter((0..10_000).map(|at| at.to_string()));
        let false_positives = (10_000..20_000).filter(|at| may_contain(&filter, &at.to_string()).unwrap()).count();
        assert!(false_positives < 500, "{false_positives} of 10,000");
    }

    #[test]
    fn only_escapes_of_letters_and_digits_are_marked() {
        for (text, expected) in [(r"a\u0061", true), (r"\u004F", true), (r"\u0026 \u00e9", false), (r"\u006", false)] {
            assert_eq!(has_escaped_alphanumeric(text.as_bytes()), expected, "{text}");
        }
    }

    proptest! {
        #[test]
        fn flipped_bit_never_causes_a_false_negative(
            values in prop::collection::vec("\\PC{1,5}", 1..40),
            bit in any::<prop::sample::Index>(),
        ) {
            let mut filter = filter(values.clone());
            prop_assert!(values.iter().all(|value| may_contain(&filter, value) == Ok(true)));
            let bit = bit.index(filter.end() * 8);
            filter.0[bit / 8] ^= 1 << (bit % 8);
            prop_assert!(values.iter().all(|value| may_contain(&filter, value) != Ok(false)));
        }
    }
}
