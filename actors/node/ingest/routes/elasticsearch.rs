//! The Elasticsearch bulk and document APIs, and the probes that clients send before they index.
//!
//! Millpond ignores templates, policies and pipelines. It reports that each one exists, and acknowledges each one that is sent.

use std::fmt::Write as _;

use axum::http::request::Parts;
use axum::http::{Method, StatusCode, header};
use axum::response::{IntoResponse as _, Response};
use millpond_core::access::Principal;
use millpond_core::protocol::{BulkAction, BulkItem, BulkOutcome, RejectionReason, RequestBodyFormat};
use serde_json::{Value, json};

use super::request::{content, preset};
use crate::context::NodeContext;
use crate::http::common::params::{RequestParams, decode_segment};
use crate::http::common::urls::node_urls;
use crate::http::error::RequestError;
use crate::ingest::SubmissionContent;
use crate::ingest::handler::{IngestHandler, IngestResultRef, stored_result};

/// The version to report. Version 8 clients accept it, and version 9 clients accept the last 8.x release.
const VERSION: &str = "8.19.0";

pub(super) const BULK: &[&str] = &["/_bulk", "/{index}/_bulk", "/{index}/_doc/_bulk"];
pub(super) const DOCUMENT: &[&str] = &["/{index}/_doc", "/{index}/_doc/{id}", "/{index}/_create/{id}"];
pub(super) const PROBES: &[&str] = &[
    "/_license",
    "/_xpack",
    "/_cluster/health",
    "/_cat/health",
    "/_nodes",
    "/_nodes/{*rest}",
    "/_ilm/{*rest}",
    "/_index_template/{*name}",
    "/_template/{*name}",
    "/_component_template/{*name}",
    "/_data_stream/{*name}",
    "/_ingest/{*rest}",
    "/_alias/{*name}",
    "/_aliases",
    "/_logstash/{*rest}",
    "/_security/_authenticate",
    "/{index}/_refresh",
];

/// Builds a JSON response. Official clients reject a response without the `x-elastic-product` header.
fn respond(status: StatusCode, body: String) -> Response {
    (status, [(header::CONTENT_TYPE, "application/json")], [("x-elastic-product", "Elasticsearch")], body)
        .into_response()
}

fn segment(parts: &Parts, at: usize) -> Option<&str> {
    parts.uri.path().split('/').nth(at + 1)
}

pub(super) fn read_bulk(parts: &Parts, identity: &Principal) -> Result<SubmissionContent, RequestError> {
    let mut preset = preset(parts, &[])?;
    let index = segment(parts, 1).and(segment(parts, 0)).map(decode_segment).transpose()?;
    preset.defaults.extend(index.map(|index| ("index", index.into())));
    content(parts, identity, RequestBodyFormat::Bulk, preset)
}

pub(super) fn read_document(parts: &Parts, identity: &Principal) -> Result<SubmissionContent, RequestError> {
    let mut preset = preset(parts, &[])?;
    for (name, at) in [("index", 0), ("id", 2)] {
        preset.defaults.extend(segment(parts, at).map(decode_segment).transpose()?.map(|value| (name, value.into())));
    }
    if segment(parts, 1) == Some("_create")
        || RequestParams::from_query(parts.uri.query())?.get("op_type") == Some("create")
    {
        preset.defaults.push(("action", "create".into()));
    }
    content(parts, identity, RequestBodyFormat::Document, preset)
}

fn failure(RequestError { status, message, .. }: &RequestError) -> Response {
    let kind = match *status {
        StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN => "security_exception",
        StatusCode::TOO_MANY_REQUESTS => "es_rejected_execution_exception",
        _ if status.is_server_error() => "unavailable_shards_exception",
        _ => "illegal_argument_exception",
    };
    let error = json!({ "root_cause": [{ "type": kind, "reason": message }], "type": kind, "reason": message });
    respond(*status, json!({ "error": error, "status": status.as_u16() }).to_string())
}

fn items(result: IngestResultRef<'_>) -> Result<&[BulkItem], RequestError> {
    stored_result(result).map(|stored| &stored.items[..])
}

/// Returns an item's status, with either its result or its error type and reason.
fn item_result(item: &BulkItem) -> (StatusCode, Result<&'static str, (&'static str, String)>) {
    match item.outcome {
        BulkOutcome::Accepted => (StatusCode::CREATED, Ok("created")),
        BulkOutcome::Duplicate if item.action != BulkAction::Create => (StatusCode::OK, Ok("noop")),
        BulkOutcome::Duplicate => {
            (StatusCode::CONFLICT, Err(("version_conflict_engine_exception", "document already exists".to_owned())))
        }
        BulkOutcome::Refused(reason) => {
            let kind = if reason == RejectionReason::Malformed {
                "mapper_parsing_exception"
            } else {
                "illegal_argument_exception"
            };
            (StatusCode::BAD_REQUEST, Err((kind, reason.to_string())))
        }
    }
}

/// Formats the result of one item. No id is generated for a record that has none.
fn format_item(item: &BulkItem) -> String {
    let (status, item_result) = item_result(item);
    let (index, id) = (Value::from(item.index.as_str()), Value::from(item.id.as_ref().map_or("", |id| id.as_str())));
    let rest = match item_result {
        Ok(result) => format!(
            r#""_version":1,"result":"{result}","_shards":{{"total":1,"successful":1,"failed":0}},"_seq_no":0,"_primary_term":1"#
        ),
        Err((kind, reason)) => format!(r#""error":{}"#, json!({ "type": kind, "reason": reason })),
    };
    format!(r#"{{"_index":{index},"_id":{id},"status":{},{rest}}}"#, status.as_u16())
}

/// Fluent Bit and Vector search this response as text, so it has no whitespace and `errors` precedes `items`.
pub(super) fn respond_bulk(_: &Parts, result: IngestResultRef<'_>) -> Response {
    let items = match items(result) {
        Ok(items) => items,
        Err(refused) => return failure(&refused),
    };
    let mut body =
        format!(r#"{{"took":0,"errors":{},"items":["#, items.iter().any(|item| item_result(item).1.is_err()));
    for same in items.chunk_by(|one, other| one == other) {
        let start = body.len();
        let _ = write!(body, r#"{{"{}":{}}},"#, same[0].action.name(), format_item(&same[0]));
        let one = start..body.len();
        (1..same.len()).for_each(|_| body.extend_from_within(one.clone()));
    }
    body.truncate(body.trim_end_matches(',').len());
    respond(StatusCode::OK, body + "]}")
}

pub(super) fn respond_document(parts: &Parts, result: IngestResultRef<'_>) -> Response {
    match items(result) {
        Ok([item]) => respond(item_result(item).0, format_item(item)),
        Ok(_) | Err(_) => respond_bulk(parts, result),
    }
}

/// Returns the response to `GET /` for clients other than browsers.
pub(crate) fn about() -> Response {
    let version = json!({
        "number": VERSION, "build_flavor": "default", "build_type": "tar", "build_hash": "", "build_date": "2026-01-01T00:00:00Z",
        "build_snapshot": false, "lucene_version": "9.12.0", "minimum_wire_compatibility_version": "7.17.0",
        "minimum_index_compatibility_version": "7.0.0",
    });
    let about = json!({
        "about": "This is Millpond. This response is for Elasticsearch clients; a browser gets the web page here.",
        "name": "millpond", "cluster_name": "millpond", "cluster_uuid": "millpond", "version": version, "tagline": "You Know, for Search",
    });
    respond(StatusCode::OK, about.to_string())
}

/// Returns the node list for sniffing. Clients replace their hosts with it, so they must be able to reach each address. A client that used
/// an address that is not a node's own came through a proxy or an alias, and gets only that address.
fn nodes(parts: &Parts, context: &NodeContext) -> Value {
    let urls = node_urls(context);
    let mut addresses: Vec<String> =
        urls.iter().filter_map(|(_, url)| Some(url.split_once("://")?.1.to_owned())).collect();
    let header_value =
        |name: &str| parts.headers.get(name).and_then(|value| value.to_str().ok()).filter(|value| !value.is_empty());
    if let Some(host) = header_value("host") {
        let is_tls =
            header_value("x-forwarded-proto").map_or(context.config().node.tls.is_some(), |scheme| scheme == "https");
        let has_port = host.rsplit(']').next().is_some_and(|rest| rest.contains(':'));
        let used = if has_port { host.to_owned() } else { format!("{host}:{}", if is_tls { 443 } else { 80 }) };
        if !addresses.contains(&used) {
            addresses = vec![used];
        }
    }
    let count = addresses.len();
    let node = |address: String| {
        let about = json!({
            "name": address, "version": VERSION, "roles": ["data", "ingest", "master"], "attributes": {},
            "http": { "publish_address": address },
        });
        (address, about)
    };
    let nodes: serde_json::Map<_, _> = addresses.into_iter().map(node).collect();
    json!({ "_nodes": { "total": count, "successful": count, "failed": 0 }, "cluster_name": "millpond", "nodes": nodes })
}

pub(super) fn probe(parts: &Parts, _: &[u8], ingest: &IngestHandler) -> Response {
    let name = parts.uri.path().rsplit('/').next().unwrap_or_default();
    let licence = json!({ "uid": "millpond", "type": "basic", "mode": "basic", "status": "active" });
    let body = match segment(parts, 0).unwrap_or_default() {
        "_cluster" | "_cat" => match ingest.context.state.ready() {
            Ok(()) => json!({ "cluster_name": "millpond", "status": "green", "timed_out": false }),
            Err(why) => return failure(&RequestError::new(StatusCode::SERVICE_UNAVAILABLE, why)),
        },
        _ if !parts.method.is_safe() => json!({ "acknowledged": true }),
        "_license" | "_xpack" => {
            json!({ "license": licence, "features": { "ilm": { "available": false, "enabled": false } } })
        }
        "_nodes" => nodes(parts, &ingest.context),
        "_security" => json!({ "username": "millpond", "roles": [], "enabled": true }),
        "_index_template" => {
            json!({ "index_templates": [{ "name": name, "index_template": { "index_patterns": [] } }] })
        }
        "_data_stream" => json!({ "data_streams": [{ "name": name }] }),
        _ => json!({ name: {} }),
    };
    respond(StatusCode::OK, body.to_string())
}

/// Reports that no index exists, so that a health check with a wrong path fails. Acknowledges the creation of any index.
pub(super) fn index(parts: &Parts, _: &[u8], _: &IngestHandler) -> Response {
    let status = if parts.method == Method::HEAD { StatusCode::NOT_FOUND } else { StatusCode::OK };
    respond(
        status,
        json!({ "acknowledged": true, "shards_acknowledged": true, "index": segment(parts, 0) }).to_string(),
    )
}
