//! Escapes users' text for output that must keep its layout, on a terminal or not.

use anyhow::Result;
use serde::Serialize;

use crate::commands::{escape_chars, is_terminal_control};

/// Escapes control characters, so that a user's text stays on one line and cannot move the cursor.
pub(crate) fn escaped(text: &str) -> String {
    escape_chars(text, is_terminal_control)
}

/// Also escapes the control characters that JSON allows in a string.
pub(crate) fn escaped_json(json: &str) -> String {
    let mut text = String::with_capacity(json.len());
    for character in json.chars() {
        if character != '\n' && is_terminal_control(character) {
            text.push_str(&format!("\\u{:04x}", u32::from(character)));
        } else {
            text.push(character);
        }
    }
    text
}

pub(crate) fn print_json(value: &impl Serialize) -> Result<()> {
    Ok(say!("{}", escaped_json(&serde_json::to_string_pretty(value)?))?)
}
