//! The `| regexp` parser. Extracts the named captures of the first match as labels. Groups that did not participate in the match produce no
//! label.

use std::borrow::Cow;

use millpond_base::label::is_label_name;
use regex_automata::PatternID;
use regex_automata::meta::Regex;

use super::{LabelSink, LineParseError, LineParser};
use crate::error::{ParseErrorKind, QueryError};
use crate::filters::{invalid_argument, line_regex};
use crate::lexer::TextPosition;

pub(super) struct RegexpParser {
    regex: Regex,
    /// Capture group indexes and their names.
    names: Vec<(usize, String)>,
}

impl RegexpParser {
    /// Compiles a `| regexp` stage. Returns a parse error if the regex is invalid or has no named capture.
    pub(super) fn new(text: &str) -> Result<Self, QueryError> {
        let regex = line_regex(text)?;
        let groups = regex.group_info().pattern_names(PatternID::ZERO).enumerate();
        let names: Vec<(usize, String)> = groups.filter_map(|(group, name)| Some((group, name?.to_owned()))).collect();
        if names.is_empty() {
            return Err(TextPosition { line: 1, column: 1 }.error(ParseErrorKind::NoCapture));
        }
        if let Some((_, name)) = names.iter().find(|(_, name)| !is_label_name(name)) {
            return Err(invalid_argument("regexp", text, format_args!("{name:?} is not a valid label name")));
        }
        Ok(Self { regex, names })
    }
}

impl LineParser for RegexpParser {
    fn parse<'l>(&'l self, line: &'l str, found: LabelSink<'_, 'l>) -> Result<(), LineParseError> {
        let mut captures = self.regex.create_captures();
        self.regex.captures(line, &mut captures);
        if !captures.is_match() {
            return Ok(());
        }
        for (group, name) in &self.names {
            if let Some(span) = captures.get_group(*group) {
                found(Cow::Borrowed(name), Cow::Borrowed(&line[span.range()]))?;
            }
        }
        Ok(())
    }
}
