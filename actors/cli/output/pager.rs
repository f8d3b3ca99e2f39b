//! Standard output that switches to a pager once it has more rows than the terminal. Text is passed on as it is written.

use std::io::{self, Write};
use std::process::{Child, Command, Stdio};

use tokio::signal::unix::{SignalKind, signal};

use super::width::display_width;

/// Shell exit codes for a command that is not executable or not found.
const COMMAND_NOT_RUN_CODES: [i32; 2] = [126, 127];
/// How much text is kept to print it if the pager turns out not to run. A pager that took more than a pipe holds is running.
const REPLAY_BYTES_MAX: usize = 2 << 20;

/// A buffered writer to standard output or a pager. Call [`Self::finish`] at the end.
pub(crate) struct PagedOutput {
    /// Text that has not been passed on yet.
    buffer: Vec<u8>,
    target: Target,
}

enum Target {
    Stdout,
    /// The text so far fits on a terminal of this many columns and rows, so it is held back.
    Undecided {
        command: String,
        size: (usize, usize),
    },
    Pager(Pager),
}

impl PagedOutput {
    /// Uses `$PAGER` for text that does not fit into `size`. Without a size, never does.
    pub(crate) fn new(size: Option<(usize, usize)>) -> Self {
        let pager = size.zip(pager_command(std::env::var("PAGER").ok()));
        let target = pager.map_or(Target::Stdout, |(size, command)| Target::Undecided { command, size });
        Self { buffer: Vec::new(), target }
    }

    /// Writes the remaining text, and waits for the pager to exit.
    pub(crate) fn finish(mut self) -> io::Result<()> {
        let flushed = self.flush();
        match &mut self.target {
            Target::Stdout => flushed,
            Target::Undecided { .. } => print(&self.buffer),
            Target::Pager(pager) => {
                pager.close()?.map_or(Ok(()), |unseen| print(&unseen))?;
                // The user may quit the pager before it has read everything.
                flushed.or_else(|error| if error.kind() == io::ErrorKind::BrokenPipe { Ok(()) } else { Err(error) })
            }
        }
    }
}

impl Write for PagedOutput {
    fn write(&mut self, text: &[u8]) -> io::Result<usize> {
        self.buffer.extend_from_slice(text);
        Ok(text.len())
    }

    /// Fails with a broken pipe once the user has quit the pager, so that no more is fetched.
    fn flush(&mut self) -> io::Result<()> {
        if let Target::Undecided { command, size: (width, height) } = &self.target
            && rows(&self.buffer, *width) >= *height
        {
            self.target = Pager::start(command).map_or(Target::Stdout, Target::Pager);
        }
        match &mut self.target {
            Target::Undecided { .. } => Ok(()),
            Target::Stdout => print(&std::mem::take(&mut self.buffer)),
            Target::Pager(pager) => {
                let Err(error) = pager.write(&std::mem::take(&mut self.buffer)) else { return Ok(()) };
                let unseen = pager.close()?.ok_or(error)?;
                self.target = Target::Stdout;
                print(&unseen)
            }
        }
    }
}

fn print(text: &[u8]) -> io::Result<()> {
    let mut out = io::stdout().lock();
    out.write_all(text)?;
    out.flush()
}

struct Pager {
    shell: Child,
    /// All text so far, until it is certain that the pager runs.
    replay: Option<Vec<u8>>,
}

impl Pager {
    fn start(command: &str) -> io::Result<Self> {
        // Ignore Ctrl-C in this process from now on. The terminal also sends it to the pager, which handles it.
        drop(signal(SignalKind::interrupt())?);
        let mut shell = Command::new("sh");
        shell.arg("-c").arg(command).stdin(Stdio::piped());
        if std::env::var_os("LESS").is_none() {
            shell.env("LESS", "FRX");
        }
        Ok(Self { shell: shell.spawn()?, replay: Some(Vec::new()) })
    }

    fn write(&mut self, text: &[u8]) -> io::Result<()> {
        if let Some(replay) = &mut self.replay {
            replay.extend_from_slice(text);
        }
        self.shell.stdin.as_mut().ok_or(io::ErrorKind::BrokenPipe)?.write_all(text)?;
        self.replay.take_if(|replay| replay.len() > REPLAY_BYTES_MAX);
        Ok(())
    }

    /// Closes the pager's input and waits for it to exit. Returns the text if the pager could not be run.
    fn close(&mut self) -> io::Result<Option<Vec<u8>>> {
        drop(self.shell.stdin.take());
        let code = self.shell.wait()?.code();
        Ok(self.replay.take().filter(|_| code.is_some_and(|code| COMMAND_NOT_RUN_CODES.contains(&code))))
    }
}

/// Returns the pager command for a value of `PAGER`, or `None` if it is empty or `cat`.
fn pager_command(named: Option<String>) -> Option<String> {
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
        assert_eq!(pager_command(None).as_deref(), Some("less -FRX"));
        assert_eq!(pager_command(Some("more".to_owned())).as_deref(), Some("more"));
        assert_eq!(pager_command(Some(" ".to_owned())), None);
        assert_eq!(pager_command(Some("cat".to_owned())), None);
    }

    #[tokio::test]
    async fn the_text_is_returned_only_if_the_pager_cannot_be_run() {
        let unseen = |command, text: &[u8]| {
            let mut pager = Pager::start(command).unwrap();
            let _ = pager.write(text);
            pager.close().unwrap()
        };
        assert_eq!(unseen("/nowhere/pager", b"text\n").unwrap(), b"text\n");
        assert_eq!(unseen("cat > /dev/null", b"text\n"), None);
        assert_eq!(unseen("true", &vec![b'x'; 1 << 20]), None, "a pager may be closed before the end");
    }
}
