//! Encoding and transport for writers that use a protocol other than Loki's or the native one. Labels are sent as fields, and the node is
//! told which fields to use as labels.

use std::future::pending;

use axum::http::{Method, StatusCode};
use bytes::Bytes;
use millpond_actors::ingest::streams::relay::IngestRelay;
use millpond_actors::ingest::streams::stream;
use millpond_core::access::SINGLE_TENANT;
use millpond_core::protocol::{DecodeOptions, MessageFraming};
use millpond_testbed::encoders::{IngestWireFormat, SAMPLE_INDEX, SampleRecord};
use tokio::io::join;

use super::GeneratedRecord;
use crate::client::{HttpResponse, call};
use crate::node::SimNode;
use crate::reference::ReferenceRecord;

const LABELS: [&str; 5] = ["app", "client", "format", "stream", "tier"];

/// Adds the labels and metadata that the protocol implies to an expected record.
pub(super) fn add_protocol_fields(dialect: IngestWireFormat, record: &mut ReferenceRecord) {
    let under = [(IngestWireFormat::Elasticsearch, "index"), (IngestWireFormat::Forward, "tag")]
        .into_iter()
        .find(|(of, _)| *of == dialect);
    record.labels.extend(under.map(|(_, name)| (name.to_owned(), SAMPLE_INDEX.to_owned())));
    if dialect == IngestWireFormat::Syslog {
        let message = [("facility", "user"), ("severity", "info")];
        record.metadata.extend(message.map(|(name, value)| (name.to_owned(), value.to_owned())));
    }
}

pub(super) fn body(dialect: IngestWireFormat, made: &[GeneratedRecord]) -> Bytes {
    let samples = made.iter().map(|GeneratedRecord { trace, record, .. }| {
        let labels = LABELS.iter().map(|name| (*name, record.labels[*name].as_str()));
        SampleRecord {
            time: record.timestamp,
            service: "sim",
            text: &record.line,
            fields: labels.chain(trace.map(|trace| ("trace", trace))).collect(),
        }
    });
    dialect.encode(&samples.collect::<Vec<_>>())
}

/// Sends a body to a node once, with the given protocol. A TCP connection counts as acknowledged if the node closed it cleanly and, for
/// Fluent, sent an ack.
pub(super) async fn send(dialect: IngestWireFormat, node: &SimNode, body: Bytes) -> Option<HttpResponse> {
    if let Some((path, media)) = dialect.route() {
        let headers = [("content-type", media), ("x-millpond-labels", &LABELS.join(","))];
        let mut answer = call(node, Method::POST, path, &headers, body).await?;
        if answer.status.is_success() && memchr::memmem::find(&answer.body, b"timestamp").is_some() {
            // Some ingest protocols report a record with a rejected timestamp inside a successful response. Treat that as status 400.
            answer.status = StatusCode::BAD_REQUEST;
        }
        // A failed gRPC call has an empty body.
        return (dialect != IngestWireFormat::OtlpGrpc || !answer.body.is_empty()).then_some(answer);
    }
    let up = node.up()?;
    let framing = if dialect == IngestWireFormat::Syslog { MessageFraming::Syslog } else { MessageFraming::Forward };
    let preset = DecodeOptions { labels: LABELS.map(str::to_owned).into(), ..DecodeOptions::default() };
    let (relay, mut acks) =
        (IngestRelay::new(up.http.ingest_handler().clone(), framing, SINGLE_TENANT, preset), Vec::new());
    // A node that is not a cluster member blocks a syslog connection forever, so time out. Two such attempts must fit in the time that the
    // cluster has to converge.
    let serving = tokio::time::timeout(
        millpond_core::limits::INGEST_DEADLINE,
        stream::serve(&relay, join(&body[..], &mut acks), pending()),
    );
    tokio::select! {
        biased;
        () = up.incarnation.ended() => return None,
        served = serving => served.ok()?.ok()?,
    }
    (framing == MessageFraming::Syslog || !acks.is_empty()).then(|| HttpResponse {
        status: StatusCode::OK,
        end: None,
        next: None,
        body: acks.into(),
    })
}
