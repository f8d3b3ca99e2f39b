//! Renders a template for one record. Rendering always terminates, because loops are finite and total work is limited.

use std::borrow::Cow;

use regex_automata::meta::Regex;
use regex_automata::util::captures::Captures;

use super::TemplateContext;
use super::dates::TemplateTime;
use super::error::{TemplateError, TemplateErrorKind};
use super::functions::{FunctionCall, text as text_of};
use super::matches::TemplateRegex;
use super::parser::{
    ConditionalArm, TemplateExpr, TemplateExprKind, TemplateNode, TemplateRegexFunction, TemplateTree,
};
use super::value::{TemplateOutput, TemplateValue, TemplateWorkBudget};

/// Tells the enclosing `range` loop whether a template node hit `break` or `continue`.
#[derive(Clone, Copy, PartialEq)]
enum TemplateLoopControl {
    Next,
    Break,
    Continue,
}

struct TemplateRenderer<'r, 'a> {
    context: &'r TemplateContext<'a>,
    variables: Vec<TemplateValue<'r>>,
    dot: TemplateValue<'r>,
    out: TemplateOutput,
    work: TemplateWorkBudget,
    /// Whether a missing key is an empty string, as in Prometheus.
    is_alert: bool,
    escape: Option<Escape>,
}

/// Makes the output of an action safe for the text around it.
pub type Escape = fn(&str) -> String;

/// Renders a template. `alert` has the initial values of `$` and of an alert's predefined variables.
pub(super) fn render<'r>(
    tree: &'r TemplateTree,
    context: &'r TemplateContext<'_>,
    alert: Option<Vec<TemplateValue<'r>>>,
    escape: Option<Escape>,
) -> Result<String, TemplateError> {
    let is_alert = alert.is_some();
    let mut variables = alert.unwrap_or_else(|| {
        let mut variables = Vec::with_capacity(tree.variables);
        variables.push(TemplateValue::Labels);
        variables
    });
    variables.resize(tree.variables, TemplateValue::Nil);
    let mut run = TemplateRenderer {
        context,
        dot: variables[0].clone(),
        variables,
        is_alert,
        escape,
        out: TemplateOutput::default(),
        work: TemplateWorkBudget::new(),
    };
    run.nodes(&tree.nodes)?;
    Ok(run.out.0)
}

impl<'r, 'a: 'r> TemplateRenderer<'r, 'a> {
    fn nodes(&mut self, nodes: &'r [TemplateNode]) -> Result<TemplateLoopControl, TemplateError> {
        for node in nodes {
            let flow = self.node(node)?;
            if flow != TemplateLoopControl::Next {
                return Ok(flow);
            }
        }
        Ok(TemplateLoopControl::Next)
    }

    fn node(&mut self, node: &'r TemplateNode) -> Result<TemplateLoopControl, TemplateError> {
        match node {
            TemplateNode::Text { at, text } => {
                let pushed = self.work.spend(text.len() + TemplateWorkBudget::STEP).and_then(|()| self.out.push(text));
                pushed.map_err(|cause| TemplateError { at: *at, cause })?;
            }
            TemplateNode::Write(expr) => {
                let value = self.value(expr)?;
                let start = self.out.0.len();
                let written = value.write(&mut self.out).and_then(|()| {
                    let escaped = self.escape.map(|escape| escape(&self.out.0.split_off(start)));
                    escaped.map_or(Ok(()), |text| self.out.push(&text))
                });
                written.map_err(|cause| TemplateError { at: expr.at, cause })?;
            }
            TemplateNode::Set(variable, expr) => self.variables[*variable] = self.value(expr)?,
            TemplateNode::Conditional { changes_dot, arms, otherwise } => {
                return self.conditional(*changes_dot, arms, otherwise);
            }
            TemplateNode::Range { of, key, value, body, otherwise } => {
                return self.range(of, (*key, *value), body, otherwise);
            }
            TemplateNode::Break => return Ok(TemplateLoopControl::Break),
            TemplateNode::Continue => return Ok(TemplateLoopControl::Continue),
        }
        Ok(TemplateLoopControl::Next)
    }

    fn conditional(
        &mut self,
        changes_dot: bool,
        arms: &'r [ConditionalArm],
        otherwise: &'r [TemplateNode],
    ) -> Result<TemplateLoopControl, TemplateError> {
        for arm in arms {
            let value = self.value(&arm.test)?;
            let holds = value.is_true();
            if let Some(variable) = arm.variable {
                self.variables[variable] = value.clone();
            }
            if holds && changes_dot {
                let outer = std::mem::replace(&mut self.dot, value);
                let flow = self.nodes(&arm.body);
                self.dot = outer;
                return flow;
            }
            if holds {
                return self.nodes(&arm.body);
            }
        }
        self.nodes(otherwise)
    }

    fn range(
        &mut self,
        of: &'r TemplateExpr,
        variables: (Option<usize>, Option<usize>),
        body: &'r [TemplateNode],
        otherwise: &'r [TemplateNode],
    ) -> Result<TemplateLoopControl, TemplateError> {
        let over = self.value(of)?;
        let count = match &over {
            TemplateValue::List(list) => list.len(),
            TemplateValue::Map(map) => map.len(),
            TemplateValue::Int(count) => usize::try_from(*count).unwrap_or(0),
            TemplateValue::Nil => 0,
            TemplateValue::Bool(_)
            | TemplateValue::Float(_)
            | TemplateValue::Text(_)
            | TemplateValue::Time(_)
            | TemplateValue::Labels => {
                let cause = TemplateErrorKind::Type { name: "range", expected: "list, map or int", found: over.kind() };
                return Err(TemplateError { at: of.at, cause });
            }
        };
        if count == 0 {
            return self.nodes(otherwise);
        }
        let outer = self.dot.clone();
        let mut entries = if let TemplateValue::Map(map) = &over { Some(map.iter()) } else { None };
        for at in 0..count {
            let index = TemplateValue::Int(at as i64);
            let (key, value) = match (&over, &mut entries) {
                (TemplateValue::List(list), _) => (index, list[at].clone()),
                (_, Some(entries)) => {
                    let (key, value) = entries.next().expect("`count` is the length of the map");
                    (TemplateValue::text(key.clone()), value.clone())
                }
                (_, None) => (index.clone(), index),
            };
            let spent = self.work.spend(TemplateWorkBudget::STEP + key.size() + value.size());
            spent.map_err(|cause| TemplateError { at: of.at, cause })?;
            for (variable, value) in [(variables.0, &key), (variables.1, &value)] {
                if let Some(variable) = variable {
                    self.variables[variable] = value.clone();
                }
            }
            self.dot = value;
            if self.nodes(body)? == TemplateLoopControl::Break {
                break;
            }
        }
        self.dot = outer;
        Ok(TemplateLoopControl::Next)
    }

    /// Evaluates a template expression and counts its cost against the per-record work limit.
    fn value(&mut self, expr: &'r TemplateExpr) -> Result<TemplateValue<'r>, TemplateError> {
        let error_here = |cause| TemplateError { at: expr.at, cause };
        let value = match &expr.kind {
            TemplateExprKind::Nil => TemplateValue::Nil,
            TemplateExprKind::Bool(value) => TemplateValue::Bool(*value),
            TemplateExprKind::Int(number) => TemplateValue::Int(*number),
            TemplateExprKind::Float(number) => TemplateValue::Float(*number),
            TemplateExprKind::Text(text) => TemplateValue::text(text.as_str()),
            TemplateExprKind::Dot => self.dot.clone(),
            TemplateExprKind::Variable(variable) => self.variables[*variable].clone(),
            TemplateExprKind::Line => TemplateValue::text(self.context.line),
            TemplateExprKind::Timestamp => TemplateValue::Time(TemplateTime::from_nanos(self.context.timestamp)),
            TemplateExprKind::Field(of, name) => {
                let of = self.value(of)?;
                self.field(&of, name).map_err(error_here)?
            }
            TemplateExprKind::And(parts) => return self.first_where(parts, false),
            TemplateExprKind::Or(parts) => return self.first_where(parts, true),
            TemplateExprKind::Call(function, args) => {
                let args = self.values(args)?;
                let mut call = FunctionCall {
                    name: function.name,
                    args: &args,
                    has_bytes: self.context.has_bytes,
                    work: &mut self.work,
                };
                (function.run)(&mut call).map_err(error_here)?
            }
            TemplateExprKind::Regex(usage, regex, args) => {
                let args = self.values(args)?;
                self.regex(*usage, regex, &args).map_err(error_here)?
            }
        };
        let fits = TemplateOutput::default()
            .check_capacity(value.size())
            .and_then(|()| self.work.spend(TemplateWorkBudget::STEP + value.size()));
        fits.map_err(error_here)?;
        Ok(if self.is_alert && value == TemplateValue::Nil { TemplateValue::text("") } else { value })
    }

    fn values(&mut self, exprs: &'r [TemplateExpr]) -> Result<Vec<TemplateValue<'r>>, TemplateError> {
        exprs.iter().map(|expr| self.value(expr)).collect()
    }

    /// Evaluates the operands of `and` or `or` in order. Returns the first whose truthiness equals `wanted`, or else the last.
    fn first_where(&mut self, parts: &'r [TemplateExpr], wanted: bool) -> Result<TemplateValue<'r>, TemplateError> {
        let mut found = TemplateValue::Nil;
        for part in parts {
            found = self.value(part)?;
            if found.is_true() == wanted {
                break;
            }
        }
        Ok(found)
    }

    /// Returns a label, which is empty if missing, or a field of a JSON object.
    fn field(&self, of: &TemplateValue<'r>, name: &'r str) -> Result<TemplateValue<'r>, TemplateErrorKind> {
        match of {
            TemplateValue::Labels => Ok(TemplateValue::text((self.context.lookup)(name).unwrap_or(""))),
            TemplateValue::Map(map) => match map.get(name) {
                Some(value) => Ok(value.clone()),
                // In a document, only a label may be missing. Alertmanager's sets of labels also have methods.
                None if self.escape.is_some()
                    && (map.values().any(|value| !matches!(value, TemplateValue::Text(_)))
                        || ["SortedPairs", "Names", "Values"].contains(&name)) =>
                {
                    Err(TemplateErrorKind::NoField(name.to_owned()))
                }
                None => Ok(TemplateValue::Nil),
            },
            TemplateValue::Nil
            | TemplateValue::Bool(_)
            | TemplateValue::Int(_)
            | TemplateValue::Float(_)
            | TemplateValue::Text(_)
            | TemplateValue::Time(_)
            | TemplateValue::List(_) => Err(TemplateErrorKind::Field { name: name.to_owned(), found: of.kind() }),
        }
    }

    fn regex(
        &mut self,
        usage: TemplateRegexFunction,
        regex: &TemplateRegex,
        args: &[TemplateValue<'r>],
    ) -> Result<TemplateValue<'r>, TemplateErrorKind> {
        let name = match usage {
            TemplateRegexFunction::Count => "count",
            TemplateRegexFunction::Replace => "regexReplaceAll",
            TemplateRegexFunction::ReplaceLiteral => "regexReplaceAllLiteral",
            TemplateRegexFunction::Match => "match",
        };
        let text = text_of(name, &args[0])?;
        let with = args.get(1).map_or(Ok(""), |with| text_of(name, with))?;
        // A regex search may scan the text more than once to find the bounds of a match.
        self.work.spend(text.len() * 4)?;
        match usage {
            TemplateRegexFunction::Count => Ok(TemplateValue::Int(regex.count(text)? as i64)),
            TemplateRegexFunction::Replace => {
                replaced(regex, text, |captures, out| expand(with, &regex.regex, captures, text, out))
            }
            TemplateRegexFunction::ReplaceLiteral => replaced(regex, text, |_, out| out.push(with)),
            TemplateRegexFunction::Match => Ok(TemplateValue::Bool(regex.regex.is_match(text))),
        }
    }
}

fn replaced<'r>(
    regex: &TemplateRegex,
    text: &str,
    mut with: impl FnMut(&Captures, &mut TemplateOutput) -> Result<(), TemplateErrorKind>,
) -> Result<TemplateValue<'r>, TemplateErrorKind> {
    let mut out = TemplateOutput::default();
    let mut last = 0;
    regex.for_each(text, |found, captures| {
        out.push(&text[last..found.start()])?;
        last = found.end();
        with(captures, &mut out)
    })?;
    out.push(&text[last..])?;
    Ok(TemplateValue::Text(Cow::Owned(out.0)))
}

/// Expands a replacement string: `$1`, `${1}`, `$name`, `${name}`, and `$$` for a dollar sign. The longest possible name is used, and an
/// unknown name expands to nothing.
fn expand(
    with: &str,
    regex: &Regex,
    captures: &Captures,
    text: &str,
    out: &mut TemplateOutput,
) -> Result<(), TemplateErrorKind> {
    let mut rest = with;
    while let Some(start) = rest.find('$') {
        out.push(&rest[..start])?;
        let after = &rest[start + 1..];
        if let Some(after) = after.strip_prefix('$') {
            out.push("$")?;
            rest = after;
            continue;
        }
        let (inner, braced) = after.strip_prefix('{').map_or((after, false), |inner| (inner, true));
        let length = inner.find(|c: char| !c.is_ascii_alphanumeric() && c != '_').unwrap_or(inner.len());
        let (name, behind) = inner.split_at(length);
        let behind = if braced { behind.strip_prefix('}') } else { Some(behind) };
        let Some(behind) = behind.filter(|_| !name.is_empty()) else {
            out.push("$")?;
            rest = after;
            continue;
        };
        let group = match name.parse::<usize>() {
            Ok(group) => Some(group),
            Err(_) => regex.group_info().to_index(regex_automata::PatternID::ZERO, name),
        };
        out.push(group.and_then(|group| captures.get_group(group)).map_or("", |span| &text[span.range()]))?;
        rest = behind;
    }
    out.push(rest)
}
