//! `print`, `println` and `printf`, compatible with Go's `fmt`. As in Go, a value that does not fit its verb produces an inline error such
//! as `%!d(string=x)`.

use super::error::TemplateErrorKind;
use super::functions::FunctionCall;
use super::number;
use super::value::{TemplateOutput, TemplateValue};

/// `print`, which adds a space between two values if neither is a string.
pub(super) fn print<'r>(call: &mut FunctionCall<'_, 'r>) -> Result<TemplateValue<'r>, TemplateErrorKind> {
    let mut out = TemplateOutput::default();
    for (at, value) in call.args.iter().enumerate() {
        let texts = |at: usize| matches!(call.args[at], TemplateValue::Text(_));
        if at > 0 && !texts(at - 1) && !texts(at) {
            out.push(" ")?;
        }
        value.write_default(&mut out)?;
    }
    Ok(TemplateValue::text(out.0))
}

/// `println`, which separates all values with spaces and appends a newline.
pub(super) fn println<'r>(call: &mut FunctionCall<'_, 'r>) -> Result<TemplateValue<'r>, TemplateErrorKind> {
    let mut out = TemplateOutput::default();
    for (at, value) in call.args.iter().enumerate() {
        out.push(if at > 0 { " " } else { "" })?;
        value.write_default(&mut out)?;
    }
    out.push("\n")?;
    Ok(TemplateValue::text(out.0))
}

/// The flags, width and precision between `%` and the verb.
#[derive(Clone, Copy, Default)]
struct FormatFlags {
    minus: bool,
    plus: bool,
    sharp: bool,
    space: bool,
    zero: bool,
    width: Option<usize>,
    precision: Option<usize>,
}

struct PrintfFormatter<'c, 'r> {
    values: &'c [TemplateValue<'r>],
    next: usize,
    /// Whether the format uses explicit argument indexes. If so, unused arguments are not reported.
    has_explicit_index: bool,
    out: TemplateOutput,
}

/// The `printf` template function, which formats its arguments with a Go format string.
pub(super) fn printf<'r>(call: &mut FunctionCall<'_, 'r>) -> Result<TemplateValue<'r>, TemplateErrorKind> {
    let mut printer =
        PrintfFormatter { values: &call.args[1..], next: 0, has_explicit_index: false, out: TemplateOutput::default() };
    let mut rest = call.text(0)?;
    while let Some(start) = rest.find('%') {
        printer.out.push(&rest[..start])?;
        rest = printer.verb(&rest[start + 1..])?;
    }
    printer.out.push(rest)?;
    printer.write_extra_args()?;
    Ok(TemplateValue::text(printer.out.0))
}

impl<'c, 'r> PrintfFormatter<'c, 'r> {
    fn write_extra_args(&mut self) -> Result<(), TemplateErrorKind> {
        let left = self.values.get(self.next..).unwrap_or_default();
        if self.has_explicit_index || left.is_empty() {
            return Ok(());
        }
        self.out.push("%!(EXTRA ")?;
        for (at, value) in left.iter().enumerate() {
            self.out.push(if at > 0 { ", " } else { "" })?;
            self.typed(value)?;
        }
        self.out.push(")")
    }

    /// Writes a value with its type, for an error in the output such as `%!d(string=x)`.
    fn typed(&mut self, value: &TemplateValue<'_>) -> Result<(), TemplateErrorKind> {
        if *value != TemplateValue::Nil {
            self.out.push(value.kind())?;
            self.out.push("=")?;
        }
        value.write_default(&mut self.out)
    }

    fn take(&mut self) -> Option<&'c TemplateValue<'r>> {
        let value = self.values.get(self.next)?;
        self.next += 1;
        Some(value)
    }

    /// Parses an optional argument index such as `[3]`. Returns the remainder and whether the index is valid.
    fn argument_index<'t>(&mut self, text: &'t str) -> (&'t str, bool) {
        let Some((inner, after)) = text.strip_prefix('[').and_then(|text| text.split_once(']')) else {
            return (text, true);
        };
        self.has_explicit_index = true;
        match inner.parse::<usize>().ok().filter(|index| (1..=self.values.len()).contains(index)) {
            Some(index) => self.next = index - 1,
            None => return (after, false),
        }
        (after, true)
    }

    /// Parses a width or precision: digits, or `*` to use the next argument. Returns `Err` if that is not a valid integer.
    fn count<'t>(&mut self, text: &'t str) -> (&'t str, Result<Option<i64>, ()>) {
        if let Some(after) = text.strip_prefix('*') {
            let count = match self.take() {
                Some(TemplateValue::Int(count)) if count.unsigned_abs() <= 1_000_000 => Ok(Some(*count)),
                Some(_) | None => Err(()),
            };
            return (after, count);
        }
        let length = text.bytes().take_while(u8::is_ascii_digit).count();
        let count = if length == 0 { Ok(None) } else { text[..length].parse().map(Some).map_err(|_| ()) };
        (&text[length..], count)
    }

    /// Formats one `printf` verb such as `%5d`. `text` starts after the `%`. Returns the rest of the format string.
    fn verb<'t>(&mut self, text: &'t str) -> Result<&'t str, TemplateErrorKind> {
        let mut flags = FormatFlags::default();
        let length = text.find(|c: char| !matches!(c, '-' | '+' | '#' | ' ' | '0')).unwrap_or(text.len());
        for c in text[..length].chars() {
            match c {
                '-' => flags.minus = true,
                '+' => flags.plus = true,
                '#' => flags.sharp = true,
                ' ' => flags.space = true,
                _ => flags.zero = true,
            }
        }
        let (rest, mut known) = self.argument_index(&text[length..]);
        let (mut rest, width) = self.count(rest);
        match width {
            Ok(width) => {
                flags.minus |= width.is_some_and(|width| width < 0);
                flags.width = width.map(|width| width.unsigned_abs() as usize);
            }
            Err(()) => self.out.push("%!(BADWIDTH)")?,
        }
        if let Some(after) = rest.strip_prefix('.') {
            let (after, more) = self.argument_index(after);
            known &= more;
            let (after, precision) = self.count(after);
            match precision {
                Ok(precision) => flags.precision = usize::try_from(precision.unwrap_or(0)).ok(),
                Err(()) => self.out.push("%!(BADPREC)")?,
            }
            rest = after;
        }
        let (rest, more) = self.argument_index(rest);
        let Some(verb) = rest.chars().next() else {
            self.out.push("%!(NOVERB)")?;
            return Ok(rest);
        };
        let after = &rest[verb.len_utf8()..];
        if verb == '%' {
            self.out.push("%")?;
        } else if !(known && more) {
            self.out.push_display(format_args!("%!{verb}(BADINDEX)"))?;
        } else {
            match self.take() {
                Some(value) => self.value(verb, flags, value)?,
                None => self.out.push_display(format_args!("%!{verb}(MISSING)"))?,
            }
        }
        Ok(after)
    }

    fn value(&mut self, verb: char, flags: FormatFlags, value: &TemplateValue<'_>) -> Result<(), TemplateErrorKind> {
        match (value, verb) {
            (_, 'T') => self.pad(value.kind(), flags),
            (TemplateValue::Bool(on), 't' | 'v') => self.pad(if *on { "true" } else { "false" }, flags),
            (TemplateValue::Int(number), 'v' | 'd' | 'b' | 'o' | 'O' | 'x' | 'X') => self.int(verb, flags, *number),
            (TemplateValue::Int(number), 'c' | 'q' | 'U') => {
                let c = u32::try_from(*number).ok().and_then(char::from_u32).unwrap_or(char::REPLACEMENT_CHARACTER);
                let text = match verb {
                    'c' => c.to_string(),
                    'q' => quoted(&c.to_string(), '\''),
                    _ => format!("U+{number:04X}"),
                };
                self.pad(&text, flags)
            }
            (TemplateValue::Float(number), 'v' | 'g' | 'G' | 'e' | 'E' | 'f' | 'F') => self.float(verb, flags, *number),
            (TemplateValue::Text(text), 's' | 'v' | 'q' | 'x' | 'X') => self.text(verb, flags, text),
            (
                TemplateValue::Time(_) | TemplateValue::List(_) | TemplateValue::Map(_) | TemplateValue::Labels,
                's' | 'v',
            )
            | (TemplateValue::Nil, 'v') => {
                let mut inner = TemplateOutput::default();
                value.write_default(&mut inner)?;
                self.pad(&inner.0, flags)
            }
            _ => {
                self.out.push_display(format_args!("%!{verb}("))?;
                self.typed(value)?;
                self.out.push(")")
            }
        }
    }

    fn pad(&mut self, text: &str, flags: FormatFlags) -> Result<(), TemplateErrorKind> {
        let blanks = flags.width.unwrap_or(0).saturating_sub(text.chars().count());
        if flags.minus {
            self.out.push(text)?;
            return self.out.push_times(" ", blanks);
        }
        self.out.push_times(if flags.zero { "0" } else { " " }, blanks)?;
        self.out.push(text)
    }

    /// Writes a number. Zero padding goes between the sign and the digits.
    fn number(
        &mut self,
        negative: bool,
        digits: &str,
        flags: FormatFlags,
        zeros: bool,
    ) -> Result<(), TemplateErrorKind> {
        let sign = match (negative, flags.plus, flags.space) {
            (true, _, _) => "-",
            (false, true, _) => "+",
            (false, false, true) => " ",
            (false, false, false) => "",
        };
        if !(zeros && flags.zero && !flags.minus) {
            return self.pad(&format!("{sign}{digits}"), FormatFlags { zero: false, ..flags });
        }
        self.out.push(sign)?;
        self.out.push_times("0", flags.width.unwrap_or(0).saturating_sub(sign.len() + digits.len()))?;
        self.out.push(digits)
    }

    fn int(&mut self, verb: char, flags: FormatFlags, number: i64) -> Result<(), TemplateErrorKind> {
        let size = number.unsigned_abs();
        let (prefix, digits) = match verb {
            'b' => (if flags.sharp { "0b" } else { "" }, format!("{size:b}")),
            'o' => (if flags.sharp { "0" } else { "" }, format!("{size:o}")),
            'O' => ("0o", format!("{size:o}")),
            'x' => (if flags.sharp { "0x" } else { "" }, format!("{size:x}")),
            'X' => (if flags.sharp { "0X" } else { "" }, format!("{size:X}")),
            _ => ("", size.to_string()),
        };
        let digits = if flags.precision == Some(0) && size == 0 { String::new() } else { digits };
        let zeros = flags.precision.unwrap_or(0).saturating_sub(digits.len());
        self.out.check_capacity(zeros)?;
        let digits = format!("{prefix}{}{digits}", "0".repeat(zeros));
        self.number(number < 0, &digits, flags, flags.precision.is_none())
    }

    fn float(&mut self, verb: char, flags: FormatFlags, number: f64) -> Result<(), TemplateErrorKind> {
        // An f64 has at most 1074 decimal places.
        let precision = flags.precision.map(|precision| precision.min(1_100));
        let size = number.abs();
        let text = match verb {
            'e' | 'E' => number::scientific(size, precision.unwrap_or(6)),
            'f' | 'F' => number::fixed(size, precision.unwrap_or(6)),
            _ => number::general(size, precision),
        };
        let text = if verb.is_ascii_uppercase() && number.is_finite() { text.to_uppercase() } else { text };
        let flags = FormatFlags { plus: flags.plus && !number.is_nan(), ..flags };
        self.number(
            number.is_sign_negative() && !number.is_nan(),
            text.trim_start_matches('+'),
            flags,
            number.is_finite(),
        )
    }

    fn text(&mut self, verb: char, flags: FormatFlags, text: &str) -> Result<(), TemplateErrorKind> {
        let end =
            flags.precision.and_then(|precision| text.char_indices().nth(precision)).map_or(text.len(), |(at, _)| at);
        let text = &text[..end];
        match verb {
            'q' => self.pad(&quoted(text, '"'), flags),
            'x' | 'X' => {
                let mut hex = TemplateOutput::default();
                for (at, byte) in text.bytes().enumerate() {
                    hex.push(if at > 0 && flags.space { " " } else { "" })?;
                    let digits = if verb == 'x' { format!("{byte:02x}") } else { format!("{byte:02X}") };
                    hex.push(&digits)?;
                }
                self.pad(&hex.0, flags)
            }
            _ => self.pad(text, flags),
        }
    }
}

/// Quotes a string as a Go literal.
fn quoted(text: &str, quote: char) -> String {
    let mut out = String::with_capacity(text.len() + 2);
    out.push(quote);
    for c in text.chars() {
        match c {
            '\\' => out.push_str("\\\\"),
            '\u{7}' => out.push_str("\\a"),
            '\u{8}' => out.push_str("\\b"),
            '\u{c}' => out.push_str("\\f"),
            '\n' => out.push_str("\\n"),
            '\r' => out.push_str("\\r"),
            '\t' => out.push_str("\\t"),
            '\u{b}' => out.push_str("\\v"),
            c if c == quote => out.extend(['\\', quote]),
            c if c.is_ascii_control() => out.push_str(&format!("\\x{:02x}", u32::from(c))),
            c if c.is_control() => out.push_str(&format!("\\u{:04x}", u32::from(c))),
            c => out.push(c),
        }
    }
    out.push(quote);
    out
}
