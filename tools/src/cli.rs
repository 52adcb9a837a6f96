//! What the user may type, what `kos` answers with, and the sizes in between. Decides nothing.

use crate::mount_servers;
use crate::mounts::{self, Mount};
use crate::{config, jobs, rack, slurm, snap};
use clap::{Parser, Subcommand};
use kos_fuse::SessionKind;
use kos_rpc::Token;
use kos_rpc::limits::{MOUNTS_MAX, NODES_MAX, PORT};
use std::ffi::{OsStr, OsString};
use std::fmt::Display;
use std::io::{IsTerminal, Write};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

pub(crate) const MOUNT_DEFAULT: &str = "/kos";
const EXIT_CODES: &str = "Exit codes: 0 done, 1 failed, 2 usage, 3 not running, 4 degraded.";

/// A filesystem over the machine's pooled memory and disks, mounted at /kos.
#[derive(Debug, Parser)]
#[command(name = "kos", version, after_help = EXIT_CODES)]
pub(crate) struct Args {
    #[command(subcommand)]
    pub(crate) command: Command,
}

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Start a node here and mount it; on a running node, do nothing
    Up(Up),
    /// Start a node here and let other machines join it; says what to type there
    Init(Init),
    /// Have this machine belong to the cluster of another one: keep data for it, and mount it
    Join(Join),
    /// Have this machine, which joined a cluster, go on as its first one: that and most others are gone for good
    Recover(Recover),
    /// Let a machine in no more that belonged to this one's cluster; what it has stays there
    Forget(Forget),
    /// Flush, unmount and stop; the data stays
    Down(Down),
    /// Say how the node is
    Status(Status),
    /// List the disks of a node; add one, or have one left by what it has, while programs go on
    Disk(Disk),
    /// Flush all written data and wait until it is as durable as its class promises
    Sync(Sync),
    /// Replace the running programs by those beside this kos, without unmounting
    Upgrade(Upgrade),
    /// Make the bytes of files unchangeable: they are flushed, and read as fast as memory
    Seal(Seal),
    /// Let files be changed again
    Unseal(Seal),
    /// Have a whole copy of sealed files in this machine's memory, and say which machines have one
    Near(Near),
    /// List the versions of a file that snapshots have, also of one that is gone
    History(History),
    /// Bring a file or directory back from a snapshot; what is there now is kept beside it
    Restore(Restore),
    /// Send a snapshot elsewhere, or receive one
    Snap(snap::Snap),
    /// Copy files out of state directories without a node: of one machine or several, as far as their disks are left
    Rescue(Rescue),
    /// Look at scheduling
    #[command(subcommand)]
    Sched(Sched),
    /// Show the cluster in a browser until Ctrl-C, where kos up has started no console
    Serve(Serve),
    /// Print an address at which a browser is you in the console; or a token for programs
    Login(Login),
    /// End all your logins in browsers; or a token
    Logout(Logout),
    /// Show the cluster in this terminal, and keep it up to date
    Top(jobs::Place),
    /// Give Kubernetes volumes: directories of the cluster, with their sizes as quotas
    Csi(Csi),
    #[command(flatten)]
    Jobs(jobs::Command),
    /// Put sbatch, squeue and Slurm's other commands into a directory, for programs that call them
    Slurm(slurm::Install),
    /// What one of them does (run under its name)
    #[command(hide = true)]
    SlurmCall(slurm::Call),
    /// Ask a mount whether it answers (run by the others)
    #[command(hide = true)]
    Probe(Probe),
    /// Have the mount of a first node, whose place another machine has taken, go on from there (run by its supervisor)
    #[command(hide = true)]
    GoOn(GoOn),
    /// Have systemd's service wait for the disks that /etc/kosfs.toml names (run by systemd)
    #[command(hide = true)]
    Units(Units),
}

#[derive(Debug, clap::Args)]
pub(crate) struct Units {
    #[command(flatten)]
    pub(crate) place: Place,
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
    /// Only join it.
    #[arg(long)]
    pub(crate) prepare: bool,
}

#[derive(Debug, clap::Args)]
#[command(after_help = EXIT_CODES)]
pub(crate) struct Near {
    #[arg(required = true, value_name = "FILE")]
    pub(crate) paths: Vec<PathBuf>,
    /// Only say where copies are
    #[arg(short, long)]
    pub(crate) list: bool,
}

#[derive(Debug, clap::Args)]
pub(crate) struct History {
    /// Below /kos/mem
    #[arg(value_name = "FILE")]
    pub(crate) path: PathBuf,
}

#[derive(Debug, clap::Args)]
pub(crate) struct Restore {
    /// Below /kos/mem, where it was; of /kos/mem itself all that is missing there
    #[arg(value_name = "PATH")]
    pub(crate) path: PathBuf,
    /// One that kos history lists
    #[arg(long, value_name = "SNAPSHOT")]
    pub(crate) from: OsString,
    /// Put it there instead
    #[arg(long, value_name = "PATH")]
    pub(crate) to: Option<PathBuf>,
}

#[derive(Debug, clap::Args)]
#[command(after_help = "Exit codes: 0 all files are whole, 1 failed, 2 usage, 4 some are damaged or lost.")]
pub(crate) struct Rescue {
    /// State directories, as /var/lib/kosfs; nothing is changed there
    #[arg(required = true, value_name = "STATE")]
    pub(crate) states: Vec<PathBuf>,
    /// Where to copy the files; typed once more, the command goes on from where it was
    #[arg(long, value_name = "DIR")]
    pub(crate) to: PathBuf,
    /// Copy what this snapshot shows
    #[arg(long, value_name = "NAME")]
    pub(crate) snapshot: Option<String>,
    /// Copy what the newest backup of the metadata names, also where something newer is left
    #[arg(long)]
    pub(crate) from_backup: bool,
}

#[derive(Debug, clap::Args)]
#[command(after_help = EXIT_CODES)]
pub(crate) struct Up {
    /// How many nodes to start on this machine, which keep each other's data; later starts bring all of them
    #[arg(long, value_name = "N", default_value_t = 1,
        value_parser = clap::value_parser!(u32).range(1..=NODES_MAX as i64))]
    pub(crate) nodes: u32,
    /// Give each node beside the first a network namespace of its own, to try faults of a network (root only)
    #[arg(long, requires = "nodes")]
    pub(crate) netns: bool,
    /// Run jobs by so many agents, each with its share of the cores and of the memory; 0: by one that has all
    #[arg(long, value_name = "N", default_value_t = 0, value_parser = clap::value_parser!(u32).range(..=32))]
    pub(crate) agents: u32,
    /// Where to mount; made if missing, and removed again by `down` [default: /kos]
    #[arg(long, value_name = "DIR", env = "KOS_MOUNT")]
    pub(crate) mount: Option<PathBuf>,
    #[command(flatten)]
    pub(crate) place: Place,
    /// Memory for the RAM tier, of all nodes here together, e.g. 512M, 2G, 1GiB [default: a quarter of the available memory]
    #[arg(long, value_name = "SIZE", value_parser = parse_size)]
    pub(crate) tier_ram: Option<u64>,
    /// Memory of each GPU for sealed files, e.g. 40G
    #[arg(long, value_name = "SIZE", value_parser = parse_size, default_value = "0")]
    pub(crate) tier_gpu: u64,
    /// The rack that this machine is in: no stripe and no two copies of the metadata depend on one, where there are enough. '' for none
    #[arg(long, value_name = "NAME", value_parser = rack::parse)]
    pub(crate) rack: Option<String>,
    /// Where the console listens, or off; beyond loopback it speaks TLS [default: 127.0.0.1:7670, or another port where that is taken]
    #[arg(long, value_name = "ADDRESS[:PORT]")]
    pub(crate) web: Option<String>,
    /// Where metadata is damaged: go on without what is lost
    #[arg(long)]
    pub(crate) accept_loss: bool,
    /// Where metadata is gone: go on from its newest backup, without what was changed since
    #[arg(long, conflicts_with = "accept_loss")]
    pub(crate) from_backup: bool,
    /// How the mount speaks with the kernel: dev, uring or fuser [default: dev]
    #[arg(long, value_name = "NAME", env = SessionKind::VARIABLE)]
    pub(crate) session: Option<SessionKind>,
}

#[derive(Debug, clap::Args)]
#[command(after_help = EXIT_CODES)]
pub(crate) struct Init {
    /// Where other machines find this one [default: all its addresses, port 7660]
    #[arg(long, value_name = "ADDRESS[:PORT]", value_parser = parse_address)]
    pub(crate) listen: Option<SocketAddr>,
    /// Let so many machines join by the same token
    #[arg(long, value_name = "N", default_value_t = 1,
        value_parser = clap::value_parser!(u32).range(1..=MOUNTS_MAX as i64))]
    pub(crate) joins: u32,
    /// Let the other machine mount this directory of the mount alone, with its root as nobody
    #[arg(long, value_name = "DIR")]
    pub(crate) share: Option<PathBuf>,
    /// Its root is root there
    #[arg(long, requires = "share")]
    pub(crate) trust_root: bool,
    #[command(flatten)]
    pub(crate) up: Up,
}

#[derive(Debug, clap::Args)]
#[command(after_help = EXIT_CODES)]
pub(crate) struct Join {
    /// The first machine, as kos init says it there; or several: whichever answers leads on
    #[arg(value_name = "HOST[:PORT],…")]
    pub(crate) host: String,
    /// Good for a day, and as many machines as kos init says. Without it: where this machine's cluster is now
    pub(crate) token: Option<Token>,
    /// Keep no data for the others, only mount
    #[arg(long, requires = "token")]
    pub(crate) only_mount: bool,
    /// Where the others find this one [default: the address it reaches the first one from, port 7660]
    #[arg(long, value_name = "ADDRESS[:PORT]", value_parser = parse_address, conflicts_with = "only_mount",
        requires = "token")]
    pub(crate) listen: Option<SocketAddr>,
    /// Where to mount; made if missing [default: /kos]
    #[arg(long, value_name = "DIR", env = "KOS_MOUNT")]
    pub(crate) mount: Option<PathBuf>,
    #[command(flatten)]
    pub(crate) place: Place,
    /// Memory that it gives the cluster, e.g. 512M, 2G [default: a quarter of the available memory]
    #[arg(long, value_name = "SIZE", value_parser = parse_size)]
    pub(crate) tier_ram: Option<u64>,
    /// The rack that this machine is in: no stripe and no two copies of the metadata depend on one, where there are enough. '' for none
    #[arg(long, value_name = "NAME", value_parser = rack::parse)]
    pub(crate) rack: Option<String>,
    /// Where the console listens, or off; beyond loopback it speaks TLS [default: 127.0.0.1:7670, or another port where that is taken]
    #[arg(long, value_name = "ADDRESS[:PORT]")]
    pub(crate) web: Option<String>,
    /// Memory of each of its GPUs for sealed files, e.g. 40G
    #[arg(long, value_name = "SIZE", value_parser = parse_size, default_value = "0")]
    pub(crate) tier_gpu: u64,
}

#[derive(Debug, clap::Args)]
#[command(after_help = EXIT_CODES)]
pub(crate) struct Recover {
    /// Where no machine has the metadata: go on from its newest backup here, without what was changed since
    #[arg(long)]
    pub(crate) from_backup: bool,
    #[command(flatten)]
    pub(crate) place: Place,
}

#[derive(Debug, clap::Args)]
#[command(after_help = EXIT_CODES)]
pub(crate) struct Forget {
    /// Its node, as kos status lists it, or the address of one that only mounts
    #[arg(value_name = "NODE")]
    pub(crate) machine: String,
    /// Also where it has what the others lack
    #[arg(long)]
    pub(crate) accept_loss: bool,
    #[command(flatten)]
    pub(crate) place: Place,
}

#[derive(Debug, clap::Args)]
#[command(after_help = EXIT_CODES)]
pub(crate) struct Down {
    #[command(flatten)]
    pub(crate) at: At,
    /// Then delete all data: everything in the state directories. At a terminal it asks first
    #[arg(long)]
    pub(crate) wipe: bool,
}

#[derive(Debug, clap::Args)]
#[command(after_help = EXIT_CODES)]
pub(crate) struct Status {
    #[command(flatten)]
    pub(crate) at: At,
    /// As one JSON object
    #[arg(long)]
    pub(crate) json: bool,
}

#[derive(Debug, clap::Args)]
#[command(after_help = EXIT_CODES)]
pub(crate) struct Disk {
    /// Without it they are listed
    #[arg(value_enum, requires = "dir")]
    pub(crate) change: Option<DiskChange>,
    /// Its state directory, which is new and empty, or not there yet, where it is added
    #[arg(value_name = "DIR")]
    pub(crate) dir: Option<PathBuf>,
    #[command(flatten)]
    pub(crate) at: At,
    /// As one JSON object
    #[arg(long, conflicts_with = "change")]
    pub(crate) json: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum DiskChange {
    /// New data goes there too, and what there is spreads over it
    Add,
    /// What it has goes to the others; then it may be taken away
    Drain,
}

#[derive(Debug, clap::Args)]
#[command(after_help = EXIT_CODES)]
pub(crate) struct Sync {
    #[command(flatten)]
    pub(crate) at: At,
}

#[derive(Debug, clap::Args)]
#[command(after_help = EXIT_CODES)]
pub(crate) struct Upgrade {
    #[command(flatten)]
    pub(crate) at: At,
    /// Go on without this machine, which does not answer: what its programs wrote last is lost. Repeat it for more
    #[arg(long, value_name = "NODE")]
    pub(crate) without: Vec<String>,
    /// Once all machines have this program: go on with what only it can do. There is no way back then
    #[arg(long)]
    pub(crate) finish: bool,
}

#[derive(Debug, clap::Args)]
pub(crate) struct Seal {
    /// Everything below directories, too
    #[arg(short, long)]
    pub(crate) recursive: bool,
    /// Files of the mount
    #[arg(required = true, value_name = "PATH")]
    pub(crate) paths: Vec<PathBuf>,
}

#[derive(Debug, Subcommand)]
pub(crate) enum Sched {
    /// Run all policies over a recorded workload, in virtual time, and compare them
    Compare(Compare),
}

#[derive(Debug, clap::Args)]
pub(crate) struct Compare {
    /// A line for each job: submit,run,cpus,priority,owner,name[,tasks[,limit]]; times in seconds
    #[arg(value_name = "WORKLOAD")]
    pub(crate) workload: PathBuf,
    /// How many nodes there are
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=1000))]
    pub(crate) nodes: u32,
    /// How many cores each has
    #[arg(long, value_name = "C", default_value_t = 4, value_parser = clap::value_parser!(u32).range(1..=1024))]
    pub(crate) cpus: u32,
    /// Draw it, too
    #[arg(long, value_name = "FILE")]
    pub(crate) svg: Option<PathBuf>,
}

#[derive(Debug, clap::Args)]
pub(crate) struct Serve {
    /// Where it listens [default: 127.0.0.1:7670, or another port where that is taken]
    #[arg(long, value_name = "ADDRESS[:PORT]")]
    pub(crate) web: Option<String>,
    #[command(flatten)]
    pub(crate) place: jobs::Place,
}

#[derive(Debug, clap::Args)]
pub(crate) struct Login {
    /// Print a token of this name instead, for `Authorization: Bearer TOKEN`
    #[arg(long, value_name = "NAME")]
    pub(crate) token: Option<String>,
    /// For how long the token is good
    #[arg(long, value_name = "N", default_value_t = 90, requires = "token",
        value_parser = clap::value_parser!(u16).range(1..=3650))]
    pub(crate) days: u16,
    /// Only list your logins and tokens
    #[arg(long, conflicts_with = "token")]
    pub(crate) list: bool,
    #[command(flatten)]
    pub(crate) place: jobs::Place,
}

#[derive(Debug, clap::Args)]
pub(crate) struct Logout {
    /// End your tokens of this name instead
    #[arg(long, value_name = "NAME")]
    pub(crate) token: Option<String>,
    #[command(flatten)]
    pub(crate) place: jobs::Place,
}

#[derive(Debug, clap::Args)]
pub(crate) struct Csi {
    /// The socket that it listens at [default: CSI_ENDPOINT, or /var/lib/kubelet/plugins/csi.kosfs/csi.sock]
    #[arg(long, value_name = "PATH")]
    pub(crate) endpoint: Option<String>,
    #[command(flatten)]
    pub(crate) place: jobs::Place,
}

/// Where a node keeps its data.
#[derive(Debug, Clone, clap::Args)]
pub(crate) struct Place {
    /// Where the data is kept; may be given again to spread it over disks: the first one names the node
    #[arg(long = "state", value_name = "DIR", env = "KOS_STATE", default_value = "/var/lib/kosfs")]
    pub(crate) states: Vec<PathBuf>,
}

/// A node that was started before.
#[derive(Debug, clap::Args)]
pub(crate) struct At {
    #[command(flatten)]
    place: Place,
    /// Where it is mounted, in place of --state
    #[arg(long, value_name = "DIR")]
    mount: Option<PathBuf>,
}

impl At {
    /// Where its data is.
    pub(crate) fn place(&self) -> Outcome<Place> {
        let Some(dir) = &self.mount else { return Ok(self.place.clone()) };
        let found = mounts::resolve(dir).and_then(|dir| mounts::at(&dir));
        let found = found.map_err(|error| Failure::at("look at", dir, &error))?.filter(Mount::is_kosfs);
        let beside = |mount: &Mount| Some(mounts::socket_of(&mount.source)?.parent()?.to_owned());
        let state =
            found.and_then(|mount| beside(&mount).or_else(|| mount_servers::state_of_mount(&mount.point)));
        let none =
            || format!("{} is no mount of a node of this machine; name its data: --state DIR", dir.display());
        state.map(|state| Place { states: vec![state] }).ok_or_else(|| Failure::not_running(none()))
    }

    /// Where it is mounted, for a user who may not look at its data.
    pub(crate) fn mount(&self) -> PathBuf {
        let known = self.mount.clone().or_else(|| std::env::var_os("KOS_MOUNT").map(PathBuf::from));
        known.unwrap_or_else(|| PathBuf::from(MOUNT_DEFAULT))
    }
}

#[derive(Debug, clap::Args)]
pub(crate) struct Probe {
    #[arg(long)]
    pub(crate) fsync: bool,
    pub(crate) dir: PathBuf,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Exit {
    Done,
    Failed,
    NotRunning,
    Degraded,
    /// What a job ended with.
    Job(u8),
}

impl From<Exit> for ExitCode {
    fn from(exit: Exit) -> Self {
        Self::from(match exit {
            Exit::Done => 0,
            Exit::Failed => 1,
            Exit::NotRunning => 3,
            Exit::Degraded => 4,
            Exit::Job(status) => status,
        })
    }
}

/// Why a command ended otherwise than asked: one line that says what happened and what to do.
#[derive(Debug)]
pub(crate) struct Failure {
    pub(crate) exit: Exit,
    pub(crate) line: String,
    /// Only the right was missing.
    pub(crate) denied: bool,
}

pub(crate) type Outcome<T = Exit> = Result<T, Failure>;

impl Failure {
    pub(crate) fn new(line: impl Into<String>) -> Self {
        Self { exit: Exit::Failed, line: line.into(), denied: false }
    }

    pub(crate) fn not_running(line: impl Into<String>) -> Self {
        Self { exit: Exit::NotRunning, line: line.into(), denied: false }
    }

    /// An error at a path. Where only the right is missing, the line to type says so.
    pub(crate) fn at(doing: &str, path: &Path, error: &std::io::Error) -> Self {
        let denied =
            error.kind() == std::io::ErrorKind::PermissionDenied && !rustix::process::geteuid().is_root();
        let advice = if denied { format!("; try: {}", sudo_line()) } else { String::new() };
        let line = format!("cannot {doing} {}: {error}{advice}", path.display());
        Self { exit: Exit::Failed, line, denied }
    }
}

/// Prints one line; a reader that has gone away is no failure.
pub(crate) fn say(line: impl Display) {
    let _unheard = writeln!(std::io::stdout(), "{line}");
}

/// Prints one line about what went wrong; a closed stderr is no reason to stop, or to lose the exit code.
pub(crate) fn complain(line: impl Display) {
    let _unheard = writeln!(std::io::stderr(), "kos: {line}");
}

/// Whether who sits at the terminal agrees. Where nobody does, nobody is asked.
pub(crate) fn confirms(question: &str) -> bool {
    if !(std::io::stdin().is_terminal() && std::io::stderr().is_terminal()) {
        return true;
    }
    let _unheard = write!(std::io::stderr(), "kos: {question} [y/N] ");
    let mut answer = String::new();
    std::io::stdin().read_line(&mut answer).is_ok()
        && matches!(answer.trim(), "y" | "Y" | "yes" | "Yes" | "YES")
}

/// The command line as root would have to type it, with the settings that sudo would drop.
pub(crate) fn sudo_line() -> String {
    let mut words = vec!["sudo".to_owned()];
    let kept: Vec<String> = ["KOS_MOUNT", "KOS_STATE", config::VARIABLE, SessionKind::VARIABLE]
        .iter()
        .filter_map(|name| std::env::var_os(name).map(|value| format!("{name}={}", shell_word(&value))))
        .collect();
    if !kept.is_empty() {
        words.push("env".to_owned());
        words.extend(kept);
    }
    words.push(program_word());
    words.extend(std::env::args_os().skip(1).map(|word| shell_word(&word)));
    words.join(" ")
}

/// `kos`, or its whole path where root's PATH would not find it.
fn program_word() -> String {
    const FOUND_BY_ROOT: [&str; 4] = ["/usr/local/bin", "/usr/bin", "/bin", "/usr/local/sbin"];
    match std::env::current_exe() {
        Ok(path) if !FOUND_BY_ROOT.iter().any(|dir| path.parent() == Some(Path::new(dir))) => {
            shell_word(path.as_os_str())
        }
        _ => "kos".to_owned(),
    }
}

/// Quotes a word for a POSIX shell where it needs it.
pub(crate) fn shell_word(word: &OsStr) -> String {
    let text = word.to_string_lossy();
    let plain = |c: char| c.is_ascii_alphanumeric() || "/._-=:,@%+".contains(c);
    if !text.is_empty() && text.chars().all(plain) {
        return text.into_owned();
    }
    format!("'{}'", text.replace('\'', r"'\''"))
}

/// Reads an address of this machine, with a port or without.
fn parse_address(text: &str) -> Result<SocketAddr, String> {
    let addr =
        text.parse().or_else(|_| text.trim_matches(['[', ']']).parse().map(|ip| SocketAddr::new(ip, PORT)));
    addr.map_err(|_error| format!("{text:?} is no address; write it as 10.0.0.1 or 10.0.0.1:{PORT}"))
}

/// Reads a size as coreutils do: 512M, 2G and 1GiB count in 1024s, 1GB in 1000s, a bare number is bytes.
pub(crate) fn parse_size(text: &str) -> Result<u64, String> {
    let digits = text.chars().take_while(char::is_ascii_digit).count();
    let (number, unit) = text.split_at(digits);
    let number: u64 =
        number.parse().map_err(|_error| format!("{text:?} is no size; write it as 512M, 2G or 1GiB"))?;
    let factor = unit_bytes(unit).ok_or_else(|| format!("unknown unit {unit:?}; use K, M, G or T"))?;
    number.checked_mul(factor).ok_or_else(|| format!("{text} is more than any machine has"))
}

fn unit_bytes(unit: &str) -> Option<u64> {
    let unit = unit.to_ascii_uppercase();
    let mut chars = unit.chars();
    let Some(prefix) = chars.next() else { return Some(1) };
    if unit == "B" {
        return Some(1);
    }
    let power = match prefix {
        'K' => 1,
        'M' => 2,
        'G' => 3,
        'T' => 4,
        _ => return None,
    };
    match chars.as_str() {
        "" | "IB" => Some(1024_u64.pow(power)),
        "B" => Some(1000_u64.pow(power)),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::CommandFactory;

    #[test]
    fn the_command_line_is_consistent() {
        Args::command().debug_assert();
    }

    #[test]
    fn sizes_count_as_coreutils_do() {
        assert_eq!(parse_size("0"), Ok(0));
        assert_eq!(parse_size("4096"), Ok(4096));
        assert_eq!(parse_size("7B"), Ok(7));
        assert_eq!(parse_size("512M"), Ok(512 << 20));
        assert_eq!(parse_size("2g"), Ok(2 << 30));
        assert_eq!(parse_size("1GiB"), Ok(1 << 30));
        assert_eq!(parse_size("1GB"), Ok(1_000_000_000));
        assert_eq!(parse_size("3T"), Ok(3 << 40));
    }

    #[test]
    fn what_is_no_size_is_refused() {
        for text in
            ["", "G", "-1", "1.5G", "2 G", "5X", "1GiBs", "1Mi", "99999999999999999999", "99999999999T"]
        {
            assert!(parse_size(text).is_err(), "{text:?} was taken");
        }
    }

    #[test]
    fn addresses_may_have_a_port() {
        for (text, whole) in [
            ("10.0.0.1", "10.0.0.1:7660"),
            ("0.0.0.0:99", "0.0.0.0:99"),
            ("::1", "[::1]:7660"),
            ("[::1]:9", "[::1]:9"),
        ] {
            assert_eq!(parse_address(text).map(|addr| addr.to_string()), Ok(whole.to_owned()));
        }
        assert!(parse_address("host").is_err() && parse_address("10.0.0.1:x").is_err());
    }

    #[test]
    fn words_survive_the_shell() {
        assert_eq!(shell_word(OsStr::new("/var/lib/kosfs")), "/var/lib/kosfs");
        assert_eq!(shell_word(OsStr::new("")), "''");
        assert_eq!(shell_word(OsStr::new("a b")), "'a b'");
        assert_eq!(shell_word(OsStr::new("it's")), r"'it'\''s'");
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
