use std::time::Duration;

use millpond_base::deletion::{DeleteRequest, DeleteSelection, DeleteStage, Dialect};
use millpond_base::id::ShardId;
use millpond_base::label::Labels;
use millpond_base::limits;
use millpond_cluster::CatalogueValue as _;
use millpond_query::deletion::Deletion;
use millpond_query::merge::ResultRecord;
use serde_json::Value;

use crate::LabelMap;
use crate::alerts::with_overflow;
use crate::alerts::{Alert, Change, EvaluationError, Transition, advance, value_text};
use crate::body::BodyTemplate;
use crate::file::{parse_file, parse_group};
use crate::lineage::{Predecessor, Predecessors, RemovedRules};
use crate::matches::{MatchBatch, OVERFLOW_LABEL};
use crate::message::{AlertStatus, Message, ReceiverKind};
use crate::payload::{Form, Payload, SampleLines};
use crate::records::SamplesRead;
use crate::rule::{External, Rule, Sample};
use crate::schedule::Schedule;
use crate::silence::Silence;
use crate::state::{Destination, Ending, Evaluated, RuleState};
use crate::stored::{OwnedGroup, StoredGroup};

const MINUTE: i64 = 60_000_000_000;
const COUNT: &str = r#"sum by (app) (count_over_time({env="prod"} |= "error" [5m])) > 0"#;

fn owned(yaml: &str) -> OwnedGroup {
    let spec = parse_group(yaml).unwrap();
    OwnedGroup { tenant: "acme".into(), namespace: "n".into(), author: "a".into(), selector: Vec::new(), spec }
}

/// Compiles one rule, given as the inside of a flow mapping.
fn rule(fields: &str) -> Rule {
    let group = owned(&format!("{{name: g, limit: 600, rules: [{{alert: A, {fields}}}]}}"));
    Rule::all_of(&StoredGroup::new(group, None, 0, vec![None])).unwrap().remove(0)
}

fn samples(apps: &[&str]) -> Vec<Sample> {
    apps.iter().map(|app| Sample { labels: LabelMap::from([("app".into(), (*app).into())]), value: 1.0 }).collect()
}

/// Evaluates and stores one minute.
fn evaluate(state: &mut RuleState, rule: &Rule, minute: i64, apps: &[&str]) -> Vec<Change> {
    let (mut alerts, at) = (state.alerts.clone(), minute * MINUTE);
    let transitions = advance(&mut alerts, rule, at, samples(apps), &External::default()).unwrap();
    let changes = transitions.iter().map(|transition| transition.change).collect();
    state.record(Evaluated { at, alerts, transitions, ..Evaluated::default() }, &["ops"], usize::MAX).unwrap();
    changes
}

fn statuses(state: &RuleState, kind: ReceiverKind) -> Vec<(String, AlertStatus)> {
    let message = Message::next(state, &Destination::Receiver("ops".into()), kind);
    message
        .into_iter()
        .flat_map(|message| message.alerts)
        .map(|(alert, status)| (alert.labels["app"].clone(), status))
        .collect()
}

#[test]
fn a_new_chat_receiver_learns_of_an_earlier_alert_although_another_fires_at_that_time() {
    let rule = rule(&format!("expr: '{COUNT}'"));
    let mut state = RuleState::new(rule.identity.clone());
    let (mut alerts, at) = (Vec::new(), MINUTE);
    let transitions = advance(&mut alerts, &rule, at, samples(&["a"]), &External::default()).unwrap();
    state.record(Evaluated { at, alerts, transitions, ..Evaluated::default() }, &["old"], usize::MAX).unwrap();
    evaluate(&mut state, &rule, 2, &["a", "b"]);
    state.acknowledge(&Destination::Receiver("ops".into()), 2);
    assert!(statuses(&state, ReceiverKind::Slack).iter().any(|(app, _)| app == "a"));
    assert!(!state.has_new_receiver(&["ops"]));
}

#[test]
fn a_bad_rule_is_rejected_with_its_line_and_reason() {
    for (rule, line, why) in [
        ("alert: A\n    expr: sum(rate({a=`b`}[1m])", 5, "`expr`: parse error"),
        ("alert: A\n    expr: {a: b}", 5, "in quotes"),
        ("alert: A\n    expr: vector(1)\n    for: 5", 6, "expected a duration"),
        ("alert: A\n    expr: vector(1)\n    fro: 5m", 6, "unknown key `fro`"),
        ("alert: A\n    expr: vector(1)\n    expr: vector(2)", 6, "appears twice"),
        ("alert: A\n    expr: vector(1)\n    labels:\n      a.b: c", 7, "label name"),
        ("alert: A\n    expr: vector(1)\n    annotations:\n      a: '{{ query 1 }}'", 7, "not available in alerts"),
        ("alert: A\n    search: timeout\n    for: 1m", 6, "does not apply to a rule with a log query"),
        ("alert: A\n    search: ''", 5, "is empty"),
        ("record: a\n    expr: '{a=`b`}'", 5, "needs a metric query"),
        ("alert: A\n    search: '{a=`b`} |= `c`'", 5, "put it in `expr`"),
        ("alert: A\n    expr: out of memory", 5, "use the key `search`"),
        ("alert: A\n    expr: rate({a=`b`}[$__auto])", 5, "Grafana's variable"),
        ("alert: A\n    expr: {a=\"b\"} |= \"c\"", 5, "in quotes"),
        ("alert: A\n    search: a\n    labels: {a: '{{ $lines }}'}", 6, "only in annotations"),
        ("alert: A\n    search: a\n    annotations: {a: '{{$labels.pod}}'}", 6, "add `pod` to the rule's `by`"),
        ("alert: A\n    search: a\n    annotations: {a: '{{$labels.城市}}'}", 6, "add `城市` to the rule's `by`"),
        ("alert: A\n    expr: rate({a=`b`}[1m])\n    labels: {a: '{{$labels.城市}}'}", 6, "add `| unicode()`"),
        ("record: a-b\n    expr: vector(1)", 4, "metric name"),
        ("expr: vector(1)", 4, "needs `alert` or `record`"),
        ("alert: A\n\texpr: x", 5, "invalid YAML"),
    ] {
        let error = parse_file(&format!("groups:\n- name: g\n  rules:\n  - {rule}\n")).unwrap_err();
        assert!(error.line == line && error.why.contains(why), "{rule}: {error}");
    }
}

#[test]
fn deep_nesting_and_alias_expansion_are_refused() {
    let error = |text: &str| parse_file(text).unwrap_err().why;
    assert!(error(&"- ".repeat(1_000_000)).contains("nested more than"));
    for flow in ["[", "{a: "] {
        assert!(error(&flow.repeat(1_000_000)).contains("YAML"));
    }
    let level = |at: usize| format!("k{at}: &a{at} [{}]\n", vec![format!("*a{}", at - 1); 10].join(", "));
    assert!(
        error(&format!("k0: &a0 text\n{}", (1..20).map(level).collect::<String>())).contains("expands to more than")
    );
    assert!(parse_file("groups: &a [*a]").is_err());
}

#[test]
fn anchors_merge_keys_and_documents_are_read_and_a_group_round_trips() {
    let text = "\u{feff}namespace: n\r\ngroups:\r\n- name: 'yes'\r\n  interval: 90s\r\n  rules:\r\n  - &a {alert: A, expr: vector(1), for: 1h}\r\n  \
                - <<: *a\r\n    alert: B\r\n    labels: {severity: 1, 'on': \"it's\\n\\u2028\\\\\"}\r\n  - {alert: C, search: a, by: []}\r\n---\r\ngroups: [{name: 'yes'}]";
    let groups = parse_file(text).unwrap();
    let (namespace, spec) = (groups[0].namespace.as_deref(), &groups[0].spec);
    assert_eq!((groups.len(), namespace, spec.rules[1].pending_for), (2, Some("n"), Duration::from_secs(3_600)));
    assert_eq!((&*spec.rules[1].name, &*spec.rules[1].labels["severity"]), ("B", "1"));
    groups.iter().for_each(|group| assert_eq!(parse_group(&group.spec.to_yaml()).as_ref(), Ok(&group.spec)));
}

#[test]
fn the_listing_of_lokitool_is_read_but_a_misspelled_key_is_not_taken_for_a_namespace() {
    let group = "\n    - name: g\n      rules:\n        - alert: A\n          expr: vector(1)\n";
    let groups = parse_file(&format!("shop:{group}team/a.yml:{group}\n")).unwrap();
    assert_eq!(Vec::from_iter(groups.iter().map(|it| it.namespace.as_deref())), [Some("shop"), Some("team/a.yml")]);
    assert!(parse_file(&format!("Groups:{group}")).unwrap_err().why.contains("unknown key"));
}

#[test]
fn a_template_escapes_for_its_content_type_and_must_give_json_by_default() {
    let render = |text, kind| BodyTemplate::new(text, kind)?.render(serde_json::json!({"Text": "a&\"<b>"}));
    for (kind, expected) in
        [("text/xml; charset=utf-8", "a&amp;&quot;&lt;b&gt;"), ("application/x-www-form-urlencoded", "a%26%22%3Cb%3E")]
    {
        assert_eq!(render("{{ .Text }}", Some(kind)).unwrap(), expected.as_bytes());
    }
    assert!(render(r#"{"text": {{ .Text }}}"#, None).unwrap_err().contains("not JSON"));
}

#[test]
fn a_template_is_refused_if_it_fails_for_any_kind_of_notification_or_misspells_a_field() {
    for (text, why) in [
        ("[{{ range .Alerts }}{}{{ end }}]", "for several alerts"),
        (r#"{{ if eq .Status "firing" }}1{{ else }}one{{ end }}"#, "for a resolved alert"),
        (r#""{{ .Txt }}""#, r#"no field "Txt""#),
        (r#""{{ range .Alerts }}{{ .Label.pod }}{{ end }}""#, r#"no field "Label""#),
        (r#""{{ range .CommonLabels.SortedPairs }}{{ end }}""#, r#"no field "SortedPairs""#),
    ] {
        let error = BodyTemplate::new(text, None).unwrap_err();
        assert!(error.contains(why), "{text}: {error}");
    }
    BodyTemplate::new(r#""{{ .CommonLabels.Team }}""#, None).unwrap();
}

#[test]
fn a_receiver_that_is_taken_off_a_rule_learns_only_the_end_of_the_alerts_that_it_knows() {
    let (rule, ops) = (rule("expr: vector(1)"), Destination::Receiver("ops".into()));
    let mut state = RuleState::new(rule.identity.clone());
    evaluate(&mut state, &rule, 1, &["a", "b"]);
    let (a, b) = (|status| ("a".to_owned(), status), |status| ("b".to_owned(), status));
    let end = |minute| AlertStatus::Resolved { at: minute * MINUTE };
    for (minute, apps, expected) in [
        (2, &["a", "b", "c"][..], vec![]),
        (3, &["b", "c", "d"], vec![a(end(3)), b(AlertStatus::Unchanged)]),
        (4, &["b", "d"], vec![]),
        (5, &["d"], vec![b(end(5))]),
        (6, &[], vec![]),
    ] {
        state.acknowledge(&ops, u64::MAX);
        let (mut alerts, at) = (state.alerts.clone(), minute * MINUTE);
        let transitions = advance(&mut alerts, &rule, at, samples(apps), &External::default()).unwrap();
        state.record(Evaluated { at, alerts, transitions, ..Evaluated::default() }, &["new"], usize::MAX).unwrap();
        assert_eq!(statuses(&state, ReceiverKind::Webhook), expected, "{minute}");
    }
    assert!(state.former.is_empty());
}

#[test]
fn waiting_matches_are_passed_on_once_and_only_to_receivers_that_lack_them() {
    let mut state = RuleState::new(rule("search: panic").identity);
    let transitions = vec![Transition { at: 1, change: Change::Matched, alert: Alert::default() }];
    state.record(Evaluated { at: 1, transitions, ..Evaluated::default() }, &["a", "b", "kept"], usize::MAX).unwrap();
    let [a, b, kept, new] = ["a", "b", "kept", "new"].map(|name| Destination::Receiver(name.into()));
    state.acknowledge(&kept, 1);
    assert!(!state.pass_on(&a, &["kept"]) && state.pass_on(&a, &["kept", "new"]));
    state.acknowledge(&new, 1);
    assert!(!state.pass_on(&b, &["kept", "new"]));
    assert_eq!([&a, &b, &kept, &new].map(|it| state.owed_to(it).count()), [1, 1, 0, 1]);
    assert!(!state.pass_on(&new, &["a"]));
}

#[test]
fn the_replacement_of_a_receiver_gets_the_alerts_that_have_ended_beside_those_that_fire() {
    let (rule, ops) = (rule("expr: vector(1)"), Destination::Receiver("ops".into()));
    let mut state = RuleState::new(rule.identity.clone());
    evaluate(&mut state, &rule, 1, &["a", "c"]);
    state.acknowledge(&ops, 1);
    for (minute, apps) in [(2, &["b"][..]), (3, &["c"])] {
        evaluate(&mut state, &rule, minute, apps);
    }
    // It may have been one of the rule's receivers before.
    state.former.insert("new".into(), 0);
    assert!(state.pass_on(&ops, &["new"]) && !state.pass_on(&ops, &["new"]));
    let sent = Message::next(&state, &Destination::Receiver("new".into()), ReceiverKind::Webhook).unwrap().alerts;
    let ended = [AlertStatus::Missed { resolved_at: 3 * MINUTE }, AlertStatus::Resolved { at: 2 * MINUTE }];
    assert_eq!(Vec::from_iter(sent.iter().map(|(_, status)| *status)), [ended[0], ended[1], AlertStatus::Unchanged]);
}

#[test]
fn a_new_rule_waits_only_for_the_alerts_of_the_closest_rules_with_its_name_and_labels() {
    let stored = |group: &str, own: &str| {
        let yaml = format!("{{name: {group}, rules: [{{alert: A, expr: vector(1), {own}}}]}}");
        StoredGroup::new(owned(&yaml), None, 0, vec![None])
    };
    let (chat, pager) = ("receivers: [chat]", "receivers: [pager], for: 1h");
    let old =
        [("a", chat), ("b", pager), ("c", chat)].map(|(name, own)| Rule::all_of(&stored(name, own)).unwrap().remove(0));
    let others = Vec::from_iter(old.iter().map(|rule| {
        let mut state = RuleState::new(rule.identity.clone());
        evaluate(&mut state, rule, 0, &["a"]);
        Predecessor::of(rule, Some(&state), 0, None, 0)
    }));
    for (own, expected) in
        [(chat, &[0, 2][..]), (pager, &[1]), ("receivers: [other], for: 1h", &[1]), ("labels: {a: b}", &[])]
    {
        let mut new = stored("new", own);
        new.take_over(None, &Predecessors { others: others.clone(), ..Predecessors::default() });
        let ids = new.origins.remove(0).handover.map(|handover| handover.ids).unwrap_or_default();
        assert_eq!(ids, Vec::from_iter(expected.iter().map(|at| old[*at].identity.id.clone())), "{own}");
    }
}

#[test]
fn the_alerts_of_a_silenced_rule_are_announced_by_an_heir_without_the_silence() {
    let rule = rule("expr: vector(1)");
    let (mut state, heir) = (RuleState::new(rule.identity.clone()), RuleState::new(rule.identity.clone()));
    state.rule.silence = Some(Silence { from: 0, until: 2_000 * MINUTE });
    evaluate(&mut state, &rule, 1_000, &["a"]);
    let moved = state.moved_to(&heir).unwrap();
    assert!(moved.has_new_receiver(&["ops"]) && moved.former["ops"] == 1_000 * MINUTE);
    assert_eq!(state.moved_to(&state), None);
}

#[test]
fn series_beyond_the_limit_never_displace_those_with_an_alert() {
    let active = [Alert { series: samples(&["z"])[0].labels.clone(), ..Alert::default() }];
    let kept = with_overflow(samples(&["a", "b", "c", "z"]), &active, 2);
    assert_eq!((&kept[..2], kept[2].value), (&samples(&["z", "a"])[..], 2.0));
    let held = [Alert { keep_firing_since: Some(1), ..active[0].clone() }];
    let kept = with_overflow(samples(&["a", "b"]), &held, 2);
    assert_eq!((&kept[..1], kept[1].value), (&samples(&["a"])[..], 1.0));
    assert_eq!(with_overflow(samples(&["z", "a"]), &held, 2), samples(&["z", "a"]));
    assert_eq!(with_overflow(samples(&["z"]), &held, 0), samples(&["z"]));
}

#[test]
fn an_edit_keeps_a_rules_state_unless_it_changes_what_identifies_its_alerts() {
    let store = |old, now, rules: &str| {
        let offsets = vec![None, Some(vec![now as u64])];
        StoredGroup::new(owned(&format!("{{name: g, rules: [{rules}]}}")), old, now, offsets)
    };
    let first = store(None, 1, "{alert: A, expr: vector(1)}, {alert: A, search: a}");
    let edited = store(Some(&first), 2, "{alert: A, expr: vector(2), for: 1m}, {alert: A, search: b, labels: {x: y}}");
    assert_eq!(edited.origins, first.origins);
    let relabelled = store(Some(&first), 3, "{alert: A, expr: vector(1), labels: {x: y}}, {alert: B, search: a}");
    assert!(
        relabelled
            .origins
            .iter()
            .all(|origin| origin.since == 3 && first.origins.iter().all(|old| old.id != origin.id))
    );
    assert_eq!(StoredGroup::decode(&first.encode()), Ok(first));
}

#[test]
fn missed_evaluations_are_made_up_for_within_an_hour() {
    let minutes = Schedule::new("g", Duration::from_secs(60));
    let now = minutes.after(1_000 * MINUTE);
    assert_eq!(minutes.next(now - 5 * MINUTE, now), (now - 4 * MINUTE, 0));
    assert_eq!(minutes.next(now - 100 * MINUTE, now), (now - 59 * MINUTE, 40));
    let days = Schedule::new("g", Duration::from_secs(86_400));
    let last = days.after(0) + 3 * days.interval;
    assert_eq!(days.next(0, last + 120 * MINUTE), (last, 3));
}

#[test]
fn an_alert_waits_for_its_duration_and_keeps_firing_through_a_gap() {
    use Change::{Cancelled, Firing, Pending, Resolved};
    let rule = rule(&format!("expr: '{COUNT}', for: 2m, keep_firing_for: 2m"));
    let mut state = RuleState::new(rule.identity.clone());
    let changes = "x.xxx.x...".chars().zip(1..).flat_map(|(series, minute)| {
        evaluate(&mut state, &rule, minute, if series == 'x' { &["a"] } else { &[] })
            .into_iter()
            .map(move |change| (minute, change))
    });
    assert_eq!(changes.collect::<Vec<_>>(), [(1, Pending), (2, Cancelled), (3, Pending), (5, Firing), (10, Resolved)]);
    assert_eq!([1_234.5, 0.0, f64::INFINITY].map(value_text), ["1.2345e+03", "0e+00", "+Inf"]);
}

#[test]
fn an_unusable_result_leaves_the_alerts_as_they_were() {
    let (collapsing, mut alerts) = (rule(&format!("expr: '{COUNT}', labels: {{app: same}}")), vec![Alert::default()]);
    let error = advance(&mut alerts, &collapsing, 0, samples(&["a", "b"]), &External::default());
    assert!(matches!(error, Err(EvaluationError::SameLabels(_))));
    let apps: Vec<_> = (0..601).map(|app| app.to_string()).collect();
    let apps: Vec<_> = apps.iter().map(String::as_str).collect();
    let error = advance(&mut alerts, &rule("expr: vector(1)"), 0, samples(&apps), &External::default());
    assert_eq!((error, alerts), (Err(EvaluationError::OverLimit { count: 601, limit: 600 }), vec![Alert::default()]));
}

#[test]
fn a_webhook_gets_each_notification_and_alertmanager_their_sum() {
    let (rule, ops) = (rule("expr: vector(1)"), Destination::Receiver("ops".into()));
    let mut state = RuleState::new(rule.identity.clone());
    for (minute, apps) in [(1, &["a"][..]), (2, &["a", "b"]), (3, &["a"])] {
        evaluate(&mut state, &rule, minute, apps);
    }
    let (a, b) = (|status| ("a".to_owned(), status), |status| ("b".to_owned(), status));
    assert_eq!(
        statuses(&state, ReceiverKind::Alertmanager),
        [a(AlertStatus::New), b(AlertStatus::Missed { resolved_at: 3 * MINUTE })]
    );
    assert_eq!(statuses(&state, ReceiverKind::Webhook), [a(AlertStatus::New)]);
    state.acknowledge(&ops, 2);
    assert_eq!(
        statuses(&state, ReceiverKind::Webhook),
        [b(AlertStatus::Resolved { at: 3 * MINUTE }), a(AlertStatus::Unchanged)]
    );
    state.acknowledge(&ops, 3);
    assert_eq!(statuses(&state, ReceiverKind::Webhook), []);
    assert_eq!(statuses(&state, ReceiverKind::Alertmanager), [a(AlertStatus::Unchanged)]);
    evaluate(&mut state, &rule, 3 + 4 * 60, &["a"]);
    assert_eq!(statuses(&state, ReceiverKind::Webhook), [a(AlertStatus::Unchanged)]);
}

#[test]
fn an_alert_that_fired_and_ended_during_an_outage_reaches_a_webhook_as_firing_and_then_as_resolved() {
    let rule = rule("expr: vector(1)");
    let (mut state, mut evaluated) = (RuleState::new(rule.identity.clone()), Evaluated::default());
    for (at, apps) in [(MINUTE, &["a"][..]), (2 * MINUTE, &[])] {
        evaluated
            .transitions
            .extend(advance(&mut evaluated.alerts, &rule, at, samples(apps), &External::default()).unwrap());
    }
    state.record(Evaluated { at: 3 * MINUTE, ..evaluated }, &["ops"], usize::MAX).unwrap();
    let missed = AlertStatus::Missed { resolved_at: 2 * MINUTE };
    assert_eq!(statuses(&state, ReceiverKind::Alertmanager), [("a".to_owned(), missed)]);
    assert_eq!(statuses(&state, ReceiverKind::Webhook), [("a".to_owned(), AlertStatus::New)]);
    state.acknowledge(&Destination::Receiver("ops".into()), 1);
    assert_eq!(statuses(&state, ReceiverKind::Webhook), [("a".to_owned(), AlertStatus::Resolved { at: 2 * MINUTE })]);
}

#[test]
fn an_evaluation_that_is_made_up_for_does_not_remind_of_an_alert_that_fires_later() {
    let rule = rule("expr: vector(1), for: 1m");
    let (mut state, mut evaluated) = (RuleState::new(rule.identity.clone()), Evaluated::default());
    for at in [1_000 * MINUTE, 1_001 * MINUTE] {
        evaluated
            .transitions
            .extend(advance(&mut evaluated.alerts, &rule, at, samples(&["a"]), &External::default()).unwrap());
        evaluated.at = at;
    }
    state.record(evaluated, &["ops"], usize::MAX).unwrap();
    assert_eq!(state.owed_to(&Destination::Receiver("ops".into())).count(), 1);
}

#[test]
fn a_silence_neither_closes_an_incident_that_goes_on_nor_hides_a_new_alert_after_its_end() {
    let (rule, ops) = (rule("expr: vector(1)"), Destination::Receiver("ops".into()));
    let mut state = RuleState::new(rule.identity.clone());
    state.rule.silence = Some(Silence { from: 2 * MINUTE, until: 4 * MINUTE });
    let mut sent = |minute, apps: &[&str]| {
        evaluate(&mut state, &rule, minute, apps);
        let next = || {
            let message = Message::next(&state, &ops, ReceiverKind::Webhook)?;
            state.acknowledge(&ops, message.sequence?);
            Some(Vec::from_iter(message.alerts.iter().map(|(_, status)| *status)))
        };
        Vec::from_iter(std::iter::from_fn(next))
    };
    let (new, same, end) = (AlertStatus::New, AlertStatus::Unchanged, |at| AlertStatus::Resolved { at: at * MINUTE });
    assert_eq!(sent(1, &["a", "b"]), [[new, new]]);
    assert_eq!(sent(2, &["a", "b", "c"]), [[]]);
    assert_eq!(sent(3, &["b", "c"]), [[end(3), same]]);
    assert_eq!(sent(4, &["c"]), [vec![end(4), same], vec![same]]);
}

#[test]
fn a_silence_outlasts_an_edit_of_the_labels() {
    let group = |team| owned(&format!("{{name: g, rules: [{{alert: A, expr: vector(1), labels: {{team: {team}}}}}]}}"));
    let mut old = StoredGroup::new(group("a"), None, 0, vec![None]);
    old.origins[0].silence = Some(Silence { from: 0, until: 9 });
    assert_eq!(StoredGroup::new(group("b"), Some(&old), 1, vec![None]).origins[0].silence, old.origins[0].silence);
}

#[test]
fn only_a_rule_that_asks_for_samples_waits_for_recording_rules() {
    let reads = |selector| {
        SamplesRead::of(&rule(&format!("expr: 'count_over_time({selector}[1m])'"))).map(|read| read.includes("other"))
    };
    assert_eq!(
        ["{service_name=`millpond-metrics`}", "{metric=`errors`}", "{app=~`.+`}"].map(reads),
        [Some(true), Some(false), None]
    );
}

#[test]
fn a_full_outbox_drops_its_oldest_notifications_and_says_so() {
    let rule = rule("expr: vector(1)");
    let mut state = RuleState::new(rule.identity.clone());
    evaluate(&mut state, &rule, 1, &["a"]);
    state.outbox = vec![state.outbox[0].clone(); limits::NOTIFICATIONS_WAITING_MAX];
    let dropped = state.record(state.ended(2 * MINUTE), &["ops"], usize::MAX).unwrap();
    assert_eq!((dropped.len(), state.outbox.last().unwrap().transitions[0].change), (1, Change::Resolved));
    assert_eq!(RuleState::decode(&state.encode()), Ok(state));
}

#[test]
fn a_match_rule_counts_every_record_however_many_label_sets_there_are() {
    let (rule, mut batch) = (rule("search: error, by: [app]"), MatchBatch::new(Vec::new()));
    let record = |offset: u64| ResultRecord {
        shard: ShardId(2),
        offset,
        timestamp: -(offset as i64),
        tenant: "acme".into(),
        labels: Labels::new([("app", (offset % 100).to_string())]),
        line: String::new(),
        metadata: Vec::new(),
        parsed: Vec::new(),
    };
    batch.add(&["app".to_owned()], ShardId(2), &(0..1_000).map(record).collect::<Vec<_>>(), 1_005);
    let alerts: Vec<_> = batch
        .transitions(&rule, false, 0, &External::default())
        .into_iter()
        .map(|transition| transition.alert)
        .collect();
    assert_eq!((batch.offsets, alerts.iter().map(|alert| alert.value).sum::<f64>()), (vec![0, 0, 1_005], 1_000.0));
    assert_eq!(alerts.iter().filter(|alert| alert.labels.contains_key(OVERFLOW_LABEL)).count(), 1);
    let newest = &alerts[0].matched.as_ref().unwrap().newest;
    assert_eq!(newest.iter().map(|position| position.2).collect::<Vec<_>>(), [400, 300, 200, 100, 0]);
}

#[test]
fn log_text_stays_text_and_a_rule_cannot_pose_as_another_tenant() {
    let rule = rule(&format!(
        "expr: '{COUNT}', labels: {{millpond_tenant: other}}, annotations: {{last: '{{{{ index $lines 0 }}}}'}}"
    ));
    let mut state = RuleState::new(rule.identity.clone());
    evaluate(&mut state, &rule, 10, &["<@U1>"]);
    let (external, line) =
        (External { url: "http://m".into(), labels: LabelMap::new() }, "```<!channel> {{ $value }} \"&");
    let payload = Payload {
        identity: &rule.identity,
        key: &rule.identity.id,
        rule: Some(&rule),
        external: &external,
        receiver: "ops",
        alerts: 50,
        now: 0,
        form: Form::Full,
    };
    let alerts = [payload.expand(&state.alerts[0], AlertStatus::New, &SampleLines::Found(vec![(0, line.to_owned())]))];
    let body = |kind| serde_json::from_slice::<Value>(&payload.body(kind, &alerts, &[])).unwrap();
    let sent = &body(ReceiverKind::Alertmanager)[0];
    assert_eq!((&sent["labels"]["millpond_tenant"], &sent["annotations"]["last"]), (&"acme".into(), &line.into()));
    let text = body(ReceiverKind::Slack)["text"].as_str().unwrap().to_owned();
    assert_eq!((text.matches('<').count(), text.matches("```").count()), (1, 2), "{text}");
    let query = rule.lines_query(&state.alerts[0]).unwrap();
    assert_eq!(query.logs.to_string(), r#"{env="prod"} |= "error" | app="<@U1>""#);
    assert_eq!((query.start, query.end), (5 * MINUTE + 1, 10 * MINUTE + 1));
}

#[test]
fn a_retried_notification_lists_the_same_alerts_although_one_has_resolved_since() {
    let rule = rule("expr: vector(1)");
    let mut state = RuleState::new(rule.identity.clone());
    evaluate(&mut state, &rule, 1, &["a"]);
    state.acknowledge(&Destination::Receiver("ops".into()), 1);
    evaluate(&mut state, &rule, 2, &["a", "b"]);
    let first = statuses(&state, ReceiverKind::Webhook);
    evaluate(&mut state, &rule, 3, &["b", "c"]);
    assert_eq!((first.len(), statuses(&state, ReceiverKind::Webhook)), (2, first));
}

#[test]
fn a_slack_message_stays_below_slacks_limit_and_counts_the_alerts_that_it_leaves_out() {
    let (rule, external) = (rule("expr: vector(1)"), External::default());
    let payload = Payload {
        identity: &rule.identity,
        key: &rule.identity.id,
        rule: Some(&rule),
        external: &external,
        receiver: "ops",
        alerts: 50,
        now: 0,
        form: Form::Full,
    };
    let lines = SampleLines::Found(vec![(0, format!("\u{1b}{}", "&".repeat(400))); 5]);
    let alerts = vec![payload.expand(&Alert::default(), AlertStatus::New, &lines); 50];
    let body: Value = serde_json::from_slice(&payload.body(ReceiverKind::Slack, &alerts, &[])).unwrap();
    let text = body["text"].as_str().unwrap();
    assert!(text.len() < 40_000 && text.contains("|48 more>") && !text.contains('\u{1b}'), "{text}");
}

#[test]
fn the_alerts_of_a_notification_share_a_size_and_keep_their_short_annotations() {
    let long = Vec::from_iter((0..60).map(|at| format!(r#"a{at}: '{{{{ repeat 20000 "\x01" }}}}'"#))).join(", ");
    let rule = rule(&format!("expr: vector(1), annotations: {{summary: disk full, {long}}}"));
    let external = External::default();
    let payload = Payload {
        identity: &rule.identity,
        key: &rule.identity.id,
        rule: Some(&rule),
        external: &external,
        receiver: "ops",
        alerts: 50,
        now: 0,
        form: Form::Full,
    };
    let alerts = vec![payload.expand(&Alert::default(), AlertStatus::New, &SampleLines::Found(Vec::new())); 50];
    let body = payload.body(ReceiverKind::Alertmanager, &alerts, &[]);
    assert!(body.len() < limits::NOTIFICATION_ANNOTATIONS_BYTES_MAX, "{}", body.len());
    let sent = &serde_json::from_slice::<Value>(&body).unwrap()[49]["annotations"];
    assert!(sent["summary"] == "disk full" && sent["a59"].as_str().unwrap().ends_with("\u{1}…"), "{sent}");
    let payload = Payload { alerts: 1_000, ..payload };
    let alerts = [payload.expand(&Alert::default(), AlertStatus::New, &SampleLines::Found(Vec::new()))];
    let sent = &serde_json::from_slice::<Value>(&payload.body(ReceiverKind::Alertmanager, &alerts, &[])).unwrap()[0]["annotations"];
    let omitted: usize = sent["annotations_omitted"].as_str().unwrap().parse().unwrap();
    assert!(sent["summary"] == "disk full" && sent.as_object().unwrap().len() + omitted == 63, "{sent}");
}

#[test]
fn the_shortest_notification_of_many_alerts_is_hardly_longer_than_that_of_one() {
    let (rule, external) = (rule("expr: vector(1)"), &External::default());
    let (identity, key, form) = (&rule.identity, "key", Form::Shortest);
    let body = |alerts| {
        let payload = Payload { identity, key, rule: Some(&rule), external, receiver: "ops", alerts, now: 0, form };
        let alert = payload.expand(&Alert::default(), AlertStatus::New, &SampleLines::Found(Vec::new()));
        String::from_utf8(payload.body(ReceiverKind::Webhook, &vec![alert; alerts], &[])).unwrap()
    };
    assert_eq!(body(600), body(1).replace(r#""truncatedAlerts":0"#, r#""truncatedAlerts":599"#));
}

#[test]
fn a_new_alert_comes_before_one_that_resolves_at_the_same_time() {
    let rule = rule(&format!("expr: '{COUNT}'"));
    let mut state = RuleState::new(rule.identity.clone());
    evaluate(&mut state, &rule, 1, &["a"]);
    state.acknowledge(&Destination::Receiver("ops".into()), 1);
    evaluate(&mut state, &rule, 2, &["z"]);
    assert_eq!(statuses(&state, ReceiverKind::Webhook)[0], ("z".to_owned(), AlertStatus::New));
}

#[test]
fn a_rule_with_a_shorter_offset_than_the_one_that_records_its_samples_gets_a_warning() {
    let compile = |yaml: &str| Rule::all_of(&StoredGroup::new(owned(yaml), None, 0, vec![None])).unwrap().remove(0);
    let recorder = compile("{name: slow, query_offset: 1m, rules: [{record: m, expr: vector(1)}]}");
    for (offset, range, count) in [
        ("0s", "{metric=`m`}[1m]", 1),
        ("0s", "{metric=~`m|n`}[1m]", 1),
        ("0s", "{service_name=`millpond-metrics`}[1m]", 1),
        ("1m", "{metric=`m`}[1m]", 0),
        ("0s", "{metric=`m`}[1m] offset 1m", 0),
        ("0s", "{metric=`other`}[1m]", 0),
    ] {
        let rules = format!("[{{alert: A, expr: 'count_over_time({range})'}}]");
        let reader = compile(&format!("{{name: g, query_offset: {offset}, rules: {rules}}}"));
        assert_eq!(crate::records::early_readers([&reader, &recorder].into_iter(), |_| true).len(), count);
    }
}

#[test]
fn the_lines_of_recorded_samples_are_not_narrowed_to_the_authors_selector() {
    let mut rule = rule("expr: 'count_over_time({service_name=`millpond-metrics`}[1m])'");
    rule.identity.selector = millpond_query::parser::parse_selector("{team=`a`}").unwrap();
    assert_eq!(rule.lines_query(&Alert::default()).unwrap().logs.matchers.len(), 1);
}

#[test]
fn a_delete_erases_only_the_alerts_and_notifications_that_its_filters_match() {
    let rule = rule(&format!("expr: '{COUNT}'"));
    let of_ann = [
        "|= `ann`",
        "|~ `an+\\b`",
        "| search `ann`",
        "| alert=~`.*ann.*`",
        "| json | app=`ann`",
        "| search `ann OR level:info`",
        "|= `app=ann`",
        "| json | app=`ann` | __error__=``",
        "{service_name!=``} | search `ann`",
        r#"|= `"app": "ann"`"#,
        r#"|~ `"app":"(ann|cy)"`"#,
        r#"|= `"app":ann,`"#,
        "{app=`ann`}",
    ];
    let of_others = [
        "| level=`info`",
        "| search `-level:error`",
        "!= `keep`",
        "| search `ann -level:error`",
        "|= `alertname`",
        "|= `ann` != `500`",
        "{service_name=`millpond-alerts`}",
        "| line_format `{{.status}}` |~ `^$`",
        "|~ `^[{]`",
        "|= `app=`",
        "|~ `.{9}`",
        "| search `app`",
        "| logfmt | app>5",
        "{service_name=~`.+`, service_name!=`api`}",
        "| json | __error__=`JSONParserErr`",
        "| status=~`2..|`",
        "{app=`ann`} |= `timeout`",
        "{pod=~`.+`} | logfmt | app=`ann`",
        "{app=~`.+`}",
        "{app=`ann`, env=`test`}",
        "{service_name=`api`} | json | change=`firing`",
        "| json | app=`ann` | status>=500",
    ];
    let cases = of_ann.map(|filter| (filter, "bob bob")).into_iter().chain(of_others.map(|it| (it, "ann bob ann bob")));
    for (filter, left) in cases.chain([("", "")]) {
        let mut state = RuleState::new(rule.identity.clone());
        evaluate(&mut state, &rule, 1, &["ann", "bob"]);
        let ((restriction, ends, original, derived), dialect) = (Default::default(), Some(Dialect::V2));
        let query = format!("{} {filter}", if filter.starts_with('{') { "" } else { "{service_name=~`.+`}" });
        let selection = DeleteSelection { query, restriction, ends, original, dialect, derived };
        let (requested_by, start, erase_at, deadline, renewed) = Default::default();
        let (tenant, stage, end, created) =
            ("acme".into(), DeleteStage::Hidden(selection.clone()), i64::MAX, 2 * MINUTE);
        let request = DeleteRequest { tenant, requested_by, start, end, created, erase_at, deadline, stage, renewed };
        let later = DeleteRequest { start: MINUTE + 1, ..request.clone() };
        assert!(!state.erase(&[Deletion::of_request(&later, &selection).unwrap().into()], 3 * MINUTE), "{filter}");
        let is_changed = state.erase(&[Deletion::of_request(&request, &selection).unwrap().into()], 3 * MINUTE);
        assert_eq!(is_changed, !left.contains("ann"), "{filter}");
        let waiting = state.outbox.iter().flat_map(|notification| &notification.transitions).map(|it| &it.alert);
        let apps: Vec<_> = state.alerts.iter().chain(waiting).map(|alert| alert.labels["app"].as_str()).collect();
        let count = |names: &str| ["ann", "bob"].map(|name| names.matches(name).count());
        assert_eq!(count(&apps.join(" ")), count(left), "{filter}");
    }
}

#[test]
fn the_first_samples_of_a_new_rule_with_an_offset_do_not_count_as_sent() {
    let checkpoint = crate::stored::Checkpoint { through: 1_000 };
    for (since, offset, sent) in [(1_010, 60, 950), (1_010, 0, 1_010), (100, 60, 1_000)] {
        assert_eq!(checkpoint.resume(&group_with(None, since, &[("A", "vector(1)")]).origins[0], offset), sent);
    }
}

/// Returns a group of rules with these names and queries. A match rule begins at the offset `now`.
fn group_with(old: Option<&StoredGroup>, now: i64, rules: &[(&str, &str)]) -> StoredGroup {
    let offsets = rules.iter().map(|(_, query)| query.starts_with('{').then(|| vec![now.cast_unsigned()])).collect();
    let rules = Vec::from_iter(rules.iter().map(|(name, query)| format!("{{alert: {name}, expr: '{query}'}}")));
    StoredGroup::new(owned(&format!("{{name: g, rules: [{}]}}", rules.join(", "))), old, now, offsets)
}

fn left_by(group: &StoredGroup, through: i64, now: i64) -> Vec<Predecessor> {
    let left = |rule: &Rule| Predecessor::of(rule, None, through, Some(&[now.cast_unsigned()]), now);
    Rule::all_of(group).unwrap().iter().map(left).collect()
}

#[test]
fn a_rule_continues_those_that_it_replaces_or_whose_query_and_selector_it_has() {
    let (now, old) = (90 * MINUTE, group_with(None, MINUTE, &[("A", "vector(1)")]));
    let mut narrower = group_with(None, 0, &[("D", "vector(4)")]);
    narrower.group.selector = millpond_query::parser::parse_selector(r#"{team="b"}"#).unwrap();
    let (waiting, punctual) = (group_with(None, 5, &[("C", "vector(3)")]), group_with(None, 6, &[("E", "vector(5)")]));
    let others = [left_by(&waiting, 80 * MINUTE, now), left_by(&narrower, 0, now), left_by(&punctual, now, now)];
    let lineages = |rules: &[(&str, &str)], removed| {
        let mut new = group_with(Some(&old), now, rules);
        new.take_over(Some(&old), &Predecessors { removed, others: others.concat(), earlier: Vec::new() });
        Vec::from_iter(new.origins.iter().map(|origin| (origin.lineage().since, origin.lineage().first)))
    };
    let last = |minute| Rule::all_of(&old).unwrap()[0].schedule.at_or_before(minute * MINUTE);
    assert_eq!(lineages(&[("B", "vector(2)")], left_by(&old, 70 * MINUTE, now)), [(MINUTE, last(70))]);
    let added = [("A", "vector(1)"), ("B", "vector(2)"), ("X", "vector(3)"), ("D", "vector(4)"), ("E", "vector(5)")];
    assert_eq!(lineages(&added, Vec::new()), [(MINUTE, MINUTE), (now, now), (5, last(80)), (now, now), (6, last(90))]);
}

#[test]
fn a_moved_rule_goes_on_from_its_own_last_evaluation_although_a_rule_of_its_new_group_has_its_query() {
    let group = |head: &str, name: &str, since| {
        let spec = format!("{{{head}, rules: [{{alert: {name}, expr: vector(1)}}]}}");
        StoredGroup::new(owned(&spec), None, since, vec![None])
    };
    let (now, old) = (90 * MINUTE, group("name: slow, query_offset: 5m", "A", 0));
    let last = Rule::all_of(&old).unwrap()[0].schedule.at_or_before(now);
    for (head, first) in [("name: fast", last), ("name: fast, interval: 1s", last.max(now - MINUTE / 60))] {
        let others = [left_by(&old, now, now), left_by(&group(head, "B", 0), now, now)].concat();
        let mut new = group(head, "A", now);
        new.take_over(None, &Predecessors { others, ..Predecessors::default() });
        let rule = Rule::all_of(&new).unwrap().remove(0);
        assert_eq!(RuleState::new(rule.identity.clone()).continues_after(&rule, first), first - 5 * MINUTE);
        assert_eq!(rule.origin.lineage().first, first);
    }
}

/// Returns a match rule that is added at `now` beside `others`, after the removals in `earlier`.
fn match_rule(name: &str, interval: &str, now: i64, others: &[&StoredGroup], earlier: &RemovedRules) -> StoredGroup {
    let group = owned(&format!("{{name: g, interval: {interval}, rules: [{{alert: {name}, search: panic}}]}}"));
    let mut new = StoredGroup::new(group, None, now, vec![Some(vec![now.cast_unsigned()])]);
    let others = others.iter().flat_map(|other| left_by(other, 0, now)).collect();
    new.take_over(None, &Predecessors { removed: Vec::new(), others, earlier: earlier.clone().needed(now).collect() });
    new
}

fn offset_of(group: &StoredGroup) -> i64 {
    group.origins[0].offsets.as_ref().unwrap()[0].cast_signed()
}

#[test]
fn a_match_rule_continues_the_most_similar_one_with_its_query_even_if_that_has_just_gone() {
    let none = RemovedRules::default();
    let [digest, pager] = [("1h", 1), ("1s", 2)].map(|(interval, now)| match_rule("A", interval, now, &[], &none));
    let removed = none.clone().with(&left_by(&digest, 0, 10), 10);
    let late = 10 + millpond_base::time::nanos(limits::RULE_MOVE_WITHIN);
    for (name, interval, now, offset) in
        [("A", "1h", 20, 10), ("B", "2h", 20, 10), ("B", "1s", 20, 20), ("B", "2h", late, late)]
    {
        assert_eq!(offset_of(&match_rule(name, interval, now, &[&pager], &removed)), offset, "{name} {interval}");
    }
}

#[test]
fn a_match_rule_with_another_query_is_a_new_one_and_the_old_one_ends() {
    let old = group_with(None, 1, &[("A", r#"{a="1"} |= "a b""#), ("B", r#"{a="2"}"#), ("C", "vector(1)")]);
    let mut new = group_with(Some(&old), 2, &[("A", r#"{a="1"} |= "ab""#), ("B", r#"{a="2"}"#), ("C", "vector(2)")]);
    new.renew_edited(&old, 2);
    assert_eq!(new.origins[1..], old.origins[1..]);
    let ended = Vec::from_iter(old.ended_by(Some(&new)).map(|it| (it.group.spec.rules, it.origins)));
    assert_eq!(ended, [(old.group.spec.rules[..1].to_vec(), old.origins[..1].to_vec())]);
}

#[test]
fn repeated_and_reverted_edits_of_a_query_never_read_a_record_again() {
    let (mut group, mut earlier) = (group_with(None, 1, &[("A", r#"{a="0"}"#)]), RemovedRules::default());
    for (value, now) in (0..30).map(|at| at % 3).zip(2..) {
        let query = format!(r#"{{b="{value}"}}"#);
        let (mut new, removed) = (group_with(Some(&group), now, &[("A", &query)]), left_by(&group, 0, now));
        new.renew_edited(&group, now);
        new.origins[0].offsets = Some(vec![now.cast_unsigned()]);
        let (others, recent) = (Vec::new(), earlier.clone().needed(now).collect());
        let predecessors = Predecessors { removed: removed.clone(), others, earlier: recent };
        new.take_over(Some(&group), &predecessors);
        assert_eq!(offset_of(&new), now);
        (group, earlier) = (new, earlier.with(&removed, now));
    }
}

#[test]
fn an_edit_just_after_a_move_does_not_go_back_to_the_end_of_the_moved_rule() {
    let (first, moved) = (group_with(None, 1, &[("A", r#"{a="1"}"#)]), group_with(None, 4, &[("A", r#"{a="1"}"#)]));
    let mut new = group_with(Some(&moved), 9, &[("A", r#"{a="2"}"#)]);
    new.renew_edited(&moved, 9);
    new.origins[0].offsets = Some(vec![9]);
    let (removed, earlier) = (left_by(&moved, 0, 9), left_by(&first, 0, 5));
    new.take_over(Some(&moved), &Predecessors { removed, others: Vec::new(), earlier });
    assert_eq!(offset_of(&new), 9);
}

#[test]
fn a_rule_that_moves_with_an_edit_reads_the_gap_although_it_displaces_an_unrelated_one() {
    let (moved, unrelated) = (group_with(None, 1, &[("A", r#"{a="1"}"#)]), group_with(None, 2, &[("B", r#"{b="1"}"#)]));
    let mut new = group_with(Some(&unrelated), 9, &[("A", r#"{a="2"}"#)]);
    let (removed, earlier) = (left_by(&unrelated, 0, 9), left_by(&moved, 0, 5));
    new.take_over(Some(&unrelated), &Predecessors { removed, others: Vec::new(), earlier });
    assert_eq!(offset_of(&new), 5);
}

#[test]
fn a_rule_that_only_shares_a_name_neither_reads_on_for_a_removed_one_nor_gets_its_notifications() {
    let rule = |query, now, predecessors: Predecessors| {
        let mut new = group_with(None, now, &[("Panic", query)]);
        new.take_over(None, &predecessors);
        new
    };
    let db = rule(r#"{a="db"}"#, 1, Predecessors::default());
    let api = rule(r#"{a="api"}"#, 2, Predecessors { others: left_by(&db, 0, 2), ..Predecessors::default() });
    let predecessors = Predecessors { removed: Vec::new(), others: left_by(&api, 0, 9), earlier: left_by(&db, 0, 5) };
    assert_eq!(offset_of(&rule(r#"{a="db"}"#, 9, predecessors)), 5);
    let mut state = RuleState::new(Rule::all_of(&db).unwrap().remove(0).identity);
    for (at, is_moved) in [(5, true), (2 * MINUTE, false)] {
        state.prepare_end(Ending { group: db.clone(), offsets: Vec::new(), at });
        assert_eq!(api.origins[0].is_successor_of(&state), is_moved);
    }
}

#[test]
fn a_match_rule_without_an_ending_leaves_its_collected_matches_to_its_successor() {
    let old = group_with(None, 1, &[("A", r#"{a="1"}"#)]);
    let removed = vec![Predecessor::of(&Rule::all_of(&old).unwrap()[0], None, 0, None, 9)];
    let mut new = group_with(Some(&old), 9, &[("B", r#"{a="1"}"#)]);
    new.take_over(Some(&old), &Predecessors { removed, ..Predecessors::default() });
    assert_eq!(offset_of(&new), 1);
}

#[test]
fn an_ending_stays_reached_when_the_rules_alerts_end() {
    let group = group_with(None, 1, &[("A", r#"{a="1"}"#)]);
    let mut state = RuleState::new(Rule::all_of(&group).unwrap().remove(0).identity);
    for offsets in [vec![9, 3], vec![7, 4]] {
        state.prepare_end(Ending { group: group.clone(), offsets, at: 2 });
    }
    state.offsets = Some(vec![8, 4]);
    assert_eq!(state.clone().into_unreached_ending().unwrap().offsets, [9, 4]);
    state.offsets = Some(vec![9, 4]);
    state.record(state.ended(3), &[], usize::MAX).unwrap();
    assert_eq!(state.into_unreached_ending(), None);
}

#[test]
fn the_last_notification_of_a_removed_match_rule_is_known_for_hours() {
    let rule = |name| Rule::all_of(&match_rule(name, "1h", 1, &[], &RemovedRules::default())).unwrap().remove(0);
    let state = RuleState { notified_at: 5, ..RuleState::new(rule("A").identity) };
    let removed = RemovedRules::default().with(&[Predecessor::of(&rule("A"), Some(&state), 0, Some(&[10]), 10)], 10);
    for (name, minutes, notified_at) in [("A", 60, Some(5)), ("B", 60, None), ("A", 300, None)] {
        assert_eq!(removed.clone().with(&[], minutes * MINUTE).notified_at(rule(name).likeness), notified_at);
        assert_eq!(offset_of(&match_rule(name, "1h", minutes * MINUTE, &[], &removed)), minutes * MINUTE);
    }
}

#[test]
fn rules_of_one_name_keep_their_own_positions_when_they_are_reordered() {
    let rules = [("A", r#"{a="1"}"#), ("A", r#"{a="2"}"#)];
    let old = group_with(None, 1, &rules);
    assert_eq!(group_with(Some(&old), 2, &[rules[1], rules[0]]).origins, [1, 0].map(|at| old.origins[at].clone()));
    let mut promoted = old.group.clone();
    promoted.spec.rules.remove(0);
    (promoted.spec.rules[0].query, promoted.spec.rules[0].labels) =
        (r#"{ a="2" }"#.into(), [("to".into(), "page".into())].into());
    assert_eq!(StoredGroup::new(promoted, Some(&old), 2, vec![Some(vec![2])]).origins, old.origins[1..]);
}

#[test]
fn a_removed_rule_is_continued_only_once() {
    let first = match_rule("A", "1h", 1, &[], &RemovedRules::default());
    let removed = RemovedRules::default().with(&left_by(&first, 0, 10), 10);
    let second = match_rule("B", "1h", 11, &[], &removed);
    assert_eq!(offset_of(&second), 10);
    assert_eq!(offset_of(&match_rule("A", "1h", 20, &[&second], &removed)), 20);
    assert_eq!(offset_of(&match_rule("A", "1h", 20, &[], &removed.with(&left_by(&second, 0, 15), 15))), 15);
}

#[test]
fn a_sample_time_keeps_its_key_whatever_becomes_of_the_offset() {
    let store = |old: Option<&StoredGroup>, now, offset: &str, label: u8| {
        let rules = format!("[{{record: m, expr: vector(1), labels: {{v: '{label}'}}}}]");
        let group = owned(&format!("{{name: g, query_offset: {offset}, rules: {rules}}}"));
        let mut new = StoredGroup::new(group, old, now, vec![None]);
        new.take_over(old, &Predecessors::default());
        new
    };
    let first = store(None, 1, "1m", 1);
    let last = store(Some(&store(Some(&first), 2, "5m", 1)), 3, "3m", 2);
    let key = |group, at| crate::records::samples_key(&Rule::all_of(group).unwrap()[0], at);
    // This is also the key that 0.2.0 gives it.
    assert_eq!(key(&first, 11 * MINUTE), format!("samples-{}-{}", first.origins[0].id, 11 * MINUTE));
    assert_eq!(key(&last, 13 * MINUTE), key(&first, 11 * MINUTE));
}

/// Evaluates a rule with `for: 3m` each minute under the offset of that minute, in which a `.` is an outage. Its query finds something in
/// the minutes 22 to 25. Returns the minutes that it has queried, and the state.
fn evaluate_with_offsets(offsets: &str, is_moved: bool) -> (Vec<i64>, RuleState) {
    let (mut stored, mut state, mut through, mut queried) = (None::<StoredGroup>, None::<RuleState>, 0, Vec::new());
    let start = Schedule::new(&owned("{name: g, rules: []}").key(), Duration::from_secs(60)).after(0);
    for (minute, offset) in (20..).zip(offsets.chars()).filter(|(_, offset)| *offset != '.') {
        let now = start + minute * MINUTE;
        let group =
            owned(&format!("{{name: g, query_offset: {offset}m, rules: [{{alert: A, expr: '{COUNT}', for: 3m}}]}}"));
        let old = stored.take();
        let mut new = StoredGroup::new(group, old.as_ref().filter(|_| !is_moved), now - 1, vec![None]);
        let left = |old| Predecessor::of(&Rule::all_of(old).unwrap()[0], state.as_ref(), through, None, now);
        let removed = old.iter().filter(|_| is_moved).map(left).collect();
        new.take_over(old.as_ref().filter(|_| !is_moved), &Predecessors { removed, ..Predecessors::default() });
        let rule = Rule::all_of(stored.insert(new)).unwrap().remove(0);
        let state = state.get_or_insert_with(|| RuleState::new(rule.identity.clone()));
        let mut last = state.continues_after(&rule, through.max(rule.origin.lineage().first));
        let mut evaluated = state.unchanged(&rule);
        while rule.schedule.after(last) <= now {
            last = rule.schedule.after(last);
            let minute = (last - rule.query_offset - start) / MINUTE;
            let found = samples(if (22..=25).contains(&minute) { &["a"] } else { &[] });
            let changes = advance(&mut evaluated.alerts, &rule, last, found, &External::default());
            evaluated.transitions.extend(changes.unwrap());
            queried.push(minute);
        }
        through = now;
        state.record(state.complete(&rule, evaluated, (last, through)), &["ops"], usize::MAX).unwrap();
    }
    (queried, state.unwrap())
}

#[test]
fn a_rule_queries_each_time_once_and_alerts_alike_whatever_becomes_of_its_offset() {
    let schedules = ["9999999990", "0000555555550", "5555555500", "0009930000", "333...00055550", "000.9...0"];
    for (offsets, is_moved) in schedules.into_iter().flat_map(|offsets| [(offsets, false), (offsets, true)]) {
        let (queried, state) = evaluate_with_offsets(offsets, is_moved);
        assert_eq!(queried, Vec::from_iter(queried[0]..20 + offsets.len() as i64), "{offsets} {is_moved}");
        let transitions = Vec::from_iter(state.outbox.iter().flat_map(|it| &it.transitions));
        let changes = Vec::from_iter(transitions.iter().map(|it| it.change));
        assert_eq!(changes, [Change::Pending, Change::Firing, Change::Resolved], "{offsets} {is_moved}");
        assert!(transitions.is_sorted_by(|one, next| one.at < next.at), "{offsets} {is_moved}");
        assert_eq!(state.queried.and_then(|it| it.through), None);
    }
}

#[test]
fn a_relabelled_recording_rule_stores_its_samples_under_the_first_id() {
    let store = |old: Option<&StoredGroup>, now| {
        let group = owned(&format!("{{name: g, rules: [{{record: m, expr: vector(1), labels: {{v: '{now}'}}}}]}}"));
        let mut new = StoredGroup::new(group, old, now, vec![None]);
        new.take_over(old, &Predecessors::default());
        new
    };
    let first = store(None, 1);
    let third = store(Some(&store(Some(&first), 2)), 3);
    assert_ne!(third.origins[0].id, first.origins[0].id);
    assert_eq!(third.origins[0].samples_id(), first.origins[0].id);
    assert_eq!(StoredGroup::decode(&third.encode()), Ok(third));
}

#[test]
fn a_match_rule_begins_where_the_old_one_ends_if_its_query_is_edited_together_with_its_name_or_its_group() {
    let old = group_with(None, 1, &[("A", r#"{a="1"}"#)]);
    let (state, gone) = (RuleState::new(Rule::all_of(&old).unwrap().remove(0).identity), left_by(&old, 0, 5));
    let (removed, earlier) = (
        Predecessors { removed: gone.clone(), ..Predecessors::default() },
        Predecessors { earlier: gone, ..Predecessors::default() },
    );
    for (name, before, predecessors, offset) in
        [("B", Some(&old), &removed, 5), ("A", None, &earlier, 5), ("B", None, &earlier, 9)]
    {
        let mut new = group_with(before, 9, &[(name, r#"{a="1"} != "x""#)]);
        new.take_over(before, predecessors);
        assert_eq!((offset_of(&new), new.origins[0].is_successor_of(&state)), (offset, offset == 5), "{name}");
    }
}
