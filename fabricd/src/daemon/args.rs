//! The command-line arguments of a standalone daemon.

use std::path::PathBuf;

use clap::Parser;
use kos_fuse::FuseBackendKind;
use kos_rpc::Disks;
use kos_rpc::disks::{Disk, PRIMARY_LINK};
use kos_types::{Error, Result};

use crate::AGENTS_MAX;

/// The kosfs daemon; `kos up` starts it with the right arguments.
#[derive(Debug, Parser)]
#[command(version = kos_rpc::version::text())]
pub(super) struct Args {
    /// A data directory. Repeat the option to spread shards over several disks.
    #[arg(long, required = true)]
    pub(super) state: Vec<PathBuf>,
    /// The mount point.
    #[arg(long)]
    pub(super) mount: PathBuf,
    /// The size of the memory tier in bytes.
    #[arg(long, default_value_t = 0)]
    pub(super) tier_ram: u64,
    /// Let the kernel handle this mount's fcntl locks. This is faster, but other mounts do not see the locks.
    #[arg(long, env = "KOS_PRIVATE_LOCKS", value_parser = clap::builder::FalseyValueParser::new())]
    pub(super) private_locks: bool,
    /// The FUSE backend: dev, uring or fuser.
    #[arg(long, env = FuseBackendKind::VARIABLE, default_value_t)]
    pub(super) session: FuseBackendKind,
    /// The number of job agents, which share this machine equally. With 0, one agent uses the whole machine.
    #[arg(long, default_value_t = 0, value_parser = clap::value_parser!(u32).range(..=AGENTS_MAX as i64))]
    pub(super) agents: u32,
    /// Run as the supervisor, which holds the daemon's mount and restarts the daemon after a crash or an upgrade.
    #[arg(long, hide = true, conflicts_with = "supervised")]
    pub(super) supervise: bool,
    /// Run under a supervisor. Standard input is the connection to the supervisor.
    #[arg(long, hide = true)]
    pub(super) supervised: bool,
}

/// Replaces the data directories from the command line with the current list. That list is stored in the
/// first data directory. The command line can be outdated, because disks can be added and removed at run
/// time.
pub(super) fn resolve_data_dirs(given: &mut Vec<PathBuf>) -> Result<()> {
    // Canonicalize the paths, so that they match the stored list.
    for dir in given.iter_mut().skip(1) {
        let whole = dir.canonicalize().or_else(|_| std::path::absolute(&*dir));
        *dir = whole.map_err(|e| Error::io("data directory", &e))?;
    }
    let first = crate::local::first_dir::enter(given).map_err(|e| Error::io("data directory", &e))?;
    given.splice(..1, [first.clone()]);
    let disks = Disks::load(given).map_err(|e| Error::io("the list of data directories", &e))?;
    *given = disks.dirs();
    // Skip disks whose removal is complete. Such a disk is marked for removal, and no longer has its
    // `PRIMARY_LINK` file. There are two ways to reach that state:
    //
    // - The disk is already detached.
    // - The previous daemon emptied the disk, but was killed before it could update the list of disks.
    given.retain(|dir| {
        *dir == first || disks.find(dir).is_some_and(Disk::is_active) || dir.join(PRIMARY_LINK).exists()
    });
    Ok(())
}
