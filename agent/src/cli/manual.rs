//! Shell completions and the man page, generated from the argument definitions.

use std::process::ExitCode;

use clap::Command;
use clap_complete::Shell;
use clap_mangen::Man;
use darter_common::terminal::{fail, print};

/// Prints the completion script of `command` for a shell.
pub fn completion(shell: Shell, mut command: Command) -> ExitCode {
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut command, "darter", &mut script);
    print(String::from_utf8_lossy(&script).trim_end())
}

/// Prints a man page for `command` and for each of its visible subcommands, except `help`.
pub fn manual(mut command: Command) -> ExitCode {
    // Building gives each subcommand its full name, which begins with the names of its parents.
    command.build();
    let mut page = Vec::new();
    match render_with_subcommands(command, &mut page) {
        Ok(()) => print(String::from_utf8_lossy(&page).trim_end()),
        Err(error) => fail(&format!("cannot write the manual: {error}")),
    }
}

fn render_with_subcommands(command: Command, page: &mut Vec<u8>) -> std::io::Result<()> {
    let subcommands: Vec<Command> = command
        .get_subcommands()
        .filter(|subcommand| subcommand.get_name() != "help")
        .cloned()
        .collect();
    Man::new(command).render(page)?;
    subcommands
        .into_iter()
        .filter(|subcommand| !subcommand.is_hide_set())
        .try_for_each(|subcommand| render_with_subcommands(subcommand, page))
}
