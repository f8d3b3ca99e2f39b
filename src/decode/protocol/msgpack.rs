//! A zero-copy MessagePack tokenizer. It never allocates based on a declared length.

use std::ops::Range;

use bytes::Bytes;
use millpond_base::limits::JSON_DEPTH_MAX;
use millpond_base::record::Text;
use rmp::Marker;

use super::judge;
use crate::json::Any;
use crate::json::{Document, Nested};

#[derive(Clone, Debug, PartialEq)]
pub(super) enum Token {
    Nil,
    Truth(bool),
    Whole(i128),
    Real(f64),
    /// A string or binary value. Senders use them interchangeably.
    Bytes(Range<usize>),
    /// An extension value: its type byte, then its data.
    Extension(Range<usize>),
    List(u64),
    Map(u64),
}

impl Token {
    /// Returns the number of child values that follow.
    pub(super) fn inner(&self) -> u64 {
        match self {
            Self::List(items) => *items,
            Self::Map(pairs) => 2 * pairs,
            Self::Nil | Self::Truth(_) | Self::Whole(_) | Self::Real(_) | Self::Bytes(_) | Self::Extension(_) => 0,
        }
    }
}

/// The most bytes that [`head`] needs: a marker and a 64-bit number.
pub(super) const HEAD_BYTES_MAX: usize = 9;

/// Returns the token at `at` and the offset of the next one, or `None` if the input ends inside it.
fn token(bytes: &[u8], at: usize) -> Option<(Token, usize)> {
    head(bytes, at).filter(|(_, next)| *next <= bytes.len())
}

/// Like `token`, but the data of a string or extension may extend past the input.
#[inline]
pub(super) fn head(bytes: &[u8], at: usize) -> Option<(Token, usize)> {
    let first = at + 1;
    let number =
        |width: usize| Some(bytes.get(first..first + width)?.iter().fold(0, |all, byte| all << 8 | u64::from(*byte)));
    let sized = |width: usize, make: &dyn Fn(u64) -> Token| Some((make(number(width)?), first + width));
    let unsigned = |width| sized(width, &|bits| Token::Whole(bits.into()));
    let signed = |width: usize| {
        sized(width, &|bits| Token::Whole(((bits << (64 - 8 * width)).cast_signed() >> (64 - 8 * width)).into()))
    };
    // Reads data whose length is a `width`-byte prefix plus `more`.
    let data = |width: usize, more: u8, make: fn(Range<usize>) -> Token| {
        let end = (first + width + usize::from(more)).checked_add(usize::try_from(number(width)?).ok()?)?;
        Some((make(first + width..end), end))
    };
    match Marker::from_u8(*bytes.get(at)?) {
        Marker::Null | Marker::Reserved => Some((Token::Nil, first)),
        Marker::True => Some((Token::Truth(true), first)),
        Marker::False => Some((Token::Truth(false), first)),
        Marker::FixPos(number) => Some((Token::Whole(number.into()), first)),
        Marker::FixNeg(number) => Some((Token::Whole(number.into()), first)),
        Marker::U8 => unsigned(1),
        Marker::U16 => unsigned(2),
        Marker::U32 => unsigned(4),
        Marker::U64 => unsigned(8),
        Marker::I8 => signed(1),
        Marker::I16 => signed(2),
        Marker::I32 => signed(4),
        Marker::I64 => signed(8),
        // Convert through decimal text, so that 0.1 stays 0.1.
        Marker::F32 => {
            sized(4, &|bits| Token::Real(f32::from_bits(bits as u32).to_string().parse().unwrap_or(f64::NAN)))
        }
        Marker::F64 => sized(8, &|bits| Token::Real(f64::from_bits(bits))),
        Marker::FixStr(length) => data(0, length, Token::Bytes),
        Marker::Str8 | Marker::Bin8 => data(1, 0, Token::Bytes),
        Marker::Str16 | Marker::Bin16 => data(2, 0, Token::Bytes),
        Marker::Str32 | Marker::Bin32 => data(4, 0, Token::Bytes),
        Marker::FixArray(items) => Some((Token::List(items.into()), first)),
        Marker::Array16 => sized(2, &Token::List),
        Marker::Array32 => sized(4, &Token::List),
        Marker::FixMap(pairs) => Some((Token::Map(pairs.into()), first)),
        Marker::Map16 => sized(2, &Token::Map),
        Marker::Map32 => sized(4, &Token::Map),
        Marker::FixExt1 => data(0, 2, Token::Extension),
        Marker::FixExt2 => data(0, 3, Token::Extension),
        Marker::FixExt4 => data(0, 5, Token::Extension),
        Marker::FixExt8 => data(0, 9, Token::Extension),
        Marker::FixExt16 => data(0, 17, Token::Extension),
        Marker::Ext8 => data(1, 1, Token::Extension),
        Marker::Ext16 => data(2, 1, Token::Extension),
        Marker::Ext32 => data(4, 1, Token::Extension),
    }
}

/// Skips `open` values. Returns `None` if the input ends first; the call can then be resumed with the updated `at` and `open`.
pub(super) fn skip(bytes: &[u8], at: &mut usize, open: &mut u64) -> Option<()> {
    while *open > 0 {
        let (token, next) = token(bytes, *at)?;
        (*at, *open) = (next, (*open - 1).saturating_add(token.inner()));
    }
    Some(())
}

/// A position in a body. Its methods return `None` on unexpected input.
#[derive(Clone, Copy, Debug)]
pub(super) struct Cursor<'b> {
    pub(super) body: &'b Bytes,
    pub(super) at: usize,
}

impl Cursor<'_> {
    pub(super) fn next(&mut self) -> Option<Token> {
        let (token, next) = token(self.body, self.at)?;
        self.at = next;
        Some(token)
    }

    pub(super) fn peek(mut self) -> Option<Token> {
        self.next()
    }

    /// Skips a value and returns a cursor at its start.
    pub(super) fn value(&mut self) -> Option<Self> {
        let before = *self;
        skip(self.body, &mut self.at, &mut 1).map(|()| before)
    }

    pub(super) fn bytes(&mut self) -> Option<Bytes> {
        if let Token::Bytes(range) = self.next()? { Some(self.body.slice(range)) } else { None }
    }

    /// Reads any value as text. Nil yields `Some(None)`.
    pub(super) fn any(&mut self, depth: usize) -> Option<Option<Any>> {
        Some(Some(match self.next().filter(|_| depth <= JSON_DEPTH_MAX)? {
            Token::Nil => return Some(None),
            Token::Truth(truth) => Any::json(truth),
            Token::Whole(number) => Any::json(number),
            Token::Real(number) => Any::number(number),
            Token::Bytes(range) => Any::string(judge::text(self.body, range)),
            Token::Extension(range) => {
                Any::string(base64::Engine::encode(&base64::prelude::BASE64_STANDARD, &self.body[range]).into())
            }
            Token::List(items) => {
                let mut list = Nested::list();
                (0..items).try_for_each(|_| self.any(depth + 1).map(|item| list.push(None, item.as_ref())))?;
                list.finish()
            }
            Token::Map(pairs) => {
                let mut object = Nested::object();
                (0..pairs).try_for_each(|_| {
                    self.pair(depth + 1).map(|(name, value)| object.push(Some(&name), value.as_ref()))
                })?;
                object.finish()
            }
        }))
    }

    fn pair(&mut self, depth: usize) -> Option<(Text, Option<Any>)> {
        // Keys must not nest, because maps used as keys would double their escapes at each level.
        Some((self.any(depth.max(JSON_DEPTH_MAX))?.map(|name| name.text).unwrap_or_default(), self.any(depth)?))
    }

    /// Adds the pairs of a map to a document.
    pub(super) fn members(&mut self, document: &mut Document) -> Option<()> {
        let Token::Map(pairs) = self.next()? else { return None };
        (0..pairs).try_for_each(|_| self.pair(1).map(|(name, value)| document.push(name, value)))
    }
}
