//! Secrets that a regular expression finds: a user's patterns, common tokens, and the values of named keys.

use std::ops::Range;

use millpond_query::filters::line_regex;
use regex_automata::PatternID;
use regex_automata::meta::Regex;

use crate::stages::query::reason;

/// Tokens with a fixed prefix, then credentials that the text before them gives away. Each starts with a literal, so it is found quickly.
const TOKENS: [&str; 3] = [
    concat!(
        r"eyJ[\w-]{8,}\.[\w-]{2,}\.[\w-]*(?:\.[\w-]+\.[\w-]+)?",
        r"|mpt_[0-9a-f]{64}",
        r"|A[KS]IA[0-9A-Z]{16}",
        r"|AIza[\w-]{35}",
        r"|gh[pousr]_\w{30,}|github_pat_\w{30,}|glpat-[\w.-]{20,}|npm_[0-9A-Za-z]{30,}",
        r"|xox[abeprs]-[\w-]{10,}",
        r"|[rs]k_(?:live|test)_\w{16,}",
        r"|\bsk-[\w-]{32,}",
        r"|-----BEGIN [A-Z ]*PRIVATE KEY-----[\w\s+/=\\:,]*(?:-[\w\s+/=\\:,]+)*(?:-----END [A-Z ]*PRIVATE KEY-----)?",
    ),
    r"(?:Bearer|bearer|BEARER) +(?P<secret>[\w.~+/-]{16,}=*)|Basic +(?P<secret2>[A-Za-z0-9+/]+[A-Z0-9+/][A-Za-z0-9+/]{4,}=*)",
    r#"://[^\s:/@"\\]*:(?P<secret>[^\s/"\\]+)@"#,
];

/// What follows a key: its value in JSON inside a JSON string, in double or single quotes, in brackets, or bare.
const VALUE: &str = concat!(
    r#"(?:\\?["'])?\s*(?:=>|[:=])[ \t]*(?:"#,
    r#"\\"(?P<secret>(?:[^\\]|\\\\\\.|\\[^"])*)|"(?P<secret2>(?:[^"\\]|\\.)*)|'(?P<secret3>(?:[^'\\]|\\.)*)"#,
    r#"|(?P<secret4>\[[^\]]*\]|\{[^}]*\}|(?:(?i:bearer|basic) +)?[^\s,&;}"\\]+))"#,
);

pub(super) struct SecretPattern {
    regex: Regex,
    /// The groups whose names start with `secret`. Without any, the whole match is the secret.
    groups: Vec<usize>,
}

impl SecretPattern {
    pub(super) fn new(pattern: &str) -> Result<Self, String> {
        let regex = line_regex(pattern).map_err(reason)?;
        if regex.is_match("") {
            return Err(format!("the pattern {pattern:?} matches empty text; use `+` instead of `*`"));
        }
        let names = regex.group_info().pattern_names(PatternID::ZERO).enumerate();
        let groups = names
            .filter(|(_, name)| name.is_some_and(|name| name.starts_with("secret")))
            .map(|(group, _)| group)
            .collect();
        Ok(Self { regex, groups })
    }

    pub(super) fn tokens() -> [Result<Self, String>; TOKENS.len()] {
        TOKENS.map(Self::new)
    }

    /// Matches the values of these keys in JSON, logfmt, URLs and headers, in any case.
    pub(super) fn values_of(keys: &[String]) -> Result<Self, String> {
        if keys.iter().any(String::is_empty) {
            return Err("a name in `fields` is empty".to_owned());
        }
        let key = |key: &String| key.split(['-', '_', '.']).map(regex_syntax::escape).collect::<Vec<_>>().join("[-_.]");
        let keys = keys.iter().map(key).collect::<Vec<_>>().join("|");
        Self::new(&format!(r"(?:\b|_|\\[nrt]|\\u[0-9a-fA-F]{{4}})(?i:{keys})(?:[-_.][\w.-]*)?{VALUE}"))
    }

    pub(super) fn find(&self, text: &[u8], spans: &mut Vec<Range<usize>>) {
        if self.groups.is_empty() {
            spans.extend(self.regex.find_iter(text).map(|found| found.range()).filter(|span| !span.is_empty()));
        } else if self.regex.is_match(text) {
            for captures in self.regex.captures_iter(text) {
                let secrets = self.groups.iter().filter_map(|group| captures.get_group(*group));
                spans.extend(secrets.map(|span| span.range()).filter(|span| !span.is_empty()));
            }
        }
    }
}
