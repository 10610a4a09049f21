//! `kontiki completion`: prints a shell's completion script.

use clap::{Command, CommandFactory as _};
use clap_complete::Shell;

use super::cli::Cli;

pub(crate) fn run(shell: Shell) {
    let mut root = without_hidden_commands(&Cli::command()).version(env!("CARGO_PKG_VERSION"));
    // The generator would panic if it wrote to a closed pipe itself.
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut root, "kontiki", &mut script);
    print!("{}", String::from_utf8_lossy(&script));
}

/// Copies what the generator reads. It would offer hidden commands, and clap cannot remove one.
fn without_hidden_commands(command: &Command) -> Command {
    let visible = command.get_subcommands().filter(|sub| !sub.is_hide_set());
    Command::new(command.get_name().to_owned())
        .about(command.get_about().cloned().unwrap_or_default())
        .args(command.get_arguments().cloned())
        .groups(command.get_groups().cloned())
        .subcommands(visible.map(without_hidden_commands))
}
