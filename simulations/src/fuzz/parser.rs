//! Fuzzes the LogQL parser. A parsed query must print to text that parses to the same tree, and an error must point to a position in the
//! text.

use millpond_core::limits::QUERY_TEXT_BYTES_MAX;
use millpond_core::query::error::{ParseErrorKind, QueryError};
use millpond_core::query::{parser, plan};

use super::mutator::Mutator;
use super::queries;
use super::{CurrentFuzzInput, FuzzTargetResult};

pub(super) fn run(mutator: &mut Mutator, corpus: &[Vec<u8>], current_input: &mut CurrentFuzzInput) -> FuzzTargetResult {
    let (kind, text) = queries::text(mutator, corpus);
    current_input.input(kind, text.as_bytes());
    selector(&text)?;
    let compiled = plan::parse(&text);
    let expr = match parser::parse(&text) {
        Ok(expr) => expr,
        Err(error) => {
            if compiled.as_ref() != Err(&error) {
                return Err(format!("the parser rejects the query ({error}), but the planner returns {compiled:?}"));
            }
            return check_error_position(&text, &error).map(|()| false);
        }
    };
    let printed = expr.to_string();
    match parser::parse(&printed) {
        Ok(again) if again == expr => {}
        Ok(again) => return Err(format!("{printed:?} parses as {again:?}, expected {expr:?}")),
        // Not a failure: printing a query can make it longer than the parser's length limit.
        Err(QueryError::Parse { cause: ParseErrorKind::TooLong { .. }, .. })
            if printed.len() > QUERY_TEXT_BYTES_MAX => {}
        Err(error) => return Err(format!("the query prints as {printed:?}, which does not parse: {error}")),
    }
    match compiled {
        Ok(same) if same == expr => Ok(true),
        Ok(other) => Err(format!("the planner parses a different query: {other:?}")),
        Err(error) => check_error_position(&text, &error).map(|()| true),
    }
}

fn selector(text: &str) -> Result<(), String> {
    match parser::parse_selector(text) {
        Ok(matchers) => {
            let printed: Vec<String> = matchers.iter().map(ToString::to_string).collect();
            let printed = format!("{{{}}}", printed.join(", "));
            match parser::parse_selector(&printed) {
                Ok(again) if again == matchers => Ok(()),
                Err(_) if printed.len() > QUERY_TEXT_BYTES_MAX => Ok(()),
                other => Err(format!("the selector prints as {printed:?}, which parses as {other:?}")),
            }
        }
        Err(error) => check_error_position(text, &error),
    }
}

/// Checks that the error points to a character of the text, or just past the end of a line.
pub(super) fn check_error_position(text: &str, error: &QueryError) -> Result<(), String> {
    let QueryError::Parse { line, column, .. } = error else {
        return Err(format!("expected a parse error, got {error:?}"));
    };
    let found = text.split('\n').nth(*line as usize - 1);
    match found.map(|line| line.chars().count() + 1) {
        Some(past) if (1..=past).contains(&(*column as usize)) => Ok(()),
        Some(_) | None => Err(format!("the error position is outside the text: {error}")),
    }
}
