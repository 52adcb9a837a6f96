//! The command line of `kos`, defined with clap. The submodules are:
//! - `commands` lists the commands.
//! - `node`, `files`, `services` and `locations` define the commands' options.
//! - `config` parses the arguments and adds defaults from `/etc/kosfs.toml`, which `settings` reads.
//! - `help` lays out the help.
//! - `output` and `progress` print messages.

pub(crate) mod commands;
pub(crate) mod config;
mod examples;
mod files;
pub(crate) mod hardware;
pub(crate) mod help;
pub(crate) mod locations;
mod node;
mod output;
pub(crate) mod progress;
#[cfg(test)]
mod reference;
mod services;
pub(crate) mod settings;
mod values;

pub(crate) use files::{History, NearArgs, Restore, Seal};
pub(crate) use kos_types::units::size as parse_size;
pub(crate) use locations::DataDirArgs;
pub(crate) use node::{
    Disk, DiskChange, Down, Forget, GoOn, Init, Join, NetworkArgs, Probe, Recover, Rescue, Status, Sync,
    Units, Up, Upgrade,
};
pub(crate) use output::{
    Exit, Failure, Outcome, confirms, print_error, print_line, print_verbatim, reserve_stdout, shell_quote,
    sudo_command,
};
pub(crate) use services::{Compare, Csi, Login, Logout, Sched, Serve};
