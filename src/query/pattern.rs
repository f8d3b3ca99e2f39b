//! Matchers and line filters made ready to run. Regular expressions are those of RE2, run in time linear in the text,
//! and are refused when they compile to more than a bound.

use memchr::memmem;
use regex_automata::meta::Regex;
use regex_automata::util::syntax;
use regex_syntax::hir::literal::{Extractor, Literal, Seq};
use regex_syntax::hir::{Hir, HirKind, Look};

use super::ast::{FilterOp, LineFilter, MatchOp, Matcher, Needle as Wanted, Stage};
use super::capture::Capture;
use super::error::{ParseCause, QueryError};
use super::ip::IpRange;
use super::lexer::TextPosition;
use super::re2;
use crate::block::ids::Ids;
use crate::block::picked::Picked;
use crate::block::records::Records;
use crate::block::{BlockError, Judge, Sought};
use crate::label::Labels;
use crate::limits::{REGEX_BYTES_MAX, REGEX_NEST_MAX, REGEX_TEXT_BYTES_MAX, REGEX_TEXTS_MAX};

fn refuse(pattern: &str, why: impl ToString) -> QueryError {
    let cause = ParseCause::Regex { pattern: pattern.to_owned(), why: why.to_string() };
    TextPosition { line: 1, column: 1 }.refuse(cause)
}

/// A text that is not what its filter or stage takes.
pub(super) fn refuse_text(what: &str, text: &str, why: impl ToString) -> QueryError {
    let cause = ParseCause::Text { what: what.to_owned(), text: text.to_owned(), why: why.to_string() };
    TextPosition { line: 1, column: 1 }.refuse(cause)
}

fn hir(pattern: &str, syntax: syntax::Config) -> Result<Hir, QueryError> {
    let rewritten = re2::rewritten(pattern);
    syntax::parse_with(&rewritten, &syntax.nest_limit(REGEX_NEST_MAX)).map_err(|error| {
        // Without the place, which is one in what was rewritten.
        if let regex_syntax::Error::Parse(error) = &error {
            refuse(pattern, error.kind())
        } else if let regex_syntax::Error::Translate(error) = &error {
            refuse(pattern, error.kind())
        } else {
            refuse(pattern, error)
        }
    })
}

fn compile(pattern: &str, hir: &Hir) -> Result<Regex, QueryError> {
    // Each shard compiles for itself. A full automaton takes longer to build than the lazy one loses.
    let config = Regex::config()
        .dfa(false)
        .nfa_size_limit(Some(REGEX_BYTES_MAX))
        .onepass_size_limit(Some(REGEX_BYTES_MAX))
        .hybrid_cache_capacity(REGEX_BYTES_MAX);
    Regex::builder().configure(config).build_from_hir(hir).map_err(|error| refuse(pattern, error))
}

/// A regular expression for lines: it may match anywhere.
pub(super) fn line_regex(pattern: &str) -> Result<Regex, QueryError> {
    compile(pattern, &hir(pattern, syntax::Config::new())?)
}

/// A regular expression for values of labels, as in Prometheus: the whole value must match, and `.` is any character.
pub(super) fn value_regex(pattern: &str) -> Result<Regex, QueryError> {
    let inner = hir(pattern, syntax::Config::new().dot_matches_new_line(true))?;
    compile(pattern, &Hir::concat(vec![Hir::look(Look::Start), inner, Hir::look(Look::End)]))
}

#[derive(Clone, Debug)]
enum Value {
    /// It is one of these.
    Texts(Vec<String>),
    /// It is any but the empty one.
    Some,
    Regex(Regex),
}

/// What a value must be for an expression that compiles slower than it is compared: `a|b`, `.+`.
fn simple(pattern: &str) -> Option<Value> {
    let is_text = |text: &str| text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"_- /:,".contains(&byte));
    match pattern {
        ".+" => Some(Value::Some),
        _ => pattern.split('|').all(is_text).then(|| Value::Texts(pattern.split('|').map(str::to_owned).collect())),
    }
}

/// One matcher, ready to run.
#[derive(Clone, Debug)]
pub struct LabelPattern {
    name: String,
    value: Value,
    /// Whether a match lets the stream pass.
    positive: bool,
}

impl LabelPattern {
    /// Compiles a matcher; a parse error where its regular expression is refused.
    pub fn new(matcher: &Matcher) -> Result<Self, QueryError> {
        let regex = matches!(matcher.op, MatchOp::Matches | MatchOp::NotMatches);
        let value = match (regex, simple(&matcher.value)) {
            (false, _) => Value::Texts(vec![matcher.value.clone()]),
            (true, Some(value)) => value,
            (true, None) => Value::Regex(value_regex(&matcher.value)?),
        };
        let positive = matches!(matcher.op, MatchOp::Equal | MatchOp::Matches);
        Ok(Self { name: matcher.name.clone(), value, positive })
    }

    /// Whether a value passes; an absent label has the empty one.
    pub fn matches(&self, value: &str) -> bool {
        let found = match &self.value {
            Value::Texts(texts) => texts.iter().any(|text| text == value),
            Value::Some => !value.is_empty(),
            Value::Regex(regex) => regex.is_match(value),
        };
        found == self.positive
    }
}

/// The matchers of a selector, ready to run.
#[derive(Clone, Debug, Default)]
pub struct StreamPattern(Vec<LabelPattern>);

impl StreamPattern {
    /// Compiles them all.
    pub fn new(matchers: &[Matcher]) -> Result<Self, QueryError> {
        matchers.iter().map(LabelPattern::new).collect::<Result<_, _>>().map(Self)
    }

    /// Whether a stream passes every matcher.
    pub fn matches(&self, labels: &Labels) -> bool {
        self.0.iter().all(|pattern| pattern.matches(labels.get(&pattern.name).unwrap_or("")))
    }
}

/// Bytes from which on a literal of an expression is worth a search of its own.
const LITERAL_LEAST: usize = 3;

/// Texts of which a line is to hold one, all of a filter together.
#[derive(Clone, Debug)]
struct Texts {
    /// `None`: one of them is empty, and in every line.
    sought: Option<Box<Sought>>,
    /// Whether those that hold one pass.
    positive: bool,
}

impl Texts {
    fn new(texts: Vec<Vec<u8>>, positive: bool) -> Self {
        Self { sought: Sought::new(texts).map(Box::new), positive }
    }

    fn is_in(&self, line: &[u8]) -> bool {
        self.sought.as_ref().is_none_or(|sought| sought.is_in(line))
    }

    /// The one text that every passing line holds.
    fn required(&self) -> Option<&memmem::Finder<'static>> {
        self.sought.as_ref().filter(|_| self.positive).and_then(|sought| sought.alone())
    }

    fn narrow(&self, records: &Records, rows: &mut Picked) -> Result<(), BlockError> {
        match &self.sought {
            Some(sought) => match sought.alone() {
                Some(text) => records.retain(text, self.positive, rows)?,
                None => records.judge(self, rows)?,
            },
            None if self.positive => {}
            None => rows.clear(),
        }
        Ok(())
    }
}

impl Judge for Texts {
    fn texts(&self) -> Option<(&Sought, bool)> {
        self.sought.as_ref().map(|sought| (&**sought, self.positive))
    }

    fn text(&self) -> Option<&memmem::Finder<'_>> {
        None
    }

    fn reach(&self) -> Option<usize> {
        None
    }

    fn line(&self, line: &[u8]) -> bool {
        self.is_in(line) == self.positive
    }

    fn template(&self, _: &[u8]) -> Option<bool> {
        None
    }
}

#[derive(Clone, Debug)]
enum Needle {
    /// With texts that every match holds, and the bytes of the longest match where it is bounded.
    Regex(Regex, Vec<Vec<u8>>, Option<usize>),
    Pattern(Capture),
    Ip(IpRange),
}

impl Needle {
    fn is_in(&self, line: &[u8]) -> bool {
        match self {
            Self::Regex(regex, ..) => regex.is_match(line),
            Self::Pattern(pattern) => pattern.is_match(line),
            Self::Ip(range) => range.is_in_line(line),
        }
    }
}

/// What one alternative of a filter looks for.
enum Alternative {
    Texts(Vec<Vec<u8>>),
    Needle(Needle),
}

impl Alternative {
    fn new(op: FilterOp, wanted: &Wanted) -> Result<Self, QueryError> {
        Ok(match (op, wanted) {
            (FilterOp::Contains | FilterOp::NotContains, Wanted::Text(text)) => {
                Self::Texts(vec![text.as_bytes().to_vec()])
            }
            (FilterOp::Matches | FilterOp::NotMatches, Wanted::Text(text)) => {
                // In lines, unlike in labels, `.` ends at a line break.
                let hir = hir(text, syntax::Config::new())?;
                // An expression that is nothing but texts is found faster as such.
                match texts(&hir) {
                    Some(texts) => Self::Texts(texts),
                    None => {
                        let (regex, longest) = (compile(text, &hir)?, hir.properties().maximum_len());
                        Self::Needle(Needle::Regex(regex, literals(&hir), longest))
                    }
                }
            }
            (FilterOp::Pattern | FilterOp::NotPattern, Wanted::Text(text)) => {
                let pattern = Capture::filter(text).map_err(|why| refuse_text("pattern", text, why))?;
                Self::Needle(Needle::Pattern(pattern))
            }
            (FilterOp::Contains | FilterOp::NotContains, Wanted::Ip(text)) => {
                Self::Needle(Needle::Ip(IpRange::new(text).map_err(|why| refuse_text("ip", text, why))?))
            }
            (FilterOp::Matches | FilterOp::NotMatches | FilterOp::Pattern | FilterOp::NotPattern, Wanted::Ip(text)) => {
                return Err(refuse_text("ip", text, "only |= and != search a line for addresses"));
            }
        })
    }
}

/// A filter that looks for more than texts.
#[derive(Clone, Debug)]
struct LinePattern {
    needles: Vec<Needle>,
    /// Texts that are as good as one of these.
    texts: Option<Texts>,
    positive: bool,
    /// The longest text that every passing line holds, and that all of what makes it pass is near.
    text: Option<memmem::Finder<'static>>,
}

impl LinePattern {
    fn new(needles: Vec<Needle>, texts: Vec<Vec<u8>>, positive: bool) -> Self {
        let texts = (!texts.is_empty()).then(|| Texts::new(texts, positive));
        let mut pattern = Self { needles, texts, positive, text: None };
        let longest = pattern.required().into_iter().max_by_key(Vec::len).filter(|text| !text.is_empty());
        pattern.text = longest.map(|text| memmem::Finder::new(&text).into_owned());
        pattern
    }

    fn matches(&self, line: &[u8]) -> bool {
        let is_in = self.texts.as_ref().is_some_and(|texts| texts.is_in(line))
            || self.needles.iter().any(|needle| needle.is_in(line));
        is_in == self.positive
    }

    /// Texts that every passing line holds.
    fn required(&self) -> Vec<Vec<u8>> {
        match self.needles.as_slice() {
            _ if self.texts.is_some() => Vec::new(),
            [Needle::Pattern(pattern)] if self.positive => vec![pattern.literal().to_vec()],
            [Needle::Regex(_, literals, _)] if self.positive => literals.clone(),
            _ => Vec::new(),
        }
    }
}

/// Matches of an expression in a template that are looked at.
const MATCHES_LOOKED_AT: usize = 4;

/// Whether something was found in a template that no variable takes part in: bytes 0 and 1 stand for them. An expression looks
/// at what is beside a match, but no further than the next character.
fn is_constant(template: &[u8], found: std::ops::Range<usize>) -> bool {
    let around = found.start.saturating_sub(1)..(found.end + 1).min(template.len());
    template[around].iter().all(|byte| *byte > 1) || mutant!(VariableTakenForConstant)
}

impl Judge for LinePattern {
    fn texts(&self) -> Option<(&Sought, bool)> {
        None
    }

    fn text(&self) -> Option<&memmem::Finder<'_>> {
        self.text.as_ref()
    }

    fn reach(&self) -> Option<usize> {
        let text = self.text.as_ref()?.needle().len();
        // An expression looks at one more byte beside what it matches.
        if let [Needle::Regex(.., Some(longest))] = self.needles.as_slice() { Some(longest + 1 - text) } else { None }
    }

    fn line(&self, line: &[u8]) -> bool {
        self.matches(line)
    }

    fn template(&self, text: &[u8]) -> Option<bool> {
        let is_in_all = |needle: &Needle| match needle {
            Needle::Regex(regex, ..) => {
                regex.find_iter(text).take(MATCHES_LOOKED_AT).any(|found| is_constant(text, found.range()))
            }
            Needle::Pattern(_) | Needle::Ip(_) => false,
        };
        self.needles.iter().any(is_in_all).then_some(self.positive)
    }
}

/// The line filters of a query, ready to run.
#[derive(Clone, Debug, Default)]
pub struct LineFilters {
    /// Filters that look for texts alone: those that most lines may fail first.
    texts: Vec<Texts>,
    /// Texts that every line holds which passes the others.
    required: Vec<memmem::Finder<'static>>,
    others: Vec<LinePattern>,
}

impl LineFilters {
    /// Compiles those among the stages.
    pub fn new(stages: &[Stage]) -> Result<Self, QueryError> {
        let filters =
            stages.iter().filter_map(|stage| if let Stage::Filter(filter) = stage { Some(filter) } else { None });
        let (mut compiled, mut unwanted) = (Self::default(), Vec::new());
        for LineFilter { op, alternatives } in filters {
            let alternatives = if mutant!(FirstAlternativeAlone) { &alternatives[..1] } else { alternatives };
            let (mut texts, mut needles) = (Vec::new(), Vec::new());
            for wanted in alternatives {
                match Alternative::new(*op, wanted)? {
                    Alternative::Texts(more) => texts.extend(more),
                    Alternative::Needle(needle) => needles.push(needle),
                }
            }
            match (needles.is_empty(), op.is_positive()) {
                (true, true) => compiled.texts.push(Texts::new(texts, true)),
                // A line that holds none of some texts and none of others holds none of them all.
                (true, false) => unwanted.extend(texts),
                (false, positive) => compiled.add(LinePattern::new(needles, texts, positive)),
            }
        }
        if !unwanted.is_empty() {
            compiled.texts.push(Texts::new(unwanted, false));
        }
        compiled.texts.retain(|texts| texts.sought.is_some() || !texts.positive);
        let length = |texts: &Texts| texts.required().map_or(0, |text| text.needle().len());
        compiled.texts.sort_by_key(|texts| (!texts.positive, std::cmp::Reverse(length(texts))));
        Ok(compiled)
    }

    fn add(&mut self, mut pattern: LinePattern) {
        let text = pattern.text.as_ref().map(memmem::Finder::needle);
        let mut others = pattern.required();
        others.retain(|other| !other.is_empty() && text != Some(other));
        // The longest text goes first: most blocks lack it, and short ones take longer to find.
        let required = text.filter(|_| !others.is_empty()).into_iter().chain(others.iter().map(Vec::as_slice));
        self.required.extend(required.map(|text| memmem::Finder::new(&text).into_owned()));
        // Rows that reach the pattern then hold its text. To find it again helps only where what is near it decides.
        if !others.is_empty() && pattern.reach().is_none() {
            pattern.text = None;
        }
        self.others.push(pattern);
    }

    /// Whether every line passes.
    pub fn is_empty(&self) -> bool {
        self.texts.is_empty() && self.others.is_empty()
    }

    /// Whether one line passes.
    pub fn matches(&self, line: &[u8]) -> bool {
        self.texts.iter().all(|texts| texts.line(line)) && self.others.iter().all(|filter| filter.matches(line))
    }

    /// The ids that every passing line holds.
    pub fn ids(&self) -> Ids {
        let mut ids = Ids::default();
        let others = self.others.iter().filter_map(|filter| filter.text.as_ref());
        let required = self.texts.iter().filter_map(Texts::required).chain(&self.required).chain(others);
        let texts = required.map(memmem::Finder::needle);
        if mutant!(LetterBeyondId) {
            texts.for_each(|text| ids.add(&[text, b"0"].concat()));
        } else {
            texts.for_each(|text| ids.add(text));
        }
        ids
    }

    /// Keeps of `rows` those whose line passes.
    pub fn narrow(&self, records: &Records, rows: &mut Picked) -> Result<(), BlockError> {
        for texts in &self.texts {
            if rows.is_empty() {
                return Ok(());
            }
            texts.narrow(records, rows)?;
        }
        for text in &self.required {
            if rows.is_empty() {
                return Ok(());
            }
            records.retain(text, true, rows)?;
        }
        for filter in &self.others {
            if rows.is_empty() {
                return Ok(());
            }
            records.judge(filter, rows)?;
        }
        Ok(())
    }
}

/// The texts that an expression matches, where it matches few and nothing else has a say: `a|b`, `[ab]c`.
fn texts(hir: &Hir) -> Option<Vec<Vec<u8>>> {
    if let HirKind::Literal(literal) = hir.kind() {
        return Some(vec![literal.0.to_vec()]);
    }
    if !hir.properties().look_set().is_empty() {
        return None;
    }
    let mut extractor = Extractor::new();
    extractor.limit_total(REGEX_TEXTS_MAX).limit_literal_len(REGEX_TEXT_BYTES_MAX);
    let texts: Seq = extractor.extract(hir);
    let texts = texts.literals().filter(|_| texts.is_exact() && !texts.is_empty())?;
    Some(texts.iter().map(Literal::as_bytes).map(<[u8]>::to_vec).collect())
}

/// Texts that everything holds which an expression matches: its literals that stand in none of several ways.
fn literals(hir: &Hir) -> Vec<Vec<u8>> {
    let mut found = Vec::new();
    let mut run = Vec::new();
    collect(hir, &mut run, &mut found);
    found.push(run);
    found.retain(|literal| literal.len() >= LITERAL_LEAST);
    found
}

/// Adds the literals of an expression that is always matched; `run` is the literal that the text before it ends with.
fn collect(hir: &Hir, run: &mut Vec<u8>, found: &mut Vec<Vec<u8>>) {
    match hir.kind() {
        HirKind::Literal(literal) => run.extend_from_slice(&literal.0),
        HirKind::Concat(parts) => parts.iter().for_each(|part| collect(part, run, found)),
        HirKind::Capture(capture) => collect(&capture.sub, run, found),
        HirKind::Empty | HirKind::Look(_) => {}
        HirKind::Repetition(repeated) => {
            found.push(std::mem::take(run));
            if repeated.min > 0 {
                collect(&repeated.sub, run, found);
                found.push(std::mem::take(run));
            }
        }
        HirKind::Alternation(branches) if mutant!(BranchTakenForAll) => collect(&branches[0], run, found),
        HirKind::Class(_) | HirKind::Alternation(_) => found.push(std::mem::take(run)),
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn matcher(op: MatchOp, value: &str) -> LabelPattern {
        LabelPattern::new(&Matcher { name: "a".into(), op, value: value.into() }).unwrap()
    }

    #[test]
    fn label_expressions_are_anchored_and_alternatives_stay_inside() {
        let pattern = matcher(MatchOp::Matches, "foo|bar");
        assert!(pattern.matches("foo") && pattern.matches("bar"));
        assert!(!pattern.matches("foox") && !pattern.matches("xbar"));
        assert!(matcher(MatchOp::NotMatches, "foo.*").matches("bar"));
        assert!(LabelPattern::new(&Matcher { name: "a".into(), op: MatchOp::Matches, value: "a)|(b".into() }).is_err());
    }

    #[test]
    fn an_absent_label_has_the_empty_value() {
        let pattern = |op, value: &str| StreamPattern(vec![matcher(op, value)]);
        let without = Labels::new([("b", "1")]);
        assert!(pattern(MatchOp::NotEqual, "x").matches(&without));
        assert!(pattern(MatchOp::Equal, "").matches(&without));
        assert!(!pattern(MatchOp::Matches, ".+").matches(&without));
    }

    #[test]
    fn an_expression_that_compiles_to_too_much_is_refused() {
        assert!(line_regex(r"(\pL{200}){200}").is_err());
    }

    fn filters(op: FilterOp, alternatives: Vec<Wanted>) -> Result<LineFilters, QueryError> {
        LineFilters::new(&[Stage::Filter(LineFilter { op, alternatives })])
    }

    /// Of the rows those whose line passes, searched as a sealed block is.
    fn passing(filters: &LineFilters, lines: &[&str], rows: &[u32]) -> Vec<u32> {
        let mut encoder = crate::block::l1::Encoder::new();
        let stream = crate::record::Stream { tenant: "t".into(), labels: Labels::new([("a", "b")]) };
        for (offset, line) in (0..).zip(lines) {
            encoder.push(&stream, offset, 0, line.as_bytes(), std::iter::empty());
        }
        let mut picked: Picked = rows.iter().map(|row| *row..row + 1).collect();
        if !lines.is_empty() {
            let block = crate::block::l1::L1::open(encoder.finish()).unwrap();
            filters.narrow(&block.records().unwrap(), &mut picked).unwrap();
        }
        picked.iter().map(|row| row as u32).collect()
    }

    #[test]
    fn what_every_match_of_an_expression_holds_is_known() {
        for (pattern, want) in [
            ("(Failed|Accepted) password for .* from 1[0-9]{2}\\.", vec![" password for ", " from 1"]),
            (r"\berror\b", vec!["error"]),
            ("(?:abc)+def(ghi)?x*yz?", vec!["abc", "def"]),
            ("(?i)error|warn", vec![]),
            ("user=(?P<name>bob)!", vec!["user=bob!"]),
        ] {
            let hir = hir(pattern, syntax::Config::new()).unwrap();
            assert_eq!(
                literals(&hir),
                want.iter().map(|text| text.as_bytes().to_vec()).collect::<Vec<_>>(),
                "{pattern}"
            );
        }
    }

    #[test]
    fn what_passes_a_filter_may_lie_in_variables_and_across_their_quotes() {
        let line = |at| format!(r#"from {at} "GET /a/{at} \"x" "c d" {at} from 1"#);
        let lines: Vec<String> = (0..40).map(line).collect();
        let lines: Vec<&str> = lines.iter().map(String::as_str).collect();
        for (op, text) in [
            (FilterOp::Matches, r" /a/\d"),
            (FilterOp::Matches, r#""GET /[a-z]"#),
            (FilterOp::Matches, r#" 7 "G.T"#),
            (FilterOp::Matches, "from [37]"),
            (FilterOp::Contains, r#""x" "c"#),
        ] {
            let filters = filters(op, vec![Wanted::Text(text.into())]).unwrap();
            for rows in [0..40, 0..9] {
                let expected: Vec<u32> =
                    rows.clone().filter(|row| filters.matches(lines[*row as usize].as_bytes())).collect();
                assert!(!expected.is_empty());
                assert_eq!(passing(&filters, &lines, &rows.collect::<Vec<u32>>()), expected, "{text}");
            }
        }
    }

    #[test]
    fn an_expression_of_few_texts_is_searched_for_as_these() {
        let texts = |pattern: &str| {
            let texts = texts(&hir(pattern, syntax::Config::new()).unwrap())?;
            Some(texts.into_iter().map(|text| String::from_utf8(text).unwrap()).collect::<Vec<_>>())
        };
        assert_eq!(texts("error|warn").unwrap(), ["error", "warn"]);
        assert_eq!(texts("x(a|b[12])?").unwrap(), ["xa", "xb1", "xb2", "x"]);
        assert_eq!(texts("(?i)no").unwrap(), ["NO", "No", "nO", "no"]);
        let many: Vec<String> = (0..REGEX_TEXTS_MAX).map(|at| format!("{at}a")).collect();
        assert_eq!(texts(&many.join("|")).unwrap().len(), REGEX_TEXTS_MAX);
        for pattern in ["^a|b", r"\berror\b", "a.*b", "ab+", "(a|b){12}", "(?i)averyveryverylongword"] {
            assert_eq!(texts(pattern), None, "{pattern}");
        }
    }

    #[test]
    fn patterns_and_addresses_filter_lines() {
        let (push, get) = ("POST /push 200 from 10.0.0.1", "GET /query 500 from 192.168.4.7:80");
        let pattern = |text: &str| Wanted::Text(text.into());
        let ip = |text: &str| Wanted::Ip(text.into());
        for (op, alternatives, want) in [
            (FilterOp::Pattern, vec![pattern("POST <_> 200 <_>")], [true, false]),
            (FilterOp::NotPattern, vec![pattern("POST <_> 200 <_>")], [false, true]),
            (FilterOp::Pattern, vec![pattern("<_> 404 <_>"), pattern("<_>:80")], [false, true]),
            (FilterOp::NotPattern, vec![pattern("<_> 404 <_>"), pattern("<_>:80")], [true, false]),
            (FilterOp::Pattern, vec![pattern("POST")], [false, false]),
            (FilterOp::Contains, vec![ip("192.168.4.5/16")], [false, true]),
            (FilterOp::NotContains, vec![ip("192.168.4.5/16")], [true, false]),
            (FilterOp::Contains, vec![ip("10.0.0.0-10.0.0.9"), ip("192.168.4.7")], [true, true]),
            (FilterOp::Contains, vec![ip("::1"), pattern("GET")], [false, true]),
        ] {
            let filters = filters(op, alternatives.clone()).unwrap();
            assert_eq!([push, get].map(|line| filters.matches(line.as_bytes())), want, "{op:?} {alternatives:?}");
            let rows = passing(&filters, &[push, get], &[0, 1]);
            assert_eq!([0, 1].map(|row| rows.contains(&row)), want, "{op:?} {alternatives:?}");
        }
    }

    #[test]
    fn filters_that_are_none_are_refused_with_their_reason() {
        for (op, wanted, want) in [
            (FilterOp::Pattern, Wanted::Text("<name>".into()), "named captures such as <name>"),
            (FilterOp::NotPattern, Wanted::Text("<_><_>".into()), "two captures without a text between them"),
            (FilterOp::Contains, Wanted::Ip("10.0.0".into()), "expected an address"),
            (FilterOp::Matches, Wanted::Ip("10.0.0.0/8".into()), "only |= and !="),
            (FilterOp::Pattern, Wanted::Ip("10.0.0.0/8".into()), "only |= and !="),
            (FilterOp::Matches, Wanted::Text("(a".into()), "unclosed group"),
        ] {
            let error = filters(op, vec![wanted]).unwrap_err().to_string();
            assert!(error.contains(want), "{error}");
        }
    }

    #[test]
    fn expressions_are_those_of_re2() {
        assert!(!matcher(MatchOp::Matches, r"\d\w").matches("٣é"));
        assert!(matcher(MatchOp::Matches, r"\d\w").matches("3e"));
        assert!(line_regex(r"\bfoo\B").is_ok_and(|regex| regex.is_match("éfoobar") && !regex.is_match("foo é")));
        let json = filters(FilterOp::Matches, vec![Wanted::Text(r#"{"level":"(warn|error)"#.into())]).unwrap();
        assert!(json.matches(br#"{"level":"error"}"#) && !json.matches(br#"{"level":"info"}"#));
    }

    #[test]
    fn a_dot_in_a_line_filter_ends_at_a_line_break_unless_told_otherwise() {
        let matches = |regex: &str, line: &str| {
            filters(FilterOp::Matches, vec![Wanted::Text(regex.into())]).unwrap().matches(line.as_bytes())
        };
        assert!(matches("panic.*main", "panic: main") && !matches("panic.*main", "panic: x\n at main"));
        assert!(matches("(?s)panic.*main", "panic: x\n at main") && !matches("(?s)panic.*main", "panic: x\n at other"));
        assert!(!line_regex("panic.*main").unwrap().is_match("panic: x\n at main"));
    }

    /// Lines of few templates: words with and without digits, and quoted texts.
    fn line() -> impl Strategy<Value = String> {
        let (number, word) = (prop::sample::select(vec!["1", "12", "3", "a1", "1a"]), "[ab]{0,2}");
        (0..4, number.clone(), number, word).prop_map(|(kind, one, other, word)| match kind {
            0 => format!("ab {one}.{other} b"),
            1 => format!("a {one}{word} \"a {other} {word}\" b"),
            2 => format!("\"{word} /{one}\" {other}"),
            _ => format!("{word} {one}"),
        })
    }

    proptest! {
        #[test]
        fn a_search_for_several_texts_finds_the_lines_that_hold_one(
            lines in prop::collection::vec(line(), 40..90),
            parts in prop::collection::vec((any::<prop::sample::Index>(), any::<prop::sample::Index>(), 1_usize..7), 1..14),
            op in prop::sample::select(vec![FilterOp::Contains, FilterOp::NotContains]),
        ) {
            let part = |(line, from, length): &(prop::sample::Index, prop::sample::Index, usize)| {
                let line = line.get(&lines);
                let from = from.index(line.len());
                line[from..(from + length).min(line.len())].to_owned()
            };
            let texts: Vec<String> = parts.iter().map(part).collect();
            let filters = filters(op, texts.iter().map(|text| Wanted::Text(text.clone())).collect()).unwrap();
            let passes = |line: &String| texts.iter().any(|text| line.contains(text)) == op.is_positive();
            let expected: Vec<u32> = (0..).zip(&lines).filter(|(_, line)| passes(line)).map(|(row, _)| row).collect();
            let all: Vec<u32> = (0..lines.len() as u32).collect();
            let passing = passing(&filters, &lines.iter().map(String::as_str).collect::<Vec<_>>(), &all);
            prop_assert_eq!(passing, expected, "{:?}", texts);
        }

        #[test]
        fn a_search_over_many_lines_finds_what_each_line_holds(
            lines in prop::collection::vec("[ab]{0,6}", 0..40),
            chosen in prop::collection::vec(any::<bool>(), 40),
            needle in "[ab]{1,3}",
            other in "[ab]{0,2}",
            op in prop::sample::select(vec![FilterOp::NotContains, FilterOp::Contains, FilterOp::Matches]),
        ) {
            let text = |text: &str| Wanted::Text(text.to_owned());
            let filters = [
                Stage::Filter(LineFilter { op: FilterOp::Contains, alternatives: vec![text(&needle)] }),
                Stage::Filter(LineFilter { op, alternatives: vec![text(&other), text("abab")] }),
            ];
            let filters = LineFilters::new(&filters).unwrap();
            let rows: Vec<u32> = (0..lines.len() as u32).filter(|row| chosen[*row as usize]).collect();
            let expected: Vec<u32> = rows.iter().copied().filter(|row| {
                let line = &lines[*row as usize];
                let second = line.contains(&other) || line.contains("abab");
                line.contains(&needle) && second == op.is_positive()
            }).collect();
            for row in &rows {
                prop_assert_eq!(filters.matches(lines[*row as usize].as_bytes()), expected.contains(row));
            }
            prop_assert_eq!(passing(&filters, &lines.iter().map(String::as_str).collect::<Vec<_>>(), &rows), expected);
        }
    }
}
