//! Every ingest route, with every content encoding and with a trailing slash.

use std::io::Write as _;

use flate2::Compression;
use flate2::write::{DeflateEncoder, GzEncoder, ZlibEncoder};
use millpond_testbed::encoders::{IngestWireFormat, SampleRecord};
use serde_json::json;

use super::prepare_with_listeners;
use crate::harness::{TestCluster, now};

const JSON: &str = "application/json";

#[derive(Clone, Copy, Debug)]
enum BodyFormat {
    Protocol(IngestWireFormat),
    LokiJson,
    Document,
    Text,
}

const ROUTES: [(&str, BodyFormat); 19] = [
    ("/loki/api/v1/push", BodyFormat::Protocol(IngestWireFormat::Loki)),
    ("/loki/api/v1/push", BodyFormat::LokiJson),
    ("/api/prom/push", BodyFormat::Protocol(IngestWireFormat::Loki)),
    ("/api/v1/records", BodyFormat::Document),
    ("/api/v1/records", BodyFormat::Text),
    ("/v1/logs", BodyFormat::Protocol(IngestWireFormat::Otlp)),
    ("/v1/logs", BodyFormat::Protocol(IngestWireFormat::OtlpJson)),
    ("/otlp/v1/logs", BodyFormat::Protocol(IngestWireFormat::Otlp)),
    ("/opentelemetry.proto.collector.logs.v1.LogsService/Export", BodyFormat::Protocol(IngestWireFormat::OtlpGrpc)),
    ("/logs/_bulk", BodyFormat::Protocol(IngestWireFormat::Elasticsearch)),
    ("/logs/_doc", BodyFormat::Document),
    ("/services/collector", BodyFormat::Protocol(IngestWireFormat::Splunk)),
    ("/services/collector/event", BodyFormat::Protocol(IngestWireFormat::Splunk)),
    ("/services/collector/raw", BodyFormat::Text),
    ("/api/v2/logs", BodyFormat::Protocol(IngestWireFormat::Datadog)),
    ("/v1/input", BodyFormat::Protocol(IngestWireFormat::Datadog)),
    ("/v1/input/key", BodyFormat::Protocol(IngestWireFormat::Datadog)),
    ("/upload", BodyFormat::Protocol(IngestWireFormat::Journald)),
    ("/gelf", BodyFormat::Protocol(IngestWireFormat::Gelf)),
];

type Compress = fn(&[u8]) -> Vec<u8>;

/// Header values, each with the compression that a sender applies to the body.
const ENCODINGS: [(&str, Compress); 10] = [
    ("identity", <[u8]>::to_vec),
    ("gzip", gzip),
    ("deflate", zlib),
    ("deflate", raw_deflate),
    ("zlib", zlib),
    ("zstd", |body| zstd::encode_all(body, 1).unwrap()),
    ("snappy", |body| snap::raw::Encoder::new().compress_vec(body).unwrap()),
    ("snappy", snappy_stream),
    ("x-snappy-framed", snappy_stream),
    // An uncompressed body labelled as `snappy` must be accepted, because Loki and earlier releases ignore that header value.
    ("snappy", <[u8]>::to_vec),
];

fn gzip(body: &[u8]) -> Vec<u8> {
    let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
    encoder.write_all(body).unwrap();
    encoder.finish().unwrap()
}

fn zlib(body: &[u8]) -> Vec<u8> {
    let mut encoder = ZlibEncoder::new(Vec::new(), Compression::fast());
    encoder.write_all(body).unwrap();
    encoder.finish().unwrap()
}

fn raw_deflate(body: &[u8]) -> Vec<u8> {
    let mut encoder = DeflateEncoder::new(Vec::new(), Compression::fast());
    encoder.write_all(body).unwrap();
    encoder.finish().unwrap()
}

fn snappy_stream(body: &[u8]) -> Vec<u8> {
    let mut encoder = snap::write::FrameEncoder::new(Vec::new());
    encoder.write_all(body).unwrap();
    encoder.into_inner().unwrap()
}

/// Sends one record with this text.
async fn send(world: &TestCluster, path: &str, body: BodyFormat, (encoding, compress): (&str, Compress), text: &str) {
    let samples = [SampleRecord { time: now(), service: "api", text, fields: Vec::new() }];
    let (media, header, sent) = match body {
        BodyFormat::Protocol(IngestWireFormat::OtlpGrpc) => {
            let message = compress(&IngestWireFormat::Otlp.encode(&samples));
            let length = u32::try_from(message.len()).unwrap().to_be_bytes();
            ("application/grpc", "grpc-encoding", [&[u8::from(encoding != "identity")][..], &length, &message].concat())
        }
        BodyFormat::Protocol(wire_protocol) => {
            (wire_protocol.route().unwrap().1, "content-encoding", compress(&wire_protocol.encode(&samples)))
        }
        BodyFormat::LokiJson => {
            let push = json!({ "streams": [{ "stream": { "app": "api" }, "values": [[now().to_string(), text]] }] });
            (JSON, "content-encoding", compress(push.to_string().as_bytes()))
        }
        BodyFormat::Document => (JSON, "content-encoding", compress(json!({ "message": text }).to_string().as_bytes())),
        BodyFormat::Text => ("text/plain", "content-encoding", compress(text.as_bytes())),
    };
    let answer = world.post_with(1, path, &[("content-type", media), (header, encoding)], sent).await;
    assert!(answer.status.is_success(), "{text}: {} {}", answer.status, answer.text());
}

#[tokio::test(flavor = "multi_thread")]
async fn every_ingest_route_accepts_every_encoding_and_a_trailing_slash() {
    let (mut world, _) = prepare_with_listeners(1, "", &[]);
    world.start_all().await;
    let mut sent = Vec::new();
    for (path, body) in ROUTES {
        for (number, encoding) in ENCODINGS.into_iter().enumerate() {
            for path in [path.to_owned(), format!("{path}/")] {
                let text = format!("{path} {body:?} {} {number}{}", encoding.0, " again".repeat(30));
                send(&world, &path, body, encoding, &text).await;
                sent.push(text);
            }
        }
    }
    let stored = world.leader_lines(1, 0).await;
    for (stored, sent) in stored.iter().zip(&sent) {
        assert_eq!(stored, sent);
    }
    assert_eq!(stored.len(), sent.len());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_query_with_a_trailing_slash_keeps_its_parameters() {
    let (mut world, _) = prepare_with_listeners(1, "", &[]);
    world.start_all().await;
    send(&world, "/loki/api/v1/push", BodyFormat::LokiJson, ENCODINGS[0], "found").await;
    let answer = world.get(1, "/loki/api/v1/query_range/?query=%7Bapp%3D%22api%22%7D").await;
    assert!(answer.text().contains("found"), "{}", answer.text());
    assert!(world.get(1, "/loki/api/v1/label/app/values/").await.text().contains("api"));
}
