//! Fuzzes the parser of plain searches.
//!
//! An error must point to a position in the text. A search that parses must survive being printed as `| search "..."` and parsed again,
//! must compile, and must give the same result on sealed and unsealed records.

use millpond_core::limits::QUERY_TEXT_BYTES_MAX;
use millpond_core::query::ast::{LogQlExpr, PipelineStage};
use millpond_core::query::plan::{self, Query, RangeParameters, SortDirection};
use millpond_core::query::search;

use super::data_set::{self, CachedDataSet, LENGTH, START};
use super::mutator::Mutator;
use super::{CurrentFuzzInput, FuzzTargetResult, evaluator, parser};
use crate::generator::SimRng;
use crate::reference::generate;

/// Terms of every kind, and text that resembles syntax.
const TERMS: &[&str] = &[
    "timeout",
    "GET",
    "CAF\u{c9}",
    "\"all good\"",
    r#""a \"b\" c:\\d""#,
    "time*read*10",
    "7F3A09C2D41BE865",
    "4bf92f3577b34da6a3ce929d0e0e4736",
    "app:api",
    "user:\"Alice\"",
    "path:/api/*",
    "request.path:=\"/health\"",
    "trace:*",
    "user:\"\"",
    "status:>=500",
    "status!=200",
    "n<=-1e308",
    "took:>1.5s",
    "size:<20KB",
    "level:error",
    "level:>=warn",
    "service:web",
    "__error__:*",
    "__tenant_id__:t",
    "@pattern:\"<_>status=<_>\"",
    "https://a.example/?q=(1)",
    "List<String>",
    "\"status\":500",
    "--force",
    "f(x)",
    "503",
    "message:*a*",
    r#"path:~"^/[\w-.]+""#,
    "ip:ip(10.0.0.0/8)",
    "status IN (500, 502)",
    "n:{1 TO *]",
    "/a.*b/",
    "| head 5",
];
const SEPARATORS: &[&str] = &[" ", " ", " ", " OR ", " AND ", " -", " NOT ", " (", ") ", " -(", ") OR ", "\n"];
/// Tokens that mutations insert.
const TOKENS: &str = "( ) \" \\ \\\" * ** - -- : := :> :<= = != > < @ @pattern: <_> <#> <*> [ ] TO “ ” OR AND level: service: // ` # . _ 0 1e999 \
                      NaN inf 9223372036854775808ns 16EiB \t \n \0 \u{a0} \u{2028} \u{130} \u{212a} \u{df} \u{3c2} \u{10ffff}";

pub(super) fn run(
    number: u64,
    mutator: &mut Mutator,
    data_sets: &mut Option<CachedDataSet>,
    corpus: &[Vec<u8>],
    current_input: &mut CurrentFuzzInput,
) -> FuzzTargetResult {
    let (kind, text) = text(mutator, corpus);
    current_input.input(kind, text.as_bytes());
    // A search has the signs, quotes and brackets of a line with pairs.
    let has_empty = |name| search::pairs::any_value(&text, name, &mut |readings| readings.contains(&""));
    if ["user", "status", "message"].into_iter().any(has_empty) {
        return Err("the text has an empty value when it is read as a line".to_owned());
    }
    if let Some(rewrite) = search::rewrite::rewrite(&text) {
        search::parse(&rewrite.search)
            .map_err(|error| format!("the rewrite {:?} is invalid: {error}", rewrite.search))?;
    }
    let parsed = match search::parse(&text) {
        Ok(parsed) => parsed,
        Err(error) => return parser::check_error_position(&text, &error).map(|()| false),
    };
    let mut logs = search::log_query(&text).map_err(|error| format!("the search has no log query: {error}"))?;
    if let [PipelineStage::Search(stored)] = &logs.stages[..]
        && search::parse(stored).as_ref() != Ok(&parsed)
    {
        return Err(format!("the log query has the search {stored:?}, which has another meaning"));
    }
    if search::highlights(&logs).iter().any(String::is_empty) {
        return Err("an empty text is highlighted".to_owned());
    }
    // Not every fuzzed stream has a service.
    "app".clone_into(&mut logs.matchers[0].name);
    logs.stages = vec![PipelineStage::Search(text)];
    let expr = LogQlExpr::Logs(logs);
    let printed = expr.to_string();
    let counted = format!("sum by (app) (count_over_time({printed} [1h]))");
    // Quoting can make a search longer than a query may be.
    if counted.len() > QUERY_TEXT_BYTES_MAX {
        return Ok(true);
    }
    let again = plan::parse(&printed);
    if again.as_ref() != Ok(&expr) {
        return Err(format!("the search prints as {printed:?}, which parses as {again:?}"));
    }
    let (start, end) = (START, START + LENGTH);
    let query = if mutator.one_in(2) {
        Query::range(
            &printed,
            RangeParameters { start, end, step: None, limit: None, direction: SortDirection::Backward },
        )
    } else {
        Query::instant(&counted, end)
    };
    let query = query.map_err(|error| format!("the search does not compile: {error}"))?;
    match evaluator::compare_layouts(&query, data_set::data_set_for(data_sets, number), true)? {
        Some(error) => Err(format!("the search fails: {error}")),
        None => Ok(true),
    }
}

/// Generates a search, usually mutated. Returns the kind of input and the text.
fn text(mutator: &mut Mutator, corpus: &[Vec<u8>]) -> (&'static str, String) {
    let base = match mutator.below(if corpus.is_empty() { 4 } else { 6 }) {
        0 => generate::any_search(&mut SimRng::new(mutator.next_u64(), "fuzz")),
        1..=3 => terms(mutator),
        _ => String::from_utf8_lossy(&corpus[mutator.below(corpus.len())]).into_owned(),
    };
    let tokens: Vec<&str> = TOKENS.split(' ').chain([" "; 8]).collect();
    match mutator.below(10) {
        0 | 1 => ("generated", base),
        2..=6 => {
            let (mut bytes, other) = (base.into_bytes(), terms(mutator));
            let tokens: Vec<&[u8]> = tokens.iter().map(|token| token.as_bytes()).collect();
            mutator.mutate(&mut bytes, &tokens, &[other.as_bytes()]);
            ("mutated bytes", String::from_utf8_lossy(&bytes).into_owned())
        }
        7 | 8 => {
            let token = |_| if mutator.one_in(4) { mutator.pick(TERMS) } else { mutator.pick(&tokens) };
            ("tokens", (0..12).map(token).collect())
        }
        _ => {
            let most = if mutator.one_in(4) { 3_000 } else { 140 };
            let open = mutator.pick(&["(", "-(", "NOT ", "NOT (", "(a OR ", "(e ", "e*", "n:*1*"]);
            ("nested", format!("{}{base}{}", open.repeat(mutator.below(most)), ")".repeat(mutator.below(most))))
        }
    }
}

fn terms(mutator: &mut Mutator) -> String {
    let mut text = mutator.pick(TERMS).to_owned();
    for _ in 0..mutator.below(5) {
        text.extend([mutator.pick(SEPARATORS), mutator.pick(TERMS)]);
    }
    text
}
