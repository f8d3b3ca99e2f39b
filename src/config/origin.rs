//! Parses and normalizes the hosts and origins in requests and settings, so that equivalent ones compare equal. This module makes no access
//! decisions.

use std::fmt;
use std::net::{IpAddr, Ipv6Addr};

use serde::Deserialize;

/// An IP address, or a lowercase host name without a trailing dot.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Deserialize)]
#[serde(try_from = "String")]
pub enum Host {
    /// An IP address, which DNS cannot redirect to another host.
    Address(IpAddr),
    /// A host name, whose meaning depends on DNS.
    Name(String),
}

impl Host {
    pub(super) fn parse(text: &str) -> Option<Self> {
        if let Some(address) = text.strip_prefix('[') {
            let address: Ipv6Addr = address.strip_suffix(']')?.parse().ok()?;
            return Some(Self::Address(address.into()));
        }
        let name = text.strip_suffix('.').unwrap_or(text);
        if let Ok(address) = name.parse() {
            return Some(Self::Address(IpAddr::V4(address)));
        }
        let fine = |b: u8| b.is_ascii_alphanumeric() || b"-_".contains(&b);
        let named = name.split('.').all(|label| !label.is_empty() && label.bytes().all(fine));
        named.then(|| Self::Name(name.to_ascii_lowercase()))
    }

    /// Returns whether this is the local host regardless of DNS.
    pub fn is_localhost(&self) -> bool {
        match self {
            Self::Address(address) => address.is_loopback(),
            Self::Name(name) => name == "localhost" || name.ends_with(".localhost"),
        }
    }
}

impl fmt::Display for Host {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Address(IpAddr::V6(address)) => write!(f, "[{address}]"),
            Self::Address(address) => write!(f, "{address}"),
            Self::Name(name) => f.write_str(name),
        }
    }
}

impl TryFrom<String> for Host {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        let expected = "expected only a host name, such as \"logs.example.com\", without scheme and port";
        Self::parse(&text).ok_or_else(|| format!("`{}` is not a valid host, {expected}", text.escape_debug()))
    }
}

/// The value of a `Host` header: a host and an optional port.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HostHeader {
    pub host: Host,
    /// The port, if it is explicit.
    pub port: Option<u16>,
}

impl HostHeader {
    /// Parses `host`, `host:port` or `[address]:port`.
    pub fn parse(text: &str) -> Option<Self> {
        let (host, port) = match text.rsplit_once(':') {
            // The last colon of `[::1]` is part of the address.
            Some((host, port)) if !port.ends_with(']') => (host, port),
            _ => (text, ""),
        };
        let port = if port.is_empty() { None } else { Some(port.parse().ok()?) };
        Some(Self { host: Host::parse(host)?, port })
    }
}

/// The value of an HTTP `Origin` header: scheme, host and port.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(try_from = "String")]
pub struct WebOrigin {
    scheme: String,
    host: Host,
    port: Option<u16>,
}

/// Returns the default port of a scheme.
fn default_port(scheme: &str) -> Option<u16> {
    match scheme {
        "http" => Some(80),
        "https" => Some(443),
        _ => None,
    }
}

impl WebOrigin {
    /// Parses an HTTP `Origin` header. Returns `None` for the opaque origin `null`.
    pub fn parse(text: &str) -> Option<Self> {
        let (scheme, authority) = text.split_once("://")?;
        let fine = |b: u8| b.is_ascii_alphanumeric() || b"+-.".contains(&b);
        if !scheme.starts_with(|c: char| c.is_ascii_alphabetic()) || !scheme.bytes().all(fine) {
            return None;
        }
        let (scheme, HostHeader { host, port }) = (scheme.to_ascii_lowercase(), HostHeader::parse(authority)?);
        let port = port.or(default_port(&scheme));
        Some(Self { scheme, host, port })
    }

    /// Returns whether this origin is the server addressed as `authority`.
    ///
    /// Either HTTP scheme matches, because a TLS-terminating proxy may be in front of the node. A missing port means the default port of
    /// the origin's scheme.
    pub fn is_same_origin(&self, authority: &HostHeader) -> bool {
        let usual = default_port(&self.scheme);
        usual.is_some() && self.host == authority.host && self.port == authority.port.or(usual)
    }
}

impl fmt::Display for WebOrigin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}://{}", self.scheme, self.host)?;
        match self.port {
            Some(port) if self.port != default_port(&self.scheme) => write!(f, ":{port}"),
            _ => Ok(()),
        }
    }
}

impl TryFrom<String> for WebOrigin {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        let expected = "expected scheme, host and port as a browser shows them, such as \"https://shop.example.com\"";
        // Allow the trailing slash of a URL copied from the address bar.
        let origin = Self::parse(text.strip_suffix('/').unwrap_or(&text));
        origin.ok_or_else(|| format!("`{}` is not a valid origin, {expected}", text.escape_debug()))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn is_own(origin: &str, host: &str) -> bool {
        WebOrigin::parse(origin).is_some_and(|origin| origin.is_same_origin(&HostHeader::parse(host).unwrap()))
    }

    #[test]
    fn an_origin_with_the_same_host_and_port_is_same_origin() {
        for (origin, host) in [
            ("http://127.0.0.1:3100", "127.0.0.1:3100"),
            ("http://LOCALHOST:3100", "localhost:3100"),
            ("http://[::1]:3100", "[0:0:0:0:0:0:0:1]:3100"),
            ("http://logs.example", "logs.example:80"),
            ("http://logs.example:80", "logs.example."),
            ("https://logs.example", "logs.example"),
            ("https://logs.example", "Logs.Example:443"),
            ("https://logs.example:8443", "logs.example:8443"),
        ] {
            assert!(is_own(origin, host), "{origin} at {host}");
        }
    }

    #[test]
    fn any_other_origin_is_cross_origin() {
        for (origin, host) in [
            ("null", "127.0.0.1:3100"),
            ("", "127.0.0.1:3100"),
            ("127.0.0.1:3100", "127.0.0.1:3100"),
            ("http://127.0.0.1:8000", "127.0.0.1:3100"),
            ("http://127.0.0.1", "127.0.0.1:3100"),
            ("http://localhost:3100", "127.0.0.1:3100"),
            ("http://127.0.0.1:3100.evil.example", "127.0.0.1:3100"),
            ("http://logs.example.evil.example", "logs.example"),
            ("http://evil.example@logs.example", "logs.example"),
            ("https://logs.example", "logs.example:80"),
            ("http://logs.example", "logs.example:443"),
            ("chrome-extension://logs.example", "logs.example"),
        ] {
            assert!(!is_own(origin, host), "{origin} at {host}");
        }
    }

    #[test]
    fn only_ip_addresses_and_host_names_parse_as_hosts() {
        let host = |text: &str| HostHeader::parse(text).map(|authority| (authority.host.to_string(), authority.port));
        assert_eq!(host("[::1]"), Some(("[::1]".to_owned(), None)));
        assert_eq!(host("node_1:80"), Some(("node_1".to_owned(), Some(80))));
        assert_eq!(host("a:"), Some(("a".to_owned(), None)), "an empty port means the default port");
        assert_eq!(host("127.0.0.1.:80"), Some(("127.0.0.1".to_owned(), Some(80))), "browsers ignore a trailing dot");
        for wrong in
            ["", ":80", ".", "..", "a..b", "a:b", "a:99999", "::1", "[::1", "[a]:1", "[127.0.0.1]", "a/b", "a b", "ä"]
        {
            assert_eq!(host(wrong), None, "{wrong}");
        }
        for (text, local) in [("a.localhost", true), ("127.0.0.9", true), ("[::1]", true), ("notlocalhost", false)] {
            assert_eq!(Host::parse(text).unwrap().is_localhost(), local, "{text}");
        }
    }

    proptest! {
        #[test]
        fn an_origin_round_trips_through_display(text in "(http|https|app)://(\\[::[0-9a-f]{1,4}\\]|[a-zA-Z0-9._-]{1,9})(:[0-9]{1,5})?") {
            if let Some(origin) = WebOrigin::parse(&text) {
                prop_assert_eq!(WebOrigin::parse(&origin.to_string()), Some(origin));
            }
        }

        #[test]
        fn arbitrary_text_never_panics(text in "\\PC{0,40}") {
            let _ = (WebOrigin::parse(&text), HostHeader::parse(&text));
        }
    }
}
