//! The command line of `kos`: the list of commands and their descriptions. The submodules define the options.
//!
//! The doc comments of commands and options are the help text. A new command also needs an entry in `examples.rs`.

mod examples;
mod files;
pub(crate) mod help;
mod node;
mod output;
mod services;
mod values;

pub(crate) use files::*;
pub(crate) use node::*;
pub(crate) use output::*;
pub(crate) use services::*;

use crate::{jobs, slurm, snap};
use clap::{Parser, Subcommand};

pub(crate) const MOUNT_DEFAULT: &str = "/kos";

/// kosfs is a distributed POSIX filesystem with a built-in job scheduler.
#[derive(Debug, Parser)]
#[command(name = "kos", version)]
pub(crate) struct Args {
    #[command(subcommand)]
    pub(crate) command: Command,
}

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Start kosfs on this machine and mount it
    ///
    /// If kosfs is already running, the command starts only the parts that have stopped. Options that you omit are
    /// read from the environment, then from /etc/kosfs.toml.
    Up(Up),
    /// Start a cluster, or create a token that lets another machine join
    ///
    /// The command starts kosfs if necessary, listens for other machines, and prints the `kos join` command to run
    /// on them.
    Init(Init),
    /// Add this machine to an existing cluster and mount the filesystem
    ///
    /// Run `kos init` on a machine of the cluster first: it prints this command with the address and the token. Root
    /// on a joined machine has root access to all files, unless the token was created with `kos init --share`.
    Join(Join),
    /// Make this machine the leader after a permanent loss of quorum
    ///
    /// Use this command only if you know that the missing machines are not running. Data that only those machines
    /// stored is lost. A cluster that still has a quorum fails over automatically.
    Recover(Recover),
    /// Permanently remove a machine from the cluster
    ///
    /// The machine's data is not moved, so drain the machine first. Its connections are closed, and its certificate
    /// is no longer accepted.
    Forget(Forget),
    /// Flush all writes, unmount and stop kosfs on this machine
    ///
    /// The data stays on disk. Programs that still use the mount are disconnected, and running jobs are stopped and
    /// queued again.
    Down(Down),
    /// Show health, mounts, nodes and free space
    Status(Status),
    /// List, add or drain the disks of this machine
    ///
    /// Programs and jobs keep running while data moves between disks.
    Disk(Disk),
    /// Flush all buffered writes and wait until they are durable
    ///
    /// Files with `durability=memory` or `durability=scratch` stay in RAM and do not survive a power failure.
    Sync(Sync),
    /// Switch this machine to the installed version without unmounting
    ///
    /// Install the new binaries first: the command starts the `fabricd` in the same directory as `kos`. Upgrade a
    /// cluster one machine at a time.
    Upgrade(Upgrade),
    /// Make files immutable, so that machines can cache them in RAM
    ///
    /// Each file is flushed first. You can still rename or delete a sealed file, but nobody can change its contents.
    /// Sealing fails while a program has the file open for writing.
    Seal(Seal),
    /// Make sealed files writable again
    ///
    /// The cached copies of the files are dropped. Unsealing can fail while a program has the file open.
    Unseal(Seal),
    /// Cache sealed files on this machine and show which nodes cache them
    Near(Near),
    /// List the versions of a file in snapshots
    ///
    /// The command also works for a deleted file. A version that several snapshots share is listed once, under the
    /// newest of them.
    History(History),
    /// Restore a file or directory from a snapshot
    ///
    /// If PATH still exists, it is renamed to PATH.before-restore. The restored files share their data with the
    /// snapshot, so they need no extra space.
    Restore(Restore),
    /// Send and receive snapshots
    Snap(snap::Snap),
    /// Copy files out of data directories when kosfs cannot start
    ///
    /// The command reads the data directories of one or more machines and does not modify them. It writes
    /// rescue.txt, which lists each file as whole, damaged or lost.
    Rescue(Rescue),
    /// Compare scheduling policies in a simulation
    #[command(subcommand)]
    Sched(Sched),
    /// Run the web console in the foreground
    ///
    /// `kos up` and `kos join` already start a console. Use this command on a machine that has a mount but no console.
    /// Press Ctrl-C to stop it.
    Serve(Serve),
    /// Print a login link for the web console, or create an API token
    ///
    /// A login link works once, within 10 minutes. The browser then acts with your permissions for 12 hours.
    Login(Login),
    /// End your browser sessions, or revoke an API token
    Logout(Logout),
    /// Show a live view of the cluster in the terminal
    ///
    /// Press `?` for the list of keys. If the output is not a terminal, the command prints the overview once.
    Top(jobs::Place),
    /// Run the CSI driver that provides Kubernetes volumes
    ///
    /// Each volume is a directory on kosfs, and the size of the volume is the quota of that directory.
    Csi(Csi),
    #[command(flatten)]
    Jobs(jobs::Command),
    /// Install sbatch, squeue and other Slurm-compatible commands
    ///
    /// The command creates links named sbatch, squeue, sacct, scancel, sinfo, scontrol and srun in DIR. It never
    /// replaces the programs of a real Slurm installation.
    Slurm(slurm::Install),
    /// Run a Slurm-compatible command (internal)
    #[command(hide = true)]
    SlurmCall(slurm::Call),
    /// Check whether a mount responds (internal)
    #[command(hide = true)]
    Probe(Probe),
    /// Connect a former leader's mount to the new leader (run by the supervisor)
    #[command(hide = true)]
    GoOn(GoOn),
    /// Make the systemd service wait for the disks in /etc/kosfs.toml (run by systemd)
    #[command(hide = true)]
    Units(Units),
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::path::PathBuf;

    #[test]
    fn the_command_line_is_consistent() {
        help::command().debug_assert();
    }

    #[test]
    fn states_repeat_in_order() {
        let args = Args::try_parse_from(["kos", "up", "--state", "/b", "--state", "/a", "--tier-ram", "1G"]);
        let Ok(Args { command: Command::Up(up) }) = args else { panic!("refused: {args:?}") };
        assert_eq!(up.place.states, [PathBuf::from("/b"), PathBuf::from("/a")]);
        assert_eq!(up.tier_ram, Some(1 << 30));
        assert!(Args::try_parse_from(["kos", "up", "--nodes", "0"]).is_err());
    }
}
