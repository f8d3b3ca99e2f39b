//! Writes query results to a terminal or pipe. Uses a pager if they do not fit on the terminal.

use std::io::{self, IsTerminal as _, Write as _};
use std::process::{Command, Stdio};

use tokio::signal::unix::{SignalKind, signal};

use super::TextStyle;
use super::width::display_width;

/// Columns and rows to assume if the terminal does not report its size.
const DEFAULT_SIZE: (usize, usize) = (80, 24);
/// Shell exit codes for a command that is not executable or not found.
const COMMAND_NOT_RUN_CODES: [i32; 2] = [126, 127];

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

    /// Prints "nothing found" if both standard output and standard error are terminals.
    pub(crate) fn report_empty_result(&self) {
        if self.size.is_some() && io::stderr().is_terminal() {
            eprintln!("nothing found");
        }
    }

    /// Writes `text`. Uses `$PAGER` if `paged` is set and the text is taller than the terminal.
    pub(crate) fn show(&self, text: &[u8], paged: bool) -> io::Result<()> {
        if let Some((width, height)) = self.size.filter(|_| paged)
            && rows(text, width) >= height
            && let Some(pager) = pager(std::env::var("PAGER").ok())
            && page(&pager, text)?
        {
            return Ok(());
        }
        let mut out = io::stdout().lock();
        out.write_all(text)?;
        out.flush()
    }
}

/// Returns true if a locale such as `en_GB.UTF-8` uses UTF-8.
fn is_utf8(locale: &str) -> bool {
    let locale = locale.to_ascii_lowercase();
    locale.contains("utf-8") || locale.contains("utf8")
}

/// Returns the pager command for a value of `PAGER`, or `None` if it is empty or `cat`.
fn pager(named: Option<String>) -> Option<String> {
    let command = named.unwrap_or_else(|| "less -FRX".to_owned());
    let command = command.trim();
    (!command.is_empty() && command != "cat").then(|| command.to_owned())
}

/// Returns the number of terminal rows that `text` occupies. Long lines wrap, and escape sequences have no width.
fn rows(text: &[u8], width: usize) -> usize {
    let text = String::from_utf8_lossy(text);
    text.lines().map(|line| visible_width(line).div_ceil(width).max(1)).sum()
}

/// Returns the display width of a line, ignoring colour sequences.
fn visible_width(line: &str) -> usize {
    let mut plain = String::with_capacity(line.len());
    let mut colour = false;
    for character in line.chars() {
        match character {
            '\x1b' => colour = true,
            'm' if colour => colour = false,
            _ if colour => {}
            _ => plain.push(character),
        }
    }
    display_width(&plain)
}

/// Pipes `text` to a pager and waits for it to exit. Returns false if the pager could not be run.
fn page(command: &str, text: &[u8]) -> io::Result<bool> {
    // Ignore Ctrl-C in this process. The terminal also sends it to the pager, which handles it.
    let _held = signal(SignalKind::interrupt())?;
    let mut shell = Command::new("sh");
    shell.arg("-c").arg(command).stdin(Stdio::piped());
    if std::env::var_os("LESS").is_none() {
        shell.env("LESS", "FRX");
    }
    let Ok(mut pager) = shell.spawn() else { return Ok(false) };
    let mut input = pager.stdin.take().expect("stdin is piped");
    let written = input.write_all(text);
    drop(input);
    let status = pager.wait()?;
    if status.code().is_some_and(|code| COMMAND_NOT_RUN_CODES.contains(&code)) {
        return Ok(false);
    }
    match written {
        // The user may quit the pager before it has read everything.
        Err(error) if error.kind() != io::ErrorKind::BrokenPipe => Err(error),
        Err(_) | Ok(()) => Ok(true),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn colours_have_no_width_and_long_lines_wrap() {
        assert_eq!(rows(b"\x1b[1;31mabcde\x1b[0m\n", 5), 1);
        assert_eq!(rows(b"abcdef\n\nx", 5), 4);
        assert_eq!(rows("äöüäö\n".as_bytes(), 5), 1);
        assert_eq!(rows("日本語\n".as_bytes(), 5), 2);
    }

    #[test]
    fn the_pager_defaults_to_less_and_can_be_changed_or_disabled() {
        assert_eq!(pager(None).as_deref(), Some("less -FRX"));
        assert_eq!(pager(Some("more".to_owned())).as_deref(), Some("more"));
        assert_eq!(pager(Some(" ".to_owned())), None);
        assert_eq!(pager(Some("cat".to_owned())), None);
    }

    #[test]
    fn utf8_support_is_detected_from_the_locale() {
        assert!(is_utf8("en_GB.UTF-8") && is_utf8("C.utf8"));
        assert!(!is_utf8("C") && !is_utf8("de_DE.ISO-8859-1"));
    }

    #[tokio::test]
    async fn a_pager_that_cannot_be_run_is_detected() {
        assert!(!page("/nowhere/pager", b"text\n").unwrap());
        assert!(page("cat > /dev/null", b"text\n").unwrap());
        assert!(page("true", &vec![b'x'; 1 << 20]).unwrap(), "a pager may be closed before the end");
    }
}
