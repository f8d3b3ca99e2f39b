//! Generates wide records: the request logs of twenty services on Kubernetes, each a short message with 22 fields.

use std::fmt::{Display, Write as _};

use millpond_core::text::selector;

use super::random::{Random, USER_AGENTS};

pub(super) const USERS: usize = 50_000;
/// The resources of the API. Each has a service of the same name, and two routes.
const SERVICES: [&str; 20] = [
    "products",
    "carts",
    "orders",
    "sessions",
    "prices",
    "users",
    "payments",
    "stock",
    "reviews",
    "shipments",
    "offers",
    "images",
    "addresses",
    "invoices",
    "coupons",
    "wishlists",
    "messages",
    "returns",
    "stores",
    "tickets",
];
pub(super) const ROUTES: usize = 2 * SERVICES.len();
/// A service handles its own routes and takes part in those of the next three services.
const ROUTES_PER_SERVICE: usize = 8;
/// Every service runs in each region, which makes 60 streams.
const REGIONS: [&str; 3] = ["eu-west-1", "us-east-1", "us-west-2"];
const PODS_PER_STREAM: usize = 4;
const NODES_PER_REGION: usize = 12;
/// The maximum number of records that share a trace ID.
pub(super) const RECORDS_PER_TRACE_MAX: usize = 3;

/// The fields that differ between the records of a pod.
const REQUEST_FIELDS: [&str; 12] = [
    "level",
    "trace_id",
    "span_id",
    "http_method",
    "http_route",
    "url_path",
    "status",
    "duration_ms",
    "response_bytes",
    "user_id",
    "client_address",
    "user_agent",
];
/// The resource attributes, which are constant for a pod.
const POD_FIELDS: [&str; 10] = [
    "k8s_pod_name",
    "k8s_pod_uid",
    "k8s_node_name",
    "k8s_container",
    "service_version",
    "cloud_region",
    "cloud_zone",
    "environment",
    "sdk_language",
    "scope_name",
];
/// The fields that a JSON line holds as numbers.
const NUMBER_FIELDS: [&str; 3] = ["status", "duration_ms", "response_bytes"];

/// One record. The numbers repeat some of the fields, so that expected results need no parsing.
#[derive(Clone, Debug, Default)]
pub(super) struct WideRecord {
    /// An index into [`selectors`].
    pub(super) stream: usize,
    pub(super) message: &'static str,
    pub(super) fields: Vec<(&'static str, String)>,
    /// The number of traces before this record's.
    pub(super) trace: usize,
    pub(super) trace_id: String,
    pub(super) user: usize,
    pub(super) route: usize,
    pub(super) status: u16,
    pub(super) duration_micros: u32,
    pub(super) response_bytes: u32,
}

impl WideRecord {
    /// Replaces `line` with the record in logfmt. No value contains a quote, a backslash or an equals sign.
    pub(super) fn write_logfmt(&self, line: &mut String) {
        line.clear();
        line.extend(["msg=\"", self.message, "\""]);
        for (name, value) in &self.fields {
            let quote = if memchr::memchr(b' ', value.as_bytes()).is_some() { "\"" } else { "" };
            line.extend([" ", name, "=", quote, value, quote]);
        }
    }

    /// Replaces `line` with the record in JSON. No value needs escaping.
    pub(super) fn write_json(&self, line: &mut String) {
        line.clear();
        line.extend(["{\"msg\":\"", self.message, "\""]);
        for (name, value) in &self.fields {
            let quote = if NUMBER_FIELDS.contains(name) { "" } else { "\"" };
            line.extend([",\"", name, "\":", quote, value, quote]);
        }
        line.push('}');
    }
}

pub(super) fn selectors() -> Vec<String> {
    let of_service = |(at, service): (usize, &&str)| {
        let namespace = ["shop", "fulfilment", "accounts", "content"][at % 4];
        REGIONS.map(|region| selector([("service", *service), ("namespace", namespace), ("cluster", region)]))
    };
    SERVICES.iter().enumerate().flat_map(of_service).collect()
}

pub(super) fn route_name(route: usize) -> String {
    format!("/api/v1/{}{}", SERVICES[route / 2], if route.is_multiple_of(2) { "/{id}" } else { "" })
}

/// Returns a user's ID. The multiplier permutes the users, so that the most active ones do not have adjacent IDs.
pub(super) fn user_id(user: usize) -> String {
    format!("u-{}", 10_000 + user * 7_919 % USERS)
}

#[derive(Clone, Debug)]
struct User {
    id: String,
    address: String,
    agent: &'static str,
}

/// A deterministic generator of wide records.
#[derive(Clone, Debug)]
pub(super) struct WideRecordGenerator {
    random: Random,
    users: Vec<User>,
    routes: Vec<String>,
    /// The values of [`POD_FIELDS`], by stream, release and pod.
    pods: Vec<[String; 10]>,
    /// For each service, the number of generated records after which its second release replaces the first.
    rollouts: Vec<usize>,
    generated: usize,
    traces: usize,
    left_in_trace: usize,
    record: WideRecord,
}

impl WideRecordGenerator {
    /// Creates a generator that rolls out each service once in `rows` records.
    pub(super) fn new(rows: usize) -> Self {
        let mut random = Random::new(36);
        let user = |user| User {
            id: user_id(user),
            address: random.public_address(),
            agent: random.favourite::<&str>(&USER_AGENTS),
        };
        let users = (0..USERS).map(user).collect();
        let mut pods = Vec::new();
        for stream in 0..SERVICES.len() * REGIONS.len() {
            for release in 0..2 {
                let replica_set = random.name_suffix(9);
                pods.extend((0..PODS_PER_STREAM).map(|_| pod(&mut random, stream, release, &replica_set)));
            }
        }
        let rollouts = SERVICES.iter().map(|_| random.below(rows)).collect();
        let fields = REQUEST_FIELDS.iter().chain(&POD_FIELDS).map(|name| (*name, String::new())).collect();
        let (routes, record) = ((0..ROUTES).map(route_name).collect(), WideRecord { fields, ..WideRecord::default() });
        Self { random, users, routes, pods, rollouts, generated: 0, traces: 0, left_in_trace: 0, record }
    }

    /// Generates the next record. Reuses the buffers of the previous one, because a data set has tens of millions of values.
    pub(super) fn generate(&mut self) -> &WideRecord {
        if self.left_in_trace == 0 {
            self.start_trace();
        }
        self.left_in_trace -= 1;
        self.generated += 1;
        let Self { random, record, .. } = self;
        let service = if random.below(2) == 0 { random.skewed(SERVICES.len()) } else { random.below(SERVICES.len()) };
        record.stream = service * REGIONS.len() + record.user % REGIONS.len();
        record.route = (2 * service + random.skewed(ROUTES_PER_SERVICE)) % ROUTES;
        let (method, level);
        (method, record.status) = outcome(random);
        (level, record.message) = match record.status {
            500.. => ("error", "request failed"),
            400.. => ("warn", "request rejected"),
            _ => ("info", *random.favourite(&["request completed", "served from cache", "upstream call finished"])),
        };
        let weight = 1 + (record.route * 7 % 10) as u32;
        record.duration_micros = random.around(4_000 * weight);
        record.response_bytes = if matches!(record.status, 204 | 304) { 0 } else { random.around(600 * weight) };

        let (user, route) = (&self.users[record.user], &self.routes[record.route]);
        let mut values = record.fields.iter_mut().map(|(_, value)| value);
        let mut next = || {
            let value = values.next().expect("a value for each field");
            value.clear();
            value
        };
        next().push_str(level);
        next().push_str(&record.trace_id);
        random.push_hex(16, next());
        next().push_str(method);
        next().push_str(route);
        match route.strip_suffix("{id}") {
            Some(prefix) => append(next(), format_args!("{prefix}{}", 1_000 + random.skewed(1_000_000))),
            None => next().push_str(route),
        }
        append(next(), record.status);
        append(next(), f64::from(record.duration_micros) / 1e3);
        append(next(), record.response_bytes);
        let release = usize::from(self.generated > self.rollouts[service]);
        let pod = &self.pods[(2 * record.stream + release) * PODS_PER_STREAM + random.below(PODS_PER_STREAM)];
        for value in [&user.id, &user.address, user.agent].into_iter().chain(pod.iter().map(String::as_str)) {
            next().push_str(value);
        }
        &self.record
    }

    fn start_trace(&mut self) {
        let Self { random, record, .. } = self;
        self.left_in_trace = 1 + random.below(RECORDS_PER_TRACE_MAX);
        record.trace = self.traces;
        self.traces += 1;
        record.trace_id.clear();
        random.push_hex(32, &mut record.trace_id);
        record.user = if random.below(5) == 0 { random.skewed(USERS) } else { random.below(USERS) };
    }
}

fn append(text: &mut String, value: impl Display) {
    let _ = write!(text, "{value}");
}

/// Returns a request's method and status.
fn outcome(random: &mut Random) -> (&'static str, u16) {
    let (method, success) = match random.below(100) {
        0..66 => ("GET", 200),
        66..72 => ("GET", 304),
        72..90 => ("POST", 201),
        90..97 => ("PUT", 200),
        _ => ("DELETE", 204),
    };
    let status = match random.below(100) {
        0 => *random.favourite(&[500, 503, 502, 504]),
        1..6 => *random.favourite(&[404, 400, 401, 403, 409, 429]),
        _ => success,
    };
    (method, status)
}

/// Returns the values of [`POD_FIELDS`] for a new pod.
fn pod(random: &mut Random, stream: usize, release: usize, replica_set: &str) -> [String; 10] {
    let (service, region) = (stream / REGIONS.len(), stream % REGIONS.len());
    let (name, node, mut uid) = (SERVICES[service], random.below(NODES_PER_REGION), String::new());
    random.push_uuid(&mut uid);
    let (language, scope) = [("go", "otelhttp"), ("java", "tomcat"), ("nodejs", "express")][service % 3];
    [
        format!("{name}-{replica_set}-{}", random.name_suffix(5)),
        uid,
        format!("ip-10-{region}-{}-{}", node % 3, 17 + 19 * node),
        name.to_owned(),
        format!("{}.{}.{release}", 1 + service % 3, 4 + 3 * service),
        REGIONS[region].to_owned(),
        format!("{}{}", REGIONS[region], ["a", "b", "c"][node % 3]),
        "production".to_owned(),
        language.to_owned(),
        scope.to_owned(),
    ]
}

#[cfg(test)]
mod tests {
    use serde_json::Value;

    use super::*;

    #[test]
    fn the_fields_of_a_record_agree_with_its_numbers() {
        let (mut generator, mut line) = (WideRecordGenerator::new(1_000), String::new());
        for _ in 0..1_000 {
            let record = generator.generate();
            record.write_json(&mut line);
            let object: Value = serde_json::from_str(&line).unwrap();
            assert_eq!(object.as_object().unwrap().len(), 23, "{line}");
            assert_eq!(object["trace_id"], record.trace_id);
            assert_eq!(object["user_id"], user_id(record.user));
            assert_eq!(object["http_route"], route_name(record.route));
            assert_eq!(object["status"], record.status);
            assert_eq!(object["response_bytes"], record.response_bytes);
            assert_eq!((object["duration_ms"].as_f64().unwrap() * 1e3).round(), f64::from(record.duration_micros));
            assert!(selectors()[record.stream].contains(object["k8s_container"].as_str().unwrap()));
        }
    }

    #[test]
    fn logfmt_quotes_only_values_with_spaces() {
        let fields = vec![("a", "/b".to_owned()), ("c", "d e".to_owned())];
        let mut line = String::new();
        WideRecord { message: "it works", fields, ..WideRecord::default() }.write_logfmt(&mut line);
        assert_eq!(line, r#"msg="it works" a=/b c="d e""#);
    }
}
