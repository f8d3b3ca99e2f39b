//! Go's `text/template` as used by `line_format` and `label_format`, with the functions that Loki documents.
//!
//! Sources: Loki's template function documentation, and the Go packages `text/template`, `fmt`, `time` and `strings`.

use std::collections::BTreeMap;

use serde_json::Value as Json;

use super::LabelMap;
use super::texts::{self, regex};

mod dates;

/// Renders a template for a record. Returns `None` if parsing or execution fails.
pub(super) fn render(text: &str, line: &str, timestamp: i64, labels: &LabelMap) -> Option<String> {
    let tokens = tokens(text)?;
    let (nodes, end) = GoTemplateParser { tokens: &tokens }.nodes()?;
    let mut run = TemplateExecutor { line, timestamp, labels, variables: Vec::new(), written: String::new() };
    end.is_none().then_some(())?;
    run.nodes(&nodes, &GoTemplateValue::Labels)?;
    Some(run.written)
}

#[derive(Clone, Debug, PartialEq)]
enum GoTemplateValue {
    Text(String),
    Int(i64),
    Float(f64),
    Bool(bool),
    Time(i64),
    Json(Json),
    /// The initial value of `.`: the record's labels.
    Labels,
}

impl GoTemplateValue {
    fn json(json: &Json) -> Self {
        match json {
            Json::String(text) => Self::Text(text.clone()),
            Json::Bool(bool) => Self::Bool(*bool),
            Json::Number(number) => Self::Float(number.as_f64().unwrap_or(0.0)),
            Json::Null | Json::Array(_) | Json::Object(_) => Self::Json(json.clone()),
        }
    }

    /// Formats the value like Go's `%v`.
    fn text(&self) -> String {
        match self {
            Self::Text(text) => text.clone(),
            Self::Int(int) => int.to_string(),
            Self::Float(float) => shortest(*float),
            Self::Bool(bool) => bool.to_string(),
            Self::Time(time) => dates::format("2006-01-02 15:04:05.999999999 -0700 MST", *time),
            Self::Json(Json::Array(items)) => {
                let items: Vec<String> = items.iter().map(|item| Self::json(item).text()).collect();
                format!("[{}]", items.join(" "))
            }
            Self::Json(Json::Object(fields)) => {
                let sorted: BTreeMap<&String, &Json> = fields.iter().collect();
                let fields: Vec<String> =
                    sorted.into_iter().map(|(name, field)| format!("{name}:{}", Self::json(field).text())).collect();
                format!("map[{}]", fields.join(" "))
            }
            Self::Json(_) | Self::Labels => "<no value>".to_owned(),
        }
    }

    fn is_true(&self) -> bool {
        match self {
            Self::Text(text) => !text.is_empty(),
            Self::Int(int) => *int != 0,
            Self::Float(float) => *float != 0.0,
            Self::Bool(bool) => *bool,
            Self::Time(_) | Self::Labels => true,
            Self::Json(Json::Array(items)) => !items.is_empty(),
            Self::Json(Json::Object(fields)) => !fields.is_empty(),
            Self::Json(_) => false,
        }
    }

    /// Converts the value to a float. Non-numeric values become zero.
    fn float(&self) -> f64 {
        match self {
            Self::Int(int) => *int as f64,
            Self::Float(float) => *float,
            Self::Bool(bool) => f64::from(u8::from(*bool)),
            Self::Text(text) => texts::number(text).unwrap_or(0.0),
            Self::Time(_) | Self::Json(_) | Self::Labels => 0.0,
        }
    }

    fn int(&self) -> i64 {
        match self {
            Self::Text(text) => text.parse().unwrap_or(0),
            Self::Int(_) | Self::Float(_) | Self::Bool(_) | Self::Time(_) | Self::Json(_) | Self::Labels => {
                self.float() as i64
            }
        }
    }
}

/// Formats a float like Go's `%v`, which uses an exponent below 1e-4 and from 1e6 upwards.
fn shortest(float: f64) -> String {
    if float.is_nan() {
        return "NaN".to_owned();
    }
    if float.is_infinite() {
        return (if float > 0.0 { "+Inf" } else { "-Inf" }).to_owned();
    }
    let text = format!("{float:e}");
    let (digits, exponent) = text.split_once('e').expect("exponent notation contains an e");
    let exponent: i32 = exponent.parse().expect("the exponent is an integer");
    if (-4..6).contains(&exponent) {
        return float.to_string();
    }
    format!("{digits}e{}{:02}", if exponent < 0 { '-' } else { '+' }, exponent.abs())
}

#[derive(Clone, Debug, PartialEq)]
enum GoTemplateToken {
    /// Literal text outside of `{{ }}`.
    Literal(String),
    Text(String),
    Number(String),
    /// An identifier, `.a.b`, `$a.b`, or punctuation.
    Word(String),
    /// The `}}` that ends a template action.
    End,
}

fn tokens(text: &str) -> Option<Vec<GoTemplateToken>> {
    let (mut tokens, mut rest) = (Vec::new(), text);
    while let Some((outside, action)) = rest.split_once("{{") {
        let (outside, action) = match action.strip_prefix("- ") {
            Some(action) => (outside.trim_end(), action),
            None => (outside, action),
        };
        tokens.push(GoTemplateToken::Literal(outside.to_owned()));
        rest = action;
        if let Some(comment) = action.strip_prefix("/*") {
            rest = comment.split_once("*/")?.1.trim_start_matches(" -").strip_prefix("}}")?;
            continue;
        }
        loop {
            rest = rest.trim_start_matches([' ', '\t', '\n', '\r']);
            if let Some(after) = rest.strip_prefix("}}") {
                rest = after;
                break;
            }
            if let Some(after) = rest.strip_prefix("-}}") {
                rest = after.trim_start();
                break;
            }
            tokens.push(token(&mut rest)?);
        }
        tokens.push(GoTemplateToken::End);
    }
    tokens.push(GoTemplateToken::Literal(rest.to_owned()));
    Some(tokens)
}

fn token(rest: &mut &str) -> Option<GoTemplateToken> {
    let text = *rest;
    type SyntaxConstructor = fn(&str) -> Option<GoTemplateToken>;
    let shapes: [(&str, SyntaxConstructor); 4] = [
        ("^`[^`]*`", |raw| Some(GoTemplateToken::Text(raw[1..raw.len() - 1].to_owned()))),
        (r#"^"([^"\\]|\\.)*""#, |quoted| Some(GoTemplateToken::Text(serde_json::from_str(quoted).ok()?))),
        (r"^[-+]?\d[\d.]*", |number| Some(GoTemplateToken::Number(number.to_owned()))),
        (r"^([$]\w*(\.\w+)*|\.(\w+(\.\w+)*)?|\w+|:=|[=|(),])", |word| Some(GoTemplateToken::Word(word.to_owned()))),
    ];
    let found = shapes.iter().find_map(|(shape, make)| Some((regex(shape).find(text)?.end(), make)));
    let (end, make) = found?;
    *rest = &text[end..];
    make(&text[..end])
}

enum GoTemplateNode {
    Text(String),
    Print(GoTemplatePipeline),
    If(GoTemplatePipeline, Vec<GoTemplateNode>, Vec<GoTemplateNode>),
    With(GoTemplatePipeline, Vec<GoTemplateNode>, Vec<GoTemplateNode>),
    Range(GoTemplatePipeline, Vec<GoTemplateNode>, Vec<GoTemplateNode>),
}

/// A template pipeline. Each command receives the previous one's result, and the last result is assigned to the variables.
struct GoTemplatePipeline {
    variables: Vec<String>,
    commands: Vec<Vec<GoTemplateOperand>>,
}

enum GoTemplateOperand {
    Value(GoTemplateValue),
    /// A field path on `.`.
    Dot(Vec<String>),
    /// A field path on a variable.
    Variable(String, Vec<String>),
    Function(String),
    Pipeline(GoTemplatePipeline, Vec<String>),
}

struct GoTemplateParser<'a> {
    tokens: &'a [GoTemplateToken],
}

impl GoTemplateParser<'_> {
    fn next(&mut self) -> Option<&GoTemplateToken> {
        let (first, rest) = self.tokens.split_first()?;
        self.tokens = rest;
        Some(first)
    }

    fn word(&mut self, word: &str) -> bool {
        let is_next = matches!(self.tokens.first(), Some(GoTemplateToken::Word(next)) if next == word);
        if is_next {
            self.tokens = &self.tokens[1..];
        }
        is_next
    }

    /// Parses nodes up to the end of the text, or up to an `end` or `else`, which is returned too.
    fn nodes(&mut self) -> Option<(Vec<GoTemplateNode>, Option<&'static str>)> {
        let mut nodes = Vec::new();
        loop {
            match self.tokens.first() {
                None => return Some((nodes, None)),
                Some(GoTemplateToken::Literal(text)) => {
                    nodes.push(GoTemplateNode::Text(text.clone()));
                    self.next();
                }
                Some(_) if self.word("end") => {
                    self.next();
                    return Some((nodes, Some("end")));
                }
                Some(_) if self.word("else") => return Some((nodes, Some("else"))),
                Some(_) => nodes.push(self.action()?),
            }
        }
    }

    fn action(&mut self) -> Option<GoTemplateNode> {
        type SyntaxConstructor = fn(GoTemplatePipeline, Vec<GoTemplateNode>, Vec<GoTemplateNode>) -> GoTemplateNode;
        let kinds: [(&str, SyntaxConstructor); 3] =
            [("if", GoTemplateNode::If), ("with", GoTemplateNode::With), ("range", GoTemplateNode::Range)];
        let Some((_, make)) = kinds.into_iter().find(|(word, _)| self.word(word)) else {
            let pipe = self.pipe()?;
            return matches!(self.next()?, GoTemplateToken::End).then_some(GoTemplateNode::Print(pipe));
        };
        let pipe = self.pipe()?;
        self.next()?;
        let (then, mut end) = self.nodes()?;
        let mut otherwise = Vec::new();
        if end == Some("else") {
            if matches!(self.tokens.first(), Some(GoTemplateToken::End)) {
                self.next();
                (otherwise, end) = self.nodes()?;
            } else {
                // An `else if` is a nested action that shares the outer `end`.
                otherwise.push(self.action()?);
                end = Some("end");
            }
        }
        (end == Some("end")).then(|| make(pipe, then, otherwise))
    }

    fn pipe(&mut self) -> Option<GoTemplatePipeline> {
        let assigns =
            self.tokens.iter().take(4).any(|token| {
                *token == GoTemplateToken::Word(":=".into()) || *token == GoTemplateToken::Word("=".into())
            });
        let mut variables = Vec::new();
        while assigns && !self.word(":=") && !self.word("=") {
            match self.next()? {
                GoTemplateToken::Word(word) if word == "," => {}
                GoTemplateToken::Word(word) => variables.push(word.clone()),
                GoTemplateToken::Literal(_)
                | GoTemplateToken::Text(_)
                | GoTemplateToken::Number(_)
                | GoTemplateToken::End => return None,
            }
        }
        let mut commands = vec![Vec::new()];
        loop {
            match self.tokens.first()? {
                GoTemplateToken::End => break,
                GoTemplateToken::Word(word) if word == ")" => break,
                GoTemplateToken::Word(word) if word == "|" => {
                    commands.push(Vec::new());
                    self.next();
                }
                GoTemplateToken::Literal(_)
                | GoTemplateToken::Text(_)
                | GoTemplateToken::Number(_)
                | GoTemplateToken::Word(_) => {
                    let operand = self.operand()?;
                    commands.last_mut()?.push(operand);
                }
            }
        }
        Some(GoTemplatePipeline { variables, commands })
    }

    fn operand(&mut self) -> Option<GoTemplateOperand> {
        let fields = |word: &str| word.split('.').skip(1).filter(|f| !f.is_empty()).map(str::to_owned).collect();
        Some(match self.next()?.clone() {
            GoTemplateToken::Text(text) => GoTemplateOperand::Value(GoTemplateValue::Text(text)),
            GoTemplateToken::Number(number) => GoTemplateOperand::Value(match number.parse() {
                Ok(int) => GoTemplateValue::Int(int),
                Err(_) => GoTemplateValue::Float(number.parse().ok()?),
            }),
            GoTemplateToken::Word(word) if word == "(" => {
                let pipe = self.pipe()?;
                self.word(")").then_some(())?;
                let after = match self.tokens.first() {
                    Some(GoTemplateToken::Word(word)) if word.starts_with('.') && word.len() > 1 => fields(word),
                    _ => Vec::new(),
                };
                if !after.is_empty() {
                    self.next();
                }
                GoTemplateOperand::Pipeline(pipe, after)
            }
            GoTemplateToken::Word(word) if word.starts_with('.') => GoTemplateOperand::Dot(fields(&word)),
            GoTemplateToken::Word(word) if word.starts_with('$') => {
                GoTemplateOperand::Variable(word.split('.').next()?.to_owned(), fields(&word))
            }
            GoTemplateToken::Word(word) if word == "true" || word == "false" => {
                GoTemplateOperand::Value(GoTemplateValue::Bool(word == "true"))
            }
            GoTemplateToken::Word(word) => GoTemplateOperand::Function(word),
            GoTemplateToken::Literal(_) | GoTemplateToken::End => return None,
        })
    }
}

struct TemplateExecutor<'a> {
    line: &'a str,
    timestamp: i64,
    labels: &'a LabelMap,
    variables: Vec<(String, GoTemplateValue)>,
    written: String,
}

impl TemplateExecutor<'_> {
    fn nodes(&mut self, nodes: &[GoTemplateNode], dot: &GoTemplateValue) -> Option<()> {
        let scope = self.variables.len();
        for node in nodes {
            match node {
                GoTemplateNode::Text(text) => self.written.push_str(text),
                GoTemplateNode::Print(pipe) => {
                    let value = self.pipe(pipe, dot)?;
                    if pipe.variables.is_empty() {
                        self.written.push_str(&value.text());
                    }
                }
                GoTemplateNode::If(pipe, then, otherwise) => {
                    let chosen = if self.pipe(pipe, dot)?.is_true() { then } else { otherwise };
                    self.nodes(chosen, dot)?;
                }
                GoTemplateNode::With(pipe, then, otherwise) => {
                    let value = self.pipe(pipe, dot)?;
                    if value.is_true() { self.nodes(then, &value)? } else { self.nodes(otherwise, dot)? }
                }
                GoTemplateNode::Range(pipe, then, otherwise) => self.range(pipe, then, otherwise, dot)?,
            }
        }
        self.variables.truncate(scope);
        Some(())
    }

    fn range(
        &mut self,
        pipe: &GoTemplatePipeline,
        then: &[GoTemplateNode],
        otherwise: &[GoTemplateNode],
        dot: &GoTemplateValue,
    ) -> Option<()> {
        let items: Vec<(GoTemplateValue, GoTemplateValue)> = match self.commands(&pipe.commands, dot)? {
            GoTemplateValue::Json(Json::Array(items)) => {
                (0..).zip(&items).map(|(at, item)| (GoTemplateValue::Int(at), GoTemplateValue::json(item))).collect()
            }
            GoTemplateValue::Json(Json::Object(fields)) => {
                let sorted: BTreeMap<String, Json> = fields.into_iter().collect();
                sorted
                    .iter()
                    .map(|(name, field)| (GoTemplateValue::Text(name.clone()), GoTemplateValue::json(field)))
                    .collect()
            }
            GoTemplateValue::Json(_) => Vec::new(),
            GoTemplateValue::Text(_)
            | GoTemplateValue::Int(_)
            | GoTemplateValue::Float(_)
            | GoTemplateValue::Bool(_)
            | GoTemplateValue::Time(_)
            | GoTemplateValue::Labels => {
                return None;
            }
        };
        if items.is_empty() {
            return self.nodes(otherwise, dot);
        }
        for (key, item) in items {
            let scope = self.variables.len();
            match pipe.variables.as_slice() {
                [] => {}
                [one] => self.variables.push((one.clone(), item.clone())),
                [first, second, ..] => {
                    self.variables.push((first.clone(), key));
                    self.variables.push((second.clone(), item.clone()));
                }
            }
            self.nodes(then, &item)?;
            self.variables.truncate(scope);
        }
        Some(())
    }

    fn pipe(&mut self, pipe: &GoTemplatePipeline, dot: &GoTemplateValue) -> Option<GoTemplateValue> {
        let value = self.commands(&pipe.commands, dot)?;
        for name in &pipe.variables {
            match self.variables.iter_mut().rev().find(|(known, _)| known == name) {
                Some((_, held)) => *held = value.clone(),
                None => self.variables.push((name.clone(), value.clone())),
            }
        }
        Some(value)
    }

    fn commands(&mut self, commands: &[Vec<GoTemplateOperand>], dot: &GoTemplateValue) -> Option<GoTemplateValue> {
        let mut last = None;
        for command in commands {
            let (first, rest) = command.split_first()?;
            last = Some(match first {
                GoTemplateOperand::Function(name) => {
                    let mut arguments: Vec<GoTemplateValue> =
                        rest.iter().map(|operand| self.operand(operand, dot)).collect::<Option<_>>()?;
                    arguments.extend(last);
                    self.call(name, &arguments)?
                }
                GoTemplateOperand::Value(_)
                | GoTemplateOperand::Dot(_)
                | GoTemplateOperand::Variable(..)
                | GoTemplateOperand::Pipeline(..) => {
                    (rest.is_empty() && last.is_none()).then_some(())?;
                    self.operand(first, dot)?
                }
            });
        }
        last
    }

    fn operand(&mut self, operand: &GoTemplateOperand, dot: &GoTemplateValue) -> Option<GoTemplateValue> {
        let (mut value, fields) = match operand {
            GoTemplateOperand::Value(value) => return Some(value.clone()),
            GoTemplateOperand::Function(name) => return self.call(name, &[]),
            GoTemplateOperand::Dot(fields) => (dot.clone(), fields),
            GoTemplateOperand::Variable(name, fields) if name == "$" => (GoTemplateValue::Labels, fields),
            GoTemplateOperand::Variable(name, fields) => {
                (self.variables.iter().rev().find(|(known, _)| known == name)?.1.clone(), fields)
            }
            GoTemplateOperand::Pipeline(pipe, fields) => (self.pipe(pipe, dot)?, fields),
        };
        for field in fields {
            value = match value {
                GoTemplateValue::Labels => GoTemplateValue::Text(self.labels.get(field).cloned().unwrap_or_default()),
                GoTemplateValue::Json(Json::Object(fields)) => {
                    fields.get(field).map_or(GoTemplateValue::Json(Json::Null), GoTemplateValue::json)
                }
                GoTemplateValue::Text(_)
                | GoTemplateValue::Int(_)
                | GoTemplateValue::Float(_)
                | GoTemplateValue::Bool(_)
                | GoTemplateValue::Time(_)
                | GoTemplateValue::Json(_) => {
                    return None;
                }
            };
        }
        Some(value)
    }

    fn call(&self, name: &str, arguments: &[GoTemplateValue]) -> Option<GoTemplateValue> {
        match (name, arguments) {
            ("__line__", []) => Some(GoTemplateValue::Text(self.line.to_owned())),
            ("__timestamp__", []) => Some(GoTemplateValue::Time(self.timestamp)),
            // Return the record's timestamp for `now`. Any time works, because a query that prints `now` has no deterministic result.
            ("now", []) => Some(GoTemplateValue::Time(self.timestamp)),
            _ => call_builtin(name, arguments)
                .or_else(|| call_string_function(name, arguments))
                .or_else(|| call_math_function(name, arguments))
                .or_else(|| dates::call(name, arguments)),
        }
    }
}

/// Calls one of Go's built-in template functions.
fn call_builtin(name: &str, arguments: &[GoTemplateValue]) -> Option<GoTemplateValue> {
    let bool = |bool| Some(GoTemplateValue::Bool(bool));
    let order = |a: &GoTemplateValue, b: &GoTemplateValue| match (a, b) {
        (GoTemplateValue::Text(a), GoTemplateValue::Text(b)) => Some(a.cmp(b)),
        (GoTemplateValue::Int(a), GoTemplateValue::Int(b)) => Some(a.cmp(b)),
        (GoTemplateValue::Float(a), GoTemplateValue::Float(b)) => a.partial_cmp(b),
        (GoTemplateValue::Bool(a), GoTemplateValue::Bool(b)) => Some(a.cmp(b)),
        _ => None,
    };
    match (name, arguments) {
        ("and", all) => all.iter().find(|value| !value.is_true()).or(all.last()).cloned(),
        ("or", all) => all.iter().find(|value| value.is_true()).or(all.last()).cloned(),
        ("not", [value]) => bool(!value.is_true()),
        ("eq", [first, others @ ..]) if !others.is_empty() => {
            let same: Option<Vec<bool>> = others.iter().map(|other| Some(order(first, other)?.is_eq())).collect();
            bool(same?.contains(&true))
        }
        ("ne", [a, b]) => bool(order(a, b)?.is_ne()),
        ("lt", [a, b]) => bool(order(a, b)?.is_lt()),
        ("le", [a, b]) => bool(order(a, b)?.is_le()),
        ("gt", [a, b]) => bool(order(a, b)?.is_gt()),
        ("ge", [a, b]) => bool(order(a, b)?.is_ge()),
        ("len", [GoTemplateValue::Text(text)]) => Some(GoTemplateValue::Int(text.len() as i64)),
        ("len", [GoTemplateValue::Json(Json::Array(items))]) => Some(GoTemplateValue::Int(items.len() as i64)),
        ("index", [GoTemplateValue::Json(json), at]) => match (json, at) {
            (Json::Array(items), GoTemplateValue::Int(at)) => {
                Some(GoTemplateValue::json(items.get(usize::try_from(*at).ok()?)?))
            }
            (Json::Object(fields), GoTemplateValue::Text(name)) => {
                Some(fields.get(name).map_or(GoTemplateValue::Json(Json::Null), GoTemplateValue::json))
            }
            _ => None,
        },
        ("print", all) => {
            let mut text = String::new();
            for (at, value) in all.iter().enumerate() {
                let words = |value: &GoTemplateValue| !matches!(value, GoTemplateValue::Text(_));
                if at > 0 && words(value) && words(&all[at - 1]) {
                    text.push(' ');
                }
                text.push_str(&value.text());
            }
            Some(GoTemplateValue::Text(text))
        }
        ("printf", [GoTemplateValue::Text(format), rest @ ..]) => Some(GoTemplateValue::Text(printf(format, rest)?)),
        _ => None,
    }
}

fn printf(format: &str, arguments: &[GoTemplateValue]) -> Option<String> {
    let (mut text, mut from, mut arguments) = (String::new(), 0, arguments.iter());
    for found in regex(r"%([-+0]*)(\d*)(?:\.(\d+))?([a-z%])").captures_iter(format) {
        let (whole, part) = (found.get(0)?, |at: usize| found.get(at).map_or("", |part| part.as_str()));
        text.push_str(&format[from..whole.start()]);
        from = whole.end();
        if part(4) == "%" {
            text.push('%');
            continue;
        }
        let (value, precision) = (arguments.next()?, part(3).parse::<usize>().ok());
        let written = match (part(4), value) {
            ("s" | "v", value) => match precision {
                Some(most) => value.text().chars().take(most).collect(),
                None => value.text(),
            },
            ("q", GoTemplateValue::Text(text)) => format!("{text:?}"),
            ("d", GoTemplateValue::Int(int)) => int.to_string(),
            ("f", GoTemplateValue::Float(float)) => format!("{float:.*}", precision.unwrap_or(6)),
            ("t", GoTemplateValue::Bool(bool)) => bool.to_string(),
            _ => return None,
        };
        let (width, missing) = (part(2).parse().unwrap_or(0_usize), written.chars().count());
        let padding = width.saturating_sub(missing);
        text.push_str(&match part(1) {
            "-" => written + &" ".repeat(padding),
            "0" => "0".repeat(padding) + &written,
            _ => " ".repeat(padding) + &written,
        });
    }
    text.push_str(&format[from..]);
    arguments.next().is_none().then_some(text)
}

/// Calls a string function. Counts and positions must be integers. All other arguments are converted to strings.
fn call_string_function(name: &str, arguments: &[GoTemplateValue]) -> Option<GoTemplateValue> {
    let strings: Vec<String> = arguments.iter().map(GoTemplateValue::text).collect();
    let words: Vec<&str> = strings.iter().map(String::as_str).collect();
    let int = |at: usize| match arguments.get(at) {
        Some(GoTemplateValue::Int(int)) => Some(*int),
        _ => None,
    };
    let size = |at: usize| usize::try_from(int(at)?).ok();
    let characters = |text: &str| text.chars().collect::<Vec<char>>();
    let cut = |text: &str, from: usize, to: usize| characters(text)[from..to].iter().collect::<String>();
    let padded = |text: &str, at: usize| Some(" ".repeat(size(at)?.saturating_sub(characters(text).len())));
    Some(GoTemplateValue::Text(match (name, words.as_slice()) {
        ("alignLeft", [_, text]) => cut(text, 0, characters(text).len().min(size(0)?)) + &padded(text, 0)?,
        ("alignRight", [_, text]) => {
            padded(text, 0)? + &cut(text, characters(text).len().saturating_sub(size(0)?), characters(text).len())
        }
        ("b64enc", [text]) => base64(text.as_bytes()),
        ("b64dec", [text]) => from_base64(text)?,
        ("bytes", [text]) => return Some(GoTemplateValue::Float(texts::bytes(text)? as f64)),
        ("contains", [part, text]) => return Some(GoTemplateValue::Bool(text.contains(part))),
        ("count", [pattern, text]) => return Some(GoTemplateValue::Int(regex(pattern).find_iter(text).count() as i64)),
        ("default", [other, text]) => (if text.is_empty() { other } else { text }).to_string(),
        ("fromJson", [text]) => {
            return Some(
                serde_json::from_str(text)
                    .map_or(GoTemplateValue::Text(String::new()), |json| GoTemplateValue::json(&json)),
            );
        }
        ("hasPrefix", [prefix, text]) => return Some(GoTemplateValue::Bool(text.starts_with(prefix))),
        ("hasSuffix", [suffix, text]) => return Some(GoTemplateValue::Bool(text.ends_with(suffix))),
        ("indent" | "nindent", [_, text]) => {
            let pad = " ".repeat(size(0)?);
            let start = if name == "nindent" { "\n" } else { "" };
            format!("{start}{pad}{}", text.replace('\n', &format!("\n{pad}")))
        }
        // Go maps each letter by itself, so a final sigma gets no special form.
        ("lower", [text]) => text.chars().flat_map(char::to_lowercase).collect(),
        ("regexReplaceAll", [pattern, text, with]) => regex(pattern).replace_all(text, *with).into_owned(),
        ("regexReplaceAllLiteral", [pattern, text, with]) => {
            regex(pattern).replace_all(text, regex::NoExpand(with)).into_owned()
        }
        ("repeat", [_, text]) => text.repeat(size(0)?),
        ("replace", [old, new, text]) => text.replace(old, new),
        ("substr", [_, _, text]) => {
            let (length, start, end) = (characters(text).len(), int(0)?, int(1)?);
            let end = usize::try_from(end).map_or(length, |end| end.min(length));
            cut(text, usize::try_from(start).unwrap_or(0).min(end), end)
        }
        ("title", [text]) => {
            regex(r"\b[a-z]").replace_all(text, |found: &regex::Captures<'_>| found[0].to_uppercase()).into()
        }
        ("trim", [text]) => text.trim().to_owned(),
        ("trimAll", [set, text]) => text.trim_matches(|character| set.contains(character)).to_owned(),
        ("trimPrefix", [prefix, text]) => text.strip_prefix(prefix).unwrap_or(text).to_owned(),
        ("trimSuffix", [suffix, text]) => text.strip_suffix(suffix).unwrap_or(text).to_owned(),
        ("trunc", [_, text]) => match (int(0)?, characters(text).len()) {
            (most, length) if most >= 0 => cut(text, 0, length.min(most as usize)),
            (most, length) => cut(text, length.saturating_sub(most.unsigned_abs() as usize), length),
        },
        ("upper", [text]) => text.to_uppercase(),
        ("urlencode", [text]) => text.bytes().map(url).collect(),
        ("urldecode", [text]) => from_url(text)?,
        _ => return None,
    }))
}

const BASE64: &[u8; 64] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789+/";

fn base64(bytes: &[u8]) -> String {
    let mut text = String::new();
    for three in bytes.chunks(3) {
        let bits = (0..3).fold(0_usize, |bits, at| bits << 8 | usize::from(three.get(at).copied().unwrap_or(0)));
        for at in 0..4 {
            let character = char::from(BASE64[bits >> (18 - 6 * at) & 63]);
            text.push(if at <= three.len() { character } else { '=' });
        }
    }
    text
}

fn from_base64(text: &str) -> Option<String> {
    let (mut bytes, mut bits, mut held) = (Vec::new(), 0_usize, 0);
    for character in text.trim_end_matches('=').bytes() {
        bits = bits << 6 | BASE64.iter().position(|known| *known == character)?;
        held += 6;
        if held >= 8 {
            held -= 8;
            bytes.push((bits >> held & 255) as u8);
        }
    }
    String::from_utf8(bytes).ok()
}

fn url(byte: u8) -> String {
    match byte {
        b' ' => "+".to_owned(),
        byte if byte.is_ascii_alphanumeric() || b"-_.~".contains(&byte) => char::from(byte).to_string(),
        byte => format!("%{byte:02X}"),
    }
}

fn from_url(text: &str) -> Option<String> {
    let (mut bytes, mut rest) = (Vec::new(), text.as_bytes());
    while let Some((first, after)) = rest.split_first() {
        rest = after;
        bytes.push(match first {
            b'+' => b' ',
            b'%' => {
                let code = std::str::from_utf8(after.get(..2)?).ok()?;
                rest = &after[2..];
                u8::from_str_radix(code, 16).ok()?
            }
            byte => *byte,
        });
    }
    String::from_utf8(bytes).ok()
}

fn call_math_function(name: &str, arguments: &[GoTemplateValue]) -> Option<GoTemplateValue> {
    let ints = || arguments.iter().map(GoTemplateValue::int);
    let floats = || arguments.iter().map(GoTemplateValue::float);
    let float = |float| Some(GoTemplateValue::Float(float));
    Some(GoTemplateValue::Int(match (name, arguments) {
        ("add", _) => ints().sum(),
        ("mul", _) => ints().product(),
        ("sub", [a, b]) => a.int() - b.int(),
        ("div", [a, b]) => a.int().checked_div(b.int())?,
        ("mod", [a, b]) => a.int().checked_rem(b.int())?,
        ("max", _) => ints().max()?,
        ("min", _) => ints().min()?,
        ("int", [value]) => value.int(),
        ("addf", _) => return float(floats().sum()),
        ("mulf", _) => return float(floats().product()),
        ("subf", _) => return float(floats().reduce(|a, b| a - b)?),
        ("divf", _) => return float(floats().reduce(|a, b| a / b)?),
        ("maxf", _) => return float(floats().reduce(f64::max)?),
        ("minf", _) => return float(floats().reduce(f64::min)?),
        ("ceil", [value]) => return float(value.float().ceil()),
        ("floor", [value]) => return float(value.float().floor()),
        ("float64", [value]) => return float(value.float()),
        ("duration" | "duration_seconds", [value]) => {
            return float(texts::duration(&value.text())? as f64 / 1e9);
        }
        ("round", [value, digits, rest @ ..]) => {
            let (power, on) = (10_f64.powf(digits.float()), rest.first().map_or(0.5, GoTemplateValue::float));
            let digit = value.float() * power;
            return float(if digit.fract() >= on { digit.ceil() } else { digit.floor() } / power);
        }
        _ => return None,
    }))
}
