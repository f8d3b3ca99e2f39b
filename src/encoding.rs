//! What bytes are as text. UTF-8 stays as it is; what editors, shells and old systems write becomes it.

use bytes::Bytes;

use crate::record::Text;

/// How the text of a whole file is encoded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Encoding {
    /// UTF-8, or single bytes: told apart line by line.
    Bytes,
    /// UTF-16 with the low byte first, as Windows writes it.
    Utf16Little,
    /// UTF-16 with the high byte first.
    Utf16Big,
}

/// What a file is that holds no text.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Unreadable {
    /// It is of a kind that is known.
    #[error("this is {0}, not text")]
    Known(&'static str),
    /// It holds too many bytes that no text has.
    #[error("this is not text")]
    Binary,
}

/// First bytes of files that people send by mistake.
const KINDS: [(&[u8], &str); 16] = [
    (b"PK\x03\x04", "a zip archive: unpack it first"),
    (b"7z\xbc\xaf\x27\x1c", "a 7-Zip archive: unpack it first"),
    (b"Rar!", "a RAR archive: unpack it first"),
    (b"\x04\x22\x4d\x18", "compressed with lz4: unpack it first"),
    (b"\x1f\x9d", "compressed with compress: unpack it first"),
    (b"\x1f\x8b", "compressed with gzip"),
    (b"\x28\xb5\x2f\xfd", "compressed with zstd"),
    (b"\xfd7zXZ\0", "compressed with xz"),
    (b"BZh", "compressed with bzip2"),
    (b"LPKSHHRH", "a journal of systemd: send what `journalctl --file FILE -o json` prints"),
    (b"ElfFile\0", "an event log of Windows: export it as text first"),
    (b"SQLite format 3\0", "a SQLite database"),
    (b"PAR1", "a Parquet file"),
    (b"%PDF-", "a PDF document"),
    (b"\x7fELF", "a program"),
    (b"\x89PNG", "an image"),
];
/// Bytes of a text that tell its encoding.
pub const SNIFFED_BYTES: usize = 4 << 10;
/// Of so many bytes at the start of a text at most one is a control character; line ends, tabs, colours and gaps do not count.
const CONTROL_RATIO: usize = 20;

/// What the first bytes of a file say that it is.
///
/// # Errors
/// What it is, where it is no text.
pub fn sniff(start: &[u8]) -> Result<Encoding, Unreadable> {
    if start.starts_with(b"\xff\xfe") {
        return Ok(Encoding::Utf16Little);
    }
    if start.starts_with(b"\xfe\xff") {
        return Ok(Encoding::Utf16Big);
    }
    if let Some((_, kind)) = KINDS.iter().find(|(magic, _)| start.starts_with(magic)) {
        return Err(Unreadable::Known(kind));
    }
    if start.get(257..262) == Some(b"ustar") {
        return Err(Unreadable::Known("a tar archive: unpack it first"));
    }
    let pairs = start.chunks_exact(2);
    let (all, [high, low]) = (pairs.len(), [0, 1].map(|at| pairs.clone().filter(|pair| pair[at] == 0).count()));
    // Most characters of a log are ASCII: every other byte is zero.
    if all > 1 && low * 10 >= all * 8 && high == 0 {
        return Ok(Encoding::Utf16Little);
    }
    if all > 1 && high * 10 >= all * 8 && low == 0 {
        return Ok(Encoding::Utf16Big);
    }
    // A file that was cut to nothing while a service wrote to it begins with a gap.
    let text = &start[start.iter().take_while(|byte| **byte == 0).count()..];
    let is_control = |byte: &&u8| **byte < b' ' && !b"\t\n\r\x08\x0b\x0c\x1b".contains(byte);
    let controls = text.iter().filter(is_control).count();
    if controls * CONTROL_RATIO > text.len() || text.is_empty() && !start.is_empty() {
        return Err(Unreadable::Binary);
    }
    Ok(Encoding::Bytes)
}

/// Turns pieces of a file into UTF-8, but for single bytes, which are looked at line by line.
#[derive(Debug, Default)]
pub(crate) struct Decoder {
    encoding: Option<Encoding>,
    /// What is not a whole character yet, or not enough to tell the encoding.
    held: Vec<u8>,
}

impl Decoder {
    pub(crate) fn decode(&mut self, piece: Bytes, is_end: bool) -> Bytes {
        let piece = if self.held.is_empty() { piece } else { [&self.held[..], &piece].concat().into() };
        self.held.clear();
        let encoding = match self.encoding {
            Some(encoding) => encoding,
            None if piece.len() < 4 && !is_end => {
                self.held.extend_from_slice(&piece);
                return Bytes::new();
            }
            None => {
                // The caller may read what is no text as such.
                let encoding = sniff(&piece[..piece.len().min(SNIFFED_BYTES)]).unwrap_or(Encoding::Bytes);
                self.encoding = Some(encoding);
                let mark =
                    [&b"\xef\xbb\xbf"[..], b"\xff\xfe", b"\xfe\xff"].into_iter().find(|mark| piece.starts_with(mark));
                return self.decode(piece.slice(mark.map_or(0, <[u8]>::len)..), is_end);
            }
        };
        let unit: fn([u8; 2]) -> u16 = match encoding {
            Encoding::Bytes => return piece,
            Encoding::Utf16Little => u16::from_le_bytes,
            Encoding::Utf16Big => u16::from_be_bytes,
        };
        let mut units: Vec<u16> = piece.chunks_exact(2).map(|pair| unit([pair[0], pair[1]])).collect();
        let mut whole = piece.len() / 2 * 2;
        if units.last().is_some_and(|last| (0xd800..0xdc00).contains(last)) && !is_end {
            units.pop();
            whole -= 2;
        }
        self.held.extend_from_slice(&piece[whole..]);
        String::from_utf16_lossy(&units).into()
    }
}

/// The bytes of a line as text. Where none of its characters above ASCII is UTF-8, they are of Windows-1252, which nearly all old
/// systems of the West wrote; where only some are broken, the others are kept. The carriage return at its end is none of it.
pub(crate) fn text(bytes: &Bytes) -> Text {
    let gap = bytes.iter().take_while(|byte| **byte == 0).count();
    let bytes = bytes.slice(gap..bytes.len() - usize::from(bytes.len() > gap && bytes.ends_with(b"\r")));
    if let Some(text) = Text::from_utf8(bytes.clone()) {
        return text;
    }
    let has_some = bytes.utf8_chunks().any(|chunk| !chunk.valid().is_ascii());
    if has_some {
        return String::from_utf8_lossy(&bytes).into_owned().into();
    }
    let text: String = bytes.iter().map(|byte| old(*byte)).collect();
    text.into()
}

/// A character of Windows-1252.
fn old(byte: u8) -> char {
    const HIGH: [char; 32] = [
        '€', '\u{fffd}', '‚', 'ƒ', '„', '…', '†', '‡', 'ˆ', '‰', 'Š', '‹', 'Œ', '\u{fffd}', 'Ž', '\u{fffd}',
        '\u{fffd}', '‘', '’', '“', '”', '•', '–', '—', '˜', '™', 'š', '›', 'œ', '\u{fffd}', 'ž', 'Ÿ',
    ];
    match byte {
        0x80..=0x9f => HIGH[usize::from(byte - 0x80)],
        _ => char::from(byte),
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn decoded(bytes: &[u8], piece: usize) -> String {
        let mut decoder = Decoder::default();
        let mut text = Vec::new();
        for piece in bytes.chunks(piece.max(1)) {
            text.extend_from_slice(&decoder.decode(Bytes::copy_from_slice(piece), false));
        }
        text.extend_from_slice(&decoder.decode(Bytes::new(), true));
        String::from_utf8(text).unwrap()
    }

    fn utf16(text: &str, mark: &[u8], bytes: fn(u16) -> [u8; 2]) -> Vec<u8> {
        mark.iter().copied().chain(text.encode_utf16().flat_map(bytes)).collect()
    }

    #[test]
    fn old_bytes_become_the_characters_that_they_were() {
        let text = |bytes: &'static [u8]| text(&Bytes::from_static(bytes)).as_str().to_owned();
        assert_eq!(text(b"Gr\xf6\xdfe 5 \x80"), "Größe 5 €");
        assert_eq!(text("Größe".as_bytes()), "Größe");
        assert_eq!(text(b"Gr\xc3\xb6\xc3"), "Grö\u{fffd}", "a text that was cut within a character");
        assert_eq!(text(b"\0\0\0after a gap"), "after a gap");
    }

    #[test]
    fn a_file_that_is_no_text_says_what_it_is() {
        assert!(sniff(b"PK\x03\x04\x14").unwrap_err().to_string().contains("zip"));
        assert_eq!(sniff(&[7, 1, 2, 3, 0, 0, 5, 200]), Err(Unreadable::Binary));
        assert_eq!(sniff(&[0; 64]), Err(Unreadable::Binary));
        for text in [&b""[..], b"\0\0\0\0one line\n", b"\x1b[32mINFO\x1b[0m x\n", "größer\n".as_bytes(), b"a"] {
            assert_eq!(sniff(text), Ok(Encoding::Bytes), "{text:?}");
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(256))]

        #[test]
        fn a_text_is_the_same_in_every_encoding_and_however_it_is_cut(text in "[ -~]{2}[ -~äß€😀]{0,40}", piece in 1_usize..9) {
            let marked = [&b"\xef\xbb\xbf"[..], text.as_bytes()].concat();
            prop_assert_eq!(&decoded(&marked, piece), &text);
            prop_assert_eq!(&decoded(&utf16(&text, b"\xff\xfe", u16::to_le_bytes), piece), &text);
            prop_assert_eq!(&decoded(&utf16(&text, b"\xfe\xff", u16::to_be_bytes), piece), &text);
        }
    }
}
