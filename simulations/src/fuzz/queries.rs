//! Generates LogQL text for the records of [`super::data_set`]. Queries come from the reference evaluator's generator, from lists of edge
//! cases that the reference evaluator does not support, or from the parser's grammar test corpus. They are then mutated by token or by
//! byte.

use super::CurrentFuzzInput;
use super::mutator::{INPUT_BYTES_MAX, Mutator};
use crate::generator::SimRng;
use crate::reference::generate;

/// The expressions that test the parser against the published grammar, one per line.
const EXPRESSIONS: &str = include_str!("../../../tests/clients/logql/expressions.txt");

const MATCHERS: &[&str] = &[
    "app=\"api\"",
    "app=`web`",
    "app=~\"a.*|web\"",
    "app=~\".+\"",
    "app!=\"\"",
    "app!~`ap.`",
    "format=~\"json|logfmt\"",
    "format!=\"odd\"",
    "format=\"odd\"",
    "level=~\"(?i)ERR.*\"",
    "level=\"\"",
    "service_name=~\".*\"",
    "missing!=\"x\"",
    "app=~\"\\\\w{1,3}\"",
    "app=\"caf\u{e9}\"",
    "app=\"a\\u00e9\\n\\x41\\101\"",
];

const STAGES: &[&str] = &[
    "|= \"e\"",
    "|= `GET` or `level` or \"caf\u{e9}\"",
    "!= \"error\" or `timeout`",
    "|~ `(?i)time.*\\d+`",
    "|~ \"\\\\d{3}|[^a-z]+$\" or `x`",
    "!~ `^\\{`",
    "!~ \"a*?(b|c)+\"",
    "|> \"<_>status=<_>\"",
    "|> `<_> - <_> \"<_>\" <_>` or `<_>ms<_>`",
    "!> \"<_>error<_>\"",
    "|= ip(\"10.0.0.0/8\")",
    "!= ip(\"192.168.4.1-192.168.4.20\") or ip(\"::1\")",
    "|= ip(\"2001:db8::/32\") or `x`",
    "| json",
    "| json method, code=\"status\", path=\"request.path\"",
    "| json deep=\"request[\\\"head.er\\\"].a-b\", first=\"tags[0]\", k=\"tags[1].k\"",
    "| json x=\"a[18446744073709551615]\"",
    "| logfmt",
    "| logfmt --strict",
    "| logfmt --keep-empty",
    "| logfmt --strict --keep-empty took, n=\"status\"",
    "| pattern `<ip> - <user> \"<method> <path> <_>\" <status> <_>`",
    "| pattern \"<_>n=<n> <rest>\"",
    "| regexp \"(?P<word>\\\\w+)\\\\s+(?P<n>-?\\\\d+)\"",
    "| regexp `(?P<x>.*)(?P<app>e*)`",
    "| unpack",
    "| decolorize",
    "| extract()",
    "| extract() | status >= 500",
    "| search \"TIMEOUT OR get -level:error\"",
    "| search `status:>=500 OR took:<1s (user:a* OR \"all good\")`",
    "| search `7F3A09C2D41BE865 OR caf\u{c9}*open OR @pattern:\"<_>n=<_>\"`",
    "| search \"\"",
    "| search=\"x\" | extract!=\"x\"",
    "| n > 1",
    "| n >= 0.5 and status < 500",
    "| status == 200 or n != -2",
    "| took > 1s",
    "| took <= 1h30m2s, size > 1KB",
    "| size >= 1.5MiB or size < 512B",
    "| (n > 1 or (took > 1s and level=\"error\")) and app=~\".+\"",
    "| ip = ip(\"10.0.0.0/16\")",
    "| ip != ip(\"::1\") or user=~`a.*`",
    "| level=\"error\" | status!=\"\"",
    "| __error__=\"\"",
    "| __error__!=\"JSONParserErr\"",
    "| __error__=~\".*Err\" | __error_details__!=\"\"",
    "| app_extracted=~\".*\"",
    "| n > 1e308 or n < -1e308",
    "| n == NaN",
    "| line_format \"{{.method}} {{.path}}\"",
    "| line_format `{{ range $i, $e := fromJson __line__ }}{{ $i }}={{ $e }},{{ end }}`",
    "| line_format `{{ if eq .level \"error\" }}E{{ else if gt (int .n) 2 }}N{{ else }}{{ __line__ | trunc 8 }}{{ end }}`",
    "| line_format `{{ with .user }}{{ . | upper | repeat 3 }}{{ else }}-{{ end }}`",
    "| line_format `{{ repeat 1000 __line__ | repeat 1000 }}`",
    "| line_format `{{ printf \"%5.2f|%-10s|%q|%x|%v|%08d|%t\" .n .user .msg .path .status 7 true }}`",
    "| line_format `{{ printf \"%*d %[3]v %[9]v %999999999d\" 5 6 7 }}`",
    "| line_format `{{ __line__ | regexReplaceAll \"(e)(.)\" \"${2}$1\" | replace \"a\" \"bb\" | substr -1 20 }}`",
    "| line_format `{{ substr 3 1 __line__ }}{{ substr -9 -1 __line__ }}{{ trunc -4 __line__ }}`",
    "| line_format `{{ div 7 (sub 2 2) }}`",
    "| line_format `{{ mod 7 0 }}{{ add 9223372036854775807 1 }}{{ mul 9223372036854775807 2 }}`",
    "| line_format `{{ addf 1e308 1e308 }}{{ divf 1 0 }}{{ round 1.55555 99 }}{{ floor .n }}{{ ceil \"x\" }}`",
    "| line_format `{{ float64 .n | int }}{{ int \"1e30\" }}{{ max 1 2 3 }}{{ minf 1.5 .n }}`",
    "| line_format `{{ date \"2006-01-02T15:04:05.000Z07:00\" __timestamp__ }}{{ now | unixEpoch }}`",
    "| line_format `{{ toDateInZone \"2006-01-02\" \"Europe/London\" \"2023-03-26\" | unixEpochNanos }}`",
    "| line_format `{{ unixToTime .n }}{{ unixToTime \"99999999999999999999\" }}{{ __timestamp__ | unixEpochMillis }}`",
    "| line_format `{{ duration .took }}{{ duration_seconds \"1h\" }}{{ bytes .size }}`",
    "| line_format `{{ b64enc __line__ | b64dec }}{{ urlencode .path | urldecode }}{{ sha256sum \"x\" }}`",
    "| line_format `{{ count \"e\" __line__ }}{{ hasPrefix \"{\" __line__ }}{{ contains \"a\" __line__ }}`",
    "| line_format `{{ indent 4 __line__ }}{{ nindent 9999 \"x\" }}{{ alignLeft 20 .user }}{{ alignRight 5 .path }}`",
    "| line_format `{{ default \"none\" .missing | title | trimSuffix \"e\" | trimAll \"no\" }}`",
    "| line_format `{{ index (fromJson __line__) \"request\" \"path\" }}{{ (fromJson __line__).tags }}`",
    "| line_format `{{ define \"T\" }}{{ template \"T\" . }}{{ end }}{{ template \"T\" . }}`",
    "| line_format `{{ $x := 1 }}{{ range fromJson \"[1,2,3]\" }}{{ $x = add $x . }}{{ break }}{{ end }}{{ $x }}`",
    "| line_format `{{- /* note */ -}} {{ \"a\\\"b\" | quote }} {{ 'x' }} {{ 0x1F }} {{ 1_000 }} {{ nil }}`",
    "| line_format `{{ not (and .level (or .user .missing)) }}{{ len __line__ }}{{ slice __line__ 1 3 }}`",
    "| label_format app2=app, n2=`{{ .n }}{{ .app }}`",
    "| label_format app=level, level=app",
    "| label_format __error__=\"x\"",
    "| label_format x=\"{{ __line__ }}\" | line_format \"{{ .x }}{{ .x }}\"",
    "| drop level, __error__, user=\"\"",
    "| drop app=~\"a.*\", n!=\"1\"",
    "| keep app, level, n=~\".+\"",
    "| keep missing",
    "| unwrap n",
    "| unwrap duration(took)",
    "| unwrap duration_seconds(took) | __error__=\"\"",
    "| unwrap bytes(size) | __error__=\"\"",
    "| unwrap status",
    "# a note\n",
    "|= \"\"",
    "|~ `` or ``",
    "| pattern `<_>`",
    "| a:b=\"x\"",
    "| json | logfmt | unpack | json",
    "| trace=`t1` or trace=`t2`",
    "| detected_level!=\"x\"",
    "| regexp `(?P<a>(?P<b>(a|b|ab)*)*)c`",
    "|~ `(a{1,50}){1,50}`",
];

const RANGES: &[&str] = &[
    "rate",
    "rate_counter",
    "count_over_time",
    "bytes_over_time",
    "bytes_rate",
    "sum_over_time",
    "avg_over_time",
    "min_over_time",
    "max_over_time",
    "first_over_time",
    "last_over_time",
    "stddev_over_time",
    "stdvar_over_time",
    "quantile_over_time",
    "absent_over_time",
];

const AGGREGATES: &[&str] =
    &["sum", "avg", "min", "max", "count", "stddev", "stdvar", "topk", "bottomk", "approx_topk", "sort", "sort_desc"];

const GROUPINGS: &[&str] = &[
    "",
    "by (app)",
    "by (app, level)",
    "by ()",
    "without (level)",
    "without ()",
    "by (format)",
    "by (missing, user)",
    "by (app,)",
];

const OPERATORS: &[&str] = &[
    "+",
    "-",
    "*",
    "/",
    "%",
    "^",
    "==",
    "!=",
    ">",
    ">=",
    "<",
    "<=",
    "> bool",
    "== bool",
    "and",
    "or",
    "unless",
    "and on (app)",
    "or ignoring (level)",
    "+ on (app)",
    "/ ignoring (level) group_left",
    "* on (app) group_right (level)",
    "- on () group_left (format)",
    "UNLESS on ()",
    "> bool on (app)",
    "%",
    "^ -1 ^",
    "and bool",
];

const WINDOWS: &[&str] = &[
    "1m",
    "5m",
    "1h",
    "10s",
    "1ns",
    "1h30m",
    "1.5m",
    "292y",
    "300y",
    "0s",
    "7d",
    "1w2d3h4m5s6ms7us8ns",
    "5",
    "1us",
    "1\u{b5}s",
    "9223372036854775807ns",
    "00001m",
    "1e3s",
];

const NUMBERS: &[&str] = &[
    "0",
    "1",
    "2",
    "0.5",
    "-1",
    "1e3",
    "1e308",
    "1e-320",
    "0x1F",
    "+3",
    "100",
    "4294967295",
    "4294967296",
    "1.5",
    ".5",
    "5.",
    "1e999",
    "-0",
    "9007199254740993",
    "00",
];

/// Tokens that mutations insert: keywords, operators, quotes, escapes and units.
const TOKENS: &[&str] = &[
    "{",
    "}",
    "(",
    ")",
    "[",
    "]",
    "|",
    "|=",
    "|~",
    "!=",
    "!~",
    "|>",
    "!>",
    "=",
    "==",
    "=~",
    ">=",
    "<=",
    ">",
    "<",
    "+",
    "-",
    "*",
    "/",
    "%",
    "^",
    ",",
    "\"",
    "`",
    "'",
    "\\",
    "\\u",
    "\\x",
    "\\777",
    "#",
    "\n",
    "\r",
    "\t",
    " ",
    "\u{a0}",
    "\u{0}",
    "\u{feff}",
    "\u{10ffff}",
    "\u{e9}",
    "and ",
    "or ",
    "unless ",
    "by ",
    "without ",
    "on ",
    "ignoring ",
    "group_left ",
    "group_right ",
    "bool ",
    "offset ",
    "unwrap ",
    "json ",
    "logfmt ",
    "pattern ",
    "regexp ",
    "unpack ",
    "decolorize ",
    "search ",
    "extract()",
    "line_format ",
    "label_format ",
    "drop ",
    "keep ",
    "ip(",
    "duration(",
    "bytes(",
    "vector(",
    "label_replace(",
    "rate(",
    "sum(",
    "topk(",
    "count_over_time(",
    "--strict ",
    "--keep-empty ",
    "5m",
    "1KB",
    "1.5MiB",
    "0x",
    "1e",
    "NaN",
    "Inf",
    "{{",
    "}}",
    "{{.",
    "__error__",
    "__line__",
    "<_>",
    "<a>",
    "(?P<a>",
    "(?i)",
    "$",
    "((((",
    "-(",
];

fn join(mutator: &mut Mutator, from: &[&str], least: usize, most: usize, between: &str) -> String {
    let count = least + mutator.below(most - least + 1);
    let picked: Vec<&str> = (0..count).map(|_| mutator.pick(from)).collect();
    picked.join(between)
}

fn logs(mutator: &mut Mutator) -> String {
    let matchers = if mutator.one_in(3) { join(mutator, MATCHERS, 1, 3, ", ") } else { "app=~\".+\"".to_owned() };
    let most = if mutator.one_in(5) { 9 } else { 4 };
    let stages = join(mutator, STAGES, 0, most, " ");
    format!("{{{matchers}}} {stages}")
}

fn range(mutator: &mut Mutator) -> String {
    let op = mutator.pick(RANGES);
    let logs = logs(mutator);
    // Most range aggregations need an `unwrap`.
    let unwrap = match op {
        "count_over_time" | "bytes_over_time" | "bytes_rate" => "",
        "rate" | "absent_over_time" if mutator.one_in(2) => "",
        _ if mutator.one_in(20) => "",
        _ => mutator.pick(&[
            "| unwrap n",
            "| unwrap n | __error__=``",
            "| unwrap duration(took)",
            "| unwrap bytes(size)",
        ]),
    };
    let window = if mutator.one_in(3) { mutator.pick(WINDOWS) } else { mutator.pick(&WINDOWS[..4]) };
    let offset = if mutator.one_in(8) {
        format!(" offset {}{}", mutator.pick(&["", "-"]), mutator.pick(WINDOWS))
    } else {
        String::new()
    };
    let quantile = if op == "quantile_over_time" { format!("{}, ", mutator.pick(NUMBERS)) } else { String::new() };
    let grouping = if mutator.one_in(5) { mutator.pick(GROUPINGS) } else { "" };
    format!("{op}({quantile}{logs}{unwrap} [{window}]{offset}) {grouping}")
}

fn metric(mutator: &mut Mutator, depth: usize) -> String {
    match mutator.below(if depth == 0 { 4 } else { 10 }) {
        0..=3 => range(mutator),
        4..=6 => {
            let op = mutator.pick(AGGREGATES);
            let (grouping, inner) = (mutator.pick(GROUPINGS), metric(mutator, depth - 1));
            let number = if op.contains("topk") || op == "bottomk" { "2, " } else { "" };
            if op.starts_with("sort") { format!("{op}({inner})") } else { format!("{op} {grouping} ({number}{inner})") }
        }
        7 => {
            let (left, op) = (metric(mutator, depth - 1), mutator.pick(OPERATORS));
            let right = if mutator.one_in(3) { mutator.pick(NUMBERS).to_owned() } else { metric(mutator, depth - 1) };
            format!("({left}) {op} {right}")
        }
        8 => {
            let inner = metric(mutator, depth - 1);
            let (to, with, from) =
                (mutator.pick(&["x", "app", "__name__"]), mutator.pick(&["$1", "${a}-$0", "", "$9"]), "level");
            let regex = mutator.pick(&["(.*)", "(?P<a>e).*", "", "x{1000}"]);
            format!("label_replace({inner}, \"{to}\", \"{with}\", \"{from}\", \"{regex}\")")
        }
        _ => format!("vector({})", mutator.pick(NUMBERS)),
    }
}

/// Generates a query that is usually valid.
pub(super) fn generate(mutator: &mut Mutator) -> String {
    match mutator.below(3) {
        0 => generate::query(&mut SimRng::new(mutator.next_u64(), "fuzz")).query.to_string(),
        1 => logs(mutator),
        _ => metric(mutator, 3),
    }
}

fn expression(mutator: &mut Mutator) -> String {
    let lines: Vec<&str> = EXPRESSIONS.lines().filter(|line| !line.is_empty() && !line.starts_with('#')).collect();
    mutator.pick(&lines).replace('\u{2424}', "\n")
}

fn base(mutator: &mut Mutator, corpus: &[Vec<u8>]) -> String {
    match mutator.below(if corpus.is_empty() { 4 } else { 6 }) {
        0..=2 => generate(mutator),
        3 => expression(mutator),
        _ => String::from_utf8_lossy(&corpus[mutator.below(corpus.len())]).into_owned(),
    }
}

/// Mutates a query at token granularity.
fn mutate_tokens(mutator: &mut Mutator, text: &str) -> String {
    let mut parts: Vec<&str> = Vec::new();
    let mut rest = text;
    while !rest.is_empty() {
        let word = |c: char| c.is_alphanumeric() || matches!(c, '_' | '.' | ':');
        let first = rest.chars().next().map_or(0, char::len_utf8);
        let end = if rest.starts_with(word) { rest.find(|c| !word(c)).unwrap_or(rest.len()) } else { first };
        let (part, after) = rest.split_at(end);
        parts.push(part);
        rest = after;
    }
    for _ in 0..1 + mutator.below(3) {
        let at = mutator.below(parts.len() + 1);
        let other = mutator.below(parts.len().max(1));
        match mutator.below(6) {
            0 => parts.insert(at, mutator.pick(TOKENS)),
            1 if at < parts.len() => drop(parts.remove(at)),
            2 if at < parts.len() => parts[at] = mutator.pick(TOKENS),
            3 if at < parts.len() => parts.swap(at, other),
            4 if at < parts.len() => {
                let number = mutator.one_in(2);
                parts[at] = if number { mutator.pick(NUMBERS) } else { mutator.pick(WINDOWS) };
            }
            _ if other < parts.len() => {
                let count = (1 + mutator.below(6)).min(parts.len() - other);
                let times = if mutator.one_in(10) { mutator.below(200) } else { 1 };
                let piece = parts[other..other + count].repeat(times.min(INPUT_BYTES_MAX / 16));
                parts.splice(at..at, piece);
            }
            _ => {}
        }
    }
    let mut damaged = parts.concat();
    let mut end = damaged.len().min(INPUT_BYTES_MAX);
    while !damaged.is_char_boundary(end) {
        end -= 1;
    }
    damaged.truncate(end);
    damaged
}

fn mutate_bytes(mutator: &mut Mutator, text: &str, other: &str) -> String {
    let mut bytes = text.as_bytes().to_vec();
    let words: Vec<&[u8]> = TOKENS.iter().map(|word| word.as_bytes()).collect();
    mutator.mutate(&mut bytes, &words, &[other.as_bytes()]);
    String::from_utf8_lossy(&bytes).into_owned()
}

/// Generates a deeply nested query.
fn nested(mutator: &mut Mutator) -> String {
    let most = if mutator.one_in(4) { 3_000 } else { 140 };
    let times = 1 + mutator.below(most);
    let (open, middle, close) = match mutator.below(9) {
        0 => ("(", "vector(1)", ")"),
        1 => ("sum(", "rate({app=\"api\"}[1m])", ")"),
        2 => ("(", "{app=\"api\"}", ")"),
        3 => ("1 ^ ", "1", ""),
        4 => ("(1 - ", "1", ")"),
        5 => ("{app=\"api\"} | (", "n > 1", ")"),
        6 => ("n > 1 and (", "n > 1", ") or n < 2"),
        7 => ("{app=\"api\"} |~ \"", "(a", ")\""),
        _ => ("{app=\"api\"} | line_format `{{", "if .x", "}}{{end}}`"),
    };
    let prefix = if open.starts_with("n >") { "{app=\"api\"} | " } else { "" };
    let mut close = close.repeat(times);
    if mutator.one_in(5) {
        close.truncate(mutator.below(close.len() + 1));
    }
    let mut text = format!("{prefix}{}{middle}{close}", open.repeat(times));
    text.truncate(INPUT_BYTES_MAX);
    text
}

/// Generates a query, usually mutated. Returns the kind of input and the text.
pub(super) fn text(mutator: &mut Mutator, corpus: &[Vec<u8>]) -> (&'static str, String) {
    let base = base(mutator, corpus);
    match mutator.below(10) {
        0 | 1 => ("generated", base),
        2..=5 => ("mutated tokens", mutate_tokens(mutator, &base)),
        6..=8 => {
            let other = generate(mutator);
            ("mutated bytes", mutate_bytes(mutator, &base, &other))
        }
        _ => ("nested", nested(mutator)),
    }
}

/// Generates a query, usually mutated, and records it as the current fuzz input.
pub(super) fn recorded_text(mutator: &mut Mutator, current_input: &mut CurrentFuzzInput, corpus: &[Vec<u8>]) -> String {
    let (kind, text) = text(mutator, corpus);
    current_input.input(kind, text.as_bytes());
    text
}
