//! Byte-plane encoding of integers: the lowest byte of every number, then the next byte of every number, and so on up to the width of the
//! largest.
//!
//! Planes that look random are stored separately. They are incompressible, and would make the neighbouring planes compress worse.

use std::ops::Range;

/// The number of bytes sampled to decide whether a byte plane (the nth byte of every integer in a column) is too random to compress.
const SAMPLE: usize = 256;
/// Integer columns with fewer values than this are always treated as compressible, because the sample is too small.
const SAMPLE_MIN: usize = 24;

/// Output buffers for integers split into byte planes, where plane n holds the nth byte of every integer. Random-looking planes are kept
/// apart, because they do not compress.
#[derive(Debug, Default)]
pub(super) struct BytePlanes {
    pub(super) compressible: Vec<u8>,
    pub(super) incompressible: Vec<u8>,
}

/// Describes integers stored as byte planes (plane n holds the nth byte of every integer): the number of planes, and a mask of those stored
/// uncompressed. Bit 0 is the lowest plane.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct BytePlaneLayout {
    pub(super) bytes: u8,
    pub(super) incompressible_mask: u8,
}

/// Returns the number of significant bytes in `value`. Zero has none.
pub(super) fn width(value: u64) -> u8 {
    8 - (value.leading_zeros() / 8) as u8
}

fn byte(value: u64, plane: u8) -> u8 {
    (value >> (8 * plane)).to_le_bytes()[0]
}

/// Returns true if byte number `plane` of the values looks random, meaning that at least half of the sampled bytes are distinct. For random
/// bytes, about two thirds are.
fn is_incompressible(values: &[u64], plane: u8) -> bool {
    if values.len() < SAMPLE_MIN {
        return false;
    }
    let every = values.len().div_ceil(SAMPLE);
    let mut met = [0_u64; 4];
    let mut looked = 0;
    for value in values.iter().step_by(every) {
        let byte = byte(*value, plane);
        met[usize::from(byte / 64)] |= 1 << (byte % 64);
        looked += 1;
    }
    met.iter().map(|bits| bits.count_ones()).sum::<u32>() * 2 >= looked
}

impl BytePlanes {
    /// Appends `values` as byte planes: the lowest byte of every value, then the next byte of every value, and so on.
    pub(super) fn put(&mut self, values: &[u64]) -> BytePlaneLayout {
        let bytes = width(values.iter().fold(0, |all, value| all | value));
        let mut incompressible_mask = 0;
        for plane in 0..bytes {
            let into = if is_incompressible(values, plane) {
                incompressible_mask |= 1 << plane;
                &mut self.incompressible
            } else {
                &mut self.compressible
            };
            into.extend(values.iter().map(|value| byte(*value, plane)));
        }
        BytePlaneLayout { bytes, incompressible_mask }
    }

    pub(super) fn clear(&mut self) {
        self.compressible.clear();
        self.incompressible.clear();
    }
}

impl BytePlaneLayout {
    /// Validates a stored layout. Returns `None` for more than eight byte planes, or if the mask marks a plane that does not exist.
    pub(super) fn new(bytes: u8, incompressible_mask: u8) -> Option<Self> {
        (bytes <= 8 && u32::from(incompressible_mask) >> bytes == 0).then_some(Self { bytes, incompressible_mask })
    }

    /// Returns how many of each integer's bytes are stored in the compressible column and how many in the incompressible one.
    pub(super) fn counts(self) -> (usize, usize) {
        let noise = self.incompressible_mask.count_ones() as usize;
        (usize::from(self.bytes) - noise, noise)
    }

    /// Opens `count` integers whose compressible bytes start `packed` and whose incompressible bytes start `noise`. Returns `None` if
    /// either is too short.
    pub(super) fn read<'a>(self, packed: &'a [u8], noise: &'a [u8], count: usize) -> Option<BytePlaneIntegers<'a>> {
        let mut numbers = BytePlaneIntegers { planes: [&[]; 8], bytes: self.bytes, count };
        let (mut packed, mut noise) = (packed, noise);
        for plane in 0..self.bytes {
            let from = if self.incompressible_mask >> plane & 1 == 1 { &mut noise } else { &mut packed };
            numbers.planes[usize::from(plane)] = from.split_off(..count)?;
        }
        Some(numbers)
    }
}

/// Integers stored as one slice per byte position (byte planes), and reassembled on access.
#[derive(Clone, Copy, Debug)]
pub(super) struct BytePlaneIntegers<'a> {
    planes: [&'a [u8]; 8],
    bytes: u8,
    count: usize,
}

impl<'a> BytePlaneIntegers<'a> {
    pub(super) fn len(&self) -> usize {
        self.count
    }

    /// Returns the largest integer that fits in the stored byte width.
    pub(super) fn upper_bound(&self) -> u64 {
        u64::MAX.checked_shr(64 - 8 * u32::from(self.bytes)).unwrap_or(0)
    }

    #[inline]
    pub(super) fn get(&self, at: usize) -> u64 {
        let planes = self.planes[..usize::from(self.bytes)].iter();
        planes.rev().fold(0, |number, plane| number << 8 | u64::from(plane[at]))
    }

    pub(super) fn all(&self) -> Vec<u64> {
        // One plane at a time, so that the loop is vectorized.
        let mut all = vec![0; self.count];
        for (shift, plane) in (0..).step_by(8).zip(&self.planes[..usize::from(self.bytes)]) {
            all.iter_mut().zip(*plane).for_each(|(number, byte)| *number |= u64::from(*byte) << shift);
        }
        all
    }

    /// Returns the integers as a slice, if they are one byte each.
    pub(super) fn bytes(&self) -> Option<&'a [u8]> {
        (self.bytes == 1).then_some(self.planes[0])
    }

    /// Returns each integer plus `least`.
    pub(super) fn floats(&self, least: f64) -> Vec<f64> {
        const AT_ONCE: usize = 256;
        if self.bytes > 3 {
            return self.all().into_iter().map(|number| least + number as f64).collect();
        }
        let (mut floats, mut low, mut whole) = (Vec::with_capacity(self.count), [0; AT_ONCE], [0; AT_ONCE]);
        for start in (0..self.count).step_by(AT_ONCE) {
            let len = AT_ONCE.min(self.count - start);
            let [a, b, c] = [0, 1, 2].map(|plane| self.planes[plane].get(start..start + len).unwrap_or(&[0; AT_ONCE]));
            // Every CPU can vectorize these loops, because each only doubles the width, and the conversion is from `i32`.
            low.iter_mut().zip(a.iter().zip(b)).for_each(|(low, (a, b))| *low = u16::from(*a) | u16::from(*b) << 8);
            for (whole, (low, c)) in whole.iter_mut().zip(low.iter().zip(c)) {
                *whole = i32::from(*low) | i32::from(*c) << 16;
            }
            floats.extend(whole[..len].iter().map(|number| least + f64::from(*number)));
        }
        floats
    }

    /// Calls `met` with each integer in `range`. Has fast paths for integers of up to five bytes, which covers most columns.
    #[inline]
    pub(super) fn each(&self, range: Range<usize>, mut met: impl FnMut(u64)) {
        let [a, b, c, d, e] = [0, 1, 2, 3, 4].map(|plane| self.planes[plane].get(range.clone()).unwrap_or(&[]));
        let low = |a: u8, b: u8, c: u8, d: u8| u64::from(u32::from_le_bytes([a, b, c, d]));
        match self.bytes {
            1 => a.iter().for_each(|a| met(u64::from(*a))),
            2 => a.iter().zip(b).for_each(|(a, b)| met(low(*a, *b, 0, 0))),
            3 => a.iter().zip(b).zip(c).for_each(|((a, b), c)| met(low(*a, *b, *c, 0))),
            4 => a.iter().zip(b).zip(c.iter().zip(d)).for_each(|((a, b), (c, d))| met(low(*a, *b, *c, *d))),
            5 => {
                let all = a.iter().zip(b).zip(c.iter().zip(d)).zip(e);
                all.for_each(|(((a, b), (c, d)), e)| met(low(*a, *b, *c, *d) | u64::from(*e) << 32));
            }
            _ => range.for_each(|at| met(self.get(at))),
        }
    }

    /// Calls `met` with the position of each number equal to `wanted`.
    pub(super) fn positions_of(&self, wanted: u64, mut met: impl FnMut(usize)) {
        if width(wanted) > self.bytes {
            return;
        }
        if self.bytes == 0 {
            (0..self.count).for_each(met);
            return;
        }
        // Scan the lowest byte of each integer. It is the most likely to be random, and so yields the fewest candidates.
        for at in memchr::memchr_iter(byte(wanted, 0), self.planes[0]) {
            if self.get(at) == wanted {
                met(at);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn numbers_round_trip_through_byte_planes(
            values in prop_oneof![
                prop::collection::vec(any::<u64>(), 0..300),
                prop::collection::vec(0_u64..3, 0..300),
                (0_u32..64).prop_flat_map(|bits| prop::collection::vec(0..=u64::MAX >> bits, 1..300)),
            ],
            before in 0_usize..5,
        ) {
            let mut planes = BytePlanes { compressible: vec![7; before], incompressible: vec![7; 2 * before] };
            let layout = planes.put(&values);
            prop_assert_eq!(BytePlaneLayout::new(layout.bytes, layout.incompressible_mask), Some(layout));
            let (packed, noise) = layout.counts();
            prop_assert_eq!(planes.compressible.len() + planes.incompressible.len(), 3 * before + (packed + noise) * values.len());
            let read = layout.read(&planes.compressible[before..], &planes.incompressible[2 * before..], values.len()).unwrap();
            prop_assert_eq!(read.all(), values.clone());
            prop_assert_eq!(read.floats(7.0), Vec::from_iter(values.iter().map(|value| 7.0 + *value as f64)));
            for wanted in values.iter().copied().chain([0, 1, u64::MAX]) {
                let mut found = Vec::new();
                read.positions_of(wanted, |at| found.push(at));
                let held: Vec<usize> = (0..values.len()).filter(|at| values[*at] == wanted).collect();
                prop_assert_eq!(found, held);
            }
            prop_assert!(values.is_empty() || layout.bytes == 0 || layout.read(&[], &[], values.len()).is_none());
        }
    }

    #[test]
    fn random_planes_are_stored_separately() {
        let mut state = 1_u64;
        let mut random = || {
            state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            state >> 40
        };
        let values: Vec<u64> = (0..5_000).map(|at| (at / 1_000) << 16 | random() & 0xffff).collect();
        let mut planes = BytePlanes::default();
        assert_eq!(planes.put(&values), BytePlaneLayout { bytes: 3, incompressible_mask: 0b011 });
        assert_eq!((planes.compressible.len(), planes.incompressible.len()), (5_000, 10_000));
    }
}
