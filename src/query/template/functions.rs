//! The table of template functions: those that Loki documents, and Go's builtins. Functions that need the record, lazy evaluation or a
//! compiled regex are handled by the parser instead.

use std::borrow::Cow;

use super::dates::TemplateTime;
use super::error::TemplateErrorKind;
use super::value::{TemplateOutput, TemplateValue, TemplateWorkBudget, from_json};
use super::{number, printf, strings};
use crate::quantity;

/// The arguments of a template function call, and the remaining budget that limits the cost of rendering one record.
pub(super) struct FunctionCall<'c, 'r> {
    pub(super) name: &'static str,
    pub(super) args: &'c [TemplateValue<'r>],
    pub(super) has_bytes: bool,
    pub(super) work: &'c mut TemplateWorkBudget,
}

impl<'c, 'r> FunctionCall<'c, 'r> {
    fn mismatch(&self, at: usize, expected: &'static str) -> TemplateErrorKind {
        TemplateErrorKind::Type { name: self.name, expected, found: self.args[at].kind() }
    }

    /// Returns the argument at index `at` as a string.
    pub(super) fn text(&self, at: usize) -> Result<&'c str, TemplateErrorKind> {
        text(self.name, &self.args[at])
    }

    /// Returns the argument at index `at` as an integer.
    pub(super) fn int(&self, at: usize) -> Result<i64, TemplateErrorKind> {
        if let TemplateValue::Int(number) = self.args[at] { Ok(number) } else { Err(self.mismatch(at, "int")) }
    }

    fn time(&self, at: usize) -> Result<&'c TemplateTime, TemplateErrorKind> {
        let args: &'c [TemplateValue<'r>] = self.args;
        if let TemplateValue::Time(time) = &args[at] { Ok(time) } else { Err(self.mismatch(at, "time")) }
    }

    /// Returns an error for an invalid argument value.
    pub(super) fn invalid_value(&self, at: usize, expected: &'static str) -> TemplateErrorKind {
        let mut text = TemplateOutput::default();
        let written = self.args[at].write_default(&mut text);
        let text = if written.is_ok() { text.0.chars().take(64).collect() } else { String::new() };
        TemplateErrorKind::Value { name: self.name, expected, text }
    }
}

/// Returns a function argument as a string.
pub(super) fn text<'v>(name: &'static str, value: &'v TemplateValue<'_>) -> Result<&'v str, TemplateErrorKind> {
    if let TemplateValue::Text(text) = value {
        Ok(text)
    } else {
        Err(TemplateErrorKind::Type { name, expected: "string", found: value.kind() })
    }
}

/// A template function.
#[derive(Debug)]
pub(super) struct TemplateFunction {
    pub(super) name: &'static str,
    /// The minimum number of arguments.
    pub(super) min_args: usize,
    /// The maximum number of arguments.
    pub(super) max_args: usize,
    pub(super) run: for<'c, 'r> fn(&mut FunctionCall<'c, 'r>) -> Result<TemplateValue<'r>, TemplateErrorKind>,
}

/// Looks up a function by name.
pub(super) fn lookup(name: &str) -> Option<&'static TemplateFunction> {
    FUNCTIONS.iter().find(|function| function.name == name)
}

const ANY: usize = usize::MAX;

macro_rules! functions {
    ($($name:literal $min_args:literal $max_args:tt $run:path,)*) => {
        /// All template functions.
        pub(super) static FUNCTIONS: &[TemplateFunction] =
            &[$(TemplateFunction { name: $name, min_args: $min_args, max_args: $max_args, run: $run }),*];
    };
}

functions! {
    // Go's builtins.
    "eq" 2 ANY eq,
    "ne" 2 2 ne,
    "lt" 2 2 lt,
    "le" 2 2 le,
    "gt" 2 2 gt,
    "ge" 2 2 ge,
    "not" 1 1 not,
    "len" 1 1 len,
    "index" 1 ANY index,
    "slice" 1 3 slice,
    "print" 0 ANY printf::print,
    "printf" 1 ANY printf::printf,
    "println" 0 ANY printf::println,
    "html" 1 1 strings::html,
    "js" 1 1 strings::js,
    "urlquery" 1 1 strings::urlencode,
    // Strings.
    "alignLeft" 2 2 strings::align_left,
    "alignRight" 2 2 strings::align_right,
    "b64dec" 1 1 strings::b64dec,
    "b64enc" 1 1 strings::b64enc,
    "bytes" 1 1 bytes,
    "contains" 2 2 strings::contains,
    "default" 1 2 default,
    "fromJson" 1 1 parse_json,
    "hasPrefix" 2 2 strings::has_prefix,
    "hasSuffix" 2 2 strings::has_suffix,
    "indent" 2 2 strings::indent,
    "lower" 1 1 strings::lower,
    "nindent" 2 2 strings::nindent,
    "repeat" 2 2 strings::repeat,
    "replace" 3 3 strings::replace,
    "substr" 3 3 strings::substr,
    "title" 1 1 strings::title,
    "trim" 1 1 strings::trim,
    "trimAll" 2 2 strings::trim_all,
    "trimPrefix" 2 2 strings::trim_prefix,
    "trimSuffix" 2 2 strings::trim_suffix,
    "trunc" 2 2 strings::trunc,
    "upper" 1 1 strings::upper,
    "urldecode" 1 1 strings::urldecode,
    "urlencode" 1 1 strings::urlencode,
    // Older names for string functions, which take the string as their first argument.
    "Replace" 4 4 strings::replace_some,
    "ToLower" 1 1 strings::lower,
    "ToUpper" 1 1 strings::upper,
    "Trim" 2 2 strings::trim_text,
    "TrimLeft" 2 2 strings::trim_left,
    "TrimPrefix" 2 2 strings::trim_text_prefix,
    "TrimRight" 2 2 strings::trim_right,
    "TrimSpace" 1 1 strings::trim,
    "TrimSuffix" 2 2 strings::trim_text_suffix,
    // Numbers.
    "add" 1 ANY number::add,
    "addf" 1 ANY number::addf,
    "ceil" 1 1 number::ceil,
    "div" 2 2 number::div,
    "divf" 1 ANY number::divf,
    "float64" 1 1 number::float64,
    "floor" 1 1 number::floor,
    "int" 1 1 number::int,
    "max" 1 ANY number::max,
    "maxf" 1 ANY number::maxf,
    "min" 1 ANY number::min,
    "minf" 1 ANY number::minf,
    "mod" 2 2 number::modulo,
    "mul" 1 ANY number::mul,
    "mulf" 1 ANY number::mulf,
    "round" 2 3 number::round,
    "sub" 2 2 number::sub,
    "subf" 1 ANY number::subf,
    // Times.
    "date" 2 2 date,
    "duration" 1 1 duration,
    "duration_seconds" 1 1 duration,
    "toDate" 2 2 to_date,
    "toDateInZone" 3 3 to_date_in_zone,
    "unixEpoch" 1 1 unix_epoch,
    "unixEpochMillis" 1 1 unix_epoch_millis,
    "unixEpochNanos" 1 1 unix_epoch_nanos,
    "unixToTime" 1 1 unix_to_time,
}

/// Tests two values for equality. Returns `None` if their types are not comparable.
fn same(left: &TemplateValue<'_>, right: &TemplateValue<'_>) -> Option<bool> {
    match (left, right) {
        (TemplateValue::Bool(left), TemplateValue::Bool(right)) => Some(left == right),
        (TemplateValue::Int(left), TemplateValue::Int(right)) => Some(left == right),
        (TemplateValue::Float(left), TemplateValue::Float(right)) => Some(left == right),
        (TemplateValue::Text(left), TemplateValue::Text(right)) => Some(left == right),
        (TemplateValue::Time(left), TemplateValue::Time(right)) => Some(left == right),
        (TemplateValue::Nil, TemplateValue::Nil) => Some(true),
        (TemplateValue::Nil, _) | (_, TemplateValue::Nil) => Some(false),
        _ => None,
    }
}

fn less_than(left: &TemplateValue<'_>, right: &TemplateValue<'_>) -> Option<bool> {
    match (left, right) {
        (TemplateValue::Int(left), TemplateValue::Int(right)) => Some(left < right),
        (TemplateValue::Float(left), TemplateValue::Float(right)) => Some(left < right),
        (TemplateValue::Text(left), TemplateValue::Text(right)) => Some(left < right),
        _ => None,
    }
}

fn compared<'r>(
    call: &FunctionCall<'_, 'r>,
    compare: fn(&TemplateValue<'_>, &TemplateValue<'_>) -> Option<bool>,
    at: (usize, usize),
) -> Result<bool, TemplateErrorKind> {
    let (left, right) = (&call.args[at.0], &call.args[at.1]);
    compare(left, right).ok_or(TemplateErrorKind::Incomparable {
        name: call.name,
        left: left.kind(),
        right: right.kind(),
    })
}

/// Returns true if the first argument equals any of the others.
fn eq<'r>(call: &mut FunctionCall<'_, 'r>) -> Result<TemplateValue<'r>, TemplateErrorKind> {
    for at in 1..call.args.len() {
        if compared(call, same, (0, at))? {
            return Ok(TemplateValue::Bool(true));
        }
    }
    Ok(TemplateValue::Bool(false))
}

fn ne<'r>(call: &mut FunctionCall<'_, 'r>) -> Result<TemplateValue<'r>, TemplateErrorKind> {
    compared(call, same, (0, 1)).map(|same| TemplateValue::Bool(!same))
}

fn lt<'r>(call: &mut FunctionCall<'_, 'r>) -> Result<TemplateValue<'r>, TemplateErrorKind> {
    compared(call, less_than, (0, 1)).map(TemplateValue::Bool)
}

fn le<'r>(call: &mut FunctionCall<'_, 'r>) -> Result<TemplateValue<'r>, TemplateErrorKind> {
    Ok(TemplateValue::Bool(compared(call, less_than, (0, 1))? || compared(call, same, (0, 1))?))
}

fn gt<'r>(call: &mut FunctionCall<'_, 'r>) -> Result<TemplateValue<'r>, TemplateErrorKind> {
    compared(call, less_than, (1, 0)).map(TemplateValue::Bool)
}

fn ge<'r>(call: &mut FunctionCall<'_, 'r>) -> Result<TemplateValue<'r>, TemplateErrorKind> {
    Ok(TemplateValue::Bool(compared(call, less_than, (1, 0))? || compared(call, same, (1, 0))?))
}

fn not<'r>(call: &mut FunctionCall<'_, 'r>) -> Result<TemplateValue<'r>, TemplateErrorKind> {
    Ok(TemplateValue::Bool(!call.args[0].is_true()))
}

fn len<'r>(call: &mut FunctionCall<'_, 'r>) -> Result<TemplateValue<'r>, TemplateErrorKind> {
    let length = call.args[0].len().ok_or_else(|| call.mismatch(0, "string, list or map"))?;
    Ok(TemplateValue::Int(length as i64))
}

/// Indexes a list, string or map with each remaining argument in order.
fn index<'r>(call: &mut FunctionCall<'_, 'r>) -> Result<TemplateValue<'r>, TemplateErrorKind> {
    let mut found = call.args[0].clone();
    for at in 1..call.args.len() {
        let position = |length: usize| {
            let index = call.int(at)?;
            let position = usize::try_from(index).ok().filter(|position| *position < length);
            position.ok_or(TemplateErrorKind::Index { name: call.name, index, length })
        };
        found = match &found {
            TemplateValue::List(list) => list[position(list.len())?].clone(),
            TemplateValue::Text(text) => TemplateValue::Int(i64::from(text.as_bytes()[position(text.len())?])),
            TemplateValue::Map(map) => map.get(call.text(at)?).cloned().unwrap_or(TemplateValue::Nil),
            TemplateValue::Nil
            | TemplateValue::Bool(_)
            | TemplateValue::Int(_)
            | TemplateValue::Float(_)
            | TemplateValue::Time(_)
            | TemplateValue::Labels => {
                return Err(TemplateErrorKind::Type {
                    name: call.name,
                    expected: "list, string or map",
                    found: found.kind(),
                });
            }
        };
    }
    Ok(found)
}

/// Returns a half-open range of a string or list.
fn slice<'r>(call: &mut FunctionCall<'_, 'r>) -> Result<TemplateValue<'r>, TemplateErrorKind> {
    let length = call.args[0].len().filter(|_| !matches!(call.args[0], TemplateValue::Map(_)));
    let length = length.ok_or_else(|| call.mismatch(0, "string or list"))?;
    let bound = |at: usize, absent: usize| {
        if at >= call.args.len() {
            return Ok(absent);
        }
        let index = call.int(at)?;
        let position = usize::try_from(index).ok().filter(|position| *position <= length);
        position.ok_or(TemplateErrorKind::Index { name: call.name, index, length })
    };
    let (from, to) = (bound(1, 0)?, bound(2, length)?);
    if from > to {
        return Err(TemplateErrorKind::Index { name: call.name, index: from as i64, length: to });
    }
    if let TemplateValue::List(list) = &call.args[0] {
        call.work.spend((to - from).saturating_mul(TemplateWorkBudget::STEP))?;
        return Ok(TemplateValue::List(list[from..to].to_vec().into()));
    }
    // If the slice splits a UTF-8 character, its bytes become U+FFFD.
    Ok(TemplateValue::text(String::from_utf8_lossy(&call.text(0)?.as_bytes()[from..to]).into_owned()))
}

/// Returns the second argument, or the first if the second is empty or missing.
fn default<'r>(call: &mut FunctionCall<'_, 'r>) -> Result<TemplateValue<'r>, TemplateErrorKind> {
    let given = call.args.last().filter(|given| call.args.len() > 1 && given.is_true());
    Ok(given.unwrap_or(&call.args[0]).clone())
}

fn parse_json<'r>(call: &mut FunctionCall<'_, 'r>) -> Result<TemplateValue<'r>, TemplateErrorKind> {
    let document = call.text(0)?;
    call.work.spend(document.len() * 16)?;
    Ok(from_json(document).unwrap_or(TemplateValue::Text(Cow::Borrowed(""))))
}

fn bytes<'r>(call: &mut FunctionCall<'_, 'r>) -> Result<TemplateValue<'r>, TemplateErrorKind> {
    let found = quantity::bytes(call.text(0)?).ok_or_else(|| call.invalid_value(0, "byte size"))?;
    Ok(TemplateValue::Float(found as f64))
}

fn duration<'r>(call: &mut FunctionCall<'_, 'r>) -> Result<TemplateValue<'r>, TemplateErrorKind> {
    let found = quantity::nanoseconds(call.text(0)?).ok_or_else(|| call.invalid_value(0, "duration"))?;
    Ok(TemplateValue::Float(found as f64 / 1e9))
}

/// Formats a time with a layout. An integer is treated as seconds since the Unix epoch.
fn date<'r>(call: &mut FunctionCall<'_, 'r>) -> Result<TemplateValue<'r>, TemplateErrorKind> {
    let layout = call.text(0)?;
    call.work.spend(layout.len() * 64)?;
    let of_seconds;
    let time = if let TemplateValue::Int(seconds) = call.args[1] {
        of_seconds = TemplateTime::utc(seconds, 0);
        &of_seconds
    } else {
        call.time(1)?
    };
    Ok(TemplateValue::text(time.format(layout)))
}

fn read_date<'r>(call: &mut FunctionCall<'_, 'r>, text: usize) -> Result<TemplateValue<'r>, TemplateErrorKind> {
    let layout = call.text(0)?;
    call.work.spend(layout.len() * 64)?;
    Ok(TemplateValue::Time(TemplateTime::parse(layout, call.text(text)?).unwrap_or_else(TemplateTime::zero)))
}

fn to_date<'r>(call: &mut FunctionCall<'_, 'r>) -> Result<TemplateValue<'r>, TemplateErrorKind> {
    read_date(call, 1)
}

fn to_date_in_zone<'r>(call: &mut FunctionCall<'_, 'r>) -> Result<TemplateValue<'r>, TemplateErrorKind> {
    if !matches!(call.text(1)?, "" | "UTC" | "Local") {
        return Err(call.invalid_value(1, "time zone; use UTC or Local (same as UTC)"));
    }
    read_date(call, 2)
}

fn unix_epoch<'r>(call: &mut FunctionCall<'_, 'r>) -> Result<TemplateValue<'r>, TemplateErrorKind> {
    Ok(TemplateValue::text(call.time(0)?.seconds.to_string()))
}

fn unix_epoch_millis<'r>(call: &mut FunctionCall<'_, 'r>) -> Result<TemplateValue<'r>, TemplateErrorKind> {
    Ok(TemplateValue::text(call.time(0)?.to_unix(1_000).to_string()))
}

fn unix_epoch_nanos<'r>(call: &mut FunctionCall<'_, 'r>) -> Result<TemplateValue<'r>, TemplateErrorKind> {
    Ok(TemplateValue::text(call.time(0)?.to_unix(1_000_000_000).to_string()))
}

/// Converts a Unix timestamp string to a time. Infers the unit from the number of digits: days, seconds, milliseconds, microseconds or
/// nanoseconds.
fn unix_to_time<'r>(call: &mut FunctionCall<'_, 'r>) -> Result<TemplateValue<'r>, TemplateErrorKind> {
    let text = call.text(0)?;
    let number = text.parse::<i64>().ok();
    let time = number.and_then(|number| match text.len() {
        5 => Some(TemplateTime::utc(number * 86_400, 0)),
        10 => Some(TemplateTime::utc(number, 0)),
        13 => Some(TemplateTime::from_nanos(number * 1_000_000)),
        16 => Some(TemplateTime::from_nanos(number * 1_000)),
        19 => Some(TemplateTime::from_nanos(number)),
        _ => None,
    });
    time.map(TemplateValue::Time).ok_or_else(|| call.invalid_value(0, "Unix timestamp of 5, 10, 13, 16 or 19 digits"))
}
