//! The table of all that senders ask for over HTTP. A protocol has its rows here, and a file that reads its heads and words its answers.

mod datadog;
pub(super) mod elasticsearch;
mod gelf;
pub(super) mod journald;
mod otlp;
mod splunk;

use axum::http::request::Parts;
use axum::http::{Method, StatusCode, header};
use axum::response::Response;
use millpond::access::{Identity, Role};
use millpond::limits;
use millpond::protocol::{BodyKind, Preset};

use super::intake::{Intake, Refused, restored, sent, text};
use super::params::Params;
use super::routes::{Need, fits, has_row};
use super::{push, records_in};
use crate::ingest::{Content, Landing};

/// Names fields that become labels, where a client takes no parameter in its address.
const LABELS_HEADER: &str = "x-millpond-labels";

/// What came of a request.
pub(super) type Landed<'l> = Result<&'l Landing, &'l Refused>;
/// What a head says of its body.
pub(super) type Read = fn(&Parts, &Identity) -> Result<Content, Refused>;

/// What is done with a request.
#[derive(Clone, Copy, Debug)]
pub(super) enum Serve {
    /// Its body is stored as one.
    Whole(Read),
    /// Its body may have no end, and is stored piece by piece.
    Upload(Read),
    /// It stores nothing: a client asks whom it is talking to.
    Probe(fn(&Parts, &[u8], &Intake) -> Response),
}

/// One row.
#[derive(Debug)]
pub(super) struct Endpoint {
    /// As the metrics name it.
    pub(super) protocol: &'static str,
    /// As `Allow` lists them.
    pub(super) methods: &'static str,
    /// Written as in `routes.rs`.
    pub(super) paths: &'static [&'static str],
    pub(super) need: Need,
    pub(super) serve: Serve,
    pub(super) answer: fn(&Parts, Landed<'_>) -> Response,
}

const fn post(
    protocol: &'static str,
    paths: &'static [&'static str],
    serve: Serve,
    answer: fn(&Parts, Landed<'_>) -> Response,
) -> Endpoint {
    Endpoint { protocol, methods: "POST", paths, need: Need::Role(Role::Write), serve, answer }
}

const PUSH: Read = |head, who| sent(head, who, BodyKind::of_push, true);
const RECORDS: Read = |head, who| sent(head, who, BodyKind::of_records, records_in::stores_a_part(head));

#[rustfmt::skip]
static ENDPOINTS: [Endpoint; 18] = {
    use Serve::{Probe, Upload, Whole};
    use elasticsearch as es;
    [
        post("loki", &["/loki/api/v1/push", "/api/prom/push"], Whole(PUSH), |_, landed| push::answer(landed)),
        post("ndjson", &["/api/v1/records"], Whole(RECORDS), |_, landed| records_in::answer(landed)),
        post("restore", &["/api/v1/restore"], Whole(|head, _| restored(&head.headers)), |_, landed| push::answer(landed))
            .needs(Need::Role(Role::Admin)),
        post("otlp", &["/v1/logs", "/otlp/v1/logs"], Whole(otlp::read), otlp::answer),
        post("otlp-grpc", &[otlp::EXPORT], Whole(otlp::read_call), otlp::answer_call),
        post("splunk", splunk::EVENTS, Whole(splunk::read_events), splunk::answer),
        post("splunk", splunk::RAW, Whole(splunk::read_raw), splunk::answer),
        post("splunk", &["/services/collector/ack"], Probe(splunk::acks), splunk::answer),
        post("splunk", splunk::HEALTH, Probe(splunk::health), splunk::answer).by("GET, HEAD, OPTIONS").needs(Need::Nothing),
        post("splunk", splunk::EVENTS, Probe(splunk::health), splunk::answer).by("OPTIONS"),
        post("datadog", &["/api/v2/logs", "/v1/input"], Whole(datadog::read), datadog::answer),
        post("datadog", &["/api/v1/validate"], Probe(datadog::validate), datadog::answer).by("GET"),
        post("journald", &["/upload"], Upload(journald::read), journald::answer),
        post("gelf", &["/gelf"], Whole(gelf::read), gelf::answer),
        post("elasticsearch", es::BULK, Whole(es::read_bulk), es::answer_bulk).by("POST, PUT"),
        post("elasticsearch", es::DOCUMENT, Whole(es::read_document), es::answer_document).by("POST, PUT"),
        post("elasticsearch", es::PROBES, Probe(es::probe), es::answer_bulk).by("GET, HEAD, POST, PUT"),
        post("elasticsearch", &[ANY_INDEX], Probe(es::index), es::answer_bulk).by("HEAD, PUT"),
    ]
};

/// Fits every path of one part. So it counts only for its methods, and only where nothing else is served.
const ANY_INDEX: &str = "/{index}";

impl Endpoint {
    const fn by(self, methods: &'static str) -> Self {
        Self { methods, ..self }
    }

    const fn needs(self, need: Need) -> Self {
        Self { need, ..self }
    }

    pub(super) fn takes(&self, method: &Method) -> bool {
        self.methods.split(", ").any(|taken| taken == method)
    }

    /// The row of a request, or else one of its path that refuses its method.
    pub(super) fn at(method: &Method, path: &str) -> Option<&'static Self> {
        let (index, named) = ENDPOINTS.split_last()?;
        let rows = || named.iter().filter(|row| row.paths.iter().any(|pattern| fits(pattern, path)));
        let is_index = || index.takes(method) && fits(ANY_INDEX, path) && !has_row(path);
        rows().find(|row| row.takes(method)).or_else(|| rows().next()).or_else(|| is_index().then_some(index))
    }
}

/// What the address and the headers say of all records: these parameters, and `labels`.
fn preset(head: &Parts, parameters: &[&'static str]) -> Result<Preset, Refused> {
    let params = Params::of_url(head.uri.query())?;
    let labels = params.get("labels").or(text(&head.headers, LABELS_HEADER)?).unwrap_or_default();
    let labels: Vec<String> =
        labels.split(',').map(str::trim).filter(|name| !name.is_empty()).map(str::to_owned).collect();
    if labels.len() > limits::LABELS_MAX {
        return Err(Refused::new(
            StatusCode::BAD_REQUEST,
            format!("`labels` names more than {} fields", limits::LABELS_MAX),
        ));
    }
    let values = parameters.iter().filter_map(|name| Some((*name, params.get(name)?.into()))).collect();
    Ok(Preset { values, labels, ..Preset::default() })
}

/// A body of this kind, of which what is good is stored.
fn content(head: &Parts, who: &Identity, kind: BodyKind, preset: Preset) -> Result<Content, Refused> {
    let encoding = if kind == BodyKind::OtlpGrpc { "grpc-encoding" } else { header::CONTENT_ENCODING.as_str() };
    super::intake::sent_as(head, who, (kind, encoding), true, preset)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_path_finds_its_row_and_no_index_hides_a_route() {
        for row in &ENDPOINTS {
            for (method, path) in
                row.methods.split(", ").flat_map(|method| row.paths.iter().map(move |path| (method, path)))
            {
                let found = Endpoint::at(&method.parse().unwrap(), path);
                assert!(found.is_some_and(|found| std::ptr::eq(found, row)) && !has_row(path), "{method} {path}");
            }
            // The guard asks nobody who he is for OPTIONS.
            assert!(matches!(row.serve, Serve::Probe(_)) || !row.takes(&Method::OPTIONS) && row.need != Need::Nothing);
        }
        assert!(["/ready", "/config", "/"].iter().all(|path| Endpoint::at(&Method::HEAD, path).is_none()));
        assert!(Endpoint::at(&Method::GET, "/logs").is_none());
    }
}
