//! Tests the Loki HTTP API against a real node with fixed records. Each file in `tests/golden/loki` has a request and its expected
//! response. The request is sent both as a GET and as a POST form.
//!
//! A file has the path, parameters as `name = value`, headers as `header name: value`, an empty line, the status and content type, and the
//! body, with JSON indented. Timings are replaced by 0, and the version by `VERSION`.
//!
//! `GOLDEN=write` regenerates the responses. Review the diff before you commit it.

use std::fmt::Write as _;
use std::fs;
use std::path::PathBuf;

use hyper::{Method, StatusCode};
use millpond_client::http::HttpResponse;
use serde_json::{Value, json};
use tokio_tungstenite::connect_async;
use tokio_tungstenite::tungstenite::Error as SocketError;

use crate::harness::TestCluster;

const FORM: &str = "application/x-www-form-urlencoded";

fn golden_dir() -> PathBuf {
    crate::harness::repository().join("tests/golden")
}

/// A request parsed from a golden file.
struct GoldenRequest {
    path: String,
    parameters: String,
    headers: Vec<(String, String)>,
}

fn percent_encode(text: &str) -> String {
    text.bytes().fold(String::new(), |mut out, byte| {
        write!(out, "%{byte:02x}").expect("writing to a string cannot fail");
        out
    })
}

impl GoldenRequest {
    fn parse(text: &str) -> Self {
        let mut lines = text.lines();
        let path = lines.next().expect("a path").to_owned();
        let (mut parameters, mut headers) = (Vec::new(), Vec::new());
        for line in lines {
            if let Some(header) = line.strip_prefix("header ") {
                let (name, value) = header.split_once(": ").expect("name and value");
                headers.push((name.to_owned(), value.to_owned()));
            } else {
                let (name, value) = line.split_once(" = ").unwrap_or((line.trim_end_matches(" ="), ""));
                parameters.push(format!("{}={}", percent_encode(name), percent_encode(value)));
            }
        }
        Self { path, parameters: parameters.join("&"), headers }
    }

    async fn send(&self, world: &TestCluster, method: Method) -> HttpResponse {
        let mut headers: Vec<(&str, &str)> = self.headers.iter().map(|(n, v)| (n.as_str(), v.as_str())).collect();
        let mut url = format!("{}{}", world.url(1), self.path);
        let mut body = String::new();
        if method == Method::POST {
            headers.push(("content-type", FORM));
            body.clone_from(&self.parameters);
        } else {
            url = format!("{url}?{}", self.parameters);
        }
        world.client.request(method, &url, &headers, body.into()).await.unwrap()
    }
}

/// Replaces timings with 0 and the version with `VERSION`, at any depth.
fn mask_volatile_fields(value: &mut Value) {
    match value {
        Value::Object(fields) => {
            for (name, value) in fields.iter_mut() {
                match name.as_str() {
                    "execTime" | "queueTime" | "bytesProcessedPerSecond" | "linesProcessedPerSecond" => {
                        *value = json!(0)
                    }
                    "version" => *value = json!("VERSION"),
                    name if name.ends_with("Seconds") => *value = json!(0),
                    _ => mask_volatile_fields(value),
                }
            }
        }
        Value::Array(values) => values.iter_mut().for_each(mask_volatile_fields),
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => {}
    }
}

/// Formats JSON with one object field per line. An array without nested objects or arrays stays on one line.
fn write_json(value: &Value, indent: usize, out: &mut String) {
    let flat = |value: &Value| !matches!(value, Value::Object(fields) if !fields.is_empty());
    let pad = "  ".repeat(indent + 1);
    match value {
        Value::Object(fields) if !fields.is_empty() => {
            out.push_str("{\n");
            for (at, (name, value)) in fields.iter().enumerate() {
                write!(out, "{pad}{}: ", json!(name)).expect("writing to a string cannot fail");
                write_json(value, indent + 1, out);
                out.push_str(if at + 1 < fields.len() { ",\n" } else { "\n" });
            }
            write!(out, "{}}}", "  ".repeat(indent)).expect("writing to a string cannot fail");
        }
        Value::Array(values) if !values.iter().all(|value| flat(value) && !value.is_array()) => {
            out.push_str("[\n");
            for (at, value) in values.iter().enumerate() {
                out.push_str(&pad);
                write_json(value, indent + 1, out);
                out.push_str(if at + 1 < values.len() { ",\n" } else { "\n" });
            }
            write!(out, "{}]", "  ".repeat(indent)).expect("writing to a string cannot fail");
        }
        Value::Object(_) | Value::Array(_) | Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => {
            write!(out, "{value}").expect("writing to a string cannot fail");
        }
    }
}

fn format_response(answer: &HttpResponse) -> String {
    let kind = answer.headers.get("content-type").map_or("none", |value| value.to_str().unwrap());
    let mut text = format!("{} {kind}\n", answer.status.as_u16());
    match serde_json::from_slice::<Value>(&answer.body) {
        Ok(mut body) if kind.starts_with("application/json") => {
            mask_volatile_fields(&mut body);
            write_json(&body, 0, &mut text);
            text.push('\n');
        }
        Ok(_) | Err(_) => text.push_str(&String::from_utf8_lossy(&answer.body)),
    }
    text
}

async fn with_records() -> TestCluster {
    let world = TestCluster::start(1, "").await;
    let records = fs::read(golden_dir().join("records.json")).unwrap();
    let pushed = world.post(1, "/loki/api/v1/push", "application/json", records).await;
    assert_eq!(pushed.status, StatusCode::NO_CONTENT, "{}", pushed.text());
    world
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_request_gets_its_golden_response_as_get_and_as_post() {
    let world = with_records().await;
    let write = std::env::var("GOLDEN").is_ok_and(|value| value == "write");
    let mut files: Vec<PathBuf> =
        fs::read_dir(golden_dir().join("loki")).unwrap().map(|file| file.unwrap().path()).collect();
    files.sort();
    assert!(files.len() >= 40, "golden files are missing; found {}", files.len());
    let mut wrong = String::new();
    for file in files {
        let name = file.file_stem().unwrap().to_string_lossy().into_owned();
        let text = fs::read_to_string(&file).unwrap();
        let (request, expected) = text.split_once("\n\n").unwrap_or((text.trim_end(), ""));
        let asked = GoldenRequest::parse(request);
        let got = format_response(&asked.send(&world, Method::GET).await);
        if write {
            fs::write(&file, format!("{request}\n\n{got}")).unwrap();
        } else if got != expected {
            writeln!(wrong, "== {name}\nexpected {expected}\ngot {got}").unwrap();
        }
        if !asked.path.ends_with("/buildinfo") {
            let form = format_response(&asked.send(&world, Method::POST).await);
            assert_eq!(form, got, "{name}: POST and GET must get the same response");
        }
    }
    assert!(wrong.is_empty(), "{wrong}");
}

/// Runs a query at the current time. Returns its sorted lines, or its series with their values.
async fn query_summary(world: &TestCluster, query: &str, headers: &[(&str, &str)]) -> String {
    let now = crate::harness::now();
    let is_metric = query.contains("_over_time") || query.contains("rate");
    let range = format!("start={}&end={}&direction=forward", now - 1_200_000_000_000, now + 1_000_000_000);
    let path = if is_metric { "query?" } else { "query_range?" };
    let url = format!("{}/loki/api/v1/{path}query={}&{range}", world.url(1), percent_encode(query));
    let answer = world.client.request(Method::GET, &url, headers, "".into()).await.unwrap();
    let Ok(body) = serde_json::from_slice::<Value>(&answer.body) else { return answer.text() };
    let results = body["data"]["result"].as_array().unwrap();
    let mut query_summary: Vec<String> = if is_metric {
        results.iter().map(|series| format!("{}={}", series["metric"], series["value"][1].as_str().unwrap())).collect()
    } else {
        let lines = results.iter().flat_map(|stream| stream["values"].as_array().unwrap());
        lines.map(|value| value[1].as_str().unwrap().to_owned()).collect()
    };
    query_summary.sort();
    query_summary.join(" ; ")
}

/// A compatibility case: the `app` label, a JSON array of lines with optional metadata, and queries with the results that Loki returns.
type CompatibilityCase = (&'static str, &'static str, &'static [(&'static str, &'static str)]);

const LOKI_CASES: [CompatibilityCase; 13] = [
    (
        "names",
        r#"["a=b/c"]"#,
        &[(
            r#"{app="names"} | logfmt | line_format "{{ToUpper .a}} {{Replace .a \"/\" \"-\" -1}} {{Trim .a \"b\"}}""#,
            "B/C b-c /c",
        )],
    ),
    (
        "errors",
        r#"["{\"s\":\"1\"}", "plain"]"#,
        &[
            (r#"sum(count_over_time({app="errors"} | json [20m]))"#, "{}=2"),
            (r#"sum by (app) (count_over_time({app="errors"} | json | __error__!="" [20m]))"#, r#"{"app":"errors"}=1"#),
        ],
    ),
    (
        "cut",
        r#"["{\"s\":\"1\",\"t\":\"cu"]"#,
        &[(r#"sum by (s) (count_over_time({app="cut"} | json s [20m]))"#, r#"{"s":"1"}=1"#)],
    ),
    ("tail", r#"["{\"a\":\"1\"} tail"]"#, &[(r#"{app="tail"} | json | a="1" | __error__="""#, r#"{"a":"1"} tail"#)]),
    (
        "trace",
        r#"["Exception x\nCaused by y"]"#,
        &[
            (r#"{app="trace"} |~ "Exception.*Caused""#, ""),
            (r#"{app="trace"} !~ "Exception.*Caused""#, "Exception x\nCaused by y"),
            (r#"{app="trace"} |~ "(?s)Exception.*Caused""#, "Exception x\nCaused by y"),
        ],
    ),
    (
        "metadata",
        r#"[["m", {"trace.id": "x", "pod-name": "p"}]]"#,
        &[(r#"{app="metadata"} | trace_id="x" | pod_name="p""#, "m")],
    ),
    (
        "keys",
        r#"["{\"soap:Body\":\"x\"}", "http.status=500"]"#,
        &[
            (r#"{app="keys"} | json | soap_Body="x""#, r#"{"soap:Body":"x"}"#),
            (r#"{app="keys"} | logfmt http_status | http_status="500""#, "http.status=500"),
        ],
    ),
    (
        "decimals",
        r#"["ms=250.5"]"#,
        &[(
            r#"{app="decimals"} | logfmt | line_format "{{div .ms 10}} {{int .ms}} {{add .ms 1}} {{sub .ms 1}} {{mul .ms 2}}""#,
            "25 250 251 249 500",
        )],
    ),
    (
        "unwrap",
        r#"["s=200", "s=500"]"#,
        &[(
            r#"sum by (s) (sum_over_time({app="unwrap"} | logfmt | unwrap s [20m]))"#,
            r#"{"s":"200"}=200 ; {"s":"500"}=500"#,
        )],
    ),
    (
        "counter",
        r#"["n=7"]"#,
        &[(r#"sum by (app) (rate_counter({app="counter"} | logfmt | unwrap n [20m]))"#, r#"{"app":"counter"}=0"#)],
    ),
    (
        "filters",
        r#"["a=x b=y", "a=n"]"#,
        &[
            (r#"{app="filters"} | logfmt | a=~"""#, "a=n ; a=x b=y"),
            (r#"{app="filters"} | logfmt | a="n", b="x" or b="y""#, ""),
            (r#"{app="filters"} | logfmt | a="x", b="x" or b="y""#, "a=x b=y"),
        ],
    ),
    ("list", r#"["[1,2]"]"#, &[(r#"{app="list"} | json x="[0]" | x="1" | __error__="""#, "[1,2]")]),
    (
        "levels",
        r#"["a notice", "err: no disk", ["by number", {"severity_number": "17"}], ["given", {"detected_level": "ERR"}]]"#,
        &[
            (r#"{app="levels"} | detected_level="error""#, "by number ; err: no disk ; given"),
            (r#"{app="levels"} | detected_level="unknown""#, "a notice"),
        ],
    ),
];

/// Pushes lines to one stream. An entry is either a line or `[line, metadata]`.
async fn push(world: &TestCluster, stream: Value, lines: &Value, headers: &[(&'static str, &'static str)]) {
    let now = crate::harness::now().to_string();
    let entry = |line: &Value| if line.is_array() { json!([now, line[0], line[1]]) } else { json!([now, line]) };
    let values: Vec<Value> = lines.as_array().unwrap().iter().map(entry).collect();
    let body = json!({"streams": [{"stream": stream, "values": values}]}).to_string();
    let headers: Vec<_> = headers.iter().copied().chain([("content-type", "application/json")]).collect();
    let pushed = world.post_with(1, "/loki/api/v1/push", &headers, body).await;
    assert_eq!(pushed.status, StatusCode::NO_CONTENT, "{}", pushed.text());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn queries_return_the_same_results_as_loki() {
    let world = TestCluster::start(1, "").await;
    let mut wrong = String::new();
    for (app, lines, request) in LOKI_CASES {
        push(&world, json!({"app": app}), &serde_json::from_str(lines).unwrap(), &[]).await;
        for (query, expected) in request {
            let got = query_summary(&world, query, &[]).await;
            if got != *expected {
                writeln!(wrong, "{query}\n  expected {expected}\n  got      {got}").unwrap();
            }
        }
    }
    assert!(wrong.is_empty(), "{wrong}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn streams_that_loki_accepts_are_accepted_and_a_query_without_a_tenant_sees_all_tenants() {
    let world = TestCluster::start(1, "").await;
    push(&world, json!({"e": 5}), &json!(["number"]), &[]).await;
    push(&world, json!({}), &json!(["nobody"]), &[]).await;
    push(&world, json!({"app": "theirs"}), &json!(["of a tenant"]), &[("x-scope-orgid", "team")]).await;
    assert_eq!(query_summary(&world, r#"{e="5"}"#, &[]).await, "number");
    assert_eq!(query_summary(&world, r#"{service_name="unknown_service"} |= "nobody""#, &[]).await, "nobody");
    assert_eq!(query_summary(&world, r#"{app="theirs"}"#, &[]).await, "of a tenant");
    assert_eq!(query_summary(&world, r#"{app="theirs"}"#, &[("x-scope-orgid", "team")]).await, "of a tenant");
    assert_eq!(query_summary(&world, r#"{app="theirs"}"#, &[("x-scope-orgid", "other")]).await, "");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn dashboards_get_the_same_points_labels_and_fields_as_from_loki() {
    let world = TestCluster::start(1, "").await;
    let now = crate::harness::now();
    let values = json!([[now.to_string(), "GET /x 200", {"pod": "p1"}]]);
    let body = json!({"streams": [{"stream": {"app": "web", "env": "prod"}, "values": values}]}).to_string();
    assert_eq!(world.post(1, "/loki/api/v1/push", "application/json", body).await.status, StatusCode::NO_CONTENT);
    let ask = |path: String, headers: Vec<(&'static str, &'static str)>| {
        let world = &world;
        async move {
            let url = format!("{}/loki/api/v1/{path}", world.url(1));
            let answer = world.client.request(Method::GET, &url, &headers, "".into()).await.unwrap();
            assert_eq!(answer.status, StatusCode::OK, "{}", answer.text());
            serde_json::from_slice::<Value>(&answer.body).unwrap()
        }
    };
    let (second, count) = (now / 1_000_000_000, percent_encode(r#"sum(count_over_time({app="web"}[1h]))"#));
    // Timestamps are multiples of the step, the end is rounded up, and 11,001 points are allowed.
    let (start, end) = (second / 60 * 60 - 50, second / 60 * 60 + 10);
    let range = ask(format!("query_range?query={count}&start={start}&end={end}&step=60"), Vec::new()).await;
    let times: Vec<i64> = range["data"]["result"][0]["values"]
        .as_array()
        .unwrap()
        .iter()
        .map(|value| value[0].as_i64().unwrap())
        .collect();
    assert!(times.iter().all(|time| time % 60 == 0) && times.last() == Some(&(second / 60 * 60 + 60)), "{times:?}");
    ask(format!("query_range?query={count}&start={}&end={second}&step=1", second - 11_000), Vec::new()).await;
    // With `categorize-labels`, a label that `label_format` renamed is returned under `parsed`.
    let (from, query) = (second - 600, percent_encode(r#"{app="web"} | label_format p=pod"#));
    let flags = vec![("x-loki-response-encoding-flags", "categorize-labels")];
    let found = ask(format!("query_range?query={query}&start={from}&end={}", second + 1), flags).await;
    assert_eq!(found["data"]["result"][0]["values"][0][2]["parsed"], json!({"p": "p1"}), "{found}");
    let selector = percent_encode(r#"{app="web"}"#);
    let volume =
        ask(format!("index/volume?query={selector}&start={from}&end={}&aggregateBy=labels", second + 1), Vec::new())
            .await;
    let names: Vec<String> = volume["data"]["result"]
        .as_array()
        .unwrap()
        .iter()
        .flat_map(|one| one["metric"].as_object().unwrap().keys().cloned())
        .collect();
    assert!(["app", "env", "service_name"].iter().all(|name| names.iter().any(|found| found == name)), "{names:?}");
    let pattern = percent_encode(r#"{app="web"} | pattern "<method> <path> <status>""#);
    let fields = ask(format!("detected_fields?query={pattern}&start={from}&end={}", second + 1), Vec::new()).await;
    let names: Vec<&str> =
        fields["fields"].as_array().unwrap().iter().map(|field| field["label"].as_str().unwrap()).collect();
    assert!(["method", "path", "status", "pod"].iter().all(|name| names.contains(name)), "{names:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unsupported_content_types_and_methods_are_rejected() {
    let world = TestCluster::start(1, "").await;
    let query = "/loki/api/v1/query";
    let body = r#"{"query":"vector(1)"}"#;
    assert_eq!(world.post(1, query, "application/json", body).await.status, StatusCode::UNSUPPORTED_MEDIA_TYPE);
    let url = format!("{}{query}?query=vector(1)", world.url(1));
    let answer = world.client.request(Method::DELETE, &url, &[], "".into()).await.unwrap();
    assert_eq!(answer.status, StatusCode::METHOD_NOT_ALLOWED);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_tail_over_the_limit_gets_429_until_another_is_closed() {
    let world = TestCluster::start(1, "").await;
    let url = format!("{}/loki/api/v1/tail?query=%7Bapp%3D%22x%22%7D", world.url(1).replace("http", "ws"));
    let mut open = Vec::new();
    for _ in 0..10 {
        open.push(connect_async(url.as_str()).await.unwrap().0);
    }
    let Err(SocketError::Http(refused)) = connect_async(url.as_str()).await else {
        panic!("a tail over the limit must be rejected")
    };
    assert_eq!(refused.status().as_u16(), 429);
    assert!(refused.headers().contains_key("retry-after"));
    let text = String::from_utf8_lossy(refused.body().as_deref().unwrap_or_default()).into_owned();
    assert!(text.starts_with("too many open tails"), "{text}");
    open.pop().unwrap().close(None).await.unwrap();
    crate::harness::wait_until("closing a tail frees a slot", crate::harness::WAIT_TIMEOUT, || async {
        connect_async(url.as_str()).await.map_err(|error| error.to_string())
    })
    .await;
}
