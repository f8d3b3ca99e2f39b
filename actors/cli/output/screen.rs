//! Writes query results to a terminal or pipe. Uses a pager if they do not fit on the terminal.

use std::io::{self, IsTerminal as _, Write as _};

use super::pager::PagedOutput;
use crate::commands::TextStyle;

/// Columns and rows to assume if the terminal does not report its size.
const DEFAULT_SIZE: (usize, usize) = (80, 24);

/// The terminal capabilities of standard output: colour, Unicode and size.
#[derive(Clone, Copy, Debug)]
pub(crate) struct OutputTerminal {
    pub(crate) paint: TextStyle,
    /// Whether the locale supports UTF-8.
    pub(crate) unicode: bool,
    /// Columns and rows of the terminal; `None` for a pipe.
    size: Option<(usize, usize)>,
}

impl OutputTerminal {
    pub(crate) fn stdout() -> Self {
        let size = io::stdout().is_terminal().then(|| {
            let size = rustix::termios::tcgetwinsize(io::stdout());
            let size = size.map_or((0, 0), |size| (usize::from(size.ws_col), usize::from(size.ws_row)));
            if size.0 == 0 || size.1 == 0 { DEFAULT_SIZE } else { size }
        });
        let mut named = ["LC_ALL", "LC_CTYPE", "LANG"].iter().filter_map(|name| std::env::var(name).ok());
        let unicode = named.find(|value| !value.is_empty()).is_some_and(|locale| is_utf8(&locale));
        Self { paint: TextStyle::stdout(), unicode, size }
    }

    /// Returns the terminal width, or `None` for a pipe.
    pub(crate) fn width(&self) -> Option<usize> {
        self.size.map(|(width, _)| width)
    }

    /// Returns the terminal height, or `None` for a pipe.
    pub(crate) fn height(&self) -> Option<usize> {
        self.size.map(|(_, height)| height)
    }

    /// Returns the width available for a chart: the terminal width, or for a pipe `COLUMNS` or 80.
    pub(crate) fn chart_width(&self) -> usize {
        let from_env = || std::env::var("COLUMNS").ok()?.parse().ok().filter(|columns| *columns > 0);
        self.width().or_else(from_env).unwrap_or(DEFAULT_SIZE.0)
    }

    /// Returns true if both standard output and standard error are terminals.
    pub(crate) fn is_watched(&self) -> bool {
        self.size.is_some() && io::stderr().is_terminal()
    }

    pub(crate) fn report_empty_result(&self) {
        if self.is_watched() {
            eprintln!("nothing found");
        }
    }

    /// Writes `text`. Uses `$PAGER` if `paged` is set and the text is taller than the terminal.
    pub(crate) fn show(&self, text: &[u8], paged: bool) -> io::Result<()> {
        let mut out = self.open(paged);
        out.write_all(text)?;
        out.finish()
    }

    /// Like [`Self::show`], for text that is written piece by piece.
    pub(crate) fn open(&self, paged: bool) -> PagedOutput {
        PagedOutput::new(self.size.filter(|_| paged))
    }
}

/// Returns true if a locale such as `en_GB.UTF-8` uses UTF-8.
fn is_utf8(locale: &str) -> bool {
    let locale = locale.to_ascii_lowercase();
    locale.contains("utf-8") || locale.contains("utf8")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn utf8_support_is_detected_from_the_locale() {
        assert!(is_utf8("en_GB.UTF-8") && is_utf8("C.utf8"));
        assert!(!is_utf8("C") && !is_utf8("de_DE.ISO-8859-1"));
    }
}
