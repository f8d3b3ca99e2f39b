//! Stages treat a record that its sender has split into a message and fields like the raw line.

use super::*;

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
        (r#"| json | tags="" | line_format "{{.msg}}""#, Some("paid")),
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
    let object = r#"{"a":1}"#;
    assert_eq!(only_line(&run_split("{kind='logql', query='| json | msg_a=`1`'}", object, &fields)), Some(object));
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

#[test]
fn a_template_that_prints_the_member_which_became_the_timestamp_counts_as_a_failure() {
    let document = r#"{"time":"2027-01-15T07:00:00Z","message":"paid","user":"ann"}"#;
    let failed = |name: &str| {
        run_decoded(
            &format!("{{kind='logql', query='| json | line_format `{{{{.{name}}}}} {{{{.message}}}}`'}}"),
            document,
        )
        .1
        .failed
    };
    assert_eq!(["time", "user"].map(failed), [1, 0]);
}

#[test]
fn a_record_is_kept_if_a_filter_reads_a_copy_of_a_member_that_splitting_has_moved() {
    let document = r#"{"time":"2027-01-15T07:00:00Z","message":"paid","user":"ann","labels":{"env":"prod"}}"#;
    for query in [
        "| json e=`labels.env` | e=`prod`",
        r#"| json e=`labels["env"]` | e=`prod`"#,
        "| json | label_format e=labels_env | e=`prod`",
        "| json | label_format t=time | t!=``",
        "| json | line_format `{{.labels_env}} {{.message}}` |= `prod`",
    ] {
        assert_eq!(shown(&run_decoded(&format!("{{kind='logql', query='{query}'}}"), document)).len(), 1, "{query}");
    }
    let kept = |condition| shown(&run_decoded(&format!("{{kind='drop', match='{condition}'}}"), document)).len();
    assert_eq!(["| json e=`labels.env` | e!=`prod`", "| json u=`user` | u=`ann`"].map(kept), [1, 0]);
}

#[test]
fn a_short_password_that_the_message_repeats_leaves_a_raw_line_too() {
    let stages = "{kind='logql', query='| json'}, {kind='redact', fields=['password'], with='#'}";
    let output = run(stages, &[r#"{"msg":"login with abc12 failed","password":"abc12"}"#], &[]);
    assert_eq!(only_line(&output), Some(r##"{"msg":"login with # failed","password":"#"}"##));
}

#[test]
fn a_line_filter_destroys_no_split_record_whose_document_it_might_spare() {
    let document = &format!(r#"{{"level":50,"time":{NOW},"url":"/pay","db.err":{{"code":5}},"msg":"card 7 failed"}}"#);
    for (stage, expected, failed) in [
        (r#"{kind='logql', query='|= `"db.err"` |= `"time"` |~ `err"`'}"#, Some("card 7 failed"), 1),
        (r"{kind='logql', query='|~ `^\{` |~ `url.*pay` |~ `pay.*card` |~ `card.*code`'}", Some("card 7 failed"), 1),
        (r"{kind='redact', match='|~ `^\{`', patterns=['7'], with='#'}", Some("card # failed"), 1),
        ("{kind='logql', query='|~ `url.*cart`'}", None, 0),
        (r#"{kind='logql', query='|= `"level":50`'}"#, Some("card 7 failed"), 1),
        (r#"{kind='logql', query='| regexp `"level":(?P<l>\d+)` | l >= 40'}"#, Some("card 7 failed"), 1),
        ("{kind='drop', match='!= `/pay`'}", Some("card 7 failed"), 1),
        ("{kind='redact', match='|= `/pay`', patterns=['7'], with='#'}", Some("card # failed"), 1),
        ("{kind='logql', query='|= `failed` != `/cart`'}", Some("card 7 failed"), 0),
        ("{kind='logql', query='|= `/pay` |= `/cart`'}", None, 0),
    ] {
        let output = run_decoded(stage, document);
        assert_eq!((only_line(&output), output.1.failed), (expected, failed), "{stage}");
    }
}

#[test]
fn a_filter_destroys_no_raw_line_that_it_would_keep_once_split() {
    let access = |status| format!(r#"1.2.3.4 - - [21/Dec/2026:20:00:00 +0000] "GET /a HTTP/1.1" {status} 5"#);
    for (query, line, is_kept) in [
        ("| status>=500", access(502), true),
        ("| status>=500", access(200), false),
        ("|= `北京`", r#"{"msg":"\u5317\u4eac"}"#.to_owned(), true),
        ("|= `北京`", r#"{"msg":"\u4e0a\u6d77"}"#.to_owned(), false),
    ] {
        let output = run(&format!("{{kind='logql', query='{query}'}}"), &[&line], &[]);
        assert_eq!((only_line(&output).is_some(), output.1.failed), (is_kept, is_kept.into()), "{query} {line}");
    }
}

#[test]
fn the_members_of_an_object_that_was_not_flattened_are_filtered_changed_and_redacted_like_fields() {
    let members = |count: usize| String::from_iter((0..count).map(|at| format!(r#""m{at}":1,"#)));
    for width in [0, 115] {
        let user = format!(r#"{{{}"role":"admin","ssn":"6789"}}"#, members(10));
        let document = format!(r#"{{"message":"paid",{}"user":{user},"cards":[{{"cvc":"987"}}]}}"#, members(width));
        for (stage, present, absent) in [
            ("kind='logql', query='| json | user_role=`admin`'", "6789", "REDACTED"),
            ("kind='drop', match='| user_role!=`admin`'", "admin", "REDACTED"),
            ("kind='logql', query='| json | drop user_ssn'", "admin", "6789"),
            ("kind='logql', query='| keep user_role'", "admin", "6789"),
            ("kind='logql', query='| label_format user_ssn=`{{ trunc 2 .user_ssn }}-`'", "67-", "6789"),
            ("kind='labels', names=['user_role']", r#"user_role="admin""#, "REDACTED"),
            ("kind='redact', fields=['user.ssn'], match='| user_role=`admin`'", "admin", "6789"),
            ("kind='redact', fields=['cards.cvc']", "6789", "987"),
        ] {
            let stored = shown(&run_decoded(&format!("{{{stage}}}"), &document)).concat();
            assert!(stored.contains(present) && !stored.contains(absent), "{stage}: {stored}");
        }
        assert!(shown(&run_decoded("{kind='logql', query='| user_role=`guest`'}", &document)).is_empty());
    }
    let both = [("user.ssn", "6789"), ("user", r#"{"id":7,"ssn":"6789"}"#)];
    let options = RunOptions { may_be_split: true, sheds: false };
    let output = pipeline("{kind='logql', query='| drop user_ssn'}").run(&stream(&["paid"], &both), &BOUNDS, options);
    assert!(shown(&output.unwrap())[0].ends_with(r#"| user={"id":7,"ssn":null}"#));
}

#[test]
fn a_copy_of_the_message_loses_the_value_of_a_secret_field_like_the_message() {
    let queries = [
        "| json message",
        "| json | label_format text=message",
        "| json | line_format `done`",
        "| pattern `<_> <rest>`",
    ];
    for (query, secret) in queries.iter().flat_map(|query| ["sunshine", "737123", "737"].map(|secret| (query, secret)))
    {
        let stages = format!("{{kind='logql', query='{query}'}}, {{kind='redact', fields=['pin']}}");
        for value in [format!(r#""{secret}""#), format!(r#"["{secret}"]"#)] {
            let document = format!(r#"{{"message":"login with {secret} refused","pin":{value}}}"#);
            let stored = shown(&run_decoded(&stages, &document)).concat();
            assert!(!stored.contains(secret) && stored.contains("with [REDACTED] refused"), "{query}: {stored}");
        }
    }
}
