//! Parses label filters. `and`, which may be omitted, binds more tightly than `or`. A comma also means `and`, but applies to everything
//! after it: `a, b or c` is `a and (b or c)`, as in Loki.

use super::super::ast::{CompareOp, LabelFilter};
use super::super::error::QueryError;
use super::super::lexer::LogQlToken;
use super::LogQlParser;

/// Joins two filters with `and`, keeping the tree left-associative.
fn conjunction(left: LabelFilter, right: LabelFilter) -> LabelFilter {
    if let LabelFilter::And(first, second) = right {
        LabelFilter::And(Box::new(conjunction(left, *first)), second)
    } else {
        LabelFilter::And(Box::new(left), Box::new(right))
    }
}

impl LogQlParser {
    pub(super) fn label_filter(&mut self) -> Result<LabelFilter, QueryError> {
        let mut left = self.all_of()?;
        while self.take_word("or") {
            self.count_node()?;
            left = LabelFilter::Or(Box::new(left), Box::new(self.all_of()?));
        }
        Ok(left)
    }

    fn all_of(&mut self) -> Result<LabelFilter, QueryError> {
        let mut left = self.predicate()?;
        loop {
            if self.take_symbol(",") {
                self.count_node()?;
                return Ok(conjunction(left, self.label_filter()?));
            }
            if !self.take_word("and") && !self.is_predicate() {
                return Ok(left);
            }
            self.count_node()?;
            left = LabelFilter::And(Box::new(left), Box::new(self.predicate()?));
        }
    }

    /// Returns true if another predicate follows with an implicit `and`. Here `or` is always the keyword, never a label.
    fn is_predicate(&self) -> bool {
        let compares =
            matches!(self.peek_second(), LogQlToken::Symbol("=" | "!=" | "=~" | "!~" | "==" | ">" | ">=" | "<" | "<="));
        self.is_symbol("(") || (matches!(self.peek(), LogQlToken::Name(_)) && !self.is_word("or") && compares)
    }

    fn predicate(&mut self) -> Result<LabelFilter, QueryError> {
        if self.take_symbol("(") {
            self.open()?;
            let inner = self.label_filter()?;
            self.close()?;
            return Ok(inner);
        }
        let name = self.name("a label name")?;
        let op = match self.peek_symbol() {
            Some("=" | "==") => CompareOp::Equal,
            Some("!=") => CompareOp::NotEqual,
            Some(">") => CompareOp::Greater,
            Some(">=") => CompareOp::GreaterEqual,
            Some("<") => CompareOp::Less,
            Some("<=") => CompareOp::LessEqual,
            Some("=~" | "!~") => return self.matcher(name).map(LabelFilter::Text),
            Some(_) | None => return self.expected("one of = != =~ !~ == > >= < <="),
        };
        let textual = self.is_symbol("=") || self.is_symbol("!=");
        if textual && matches!(self.peek_second(), LogQlToken::Text(_)) {
            return self.matcher(name).map(LabelFilter::Text);
        }
        self.skip();
        if textual && self.is_call("ip") {
            self.skip();
            let range = self.string_argument()?;
            return Ok(LabelFilter::Ip { name, negative: op == CompareOp::NotEqual, range });
        }
        self.quantity(name, op, textual)
    }

    fn quantity(&mut self, name: String, op: CompareOp, textual: bool) -> Result<LabelFilter, QueryError> {
        if let Some(value) = self.signed_number() {
            return Ok(LabelFilter::Number { name, op, value });
        }
        if let Some(value) = self.signed_duration() {
            return Ok(LabelFilter::Duration { name, op, value });
        }
        if let LogQlToken::Bytes(value) = *self.peek() {
            self.skip();
            return Ok(LabelFilter::Bytes { name, op, value });
        }
        let quantities = "a number, a duration such as 5s, or a size such as 20KB";
        if textual { self.expected(&format!("a string, ip(\"..\"), {quantities}")) } else { self.expected(quantities) }
    }
}
