//! Exports that wrap their records in one object, as CloudTrail and CloudWatch do:
//!
//! ```text
//! {"logGroup": "shop", "logEvents": [{"timestamp": 1797883200000, "message": "text"}, ..], "nextToken": ".."}
//! ```
//!
//! The members before the list become fields of every record. A wrapper can be far larger than memory, so only its start is read here.

use bytes::Bytes;
use serde::Deserialize;
use serde::de::IgnoredAny;

use crate::json::JsonObjectMembers;
use crate::normalize::{MemberRole, TextPairs, flatten_into, role};

/// The member names that hold the list of records.
const LISTS: [&str; 5] = ["Records", "records", "Events", "events", "logEvents"];
/// Pagination members of an API response, which are dropped.
const PAGING: [&str; 5] = ["nextToken", "NextToken", "nextForwardToken", "nextBackwardToken", "searchedLogStreams"];

/// The part of a JSON export, such as CloudWatch's, that precedes the first record in its array of records.
#[derive(Debug)]
pub(super) struct JsonWrapperPrefix {
    /// The number of bytes before the first record, including the array's `[`.
    pub(super) length: usize,
    pub(super) shared: TextPairs,
}

/// Why the input was not recognized as a JSON object that wraps an array of records.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum WrapperDetectionError {
    /// More input is needed to decide.
    Incomplete,
    NotAWrapper,
}

struct JsonWrapperParser<'t>(&'t [u8]);

impl JsonWrapperParser<'_> {
    fn peek(&mut self) -> Result<u8, WrapperDetectionError> {
        self.0 = self.0.trim_ascii_start();
        self.0.first().copied().ok_or(WrapperDetectionError::Incomplete)
    }

    fn expect(&mut self, sign: u8) -> Result<(), WrapperDetectionError> {
        if self.peek()? != sign {
            return Err(WrapperDetectionError::NotAWrapper);
        }
        self.0 = &self.0[1..];
        Ok(())
    }

    fn value<T: for<'de> Deserialize<'de>>(&mut self) -> Result<T, WrapperDetectionError> {
        let mut values = serde_json::Deserializer::from_slice(self.0).into_iter();
        let value = values.next().ok_or(WrapperDetectionError::Incomplete)?.map_err(|error| {
            // serde_json reports a number cut off after its sign or decimal point as invalid, so treat any error at the end of the input as
            // incomplete input.
            let line = self.0.split(|byte| *byte == b'\n').nth(error.line().saturating_sub(1)).unwrap_or_default();
            let is_at_end = error.column() >= line.len() && self.0.as_ptr_range().end == line.as_ptr_range().end;
            if error.is_eof() || is_at_end {
                WrapperDetectionError::Incomplete
            } else {
                WrapperDetectionError::NotAWrapper
            }
        })?;
        self.0 = &self.0[values.byte_offset()..];
        Ok(value)
    }

    /// Checks that a list of records starts here: either its first item has a timestamp, or it is empty and no other data follows.
    fn expect_records(mut self) -> Result<(), WrapperDetectionError> {
        if self.peek()? == b']' {
            self.expect(b']')?;
            let is_alone = self.peek()? == b'}' || {
                self.expect(b',')?;
                PAGING.contains(&self.value::<String>()?.as_str())
            };
            return is_alone.then_some(()).ok_or(WrapperDetectionError::NotAWrapper);
        }
        self.expect(b'{')?;
        while !matches!(role(self.value::<String>()?.as_bytes()), MemberRole::Time(_)) {
            self.expect(b':')?;
            self.value::<IgnoredAny>()?;
            self.expect(b',')?;
        }
        Ok(())
    }
}

/// Parses a JSON export up to the start of its array of records. Fails for an object with its own message or timestamp, which is itself a
/// record.
pub(super) fn wrapper_start(text: &[u8]) -> Result<JsonWrapperPrefix, WrapperDetectionError> {
    let (mut cursor, mut members_end) = (JsonWrapperParser(text), None);
    cursor.expect(b'{')?;
    loop {
        let name: String = cursor.value()?;
        if role(name.as_bytes()) != MemberRole::Other {
            return Err(WrapperDetectionError::NotAWrapper);
        }
        cursor.expect(b':')?;
        if LISTS.contains(&name.as_str()) && cursor.peek()? == b'[' {
            cursor.expect(b'[')?;
            JsonWrapperParser(cursor.0).expect_records()?;
            let mut shared = TextPairs::new();
            let members = members_end.and_then(|end| JsonObjectMembers::read(&[&text[..end], b"}"].concat().into()));
            flatten_into(without_paging(members.unwrap_or_default()), &mut shared);
            return Ok(JsonWrapperPrefix { length: text.len() - cursor.0.len(), shared });
        }
        cursor.value::<IgnoredAny>()?;
        members_end = Some(text.len() - cursor.0.len());
        cursor.expect(b',')?;
    }
}

fn without_paging(mut members: JsonObjectMembers) -> JsonObjectMembers {
    members.0.retain(|(name, _)| !PAGING.contains(&name.as_str()));
    members
}

/// Returns true if the members that follow a JSON export's array of records, given as an object, contain anything besides pagination
/// tokens.
pub(super) fn has_data(rest: &Bytes) -> bool {
    JsonObjectMembers::read(rest).is_none_or(|members| !without_paging(members).0.is_empty())
}
