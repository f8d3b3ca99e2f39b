//! Blocks store each line as a template (its constant text) and variables. This module determines which variables can affect the labels
//! that `| json` extracts. From one sample line, it proves that all lines of the template are JSON objects of the same shape.
//!
//! Inside a string, a variable affects only that string's value, provided that it needs no escaping or is correctly escaped. Outside
//! strings, it must be an integer or the fractional digits of a number. The proof fails if a key contains a variable, or an escape sequence
//! extends into one.

use std::borrow::Cow;

use millpond_block::{CharClass, TemplateVariableSpan};

use super::LineParser;
use super::json::JsonParser;

/// Returns the indexes of the line template's variables (its varying parts) that the `wanted` labels depend on, or `None` if that cannot be
/// proven.
pub(super) fn relevant_variables(
    json: &JsonParser,
    line: &str,
    varying: &[TemplateVariableSpan],
    wanted: &dyn Fn(&str) -> bool,
) -> Option<Vec<usize>> {
    if !has_one_shape(line.as_bytes(), varying) {
        return None;
    }
    let mut relevant_variables = Vec::new();
    let mut proven = true;
    let parsed = json.parse(line, &mut |name, value| {
        if wanted(&name) {
            match value {
                Cow::Borrowed(value) => {
                    let start = value.as_ptr() as usize - line.as_ptr() as usize;
                    let holds = |variable: &TemplateVariableSpan| {
                        variable.span.start < start + value.len() && variable.span.end > start
                    };
                    relevant_variables.extend((0..varying.len()).filter(|at| holds(&varying[*at])));
                }
                // A JSON string that needed unescaping is a copy, not a slice of the line, so we cannot tell which of the line's varying
                // parts it overlaps.
                Cow::Owned(_) => proven = false,
            }
        }
        Ok(())
    });
    relevant_variables.sort_unstable();
    relevant_variables.dedup();
    (parsed.is_ok() && proven).then_some(relevant_variables)
}

/// Returns true if, given that this line is valid JSON, every line of the template is valid JSON with the same keys and nesting.
fn has_one_shape(line: &[u8], varying: &[TemplateVariableSpan]) -> bool {
    let (mut in_string, mut escaped, mut varies) = (false, false, false);
    let (mut at, mut next) = (0, varying.iter().enumerate().peekable());
    while at < line.len() {
        if let Some((number, variable)) = next.next_if(|(_, variable)| variable.span.start == at) {
            let fits = if in_string {
                !escaped && variable.kind <= CharClass::Plain
            } else {
                is_number(line, varying, number)
            };
            if !fits {
                return false;
            }
            varies = true;
            // A template variable that is empty in this line may be non-empty in other lines with the same template.
            if !variable.span.is_empty() {
                at = variable.span.end;
            }
            continue;
        }
        match line[at] {
            b'"' if in_string => {
                let behind = line[at + 1..].iter().find(|byte| !byte.is_ascii_whitespace());
                if varies && behind == Some(&b':') {
                    return false;
                }
                in_string = false;
            }
            b'"' => (in_string, escaped, varies) = (true, false, false),
            b'\\' if matches!(line.get(at + 1), Some(b'"' | b'\\' | b'/')) => at += 1,
            // The character after the backslash may be part of a template variable, so reject any variable in the rest of this JSON string.
            b'\\' => escaped = true,
            _ => {}
        }
        at += 1;
    }
    true
}

/// Returns true if a template variable outside JSON strings is an integer, or the fractional digits of a number, in every line with that
/// template.
fn is_number(line: &[u8], varying: &[TemplateVariableSpan], number: usize) -> bool {
    let TemplateVariableSpan { span, kind } = &varying[number];
    let (before, behind) = (line[..span.start].last(), line.get(span.end));
    let ends = matches!(behind, Some(b',' | b'}' | b']' | b' '));
    let is_point = |at: usize| line[at] == b'.';
    let follows_number = number > 0
        && is_point(span.start.saturating_sub(1))
        && varying[number - 1].span.end + 1 == span.start
        && varying[number - 1].kind == CharClass::Number;
    match kind {
        CharClass::Number if matches!(before, Some(b':' | b',' | b'[' | b' ' | b'-')) => {
            let has_digits = varying.get(number + 1).is_some_and(|next| next.span.start == span.end + 1);
            ends || behind == Some(&b'.') && has_digits
        }
        CharClass::Number | CharClass::Digits => follows_number && ends,
        CharClass::Word | CharClass::Plain | CharClass::Quoted | CharClass::Escaped | CharClass::Text => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ast::PipelineStage;
    use crate::pipeline::LogPipeline;

    /// Returns the values of the relevant variables. In `marked`, a variable is written as `<`, a letter for its kind, its value and `>`.
    fn relevant_values(marked: &str, names: &[&str]) -> Option<Vec<String>> {
        let (mut line, mut varying) = (String::new(), Vec::new());
        let mut parts = marked.split('<');
        line.push_str(parts.next().unwrap());
        for part in parts {
            let (variable, behind) = part.split_once('>').unwrap();
            let (kind, value) = variable.split_at(1);
            let kind = match kind {
                "n" => CharClass::Number,
                "d" => CharClass::Digits,
                "w" => CharClass::Word,
                "p" => CharClass::Plain,
                _ => CharClass::Text,
            };
            varying.push(TemplateVariableSpan { span: line.len()..line.len() + value.len(), kind });
            line.push_str(value);
            line.push_str(behind);
        }
        let names: Vec<String> = names.iter().map(|name| (*name).to_owned()).collect();
        let pipeline = LogPipeline::new(&[PipelineStage::Json(Vec::new())]).unwrap();
        let relevant_variables = pipeline.relevant_variables(&names, &line, &varying)?;
        Some(relevant_variables.into_iter().map(|at| line[varying[at].span.clone()].to_owned()).collect())
    }

    #[test]
    fn finds_the_variables_that_a_label_depends_on() {
        for (line, names, relevant_variables) in [
            (r#"{"status":<n200>,"took":<n7>}"#, vec!["status"], vec!["200"]),
            (r#"{"a":"<pGET /x>","took":<n1>.<d05>}"#, vec!["took"], vec!["1", "05"]),
            (r#"{"a":{"id":"x-<w1f>"},"b":[<n1>]}"#, vec!["a_id"], vec!["1f"]),
            (r#"{"a":"<pGET /x>","b":true}"#, vec!["b", "c"], vec![]),
            (r#"{"tag":"\"<w1f>\"","status": <n200>}"#, vec!["status"], vec!["200"]),
            (r#"{"status":<n200>}"#, vec!["status_extracted"], vec!["200"]),
        ] {
            assert_eq!(
                relevant_values(line, &names),
                Some(relevant_variables.into_iter().map(str::to_owned).collect()),
                "{line}"
            );
        }
    }

    #[test]
    fn the_proof_fails_if_a_variable_could_change_the_json_structure() {
        for line in [
            r#"{"status":<d200>}"#,
            r#"{"status":<w200>}"#,
            r#"{"a<w1>":"x","status":200}"#,
            r#"{"a":"<tGET /x>","status":200}"#,
            r#"{"a":"\<wn5>","status":200}"#,
            r#"{"a":"\u<w00e9>","status":200}"#,
            r#"{"status":<n1>e<n5>}"#,
            r#"{"status":<n1>-<n5>}"#,
            r#"no <n200>"#,
        ] {
            assert_eq!(relevant_values(line, &["status"]), None, "{line}");
        }
    }
}
