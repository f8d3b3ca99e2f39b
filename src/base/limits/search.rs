//! Limits of substring searches in lines.

/// The maximum number of literals that a regular expression is expanded into, to be searched for instead. It covers the longest `a|b|..`
/// that fits in a query, and the case variants that `(?i)` produces for a ten-letter word.
pub const REGEX_LITERALS_MAX: usize = 2_048;
/// The maximum size of each literal that a regular expression is expanded into, which bounds the expansion of many repetitions of `(a|b)`.
pub const REGEX_LITERAL_BYTES_MAX: usize = 128;
