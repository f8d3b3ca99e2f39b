//! Parses metric queries: binary operators, vector aggregations, functions and range aggregations.

use super::super::ast::{
    AggregateOp, BinaryOp, LabelGrouping, LogExpr, MatchCardinality, MetricExpr, RangeAggregationExpr, RangeOp,
    UnwrapClause, VectorMatching,
};
use super::super::error::{ParseErrorKind, QueryError};
use super::super::lexer::{LogQlToken, TextPosition};
use super::LogQlParser;

/// The argument of a range aggregation.
struct LogRangeArgument {
    logs: LogExpr,
    unwrap: Option<UnwrapClause>,
    /// The window length and the `offset` in nanoseconds, once they have been parsed.
    window: Option<(i64, i64)>,
}

/// The modifiers between a binary operator and its right operand.
struct BinaryOpModifiers {
    bool_modifier: bool,
    matching: VectorMatching,
    cardinality: MatchCardinality,
}

fn binary_of(token: &LogQlToken) -> Option<BinaryOp> {
    let as_written = |op: &BinaryOp| match token {
        LogQlToken::Symbol(symbol) => op.as_str() == *symbol,
        LogQlToken::Name(name) => op.is_set() && op.as_str().eq_ignore_ascii_case(name),
        LogQlToken::Text(_)
        | LogQlToken::Number(_)
        | LogQlToken::Duration(_)
        | LogQlToken::Bytes(_)
        | LogQlToken::Flag(_)
        | LogQlToken::End
        | LogQlToken::Error(_) => false,
    };
    BinaryOp::ALL.into_iter().find(as_written)
}

fn sorted(mut names: Vec<String>) -> Vec<String> {
    names.sort();
    names.dedup();
    names
}

impl LogQlParser {
    /// Parses a chain of binary operators with a precedence of at least `min_precedence`.
    pub(super) fn metric(&mut self, min_precedence: u8) -> Result<MetricExpr, QueryError> {
        let mut left = self.operand()?;
        while let Some(op) = binary_of(self.peek())
            && op.precedence() >= min_precedence
        {
            self.count_node()?;
            let position = self.position();
            self.skip();
            let BinaryOpModifiers { bool_modifier, matching, cardinality } = self.modifiers(op)?;
            // `^` is right-associative, so its right operand may contain another `^`.
            let precedence = op.precedence();
            let right = self.metric(if op == BinaryOp::Power { precedence } else { precedence + 1 })?;
            check_operands(op, bool_modifier, &left, &right, position)?;
            let sides = (Box::new(left), Box::new(right));
            left = MetricExpr::Binary { op, bool_modifier, matching, cardinality, left: sides.0, right: sides.1 };
        }
        Ok(left)
    }

    fn modifiers(&mut self, op: BinaryOp) -> Result<BinaryOpModifiers, QueryError> {
        let compares = matches!(op, BinaryOp::Compare(_));
        let refuse = |position: TextPosition, word: &str, allowed: &str| {
            let (word, op, allowed) = (word.to_owned(), op.as_str().to_owned(), allowed.to_owned());
            Err(position.error(ParseErrorKind::Modifier { word, op, allowed }))
        };
        let position = self.position();
        let bool_modifier = self.take_word("bool");
        if bool_modifier && !compares {
            return refuse(position, "bool", "a comparison such as >");
        }
        let matching = if self.take_word("on") {
            VectorMatching::On(self.label_list(true)?)
        } else if self.take_word("ignoring") {
            VectorMatching::Ignoring(self.label_list(true)?)
        } else {
            let matching = VectorMatching::Ignoring(Vec::new());
            return Ok(BinaryOpModifiers { bool_modifier, matching, cardinality: MatchCardinality::OneToOne });
        };
        let position = self.position();
        let (left, right) = (self.take_word("group_left"), self.take_word("group_right"));
        if !left && !right {
            return Ok(BinaryOpModifiers { bool_modifier, matching, cardinality: MatchCardinality::OneToOne });
        }
        if op.is_set() {
            return refuse(position, if left { "group_left" } else { "group_right" }, "arithmetic or a comparison");
        }
        let labels = if self.is_symbol("(") { self.label_list(true)? } else { Vec::new() };
        if let VectorMatching::On(on) = &matching
            && let Some(label) = labels.iter().find(|label| on.contains(label))
        {
            let (label, lists) = (label.clone(), "\"on\" and the group modifier".to_owned());
            return Err(position.error(ParseErrorKind::LabelTwice { label, place: lists }));
        }
        let cardinality = if left { MatchCardinality::ManyToOne(labels) } else { MatchCardinality::OneToMany(labels) };
        Ok(BinaryOpModifiers { bool_modifier, matching, cardinality })
    }

    /// Parses a parenthesized list of label names, and sorts and deduplicates it. `trailing` allows a trailing comma.
    fn label_list(&mut self, trailing: bool) -> Result<Vec<String>, QueryError> {
        self.symbol("(")?;
        let mut names = Vec::new();
        while !self.take_symbol(")") {
            if !names.is_empty() && !self.take_symbol(",") {
                return self.expected("\",\" or \")\"");
            }
            if trailing && !names.is_empty() && self.take_symbol(")") {
                break;
            }
            names.push(self.name("a label name")?);
        }
        Ok(sorted(names))
    }

    fn operand(&mut self) -> Result<MetricExpr, QueryError> {
        if let Some(number) = self.signed_number() {
            return Ok(MetricExpr::Number(number));
        }
        if self.take_symbol("(") {
            self.open()?;
            let inner = self.metric(0)?;
            self.close()?;
            return Ok(inner);
        }
        if self.is_symbol("{") {
            return self.expected("a number or a function (wrap a log query in a function such as count_over_time)");
        }
        let LogQlToken::Name(name) = self.peek().clone() else {
            return self
                .expected("a stream selector such as {app=\"x\"}, a number, or a function such as count_over_time");
        };
        self.call(&name)
    }

    fn call(&mut self, name: &str) -> Result<MetricExpr, QueryError> {
        let position = self.position();
        if let Some(op) = AggregateOp::ALL.into_iter().find(|op| op.as_str().eq_ignore_ascii_case(name)) {
            self.count_node()?;
            self.skip();
            return self.aggregate(op, position);
        }
        if let Some(op) = RangeOp::ALL.into_iter().find(|op| op.as_str() == name) {
            self.count_node()?;
            self.skip();
            return self.range(op, position).map(MetricExpr::Range);
        }
        if self.is_word("vector") {
            self.skip();
            self.symbol("(")?;
            let Some(number) = self.signed_number() else { return self.expected("a number") };
            self.symbol(")")?;
            return Ok(MetricExpr::Vector(number));
        }
        if self.is_word("label_replace") {
            self.count_node()?;
            self.skip();
            return self.label_replace();
        }
        let ranges = RangeOp::ALL.map(RangeOp::as_str).join(", ");
        let aggregates = AggregateOp::ALL.map(AggregateOp::as_str).join(", ");
        self.expected(&format!("a stream selector, a number, or one of {ranges}, {aggregates}, label_replace, vector"))
    }

    fn aggregate(&mut self, op: AggregateOp, start: TextPosition) -> Result<MetricExpr, QueryError> {
        let before = self.grouping()?;
        self.symbol("(")?;
        self.open()?;
        let parameter = self.number_of_series(op)?;
        let inner = self.vector_expr()?;
        self.close()?;
        let grouping = if before.is_some() { before } else { self.grouping()? };
        if grouping.is_some() && !op.takes_grouping() {
            return Err(start.error(ParseErrorKind::GroupingUnwanted(op.as_str().to_owned())));
        }
        let grouping = grouping.unwrap_or(LabelGrouping::By(Vec::new()));
        Ok(MetricExpr::Aggregate { op, parameter, grouping, inner: Box::new(inner) })
    }

    /// Parses the `k` in `topk(k, ..)`, if present.
    fn number_of_series(&mut self, op: AggregateOp) -> Result<Option<u32>, QueryError> {
        let number = match (self.peek(), self.peek_second()) {
            (LogQlToken::Number(number), LogQlToken::Symbol(",")) => *number,
            _ if op.takes_parameter() => {
                return self.expected(&format!("the number of series, as in {}(10, ..)", op.as_str()));
            }
            _ => return Ok(None),
        };
        let position = self.position();
        if !op.takes_parameter() {
            let (op, parameter) = (op.as_str().to_owned(), number.to_string());
            return Err(position.error(ParseErrorKind::ParameterUnwanted { op, parameter }));
        }
        let whole = number.fract() == 0.0 && (1.0..=f64::from(u32::MAX)).contains(&number);
        if !whole {
            return Err(position.error(ParseErrorKind::ParameterRange(format!("{}({number}, ..)", op.as_str()))));
        }
        self.skip();
        self.skip();
        // `number` was checked above to be a whole number that fits in a `u32`.
        Ok(Some(number as u32))
    }

    /// Parses an expression that must be a vector, not a scalar.
    fn vector_expr(&mut self) -> Result<MetricExpr, QueryError> {
        let position = self.position();
        let inner = self.metric(0)?;
        if inner.is_scalar() {
            let expected = "a vector expression such as count_over_time(..)".to_owned();
            return Err(position.error(ParseErrorKind::Expected { expected, found: "a number".to_owned() }));
        }
        Ok(inner)
    }

    fn grouping(&mut self) -> Result<Option<LabelGrouping>, QueryError> {
        if self.take_word("by") {
            return self.label_list(false).map(LabelGrouping::By).map(Some);
        }
        if self.take_word("without") {
            return self.label_list(false).map(LabelGrouping::Without).map(Some);
        }
        Ok(None)
    }

    fn label_replace(&mut self) -> Result<MetricExpr, QueryError> {
        self.symbol("(")?;
        self.open()?;
        let inner = Box::new(self.vector_expr()?);
        let text = |parser: &mut Self| {
            parser.symbol(",")?;
            parser.string()
        };
        let (to, replacement, from) = (text(self)?, text(self)?, text(self)?);
        self.symbol(",")?;
        let regex = self.regex(false)?;
        self.close()?;
        Ok(MetricExpr::LabelReplace { inner, to, replacement, from, regex })
    }

    /// Parses the arguments of a range aggregation and its grouping.
    fn range(&mut self, op: RangeOp, start: TextPosition) -> Result<RangeAggregationExpr, QueryError> {
        self.symbol("(")?;
        self.open()?;
        let parameter = self.quantile(op)?;
        let LogRangeArgument { logs, unwrap, window } = self.log_range()?;
        let Some((window, offset)) = window else {
            return self.expected("a stage or a range such as [5m]");
        };
        self.close()?;
        let refuse = |cause: fn(String) -> ParseErrorKind| Err(start.error(cause(op.as_str().to_owned())));
        if unwrap.is_some() && !op.allows_unwrap() {
            return refuse(ParseErrorKind::UnwrapUnwanted);
        }
        if unwrap.is_none() && !op.allows_no_unwrap() {
            return refuse(ParseErrorKind::UnwrapMissing);
        }
        let grouping = self.grouping()?;
        if grouping.is_some() && !op.takes_grouping() {
            return refuse(ParseErrorKind::GroupingUnwanted);
        }
        Ok(RangeAggregationExpr { op, parameter, logs, unwrap, window, offset, grouping })
    }

    /// Parses the quantile in `quantile_over_time(0.99, ..)`.
    fn quantile(&mut self, op: RangeOp) -> Result<Option<f64>, QueryError> {
        let wanted = op == RangeOp::QuantileOverTime;
        let LogQlToken::Number(number) = *self.peek() else {
            let example = "a quantile, as in quantile_over_time(0.99, ..)";
            return if wanted { self.expected(example) } else { Ok(None) };
        };
        if !wanted {
            let (op, parameter) = (op.as_str().to_owned(), number.to_string());
            return Err(self.position().error(ParseErrorKind::ParameterUnwanted { op, parameter }));
        }
        self.skip();
        self.symbol(",")?;
        Ok(Some(number))
    }

    /// Parses `{..} | stages [5m] offset 1h`. The stages may instead follow the range. The whole expression, or the part before the range,
    /// may be parenthesized.
    fn log_range(&mut self) -> Result<LogRangeArgument, QueryError> {
        let mut ranged = if self.take_symbol("(") {
            self.open()?;
            let inner = self.log_range()?;
            self.close()?;
            inner
        } else {
            let mut logs = LogExpr { matchers: self.selector()?, stages: Vec::new() };
            let unwrap = self.pipeline(&mut logs.stages)?;
            LogRangeArgument { logs, unwrap, window: None }
        };
        if ranged.window.is_some() || !self.take_symbol("[") {
            return Ok(ranged);
        }
        ranged.window = Some(self.window()?);
        if ranged.logs.stages.len() == usize::from(self.has_unicode_name) && ranged.unwrap.is_none() {
            ranged.unwrap = self.pipeline(&mut ranged.logs.stages)?;
        }
        Ok(ranged)
    }

    /// Parses the window and optional offset after `[`.
    fn window(&mut self) -> Result<(i64, i64), QueryError> {
        let LogQlToken::Duration(window @ 1..) = *self.peek() else {
            return self.expected("a positive duration such as 5m");
        };
        self.skip();
        self.symbol("]")?;
        if !self.take_word("offset") {
            return Ok((window, 0));
        }
        let Some(offset) = self.signed_duration() else { return self.expected("a duration such as 1h") };
        Ok((window, offset))
    }
}

/// Rejects scalar operands where the operator requires a vector.
fn check_operands(
    op: BinaryOp,
    bool_modifier: bool,
    left: &MetricExpr,
    right: &MetricExpr,
    position: TextPosition,
) -> Result<(), QueryError> {
    let name = || op.as_str().to_owned();
    for (side, expr) in [("left", left), ("right", right)] {
        if op.is_set() && expr.is_scalar() {
            return Err(position.error(ParseErrorKind::LiteralInSet { side: side.to_owned(), op: name() }));
        }
    }
    if bool_modifier && left.is_scalar() && right.is_scalar() {
        let (word, allowed) = ("bool between two numbers".to_owned(), "a vector on at least one side".to_owned());
        return Err(position.error(ParseErrorKind::Modifier { word, op: name(), allowed }));
    }
    Ok(())
}
