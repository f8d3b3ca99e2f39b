//! Turns the words on a command line into a plain search, despite the shell's quoting and the options' leading `-`.

use std::ffi::OsString;

use clap::error::ErrorKind;
use clap::{Arg, Command};

/// The commands that take a plain search.
const COMMANDS: [&str; 3] = ["search", "stats", "tail"];

/// Puts a space before each `-word` of a search, so that `clap` takes it as a value. Otherwise `-health` would be read as `-h`.
///
/// Fails on a word such as `-since`, which is more likely a mistyped option than a term.
pub(crate) fn protect_exclusions(cli: &Command, mut arguments: Vec<OsString>) -> Result<Vec<OsString>, clap::Error> {
    let name = arguments.get(1).and_then(|name| name.to_str()).filter(|name| COMMANDS.contains(name));
    let Some(command) = name.and_then(|name| cli.find_subcommand(name)) else { return Ok(arguments) };
    for argument in arguments.iter_mut().skip(2).take_while(|argument| **argument != "--") {
        let Some(word) = argument.to_str().and_then(|text| text.strip_prefix('-')) else { continue };
        if word == "help" || command.get_arguments().filter_map(Arg::get_long).any(|long| long == word) {
            let what = format!("write --{word} for the option, or put `-- -{word}` last to exclude the word\n");
            return Err(clap::Error::raw(ErrorKind::UnknownArgument, what));
        }
        if !is_option(word, command) {
            *argument = format!(" -{word}").into();
        }
    }
    Ok(arguments)
}

/// Returns true if `word`, after a `-`, has the form of an option: `--long`, `-x`, `-C3`, `-o=csv` or `-ocsv`.
///
/// Any single letter counts, so that grep's `-i` is refused instead of hiding every record with an i.
fn is_option(word: &str, command: &Command) -> bool {
    let mut characters = word.chars();
    let Some(first) = characters.next() else { return true };
    let rest = characters.as_str();
    let is_value_of = |option: &Arg| {
        let value = rest.strip_prefix('=').unwrap_or(rest);
        value.parse::<u64>().is_ok() || option.get_possible_values().iter().any(|known| known.get_name() == value)
    };
    first == '-'
        || (first.is_ascii_alphabetic() && rest.is_empty())
        || command.get_arguments().any(|option| option.get_short() == Some(first) && is_value_of(option))
}

/// Joins arguments into one search. A single argument is the search as written. Among several, one that the shell's quotes kept together is
/// a phrase, unless it has search syntax of its own.
pub(crate) fn join(arguments: &[String]) -> Result<String, clap::Error> {
    if let [only] = arguments {
        return Ok(if only.starts_with(" -") { only.trim_start() } else { only }.to_owned());
    }
    let terms: Result<Vec<String>, _> = arguments.iter().map(|argument| term(argument.trim())).collect();
    Ok(terms?.join(" "))
}

fn term(argument: &str) -> Result<String, clap::Error> {
    let Some((first, rest)) = argument.split_once(char::is_whitespace) else { return Ok(argument.to_owned()) };
    let is_syntax =
        |word: &str| matches!(word, "OR" | "AND") || word.starts_with('-') || word.contains([':', '=', '<', '>']);
    if argument.contains(['"', '(', ')']) || rest.split_whitespace().any(is_syntax) {
        return Ok(argument.to_owned());
    }
    if let Some(at) = first.find([':', '=']).filter(|at| at + 1 < first.len()) {
        let (name, value) = argument.split_at(at + 1);
        let what = format!(
            "`{argument}` is ambiguous; write '{name}\"{value}\"' for one value, or leave out the quotes for separate terms\n"
        );
        return Err(clap::Error::raw(ErrorKind::ValueValidation, what));
    }
    let (sign, phrase) = argument.strip_prefix('-').map_or(("", argument), |phrase| ("-", phrase));
    Ok(format!("{sign}\"{}\"", phrase.replace('\\', r"\\")))
}

/// Returns the `millpond search` command for `text`, quoted for a shell.
pub(super) fn search_command(text: &str) -> String {
    format!("millpond search '{}'", text.replace('\'', r"'\''"))
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory as _;

    use super::*;

    /// Returns the search that `millpond search` makes of `arguments`.
    fn search(arguments: &[&str]) -> Result<String, String> {
        let cli = crate::CommandLine::command();
        let arguments = ["millpond", "search"].iter().chain(arguments).map(OsString::from).collect();
        let text = protect_exclusions(&cli, arguments).and_then(|arguments| {
            let matches = cli.try_get_matches_from(arguments)?;
            let words = matches.subcommand_matches("search").unwrap().get_many::<String>("words").unwrap();
            join(&words.cloned().collect::<Vec<_>>())
        });
        text.map_err(|error| error.to_string())
    }

    #[test]
    fn excluded_words_keep_their_place_among_options() {
        assert_eq!(search(&["-health", "-C3", "a", "-A", "1", "-ok", "-404"]).unwrap(), "-health a -ok -404");
        assert_eq!(search(&["-ocsv", "-debug"]).unwrap(), "-debug");
        assert_eq!(search(&["--raw", "--", "-i", "-since"]).unwrap(), "-i -since");
    }

    #[test]
    fn a_word_that_looks_like_an_option_is_refused_with_advice() {
        assert!(search(&["a", "-since", "1h"]).unwrap_err().contains("write --since"));
        assert!(search(&["-i", "a"]).unwrap_err().contains("-- -i"));
    }

    #[test]
    fn a_quoted_argument_among_several_is_a_phrase_unless_it_has_syntax() {
        assert_eq!(search(&["timeout payments"]).unwrap(), "timeout payments");
        assert_eq!(search(&["api", "connection reset", "-by peer"]).unwrap(), r#"api "connection reset" -"by peer""#);
        assert_eq!(search(&["api", "error: no route"]).unwrap(), r#"api "error: no route""#);
        assert_eq!(search(&["api", "502 OR 504", r#"user:"A B""#]).unwrap(), r#"api 502 OR 504 user:"A B""#);
        assert!(search(&["api", "user:Ann Lee"]).unwrap_err().contains(r#"write 'user:"Ann Lee"'"#));
    }
}
