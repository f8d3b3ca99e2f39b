//! A Bloom filter of the IDs in a block's lines, which lets a search for an ID skip blocks. An ID is a run of at least ten ASCII letters
//! and digits that contains a digit, such as a trace ID, request ID or file system block ID.
//!
//! A search term may be only part of an ID, so the filter stores *minimizers* (Roberts et al., 2004) instead of whole IDs: for each window
//! of ten characters, the six-character substring with the lowest hash. Any substring of ten or more characters yields a subset of the ID's
//! minimizers.
//!
//! The filter is stored at the end of a sealed block, in 64-byte buckets that are read and verified independently:
//!
//! ```text
//!   per bucket  60 bytes of bits; u32 crc32c of the bits, the bucket number and the bucket count
//!   at the end  u32 bucket count
//! ```
//!
//! Each minimizer sets three bits in one bucket.

use super::BlockError;
use super::frame::BlockReadAt;
use super::masks::{WINDOW, ascii_letters, mask, ones, within};

/// The minimum number of letters and digits for a word in a log line to be indexed as an ID, such as a trace ID.
const ID_LEN_MIN: usize = 10;
/// The length of a minimizer, the substring of an ID that is hashed into the Bloom filter.
const MINIMIZER_LEN: usize = 6;
const BUCKET: usize = 64;
const BITS: u64 = 8 * (BUCKET as u64 - 4);
/// Bloom filter bits per indexed ID substring. The false positive rate is about 1 in 16 per substring, and an ID has several.
const BITS_PER_MINIMIZER: usize = 6;

/// An in-memory Bloom filter of the IDs, such as trace IDs, that occur in a set of log lines.
#[derive(Clone, Debug)]
pub struct IdBloomFilter(Box<[u8]>);

impl IdBloomFilter {
    /// Returns the size in bytes.
    pub fn len(&self) -> usize {
        self.0.len()
    }

    /// Always false: a filter has at least one bucket.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

impl BlockReadAt for IdBloomFilter {
    fn read_at(&self, at: usize, into: &mut [u8]) -> Result<(), BlockError> {
        let cut = BlockError::Truncated { have: self.0.len(), need: at + into.len() };
        into.copy_from_slice(self.0.get(at..at + into.len()).ok_or(cut)?);
        Ok(())
    }
}

/// The Bloom filter keys for the IDs (such as trace IDs) in some text. Each is the hash of a minimizer, a selected six-character substring
/// of an ID.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct IdBloomKeys(Vec<u64>);

/// Hashes a six-character substring of an ID, given as a little-endian integer.
fn hash(characters: u64) -> u64 {
    let hash = characters.wrapping_mul(0x9e37_79b9_7f4a_7c15);
    hash ^ (hash >> 32)
}

impl IdBloomKeys {
    /// Finds the IDs in `text` (long alphanumeric words with a digit) and adds their Bloom filter keys.
    pub fn add(&mut self, text: &[u8]) {
        let (windows, rest) = text.as_chunks();
        let (mut last, mut start) = ([b' '; WINDOW], 0);
        last[..rest.len()].copy_from_slice(rest);
        for (at, window) in (0..).step_by(WINDOW).zip(windows.iter().chain([&last])) {
            let words = mask(window, |bytes| within(bytes, b'0', b'9') | ascii_letters(bytes));
            for end in ones(!words) {
                let word = &text[start.min(text.len())..(at + end).min(text.len())];
                if word.len() >= ID_LEN_MIN && word.iter().any(u8::is_ascii_digit) {
                    self.add_id(word);
                }
                start = at + end + 1;
            }
        }
    }

    fn add_id(&mut self, id: &[u8]) {
        let mut hashes = id.windows(MINIMIZER_LEN).map(|characters| {
            let mut word = [0; 8];
            word[..MINIMIZER_LEN].copy_from_slice(characters);
            hash(u64::from_le_bytes(word))
        });
        let mut before =
            [(); ID_LEN_MIN - MINIMIZER_LEN].map(|()| hashes.next().expect("an ID has at least ten characters"));
        let (mut end, mut last) = (self.0.len(), None);
        self.0.resize(end + hashes.len(), 0);
        for next in hashes {
            let least = before.into_iter().fold(next, u64::min);
            before = [before[1], before[2], before[3], next];
            // The minimum of several hashes is biased low, so mix it again to fill the buckets evenly.
            self.0[end] = (least ^ (least >> 29)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
            end += usize::from(last.replace(least) != Some(least));
        }
        self.0.truncate(end);
    }

    /// Returns true if the text contained no ID, in which case the Bloom filter cannot be used to skip blocks.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn clear(&mut self) {
        self.0.clear();
    }

    /// Encodes the Bloom filter, which has at least one bucket.
    pub(super) fn filter(&self) -> Vec<u8> {
        let buckets = (self.estimate_distinct() * BITS_PER_MINIMIZER).div_ceil(BITS as usize).max(1);
        let mut filter = vec![0; buckets * BUCKET];
        for id in &self.0 {
            let bucket = &mut filter[bucket_of(*id, buckets) * BUCKET..][..BUCKET];
            bits_of(*id).for_each(|bit| bucket[bit / 8] |= 1 << (bit % 8));
        }
        for (number, bucket) in filter.chunks_exact_mut(BUCKET).enumerate() {
            let sum = sum(bucket, number, buckets);
            bucket[BUCKET - 4..].copy_from_slice(&sum.to_le_bytes());
        }
        filter.extend_from_slice(
            &u32::try_from(buckets).expect("there are fewer buckets than bytes in a block").to_le_bytes(),
        );
        filter
    }

    /// Estimates the number of distinct Bloom filter keys, a few percent too low. Counting bits in a bitmap with eight bits per entry is
    /// much cheaper than sorting.
    fn estimate_distinct(&self) -> usize {
        let words = self.0.len().div_ceil(8).next_power_of_two();
        let mut marks = vec![0_u64; words];
        for id in &self.0 {
            marks[(id >> 6) as usize & (words - 1)] |= 1 << (id & 63);
        }
        marks.iter().map(|word| word.count_ones() as usize).sum()
    }

    /// Builds an in-memory Bloom filter from these keys.
    pub(super) fn into_filter(self) -> IdBloomFilter {
        IdBloomFilter(self.filter().into())
    }

    /// Looks up these keys in the Bloom filter that ends at offset `end` of the block read through `position`. Returns false only if one is
    /// definitely absent.
    ///
    /// # Errors
    /// `BlockError::Checksum` if a bucket is corrupt, or any error from reading the block.
    pub fn may_be_in(&self, position: &dyn BlockReadAt, end: usize) -> Result<bool, BlockError> {
        let damaged = BlockError::Checksum { part: "ids" };
        let (mut count, mut bucket) = ([0; 4], [0; BUCKET]);
        position.read_at(end.checked_sub(4).ok_or(damaged.clone())?, &mut count)?;
        let buckets = u32::from_le_bytes(count) as usize;
        let start = buckets.checked_mul(BUCKET).and_then(|bytes| (end - 4).checked_sub(bytes));
        let start = start.filter(|_| buckets > 0).ok_or(damaged.clone())?;
        for id in &self.0 {
            let number = bucket_of(*id, buckets);
            position.read_at(start + number * BUCKET, &mut bucket)?;
            if bucket[BUCKET - 4..] != sum(&bucket, number, buckets).to_le_bytes() {
                return Err(damaged);
            }
            if !bits_of(*id).all(|bit| bucket[bit / 8] >> (bit % 8) & 1 == 1) {
                return Ok(false);
            }
        }
        Ok(true)
    }
}

fn bucket_of(id: u64, buckets: usize) -> usize {
    (((id >> 32) * buckets as u64) >> 32) as usize
}

fn bits_of(id: u64) -> impl Iterator<Item = usize> {
    [0, 10, 20].into_iter().map(move |shift| ((((id >> shift) & 0x3ff) * BITS) >> 10) as usize)
}

fn sum(bucket: &[u8], number: usize, buckets: usize) -> u32 {
    let position = [(number as u32).to_le_bytes(), (buckets as u32).to_le_bytes()];
    crc32c::crc32c_append(crc32c::crc32c(&bucket[..BUCKET - 4]), position.as_flattened())
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn ids(text: &str) -> IdBloomKeys {
        let mut ids = IdBloomKeys::default();
        ids.add(text.as_bytes());
        ids
    }

    fn filter(texts: &[String]) -> IdBloomFilter {
        let mut all = IdBloomKeys::default();
        texts.iter().for_each(|text| all.add(text.as_bytes()));
        all.into_filter()
    }

    #[test]
    fn only_long_runs_with_a_digit_are_ids() {
        for (text, is_id) in [
            ("blk_1234567890", true),
            ("req-113d3a99c3", true),
            ("123456789", false),
            ("abcdefghijkl", false),
            ("12345-67890", false),
            ("é123456789é", false),
        ] {
            assert_eq!(!ids(text).is_empty(), is_id, "{text}");
        }
    }

    #[test]
    fn false_positive_rate_is_below_one_percent() {
        let id = |at: u64| format!("{:016x}", xxhash_rust::xxh3::xxh3_64(&at.to_le_bytes()) | 1 << 60);
        let filter = filter(&(0..10_000).map(id).collect::<Vec<_>>());
        assert!(filter.0.len() < 10_000 * 4);
        let false_positives =
            (10_000..20_000).filter(|at| ids(&id(*at)).may_be_in(&filter, filter.0.len()).unwrap()).count();
        assert!(false_positives < 100, "{false_positives} of 10,000");
    }

    proptest! {
        /// Bloom filters in stored blocks depend on how keys are derived from text, so that must not change.
        #[test]
        fn minimizers_match_the_reference_implementation(text in "([a-cZ09]{0,80}[ _é@:]?){0,8}") {
            let words = text.as_bytes().split(|byte| !byte.is_ascii_alphanumeric());
            let of_six = |six: &[u8]| hash(six.iter().rev().fold(0, |bits, byte| bits << 8 | u64::from(*byte)));
            let least = words.filter(|word| word.iter().any(u8::is_ascii_digit)).flat_map(|word| {
                let mut least: Vec<u64> = word.windows(10).filter_map(|ten| ten.windows(6).map(of_six).min()).collect();
                least.dedup();
                least
            });
            let mixed = least.map(|least| (least ^ (least >> 29)).wrapping_mul(0xbf58_476d_1ce4_e5b9));
            prop_assert_eq!(ids(&text).0, mixed.collect::<Vec<_>>());
        }

        #[test]
        fn substring_of_an_added_text_is_never_reported_absent(
            texts in prop::collection::vec("[a-c0-9 _-]{0,60}", 1..20), which in any::<prop::sample::Index>(),
            from in any::<prop::sample::Index>(), to in any::<prop::sample::Index>(),
        ) {
            let text = which.get(&texts);
            let (from, to) = (from.index(text.len() + 1), to.index(text.len() + 1));
            let filter = filter(&texts);
            prop_assert!(ids(&text[from.min(to)..from.max(to)]).may_be_in(&filter, filter.0.len()).unwrap());
        }

        #[test]
        fn flipped_bit_never_causes_a_false_negative(id in "[a-f0-9]{20}", bit in any::<prop::sample::Index>()) {
            let mut filter = filter(&[id.clone() + "0123456789"]);
            let bit = bit.index(filter.0.len() * 8);
            filter.0[bit / 8] ^= 1 << (bit % 8);
            prop_assert!(ids(&id).may_be_in(&filter, filter.0.len()) != Ok(false));
        }
    }
}
