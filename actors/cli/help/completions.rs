//! `millpond completions`: prints a shell completion script.

use std::io::{self, Write as _};

use anyhow::Result;
use clap::{Args as ClapArgs, Command};
use clap_complete::Shell;

/// Print a shell completion script
#[derive(ClapArgs, Debug)]
pub(crate) struct Args {
    /// Shell to generate the script for
    shell: Shell,
}

pub(crate) fn run(args: &Args, mut command: Command) -> Result<()> {
    let name = command.get_name().to_owned();
    let mut script = Vec::new();
    clap_complete::generate(args.shell, &mut command, name, &mut script);
    io::stdout().write_all(&script)?;
    Ok(())
}
