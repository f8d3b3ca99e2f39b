//! String template functions. Positions and lengths are in characters.

use std::borrow::Cow;
use std::collections::BTreeSet;

use base64::Engine as _;
use base64::alphabet;
use base64::engine::general_purpose::{GeneralPurpose, NO_PAD, STANDARD};

use super::error::TemplateErrorKind;
use super::functions::FunctionCall;
use super::value::{TemplateOutput, TemplateValue};

fn chars(text: &str) -> usize {
    text.chars().count()
}

/// Returns the byte offset of the character at index `count`, or the length of `text` if it is shorter.
fn offset(text: &str, count: usize) -> usize {
    text.char_indices().nth(count).map_or(text.len(), |(at, _)| at)
}

/// Returns an argument as a non-negative count.
fn count(call: &FunctionCall<'_, '_>, at: usize) -> Result<usize, TemplateErrorKind> {
    usize::try_from(call.int(at)?).map_err(|_| call.invalid_value(at, "non-negative number"))
}

pub(super) fn align_left<'r>(call: &mut FunctionCall<'_, 'r>) -> Result<TemplateValue<'r>, TemplateErrorKind> {
    let (width, text) = (count(call, 0)?, call.text(1)?);
    let mut out = TemplateOutput::default();
    out.push(&text[..offset(text, width)])?;
    out.push_times(" ", width.saturating_sub(chars(text)))?;
    Ok(TemplateValue::text(out.0))
}

pub(super) fn align_right<'r>(call: &mut FunctionCall<'_, 'r>) -> Result<TemplateValue<'r>, TemplateErrorKind> {
    let (width, text) = (count(call, 0)?, call.text(1)?);
    let length = chars(text);
    let mut out = TemplateOutput::default();
    out.push_times(" ", width.saturating_sub(length))?;
    out.push(&text[offset(text, length.saturating_sub(width))..])?;
    Ok(TemplateValue::text(out.0))
}

/// Keeps the first `count` characters, or the last if `count` is negative.
pub(super) fn trunc<'r>(call: &mut FunctionCall<'_, 'r>) -> Result<TemplateValue<'r>, TemplateErrorKind> {
    let (count, text) = (call.int(0)?, call.text(1)?);
    let size = usize::try_from(count.unsigned_abs()).unwrap_or(usize::MAX);
    let part =
        if count < 0 { &text[offset(text, chars(text).saturating_sub(size))..] } else { &text[..offset(text, size)] };
    Ok(TemplateValue::text(part.to_owned()))
}

/// Returns the characters in `start..end`. A negative start means the beginning. A negative or too large end means the end.
pub(super) fn substr<'r>(call: &mut FunctionCall<'_, 'r>) -> Result<TemplateValue<'r>, TemplateErrorKind> {
    let (start, end, text) = (call.int(0)?, call.int(1)?, call.text(2)?);
    let from = usize::try_from(start).map_or(0, |start| offset(text, start));
    let to = usize::try_from(end).map_or(text.len(), |end| offset(text, end));
    Ok(TemplateValue::text(text.get(from..to).unwrap_or_default().to_owned()))
}

pub(super) fn indent<'r>(call: &mut FunctionCall<'_, 'r>) -> Result<TemplateValue<'r>, TemplateErrorKind> {
    indented(call, "")
}

pub(super) fn nindent<'r>(call: &mut FunctionCall<'_, 'r>) -> Result<TemplateValue<'r>, TemplateErrorKind> {
    indented(call, "\n")
}

fn indented<'r>(call: &mut FunctionCall<'_, 'r>, before: &str) -> Result<TemplateValue<'r>, TemplateErrorKind> {
    let (width, text) = (count(call, 0)?, call.text(1)?);
    let mut out = TemplateOutput::default();
    out.push(before)?;
    for (at, line) in text.split('\n').enumerate() {
        out.push(if at > 0 { "\n" } else { "" })?;
        out.push_times(" ", width)?;
        out.push(line)?;
    }
    Ok(TemplateValue::text(out.0))
}

pub(super) fn repeat<'r>(call: &mut FunctionCall<'_, 'r>) -> Result<TemplateValue<'r>, TemplateErrorKind> {
    let mut out = TemplateOutput::default();
    let (times, text) = (count(call, 0)?, call.text(1)?);
    out.push_times(text, if text.is_empty() { 0 } else { times })?;
    Ok(TemplateValue::text(out.0))
}

pub(super) fn replace<'r>(call: &mut FunctionCall<'_, 'r>) -> Result<TemplateValue<'r>, TemplateErrorKind> {
    replaced(call.text(2)?, call.text(0)?, call.text(1)?, usize::MAX)
}

/// Replaces the first n matches, or all if n is negative.
pub(super) fn replace_some<'r>(call: &mut FunctionCall<'_, 'r>) -> Result<TemplateValue<'r>, TemplateErrorKind> {
    let most = usize::try_from(call.int(3)?).unwrap_or(usize::MAX);
    replaced(call.text(0)?, call.text(1)?, call.text(2)?, most)
}

fn replaced<'r>(text: &str, old: &str, new: &str, most: usize) -> Result<TemplateValue<'r>, TemplateErrorKind> {
    let mut out = TemplateOutput::default();
    let mut last = 0;
    for (at, old) in text.match_indices(old).take(most) {
        out.push(&text[last..at])?;
        out.push(new)?;
        last = at + old.len();
    }
    out.push(&text[last..])?;
    Ok(TemplateValue::text(out.0))
}

pub(super) fn trim<'r>(call: &mut FunctionCall<'_, 'r>) -> Result<TemplateValue<'r>, TemplateErrorKind> {
    let is_space = |c: char| c.is_whitespace() && !(call.has_bytes && ('\u{80}'..='\u{ff}').contains(&c));
    Ok(TemplateValue::text(call.text(0)?.trim_matches(is_space).to_owned()))
}

/// Trims the given characters from the start, the end, or both.
fn trimmed<'r>(text: &str, unwanted: &str, start: bool, end: bool) -> TemplateValue<'r> {
    let unwanted: BTreeSet<char> = unwanted.chars().collect();
    let is_unwanted = |c: char| unwanted.contains(&c);
    let text = if start { text.trim_start_matches(is_unwanted) } else { text };
    TemplateValue::text(if end { text.trim_end_matches(is_unwanted) } else { text }.to_owned())
}

pub(super) fn trim_all<'r>(call: &mut FunctionCall<'_, 'r>) -> Result<TemplateValue<'r>, TemplateErrorKind> {
    Ok(trimmed(call.text(1)?, call.text(0)?, true, true))
}

pub(super) fn trim_text<'r>(call: &mut FunctionCall<'_, 'r>) -> Result<TemplateValue<'r>, TemplateErrorKind> {
    Ok(trimmed(call.text(0)?, call.text(1)?, true, true))
}

pub(super) fn trim_left<'r>(call: &mut FunctionCall<'_, 'r>) -> Result<TemplateValue<'r>, TemplateErrorKind> {
    Ok(trimmed(call.text(0)?, call.text(1)?, true, false))
}

pub(super) fn trim_right<'r>(call: &mut FunctionCall<'_, 'r>) -> Result<TemplateValue<'r>, TemplateErrorKind> {
    Ok(trimmed(call.text(0)?, call.text(1)?, false, true))
}

fn without_prefix<'r>(text: &str, prefix: &str) -> TemplateValue<'r> {
    TemplateValue::text(text.strip_prefix(prefix).unwrap_or(text).to_owned())
}

pub(super) fn trim_prefix<'r>(call: &mut FunctionCall<'_, 'r>) -> Result<TemplateValue<'r>, TemplateErrorKind> {
    Ok(without_prefix(call.text(1)?, call.text(0)?))
}

pub(super) fn trim_text_prefix<'r>(call: &mut FunctionCall<'_, 'r>) -> Result<TemplateValue<'r>, TemplateErrorKind> {
    Ok(without_prefix(call.text(0)?, call.text(1)?))
}

fn without_suffix<'r>(text: &str, suffix: &str) -> TemplateValue<'r> {
    TemplateValue::text(text.strip_suffix(suffix).unwrap_or(text).to_owned())
}

pub(super) fn trim_suffix<'r>(call: &mut FunctionCall<'_, 'r>) -> Result<TemplateValue<'r>, TemplateErrorKind> {
    Ok(without_suffix(call.text(1)?, call.text(0)?))
}

pub(super) fn trim_text_suffix<'r>(call: &mut FunctionCall<'_, 'r>) -> Result<TemplateValue<'r>, TemplateErrorKind> {
    Ok(without_suffix(call.text(0)?, call.text(1)?))
}

pub(super) fn contains<'r>(call: &mut FunctionCall<'_, 'r>) -> Result<TemplateValue<'r>, TemplateErrorKind> {
    Ok(TemplateValue::Bool(call.text(1)?.contains(call.text(0)?)))
}

pub(super) fn has_prefix<'r>(call: &mut FunctionCall<'_, 'r>) -> Result<TemplateValue<'r>, TemplateErrorKind> {
    Ok(TemplateValue::Bool(call.text(1)?.starts_with(call.text(0)?)))
}

pub(super) fn has_suffix<'r>(call: &mut FunctionCall<'_, 'r>) -> Result<TemplateValue<'r>, TemplateErrorKind> {
    Ok(TemplateValue::Bool(call.text(1)?.ends_with(call.text(0)?)))
}

/// Returns the upper- or lower-case mapping `other` of a character. As in Go, the character is unchanged if the mapping has several
/// characters.
fn cased<I: Iterator<Item = char>>(c: char, mut other: I) -> char {
    match (other.next(), other.next()) {
        (Some(other), None) => other,
        _ => c,
    }
}

pub(super) fn lower<'r>(call: &mut FunctionCall<'_, 'r>) -> Result<TemplateValue<'r>, TemplateErrorKind> {
    let text = call.text(0)?;
    let ascii = text.is_ascii().then(|| text.to_ascii_lowercase());
    Ok(TemplateValue::text(ascii.unwrap_or_else(|| text.chars().map(|c| cased(c, c.to_lowercase())).collect())))
}

pub(super) fn upper<'r>(call: &mut FunctionCall<'_, 'r>) -> Result<TemplateValue<'r>, TemplateErrorKind> {
    let text = call.text(0)?;
    let ascii = text.is_ascii().then(|| text.to_ascii_uppercase());
    Ok(TemplateValue::text(ascii.unwrap_or_else(|| text.chars().map(|c| cased(c, c.to_uppercase())).collect())))
}

/// Capitalizes the first letter of each word.
pub(super) fn title<'r>(call: &mut FunctionCall<'_, 'r>) -> Result<TemplateValue<'r>, TemplateErrorKind> {
    let mut inside = false;
    let character = |c: char| {
        let upper = if inside { c } else { cased(c, c.to_uppercase()) };
        inside = c.is_alphanumeric() || c == '_' || (!c.is_ascii() && !c.is_whitespace());
        upper
    };
    Ok(TemplateValue::text(call.text(0)?.chars().map(character).collect::<String>()))
}

pub(super) fn b64enc<'r>(call: &mut FunctionCall<'_, 'r>) -> Result<TemplateValue<'r>, TemplateErrorKind> {
    Ok(TemplateValue::text(STANDARD.encode(call.text(0)?)))
}

/// Decodes base64. Invalid UTF-8 is replaced with U+FFFD, because lines must be valid strings.
pub(super) fn b64dec<'r>(call: &mut FunctionCall<'_, 'r>) -> Result<TemplateValue<'r>, TemplateErrorKind> {
    let bytes = decoded(call.text(0)?).ok_or_else(|| call.invalid_value(0, "base64 string"))?;
    Ok(TemplateValue::text(String::from_utf8_lossy(&bytes).into_owned()))
}

/// Decodes base64 without its padding. As in Go, the unused bits of the last digit need not be zero.
const UNPADDED: GeneralPurpose = GeneralPurpose::new(&alphabet::STANDARD, NO_PAD.with_decode_allow_trailing_bits(true));

fn decoded(text: &str) -> Option<Vec<u8>> {
    let text: String = text.chars().filter(|c| !matches!(c, '\r' | '\n')).collect();
    let digits = text.trim_end_matches('=');
    let padding = text.len() - digits.len();
    if padding > 2 || (padding > 0 && !text.len().is_multiple_of(4)) {
        return None;
    }
    UNPADDED.decode(digits).ok()
}

pub(super) fn urldecode<'r>(call: &mut FunctionCall<'_, 'r>) -> Result<TemplateValue<'r>, TemplateErrorKind> {
    let text = call.text(0)?.as_bytes();
    let mut bytes = Vec::with_capacity(text.len());
    let mut at = 0;
    while at < text.len() {
        let byte = match text[at] {
            b'+' => b' ',
            b'%' => {
                let digit = |at: usize| text.get(at).and_then(|byte| char::from(*byte).to_digit(16));
                let (Some(high), Some(low)) = (digit(at + 1), digit(at + 2)) else {
                    return Err(call.invalid_value(0, "URL encoding"));
                };
                at += 2;
                (high * 16 + low) as u8
            }
            byte => byte,
        };
        bytes.push(byte);
        at += 1;
    }
    Ok(TemplateValue::text(String::from_utf8_lossy(&bytes).into_owned()))
}

/// Applies `escape` to each character of the first argument.
fn escaped<'r>(
    call: &FunctionCall<'_, 'r>,
    escape: fn(char) -> Option<Cow<'static, str>>,
) -> Result<TemplateValue<'r>, TemplateErrorKind> {
    let mut text = TemplateOutput::default();
    call.args[0].write_default(&mut text)?;
    let mut out = TemplateOutput::default();
    for c in text.0.chars() {
        match escape(c) {
            Some(escape) => out.push(&escape)?,
            None => out.push(c.encode_utf8(&mut [0; 4]))?,
        }
    }
    Ok(TemplateValue::text(out.0))
}

pub(super) fn html<'r>(call: &mut FunctionCall<'_, 'r>) -> Result<TemplateValue<'r>, TemplateErrorKind> {
    escaped(call, |c| match c {
        '\0' => Some("\u{FFFD}".into()),
        '"' => Some("&#34;".into()),
        '\'' => Some("&#39;".into()),
        '&' => Some("&amp;".into()),
        '<' => Some("&lt;".into()),
        '>' => Some("&gt;".into()),
        _ => None,
    })
}

pub(super) fn js<'r>(call: &mut FunctionCall<'_, 'r>) -> Result<TemplateValue<'r>, TemplateErrorKind> {
    escaped(call, |c| match c {
        '\\' => Some("\\\\".into()),
        '\'' => Some("\\'".into()),
        '"' => Some("\\\"".into()),
        '<' | '>' | '&' | '=' => Some(format!("\\u{:04X}", u32::from(c)).into()),
        c if c.is_control() => Some(format!("\\u{:04X}", u32::from(c)).into()),
        _ => None,
    })
}

/// Encodes a string for a URL query.
pub(super) fn urlencode<'r>(call: &mut FunctionCall<'_, 'r>) -> Result<TemplateValue<'r>, TemplateErrorKind> {
    escaped(call, |c| match c {
        ' ' => Some("+".into()),
        '-' | '_' | '.' | '~' => None,
        c if c.is_ascii_alphanumeric() => None,
        c => Some(c.encode_utf8(&mut [0; 4]).bytes().map(|byte| format!("%{byte:02X}")).collect()),
    })
}
