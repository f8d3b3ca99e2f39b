//! Which ids a block may hold, so that a search for one leaves out the blocks without it. An id is a run of ten letters and digits
//! or more with a digit among them: a trace, a request, a block of a file system. It does not know where filters are kept.
//!
//! What is looked for may be a part of an id, so not whole ids are filtered but *minimizers* (Roberts et al., 2004): of each ten
//! neighbouring letters the six whose hash is the least. Whoever looks for ten letters or more meets the same ones.
//!
//! A filter is a Bloom filter in buckets of 64 bytes, each of which is read and verified alone, and lies at the end of a sealed
//! block:
//!
//! ```text
//! per bucket  60 bytes of bits, u32 crc32c of them, of the bucket's number and of the number of buckets
//! at the end  u32 number of buckets
//! ```
//!
//! A minimizer is in one bucket, and sets three bits there.

use super::BlockError;
use super::frame::BlockBytes;
use super::masks::{WINDOW, letters, mask, ones, within};

/// Letters of an id, at least.
const LEAST: usize = 10;
/// Letters of a minimizer.
const LETTERS: usize = 6;
const BUCKET: usize = 64;
const BITS: u64 = 8 * (BUCKET as u64 - 4);
/// Bits for each minimizer: one in 16 that is not there seems to be, and an id has several.
const BITS_EACH: usize = 6;

/// The filter of some ids, in memory.
#[derive(Clone, Debug)]
pub struct Filter(Box<[u8]>);

impl Filter {
    /// Its bytes.
    pub fn len(&self) -> usize {
        self.0.len()
    }

    /// Whether it has no byte; it always has some.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

impl BlockBytes for Filter {
    fn read_at(&self, at: usize, into: &mut [u8]) -> Result<(), BlockError> {
        let cut = BlockError::Cut { have: self.0.len(), need: at + into.len() };
        into.copy_from_slice(self.0.get(at..at + into.len()).ok_or(cut)?);
        Ok(())
    }
}

/// The minimizers of texts, each with its hash.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Ids(Vec<u64>);

/// The hash of a minimizer, its first letter in the lowest byte.
fn hash(letters: u64) -> u64 {
    let hash = letters.wrapping_mul(0x9e37_79b9_7f4a_7c15);
    hash ^ (hash >> 32)
}

impl Ids {
    /// Adds the minimizers of the ids in a text.
    pub fn add(&mut self, text: &[u8]) {
        let (windows, rest) = text.as_chunks();
        let (mut last, mut start) = ([b' '; WINDOW], 0);
        last[..rest.len()].copy_from_slice(rest);
        for (at, window) in (0..).step_by(WINDOW).zip(windows.iter().chain([&last])) {
            let words = mask(window, |bytes| within(bytes, b'0', b'9') | letters(bytes));
            for end in ones(!words) {
                let word = &text[start.min(text.len())..(at + end).min(text.len())];
                if word.len() >= LEAST && word.iter().any(u8::is_ascii_digit) {
                    self.add_id(word);
                }
                start = at + end + 1;
            }
        }
    }

    fn add_id(&mut self, id: &[u8]) {
        let mut hashes = id.windows(LETTERS).map(|letters| {
            let mut word = [0; 8];
            word[..LETTERS].copy_from_slice(letters);
            hash(u64::from_le_bytes(word))
        });
        let mut before = [(); LEAST - LETTERS].map(|()| hashes.next().expect("an id has ten letters"));
        let (mut end, mut last) = (self.0.len(), None);
        self.0.resize(end + hashes.len(), 0);
        for next in hashes {
            let least = before.into_iter().fold(next, u64::min);
            before = [before[1], before[2], before[3], next];
            // The least of several hashes is small: mixed once more, all buckets are as full.
            self.0[end] = (least ^ (least >> 29)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
            end += usize::from(last.replace(least) != Some(least));
        }
        self.0.truncate(end);
    }

    /// Whether there is none, so that nothing can be left out.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Forgets them.
    pub(super) fn clear(&mut self) {
        self.0.clear();
    }

    /// The filter that holds them; without any it is one bucket.
    pub(super) fn filter(&self) -> Vec<u8> {
        let buckets = (self.different() * BITS_EACH).div_ceil(BITS as usize).max(1);
        let mut filter = vec![0; buckets * BUCKET];
        for id in &self.0 {
            let bucket = &mut filter[bucket_of(*id, buckets) * BUCKET..][..BUCKET];
            bits_of(*id).for_each(|bit| bucket[bit / 8] |= 1 << (bit % 8));
        }
        for (number, bucket) in filter.chunks_exact_mut(BUCKET).enumerate() {
            let sum = sum(bucket, number, buckets);
            bucket[BUCKET - 4..].copy_from_slice(&sum.to_le_bytes());
        }
        filter.extend_from_slice(&u32::try_from(buckets).expect("fewer than bytes of a block").to_le_bytes());
        filter
    }

    /// About how many different ones there are, a few in a hundred too low: each marks one bit of eight times as many
    /// as there are ids, which costs a fraction of sorting them.
    fn different(&self) -> usize {
        let words = self.0.len().div_ceil(8).next_power_of_two();
        let mut marks = vec![0_u64; words];
        for id in &self.0 {
            marks[(id >> 6) as usize & (words - 1)] |= 1 << (id & 63);
        }
        marks.iter().map(|word| word.count_ones() as usize).sum()
    }

    /// The same, to be asked in memory.
    pub(super) fn into_filter(self) -> Filter {
        Filter(self.filter().into())
    }

    /// Whether what ends with this filter at `end` may hold all of them: `false` is certain.
    ///
    /// # Errors
    /// `BlockError::Checksum` where a bucket is not what was written, and as the place says.
    pub fn may_be_in(&self, place: &dyn BlockBytes, end: usize) -> Result<bool, BlockError> {
        let damaged = BlockError::Checksum { part: "ids" };
        let (mut count, mut bucket) = ([0; 4], [0; BUCKET]);
        place.read_at(end.checked_sub(4).ok_or(damaged.clone())?, &mut count)?;
        let buckets = u32::from_le_bytes(count) as usize;
        let start = buckets.checked_mul(BUCKET).and_then(|bytes| (end - 4).checked_sub(bytes));
        let start = start.filter(|_| buckets > 0).ok_or(damaged.clone())?;
        for id in &self.0 {
            let number = bucket_of(*id, buckets);
            place.read_at(start + number * BUCKET, &mut bucket)?;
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
    let place = [(number as u32).to_le_bytes(), (buckets as u32).to_le_bytes()];
    crc32c::crc32c_append(crc32c::crc32c(&bucket[..BUCKET - 4]), place.as_flattened())
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn ids(text: &str) -> Ids {
        let mut ids = Ids::default();
        ids.add(text.as_bytes());
        ids
    }

    fn filter(texts: &[String]) -> Filter {
        let mut all = Ids::default();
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
    fn most_ids_that_are_not_there_are_told_to_be_missing() {
        let id = |at: u64| format!("{:016x}", xxhash_rust::xxh3::xxh3_64(&at.to_le_bytes()) | 1 << 60);
        let filter = filter(&(0..10_000).map(id).collect::<Vec<_>>());
        assert!(filter.0.len() < 10_000 * 4);
        let seem = (10_000..20_000).filter(|at| ids(&id(*at)).may_be_in(&filter, filter.0.len()).unwrap()).count();
        assert!(seem < 100, "{seem} of 10,000");
    }

    proptest! {
        /// Stored filters were made by these rules.
        #[test]
        fn minimizers_are_those_of_the_rules(text in "([a-cZ09]{0,80}[ _é@:]?){0,8}") {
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
        fn what_a_text_holds_may_always_be_there(
            texts in prop::collection::vec("[a-c0-9 _-]{0,60}", 1..20), which in any::<prop::sample::Index>(),
            from in any::<prop::sample::Index>(), to in any::<prop::sample::Index>(),
        ) {
            let text = which.get(&texts);
            let (from, to) = (from.index(text.len() + 1), to.index(text.len() + 1));
            let filter = filter(&texts);
            prop_assert!(ids(&text[from.min(to)..from.max(to)]).may_be_in(&filter, filter.0.len()).unwrap());
        }

        #[test]
        fn a_flipped_bit_never_makes_an_id_missing(id in "[a-f0-9]{20}", bit in any::<prop::sample::Index>()) {
            let mut filter = filter(&[id.clone() + "0123456789"]);
            let bit = bit.index(filter.0.len() * 8);
            filter.0[bit / 8] ^= 1 << (bit % 8);
            prop_assert!(ids(&id).may_be_in(&filter, filter.0.len()) != Ok(false));
        }
    }
}
