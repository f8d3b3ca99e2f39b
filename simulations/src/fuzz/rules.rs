//! Fuzzes rule files. An accepted group must survive being written as YAML and read again, must compile, and must give valid JSON for
//! every kind of receiver once its templates are expanded. An error must name a line of the text.

use millpond_core::limits;
use millpond_core::rules::LabelMap;
use millpond_core::rules::alerts::Alert;
use millpond_core::rules::file::{parse_file, parse_group};
use millpond_core::rules::message::{AlertStatus, ReceiverKind};
use millpond_core::rules::payload::{Form, Payload, SampleLines};
use millpond_core::rules::rule::{External, Rule, Sample};
use millpond_core::rules::spec::GroupSpec;
use millpond_core::rules::stored::{OwnedGroup, StoredGroup};
use serde_json::{Value, json};

use super::mutator::Mutator;
use super::{CurrentFuzzInput, FuzzTargetResult, queries};
use crate::environment::EPOCH;

const FILES: [&str; 3] = [
    r#"# A comment
namespace: shop
groups:
  - name: errors
    interval: 1m30s
    limit: 10
    query_offset: 5s
    labels: &common {team: payments, "tier": '1'}
    rules:
      - alert: HighErrorRate
        expr: |
          sum by (app) (rate({app="shop"} |= "error" [5m]))
            > 0.5
        for: 10m
        keep_firing_for: 1h
        labels:
          <<: *common
          severity: page # another
        annotations:
          summary: >-
            {{ $labels.app }} has
            {{ $value | humanize }} errors
      - record: shop:lines:rate1m
        expr: sum(rate({app="shop"}[1m]))
        labels: *common
"#,
    r#"---
groups:
- name: 'it''s'
  receivers: [ops, "chat"]
  rules:
  - alert: Panic
    search: panic OR "out of memory"
    by: [service_name, host]
    annotations: {text: "{{ range $lines }}{{ . }}\n{{ end }}\u00e9\t", link: '{{ $link }}'}
---
namespace: other
groups:
- name: empty
  rules: []
"#,
    r#"{"groups": [{"name": "json", "rules": [{"alert": "A", "expr": "{a=\"b\"} |= \"c\"", "labels": {"x": "y"}}]}]}"#,
];
const TOKENS: [&str; 28] = [
    "\n", "\n  ", "\r\n", "\t", "- ", ": ", "? ", " #", "&a ", "*a", "*common", "<<: ", "|", ">+", "|2-", "---\n",
    "...\n", "!!str ", "[", "]", "{", "}", "'", "\"", "\\", "null", "{{", "}}",
];
/// Texts that a YAML writer must quote or escape.
const TEXTS: [&str; 20] = [
    "", " ", "a", "null", "~", "true", "1e3", "- a", "a: b", "a #b", "<<", "*a", "'", "\"", "\\", "\n", "\r", "\u{85}",
    "\u{2028}", "\u{feff}",
];
const OPERANDS: [&str; 12] = [
    "$value",
    "$labels",
    "$labels.app",
    ".Labels.missing",
    ".Value",
    "$externalLabels.cluster",
    "$externalURL",
    "$lines",
    "$link",
    "(index $lines 0)",
    "\"1e400\"",
    "-1",
];
const FUNCTIONS: [&str; 14] = [
    "humanize",
    "humanize1024",
    "humanizeDuration",
    "humanizePercentage",
    "humanizeTimestamp",
    "printf \"%.2f\"",
    "printf \"%5v\"",
    "title",
    "toUpper",
    "len",
    "stripPort",
    "match \"a+\"",
    "reReplaceAll \"(.)\" \"$1$1\"",
    "gt 1.0",
];
const VALUES: [f64; 9] = [0.0, -0.0, 0.5, -1_234.5, 1e-320, 1e18, f64::MAX, f64::NEG_INFINITY, f64::NAN];

fn text(mutator: &mut Mutator) -> String {
    (0..=mutator.below(3)).map(|_| mutator.pick(&TEXTS)).collect()
}

fn template(mutator: &mut Mutator) -> String {
    let mut pipeline = mutator.pick(&OPERANDS).to_owned();
    for _ in 0..mutator.below(3) {
        pipeline.extend([" | ", mutator.pick(&FUNCTIONS)]);
    }
    let (before, block) = (text(mutator), mutator.pick(&["", "", "if", "with", "range"]));
    format!("{before}{{{{ {block} {pipeline} }}}}{}", if block.is_empty() { "" } else { "{{ . }}{{- end }}" })
}

/// Generates a file in JSON, which can hold any text.
fn generate(mutator: &mut Mutator) -> String {
    let expr = if mutator.one_in(2) { queries::generate(mutator) } else { "vector(1)".to_owned() };
    let rule = json!({
        "alert": format!("A{}", mutator.pick(&TEXTS)),
        "expr": expr,
        "labels": {"plain": text(mutator), "expanded": template(mutator)},
        "annotations": {"summary": template(mutator)},
    });
    let interval = format!("{}{}", 1 + mutator.below(2_000), mutator.pick(&["ms", "s", "m", "h"]));
    json!({"groups": [{"name": format!("{}g", mutator.pick(&TEXTS)), "interval": interval, "rules": [rule]}]})
        .to_string()
}

/// Generates deep nesting, or aliases that multiply at each level.
fn oversized(mutator: &mut Mutator) -> String {
    if mutator.one_in(2) {
        return format!("groups:\n {}", mutator.pick(&["[", "{a: ", "- "]).repeat(1 << mutator.below(13)));
    }
    let level = |at: usize| format!("- &a{} [{}]\n", at + 1, vec![format!("*a{at}"); 9].join(", "));
    format!("groups:\n- &a0 text\n{}", (0..mutator.below(30)).map(level).collect::<String>())
}

fn input(mutator: &mut Mutator, corpus: &[Vec<u8>]) -> (&'static str, String) {
    let files: Vec<&[u8]> = FILES.iter().map(|file| file.as_bytes()).chain(corpus.iter().map(Vec::as_slice)).collect();
    let (kind, mut bytes) = match mutator.below(32) {
        0 => return ("oversized", oversized(mutator)),
        1..12 => return ("generated", generate(mutator)),
        12..16 => ("mutated JSON", generate(mutator).into_bytes()),
        _ => ("mutated YAML", mutator.pick(&files).to_vec()),
    };
    mutator.mutate(&mut bytes, &TOKENS.map(str::as_bytes), &files);
    (kind, String::from_utf8_lossy(&bytes).into_owned())
}

pub(super) fn run(mutator: &mut Mutator, corpus: &[Vec<u8>], current_input: &mut CurrentFuzzInput) -> FuzzTargetResult {
    let (kind, text) = input(mutator, corpus);
    current_input.input(kind, text.as_bytes());
    match parse_file(&text) {
        Ok(groups) => groups.into_iter().try_for_each(|group| check_group(mutator, group.spec)).map(|()| true),
        // The end of a text without a final line break counts as the next line.
        Err(error) if (1..=text.split(['\n', '\r']).count() + 1).contains(&error.line) => Ok(false),
        Err(error) => Err(format!("the error position is outside the text: {error}")),
    }
}

fn check_group(mutator: &mut Mutator, spec: GroupSpec) -> Result<(), String> {
    let yaml = spec.to_yaml();
    match parse_group(&yaml) {
        Ok(again) if again == spec => {}
        Err(_) if yaml.len() > limits::RULE_GROUP_BYTES_MAX => {}
        other => return Err(format!("{spec:?} is written as {yaml:?}, which reads as {other:?}")),
    }
    let (offsets, name) = (vec![None; spec.rules.len()], || "fuzz".to_owned());
    let group = OwnedGroup { tenant: name(), namespace: name(), author: name(), selector: Vec::new(), spec };
    let rules = Rule::all_of(&StoredGroup::new(group, None, EPOCH, offsets));
    let rules = rules.map_err(|why| format!("an accepted group does not compile: {why}"))?;
    rules.iter().filter(|rule| !rule.spec.is_recording).try_for_each(|rule| expand(mutator, rule))
}

fn expand(mutator: &mut Mutator, rule: &Rule) -> Result<(), String> {
    let (series, value) = (LabelMap::from([("app".to_owned(), text(mutator))]), VALUES[mutator.below(VALUES.len())]);
    let external = External { url: "http://millpond.invalid".to_owned(), labels: LabelMap::new() };
    let labels = rule.alert_labels(&Sample { labels: series.clone(), value }, &external);
    let alert = Alert { labels, series, value, active_at: EPOCH, fired_at: Some(EPOCH), ..Alert::default() };
    let lines = SampleLines::Found((0..mutator.below(3)).map(|_| (EPOCH, text(mutator))).collect());
    let payload = Payload {
        identity: &rule.identity,
        key: &rule.identity.id,
        rule: Some(rule),
        external: &external,
        receiver: "fuzz",
        alerts: 1,
        now: EPOCH,
        form: Form::Full,
    };
    let alerts = [payload.expand(&alert, AlertStatus::New, &lines)];
    for kind in [ReceiverKind::Alertmanager, ReceiverKind::Webhook, ReceiverKind::Slack] {
        serde_json::from_slice::<Value>(&payload.body(kind, &alerts, &[]))
            .map_err(|error| format!("the body for {kind:?} is not JSON: {error}"))?;
    }
    Ok(())
}
