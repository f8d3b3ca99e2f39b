//! Label matchers as plain data. Queries use them to select streams, and retention rules use them to hide streams.
//!
//! `query` parses and compiles them.

use std::fmt;

use serde::{Deserialize, Serialize};

/// A label matcher's operator.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum LabelMatchOp {
    /// `=`
    Equal,
    /// `!=`
    NotEqual,
    /// `=~`, anchored at both ends
    Matches,
    /// `!~`, anchored at both ends
    NotMatches,
}

/// A condition on one label. An absent label has the empty value.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Matcher {
    pub name: String,
    pub op: LabelMatchOp,
    pub value: String,
}

impl LabelMatchOp {
    pub const ALL: [Self; 4] = [Self::Equal, Self::NotEqual, Self::Matches, Self::NotMatches];

    /// Returns the opposite operator.
    #[must_use]
    pub fn negated(self) -> Self {
        match self {
            Self::Equal => Self::NotEqual,
            Self::NotEqual => Self::Equal,
            Self::Matches => Self::NotMatches,
            Self::NotMatches => Self::Matches,
        }
    }

    /// Returns the operator in LogQL syntax.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Equal => "=",
            Self::NotEqual => "!=",
            Self::Matches => "=~",
            Self::NotMatches => "!~",
        }
    }
}

impl fmt::Display for Matcher {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}{}{}", self.name, self.op.as_str(), QuotedLogqlString(&self.value))
    }
}

/// Formats a LogQL string literal.
pub struct QuotedLogqlString<'a>(pub &'a str);

impl fmt::Display for QuotedLogqlString<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("\"")?;
        for c in self.0.chars() {
            match c {
                '"' | '\\' | '\n' | '\r' | '\t' => write!(f, "{}", c.escape_default())?,
                c if c.is_control() => write!(f, "\\U{:08x}", u32::from(c))?,
                c => fmt::Write::write_char(f, c)?,
            }
        }
        f.write_str("\"")
    }
}
