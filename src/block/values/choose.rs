//! Chooses the encoding for a variable, based on the form of its values and the estimated encoded size.

use std::cmp::Reverse;

use super::decimal::DecimalFormat;
use super::{DICTIONARY_LEN_MAX, PARTIAL_DICTIONARY_LEN_MAX, PackedValue};

/// The estimated compressed size of one byte of text, in bits.
const BITS_PER_BYTE: u64 = 5;
/// The estimated size in bits of one more encoding descriptor in a block. A dictionary of only the common values needs an extra descriptor
/// for the remaining values.
const ENCODING_BITS: u64 = 16;
/// Up to this many distinct values, a full dictionary is used whenever it saves anything, because precomputed row counts per value exist
/// only for fully dictionary-encoded fields.
const SMALL_DICTIONARY_LEN: u64 = 16;
/// The fixed-point scale for entropies: units per bit.
const FRACTION: u64 = 256;
/// Delta encoding is used if the range of the values is more than this many times the mean delta.
const DELTA_RATIO_MIN: u64 = 16;

/// An encoding that stores each value directly, without a dictionary.
#[derive(Debug)]
pub(super) enum NonDictionaryEncoding {
    /// Decimal integers: their zero-padded width, or 0 if they are not padded, and their parsed values.
    Numbers(u8, Vec<u64>),
    Deltas(u8, Vec<u64>),
    /// Decimals: their format and scaled values.
    Decimals(DecimalFormat, Vec<i64>),
    Hex(u8),
    Texts,
}

/// Whether a column of values is dictionary-encoded fully, only for its common values, or not at all.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum DictionaryChoice {
    No,
    /// A full dictionary: the IDs of all distinct values, in storage order.
    Full(Vec<u32>),
    /// A partial dictionary: the IDs of the common values, in storage order.
    Partial(Vec<u32>),
}

/// The distinct values of a column.
#[derive(Debug, Default)]
pub(super) struct DistinctValues {
    /// An open-addressing table of value IDs, at most a quarter full.
    slots: Vec<u32>,
    /// Each distinct value and its count, in order of first appearance.
    pub(super) values: Vec<(PackedValue, u32)>,
    /// Each input value's ID, an index into `values`.
    pub(super) of: Vec<u32>,
}

impl DistinctValues {
    /// Counts the distinct values and assigns IDs in order of first appearance.
    pub(super) fn count(&mut self, values: &[PackedValue]) {
        const FREE: u32 = u32::MAX;
        let size = (4 * values.len()).next_power_of_two();
        self.slots.clear();
        self.slots.resize(size, FREE);
        self.values.resize(values.len(), (PackedValue::default(), 0));
        self.of.resize(values.len(), 0);
        let (slots, distinct, mut next) = (&mut self.slots[..size], &mut self.values[..], 0);
        for (value, of) in values.iter().zip(&mut self.of) {
            let hash = u128::from(value.bits()) * 0x9e37_79b9_7f4a_7c15;
            let mut at = (hash >> 64 ^ hash >> 40) as usize & (size - 1);
            // Store the value under the next unused ID in advance. Probing treats a free slot as that ID and so finds a match there, which
            // avoids branching on whether the value is new.
            distinct[next as usize] = (*value, 0);
            while distinct[slots[at].min(next) as usize].0 != *value {
                at = (at + 1) & (size - 1);
            }
            *of = slots[at].min(next);
            slots[at] = *of;
            distinct[*of as usize].1 += 1;
            next += u32::from(*of == next);
        }
        self.values.truncate(next as usize);
    }

    /// Chooses a full, partial or no dictionary, whichever is estimated to be smallest. `each` is the size in bits of one directly stored
    /// value. Numeric fields are aggregated faster without a large dictionary, so there it has to save a quarter.
    pub(super) fn choose(&self, each: u64, is_numeric_field: bool) -> DictionaryChoice {
        let (count, known) = (self.of.len() as u64, self.values.len() as u64);
        let times = |number: &u32| u64::from(self.values[*number as usize].1);
        // The estimated total size of the dictionary indexes for a value that occurs `times` times, in fixed-point bits.
        let index = |times: u64| times * (log2(count) - log2(times.max(1)));
        let mut repeated: Vec<u32> = (0..known as u32).filter(|number| times(number) > 1).collect();
        let single = known - repeated.len() as u64;
        let entropy = repeated.iter().map(times).map(index).sum::<u64>() + single * index(1);
        // A dictionary index takes at least one bit. Two-byte indexes cost extra, because their low and high bytes are compressed
        // separately.
        let indexes = (entropy / FRACTION).max(count) + if known > 256 { count / 2 } else { 0 };
        let dictionary = if known <= DICTIONARY_LEN_MAX as u64 { known * each + indexes } else { u64::MAX };

        // Sort the dictionary by frequency. zstd compresses the indexes of several variables together, which works best if each gives its
        // most frequent value the same index.
        if repeated.len() > PARTIAL_DICTIONARY_LEN_MAX {
            repeated.select_nth_unstable_by_key(PARTIAL_DICTIONARY_LEN_MAX, |number| (Reverse(times(number)), *number));
            repeated.truncate(PARTIAL_DICTIONARY_LEN_MAX);
        }
        repeated.sort_unstable_by_key(|number| (Reverse(times(number)), *number));
        let (mut rest, mut entropy, mut best) = (count, 0, (u64::MAX, 0));
        for (common, times) in (1..known).zip(repeated.iter().map(times)) {
            rest -= times;
            entropy += index(times);
            let indexes = ((entropy + index(rest)) / FRACTION).max(count);
            best = best.min(((common + rest) * each + indexes + ENCODING_BITS, common as usize));
        }

        let plain = if is_numeric_field && known > 256 { count * each * 3 / 4 } else { count * each };
        if dictionary <= plain && (known <= SMALL_DICTIONARY_LEN || dictionary <= best.0) {
            let mut order: Vec<u32> = (0..known as u32).collect();
            if known <= 256 {
                order.sort_by_key(|number| Reverse(times(number)));
            }
            DictionaryChoice::Full(order)
        } else if best.0 < plain {
            repeated.truncate(best.1);
            DictionaryChoice::Partial(repeated)
        } else {
            DictionaryChoice::No
        }
    }
}

/// Approximates log2 in fixed point, with a parabola between powers of two. Integer arithmetic keeps blocks identical on all platforms.
fn log2(number: u64) -> u64 {
    let whole = u64::from(number.ilog2());
    let part = ((number * FRACTION) >> whole) - FRACTION;
    whole * FRACTION + part + part * (FRACTION - part) / (3 * FRACTION)
}

/// Returns the number of bits needed to distinguish `things` values.
fn bits(things: u64) -> u64 {
    u64::from(things.saturating_sub(1).checked_ilog2().map_or(0, |log| log + 1))
}

/// Chooses how to store values without a dictionary (as integers, deltas, hex, decimals or strings), and estimates the size in bits per
/// value.
pub(super) fn plain(values: &[PackedValue], pool: &[u8], has_decimals: bool) -> (NonDictionaryEncoding, u64) {
    if let Some((digits, numbers)) = numbers(values, pool) {
        let (least, most) = numbers.iter().fold((u64::MAX, 0), |(least, most), v| (least.min(*v), most.max(*v)));
        let steps = numbers.windows(2).map(|pair| u128::from(pair[0].abs_diff(pair[1]))).sum::<u128>();
        let mean = steps / (numbers.len() as u128 - 1).max(1);
        return if mean < u128::from((most - least) / DELTA_RATIO_MIN) {
            (NonDictionaryEncoding::Deltas(digits, numbers), 2 + bits(u64::try_from(mean).unwrap_or(u64::MAX)))
        } else {
            (NonDictionaryEncoding::Numbers(digits, numbers), bits((most - least).saturating_add(1)))
        };
    }
    if let Some(digits) = hex(values, pool) {
        return (NonDictionaryEncoding::Hex(digits), 4 * u64::from(digits));
    }
    if has_decimals && let Some((format, scaled)) = DecimalFormat::scale_all(values, pool) {
        let (least, most) = scaled.iter().fold((i64::MAX, i64::MIN), |(least, most), v| (least.min(*v), most.max(*v)));
        return (NonDictionaryEncoding::Decimals(format, scaled), bits(most.abs_diff(least) + 1));
    }
    let bytes: u64 = values.iter().map(|value| value.len() as u64 + 1).sum();
    (NonDictionaryEncoding::Texts, (BITS_PER_BYTE * bytes).div_ceil(values.len() as u64))
}

/// Parses the values as integers, if that is lossless.
fn numbers(values: &[PackedValue], pool: &[u8]) -> Option<(u8, Vec<u64>)> {
    let (mut out, mut padded) = (Vec::with_capacity(values.len()), false);
    for value in values {
        let (number, has_zero) = value.number(pool)?;
        padded |= has_zero;
        out.push(number);
    }
    let len = if padded { values[0].len() } else { 0 };
    (!padded || values.iter().all(|value| value.len() == len)).then_some((len as u8, out))
}

/// Returns the common width if all values are lowercase hex strings of the same length, from 4 to 255 digits.
fn hex(values: &[PackedValue], pool: &[u8]) -> Option<u8> {
    let digits = u8::try_from(values[0].len()).ok().filter(|digits| *digits >= 4)?;
    // Digits and letters alternate randomly, so branching on them would be slow.
    let and_digit = |all: bool, byte: &u8| all & (byte.is_ascii_digit() | (b'a'..=b'f').contains(byte));
    let fits =
        |value: &PackedValue| value.len() == usize::from(digits) && value.text(pool).iter().fold(true, and_digit);
    values.iter().all(fits).then_some(digits)
}
