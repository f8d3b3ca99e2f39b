//! Errors from parsing and rendering templates.

/// A template error with its position.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("at byte {at} of the template: {cause}")]
pub struct TemplateError {
    /// The byte offset in the template.
    pub at: usize,
    pub cause: TemplateErrorKind,
}

/// The reason why a template failed to parse or render.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TemplateErrorKind {
    /// An unexpected token.
    #[error("expected {expected}, found {found}")]
    Expected { expected: &'static str, found: String },
    /// A character that cannot start a token.
    #[error("unexpected character {0:?}")]
    Character(char),
    /// `{{` without `}}`.
    #[error("the action that starts here is not closed by }}}}")]
    UnclosedAction,
    /// `{{/*` without `*/}}`.
    #[error("the comment that starts here is not closed by */}}}}")]
    UnclosedComment,
    /// A string without a closing quote.
    #[error("the string that starts here is not closed")]
    UnclosedString,
    /// An invalid escape sequence, or one that produces invalid UTF-8.
    #[error("unknown escape in a string")]
    Escape,
    /// A character literal such as `''` or `'ab'`.
    #[error("a character literal must contain exactly one character")]
    Rune,
    /// A malformed number.
    #[error("{0:?} is not a number")]
    Number(String),
    /// An undefined function.
    #[error("function {0:?} not defined")]
    Function(String),
    /// A function of Prometheus or LogQL that an alert's template cannot use.
    #[error("function {0:?} is not available in alerts; use $labels, $value, $lines or $link")]
    NotInAlerts(String),
    /// An undefined variable.
    #[error("undefined variable \"${0}\"")]
    Variable(String),
    /// An unsupported feature of Go templates.
    #[error("{0} is not supported")]
    Unsupported(&'static str),
    /// `break` or `continue` outside of a loop.
    #[error("{0} outside of a range loop")]
    Loop(&'static str),
    /// A value that is not a function has arguments or follows a `|`.
    #[error("{0} is not a function and takes no arguments")]
    NotFunction(String),
    /// A function has the wrong number of arguments.
    #[error("{name} takes {expected} arguments, not {found}")]
    Arguments { name: &'static str, expected: String, found: usize },
    /// A regular expression that is not a string literal.
    #[error("the regular expression of {0} must be a string literal in the template; it cannot come from a record")]
    RegexNotLiteral(&'static str),
    /// A regular expression that is invalid or exceeds the compiled size limit.
    #[error("error parsing regexp: {0}")]
    Regex(String),
    /// The template exceeds a limit on the number of some element.
    #[error("too many {what}: at most {max} in one template")]
    TooMany { what: &'static str, max: usize },
    /// An argument of the wrong type.
    #[error("{name}: expected {expected}, found {found}")]
    Type { name: &'static str, expected: &'static str, found: &'static str },
    /// An argument with an invalid value.
    #[error("{name}: {text:?} is not a valid {expected}")]
    Value {
        name: &'static str,
        expected: &'static str,
        /// The value, possibly truncated.
        text: String,
    },
    /// A comparison of incompatible types.
    #[error("{name}: incompatible types for comparison: {left} and {right}")]
    Incomparable { name: &'static str, left: &'static str, right: &'static str },
    /// A field access on a value that has no fields.
    #[error("cannot access field {name:?} of type {found}")]
    Field {
        name: String,
        /// The type of the value.
        found: &'static str,
    },
    #[error("there is no field {0:?}")]
    NoField(String),
    /// An index outside a list or string.
    #[error("{name}: index {index} is out of range for length {length}")]
    Index { name: &'static str, index: i64, length: usize },
    #[error("{0}: division by zero")]
    DivisionByZero(&'static str),
    /// The output or an intermediate string is too long.
    #[error("the template produces more than {max} bytes")]
    TooLong { max: usize },
    #[error(
        "the regular expression reads this text too many times; avoid an alternative that runs on past the match of another"
    )]
    SlowRegex,
    /// Rendering one record took more than `TEMPLATE_WORK_MAX` units of work, because of loops or function calls on long strings.
    #[error("the template exceeds the work limit per record; use fewer loop iterations or shorter strings")]
    TooMuchWork,
}

impl TemplateError {
    pub(crate) fn is_slow_regex(&self) -> bool {
        self.cause == TemplateErrorKind::SlowRegex
    }
}
