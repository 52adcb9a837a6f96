//! `kos-pages DIR` generates the man pages and shell completions for the `kos` package from the command-line
//! definition.

use clap_complete::{Shell, generate_to};
use std::path::PathBuf;

fn main() -> std::io::Result<()> {
    let Some(dir) = std::env::args_os().nth(1).map(PathBuf::from) else {
        return Err(std::io::Error::other("usage: kos-pages DIR"));
    };
    std::fs::create_dir_all(&dir)?;
    let mut command = kos_tools::command();
    for shell in [Shell::Bash, Shell::Zsh, Shell::Fish] {
        generate_to(shell, &mut command, "kos", &dir)?;
    }
    // Build a new clap `Command` for the man pages. Generating the completions added subcommands such as `kos
    // help up` to the old one, and those need no man pages.
    clap_mangen::generate_to(kos_tools::command(), &dir)
}
