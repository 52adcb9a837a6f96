//! Options of the commands that start, stop and administer nodes.

use super::hardware::HardwareArgs;
use super::locations::{DataDirArgs, MOUNT_DEFAULT};
use super::parse_size;
use super::values::parse_address;
use super::{Failure, Outcome};
use crate::node::rack;
use crate::process::mount_servers;
use crate::process::mounts::{self, MountEntry};
use kos_fuse::FuseBackendKind;
use kos_rpc::JoinToken;
use kos_rpc::limits::{MOUNTS_MAX, NODES_MAX};
use kos_types::FailureTimeout;
use std::net::SocketAddr;
use std::path::PathBuf;

#[derive(Debug, clap::Args)]
pub(crate) struct Up {
    /// Number of storage nodes to run on this machine, for trying out a cluster. kosfs remembers the number for later
    /// starts. A machine with several data directories runs only one node
    #[arg(long, value_name = "N", default_value_t = 1,
        value_parser = clap::value_parser!(u32).range(1..=NODES_MAX as i64))]
    pub(crate) nodes: u32,
    /// With `--nodes`, run each node after the first in its own network namespace, for testing network faults (root only)
    #[arg(long, requires = "nodes")]
    pub(crate) netns: bool,
    /// Number of agents, the processes that run jobs. The machine's cores and memory are divided among the agents. With
    /// 0, one agent uses the whole machine
    #[arg(long, value_name = "N", default_value_t = 0, value_parser = clap::value_parser!(u32).range(..=32))]
    pub(crate) agents: u32,
    /// Mount point. A missing directory is created, and `kos down` removes it again [default: /kos]
    #[arg(long, value_name = "DIR", env = "KOS_MOUNT")]
    pub(crate) mount: Option<PathBuf>,
    #[command(flatten)]
    pub(crate) place: DataDirArgs,
    /// RAM to use for file data (the memory tier), such as 512M or 2G. All nodes on this machine share this amount.
    /// The size is remembered, and a running node is resized [default: a quarter of the available memory]
    #[arg(long, value_name = "SIZE", value_parser = parse_size)]
    pub(crate) tier_ram: Option<u64>,
    /// Memory to reserve on each GPU for caching sealed (immutable) files, such as 40G
    #[arg(long, value_name = "SIZE", value_parser = parse_size, default_value = "0")]
    pub(crate) tier_gpu: u64,
    #[command(flatten)]
    pub(crate) hardware: HardwareArgs,
    /// Name of this machine's rack. With three or more racks, kosfs places data and metadata so that they survive the
    /// loss of one rack. Pass '' to remove the setting
    #[arg(long, value_name = "NAME", value_parser = rack::parse)]
    pub(crate) rack: Option<String>,
    #[command(flatten)]
    pub(crate) network: NetworkArgs,
    /// Address of the web console, or `off`. Addresses other than loopback use TLS [default: 127.0.0.1:7670, or another port if 7670 is in use]
    #[arg(long, value_name = "ADDRESS[:PORT]")]
    pub(crate) web: Option<String>,
    /// Start even though the metadata is damaged. Files whose metadata cannot be read are lost
    #[arg(long)]
    pub(crate) accept_loss: bool,
    /// If the metadata is lost, start from its newest backup. You lose all changes made since that backup
    #[arg(long, conflicts_with = "accept_loss")]
    pub(crate) from_backup: bool,
    /// FUSE transport: dev, uring or fuser. The mount survives a crash or an upgrade of the kosfs daemon only if you use dev [default: dev]
    #[arg(long, value_name = "NAME", env = FuseBackendKind::VARIABLE)]
    pub(crate) session: Option<FuseBackendKind>,
}

#[derive(Debug, clap::Args)]
pub(crate) struct Init {
    /// Address on which to listen for other machines [default: all addresses, port 7660]
    #[arg(long, value_name = "ADDRESS[:PORT]", value_parser = parse_address)]
    pub(crate) listen: Option<SocketAddr>,
    /// Number of machines that can join with the token
    #[arg(long, value_name = "N", default_value_t = 1,
        value_parser = clap::value_parser!(u32).range(1..=MOUNTS_MAX as i64))]
    pub(crate) joins: u32,
    /// Create a token for a guest, a machine that can mount only this directory. The guest's root user is mapped to `nobody`
    #[arg(long, value_name = "DIR")]
    pub(crate) share: Option<PathBuf>,
    /// With `--share`, let the guest's root user act as root within the shared directory
    #[arg(long, requires = "share")]
    pub(crate) trust_root: bool,
    /// Print a JSON object with the fields `address`, `token`, `token_id`, `joins` and `command`
    #[arg(long)]
    pub(crate) json: bool,
    #[command(flatten)]
    pub(crate) up: Up,
}

#[derive(Debug, clap::Args)]
pub(crate) struct Join {
    /// Address of a machine in the cluster, as printed by `kos init`. Separate several addresses with commas
    #[arg(value_name = "HOST[:PORT],…")]
    pub(crate) host: String,
    /// Token from `kos init`, valid for one day. Omit the token if this machine has already joined and you only want to
    /// give it the cluster's new address
    #[arg(group = "secret")]
    pub(crate) token: Option<JoinToken>,
    /// Read the token from this file, or from the standard input if FILE is `-`. Other users of the machine can see a
    /// token in the command line
    #[arg(long, value_name = "FILE", group = "secret")]
    pub(crate) token_file: Option<PathBuf>,
    /// Join as a client: mount the filesystem, but store no data and run no jobs
    #[arg(long, requires = "secret")]
    pub(crate) only_mount: bool,
    /// Mount the filesystem and run jobs, but store no data. Use this option for a machine that may disappear at any
    /// time, such as a spot instance
    #[arg(long, requires = "secret", conflicts_with_all = ["only_mount", "listen"])]
    pub(crate) only_jobs: bool,
    /// Address on which to listen for other machines [default: the local address used to connect to HOST, port 7660]
    #[arg(long, value_name = "ADDRESS[:PORT]", value_parser = parse_address, conflicts_with = "only_mount",
        requires = "secret")]
    pub(crate) listen: Option<SocketAddr>,
    /// Mount point. A missing directory is created [default: /kos]
    #[arg(long, value_name = "DIR", env = "KOS_MOUNT")]
    pub(crate) mount: Option<PathBuf>,
    #[command(flatten)]
    pub(crate) place: DataDirArgs,
    /// RAM to use for file data on this machine (the memory tier), such as 512M or 2G. The size is remembered
    /// [default: a quarter of the available memory]
    #[arg(long, value_name = "SIZE", value_parser = parse_size)]
    pub(crate) tier_ram: Option<u64>,
    /// Name of this machine's rack. With three or more racks, kosfs places data and metadata so that they survive the
    /// loss of one rack. Pass '' to remove the setting
    #[arg(long, value_name = "NAME", value_parser = rack::parse)]
    pub(crate) rack: Option<String>,
    #[command(flatten)]
    pub(crate) network: NetworkArgs,
    /// Address of the web console, or `off`. Addresses other than loopback use TLS [default: 127.0.0.1:7670, or another port if 7670 is in use]
    #[arg(long, value_name = "ADDRESS[:PORT]")]
    pub(crate) web: Option<String>,
    /// Memory to reserve on each GPU for caching sealed (immutable) files, such as 40G
    #[arg(long, value_name = "SIZE", value_parser = parse_size, default_value = "0")]
    pub(crate) tier_gpu: u64,
    #[command(flatten)]
    pub(crate) hardware: HardwareArgs,
    /// Number of agents, the processes that run jobs. With 0, one agent uses the whole machine
    #[arg(long, value_name = "N", default_value_t = 0, value_parser = clap::value_parser!(u32).range(..=32))]
    pub(crate) agents: u32,
    /// FUSE transport: dev, uring or fuser [default: dev]
    #[arg(long, value_name = "NAME", env = FuseBackendKind::VARIABLE)]
    pub(crate) session: Option<FuseBackendKind>,
}

#[derive(Debug, Clone, clap::Args)]
pub(crate) struct NetworkArgs {
    /// Treat another machine as failed after it has been silent for this many seconds, from 3 to 30. On a slow network,
    /// raise the value on all machines. A higher value slows failover [default: the value that you last set, or 3]
    #[arg(long, value_name = "SECONDS")]
    pub(crate) failure_timeout: Option<FailureTimeout>,
    /// Transport for file data between machines: tcp, rdma or rdma:ADAPTER. Two machines use RDMA only if both have
    /// this setting, and fall back to TCP after an error [default: the value that you last set, or tcp]
    #[arg(long, value_name = "NAME")]
    pub(crate) shard_transport: Option<kos_rpc::TransportSetting>,
}

#[derive(Debug, clap::Args)]
pub(crate) struct Recover {
    /// Use this machine's newest metadata backup if no metadata replica is left. All changes since that backup are lost
    #[arg(long)]
    pub(crate) from_backup: bool,
    #[command(flatten)]
    pub(crate) place: DataDirArgs,
}

#[derive(Debug, clap::Args)]
pub(crate) struct Forget {
    /// Node name or host name from `kos status`, or the IP address of a machine that stores no data
    #[arg(value_name = "NODE")]
    pub(crate) machine: String,
    /// Remove the machine even if it may hold data that no other machine has
    #[arg(long)]
    pub(crate) accept_loss: bool,
    #[command(flatten)]
    pub(crate) place: DataDirArgs,
}

#[derive(Debug, clap::Args)]
pub(crate) struct Down {
    #[command(flatten)]
    pub(crate) at: NodeSelector,
    /// Also delete everything in this machine's data directories. In a terminal, the command asks for confirmation
    /// first; in a script, it does not ask
    #[arg(long)]
    pub(crate) wipe: bool,
    /// Time that running jobs get to save their state and exit, at most 5m
    #[arg(long, value_name = "DURATION", env = "KOS_STOP_GRACE", default_value = "30s", value_parser = parse_grace)]
    pub(crate) grace: u64,
}

fn parse_grace(text: &str) -> Result<u64, String> {
    let secs = kos_types::units::seconds(text)?;
    if secs <= kos_types::admin::STOP_GRACE_SECS_MAX {
        Ok(secs)
    } else {
        Err("expected at most 5m".to_owned())
    }
}

#[derive(Debug, clap::Args)]
#[command(after_help = "Exit codes: 0 healthy, 1 failure, 2 usage error, 3 not running, 4 degraded.")]
pub(crate) struct Status {
    #[command(flatten)]
    pub(crate) at: NodeSelector,
    /// Print a JSON object
    #[arg(long)]
    pub(crate) json: bool,
}

#[derive(Debug, clap::Args)]
pub(crate) struct Disk {
    /// Change to make. Omit it to list the disks
    #[arg(value_enum, requires = "dir")]
    pub(crate) change: Option<DiskChange>,
    /// Data directory on the disk. For `add`, the directory must be empty or not exist yet
    #[arg(value_name = "DIR")]
    pub(crate) dir: Option<PathBuf>,
    #[command(flatten)]
    pub(crate) at: NodeSelector,
    /// Print the list as a JSON object
    #[arg(long, conflicts_with = "change")]
    pub(crate) json: bool,
    /// For use in a smartd warning script. Record the SMART warning in the kosfs event log, and drain the disk if it is
    /// failing
    #[arg(long, conflicts_with_all = ["change", "json"])]
    pub(crate) smartd: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum DiskChange {
    /// Store new data on the disk, and rebalance existing data onto it
    Add,
    /// Move all data to the other disks, so that you can remove the disk
    Drain,
    /// Use an empty disk in place of a lost one at the same path, and rebuild its data. This restarts the daemon, but keeps the mount
    Replace,
}

#[derive(Debug, clap::Args)]
pub(crate) struct Sync {
    #[command(flatten)]
    pub(crate) at: NodeSelector,
}

#[derive(Debug, clap::Args)]
pub(crate) struct Upgrade {
    #[command(flatten)]
    pub(crate) at: NodeSelector,
    /// Continue without the machine NODE if it does not respond and blocks the upgrade. That machine's unflushed writes
    /// are lost. Repeat the option for several machines
    #[arg(long, value_name = "NODE")]
    pub(crate) without: Vec<String>,
    /// Finalize the upgrade after all machines run the new version. This enables new features and prevents a rollback
    #[arg(long)]
    pub(crate) finish: bool,
}

#[derive(Debug, clap::Args)]
#[command(
    after_help = "Exit codes: 0 all files are intact, 1 failure, 2 usage error, 4 some files are damaged or lost."
)]
pub(crate) struct Rescue {
    /// Data directories to read, such as /var/lib/kosfs. List every surviving data directory of every machine
    #[arg(required = true, value_name = "STATE")]
    pub(crate) states: Vec<PathBuf>,
    /// Directory to copy the files into. Running the command again resumes an interrupted copy
    #[arg(long, value_name = "DIR")]
    pub(crate) to: PathBuf,
    /// Copy the files of this snapshot instead of the current files
    #[arg(long, value_name = "NAME")]
    pub(crate) snapshot: Option<String>,
    /// Use the newest metadata backup, even if newer metadata exists
    #[arg(long)]
    pub(crate) from_backup: bool,
}

/// Options that select an existing node by its data directory or mount point.
#[derive(Debug, clap::Args)]
pub(crate) struct NodeSelector {
    #[command(flatten)]
    place: DataDirArgs,
    /// Find the node by its mount point instead of its data directory
    #[arg(long, value_name = "DIR")]
    mount: Option<PathBuf>,
}

impl NodeSelector {
    /// Returns the data directories of the selected node.
    pub(crate) fn place(&self) -> Outcome<DataDirArgs> {
        let Some(dir) = &self.mount else { return Ok(self.place.clone()) };
        let found = mounts::resolve(dir).and_then(|dir| mounts::at(&dir));
        let found = found.map_err(|error| Failure::io("access", dir, &error))?.filter(MountEntry::is_kosfs);
        let socket_dir = |mount: &MountEntry| Some(mounts::socket_of(&mount.source)?.parent()?.to_owned());
        let state = found
            .and_then(|mount| socket_dir(&mount).or_else(|| mount_servers::data_dir_of_mount(&mount.point)));
        let none = || {
            format!(
                "{} is not the mount point of a node on this machine; use --state DIR instead",
                dir.display()
            )
        };
        state
            .map(|state| DataDirArgs { states: vec![state], is_configured: false })
            .ok_or_else(|| Failure::not_running(none()))
    }

    /// Returns the mount point to use when the user has no access to the data directory.
    pub(crate) fn mount(&self) -> PathBuf {
        let known = self.mount.clone().or_else(|| std::env::var_os("KOS_MOUNT").map(PathBuf::from));
        known.unwrap_or_else(|| PathBuf::from(MOUNT_DEFAULT))
    }
}

#[derive(Debug, clap::Args)]
pub(crate) struct Probe {
    #[arg(long)]
    pub(crate) fsync: bool,
    #[arg(long, conflicts_with = "fsync")]
    pub(crate) clean: bool,
    pub(crate) dir: PathBuf,
}

#[derive(Debug, clap::Args)]
pub(crate) struct Units {
    #[command(flatten)]
    pub(crate) place: DataDirArgs,
    #[arg(long)]
    pub(crate) mount: Option<PathBuf>,
    /// Where systemd reads units from.
    pub(crate) dir: PathBuf,
}

#[derive(Debug, clap::Args)]
pub(crate) struct GoOn {
    pub(crate) state: PathBuf,
    pub(crate) mount: PathBuf,
    pub(crate) tier_ram: u64,
    #[arg(long, default_value_t = 0)]
    pub(crate) agents: u32,
    /// Only join it.
    #[arg(long)]
    pub(crate) prepare: bool,
}
