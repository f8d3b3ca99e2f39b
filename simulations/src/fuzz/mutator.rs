//! The fuzzer's random generator and format-independent byte mutations.

use millpond_core::random::SeededRng;

/// The size up to which mutations grow an input.
pub(super) const INPUT_BYTES_MAX: usize = 64 << 10;
/// Maximum number of mutations per input.
const MUTATIONS_MAX: u64 = 6;

/// A random generator that can also mutate bytes.
#[derive(Clone, Debug)]
pub(super) struct Mutator(SeededRng);

impl Mutator {
    pub(super) fn new(rng: SeededRng) -> Self {
        Self(rng)
    }

    /// Returns a value in `0..bound`.
    pub(super) fn below(&mut self, bound: usize) -> usize {
        usize::try_from(self.0.below(bound as u64)).expect("the value is below a usize bound")
    }

    pub(super) fn next_u64(&mut self) -> u64 {
        self.0.next_u64()
    }

    pub(super) fn one_in(&mut self, times: u64) -> bool {
        self.0.below(times) == 0
    }

    /// Returns a random element of a non-empty slice.
    pub(super) fn pick<'a, T: ?Sized>(&mut self, from: &[&'a T]) -> &'a T {
        from[self.below(from.len())]
    }

    /// Returns a number that is biased towards small and boundary values.
    pub(super) fn number(&mut self) -> u64 {
        let power = 1_u64 << self.0.below(64);
        match self.0.below(6) {
            0 => self.0.below(4),
            1 => self.0.below(300),
            2 => power,
            3 => power - 1,
            4 => u64::MAX - self.0.below(3),
            _ => self.0.next_u64() & (power | (power - 1)),
        }
    }

    /// Returns a signed number that is biased towards small and boundary values.
    pub(super) fn signed(&mut self) -> i64 {
        let number = self.number();
        match self.0.below(4) {
            0 => (number & (u64::MAX >> 1)).cast_signed().wrapping_neg(),
            1 => i64::MIN.wrapping_add((number & 3).cast_signed()),
            2 => i64::MAX - (number & 3).cast_signed(),
            _ => number.cast_signed(),
        }
    }

    /// Applies a few mutations. `tokens` is a dictionary of tokens to insert, and `others` holds valid inputs to splice from.
    pub(super) fn mutate(&mut self, bytes: &mut Vec<u8>, tokens: &[&[u8]], others: &[&[u8]]) {
        let times = if self.one_in(4) { 1 + self.0.below(MUTATIONS_MAX) } else { 1 };
        for _ in 0..times {
            match self.0.below(10) {
                0 => self.flip(bytes),
                1 => self.set_byte(bytes),
                2 => self.set_number(bytes),
                3 => self.remove(bytes),
                4 => self.repeat(bytes),
                5 => self.truncate(bytes),
                6 | 7 if !tokens.is_empty() => self.insert_token(bytes, tokens),
                8 if !others.is_empty() => self.splice(bytes, others),
                9 => self.move_range(bytes),
                _ => self.insert_random_bytes(bytes),
            }
        }
        bytes.truncate(2 * INPUT_BYTES_MAX);
    }

    fn flip(&mut self, bytes: &mut [u8]) {
        if !bytes.is_empty() {
            bytes[self.below(bytes.len())] ^= 1 << self.0.below(8);
        }
    }

    fn set_byte(&mut self, bytes: &mut [u8]) {
        if !bytes.is_empty() {
            let byte = self.number().to_le_bytes()[0];
            bytes[self.below(bytes.len())] = byte;
        }
    }

    /// Overwrites bytes with a number: little-endian or big-endian of one to eight bytes, or a varint.
    fn set_number(&mut self, bytes: &mut Vec<u8>) {
        let number = self.number();
        let width = 1 << self.0.below(4);
        let encoded = match self.0.below(3) {
            0 => number.to_le_bytes()[..width].to_vec(),
            1 => number.to_be_bytes()[8 - width..].to_vec(),
            _ => varint(number),
        };
        let at = self.below(bytes.len() + 1);
        let end = (at + encoded.len()).min(bytes.len());
        bytes.splice(at..end, encoded);
    }

    /// Returns a random range of at most `most` bytes.
    fn range(&mut self, len: usize, most: usize) -> std::ops::Range<usize> {
        let at = self.below(len + 1);
        let most = if self.one_in(4) { most } else { most.min(16) };
        at..at + self.below((len - at).min(most) + 1)
    }

    fn remove(&mut self, bytes: &mut Vec<u8>) {
        let range = self.range(bytes.len(), bytes.len());
        bytes.drain(range);
    }

    /// Repeats a range, usually a few times and occasionally up to about a thousand.
    fn repeat(&mut self, bytes: &mut Vec<u8>) {
        let range = self.range(bytes.len(), 256);
        let piece = bytes[range.clone()].to_vec();
        let times = if self.one_in(6) { 1 + self.below(1_024) } else { 1 + self.below(3) };
        let repeats_max = INPUT_BYTES_MAX.saturating_sub(bytes.len()) / piece.len().max(1);
        bytes.splice(range.end..range.end, piece.repeat(times.min(repeats_max)));
    }

    fn truncate(&mut self, bytes: &mut Vec<u8>) {
        bytes.truncate(self.below(bytes.len() + 1));
    }

    /// Inserts a token once or many times. A second repeated token is sometimes inserted elsewhere, to produce deep nesting.
    fn insert_token(&mut self, bytes: &mut Vec<u8>, tokens: &[&[u8]]) {
        let token = self.pick(tokens);
        let times = if self.one_in(12) { 1 + self.below(400) } else { 1 };
        let range = if self.one_in(3) { self.range(bytes.len(), 8) } else { self.range(bytes.len(), 0) };
        bytes.splice(range, token.repeat(times));
        if times > 1 && self.one_in(2) {
            let close = self.pick(tokens).repeat(times);
            let at = self.below(bytes.len() + 1);
            bytes.splice(at..at, close);
        }
    }

    fn splice(&mut self, bytes: &mut Vec<u8>, others: &[&[u8]]) {
        let other = self.pick(others);
        let piece = self.range(other.len(), other.len().min(2_048));
        let range = self.range(bytes.len(), 64);
        bytes.splice(range, other[piece].iter().copied());
    }

    fn move_range(&mut self, bytes: &mut Vec<u8>) {
        let first = self.range(bytes.len(), 32);
        let piece: Vec<u8> = bytes.drain(first).collect();
        let at = self.below(bytes.len() + 1);
        bytes.splice(at..at, piece);
    }

    fn insert_random_bytes(&mut self, bytes: &mut Vec<u8>) {
        let len = 1 + self.below(8);
        let noise: Vec<u8> = (0..len).map(|_| self.next_u64().to_le_bytes()[0]).collect();
        let at = self.below(bytes.len() + 1);
        bytes.splice(at..at, noise);
    }
}

/// Encodes a protobuf varint.
pub(super) fn varint(mut number: u64) -> Vec<u8> {
    let mut bytes = Vec::new();
    while number >= 0x80 {
        bytes.push(number.to_le_bytes()[0] | 0x80);
        number >>= 7;
    }
    bytes.push(number.to_le_bytes()[0]);
    bytes
}
