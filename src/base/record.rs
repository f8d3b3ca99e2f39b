//! Log records and streams. This module does not know how records are encoded or where they are stored.

use std::fmt;
use std::ops::RangeInclusive;
use std::sync::Arc;

use bytes::Bytes;

use crate::label::Labels;

/// UTF-8 text that shares the buffer it was decoded from.
#[derive(Clone, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SharedText(Bytes);

impl SharedText {
    /// Returns `None` if the bytes are not valid UTF-8.
    pub fn from_utf8(bytes: Bytes) -> Option<Self> {
        bytes.try_into().ok()
    }

    /// Wraps a static string. Cloning it is free.
    pub const fn from_static(text: &'static str) -> Self {
        Self(Bytes::from_static(text.as_bytes()))
    }

    /// Returns a slice of `buffer` as text, without copying or revalidating it.
    ///
    /// Panics if `part` is not within `buffer`.
    #[inline]
    pub fn within(buffer: &Bytes, part: &str) -> Self {
        Self(buffer.slice_ref(part.as_bytes()))
    }

    pub fn as_str(&self) -> &str {
        simdutf8::basic::from_utf8(&self.0).expect("validated on construction")
    }

    /// Returns the bytes without revalidating them.
    pub fn as_bytes(&self) -> &[u8] {
        &self.0
    }

    /// Returns the underlying buffer, for [`SharedText::within`].
    pub fn buffer(&self) -> &Bytes {
        &self.0
    }

    /// Returns the length in bytes.
    pub fn len(&self) -> usize {
        self.0.len()
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

impl AsRef<str> for SharedText {
    fn as_ref(&self) -> &str {
        self.as_str()
    }
}

impl TryFrom<Bytes> for SharedText {
    /// The bytes, which are not valid UTF-8.
    type Error = Bytes;

    #[inline]
    fn try_from(bytes: Bytes) -> Result<Self, Bytes> {
        // The ASCII check is faster, especially for short strings.
        if is_ascii(&bytes) || std::str::from_utf8(&bytes).is_ok() { Ok(Self(bytes)) } else { Err(bytes) }
    }
}

/// Like the standard library's, which tests up to 31 last bytes one by one. That is most of the time for a line or a field.
#[inline]
fn is_ascii(bytes: &[u8]) -> bool {
    let Some(last) = bytes.last_chunk() else { return bytes.is_ascii() };
    let bits =
        bytes.as_chunks().0.iter().fold(u64::from_ne_bytes(*last), |bits, word| bits | u64::from_ne_bytes(*word));
    bits & 0x8080_8080_8080_8080 == 0
}

impl From<String> for SharedText {
    fn from(text: String) -> Self {
        Self(text.into())
    }
}

impl From<&str> for SharedText {
    fn from(text: &str) -> Self {
        Self(Bytes::copy_from_slice(text.as_bytes()))
    }
}

impl fmt::Debug for SharedText {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.as_str().fmt(f)
    }
}

/// A log line with its timestamp and structured metadata. Labels belong to its stream.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Record {
    /// Nanoseconds since the Unix epoch.
    pub timestamp: i64,
    /// The line as it was sent.
    pub line: SharedText,
    /// Structured metadata, in the order in which it was sent.
    pub metadata: Vec<(SharedText, SharedText)>,
}

impl Record {
    /// Returns the size of the line plus the metadata names and values.
    pub fn raw_bytes(&self) -> usize {
        self.line.len() + self.metadata.iter().map(|(name, value)| name.len() + value.len()).sum::<usize>()
    }
}

/// One stream's records within a request, in the order in which they were sent.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StreamRecords {
    pub labels: Labels,
    pub records: Vec<Record>,
}

/// A tenant's stream. Ordered by tenant and then labels, like the rows of sealed blocks.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Stream {
    pub tenant: Arc<str>,
    pub labels: Labels,
}

/// The tenant of tombstones. It is not a valid tenant name, and sorts after all valid ones.
const ERASED_TENANT: &str = "\u{7f}erased";

impl Stream {
    /// Returns the stream of tombstones: the rows that keep the offsets of erased records in a segment. Queries never return them.
    pub fn erased() -> Self {
        Self { tenant: ERASED_TENANT.into(), labels: Labels::new::<&str, &str>([]) }
    }

    pub fn is_erased(&self) -> bool {
        &*self.tenant == ERASED_TENANT
    }

    /// Returns the memory addresses of the tenant and labels. Streams with the same addresses are equal, and streams with different
    /// addresses may be too.
    pub fn address(&self) -> (usize, usize) {
        (Arc::as_ptr(&self.tenant).addr(), self.labels.address())
    }

    /// Appends the stream's stored form, which all formats share: the tenant, the u32 label count, then each name and value. Each string is
    /// a u32 length followed by its bytes. Numbers are little-endian.
    pub fn encode_to(&self, into: &mut Vec<u8>) {
        put_text(into, &self.tenant);
        into.extend_from_slice(&count(self.labels.len()));
        for (name, value) in self.labels.iter() {
            put_text(into, name);
            put_text(into, value);
        }
    }

    /// Decodes a stream from the front of `bytes` and advances the slice. Returns `None` if it is malformed or its labels are not
    /// normalized as by [`Labels::new`].
    pub fn decode_from(bytes: &mut &[u8]) -> Option<Self> {
        let tenant = Arc::from(take_text(bytes)?);
        let labels = usize::try_from(take_u32(bytes)?).ok()?;
        let mut pairs: Vec<(&str, &str)> = Vec::new();
        for _ in 0..labels {
            let (name, value) = (take_text(bytes)?, take_text(bytes)?);
            if value.is_empty() || pairs.last().is_some_and(|last| last.0 >= name) {
                return None;
            }
            pairs.push((name, value));
        }
        Some(Self { tenant, labels: Labels::new(pairs) })
    }
}

fn count(len: usize) -> [u8; 4] {
    u32::try_from(len).expect("label counts and lengths are far below 4 GiB").to_le_bytes()
}

/// Appends a u32 length followed by the bytes.
#[inline]
pub fn put_text(into: &mut Vec<u8>, text: &str) {
    into.extend_from_slice(&count(text.len()));
    into.extend_from_slice(text.as_bytes());
}

fn take_u32(bytes: &mut &[u8]) -> Option<u32> {
    let (prefix, rest) = bytes.split_first_chunk::<4>()?;
    *bytes = rest;
    Some(u32::from_le_bytes(*prefix))
}

fn take_text<'a>(bytes: &mut &'a [u8]) -> Option<&'a str> {
    let len = usize::try_from(take_u32(bytes)?).ok()?;
    let (text, rest) = bytes.split_at_checked(len)?;
    *bytes = rest;
    std::str::from_utf8(text).ok()
}

/// The offset range, time range and size of a set of records, known without reading them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RecordsSummary {
    /// The lowest offset.
    pub first_offset: u64,
    /// The highest offset. The offsets need not be contiguous.
    pub last_offset: u64,
    pub rows: u64,
    /// The earliest timestamp, in nanoseconds since the Unix epoch.
    pub min_timestamp: i64,
    /// The latest timestamp.
    pub max_timestamp: i64,
    /// The uncompressed size of lines and metadata.
    pub raw_bytes: u64,
}

impl RecordsSummary {
    /// Returns whether the records' time range overlaps `times`.
    pub fn overlaps(&self, times: &RangeInclusive<i64>) -> bool {
        self.max_timestamp >= *times.start() && self.min_timestamp <= *times.end()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_shares_its_source_buffer() {
        let buffer = Bytes::from(b"one two".to_vec());
        let text = std::str::from_utf8(&buffer[4..]).unwrap();
        let shared = SharedText::within(&buffer, text);
        assert_eq!(shared.as_str(), "two");
        assert_eq!(shared.as_bytes().as_ptr(), buffer[4..].as_ptr());
    }

    #[test]
    fn invalid_utf8_is_rejected() {
        for (before, after) in (0..40).flat_map(|before| (0..20).map(move |after| (before, after))) {
            let bytes = [vec![b'a'; before], vec![0x80], vec![b'a'; after]].concat();
            assert_eq!(SharedText::from_utf8(bytes.into()), None, "{before}, {after}");
        }
        assert_eq!(SharedText::from_utf8(Bytes::from_static(b"ok")), Some(SharedText::from_static("ok")));
    }

    #[test]
    fn raw_bytes_count_line_and_metadata() {
        let record = Record { timestamp: 0, line: "four".into(), metadata: vec![("ab".into(), "c".into())] };
        assert_eq!(record.raw_bytes(), 7);
    }
}
