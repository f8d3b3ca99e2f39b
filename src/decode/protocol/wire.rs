//! A zero-copy reader for the protobuf wire format.
//!
//! ```text
//!   message = field*
//!   field   = varint(number << 3 | type) value
//!   value   = type 0: varint | type 1: 8 bytes | type 2: varint(length) bytes | type 5: 4 bytes
//! ```
//!
//! Pushes are decoded directly into records, so a body with a million empty entries allocates nothing before the entries are counted.
//! Groups (types 3 and 4), deprecated since 2008, are rejected.

use std::ops::Range;

use super::ProtocolError;

/// Iterates over the fields of one message. Offsets are relative to the whole body.
#[derive(Clone, Debug)]
pub(super) struct ProtobufFields<'a> {
    body: &'a [u8],
    at: usize,
    end: usize,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum WireValue {
    /// A varint (protobuf wire type 0).
    Varint(u64),
    /// A length-delimited value (protobuf wire type 2), as a range of the body.
    Bytes(Range<usize>),
    /// A 64-bit or 32-bit value (protobuf wire types 1 and 5), as raw bits.
    Fixed(u64),
}

impl<'a> ProtobufFields<'a> {
    /// Reads the message in the range `message`, which must be within `body`.
    pub(super) fn new(body: &'a [u8], message: Range<usize>) -> Self {
        assert!(message.start <= message.end && message.end <= body.len());
        Self { body, at: message.start, end: message.end }
    }

    #[inline(always)]
    fn varint(&mut self) -> Result<u64, ProtocolError> {
        // Most protobuf field keys and lengths are single-byte varints.
        if self.at < self.end && self.body[self.at] < 0x80 {
            self.at += 1;
            return Ok(u64::from(self.body[self.at - 1]));
        }
        self.long_varint()
    }

    fn long_varint(&mut self) -> Result<u64, ProtocolError> {
        let mut value = 0_u64;
        for shift in (0..70).step_by(7) {
            if self.at >= self.end {
                return Err(malformed(self.at, "a varint is truncated"));
            }
            let byte = self.body[self.at];
            if shift == 63 && byte > 1 {
                return Err(malformed(self.at, "a varint has more than 64 bits"));
            }
            self.at += 1;
            value |= u64::from(byte & 0x7f) << shift;
            if byte < 0x80 {
                return Ok(value);
            }
        }
        Err(malformed(self.at, "a varint has more than 64 bits"))
    }

    fn skip(&mut self, bytes: u64) -> Result<Range<usize>, ProtocolError> {
        let start = self.at;
        match usize::try_from(bytes).ok().filter(|bytes| *bytes <= self.end - start) {
            Some(bytes) => {
                self.at += bytes;
                Ok(start..self.at)
            }
            None => Err(malformed(start, "a field extends past the end of its message")),
        }
    }

    fn fixed(&mut self, bytes: u64) -> Result<WireValue, ProtocolError> {
        let range = self.skip(bytes)?;
        Ok(WireValue::Fixed(self.body[range].iter().rev().fold(0, |bits, byte| bits << 8 | u64::from(*byte))))
    }

    #[inline(always)]
    fn field(&mut self) -> Result<(u32, WireValue), ProtocolError> {
        let start = self.at;
        let key = self.varint()?;
        let number = u32::try_from(key >> 3).ok().filter(|number| (1..1 << 29).contains(number));
        let number = number.ok_or_else(|| malformed(start, "a field number is out of range"))?;
        let value = match key & 7 {
            0 => WireValue::Varint(self.varint()?),
            1 => self.fixed(8)?,
            2 => {
                let length = self.varint()?;
                WireValue::Bytes(self.skip(length)?)
            }
            5 => self.fixed(4)?,
            _ => return Err(malformed(start, "unknown wire type")),
        };
        Ok((number, value))
    }
}

impl Iterator for ProtobufFields<'_> {
    type Item = Result<(u32, WireValue), ProtocolError>;

    /// Returns the next field's number and value. Iteration ends after an error.
    #[inline(always)]
    fn next(&mut self) -> Option<Self::Item> {
        if self.at >= self.end {
            return None;
        }
        let field = self.field();
        if field.is_err() {
            self.at = self.end;
        }
        Some(field)
    }
}

/// Creates an error for the given offset in the body.
pub(super) fn malformed(at: usize, what: &'static str) -> ProtocolError {
    ProtocolError::Protobuf { at, what }
}

/// Returns the byte range of a field that must have wire type 2.
pub(super) fn bytes(value: WireValue, message: &Range<usize>) -> Result<Range<usize>, ProtocolError> {
    match value {
        WireValue::Bytes(range) => Ok(range),
        WireValue::Varint(_) | WireValue::Fixed(_) => {
            Err(malformed(message.start, "a field has an unexpected wire type"))
        }
    }
}

/// Returns the value of a field that must have wire type 0.
pub(super) fn number(value: WireValue, message: &Range<usize>) -> Result<u64, ProtocolError> {
    match value {
        WireValue::Varint(number) => Ok(number),
        WireValue::Bytes(_) | WireValue::Fixed(_) => {
            Err(malformed(message.start, "a field has an unexpected wire type"))
        }
    }
}

/// Returns the bits of a field that must have wire type 1 or 5.
pub(super) fn fixed(value: &WireValue, message: &Range<usize>) -> Result<u64, ProtocolError> {
    match value {
        WireValue::Fixed(bits) => Ok(*bits),
        WireValue::Varint(_) | WireValue::Bytes(_) => {
            Err(malformed(message.start, "a field has an unexpected wire type"))
        }
    }
}
