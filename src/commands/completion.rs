//! `kontiki completion`: prints a shell's completion script.

use clap::CommandFactory as _;
use clap_complete::Shell;

use super::cli::Cli;

pub(crate) fn run(shell: Shell) {
    // The generator would panic if it wrote to a closed pipe itself.
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut Cli::command(), "kontiki", &mut script);
    print!("{}", String::from_utf8_lossy(&script));
}
