//! Finds the strings of a message in a binary format, without its schema.
//!
//! Many lengths and tags are letters or digits, and join a secret to its neighbour. Many numbers read as text.

use std::ops::Range;

const NESTING_MAX: usize = 16;
/// A schema registry's header: a zero, and the schema's number.
const REGISTRY_BYTES: usize = 5;
const VARINT_BYTES_MAX: usize = 10;

/// Returns false for the control characters that logs do not have.
pub(super) fn is_in_text(byte: u8) -> bool {
    !byte.is_ascii_control() || byte.is_ascii_whitespace() || byte == b'\x1b'
}

/// Returns true if the bytes have a control character, or start like Protobuf's first field.
pub(super) fn has_framing(bytes: &[u8]) -> bool {
    bytes.starts_with(b"\n") || !bytes.iter().all(|byte| is_in_text(*byte))
}

/// The parts of a message that may be strings.
pub(super) struct Strings {
    pub(super) ranges: Vec<Range<usize>>,
    /// Set if the format is certain, so that no text is elsewhere. Other messages can be read as Protobuf by chance.
    pub(super) are_all: bool,
}

/// Returns `None` if the message seems to be text.
pub(super) fn strings(bytes: &[u8]) -> Option<Strings> {
    if let Some(ranges) = items(bytes, message_pack_item).or_else(|| items(bytes, cbor_item)) {
        return Some(Strings { ranges, are_all: true });
    }
    has_framing(bytes).then_some(())?;
    // In a registry's header for Protobuf, the path of a message type follows. That of the first type is a zero.
    let has_header = bytes[0] == 0 && bytes.get(REGISTRY_BYTES) == Some(&0);
    let protobuf = fields(bytes, if has_header { REGISTRY_BYTES + 1 } else { 0 }, NESTING_MAX);
    let may_be_avro = || (has_header || protobuf.is_none()) && !bytes.iter().all(|byte| is_in_text(*byte));
    let avro = may_be_avro().then(|| avro_strings(bytes));
    let ranges = [protobuf, avro].into_iter().flatten().reduce(|one, other| [one, other].concat())?;
    Some(Strings { ranges, are_all: false })
}

/// Avro does not say which values are strings, so this takes every number for a length, unless that would cut a string of digits.
/// Lengths from 2 KiB on are left out, because text has too many of them.
fn avro_strings(bytes: &[u8]) -> Vec<Range<usize>> {
    let lengths = (0..bytes.len())
        .filter_map(|at| varint(bytes, at).filter(|(_, end)| *end == at + 1 || *end == at + 2 && bytes[at + 1] < b' '));
    let lengths = lengths.filter(|(number, _)| number.is_multiple_of(2));
    let mut strings = Vec::from_iter(lengths.filter_map(|(number, start)| payload(bytes, start, number / 2)));
    let mut is_inner = vec![false; bytes.len() + 1];
    for string in strings.iter().filter(|string| !string.is_empty() && !bytes[string.start - 1].is_ascii_digit()) {
        if bytes[string.clone()].iter().all(u8::is_ascii_digit) {
            is_inner[string.start + 1..string.end].fill(true);
        }
    }
    strings.retain(|string| !is_inner[string.start] && !is_inner[string.end]);
    strings
}

/// Returns true if the bytes between two strings are only the head of the second, which has `length` bytes.
pub(super) fn is_head(between: &[u8], length: usize) -> bool {
    match between {
        [_] => true,
        // The value of an entry of a map in Protobuf, which may be wrapped in a message.
        [0x12, rest @ ..] => rest.len() <= 5,
        [_, _] | [_, _, _] => length >= 24,
        _ => false,
    }
}

/// Returns a number and its end.
fn varint(bytes: &[u8], at: usize) -> Option<(u64, usize)> {
    let end = at + 1 + bytes.get(at..)?.iter().take(VARINT_BYTES_MAX).position(u8::is_ascii)?;
    Some((bytes[at..end].iter().rev().fold(0, |number, byte| number << 7 | u64::from(byte & 0x7f)), end))
}

fn payload(bytes: &[u8], start: usize, length: u64) -> Option<Range<usize>> {
    Some(start..start.checked_add(length.try_into().ok()?)?).filter(|payload| payload.end <= bytes.len())
}

/// Reads Protobuf's fields from `at` to the end. A field is a message if it can be read as one and is not plain text.
fn fields(bytes: &[u8], mut at: usize, levels: usize) -> Option<Vec<Range<usize>>> {
    let mut strings = Vec::new();
    while at < bytes.len() {
        let (tag, start) = varint(bytes, at).filter(|(tag, _)| tag >> 3 > 0)?;
        at = match tag & 7 {
            0 => varint(bytes, start)?.1,
            1 => payload(bytes, start, 8)?.end,
            5 => payload(bytes, start, 4)?.end,
            2 => {
                let (length, start) = varint(bytes, start)?;
                let field = payload(bytes, start, length)?;
                let is_text = || str::from_utf8(&bytes[field.clone()]).is_ok_and(|text| !has_framing(text.as_bytes()));
                let inner = (levels > 0 && !is_text()).then(|| fields(&bytes[..field.end], start, levels - 1));
                strings.extend(inner.flatten().unwrap_or_else(|| vec![field.clone()]));
                field.end
            }
            _ => return None,
        };
    }
    Some(strings)
}

/// What follows the head of an item in MessagePack or CBOR.
enum Item {
    String(u64),
    /// So many bytes that are not text.
    Other(u64),
    /// So many items, or all up to an end.
    Items(Option<u64>),
    End,
}

/// Reads the head of an item, and returns its size too.
type ItemReader = fn(&[u8]) -> Option<(Item, usize)>;

/// Reads maps and arrays up to the end.
fn items(bytes: &[u8], read: ItemReader) -> Option<Vec<Range<usize>>> {
    let (mut strings, mut open, mut at) = (Vec::new(), Vec::<Option<u64>>::new(), 0);
    while at < bytes.len() {
        let (item, size) = read(&bytes[at..])?;
        match (open.last_mut(), &item) {
            (Some(Some(left)), _) => *left -= 1,
            (Some(None), _) | (None, Item::Items(_)) => {}
            (None, _) => return None,
        }
        at += size;
        match item {
            Item::String(length) => {
                strings.push(payload(bytes, at, length)?);
                at += length as usize;
            }
            Item::Other(length) => at = payload(bytes, at, length)?.end,
            Item::Items(count) => open.push(count),
            Item::End => drop(open.pop_if(|count| count.is_none())?),
        }
        while open.pop_if(|left| *left == Some(0)).is_some() {}
    }
    open.is_empty().then_some(strings)
}

/// Returns the big-endian number of `size` bytes after the first, and the size of both.
fn argument(head: &[u8], size: usize) -> Option<(u64, usize)> {
    Some((head.get(1..=size)?.iter().fold(0, |number, byte| number << 8 | u64::from(*byte)), 1 + size))
}

fn message_pack_item(head: &[u8]) -> Option<(Item, usize)> {
    let sized = |size, item: fn(u64) -> Item| argument(head, size).map(|(number, size)| (item(number), size));
    let item = match head[0] {
        ..0x80 | 0xc0 | 0xc2 | 0xc3 | 0xe0.. => Item::Other(0),
        first @ 0x80..0x90 => Item::Items(Some(2 * u64::from(first - 0x80))),
        first @ 0x90..0xa0 => Item::Items(Some((first - 0x90).into())),
        first @ 0xa0..0xc0 => Item::String((first - 0xa0).into()),
        0xc1 => return None,
        first @ 0xc4..=0xc6 => return sized(1 << (first - 0xc4), Item::String),
        // An extension may hold anything.
        first @ 0xc7..=0xc9 => return sized(1 << (first - 0xc7), |length| Item::String(length + 1)),
        first @ 0xd4..=0xd8 => Item::String(1 + (1 << (first - 0xd4))),
        first @ 0xca..=0xd3 => Item::Other(1 << (first & 3)),
        first @ 0xd9..=0xdb => return sized(1 << (first - 0xd9), Item::String),
        first @ (0xdc | 0xdd) => return sized(2 << (first & 1), |count| Item::Items(Some(count))),
        first @ (0xde | 0xdf) => return sized(2 << (first & 1), |count| Item::Items(Some(2 * count))),
    };
    Some((item, 1))
}

fn cbor_item(head: &[u8]) -> Option<(Item, usize)> {
    let (major, minor) = (head[0] >> 5, head[0] & 0x1f);
    let (number, size) = match (major, minor) {
        (_, ..24) => (minor.into(), 1),
        (_, 24..28) => argument(head, 1 << (minor - 24))?,
        (2..=5, 31) => return Some((Item::Items(None), 1)),
        (7, 31) => return Some((Item::End, 1)),
        _ => return None,
    };
    let item = match major {
        2 | 3 => Item::String(number),
        4 => Item::Items(Some(number)),
        5 => Item::Items(Some(number.checked_mul(2)?)),
        // A tag precedes its item.
        6 => Item::Items(Some(1)),
        _ => Item::Other(0),
    };
    Some((item, size))
}
