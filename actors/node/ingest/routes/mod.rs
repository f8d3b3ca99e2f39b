//! The ingest endpoints. Each protocol has its rows in [`routes`], and a module that reads its headers and formats its responses.

mod body;
mod datadog;
pub(crate) mod elasticsearch;
mod endpoint;
mod gelf;
mod journald;
mod loki;
mod otlp;
pub mod pipelines;
mod records;
mod request;
mod splunk;

use std::sync::Arc;

use axum::http::Method;
use millpond_core::protocol::RequestBodyFormat;

use self::elasticsearch as es;
use self::endpoint::RequestBodyHandling::{self, Probe, Upload, Whole};
use self::endpoint::{FormatResponse, IngestEndpoint, ParseIngestHeaders};
use self::request::{content_from_type, import_content, restore_content};
use super::handler::IngestHandler;
use crate::http::route_table::{RequiredAccess, RouteHandler, RouteTrafficKind, Routes};

const PUSH: ParseIngestHeaders = |parts, identity| content_from_type(parts, identity, RequestBodyFormat::of_push, true);
const RECORDS: ParseIngestHeaders =
    |parts, identity| content_from_type(parts, identity, RequestBodyFormat::of_records, records::allows_partial(parts));
const RESTORE: ParseIngestHeaders = |parts, _| restore_content(&parts.headers);

/// Returns the ingest routes. The busiest come first, because routes are matched in order.
#[rustfmt::skip]
pub fn routes(ingest: IngestHandler) -> Routes {
    const WRITE: RequiredAccess = RequiredAccess::WRITE;
    let (post, post_put) = (&[Method::POST], &[Method::POST, Method::PUT]);
    let (ingest, mut routes) = (Arc::new(ingest), Routes::default());
    let mut add = |protocol: &'static str, methods: &[Method], paths: &[&'static str], access: RequiredAccess, mode: RequestBodyHandling, format: FormatResponse| {
        // OPTIONS requests and public routes are not authenticated, so they must not store anything.
        let is_open = access == RequiredAccess::Public || methods.contains(&Method::OPTIONS);
        assert!(matches!(mode, Probe(_)) || !is_open, "{paths:?} would store records without authentication");
        let handler: Arc<dyn RouteHandler> = Arc::new(IngestEndpoint { ingest: Arc::clone(&ingest), protocol, mode, format });
        for path in paths {
            routes.add(RouteTrafficKind::Ingest, methods, path, access, Arc::clone(&handler));
        }
    };

    add("loki", post, &["/loki/api/v1/push", "/api/prom/push"], WRITE, Whole(PUSH), |_, result| loki::respond(result));
    add("ndjson", post, &["/api/v1/records"], WRITE, Whole(RECORDS), |_, result| records::respond(result));
    add("import", post, &["/api/v1/import"], RequiredAccess::AnyAdmin, Whole(import_content), |_, result| records::respond(result));
    add("restore", post, &["/api/v1/restore"], RequiredAccess::ADMIN, Whole(RESTORE), |_, result| loki::respond(result));

    add("otlp", post, &["/v1/logs", "/otlp/v1/logs"], WRITE, Whole(otlp::read), otlp::respond);
    add("otlp-grpc", post, &[otlp::EXPORT], WRITE, Whole(otlp::read_grpc), otlp::respond_grpc);

    let health = &[Method::GET, Method::HEAD, Method::OPTIONS];
    add("splunk", post, splunk::EVENTS, WRITE, Whole(splunk::read_events), splunk::respond);
    add("splunk", post, splunk::RAW, WRITE, Whole(splunk::read_raw), splunk::respond);
    add("splunk", post, &["/services/collector/ack"], WRITE, Probe(splunk::acks), splunk::respond);
    add("splunk", health, splunk::HEALTH, RequiredAccess::Public, Probe(splunk::health), splunk::respond);
    add("splunk", &[Method::OPTIONS], splunk::EVENTS, WRITE, Probe(splunk::health), splunk::respond);

    add("datadog", post, &["/api/v2/logs", "/v1/input"], WRITE, Whole(datadog::read), datadog::respond);
    add("datadog", &[Method::GET], &["/api/v1/validate"], WRITE, Probe(datadog::validate), datadog::respond);

    add("journald", post, &["/upload"], WRITE, Upload(journald::read), journald::respond);
    add("gelf", post, &["/gelf"], WRITE, Whole(gelf::read), gelf::respond);

    let probes = &[Method::GET, Method::HEAD, Method::POST, Method::PUT];
    add("elasticsearch", post_put, es::BULK, WRITE, Whole(es::read_bulk), es::respond_bulk);
    add("elasticsearch", post_put, es::DOCUMENT, WRITE, Whole(es::read_document), es::respond_document);
    add("elasticsearch", probes, es::PROBES, WRITE, Probe(es::probe), es::respond_bulk);
    add("elasticsearch", &[Method::HEAD, Method::PUT], &["/{index}"], WRITE, Probe(es::index), es::respond_bulk);
    routes
}
