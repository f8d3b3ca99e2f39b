//! Display width and padding of terminal text. Wide characters take two columns and combining marks none, so padding counts columns, not
//! characters.

use unicode_width::UnicodeWidthStr as _;

/// Distance between tab stops.
const TAB: usize = 8;

/// Returns the display width of text that starts in the first column. The only control character allowed is tab.
pub(crate) fn display_width(text: &str) -> usize {
    let mut parts = text.split('\t');
    let first = parts.next().map_or(0, |part| part.width());
    parts.fold(first, |at, part| at / TAB * TAB + TAB + part.width())
}

/// Pads text with trailing spaces to `width` columns.
pub(crate) fn pad_right(text: &str, width: usize) -> String {
    format!("{text}{:1$}", "", width.saturating_sub(display_width(text)))
}

/// Pads text with leading spaces to `width` columns.
pub(crate) fn pad_left(text: &str, width: usize) -> String {
    format!("{:1$}{text}", "", width.saturating_sub(display_width(text)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wide_characters_take_two_columns_and_combining_marks_none() {
        assert_eq!(display_width("日本語"), 6);
        assert_eq!(display_width("e\u{301}a\u{308}"), 2);
        assert_eq!(display_width("\u{1f680}"), 2);
        assert_eq!(display_width("a\tb"), 9);
        assert_eq!(display_width("\t\t"), 16);
        assert_eq!(display_width(""), 0);
    }

    #[test]
    fn text_is_padded_by_display_width() {
        assert_eq!(pad_right("日本", 6), "日本  ");
        assert_eq!(pad_right("too long", 3), "too long");
        assert_eq!(pad_left("日本", 6), "  日本");
    }
}
