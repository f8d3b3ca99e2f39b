//! Reflows the examples and notes at the end of `--help` to the terminal width. `clap` would wrap each source line separately.

pub(crate) mod completions;
pub(crate) mod man;

use std::io;

use clap::Command;

use crate::output::width::display_width;

/// The help text width to use if the terminal width is unknown, and the maximum width.
const WIDTHS: (usize, usize) = (100, 120);
/// Minimum spacing between an example and its description.
const GAP: &str = "  ";
/// Extra indent for a description that is moved below its example.
const HANGING_INDENT: usize = 4;

/// Reflows the help of a command and its subcommands for the current terminal.
pub(crate) fn reflow_for_terminal(command: Command) -> Command {
    let terminal_width = rustix::termios::tcgetwinsize(io::stdout()).map_or(0, |size| usize::from(size.ws_col));
    let width = if terminal_width == 0 { WIDTHS.0 } else { terminal_width.min(WIDTHS.1) };
    reflow_command(command, width)
}

fn reflow_command(command: Command, width: usize) -> Command {
    let after = command.get_after_help().map(ToString::to_string);
    let command = match after {
        Some(after) => command.after_help(reflow(&after, width)),
        None => command,
    };
    command.term_width(width).mut_subcommands(|below| reflow_command(below, width))
}

/// Reflows paragraphs to `width`. Indented lines are examples and are not joined. An example's description follows two or more spaces, and
/// moves to the next line if it does not fit.
fn reflow(text: &str, width: usize) -> String {
    let mut lines: Vec<String> = Vec::new();
    let mut paragraph = String::new();
    for line in text.lines() {
        let flows = !line.is_empty() && !line.starts_with(' ');
        if flows && !paragraph.is_empty() {
            paragraph.push(' ');
        }
        if flows {
            paragraph.push_str(line);
        }
        // A line that ends with a colon is a heading.
        if !flows || line.ends_with(':') {
            lines.extend(wrapped(&std::mem::take(&mut paragraph), 0, width));
        }
        if !flows {
            lines.extend(example(line, width));
        }
    }
    lines.extend(wrapped(&paragraph, 0, width));
    lines.join("\n")
}

/// Lays out one example line of the help text. Moves its description to the next line if it does not fit.
fn example(line: &str, width: usize) -> Vec<String> {
    if display_width(line) <= width {
        return vec![line.to_owned()];
    }
    let indent = line.len() - line.trim_start().len();
    let (what, description) = line[indent..].split_once(GAP).unwrap_or((&line[indent..], ""));
    let mut lines = vec![format!("{:indent$}{what}", "")];
    lines.extend(wrapped(description.trim(), indent + HANGING_INDENT, width));
    lines
}

/// Wraps a paragraph at `width` columns. A longer word gets its own line.
fn wrapped(text: &str, indent: usize, width: usize) -> Vec<String> {
    let mut lines: Vec<String> = Vec::new();
    for word in text.split_whitespace() {
        match lines.last_mut().filter(|line| display_width(line) + 1 + display_width(word) <= width) {
            Some(line) => {
                line.push(' ');
                line.push_str(word);
            }
            None => lines.push(format!("{:indent$}{word}", "")),
        }
    }
    lines
}

#[cfg(test)]
mod tests {
    use super::*;

    const TEXT: &str = "\
Examples:
  mill run a                  once
  mill run b

A paragraph that was broken
where it was written.

Exit codes:
  0  done";

    #[test]
    fn paragraphs_are_reflowed_and_examples_are_not() {
        let expected = "\
Examples:
  mill run a                  once
  mill run b

A paragraph that was broken where it was
written.

Exit codes:
  0  done";
        assert_eq!(reflow(TEXT, 40), expected);
    }

    #[test]
    fn a_description_that_does_not_fit_moves_below_its_example() {
        let expected = "\
Examples:
  mill run a
      once
  mill run b

A paragraph that was
broken where it was
written.

Exit codes:
  0  done";
        assert_eq!(reflow(TEXT, 20), expected);
    }

    #[test]
    fn the_help_of_subcommands_is_reflowed() {
        let below = Command::new("below").after_help("one\ntwo");
        let mut command = reflow_command(Command::new("above").subcommand(below), 30);
        let help = command.find_subcommand_mut("below").unwrap().render_help().to_string();
        assert!(help.ends_with("one two\n"), "{help}");
    }
}
