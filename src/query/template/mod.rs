//! Templates for `line_format` and `label_format`: Go's `text/template` language with the functions that Loki documents
//! (<https://grafana.com/docs/loki/latest/query/template_functions/>).
//!
//! Templates come only from the query. Record contents are data and are never evaluated. There is no clock or time zone database. Output is
//! limited to `TEMPLATE_BYTES_MAX` bytes, and work to `TEMPLATE_WORK_MAX` units.

mod alert;
mod dates;
mod error;
mod functions;
mod lexer;
mod matches;
mod number;
mod parser;
mod printf;
mod render;
mod strings;
#[cfg(test)]
mod tests;
mod value;

pub use alert::{AlertTemplate, AlertTemplateData};
pub use error::{TemplateError, TemplateErrorKind};
use lexer::TemplateToken;
use millpond_base::deletion::Dialect;
pub use render::Escape;

/// The record that a template is rendered for.
#[derive(Clone, Copy)]
pub struct TemplateContext<'a> {
    /// The line, for `__line__`.
    pub line: &'a str,
    /// Nanoseconds since the Unix epoch, for `__timestamp__`.
    pub timestamp: i64,
    /// Looks up a label for `.label`. A missing label renders as empty.
    pub lookup: &'a dyn Fn(&str) -> Option<&'a str>,
    /// Whether characters of Latin-1 may stand for bytes, and so are not white space.
    pub has_bytes: bool,
}

/// Returns the labels that a template names, as `.label` or `$.label`. An invalid template names none.
pub fn label_names(text: &str) -> Vec<String> {
    let tokens = lexer::tokens(text).unwrap_or_default();
    let name = |pair: &[(TemplateToken, usize)]| match pair {
        [(TemplateToken::Field(_) | TemplateToken::Symbol(")"), _), _] => None,
        [(TemplateToken::Variable(variable), _), _] if !variable.is_empty() => None,
        [_, (TemplateToken::Field(name), _)] => Some(name.clone()),
        _ => None,
    };
    tokens.windows(2).filter_map(name).collect()
}

/// A compiled template.
#[derive(Clone, Debug)]
pub struct GoTemplate(parser::TemplateTree);

impl GoTemplate {
    /// Parses a template. Fails if it is invalid or exceeds a limit.
    pub fn new(text: &str) -> Result<Self, TemplateError> {
        Self::in_dialect(text, Dialect::default())
    }

    /// Like [`Self::new`], for the template of a stored query.
    pub fn in_dialect(text: &str, dialect: Dialect) -> Result<Self, TemplateError> {
        parser::parse(text, parser::TemplateDialect::LogQl, dialect).map(Self)
    }

    /// Returns the number of compiled regular expressions in the template.
    pub fn regex_count(&self) -> usize {
        self.0.regexes
    }

    /// Renders the template for a record. Fails if a function gets an invalid argument or a limit is exceeded.
    pub fn render(&self, context: &TemplateContext<'_>) -> Result<String, TemplateError> {
        render::render(&self.0, context, None, None)
    }
}
