//! Path patterns with `*`, `?`, `[a-z]`, `{a,b}` and `**`. As in a shell, a wildcard does not match a leading dot.
//!
//! A pattern is kept as one part per directory level, because the search for its files lists only the directories that it can match.

use std::ops::RangeInclusive;
use std::path::Path;

use super::limits::ALTERNATIVES_MAX;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Token {
    Character(char),
    Any,
    Star,
    Class { is_negated: bool, ranges: Vec<RangeInclusive<char>> },
}

/// One level of a pattern.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Part {
    Name(String),
    Wildcard(Vec<Token>),
    /// `**`: any number of levels.
    Levels,
}

/// An absolute path pattern without braces.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Glob(pub(super) Vec<Part>);

/// Returns a pattern that matches exactly `text`.
pub(super) fn escape(text: &str) -> String {
    let escaped = |c| r"*?[]{},\".contains(c).then_some('\\').into_iter().chain([c]);
    text.chars().flat_map(escaped).collect()
}

pub(super) fn levels(path: &str) -> impl Iterator<Item = &str> {
    path.split('/').filter(|level| !matches!(*level, "" | "."))
}

impl Glob {
    /// Parses a pattern into one glob for each alternative in its braces. A relative pattern starts at `base`.
    pub(super) fn parse(pattern: &str, base: &Path) -> Result<Vec<Self>, String> {
        let base = base.to_string_lossy();
        let parse = |text: String| {
            let start = levels(if text.starts_with('/') { "" } else { &base }).map(|name| Ok(Part::Name(name.into())));
            let mut parts = start.chain(levels(&text).map(Part::parse)).collect::<Result<Vec<_>, String>>()?;
            parts.dedup_by(|one, other| *one == Part::Levels && *other == Part::Levels);
            if parts.last() == Some(&Part::Levels) {
                parts.push(Part::Wildcard(vec![Token::Star]));
            }
            Ok(Self(parts))
        };
        expand_braces(pattern)?.into_iter().map(parse).collect()
    }

    /// Returns a glob for all files below the directories that this one matches.
    pub(super) fn below(&self) -> Self {
        Self([&self.0[..], &[Part::Levels, Part::Wildcard(vec![Token::Star])]].concat())
    }

    /// Returns the only path that this glob matches, if it has no wildcards.
    pub(super) fn literal(&self) -> Option<String> {
        self.0.iter().map(|part| if let Part::Name(name) = part { Some(format!("/{name}")) } else { None }).collect()
    }

    pub(super) fn matches(&self, levels: &[&str]) -> bool {
        matches(&self.0, levels)
    }
}

fn matches(parts: &[Part], levels: &[&str]) -> bool {
    match (parts, levels) {
        ([Part::Levels, rest @ ..], [level, deeper @ ..]) => {
            matches(rest, levels) || Part::Levels.matches(level) && matches(parts, deeper)
        }
        ([part, rest @ ..], [level, deeper @ ..]) => part.matches(level) && matches(rest, deeper),
        _ => parts.is_empty() && levels.is_empty(),
    }
}

impl Part {
    fn parse(text: &str) -> Result<Self, String> {
        if text == "**" {
            return Ok(Self::Levels);
        }
        let (mut tokens, mut characters) = (Vec::new(), text.chars());
        while let Some(character) = characters.next() {
            tokens.push(match character {
                '*' => Token::Star,
                '?' => Token::Any,
                '[' => class(&mut characters).ok_or("a `[` is not closed; write `\\[` for the character itself")?,
                '\\' => Token::Character(characters.next().unwrap_or('\\')),
                other => Token::Character(other),
            });
        }
        let name = tokens.iter().map(|token| if let Token::Character(one) = token { Some(*one) } else { None });
        Ok(name.collect::<Option<String>>().map_or(Self::Wildcard(tokens), Self::Name))
    }

    pub(super) fn matches(&self, name: &str) -> bool {
        match self {
            Self::Name(own) => own == name,
            Self::Levels => !name.starts_with('.'),
            Self::Wildcard(tokens) => {
                (!name.starts_with('.') || tokens.first() == Some(&Token::Character('.'))) && tokens_match(tokens, name)
            }
        }
    }
}

/// Parses a class after its `[`.
fn class(characters: &mut std::str::Chars<'_>) -> Option<Token> {
    let is_negated = characters.as_str().starts_with(['!', '^']);
    if is_negated {
        characters.next();
    }
    let mut ranges = Vec::new();
    loop {
        let first = characters.next()?;
        if first == ']' && !ranges.is_empty() {
            return Some(Token::Class { is_negated, ranges });
        }
        let is_range = characters.as_str().strip_prefix('-').is_some_and(|rest| !rest.starts_with(']'));
        ranges.push(first..=if is_range { characters.nth(1)? } else { first });
    }
}

fn tokens_match(mut tokens: &[Token], mut name: &str) -> bool {
    // Only the last star needs to be retried: the tokens after it, and the text that it has not taken.
    let mut star: Option<(&[Token], std::str::Chars<'_>)> = None;
    loop {
        let mut characters = name.chars();
        let fits = match (tokens.first(), characters.next()) {
            (None, None) => return true,
            (Some(Token::Star), _) => {
                tokens = &tokens[1..];
                star = Some((tokens, name.chars()));
                continue;
            }
            (Some(Token::Any), Some(_)) => true,
            (Some(Token::Character(own)), Some(found)) => *own == found,
            (Some(Token::Class { is_negated, ranges }), Some(found)) => {
                ranges.iter().any(|range| range.contains(&found)) != *is_negated
            }
            (None, Some(_)) | (Some(_), None) => false,
        };
        if fits {
            (tokens, name) = (&tokens[1..], characters.as_str());
            continue;
        }
        let Some((after, rest)) = &mut star else { return false };
        if rest.next().is_none() {
            return false;
        }
        (tokens, name) = (after, rest.as_str());
    }
}

fn expand_braces(pattern: &str) -> Result<Vec<String>, String> {
    let (mut open, mut expanded) = (vec![pattern.to_owned()], Vec::new());
    while let Some(text) = open.pop() {
        match first_braces(&text)?[..] {
            ref signs @ [first, .., last] => open.extend(
                signs
                    .windows(2)
                    .rev()
                    .map(|pair| format!("{}{}{}", &text[..first], &text[pair[0] + 1..pair[1]], &text[last + 1..])),
            ),
            _ => expanded.push(text),
        }
        if open.len() + expanded.len() > ALTERNATIVES_MAX {
            return Err(format!("its braces stand for more than {ALTERNATIVES_MAX} patterns"));
        }
    }
    Ok(expanded)
}

/// Returns the offsets of the first `{`, of the commas that belong to it, and of its `}`.
fn first_braces(text: &str) -> Result<Vec<usize>, String> {
    let (mut signs, mut depth, mut bytes) = (Vec::new(), 0, text.bytes().enumerate());
    while let Some((at, byte)) = bytes.next() {
        depth += usize::from(byte == b'{');
        if depth == 1 && matches!(byte, b'{' | b',' | b'}') {
            signs.push(at);
        }
        match byte {
            b'\\' => drop(bytes.next()),
            b'}' if depth == 1 => return Ok(signs),
            b'}' => depth = depth.saturating_sub(1),
            _ => {}
        }
    }
    if depth == 0 { Ok(signs) } else { Err("a `{` is not closed; write `\\{` for the character itself".to_owned()) }
}
