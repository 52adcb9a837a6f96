//! `kos join`, and the behaviour of the other commands on a machine that has joined a cluster.
//!
//! Joining exchanges a token for a certificate and stores the membership (`Joined`) in the data directory.
//! The machine then starts its storage node, its mount and its agent, in that order. A client-only machine
//! starts just the mount.
//!
//! `keep` starts and supervises these processes, and `leave` stops and upgrades them. `mount` manages the
//! mount, and `leaderless` explains why the cluster has no leader.

mod agents;
mod convert;
mod keep;
mod leaderless;
mod leave;
mod mount;
mod staged_upgrade;

pub(crate) use convert::{Conversion, migrate};

use crate::address;
use crate::cli::{self, Args, Exit, Failure, Outcome, say, shell_word};
use crate::console;
use crate::daemon::Daemon;
use crate::disks;
use crate::failure_timeout;
use crate::gpu_memory;
use crate::ground;
use crate::memory_tier;
use crate::mounts;
use crate::nodes;
use crate::rack;
use crate::recover;
use crate::rejoin::{self, ELSEWHERE};
use crate::state::{Condition, State};
use clap::CommandFactory;
use clap::error::ErrorKind;
use kos_fuse::SessionKind;
use kos_rpc::site::JOINED;
use kos_rpc::{Address, Identity, Member, announce, follow, followed, hosts, join};
use kos_types::{Kind, NodeId};
use serde::Deserialize;
use std::fmt::Write as _;
use std::io;
use std::net::{SocketAddr, ToSocketAddrs};
use std::path::{Path, PathBuf};
use std::thread;
use std::time::{Duration, Instant};

/// How long to retry announcing this node to the leader.
const FIRST_LIMIT: Duration = Duration::from_secs(20);
/// The shorter retry period that applies if the leader responds but rejects this machine.
const REFUSED_LIMIT: Duration = Duration::from_secs(2);
const POLL: Duration = Duration::from_millis(200);

/// The local health of a cluster member, for `kos status`.
pub(crate) struct Standing {
    pub(crate) health: &'static str,
    /// Whether the machine's mount responds, or `None` if nothing is mounted.
    pub(crate) mounted: Option<bool>,
    pub(crate) remarks: Vec<String>,
}

/// This machine's cluster membership, as stored in its data directory.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
pub(crate) struct Joined {
    /// The addresses (`HOST:PORT,…`) through which the leader is found.
    host: String,
    mount: PathBuf,
    /// The ID of this machine's storage node, which listens at `addr`. Both are `None` on a machine that only
    /// mounts.
    node: Option<u16>,
    addr: Option<SocketAddr>,
    /// Whether the node listens on all addresses of the machine.
    #[serde(default)]
    everywhere: bool,
    /// The remembered value of `--agents`.
    #[serde(default)]
    agents: u32,
    /// The remembered value of `--session`.
    session: Option<String>,
}

pub(crate) fn run(args: &cli::Join) -> Outcome {
    let done = join_cluster(args)?;
    let node = State::of_node(&args.place)?;
    gpu_memory::start(&node, args.tier_gpu)?;
    console::start(&node, args.web.as_deref());
    Ok(done)
}

fn join_cluster(args: &cli::Join) -> Outcome {
    if !rustix::process::geteuid().is_root() {
        return Err(Failure::new(format!("only root can join a cluster; run: {}", cli::sudo_line())));
    }
    let mut state = State::of_node(&args.place)?;
    let dir = state.path.display().to_string();
    let host = hosts(&args.host).map_err(Failure::new)?;
    if let Some(joined) = Joined::of(&state)? {
        if args.token.is_some() {
            return Err(Failure::new(format!(
                "{dir} already belongs to a cluster; to mount that cluster, run: kos up"
            )));
        }
        let _lock = state.lock()?;
        rack::put(&state, args.rack.as_deref())?;
        failure_timeout::put(&state, args.failure_timeout)?;
        return joined.follow(&state, host)?.up(&state, args.tier_ram);
    }
    let has_node = state.condition()? == Condition::Ours && state.has_node();
    let Some(token) = &args.token else {
        if has_node && nodes::cluster(&state)?.listen.is_some() {
            return again(&state, &host, args);
        }
        let why = "a TOKEN is missing; to get one, run `kos init` on a machine of the cluster";
        Args::command().error(ErrorKind::MissingRequiredArgument, why).exit();
    };
    if has_node {
        return Err(Failure::new(format!(
            "{dir} already contains a node; choose another directory with --state"
        )));
    }
    if let [_, other, ..] = &args.place.states[..] {
        let other = shell_word(other.as_os_str());
        return Err(Failure::new(format!(
            "a machine joins with one data directory; omit --state {other}, and after joining run: kos \
             disk add {other}"
        )));
    }
    let mount = mount_dir(args.mount.as_deref())?;
    disks::look(std::iter::once(&state), state.condition()? != Condition::Ours)?;
    state.create()?;
    let _lock = state.lock()?;
    rack::put(&state, args.rack.as_deref())?;
    failure_timeout::put(&state, args.failure_timeout)?;
    let tier_ram = memory_tier::size(&state, &[], args.tier_ram)?;
    let joined = join(&host, token, &state.path, !args.only_mount);
    let (node, seen_as) = joined.map_err(|error| Failure::new(format!("cannot join {host}: {error}")))?;
    let addr = node.map(|_| address::free(args.listen, seen_as.ip())).transpose()?;
    let joined = Joined { host, mount, node: node.map(|node| node.0), addr, ..Joined::default() };
    joined.write(&state).map_err(|error| Failure::at("write to", &state.path, &error))?;
    joined.start(&state, tier_ram)
}

/// Rejoins the cluster as a regular member after the machine at `host` has replaced this one as leader.
fn again(state: &State, host: &str, args: &cli::Join) -> Outcome {
    let dir = state.path.display();
    let mount = mount_dir(args.mount.as_deref())?;
    let _lock = state.lock()?;
    if Daemon::find(state)?.is_some() {
        return Err(Failure::new(format!(
            "the node in {dir} is running as a leader; if another machine has replaced it, run `kos down` \
             and repeat this command"
        )));
    }
    nodes::stop(nodes::here(state)?)?;
    rejoin::at(state, &mount, &resolve(host)?)?.start(state, memory_tier::size(state, &[], args.tier_ram)?)
}

/// Resolves each entry of `HOST:PORT,…` to one address. Fails only if no entry resolves.
fn resolve(hosts: &str) -> Outcome<Vec<SocketAddr>> {
    let (mut found, mut failed) = (Vec::new(), None);
    for host in hosts.split(',') {
        match host.to_socket_addrs().map(|mut addresses| addresses.next()) {
            Ok(Some(addr)) => found.push(addr),
            Ok(None) => {
                failed = Some(Failure::new(format!("{host}: the host name does not resolve to an address")))
            }
            Err(error) => failed = Some(Failure::new(format!("{host}: {error}"))),
        }
    }
    failed.filter(|_| found.is_empty()).map_or(Ok(found), Err)
}

/// Resolves the requested mount point, or the default if none was given.
fn mount_dir(said: Option<&Path>) -> Outcome<PathBuf> {
    let wanted = said.unwrap_or_else(|| Path::new(cli::MOUNT_DEFAULT));
    mounts::resolve(wanted).map_err(|error| Failure::at("find the mount directory", wanted, &error))
}

impl Joined {
    /// Loads the membership from a data directory. Returns `None` if the machine has not joined a cluster.
    pub(crate) fn of(state: &State) -> Outcome<Option<Self>> {
        Self::read(&state.path)
    }

    /// Reads the membership file in `dir`, if there is one.
    pub(crate) fn read(dir: &Path) -> Outcome<Option<Self>> {
        let path = dir.join(JOINED);
        let text = match std::fs::read_to_string(&path) {
            Ok(text) => text,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(Failure::at("read", &path, &error)),
        };
        toml::from_str(&text).map(Some).map_err(|error| Failure::new(format!("{}: {error}", path.display())))
    }

    /// Remembers `--agents` and `--session`, if they were given. A running machine cannot change them.
    pub(crate) fn with_options(
        self,
        state: &State,
        agents: u32,
        session: Option<SessionKind>,
    ) -> Outcome<Self> {
        let agents = if agents == 0 { self.agents } else { agents };
        let session = session.map(|session| session.to_string()).or_else(|| self.session.clone());
        let changed = Self { agents, session, ..self.clone() };
        if changed == self {
            return Ok(self);
        }
        if Daemon::find_store(state)?.is_some() && self.is_mounted()? {
            say(
                "--agents and --session are unchanged; to change them, run kos down, then repeat this command",
            );
            return Ok(self);
        }
        changed.write(state).map_err(|error| Failure::at("write to", &state.path, &error))?;
        Ok(changed)
    }

    /// Creates the membership of a former leader that rejoins as a storage node.
    pub(crate) fn again(
        first: SocketAddr,
        mount: PathBuf,
        node: NodeId,
        seen_as: SocketAddr,
    ) -> Outcome<Self> {
        let addr = address::free(None, seen_as.ip())?;
        Ok(Self { host: first.to_string(), mount, node: Some(node.0), addr: Some(addr), ..Self::default() })
    }

    pub(crate) fn write(&self, state: &State) -> io::Result<()> {
        state.write(JOINED, self.text().as_bytes())
    }

    /// Returns the ID of this machine's node, or 0 if the machine only mounts.
    pub(crate) fn number(&self) -> u16 {
        self.node.unwrap_or(0)
    }

    fn text(&self) -> String {
        let Self { host, mount, node, addr, everywhere, agents, session } = self;
        let mut text = format!(
            "# How this machine belongs to a cluster; kos join wrote it.\nhost = {host:?}\nmount = {mount:?}\n"
        );
        // Writing to a string does not fail.
        if let Some((node, addr)) = node.zip(*addr) {
            let _ = write!(text, "node = {node}\naddr = \"{addr}\"\n");
        }
        if *agents > 0 {
            let _ = writeln!(text, "agents = {agents}");
        }
        if let Some(session) = session {
            let _ = writeln!(text, "session = {session:?}");
        }
        if *everywhere {
            text.push_str("everywhere = true\n");
        }
        text
    }

    /// Returns the nodes of this machine with their data directories: the main node, then those of `--nodes`.
    pub(crate) fn nodes(&self, state: &State) -> Outcome<Vec<(Member, State)>> {
        let Some((id, addr)) = self.node.zip(self.addr) else { return Ok(Vec::new()) };
        let node = |id, port, dir: State| {
            (Member { id, addr: SocketAddr::new(addr.ip(), port), state: Some(dir.path.clone()) }, dir)
        };
        let mut all = vec![node(id, addr.port(), state.clone())];
        for dir in nodes::local_dirs(state)? {
            let local = Self::of(&dir)?.and_then(|local| local.node.zip(local.addr));
            all.extend(local.map(|(id, addr)| node(id, addr.port(), dir)));
        }
        Ok(all)
    }

    /// Implements `kos up` on a cluster member.
    pub(crate) fn up(self, state: &State, tier_ram: Option<u64>) -> Outcome {
        self.at_own_address(state)?
            .start(state, memory_tier::size(state, &nodes::local_dirs(state)?, tier_ram)?)
    }

    /// Records `host` (`HOST:PORT,…`) as the cluster's new address.
    fn follow(self, state: &State, host: String) -> Outcome<Self> {
        let found = resolve(&host)?;
        let joined = Self { host, ..self };
        // Also publish the address to the running processes. One address is enough, because any member can
        // redirect to the leader.
        let noted = joined.write(state).and_then(|()| follow(&state.path, found[0]));
        noted.map_err(|error| Failure::at("write to", &state.path, &error))?;
        Ok(joined)
    }

    /// Picks and records a new listen address if this machine's IP address has changed.
    fn at_own_address(self, state: &State) -> Outcome<Self> {
        if self.addr.is_none_or(|addr| address::is_here(addr.ip())) {
            return Ok(self);
        }
        // Without a network, keep the old address. The node then reports that it cannot listen.
        let Some(ip) = address::towards(&self.host).or_else(address::own) else { return Ok(self) };
        // The node may still be running on the old, unreachable address.
        nodes::stop(self.nodes(state)?)?;
        let joined = Self { addr: Some(address::free(None, ip)?), ..self };
        joined.write(state).map_err(|error| Failure::at("write to", &state.path, &error))?;
        say(format_args!("this machine's address is now {ip}"));
        Ok(joined)
    }

    /// Starts this machine's storage node and announces its address to the leader.
    pub(crate) fn begin(&self, state: &State, tier_ram: u64) -> Outcome<()> {
        nodes::start(self.nodes(state)?, tier_ram)?;
        convert::migrate_elected_leader(state)?;
        for (Member { id: node, addr, .. }, dir) in self.nodes(state)? {
            let began = Instant::now();
            while let Err(error) = announce(&self.host, &dir.path, NodeId(node), addr) {
                // Keep retrying, because a leader that has moved sends its new address to this node.
                let limit = if error.kind() == Kind::NotPermitted { REFUSED_LIMIT } else { FIRST_LIMIT };
                if began.elapsed() > limit {
                    let (host, advice) = (&self.host, Self::unfound(state));
                    return Err(Failure::new(format!("{host}: {error}; try again: kos up{advice}")));
                }
                thread::sleep(POLL);
            }
        }
        Ok(())
    }

    pub(crate) fn start(&self, state: &State, tier_ram: u64) -> Outcome {
        self.begin(state, tier_ram)?;
        let (dir, host) = (self.mount.display(), &self.host);
        match self.usable()? {
            Some(true) => {
                self.start_agents(state)?;
                say(format_args!("already up: {dir} (from {host})"));
            }
            Some(false) => {
                return Err(Failure::new(format!("{dir} does not answer; try: kos down, then kos up")));
            }
            None => {
                let ground = ground::take(state, &self.mount)?;
                self.attach(state).map_err(|mut failure| {
                    failure.line.push_str(&self.advice(state));
                    failure
                })?;
                ground.covered(state, &self.mount);
                self.start_agents(state)?;
                let kept =
                    self.node.map(|_| format!(" (this machine stores data in {})", state.path.display()));
                say(format_args!("mounted the cluster of {host} at {dir}{}", kept.unwrap_or_default()));
            }
        }
        Ok(Exit::Done)
    }

    /// Returns advice to append to an error if the leader is unreachable, or else an empty string.
    fn advice(&self, state: &State) -> String {
        let first = Identity::of(&state.path).and_then(|identity| Address::machine(&self.host, identity));
        if first.is_ok_and(|first| first.answers()) { String::new() } else { Self::unfound(state) }
    }

    /// Explains why the leader may be unreachable, and what the user can do.
    fn unfound(state: &State) -> String {
        leaderless::why(state).map_or_else(String::new, |why| format!("; {why}")) + ELSEWHERE
    }

    /// Returns this machine's own health for `kos status`. The cluster's health is read separately, through
    /// the mount.
    pub(crate) fn status(&self, state: &State) -> Outcome<Standing> {
        let (mounted, runs) = (self.mounted()?, nodes::run(&self.nodes(state)?)?);
        let mut remarks = Vec::new();
        let leaderless = (runs && mounted != Some(true)).then(|| leaderless::why(state)).flatten();
        if let Some(why) = leaderless {
            remarks.push(why);
        } else if mounted != Some(true) {
            let what = if mounted.is_some() { "does not answer" } else { "is not mounted" };
            remarks.push(format!("{} {what}; run: kos up", self.mount.display()));
        }
        if !runs {
            remarks.push("the node on this machine is not running; run: kos up".to_owned());
        }
        remarks.extend(self.without_jobs(state)?);
        let set_aside = crate::status::written(state).and_then(|mut own| own.remove("set_aside"));
        remarks
            .extend(set_aside.and_then(|lines| Vec::<String>::deserialize(lines).ok()).unwrap_or_default());
        remarks.extend(rejoin::old(state)?.iter().map(|old| {
            let word = shell_word(old.as_os_str());
            format!(
                "this machine still has old data from when it was the leader; once you have checked your \
                 files, delete it with: sudo rm -r {word}"
            )
        }));
        let health = match (mounted, runs) {
            (Some(true), true) => "ok",
            (None, false) => "down",
            (None, _) if self.node.is_none() => "down",
            _ => "degraded",
        };
        if !recover::keeps_record(state) {
            remarks.push(format!("this machine belongs to the cluster of {}", self.first(state)));
        }
        Ok(Standing { health, mounted, remarks })
    }

    /// Returns the last known address of the leader.
    fn first(&self, state: &State) -> String {
        followed(&state.path).map_or_else(|| self.host.clone(), |first| first.to_string())
    }

    /// Fails with a message that says where to run a command that only works on the leader.
    pub(crate) fn refuse<T>(&self, state: &State, command: &str) -> Outcome<T> {
        let leader = self.first(state);
        Err(Failure::new(format!(
            "this machine belongs to the cluster of {leader}; run `kos {command}` on that machine"
        )))
    }

    /// Returns whether this machine runs a storage node, as opposed to only mounting.
    pub(crate) const fn keeps_data(&self) -> bool {
        self.node.is_some()
    }

    /// Starts this machine's storage node unless it is already running.
    pub(crate) fn start_node(&self, state: &State) -> Outcome<()> {
        nodes::start(self.nodes(state)?, memory_tier::size(state, &nodes::local_dirs(state)?, None)?)
    }

    /// Stops this machine's storage node and waits for it to exit.
    pub(crate) fn stop_node(&self, state: &State) -> Outcome<()> {
        nodes::stop(self.nodes(state)?).map(drop)
    }

    pub(crate) fn mount(&self) -> &Path {
        &self.mount
    }

    /// Returns the address at which other machines reach this machine's node.
    pub(crate) const fn addr(&self) -> Option<SocketAddr> {
        self.addr
    }

    pub(crate) fn host(&self) -> &str {
        &self.host
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn it_is_read_as_it_was_written() {
        let whole = Joined {
            host: "a.example:7660".into(),
            mount: "/k \"o\" s".into(),
            node: Some(3),
            addr: "10.0.0.3:7660".parse().ok(),
            everywhere: true,
            agents: 3,
            session: Some("uring".into()),
        };
        for joined in [Joined { node: None, addr: None, ..whole.clone() }, whole] {
            assert_eq!(toml::from_str::<Joined>(&joined.text()).expect("parses"), joined);
        }
    }
}
