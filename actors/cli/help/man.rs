//! `millpond man`: writes the help of every command as manual pages, in the `man` macros of roff.

use std::fmt::Write as _;
use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};
use clap::{Arg, Args as ClapArgs, Command};

/// Write a manual page for every command
#[derive(ClapArgs, Debug)]
#[command(after_help = r#"Example:
  millpond man ~/.local/share/man/man1 && man millpond-token-create

Exit codes: 0 success, 1 failure."#)]
pub(crate) struct Args {
    /// Directory for the pages; it is created if necessary
    #[arg(value_name = "DIR")]
    dir: PathBuf,
}

pub(crate) fn run(args: &Args, command: Command) -> Result<()> {
    fs::create_dir_all(&args.dir).with_context(|| format!("cannot create {}", args.dir.display()))?;
    let mut command = command.disable_help_subcommand(true);
    command.build();
    write_pages(&args.dir, &command, None)
}

fn write_pages(dir: &Path, command: &Command, parent: Option<&Command>) -> Result<()> {
    let path = dir.join(format!("{}.1", page_name(command)));
    fs::write(&path, page(command, parent)).with_context(|| format!("cannot write {}", path.display()))?;
    subcommands(command).try_for_each(|below| write_pages(dir, below, Some(command)))
}

fn subcommands(command: &Command) -> impl Iterator<Item = &Command> {
    command.get_subcommands().filter(|below| !below.is_hide_set())
}

/// Returns a name such as `millpond-token-create`.
fn page_name(command: &Command) -> String {
    command.get_bin_name().unwrap_or(command.get_name()).replace(' ', "-")
}

fn about(command: &Command) -> String {
    escape(&command.get_about().map(ToString::to_string).unwrap_or_default())
}

fn page(command: &Command, parent: Option<&Command>) -> String {
    let name = page_name(command);
    let (title, version) = (name.to_uppercase(), env!("CARGO_PKG_VERSION"));
    // Without hyphenation and justification, options and paths can be copied from the page.
    let mut page = format!(".TH {title} 1 \"\" \"Millpond {version}\" \"Millpond Manual\"\n.nh\n.ad l\n");
    let _ = writeln!(page, ".SH NAME\n{} \\- {}\n.SH SYNOPSIS", escape(&name), about(command));
    let usage = command.clone().render_usage().to_string();
    let forms: Vec<String> = usage.trim_start_matches("Usage:").lines().map(|form| escape(form.trim())).collect();
    let _ = writeln!(page, "{}", forms.join("\n.br\n"));
    if let Some(description) = command.get_long_about() {
        let _ = write!(page, ".SH DESCRIPTION\n{}", paragraphs(&description.to_string()));
    }
    if subcommands(command).next().is_some() {
        page.push_str(".SH COMMANDS\n");
    }
    for below in subcommands(command) {
        let _ = writeln!(page, ".TP\n.BR {} (1)\n{}", escape(&page_name(below)), about(below));
    }
    page.push_str(&argument_sections(command));
    if let Some(notes) = command.get_after_long_help().or(command.get_after_help()) {
        let _ = write!(page, ".SH NOTES\n{}", paragraphs(&notes.to_string()));
    }
    if let Some(parent) = parent {
        let _ = writeln!(page, ".SH SEE ALSO\n.BR {} (1)", escape(&page_name(parent)));
    }
    page
}

/// Lists the arguments under the same headings as `--help`.
fn argument_sections(command: &Command) -> String {
    let mut sections = vec![("Arguments", String::new()), ("Options", String::new())];
    for argument in command.get_arguments().filter(|argument| !argument.is_hide_set()) {
        let heading = argument.get_help_heading().unwrap_or(sections[usize::from(!argument.is_positional())].0);
        match sections.iter_mut().find(|(known, _)| *known == heading) {
            Some((_, entries)) => entries.push_str(&entry(argument)),
            None => sections.push((heading, entry(argument))),
        }
    }
    sections.retain(|(_, entries)| !entries.is_empty());
    sections.iter().map(|(heading, entries)| format!(".SH {}\n{entries}", heading.to_uppercase())).collect()
}

fn entry(argument: &Arg) -> String {
    let short = argument.get_long().and(argument.get_short()).map(|short| format!("-{short}, ")).unwrap_or_default();
    let help = argument.get_long_help().or(argument.get_help()).map(ToString::to_string).unwrap_or_default();
    let mut lines: Vec<String> = help.lines().filter(|line| !line.is_empty()).map(str::to_owned).collect();
    if argument.get_action().takes_values() {
        for value in argument.get_possible_values().iter().filter(|value| !value.is_hide_set()) {
            let help = value.get_help().map(|help| format!(": {help}")).unwrap_or_default();
            lines.push(format!("* {}{help}", value.get_name()));
        }
        let defaults: Vec<_> = argument.get_default_values().iter().map(|value| value.to_string_lossy()).collect();
        if !defaults.is_empty() && !argument.is_hide_default_value_set() {
            lines.push(format!("Default: {}", defaults.join(", ")));
        }
    }
    let lines: Vec<String> = lines.iter().map(|line| escape(line)).collect();
    format!(".TP\n\\fB{}\\fR\n{}\n", escape(&format!("{short}{argument}")), lines.join("\n.br\n"))
}

/// Converts help text. Indented lines are examples or tables, which keep their layout.
fn paragraphs(text: &str) -> String {
    let is_example = |line: &str| line.starts_with(' ');
    let convert = |lines: &[&str]| {
        let text: String = lines.iter().map(|line| escape(line) + "\n").collect();
        if is_example(lines[0]) { format!(".nf\n{text}.fi\n") } else { text }
    };
    let paragraph = |paragraph: &str| {
        let lines: Vec<&str> = paragraph.lines().collect();
        lines.chunk_by(|one, next| is_example(one) == is_example(next)).map(convert).collect::<String>()
    };
    text.split("\n\n").map(paragraph).collect::<Vec<_>>().join(".PP\n")
}

/// Escapes one line. roff would read a leading dot as a request, and replace quotes and hyphens with characters that a shell rejects.
fn escape(line: &str) -> String {
    let mut escaped = String::from(if line.starts_with('.') { r"\&" } else { "" });
    for character in line.chars() {
        match character {
            '\\' => escaped.push_str(r"\e"),
            '-' => escaped.push_str(r"\-"),
            '\'' => escaped.push_str(r"\(aq"),
            '`' => escaped.push_str(r"\(ga"),
            '~' => escaped.push_str(r"\(ti"),
            '^' => escaped.push_str(r"\(ha"),
            _ if character.is_ascii() => escaped.push(character),
            _ => escaped.push_str(&format!(r"\[u{:04X}]", u32::from(character))),
        }
    }
    escaped
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn examples_keep_their_layout_and_text_never_becomes_markup() {
        let text = "Example:\n  mill -a 'b\\n'\n\n.dot\n5 µs";
        assert_eq!(paragraphs(text), "Example:\n.nf\n  mill \\-a \\(aqb\\en\\(aq\n.fi\n.PP\n\\&.dot\n5 \\[u00B5]s\n");
    }
}
