//! One JSON object as a record: which of its fields is the time, which the text, and what container runtimes mean by theirs.

use std::borrow::Cow;
use std::fmt;

use bytes::Bytes;
use serde::de::{DeserializeSeed, Deserializer, MapAccess, Visitor};

use super::json::{Any, AnyText, TextIn};
use super::parts::Part;
use super::{Entry, encoding};
use crate::label::label_name;
use crate::limits::{DOCUMENT_MEMBERS_MAX, DOCUMENT_MEMBERS_SPARE};
use crate::record::Text;
use crate::time::Moment;

/// Fields that are kept of one object, and labels. A record with that many is refused, or marked as truncated.
const FIELDS_KEPT: usize = DOCUMENT_MEMBERS_MAX + DOCUMENT_MEMBERS_SPARE;
/// Container runtimes cut lines that are longer.
const CONTAINER_PART_BYTES: usize = 16 << 10;

/// What an object is.
#[derive(Debug, Default)]
pub(super) struct Object {
    pub(super) entry: Entry,
    /// Where a runtime wrote it.
    pub(super) part: Option<Part>,
}

/// What the name of a field says that it is. Of several the one with the lowest number counts, and of those the first.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Role {
    Time(u8),
    Text(u8),
    Labels,
    Other,
}

fn role(name: &[u8]) -> Role {
    let mut lower = [0; 20];
    let name = match lower.get_mut(..name.len()) {
        Some(lower) if name.iter().any(u8::is_ascii_uppercase) => {
            lower.copy_from_slice(name);
            lower.make_ascii_lowercase();
            lower
        }
        Some(_) | None => name,
    };
    match name {
        b"ts"
        | b"timestamp"
        | b"time"
        | b"_time"
        | b"@timestamp"
        | b"@t"
        | b"datetime"
        | b"asctime"
        | b"timemillis"
        | b"timeunixnano"
        | b"eventtime"
        | b"__realtime_timestamp" => Role::Time(0),
        b"t" | b"date" | b"instant" | b"created" => Role::Time(1),
        b"message" | b"msg" | b"_msg" | b"@m" | b"renderedmessage" => Role::Text(0),
        b"line" | b"log" | b"text" | b"short_message" => Role::Text(1),
        b"body" | b"event" => Role::Text(2),
        b"labels" => Role::Labels,
        _ => Role::Other,
    }
}

/// Whether a member of this name always means the time of its record.
pub(crate) fn is_time_name(name: &Text) -> bool {
    role(name.as_bytes()) == Role::Time(0)
}

/// Reads an object that takes all of these bytes. What is no Unicode in it is replaced.
///
/// # Errors
/// The column of what is no such object.
pub(super) fn read(bytes: &Bytes, moment: &Moment) -> Result<Object, usize> {
    let fields = match parse(bytes) {
        Ok(fields) => fields,
        Err(column) => parse(&mended(bytes).ok_or(column)?)?,
    };
    Ok(fields.object(bytes, moment))
}

/// Where the text stands among the members of an object, and its time with where that stands. The members stay as they are.
pub(crate) fn text_and_time(members: &mut Vec<(Text, Any)>, moment: &Moment) -> (Option<usize>, Option<(i64, usize)>) {
    let roles = members.iter().map(|(name, _)| role(name.as_bytes())).zip(0..);
    let named = roles.filter(|(role, _)| *role != Role::Other).collect();
    let fields = Fields { all: std::mem::take(members), named, labels: Vec::new() };
    // Elasticsearch's own name goes first: beside it, `time` may be how long something took.
    let stamp = fields.all.iter().position(|(name, _)| name.as_bytes() == b"@timestamp");
    let stamp = stamp.and_then(|at| Some((time_of(fields.all[at].1.text.as_str(), moment)?, at)));
    let found = (fields.text(), stamp.or_else(|| fields.time(moment)));
    *members = fields.all;
    found
}

fn parse(bytes: &Bytes) -> Result<Fields, usize> {
    let mut deserializer = serde_json::Deserializer::from_slice(bytes);
    let read = Whole { body: bytes }.deserialize(&mut deserializer);
    // serde counts columns from 1, and says 0 where a line has not begun.
    read.and_then(|read| deserializer.end().map(|()| read)).map_err(|error| error.column().max(1))
}

/// JSON with U+FFFD for what is no Unicode: broken bytes, and halves of characters such as `\ud83d`. `None` where there is none.
pub(crate) fn mended(body: &[u8]) -> Option<Bytes> {
    let text = encoding::text(&Bytes::copy_from_slice(body));
    let text = text.as_str();
    let mut mended = String::with_capacity(text.len());
    let mut rest = text;
    while let Some(at) = memchr::memchr(b'\\', rest.as_bytes()) {
        let escape = &rest[at..];
        let length = match unit(escape) {
            Some(0xd800..0xdc00) if unit(&escape[6..]).is_some_and(|low| (0xdc00..0xe000).contains(&low)) => 12,
            Some(0xd800..0xe000) => {
                mended.push_str(&rest[..at]);
                mended.push_str("\\ufffd");
                rest = &escape[6..];
                continue;
            }
            Some(_) => 6,
            None => 1 + escape[1..].chars().next().map_or(0, char::len_utf8),
        };
        mended.push_str(&rest[..at + length]);
        rest = &escape[length..];
    }
    mended.push_str(rest);
    (mended.as_bytes() != body).then(|| mended.into())
}

/// The unit of UTF-16 that an escape such as `\ud83d` at the start of a text stands for.
fn unit(text: &str) -> Option<u16> {
    let digits = text.strip_prefix("\\u")?.get(..4)?;
    u16::from_str_radix(digits, 16).ok().filter(|_| !digits.starts_with('+'))
}

/// The fields of an object.
#[derive(Debug, Default)]
struct Fields {
    labels: Vec<(Text, Text)>,
    all: Vec<(Text, Any)>,
    /// Those that may be the time or the text, and where they stand in `all`.
    named: Vec<(Role, usize)>,
}

impl Fields {
    fn object(mut self, bytes: &Bytes, moment: &Moment) -> Object {
        let time = self.time(moment);
        let has_strange_time = time.is_none() && self.named.iter().any(|(role, _)| *role == Role::Time(0));
        let Some(text_at) = self.text() else {
            // Its own text: nothing of it is said twice.
            let (text, labels) = (trimmed(bytes), self.labels);
            let entry = Entry { time: time.map(|(time, _)| time), has_strange_time, text, labels, ..Entry::default() };
            return Object { entry, part: None };
        };
        let part = self.part(text_at);
        let mut text = self.all[text_at].1.text.clone();
        if part.is_some()
            && let Some(cut) = text.as_str().strip_suffix('\n')
        {
            text = cut.strip_suffix('\r').unwrap_or(cut).into();
        } else if self.all[text_at].0.as_str() == "MESSAGE" && !self.all[text_at].1.is_string {
            text = bytes_of(&text).unwrap_or(text);
        }
        let taken = [Some(text_at), time.map(|(_, at)| at)];
        let mut at = 0;
        self.all.retain(|_| {
            at += 1;
            !taken.contains(&Some(at - 1))
        });
        let fields = self.all.into_iter().map(|(name, value)| (name, value.text)).collect();
        let time = time.map(|(time, _)| time);
        Object { entry: Entry { line: 0, time, has_strange_time, text, labels: self.labels, fields }, part }
    }

    /// The time, and where it stands.
    fn time(&self, moment: &Moment) -> Option<(i64, usize)> {
        let times = self.named.iter().filter_map(|(role, at)| match role {
            Role::Time(rank) => Some((*rank, *at)),
            Role::Text(_) | Role::Labels | Role::Other => None,
        });
        let read = times.filter_map(|(rank, at)| Some((rank, at, time_of(self.all[at].1.text.as_str(), moment)?)));
        read.min_by_key(|(rank, at, _)| (*rank, *at)).map(|(_, at, time)| (time, at))
    }

    /// Where the text stands: an empty one only where there is no other.
    fn text(&self) -> Option<usize> {
        let texts = self.named.iter().filter_map(|(role, at)| match role {
            // What is called a message is one, whatever it is; other names mean other things as well.
            Role::Text(rank) if *rank == 0 || self.all[*at].1.is_string => Some((*rank, *at)),
            Role::Text(_) | Role::Time(_) | Role::Labels | Role::Other => None,
        });
        texts.min_by_key(|(rank, at)| (self.all[*at].1.text.is_empty(), *rank, *at)).map(|(_, at)| at)
    }

    /// Whether it is what a container runtime writes: `log`, `stream`, `time` and nothing but `attrs` beside them.
    fn part(&self, text_at: usize) -> Option<Part> {
        let known = |name: &str| ["log", "stream", "time", "attrs"].contains(&name);
        let output = self.all.iter().find(|(name, _)| name.as_str() == "stream").map(|(_, value)| &value.text)?;
        let is_one =
            self.all.iter().all(|(name, _)| known(name.as_str())) && ["stdout", "stderr"].contains(&output.as_str());
        let text = &self.all[text_at].1.text;
        let is_last = text.as_bytes().ends_with(b"\n") || text.len() < CONTAINER_PART_BYTES;
        is_one.then(|| Part { output: output.clone(), is_last })
    }
}

/// The time that a value is, also where a database or a logger puts it into an object.
fn time_of(value: &str, moment: &Moment) -> Option<i64> {
    if let Some(date) = value.strip_prefix("{\"$date\":\"") {
        return moment.read(date.strip_suffix("\"}")?);
    }
    if let Some(instant) = value.strip_prefix("{\"epochSecond\":") {
        let (seconds, nanos) = instant.strip_suffix('}')?.split_once(",\"nanoOfSecond\":")?;
        return crate::time::to_nanos(seconds.parse().ok()?, nanos.parse().ok()?);
    }
    moment.read(value)
}

/// The text that a list of its bytes is, as journald writes what is not UTF-8.
fn bytes_of(list: &Text) -> Option<Text> {
    let bytes: Vec<u8> = serde_json::from_str(list.as_str()).ok()?;
    Some(encoding::text(&bytes.into()))
}

/// Without the white space around it, such as the carriage return of a line that Windows wrote.
fn trimmed(bytes: &Bytes) -> Text {
    encoding::text(&bytes.slice_ref(bytes.trim_ascii()))
}

struct Whole<'a> {
    body: &'a Bytes,
}

impl<'de> DeserializeSeed<'de> for Whole<'_> {
    type Value = Fields;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<Fields, D::Error> {
        deserializer.deserialize_map(self)
    }
}

impl<'de> Visitor<'de> for Whole<'_> {
    type Value = Fields;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut fields: A) -> Result<Fields, A::Error> {
        let mut read = Fields { all: Vec::with_capacity(8), ..Fields::default() };
        let (name_in, any) = (TextIn { body: self.body, expected: "a name" }, AnyText { body: self.body, depth: 1 });
        while let Some(name) = fields.next_key_seed(name_in)? {
            let role = role(name.as_bytes());
            let Some(value) = fields.next_value_seed(any)? else { continue };
            if role == Role::Labels
                && let Some(labels) = labels_of(&value)
            {
                read.labels.extend(labels);
            } else if role != Role::Other || read.all.len() < FIELDS_KEPT {
                if role != Role::Other {
                    read.named.push((role, read.all.len()));
                }
                read.all.push((name, value));
            }
        }
        Ok(read)
    }
}

/// The labels of an object of them. What no label may be called is called the nearest that one may.
fn labels_of(value: &Any) -> Option<Vec<(Text, Text)>> {
    struct Labels<'a>(&'a Bytes);

    impl<'de> Visitor<'de> for Labels<'_> {
        type Value = Vec<(Text, Text)>;

        fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            f.write_str("an object of labels")
        }

        fn visit_map<A: MapAccess<'de>>(self, mut fields: A) -> Result<Self::Value, A::Error> {
            let mut labels = Vec::with_capacity(4);
            let (name_in, any) = (TextIn { body: self.0, expected: "a name" }, AnyText { body: self.0, depth: 2 });
            while let Some(name) = fields.next_key_seed(name_in)? {
                if let Some(value) = fields.next_value_seed(any)?.filter(|_| labels.len() < FIELDS_KEPT) {
                    let name = match label_name(name.as_str()) {
                        Cow::Owned(name) => name.into(),
                        Cow::Borrowed(_) => name,
                    };
                    labels.push((name, value.text));
                }
            }
            Ok(labels)
        }
    }

    if value.is_string || !value.text.as_bytes().starts_with(b"{") {
        return None;
    }
    let body = Bytes::copy_from_slice(value.text.as_bytes());
    serde_json::Deserializer::from_slice(&body).deserialize_map(Labels(&body)).ok()
}
