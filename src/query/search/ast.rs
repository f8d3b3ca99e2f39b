//! The syntax tree of a plain search.
//!
//! "In any case" means that both texts are compared after [`fold_case`](super::fold_case).

use crate::ast::CompareOp;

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
    /// A line also matches if it does once its `\uXXXX` escapes of `<`, `>`, `&` and non-ASCII characters are decoded.
    Text(Vec<String>),
    /// The whole line fits a [`WordPattern`](crate::overview::word_pattern::WordPattern).
    Pattern(String),
    /// The record has a value for `name` that passes `test`.
    ///
    /// The value is the first that is not empty of: the stream label, the last field with that name in either spelling, and the first such key
    /// that `| extract()` finds in the line. For a name beyond ASCII, a label or field that is
    /// stored under its ASCII name comes last. Without a value, the term matches only if `or_text` does as a `Text`.
    ///
    /// If `name` is `x_extracted` and the stream has the label `x`, the field and the key `x` come before those of `name`.
    Value {
        name: String,
        test: ValueTest,
        or_text: Option<String>,
    },
}

/// A test of a value that is not empty.
#[derive(Clone, Debug, PartialEq)]
pub enum ValueTest {
    /// The value consists of these parts, in any case, with any text between them. With one part, it is that part. The first and the last
    /// part may be empty.
    Fits(Vec<String>),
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
