use proptest::prelude::*;

use super::*;

/// 2026-12-21T20:00:00Z.
const AT: i64 = 1_797_883_200_000_000_000;

fn moment() -> Moment {
    Moment::utc(AT + 3_600_000_000_000)
}

fn read_in(manner: Manner, text: &[u8], piece: usize) -> Vec<Result<Entry, Refused>> {
    let mut reader = Reader::new(manner, moment());
    let mut found = Vec::new();
    for piece in text.chunks(piece.max(1)) {
        reader.feed(Bytes::copy_from_slice(piece));
        found.extend(std::iter::from_fn(|| reader.next_entry()));
    }
    reader.end();
    found.extend(std::iter::from_fn(|| reader.next_entry()));
    found
}

fn entries(text: impl AsRef<[u8]>) -> Vec<Entry> {
    let found = read_in(Manner::Any, text.as_ref(), usize::MAX);
    found.into_iter().map(|read| read.unwrap()).collect()
}

/// Text, time and fields, as a test names them.
fn shown(entry: &Entry) -> (String, Option<i64>, Vec<(String, String)>) {
    let fields = entry.fields.iter().map(|(name, value)| (name.as_str().to_owned(), value.as_str().to_owned()));
    (entry.text.as_str().to_owned(), entry.time.map(|time| time - AT), fields.collect())
}

#[track_caller]
fn one(text: impl AsRef<[u8]>, want: &str, time: Option<i64>, fields: &[(&str, &str)]) {
    let found = entries(&text);
    let fields = fields.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect();
    assert_eq!(found.iter().map(shown).collect::<Vec<_>>(), [(want.to_owned(), time, fields)]);
}

#[test]
fn an_object_has_its_time_its_text_and_every_other_field() {
    one(
        r#"{"time":1797883200123,"level":50,"msg":"boom\n\tat f"}"#,
        "boom\n\tat f",
        Some(123_000_000),
        &[("level", "50")],
    );
    one(r#"{"message":"open() failed","msg":""}"#, "open() failed", None, &[("msg", "")]);
    one(r#"{"line":"main.c:17","message":"stopped"}"#, "stopped", None, &[("line", "main.c:17")]);
    one(
        r#"{"msg":"x","err":{"stack":"at f"},"ids":[4,5],"no":null}"#,
        "x",
        None,
        &[("err", r#"{"stack":"at f"}"#), ("ids", "[4,5]")],
    );
    one(r#"{"log":{"level":"info"},"event":"started"}"#, "started", None, &[("log", r#"{"level":"info"}"#)]);
    one(r#"{"a":1}"#, r#"{"a":1}"#, None, &[]);
    one(r#"{"t":{"$date":"2026-12-21T20:00:00.001Z"},"s":"I","msg":"x"}"#, "x", Some(1_000_000), &[("s", "I")]);
    one(
        r#"{"__REALTIME_TIMESTAMP":"1797883200123456","PRIORITY":"3","MESSAGE":[99,97,102,233]}"#,
        "café",
        Some(123_456_000),
        &[("PRIORITY", "3")],
    );
}

#[test]
fn a_time_that_is_not_understood_is_a_field_and_is_said() {
    let found = entries(r#"{"time":"yesterday","msg":"x"}"#);
    assert!(found[0].has_strange_time && found[0].time.is_none());
    assert_eq!(shown(&found[0]).2, [("time".to_owned(), "yesterday".to_owned())]);
    let found = entries(r#"{"time":"yesterday","ts":1797883200,"msg":"x"}"#);
    assert!(!found[0].has_strange_time && found[0].time == Some(AT));
}

#[test]
fn numbers_and_what_is_nested_stay_as_they_are_written() {
    let line = r#"{"msg":"x","version":1.10,"id":123456789012345678901234567890,"n":-1.5e3,"in":{"a" : [1.0, "\u00e9 \"q\""]}}"#;
    let fields = [
        ("version", "1.10"),
        ("id", "123456789012345678901234567890"),
        ("n", "-1.5e3"),
        ("in", r#"{"a":[1.0,"é \"q\""]}"#),
    ];
    one(line, "x", None, &fields);
}

#[test]
fn labels_are_apart_from_fields_and_have_names_that_labels_may_have() {
    let found = entries(r#"{"msg":"x","labels":{"app.kubernetes.io/name":"shop","n":3}}"#);
    let labels: Vec<_> = found[0].labels.iter().map(|(name, value)| (name.as_str(), value.as_str())).collect();
    assert_eq!(labels, [("app_kubernetes_io_name", "shop"), ("n", "3")]);
    one(r#"{"msg":"x","labels":"a,b"}"#, "x", None, &[("labels", "a,b")]);
}

#[test]
fn lines_have_the_time_that_they_begin_with() {
    for (line, time) in [
        ("2026-12-21 20:00:00,123 - app - ERROR - x", Some(123_000_000)),
        ("Dec 21 20:00:00 web-1 sshd[900]: hello", Some(0)),
        ("[2026-12-21T20:00:00Z INFO  app] x", Some(0)),
        ("[Mon Dec 21 20:00:00.5 2026] [error] x", Some(500_000_000)),
        ("::1 - - [21/Dec/2026:21:00:00 +0100] \"GET / HTTP/1.1\" 200 5", Some(0)),
        ("\u{1b}[2m2026-12-21T20:00:00.000001Z\u{1b}[0m \u{1b}[32m INFO\u{1b}[0m x", Some(1_000)),
        ("time=\"2026-12-21T20:00:00Z\" level=info msg=x", Some(0)),
        ("ts=2026-12-21T20:00:00Z level=info", Some(0)),
        ("ts=1797883200.5 level=info", Some(500_000_000)),
        ("E1221 20:00:00.000001       7 main.go:12] x", Some(1_000)),
        ("just a line", None),
        ("127.0.0.1 is up", None),
    ] {
        one(line, line, time, &[]);
    }
    one("<34>Dec 21 20:00:00 host su: x", "<34>Dec 21 20:00:00 host su: x", Some(0), &[("severity", "critical")]);
    let line = "<165>1 2026-12-21T20:00:00.003Z host app - - - x";
    one(line, line, Some(3_000_000), &[("severity", "notice")]);
}

#[test]
fn a_stack_trace_has_the_time_of_its_first_line() {
    let found = entries("2026-12-21 20:00:00 boom\r\n\tat f\r\n\r\n2026-12-21 20:00:01 next\n");
    let times: Vec<_> =
        found.iter().map(|entry| (entry.line, entry.time.map(|time| (time - AT) / 1_000_000_000))).collect();
    assert_eq!(times, [(1, Some(0)), (2, Some(0)), (4, Some(1))]);
    assert_eq!(found[1].text.as_str(), "\tat f");
}

#[test]
fn what_a_container_runtime_cut_is_joined() {
    let stamp = "2026-12-21T20:00:00.1Z";
    let lines = format!(
        "{stamp} stdout P one, \n{stamp} stderr F between\n{stamp} stdout F and two\n{stamp} stdout F \n{stamp} stdout P cut off"
    );
    let found: Vec<_> = entries(lines).iter().map(|entry| entry.text.as_str().to_owned()).collect();
    assert_eq!(found, ["between", "one, and two", "", "cut off"]);
    let long = "x".repeat(16 << 10);
    let docker = |log: &str| format!("{{\"log\":\"{log}\",\"stream\":\"stdout\",\"time\":\"{stamp}\"}}\n");
    let found = entries([docker(&long), docker("y\\n"), docker("short\\n"), docker("no end")].concat());
    let lengths: Vec<_> = found.iter().map(|entry| entry.text.len()).collect();
    assert_eq!(lengths, [long.len() + 1, 5, 6]);
    assert_eq!(shown(&found[1]), ("short".into(), Some(100_000_000), vec![("stream".into(), "stdout".into())]));
}

#[test]
fn objects_may_be_in_a_list_or_spread_over_lines() {
    let texts =
        |text: &str| entries(text).iter().map(|entry| (entry.line, entry.text.as_str().to_owned())).collect::<Vec<_>>();
    let want = [(1, "a}".to_owned()), (1, "b".to_owned())];
    assert_eq!(texts(r#"[{"msg":"a}"}, {"msg":"b"}]"#), want);
    let want = [(2, "a\"{".to_owned()), (5, "b".to_owned())];
    assert_eq!(texts("[\n  {\n    \"msg\": \"a\\\"{\"\n  },\n  {\"msg\": \"b\"}\n]\n"), want);
    let want = [(1, "a".to_owned()), (2, "b".to_owned())];
    assert_eq!(texts("[{\"msg\":\"a\"}\u{c}\n{\"msg\":\"b\"}]"), want);
    let want = [(1, "a".to_owned()), (4, "between".to_owned()), (5, "b".to_owned())];
    assert_eq!(texts("{\n  \"msg\": \"a\"\n}\nbetween\n{\n  \"msg\": \"b\"\n}"), want);
}

#[test]
fn what_must_be_json_and_is_not_is_refused_by_its_place() {
    let found = read_in(Manner::First, b"{\"msg\":\"x\"}\n{\"msg\":x}\nbad", usize::MAX);
    let refused: Vec<_> =
        found.iter().filter_map(|read| read.as_ref().err()).map(|why| (why.line, why.column)).collect();
    assert_eq!(refused, [(2, Some(8)), (3, Some(1))]);
    assert_eq!(
        read_in(Manner::First, b"text\n{\"msg\":\"x\"}", usize::MAX).iter().filter(|read| read.is_ok()).count(),
        2
    );
    assert_eq!(entries("{\"msg\":\"x\"}\nthread panicked\n{broken").len(), 3);
}

#[test]
fn a_character_that_is_none_costs_no_other() {
    one(r#"{"msg":"cut \ud83d","n":"\ud83d\ude00 \\ud83d"}"#, "cut \u{fffd}", None, &[("n", "\u{1f600} \\ud83d")]);
    one(b"{\"msg\":\"caf\xe9\"}", "café", None, &[]);
}

#[test]
fn a_line_that_is_too_long_keeps_its_start_and_costs_no_other() {
    for long in [LINE_BYTES_MAX + 1, 3 << 20] {
        let text = format!("one\n{}\ntwo", "x".repeat(long));
        let lengths: Vec<_> =
            read_in(Manner::Any, text.as_bytes(), 1 << 16).into_iter().map(|read| read.unwrap().text.len()).collect();
        assert_eq!(lengths, [3, long.min(crate::limits::READ_BYTES_MAX), 3]);
    }
}

#[test]
fn an_object_that_breaks_off_anywhere_costs_no_line_after_it() {
    let whole = r#"{"msg":"cut","ids":[1,{"a":"b\"c"}],"user":{"id":7},"n":1}"#;
    for before in ["", "{\n \"msg\": \"first\"\n}\n"] {
        for end in 1..whole.len() {
            let text =
                format!("{before}{}\n{{\"msg\":\"second\"}}\n[INFO] third\n{{\"msg\":\"last\"}}\n", &whole[..end]);
            let texts: Vec<_> = entries(&text).iter().map(|entry| entry.text.as_str().to_owned()).collect();
            assert_eq!(
                texts[usize::from(!before.is_empty())..],
                [&whole[..end], "second", "[INFO] third", "last"],
                "{text}"
            );
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(512))]

    #[test]
    fn a_text_is_read_alike_however_it_is_cut(text in r#"(?s)([\[\]{}",:\\ \n\r\fPFa-c0-9]|"msg"|\{"msg":"x"\}|2026-12-21T20:00:00Z stdout ){0,24}"#, piece in 1_usize..20) {
        for manner in [Manner::Any, Manner::First, Manner::Text, Manner::Json] {
            prop_assert_eq!(read_in(manner, text.as_bytes(), piece), read_in(manner, text.as_bytes(), usize::MAX));
        }
    }

    #[test]
    fn arbitrary_bytes_never_panic(bytes in prop::collection::vec(any::<u8>(), 0..96), piece in 1_usize..99) {
        let _ = read_in(Manner::Any, &bytes, piece);
    }
}
