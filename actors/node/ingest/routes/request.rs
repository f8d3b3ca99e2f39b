//! Derives the description of an ingest body (tenant, format, encoding, deduplication) from the URL and the headers.

use axum::http::{HeaderMap, header, request};
use millpond_api::restore::RESTORE_PARTITION_HEADER;
use millpond_core::access::Principal;
use millpond_core::id::{IdempotencyKey, ShardId};
use millpond_core::limits;
use millpond_core::protocol::{
    ContentEncoding, DecodeOptions, LENIENT_HEADER, ProtocolError, RequestBodyFormat, SPLIT_HEADER,
};

use crate::http::common::headers::{header_text, tenant_header};
use crate::http::common::params::RequestParams;
use crate::http::error::RequestError;
use crate::ingest::{ImportOptions, RetryDetection, SubmissionContent};
use crate::listeners::port::PortSettings;

/// The header that lists the fields to turn into labels, for clients that cannot add URL parameters.
const LABELS_HEADER: &str = "x-millpond-labels";
const KEY_HEADER: &str = "idempotency-key";
/// The header and the parameter that can turn off deduplication of identical bodies.
const DEDUP_HEADER: &str = "x-millpond-dedup";
const DEDUP_PARAMETER: &str = "dedup";

/// Returns the tenant, format and options of an ingest request whose format is determined by its `Content-Type`.
pub(super) fn content_from_type(
    parts: &request::Parts,
    principal: &Principal,
    kind: impl FnOnce(Option<&str>) -> Result<RequestBodyFormat, ProtocolError>,
    partial: bool,
) -> Result<SubmissionContent, RequestError> {
    let kind = kind(header_text(&parts.headers, header::CONTENT_TYPE.as_str())?)?;
    let lenient = parse_bool(LENIENT_HEADER, header_text(&parts.headers, LENIENT_HEADER)?)?.unwrap_or(false);
    client_content(parts, principal, kind, partial, DecodeOptions { lenient, ..DecodeOptions::default() })
}

/// Returns the tenant and options of an ingest request of a known format.
fn client_content(
    parts: &request::Parts,
    principal: &Principal,
    kind: RequestBodyFormat,
    partial: bool,
    preset: DecodeOptions,
) -> Result<SubmissionContent, RequestError> {
    let headers = &parts.headers;
    let encoding =
        if kind == RequestBodyFormat::OtlpGrpc { "grpc-encoding" } else { header::CONTENT_ENCODING.as_str() };
    let times = parts.extensions.get::<PortSettings>().map(|port| port.times.clone()).unwrap_or_default();
    Ok(SubmissionContent::Client {
        tenant: principal.write_tenant(tenant_header(headers)?)?.into(),
        kind,
        encoding: ContentEncoding::from_header(header_text(headers, encoding)?)?,
        retries: RetryDetection {
            key: idempotency_key(headers)?,
            equal_is_new: !should_deduplicate(parts)?,
            ..RetryDetection::default()
        },
        partial,
        preset: DecodeOptions { times, ..preset },
        import: None,
    })
}

/// Reads the headers of a request that imports records from another log store. They are those of a Loki push.
pub(super) fn import_content(parts: &request::Parts, principal: &Principal) -> Result<SubmissionContent, RequestError> {
    let mut content = content_from_type(parts, principal, RequestBodyFormat::of_push, true)?;
    if let SubmissionContent::Client { import, .. } = &mut content {
        let is_split = parse_bool(SPLIT_HEADER, header_text(&parts.headers, SPLIT_HEADER)?)?.unwrap_or(false);
        *import = Some(ImportOptions { is_split });
    }
    Ok(content)
}

/// Reads the headers of a request that restores records from a backup. It must have an idempotency key of 32 hexadecimal digits.
pub(super) fn restore_content(headers: &HeaderMap) -> Result<SubmissionContent, RequestError> {
    let key = header_text(headers, KEY_HEADER)?.filter(|key| key.len() == 32);
    let key = key.and_then(|key| u128::from_str_radix(key, 16).ok());
    let why = "a restore request needs an Idempotency-Key of 32 hexadecimal digits";
    let key = key.ok_or_else(|| RequestError::bad_request(why))?;
    let partition = header_text(headers, RESTORE_PARTITION_HEADER)?.map(|text| text.parse().map(ShardId)).transpose();
    let partition = partition.map_err(|_| RequestError::bad_request("the partition must be a shard's number"))?;
    Ok(SubmissionContent::Restored { key: IdempotencyKey(key), shard: partition })
}

/// Returns true if an identical body is treated as a retry. The URL overrides the header, and both override the listener's setting.
fn should_deduplicate(parts: &request::Parts) -> Result<bool, RequestError> {
    let query = parts.uri.query().filter(|query| query.contains(DEDUP_PARAMETER));
    let of_url = parse_bool(DEDUP_PARAMETER, RequestParams::from_query(query)?.get(DEDUP_PARAMETER))?;
    let of_header = parse_bool(DEDUP_HEADER, header_text(&parts.headers, DEDUP_HEADER)?)?;
    Ok(of_url.or(of_header).unwrap_or(parts.extensions.get::<PortSettings>().is_none_or(|port| !port.equal_is_new)))
}

fn parse_bool(name: &str, value: Option<&str>) -> Result<Option<bool>, RequestError> {
    let read = |value: &str| match value.to_ascii_lowercase().as_str() {
        "true" | "on" | "1" => Ok(true),
        "false" | "off" | "0" => Ok(false),
        _ => Err(RequestError::bad_request(format!("`{name}` must be true or false"))),
    };
    value.map(read).transpose()
}

fn idempotency_key(headers: &HeaderMap) -> Result<Option<String>, RequestError> {
    match header_text(headers, KEY_HEADER)? {
        Some(key) if key.is_empty() || key.len() > limits::IDEMPOTENCY_KEY_BYTES_MAX => {
            let most = limits::IDEMPOTENCY_KEY_BYTES_MAX;
            Err(RequestError::bad_request(format!("an Idempotency-Key must have 1 to {most} bytes")))
        }
        key => Ok(key.map(str::to_owned)),
    }
}

/// Reads the defaults for all records of a request: the given URL parameters, and the `labels` parameter or header.
pub(super) fn preset(parts: &request::Parts, parameters: &[&'static str]) -> Result<DecodeOptions, RequestError> {
    let params = RequestParams::from_query(parts.uri.query())?;
    let labels = params.get("labels").or(header_text(&parts.headers, LABELS_HEADER)?).unwrap_or_default();
    let labels: Vec<String> =
        labels.split(',').map(str::trim).filter(|name| !name.is_empty()).map(str::to_owned).collect();
    if labels.len() > limits::LABELS_MAX {
        return Err(RequestError::bad_request(format!("`labels` lists more than {} fields", limits::LABELS_MAX)));
    }
    let defaults = parameters.iter().filter_map(|name| Some((*name, params.get(name)?.into()))).collect();
    Ok(DecodeOptions { defaults, labels, ..DecodeOptions::default() })
}

/// Returns the tenant and options of an ingest request of a known format. Its valid records are stored even if others are rejected.
pub(super) fn content(
    parts: &request::Parts,
    identity: &Principal,
    kind: RequestBodyFormat,
    preset: DecodeOptions,
) -> Result<SubmissionContent, RequestError> {
    client_content(parts, identity, kind, true, preset)
}

#[cfg(test)]
mod tests {
    use axum::extract::Request;

    use super::*;

    fn headers(pairs: &[(&'static str, &str)]) -> HeaderMap {
        let mut headers = HeaderMap::new();
        for (name, value) in pairs {
            headers.append(*name, value.parse().unwrap());
        }
        headers
    }

    fn parts(pairs: &[(&'static str, &str)]) -> request::Parts {
        let (mut parts, ()) = Request::new(()).into_parts();
        parts.headers = headers(pairs);
        parts
    }

    fn status(pairs: &[(&'static str, &str)]) -> u16 {
        content_from_type(&parts(pairs), &Principal::anonymous_admin(), RequestBodyFormat::of_push, true)
            .map_or_else(|refused| refused.status.as_u16(), |_| 0)
    }

    #[test]
    fn headers_determine_tenant_format_and_key() {
        let pairs = [
            ("content-type", "application/json"),
            ("content-encoding", "gzip"),
            ("x-scope-orgid", "team-a"),
            ("idempotency-key", "k1"),
        ];
        let want = SubmissionContent::Client {
            tenant: "team-a".into(),
            kind: RequestBodyFormat::LokiJson,
            preset: DecodeOptions::default(),
            encoding: ContentEncoding::Gzip,
            retries: RetryDetection::by_key("k1".to_owned()),
            partial: true,
            import: None,
        };
        assert_eq!(
            content_from_type(&parts(&pairs), &Principal::anonymous_admin(), RequestBodyFormat::of_push, true),
            Ok(want)
        );
        let bare = SubmissionContent::Client {
            tenant: "fake".into(),
            kind: RequestBodyFormat::Records,
            preset: DecodeOptions::default(),
            encoding: ContentEncoding::Identity,
            retries: RetryDetection::default(),
            partial: false,
            import: None,
        };
        assert_eq!(
            content_from_type(&parts(&[]), &Principal::anonymous_admin(), RequestBodyFormat::of_records, false),
            Ok(bare)
        );
    }

    #[test]
    fn a_restore_request_needs_a_hexadecimal_key() {
        let key = format!("{:032x}", 7);
        assert_eq!(
            restore_content(&headers(&[("idempotency-key", &key)])),
            Ok(SubmissionContent::Restored { key: IdempotencyKey(7), shard: None })
        );
        for bad in ["7", "", &key.replace('7', "x"), &format!("{key}0")] {
            assert_eq!(restore_content(&headers(&[("idempotency-key", bad)])).unwrap_err().status, 400, "{bad:?}");
        }
        assert_eq!(restore_content(&headers(&[])).unwrap_err().status, 400);
    }

    #[test]
    fn invalid_headers_are_rejected() {
        let json = ("content-type", "application/json");
        assert_eq!(status(&[json]), 0);
        assert_eq!(status(&[]), 400);
        assert_eq!(status(&[("content-type", "nonsense")]), 415);
        assert_eq!(status(&[json, ("content-encoding", "br")]), 415);
        assert_eq!(status(&[json, json]), 400);
        assert_eq!(status(&[json, ("idempotency-key", "")]), 400);
        assert_eq!(status(&[json, ("idempotency-key", &"k".repeat(limits::IDEMPOTENCY_KEY_BYTES_MAX + 1))]), 400);
        for bad in ["", "a|b", "a/b", "..", ".", "a b", &"t".repeat(limits::TENANT_BYTES_MAX + 1)] {
            assert_eq!(status(&[json, ("x-scope-orgid", bad)]), 400, "{bad:?}");
        }
        assert_eq!(status(&[json, ("x-scope-orgid", &"t".repeat(limits::TENANT_BYTES_MAX))]), 0);
    }
}
