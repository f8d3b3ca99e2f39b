//! `send --dry-run`: shows how the first records of each input are read, and the warnings about all of them.

use std::io::{self, Write as _};
use std::process::ExitCode;

use anyhow::Result;
use millpond_agent::input::InputLogLine;
use millpond_core::time::to_rfc3339;
use tokio::sync::mpsc;

use super::batch::UploaderMessage;
use crate::commands::TextStyle;

/// The number of records that are shown for each input.
pub(super) const RECORDS: usize = 10;

pub(super) fn describe(labels: &str, line: &InputLogLine) -> String {
    let time = line.timestamp.map_or_else(|| "(current time)".to_owned(), |time| to_rfc3339(time).to_string());
    let fields = line.metadata.iter().map(|(name, value)| format!("\n  {name} = {value}"));
    format!("{time} {labels}\n  | {}{}", line.text.replace('\n', "\n  | "), fields.collect::<String>())
}

pub(super) async fn run(mut events: mpsc::Receiver<UploaderMessage>) -> Result<ExitCode> {
    let (style, mut code) = (TextStyle::stdout(), ExitCode::SUCCESS);
    while let Some(event) = events.recv().await {
        match event {
            UploaderMessage::Preview(text) => {
                text.lines().try_for_each(|line| writeln!(io::stdout(), "{}", style.sanitize(line)))?
            }
            UploaderMessage::Warning(message) => eprintln!("{message}"),
            UploaderMessage::InputLost(why) => {
                eprintln!("{why}");
                code = ExitCode::FAILURE;
            }
            UploaderMessage::Batch(_) => unreachable!("a dry run fills no batch"),
        }
    }
    eprintln!("dry run: nothing was sent");
    Ok(code)
}
