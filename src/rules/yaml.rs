//! Reads YAML into a tree that keeps line numbers, and quotes scalars for writing.
//!
//! Nesting is limited, and an alias counts as a copy of its target against the size limit, so no input can exhaust the stack or memory.
//! Every scalar is text: `severity: 1` and `enabled: yes` mean what they say, as they do in Prometheus.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use millpond_base::limits::YAML_DEPTH_MAX;
use saphyr_parser::{Event, Parser, ScalarStyle, StrInput};

use crate::file::RuleFileError;

/// What a node counts against the size limit, in addition to its text.
const NODE_BYTES: usize = 4;

#[derive(Clone, Debug)]
pub(crate) struct Node {
    pub(crate) line: usize,
    pub(crate) value: Value,
}

#[derive(Clone, Debug)]
pub(crate) enum Value {
    Null,
    Text(Rc<str>),
    List(Rc<[Node]>),
    Map(Rc<[Entry]>),
}

#[derive(Clone, Debug)]
pub(crate) struct Entry {
    pub(crate) key: Rc<str>,
    pub(crate) line: usize,
    pub(crate) node: Node,
}

struct Reader<'a> {
    text: &'a str,
    parser: Parser<'a, StrInput<'a>>,
    /// Each anchored node, with its expanded size.
    anchors: BTreeMap<usize, (Node, usize)>,
    bytes: usize,
    bytes_max: usize,
}

/// Reads all documents that are not empty.
pub(crate) fn read(text: &str, bytes_max: usize) -> Result<Vec<Node>, RuleFileError> {
    if text.len() > bytes_max {
        return Err(RuleFileError::new(1, format!("the text has {} bytes, but the limit is {bytes_max}", text.len())));
    }
    // The parser takes a zero byte for the end of its input.
    if let Some(at) = text.find('\0') {
        return Err(RuleFileError::new(
            text[..at].matches('\n').count() + 1,
            "unexpected zero byte; save the file as UTF-8",
        ));
    }
    let parser = Parser::new_from_str(text.strip_prefix('\u{feff}').unwrap_or(text));
    let (mut reader, mut documents) =
        (Reader { text, parser, anchors: BTreeMap::new(), bytes: 0, bytes_max }, Vec::new());
    loop {
        match reader.next()? {
            (Event::StreamEnd, _) => return Ok(documents),
            (Event::StreamStart | Event::DocumentStart(_) | Event::DocumentEnd | Event::Nothing, _) => {}
            start => documents.extend(Some(reader.node(start, 0)?).filter(|node| !matches!(node.value, Value::Null))),
        }
    }
}

/// Names the likely cause of a syntax error, which the parser may notice only on the next line.
fn hint(text: &str, line: usize) -> &'static str {
    let near = || text.lines().take(line).skip(line.saturating_sub(2));
    if near().any(|line| line.contains('\u{a0}')) {
        "; replace the no-break space with a space"
    } else if near().any(|line| line.contains("expr: {") || line.contains(": {{")) {
        "; put a value that starts with `{` in quotes"
    } else {
        ""
    }
}

impl<'a> Reader<'a> {
    fn next(&mut self) -> Result<(Event<'a>, usize), RuleFileError> {
        match self.parser.next_event() {
            Some(Ok((event, span))) => Ok((event, span.start.line())),
            Some(Err(error)) => {
                let line = error.marker().line();
                // The parser reports a tab at the start of the value before it.
                let is_tab_next = error.info().contains("tab")
                    && self.text.lines().nth(line).is_some_and(|next| next.starts_with('\t'));
                let line = line + usize::from(is_tab_next);
                Err(RuleFileError::new(line, format!("invalid YAML: {}{}", error.info(), hint(self.text, line))))
            }
            None => Ok((Event::StreamEnd, 0)),
        }
    }

    fn spend(&mut self, bytes: usize, line: usize) -> Result<(), RuleFileError> {
        self.bytes += bytes;
        if self.bytes > self.bytes_max {
            return Err(RuleFileError::new(line, format!("the YAML expands to more than {} bytes", self.bytes_max)));
        }
        Ok(())
    }

    fn node(&mut self, (event, line): (Event<'a>, usize), depth: usize) -> Result<Node, RuleFileError> {
        if depth > YAML_DEPTH_MAX {
            return Err(RuleFileError::new(line, format!("the YAML is nested more than {YAML_DEPTH_MAX} levels deep")));
        }
        let before = self.bytes;
        self.spend(NODE_BYTES, line)?;
        let (anchor, value) = match event {
            Event::Alias(anchor) => {
                let target = self.anchors.get(&anchor).cloned();
                let (node, bytes) =
                    target.ok_or_else(|| RuleFileError::new(line, "an alias refers to the node that contains it"))?;
                self.spend(bytes, line)?;
                return Ok(node);
            }
            Event::Scalar(text, style, anchor, _) => {
                self.spend(text.len(), line)?;
                let is_null = style == ScalarStyle::Plain && matches!(&*text, "" | "~" | "null" | "Null" | "NULL");
                (anchor, if is_null { Value::Null } else { Value::Text(text.into()) })
            }
            Event::SequenceStart(anchor, _) => (anchor, self.list(depth)?),
            Event::MappingStart(anchor, _) => (anchor, self.map(depth)?),
            Event::Nothing
            | Event::StreamStart
            | Event::StreamEnd
            | Event::DocumentStart(_)
            | Event::DocumentEnd
            | Event::SequenceEnd
            | Event::MappingEnd => return Err(RuleFileError::new(line, "invalid YAML: expected a value")),
        };
        let node = Node { line, value };
        if anchor != 0 {
            self.anchors.insert(anchor, (node.clone(), self.bytes - before));
        }
        Ok(node)
    }

    fn list(&mut self, depth: usize) -> Result<Value, RuleFileError> {
        let mut items = Vec::new();
        loop {
            match self.next()? {
                (Event::SequenceEnd, _) => return Ok(Value::List(items.into())),
                start => items.push(self.node(start, depth + 1)?),
            }
        }
    }

    fn map(&mut self, depth: usize) -> Result<Value, RuleFileError> {
        let (mut entries, mut merged, mut keys) = (Vec::new(), Vec::new(), BTreeSet::new());
        loop {
            let start = self.next()?;
            if start.0 == Event::MappingEnd {
                entries.extend(merged.into_iter().filter(|entry: &Entry| keys.insert(Rc::clone(&entry.key))));
                return Ok(Value::Map(entries.into()));
            }
            let Node { line, value } = self.node(start, depth + 1)?;
            let Value::Text(key) = value else {
                return Err(RuleFileError::new(
                    line,
                    "expected a key; put a value that starts with `{` or `[` in quotes",
                ));
            };
            let start = self.next()?;
            let node = self.node(start, depth + 1)?;
            if &*key == "<<" {
                let sources =
                    if let Value::List(sources) = &node.value { &sources[..] } else { std::slice::from_ref(&node) };
                for source in sources {
                    let Value::Map(source) = &source.value else {
                        return Err(RuleFileError::new(line, "`<<` needs a mapping"));
                    };
                    merged.extend(source.iter().cloned());
                }
            } else if keys.insert(Rc::clone(&key)) {
                entries.push(Entry { key, line, node });
            } else {
                return Err(RuleFileError::new(line, format!("the key `{}` appears twice", key.escape_debug())));
            }
        }
    }
}

/// Returns a scalar that every YAML reader takes for this text.
pub(crate) fn quoted(text: &str) -> String {
    let is_word = text.starts_with(|first: char| first.is_ascii_alphabetic())
        && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"_-".contains(&byte));
    let is_keyword = ["y", "n", "yes", "no", "on", "off", "true", "false", "null"]
        .iter()
        .any(|word| text.eq_ignore_ascii_case(word));
    let is_special =
        |c: char| c.is_control() || matches!(c, '\u{2028}' | '\u{2029}' | '\u{feff}' | '\u{fffe}' | '\u{ffff}');
    if is_word && !is_keyword {
        return text.to_owned();
    }
    if !text.contains(is_special) {
        return format!("'{}'", text.replace('\'', "''"));
    }
    let escape = |c: char| match c {
        '"' | '\\' => format!("\\{c}"),
        '\n' => "\\n".to_owned(),
        c if is_special(c) => format!("\\u{:04x}", u32::from(c)),
        c => c.to_string(),
    };
    format!("\"{}\"", text.chars().map(escape).collect::<String>())
}
