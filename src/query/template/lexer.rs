//! The template lexer, which splits a template into literal text and the tokens between `{{` and `}}`.

use super::error::{TemplateError, TemplateErrorKind};
use crate::lexer::escape;

#[derive(Clone, Debug, PartialEq)]
pub(super) enum TemplateToken {
    /// Literal text outside actions, already trimmed by adjacent `{{-` and `-}}`.
    Text(String),
    /// `{{`
    Open,
    /// `}}`
    Close,
    /// Whitespace, which separates the arguments of a command.
    Whitespace,
    /// A function or keyword.
    Name(String),
    /// `.name`. Directly after an operand, it is a field of that operand.
    Field(String),
    /// `$` or `$name`, without the `$`.
    Variable(String),
    /// A string literal, unquoted and unescaped.
    Quoted(String),
    /// An integer or character literal.
    Int(i64),
    /// A floating-point literal.
    Float(f64),
    /// `.`
    Dot,
    /// `|`, `(`, `)`, `,`, `=` or `:=`
    Symbol(&'static str),
    /// The end of the template.
    End,
}

impl TemplateToken {
    /// Describes the token for an error message.
    pub(super) fn describe(&self) -> String {
        match self {
            Self::Text(_) => "text".to_owned(),
            Self::Open => "\"{{\"".to_owned(),
            Self::Close => "\"}}\"".to_owned(),
            Self::Whitespace => "whitespace".to_owned(),
            Self::Name(name) => format!("{name:?}"),
            Self::Field(name) => format!("\".{name}\""),
            Self::Variable(name) => format!("\"${name}\""),
            Self::Quoted(_) => "a string".to_owned(),
            Self::Int(number) => format!("number {number}"),
            Self::Float(number) => format!("number {number}"),
            Self::Dot => "\".\"".to_owned(),
            Self::Symbol(symbol) => format!("{symbol:?}"),
            Self::End => "the end of the template".to_owned(),
        }
    }
}

const WHITESPACE: [char; 4] = [' ', '\t', '\r', '\n'];

struct TemplateLexer<'a> {
    text: &'a str,
    at: usize,
    found: Vec<(TemplateToken, usize)>,
}

/// Tokenizes a template, returning each token with its byte offset. The last token is `End`.
pub(super) fn tokens(text: &str) -> Result<Vec<(TemplateToken, usize)>, TemplateError> {
    let mut lexer = TemplateLexer { text, at: 0, found: Vec::new() };
    let mut trim = false;
    loop {
        let rest = &text[lexer.at..];
        let length = rest.find("{{").unwrap_or(rest.len());
        let opened = length < rest.len();
        let inner = &rest[(length + 2).min(rest.len())..];
        let trims = opened && inner.strip_prefix('-').is_some_and(|inner| inner.starts_with(WHITESPACE));
        let mut plain = &rest[..length];
        plain = if trim { plain.trim_start_matches(WHITESPACE) } else { plain };
        plain = if trims { plain.trim_end_matches(WHITESPACE) } else { plain };
        if !plain.is_empty() {
            lexer.found.push((TemplateToken::Text(plain.to_owned()), lexer.at));
        }
        lexer.at += length;
        if !opened {
            lexer.found.push((TemplateToken::End, lexer.at));
            return Ok(lexer.found);
        }
        trim = lexer.action(if trims { 3 } else { 2 })?;
    }
}

impl<'a> TemplateLexer<'a> {
    fn rest(&self) -> &'a str {
        &self.text[self.at..]
    }

    fn error(&self, cause: TemplateErrorKind) -> TemplateError {
        TemplateError { at: self.at, cause }
    }

    fn push(&mut self, token: TemplateToken, length: usize) {
        self.found.push((token, self.at));
        self.at += length;
    }

    /// If an action ends here, returns the length of its closing delimiter and whether to trim the following whitespace.
    fn close(&self) -> Option<(usize, bool)> {
        let rest = self.rest();
        let blanks = rest.len() - rest.trim_start_matches(WHITESPACE).len();
        if blanks > 0 && rest[blanks..].starts_with("-}}") {
            return Some((blanks + 3, true));
        }
        rest.starts_with("}}").then_some((2, false))
    }

    /// Lexes one action or comment, whose opening delimiter is `open` bytes long. Returns whether to trim the following whitespace.
    fn action(&mut self, open: usize) -> Result<bool, TemplateError> {
        let start = self.at;
        let comment = self.text[start + open..].trim_start_matches(WHITESPACE);
        if comment.starts_with("/*") && (open == 3 || self.text[start + open..].starts_with("/*")) {
            let length = comment[2..].find("*/").ok_or_else(|| self.error(TemplateErrorKind::UnclosedComment))?;
            self.at = self.text.len() - comment.len() + length + 4;
            let (length, trim) = self.close().ok_or_else(|| self.error(TemplateErrorKind::UnclosedComment))?;
            self.at += length;
            return Ok(trim);
        }
        self.push(TemplateToken::Open, open);
        loop {
            if let Some((length, trim)) = self.close() {
                self.push(TemplateToken::Close, length);
                return Ok(trim);
            }
            if self.rest().is_empty() {
                return Err(TemplateError { at: start, cause: TemplateErrorKind::UnclosedAction });
            }
            self.token()?;
        }
    }

    fn token(&mut self) -> Result<(), TemplateError> {
        let rest = self.rest();
        let c = rest.chars().next().expect("the caller checked for the end of the input");
        let name = |from: usize| {
            let length = rest[from..].find(|c: char| !c.is_alphanumeric() && c != '_').unwrap_or(rest.len() - from);
            (rest[from..from + length].to_owned(), from + length)
        };
        match c {
            c if WHITESPACE.contains(&c) => {
                self.push(TemplateToken::Whitespace, rest.len() - rest.trim_start_matches(WHITESPACE).len())
            }
            '"' | '`' | '\'' => return self.quoted(c),
            '$' => {
                let (name, length) = name(1);
                self.push(TemplateToken::Variable(name), length);
            }
            c if c.is_alphabetic() || c == '_' => {
                let (name, length) = name(0);
                self.push(TemplateToken::Name(name), length);
            }
            '.' if !rest[1..].starts_with(|c: char| c.is_ascii_digit()) => match name(1) {
                (name, 1) if name.is_empty() => self.push(TemplateToken::Dot, 1),
                (name, length) => self.push(TemplateToken::Field(name), length),
            },
            c if c.is_ascii_digit() || matches!(c, '.' | '+' | '-') => return self.number(),
            c => {
                let symbol = ["|", "(", ")", ",", ":=", "="].into_iter().find(|symbol| rest.starts_with(symbol));
                let symbol = symbol.ok_or_else(|| self.error(TemplateErrorKind::Character(c)))?;
                self.push(TemplateToken::Symbol(symbol), symbol.len());
            }
        }
        Ok(())
    }

    fn number(&mut self) -> Result<(), TemplateError> {
        let rest = self.rest();
        let mut before = ' ';
        let unsigned = rest.trim_start_matches(['+', '-']);
        let hex = unsigned.starts_with("0x") || unsigned.starts_with("0X");
        let end = rest.find(|c: char| {
            let sign = matches!(c, '+' | '-') && (before == ' ' || (!hex && matches!(before, 'e' | 'E')));
            before = c;
            !(sign || c.is_alphanumeric() || matches!(c, '.' | '_'))
        });
        let word = &rest[..end.unwrap_or(rest.len())];
        let token =
            super::number::literal(word).ok_or_else(|| self.error(TemplateErrorKind::Number(word.to_owned())))?;
        self.push(token, word.len());
        Ok(())
    }

    /// Lexes a string, raw string or character literal.
    fn quoted(&mut self, quote: char) -> Result<(), TemplateError> {
        let (start, raw) = (self.at, quote == '`');
        let open = TemplateError { at: start, cause: TemplateErrorKind::UnclosedString };
        let mut bytes = Vec::new();
        let mut rest = self.rest()[1..].chars();
        loop {
            match rest.next() {
                None => return Err(open),
                Some('\n') if !raw => return Err(open),
                Some(c) if c == quote => break,
                Some('\\') if !raw => {
                    escape(&mut rest, &mut bytes)
                        .ok_or(TemplateError { at: start, cause: TemplateErrorKind::Escape })?;
                }
                Some(c) => bytes.extend_from_slice(c.encode_utf8(&mut [0; 4]).as_bytes()),
            }
        }
        let length = self.rest().len() - rest.as_str().len();
        let text =
            String::from_utf8(bytes).map_err(|_| TemplateError { at: start, cause: TemplateErrorKind::Escape })?;
        if quote != '\'' {
            self.push(TemplateToken::Quoted(text), length);
            return Ok(());
        }
        let mut chars = text.chars();
        match (chars.next(), chars.next()) {
            (Some(c), None) => self.push(TemplateToken::Int(i64::from(u32::from(c))), length),
            _ => return Err(TemplateError { at: start, cause: TemplateErrorKind::Rune }),
        }
        Ok(())
    }
}
