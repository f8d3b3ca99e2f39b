//! Finds the strings of a message in a binary format, without its schema.
//!
//! Many lengths and tags are letters or digits, and join a secret to its neighbour. Many numbers read as text.

use std::ops::Range;

const NESTING_MAX: usize = 16;
const REGISTRY_BYTES: usize = 5;
/// A longer path is more likely a string of Avro, which is encoded alike.
const TYPE_PATH_MAX: u64 = 4;
const VARINT_BYTES_MAX: usize = 10;

/// Returns false for the control characters that logs do not have.
fn is_in_text(byte: u8) -> bool {
    !byte.is_ascii_control() || byte.is_ascii_whitespace() || byte == b'\x1b'
}

pub(super) fn is_text(bytes: &[u8]) -> bool {
    bytes.iter().all(|byte| is_in_text(*byte)) && str::from_utf8(bytes).is_ok()
}

/// Returns true if the bytes have a control character, or start like Protobuf's first field.
pub(super) fn has_framing(bytes: &[u8]) -> bool {
    bytes.starts_with(b"\n") || !bytes.iter().all(|byte| is_in_text(*byte))
}

/// What can be told of a message. Other formats and text sometimes have a layout by chance, so it never replaces a search of the whole.
#[derive(Default)]
pub(super) struct Layout {
    pub(super) strings: Vec<Range<usize>>,
    /// Avro does not say which values are strings, so every number is taken for a length. Most of these are wrong.
    pub(super) guesses: Vec<Range<usize>>,
    /// The maps as JSON, in which keys are searched as in any line.
    pub(super) json: Vec<u8>,
    /// Where strings of the message start in `json`, in ascending order.
    pub(super) places: Vec<(usize, Range<usize>)>,
}

impl Layout {
    /// Returns `None` if the message seems to be text.
    pub(super) fn of(bytes: &[u8]) -> Option<Self> {
        if let Some(layout) = items(bytes, message_pack_item).or_else(|| items(bytes, cbor_item)) {
            return Some(layout);
        }
        let headers = [after_registry_header(bytes), after_length(bytes), Some(0)];
        let protobuf =
            headers.into_iter().flatten().filter(|at| has_framing(&bytes[*at..])).find_map(|at| fields(bytes, at));
        let mut layout = Self::default();
        protobuf.iter().for_each(|fields| layout.add_fields(bytes, fields, NESTING_MAX));
        let has_control = !bytes.iter().all(|byte| is_in_text(*byte));
        // Avro can be read as Protobuf by chance.
        if has_control && !layout.strings.iter().any(|string| is_text(&bytes[string.clone()])) {
            layout.guesses = avro_strings(bytes);
        }
        (has_control || protobuf.is_some()).then_some(layout)
    }

    /// A field is a message if it can be read as one and is not plain text. One with the fields 1 and 2 is an entry of a map.
    fn add_fields(&mut self, bytes: &[u8], outer: &[(u64, Range<usize>)], levels: usize) {
        for (_, field) in outer {
            let is_plain = is_text(&bytes[field.clone()]) && !has_framing(&bytes[field.clone()]);
            let Some(inner) = (levels > 0 && !is_plain).then(|| fields(&bytes[..field.end], field.start)).flatten()
            else {
                self.strings.push(field.clone());
                continue;
            };
            let known = self.strings.len();
            self.add_fields(bytes, &inner, levels - 1);
            // Text that starts with a line break may be read as a message by chance.
            self.strings.extend(is_text(&bytes[field.clone()]).then(|| field.clone()));
            if let ([(1, key), (2, _)], [first, value, ..]) = (&inner[..], &self.strings[known..])
                && key == first
            {
                for (mark, string) in [(b'{', key.clone()), (b':', value.clone())] {
                    self.json.push(mark);
                    self.quote(bytes, string);
                }
                self.json.extend(b"} ");
            }
        }
    }

    fn quote(&mut self, bytes: &[u8], string: Range<usize>) {
        let plain = |byte: &u8| if byte.is_ascii_control() || b"\"\\".contains(byte) { b'_' } else { *byte };
        self.json.push(b'"');
        self.places.push((self.json.len(), string.clone()));
        self.json.extend(bytes[string].iter().map(plain).chain([b'"']));
    }
}

/// A schema registry's header has a zero, the schema's number, and for Protobuf the path of the message's type.
fn after_registry_header(bytes: &[u8]) -> Option<usize> {
    let (steps, at) = varint(bytes, REGISTRY_BYTES).filter(|(steps, _)| bytes[0] == 0 && steps / 2 <= TYPE_PATH_MAX)?;
    (0..steps / 2).try_fold(at, |at, _| Some(varint(bytes, at)?.1))
}

fn after_length(bytes: &[u8]) -> Option<usize> {
    varint(bytes, 0).filter(|(length, at)| *length == (bytes.len() - at) as u64).map(|(_, at)| at)
}

/// Only strings below 64 bytes, whose length is one byte.
fn avro_strings(bytes: &[u8]) -> Vec<Range<usize>> {
    let lengths = bytes.iter().zip(1..).filter(|(byte, _)| byte.is_ascii() && byte.is_multiple_of(2));
    lengths.filter_map(|(byte, start)| payload(bytes, start, (byte / 2).into())).collect()
}

/// Returns a number and its end.
fn varint(bytes: &[u8], at: usize) -> Option<(u64, usize)> {
    let end = at + 1 + bytes.get(at..)?.iter().take(VARINT_BYTES_MAX).position(u8::is_ascii)?;
    Some((bytes[at..end].iter().rev().fold(0, |number, byte| number << 7 | u64::from(byte & 0x7f)), end))
}

fn payload(bytes: &[u8], start: usize, length: u64) -> Option<Range<usize>> {
    Some(start..start.checked_add(length.try_into().ok()?)?).filter(|payload| payload.end <= bytes.len())
}

/// Reads Protobuf from `at` to the end, and returns the number and the content of each field that has a length.
fn fields(bytes: &[u8], mut at: usize) -> Option<Vec<(u64, Range<usize>)>> {
    let mut fields = Vec::new();
    while at < bytes.len() {
        let (tag, start) = varint(bytes, at).filter(|(tag, _)| tag >> 3 > 0)?;
        at = match tag & 7 {
            0 => varint(bytes, start)?.1,
            1 => payload(bytes, start, 8)?.end,
            5 => payload(bytes, start, 4)?.end,
            2 => {
                let (length, start) = varint(bytes, start)?;
                fields.push_mut((tag >> 3, payload(bytes, start, length)?)).1.end
            }
            _ => return None,
        };
    }
    Some(fields)
}

/// What follows the head of an item in MessagePack or CBOR.
enum Item {
    String(u64),
    /// So many bytes that are not text.
    Other(u64),
    /// So many items, or all up to an end.
    Array(Option<u64>),
    /// The same, with two items for each entry.
    Map(Option<u64>),
    End,
}

/// An array or a map that has not ended.
struct Open {
    is_map: bool,
    items: Option<u64>,
    read: u64,
}

/// Reads the head of an item, and returns its size too.
type ItemReader = fn(&[u8]) -> Option<(Item, usize)>;

/// Reads maps and arrays up to the end.
fn items(bytes: &[u8], read: ItemReader) -> Option<Layout> {
    let (mut layout, mut open, mut at) = (Layout::default(), Vec::<Open>::new(), 0);
    while at < bytes.len() {
        let (item, size) = read(&bytes[at..])?;
        match (open.last_mut(), &item) {
            (Some(outer @ Open { items: None, .. }), Item::End) => outer.items = Some(outer.read),
            (_, Item::End) | (None, Item::String(_) | Item::Other(_)) => return None,
            (Some(Open { is_map, read, .. }), _) => {
                layout.json.extend((*read > 0).then_some(if *is_map && *read % 2 == 1 { b':' } else { b',' }));
                *read += 1;
            }
            (None, _) => {}
        }
        at += size;
        match item {
            Item::String(length) => {
                let string = payload(bytes, at, length)?;
                at = layout.strings.push_mut(string.clone()).end;
                layout.quote(bytes, string);
            }
            Item::Other(length) => {
                at = payload(bytes, at, length)?.end;
                layout.json.push(b'0');
            }
            Item::Array(items) | Item::Map(items) => {
                let is_map = matches!(item, Item::Map(_));
                layout.json.push(if is_map { b'{' } else { b'[' });
                open.push(Open { is_map, items, read: 0 });
            }
            Item::End => {}
        }
        while let Some(Open { is_map, .. }) = open.pop_if(|it| it.items == Some(it.read)) {
            layout.json.push(if is_map { b'}' } else { b']' });
        }
    }
    open.is_empty().then_some(layout)
}

/// Returns the big-endian number of `size` bytes after the first, and the size of both.
fn argument(head: &[u8], size: usize) -> Option<(u64, usize)> {
    Some((head.get(1..=size)?.iter().fold(0, |number, byte| number << 8 | u64::from(*byte)), 1 + size))
}

fn message_pack_item(head: &[u8]) -> Option<(Item, usize)> {
    let sized = |size, item: fn(u64) -> Item| argument(head, size).map(|(number, size)| (item(number), size));
    let item = match head[0] {
        ..0x80 | 0xc0 | 0xc2 | 0xc3 | 0xe0.. => Item::Other(0),
        first @ 0x80..0x90 => Item::Map(Some(2 * u64::from(first - 0x80))),
        first @ 0x90..0xa0 => Item::Array(Some((first - 0x90).into())),
        first @ 0xa0..0xc0 => Item::String((first - 0xa0).into()),
        0xc1 => return None,
        first @ 0xc4..=0xc6 => return sized(1 << (first - 0xc4), Item::String),
        // An extension may hold anything.
        first @ 0xc7..=0xc9 => return sized(1 << (first - 0xc7), |length| Item::String(length + 1)),
        first @ 0xd4..=0xd8 => Item::String(1 + (1 << (first - 0xd4))),
        first @ 0xca..=0xd3 => Item::Other(1 << (first & 3)),
        first @ 0xd9..=0xdb => return sized(1 << (first - 0xd9), Item::String),
        first @ (0xdc | 0xdd) => return sized(2 << (first & 1), |count| Item::Array(Some(count))),
        first @ (0xde | 0xdf) => return sized(2 << (first & 1), |count| Item::Map(Some(2 * count))),
    };
    Some((item, 1))
}

fn cbor_item(head: &[u8]) -> Option<(Item, usize)> {
    let (major, minor) = (head[0] >> 5, head[0] & 0x1f);
    let (number, size) = match (major, minor) {
        (_, ..24) => (minor.into(), 1),
        (_, 24..28) => argument(head, 1 << (minor - 24))?,
        (2..=4, 31) => return Some((Item::Array(None), 1)),
        (5, 31) => return Some((Item::Map(None), 1)),
        (7, 31) => return Some((Item::End, 1)),
        _ => return None,
    };
    let item = match major {
        2 | 3 => Item::String(number),
        4 => Item::Array(Some(number)),
        5 => Item::Map(Some(number.checked_mul(2)?)),
        // A tag precedes its item.
        6 => Item::Array(Some(1)),
        _ => Item::Other(0),
    };
    Some((item, size))
}
