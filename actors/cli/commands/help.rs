//! Reflows the text below a command's arguments to the terminal width. `clap` would wrap each source line separately.

use std::io;

use clap::Command;

use super::width::columns;

/// The default width, used if the terminal width is unknown, and the maximum width.
const WIDTHS: (usize, usize) = (100, 120);
/// Minimum spacing between an example and its description.
const GAP: &str = "  ";
/// Extra indent for a description that is moved below its example.
const HANGING: usize = 4;

/// Reflows the help of a command and its subcommands for the current terminal.
pub(crate) fn laid_out(command: Command) -> Command {
    let told = rustix::termios::tcgetwinsize(io::stdout()).map_or(0, |size| usize::from(size.ws_col));
    let width = if told == 0 { WIDTHS.0 } else { told.min(WIDTHS.1) };
    lay_out(command, width)
}

fn lay_out(command: Command, width: usize) -> Command {
    let after = command.get_after_help().map(ToString::to_string);
    let command = match after {
        Some(after) => command.after_help(flowing(&after, width)),
        None => command,
    };
    command.term_width(width).mut_subcommands(|below| lay_out(below, width))
}

/// Reflows paragraphs to `width`. Indented lines are examples and are not joined. An example's description follows two or more spaces, and
/// moves to the next line if it does not fit.
fn flowing(text: &str, width: usize) -> String {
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

/// Lays out one example and its description.
fn example(line: &str, width: usize) -> Vec<String> {
    if columns(line) <= width {
        return vec![line.to_owned()];
    }
    let indent = line.len() - line.trim_start().len();
    let (what, said) = line[indent..].split_once(GAP).unwrap_or((&line[indent..], ""));
    let mut lines = vec![format!("{:indent$}{what}", "")];
    lines.extend(wrapped(said.trim(), indent + HANGING, width));
    lines
}

/// Wraps a paragraph at `width` columns. A longer word gets its own line.
fn wrapped(text: &str, indent: usize, width: usize) -> Vec<String> {
    let mut lines: Vec<String> = Vec::new();
    for word in text.split_whitespace() {
        match lines.last_mut().filter(|line| columns(line) + 1 + columns(word) <= width) {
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
        assert_eq!(flowing(TEXT, 40), expected);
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
        assert_eq!(flowing(TEXT, 20), expected);
    }

    #[test]
    fn the_help_of_subcommands_is_reflowed() {
        let below = Command::new("below").after_help("one\ntwo");
        let mut command = lay_out(Command::new("above").subcommand(below), 30);
        let help = command.find_subcommand_mut("below").unwrap().render_help().to_string();
        assert!(help.ends_with("one two\n"), "{help}");
    }
}
