//! Tests of pipeline files and of each kind of stage.
#![cfg(test)]

mod binary;
mod redaction;
mod split;

use millpond_base::label::{Labels, sent_name};
use millpond_base::limits;
use millpond_base::record::{Record, StreamRecords};
use millpond_decode::protocol::{DecodeOptions, RequestBodyFormat, TimestampBounds, decode};
use millpond_pipelines::{Pace, Pipeline, PipelineCounts, PipelineOutput, RunError, RunOptions, StageFailure};
use proptest::prelude::*;
use proptest::test_runner::{Config, RngSeed};

const NOW: i64 = 1_800_000_000_000_000_000;
const BOUNDS: TimestampBounds = TimestampBounds { now: NOW, latest: NOW, oldest: Some(NOW - 86_400_000_000_000) };
/// The name of the field in which a decoder passes the key of the message.
const MESSAGE_KEY: &str = "";
const ALL: &str = "{kind='redact', builtin=['card', 'email', 'token'], fields=['password', 'api_key', 'authorization', 'cookie', 'pin']}";

fn pipeline(stages: &str) -> Pipeline {
    Pipeline::parse(&format!("stages = [{stages}]")).unwrap()
}

fn stream(lines: &[&str], fields: &[(&str, &str)]) -> Vec<StreamRecords> {
    let mut fields = [fields, &[("detected_level", "unknown")]].concat();
    fields.sort_by_key(|(name, _)| *name == MESSAGE_KEY);
    let metadata: Vec<_> = fields.iter().map(|(name, value)| ((*name).into(), (*value).into())).collect();
    let records = lines.iter().map(|line| Record { timestamp: NOW, line: (*line).into(), metadata: metadata.clone() });
    vec![StreamRecords { labels: Labels::new([("app", "shop"), ("service_name", "shop")]), records: records.collect() }]
}

fn run(stages: &str, lines: &[&str], fields: &[(&str, &str)]) -> PipelineOutput {
    pipeline(stages).apply(&stream(lines, fields), &BOUNDS).unwrap()
}

/// Returns each record as its labels, line and fields.
fn shown((streams, _): &PipelineOutput) -> Vec<String> {
    let show = |labels: &Labels, record: &Record| {
        let fields = record.metadata.iter().map(|(name, value)| format!(" {}={}", name.as_str(), value.as_str()));
        format!("{labels} {} |{}", record.line.as_str(), fields.collect::<String>())
            .replace(" detected_level=unknown", "")
    };
    streams.iter().flat_map(|stream| stream.records.iter().map(|record| show(&stream.labels, record))).collect()
}

fn redacted(pipeline: &Pipeline, line: &str) -> String {
    pipeline.apply(&stream(&[line], &[]), &BOUNDS).unwrap().0[0].records[0].line.as_str().replace("[REDACTED]", "#")
}

#[test]
fn an_invalid_file_is_rejected_with_its_line_and_the_reason() {
    for (stage, reason) in [
        ("kind = 'grok'", "`kind` must be one of logql, labels"),
        ("kind = 'drop'", "needs `match`"),
        ("kind = 'drop'\nmatch = 'error'", "expected a selector"),
        ("kind = 'drop'\nmatch = '| search \"a\"'", "only on stored records"),
        ("kind = 'sample'\nkeep = 10", "at most 1"),
        ("kind = 'sample'\nkeep = 0.5\nbye = 'x'", "unknown field `bye`"),
        ("kind = 'logql'\nquery = '{a=\"b\"} | json'", "put the selector in `match`"),
        ("kind = 'logql'\nquery = '| regexp \"(\"'", "invalid `query`"),
        ("kind = 'labels'\nnames = ['http.method']", "http_method"),
        ("kind = 'labels'\nset = {__tenant_id__ = 'a'}", "invalid label"),
        ("kind = 'time'\nfield = 't'\nzone = 'Mars'", "unknown time zone"),
        ("kind = 'redact'\nbuiltin = ['ssn']", "expected one of `card`"),
        ("kind = 'redact'\npatterns = ['a*']", "matches empty text"),
    ] {
        let error =
            Pipeline::parse(&format!("[[stages]]\nkind = 'sample'\nkeep = 1\n\n[[stages]]\n{stage}\n")).unwrap_err();
        assert!(error.line == 5 && error.reason.starts_with("stage 2: ") && error.reason.contains(reason), "{error}");
    }
    assert_eq!(Pipeline::parse("\n[[stage]]\n").unwrap_err().line, 2);
    assert!(Pipeline::parse("").unwrap_err().reason.contains("delete the pipeline"));
    assert!(Pipeline::parse(&format!("stages = {}", "[".repeat(50_000))).is_err());
}

#[test]
fn a_parser_adds_fields_and_keeps_the_names_of_those_that_were_sent() {
    let lines = [r#"{"path":"/health"}"#, r#"{"path":"/","app":"shop","a":{"b":1}}"#, "plain"];
    let output = run(r#"{kind='logql', query='| json | path != "/health"'}"#, &lines, &[("http.method", "GET")]);
    let labels = r#"{app="shop", service_name="shop"}"#;
    let expected =
        [format!("{labels} {} | http.method=GET a_b=1 path=/", lines[1]), format!("{labels} plain | http.method=GET")];
    assert_eq!(shown(&output), expected);
    let first_failure = Some(StageFailure { number: 1, kind: "logql", reason: "the line is not a JSON object" });
    assert_eq!(
        output.1,
        PipelineCounts { processed: 3, dropped: 1, failed: 1, first_failure, ..PipelineCounts::default() }
    );
}

#[test]
fn formatters_change_the_line_and_the_labels_and_the_level_is_detected_again() {
    let query =
        r#"| pattern "<level>:<text>" | line_format "{{.text}}" | label_format app="web" | drop text, service_name"#;
    let output = run(&format!("{{kind='logql', query='{query}'}}"), &["warn:disk"], &[]);
    assert_eq!(shown(&output), [r#"{app="web", service_name="shop"} disk | level=warn detected_level=warn"#]);
}

#[test]
fn fields_become_labels_unless_they_exceed_a_limit() {
    let stages = "{kind='logql', query='| logfmt'}, {kind='labels', names=['region', 'service_name'], set={team='a'}, remove=['app']}";
    let long = format!("region={}", "x".repeat(limits::LABEL_VALUE_BYTES_MAX + 1));
    let output = run(stages, &["region=eu service_name=cart", &long], &[]);
    let moved = r#"{region="eu", service_name="cart", team="a"} region=eu service_name=cart |"#.to_owned();
    assert_eq!(shown(&output), [moved, format!(r#"{{service_name="shop", team="a"}} {long} | {long}"#)]);
    assert_eq!(output.1.failed, 1);
}

#[test]
fn a_zone_for_a_member_that_senders_have_already_read_is_named() {
    let stage = "{kind='time', field='time', zone='+01:00'}";
    let failure = run(stage, &["x"], &[(MESSAGE_KEY, "msg")]).1.first_failure.unwrap();
    assert_eq!(Vec::from_iter(pipeline(stage).warnings()), [format!("stage 1: {}", failure.reason)]);
    assert_eq!(pipeline("{kind='time', field='paid', zone='+01:00'}").warnings().count(), 0);
}

#[test]
fn a_time_is_used_only_if_ingest_would_accept_it() {
    let stages = "{kind='logql', query='| logfmt'}, {kind='time', field='ts', zone='+01:00'}";
    let (streams, counts) =
        run(stages, &["ts=2027-01-15T08:59:59", "ts=2020-01-01T00:00:00Z", "ts=2030-01-01T00:00:00Z", "ts=soon"], &[]);
    let times: Vec<_> = streams[0].records.iter().map(|record| record.timestamp).collect();
    assert_eq!((times, counts.failed), (vec![NOW - 1_000_000_000, NOW, NOW, NOW], 3));
    let stages = "{kind='logql', query='| json'}, {kind='time', field='事件.时间(北京)'}";
    let (streams, _) = run(stages, &[r#"{"事件":{"时间(北京)":"2027-01-15T07:59:59Z"}}"#], &[]);
    assert_eq!(streams[0].records[0].timestamp, NOW - 1_000_000_000);
    let (streams, _) = run("{kind='time', field='ts', format='%y%m%d%H%M%S'}", &["x"], &[("ts", "270115075959")]);
    assert_eq!(streams[0].records[0].timestamp, NOW - 1_000_000_000);
}

#[test]
fn a_stage_runs_only_on_the_records_that_it_matches() {
    let stages = r#"{kind='drop', match='{app="other"}'}, {kind='drop', match='{app="shop"} | logfmt | n > 1'}"#;
    assert_eq!(shown(&run(stages, &["n=1", "n=2"], &[])), [r#"{app="shop", service_name="shop"} n=1 |"#]);
}

#[test]
fn sampling_keeps_or_drops_all_records_of_a_trace() {
    let lines: Vec<_> = (0..4_000).map(|n| format!("trace={} n={n}", n / 2)).collect();
    let lines: Vec<_> = lines.iter().map(String::as_str).collect();
    let (streams, _) =
        run("{kind='logql', query='| logfmt trace'}, {kind='sample', keep=0.25, by='trace'}", &lines, &[]);
    assert!((900..1_100).contains(&streams[0].records.len()), "{}", streams[0].records.len());
    assert!(streams[0].records.chunks(2).all(|pair| pair[0].metadata == pair[1].metadata));
}

#[test]
fn a_line_that_cannot_be_parsed_is_not_formatted_and_the_failure_names_its_stage() {
    let output =
        run(r#"{kind='sample', keep=1}, {kind='logql', query='| json | line_format "{{.msg}}"'}"#, &["panic"], &[]);
    assert!(shown(&output)[0].contains("} panic |"), "{:?}", shown(&output));
    assert_eq!(output.1.first_failure.unwrap().to_string(), "stage 2 (logql) failed: the line is not a JSON object");
}

#[test]
fn a_record_that_outgrows_its_limits_is_cut_and_counted() {
    let (streams, counts) = run("{kind='redact', patterns=['x']}", &[&"x ".repeat(limits::LINE_BYTES_MAX / 2)], &[]);
    assert_eq!((streams[0].records[0].line.len(), counts.truncated), (limits::LINE_BYTES_MAX, 1));
    let wide: String = (0..200).map(|n| format!("k{n}=v ")).collect();
    let (streams, counts) = run("{kind='logql', query='| logfmt'}", &[&wide], &[]);
    assert_eq!((streams[0].records[0].metadata.len(), counts.failed), (limits::METADATA_FIELDS_MAX, 1));
}

#[test]
fn output_is_bounded_and_can_be_reduced_by_the_copies_of_the_line() {
    let pipeline = pipeline(
        r#"{kind='logql', query='| label_format a=`{{__line__}}`, b=`{{__line__}}`, c=`{{__line__}}`, d=`{{__line__}}`, e="e"'}"#,
    );
    let line = "x".repeat(1_000);
    let input = stream(&[line.as_str(); 450], &[("sent", "x")]);
    assert_eq!(pipeline.apply(&input, &BOUNDS), Err(RunError::OutputTooLarge));
    let output = pipeline.run(&input, &BOUNDS, RunOptions { sheds: true, ..RunOptions::default() }).unwrap();
    assert!(shown(&output)[0].ends_with("| sent=x e=e") && output.1.shed == 450);
}

#[test]
fn a_pipeline_that_is_stopped_inside_a_line_has_no_output() {
    let (pipeline, checks) = (pipeline(r"{kind='redact', patterns=['\S+@\S+|\d{4}']}"), std::cell::Cell::new(0));
    let sent = stream(&[&"1234,".repeat(40_000)], &[]);
    let must_stop = || checks.replace(checks.get() + 1) % 5 == 4;
    assert_eq!(pipeline.run_at(&sent, &BOUNDS, RunOptions::default(), &Pace::new(&must_stop)), Err(RunError::Stopped));
    assert_eq!(pipeline.redact(&sent, &BOUNDS, limits::LINE_BYTES_MAX, &Pace::new(&must_stop)), Err(RunError::Stopped));
    assert_eq!(checks.get(), 10);
}

/// Keys that collide with each other, with a label or with a reserved name.
const KEY: &str = r"a|b|c|password|a[._]b|app|app[._]extracted|__error__|1a|用户";
const VALUE: &str = r#"1|"hunter22"|""|null|"a\\nb"|\{"b":2\}|x"#;

proptest! {
    #![proptest_config(Config { cases: 16, rng_seed: RngSeed::Fixed(1), failure_persistence: None, ..Config::default() })]

    #[test]
    fn redacted_json_stays_valid_and_loses_the_secret(
        contexts in proptest::collection::vec(("[ \n\t\"\\\\<=:,é]{0,4}", "[ \n\"\\\\>,;]{0,4}"), 50),
    ) {
        let pipeline = pipeline(ALL);
        for (before, after) in contexts {
            for (text, secret) in [("4111111111111111", "41111"), ("alice@example.com", "lice"), ("password=hunter2", "hunter2")] {
                let line = serde_json::json!({"text": format!("{before} {text}{after}"), "n": 1}).to_string();
                let output = redacted(&pipeline, &line);
                prop_assert!(!output.contains(secret) && serde_json::from_str::<serde_json::Value>(&output).is_ok(), "{line} became {output}");
            }
        }
    }

    #[test]
    fn a_lone_parser_gives_the_same_result_as_one_before_a_stage_without_effect(
        records in proptest::collection::vec((proptest::collection::vec((KEY, VALUE), 0..4), proptest::option::of(KEY)), 20),
    ) {
        let many: Vec<_> = (0..130).map(|number| (format!("k{number}"), "1".to_owned())).collect();
        let at_limits = (125..130).map(|keys| (many[..keys].to_vec(), None));
        let records: Vec<_> = records.into_iter().chain(at_limits).collect();
        for parser in ["| json", "| json a, b, a_b, app", "| logfmt", "| logfmt --strict --keep-empty"] {
            let [lone, followed] = ["", "| drop absent"].map(|more| {
                pipeline(&format!("{{kind='logql', query='{parser} {more}'}}, {{kind='logql', query='| line_format \"{{{{.a}}}}{{{{.b}}}}\"'}}, {ALL}"))
            });
            for (pairs, field) in &records {
                let (json, logfmt): (Vec<_>, Vec<_>) =
                    pairs.iter().map(|(key, value)| (format!("\"{key}\":{value}"), format!("{key}={value}"))).unzip();
                let fields: Vec<_> = field.iter().map(|name| (name.as_str(), "1")).collect();
                let sent = stream(&[&format!("{{{}}}", json.join(",")), &logfmt.join(" ")], &fields);
                prop_assert_eq!(lone.apply(&sent, &BOUNDS), followed.apply(&sent, &BOUNDS), "{} on {:?}", parser, sent);
            }
        }
    }
}

#[test]
fn a_kafka_message_is_only_redacted_but_a_match_still_sees_the_earlier_stages() {
    let stages = r#"{kind='labels', set={team='pay'}}, {kind='drop', match='{app="shop"}'},
        {kind='redact', match='{team="pay"}', patterns=['shop|binary|\d+']}"#;
    let sent = stream(&["pin 1234"], &[("kafka_key", "shop"), ("kafka_encoding", "0=binary")]);
    let (output, counts) = pipeline(stages).redact(&sent, &BOUNDS, limits::LINE_BYTES_MAX, &Pace::unlimited()).unwrap();
    let Record { line, metadata, .. } = &output[0].records[0];
    assert_eq!((&output[0].labels, line.as_str(), counts.redacted), (&sent[0].labels, "pin [REDACTED]", 1));
    assert!(metadata.contains(&("kafka_key".into(), "[REDACTED]".into())));
    assert!(metadata.contains(&("kafka_encoding".into(), "0=binary".into())));
}

#[test]
fn a_kafka_message_loses_the_secrets_that_the_whole_pipeline_would_not_store() {
    let redact = |stages: &str, line| {
        let output =
            pipeline(stages).redact(&stream(&[line], &[]), &BOUNDS, limits::LINE_BYTES_MAX, &Pace::unlimited());
        output.map(|output| shown(&output).remove(0))
    };
    let filter =
        "{kind='logql', query='| logfmt | level!=`debug`'}, {kind='redact', fields=['pin'], match='| team=`pay`'}";
    let parser = "{kind='logql', query='| pattern `login <user> <pin>`'}, {kind='redact', fields=['pin']}";
    let rewrite = "{kind='logql', query='| logfmt | line_format `{{.msg}}` | level!=`debug`'}, {kind='redact', fields=['pin'], match='|= `pin`'}";
    let path = "{kind='logql', query='| json | level!=`debug`'}, {kind='redact', fields=['db_pin']}";
    for (stages, line, end) in [
        (filter, "level=debug team=pay pin=1234", "pin=[REDACTED] |"),
        (filter, "level=info team=web pin=1234", "pin=1234 |"),
        (&filter.replace("| team=`pay`", "{app=`other`}"), "level=debug team=pay pin=1234", "pin=1234 |"),
        (parser, "login ann 1234", "login ann [REDACTED] |"),
        (filter, "level=debug team=web pin=1234", "pin=1234 |"),
        (&parser.replace("<pin>`", "<pin>` | user=`bob`"), "login ann 1234", "login ann [REDACTED] |"),
        (&parser.replace("| pattern", "!= `ann` | pattern"), "login ann failed", "login ann failed |"),
        (rewrite, "level=debug msg=paid pin=1234", "pin=[REDACTED] |"),
        (parser, "login hunter22! hunter22!", "login [REDACTED] [REDACTED] |"),
        (&format!("{{kind='redact', builtin=['email']}}, {parser}"), "login a@b.com 123", "[REDACTED] [REDACTED] |"),
        (&parser.replace("}, {", "}, {kind='redact', builtin=['email']}, {"), "login a@b.com 123", "] [REDACTED] |"),
        (&rewrite.replace("level!=`debug`", "msg!=``"), "level=info msg=paid pin=1234", "pin=[REDACTED] |"),
        (&parser.replace("| pattern", "| decolorize | pattern"), "login ann \x1b[1m4829\x1b[0m", "m[REDACTED]\x1b"),
        (
            "{kind='logql', query='| logfmt | label_format pin=code'}, {kind='redact', builtin=['email']}, {kind='redact', fields=['pin']}",
            "to=a@b.com code=482",
            "code=[REDACTED] |",
        ),
        (parser, "login 1 1", "login 1 [REDACTED] |"),
        (&format!("{{kind='redact', patterns=['ann']}}, {parser}"), "login ann 1234", "[REDACTED] [REDACTED] |"),
        (path, r#"{"db":{"pin":"a\u0026b"},"level":"debug"}"#, r#"{"db":{"pin":"[REDACTED]"},"level":"debug"}"#),
        (path, r#"{"db":{"pin":{"a":0}},"retries":0}"#, r#"{"db":{"pin":"[REDACTED]"},"retries":0}"#),
    ] {
        let stored = redact(stages, line).unwrap();
        assert!(stored.contains(end) && !stored.contains("user="), "{stored}");
    }
    let document = r#"{"to":"a@b.com","pin":{"version":1,"type":"user"},"qty":1,"msg":"user bought 10"}"#;
    for earlier in ["| json'}, {kind='redact', builtin=['email']}", "| json | label_format has_pin=`0`'}"] {
        let stored = redact(&format!("{{kind='logql', query='{earlier}, {{kind='redact', fields=['pin']}}"), document);
        assert!(stored.unwrap().contains(r#""pin":"[REDACTED]","qty":1,"msg":"user bought 10"}"#), "{earlier}");
    }
    let refusing = |condition| format!("{{kind='redact', fields=['pin'], refuse_binary=true, match='{condition}'}}");
    assert_eq!(redact(&refusing("| logfmt | team=`pay`"), "\x06pay"), Err(RunError::BinaryRefused));
    assert!(redact(&refusing("{app=`other`}"), "\x06pay").is_ok());
}

#[test]
fn a_document_that_stays_whole_is_redacted_like_one_that_is_split() {
    let large = format!(r#""message":"failed","trace":"{}","#, "at line ".repeat(10_000));
    for stage in ["fields=['user.ssn']", "fields=['user_ssn']", "fields=['ssn'], match='| user_team=`pay`'"] {
        for start in [r#""message":"paid","#, "", &large] {
            let document = format!(r#"{{{start}"user":{{"ssn":"123-45-6789","team":"pay"}}}}"#);
            let stored = shown(&run_decoded(&format!("{{kind='redact', {stage}}}"), &document)).remove(0);
            assert!(!stored.contains("6789") && stored.contains("pay"), "{stage}: {stored}");
        }
    }
    let count = run_decoded("{kind='redact', fields=['user.id']}", r#"{"user":{"id":0},"exit":0}"#);
    assert_eq!(only_line(&count), Some(r#"{"user":{"id":"[REDACTED]"},"exit":0}"#));
    let cut = format!(r#"{{"ssn":"6789","team":"pay","trace":"{}"}}"#, "at line ".repeat(40_000));
    assert!(!shown(&run_decoded("{kind='redact', fields=['ssn'], match='| team=`pay`'}", &cut))[0].contains("6789"));
    let other = run_decoded("{kind='redact', fields=['ssn'], match='| team=`pay`'}", r#"{"ssn":"6789","team":"web"}"#);
    assert!(shown(&other)[0].contains("6789"));
}

#[test]
fn a_secret_that_a_parser_has_decoded_leaves_the_line_in_which_it_is_escaped() {
    let stages = pipeline("{kind='logql', query='| json pin=`creds.p`'}, {kind='redact', fields=['pin']}");
    for secret in [r"a\u0026b", r"gehe\u00efm", r#"a\"b\\"#, r"\ud83d\ude00x", r"\/\/"] {
        let line = format!(r#"{{"creds":{{"p":"{secret}"}},"note":"a\nb"}}"#);
        let raw = stages.redact(&stream(&[&line], &[]), &BOUNDS, limits::LINE_BYTES_MAX, &Pace::unlimited()).unwrap();
        assert_eq!(only_line(&raw), Some(line.replace(secret, "[REDACTED]").as_str()));
        assert_eq!(redacted(&stages, &line), line.replace(secret, "#"));
    }
}

#[test]
fn stages_read_the_members_of_a_document_that_stays_whole_like_fields() {
    let wide = String::from_iter((0..200).map(|at| format!(r#""m{at}":1,"#))) + r#""message":"paid","#;
    let large = format!(r#""message":"paid","trace":"{}","#, "z".repeat(70_000));
    let redact = |condition| format!("{{kind='redact', fields=['pin'], match='{condition}'}}");
    let logql = |query| format!("{{kind='logql', query='{query}'}}");
    for start in [r#""message":"paid","#, "", &wide, &large] {
        let stored = |stages: &[&str]| {
            let document = format!(r#"{{{start}"pin":"6789","zone":"web"}}"#);
            shown(&run_decoded(&stages.join(","), &document)).pop()
        };
        let has = |stages: &[&str], text| stored(stages).unwrap().replace(r#"":""#, "=").contains(text);
        assert!(has(&["{kind='drop', match='| zone!=`web`'}"], "web"));
        assert_eq!(stored(&["{kind='drop', match='| zone=`web`'}"]), None);
        assert!(has(&[&logql("| label_format z=zone"), &logql("| z=`web`")], "z=web"));
        assert!(has(&[&logql("| label_format z=zone | keep z")], "z=web"));
        assert!(has(&[&redact("| zone!=`web`")], "6789"));
        assert!(!has(&["{kind='labels', names=['zone']}", &redact("{zone=`web`}")], "6789"));
        assert!(!has(&[&logql("| json"), "{kind='labels', names=['zone']}", &redact("{zone=`web`}")], "6789"));
        assert!(!has(&[&logql("| drop zone"), &redact("| zone=``")], "6789"));
        let template = logql("| line_format `{{.zone}} {{.message}}`");
        assert!(start.is_empty() || has(&[&logql("| json"), &template], "web paid") && has(&[&template], "paid"));
        assert!(has(&[&template], "6789"));
        let other = "{kind='logql', match='{app=`nginx`}', query='| keep status'}";
        assert!(has(&[other, &logql("| label_format z=zone | drop zone")], "z=web"));
        assert!(start.is_empty() || !has(&[&logql("| label_format pin=`{{.pin | trunc 2}}`")], "6789"));
    }
    let repeated = format!(r#"{{{}"pin":"6789","order":6789}}"#, large.replace("paid", "your pin is 6789"));
    let stored = shown(&run_decoded("{kind='redact', fields=['pin']}", &repeated)).remove(0);
    assert!(stored.contains("your pin is [REDACTED]") && stored.contains(r#""order":6789"#));
}

#[test]
fn a_parser_reads_the_message_of_a_document_that_is_too_large_to_split() {
    let wide = String::from_iter((0..200).map(|at| format!(r#""m{at}":1,"#)));
    let (json, redact) =
        (r#"{\"zone\":\"web\",\"pin\":\"6789\"}"#, "kind='redact', fields=['pin'], match='| zone=`web`'");
    for start in ["", &wide, &format!(r#""trace":"{}","#, "z".repeat(70_000))] {
        for (message, query) in [
            (json, "| json | zone=`web`"),
            ("zone=web pin=6789", "| logfmt | zone=`web`"),
            ("web 6789", "| pattern `<zone> <pin>` | zone=`web`"),
            ("web 6789", "| pattern `<zone> <_>` | line_format `in \"{{.zone}}\"`"),
        ] {
            let stages =
                format!("{{kind='logql', query='{query}'}}, {{kind='drop', match='| zone!=`web`'}}, {{{redact}}}");
            let stored =
                shown(&run_decoded(&stages, &format!(r#"{{{start}"host":"h7","message":"{message}"}}"#))).pop();
            assert!(stored.is_some_and(|it| it.contains("h7") && !it.contains("6789")), "{query}");
        }
    }
}

#[test]
fn a_record_with_more_than_its_fields_can_hold_passes_the_stages_like_a_small_one() {
    let wide = Vec::from_iter((0..400).map(|at| (format!("m{at}"), "1".to_owned())));
    let large = [("trace".to_owned(), "z".repeat(70_000))];
    let stored = |stages: &str, extra: &[(String, String)], is_otlp: bool| {
        let message = r#"{"message":"paid","note":"a\n123-45","pin":"6789"}"#;
        let pairs = extra.iter().map(|(name, value)| (name.as_str(), value.as_str())).chain([("last", "health")]);
        let (format, body) = if is_otlp {
            let attributes = pairs.map(|(key, value)| serde_json::json!({"key": key, "value": {"stringValue": value}}));
            let record =
                serde_json::json!({"body": {"stringValue": message}, "attributes": Vec::from_iter(attributes)});
            (
                RequestBodyFormat::OtlpJson,
                serde_json::json!({"resourceLogs": [{"scopeLogs": [{"logRecords": [record]}]}]}),
            )
        } else {
            (RequestBodyFormat::JsonLines, pairs.chain([("log", message)]).collect())
        };
        let options = DecodeOptions { keeps_message_keys: true, ..DecodeOptions::default() };
        let sent = decode(format, &body.to_string().into(), &BOUNDS, &options).unwrap().streams;
        let output = pipeline(stages).run(&sent, &BOUNDS, RunOptions { may_be_split: true, sheds: false }).unwrap();
        assert_eq!((output.1.first_failure, output.1.truncated), (None, 0), "{stages} {is_otlp} {}", extra.len());
        (shown(&output).pop().unwrap_or_default(), only_line(&output) == Some(sent[0].records[0].line.as_str()))
    };
    for (extra, is_otlp) in [&[][..], &wide, &large].into_iter().flat_map(|extra| [(extra, false), (extra, true)]) {
        for (stages, gone) in [
            ("{kind='logql', query='|~ `^.\"message` | last=`health` | json | pin=6789'}", "none"),
            ("{kind='logql', query='| json | drop pin | line_format `{{.note}}`'}", "6789"),
            (r"{kind='redact', patterns=['\b\d{3}-\d\d'], match='| last=`health`'}", "123-45"),
        ] {
            let (stored, _) = stored(stages, extra, is_otlp);
            assert!(stored.contains("health") && !stored.contains(gone), "{stages} {is_otlp} {}", extra.len());
            assert!(extra.iter().step_by(57).all(|(name, value)| stored.contains(name) && stored.contains(value)));
        }
        assert!(stored("{kind='redact', fields=['password']}", extra, is_otlp).1);
    }
}

#[test]
fn a_large_document_keeps_its_size_and_its_types_and_loses_only_its_secrets() {
    let list = Vec::from_iter((0..12_000).map(|at| format!(r#"{{"a":"{at}"}}"#))).join(",");
    let inner = Vec::from_iter((0..90).map(|at| format!(r#"\"k{at}\":\"{}\""#, "v".repeat(600)))).join(",");
    let document =
        format!(r#"{{"message":"{{{inner}}}","n":1,"":2,"list":[{list},"a@b.com"],"service_name":"a@b.com"}}"#);
    for start in ["", "{kind='logql', query='| json'},"] {
        let output = run_decoded(&format!("{start}{{kind='redact', builtin=['email']}}"), &document);
        assert!(only_line(&output) == Some(&document.replace("a@b.com", "[REDACTED]")), "{start}");
        assert_eq!(output.1.truncated, 0);
    }
    let named = format!(r#"{{"message":"m","to":{{"a@b.com":null}},"trace":"{}"}}"#, "z".repeat(70_000));
    assert!(!shown(&run_decoded("{kind='redact', builtin=['email']}", &named))[0].contains("a@b.com"));
    let unnamed = run_decoded("{kind='logql', query='| drop ssn'}", r#"{"message":"m","ssn":"6789","":1}"#);
    assert!(!shown(&unnamed)[0].contains("6789"));
}

/// Inputs 8091 and 9182 of the fuzzer.
#[test]
fn text_after_the_end_of_a_whole_document_is_redacted() {
    let output = run_split("{kind='redact', patterns=['6789']}", r#"{"message":"m"} pin 6789"#, &[(MESSAGE_KEY, "")]);
    assert_eq!(only_line(&output), Some(r#"{"message":"m"} pin [REDACTED]"#));
}

#[test]
fn a_document_that_is_too_large_to_split_loses_its_dropped_and_secret_members() {
    let stages = [
        "kind='logql', query='| json | drop user_ssn'",
        "kind='logql', query='| keep trace'",
        "kind='redact', fields=['user.ssn']",
    ];
    for (stage, lines) in stages.iter().flat_map(|stage| [(stage, 10_000), (stage, 40_000)]) {
        let document =
            format!(r#"{{"message":"failed","user":{{"ssn":"6789"}},"trace":"{}"}}"#, "at line ".repeat(lines));
        let stored = shown(&run_decoded(&format!("{{{stage}}}"), &document)).remove(0);
        assert!(!stored.contains("6789") && stored.contains("failed") && stored.contains("at line"), "{stage}");
    }
    let line = r#"{"user":{"ssn":"6789"},"line":42}"#;
    assert_eq!(only_line(&run_decoded(&format!("{{{}}}", stages[0]), line)), Some(line));
}

#[test]
fn a_member_that_did_not_fit_into_the_fields_is_not_taken_for_absent() {
    let members = String::from_iter((0..200).map(|at| format!(r#""m{at}":1,"#)));
    let document = format!(r#"{{{members}"message":"paid","pin":"6789","zone":"prod"}}"#);
    for stage in ["kind='logql', query='| zone=`prod`'", "kind='drop', match='| zone!=`prod`'"] {
        let stages = |parser| {
            format!(
                "{{kind='logql', query='{parser}'}}, {{{stage}}}, {{kind='redact', fields=['pin'], match='| zone=`prod`'}}"
            )
        };
        let raw = run(&stages("| json"), &[&document], &[]);
        for output in [raw, run_decoded(&stages("| json"), &document), run_decoded(&stages("| json m1"), &document)] {
            assert!(only_line(&output).is_some_and(|line| !line.contains("6789")), "{stage}");
        }
    }
}

#[test]
fn a_binary_kafka_value_is_redacted_once_in_whichever_encoding_its_secret_is() {
    let stages = r"{kind='redact', builtin=['email'], fields=['contraseña'], patterns=['user=(?P<secret>\p{L}+)'], with='<no more>'}";
    let redacted = |text: &str, encoding: &str| {
        let encoding = format!("key={encoding},value={encoding}");
        let sent = stream(&[text], &[("kafka_key", text), ("kafka_encoding", &encoding)]);
        let output = pipeline(stages).redact(&sent, &BOUNDS, limits::LINE_BYTES_MAX, &Pace::unlimited()).unwrap().0;
        let Record { line, metadata, .. } = &output[0].records[0];
        assert!(metadata.contains(&("kafka_key".into(), line.clone())), "{metadata:?}");
        line.as_str().to_owned()
    };
    for (text, encoding, expected) in [
        ("é contrase\u{2ac}a=hunter2 ok", "hybrid", "é contrase\u{2ac}a=<no more> ok"),
        ("é contraseña=hunter2 \u{2ba}", "hybrid", "é contraseña=<no more> \u{2ba}"),
        ("é user=M\u{2b7}ller ok", "hybrid", "é user=<no more> ok"),
        // UTF-8 before the upgrade is finished.
        ("contraseÃ±a=hunter2 ÿ", "binary", "contraseÃ±a=<no more> ÿ"),
        // Windows-1250.
        ("to micha³@example.pl ok", "binary", "to <no more> ok"),
        ("mail to micha³@example.pl\0", "binary", "mail to <no more>\0"),
        // Shift-JIS.
        ("to \u{8e}R\u{96}{@example.jp ok", "binary", "to <no more> ok"),
        // MessagePack.
        ("\u{82}¢to¯ann@example.com¢ok£yes", "binary", "\u{82}¢to¯<no more>¢ok£yes"),
        ("通知ann@example.com处理é¢", "binary", "通知<no more>处理é¢"),
        ("发送给ann@example.com ÿ", "binary", "发送给<no more> ÿ"),
    ] {
        assert_eq!(redacted(text, encoding), expected);
    }
}

#[test]
fn a_kafka_header_stays_a_header_when_its_name_is_redacted() {
    let sent = stream(&["v"], &[("header_a@example.com", "1"), ("header_b@example.com", "2"), ("header_z", "3")]);
    let (output, _) = pipeline("{kind='redact', builtin=['email']}")
        .redact(&sent, &BOUNDS, limits::LINE_BYTES_MAX, &Pace::unlimited())
        .unwrap();
    let fields = output[0].records[0].metadata.iter();
    let fields: Vec<_> = fields.map(|(name, value)| (name.as_str().to_owned(), value.as_str().to_owned())).collect();
    millpond_decode::protocol::kafka::StoredMessage::new(0, "v", &fields).with_message(|message| {
        let values: Vec<_> = message.headers.iter().map(|(_, value)| value.unwrap()).collect();
        assert_eq!(values, [b"1", b"2", b"3"], "{fields:?}");
        assert!(message.headers.iter().all(|(name, _)| !name.contains(&b'@')), "{fields:?}");
    });
}

#[test]
fn stages_find_a_field_under_each_of_its_names() {
    for name in ["时间", "时间_2", "___2"] {
        let output = run(
            &format!("{{kind='time', field='{name}'}}"),
            &["x"],
            &[("时间‿2", "2027-01-15T07:59:59Z"), ("用户", "ann")],
        );
        assert_eq!(output.0[0].records[0].timestamp, NOW - 1_000_000_000, "{name}");
    }
    let fields = [("密码‿2", "a"), ("用户", "b"), ("größe", "c")];
    for settings in
        ["fields=['密码', 'größe']", "fields=['密码_2', 'gr__e']", "patterns=['^.$'], exempt=['用户', '___2']"]
    {
        let stages = format!("{{kind='labels', names=['gr__e']}}, {{kind='redact', with='#', {settings}}}");
        assert_eq!(
            shown(&run(&stages, &["paid"], &fields)),
            [r##"{app="shop", gr__e="#", service_name="shop"} paid | 密码‿2=# 用户=b größe=#"##]
        );
    }
}

fn run_split(stages: &str, line: &str, fields: &[(&str, &str)]) -> PipelineOutput {
    pipeline(stages).run(&stream(&[line], fields), &BOUNDS, RunOptions { may_be_split: true, sheds: false }).unwrap()
}

/// Runs the stages on what a node decodes from a JSON line, which it splits.
fn run_decoded(stages: &str, document: &str) -> PipelineOutput {
    let options = DecodeOptions { keeps_message_keys: true, ..DecodeOptions::default() };
    let decoded = decode(RequestBodyFormat::JsonLines, &document.to_owned().into(), &BOUNDS, &options).unwrap();
    pipeline(stages).run(&decoded.streams, &BOUNDS, RunOptions { may_be_split: true, sheds: false }).unwrap()
}

#[test]
fn a_label_with_a_respelled_name_keeps_its_value_if_either_name_is_kept_or_exempt() {
    for (stages, expected) in [
        ("{kind='logql', query='| keep größe'}", "größe=a@b.example"),
        ("{kind='logql', query='| keep gr__e'}", r#"gr__e="a@b.example""#),
        ("{kind='redact', builtin=['email'], exempt=['größe']}", "größe=a@b.example"),
    ] {
        let mut sent = stream(&["paid"], &[("größe", "a@b.example")]);
        sent[0].labels = Labels::new([("gr__e", "a@b.example"), ("service_name", "shop")]);
        let shown = shown(&pipeline(stages).apply(&sent, &BOUNDS).unwrap());
        assert!(shown[0].contains(expected), "{stages}: {shown:?}");
    }
}

fn only_line((streams, _): &PipelineOutput) -> Option<&str> {
    streams.first().map(|stream| stream.records[0].line.as_str())
}

#[test]
fn extracted_names_keep_their_spelling_and_a_stage_with_their_ascii_name_still_removes_them() {
    let fields = |query: &str| {
        let (streams, _) = run(&format!("{{kind='logql', query='{query}'}}"), &[r#"{"用户":"a","密码":"b"}"#], &[]);
        let names = streams[0].records[0].metadata.iter().map(|(name, _)| sent_name(name.as_str()).to_owned());
        names.filter(|name| name != "detected_level").collect::<Vec<_>>().join(" ")
    };
    assert_eq!(fields("| json"), "密码 用户");
    assert_eq!(fields("| json | drop 密码"), "用户");
    assert_eq!(fields("| json | keep __"), "用户");
    assert_eq!(fields(r#"| json | __="a" | drop __"#), "");
    assert_eq!(fields(r#"| json | label_format __="x""#), "__");
    assert_eq!(pipeline("{kind='drop', match='| 用户=`a`'}").new_key(), Some("| unicode()"));
}

#[test]
fn a_line_on_which_a_template_is_too_slow_is_refused_and_not_stored_unmasked() {
    let stage = "{kind='logql', query='| line_format \"{{ regexReplaceAll `[^ ]+@[^ ]+|[0-9]{4}` __line__ `x` }}\"'}";
    let options = RunOptions { may_be_split: false, sheds: false };
    assert!(pipeline(stage).run(&stream(&[&"1234,".repeat(40_000)], &[]), &BOUNDS, options).is_err());
}
