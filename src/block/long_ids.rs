//! The keys of a bundle's ID index, which finds the segments that contain a long ID in a line, a field or a label.
//!
//! A long ID is a run of at least 32 hexadecimal digits and hyphens, such as a trace ID, a UUID or a hash. Case is ignored. As in
//! [`super::ids`], the keys are minimizers, so that a search for part of a run finds it: for each window of 32 characters, the substring of
//! 16 with the lowest hash. A trace ID has one key, and a UUID one or two. The short minimizers of the block filters would not do here,
//! because a day holds more IDs than there are six-digit strings.
//!
//! Stored indexes depend on these keys, so their derivation must not change.

use memchr::memmem;
use millpond_base::random::mix;

use super::BlockError;
use super::bloom::TenantSalt;
use super::l1::SealedBlockReader;
use super::rows::ColumnProjection;

/// The minimum length of an indexed ID.
pub const ID_LEN_MIN: usize = 32;
const MINIMIZER_LEN: usize = 16;
/// The key that is present if a line may spell a character of an ID as a `\u` escape.
const ESCAPES_KEY: u64 = 0x5c75_5c75_5c75_5c75;

/// The keys of the long IDs in some text.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LongIdKeys(Vec<u64>);

fn is_id_byte(byte: u8) -> bool {
    byte.is_ascii_hexdigit() || byte == b'-'
}

/// Returns the rank of a substring; the lowest in a window is its minimizer. Tracers pad 64-bit IDs with zeros, and a minimizer in the
/// padding would be shared by many of them, so those that start with zeros rank last.
fn rank(characters: &[u8; MINIMIZER_LEN]) -> u64 {
    // This bit makes letters lower case, and is already set in digits and the hyphen.
    let folded = u128::from_le_bytes(*characters) | u128::from_le_bytes([0x20; MINIMIZER_LEN]);
    let hash = mix(mix(folded as u64) ^ (folded >> 64) as u64);
    hash >> 1 | u64::from(characters.starts_with(b"0000")) << 63
}

/// Returns true if `text` has a JSON escape of a character of an ID.
fn has_escaped_id_byte(text: &[u8]) -> bool {
    let escaped = |at: usize| u8::from_str_radix(std::str::from_utf8(text.get(at + 4..at + 6)?).ok()?, 16).ok();
    text.contains(&b'\\') && memmem::find_iter(text, b"\\u00").filter_map(escaped).any(is_id_byte)
}

impl LongIdKeys {
    /// Returns the keys of the long IDs in `text`. Any text that contains it, in any case, has them too.
    pub fn of(text: &[u8]) -> Self {
        let mut keys = Self::default();
        keys.add(text);
        keys
    }

    /// Returns the key that is present if a parser could extract an ID that the line spells with escapes.
    pub fn escapes() -> Self {
        Self(vec![ESCAPES_KEY])
    }

    /// Adds the keys of the long IDs in `text`.
    pub fn add(&mut self, text: &[u8]) {
        // No run that is long enough starts before `start`. Testing each window from its end skips most of ordinary text.
        let mut start = 0;
        while let Some(window) = text.get(start..start + ID_LEN_MIN) {
            if let Some(other) = window.iter().rposition(|byte| !is_id_byte(*byte)) {
                start += other + 1;
                continue;
            }
            let len = text[start..].iter().take_while(|byte| is_id_byte(**byte)).count();
            self.add_id(&text[start..start + len]);
            start += len + 1;
        }
    }

    fn add_id(&mut self, id: &[u8]) {
        const SUBSTRINGS: usize = ID_LEN_MIN - MINIMIZER_LEN + 1;
        let (mut ranks, mut last) = ([0; SUBSTRINGS], None);
        for (at, characters) in id.windows(MINIMIZER_LEN).filter_map(<[u8]>::first_chunk).enumerate() {
            ranks[at % SUBSTRINGS] = rank(characters);
            if at + 1 >= SUBSTRINGS {
                let least = ranks.into_iter().fold(u64::MAX, u64::min);
                if last.replace(least) != Some(least) {
                    self.0.push(least);
                }
            }
        }
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the keys as the index stores them for a tenant, so that one tenant cannot probe for another's IDs. They are uniformly
    /// distributed.
    pub fn for_tenant(&self, tenant: TenantSalt) -> impl Iterator<Item = u64> {
        self.0.iter().map(move |key| mix(tenant.mix(*key)))
    }
}

/// Appends the index keys of a block's lines, field values, label values and tenants to `into`.
///
/// # Errors
/// Fails if the block cannot be decoded.
pub fn append_block_keys(block: &SealedBlockReader, into: &mut Vec<u64>) -> Result<(), BlockError> {
    let rows = block.rows(ColumnProjection::ALL)?;
    let salts: Vec<TenantSalt> = rows.streams().iter().map(|stream| TenantSalt::of(&stream.tenant)).collect();
    let mut keys = LongIdKeys::default();
    for (stream, salt) in rows.streams().iter().zip(&salts) {
        // A query can filter on the tenant like on a label.
        stream
            .labels
            .iter()
            .map(|(_, value)| value)
            .chain([&*stream.tenant])
            .for_each(|text| keys.add(text.as_bytes()));
        into.extend(keys.for_tenant(*salt));
        keys.0.clear();
    }
    for (row, stream) in rows.stream_indexes().iter().enumerate() {
        let line = rows.line(row).as_bytes();
        keys.add(line);
        rows.metadata_bytes(row).for_each(|(_, value)| keys.add(value));
        if has_escaped_id_byte(line) {
            keys.0.push(ESCAPES_KEY);
        }
        into.extend(keys.for_tenant(salts[*stream as usize]));
        keys.0.clear();
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    const TRACE: &str = "4bf92f3577b34da6a3ce929d0e0e4736";

    fn keys(text: &str) -> Vec<u64> {
        LongIdKeys::of(text.as_bytes()).0
    }

    #[test]
    fn a_trace_id_has_one_key_in_any_case_and_shorter_text_has_none() {
        assert_eq!(keys(TRACE).len(), 1);
        assert_eq!(keys(&format!("id={} done", TRACE.to_uppercase())), keys(TRACE));
        assert!(keys(&TRACE[1..]).is_empty() && keys(&TRACE.replace('a', "g")).is_empty());
    }

    #[test]
    fn the_keys_match_those_of_stored_indexes() {
        let stored: Vec<u64> = LongIdKeys::of(TRACE.as_bytes()).for_tenant(TenantSalt::of("t")).collect();
        assert_eq!(stored, [9_103_250_962_581_950_435]);
    }

    #[test]
    fn ids_padded_with_zeros_have_distinct_keys() {
        let distinct: BTreeSet<_> = (1..=10_000).map(|at| keys(&format!("{:032x}", mix(at)))).collect();
        assert!(distinct.len() > 9_990, "{}", distinct.len());
    }

    #[test]
    fn only_escapes_of_id_characters_are_marked() {
        for (text, expected) in [(r"a\u0061", true), (r"\u002D", true), (r"\u0067 \u0026", false), (r"\u006", false)] {
            assert_eq!(has_escaped_id_byte(text.as_bytes()), expected, "{text}");
        }
    }

    proptest! {
        #[test]
        fn the_keys_of_a_substring_are_keys_of_the_text(
            text in "([0aB9-]{0,70}[ g\r]?){0,4}", ends in any::<[prop::sample::Index; 2]>(),
        ) {
            let [a, b] = ends.map(|end| end.index(text.len() + 1));
            let all = keys(&text);
            prop_assert!(keys(&text[a.min(b)..a.max(b)].to_uppercase()).iter().all(|key| all.contains(key)));
        }
    }
}
