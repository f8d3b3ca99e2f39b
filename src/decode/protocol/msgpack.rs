//! A zero-copy MessagePack tokenizer. It never allocates based on a declared length.

use std::ops::Range;

use bytes::Bytes;
use millpond_base::limits::JSON_DEPTH_MAX;
use millpond_base::record::SharedText;
use rmp::Marker;

use super::validate;
use crate::json::JsonText;
use crate::json::{JsonBuilder, JsonObjectMembers};

#[derive(Clone, Debug, PartialEq)]
pub(super) enum MsgpackToken {
    Nil,
    Bool(bool),
    Integer(i128),
    Float(f64),
    /// A string or binary value. Senders use them interchangeably.
    Bytes(Range<usize>),
    /// An extension value: its type byte, then its data.
    Extension(Range<usize>),
    List(u64),
    Map(u64),
}

impl MsgpackToken {
    /// Returns the number of nested values that follow this token: an array's items, or a map's keys and values.
    pub(super) fn child_count(&self) -> u64 {
        match self {
            Self::List(items) => *items,
            Self::Map(pairs) => 2 * pairs,
            Self::Nil | Self::Bool(_) | Self::Integer(_) | Self::Float(_) | Self::Bytes(_) | Self::Extension(_) => 0,
        }
    }
}

/// The most bytes that [`token_header`] needs: a marker and a 64-bit number.
pub(super) const TOKEN_HEADER_BYTES_MAX: usize = 9;

/// Returns the token at `at` and the offset of the next one, or `None` if the input ends inside it.
fn token(bytes: &[u8], at: usize) -> Option<(MsgpackToken, usize)> {
    token_header(bytes, at).filter(|(_, next)| *next <= bytes.len())
}

/// Parses the MessagePack token at `at` and returns it with the offset of the next one. The data of a string or extension may extend past
/// the input.
#[inline]
pub(super) fn token_header(bytes: &[u8], at: usize) -> Option<(MsgpackToken, usize)> {
    let first = at + 1;
    let number =
        |width: usize| Some(bytes.get(first..first + width)?.iter().fold(0, |all, byte| all << 8 | u64::from(*byte)));
    let sized = |width: usize, make: &dyn Fn(u64) -> MsgpackToken| Some((make(number(width)?), first + width));
    let unsigned = |width| sized(width, &|bits| MsgpackToken::Integer(bits.into()));
    let signed = |width: usize| {
        sized(width, &|bits| {
            MsgpackToken::Integer(((bits << (64 - 8 * width)).cast_signed() >> (64 - 8 * width)).into())
        })
    };
    // Reads a string, binary or extension token: a `width`-byte length, then that many bytes plus `more` (for an extension's type byte).
    let data = |width: usize, more: u8, make: fn(Range<usize>) -> MsgpackToken| {
        let end = (first + width + usize::from(more)).checked_add(usize::try_from(number(width)?).ok()?)?;
        Some((make(first + width..end), end))
    };
    match Marker::from_u8(*bytes.get(at)?) {
        Marker::Null | Marker::Reserved => Some((MsgpackToken::Nil, first)),
        Marker::True => Some((MsgpackToken::Bool(true), first)),
        Marker::False => Some((MsgpackToken::Bool(false), first)),
        Marker::FixPos(number) => Some((MsgpackToken::Integer(number.into()), first)),
        Marker::FixNeg(number) => Some((MsgpackToken::Integer(number.into()), first)),
        Marker::U8 => unsigned(1),
        Marker::U16 => unsigned(2),
        Marker::U32 => unsigned(4),
        Marker::U64 => unsigned(8),
        Marker::I8 => signed(1),
        Marker::I16 => signed(2),
        Marker::I32 => signed(4),
        Marker::I64 => signed(8),
        // Widen the `f32` through its decimal text, so that 0.1 does not become 0.10000000149.
        Marker::F32 => {
            sized(4, &|bits| MsgpackToken::Float(f32::from_bits(bits as u32).to_string().parse().unwrap_or(f64::NAN)))
        }
        Marker::F64 => sized(8, &|bits| MsgpackToken::Float(f64::from_bits(bits))),
        Marker::FixStr(length) => data(0, length, MsgpackToken::Bytes),
        Marker::Str8 | Marker::Bin8 => data(1, 0, MsgpackToken::Bytes),
        Marker::Str16 | Marker::Bin16 => data(2, 0, MsgpackToken::Bytes),
        Marker::Str32 | Marker::Bin32 => data(4, 0, MsgpackToken::Bytes),
        Marker::FixArray(items) => Some((MsgpackToken::List(items.into()), first)),
        Marker::Array16 => sized(2, &MsgpackToken::List),
        Marker::Array32 => sized(4, &MsgpackToken::List),
        Marker::FixMap(pairs) => Some((MsgpackToken::Map(pairs.into()), first)),
        Marker::Map16 => sized(2, &MsgpackToken::Map),
        Marker::Map32 => sized(4, &MsgpackToken::Map),
        Marker::FixExt1 => data(0, 2, MsgpackToken::Extension),
        Marker::FixExt2 => data(0, 3, MsgpackToken::Extension),
        Marker::FixExt4 => data(0, 5, MsgpackToken::Extension),
        Marker::FixExt8 => data(0, 9, MsgpackToken::Extension),
        Marker::FixExt16 => data(0, 17, MsgpackToken::Extension),
        Marker::Ext8 => data(1, 1, MsgpackToken::Extension),
        Marker::Ext16 => data(2, 1, MsgpackToken::Extension),
        Marker::Ext32 => data(4, 1, MsgpackToken::Extension),
    }
}

/// Skips MessagePack values from offset `at`, counting down `open`, the number still to skip. Returns `None` if the input ends first; the
/// call can then be resumed with the updated `at` and `open`.
pub(super) fn skip(bytes: &[u8], at: &mut usize, open: &mut u64) -> Option<()> {
    while *open > 0 {
        let (token, next) = token(bytes, *at)?;
        (*at, *open) = (next, (*open - 1).saturating_add(token.child_count()));
    }
    Some(())
}

/// A read position in a MessagePack body. Its methods return `None` on unexpected input.
#[derive(Clone, Copy, Debug)]
pub(super) struct MsgpackCursor<'b> {
    pub(super) body: &'b Bytes,
    pub(super) at: usize,
}

impl MsgpackCursor<'_> {
    pub(super) fn next(&mut self) -> Option<MsgpackToken> {
        let (token, next) = token(self.body, self.at)?;
        self.at = next;
        Some(token)
    }

    pub(super) fn peek(mut self) -> Option<MsgpackToken> {
        self.next()
    }

    /// Skips a value and returns a cursor at its start.
    pub(super) fn value(&mut self) -> Option<Self> {
        let before = *self;
        skip(self.body, &mut self.at, &mut 1).map(|()| before)
    }

    pub(super) fn bytes(&mut self) -> Option<Bytes> {
        if let MsgpackToken::Bytes(range) = self.next()? { Some(self.body.slice(range)) } else { None }
    }

    /// Reads any value as text. Nil yields `Some(None)`.
    pub(super) fn any(&mut self, depth: usize) -> Option<Option<JsonText>> {
        Some(Some(match self.next().filter(|_| depth <= JSON_DEPTH_MAX)? {
            MsgpackToken::Nil => return Some(None),
            MsgpackToken::Bool(truth) => JsonText::json(truth),
            MsgpackToken::Integer(number) => JsonText::json(number),
            MsgpackToken::Float(number) => JsonText::number(number),
            MsgpackToken::Bytes(range) => JsonText::string(validate::text(self.body, range)),
            MsgpackToken::Extension(range) => {
                JsonText::string(base64::Engine::encode(&base64::prelude::BASE64_STANDARD, &self.body[range]).into())
            }
            MsgpackToken::List(items) => {
                let mut list = JsonBuilder::list();
                (0..items).try_for_each(|_| self.any(depth + 1).map(|item| list.push(None, item.as_ref())))?;
                list.finish()
            }
            MsgpackToken::Map(pairs) => {
                let mut object = JsonBuilder::object();
                (0..pairs).try_for_each(|_| {
                    self.pair(depth + 1).map(|(name, value)| object.push(Some(&name), value.as_ref()))
                })?;
                object.finish()
            }
        }))
    }

    fn pair(&mut self, depth: usize) -> Option<(SharedText, Option<JsonText>)> {
        // Keys must not nest, because maps used as keys would double their escapes at each level.
        Some((self.any(depth.max(JSON_DEPTH_MAX))?.map(|name| name.text).unwrap_or_default(), self.any(depth)?))
    }

    /// Adds the pairs of a map to a document.
    pub(super) fn members(&mut self, document: &mut JsonObjectMembers) -> Option<()> {
        let MsgpackToken::Map(pairs) = self.next()? else { return None };
        (0..pairs).try_for_each(|_| self.pair(1).map(|(name, value)| document.push(name, value)))
    }
}
