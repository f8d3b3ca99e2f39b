//! Settings from the request or listener that apply to all records in a body.

use bytes::Bytes;
use millpond_base::record::SharedText;
use millpond_base::time::DefaultTimeZone;
use xxhash_rust::xxh3::Xxh3;

use crate::reader::{LegacyDecoder, LegacyEncoding};

/// How a listener treats timestamps.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ListenerTimestampSettings {
    /// The time zone for timestamps that have none.
    pub zone: DefaultTimeZone,
    /// Whether every record gets the arrival time instead of its own timestamp.
    pub arrival_time: bool,
}

/// Per-request decoding options. Of the sender's, a Loki push uses only `lenient`, and Millpond's own record format only the time zone.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DecodeOptions {
    /// Default values for records, by their protocol-specific names: `index`, `host`, `sourcetype`.
    pub defaults: Vec<(&'static str, SharedText)>,
    /// Fields that become labels.
    pub labels: Vec<String>,
    /// The listener's timestamp settings.
    pub times: ListenerTimestampSettings,
    /// Whether to store records that would otherwise be rejected, because the sender cannot handle a rejection. This covers unusable
    /// timestamps in a Loki push, and invalid GELF messages.
    pub lenient: bool,
    /// The encoding of a listener's syslog, GELF or JSON lines. These are never deduplicated, so it is not part of the hash.
    pub encoding: Option<LegacyEncoding>,
    /// Whether records say which member of a document their line was. The caller must then
    /// [remove](crate::normalize::take_message_key) that before it stores them.
    pub keeps_message_keys: bool,
}

impl DecodeOptions {
    /// Returns a default value by name.
    pub fn get(&self, name: &str) -> Option<SharedText> {
        self.defaults.iter().find(|(known, _)| *known == name).map(|(_, value)| value.clone())
    }

    /// Hashes the defaults, the label fields and the arrival time setting, to distinguish requests with identical bodies. Returns `None` if
    /// none of these is set.
    pub fn hash(&self) -> Option<u64> {
        if self.defaults.is_empty() && self.labels.is_empty() && !self.times.arrival_time {
            return None;
        }
        let mut hash = Xxh3::new();
        let values = self.defaults.iter().flat_map(|(name, value)| [name.as_bytes(), value.as_bytes()]);
        for text in values.chain(self.labels.iter().map(String::as_bytes)) {
            hash.update(text);
            hash.update(&[0xff]);
        }
        if self.times.arrival_time {
            hash.update(&[0xfe]);
        }
        Some(hash.digest())
    }
}

/// Converts the messages of a text listener to UTF-8. This follows framing, because a length prefix counts the bytes that were sent.
pub(super) struct MessageTranscoder {
    pub(super) encoding: Option<LegacyEncoding>,
    /// The number of messages that were not valid in their encoding.
    pub(super) invalid: usize,
}

impl MessageTranscoder {
    /// Without an encoding the message is only checked, because one message is too short to detect it.
    pub(super) fn convert(&mut self, message: Bytes) -> Bytes {
        // RFC 5424 marks UTF-8 text with a byte order mark after the header.
        let is_marked = || {
            memchr::memmem::find(&message, b"\xef\xbb\xbf")
                .is_some_and(|at| message[..at].last().is_none_or(u8::is_ascii))
        };
        if self.encoding.is_none() || is_marked() {
            self.invalid += usize::from(std::str::from_utf8(&message).is_err());
            return message;
        }
        let mut decoder = LegacyDecoder::new(self.encoding);
        let text = decoder.decode(message, true);
        self.invalid += usize::from(!decoder.notices().is_empty());
        text
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::protocol::RequestBodyFormat::{self, Gelf, JsonLines, Syslog};
    use crate::protocol::{TimestampBounds, decode};

    /// Returns the lines, joined by spaces, and the number of invalid messages.
    fn decoded(kind: RequestBodyFormat, encoding: Option<&str>, body: &'static [u8]) -> (String, usize) {
        let encoding = encoding.map(|name| name.parse().unwrap());
        let options = DecodeOptions { encoding, lenient: true, ..DecodeOptions::default() };
        let bounds = TimestampBounds { now: 1, latest: 1, oldest: None };
        let request = decode(kind, &Bytes::from_static(body), &bounds, &options).unwrap();
        let lines: Vec<&str> = request.streams[0].records.iter().map(|record| record.line.as_str()).collect();
        (lines.join(" "), request.refusals.invalid_encodings)
    }

    #[test]
    fn a_length_counts_raw_bytes_and_a_byte_order_mark_means_utf8() {
        let body = b"8 <14>\xd6\xa7\xb8\xb68 <14>\xca\xa7\xb0\xdc<14>1 - - - - - - \xef\xbb\xbf\xc3\xa9\n";
        assert_eq!(decoded(Syslog, Some("gbk"), body), ("支付 失败 é".to_owned(), 0));
    }

    #[test]
    fn a_second_byte_that_equals_a_backslash_does_not_escape_a_quote() {
        for kind in [Gelf, JsonLines] {
            assert_eq!(
                decoded(kind, Some("shift_jis"), b"{\"message\":\"\x8b\x40\x94\x5c\"}\n"),
                ("機能".to_owned(), 0)
            );
        }
    }

    #[test]
    fn messages_that_are_invalid_in_their_encoding_are_counted() {
        assert_eq!(decoded(Gelf, None, b"{\"short_message\":\"caf\xe9\"}\0"), ("café".to_owned(), 1));
        for kind in [Syslog, Gelf, JsonLines] {
            for encoding in [None, Some("gbk")] {
                assert_eq!(decoded(kind, encoding, b"valid\ncaf\xe9\n").1, 1);
            }
        }
    }
}
