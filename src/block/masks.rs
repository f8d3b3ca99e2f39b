//! SIMD byte classification, 64 bytes at a time. Bit 0 of a mask corresponds to the first byte.

use wide::u8x16;

/// The number of bytes that one SIMD pass classifies, yielding one bit of a `u64` mask each.
pub(super) const WINDOW: usize = 64;

/// Returns a bit mask of the bytes for which `test` yields all ones.
#[inline(always)]
pub(super) fn mask(window: &[u8; WINDOW], test: impl Fn(u8x16) -> u8x16) -> u64 {
    let (lanes, _) = window.as_chunks::<16>();
    let bits = |lane: usize| u64::from(test(u8x16::from_array(lanes[lane])).to_bitmask()) << (16 * lane);
    bits(0) | bits(1) | bits(2) | bits(3)
}

/// Returns a SIMD mask of the lanes equal to `byte`.
#[inline(always)]
pub(super) fn is(bytes: u8x16, byte: u8) -> u8x16 {
    bytes.simd_eq(u8x16::splat(byte))
}

/// Returns a SIMD mask of the lanes in `first..=last`.
#[inline(always)]
pub(super) fn within(bytes: u8x16, first: u8, last: u8) -> u8x16 {
    let above = bytes - u8x16::splat(first);
    above.min(u8x16::splat(last - first)).simd_eq(above)
}

/// Returns a SIMD mask of the lanes that hold an ASCII letter.
#[inline(always)]
pub(super) fn ascii_letters(bytes: u8x16) -> u8x16 {
    within(bytes | u8x16::splat(0x20), b'a', b'z')
}

/// Iterates over the positions of the set bits, in ascending order.
#[inline]
pub(super) fn ones(mut mask: u64) -> impl Iterator<Item = usize> {
    std::iter::from_fn(move || {
        let at = mask.trailing_zeros() as usize;
        mask &= mask.checked_sub(1)?;
        Some(at)
    })
}

/// Returns one mask per 64-byte window, marking the bytes in `first..=last`.
#[inline]
pub(super) fn all_within(bytes: &[u8], first: u8, last: u8) -> impl Iterator<Item = u64> {
    let (windows, rest) = bytes.as_chunks();
    let rest = rest.iter().rev().fold(0, |mask, byte| mask << 1 | u64::from((first..=last).contains(byte)));
    windows.iter().map(move |window| mask(window, |bytes| within(bytes, first, last))).chain([rest])
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn simd_masks_match_a_scalar_loop(
            bytes in prop::collection::vec(any::<u8>(), 0..200),
            ends in any::<(u8, u8)>(),
        ) {
            let (first, last) = (ends.0.min(ends.1), ends.0.max(ends.1));
            let masks = all_within(&bytes, first, last).enumerate();
            let found = masks.flat_map(|(window, mask)| ones(mask).map(move |at| window * WINDOW + at));
            prop_assert!(found.eq((0..bytes.len()).filter(|at| (first..=last).contains(&bytes[*at]))));
        }
    }
}
