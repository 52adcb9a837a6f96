//! `kos join`: has this machine belong to the cluster of another one, keep shards for it and mount it. What `up` and `status`
//! do on such a machine is here too, and what ends it in `leave`.

mod keep;
mod leaderless;
mod leave;
mod mount;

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
use kos_rpc::site::{self, JOINED};
use kos_rpc::{Address, Identity, Member, announce, follow, followed, hosts, join};
use kos_types::{Kind, NodeId};
use serde::Deserialize;
use std::fmt::Write as _;
use std::io;
use std::net::{SocketAddr, ToSocketAddrs};
use std::path::{Path, PathBuf};
use std::thread;
use std::time::{Duration, Instant};

/// For the leader to answer.
const FIRST_LIMIT: Duration = Duration::from_secs(20);
/// The same where it answers, and lets this machine in no more.
const REFUSED_LIMIT: Duration = Duration::from_secs(2);
const POLL: Duration = Duration::from_millis(200);

/// How a machine is that joined.
pub(crate) struct Standing {
    pub(crate) health: &'static str,
    /// Whether its mount answers; none where there is no mount.
    pub(crate) mounted: Option<bool>,
    pub(crate) remarks: Vec<String>,
}

/// How this machine belongs to a cluster.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
pub(crate) struct Joined {
    /// `HOST:PORT,…`, which lead to the leader.
    host: String,
    mount: PathBuf,
    /// Its number, and where it keeps shards; without, it only mounts.
    node: Option<u16>,
    addr: Option<SocketAddr>,
    /// Its node listens at all addresses of the machine.
    #[serde(default)]
    everywhere: bool,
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
    let joined = Joined { host, mount, node: node.map(|node| node.0), addr, everywhere: false };
    joined.write(&state).map_err(|error| Failure::at("write to", &state.path, &error))?;
    joined.start(&state, tier_ram)
}

/// This machine had the first node, and another one, which is there, has taken its place.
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
    if state.members().is_ok_and(|members| members.len() > 1) {
        return Err(Failure::new(format!(
            "the node in {dir} has several data directories, but a machine joins with only one; delete \
             the node's data with `kos down --wipe`, then join with a token"
        )));
    }
    nodes::stop(nodes::here(state)?)?;
    rejoin::at(state, &mount, &resolve(host)?)?.start(state, memory_tier::size(state, &[], args.tier_ram)?)
}

/// An address of each `HOST:PORT,…` that has one.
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

/// Where it is to be mounted.
fn mount_dir(said: Option<&Path>) -> Outcome<PathBuf> {
    let wanted = said.unwrap_or_else(|| Path::new(cli::MOUNT_DEFAULT));
    mounts::resolve(wanted).map_err(|error| Failure::at("find the mount directory", wanted, &error))
}

impl Joined {
    /// How the machine with this state belongs to another one's cluster, if it does.
    pub(crate) fn of(state: &State) -> Outcome<Option<Self>> {
        Self::read(&state.path)
    }

    /// The same, of what is in a directory.
    pub(crate) fn read(dir: &Path) -> Outcome<Option<Self>> {
        let path = dir.join(JOINED);
        let text = match std::fs::read_to_string(&path) {
            Ok(text) => text,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(Failure::at("read", &path, &error)),
        };
        toml::from_str(&text).map(Some).map_err(|error| Failure::new(format!("{}: {error}", path.display())))
    }

    /// This machine had the metadata, and others join it: from now on it is one of them. Another call goes on where this was cut
    /// short.
    pub(crate) fn of_own(state: &State, mount: PathBuf) -> Outcome<Self> {
        let failed = |error: io::Error| Failure::at("create a cluster member from", &state.path, &error);
        let listen = nodes::cluster(state)?
            .listen
            .ok_or_else(|| Failure::new("this node does not accept other machines; run `kos init` first"))?;
        let ip = Some(listen.ip()).filter(|ip| !ip.is_unspecified()).or_else(address::own);
        let ip =
            ip.ok_or_else(|| Failure::new("this machine has no address that other machines can reach"))?;
        // Those that joined know it.
        let addr = SocketAddr::new(ip, listen.port());
        let mut copy = State::at(&state.path.join(site::COPY)).map_err(failed)?;
        copy.create()?;
        copy.write(site::TAKES_OVER, b"")
            .and_then(|()| site::begin(&state.path, &copy.path))
            .map_err(failed)?;
        let everywhere = listen.ip().is_unspecified();
        let joined =
            Self { host: addr.to_string(), mount, node: Some(NodeId::FIRST.0), addr: Some(addr), everywhere };
        joined.write(state).map_err(failed)?;
        site::leave(&state.path).map_err(failed)?;
        Ok(joined)
    }

    /// A machine that was the first one and is to keep data for that which is now.
    pub(crate) fn again(
        first: SocketAddr,
        mount: PathBuf,
        node: NodeId,
        seen_as: SocketAddr,
    ) -> Outcome<Self> {
        let addr = address::free(None, seen_as.ip())?;
        Ok(Self { host: first.to_string(), mount, node: Some(node.0), addr: Some(addr), everywhere: false })
    }

    pub(crate) fn write(&self, state: &State) -> io::Result<()> {
        state.write(JOINED, self.text().as_bytes())
    }

    /// That of its node, or 0.
    pub(crate) fn number(&self) -> u16 {
        self.node.unwrap_or(0)
    }

    fn text(&self) -> String {
        let Self { host, mount, node, addr, everywhere } = self;
        let mut text = format!(
            "# How this machine belongs to a cluster; kos join wrote it.\nhost = {host:?}\nmount = {mount:?}\n"
        );
        // Writing to a string does not fail.
        if let Some((node, addr)) = node.zip(*addr) {
            let _ = write!(text, "node = {node}\naddr = \"{addr}\"\n");
        }
        if *everywhere {
            text.push_str("everywhere = true\n");
        }
        text
    }

    /// The node of this machine that keeps shards.
    fn node(&self, state: &State) -> Vec<(Member, State)> {
        let own = self.node.zip(self.addr);
        let member = |(id, addr)| Member { id, addr, state: Some(state.path.clone()) };
        own.map(|own| (member(own), state.clone())).into_iter().collect()
    }

    /// `kos up` on such a machine.
    pub(crate) fn up(self, state: &State, tier_ram: Option<u64>) -> Outcome {
        self.at_own_address(state)?.start(state, memory_tier::size(state, &[], tier_ram)?)
    }

    /// The first machine has another address, `HOST:PORT`.
    fn follow(self, state: &State, host: String) -> Outcome<Self> {
        let found = resolve(&host)?;
        let joined = Self { host, ..self };
        // What runs here looks there, too: any of them knows where it is.
        let noted = joined.write(state).and_then(|()| follow(&state.path, found[0]));
        noted.map_err(|error| Failure::at("write to", &state.path, &error))?;
        Ok(joined)
    }

    /// This machine may have another address than before.
    fn at_own_address(self, state: &State) -> Outcome<Self> {
        if self.addr.is_none_or(|addr| address::is_here(addr.ip())) {
            return Ok(self);
        }
        // Without a network its node says that it cannot listen.
        let Some(ip) = address::towards(&self.host).or_else(address::own) else { return Ok(self) };
        // It may still run, where nobody finds it.
        nodes::stop(self.node(state))?;
        let joined = Self { addr: Some(address::free(None, ip)?), ..self };
        joined.write(state).map_err(|error| Failure::at("write to", &state.path, &error))?;
        say(format_args!("this machine's address is now {ip}"));
        Ok(joined)
    }

    /// Have its node run, and tell the first one where.
    pub(crate) fn begin(&self, state: &State, tier_ram: u64) -> Outcome<()> {
        nodes::start(self.node(state), tier_ram)?;
        let first = recover::first_here(state)?.filter(|_| !recover::keeps_record(state));
        first.map_or(Ok(()), |first| recover::await_first(&first))?;
        if let Some((node, addr)) = self.node.zip(self.addr) {
            let began = Instant::now();
            while let Err(error) = announce(&self.host, &state.path, NodeId(node), addr) {
                // Where the leader has moved, it tells this one so.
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
                self.work(state)?;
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
                self.work(state)?;
                let kept =
                    self.node.map(|_| format!(" (this machine stores data in {})", state.path.display()));
                say(format_args!("mounted the cluster of {host} at {dir}{}", kept.unwrap_or_default()));
            }
        }
        Ok(Exit::Done)
    }

    /// Where the leader is not found somebody may know better.
    fn advice(&self, state: &State) -> String {
        let first = Identity::of(&state.path).and_then(|identity| Address::machine(&self.host, identity));
        if first.is_ok_and(|first| first.answers()) { String::new() } else { Self::unfound(state) }
    }

    /// What is to be done about that.
    fn unfound(state: &State) -> String {
        leaderless::why(state).map_or_else(String::new, |why| format!("; {why}")) + ELSEWHERE
    }

    /// What `kos status` says of this machine; how the cluster is its mount tells.
    pub(crate) fn status(&self, state: &State) -> Outcome<Standing> {
        let (mounted, runs) = (self.mounted()?, nodes::run(&self.node(state))?);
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
        if recover::keeps_record(state) {
            return Ok(Standing { health, mounted, remarks });
        }
        remarks.push(match recover::first_here(state)? {
            Some(first) => {
                let (dir, listen) = (shell_word(first.path.as_os_str()), nodes::cluster(&first)?.listen);
                let at = self.addr.zip(listen).map(|(own, listen)| SocketAddr::new(own.ip(), listen.port()));
                let at = at.map_or_else(String::new, |at| format!(", at {at}"));
                format!("this machine runs the cluster's leader{at}; for the leader's status, run: kos status --state {dir}")
            }
            None => format!("this machine belongs to the cluster of {}", self.first(state)),
        });
        Ok(Standing { health, mounted, remarks })
    }

    /// Where the leader is, as far as this machine was told.
    fn first(&self, state: &State) -> String {
        followed(&state.path).map_or_else(|| self.host.clone(), |first| first.to_string())
    }

    /// What only the first node does, and where it is to be typed.
    pub(crate) fn refuse<T>(&self, state: &State, command: &str) -> Outcome<T> {
        Err(Failure::new(match recover::first_here(state)? {
            Some(first) => {
                let dir = shell_word(first.path.as_os_str());
                format!(
                    "the leader on this machine has its own data directory; run: kos {command} --state {dir}"
                )
            }
            None => {
                let first = self.first(state);
                format!("this machine belongs to the cluster of {first}; run `kos {command}` on that machine")
            }
        }))
    }

    /// Whether this machine keeps data for the others.
    pub(crate) const fn keeps_data(&self) -> bool {
        self.node.is_some()
    }

    /// Have its node run.
    pub(crate) fn start_node(&self, state: &State) -> Outcome<()> {
        nodes::start(self.node(state), memory_tier::size(state, &[], None)?)
    }

    /// Have it end.
    pub(crate) fn stop_node(&self, state: &State) -> Outcome<()> {
        nodes::stop(self.node(state)).map(drop)
    }

    pub(crate) fn mount(&self) -> &Path {
        &self.mount
    }

    /// Where others find its node.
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
        };
        for joined in [Joined { node: None, addr: None, ..whole.clone() }, whole] {
            assert_eq!(toml::from_str::<Joined>(&joined.text()).expect("parses"), joined);
        }
    }
}
