//! The syntax tree of a plain search.
//!
//! "In any case" means that both texts are compared after [`fold_case`](super::fold_case).

use crate::ast::CompareOp;
use crate::ip::IpRange;

/// A condition on a stored record.
#[derive(Clone, Debug, PartialEq)]
pub enum SearchExpr {
    /// All items match. An empty list matches every record.
    All(Vec<Self>),
    /// At least one item matches.
    Any(Vec<Self>),
    Not(Box<Self>),
    /// The line, one field value or one stream label value contains these parts in order, without overlap, in any case. There is at least
    /// one part, and none is empty. The label `__tenant_id__` and a field `detected_level` with the value `unknown` are not searched.
    ///
    /// A line also matches if it does once its `\uXXXX` escapes of `<`, `>`, `&` and non-ASCII characters are decoded. Except in
    /// `Dialect::V1`, the same goes for the line as it is shown: without colour codes, and with JSON's other escapes decoded.
    Text(Vec<String>),
    /// Like `Text`, but not inside a random ID.
    ShortWord(String),
    /// Like `Text`, for a name with its value, neither of which may go on. After a final `*`, the value may.
    Pair(String),
    /// The line passes the test.
    Line(ValueTest),
    /// A field is an array of objects, and one has a passing value under the rest of the name.
    Member {
        name: String,
        test: ValueTest,
    },
    /// Any of the [values](super::pairs) of the name in the line passes.
    Listed {
        name: String,
        test: ValueTest,
    },
    /// The whole line fits a [`WordPattern`](crate::overview::word_pattern::WordPattern).
    Pattern(String),
    /// The record has a value for `name` that passes `test`.
    ///
    /// The value is the first that is not empty of: the stream label, the last field with that name in either spelling, and the first such key
    /// that `| extract()` finds in the line. For a name beyond ASCII, a field that 0.2.0 has numbered comes last, and then a label or field
    /// under its ASCII name. Without a value, the term matches only if `otherwise` does.
    ///
    /// `otherwise` also decides if the value fails and may be misread. That is an unquoted value in a text line that has punctuation or precedes
    /// a plain word, unless the name is `message`. A comparison of sizes leaves such a value to `otherwise` even if it passes. For
    /// [`ValueTest::Any`], it is also a field or key with an open single quote or bracket.
    ///
    /// If `name` is `x_extracted` and the stream has the label `x`, the field and the key `x` come before those of `name`.
    Value {
        name: String,
        test: ValueTest,
        otherwise: Option<Box<Self>>,
    },
}

impl SearchExpr {
    /// Returns true if a term that was written passes `test`.
    pub(super) fn has_term(&self, test: &impl Fn(&Self) -> bool) -> bool {
        match self {
            Self::All(items) | Self::Any(items) => items.iter().any(|item| item.has_term(test)),
            Self::Not(inner) => inner.has_term(test),
            Self::Text(_)
            | Self::ShortWord(_)
            | Self::Pair(_)
            | Self::Line(_)
            | Self::Member { .. }
            | Self::Listed { .. }
            | Self::Pattern(_)
            | Self::Value { .. } => test(self),
        }
    }
}

/// A test of a value that is not empty.
#[derive(Clone, Debug, PartialEq)]
pub enum ValueTest {
    /// The value consists of these parts, in any case, with any text between them. With one part, it is that part. The first and the last
    /// part may be empty.
    Fits(Vec<String>),
    /// The value passes, or an element of the array that it is, or its text without the punctuation around it.
    Any(Box<Self>),
    /// The value passes both.
    Both(Box<[Self; 2]>),
    /// The regular expression matches somewhere in the value.
    Regex(String),
    /// The value has an address in the range.
    Address(IpRange),
    /// The value is exactly one of these.
    OneOf(Vec<String>),
    /// The value can be converted as in a label filter of that type, and compares so.
    Compare(CompareOp, Quantity),
}

/// The right-hand side of a comparison.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Quantity {
    Number(f64),
    /// In nanoseconds.
    Duration(i64),
    Bytes(u64),
}
