//! The value types of settings, with their parsing and formatting: sizes, durations, addresses and names.

use std::fmt;
use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use serde::de::{self, Deserializer, Visitor};
use serde::{Deserialize, Serialize, Serializer};

use super::ConfigStreamSelector;
use super::origin::{Host, HostHeader, WebOrigin};
use crate::limits::BACKUP_URL_BYTES_MAX;
use crate::units::{DURATION_SYNTAX, SIZE_SYNTAX, parse_duration, parse_size};

/// A size in bytes, written as a number or as a string such as `"64 MiB"`.
///
/// It is displayed in bytes or a binary unit, because older releases reject decimal units.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ByteSize(pub u64);

impl fmt::Display for ByteSize {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (unit, shift) in [("GiB", 30), ("MiB", 20), ("KiB", 10)] {
            if self.0 != 0 && self.0.trailing_zeros() >= shift {
                return write!(f, "{} {unit}", self.0 >> shift);
            }
        }
        write!(f, "{} B", self.0)
    }
}

/// A duration, written as a string such as `"30s"`, `"1h30m"` or `"7d"`, and rounded down to whole milliseconds.
///
/// It is displayed as one integer with a unit from `ms` to `d`, the only syntax that older releases accept.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ConfigDuration(pub Duration);

impl fmt::Display for ConfigDuration {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let millis = self.0.as_millis();
        for (unit, length) in [("d", 86_400_000), ("h", 3_600_000), ("m", 60_000), ("s", 1_000)] {
            if millis != 0 && millis.is_multiple_of(length) {
                return write!(f, "{}{unit}", millis / length);
            }
        }
        write!(f, "{millis}ms")
    }
}

struct ByteSizeVisitor;

impl Visitor<'_> for ByteSizeVisitor {
    type Value = ByteSize;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(SIZE_SYNTAX)
    }

    fn visit_i64<E: de::Error>(self, value: i64) -> Result<ByteSize, E> {
        u64::try_from(value).map(ByteSize).map_err(|_| E::invalid_value(de::Unexpected::Signed(value), &self))
    }

    fn visit_u64<E: de::Error>(self, value: u64) -> Result<ByteSize, E> {
        Ok(ByteSize(value))
    }

    fn visit_str<E: de::Error>(self, value: &str) -> Result<ByteSize, E> {
        parse_size(value).map(ByteSize).ok_or_else(|| E::invalid_value(de::Unexpected::Str(value), &self))
    }
}

impl<'de> Deserialize<'de> for ByteSize {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        from.deserialize_any(ByteSizeVisitor)
    }
}

struct ConfigDurationVisitor;

impl Visitor<'_> for ConfigDurationVisitor {
    type Value = ConfigDuration;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(DURATION_SYNTAX)
    }

    fn visit_str<E: de::Error>(self, value: &str) -> Result<ConfigDuration, E> {
        let millis = parse_duration(value).and_then(|duration| u64::try_from(duration.as_millis()).ok());
        let millis = millis.ok_or_else(|| E::invalid_value(de::Unexpected::Str(value), &self))?;
        Ok(ConfigDuration(Duration::from_millis(millis)))
    }
}

impl<'de> Deserialize<'de> for ConfigDuration {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        from.deserialize_str(ConfigDurationVisitor)
    }
}

/// An advertised address, `host:port`, where the host is a name or an IP address.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Deserialize)]
#[serde(try_from = "String")]
pub struct HostPort(pub(super) String);

impl HostPort {
    pub fn host(&self) -> Option<Host> {
        HostHeader::parse(&self.0).map(|authority| authority.host)
    }
}

impl TryFrom<String> for HostPort {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        let host_and_port = text.rsplit_once(':').filter(|(host, port)| {
            let named = host.bytes().all(|b| b.is_ascii_alphanumeric() || b"-.".contains(&b));
            let numbered = host.starts_with('[') && text.parse::<SocketAddr>().is_ok();
            !host.is_empty() && (named || numbered) && port.parse::<u16>().is_ok_and(|port| port != 0)
        });
        match host_and_port {
            Some(_) => Ok(Self(text)),
            None => Err(format!("`{text}` is not a valid address, expected `host:port` such as \"127.0.0.1:3100\"")),
        }
    }
}

/// The name of a cluster, a node or a zone: 1 to 63 letters, digits, `-`, `_` and `.`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Deserialize)]
#[serde(try_from = "String")]
pub struct ConfigName(pub(super) String);

impl TryFrom<String> for ConfigName {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        let fine = |b: u8| b.is_ascii_alphanumeric() || b"-_.".contains(&b);
        if (1..=63).contains(&text.len()) && text.bytes().all(fine) {
            return Ok(Self(text));
        }
        Err(format!("`{}` is not a valid name, expected 1 to 63 letters, digits, `-`, `_` or `.`", text.escape_debug()))
    }
}

/// The location of backups: `file:///ABSOLUTE/DIRECTORY`, or `s3://BUCKET`, `gs://BUCKET` or `az://CONTAINER` with an optional `/PREFIX`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Deserialize)]
#[serde(try_from = "String")]
pub struct BackupStoreUrl(String);

impl BackupStoreUrl {
    /// Compares URLs without `.` and without repeated or trailing slashes.
    pub fn is(&self, other: &str) -> bool {
        Path::new(&self.0) == Path::new(other)
    }
}

impl TryFrom<String> for BackupStoreUrl {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        let plain = |b: u8| b.is_ascii_alphanumeric() || b"-_./".contains(&b);
        let has_parent_component = |path: &str| path.split('/').any(|part| part == "..");
        let is_directory =
            |path: &str| path.starts_with('/') && !path.chars().any(char::is_control) && !has_parent_component(path);
        let bucket = |rest: &str| {
            let name = rest.split('/').next().unwrap_or_default();
            !name.is_empty() && rest.bytes().all(plain) && !rest.contains("//") && !has_parent_component(rest)
        };
        let known = match text.split_once("://") {
            Some(("file", path)) => is_directory(path),
            Some(("s3" | "gs" | "az", rest)) => bucket(rest),
            _ => false,
        };
        if known && text.len() <= BACKUP_URL_BYTES_MAX {
            return Ok(Self(text));
        }
        if text.contains('@') {
            return Err("a store's URL cannot contain credentials: set them in the node's environment".to_owned());
        }
        Err(format!(
            "`{}` is not a valid backup URL, expected `file:///DIRECTORY`, `s3://BUCKET/PREFIX`, `gs://BUCKET/PREFIX` or \
             `az://CONTAINER/PREFIX`",
            text.escape_debug()
        ))
    }
}

macro_rules! displayed_as_text {
    ($($name:ident),*) => {$(
        impl $name {
            pub fn as_str(&self) -> &str {
                &self.0
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str(&self.0)
            }
        }
    )*};
}
displayed_as_text!(HostPort, ConfigName, BackupStoreUrl);

macro_rules! written_as_displayed {
    ($($name:ident),*) => {$(
        impl Serialize for $name {
            fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
                to.collect_str(self)
            }
        }
    )*};
}
written_as_displayed!(
    ByteSize,
    ConfigDuration,
    HostPort,
    ConfigName,
    BackupStoreUrl,
    Host,
    WebOrigin,
    ConfigStreamSelector
);

/// A value that nodes must share in order to connect. It keeps clusters apart, but is not a security measure.
#[derive(Clone, PartialEq, Eq, Deserialize)]
#[serde(transparent)]
pub struct ClusterCookie(pub(super) String);

impl ClusterCookie {
    /// Returns the unredacted value.
    pub fn reveal(&self) -> &str {
        &self.0
    }
}

impl fmt::Debug for ClusterCookie {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Cookie(hidden)")
    }
}

impl Serialize for ClusterCookie {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        to.serialize_str("(hidden)")
    }
}
