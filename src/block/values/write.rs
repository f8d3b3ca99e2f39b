//! Encodes the values of variables into their columns.

use super::super::column::{SHORT, put, zigzag};
use super::super::frame::Column;
use super::super::planes::Planes;
use super::super::text::{Kind, Line, TextEncoder};
use super::choose::{Distinct, Plain, Repeated, plain};
use super::{COMMON, COMMON_MAX, Columns, HEX, NUMBERS, SAME, STEPS, TEXT_KINDS, TextsIn, Value, WORDS, kind_of};

/// Encodes variables into the value columns.
#[derive(Debug)]
pub(in super::super) struct Stores {
    columns: &'static Columns,
    shapes: Vec<u8>,
    numbers: Planes,
    indexes: Vec<u8>,
    hex: Vec<u8>,
    /// The offsets at which each column except the encodings may be split into frames. All are variable boundaries.
    cuts: [Vec<usize>; 4],
    texts: Texts,
    distinct: Distinct,
}

/// The output for string values.
#[derive(Debug)]
enum Texts {
    Whole(Vec<u8>, Vec<u8>),
    Lines(Box<TextEncoder>),
}

impl Stores {
    pub(in super::super) fn new(columns: &'static Columns) -> Self {
        let texts = match columns.texts {
            TextsIn::Whole(..) => Texts::Whole(Vec::new(), Vec::new()),
            TextsIn::Lines(columns) => Texts::Lines(Box::new(TextEncoder::new(columns))),
        };
        let (numbers, distinct, cuts) = (Planes::default(), Distinct::default(), [const { Vec::new() }; 4]);
        Self { columns, shapes: Vec::new(), numbers, indexes: Vec::new(), hex: Vec::new(), cuts, texts, distinct }
    }

    /// Returns the encoded columns. Long ones are split into pieces, so that a variable can be read without the others.
    pub(in super::super) fn write(&mut self) -> Vec<(Column, &[u8])> {
        let Self { columns, shapes, numbers, indexes, hex, cuts, texts, .. } = self;
        let [of_shapes, of_others @ ..] = columns.of;
        let others: [&[u8]; 4] = [&numbers.packed, &numbers.noise, indexes, hex];
        let mut all: Vec<(Column, &[u8])> = vec![(of_shapes, shapes)];
        for ((column, bytes), cuts) in of_others.into_iter().zip(others).zip(cuts) {
            let mut from = 0;
            for cut in cuts.iter().filter(|cut| bytes.len() - **cut > SHORT) {
                all.push((column, &bytes[from..*cut]));
                from = *cut;
            }
            all.push((column, &bytes[from..]));
        }
        match (texts, &columns.texts) {
            (Texts::Whole(lengths, texts), TextsIn::Whole(of_lengths, of_texts)) => {
                all.extend([(*of_lengths, lengths.as_slice()), (*of_texts, texts)]);
            }
            (Texts::Lines(lines), _) => all.extend(lines.write()),
            (Texts::Whole(..), TextsIn::Lines(_)) => unreachable!("the string encoder was created for these columns"),
        }
        all
    }

    pub(in super::super) fn clear(&mut self) {
        let Self { shapes, numbers, indexes, hex, cuts, texts, .. } = self;
        [shapes, indexes, hex].into_iter().for_each(Vec::clear);
        cuts.iter_mut().for_each(Vec::clear);
        numbers.clear();
        match texts {
            Texts::Whole(lengths, texts) => [lengths, texts].into_iter().for_each(Vec::clear),
            Texts::Lines(lines) => lines.clear(),
        }
    }

    /// Encodes one variable, which must have at least one value. If it gets a full dictionary, returns each value's code and the dictionary
    /// size.
    pub(in super::super) fn put(&mut self, values: &[Value], pool: &[u8]) -> Option<(&[u32], usize)> {
        let ends = [&self.numbers.packed, &self.numbers.noise, &self.indexes, &self.hex].map(Vec::len);
        for (cuts, end) in self.cuts.iter_mut().zip(ends) {
            if end - cuts.last().copied().unwrap_or(0) > SHORT {
                cuts.push(end);
            }
        }
        if values.iter().all(|value| *value == values[0]) {
            self.put_same(values[0].text(pool));
            return None;
        }
        let (plain, each) = plain(values, pool);
        self.distinct.count(values);
        match self.distinct.choose(each) {
            Repeated::No => self.put_plain(values, pool, plain),
            Repeated::Words(order) => {
                self.put_words(pool, &order);
                return Some((&self.distinct.of, order.len()));
            }
            Repeated::Common(common) => self.put_common(values, pool, &common),
        }
        None
    }

    fn put_same(&mut self, value: &[u8]) {
        self.shapes.push(SAME);
        put(&mut self.shapes, value.len() as u64);
        self.shapes.extend_from_slice(value);
    }

    /// Encodes at least one value without a dictionary.
    fn put_each(&mut self, values: &[Value], pool: &[u8]) {
        if values.iter().all(|value| *value == values[0]) {
            return self.put_same(values[0].text(pool));
        }
        self.put_plain(values, pool, plain(values, pool).0);
    }

    fn put_plain(&mut self, values: &[Value], pool: &[u8], plain: Plain) {
        match plain {
            Plain::Numbers(digits, mut numbers) => {
                let least = numbers.iter().copied().min().expect("there is at least one value");
                numbers.iter_mut().for_each(|number| *number -= least);
                self.put_numbers(NUMBERS, digits, least, &numbers);
            }
            Plain::Steps(digits, mut numbers) => {
                let least = numbers.iter().copied().min().expect("there is at least one value");
                let mut before = least;
                for number in &mut numbers {
                    let step = number.wrapping_sub(std::mem::replace(&mut before, *number));
                    *number = zigzag(step.cast_signed());
                }
                self.put_numbers(STEPS, digits, least, &numbers);
            }
            Plain::Hex(digits) => {
                self.shapes.extend([HEX, digits]);
                for value in values {
                    let (pairs, odd) = value.text(pool).as_chunks();
                    self.hex.extend(pairs.iter().map(|[high, low]| nibble(*high) << 4 | nibble(*low)));
                    self.hex.extend(odd.first().map(|high| nibble(*high) << 4));
                }
            }
            Plain::Texts => {
                let kind = values.iter().map(|value| kind_of(value.text(pool))).max().unwrap_or(Kind::Plain);
                let shape = TEXT_KINDS.iter().find(|(_, of)| *of == kind);
                self.shapes.push(shape.expect("every string class has a tag").0);
                for value in values.iter().map(|value| value.text(pool)) {
                    match &mut self.texts {
                        Texts::Whole(lengths, texts) => {
                            put(lengths, value.len() as u64);
                            texts.extend_from_slice(value);
                        }
                        Texts::Lines(lines) => lines.push(Line::Whole(value)),
                    }
                }
            }
        }
    }

    fn put_numbers(&mut self, kind: u8, digits: u8, least: u64, numbers: &[u64]) {
        let layout = self.numbers.put(numbers);
        self.shapes.extend([kind, digits]);
        put(&mut self.shapes, least);
        self.shapes.extend([layout.bytes, layout.noise]);
    }

    /// Replaces each value's ID with its position in `order`, or 255 if it is absent. Returns the dictionary entries.
    fn renumber(&mut self, order: &[u32]) -> Vec<Value> {
        let Distinct { values, of, .. } = &mut self.distinct;
        let mut places = vec![COMMON_MAX as u32; values.len()];
        (0..).zip(order).for_each(|(place, number)| places[*number as usize] = place);
        of.iter_mut().for_each(|number| *number = places[*number as usize]);
        order.iter().map(|number| values[*number as usize].0).collect()
    }

    fn put_words(&mut self, pool: &[u8], order: &[u32]) {
        let words = self.renumber(order);
        let planes = if words.len() > 256 { 2 } else { 1 };
        self.shapes.push(WORDS);
        put(&mut self.shapes, words.len() as u64);
        self.shapes.push(planes);
        for plane in 0..planes {
            self.indexes.extend(self.distinct.of.iter().map(|number| (number >> (8 * plane)) as u8));
        }
        self.put_each(&words, pool);
    }

    fn put_common(&mut self, values: &[Value], pool: &[u8], common: &[u32]) {
        let words = self.renumber(common);
        self.indexes.extend(self.distinct.of.iter().map(|number| *number as u8));
        let (mut rest, mut others) = (values.to_vec(), 0);
        for (number, value) in self.distinct.of.iter().zip(values) {
            rest[others] = *value;
            others += usize::from(*number == COMMON_MAX as u32);
        }
        self.shapes.push(COMMON);
        put(&mut self.shapes, words.len() as u64);
        put(&mut self.shapes, others as u64);
        self.put_each(&words, pool);
        self.put_each(&rest[..others], pool);
    }
}

fn nibble(digit: u8) -> u8 {
    (digit & 15) + 9 * (digit >> 6)
}
