//! Encodes the values of variables into their columns.

use super::super::column::{SHORT_COLUMN_BYTES, put, zigzag};
use super::super::frame::{BlockFormat, Column};
use super::super::planes::BytePlanes;
use super::super::text::{CharClass, LineInput, TextEncoder};
use super::choose::{DictionaryChoice, DistinctValues, NonDictionaryEncoding, plain};
use super::{
    CONSTANT, DECIMALS, DELTAS, DICTIONARY, HEX, NUMBERS, PARTIAL_DICTIONARY, PARTIAL_DICTIONARY_LEN_MAX, PackedValue,
    STRING_TAGS, StringStorage, ValueColumnIds, char_class_of,
};

/// A field's strings get no templates if each stands for this many rows. They then take little space, and are read without the others.
const ROWS_PER_RAW_STRING: usize = 128;

/// Encodes the values of template variables or metadata fields into a block's columns, choosing an encoding for each.
#[derive(Debug)]
pub(in super::super) struct ValuesEncoder {
    columns: &'static ValueColumnIds,
    format: BlockFormat,
    encodings: Vec<u8>,
    numbers: BytePlanes,
    indexes: Vec<u8>,
    hex: Vec<u8>,
    /// For each column except the encodings column, the offsets at which it may be split into separately compressed frames. All are
    /// boundaries between variables.
    split_points: [Vec<usize>; 4],
    texts: StringsEncoder,
    distinct: DistinctValues,
}

/// Collects a block's string values, either verbatim or split into templates and variables.
#[derive(Debug)]
enum StringsEncoder {
    Whole(Vec<u8>, Vec<u8>),
    Lines(Box<TextEncoder>),
}

impl ValuesEncoder {
    pub(in super::super) fn new(columns: &'static ValueColumnIds, format: BlockFormat) -> Self {
        let texts = match columns.texts {
            StringStorage::Whole(..) => StringsEncoder::Whole(Vec::new(), Vec::new()),
            StringStorage::Lines(columns) => StringsEncoder::Lines(Box::new(TextEncoder::new(columns, format))),
        };
        let (numbers, distinct, split_points) =
            (BytePlanes::default(), DistinctValues::default(), [const { Vec::new() }; 4]);
        Self {
            columns,
            format,
            encodings: Vec::new(),
            numbers,
            indexes: Vec::new(),
            hex: Vec::new(),
            split_points,
            texts,
            distinct,
        }
    }

    /// Returns the encoded columns. Long ones are split into pieces, so that a variable can be read without the others.
    pub(in super::super) fn write(&mut self) -> Vec<(Column, &[u8])> {
        let Self { columns, encodings, numbers, indexes, hex, split_points, texts, .. } = self;
        let [of_shapes, of_others @ ..] = columns.of;
        let others: [&[u8]; 4] = [&numbers.compressible, &numbers.incompressible, indexes, hex];
        let mut all: Vec<(Column, &[u8])> = vec![(of_shapes, encodings)];
        for ((column, bytes), cuts) in of_others.into_iter().zip(others).zip(split_points) {
            let mut from = 0;
            for cut in cuts.iter().filter(|cut| bytes.len() - **cut > SHORT_COLUMN_BYTES) {
                all.push((column, &bytes[from..*cut]));
                from = *cut;
            }
            all.push((column, &bytes[from..]));
        }
        match (texts, &columns.texts) {
            (StringsEncoder::Whole(lengths, texts), StringStorage::Whole(of_lengths, of_texts)) => {
                all.extend([(*of_lengths, lengths.as_slice()), (*of_texts, texts)]);
            }
            (StringsEncoder::Lines(lines), _) => all.extend(lines.write()),
            (StringsEncoder::Whole(..), StringStorage::Lines(_)) => {
                unreachable!("the string encoder was created for these columns")
            }
        }
        all
    }

    pub(in super::super) fn clear(&mut self) {
        let Self { encodings, numbers, indexes, hex, split_points, texts, .. } = self;
        [encodings, indexes, hex].into_iter().for_each(Vec::clear);
        split_points.iter_mut().for_each(Vec::clear);
        numbers.clear();
        match texts {
            StringsEncoder::Whole(lengths, texts) => [lengths, texts].into_iter().for_each(Vec::clear),
            StringsEncoder::Lines(lines) => lines.clear(),
        }
    }

    /// Encodes the values of one variable or field, which must not be empty. If they are fully dictionary-encoded, returns each value's
    /// dictionary index and the dictionary size.
    pub(in super::super) fn put(&mut self, values: &[PackedValue], pool: &[u8]) -> Option<(&[u32], usize)> {
        let ends = [&self.numbers.compressible, &self.numbers.incompressible, &self.indexes, &self.hex].map(Vec::len);
        for (cuts, end) in self.split_points.iter_mut().zip(ends) {
            if end - cuts.last().copied().unwrap_or(0) > SHORT_COLUMN_BYTES {
                cuts.push(end);
            }
        }
        if values.iter().all(|value| *value == values[0]) {
            self.put_constant(values[0].text(pool));
            self.distinct.count(&values[..1]);
            return None;
        }
        let (plain, each) = plain(values, pool, self.columns.has_decimals);
        self.distinct.count(values);
        let is_number = matches!(plain, NonDictionaryEncoding::Numbers(..) | NonDictionaryEncoding::Decimals(..));
        match self.distinct.choose(each, is_number && self.has_typed_fields()) {
            DictionaryChoice::No => self.put_plain(values, pool, plain),
            DictionaryChoice::Full(order) => {
                self.put_dictionary(pool, &order);
                return Some((&self.distinct.of, order.len()));
            }
            DictionaryChoice::Partial(common) => self.put_partial_dictionary(values, pool, &common),
        }
        None
    }

    /// Returns the distinct values that were passed to the last call of [`ValuesEncoder::put`].
    pub(in super::super) fn distinct(&self) -> impl Iterator<Item = &PackedValue> {
        self.distinct.values.iter().map(|(value, _)| value)
    }

    /// Returns true for the fields of block format 4, which queries aggregate.
    fn has_typed_fields(&self) -> bool {
        self.columns.has_decimals
    }

    fn put_constant(&mut self, value: &[u8]) {
        self.encodings.push(CONSTANT);
        put(&mut self.encodings, value.len() as u64);
        self.encodings.extend_from_slice(value);
    }

    /// Encodes at least one value without a dictionary.
    fn put_each(&mut self, values: &[PackedValue], pool: &[u8]) {
        if values.iter().all(|value| *value == values[0]) {
            return self.put_constant(values[0].text(pool));
        }
        self.put_plain(values, pool, plain(values, pool, self.columns.has_decimals).0);
    }

    fn put_plain(&mut self, values: &[PackedValue], pool: &[u8], plain: NonDictionaryEncoding) {
        match plain {
            NonDictionaryEncoding::Numbers(digits, mut numbers) => {
                let least = numbers.iter().copied().min().expect("there is at least one value");
                numbers.iter_mut().for_each(|number| *number -= least);
                self.put_numbers(&[NUMBERS, digits], least, &numbers);
            }
            NonDictionaryEncoding::Deltas(digits, mut numbers) => {
                let least = numbers.iter().copied().min().expect("there is at least one value");
                let mut before = least;
                for number in &mut numbers {
                    let step = number.wrapping_sub(std::mem::replace(&mut before, *number));
                    *number = zigzag(step.cast_signed());
                }
                self.put_numbers(&[DELTAS, digits], least, &numbers);
            }
            NonDictionaryEncoding::Decimals(format, scaled) => {
                let least = scaled.iter().copied().min().expect("there is at least one value");
                let numbers: Vec<u64> = scaled.iter().map(|scaled| scaled.abs_diff(least)).collect();
                let [scale, fraction_min] = format.to_bytes();
                self.put_numbers(&[DECIMALS, scale, fraction_min], zigzag(least), &numbers);
            }
            NonDictionaryEncoding::Hex(digits) => {
                self.encodings.extend([HEX, digits]);
                values.iter().for_each(|value| pack_hex(value.text(pool), &mut self.hex));
            }
            NonDictionaryEncoding::Texts => {
                let texts = values.iter().map(|value| value.text(pool));
                let is_digits = |text: &[u8]| !text.is_empty() && text.iter().all(u8::is_ascii_digit);
                let kind = if self.format >= BlockFormat::V4 && texts.clone().all(is_digits) {
                    CharClass::Digits
                } else {
                    texts.map(char_class_of).max().unwrap_or(CharClass::Plain)
                };
                let shape = STRING_TAGS.iter().find(|(_, of)| *of == kind);
                self.encodings.push(shape.expect("every string class has a tag").0);
                let are_raw = self.has_typed_fields() && values.len() * ROWS_PER_RAW_STRING <= self.distinct.of.len();
                for value in values.iter().map(|value| value.text(pool)) {
                    match &mut self.texts {
                        StringsEncoder::Whole(lengths, texts) => {
                            put(lengths, value.len() as u64);
                            texts.extend_from_slice(value);
                        }
                        StringsEncoder::Lines(lines) if are_raw => lines.push_raw(value),
                        StringsEncoder::Lines(lines) => lines.push(LineInput::Whole(value)),
                    }
                }
            }
        }
    }

    /// Writes integers as byte planes. `descriptor` holds the tag and the parameters that precede the minimum.
    fn put_numbers(&mut self, descriptor: &[u8], least: u64, numbers: &[u64]) {
        let layout = self.numbers.put(numbers);
        self.encodings.extend_from_slice(descriptor);
        put(&mut self.encodings, least);
        self.encodings.extend([layout.bytes, layout.incompressible_mask]);
    }

    /// Converts each value's ID into its dictionary index: its position in `order`, or 255 if it is absent. Returns the dictionary entries.
    fn renumber(&mut self, order: &[u32]) -> Vec<PackedValue> {
        let DistinctValues { values, of, .. } = &mut self.distinct;
        let mut codes = vec![PARTIAL_DICTIONARY_LEN_MAX as u32; values.len()];
        (0..).zip(order).for_each(|(code, number)| codes[*number as usize] = code);
        of.iter_mut().for_each(|number| *number = codes[*number as usize]);
        order.iter().map(|number| values[*number as usize].0).collect()
    }

    fn put_dictionary(&mut self, pool: &[u8], order: &[u32]) {
        let dictionary = self.renumber(order);
        let planes = if dictionary.len() > 256 { 2 } else { 1 };
        self.encodings.push(DICTIONARY);
        put(&mut self.encodings, dictionary.len() as u64);
        self.encodings.push(planes);
        for plane in 0..planes {
            self.indexes.extend(self.distinct.of.iter().map(|number| (number >> (8 * plane)) as u8));
        }
        self.put_each(&dictionary, pool);
    }

    fn put_partial_dictionary(&mut self, values: &[PackedValue], pool: &[u8], common: &[u32]) {
        let dictionary = self.renumber(common);
        self.indexes.extend(self.distinct.of.iter().map(|number| *number as u8));
        let (mut rest, mut others) = (values.to_vec(), 0);
        for (number, value) in self.distinct.of.iter().zip(values) {
            rest[others] = *value;
            others += usize::from(*number == PARTIAL_DICTIONARY_LEN_MAX as u32);
        }
        self.encodings.push(PARTIAL_DICTIONARY);
        put(&mut self.encodings, dictionary.len() as u64);
        put(&mut self.encodings, others as u64);
        self.put_each(&dictionary, pool);
        self.put_each(&rest[..others], pool);
    }
}

/// Appends hex digits, two per byte. Other characters give arbitrary bytes.
pub(super) fn pack_hex(digits: &[u8], out: &mut Vec<u8>) {
    let nibble = |digit: &u8| (digit & 15) + 9 * (digit >> 6);
    let (pairs, odd) = digits.as_chunks();
    out.extend(pairs.iter().map(|[high, low]| nibble(high) << 4 | nibble(low)));
    out.extend(odd.first().map(|high| nibble(high) << 4));
}
