//! Tests the search parser and the reference evaluator against the rules in docs/SEARCH.md. The differential test shares the parser.

use millpond_core::query::search::log_query;
use millpond_simulations::reference::{ReferenceRecord, apply_pipeline};

/// Asserts which searches match a record of the service `api` with this line.
#[track_caller]
fn assert_matches(line: &str, matching: &[&str], others: &[&str]) {
    let fields = [("trace.id", "4BF92F35"), ("detected_level", "warn"), ("host", "inner"), ("empty", "")];
    let record = ReferenceRecord {
        timestamp: 0,
        position: (0, 0),
        labels: [("service_name", "api"), ("host", "web-eu")].map(|(a, b)| (a.to_owned(), b.to_owned())).into(),
        metadata: fields.map(|(name, value)| (name.to_owned(), value.to_owned())).into(),
        line: line.to_owned(),
    };
    for (searches, expected) in [(matching, true), (others, false)] {
        for search in searches {
            let logs = log_query(search).expect("the search parses");
            assert_eq!(apply_pipeline(&record, &logs).is_some(), expected, "{search}");
        }
    }
}

#[test]
fn words_match_the_line_the_fields_and_the_labels_in_any_case() {
    assert_matches(
        "Connection REFUSED by ΟΔΟΣ, 504",
        &["", "refused 4bf9 WEB-", "conn*refused", "οδος", "\"n refused\"", "api 502 OR 504", "-(api debug)"],
        &["refused*conn", "refused*4bf9", "host", "x 502 OR 504", "NOT api", "\"conn*refused\"", "504*504"],
    );
}

#[test]
fn a_name_is_a_label_or_else_a_field_or_else_a_key() {
    let matching = [
        "host:*-EU",
        "host_extracted:inner",
        "trace_id:4bf92f35",
        "empty:x",
        "http.route:=/Cart",
        "service:api",
        "level:>=info",
    ];
    let others = ["host:inner", "host:line", "trace.id:4bf9", "http_route:=/cart", "user:*", "level:error"];
    assert_matches(r#" {"host":"line","empty":"x","http":{"route":"/Cart"}}"#, &matching, &others);
    assert_matches("host=line empty=x http.route=/Cart user=", &matching, &others);
}

#[test]
fn a_comparison_needs_a_value_of_its_type() {
    assert_matches(
        "status=503 took=2s size=1KiB",
        &["status:>=500", "took:>1.5s", "size>1KB", "status!=500", "@pattern:\"status=<#> took=<_> <*>\""],
        &["status:<500", "took:>1", "missing:<1", "size:<1KB"],
    );
}

#[test]
fn a_term_is_text_only_if_the_record_lacks_its_name() {
    assert_matches("dial Redis:6379 from host:a", &["redis:6379"], &["host:a", "redis:=6379"]);
}

#[test]
fn a_pair_matches_neither_a_longer_name_nor_a_longer_value() {
    let others = ["id=42", "user_id=4", "user_id:4", "n=1", "to=ann"];
    assert_matches(
        "Order(user_id=42, n=1.5, to=ann@a.example) parent_id=42",
        &["user_id=42", "user_id:42", "n:1.5"],
        &others,
    );
    assert_matches("(uid=1000) at a.Foo.java:42:13", &["uid=10*", "Foo.java:42"], &["id=10*", "Foo.java:4"]);
    let (found, others) =
        (["n=42", "n:42", "n:=42", "n:4*", "n>41", r#"n:~"^42$""#], ["n=4", "n>42", "-n:42", "n!=42"]);
    for line in [r#"INFO login {"n":42}"#, "login {'n': 42}", "n = 42", "failed, n: 42.", r#"{"msg":"with n=42"}"#] {
        assert_matches(line, &found, &others);
    }
    assert_matches("for n=42. User(id=7, name=Ann Lee) t=[a, b]", &["n:42", r#"name:"Ann Lee""#, "t:b"], &["t:c"]);
    let found = ["user:=ann", r#"user:~"^ann$""#, "reason:*timed*", "took:>1s", "cpu:>90", r#"name:="A b""#];
    assert_matches("user=ann, reason=Read timed out took=1500 ms cpu=95% name='A b'", &found, &["-user:=ann"]);
    assert_matches("size=5 MB rows=1,250 ok", &["size:>1MB", "rows:>1000"], &["size:<1KB", "rows:<1000"]);
    assert_matches("{ id: 7, user: { id: 42 } } city: New York, ok", &["id:7", "user.id:42"], &["id=42", "city:New"]);
    assert_matches("a=1,b=2", &["a:1", "b:2", "a=1"], &["a:2", "a!=1"]);
}

#[test]
fn a_short_word_is_not_found_inside_a_random_id() {
    let line = "mongodb 7c1e9a503f46e0db 0a1b2c3d-0404-4000-8000-0123456789ab";
    assert_matches(line, &["db", "*503*", "7c1e", "0404"], &["503", "404", "9a50"]);
}

#[test]
fn text_is_found_as_it_is_shown_and_in_arrays() {
    assert_matches(
        r#"{"path":"\/api\/a","msg":"no \"users\"","tags":["x",7],"items":[{"sku":"s"}]}"#,
        &["/api/a", r#""no \"users\"""#, "tags:X", "tags:7", "items.sku:s"],
        &["tags:y", "sku:s"],
    );
    assert_matches(
        "disk \x1b[1mfull\x1b[0m \x1b[3mmount\x1b[0m=spool",
        &["\"disk full\"", "mount=spool", "mount:spool"],
        &["mount=s"],
    );
}

#[test]
fn message_names_the_line_and_the_new_terms_test_a_value() {
    let matching = ["message:*TIMEOUT*", r#"~"time(d )?out""#, r#"host:~"^web""#, "from:ip(10.1.0.0/16)", "level:wa*"];
    assert_matches("a timeout from=10.1.0.7", &matching, &["message:timeout", r#"~"web""#, "from:ip(10.2.0.0/16)"]);
}
