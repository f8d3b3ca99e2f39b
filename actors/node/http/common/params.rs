//! Parses request parameters from the URL and from a form body.

use axum::body::Body;
use axum::extract::Request;
use axum::http::{HeaderMap, Method, StatusCode, header};
use bytes::Bytes;
use millpond_core::id::ShardId;
use millpond_core::limits;
use millpond_core::query::QueryError;
use percent_encoding::percent_decode_str;

use super::body::read_named;
use crate::http::error::RequestError;

/// Decoded parameter names and values, in request order.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RequestParams(Vec<(String, String)>);

impl RequestParams {
    /// Parses a URL query string.
    pub fn from_query(query: Option<&str>) -> Result<Self, RequestError> {
        let mut params = Self::default();
        params.add(query.unwrap_or_default())?;
        Ok(params)
    }

    /// Parses the URL query string and, for a POST or PUT, the form body.
    pub async fn from_request(request: Request) -> Result<Self, RequestError> {
        let (parts, body) = request.into_parts();
        let mut params = Self::from_query(parts.uri.query())?;
        if matches!(parts.method, Method::POST | Method::PUT) {
            let body = read_form(&parts.headers, body).await?;
            let form = std::str::from_utf8(&body).map_err(|_| RequestError::bad_request("the form is not UTF-8"))?;
            params.add(form)?;
        }
        Ok(params)
    }

    fn add(&mut self, text: &str) -> Result<(), RequestError> {
        for pair in text.split('&').filter(|pair| !pair.is_empty()) {
            let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
            self.0.push((decode(name)?, decode(value)?));
        }
        Ok(())
    }

    /// Returns the first non-empty value of a parameter.
    pub fn get(&self, name: &str) -> Option<&str> {
        self.0.iter().find(|(given, value)| given == name && !value.is_empty()).map(|(_, value)| value.as_str())
    }

    /// Returns true if a parameter is given, even with an empty value.
    pub fn has(&self, name: &str) -> bool {
        self.0.iter().any(|(given, _)| given == name)
    }

    /// Returns the non-empty values of all parameters with one of these names.
    pub fn all<'a>(&'a self, names: &[&str]) -> impl Iterator<Item = &'a str> {
        let wanted = |(name, value): &&(String, String)| names.contains(&name.as_str()) && !value.is_empty();
        self.0.iter().filter(wanted).map(|(_, value)| value.as_str())
    }

    /// Returns true if the value of any parameter contains this text.
    pub fn any_value_contains(&self, text: &str) -> bool {
        self.0.iter().any(|(_, value)| value.contains(text))
    }

    /// Parses a parameter as an unsigned integer.
    pub fn number(&self, name: &str) -> Result<Option<u64>, QueryError> {
        let parse = |value: &str| value.parse().map_err(|_| QueryError::parameter(name, value, "a whole number"));
        self.get(name).map(parse).transpose()
    }

    /// Parses a boolean parameter, which defaults to false.
    pub fn flag(&self, name: &str) -> Result<bool, QueryError> {
        match self.get(name) {
            None | Some("false" | "0") => Ok(false),
            Some("true" | "1") => Ok(true),
            Some(value) => Err(QueryError::parameter(name, value, "true or false")),
        }
    }
}

async fn read_form(headers: &HeaderMap, body: Body) -> Result<Bytes, RequestError> {
    let kind = headers.get(header::CONTENT_TYPE).map(|value| value.to_str().unwrap_or("?"));
    let form =
        kind.is_none_or(|kind| kind.split(';').next().unwrap_or("").trim() == "application/x-www-form-urlencoded");
    if !form {
        let why = "send query parameters in the URL or as application/x-www-form-urlencoded";
        return Err(RequestError::new(StatusCode::UNSUPPORTED_MEDIA_TYPE, why));
    }
    read_named(body, limits::FORM_BYTES_MAX, "form").await
}

/// Percent-decodes a path segment, in which `+` is not a space.
pub fn decode_segment(text: &str) -> Result<String, RequestError> {
    let has_digits = |rest: &str| rest.bytes().take(2).filter(u8::is_ascii_hexdigit).count() == 2;
    // `percent_decode_str` would keep a malformed escape as it is.
    if !text.split('%').skip(1).all(has_digits) {
        return Err(RequestError::bad_request("a parameter has a % without two hexadecimal digits after it"));
    }
    String::from_utf8(percent_decode_str(text).collect())
        .map_err(|_| RequestError::bad_request("a parameter is not UTF-8"))
}

/// Percent-decodes a form value, in which `+` is a space.
fn decode(text: &str) -> Result<String, RequestError> {
    decode_segment(&text.replace('+', " "))
}

/// Parses a shard number and checks that it is less than `shards`.
pub fn parse_shard(text: &str, shards: u32) -> Result<ShardId, String> {
    match text.parse() {
        Ok(number) if number < shards => Ok(ShardId(number)),
        _ => Err(format!("there is no shard `{text}`; the cluster has shards 0 to {}", shards.saturating_sub(1))),
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn names_and_values_are_decoded_and_may_repeat() {
        let params =
            RequestParams::from_query(Some("match%5B%5D=%7Ba%3D%22b%22%7D&match[]={c}&x=1+2&empty=&flag=true"))
                .unwrap();
        assert_eq!(params.all(&["match[]", "match"]).collect::<Vec<_>>(), ["{a=\"b\"}", "{c}"]);
        assert_eq!(params.get("x"), Some("1 2"));
        assert_eq!(params.get("empty"), None);
        assert!(params.flag("flag").unwrap() && params.flag("x").is_err() && !params.flag("none").unwrap());
        assert!(params.number("x").is_err());
        assert!(RequestParams::from_query(Some("x=%2")).is_err());
        assert!(RequestParams::from_query(Some("x=%ff")).is_err());
    }

    #[tokio::test]
    async fn a_form_adds_to_the_url_parameters_and_has_a_size_limit() {
        let post = |kind: &str, body: String| {
            Request::post("/x?a=1").header(header::CONTENT_TYPE, kind).body(Body::from(body)).unwrap()
        };
        let form = "application/x-www-form-urlencoded; charset=UTF-8";
        let params = RequestParams::from_request(post(form, "b=2".into())).await.unwrap();
        assert_eq!((params.get("a"), params.get("b")), (Some("1"), Some("2")));
        let large = "x".repeat(limits::FORM_BYTES_MAX + 1);
        assert_eq!(
            RequestParams::from_request(post(form, large)).await.unwrap_err().status,
            StatusCode::PAYLOAD_TOO_LARGE
        );
        let json = RequestParams::from_request(post("application/json", "{}".into())).await.unwrap_err();
        assert_eq!(json.status, StatusCode::UNSUPPORTED_MEDIA_TYPE);
    }

    proptest! {
        #[test]
        fn arbitrary_text_never_panics(text in "\\PC{0,60}") {
            let _ = RequestParams::from_query(Some(&text));
        }

        #[test]
        fn percent_encoding_round_trips(value in "\\PC{0,20}") {
            let encoded: String = value.bytes().map(|byte| format!("%{byte:02x}")).collect();
            let params = RequestParams::from_query(Some(&format!("v={encoded}"))).unwrap();
            prop_assert_eq!(params.get("v").unwrap_or(""), value);
        }
    }
}
