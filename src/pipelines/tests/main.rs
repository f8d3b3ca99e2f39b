//! Tests of pipeline files and of each kind of stage.
#![cfg(test)]

use millpond_base::label::{Labels, sent_name};
use millpond_base::limits;
use millpond_base::record::{Record, StreamRecords};
use millpond_decode::protocol::{DecodeOptions, RequestBodyFormat, TimestampBounds, decode};
use millpond_pipelines::{OutputTooLarge, Pipeline, PipelineCounts, PipelineOutput, RunOptions, StageFailure};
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
fn a_time_is_used_only_if_ingest_would_accept_it() {
    let stages = "{kind='logql', query='| logfmt'}, {kind='time', field='ts', zone='+01:00'}";
    let (streams, counts) =
        run(stages, &["ts=2027-01-15T08:59:59", "ts=2020-01-01T00:00:00Z", "ts=2030-01-01T00:00:00Z", "ts=soon"], &[]);
    let times: Vec<_> = streams[0].records.iter().map(|record| record.timestamp).collect();
    assert_eq!((times, counts.failed), (vec![NOW - 1_000_000_000, NOW, NOW, NOW], 3));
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
fn built_in_redactions_replace_secrets() {
    let pipeline = pipeline(ALL);
    let (github, key) = (format!("ghp_{}", "a1".repeat(18)), format!("AKIA{}", "A1".repeat(8)));
    for (line, expected) in [
        ("4111111111111111", "#"),
        ("paid with 4111 1111 1111 1111 123, then 5555-5555-5555-4444.", "paid with # 123, then #."),
        ("order 2024 3782 822463 10005 card4111111111111111", "order 2024 # card#"),
        (r"a%204111111111111111 \n4111111111111111 c%3D4111111111111111", r"a%20# \n# c%3D#"),
        (
            r#"{"card":4111111111111111,"to":"x\nbob@example.com","n":"a: 4111111111111111"}"#,
            r##"{"card":"#","to":"x\n#","n":"a: #"}"##,
        ),
        ("<o'neil+a@mail.example.co.uk>, 'zoë@exämple.de'. u=bob%40example.com&x", "<#>, '#'. u=#&x"),
        (&format!("{github} {key} Bearer abcdefgh.12345678"), "# # Bearer #"),
        (
            "password=a,b;c&d)e}f\"g next=1 Password=x;User=y password= total=1",
            "password=# next=1 Password=#;User=y password= total=1",
        ),
        (
            "Authorization: Digest user=\"a\", response=\"b\"\r\nCookie: a=1; b=2\nHost: h",
            "Authorization: #\r\nCookie: #\nHost: h",
        ),
        (
            "dbPassword=a apiKey=b PGPASSWORD=c password1=d userPin=e spin=f",
            "dbPassword=# apiKey=# PGPASSWORD=# password1=# userPin=# spin=f",
        ),
        (
            "?u%5Bpassword%5D=a&u[password]=b&n=%3Fpassword%3Dc%26b",
            "?u%5Bpassword%5D=#&u[password]=#&n=%3Fpassword%3D#%26b",
        ),
        ("b=4111%201111%201111%201111&h=Bearer%20abcdefgh12345678", "b=#&h=Bearer%20#"),
        (
            r"{\x22password\x22:\x22a b\x22,\x22c\x22:\x224111111111111111\x22}",
            r"{\x22password\x22:\x22#\x22,\x22c\x22:\x22#\x22}",
        ),
        (r"pg:\/\/u:pw@db\/x mysql://u:a/b@h Basic Wlo6Wlo=", r"pg:\/\/u:#@db\/x mysql://u:#@h Basic #"),
        (
            "\x1b[3mpassword\x1b[0m\x1b[2m=\x1b[0mx \x1b[1;2ma@example.com",
            "\x1b[3mpassword\x1b[0m\x1b[2m=\x1b[0m# \x1b[1;2m#",
        ),
        ("run --password x <password>y z</password>", "run --password # <password>#</password>"),
        (&"MIIEvQIBADANBgk+".repeat(4), "#"),
        (
            "Basic dXNlcjpwYXNz postgres://app:p@ss@db/x eyJhbGciOiJIUzI1NiJ9.e30.c2ln",
            "Basic # postgres://app:#@db/x #",
        ),
        ("a -----BEGIN RSA PRIVATE KEY-----\nMII+/\n-----END RSA PRIVATE KEY----- b", "a # b"),
        (r#"Password: x1 db_password="a \" b" ?api-key=k&a=1"#, r##"Password: # db_password="#" ?api-key=#&a=1"##),
        (
            r#"{"password": 12,"body":"{\"password\":\"x y\"}","api_key":["a","b"]}"#,
            r##"{"password": "#","body":"{\"password\":\"#\"}","api_key":"#"}"##,
        ),
    ] {
        assert_eq!(redacted(&pipeline, line), expected);
    }
}

#[test]
fn built_in_redactions_keep_what_only_looks_like_a_secret() {
    let pipeline = pipeline(ALL);
    for line in [
        "4111111111111112 1700000000000000006 20261227113000 0.4111111111111111 41111111111111110000",
        "trace=ab4111111111111111cdef01234567 4111111111111111abcdef",
        r#"{"code":"\n@app.route"}"#,
        "user@1000.service icon@2x.png pkg@1.2.3 @handle root@localhost 100%400",
        "Basic authentication failed, Bearer token missing, task-runner-0123456789-0123456789-0123456789",
        "lodash@4.17.21.tgz git@github.com:a/b.git http://host:8080?mail=a@b Basic auth/oauth2",
        "password.go:42: POST /reset-password: 200 sk-learn-model-training-pipeline-v2-production-job",
        "http://host:8080/a passwordless=true the password is wrong",
    ] {
        assert_eq!(redacted(&pipeline, line), line);
    }
}

#[test]
fn a_secret_is_also_replaced_in_the_fields_and_labels_that_were_extracted_from_its_line() {
    let stages = r"{kind='logql', query='| logfmt'}, {kind='labels', names=['pin']},
        {kind='redact', patterns=['pin=(?P<secret>\d+)'], builtin=['email'], fields=['token'], with='*'}";
    let output = run(stages, &["pin=4321 note=was-4321"], &[("a@example.com", "1"), ("auth.Token", "t")]);
    assert!(
        shown(&output)[0].starts_with(r#"{app="shop", pin="*", service_name="shop"} pin=* "#),
        "{:?}",
        shown(&output)
    );
    assert!(shown(&output)[0].ends_with("| _*=1 auth.Token=* note=was-*"), "{:?}", shown(&output));
    assert_eq!(output.1.redacted, 1);
}

#[test]
fn the_value_of_a_secret_field_is_replaced_in_a_line_that_does_not_name_it() {
    let output = run(ALL, &["ann,pw1,pw12"], &[("password", "pw1")]);
    assert!(shown(&output)[0].ends_with("} ann,[REDACTED],pw12 | password=[REDACTED]"), "{:?}", shown(&output));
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
    assert_eq!(pipeline.apply(&input, &BOUNDS), Err(OutputTooLarge));
    let output = pipeline.run(&input, &BOUNDS, RunOptions { sheds: true, ..RunOptions::default() }).unwrap();
    assert!(shown(&output)[0].ends_with("| sent=x e=e") && output.1.shed == 450);
}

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
}

#[test]
fn a_kafka_message_is_only_redacted_but_a_match_still_sees_the_earlier_stages() {
    let stages = r#"{kind='labels', set={team='pay'}}, {kind='drop', match='{app="shop"}'},
        {kind='redact', match='{team="pay"}', patterns=['shop|binary|\d+']}"#;
    let sent = stream(&["pin 1234"], &[("kafka_key", "shop"), ("kafka_encoding", "0=binary")]);
    let (output, counts) = pipeline(stages).redact(&sent, &BOUNDS).unwrap();
    let Record { line, metadata, .. } = &output[0].records[0];
    assert_eq!((&output[0].labels, line.as_str(), counts.redacted), (&sent[0].labels, "pin [REDACTED]", 1));
    assert!(metadata.contains(&("kafka_key".into(), "[REDACTED]".into())));
    assert!(metadata.contains(&("kafka_encoding".into(), "0=binary".into())));
}

#[test]
fn a_kafka_header_stays_a_header_when_its_name_is_redacted() {
    let sent = stream(&["v"], &[("header_a@example.com", "1"), ("header_b@example.com", "2"), ("header_z", "3")]);
    let (output, _) = pipeline("{kind='redact', builtin=['email']}").redact(&sent, &BOUNDS).unwrap();
    let fields = output[0].records[0].metadata.iter();
    let fields: Vec<_> = fields.map(|(name, value)| (name.as_str().to_owned(), value.as_str().to_owned())).collect();
    millpond_decode::protocol::kafka::StoredMessage::new(0, "v", &fields).with_message(|message| {
        let values: Vec<_> = message.headers.iter().map(|(_, value)| value.unwrap()).collect();
        assert_eq!(values, [b"1", b"2", b"3"], "{fields:?}");
        assert!(message.headers.iter().all(|(name, _)| !name.contains(&b'@')), "{fields:?}");
    });
}

#[test]
fn redaction_finds_keys_in_every_spelling_and_keeps_the_text_around_a_secret() {
    let pipeline = pipeline("{kind='redact', builtin=['email', 'card'], fields=['password', '密码', 'пароль']}");
    for (line, expected) in [
        ("发送失败，收件人：zhang@example.com，订单88123", "发送失败，收件人：#，订单88123"),
        ("已向123@qq.com发送，张三@例子.中国。ann@example.jp様", "已向#发送，#。#様"),
        (r#"改密码：{"password": "x"} password=a，b"#, "改密码：# password=#"),
        ("<NewPassword password='x'> </NewPassword> 密码=a，b", "<NewPassword password='#'> </NewPassword> 密码=#"),
        ("«иван1@почта.рф»", "«#»"),
        (r"\u5361\uff14111111111111111\u3002", r"\u5361#\u3002"),
        ("to taro山田@example.jp", "to #"),
        ("卡号４１１１－１１１１　１１１１ 1111，订单１２", "卡号#，订单１２"),
        ("登录失败，密码：a1，请重试", "登录失败，密码：#，请重试"),
        (
            r#"{"\u5bc6\u7801": "x","\u041F\u0430\u0440\u043e\u043b\u044c":"y"}"#,
            r##"{"\u5bc6\u7801": "#","\u041F\u0430\u0440\u043e\u043b\u044c":"#"}"##,
        ),
        (
            r#"\\\"password\\\":\\\"x y\\\" &quot;password&quot;:&quot;x y&quot;"#,
            r##"\\\"password\\\":\\\"#\\\" &quot;password&quot;:&quot;#&quot;"##,
        ),
        (
            "<a:Password Type='t'>x y</a:Password><password />b</c>",
            "<a:Password Type='t'>#</a:Password><password />b</c>",
        ),
        ("<password><![CDATA[x<y]]></password>", "<password><![CDATA[#]]></password>"),
        ("blk_-4111111111111111 dd.trace_id=4111111111111111", "blk_-4111111111111111 dd.trace_id=4111111111111111"),
        ("card_id=4111111111111111 trace_id= 4111111111111111", "card_id=# trace_id= #"),
    ] {
        assert_eq!(redacted(&pipeline, line), expected);
    }
}

#[test]
fn redaction_keeps_the_service_the_level_ids_and_exempt_fields() {
    let (stage, card) =
        ("{kind='redact', builtin=['card'], fields=['password'], exempt=['order_no'], with='#'}", "4111111111111111");
    let fields = [("level", "error"), ("word", "error"), ("spanId", card), ("order.no", card), ("n", card)];
    let expected = format!(
        r#"{{app="shop", service_name="shop"}} password: # password: # | level=error word=# spanId={card} order.no={card} n=# detected_level=error"#
    );
    assert_eq!(shown(&run(stage, &["password: shop password: error"], &fields)), [expected]);
    assert_eq!([stage, ALL].map(|stages| pipeline(stages).new_key()), [Some("exempt"), None]);
}

#[test]
fn an_xml_element_loses_its_nested_text_and_attributes_however_it_is_escaped() {
    let pipeline = pipeline("{kind='redact', fields=['password', 'pin', '密码']}");
    let entities = |text: &str| text.replace('&', "&amp;").replace('<', "&lt;").replace('"', "&quot;");
    let json = |text: &str| {
        let document = serde_json::json!({"body": text, "next": "</a>"}).to_string();
        document.replace('<', r"\u003c").replace('>', r"\u003e").replace('&', r"\u0026")
    };
    for xml in [
        "<password><value>#</value></password><user>ann</user>",
        "<a:pin> <old>#</old> <none/> <new v='#'>#</new> </a:pin> done",
        r##"<password type="text" value="#"/><user value="ann"/>"##,
        "<pin><pin>#</pin>#</pin><新密码>#</新密码>",
        "<password><v><![CDATA[#]]></v></password><a>b</a>",
        "<password><value>#</val",
        "usage: login <password> <host> now",
        "usage: login <password> failed with <code>401</code>",
        "<pin>#<a>#</pin><user>ann</user>",
        r#"<entry key="db.password">#</entry><entry key="user">ann</entry>"#,
        r##"<add key="Password" value="#"/><property name='pin'><value>#</value></property>"##,
        r#"<testcase name="test_password_reset" time="1">failed</testcase><bean name="password" class="a"/>"#,
        r#"<form><input name="password"><button>Go</button></form>"#,
    ] {
        let spellings = |xml: &str| {
            let escaped = entities(xml).replace('>', "&gt;");
            [xml.to_owned(), entities(xml), entities(&escaped), json(xml), json(&escaped), escaped]
        };
        for secret in ["x", "a b>c", "a&lt;b", "a<b"] {
            assert_eq!(spellings(&xml.replace('#', secret)).map(|line| redacted(&pipeline, &line)), spellings(xml));
        }
    }
    for line in [r"\\u003Cpin\\u003E#\\u003C/pin\\u003E", "%3Cpin%3E#%3C%2Fpin%3E", "<pin> &lt;pin>#&lt;/pin>"] {
        assert_eq!(redacted(&pipeline, &line.replace('#', "x")), line);
    }
}

#[test]
fn a_long_line_of_unclosed_elements_is_kept() {
    let pipeline = pipeline(ALL);
    for piece in ["<pin>", "<pin ", "<pin/>", "&lt;pin><pin>"] {
        let line = format!(r#"{{"a":"{}"}}"#, piece.repeat(limits::LINE_BYTES_MAX / 16));
        assert!(redacted(&pipeline, &line) == line, "{piece}");
    }
}

#[test]
fn an_address_takes_the_name_of_a_person_but_not_the_sentence() {
    let pipeline = pipeline(ALL);
    for (line, expected) in [
        ("张三123@example.com", "#"),
        ("收件人：张三123@example.com，订单1", "收件人：#，订单1"),
        ("发送给<张三abc@example.com>失败", "发送给<#>失败"),
        (r#"["\u5f20\u4e09123@example.com","\u5f20@example.com","zo\u00eb@example.com"]"#, r##"["#","#","#"]"##),
        ("发送给ann@example.com 用户88123456@qq.com", "发送给# 用户#"),
        ("邮件已经发送给123@example.com", "邮件已经发送给#"),
    ] {
        assert_eq!(redacted(&pipeline, line), expected);
    }
}

#[test]
fn escaped_spellings_do_not_count_towards_the_size_limit_of_keys() {
    for (letter, escape, length) in [("я", r"\u044f", 60), ("密", r"\u5bc6", 60), ("a", "a", 200)] {
        let keys: Vec<_> =
            (0..limits::REDACTION_PATTERNS_MAX).map(|n| format!("{n}{}", letter.repeat(length))).collect();
        let pipeline = pipeline(&format!("{{kind='redact', fields={keys:?}}}"));
        for key in [keys[7].clone(), keys[7].replace(letter, escape)] {
            assert_eq!(redacted(&pipeline, &format!("{key}=x")), format!("{key}=#"));
        }
    }
}

#[test]
fn a_key_outside_ascii_is_redacted_and_its_neighbours_stay() {
    let stage = "{kind='redact', fields=['密码', 'gr__e', '𠮷'], with='#'}";
    let pipeline = pipeline(stage);
    for line in [
        r##"{"用户":"ann","密码":"#","密码确认":"#"}"##,
        r##"{"\u7528\u6237":"ann","\u5bc6\u7801\u786e\u8ba4":"#","\ud842\udfb7":"#"}"##,
        "用户=ann 密码=# 新密码=# 密码hash=#",
        "用户：ann，密码：#，密码错误：请重试",
    ] {
        assert_eq!(redacted(&pipeline, &line.replace('#', "x1")), line);
    }
    let output = shown(&run(stage, &["ann,x1,180"], &[("用户", "ann"), ("密码", "x1"), ("größe", "180")]));
    assert!(output[0].ends_with("ann,#,# | 用户=ann 密码=# größe=#"), "{output:?}");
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
            [r##"{app="shop", gr__e="#", service_name="shop"} paid | 密码‿2=# 用户=b"##]
        );
    }
}

#[test]
fn the_fields_of_an_access_log_do_not_keep_what_a_pattern_removes_from_its_line() {
    let line = r#"192.0.2.1 - - [15/Jan/2027:08:00:00 +0000] "GET /reset/k7 HTTP/1.1" 200 5"#;
    for (pattern, expected) in [(r"GET /reset/\w+", "client=192.0.2.1 path=#"), (r"^\S+ -", "client=# path=/reset/k7")]
    {
        let stage = format!("{{kind='redact', patterns=['{pattern}'], with='#'}}");
        let output = shown(&run(&stage, &[line], &[("client", "192.0.2.1"), ("path", "/reset/k7")]));
        assert!(output[0].ends_with(expected), "{output:?}");
    }
}

#[test]
fn random_ids_pass_for_cards_only_without_their_context() {
    let pipeline = pipeline("{kind='redact', builtin=['card'], exempt=['order']}");
    let hits = |line: &str, field: Option<&str>| -> u64 {
        let hit = |n: u32| {
            let id = (xxhash_rust::xxh3::xxh3_64(&n.to_le_bytes()) >> 1).to_string();
            let input = stream(&[&line.replace('#', &id)], field.map(|name| (name, id.as_str())).as_slice());
            pipeline.apply(&input, &BOUNDS).unwrap().1.redacted
        };
        (0..10_000).map(hit).sum()
    };
    for line in [
        "Receiving block blk_# and blk_-#_1001 in /data/subdir5/blk_#.meta",
        "[dd.trace_id=# dd.span_id=#] x-datadog-parent-id: #",
        r##"{"traceId":#,"dd":{"trace_id": "#"},"log":"{\"span_id\":\"#\"}"}"##,
    ] {
        assert_eq!(hits(line, None), 0, "{line}");
    }
    assert_eq!(["dd.trace_id", "BlockId", "order"].map(|name| hits("paid", Some(name))), [0; 3]);
    assert_eq!([hits("#", None), hits("paid", Some("number"))], [414; 2]);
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

fn only_line((streams, _): &PipelineOutput) -> Option<&str> {
    streams.first().map(|stream| stream.records[0].line.as_str())
}

#[test]
fn json_gives_the_same_result_for_a_raw_and_a_split_record() {
    let raw = r#"{"msg":"paid","status":200,"req":{"user":"ann"},"tags":["a","b"]}"#;
    let fields = [("status", "200"), ("req.user", "ann"), ("tags", r#"["a","b"]"#)];
    for (query, expected) in [
        (r#"| json | __error__="" | line_format "{{.msg}}""#, Some("paid")),
        (r#"| json | msg="paid" | line_format "{{.req_user}} {{.status}}""#, Some("ann 200")),
        (r#"| json u="req.user", t="tags[1]", msg | u="ann" | line_format "{{.t}} {{.msg}}""#, Some("b paid")),
        (r#"| json u="req.user" | u="bob""#, None),
        (r#"| decolorize | json | __error__="" | line_format "{{.msg}}""#, Some("paid")),
        (r#"| decolorize | json |= "other""#, None),
        (r#"| json | absent="x""#, None),
        (r#"| app="other" | json"#, None),
    ] {
        let stage = format!("{{kind='logql', query='{query}'}}");
        assert_eq!(
            [only_line(&run(&stage, &[raw], &[])), only_line(&run_split(&stage, "paid", &fields))],
            [expected; 2],
            "{query}"
        );
    }
    let format = r#"{kind='logql', query='| json | line_format "is {{.status}}"'}"#;
    assert!(shown(&run_split(format, "paid", &fields[..1]))[0].ends_with("is 200 | status=200 message=paid"));
    assert!(shown(&run_split(format, "panic", &[("pid", "7")]))[0].ends_with("panic | pid=7"));
    let other_key = r#"{kind='logql', query='| json s="status", m="text" | line_format "{{.s}} {{.m}}"'}"#;
    assert_eq!(only_line(&run_split(other_key, "paid", &fields)), Some("paid"));
    let hide = r#"{kind='logql', query='| json | __error__="" | line_format "is {{.status}}" | drop msg'}"#;
    assert!(shown(&run_split(hide, "{user} paid", &fields[..1]))[0].ends_with("is 200 | status=200"));
    assert_eq!(
        only_line(&run_split("{kind='logql', query='| json | msg!=``'}", r#"{"a":1}"#, &[])),
        Some(r#"{"a":1}"#)
    );
    let of_beat = run_split(
        "{kind='logql', query='| json | drop log | line_format `{{.a}}`'}",
        "late",
        &[("a", "1"), ("log.offset", "5")],
    );
    assert!(shown(&of_beat)[0].ends_with(" message=late"), "{:?}", shown(&of_beat));
    assert_eq!(
        only_line(&run_split("{kind='logql', query='| json | _m=`late`'}", "late", &[("a", "1")])),
        Some("late")
    );
    let of_collector = [("stream", "stdout"), ("log.file.path", "/x")];
    let mask = "{kind='logql', query='| json | line_format `{{ trunc 2 .log }}`'}";
    assert_eq!(only_line(&run_split(mask, "late", &of_collector)), Some("la"));
    let of_fluentd = run_split(
        "{kind='logql', query='| json | line_format `{{ trunc 4 .log }}` | drop log'}",
        r#"{"a":1}"#,
        &[("source", "stdout")],
    );
    assert!(shown(&of_fluentd)[0].ends_with("| source=stdout"), "{:?}", shown(&of_fluentd));
    let plain = r#"{kind='redact', match='| json | __error__!=""', patterns=['1'], with='#'}"#;
    assert_eq!(only_line(&run_split(plain, "pin 1", &[("pid", "7")])), Some("pin #"));
}

#[test]
fn stages_see_the_member_that_became_the_line_under_its_own_name() {
    const SECRET_BODY: &str = ", {kind='redact', fields=['body'], with='#'}";
    let logql = |query: &str| format!("{{kind='logql', query='{query}'}}");
    let named = |key| [(MESSAGE_KEY, key), ("path", "/in")];
    for (stage, fields, expected) in [
        (logql(r#"| json | event="login""#), &named("event")[..], Some("login")),
        (logql(r#"| json | event="login""#), &named("body"), None),
        (logql(r#"| json e="event" | e="login""#), &named("event"), Some("login")),
        (logql(r#"| json | Message=~"log.*""#), &[("path", "/in")], Some("login")),
        (logql(r#"| json | time!="""#), &[("path", "/in")], Some("login")),
        (logql(r#"| json | date!=``"#), &[("path", "/in")], Some("login")),
        (logql("| json | date=~`2027-.*`"), &[("path", "/in")], Some("login")),
        (logql("| json | date=~`2027-.*`"), &[("date", "2026-01")], None),
        (r#"{kind='drop', match='| json | t=""'}"#.to_owned(), &[("path", "/in")], Some("login")),
        (r#"{kind='drop', match='| json | event="login"'}"#.to_owned(), &named("event"), None),
        (r#"{kind='drop', match='| json | line!=""'}"#.to_owned(), &[("path", "/in")], Some("login")),
        (
            "{kind='redact', match='| json | t > 5', patterns=['g'], with='#'}".to_owned(),
            &[("path", "/in")],
            Some("lo#in"),
        ),
        (logql(r#"| json | line_format "{{.path}} {{.body}}""#) + SECRET_BODY, &named("body"), Some("/in #")),
        (logql(r#"| line_format "{{__line__}}!""#) + SECRET_BODY, &named("body"), Some("#")),
        (r#"{kind='drop', match='| json | event!=""'}"#.to_owned(), &[("path", "/in")], Some("login")),
        ("{kind='redact', fields=['body'], with='#'}".to_owned(), &named("body"), Some("#")),
        ("{kind='redact', fields=['body'], with='#'}".to_owned(), &named("event"), Some("login")),
    ] {
        assert_eq!(only_line(&run_split(&stage, "login", fields)), expected, "{stage} {fields:?}");
    }
    let hidden = run_split(&logql(r#"| json | drop body | line_format "{{.path}}""#), "hunter2", &named("body"));
    assert!(shown(&hidden)[0].ends_with("/in | path=/in"), "{:?}", shown(&hidden));
    assert!(pipeline(&logql(r#"| json | line_format "{{.用户}}""#)).new_key().is_some());
}

#[test]
fn a_decoded_document_keeps_and_loses_the_same_values_as_its_raw_line() {
    let queries = [
        "| json | __error__=`` | KEY=~`.*4711.*`",
        "| json | KEY=`other`",
        "| json | short_message=~`.+`",
        "| json | line_format `{{.user}}`",
        "| json | drop short_message | line_format `{{.user}}`",
        "| json | label_format short_message=`x` | line_format `{{.user}}`",
        "| json | drop KEY | line_format `{{.user}}`",
        "| json | line_format `{{.user}} {{.KEY}}` | keep user",
        "| json | line_format `{{ .KEY | replace \"4711\" \"#\" }}` | drop KEY",
        "| json | label_format KEY=`{{ .KEY | trunc 2 }}` | line_format `{{.KEY}}`",
    ];
    let outcome =
        |output: PipelineOutput| shown(&output).first().map(|shown| ["4711", "ann"].map(|text| shown.contains(text)));
    for key in ["msg", "message", "Message", "@m", "log", "event"] {
        for message in ["pin 4711", r#"{"pin":"4711"}"#, r#"{"pin":"4711"} was sent"#] {
            let document = format!(r#"{{"{key}":{message:?},"user":"ann"}}"#);
            for query in queries.map(|query| query.replace("KEY", &key.replace('@', "_"))) {
                for parts in [vec![query.as_str()], vec!["| json", &query["| json".len()..]]] {
                    let stages: String =
                        parts.iter().map(|part| format!("{{kind='logql', query='{part}'}},")).collect();
                    let (raw, split) = (outcome(run(&stages, &[&document], &[])), run_decoded(&stages, &document));
                    assert!(!shown(&split).concat().contains(" ="), "the key is not stored");
                    // A message that is JSON is parsed unless the stages read it whole, and a filter keeps it if that fails.
                    if message == "pin 4711" || query.contains(&format!(".{key}")) || raw == Some([true; 2]) {
                        assert_eq!(outcome(split), raw, "{stages} {document}");
                    }
                }
            }
            let redacted = run_decoded(&format!("{{kind='redact', fields=['{key}']}}"), &document);
            assert_eq!(only_line(&redacted), Some("[REDACTED]"), "{document}");
        }
    }
}

#[test]
fn a_message_that_is_json_is_parsed_at_the_level_that_the_stages_expect() {
    let document = r#"{"message":"{\"message\":\"down\",\"user\":\"ann\"}","region":"eu"}"#;
    for (queries, expected) in [
        (&["| json | user=`ann` | line_format `{{.message}}`"][..], "down"),
        (&["| json | line_format `{{.message}}` | json | __error__=`` | line_format `{{.user}}`"], "ann"),
        (&["| json", "| line_format `{{.message}}`", "| json | __error__=`` | line_format `{{.user}}`"], "ann"),
    ] {
        let stages: String = queries.iter().map(|query| format!("{{kind='logql', query='{query}'}},")).collect();
        assert_eq!(only_line(&run_decoded(&stages, document)), Some(expected), "{queries:?}");
    }
    assert_eq!(only_line(&run_decoded("{kind='logql', query='| json | msg=`a`'}", r#"{"user":"ann"}"#)), None);
}

#[test]
fn a_redaction_follows_a_secret_that_an_earlier_stage_has_copied_from_its_key() {
    let raw = r#"{"msg":"login","user":"ann","password":"hun\"ter","pin":{"new":"4711"}}"#;
    let fields = [("user", "ann"), ("password", "hun\"ter"), ("pin.new", "4711")];
    for (queries, copy) in [
        (&["| json | label_format x=password"][..], " x=#"),
        (&["| json", "| label_format x=password"], " x=#"),
        (&[r#"| json x="password" | drop password"#], " x=#"),
        (&["| json | label_format x=`a{{.password}}b` | keep x"], " x=a#b"),
        (&["| json | label_format app=`{{.password}}` | drop password"], r##"app="#""##),
        (&["| json | line_format `{{.user}} pw{{.password}}` | drop password"], "ann pw# |"),
        (&["| json | line_format `{{.user}} {{.pin_new}}` | keep user"], "ann # |"),
    ] {
        let stages: String = queries.iter().map(|query| format!("{{kind='logql', query='{query}'}}, ")).collect();
        let stages = stages + "{kind='redact', fields=['password', 'pin'], with='#'}";
        for output in [run(&stages, &[raw], &[]), run_split(&stages, "login", &fields)] {
            let shown = shown(&output).concat();
            assert!(shown.contains(copy) && !shown.contains("hun") && !shown.contains("4711"), "{stages}: {shown}");
        }
    }
    let by_pattern = r"{kind='logql', query='| logfmt | line_format `is {{.n}}`'}, {kind='redact', patterns=['n=(?P<secret>\d+)'], with='#'}";
    assert!(shown(&run(by_pattern, &["n=12"], &[]))[0].ends_with("is # | n=#"));
}

#[test]
fn a_secret_is_followed_from_wherever_a_stage_has_read_it() {
    const CAPTURE: &str = r"| regexp `(?P<user>\w+),(?P<password>\w+)`";
    let (secret, users) = ([("password", "hunter2")], [("users", r#"[{"password":"hunter2"}]"#)]);
    for (query, line, fields) in [
        ("| drop password", "ann,hunter2", &secret[..]),
        ("| label_format pw=password", "ann,hunter2", &secret),
        ("| pattern `<a>,<b>`", "ann,hunter2", &secret),
        ("| label_format service_name=password", "m", &secret),
        ("| label_format x=password", "m", &[("password", "a@b.cn hunter2")]),
        ("| json x=`users[0].password`", "m", &users),
        ("| json x=`password[0]`", "m", &[("password", r#"["hunter2"]"#)]),
        (
            "| json | line_format `{{.p}}` | logfmt | label_format x=password | line_format `m`",
            "m",
            &[("p", "password=hunter2")],
        ),
        (r"| line_format `{{.url}}` | regexp `=(?P<x>\w+)` | line_format `m`", "m", &[("url", "/?password=hunter2")]),
        (r"| regexp `=(?P<x>\w+)` | line_format `m`", "password=hunter2", &[]),
        (&format!("{CAPTURE} | line_format `{{{{.password}}}}!` | keep user"), "ann,hunter2", &[]),
        (&format!("{CAPTURE} | label_format x=password"), "ann,hunter2", &[]),
        (&format!("{CAPTURE} | drop password"), "ann,hunter2", &[]),
        (&format!("{CAPTURE} | keep user"), "ann,hunter2", &[]),
    ] {
        let redactions = "{kind='redact', builtin=['email']}, {kind='redact', fields=['password']}";
        let shown =
            shown(&run_split(&format!("{{kind='logql', query='{query}'}}, {redactions}"), line, fields)).concat();
        assert!(shown.contains("[REDACTED]") && !shown.contains("hunter"), "{query}: {shown}");
    }
}

#[test]
fn the_most_redactions_that_each_change_a_copied_value_end() {
    let redactions = ", {kind='redact', patterns=['a'], with='a'}".repeat(limits::PIPELINE_STAGES_MAX - 1);
    let stages = format!("{{kind='logql', query='| label_format x=user'}}{redactions}");
    assert!(shown(&run(&stages, &["m"], &[("user", "a")]))[0].ends_with("m | x=a"));
}

#[test]
fn what_only_resembles_a_secret_stays_after_a_stage_that_has_not_read_it() {
    let stages = "{kind='logql', query='| json | line_format `{{.ip}} {{.order}} {{.admin}}` | drop app'}, {kind='redact', fields=['token'], with='#'}";
    let fields = [
        ("ip", "10.0.0.7"),
        ("order", "A120045"),
        ("admin", "true"),
        ("tokens", "1200"),
        ("token_tries", "0"),
        ("has_token", "true"),
        ("token", "shop"),
    ];
    let raw = format!("{{{}}}", fields.map(|(name, value)| format!("{name:?}:{value:?}")).join(","));
    for output in [run(stages, &[&raw], &[]), run_split(stages, "done", &fields)] {
        let shown = shown(&output).concat();
        assert!(shown.starts_with(r#"{service_name="shop"} 10.0.0.7 A120045 true |"#), "{shown}");
        assert!([" order=A120045", " admin=true", " tokens=#"].iter().all(|field| shown.contains(field)), "{shown}");
    }
}

#[test]
fn later_stages_treat_a_raw_and_a_split_record_alike_after_json() {
    let (raw, fields) =
        (r#"{"@timestamp":"1","msg":"paid 7","region":"eu"}"#, [("region", "eu"), (MESSAGE_KEY, "msg")]);
    let logql = |query: &str| format!("{{kind='logql', query='{query}'}}");
    let message = logql("| line_format `{{.msg}}`");
    for (stages, expected) in [
        (message.clone(), Some("paid 7")),
        (
            format!("{{kind='labels', names=['region']}}, {}", logql("| line_format `{{.region}} {{.msg}}`")),
            Some("eu paid 7"),
        ),
        (format!("{}, {message}", logql("| msg=~`paid.*`")), Some("paid 7")),
        (format!("{}, {message}", logql("| _timestamp=`1`")), Some("paid 7")),
        (format!("{}, {}", logql("| line_format `{{.msg}}!`"), logql("| msg=`paid 7`")), Some("paid 7!")),
        (logql("| msg=`other`"), None),
        (logql("| line_format `{{ or .log .msg }}` | msg=~`paid.*`"), Some("paid 7")),
        (logql("| label_format msg=absent | line_format `{{.region}} {{.msg}}`"), Some("eu paid 7")),
        (logql("| drop log | line_format `{{.region}} {{.msg}}`"), Some("eu paid 7")),
        (format!("{}, {}, {message}", logql("| drop log"), logql("| message=`x` or msg=~`paid.*`")), Some("paid 7")),
        (logql(r"| regexp `(?P<n>7)` | line_format `{{.msg}} ({{.n}})`"), Some("paid 7 (7)")),
        (format!("{}, {}", logql("| decolorize"), logql("| line_format `{{.region}} {{.msg}}`")), Some("eu paid 7")),
        (format!("{}, {message}", logql("| line_format `{{.region}}`")), Some("paid 7")),
        (logql("| line_format `{{.msg}}{{.message}}`"), Some("paid 7")),
        ("{kind='drop', match='| msg=`paid 7`'}".to_owned(), None),
        (format!("{message}, {{kind='redact', match='| msg=`paid 7`', patterns=['7'], with='#'}}"), Some("paid #")),
    ] {
        let stages = format!("{}, {stages}", logql("| json"));
        let [named, guessed] = [&fields[..], &fields[..1]].map(|fields| run_split(&stages, "paid 7", fields));
        assert_eq!([&run(&stages, &[raw], &[]), &named, &guessed].map(only_line), [expected; 3], "{stages}");
    }
}

#[test]
fn a_wrapped_line_is_unwrapped_from_a_raw_and_a_split_record() {
    for (inner, query, expected) in [
        (r#"{"msg":"down"}"#, "| json | line_format `{{.log}}` | json | __error__=`` | line_format `{{.msg}}`", "down"),
        (r#"{"a":1,"b":2}"#, "| json | line_format `{{.log}}` | json | line_format `{{.a}}{{.msg}}`", "1"),
        (r#"{"b":1.50,"a":1}"#, "| json log | line_format `{{.log}}`", r#"{"b":1.50,"a":1}"#),
        (r#"{"msg":"cu"#, "| json | __error__=`` | line_format `{{.log}}!`", r#"{"msg":"cu!"#),
        (r#"{"msg":"down"}"#, "| json log | line_format `{{.log}}` |= `down`", r#"{"msg":"down"}"#),
        (
            "msg=down",
            "| json | log!=`` | line_format `{{.log}}` | logfmt | msg=`down` | line_format `{{.msg}}`",
            "down",
        ),
    ] {
        let (stage, raw) = (format!("{{kind='logql', query='{query}'}}"), format!(r#"{{"log":{inner:?}}}"#));
        let outputs = [run(&stage, &[&raw], &[]), run_split(&stage, inner, &[("stream", "stdout")])];
        assert_eq!(outputs.each_ref().map(only_line), [Some(expected); 2], "{query}");
    }
}

#[test]
fn what_a_parser_takes_from_a_secret_or_discarded_message_is_not_stored() {
    const SECRET_BODY: &str = ", {kind='redact', fields=['body'], with='#'}";
    for (line, query, rest) in [
        (r#"{"name":"Ann \"A\" Lee"}"#, "| json", SECRET_BODY),
        (r#"{"name":"Ann"}"#, "| json | line_format `{{.user}} {{.name}}`", SECRET_BODY),
        ("name=Ann n=1", "| logfmt", &format!(", {{kind='labels', names=['name']}}{SECRET_BODY}")),
        (r#"{"name":"Ann"}"#, "| json | line_format `{{.user}}` | drop body", ""),
        (r#"{"name":"Ann","user":"x"}"#, "| json | line_format `{{.user}}` | drop body", ""),
    ] {
        let stages = format!("{{kind='logql', query='{query}'}}{rest}");
        let shown = shown(&run_split(&stages, line, &[("user", "u1"), (MESSAGE_KEY, "body")])).concat();
        assert!(!shown.contains("Ann") && shown.contains(" user=u1"), "{stages}: {shown}");
    }
}

#[test]
fn a_filter_that_may_mean_the_message_or_its_member_of_that_name_destroys_only_if_both_agree() {
    let line = r#"{"level":"ERROR","message":"db down"}"#;
    for (stage, expected, failed) in [
        ("{kind='logql', query='| json | message=~`.*ERROR.*`'}", Some(line), 1),
        ("{kind='logql', query='| json'}, {kind='drop', match='| message!~`.*ERROR.*`'}", Some(line), 1),
        ("{kind='logql', query='| json | message=~`.*down.*`'}", Some(line), 0),
        ("{kind='drop', match='| json | message=~`.*down.*`'}", None, 0),
        ("{kind='redact', match='| json | message=~`.*ERROR.*`', patterns=['.+'], with='#'}", Some("#"), 1),
    ] {
        let output = run_split(stage, line, &[(MESSAGE_KEY, "message")]);
        assert_eq!((only_line(&output), output.1.failed), (expected, failed), "{stage}");
    }
}

#[test]
fn a_secret_that_the_message_repeats_leaves_a_raw_record_too() {
    let line = r#"{"msg":"login with hunter2222 failed","password":"hunter2222"}"#;
    for query in ["| decolorize", "| json", "| json | line_format `{{.msg}}` | drop password"] {
        let shown = shown(&run(&format!("{{kind='logql', query='{query}'}}, {ALL}"), &[line], &[])).concat();
        assert!(shown.contains("login with [REDACTED] failed") && !shown.contains("hunter"), "{query}: {shown}");
    }
}

#[test]
fn only_a_value_that_cannot_recur_by_chance_is_replaced_without_its_key() {
    let redact = pipeline("{kind='redact', fields=['password', 'token']}");
    for (line, expected) in [
        (r#"{"token_count":15000000,"ms":15000000.5}"#, r##"{"token_count":"#","ms":15000000.5}"##),
        (r#"{"token_type":"customer","customer":"ann"}"#, r##"{"token_type":"#","customer":"ann"}"##),
        ("token=None user=None password=password", "token=# user=None password=#"),
        (r#"{"m":"\u7801hunter22\n","password":"hunter22"}"#, r##"{"m":"\u7801#\n","password":"#"}"##),
    ] {
        assert_eq!(redacted(&redact, line), expected);
    }
    assert_eq!(only_line(&run(ALL, &["retry 5 of 7"], &[("passwords", "5")])), Some("retry 5 of 7"));
    for stages in [ALL.to_owned(), format!("{{kind='logql', query='| drop password'}}, {ALL}")] {
        let shown = shown(&run_split(&stages, "ok", &[("args", "login hunter22"), ("password", "hunter22")])).concat();
        assert!(shown.contains(" args=login [REDACTED]"), "{shown}");
    }
}

#[test]
fn a_secret_within_a_field_leaves_the_line_too() {
    for field in [("url", "/login?password=hunter22&a=1"), ("authorization", "Bearer hunter22")] {
        let shown = shown(&run_split(ALL, "hunter22 is refused", &[field, ("args", "-p hunter22")])).concat();
        assert!(shown.contains("[REDACTED] is refused") && !shown.contains("hunter"), "{shown}");
    }
}

#[test]
fn a_raw_line_loses_the_credentials_that_it_repeats_and_an_error_keeps_its_address() {
    for member in [r#""authorization":"Bearer hunter2""#, r#""password":"hunter2""#] {
        let line = format!(r#"{{"msg":"hunter2 is refused",{member}}}"#);
        for query in ["| decolorize", "| json"] {
            let shown = shown(&run(&format!("{{kind='logql', query='{query}'}}, {ALL}"), &[&line], &[])).concat();
            assert!(!shown.contains("hunter"), "{shown}");
        }
    }
    let redact = pipeline("{kind='redact', fields=['token']}");
    assert_eq!(redacted(&redact, "token=/9aK3xQ7pL bad /9aK3xQ7pL"), "token=# bad #");
    assert_eq!(redacted(&redact, "token_alg=sha256 sum sha256"), "token_alg=# sum sha256");
    for peer in ["https://auth.example/a", "auth.example:443", "ORD-12345"] {
        let fields = [("peer", peer), ("error", &format!("get password: {peer} refused"))];
        let shown = shown(&run_split(ALL, peer, &fields)).concat();
        assert_eq!(shown.matches(peer).count(), 2, "{shown}");
    }
}

#[test]
fn a_parsed_field_that_equals_a_secret_by_chance_stays() {
    for (parser, line) in [("logfmt", "token_count=@ retries=@"), ("json", r#"{"token_count": @, "retries": @}"#)] {
        for number in ["1", "1500"] {
            let query = format!("{{kind='logql', query='| {parser} | label_format copy=\"{{{{.token_count}}}}\"'}}");
            let stages = format!("{query}, {{kind='redact', fields=['token'], with='#'}}");
            let shown = shown(&run(&stages, &[&line.replace('@', number)], &[])).concat();
            let fields = shown.split_once(" |").unwrap().1;
            assert!(fields.contains(&format!(" retries={number}")) && fields.contains(" copy=#"), "{shown}");
        }
    }
}

#[test]
fn a_label_of_the_sender_is_not_changed_because_it_equals_a_short_secret_or_a_secret_field() {
    let mut sent = stream(&["pin=1 password=prod"], &[("cookie_domain", "web-01.prod")]);
    sent[0].labels = Labels::new([
        ("cluster", "prod-eu-west"),
        ("env", "prod"),
        ("host", "web-01.prod"),
        ("service_name", "s"),
        ("shard", "1"),
    ]);
    assert_eq!(pipeline(ALL).apply(&sent, &BOUNDS).unwrap().0[0].labels, sent[0].labels);
}

#[test]
fn a_short_secret_that_was_captured_and_dropped_leaves_the_line() {
    let redact = "{kind='redact', fields=['pin'], with='#'}";
    for (query, line, expected) in [
        ("| pattern `is <pin> <_>` | drop pin", "is 737 for 17370", "is # for 17370"),
        ("| logfmt | drop pin", "pin=7 tries=7", "pin=# tries=7"),
    ] {
        let output = run(&format!("{{kind='logql', query='{query}'}}, {redact}"), &[line], &[]);
        assert_eq!(only_line(&output), Some(expected), "{query}");
    }
}

#[test]
fn a_template_masks_a_split_record_and_leaves_no_copy_of_what_was_dropped() {
    for (queries, expected) in [
        (&["| json | line_format `{{ __line__ | replace \"7\" \"#\" }}`"][..], "pin # | user=ann"),
        (&["| json | line_format `{{ .msg | replace \"7\" \"#\" }}{{.err}}`", "| drop msg"], "pin # | user=ann"),
        (&["| json | label_format msg=`pin #`", "| line_format `{{.msg}}`"], "pin # | user=ann msg=pin #"),
        (&["| json | label_format log=`a` | line_format `{{.log}} {{.msg}}`"], "a pin 7 | user=ann log=a"),
        (&["| json | message!=`x` | line_format `{{ trunc 3 .msg }}` | drop msg"], "pin | user=ann"),
        (&["| line_format `{{ trunc 3 __line__ }}` | json | line_format `{{.a}}`"], "pin | user=ann"),
        (&["| line_format `user=ann`", "| logfmt | drop user | line_format `{{ trunc 4 __line__ }}`"], "} user |"),
        (&["| json", "| line_format `{{.user}}{{.err}}`"], "ann | user=ann msg=pin 7"),
        (&["| json", "| line_format `{{.user}}`", "| keep user"], "ann | user=ann"),
    ] {
        let stages: Vec<_> = queries.iter().map(|query| format!("{{kind='logql', query='{query}'}}")).collect();
        let [named, guessed] = [&[("user", "ann"), (MESSAGE_KEY, "msg")][..], &[("user", "ann")]]
            .map(|fields| shown(&run_split(&stages.join(","), "pin 7", fields)).concat());
        assert!(named.ends_with(expected), "{queries:?}: {named}");
        assert!(guessed.replace(" message=", " msg=").ends_with(expected), "{queries:?}: {guessed}");
    }
    let mask = "{kind='logql', query='| json'}, {kind='logql', match='| env!=`dev`', query='| line_format `{{ __line__ | trunc 3 }}`'}";
    assert_eq!(only_line(&run(mask, &["pin 7"], &[])), Some("pin"));
}

#[test]
fn a_line_that_no_parser_has_read_is_neither_blanked_nor_dropped_by_a_later_stage() {
    for stages in [
        "{kind='logql', query='| logfmt | line_format `{{.app}} {{.pid}} {{.msg}}`'}",
        "{kind='logql', query='| regexp `^INFO (?P<m>.*)` | line_format `{{.m}}` | drop m'}",
        "{kind='logql', query='| logfmt | drop __error__ | json | drop __error__ | line_format `{{.text}}`'}",
        "{kind='logql', query='| logfmt'}, {kind='logql', query='| line_format `{{.app}} {{.text}}`'}",
        "{kind='logql', query='| logfmt | label_format level=`info` | line_format `{{.level}} {{.msg}}`'}",
        "{kind='logql', query='| json'}, {kind='logql', query='| line_format `{{.user}}`'}",
        "{kind='logql', query='| json'}, {kind='drop', match='| status!~`5..`'}",
    ] {
        let fields: &[_] = if stages.contains("pid") { &[("pid", "7")] } else { &[] };
        for output in [run(stages, &["panic: boom"], fields), run_split(stages, "panic: boom", fields)] {
            assert_eq!((only_line(&output), output.1.failed), (Some("panic: boom"), 1), "{stages}");
        }
    }
    for (template, line) in [("{{.a}}{{.absent}}", "1"), ("{{.app}}", "shop"), ("{{.absent}}{{upper __line__}}", "A=1")]
    {
        let stage = format!("{{kind='logql', query='| logfmt | line_format `{template}`'}}");
        assert_eq!(only_line(&run(&stage, &["a=1"], &[])), Some(line));
    }
}

#[test]
fn a_secret_in_a_list_or_in_the_debug_output_of_a_program_is_replaced_whole() {
    for (line, expected) in [
        ("{'password': b'a b'}", "{'password': b'#'}"),
        (r#"password: Some("a b") x"#, r##"password: Some("#") x"##),
        ("password=[a, b] x", "password=# x"),
        ("S[password=T[type=a, value=b], x=1]", "S[password=#, x=1]"),
        (r#"password: Some(T { a: "b", c: 1 }), x: 1"#, "password: #, x: 1"),
        ("{ password: Set(2) { 'a', 'b' }, x: 1 }", "{ password: #, x: 1 }"),
        (r"{ password: T { 'a' } } --password 'a'\''b' x", "{ password: # } --password '#' x"),
        ("{ password: Uint8Array(2) [ 1, 2 ] }", "{ password: # }"),
        ("{ password: [Object: null prototype] { v: 'a' } }", "{ password: # }"),
        ("{'password': namespace(a='b', c='d'), 'x': 1}", "{'password': #, 'x': 1}"),
        (
            "password={'a', 'b'} password=(1, 'a') password: bless( {'a' => 1}, 'T' ) x",
            "password=# password=# password: # x",
        ),
        (&format!("password=[{0}, {0}] password=['{0}', '{0}'] x", "a".repeat(300)), "password=# password=# x"),
        ("{\n  password: [\n    'a',\n    'b'\n  ],\n  x: 1\n}", "{\n  password: #,\n  x: 1\n}"),
        ("password=a(b, x=1 password=a[b=c],d x password=a( y", "password=# x=1 password=# x password=# y"),
        (&format!("password: Some(\n    [\n{}    ],\n) x", "        1,\n".repeat(99)), "password: # x"),
        (r#"E('{\'password\': \'a\\\'b c\', \'x\': "O\'N"}')"#, r##"E('{\'password\': \'#\', \'x\': "O\'N"}')"##),
        (r#"{"m":"E('password=\\'a b\\' x')"}"#, r#"{"m":"E('password=\\'#\\' x')"}"#),
        (
            "?password%5B%5D=a&password[0]=b&u[password][first]=c&x=1",
            "?password%5B%5D=#&password[0]=#&u[password][first]=#&x=1",
        ),
        (r#"x '--password=a b'"'"'c d' y '--password=a -v'"#, "x '--password=#' y '--password=# -v'"),
        (
            "bad password: { at 3\n\tat a.B(B.java:1) password: (1, 2] x",
            "bad password: # at 3\n\tat a.B(B.java:1) password: # 2] x",
        ),
        ("L[password=[C@4916, host=a] U(password=(a, b=c)", "L[password=# host=a] U(password=# b=c)"),
        ("password=['a', 'b c", "password=#"),
        ("password=&{a b} password=T [A=b, C=d] x", "password=# password=# x"),
        (
            &(0..10_000).map(|n| format!("password=({n} ")).collect::<String>(),
            &format!("{}password=#", "password=# ".repeat(16)),
        ),
        ("Cookie: {a=1}; sid=b", "Cookie: #"),
        ("password=Ab(c=d)ef x", "password=# x"),
        (
            r#"{"m": "Enter password: ", "a": "password='b", "c": 1}"#,
            r#"{"m": "Enter password: ", "a": "password='#", "c": 1}"#,
        ),
        ("{ password: { a: 'b}' }, x: 1 } password={'a': 'b', 'c': 'd'} x", "{ password: #, x: 1 } password=# x"),
        (
            "password: T { a: 1 } password=T(a='b)', c=2) password: Some([1, 2]) x",
            "password: # password=# password: # x",
        ),
        (r#"{"m":"password={a: 1","x":1}"#, r#"{"m":"password=#","x":1}"#),
        ("password={a x=1 password: Wrong (code=5)", "password=# x=1 password: # (code=5)"),
        ("[\n  '--password',\n  'a'\n]", "[\n  '--password',\n  '#'\n]"),
        (
            r#"b'{"password": "a\\"b"}' \x22password\x22:\x22a\x5C\x22b\x22"#,
            r##"b'{"password": "#"}' \x22password\x22:\x22#\x22"##,
        ),
        (r#"form-data; name="password"\r\n\r\na b\r\n--x"#, r#"form-data; name="password"\r\n\r\n#\r\n--x"#),
        (
            r"form-data; name=\x22password\x22\x0D\x0A\x0D\x0Aa\x0D\x0A",
            r"form-data; name=\x22password\x22\x0D\x0A\x0D\x0A#\x0D\x0A",
        ),
        ("?next=bob%2540example.com&x", "?next=#&x"),
        ("password=[a x=1", "password=# x=1"),
        (r#"{"m":"password=b"}"#, r#"{"m":"password=#"}"#),
    ] {
        assert_eq!(redacted(&pipeline(ALL), line), expected);
    }
}

#[test]
fn a_secret_is_found_in_a_cell_of_csv_a_list_of_arguments_and_typographic_quotes() {
    let redact = pipeline("{kind='redact', fields=['password', '密码']}");
    for template in [
        r#"bob,"{""password"": ""@"", ""a"": 1}""#,
        r#"bob,"<a password=""@""/>""#,
        r#"password="" user="ann" password="@""#,
        r#"{"password":"","a":"b","arg":"--password","next":"c","argv":["--password","@"]}"#,
        "Command '['mysql', '--password', '@', '--password', '--verbose']' failed",
        "[('password', '@'), (b'password', b'@')] in ['password', 'email']",
        r#"("password", "@") ('password', 'email', 'name') ['-password', '@'] { password: `@` }"#,
        "password=\"\": rejected\nuser=\"\" password=\"\"|user=\"\" 密码【错误】 `password` is `unset`",
        "密码为'@' {'password': ('@')} { password: <Buffer @> }",
        "{'password': u'@'} password=“@” 密码为：「@」 密码【@】",
    ] {
        assert_eq!(redacted(&redact, &template.replace('@', "correct horse")), template.replace('@', "#"));
    }
    for template in [
        "[java, --password, @] -password @ 密码是@，好",
        "give --user, --password, or --token",
        "Auth -password reset failed, 密码为8位，密码是MD5加密",
        "密码为@,userId=42 /?%E5%AF%86%E7%A0%81=@&a=1",
    ] {
        assert_eq!(redacted(&redact, &template.replace('@', "hunter2")), template.replace('@', "#"));
    }
    assert_eq!(
        redacted(&redact, "password=`a`b password=`c user=bob cmd=`ls`"),
        "password=# password=# user=bob cmd=`ls`"
    );
    assert_eq!(redacted(&redact, "密码为[abcd]，密码为@abc，[--password, a,b]"), "密码为#，密码为#，[--password, #]");
    assert_eq!(redacted(&redact, "password=“a”b x"), "password=# x");
    let row = run(ALL, &[r#"bob,"hun""ter""#], &[("password", r#"hun"ter"#)]);
    assert_eq!(only_line(&row), Some(r#"bob,"[REDACTED]""#));
}

#[test]
fn escaped_text_outside_ascii_hides_no_secret() {
    let redact = pipeline("{kind='redact', builtin=['card', 'email'], fields=['密码']}");
    for (template, secret) in [
        (r#"{"a":"\u5361\u53f7~","b":"\ud638~"} ?q=%E5%8F%B7~&gbk=%BA%C5~"#, "4111111111111111"),
        (r#"{"a":"\u7ed9~\u4e86"}"#, r"m\u00fcller@\u043f\u0440.\u0440\u0444"),
        (r#"{"a":"\\u7ed9~"}"#, r"m\\u00fcller@example.de"),
        (r#"{"a":"<~>"}"#, r"\\u5f20@example.de"),
        ("?q=%E7%BB%99~&a=1", "ivan%40%D0%BF%D1%80.%D1%80%D1%84"),
        (r"{\x22\xE5\xAF\x86\xE7\xA0\x81\x22: \x22~\x22, \x22\x5Cu5bc6\x5Cu7801\x22: \x22~\x22}", "hunter2"),
    ] {
        assert_eq!(redacted(&redact, &template.replace('~', secret)), template.replace('~', "#"));
    }
}

#[test]
fn a_condition_that_cannot_be_evaluated_keeps_the_record_and_runs_a_redaction() {
    for (stage, expected) in [
        (r#"{kind='drop', match='| json | level != "error"'}"#, "n=x 1"),
        ("{kind='drop', match='| logfmt | n < 400'}", "n=x 1"),
        (r#"{kind='logql', query='| json | level = "error"'}"#, "n=x 1"),
        (r#"{kind='redact', match='| json | kind = "pay"', patterns=['1'], with='#'}"#, "n=x #"),
    ] {
        for output in [run(stage, &["n=x 1"], &[]), run_split(stage, "n=x 1", &[])] {
            assert_eq!((only_line(&output), output.1.failed), (Some(expected), 1), "{stage}");
        }
    }
    assert_eq!(run(r#"{kind='logql', query='| json | __error__=""'}"#, &["plain"], &[]).1.dropped, 1);
    let output =
        run(r#"{kind='logql', query='| json | level = "error" | drop secret'}"#, &["plain"], &[("secret", "x")]);
    assert!(shown(&output)[0].ends_with("plain |"), "{:?}", shown(&output));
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
fn the_fields_of_an_access_log_shadow_no_parser_and_follow_a_new_line() {
    let line = r#"1.2.3.4 - - [21/Dec/2026:20:00:00 +0000] "GET /a?debug HTTP/1.1" 200 5"#;
    let sent = stream(&[line], &[("client", "1.2.3.4"), ("method", "GET"), ("path", "/a"), ("status", "200")]);
    let fields = |query: &str| {
        let pipeline = pipeline(&format!("{{kind='logql', query='{query}'}}"));
        let output = pipeline.run(&sent, &BOUNDS, RunOptions { may_be_split: true, sheds: false }).unwrap();
        shown(&output).concat().rsplit(" | ").next().unwrap().to_owned()
    };
    assert_eq!(
        fields("| regexp `GET (?P<path>[^ ]*)` | path=~`.*debug`"),
        "path=/a?debug client=1.2.3.4 method=GET status=200"
    );
    assert_eq!(
        fields("| line_format `{{ __line__ | replace \"3.4\" \"0.0\" }}`"),
        "client=1.2.0.0 method=GET path=/a status=200"
    );
    assert_eq!(
        fields("| drop path'}, {kind='logql', query='| line_format `{{ __line__ | replace \"3.4\" \"0.0\" }}`"),
        "client=1.2.0.0 method=GET status=200"
    );
    assert_eq!(fields("| regexp `(?P<status>200)`'}, {kind='logql', query='| line_format `{{.method}}`"), "status=200");
    assert_eq!(fields("| regexp `(?P<a>200)` | drop a, client"), "method=GET path=/a status=200");
    assert_eq!(fields("| status=200 | drop client"), "method=GET path=/a status=200");
}
