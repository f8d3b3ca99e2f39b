//! Generates stream selectors and log pipelines.

use millpond_core::query::ast::{
    CompareOp, DropKeepSelector, FilterOperand, LabelAssignmentValue, LabelExtraction, LabelFilter, LabelFormat,
    LabelMatchOp, LineFilter, LineFilterOp, LogExpr, Matcher, PipelineStage,
};

use super::constructs;
use crate::generator::SimRng;

const SECOND: i64 = 1_000_000_000;

/// Label names, and values to match them against.
const TEXTS: [(&str, &[&str]); 6] = [
    ("method", &["GET", "P.*", "GET|POST", "PUT"]),
    ("status", &["200", "4..", r"\d+", "500"]),
    ("level", &["info", "err.*|info", "", ".*"]),
    ("app", &["api", "w.+", "(?i)API"]),
    ("msg", &["all good", r".*\d+.*", "caf..*"]),
    ("__error__", &["", "", "JSONParserErr", ".+Err"]),
];

/// Stream labels and metadata fields, and values to match them against.
const STORED: [(&str, &[&str]); 4] = [
    ("trace", &["t1", "t2", "t.", ""]),
    ("app_extracted", &["inner", "", ".*"]),
    ("level", &["info", "error", ""]),
    ("app", &["api", "w.*"]),
];

/// The line format that a query is written for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum TargetLineFormat {
    Json,
    Logfmt,
    Plain,
    Packed,
}

impl TargetLineFormat {
    pub(super) fn random(rng: &mut SimRng) -> Self {
        *rng.pick(&[Self::Json, Self::Json, Self::Logfmt, Self::Logfmt, Self::Plain, Self::Packed])
    }

    fn name(self) -> &'static str {
        match self {
            Self::Json => "json",
            Self::Logfmt => "logfmt",
            Self::Plain => "plain",
            Self::Packed => "packed",
        }
    }
}

pub(super) fn matcher(name: &str, op: LabelMatchOp, value: &str) -> Matcher {
    Matcher { name: name.to_owned(), op, value: value.to_owned() }
}

/// Generates a log query: optional filters, usually a parser, and a few arbitrary stages.
pub(super) fn logs(rng: &mut SimRng, kind: TargetLineFormat) -> LogExpr {
    let mut stages = leading_filters(rng);
    if !rng.one_in(5) {
        stages.extend(parser(rng, kind));
    }
    for _ in 0..rng.below(4) {
        stages.push(random_stage(rng, kind));
    }
    LogExpr { matchers: selector(rng, kind), stages: remove_ambiguous_filters(stages) }
}

/// Removes negative line filters that would be parsed as a matcher on the last label of a preceding `drop` or `keep`.
fn remove_ambiguous_filters(mut stages: Vec<PipelineStage>) -> Vec<PipelineStage> {
    let mut open = false;
    stages.retain(|stage| {
        let negative = matches!(stage, PipelineStage::Filter(filter) if [LineFilterOp::NotContains, LineFilterOp::NotMatches].contains(&filter.op));
        let stays = !(open && negative);
        if stays {
            open = matches!(stage, PipelineStage::Drop(choices) | PipelineStage::Keep(choices) if matches!(choices.last(), Some(DropKeepSelector::Name(_))));
        }
        stays
    });
    stages
}

/// Generates a log query with a parser, as the input of a metric query. Most of its records have no error.
pub(super) fn parsed(rng: &mut SimRng, kind: TargetLineFormat) -> LogExpr {
    let mut stages = leading_filters(rng);
    stages.extend(parser(rng, kind));
    if rng.one_in(3) {
        stages.push(PipelineStage::Labels(filter(rng, 1)));
    }
    if rng.one_in(6) {
        stages.push(random_stage(rng, kind));
    }
    LogExpr { matchers: selector(rng, kind), stages: remove_ambiguous_filters(stages) }
}

fn selector(rng: &mut SimRng, kind: TargetLineFormat) -> Vec<Matcher> {
    let name = kind.name();
    let mut matchers = vec![match rng.below(6) {
        0 => matcher("format", LabelMatchOp::Matches, &format!("{}.*", &name[..2])),
        1 => matcher("format", LabelMatchOp::Matches, &format!("{name}|none")),
        _ => matcher("format", LabelMatchOp::Equal, name),
    }];
    match rng.below(10) {
        0 => matchers.push(matcher("app", LabelMatchOp::NotEqual, "web")),
        1 => matchers.push(matcher("app", LabelMatchOp::NotMatches, "w.b")),
        2 => matchers.push(matcher("level", LabelMatchOp::NotEqual, "")),
        3 => matchers.push(matcher("level", LabelMatchOp::NotMatches, r"\d+|err\w+")),
        4 => matchers.push(matcher("level", LabelMatchOp::Equal, "")),
        5 => return vec![matcher("format", LabelMatchOp::Matches, ".+")],
        _ => {}
    }
    matchers
}

fn leading_filters(rng: &mut SimRng) -> Vec<PipelineStage> {
    let count = *rng.pick(&[0, 0, 0, 1, 1, 1, 2]);
    let mut stages: Vec<PipelineStage> = (0..count).map(|_| PipelineStage::Filter(line_filter(rng))).collect();
    if rng.one_in(8) {
        stages.push(PipelineStage::Labels(stored(rng)));
    }
    stages
}

/// Generates a filter on stream labels or metadata, which does not need the line.
fn stored(rng: &mut SimRng) -> LabelFilter {
    let one = |rng: &mut SimRng| {
        let (name, values) = *rng.pick(&STORED);
        LabelFilter::Text(matcher(name, *rng.pick(&LabelMatchOp::ALL), super::pick_str(rng, values)))
    };
    let first = one(rng);
    if rng.one_in(2) { LabelFilter::Or(Box::new(first), Box::new(one(rng))) } else { first }
}

/// Returns the search strings for a line filter operator.
fn texts(op: LineFilterOp) -> &'static [&'static str] {
    match op {
        LineFilterOp::Contains => &[
            "GET",
            "1",
            "method",
            "ms",
            "10.0",
            "e",
            "200 took=250ms size=512",
            "n=1 ip=19",
            "0.7",
            "v2/users/7",
            "\"",
            " n=1",
            "7f3a09c2d4",
            "request 5c9",
            "0d2",
            "a09c2d41be8",
            "st 7f3a09c2d41be865 f",
            "msg=\"request",
            "\"path\":\"/api/v",
            "users/7\",\"id",
            "\"GET /api",
            " HTTP/1.1\" ",
            "failed\"",
        ],
        LineFilterOp::NotContains => &[
            "PUT",
            "404",
            "twice",
            "this is",
            "nowhere",
            "n=12 ip=10",
            "1.2.3",
            "2,\"took\":\"50",
            "2.3\"",
            "c2d41be865ff7",
        ],
        LineFilterOp::Matches => &[
            r"\d+ms",
            "(?i)get|post",
            r"\bn\b",
            r"status.*200",
            "time.*second",
            r"open at \d+ \d",
            r"a\sb|7",
            "[0-9]s",
            r"users/\d+",
            "(GET|POST) /api/v2",
            r"took=(500|125)ms|\b700\b",
            r"from (10)+\.1",
            r"status=[^2]",
            r"while reading from [^1]",
            r#""(GET|POST) /[a-z]+"#,
            r#"msg="(time|request \w+ f)"#,
            r#"path":"/api/v\d"#,
            r"request [0-9a-f]{16} failed",
        ],
        LineFilterOp::NotMatches => {
            &[r"\w+ is open", "P[UO]T", "(?i)TIMEOUT", r"\d \d$", r"a\sb", r"status=[^2]", r#""PO\w+ /api/v2"#]
        }
        LineFilterOp::Pattern => &["<_>GET<_>", "<_>method<_>200<_>", "<_>m<_>s<_>", "<_> n=<_> <_>"],
        LineFilterOp::NotPattern => &["<_>PUT<_>404<_>", "<_>nowhere<_>", "<_>twice<_>cat<_>"],
    }
}

fn line_filter(rng: &mut SimRng) -> LineFilter {
    let op = match rng.below(10) {
        0..=3 => LineFilterOp::Contains,
        4 | 5 => LineFilterOp::Matches,
        _ => *rng.pick(&LineFilterOp::ALL),
    };
    let positive = matches!(op, LineFilterOp::Contains | LineFilterOp::Matches | LineFilterOp::Pattern);
    let texts = texts(op);
    if matches!(op, LineFilterOp::Contains | LineFilterOp::NotContains) && rng.one_in(5) {
        let ranges: &[&str] = if positive {
            &["10.0.0.0/8", "192.168.4.0-192.168.4.255", "::/0", "0.0.0.0/0"]
        } else {
            &["10.0.0.1", "192.168.4.5/16", "2001:db8::1-2001:db8::8"]
        };
        return LineFilter { op, alternatives: vec![FilterOperand::Ip((*rng.pick(ranges)).to_owned())] };
    }
    let count = match rng.below(8) {
        0 => 2,
        1 => rng.between(3, 12),
        _ => 1,
    };
    let mut alternatives: Vec<FilterOperand> =
        (0..count).map(|_| FilterOperand::Text((*rng.pick(texts)).to_owned())).collect();
    if matches!(op, LineFilterOp::Matches | LineFilterOp::NotMatches) {
        // Use at most two alternatives, because the query engine limits the number of regular expressions per query.
        alternatives.truncate(2);
    }
    LineFilter { op, alternatives }
}

fn extraction(label: &str, expression: &str) -> LabelExtraction {
    LabelExtraction { label: label.to_owned(), expression: expression.to_owned() }
}

fn fields(rng: &mut SimRng, from: &[(&str, &str)]) -> Vec<LabelExtraction> {
    let mut all: Vec<&(&str, &str)> = from.iter().collect();
    all = rng.shuffled(all);
    let count = rng.between(1, 4) as usize;
    all.into_iter().take(count).map(|(label, expression)| extraction(label, expression)).collect()
}

/// Generates the parser stages for a line format, or occasionally for a random one.
fn parser(rng: &mut SimRng, kind: TargetLineFormat) -> Vec<PipelineStage> {
    let kind = if rng.one_in(12) { TargetLineFormat::random(rng) } else { kind };
    let expressions = [
        ("path", "request.path"),
        ("id", r#"request["id"]"#),
        ("deep", r#"request["head.er"]["a-b"]"#),
        ("first", "tags[0]"),
        ("k", "tags[1].k"),
        ("tags", "tags"),
        ("inner", "tags[1]"),
        ("n", "n"),
        ("took", "took"),
        ("status", "status"),
        ("missing", "not.there"),
        ("level", "method"),
        ("ok", "ok"),
    ];
    let keys = [
        ("n", "n"),
        ("took", "took"),
        ("method", "method"),
        ("verb", "method"),
        ("size", "size"),
        ("level", "status"),
        ("flag", "flag"),
        ("missing", "missing"),
        ("text", "msg"),
    ];
    match kind {
        TargetLineFormat::Json if rng.one_in(4) => vec![PipelineStage::Json(fields(rng, &expressions))],
        TargetLineFormat::Json => vec![PipelineStage::Json(Vec::new())],
        TargetLineFormat::Logfmt => {
            let fields = if rng.one_in(4) { fields(rng, &keys) } else { Vec::new() };
            vec![PipelineStage::Logfmt { strict: rng.one_in(4), keep_empty: rng.one_in(4), fields }]
        }
        TargetLineFormat::Plain => vec![match rng.below(8) {
            0 => PipelineStage::Pattern("<ip> - <user> \"<method> <path> <_>\" <status> <took> n=<n> <msg>".to_owned()),
            1 => PipelineStage::Pattern("<ip> - <_> \"<method> <path> HTTP".to_owned()),
            2 => PipelineStage::Pattern("<_> n=<n> <_>".to_owned()),
            3 => PipelineStage::Pattern("10.0.0.1 - <level> <rest>".to_owned()),
            4 => PipelineStage::Regexp(r#""(?P<method>\w+) (?P<path>\S+)"#.to_owned()),
            5 => PipelineStage::Regexp(r"(?P<took>\d[\w.]*s) n=(?P<n>\S+)".to_owned()),
            6 => PipelineStage::Regexp(r"^(?P<ip>[\d.:a-f]+) - (?P<level>\w+)?".to_owned()),
            _ => PipelineStage::Regexp(r"(?P<method>GET|PUT)|(?P<status>\b\d{3}\b)".to_owned()),
        }],
        TargetLineFormat::Packed if rng.one_in(3) => vec![PipelineStage::Unpack],
        TargetLineFormat::Packed => {
            vec![PipelineStage::Unpack, PipelineStage::Logfmt { strict: false, keep_empty: false, fields: Vec::new() }]
        }
    }
}

/// Generates a stage that is valid at any position.
fn random_stage(rng: &mut SimRng, kind: TargetLineFormat) -> PipelineStage {
    match rng.below(19) {
        0..=4 => PipelineStage::Labels(filter(rng, 2)),
        5..=7 => PipelineStage::LineFormat(constructs::template(rng)),
        8..=11 => PipelineStage::LabelFormat(formats(rng)),
        12 => PipelineStage::Drop(choices(rng)),
        13 | 14 => PipelineStage::Keep(choices(rng)),
        15 => PipelineStage::Decolorize,
        16 => PipelineStage::Filter(line_filter(rng)),
        _ => parser(rng, kind).swap_remove(0),
    }
}

fn formats(rng: &mut SimRng) -> Vec<LabelFormat> {
    let format = |label: &str, source| LabelFormat { label: label.to_owned(), source };
    let rename = |from: &str| LabelAssignmentValue::Rename(from.to_owned());
    match rng.below(6) {
        0 => vec![format("verb", rename("method"))],
        1 => vec![format("service", rename("app")), format("shape", rename("format"))],
        2 => vec![format("level", rename("status"))],
        3 => vec![
            format("made", LabelAssignmentValue::Template(constructs::template(rng))),
            format("code", rename("status")),
        ],
        4 => vec![format("app", LabelAssignmentValue::Template("{{.app}}-{{.method}}".to_owned()))],
        _ => vec![format("made", LabelAssignmentValue::Template(constructs::template(rng)))],
    }
}

fn choices(rng: &mut SimRng) -> Vec<DropKeepSelector> {
    let name = |name: &str| DropKeepSelector::Name(name.to_owned());
    let mut choices = Vec::new();
    let names = ["method", "app", "format", "n", "took", "__error__", "msg", "trace", "status", "level"];
    for chosen in rng.shuffled(names.to_vec()).into_iter().take(rng.between(1, 3) as usize) {
        choices.push(match (chosen, rng.below(3)) {
            ("method", _) => DropKeepSelector::Where(matcher("method", *rng.pick(&LabelMatchOp::ALL), "GET")),
            ("level", 0) => DropKeepSelector::Where(matcher("level", LabelMatchOp::Matches, "info|warn")),
            ("status", 0) => DropKeepSelector::Where(matcher("status", LabelMatchOp::NotEqual, "200")),
            _ => name(chosen),
        });
    }
    if choices.contains(&name("__error__")) {
        choices.push(name("__error_details__"));
    }
    choices
}

/// Generates a label filter, nested at most `depth` levels deep.
pub(super) fn filter(rng: &mut SimRng, depth: u32) -> LabelFilter {
    if depth > 0 && rng.one_in(3) {
        let (left, right) = (Box::new(filter(rng, depth - 1)), Box::new(filter(rng, depth - 1)));
        return if rng.one_in(2) { LabelFilter::And(left, right) } else { LabelFilter::Or(left, right) };
    }
    let op = *rng.pick(&CompareOp::ALL);
    match rng.below(10) {
        0..=2 => {
            let op = *rng.pick(&LabelMatchOp::ALL);
            let (name, values) = *rng.pick(&TEXTS);
            LabelFilter::Text(matcher(name, op, super::pick_str(rng, values)))
        }
        3 | 4 => {
            let name = (*rng.pick(&["n", "n", "n", "status", "method"])).to_owned();
            LabelFilter::Number { name, op, value: *rng.pick(&[0.0, 2.0, 3.0, 4.25, 200.0, -2.0]) }
        }
        5 | 6 => {
            let value = *rng.pick(&[SECOND * 3 / 2, SECOND, 60 * SECOND, 250_000_000]);
            LabelFilter::Duration { name: "took".to_owned(), op, value }
        }
        7 | 8 => {
            LabelFilter::Bytes { name: "size".to_owned(), op, value: *rng.pick(&[512, 20_000, 1_536, 700, 2_000_000]) }
        }
        _ => {
            let range = (*rng.pick(&["10.0.0.0/8", "10.0.0.1", "192.168.4.1-192.168.4.9", "2001:db8::/32"])).to_owned();
            LabelFilter::Ip { name: "ip".to_owned(), negative: rng.one_in(2), range }
        }
    }
}
