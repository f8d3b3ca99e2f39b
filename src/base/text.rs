//! Formats counts, sizes, bytes and labels as text.

use std::fmt::Write as _;

/// Formats a count with a singular or plural noun, e.g. `1 block` or `3 blocks`.
pub fn pluralize(count: u64, many: &str) -> String {
    let one = if many == "batches" { "batch" } else { many.strip_suffix('s').unwrap_or(many) };
    format!("{count} {}", if count == 1 { one } else { many })
}

/// Formats a size in decimal units, e.g. `1.25 GB`.
pub fn human_bytes(bytes: u64) -> String {
    let units = [("GB", 1e9), ("MB", 1e6), ("kB", 1e3)];
    let found = units.into_iter().find(|(_, size)| bytes as f64 >= *size);
    found.map_or_else(|| format!("{bytes} B"), |(unit, size)| format!("{:.2} {unit}", bytes as f64 / size))
}

/// Formats bytes as lowercase hexadecimal digits.
pub fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

/// Formats labels as a LogQL selector, e.g. `{a="b",c="d"}`. If a name is repeated, the first value wins.
pub fn selector<'a>(labels: impl IntoIterator<Item = (&'a str, &'a str)>) -> String {
    let mut seen: Vec<&str> = Vec::new();
    let mut text = String::from("{");
    for (name, value) in labels {
        if seen.contains(&name) {
            continue;
        }
        let comma = if seen.is_empty() { "" } else { "," };
        let value = value.replace('\\', r"\\").replace('"', r#"\""#).replace('\n', r"\n");
        let _ = write!(text, "{comma}{name}=\"{value}\"");
        seen.push(name);
    }
    text.push('}');
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_selector_escapes_quotes_backslashes_and_newlines() {
        assert_eq!(selector([("a", "x\"\\\n"), ("b", "ü"), ("a", "no")]), r#"{a="x\"\\\n",b="ü"}"#);
    }
}
