//! Encodes the same records in each ingest protocol, for benchmarks, tests and the simulation. It shares no code with the decoders.

use std::collections::BTreeMap;

use bytes::Bytes;
use jiff::Timestamp;
use jiff::tz::Offset;
use millpond_client::http::{self, PushStreamEncoder};
use millpond_core::protocol::RequestBodyFormat;
use prost::encoding::{self as proto, WireType};
use serde_json::{Value, json};
use xxhash_rust::xxh3::xxh3_128;

/// The Elasticsearch index and the Fluent tag that records are sent with.
pub const SAMPLE_INDEX: &str = "logs";
const SECOND: i64 = 1_000_000_000;

/// An ingest protocol and its encoding.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum IngestWireFormat {
    Loki,
    Otlp,
    OtlpJson,
    OtlpGrpc,
    Elasticsearch,
    Splunk,
    Datadog,
    Journald,
    Gelf,
    Syslog,
    Forward,
}

/// A record to encode.
#[derive(Clone, Debug)]
pub struct SampleRecord<'s> {
    /// Nanoseconds since the Unix epoch. Journald keeps whole microseconds.
    pub time: i64,
    /// A service name without whitespace.
    pub service: &'s str,
    pub text: &'s str,
    /// Extra fields. Their names must need no escaping.
    pub fields: Vec<(&'s str, &'s str)>,
}

impl SampleRecord<'_> {
    fn seconds(&self) -> String {
        format!("{}.{:09}", self.time / SECOND, self.time % SECOND)
    }

    fn rfc3339(&self) -> String {
        let time = Timestamp::from_nanosecond(self.time.into()).expect("every i64 is in range");
        time.display_with_offset(Offset::UTC).to_string()
    }

    /// Formats the fields as extra members of a JSON object.
    fn members(&self, prefix: &str) -> String {
        self.fields.iter().map(|(name, value)| format!(",\"{prefix}{name}\":{}", json!(value))).collect()
    }

    fn bulk(&self) -> String {
        let (time, service, text, more) = (self.rfc3339(), self.service, json!(self.text), self.members(""));
        format!(
            "{{\"create\":{{}}}}\n{{\"@timestamp\":\"{time}\",\"service.name\":\"{service}\",\"message\":{text}{more}}}\n"
        )
    }

    fn splunk(&self) -> String {
        let (time, service, text, more) = (self.seconds(), self.service, json!(self.text), self.members(""));
        format!(r#"{{"time":{time},"event":{text},"fields":{{"service_name":"{service}"{more}}}}}"#)
    }

    fn datadog(&self) -> String {
        let (time, service, text, more) = (self.rfc3339(), self.service, json!(self.text), self.members(""));
        format!(r#"{{"timestamp":"{time}","service":"{service}","message":{text}{more}}}"#)
    }

    fn gelf(&self) -> String {
        let (time, service, text, more) = (self.seconds(), self.service, json!(self.text), self.members("_"));
        format!(
            "{{\"version\":\"1.1\",\"timestamp\":{time},\"_service_name\":\"{service}\",\"short_message\":{text}{more}}}\0"
        )
    }

    /// Encodes a syslog message with facility `user` and severity `info`.
    fn syslog(&self) -> String {
        let escaped = |value: &str| value.replace('\\', "\\\\").replace('"', "\\\"").replace(']', "\\]");
        let data: String = self.fields.iter().map(|(name, value)| format!(" {name}=\"{}\"", escaped(value))).collect();
        let data = if data.is_empty() { "-".to_owned() } else { format!("[fields@32473{data}]") };
        let message = format!("<14>1 {} - {} - - {data} {}", self.rfc3339(), self.service, self.text);
        format!("{} {message}", message.len())
    }

    fn journal(&self) -> Vec<u8> {
        let mut entry = format!("__REALTIME_TIMESTAMP={}\n", self.time / 1_000).into_bytes();
        for (name, value) in [("service_name", self.service), ("MESSAGE", self.text)].iter().chain(&self.fields) {
            let between = if value.contains('\n') {
                [&b"\n"[..], &(value.len() as u64).to_le_bytes()].concat()
            } else {
                b"=".to_vec()
            };
            entry.extend([name.as_bytes(), &between, value.as_bytes(), b"\n"].concat());
        }
        entry.push(b'\n');
        entry
    }

    fn forward(&self) -> Vec<u8> {
        let own = [("service_name", self.service), ("message", self.text)];
        let record: BTreeMap<&str, &str> = own.into_iter().chain(self.fields.iter().copied()).collect();
        let time = ((self.time / SECOND) << 32) | (self.time % SECOND);
        [
            &[0x92, 0xd7, 0][..],
            &time.to_be_bytes(),
            &rmp_serde::to_vec(&record).expect("a map of strings is serializable"),
        ]
        .concat()
    }
}

fn field(number: u32, bytes: &[u8]) -> Vec<u8> {
    let mut field = Vec::with_capacity(bytes.len() + 8);
    proto::encode_key(number, WireType::LengthDelimited, &mut field);
    proto::encode_varint(bytes.len() as u64, &mut field);
    field.extend_from_slice(bytes);
    field
}

fn otlp(of_service: &[SampleRecord<'_>]) -> Vec<u8> {
    let pair = |name: &str, value: &str| [field(1, name.as_bytes()), field(2, &field(1, value.as_bytes()))].concat();
    let record = |sample: &SampleRecord<'_>| {
        let mut record = field(5, &field(1, sample.text.as_bytes()));
        proto::sfixed64::encode(1, &sample.time, &mut record);
        record.extend(sample.fields.iter().flat_map(|(name, value)| field(6, &pair(name, value))));
        field(2, &record)
    };
    let records = of_service.iter().map(record).collect::<Vec<_>>().concat();
    field(1, &[field(1, &field(1, &pair("service.name", of_service[0].service))), field(2, &records)].concat())
}

fn otlp_json(of_service: &[SampleRecord<'_>]) -> Value {
    let pair = |(name, value): &(&str, &str)| json!({ "key": name, "value": { "stringValue": value } });
    let record = |SampleRecord { time, text, fields, .. }: &SampleRecord<'_>| {
        let attributes: Value = fields.iter().map(pair).collect();
        json!({ "timeUnixNano": time.to_string(), "body": { "stringValue": text }, "attributes": attributes })
    };
    let (service, records) =
        (pair(&("service.name", of_service[0].service)), of_service.iter().map(record).collect::<Value>());
    json!({ "resource": { "attributes": [service] }, "scopeLogs": [{ "logRecords": records }] })
}

fn loki(of_service: &[SampleRecord<'_>]) -> PushStreamEncoder {
    let mut stream = PushStreamEncoder::new(format!("{{service_name=\"{}\"}}", of_service[0].service));
    of_service.iter().for_each(|sample| stream.push(sample.time, sample.text, sample.fields.iter().copied()));
    stream
}

impl IngestWireFormat {
    /// Returns all protocols, starting with Loki's.
    pub fn all() -> &'static [Self] {
        clap::ValueEnum::value_variants()
    }

    /// Returns the body format that the decoder expects.
    pub fn kind(self) -> RequestBodyFormat {
        match self {
            Self::Loki => RequestBodyFormat::LokiProtobuf,
            Self::Otlp => RequestBodyFormat::OtlpProtobuf,
            Self::OtlpJson => RequestBodyFormat::OtlpJson,
            Self::OtlpGrpc => RequestBodyFormat::OtlpGrpc,
            Self::Elasticsearch => RequestBodyFormat::Bulk,
            Self::Splunk => RequestBodyFormat::Splunk,
            Self::Datadog => RequestBodyFormat::Datadog,
            Self::Journald => RequestBodyFormat::Journal,
            Self::Gelf => RequestBodyFormat::Gelf,
            Self::Syslog => RequestBodyFormat::Syslog,
            Self::Forward => RequestBodyFormat::Forward,
        }
    }

    /// Returns the HTTP path and content type, or `None` if the protocol has its own port.
    pub fn route(self) -> Option<(&'static str, &'static str)> {
        Some(match self {
            Self::Loki => ("/loki/api/v1/push", "application/x-protobuf"),
            Self::Otlp => ("/v1/logs", "application/x-protobuf"),
            Self::OtlpJson => ("/v1/logs", "application/json"),
            Self::OtlpGrpc => ("/opentelemetry.proto.collector.logs.v1.LogsService/Export", "application/grpc"),
            Self::Elasticsearch => ("/logs/_bulk", "application/x-ndjson"),
            Self::Splunk => ("/services/collector/event", "application/json"),
            Self::Datadog => ("/api/v2/logs", "application/json"),
            Self::Journald => ("/upload", "application/vnd.fdo.journal"),
            Self::Gelf => ("/gelf", "application/json"),
            Self::Syslog | Self::Forward => return None,
        })
    }

    /// Encodes a request body. A Fluent forward message requests an acknowledgement.
    pub fn encode(self, samples: &[SampleRecord<'_>]) -> Bytes {
        let (each, services) = (samples.iter(), samples.chunk_by(|one, other| one.service == other.service));
        match self {
            Self::Loki => http::encode(&services.map(loki).collect::<Vec<_>>()),
            Self::Otlp => services.map(otlp).collect::<Vec<_>>().concat().into(),
            Self::OtlpJson => json!({ "resourceLogs": services.map(otlp_json).collect::<Value>() }).to_string().into(),
            Self::OtlpGrpc => {
                let message = Self::Otlp.encode(samples);
                [&(message.len() as u64).to_be_bytes()[3..], &message].concat().into()
            }
            Self::Elasticsearch => each.map(SampleRecord::bulk).collect::<String>().into(),
            Self::Splunk => each.map(SampleRecord::splunk).collect::<String>().into(),
            Self::Datadog => format!("[{}]", each.map(SampleRecord::datadog).collect::<Vec<_>>().join(",")).into(),
            Self::Journald => each.map(SampleRecord::journal).collect::<Vec<_>>().concat().into(),
            Self::Gelf => each.map(SampleRecord::gelf).collect::<String>().into(),
            Self::Syslog => each.map(SampleRecord::syslog).collect::<String>().into(),
            Self::Forward => {
                let entries = each.map(SampleRecord::forward).collect::<Vec<_>>().concat();
                let options = json!({ "chunk": format!("{:x}", xxh3_128(&entries)) });
                rmp_serde::to_vec(&(SAMPLE_INDEX, serde_bytes::Bytes::new(&entries), options))
                    .expect("bytes are serializable")
                    .into()
            }
        }
    }
}
