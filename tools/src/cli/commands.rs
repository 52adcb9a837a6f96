//! The list of `kos` commands.
//!
//! The doc comments of commands and options become the help text. Every visible command also needs a group
//! and an example in `examples.rs`. Tests check this.

use clap::{Parser, Subcommand};

use super::{
    Csi, Disk, Down, Forget, GoOn, History, Init, Join, Login, Logout, NearArgs, Probe, Recover, Rescue,
    Restore, Sched, Seal, Serve, Status, Sync, Units, Up, Upgrade,
};
use crate::cluster::drain;
use crate::files::{check, dedup, du, info, policy, quota, rmtree, snap, upstream, warm};
use crate::node::doctor;
use crate::node::encryption;
use crate::{bench, jobs, slurm};

/// kosfs is a distributed POSIX filesystem with a built-in job scheduler.
#[derive(Debug, Parser)]
#[command(name = "kos", version = kos_rpc::version::text())]
pub(crate) struct Args {
    #[command(subcommand)]
    pub(crate) command: Command,
}

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Start kosfs on this machine and mount it
    ///
    /// If kosfs is already running, the command starts only the parts that have stopped. If you omit an option, its
    /// value comes from the environment or, failing that, from /etc/kosfs.toml.
    Up(Up),
    /// Start a cluster, or create a token that lets another machine join
    ///
    /// The command starts kosfs if necessary, listens for other machines, and prints the `kos join` command to run on those machines.
    Init(Init),
    /// Add this machine to an existing cluster and mount the filesystem
    ///
    /// First run `kos init` on a machine of the cluster. It prints the complete `kos join` command, including the
    /// address and the token. Root on a joined machine has root access to all files, unless the token was created with
    /// `kos init --share`.
    ///
    /// The command reads /etc/kosfs.toml as `kos up` does. It replaces a standalone node that holds no files. You can
    /// repeat it on a machine that has joined, which adds any newly listed data directories.
    Join(Join),
    /// Restart the cluster after a permanent loss of quorum
    ///
    /// A cluster elects a new leader automatically as long as it has a quorum, a majority of its metadata replicas. Use
    /// this command when so many machines are lost that no quorum is left, and only if you know that those machines are
    /// not running. The cluster continues from the newest reachable replica. Data that was stored only on the lost
    /// machines is missing afterwards. If those machines return, kosfs keeps their newer data apart instead of merging
    /// it into the filesystem.
    Recover(Recover),
    /// Permanently remove a machine from the cluster
    ///
    /// The cluster closes its connections to the machine and no longer accepts the machine's certificate or token. Run `kos
    /// drain` first, because `kos forget` does not move the machine's data to other machines.
    Forget(Forget),
    /// List or withdraw the tokens with which machines can join
    ///
    /// `kos init` creates the tokens. The list shows an ID for each token, and never the token itself.
    Token(crate::cluster::token::Token),
    /// Flush all writes, unmount and stop kosfs on this machine
    ///
    /// The data stays on disk. Running jobs get their checkpoint signal and some time to exit, and are queued again
    /// unless they have `restart = false`. Programs that still use the mount are disconnected.
    Down(Down),
    /// Show health, mounts, nodes and free space
    Status(Status),
    /// Check the machines for common problems and suggest fixes
    ///
    /// The command checks the kernel, FUSE, ports, clock, user and group IDs, disks and GPUs of each machine. To make
    /// these checks, it submits a short job with the lowest priority to each worker (a process that runs jobs). A
    /// worker is reported as not checked if it is down or drained, or if its job does not finish within 20 seconds. If
    /// kosfs is not running, only the kernel, FUSE and GPUs of this machine are checked. Warnings do not change the
    /// exit code.
    Doctor(doctor::Doctor),
    /// Measure the speed of kosfs and compare it with the hardware
    ///
    /// The benchmark takes about a minute. It measures the speed of large-file I/O, page faults and small-file
    /// operations. It runs workloads with one thread, with many threads on one machine, and on all machines at once. It
    /// also measures the raw speed of TCP, memory and this machine's disks, and shows the speed of kosfs as a
    /// percentage of the hardware's speed. Measuring the disks requires access to the data directories.
    ///
    /// The command runs a job with the lowest priority on each machine. Other programs can be slower while these jobs
    /// run. The test files use only part of the free disk space and of the free RAM for file data. The command removes
    /// its files and jobs when it ends, even if you press Ctrl-C.
    Bench(bench::Bench),
    /// List, add or drain the disks of this machine
    ///
    /// Programs and jobs keep running while data moves between disks.
    Disk(Disk),
    /// Manage the encryption of this machine's data directories
    ///
    /// kosfs gets the encryption key by running the command that you set as `key-command` in the configuration file. If
    /// you lose the key, you lose the data.
    Key(encryption::commands::Key),
    /// Flush this machine's buffered writes and wait until they are durable
    ///
    /// Files that you have set to `durability=memory` or `durability=scratch` with `kos set` are an exception: they
    /// stay in RAM and do not survive a power failure.
    Sync(Sync),
    /// Check the filesystem for lost data, missing redundancy and metadata errors
    ///
    /// kosfs stores file data as shards, which are data and parity blocks spread over disks and machines. The command
    /// checks that the shards of every file exist, including those of files in snapshots. It lists each file that
    /// cannot be read completely. It also lists each file that has less protection than its `durability` and `ec`
    /// settings require (see `kos set`).
    ///
    /// The command also verifies that the metadata is consistent and that the metadata replicas are identical.
    ///
    /// Only root can run a check. Programs can keep using the filesystem while the check runs. kosfs repairs any
    /// missing or corrupted shard that the check finds. The command starts other repairs only if you pass `--repair`.
    /// The exit code is 1 if the check finds a problem or cannot finish.
    Check(check::Check),
    /// Switch this machine to the installed version without unmounting
    ///
    /// Install the new binaries first. The command replaces the running daemon with the `fabricd` binary that is
    /// installed in the same directory as `kos`. Upgrade a cluster one machine at a time.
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
    /// Make identical sealed files share their storage
    ///
    /// The command replaces each duplicate with a clone that has the same contents and attributes, but a new inode
    /// number. It compares only files of at least 64 KiB that have the same storage policies. `df` and quotas still
    /// count each clone in full.
    Dedup(dedup::Dedup),
    /// Remove directory trees, like rm -rf but faster
    ///
    /// In a cluster, the leader removes the files in batches, with your permissions. The command reports each entry that
    /// must stay, and continues. It follows no symbolic link inside a tree. Interrupting the command stops the removal.
    Rmtree(rmtree::Rmtree),
    /// Cache sealed files on this machine and show which nodes cache them
    Near(NearArgs),
    /// Load sealed files into the RAM cache of this machine or of all machines
    ///
    /// The command waits until the cached copies are complete. It searches directories recursively, follows symbolic
    /// links to files, and reports what it skips, such as unsealed files. Nodes do not cache files smaller than 64 KiB,
    /// so the command reads such files into this machine's Linux page cache instead. Files in a directory created with
    /// `kos upstream` are downloaded first.
    Warm(warm::Warm),
    /// Show an S3 bucket or a Hugging Face repository as a directory
    ///
    /// Such a directory is called an upstream directory. Its files are read-only, and the cluster downloads their data
    /// when it is first read. The command waits until it has the complete list of files from the server. If the listing
    /// fails, the command undoes its changes.
    ///
    /// Without arguments, the command lists all upstream directories and all directories that `kos export` uploads,
    /// each with its last error.
    ///
    /// The command looks for your credentials in the same places as the `aws` and `hf` commands. If it finds none,
    /// requests are anonymous. The command saves the credentials in a private file in /kos/home/UID/.kos-upstream,
    /// together with your proxy and CA certificate settings. With `--keys NAME`, the file is called NAME, and is
    /// written only if it does not exist yet. A background process on this machine renews AWS credentials that expire.
    Upstream(upstream::commands::Upstream),
    /// Download the files of an upstream directory now
    ///
    /// The command waits until the data is in the cluster. If you interrupt it, the data fetched so far remains.
    Fetch(upstream::fetch::UpstreamPaths),
    /// Free the downloaded data of an upstream directory
    ///
    /// The files stay visible in the directory, and the next read downloads their data again. Only the directory's
    /// owner and root may do this.
    Release(upstream::fetch::UpstreamPaths),
    /// Upload the files of a directory to an S3 bucket as they are written
    ///
    /// The command checks that it can list the bucket, sets up the export, and exits. From then on, kosfs uploads each
    /// file about 10 seconds after the file is closed. The objects appear in the bucket in the order in which the files
    /// were written. An export never deletes an object, and replaces only objects that it has written. The command
    /// finds and saves your credentials in the same way as `kos upstream`.
    Export(upstream::commands::Export),
    /// Set the storage policies of a file or directory
    ///
    /// A policy is one of the KEY=VALUE settings below. Files and subdirectories inherit each policy from their
    /// directory unless they set it themselves. A change affects new writes at once. kosfs converts existing data in
    /// the background. If the new policy protects data better than the old one, `kos sync` waits until the conversion
    /// is complete. If you give several policies and one cannot be set, the command undoes the others.
    ///
    /// `durability=disk|memory|scratch` chooses where data is stored. `memory` and `scratch` use RAM and do not survive
    /// a power failure; `scratch` also has no parity.
    ///
    /// `ec=K+M` sets the erasure code: K data shards (1 to 16) and M parity shards (0 to 4).
    ///
    /// `compress=auto|lz4|none` controls LZ4 compression. `auto` compresses only if a sample of the data shrinks.
    ///
    /// `pin=ram` keeps `memory` and `scratch` files in RAM even when the memory tier is full (root only). `pin=none`,
    /// the default, lets them spill to disk.
    ///
    /// `seal=on-close`, set on a directory, seals each file (makes it immutable) when the file's last writer closes it.
    /// `seal=0` turns automatic sealing off.
    ///
    /// `near=all` caches sealed files on all nodes before anyone reads them, and `near=NODE,…` does so on the listed
    /// nodes. With `near=readers`, the default, a node caches a file only when it reads the file.
    ///
    /// `tier=gpu` seals each file when it is closed and loads it into GPU memory. `tier=none`, the default, turns this off.
    ///
    /// `names=committed|buffered` chooses when a mount sends new small files and directories to the leader, the node
    /// that manages the metadata. With `committed`, the default, `mkdir` and `close` wait for the leader. With
    /// `buffered`, the mount sends the changes in batches, which is faster. If the machine is lost, the changes of its
    /// last few milliseconds are lost too.
    ///
    /// `consistency=strong|release|eventual` chooses how soon other mounts see a write. With `strong`, the default,
    /// they see it at once. With `release`, they see it if they open or lock the file after the writer has closed,
    /// synced or unlocked it. With `eventual`, they see it within a few seconds.
    ///
    /// `type=NAME` applies a memory type, such as AI_MODEL (root only). A memory type is a preset that combines
    /// `durability`, `pin` and a limit on RAM use. The `[memory]` tables in /kos/sched/quotas define the memory types.
    Set(policy::Set),
    /// Show how a file or directory is stored
    ///
    /// The command shows the path's storage policies (the settings that you change with `kos set`), its redundancy and
    /// its cached copies. The placement and redundancy in the output are calculated from the current policies. Data
    /// that was written before a policy change may still be stored in the old way. If the new policy is safer, kosfs
    /// starts to rewrite that data at once. Otherwise, kosfs converts the data later, during background compaction.
    Info(info::Info),
    /// Show how much space directories use
    ///
    /// The sizes exclude holes and parity. For a directory that has a quota, the command reports the usage that kosfs
    /// tracks for the quota, which does not include unflushed writes. For any other directory, the command adds up the
    /// sizes of the files.
    Du(du::Du),
    /// Show or set the quotas of directories and users
    ///
    /// Without arguments, the command lists the usage of all users and of all directories that have a quota. A quota
    /// has two limits, `--bytes` and `--inodes`. Setting one leaves the other unchanged.
    Quota(quota::Quota),
    /// List administrative actions and who performed them
    ///
    /// The oldest action comes first. Only root can read the audit log.
    Audit(crate::cluster::audit::Audit),
    /// Move all data off a node and wait until it is safe to stop
    ///
    /// The node receives no new data or jobs. The command waits until the node's data has moved to other nodes and the
    /// node's running jobs have finished. A service job does not finish by itself, so you must cancel it. If you press
    /// Ctrl-C, the command exits and the node keeps draining.
    Drain(drain::Drain),
    /// Let a drained node receive data and jobs again
    Undrain(drain::Target),
    /// Take a machine out of service for a while, for example to reboot it
    #[command(subcommand)]
    Maintenance(crate::cluster::maintenance::Maintenance),
    /// List the versions of a file in snapshots
    ///
    /// The command also works for a deleted file. If several snapshots contain the same version, that version is listed
    /// once, with the name of the newest of those snapshots.
    History(History),
    /// Restore a file or directory from a snapshot
    ///
    /// If PATH still exists, the command first renames it to PATH.before-restore. The restored files share their data
    /// with the snapshot, so they normally need no extra space. If their storage policy requires more protection than
    /// the snapshot's data has, kosfs writes the data again, which takes space.
    Restore(Restore),
    /// Create, list, delete, send and receive snapshots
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
    /// A login link works once, within 10 minutes. The browser that opens the link is logged in as you for 12 hours.
    Login(Login),
    /// End your browser sessions, or revoke an API token
    Logout(Logout),
    /// Show a live view of the cluster in the terminal
    ///
    /// Press `?` for the list of keys. If the output is not a terminal, the command prints the overview once.
    Top(jobs::MountSelector),
    /// Run the CSI driver that provides Kubernetes volumes
    ///
    /// Each volume is a directory on kosfs, and the size of the volume is the quota of that directory.
    Csi(Csi),
    #[command(flatten)]
    Jobs(jobs::Command),
    /// Open an interactive shell in a new or running job
    ///
    /// The shell runs on any machine that has the requested resources, with network access and with your environment
    /// variables. The job ends when the shell exits.
    Shell(slurm::Shell),
    /// Connect to a named job with SSH, for example from an editor
    ///
    /// The first connection submits a job named ssh-NAME, and later connections use the same job. The job runs until
    /// you cancel it, or until it reaches its time limit or idle limit. Your user account and OpenSSH's /usr/sbin/sshd
    /// must exist on the machine that runs the job.
    Ssh(slurm::Ssh),
    /// Install sbatch, squeue and other Slurm-compatible commands
    ///
    /// The command creates links named sbatch, squeue, sacct, scancel, sinfo, scontrol, salloc, srun, sstat and seff in
    /// DIR. It never replaces the programs of a real Slurm installation.
    Slurm(slurm::Install),
    /// Run a Slurm-compatible command (internal)
    #[command(hide = true, alias = "slurm-command")]
    SlurmCall(slurm::Call),
    /// Run the measurements of `kos bench` on one machine (internal)
    #[command(hide = true)]
    BenchWorker(bench::worker::BenchWorker),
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
    use crate::cli::help;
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
