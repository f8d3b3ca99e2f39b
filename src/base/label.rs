//! Labels: the sorted name-value pairs that identify a stream.
//!
//! This module does not know where labels come from or how queries select them.

use std::borrow::Cow;
use std::fmt::{self, Write};
use std::sync::Arc;

use xxhash_rust::xxh3::xxh3_64;

/// The label that ingest gives every stream.
pub const SERVICE_LABEL: &str = "service_name";

/// The field that says how to restore a Kafka message. It refers to the other fields by their position.
pub const KAFKA_ENCODING_FIELD: &str = "kafka_encoding";

/// The ASCII punctuation that is part of a name, as in `size(%)`, rather than between its words.
const SYMBOLS: &str = "#$%&()*+<=>[]^{|}~";
const FULL_WIDTH_OFFSET: u32 = '（' as u32 - '(' as u32;

/// A stream's labels, sorted by name, with unique names. Cheap to clone and compared by content.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Labels(Arc<[(Box<str>, Box<str>)]>);

impl Labels {
    /// Sorts the pairs. For a duplicate name, the last value wins. Pairs with an empty value are dropped, because an empty label is an
    /// absent one, as in Prometheus.
    pub fn new<N: Into<Box<str>>, V: Into<Box<str>>>(pairs: impl IntoIterator<Item = (N, V)>) -> Self {
        let mut pairs: Vec<(Box<str>, Box<str>)> = pairs.into_iter().map(|(n, v)| (n.into(), v.into())).collect();
        pairs.sort_by(|a, b| a.0.cmp(&b.0));
        let mut unique: Vec<(Box<str>, Box<str>)> = Vec::with_capacity(pairs.len());
        for pair in pairs {
            match unique.last_mut() {
                Some(last) if last.0 == pair.0 => *last = pair,
                _ => unique.push(pair),
            }
        }
        unique.retain(|pair| !pair.1.is_empty());
        Self(unique.into())
    }

    /// Returns a label set with only the label `name` and an empty value, which no real stream has. Volume queries use it to stand for all
    /// streams that have that label.
    pub fn name_only(name: &str) -> Self {
        Self([(Box::from(name), Box::from(""))].into())
    }

    pub fn get(&self, name: &str) -> Option<&str> {
        let at = self.0.binary_search_by(|pair| (*pair.0).cmp(name)).ok()?;
        Some(&self.0[at].1)
    }

    /// Returns the pairs, sorted by name.
    pub fn iter(&self) -> impl ExactSizeIterator<Item = (&str, &str)> + Clone {
        self.0.iter().map(|(name, value)| (&**name, &**value))
    }

    pub fn len(&self) -> usize {
        self.0.len()
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the total size of all names and values.
    pub fn raw_bytes(&self) -> usize {
        self.0.iter().map(|(name, value)| name.len() + value.len()).sum()
    }

    /// Returns the labels' memory address, as a cheap cache key. Labels with the same address are equal, and labels with different
    /// addresses may be too.
    pub fn address(&self) -> usize {
        Arc::as_ptr(&self.0).addr()
    }

    /// Returns a hash that is stable across nodes and versions: the xxh3-64 of all names and values, each terminated by 0xff, which never
    /// occurs in UTF-8.
    pub fn hash(&self) -> u64 {
        let mut bytes = Vec::with_capacity(self.0.iter().map(|(n, v)| n.len() + v.len() + 2).sum());
        for (name, value) in self.iter() {
            bytes.extend_from_slice(name.as_bytes());
            bytes.push(0xff);
            bytes.extend_from_slice(value.as_bytes());
            bytes.push(0xff);
        }
        xxh3_64(&bytes)
    }
}

/// Returns whether `name` is a valid label name: `[a-zA-Z_][a-zA-Z0-9_]*`.
#[inline]
pub fn is_label_name(name: &str) -> bool {
    let bytes = name.as_bytes();
    bytes.first().is_some_and(|first| !first.is_ascii_digit())
        && bytes.iter().fold(true, |all, byte| all & IS_NAME_BYTE[usize::from(*byte)])
}

/// Whether a byte may occur in a label name. Parsers check every key of every line, and a table needs no branches.
static IS_NAME_BYTE: [bool; 256] = {
    let (mut table, mut byte) = ([false; 256], 0_u8);
    while byte.is_ascii() {
        table[byte as usize] = byte.is_ascii_alphanumeric() || byte == b'_';
        byte += 1;
    }
    table
};

/// Converts a key to a label name. Replaces each character other than ASCII letters, digits and `_` with `_`, and prefixes a leading digit
/// with `_`.
pub fn label_name(key: &str) -> Cow<'_, str> {
    name_with(key, |name, key| {
        name.extend(key.chars().map(|character| if character.is_ascii_alphanumeric() { character } else { '_' }));
    })
}

/// Like [`label_name`], but keeps the characters of all languages. The label name of the result is that of `key`.
#[inline]
pub fn field_name(key: &str) -> Cow<'_, str> {
    name_with(key, push_field_name)
}

/// Beyond ASCII, only spaces and the punctuation of sentences end a name. So `金额（元）` is one.
pub fn is_field_name_char(character: char) -> bool {
    if character.is_ascii() {
        return character.is_ascii_alphanumeric() || character == '_';
    }
    !character.is_whitespace() && !character.is_control() && !"，。；：！？“”".contains(character)
}

#[inline]
fn name_with(key: &str, push: impl Fn(&mut String, &str)) -> Cow<'_, str> {
    if key.is_empty() || is_label_name(key) { Cow::Borrowed(key) } else { Cow::Owned(respelled(key, push)) }
}

#[inline(never)]
fn respelled(key: &str, push: impl Fn(&mut String, &str)) -> String {
    let mut name = String::with_capacity(key.len() + 1);
    if key.starts_with(|first: char| first.is_ascii_digit()) {
        name.push('_');
    }
    push(&mut name, key);
    name
}

/// Precedes the number that ingest appends to a stored field whose [`label_name`] is taken, but whose [`field_name`] is not.
pub const NUMBER_MARK: char = '‿';

/// Returns a stored field's name without that number.
#[inline]
pub fn sent_name(stored: &str) -> &str {
    let stem = stored.trim_end_matches(|last: char| last.is_ascii_digit() || last == NUMBER_MARK);
    stored[stem.len()..].find(NUMBER_MARK).filter(|_| !stem.is_ascii()).map_or(stored, |at| &stored[..stem.len() + at])
}

/// Splits a name beyond ASCII that has a number, such as `城市_2`. That is how 0.2.0 stored a field if a later one had the same label name.
pub fn split_number(stored: &str) -> Option<(Cow<'_, str>, u8)> {
    let (stem, number) = (!stored.is_ascii()).then(|| stored.rsplit_once('_'))??;
    number.parse().ok().filter(|number| *number > 1).map(|number| (field_name(stem), number))
}

/// Returns the stored name and the value of the field that was sent as `name` and numbered by 0.2.0. `fields` must have their stored order.
pub fn numbered_field<'f>(
    fields: impl Iterator<Item = (&'f str, &'f str)> + Clone,
    name: &str,
) -> Option<(&'f str, &'f str)> {
    let numbered = fields.clone().enumerate().filter_map(|(at, field)| {
        let (_, number) = split_number(field.0).filter(|(stem, _)| stem == name)?;
        fields.clone().skip(at).any(|(later, _)| label_name(later) == label_name(name)).then_some((number, field))
    });
    // A lower number was taken by a field that was sent with it.
    numbered.max().map(|(_, field)| field)
}

/// Appends `key` to a field name, replacing invalid characters. A leading digit is kept as it is.
///
/// After a character beyond ASCII, a symbol takes its full-width form, so that `增长(%)` and `增长($)` stay apart.
pub fn push_field_name(name: &mut String, key: &str) {
    let mut keeps_symbols = !name.is_ascii();
    for character in key.chars() {
        let wide = (keeps_symbols && SYMBOLS.contains(character)).then(|| u32::from(character) + FULL_WIDTH_OFFSET);
        let kept = wide.and_then(char::from_u32).or(is_field_name_char(character).then_some(character)).unwrap_or('_');
        keeps_symbols |= !kept.is_ascii();
        name.push(kept);
    }
}

/// Splits a name into the parts that every key with that name contains.
pub fn spelled_parts(name: &str) -> impl DoubleEndedIterator<Item = &str> {
    let narrow = |wide: char| u32::from(wide).checked_sub(FULL_WIDTH_OFFSET).and_then(char::from_u32).unwrap_or(wide);
    name.split(move |next: char| next.is_ascii_punctuation() || SYMBOLS.contains(narrow(next)))
}

/// Returns true if a key has symbols that its name has lost, so that another key may have the same name.
fn loses_symbols(key: &str) -> bool {
    key.chars().take_while(char::is_ascii).any(|character| SYMBOLS.contains(character))
}

/// Returns a warning if other keys may be read for this one.
pub fn symbols_warning(key: &str) -> Option<String> {
    loses_symbols(key)
        .then(|| format!("`{key}` is read as {}, and so is any name that differs only in its symbols", field_name(key)))
}

/// Returns true if `stored` is `key` with the number that ingest adds if another field has the same name in queries.
pub fn is_numbered(stored: &str, key: &str) -> bool {
    let number = stored.strip_prefix(key).and_then(|rest| rest.strip_prefix('_'));
    number.is_some_and(|number| number.parse::<u8>().is_ok()) && loses_symbols(key)
}

/// How a query treats the characters beyond ASCII in names and words.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Spelling {
    /// As Loki and the releases up to 0.2.0 do: in a name, each becomes `_`, and none ends a word.
    #[default]
    Ascii,
    Unicode,
}

impl Spelling {
    /// Returns the name under which a query sees a stored field.
    #[inline]
    pub fn name_of(self, stored: &str) -> Cow<'_, str> {
        match self {
            Self::Unicode if !stored.is_ascii() => field_name(sent_name(stored)),
            Self::Unicode | Self::Ascii => label_name(stored),
        }
    }
}

impl fmt::Display for Labels {
    /// Formats the labels as in LogQL, `{name="value", other="value"}`, escaping `"`, `\`, tabs and line endings.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("{")?;
        for (at, (name, value)) in self.iter().enumerate() {
            if at > 0 {
                f.write_str(", ")?;
            }
            write!(f, "{name}=\"")?;
            for character in value.chars() {
                match character {
                    '"' | '\\' | '\n' | '\r' | '\t' => write!(f, "{}", character.escape_default())?,
                    other => f.write_char(other)?,
                }
            }
            f.write_str("\"")?;
        }
        f.write_str("}")
    }
}

impl fmt::Debug for Labels {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn labels_are_sorted_and_deduplicated() {
        let labels = Labels::new([("b", "1"), ("a", "2"), ("b", "3"), ("empty", "")]);
        assert_eq!(labels.iter().collect::<Vec<_>>(), [("a", "2"), ("b", "3")]);
        assert_eq!(labels.get("b"), Some("3"));
        assert_eq!(labels.get("empty"), None);
        assert_eq!(labels.raw_bytes(), 4);
    }

    #[test]
    fn the_hash_is_stable_across_versions() {
        assert_eq!(Labels::new([("a", "1")]).hash(), xxh3_64(b"a\xff1\xff"));
        assert_ne!(Labels::new([("a", "1b")]).hash(), Labels::new([("a1", "b")]).hash());
    }

    #[test]
    fn labels_are_formatted_as_logql() {
        let labels = Labels::new([("a", "say \"x\"\n\\"), ("b", "caf\u{e9}")]);
        assert_eq!(labels.to_string(), "{a=\"say \\\"x\\\"\\n\\\\\", b=\"caf\u{e9}\"}");
    }

    #[test]
    fn symbols_tell_names_beyond_ascii_apart() {
        let keys = ["增长(%)", "增长($)", "Größe [km/h]", "took(ms)", "用户.a(b)"];
        assert_eq!(keys.map(field_name), ["增长（％）", "增长（＄）", "Größe_［km_h］", "took_ms_", "用户_a（b）"]);
        assert!(keys.iter().all(|key| label_name(&field_name(key)) == label_name(key)));
    }

    #[test]
    fn a_label_name_is_an_identifier() {
        assert!(is_label_name("_a9"));
        for bad in ["", "9a", "a-b", "a.b", "\u{e9}"] {
            assert!(!is_label_name(bad), "{bad}");
        }
    }
}
