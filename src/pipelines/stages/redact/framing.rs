//! Writes a message in Protobuf, MessagePack or CBOR as JSON, so that the detectors see its strings and keys.
//!
//! In the message, many lengths and tags are letters or digits, and join a secret to its neighbour. Other messages are sometimes in one of
//! these formats by chance, so this never replaces a search of the whole message.

use std::ops::Range;

const NESTING_MAX: usize = 16;
const REGISTRY_BYTES: usize = 5;
/// A longer path of a type is more likely a string of Avro, which is encoded alike.
const TYPE_PATH_MAX: u64 = 4;
const VARINT_BYTES_MAX: usize = 10;

/// Returns true if the bytes have a control character that logs do not have, or start like Protobuf's first field.
pub(super) fn has_framing(bytes: &[u8]) -> bool {
    let is_unusual = |byte: &u8| byte.is_ascii_control() && !byte.is_ascii_whitespace() && *byte != b'\x1b';
    bytes.starts_with(b"\n") || bytes.iter().any(is_unusual)
}

/// A message as JSON. Protobuf has no names, so it becomes a list of its strings.
#[derive(Default)]
pub(super) struct Document {
    pub(super) json: Vec<u8>,
    /// Where each string starts in `json`, and where it is in the message.
    places: Vec<(usize, Range<usize>)>,
    /// Set if a string was left out, because it is not UTF-8.
    pub(super) is_partial: bool,
}

impl Document {
    pub(super) fn of(bytes: &[u8]) -> Option<Self> {
        items(bytes, message_pack_item).or_else(|| items(bytes, cbor_item)).or_else(|| {
            let starts = [after_registry_header(bytes), after_length(bytes), Some(0)].into_iter().flatten();
            let fields = starts.filter(|at| has_framing(&bytes[*at..])).find_map(|at| fields(bytes, at))?;
            let mut document = Self { json: b"[\n".into(), ..Self::default() };
            document.add_fields(bytes, fields, NESTING_MAX);
            Some(document)
        })
    }

    /// Returns the parts of the message's strings that a span of `json` covers.
    pub(super) fn in_message(&self, span: Range<usize>) -> impl Iterator<Item = Range<usize>> {
        let first = self.places.partition_point(|(at, string)| at + string.len() <= span.start);
        let covered = self.places[first..].iter().take_while(move |(at, _)| *at < span.end);
        let parts = covered.map(move |(at, string)| {
            let place = |in_json: usize| string.start + in_json.saturating_sub(*at).min(string.len());
            place(span.start)..place(span.end)
        });
        parts.filter(|part| !part.is_empty())
    }

    /// A field is a message if it can be read as one and is not plain text.
    fn add_fields(&mut self, bytes: &[u8], outer: Vec<Range<usize>>, levels: usize) {
        for field in outer {
            let is_plain = !has_framing(&bytes[field.clone()]) && str::from_utf8(&bytes[field.clone()]).is_ok();
            match (levels > 0 && !is_plain).then(|| fields(&bytes[..field.end], field.start)).flatten() {
                Some(inner) => self.add_fields(bytes, inner, levels - 1),
                None => {
                    self.add_string(bytes, field);
                    self.json.extend(b",\n");
                }
            }
        }
    }

    /// Spaces take the place of escapes, which would move the text.
    fn add_string(&mut self, bytes: &[u8], string: Range<usize>) {
        let is_text = str::from_utf8(&bytes[string.clone()]).is_ok();
        let string = if is_text { string } else { string.start..string.start };
        self.is_partial |= !is_text;
        let plain = |byte: &u8| if byte.is_ascii_control() || b"\"\\".contains(byte) { b' ' } else { *byte };
        self.json.push(b'"');
        self.places.push((self.json.len(), string.clone()));
        self.json.extend(bytes[string].iter().map(plain).chain(*b"\""));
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

/// Returns a number and its end.
fn varint(bytes: &[u8], at: usize) -> Option<(u64, usize)> {
    let end = at + 1 + bytes.get(at..)?.iter().take(VARINT_BYTES_MAX).position(u8::is_ascii)?;
    Some((bytes[at..end].iter().rev().fold(0, |number, byte| number << 7 | u64::from(byte & 0x7f)), end))
}

fn payload(bytes: &[u8], start: usize, length: u64) -> Option<Range<usize>> {
    Some(start..start.checked_add(length.try_into().ok()?)?).filter(|payload| payload.end <= bytes.len())
}

/// Reads Protobuf from `at` to the end, and returns the content of each field that has a length.
fn fields(bytes: &[u8], mut at: usize) -> Option<Vec<Range<usize>>> {
    let mut fields = Vec::new();
    while at < bytes.len() {
        let (tag, start) = varint(bytes, at).filter(|(tag, _)| tag >> 3 > 0)?;
        at = match tag & 7 {
            0 => varint(bytes, start)?.1,
            1 => payload(bytes, start, 8)?.end,
            5 => payload(bytes, start, 4)?.end,
            2 => {
                let (length, start) = varint(bytes, start)?;
                fields.push_mut(payload(bytes, start, length)?).end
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
fn items(bytes: &[u8], read: ItemReader) -> Option<Document> {
    let (mut document, mut open, mut at) = (Document::default(), Vec::<Open>::new(), 0);
    while at < bytes.len() {
        let (item, size) = read(&bytes[at..])?;
        match (open.last_mut(), &item) {
            (Some(outer @ Open { items: None, .. }), Item::End) => outer.items = Some(outer.read),
            (_, Item::End) | (None, Item::String(_) | Item::Other(_)) => return None,
            (Some(Open { is_map, read, .. }), _) => {
                // A line break keeps a pattern from running on into the next value.
                let separator = if *is_map && *read % 2 == 1 { ":" } else { ",\n" };
                document.json.extend(if *read > 0 { separator } else { "\n" }.bytes());
                *read += 1;
            }
            (None, _) => {}
        }
        at += size;
        match item {
            Item::String(length) => {
                let string = payload(bytes, at, length)?;
                at = string.end;
                document.add_string(bytes, string);
            }
            Item::Other(length) => {
                at = payload(bytes, at, length)?.end;
                document.json.push(b'0');
            }
            Item::Array(items) | Item::Map(items) => {
                let is_map = matches!(item, Item::Map(_));
                document.json.push(if is_map { b'{' } else { b'[' });
                open.push(Open { is_map, items, read: 0 });
            }
            Item::End => {}
        }
        while let Some(Open { is_map, .. }) = open.pop_if(|it| it.items == Some(it.read)) {
            document.json.push(if is_map { b'}' } else { b']' });
        }
    }
    open.is_empty().then_some(document)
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
