//! Bounds the runs of hexadecimal digits in stored values without decoding them. A block whose fields hold long IDs only as whole values
//! can be ruled out by its value filter, even by a search for part of a value.

use super::super::BlockError;
use super::{DIGITS_MAX, ValuesReader};

/// Returns an upper bound on the runs in the consecutive strings of `text` that end at `ends`.
pub(in super::super) fn longest_hex_run(text: &[u8], ends: &[u32]) -> usize {
    let (mut longest, mut start) = (DIGITS_MAX, 0);
    for end in ends.iter().map(|end| *end as usize) {
        if end - start > longest {
            longest =
                text[start..end].split(|byte| !byte.is_ascii_hexdigit()).map(<[u8]>::len).fold(longest, usize::max);
        }
        start = end;
    }
    longest
}

impl ValuesReader {
    /// Returns an upper bound on the runs in all values except the hex-encoded ones.
    pub(in super::super) fn longest_hex_run(&self) -> Result<usize, BlockError> {
        let in_strings = match self.templated_strings()? {
            Some(strings) => strings.longest_hex_run()?,
            None => self.texts().map(|texts| longest_hex_run(&texts.bytes, &texts.ends))?,
        };
        // Constants are stored among the encodings.
        let encodings = self.encodings()?;
        Ok(in_strings.max(longest_hex_run(encodings, &[encodings.len() as u32])))
    }
}
