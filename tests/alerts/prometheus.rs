//! Compares alerts with Prometheus's. The tests run rules over seeded random series, and write what Millpond did as the expectations of
//! `promtool test rules`.

use std::fs;

use millpond_agent::input::LineGenerator;
use millpond_api::rules::{BACKTEST_PATH, BacktestReport};
use millpond_client::http::{PushStreamEncoder, encode};
use millpond_core::rules::LabelMap;
use millpond_core::rules::alerts::{Alert, advance};
use millpond_core::rules::file::parse_group;
use millpond_core::rules::rule::{External, Rule, Sample};
use millpond_core::rules::stored::{OwnedGroup, StoredGroup};
use millpond_core::time::parse_rfc3339;

use super::*;

const STEPS: usize = 100;
const MINUTE: i64 = 60 * SECOND;
/// `for` and `keep_firing_for`, on and between the evaluations, which are a minute apart.
const DURATIONS: [(&str, &str); 8] = [
    ("0s", "0s"),
    ("1m", "2m"),
    ("3m", "0s"),
    ("90s", "30s"),
    ("0s", "1m"),
    ("2m", "150s"),
    ("5m", "5m"),
    ("1s", "3m"),
];
const HOSTS: [&str; 8] =
    ["db.example.com:5432", "web-1", "10.0.0.1:80", "[::1]:443", "::1", "a.b.c", "Émile \"x\" <y>&z", "one.two:"];
#[rustfmt::skip]
const VALUES: [f64; 36] = [
    0.0, 1.0, -1.0, 0.5, 0.1234567, 0.99995, 0.001, 0.00099999, 1e-5, -2.5e-7, 1e-30, 12.345, 59.9999, 60.0, -61.5, 100.0, 999.95,
    1_000.0, 1_023.0, 1_024.0, 3_599.9, 3_600.0, 86_400.0, -90_061.0, 123_456.0, 999_999.0, 1_048_576.0, 1_435_065_584.128,
    1e15, 123_456_789_012.0, 1e21, 1e27, 1e100, f64::NAN, f64::INFINITY, f64::NEG_INFINITY,
];
/// Times and durations beyond 64 bits are left out: Prometheus's results for them are errors, or depend on the processor.
/// `urlQueryEscape` is newer than Debian 12's Prometheus. `printf` is known to differ for +Inf, whose sign it omits.
const TEMPLATES: [&str; 13] = [
    "{{ $value }} {{ .Value }} {{ if lt $value 1e300 }}{{ printf \"%.2f %g %v\" $value $value $value }}{{ end }}",
    "{{ humanize $value }} {{ humanize \"1234.5\" }}",
    "{{ $value | humanize1024 }}",
    "{{ humanizePercentage $value }}",
    "{{ if lt $value 1e18 }}{{ humanizeDuration $value }}{{ end }}.",
    "{{ if lt $value 9e9 }}{{ humanizeTimestamp $value }}{{ end }}.",
    "{{ if and (lt $value 9e9) (lt -9e9 $value) }}{{ toTime $value }}{{ end }}.",
    "{{ parseDuration \"1h30m\" }} {{ parseDuration \"2d\" | humanizeDuration }} {{ parseDuration \"1w5ms\" }}",
    "{{ stripPort $labels.host }} {{ stripDomain $labels.host }}",
    "{{ toUpper $labels.host }} {{ toLower .Labels.host }} {{ title $labels.host }} {{ safeHtml $labels.host }}",
    "{{ reReplaceAll \"([a-z]+)\\\\.\" \"${1}_\" $labels.host }} {{ match \"^[0-9]\" $labels.host }}",
    "[{{ $labels.missing }}] {{ $externalLabels.cluster }} {{ .ExternalLabels.cluster }} {{ $externalURL }}",
    "{{ range $name, $text := $labels }}{{ $name }}={{ $text }};{{ end }} {{ $labels }}",
];

/// A series with its value at each step.
struct Series {
    labels: LabelMap,
    values: Vec<Option<f64>>,
}

/// Returns series that come and go in runs of one to seven steps.
fn random_series(seed: u64, count: usize, values: &[f64]) -> Vec<Series> {
    let mut rng = LineGenerator::new(seed);
    let mut below = |bound: usize| (rng.next_u64() >> 32) as usize % bound;
    let series = |number: usize| {
        let labels = [("series", format!("s{number}")), ("host", HOSTS[number % HOSTS.len()].to_owned())];
        let (mut steps, mut is_present) = (Vec::new(), below(2) == 0);
        while steps.len() < STEPS {
            let run = 1 + below(7);
            steps.extend((0..run).map(|_| is_present.then(|| values[below(values.len())])));
            is_present = !is_present;
        }
        steps.truncate(STEPS);
        Series { labels: labels.map(|(name, value)| (name.to_owned(), value)).into(), values: steps }
    };
    (0..count).map(series).collect()
}

/// Returns the rules for a query. The second has the annotations, and the last has a label that changes with the value.
fn rules(expr: &str) -> Vec<Value> {
    let rule = |(number, (pending, keep)): (usize, &(&str, &str))| {
        let labels = json!({"severity": "page", "host": "{{ stripPort $labels.host }}", "empty": "{{ $labels.none }}"});
        json!({"alert": format!("Rule{number}"), "expr": expr, "for": pending, "keep_firing_for": keep, "labels": labels})
    };
    let mut rules: Vec<Value> = DURATIONS.iter().enumerate().map(rule).collect();
    rules[1]["annotations"] =
        TEMPLATES.iter().enumerate().map(|(number, text)| (format!("t{number}"), *text)).collect();
    rules[DURATIONS.len() - 1]["labels"]["size"] = json!("{{ if lt $value 3.0 }}small{{ else }}large{{ end }}");
    rules
}

fn logql_group(rules: &[Value]) -> String {
    json!({"name": "reference", "interval": "1m", "rules": rules}).to_string()
}

const LOGQL: &str = "sum by (series, host) (count_over_time({service_name=`input`}[1m]))";

/// Compiles the rules as the backtest route does, so that they have the same schedule.
fn compiled() -> Vec<Rule> {
    let spec = parse_group(&logql_group(&rules(LOGQL))).unwrap();
    let [tenant, namespace, author] = ["fake", "backtest", ""].map(str::to_owned);
    let group = OwnedGroup { tenant, namespace, author, selector: Vec::new(), spec };
    Rule::all_of(&StoredGroup::new(group, None, 0, vec![None; DURATIONS.len()])).unwrap()
}

fn external() -> External {
    External { url: "https://logs.example".to_owned(), labels: [("cluster".to_owned(), "prod".to_owned())].into() }
}

fn selector(name: &str, labels: &LabelMap) -> String {
    let pairs: Vec<_> = labels.iter().map(|(name, value)| format!("{name}={}", json!(value))).collect();
    format!("{name}{{{}}}", pairs.join(","))
}

/// Returns the expectation that a step has exactly these alerts in `states`, each with the time at which it became active.
fn expect_alerts(step: usize, states: &str, alerts: &[Alert]) -> Value {
    let sample = |alert: &Alert| {
        let mut labels = alert.labels.clone();
        labels.insert("alertstate".to_owned(), if alert.fired_at.is_some() { "firing" } else { "pending" }.to_owned());
        json!({"labels": selector("", &labels), "value": alert.active_at / SECOND})
    };
    // In these two series, though not in its alerts, Prometheus keeps the template of a label that expands to nothing.
    let product = format!("ALERTS{{alertstate=~`{states}`}} * ignoring (alertstate) group_left ALERTS_FOR_STATE");
    let expr = format!("sum without (empty) ({product})");
    json!({"expr": expr, "eval_time": format!("{step}m"), "exp_samples": alerts.iter().map(sample).collect::<Vec<_>>()})
}

/// Runs promtool. Returns its output if Prometheus does not meet the expectations.
fn promtool(series: &[Series], states: &[Value], annotations: &[Value]) -> Result<(), String> {
    let input = |series: &Series| {
        // Prometheus would fill a plain gap with the previous value.
        let text = |value: &Option<f64>| value.map_or_else(|| "stale".to_owned(), |value| format!("{value:e}"));
        let values = series.values.iter().map(text).collect::<Vec<_>>().join(" ");
        json!({"series": selector("input", &series.labels), "values": values})
    };
    let test = json!({
        "interval": "1m",
        "external_labels": external().labels,
        "external_url": external().url,
        "input_series": series.iter().map(input).collect::<Vec<_>>(),
        "promql_expr_test": states,
        "alert_rule_test": annotations,
    });
    let dir = tempfile::tempdir().unwrap();
    let write = |name: &str, value: Value| fs::write(dir.path().join(name), format!("{value:#}")).unwrap();
    write("rules.yml", json!({"groups": [{"name": "reference", "rules": rules("input * 1")}]}));
    write("test.yml", json!({"rule_files": ["rules.yml"], "evaluation_interval": "1m", "tests": [test]}));
    let output = std::process::Command::new("promtool").args(["test", "rules", "test.yml"]).current_dir(&dir).output();
    let output = output.expect("add the directory that tests/monitoring/unpack.sh prints to PATH");
    let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    if output.status.success() { Ok(()) } else { Err(text) }
}

#[test]
#[ignore = "needs promtool 2.42 or later; see CONTRIBUTING.md"]
fn states_labels_and_annotations_equal_those_of_prometheus_at_every_step() {
    let (series, rules, external) = (random_series(41, 16, &VALUES), compiled(), external());
    let (mut active, mut states, mut annotations) = (vec![Vec::new(); rules.len()], Vec::new(), Vec::new());
    let mut changes = std::collections::BTreeMap::<_, usize>::new();
    for step in 0..STEPS {
        let sample = |series: &Series| Some(Sample { labels: series.labels.clone(), value: series.values[step]? });
        for (rule, alerts) in rules.iter().zip(&mut active) {
            let samples = series.iter().filter_map(sample).collect();
            for transition in advance(alerts, rule, step as i64 * MINUTE, samples, &external).unwrap() {
                *changes.entry(transition.change.as_str()).or_default() += 1;
            }
        }
        states.push(expect_alerts(step, "pending|firing", &active.concat()));
        let expected = |alert: &Alert| json!({"exp_labels": alert.labels, "exp_annotations": rules[1].annotations(alert, &[], &external)});
        let firing: Vec<_> = active[1].iter().filter(|alert| alert.fired_at.is_some()).map(expected).collect();
        annotations.push(json!({"alertname": "Rule1", "eval_time": format!("{step}m"), "exp_alerts": firing}));
    }
    println!("transitions: {changes:?}");
    assert!(changes.len() == 4 && changes.values().all(|count| *count > 100), "{changes:?}");
    promtool(&series, &states, &annotations).unwrap_or_else(|output| panic!("{output}"));

    // The comparison is not vacuous: promtool finds one wrong state, and one wrong annotation.
    let wrong_state =
        serde_json::from_str(&states[9].to_string().replacen("\\\"pending\\\"", "\\\"firing\\\"", 1)).unwrap();
    annotations[9]["exp_alerts"][0]["exp_annotations"]["t1"] = json!("planted");
    let output = promtool(&series, &[wrong_state], &annotations[9..10]).unwrap_err();
    assert!(output.contains("ALERTS_FOR_STATE)\", time: 9m") && output.contains("planted"), "{output}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs promtool 2.42 or later; see CONTRIBUTING.md"]
async fn a_backtest_over_stored_records_fires_when_prometheus_would() {
    let (series, world) = (random_series(42, 8, &[1.0, 2.0, 3.0]), single_node("").await);
    let first = compiled()[0].schedule.at_or_before(now() - (STEPS as i64 + 1) * MINUTE);
    for series in &series {
        let mut labels = series.labels.clone();
        labels.insert("service_name".to_owned(), "input".to_owned());
        let mut stream = PushStreamEncoder::new(selector("", &labels));
        for (step, count) in (0..).zip(&series.values) {
            // A window includes its end, and not its start.
            let ages = [0, MINUTE - 1, SECOND].into_iter().take(count.unwrap_or(0.0) as usize);
            ages.for_each(|age| stream.push(first + step * MINUTE - age, "a line", []));
        }
        assert_eq!(world.post(1, "/loki/api/v1/push", "application/x-protobuf", encode([&stream])).await.status, 204);
    }
    let path = format!("{BACKTEST_PATH}?start={}&end={}", first - 1, first + (STEPS as i64 - 1) * MINUTE);
    let mut fired = Vec::new();
    for rule in rules(LOGQL) {
        let (status, text) = world.exchange(1, Method::POST, &path, &logql_group(&[rule])).await;
        assert_eq!(status, 200, "{text}");
        let report = serde_json::from_str::<BacktestReport>(&text).unwrap().rules.remove(0);
        assert_eq!((report.error, report.evaluations, report.fired), (None, STEPS as u64, report.alerts.len() as u64));
        fired.extend(report.alerts);
    }
    println!("alerts: {}", fired.len());
    let time = |text: &str| parse_rfc3339(text).unwrap() - first;
    let firing_at = |step: usize| {
        let firing = fired.iter().filter_map(|alert| {
            let (start, end) = (time(&alert.fired_at), alert.resolved_at.as_deref().map_or(i64::MAX, time));
            let (labels, active_at) = (alert.labels.clone(), time(&alert.active_at));
            let alert = Alert { labels, active_at, fired_at: Some(start), ..Alert::default() };
            (start..end).contains(&(step as i64 * MINUTE)).then_some(alert)
        });
        expect_alerts(step, "firing", &firing.collect::<Vec<_>>())
    };
    promtool(&series, &(0..STEPS).map(firing_at).collect::<Vec<_>>(), &[]).unwrap_or_else(|output| panic!("{output}"));
}
