//! Builds the URLs of requests.

use std::fmt::Write as _;

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};

/// Builds a percent-encoded query string, including the leading `?`.
pub fn url_query(pairs: &[(&str, &str)]) -> String {
    let mut text = String::new();
    for (name, value) in pairs {
        text.push(if text.is_empty() { '?' } else { '&' });
        let _ = write!(text, "{name}={}", percent_encode(value));
    }
    text
}

/// Encodes a value for a query string or a path segment.
pub fn percent_encode(value: &str) -> String {
    const RESERVED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');
    utf8_percent_encode(value, RESERVED).to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_query_string_percent_encodes_reserved_characters() {
        assert_eq!(url_query(&[("query", r#"{a="b c"}"#), ("limit", "5")]), "?query=%7Ba%3D%22b%20c%22%7D&limit=5");
    }

    #[test]
    fn a_path_segment_is_percent_encoded() {
        assert_eq!(percent_encode("service_name"), "service_name");
        assert_eq!(percent_encode("a/b?="), "a%2Fb%3F%3D");
        assert_eq!(percent_encode("shard-3/replica"), "shard-3%2Freplica");
        assert_eq!(percent_encode("a b?#é"), "a%20b%3F%23%C3%A9");
    }
}
